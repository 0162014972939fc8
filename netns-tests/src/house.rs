//! A house with two lines behind carriers' NAT, and a rented server, as in docs/guide/bonded-internet.md.
//!
//! ```text
//! laptop -+         +- wan -- carrier1 -+
//! tv -----+- router +                   +- internet - server - backend
//! guest --+         +- wanb - carrier2 -+
//! ```

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::agent::{Agent, AgentSettings, Cli};
use crate::company::Company;
use crate::datagram::{DatagramService, ask_udp};
use crate::deadline::{ATTEMPT, DEADLINE, SHORT, wait};
use crate::lab::Host;
use crate::recipe::{Reader, Recipe};
use crate::service::{TcpService, seen_from_within};
use crate::topology::is_alias;
use crate::uplinks::wait_for_states;

pub const WEB: &str = "192.0.2.1";
pub const WEB_V6: &str = "2001:db8:f::1";
pub const BANK: &str = "198.51.100.1";
pub const SERVER: &str = "203.0.113.10";
pub const SERVER_V6: &str = "2001:db8:113::10";
/// The public address of each line.
pub const LINES: [&str; 2] = ["198.18.1.2", "198.18.2.2"];
pub const LAPTOP_V6: &str = "2001:db8:a::10";
/// The addresses of a host in the server's private and link-local networks.
pub const BACKEND: [&str; 3] = ["10.99.0.2", "fd99::2", "169.254.7.2"];
/// The port of every [`Mirror`].
pub const PORT: u16 = 443;

const ROUTER_FIREWALL: &str = r#"table inet firewall {
    chain forward {
        type filter hook forward priority filter; policy drop
        ct state established,related accept
        iifname { "lan", "to-guest" } oifname { "wan", "wanb" } accept
        iifname "lan" oifname "arctic-tun*" accept
        iifname "arctic-tun*" oifname "lan" accept
    }
    chain out { type nat hook postrouting priority srcnat; meta nfproto ipv4 oifname { "wan", "wanb" } masquerade; }
}"#;
const CARRIER_NAT: &str =
    "table ip nat { chain out { type nat hook postrouting priority srcnat; oifname to-internet masquerade random; }; }";

pub struct House {
    pub router_agent: Agent,
    pub server_agent: Agent,
    pub router: Cli,
    pub server: Cli,
    pub reader: Reader,
    pub laptop: Host,
    pub tv: Host,
    pub guest: Host,
    pub carriers: [Host; 2],
    _mirrors: Vec<Mirror>,
    pub company: Company,
}

impl House {
    /// Builds the hosts and bonds the lines with the guide's five commands. `lan` is the first three bytes of the LAN's
    /// addresses, in which the laptop has .10 and the TV has .50.
    pub fn bonded(name: &str, lan: &str, guide: &str) -> Result<House> {
        Self::build(name, lan, guide, false)
    }

    /// Like [`Self::bonded`], but the router's agent runs as root, as it does under OpenWrt.
    pub fn bonded_as_root(name: &str, lan: &str, guide: &str) -> Result<House> {
        Self::build(name, lan, guide, true)
    }

    fn build(name: &str, lan: &str, guide: &str, as_root: bool) -> Result<House> {
        let mut company = Company::new(name)?;
        let mut host = |name| company.lab.host(name);
        let (router, laptop, tv, guest) = (host("router")?, host("laptop")?, host("tv")?, host("guest")?);
        let (server, backend, carriers) = (host("server")?, host("backend")?, [host("carrier1")?, host("carrier2")?]);
        connect_lans(&company, &router, lan, [&laptop, &tv, &guest])?;
        connect_lines(&company, &router, &carriers)?;
        connect_server(&company, &server, &backend)?;
        let mut mirrors = vec![];
        for (public, private) in [WEB, WEB_V6, BANK].into_iter().zip(BACKEND) {
            company.internet.configure_device("lo", &[public])?;
            mirrors.extend([Mirror::start(&company.internet, public)?, Mirror::start(&backend, private)?]);
        }
        wait_for_source(&laptop, WEB, LINES[0]);
        wait_for_source(&laptop, WEB_V6, LAPTOP_V6);

        // A router that fails open probes its name servers, and those of this machine are not in the lab.
        let scratch = company.lab.scratch();
        let settings =
            AgentSettings { resolver: Some("/dev/null".into()), as_root, ..AgentSettings::new(scratch, "router") };
        let (router_agent, router) =
            (Agent::start(&router, settings)?, Cli::new(&router, &scratch.join("router-home"))?);
        let (server_agent, server) = company.start_agent(&server)?;
        let mut reader = Reader::new(&company.lab);
        reader.follow(Recipe::under(guide, "1. Set up the server"), &[&server; 2])?;
        reader.follow(Recipe::under(guide, "2. Set up the router"), &[&router; 2])?;
        wait_for_states(&router, &["active", "active"])?;
        wait_for_source(&laptop, WEB, SERVER);
        wait_for_source(&laptop, WEB_V6, SERVER_V6);
        Ok(House {
            router_agent,
            server_agent,
            router,
            server,
            reader,
            laptop,
            tv,
            guest,
            carriers,
            _mirrors: mirrors,
            company,
        })
    }
}

