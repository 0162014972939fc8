//! Records the fwmark of each SYN packet, with an nftables table whose chains run after the agent's.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use socket2::{Domain, Protocol, Socket, Type};

use crate::api::Client;
use crate::cluster::Cluster;
use crate::deadline::{DEADLINE, poll};
use crate::lab::{Host, Lab};
use crate::topology::{LONDON_WAN, Profile, TwoSites};
use crate::vendor::Grant;

/// The nftables commands with which a test records the addresses, destination port and fwmark of each TCP SYN. They
/// ignore retransmitted SYNs, because the agent's rules give those the fwmark for established connections instead of
/// the service's fwmark. A SYN that is routed to the tunnel's device has the service's fwmark after the forward hook.
const OBSERVER: &str = "add table inet observer; \
    add set inet observer seen { type ipv4_addr . ipv4_addr . inet_service . mark; flags dynamic; size 65535; }; \
    add chain inet observer pre { type filter hook prerouting priority 2147483647; }; \
    add chain inet observer out { type filter hook output priority 2147483647; }; \
    add chain inet observer forwarded { type filter hook postrouting priority 0; }; \
    add rule inet observer forwarded oifname arctic-tun0 tcp flags & (syn | ack) == syn \
        update @seen { ip saddr . ip daddr . tcp dport . meta mark }; \
    add rule inet observer pre iifname to-client meta mark & 0x80000000 == 0 tcp flags & (syn | ack) == syn \
        update @seen { ip saddr . ip daddr . tcp dport . meta mark }; \
    add rule inet observer out meta mark & 0xffe00000 != 0xffe00000 tcp flags & (syn | ack) == syn \
        update @seen { ip saddr . ip daddr . tcp dport . meta mark }";

/// The source address, destination address and destination port of an IPv4 flow.
pub type FlowKey = (IpAddr, IpAddr, u16);

/// A test fixture of two sites with agents, in which an nftables table on london records the fwmark of each SYN.
pub struct Watched {
    /// A connection to the API of london's agent.
    pub api: Client,
    /// The peer id of tokyo.
    pub tokyo: String,
    pub cluster: Cluster,
    pub sites: TwoSites,
}

impl Watched {
    /// Builds a two-site test cluster and starts to record SYNs on the source peer, london. The client host gets the
    /// extra IP addresses `of_client`, and london's reverse path filter is disabled so that it accepts packets from
    /// them.
    pub fn new(name: &str, of_client: &[IpAddr]) -> Result<Watched> {
        let sites = TwoSites::build(Lab::new(name)?, Profile::CLEAN, 1)?;
        let cluster = Cluster::form(&sites, &Grant::default())?;
        for address in of_client {
            sites.client.ip(&format!("address add {address}/32 dev lo"))?;
        }
        sites.london.sh("for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $f; done")?;
        watch(&sites.london)?;
        let api = Client::log_in(&sites.london, LONDON_WAN, &cluster.operator)?;
        let tokyo: Value = cluster.operator.json(&["peers", "get", "tokyo"])?;
        let tokyo = tokyo["id"].as_str().context("the peer has no id")?.to_owned();
        Ok(Watched { api, tokyo, cluster, sites })
    }
}

/// Starts recording the SYNs that arrive on the link `to-client` or originate on the host.
fn watch(host: &Host) -> Result<()> {
    host.sh(&format!("nft '{OBSERVER}'")).map(drop)
}

/// Clears the SYNs that have been recorded on a host.
pub fn forget(host: &Host) -> Result<()> {
    host.sh("nft flush set inet observer seen").map(drop)
}

/// Waits until a SYN of each of `flows` has been recorded, and returns the fwmarks of all recorded flows.
pub fn wait_for(host: &Host, flows: &[FlowKey]) -> Result<BTreeMap<FlowKey, BTreeSet<u64>>> {
    poll(DEADLINE, || {
        let marks = seen(host)?;
        ensure!(
            flows.iter().all(|flow| marks.contains_key(flow)),
            "some packets of {flows:?} were not seen: {marks:?}"
        );
        Ok(marks)
    })
}

/// Returns, for each flow, the fwmarks that the test's nftables table has recorded on its SYN packets.
fn seen(host: &Host) -> Result<BTreeMap<FlowKey, BTreeSet<u64>>> {
    let listed: Value = serde_json::from_str(&host.sh("nft -j list set inet observer seen")?)?;
    let set = listed["nftables"]
        .as_array()
        .and_then(|all| all.iter().find_map(|o| o.get("set")))
        .context("nft listed no set")?;
    let mut marks = BTreeMap::<_, BTreeSet<u64>>::new();
    for element in set["elem"].as_array().into_iter().flatten() {
        let parts = element.get("elem").map_or(element, |inner| &inner["val"]);
        let parts = parts["concat"].as_array().context("a set element is not a concatenation")?;
        let address = |n: usize| {
            parts[n]
                .as_str()
                .context("a set element has no address")?
                .parse::<IpAddr>()
                .context("a set element has an invalid address")
        };
        let dport = u16::try_from(parts[2].as_u64().context("a set element has no port")?)?;
        marks
            .entry((address(0)?, address(1)?, dport))
            .or_default()
            .insert(parts[3].as_u64().context("a set element has no mark")?);
    }
    Ok(marks)
}

/// Sends the SYN of a flow, without waiting to see whether the connection succeeds.
pub fn open(host: &Host, (source, dest, dport): FlowKey) -> Result<Socket> {
    host.run(|| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
        drop(socket.connect(&SocketAddr::new(dest, dport).into()));
        Ok(socket)
    })
}
