//! The standard test fixture: two sites with agents, and two services from london to tokyo. The `tcp` service carries
//! the server's first IPv4 and IPv6 subnets, and the `kcp` service carries its second pair. Traffic other than TCP uses
//! the IP tunnel. The mirror servers report the source address that they see.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::agent::http_get;
use crate::bulk;
use crate::cluster::{Cluster, serve_with, wait_for_route};
use crate::datagram::{DatagramService, ask_udp};
pub use crate::deadline::{ATTEMPT, DEADLINE, SHORT, SetOnDrop, eventually, wait};
use crate::lab::{Host, Lab};
use crate::probe::Feature;
use crate::service::{TcpService, seen_from_within};
use crate::topology::{
    API_PORT, CLIENT, CLIENT_V6, Profile, SERVER, SERVER_DIRECT, SERVER_DIRECT_V6, SERVER_NET, SERVER_NET_V6,
    SERVER_V6, TwoSites, at,
};
use crate::vendor::Grant;

pub const PRODUCT: [Feature; 5] = [Feature::Root, Feature::Veth, Feature::Tun, Feature::NftTproxy, Feature::NftSocket];
/// The IPv4 subnet that the fixture routes through its `kcp` service.
pub const DIRECT_NET: &str = "10.71.3.0/24";
pub const DIRECT_NET_V6: &str = "fd71:3::/64";
/// The port of the TCP mirror, a test server that reports each client's source address.
pub const MIRROR_PORT: u16 = 7000;
pub const ECHO_PORT: u16 = 7;
pub const BULK_PORT: u16 = 5001;
/// The port of the UDP test servers that echo each datagram with its source address.
pub const DNS: u16 = 53;
/// The test server's IP addresses. The first two are routed through the `tcp` service, and the last two through the
/// `kcp` service.
const SERVERS: [IpAddr; 4] = [SERVER, SERVER_V6, SERVER_DIRECT, SERVER_DIRECT_V6];

pub struct World {
    pub cluster: Cluster,
    pub tcp: String,
    pub kcp: String,
    _servers: [TcpService; 3],
    _mirrors: [DatagramService; 4],
    pub sites: TwoSites,
}

/// Returns whether plain routing leads to tokyo's address in the network of a server, while no agent listens there.
fn reaches_gateway(from: &Host, server: IpAddr) -> bool {
    let gateway = match server {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() - 1).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() - 1).into()),
    };
    let connected = from.run(|| TcpStream::connect_timeout(&at(gateway, API_PORT), ATTEMPT));
    connected.is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
}

/// Waits until a gateway holds no route, because it has proved that plain routing leads to their target.
#[track_caller]
pub fn wait_until_proven(gateway: &Host) {
    eventually("no route is held", DEADLINE, || gateway.ip("link show arctic-guard").is_err());
}

impl World {
    pub fn new(name: &str, profile: Profile) -> World {
        World::prepared(name, profile, |_| ())
    }

    /// Builds the two test sites, lets `prepare` configure their hosts, and then starts the agents.
    pub fn prepared(name: &str, profile: Profile, prepare: impl FnOnce(&TwoSites)) -> World {
        let sites = TwoSites::build(Lab::new(name).unwrap(), profile, 1).unwrap();
        prepare(&sites);

        // A stop leaves plain routing alone only once the agent has proved that it leads to tokyo.
        let is_provable = profile == Profile::CLEAN && SERVERS.into_iter().all(|ip| reaches_gateway(&sites.london, ip));
        let world = World::on(sites);
        if is_provable {
            wait_until_proven(&world.sites.london);
        }
        world
    }

    pub fn on(sites: TwoSites) -> World {
        let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
        World::of(sites, cluster)
    }

    pub fn of(sites: TwoSites, cluster: Cluster) -> World {
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let servers = [
            TcpService::mirror(&sites.server, any(MIRROR_PORT)).unwrap(),
            TcpService::echo(&sites.server, any(ECHO_PORT)).unwrap(),
            bulk::server(&sites.server, any(BULK_PORT)).unwrap(),
        ];
        let mirrors = SERVERS.map(|ip| DatagramService::udp_mirror(&sites.server, at(ip, DNS)).unwrap());
        let serve = |transport, nets: [&str; 2]| {
            let id = serve_with(&cluster.operator, &["--transport", transport], &nets).unwrap();
            for net in nets {
                wait_for_route(&sites.london, net).unwrap();
            }
            id
        };
        let (tcp, kcp) = (serve("tcp", [SERVER_NET, SERVER_NET_V6]), serve("kcp", [DIRECT_NET, DIRECT_NET_V6]));
        World { cluster, tcp, kcp, _servers: servers, _mirrors: mirrors, sites }
    }

    /// Adds a route to the `tcp` service, and waits until both peers have applied it.
    pub fn route(&self, destination: &str) {
        let add = ["routes", "add", "--service", &self.tcp, "--dest-cidr", destination, "--wait"];
        self.cluster.operator.ok(&add).unwrap();
        wait_for_route(&self.sites.london, &format!("daddr {destination}")).unwrap();
    }

