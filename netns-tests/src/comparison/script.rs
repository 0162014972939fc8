//! Creates the hosts of a generated network, and configures their links, addresses and routes.

use anyhow::Result;

use super::plan::{Address, DualStack, Family};
use crate::lab::{Host, Lab};

pub(crate) fn new_host(lab: &mut Lab, name: &str) -> Result<Host> {
    let host = lab.host(name)?;
    for (key, value) in [
        ("ipv6/conf/default/accept_dad", "0"),
        ("ipv4/conf/all/rp_filter", "0"),
        ("ipv4/conf/default/rp_filter", "0"),
        ("ipv4/ping_group_range", "0 0"),
        // With a rate limit, the speed of the machine would decide which probes get an ICMP error.
        ("ipv4/icmp_ratemask", "0"),
        ("ipv6/icmp/ratemask", "\n"),
    ] {
        host.sysctl(&format!("net/{key}"), value)?;
    }
    Ok(host)
}

/// Commands for one run of `ip -batch`, which costs much less than a process for each.
#[derive(Default)]
pub(crate) struct Script(Vec<String>);

impl Script {
    pub(crate) fn line(mut self, line: String) -> Script {
        self.0.push(line);
        self
    }

    pub(crate) fn both(self, line: impl Fn(Family) -> String) -> Script {
        self.line(line(Family::V4)).line(line(Family::V6))
    }

    pub(crate) fn bridge(self, name: &str) -> Script {
        self.line(format!("link add {name} type bridge mcast_snooping 0"))
    }

    pub(crate) fn veth(self, name: &str, peer: &Host, peer_name: &str, mtu: u16) -> Script {
        let path = peer.namespace().path();
        self.line(format!(
            "link add {name} mtu {mtu} type veth peer name {peer_name} mtu {mtu} netns {}",
            path.display()
        ))
    }

    pub(crate) fn port(self, bridge: &str, peer: &Host, peer_name: &str, mtu: u16) -> Script {
        self.veth(&format!("to-{peer}"), peer, peer_name, mtu).line(format!("link set to-{peer} master {bridge} up"))
    }

    pub(crate) fn enable(self, device: &str) -> Script {
        self.line(format!("link set {device} up"))
    }

    pub(crate) fn up(self, device: &str, addresses: &[impl DualStack]) -> Script {
        addresses.iter().fold(self.enable(device), |script, address| {
            script.both(|f| format!("address add {} dev {device}{}", address.cidr(f), f.select("", " nodad")))
        })
    }

    pub(crate) fn loopback(self, addresses: &[impl DualStack]) -> Script {
        addresses.iter().fold(self, |script, address| {
            script.both(|f| format!("address add {} dev lo{}", address.ip(f), f.select("", " nodad")))
        })
    }

    /// Adds a route for the whole site that has the address `to`.
    pub(crate) fn route(self, to: Address, via: impl DualStack) -> Script {
        self.both(|family| format!("route add {} via {}", to.site(family), via.ip(family)))
    }

    pub(crate) fn default_route(self, via: impl DualStack) -> Script {
        self.both(|family| format!("route add {} via {}", family.select("0.0.0.0/0", "::/0"), via.ip(family)))
    }

    pub(crate) fn run(self, host: &Host) -> Result<()> {
        host.sh(&format!("ip -batch - <<END\n{}\nEND", self.0.join("\n"))).map(drop)
    }
}
