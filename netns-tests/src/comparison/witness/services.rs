//! The services that the witness watches, and the ways in which an operator changes them.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::agent::Cli;
use crate::comparison::network::endpoint;
use crate::comparison::plan::*;
use crate::deadline::{DEADLINE, poll};

/// The peer on the stranger's host, which runs only if a change needs a second target.
pub(crate) const SPARE_PEER: &str = "oslo";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// The service fails closed.
    Guarded,
    Ordinary,
}

impl Role {
    pub(crate) fn server(self) -> Address {
        if self == Role::Guarded { SERVER } else { PRINTER }
    }

    /// Returns the word that every payload of this service's traffic contains.
    pub(crate) fn secret(self) -> &'static str {
        if self == Role::Guarded { "guarded-secret" } else { "ordinary-secret" }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    Server,
    Site,
    Default,
    /// The clients' routes have only a source.
    Any,
}

#[derive(Debug, Clone)]
pub(crate) struct Service {
    pub role: Role,
    pub name: String,
    pub target: &'static str,
    pub transport: &'static str,
    pub destination: Destination,
    pub has_sources: bool,
    pub has_ports: bool,
    pub limit_mbps: u32,
    pub tcp_as_packets: bool,
}

/// Each change leaves the service's traffic covered, both before and after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    /// `services update` changes the name, the transport and the limit.
    Options,
    /// `services update` adds a fallback target.
    Fallback,
    /// `services update` makes an ordinary service fail closed, and undoes that.
    GuardBriefly,
    RoutePriority,
    /// `routes add` and `routes delete` change another route of the service.
    OtherRoute,
    Compose(Edit, Ending),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Edit {
    Limit,
    Name,
    /// Compose replaces the routes.
    Ports,
    /// Compose replaces the service.
    Target,
    /// Compose no longer recognises the service, so it creates one and deletes the other.
    NameAndTransport,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    Kept,
    RolledBack,
    Unconfirmed,
}

impl Change {
    pub(crate) fn needs_spare_peer(self) -> bool {
        matches!(self, Change::Fallback | Change::Compose(Edit::Target, _))
    }
}

impl Service {
    fn edit(&mut self, edit: Edit) {
        match edit {
            Edit::Limit => self.limit_mbps += 100,
            Edit::Name => self.name.push('x'),
            Edit::Ports => self.has_ports = !self.has_ports,
            Edit::Target => self.target = self.other_target(),
            Edit::NameAndTransport => {
                self.name.push('x');
                self.transport = if self.transport == "tcp" { "kcp" } else { "tcp" };
            }
        }
    }

    fn other_target(&self) -> &'static str {
        if self.target == SPARE_PEER { "tokyo" } else { SPARE_PEER }
    }

    fn routes(&self, family: Family) -> Vec<Value> {
        let host = |address: Address| format!("{}/{}", address.ip(family), family.select(32, 128));
        let destination = match self.destination {
            Destination::Server | Destination::Any => host(self.role.server()),
            Destination::Site => SERVER.site(family),
            Destination::Default => family.select("0.0.0.0/0", "::/0").into(),
        };
        let own = json!({"source_cidr": host(GATEWAY_WAN), "dest_cidr": destination});
        let mut routes = match (self.destination, self.has_sources) {
            (Destination::Any, _) => vec![json!({"source_cidr": LAPTOP.subnet(family)}), own],
            (_, true) => vec![json!({"source_cidr": LAPTOP.subnet(family), "dest_cidr": destination}), own],
            (_, false) => vec![json!({"dest_cidr": destination})],
        };
        if self.has_ports {
            let ports = format!("{}-{}", port::INBOUND_SOURCES.start, port::OPEN);
            routes.iter_mut().for_each(|route| route["ports"] = format!("tcp/{ports},udp/{ports}").into());
        }
        routes
    }

    fn declaration(&self) -> Value {
        json!({
            "name": self.name,
            "source_peer": "london",
            "target_peer": self.target,
            "transport_type": self.transport,
            "fail_closed": self.role == Role::Guarded,
            "tcp_as_packets": self.tcp_as_packets,
            "qos": {"bandwidth_limit_mbps": self.limit_mbps},
            "routes": FAMILIES.map(|family| self.routes(family)).concat(),
        })
    }
}

pub(crate) struct Operator {
    pub cli: Cli,
    pub compose_file: PathBuf,
    pub has_spare_peer: bool,
    pub services: Vec<Service>,
}

impl Operator {
    /// Makes the cluster match `services`.
    pub(crate) fn apply(&self, flags: &[&str]) -> Result<()> {
        let mut peers = vec![("london", GATEWAY_WAN), ("tokyo", FAR_WAN)];
        peers.extend(self.has_spare_peer.then_some((SPARE_PEER, STRANGER)));
        let peers: Vec<_> =
            peers.iter().map(|&(name, at)| json!({"name": name, "endpoints": [endpoint(at)]})).collect();
        let services: Vec<_> = self.services.iter().map(Service::declaration).collect();
        std::fs::write(&self.compose_file, json!({"version": "v1", "peers": peers, "services": services}).to_string())?;
        let file = self.compose_file.to_str().context("the path of the compose file is not UTF-8")?;
        self.cli.ok(&[&["compose", "apply", file, "--prune", "--yes", "--wait"], flags].concat()).map(drop)
    }

    pub(crate) fn change(&mut self, role: Role, change: Change) -> Result<()> {
        let before = self.services.clone();
        let service =
            self.services.iter_mut().find(|service| service.role == role).context("no service has the role")?;
        let name = service.name.clone();
        let run = |line: String| self.cli.ok(&format!("{line} --wait").split(' ').collect::<Vec<_>>()).map(drop);
        match change {
            Change::Options => {
                service.edit(Edit::NameAndTransport);
                service.edit(Edit::Limit);
                let options = format!("--transport {} --bandwidth-limit {}", service.transport, service.limit_mbps);
                run(format!("services update {name} --name {} {options}", service.name))
            }
            Change::Fallback => run(format!("services update {name} --or {}", service.other_target())),
            Change::GuardBriefly => {
                run(format!("services update {name} --fail-closed=true"))?;
                run(format!("services update {name} --fail-closed=false"))
            }
            Change::RoutePriority => {
                let shown: Value = self.cli.json(&["services", "get", &name])?;
                run(format!("routes update --service {name} --route {} --priority 200", shown["routes"][0]["id"]))
            }
            Change::OtherRoute => {
                let route = format!("--service {name} --dest-cidr {}", DEAD_HOST.subnet(Family::V4));
                run(format!("routes add {route}"))?;
                run(format!("routes delete {route} --yes"))
            }
            Change::Compose(edit, ending) => {
                service.edit(edit);
                self.apply(if ending == Ending::Unconfirmed { &["--confirm-within", "20s"] } else { &[] })?;
                match ending {
                    Ending::Kept => return Ok(()),
                    Ending::RolledBack => self.cli.ok(&["compose", "rollback", "--yes", "--wait"]).map(drop)?,
                    Ending::Unconfirmed => self.wait_for_revert()?,
                }
                self.services = before;
                Ok(())
            }
        }
    }

    fn wait_for_revert(&self) -> Result<()> {
        poll(DEADLINE, || {
            let shown: Value = self.cli.json(&["api", "GET", "/v1/cluster/pending-confirm"])?;
            ensure!(shown["pending"].as_array().is_some_and(Vec::is_empty), "the change was not reverted: {shown}");
            Ok(())
        })
    }
}
