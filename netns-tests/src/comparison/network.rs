//! Builds the hosts around a generated gateway.
//!
//! ```text
//! lan ----+          +== arctic-tun0 ==+
//!         +- gateway +                 + far - servers
//! guests -+          +--- provider ----+
//!                            |
//!                         stranger
//! ```
//!
//! The provider also answers at the servers' addresses, so a packet that misses the tunnel gets a telling response.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, ensure};

use super::drops::{DROP, DropLog};
use super::generator::{Configuration, MWAN3_TABLE, Settings};
use super::plan::*;
use super::script::{Script, new_host};
use super::server::Server;
use crate::agent::{Agent, AgentSettings, Cli};
use crate::cluster::{serve_with, up_and_join, wait_for_route};
use crate::lab::{Host, Lab};
use crate::topology::API_PORT;
use crate::vendor::{Grant, Vendor};

const TUNNEL: &str = "arctic-tun0";
const TUNNEL_MTU: u16 = 1500;

pub(crate) struct Network {
    pub gateway: Host,
    pub far: Host,
    pub provider: Host,
    pub lan: Host,
    guests: Host,
    pub stranger: Host,
    servers: Host,
    pub server: Server,
    pub public_server: Server,
    /// The program that new agents and operators run, if it is not the one under test.
    pub program: Option<PathBuf>,
    _gateway_servers: [Server; 2],
    drops: [DropLog; 3],
    next_port: AtomicU16,
    // This field is last, so that everything else is dropped before the lab looks for leftover processes.
    lab: Lab,
}

impl Network {
    /// Builds everything except the tunnel.
    pub(crate) fn build(name: &str, configuration: &Configuration) -> Result<Network> {
        let mut lab = Lab::new(name)?;
        let settings = &configuration.settings;
        let mut host = |name| new_host(&mut lab, name);
        let (gateway, far, provider, servers) = (host("gateway")?, host("far")?, host("provider")?, host("servers")?);
        let (lan, guests, stranger) = (host("lan")?, host("guests")?, host("stranger")?);

        let mut script = Script::default().bridge("wan").up("wan", &[PROVIDER]).route(LAPTOP, GATEWAY_WAN);
        for customer in [&gateway, &far, &stranger] {
            script = script.port("wan", customer, "wan", settings.wan_mtu);
        }
        let public = [PUBLIC_SERVER, SERVER, PRINTER, REROUTED, FAR_LAN, DEAD_HOST, LATER_ROUTED, EXEMPT];
        script.loopback(&public).run(&provider)?;

        let mut script = Script::default().up("wan", &[GATEWAY_WAN]).default_route(PROVIDER);
        for (zone, address) in [(&lan, GATEWAY_LAN), (&guests, GATEWAY_GUESTS)] {
            script = match settings.bridges {
                true => script.bridge(zone.name()).port(zone.name(), zone, "eth0", settings.lan_mtu),
                false => script.veth(zone.name(), zone, "eth0", settings.lan_mtu),
            };
            script = script.up(zone.name(), &[address]);
        }
        script.run(&gateway)?;
        configuration.routes.iter().try_for_each(|route| gateway.ip(route).map(drop))?;

        let script = Script::default().up("wan", &[FAR_WAN]).default_route(PROVIDER);
        let script = script.veth("lan", &servers, "eth0", settings.far_lan_mtu).up("lan", &[FAR_LAN]);
        script.veth("empty", &far, "nobody", 1500).enable("nobody").up("empty", &[FAR_EMPTY_LAN]).run(&far)?;
        for version in ["ipv4", "ipv6"] {
            far.sysctl(&format!("net/{version}/neigh/empty/retrans_time_ms"), "30")?;
        }

        let leaf = |addresses: &[Address], router| Script::default().up("eth0", addresses).default_route(router);
        leaf(&[LAPTOP, CAMERA, PHONES[0], PHONES[1]], GATEWAY_LAN).run(&lan)?;
        leaf(&[GUEST], GATEWAY_GUESTS).loopback(&[MISPLACED]).run(&guests)?;
        // A strict reverse-path filter ignores an ARP request from the misplaced address, so its datagram would never leave.
        guests.sysctl("net/ipv4/conf/all/arp_announce", "2")?;
        leaf(&[SERVER, PRINTER, REROUTED], FAR_LAN).run(&servers)?;
        Script::default().up("wan", &[STRANGER]).default_route(PROVIDER).route(SERVER, GATEWAY_WAN).run(&stranger)?;

        let drops = [DropLog::open(&gateway)?, DropLog::open(&far)?, DropLog::open(&lan)?];
        require_dscp(&lan, ("dport", "ef"), ("sport", "af41"), DROP)?;
        require_dscp(&servers, ("sport", "af41"), ("dport", "ef"), "reject")?;
        for (router, firewall) in [(&gateway, &configuration.firewall), (&far, &configuration.far_firewall)] {
            router.sh(&format!("nft '{firewall}'"))?;
            configure_router(router, settings)?;
        }
        let network = Network {
            server: Server::start(&servers, &[SERVER, PRINTER, REROUTED])?,
            public_server: Server::start(&provider, &public)?,
            _gateway_servers: [Server::start(&gateway, &[GATEWAY_LAN, GATEWAY_WAN])?, Server::start(&far, &[FAR_LAN])?],
            program: None,
            next_port: AtomicU16::new(port::SOURCES.start),
            gateway,
            far,
            provider,
            lan,
            guests,
            stranger,
            servers,
            drops,
            lab,
        };
        network.set_rp_filter(settings.rp_filter)?;
        Ok(network)
    }