fn connect_lans(company: &Company, router: &Host, lan: &str, [laptop, tv, guest]: [&Host; 3]) -> Result<()> {
    router.ip("link add lan type bridge mcast_snooping 0")?;
    router.configure_device("lan", &[&format!("{lan}.1/24"), "2001:db8:a::1/64"])?;
    for (host, n) in [(laptop, 10), (tv, 50)] {
        company.lab.veth(router, host, &[], &[&format!("{lan}.{n}/24"), &format!("2001:db8:a::{n}/64")])?;
        router.ip(&format!("link set to-{host} master lan"))?;
        host.route("default", &format!("{lan}.1"))?;
        host.route("default", "2001:db8:a::1")?;
    }
    company.lab.veth(router, guest, &["192.168.3.1/24"], &["192.168.3.10/24"])?;
    guest.route("default", "192.168.3.1")?;
    router.sh(&format!("nft '{ROUTER_FIREWALL}'"))?;
    router.forward()
}

fn connect_lines(company: &Company, router: &Host, carriers: &[Host; 2]) -> Result<()> {
    for ((n, carrier), device) in (1..).zip(carriers).zip(["wan", "wanb"]) {
        plug(router, device, &[&format!("100.64.{n}.2/24")], carrier, &[&format!("100.64.{n}.1/24")])?;
        router.ip(&format!("route add default via 100.64.{n}.1 metric {n}"))?;
        let [own, far] = [2, 1].map(|last| format!("198.18.{n}.{last}/24"));
        company.lab.veth(carrier, &company.internet, &[&own], &[&far])?;
        carrier.route("default", &format!("198.18.{n}.1"))?;
        carrier.sh(&format!("nft '{CARRIER_NAT}'"))?;
        carrier.forward()?;
    }
    // Only the first line has IPv6.
    let hops =
        [(router, "wan", &carriers[0], "2001:db8:b"), (&carriers[0], "to-internet", &company.internet, "2001:db8:1")];
    for (host, device, upstream, network) in hops {
        host.configure_device(device, &[&format!("{network}::2/64")])?;
        upstream.configure_device(&format!("to-{host}"), &[&format!("{network}::1/64")])?;
        host.route("default", &format!("{network}::1"))?;
        upstream.route("2001:db8:a::/47", &format!("{network}::2"))?;
    }
    Ok(())
}

fn connect_server(company: &Company, server: &Host, backend: &Host) -> Result<()> {
    let (v4, v6) = (format!("{SERVER}/24"), format!("{SERVER_V6}/64"));
    plug(server, "wan0", &[&v4, &v6], &company.internet, &["203.0.113.1/24", "2001:db8:113::1/64"])?;
    server.route("default", "203.0.113.1")?;
    server.route("default", "2001:db8:113::1")?;
    let own = ["10.99.0.1/24", "fd99::1/64", "169.254.7.1/24"];
    company.lab.veth(server, backend, &own, &["10.99.0.2/24", "fd99::2/64", "169.254.7.2/24"])
}

/// Connects two hosts with a veth pair whose first device has the name that the guide uses.
pub(crate) fn plug(host: &Host, device: &str, own: &[&str], upstream: &Host, far: &[&str]) -> Result<()> {
    let namespace = upstream.namespace().path();
    host.ip(&format!("link add {device} type veth peer name to-{host} netns {}", namespace.display()))?;
    host.configure_device(device, own)?;
    upstream.configure_device(&format!("to-{host}"), far)
}

/// Tells its clients their source address, by TCP and by UDP.
pub struct Mirror {
    _tcp: TcpService,
    _udp: DatagramService,
}

impl Mirror {
    pub fn start(host: &Host, address: &str) -> Result<Mirror> {
        let address = SocketAddr::new(address.parse()?, PORT);
        Ok(Mirror { _tcp: TcpService::mirror(host, address)?, _udp: DatagramService::udp_mirror(host, address)? })
    }
}

/// Returns the addresses from which a [`Mirror`] sees a host's TCP and its UDP arrive.
pub fn sources(from: &Host, mirror: &str) -> [Result<IpAddr>; 2] {
    let mirror = SocketAddr::new(mirror.parse().expect("a mirror has an IP address"), PORT);
    [seen_from_within(from, mirror, ATTEMPT), ask_udp(from, mirror, b"who asks", SHORT)]
}

#[track_caller]
pub fn wait_for_source(from: &Host, mirror: &str, expected: &str) {
    wait(&format!("{mirror} sees {from} as {expected}"), DEADLINE, || {
        let seen = sources(from, mirror).map(|seen| seen.map_or_else(|e| format!("{e:#}"), |ip| ip.to_string()));
        ensure!(seen == [expected; 2], "TCP and UDP: {seen:?}");
        Ok(())
    });
}

/// Does the same for a mirror on a target peer, which sees a remote client under an alias.
#[track_caller]
pub fn wait_for_alias(from: &Host, mirror: &str) {
    wait(&format!("{mirror} sees {from} under an alias"), DEADLINE, || {
        let seen = sources(from, mirror);
        ensure!(seen.iter().all(|seen| seen.as_ref().is_ok_and(|ip| is_alias(*ip))), "TCP and UDP: {seen:?}");
        Ok(())
    });
}

/// Fails unless these are exactly the problems with routes that `arctic doctor` reports.
pub fn check_route_findings(cli: &Cli, expected: &[&str]) -> Result<()> {
    let mut checks: Vec<Value> = serde_json::from_str(&cli.run(&["doctor", "-j"])?.stdout)?;
    checks.retain(|check| check["status"] != "pass");
    let mut ids: Vec<_> = checks.iter().filter_map(|check| check["id"].as_str()).collect();
    ids.retain(|id| id.starts_with("route."));
    ids.sort_unstable();
    ensure!(ids == expected, "doctor reports {checks:?}");
    Ok(())
}
