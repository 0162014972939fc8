//! The hosts of an office and of its peers, and the ways to carry traffic between them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use arctic_links::{Link, Office};
use serde_json::Value;

use crate::agent::{Agent, AgentSettings, Cli};
use crate::cluster::up_and_join;
use crate::deadline::{DEADLINE, poll};
use crate::lab::{Host, Lab};
use crate::wan::Wan;
use crate::world::BULK_PORT;

/// The share of the link's mean rate that the shaper is told.
const SHAPED_PERCENT: u64 = 90;
const SHAPER_QUEUE_MS: u64 = 100;

pub struct OfficeSites {
    pub office: Office,
    pub client: Host,
    pub london: Host,
    exchange: Host,
    pub branches: Vec<Branch>,
    pub wan: Wan,
    // This field is last, so that the WAN is dropped before the lab looks for leftover processes.
    pub lab: Lab,
}

/// The site of one of the office's peers.
pub struct Branch {
    pub gateway: Host,
    pub gateway_address: IpAddr,
    pub(super) server: Host,
    pub server_address: SocketAddr,
    /// Where the client connects to reach the server. A proxy replaces it with its own address.
    pub entry: SocketAddr,
}

impl OfficeSites {
    /// Builds the hosts. The exchange has no routes to their LANs yet, so no traffic can bypass the measured method.
    pub fn build(mut lab: Lab, office: &Office, seed: u64) -> Result<OfficeSites> {
        let (client, london, exchange) = (lab.host("client")?, lab.host("london")?, lab.host("exchange")?);
        attach(&lab, &client, &london, "10.71.1")?;
        let wan = Wan::connect((&london, &["10.70.0.2/24"]), (&exchange, &["10.70.0.1/24"]), office.link.up, seed)?;
        london.route("default", "10.70.0.1")?;
        wan.set_link(&Link { trace: None, ..office.link.clone() });
        let mut branches = vec![];
        for n in 1..=u8::try_from(office.peers).context("an office has at most 255 peers")? {
            let (gateway, server) = (lab.host(&format!("peer{n}"))?, lab.host(&format!("server{n}"))?);
            attach(&lab, &gateway, &exchange, &format!("10.70.{n}"))?;
            attach(&lab, &server, &gateway, &format!("10.72.{n}"))?;
            let gateway_address = Ipv4Addr::new(10, 70, n, 2).into();
            let server_address = ([10, 72, n, 2], BULK_PORT).into();
            branches.push(Branch { gateway, gateway_address, server, server_address, entry: server_address });
        }
        Ok(OfficeSites { office: office.clone(), client, london, exchange, branches, wan, lab })
    }

    pub fn route_plainly(&self) -> Result<()> {
        for branch in &self.branches {
            self.exchange.route(&branch.server_address.ip().to_string(), &branch.gateway_address.to_string())?;
        }
        self.exchange.route("10.71.1.0/24", "10.70.0.2")
    }

    /// Shapes both directions of the link with HTB, and gives UDP priority.
    pub fn shape(&self) -> Result<()> {
        let Link { up, down, .. } = self.office.link;
        for (host, device, way) in [(&self.london, "wan-exchange", up), (&self.exchange, "wan-london", down)] {
            let rates = way.rate_bps.into_iter().chain(way.policer.map(|policer| policer.rate_bps));
            let bps = rates.min().context("the shaper needs a link with a rate limit")? * SHAPED_PERCENT / 100;
            let (half, queue_bytes) = (bps / 2, bps * SHAPER_QUEUE_MS / 8000);
            host.sh(&format!(
                "set -e; tc qdisc add dev {device} root handle 1: htb default 20
                 tc class add dev {device} parent 1: classid 1:1 htb rate {bps}
                 tc class add dev {device} parent 1:1 classid 1:10 htb rate {half} ceil {bps} prio 0
                 tc class add dev {device} parent 1:1 classid 1:20 htb rate {half} ceil {bps} prio 1
                 tc qdisc add dev {device} parent 1:20 bfifo limit {queue_bytes}
                 tc filter add dev {device} parent 1: protocol ip u32 match ip protocol 17 0xff flowid 1:10"
            ))?;
        }
        Ok(())
    }

    /// Forms a cluster of all gateways, and gives london a service to each server.
    pub fn start_arctic(&self, license: &Path, transport: &str) -> Result<Vec<Agent>> {
        let (scratch, mut agents, mut operators) = (self.lab.scratch(), vec![], vec![]);
        for host in self.branches.iter().map(|branch| &branch.gateway).chain([&self.london]) {
            agents.push(Agent::start(host, AgentSettings::new(scratch, host.name()))?);
            operators.push(Cli::new(host, &scratch.join(format!("{host}-operator")))?);
        }
        // The cluster forms before the link loses packets, which saves time.
        self.wan.change(|both| (both.loss, both.burst) = (0.0, None));
        let named = Vec::from_iter(operators.iter().map(|operator| (operator, operator.host().name())));
        up_and_join(named[0], &named[1..], license)?;
        let london = &operators[self.branches.len()];
        for branch in &self.branches {
            let (peer, server) = (branch.gateway.name(), format!("{}/32", branch.server_address.ip()));
            poll(DEADLINE, || london.ok(&["peers", "get", peer]))?;
            london.ok(&["services", "create", "--name", peer, "--target-peer", peer, "--transport", transport])?;
            london.ok(&["routes", "add", "--service", peer, "--dest-cidr", &server, "--wait"])?;
        }
        self.wan.set_link(&Link { trace: None, ..self.office.link.clone() });
        for branch in self.branches.iter().filter(|_| transport == "auto") {
            poll(DEADLINE, || {
                let found: Value = london.json(&["services", "get", branch.gateway.name()])?;
                ensure!(found["effective_transport"] == "kcp", "auto has not chosen kcp: {found}");
                Ok(())
            })?;
        }
        Ok(agents)
    }
}

/// Connects a host to its router, in the /24 whose addresses begin with `network`.
fn attach(lab: &Lab, host: &Host, router: &Host, network: &str) -> Result<()> {
    lab.veth(host, router, &[&format!("{network}.2/24")], &[&format!("{network}.1/24")])?;
    host.route("default", &format!("{network}.1"))?;
    router.forward()
}