    /// Connects the two sites with a veth pair that has the name and the MTU of Arctic's tunnel.
    pub(crate) fn connect_plainly(&self, settings: &Settings) -> Result<()> {
        let script = Script::default().veth(TUNNEL, &self.far, TUNNEL, TUNNEL_MTU);
        // mwan3 copies this route too. Without it, a strict reverse-path filter drops the far end's ICMP errors.
        let connected = |f| format!("route add {} dev {TUNNEL} table {MWAN3_TABLE}", GATEWAY_TUNNEL.subnet(f));
        script.up(TUNNEL, &[GATEWAY_TUNNEL]).both(connected).run(&self.gateway)?;
        self.change_routes(|f| format!("replace {} via {}", settings.routed(f), FAR_TUNNEL.ip(f)))?;
        let script = Script::default().up(TUNNEL, &[FAR_TUNNEL]).route(LAPTOP, GATEWAY_TUNNEL);
        script
            .both(|family| format!("route add {} via {}", STRANGER.ip(family), GATEWAY_TUNNEL.ip(family)))
            .run(&self.far)
    }

    /// Connects the two sites with Arctic, and returns the agents of the gateway and of the far end.
    pub(crate) fn connect_with_arctic(&self, settings: &Settings) -> Result<[Agent; 2]> {
        let (agents, operator) = self.form_cluster(&Grant::default())?;
        let [v4, v6] = FAMILIES.map(|family| settings.routed(family));
        let fail_closed = format!("--fail-closed={}", settings.fails_closed);
        let mut flags = vec!["--transport", settings.transport, &fail_closed];
        flags.extend(settings.tcp_as_packets.then_some("--tcp-as-packets"));
        serve_with(&operator, &flags, &[&v4, &v6])?;
        if !settings.routes_everything {
            wait_for_route(&self.gateway, &v6)?;
        }
        Ok(agents)
    }

    /// Runs a command of the gateway's operator, with the id of the only service as its last argument.
    pub(crate) fn change_service(&self, arguments: &[&str]) -> Result<()> {
        let operator = self.operator(&self.gateway)?;
        let services: serde_json::Value = operator.json(&["services", "list"])?;
        let id = services[0]["id"].as_str().context("the gateway has no service")?;
        operator.ok(&[arguments, &[id]].concat()).map(drop)
    }

    /// Runs `ip route` on the gateway for both families, in the main table and in mwan3's copy of it.
    pub(crate) fn change_routes(&self, arguments: impl Fn(Family) -> String) -> Result<()> {
        let in_table = |script: Script, table| script.both(|f| format!("route {} table {table}", arguments(f)));
        ["main", MWAN3_TABLE].into_iter().fold(Script::default(), in_table).run(&self.gateway)
    }