    /// Waits until Arctic carries all traffic from the client and from london itself.
    pub fn wait_until_carried(&self, within: Duration) -> Duration {
        wait("everything is carried", within, || {
            is_carried(&self.sites.client)?;
            is_carried(&self.sites.london)
        })
    }
}

/// Probes each server address once over TCP and UDP, and fails if any is not reached through tokyo. The timeouts are
/// short, so call it inside a [`wait`].
pub fn is_carried(from: &Host) -> Result<()> {
    ask_all_servers(from, ATTEMPT, SHORT)
}

/// Asserts that every server address is reached through the target peer, tokyo, on the first attempt, even if the
/// response is slow.
#[track_caller]
pub fn assert_carried(from: &Host) {
    ask_all_servers(from, DEADLINE, DEADLINE).unwrap();
}

fn ask_all_servers(from: &Host, tcp_timeout: Duration, udp_timeout: Duration) -> Result<()> {
    SERVERS.into_iter().try_for_each(|ip| {
        let seen = seen_from_within(from, at(ip, MIRROR_PORT), tcp_timeout)
            .with_context(|| format!("connecting to {ip} from {from}"))?;
        ensure!(seen == exit_towards(ip), "{ip} was reached from {seen}");
        let seen = ask_udp(from, at(ip, DNS), b"who asks", udp_timeout)?;
        ensure!(seen == exit_towards(ip), "{ip} was reached over UDP from {seen}");
        Ok(())
    })
}

/// Waits until the TCP mirror (a test server that reports each client's address) at `server` sees `expected` as the
/// source address of a host's connections.
#[track_caller]
pub fn wait_until_seen_from(from: &Host, server: IpAddr, expected: IpAddr) {
    wait(&format!("{server} sees {from} as {expected}"), DEADLINE, || {
        let seen = seen_from_within(from, at(server, MIRROR_PORT), ATTEMPT)?;
        ensure!(seen == expected, "the server sees the source address {seen}");
        Ok(())
    });
}

/// Probes each server address over TCP and UDP, and fails unless the client's packets are routed normally, without
/// Arctic. `within` is the timeout for each response.
pub fn is_plain(client: &Host, within: Duration) -> Result<()> {
    SERVERS.into_iter().try_for_each(|ip| {
        let own = if ip.is_ipv4() { CLIENT } else { CLIENT_V6 };
        let seen = seen_from_within(client, at(ip, MIRROR_PORT), within)?;
        ensure!(seen == own, "{ip} was reached from {seen}");
        let seen = ask_udp(client, at(ip, DNS), b"who asks", within)?;
        ensure!(seen == own, "{ip} was reached over UDP from {seen}");
        Ok(())
    })
}

/// Returns the source address that `server` sees on traffic that the target peer, tokyo, delivers. In the test
/// topology, tokyo's address in each server subnet is the server's address minus one.
pub fn exit_towards(server: IpAddr) -> IpAddr {
    match server {
        IpAddr::V4(v4) => IpAddr::V4((v4.to_bits() - 1).into()),
        IpAddr::V6(v6) => IpAddr::V6((v6.to_bits() - 1).into()),
    }
}

/// Returns the sum of a metric of the agent on a host, over the series whose lines contain all of `texts`.
pub fn metric(host: &Host, name: &str, texts: &[&str]) -> u64 {
    let api = SocketAddr::from(([127, 0, 0, 1], API_PORT));
    let (_, page) = http_get(host, api, "/metrics").unwrap();
    let lines = page.lines().filter(|l| l.starts_with(name) && texts.iter().all(|text| l.contains(text)));
    lines.filter_map(|l| l.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as u64
}

/// Returns how many connections of all an agent's services had this `result`, which is `opened` or a reason for
/// refusal.
pub fn connections(host: &Host, result: &str) -> u64 {
    metric(host, "arctic_service_connections_total", &[&format!("result=\"{result}\"")])
}

/// Waits until a metric has the expected value. The agent may update a metric shortly after the event that it counts.
#[track_caller]
pub fn wait_for_metric(what: &str, expected: u64, read: impl Fn() -> u64) {
    wait(what, DEADLINE, || {
        let found = read();
        ensure!(found == expected, "the metric is {found} instead of {expected}");
        Ok(())
    });
}

/// Returns a host's IP addresses, each with the name of its link.
pub fn addresses(host: &Host) -> Result<Vec<(IpAddr, String)>> {
    let links: Vec<Value> = serde_json::from_str(&host.sh("ip -j address")?)?;
    let mut found = vec![];
    for link in &links {
        let name = link["ifname"].as_str().context("a link has no name")?;
        for address in link["addr_info"].as_array().into_iter().flatten() {
            found.push((
                address["local"].as_str().context("an entry of `ip address` has no local address")?.parse()?,
                name.to_owned(),
            ));
        }
    }
    Ok(found)
}
