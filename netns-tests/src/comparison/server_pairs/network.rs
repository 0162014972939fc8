//! Builds the hosts around two generated servers.
//!
//! ```text
//! guest - london - [1:1 NAT] - internet - [1:1 NAT] - tokyo - guest
//!                                 |
//!                              stranger
//! ```

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use super::generator::{self, Configuration, Guests, Server, Settings, VXLAN_DEVICE};
use super::plan::*;
use super::services::Services;
use crate::comparison::drops::DropLog;
use crate::comparison::generator::Table;
use crate::comparison::plan::{DualStack, Family};
use crate::comparison::script::{Script, new_host};
use crate::lab::{Host, Lab};
use crate::wan::{Wan, path::Conditions};

pub(crate) struct Network {
    pub sites: [Site; 2],
    pub stranger: Host,
    provider_drops: DropLog,
    _detour: Option<Wan>,
    // This field is last, so that everything else is dropped before the lab looks for leftover processes.
    lab: Lab,
}

pub(crate) struct Site {
    pub server: Host,
    pub guest: Option<Host>,
    /// The router at the far end of the uplink, where that is the device `to-<server>`.
    pub provider: Host,
    pub services: Services,
    _guest_services: Option<Services>,
    drops: DropLog,
}

impl Network {
    pub(crate) fn build(name: &str, configuration: &Configuration) -> Result<Network> {
        let settings = &configuration.settings;
        let mut lab = Lab::new(name)?;
        let internet = new_router(&mut lab, "internet")?;
        let stranger = new_host(&mut lab, "stranger")?;

        let mut script = Script::default().veth("to-stranger", &stranger, "eth0", settings.mtu);
        script = script.up("to-stranger", &[STRANGER.router()]);
        for (name, address) in NAMES.into_iter().zip(PUBLIC) {
            script = script.bridge(name).up(name, &[address.router()]);
        }
        script.run(&internet)?;
        Script::default().up("eth0", &[STRANGER]).default_route(STRANGER.router()).run(&stranger)?;

        let provider_drops = DropLog::open(&internet)?;
        settings.provider_firewall().iter().try_for_each(|table| reload_firewall(&internet, Some(table)))?;
        let _detour = (settings.path == generator::Path::Far)
            .then(|| add_detour(&mut lab, &internet, settings.mtu))
            .transpose()?;

        let [london, tokyo] = SIDES.map(|side| Site::build(&mut lab, &internet, configuration, side));
        Ok(Network { sites: [london?, tokyo?], stranger, provider_drops, _detour, lab })
    }

    pub(crate) fn scratch(&self) -> &Path {
        self.lab.scratch()
    }

    /// Returns true if any firewall has dropped a packet from or to this port.
    pub(crate) fn has_dropped(&self, port: u16) -> Result<bool> {
        Ok(self.sites[0].drops.contains(port)?
            || self.sites[1].drops.contains(port)?
            || self.provider_drops.contains(port)?)
    }
}

impl Site {
    fn build(lab: &mut Lab, internet: &Host, configuration: &Configuration, side: usize) -> Result<Site> {
        let settings = &configuration.settings;
        let server = &settings.servers[side];
        let host = new_host(lab, NAMES[side])?;
        let provider = connect_uplink(lab, internet, &host, settings, server)?;
        if settings.has_vxlan {
            add_vxlan(&host, server, &settings.servers[other(side)])?;
        }
        let guest =
            server.guests.map(|guests| add_guest(lab, internet, &host, settings, server, guests)).transpose()?;

        let drops = DropLog::open(&host)?;
        configure_kernel(&host, server)?;
        reload_firewall(&host, configuration.firewalls[side].as_ref())?;

        let services =
            Services::of_server(&host, server).with_context(|| format!("starting the services of {host}"))?;
        let _guest_services = guest.as_ref().map(|guest| Services::of_guest(guest, GUESTS[side])).transpose()?;
        Ok(Site { server: host, guest, provider, services, _guest_services, drops })
    }
}

/// Replaces all rules of a host in one transaction, as Debian's nftables.service does.
pub(crate) fn reload_firewall(host: &Host, firewall: Option<&Table>) -> Result<()> {
    let table = firewall.map(Table::to_string).unwrap_or_default();
    host.sh(&format!("nft -f - <<'END'\nflush ruleset\n{table}\nEND")).map(drop)
}

fn new_router(lab: &mut Lab, name: &str) -> Result<Host> {
    let router = new_host(lab, name)?;
    router.forward()?;
    set_br_netfilter(&router, false)?;
    Ok(router)
}

/// Leads all that the servers send to a distant router and back, which gives them an RTT of 24 ms.
fn add_detour(lab: &mut Lab, internet: &Host, mtu: u16) -> Result<Wan> {
    let distant = new_router(lab, "distant")?;
    let conditions = Conditions { delay: Duration::from_millis(6), ..Conditions::default() };
    // Only with offloads does the emulator have room for jumbo frames.
    let detour =
        Wan::connect_with((internet, &["100.127.0.1/30"]), (&distant, &["100.127.0.2/30"]), conditions, 1, mtu > 1500)?;

    for (host, device) in [(internet, "wan-distant"), (&distant, "wan-internet")] {
        host.ip(&format!("link set {device} mtu 9000"))?;
    }
    for interfaces in ["all", "wan-internet"] {
        distant.sysctl(&format!("net/ipv4/conf/{interfaces}/send_redirects"), "0")?;
    }
    for family in ["-4", "-6"] {
        distant.ip(&format!("{family} route add default dev wan-internet"))?;
        internet.ip(&format!("{family} route add default dev wan-distant table 7"))?;
        NAMES.iter().try_for_each(|name| internet.ip(&format!("{family} rule add iif {name} table 7")).map(drop))?;
    }
    Ok(detour)
}