    /// Makes the gateway and the far end the peers london and tokyo. Returns their agents and the gateway's operator.
    pub(crate) fn form_cluster(&self, grant: &Grant) -> Result<([Agent; 2], Cli)> {
        let license = self.scratch().join("license.json");
        Vendor::find()?.issue(grant, &license)?;
        let (gateway, operator) = self.start_agent(&self.gateway, GATEWAY_WAN)?;
        let (far, far_operator) = self.start_agent(&self.far, FAR_WAN)?;
        up_and_join((&operator, "london"), &[(&far_operator, "tokyo")], &license)?;
        Ok(([gateway, far], operator))
    }

    pub(crate) fn start_agent(&self, host: &Host, address: Address) -> Result<(Agent, Cli)> {
        let mut settings = AgentSettings::new(self.scratch(), host.name());
        settings.program = self.program.clone();
        settings.environment.insert("ADVERTISE_ENDPOINTS".into(), endpoint(address));
        Ok((Agent::start(host, settings)?, self.operator(host)?))
    }

    pub(crate) fn operator(&self, host: &Host) -> Result<Cli> {
        Ok(Cli::new(host, &self.scratch().join(format!("{host}-home")))?.with_program(self.program.clone()))
    }

    /// Turns the stranger into a second site that has the servers' addresses, and returns its server.
    pub(crate) fn copy_servers_to_stranger(&self) -> Result<Server> {
        Script::default().loopback(&[SERVER, PRINTER]).run(&self.stranger)?;
        Server::start(&self.stranger, &[SERVER, PRINTER])
    }

    pub(crate) fn scratch(&self) -> &Path {
        self.lab.scratch()
    }

    pub(crate) fn set_rp_filter(&self, mode: u8) -> Result<()> {
        for router in [&self.gateway, &self.far] {
            router.sh(&format!("for file in /proc/sys/net/ipv4/conf/*/rp_filter; do echo {mode} >$file; done"))?;
        }
        Ok(())
    }

    pub(crate) fn host_of(&self, address: Address) -> &Host {
        match address {
            GATEWAY_WAN => &self.gateway,
            STRANGER => &self.stranger,
            SERVER => &self.servers,
            GUEST | MISPLACED => &self.guests,
            _ => &self.lan,
        }
    }

    pub(crate) fn unused_port(&self) -> Result<u16> {
        let port = self.next_port.fetch_add(1, Ordering::Relaxed);
        ensure!(port::SOURCES.contains(&port), "the probes have used all their source ports");
        Ok(port)
    }

    /// Returns true if any firewall has dropped a packet from or to this port.
    pub(crate) fn has_dropped(&self, port: u16) -> Result<bool> {
        Ok(self.drops[0].contains(port)? || self.drops[1].contains(port)? || self.drops[2].contains(port)?)
    }
}

/// Returns the endpoint of the agent that has this address on its uplink.
pub(crate) fn endpoint(address: Address) -> String {
    format!("{}:{API_PORT}", address.ip(Family::V4))
}

/// Makes a host mark what it sends, and refuse what arrives unmarked. Each direction has the field of the port and a DSCP.
fn require_dscp(host: &Host, sent: (&str, &str), received: (&str, &str), refusal: &str) -> Result<()> {
    let chain = |hook, (field, dscp), operator, verdict| {
        let packets = format!("meta l4proto {{ tcp, udp }} th {field} {}", port::WITH_DSCP);
        let rules = ["ip", "ip6"].map(|ip| format!("{packets} {ip} dscp {operator} {dscp} {verdict};")).concat();
        format!("chain {hook} {{ type filter hook {hook} priority filter; {rules} }};")
    };
    let chains = chain("output", sent, "set", "") + &chain("input", received, "!=", refusal);
    host.sh(&format!("nft 'table inet marked {{ {chains} }}'")).map(drop)
}

fn configure_router(router: &Host, settings: &Settings) -> Result<()> {
    let flag = |on| if on { "1" } else { "0" };
    router.forward()?;
    router.sysctl("net/ipv4/conf/all/src_valid_mark", flag(settings.src_valid_mark))?;
    for tables in ["iptables", "ip6tables"] {
        router.sysctl(&format!("net/bridge/bridge-nf-call-{tables}"), flag(settings.br_netfilter))?;
    }
    // A flow must not expire between two steps on a slow machine.
    router.sysctl("net/netfilter/nf_conntrack_udp_timeout", "3600")?;
    router.sysctl("net/netfilter/nf_conntrack_udp_timeout_stream", "3600")
}