fn set_br_netfilter(host: &Host, is_on: bool) -> Result<()> {
    let value = if is_on { "1" } else { "0" };
    ["iptables", "ip6tables"]
        .iter()
        .try_for_each(|name| host.sysctl(&format!("net/bridge/bridge-nf-call-{name}"), value))
}

/// Returns the router at the far end of the uplink.
fn connect_uplink(lab: &mut Lab, internet: &Host, host: &Host, settings: &Settings, server: &Server) -> Result<Host> {
    let segment = NAMES[if settings.are_neighbours { 0 } else { server.side }];
    let device = if server.uplink_is_bridge() { "eno1" } else { server.uplink };
    let provider = if server.is_behind_nat() {
        let nat = add_nat(lab, internet, settings, server)?;
        let inside = format!("to-{host}");
        Script::default().veth(&inside, host, device, settings.mtu).up(&inside, &[server.own.router()]).run(&nat)?;
        nat
    } else {
        Script::default().port(segment, host, device, settings.mtu).run(internet)?;
        internet.clone()
    };

    let mut script = Script::default();
    if server.uplink_is_bridge() {
        script = script.bridge(server.uplink).line(format!("link set {device} master {} up", server.uplink));
    }
    script.up(server.uplink, &server.uplink_addresses()).default_route(server.own.router()).run(host)?;
    Ok(provider)
}

/// Adds a router that maps the server's public IPv4 address to its private one, and routes its IPv6 subnet.
fn add_nat(lab: &mut Lab, internet: &Host, settings: &Settings, server: &Server) -> Result<Host> {
    let name = NAMES[server.side];
    let nat = new_router(lab, &format!("{name}-nat"))?;
    let outside = PUBLIC[server.side];
    let route = format!("route add {} via {}", server.own.subnet(Family::V6), outside.ip(Family::V6));
    Script::default().port(name, &nat, "outside", settings.mtu).line(route).run(internet)?;
    Script::default().up("outside", &[outside]).default_route(outside.router()).run(&nat)?;

    let (private, public) = (server.own.ip(Family::V4), server.public.ip(Family::V4));
    nat.sh(&format!(
        "nft 'table ip mapping {{
            chain inbound {{ type nat hook prerouting priority dstnat; ip daddr {public} dnat to {private}; }}
            chain outbound {{ type nat hook postrouting priority srcnat; ip saddr {private} snat to {public}; }}
        }}'"
    ))?;
    // A cloud's mapping keeps no state, so it passes a connection of which it has missed a part.
    nat.sysctl("net/netfilter/nf_conntrack_tcp_be_liberal", "1")?;
    Ok(nat)
}

fn add_vxlan(host: &Host, server: &Server, peer: &Server) -> Result<()> {
    let ends = format!("local {} remote {}", server.own.ip(Family::V4), peer.public.ip(Family::V4));
    // A veth pair leaves the inner checksum unfinished, and on some kernels a NAT then spoils the outer one.
    let checksum = if server.is_behind_nat() || peer.is_behind_nat() { "noudpcsum" } else { "udpcsum" };
    let options = format!("{ends} {checksum} dstport {} dev {}", port::VXLAN, server.uplink);
    let link = format!("link add {VXLAN_DEVICE} type vxlan id 1 {options}");
    Script::default().line(link).up(VXLAN_DEVICE, &[IN_VXLAN[server.side]]).run(host)
}

fn add_guest(
    lab: &mut Lab,
    internet: &Host,
    host: &Host,
    settings: &Settings,
    server: &Server,
    guests: Guests,
) -> Result<Host> {
    let address = GUESTS[server.side];
    let guest = new_host(lab, &format!("{host}-vm"))?;
    let script = Script::default().bridge(guests.bridge).port(guests.bridge, &guest, "eth0", settings.mtu);
    script.up(guests.bridge, &[address.router()]).run(host)?;
    Script::default().up("eth0", &[address]).default_route(address.router()).run(&guest)?;

    host.forward()?;
    if !guests.are_masqueraded {
        Script::default()
            .both(|f| format!("route add {} via {}", address.subnet(f), server.own.ip(f)))
            .run(internet)?;
    }
    Ok(guest)
}

fn configure_kernel(host: &Host, server: &Server) -> Result<()> {
    set_br_netfilter(host, server.br_netfilter)?;
    for interfaces in ["all", "default"] {
        host.sysctl(&format!("net/ipv4/conf/{interfaces}/rp_filter"), &server.rp_filter.to_string())?;
    }
    if server.has_synproxy {
        // Otherwise conntrack takes the client's ACK for an open connection, and `synproxy` never sees it.
        host.sysctl("net/netfilter/nf_conntrack_tcp_loose", "0")?;
    }
    // A flow must not expire between two steps on a slow machine.
    host.sysctl("net/netfilter/nf_conntrack_udp_timeout", "3600")?;
    host.sysctl("net/netfilter/nf_conntrack_udp_timeout_stream", "3600")
}
