//! Generates the configuration of two servers from a seed.

use std::fmt;

use super::plan::*;
use crate::comparison::client::RAW_PROTOCOLS;
use crate::comparison::drops::DROP;
use crate::comparison::generator::{Dice, ESTABLISHED, PORT, Purpose, Table, address, dnat, marks};
use crate::comparison::plan::{DualStack, FAMILIES, Family};

pub(crate) const VXLAN_DEVICE: &str = "vxlan0";
const NEIGHBOUR_DISCOVERY: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";

pub(crate) struct Configuration {
    pub settings: Settings,
    /// A server without a firewall has no rules at all, and so no conntrack.
    pub firewalls: [Option<Table>; 2],
}

#[derive(Debug)]
pub(crate) struct Settings {
    /// The MTU of every link.
    pub mtu: u16,
    /// True if both uplinks are in one subnet.
    pub are_neighbours: bool,
    /// True if a tunnel of the kernel connects the servers.
    pub has_vxlan: bool,
    pub servers: [Server; 2],
    /// The new flows that the provider's stateful firewall drops.
    pub closed_at_provider: Vec<ClosedPort>,
    pub path: Path,
}

/// What lies between the servers. They have `--carry-near` unless the variant says otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    Ordinary,
    /// The same without the flag.
    Near,
    /// A long line, also without the flag.
    Far,
    /// The provider limits the rate of Arctic's UDP.
    Throttled,
    /// Arctic's UDP meets an MTU of 1,200 bytes, which no ICMP error reports.
    Narrow,
}

impl Path {
    fn generate(seed: u64, are_neighbours: bool) -> Path {
        use Path::*;
        let choices = [Ordinary, Ordinary, Ordinary, Near, Far, Far, Throttled, Narrow];
        match Dice::new(seed, Purpose::Path).pick(&choices) {
            // No router lies between neighbours.
            Far | Throttled | Narrow if are_neighbours => Ordinary,
            path => path,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Path::Ordinary => "an ordinary path",
            Path::Near => "near servers",
            Path::Far => "far servers",
            Path::Throttled => "throttled UDP",
            Path::Narrow => "a small MTU",
        }
    }

    pub(crate) fn has_carry_near(self) -> bool {
        !matches!(self, Path::Near | Path::Far)
    }

    /// Returns a part of the reason that the servers must give, if their traffic belongs on the wire.
    pub(crate) fn reason_for_wire(self) -> Option<&'static str> {
        match self {
            Path::Near => Some(" is near"),
            Path::Narrow => Some(" drops packets of 1,280 bytes"),
            Path::Ordinary | Path::Far | Path::Throttled => None,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ClosedPort {
    pub side: usize,
    pub family: Family,
    pub is_tcp: bool,
    pub port: u16,
}

impl ClosedPort {
    fn generate(dice: &mut Dice) -> ClosedPort {
        let (side, family) = (dice.pick(&SIDES), dice.pick(&FAMILIES));
        ClosedPort { side, family, is_tcp: dice.one_in(2), port: dice.pick(&port::FILTERED) }
    }
}

impl Settings {
    /// Returns `None` if the provider has no rules, and so no conntrack.
    pub(crate) fn provider_firewall(&self) -> Option<Table> {
        let limit = match self.path {
            Path::Throttled => Some("limit rate over 1 mbytes/second"),
            Path::Narrow => Some("meta length > 1200"),
            Path::Ordinary | Path::Near | Path::Far => None,
        };
        if limit.is_none() && self.closed_at_provider.is_empty() {
            return None;
        }

        let mut table = Table::new();
        table.chain("forward", "filter hook forward priority filter");
        limit.into_iter().for_each(|limit| table.rule(format!("udp dport 51840 {limit} drop")));
        table.rule(ESTABLISHED);
        for &ClosedPort { side, family, is_tcp, port } in &self.closed_at_provider {
            let (ip, protocol) = (family.select("ip", "ip6"), if is_tcp { "tcp" } else { "udp" });
            table.rule(format!("{ip} daddr {} {protocol} dport {port} {DROP}", self.servers[side].public.ip(family)));
        }
        Some(table)
    }
}

#[derive(Debug)]
pub(crate) struct Server {
    pub side: usize,
    pub uplink: &'static str,
    /// True if `up` is given the uplink's name.
    pub names_uplink: bool,
    /// The first address of the uplink.
    pub own: Address,
    /// The address at which others reach it.
    pub public: Address,
    pub second_address: Option<Address>,
    pub has_firewall: bool,
    pub has_synproxy: bool,
    pub guests: Option<Guests>,
    pub br_netfilter: bool,
    pub rp_filter: u8,
    /// True if one IPv6 socket listens for both families.
    pub has_dual_stack_listeners: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Guests {
    pub bridge: &'static str,
    /// Otherwise the provider routes their network to the server.
    pub are_masqueraded: bool,
}

impl Server {
    fn generate(dice: &mut Dice, side: usize, are_neighbours: bool) -> Server {
        let is_behind_nat = dice.one_in(4) && !are_neighbours;
        let own = match (is_behind_nat, are_neighbours) {
            (true, _) => BEHIND_NAT[side],
            (false, true) => PUBLIC[0].plus(10 * side as u8),
            (false, false) => PUBLIC[side],
        };

        let has_firewall = !dice.one_in(6);
        let guests = Guests {
            bridge: dice.pick(&["docker0", "br-5f1c2a", "lxdbr0", "virbr0", "cni0", "guests"]),
            are_masqueraded: !dice.one_in(4) || is_behind_nat,
        };
        Server {
            side,
            uplink: dice.pick(&["eth0", "ens3", "vmbr0"]),
            names_uplink: dice.one_in(4) && !is_behind_nat,
            own,
            public: if is_behind_nat { own.mapped_into(PUBLIC[side]) } else { own },
            second_address: (dice.one_in(2) && !is_behind_nat).then(|| own.plus(1)),
            has_firewall,
            has_synproxy: dice.one_in(3) && has_firewall,
            guests: (!dice.one_in(4) && has_firewall).then_some(guests),
            br_netfilter: dice.one_in(2),
            rp_filter: dice.pick(&[0, 1, 2]),
            has_dual_stack_listeners: dice.one_in(2),
        }
    }

    pub(crate) fn is_behind_nat(&self) -> bool {
        self.own != self.public
    }

    pub(crate) fn uplink_is_bridge(&self) -> bool {
        self.uplink == "vmbr0"
    }

    /// Returns true if the uplink's packets pass `prerouting` before they leave the bridge.
    fn filters_inside_bridge(&self) -> bool {
        self.uplink_is_bridge() && self.br_netfilter
    }

    pub(crate) fn uplink_addresses(&self) -> Vec<Address> {
        [self.own].into_iter().chain(self.second_address).collect()
    }

    /// Returns the address that a disturbance adds to the uplink.
    pub(crate) fn later_address(&self) -> Address {
        self.own.plus(2)
    }

    /// Returns the families of the later address. A NAT would not know another IPv4 address.
    pub(crate) fn later_families(&self) -> &'static [Family] {
        if self.is_behind_nat() { &[Family::V6] } else { &FAMILIES }
    }
}

impl Configuration {
    pub(crate) fn generate(seed: u64) -> Configuration {
        let dice = &mut Dice::new(seed, Purpose::Servers);
        let provider = &mut Dice::new(seed, Purpose::Provider);
        let are_neighbours = dice.one_in(5);
        let settings = Settings {
            mtu: dice.pick(&[1500, 1500, 9000, 1400]),
            are_neighbours,
            has_vxlan: dice.one_in(4),
            servers: SIDES.map(|side| Server::generate(dice, side, are_neighbours)),
            closed_at_provider: (0..provider.pick(&[0, 2, 4, 6])).map(|_| ClosedPort::generate(provider)).collect(),
            path: Path::generate(seed, are_neighbours),
        };

        let firewalls = SIDES.map(|side| {
            let server = &settings.servers[side];
            server.has_firewall.then(|| firewall(dice, server, &settings.servers[other(side)]))
        });
        Configuration { settings, firewalls }
    }
}

impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:#?}", self.settings)?;
        for (name, firewall) in NAMES.iter().zip(&self.firewalls) {
            firewall.iter().try_for_each(|table| writeln!(f, "# The firewall of {name}\n{table}"))?;
        }
        Ok(())
    }
}

fn firewall(dice: &mut Dice, server: &Server, peer: &Server) -> Table {
    let mut table = Table::new();
    untracked(dice, &mut table, server);
    prerouting(dice, &mut table, server);
    input(dice, &mut table, server, peer);
    output(dice, &mut table, server, peer);
    nat(dice, &mut table, server, peer);
    if let Some(guests) = server.guests {
        forward(dice, &mut table, server, guests, peer);
    }
    if dice.one_in(3) {
        marks(dice, &mut table);
    }
    table
}

fn untracked(dice: &mut Dice, table: &mut Table, server: &Server) {
    let untracks_port = dice.one_in(2);
    let untracks_loopback = dice.one_in(4);
    for (hook, loopback) in [("prerouting", "iif lo"), ("output", "oif lo")] {
        table.chain(&format!("raw_{hook}"), &format!("filter hook {hook} priority raw"));
        table.rule_if(untracks_loopback, format!("{loopback} notrack"));
        for field in ["sport", "dport"] {
            table.rule_if(untracks_port, format!("meta l4proto {{ tcp, udp }} th {field} {} notrack", port::UNTRACKED));
        }

        let syn = format!("iifname {} tcp dport {} tcp flags syn", server.uplink, port::SYNPROXIED);
        table.rule_if(server.has_synproxy && hook == "prerouting", format!("{syn} notrack"));
    }
}

fn prerouting(dice: &mut Dice, table: &mut Table, server: &Server) {
    table.chain("prerouting", "filter hook prerouting priority mangle + 5");
    table.rule(NEIGHBOUR_DISCOVERY);
    table.rule_if(dice.one_in(2), format!("fib saddr . iif oif missing {DROP}"));
    // Even by plain routing, a packet loses the socket that `tproxy` has chosen inside a bridge.
    if dice.one_in(2) && !server.filters_inside_bridge() {
        let place = dice.pick(&[format!("iifname {}", server.uplink), "fib daddr type local".into()]);
        table.rule(format!("{place} tcp dport {} tproxy to :{}", port::TPROXIED, port::TRANSPARENT_PROXY));
    }
}

/// Adds the counter of new connections and the rule that accepts the loopback interface, in either order.
fn count_and_accept_loopback(dice: &mut Dice, table: &mut Table, loopback: &str) {
    let mut rules = [format!("{loopback} accept"), format!("tcp dport {} ct state new counter", port::COUNTED)];
    if dice.one_in(3) {
        rules.reverse();
    }
    rules.into_iter().for_each(|rule| table.rule(rule));
}

fn input(dice: &mut Dice, table: &mut Table, server: &Server, peer: &Server) {
    let uplink = server.uplink;
    table.chain("input", "filter hook input priority filter");
    count_and_accept_loopback(dice, table, "iif lo");
    for ip in ["ip", "ip6"] {
        table.rule(format!("iifname {uplink} {PORT} {} {ip} dscp != ef {DROP}", port::WITH_DSCP));
    }
    let synproxy = "ct state invalid,untracked synproxy mss 1220 wscale 7 timestamp sack-perm";
    table.rule_if(server.has_synproxy, format!("iifname {uplink} tcp dport {} {synproxy}", port::SYNPROXIED));
    table.rule("ct state established,related,untracked accept");
    table.rule(NEIGHBOUR_DISCOVERY);
    table.rule_if(dice.one_in(2) || server.has_synproxy, "ct state invalid drop");

    // These are the ports that the guide asks for.
    table.rule(format!("iifname {uplink} tcp dport 8080 accept"));
    table.rule(format!("iifname {uplink} udp dport 51840 accept"));
    table.rule(format!("iifname {VXLAN_DEVICE} accept"));

    table.rule(format!("iifname {uplink} {PORT} {} {}", port::CLOSED_ON_UPLINK, dice.refusal()));
    table.rule(format!("iifname != {uplink} {PORT} {} {}", port::OPEN_ONLY_ON_UPLINK, dice.refusal()));
    for _ in 0..dice.pick(&[0, 2, 4]) {
        let family = dice.pick(&FAMILIES);
        let from = dice.pick(&[
            format!("iifname {uplink}"),
            address(family, "saddr", peer.public),
            address(family, "saddr", STRANGER),
            address(family, "daddr", server.own),
        ]);
        table.rule(format!("{from} {}", random_match_and_verdict(dice, family)));
    }

    let place = dice.pick(&[String::new(), format!("iifname {uplink} ")]);
    table.rule(format!("{place}{PORT} {}-{} accept", port::OF_PROBES.start(), port::OF_PROBES.end()));
    table.rule_if(!dice.one_in(4), format!("{place}meta l4proto {{ icmp, icmpv6 }} accept"));
    let raw = format!("meta l4proto {{ {} }}", RAW_PROTOCOLS.map(|number| number.to_string()).join(", "));
    table.rule_if(!dice.one_in(4), format!("{place}{raw} accept"));
    // `reject` would send nothing, because it finds no valid checksum in these packets.
    table.rule(format!("{raw} {DROP}"));
    table.rule_if(!dice.one_in(4), dice.refusal());
}

fn output(dice: &mut Dice, table: &mut Table, server: &Server, peer: &Server) {
    let uplink = server.uplink;
    table.chain("output", "filter hook output priority filter");
    count_and_accept_loopback(dice, table, "oif lo");
    table.rule(ESTABLISHED);
    table.rule_if(dice.one_in(2), format!("oifname {uplink} {PORT} {} {}", port::BLOCKED_IN_OUTPUT, dice.refusal()));
    for _ in 0..dice.pick(&[0, 0, 2]) {
        let family = dice.pick(&FAMILIES);
        let to = dice.pick(&[format!("oifname {uplink}"), address(family, "daddr", peer.public)]);
        table.rule(format!("{to} {}", random_match_and_verdict(dice, family)));
    }

    let guests = server.guests.map(|guests| format!(", {}", guests.bridge)).unwrap_or_default();
    table.rule_if(dice.one_in(3), format!("oifname != {{ {uplink}, {VXLAN_DEVICE}{guests} }} {DROP}"));
}

fn forward(dice: &mut Dice, table: &mut Table, server: &Server, guests: Guests, peer: &Server) {
    let (uplink, bridge) = (server.uplink, guests.bridge);
    table.chain("forward", "filter hook forward priority filter");
    table.rule_if(dice.one_in(3), "tcp flags syn tcp option maxseg size set rt mtu");
    table.rule(ESTABLISHED);
    table.rule_if(dice.one_in(2), "ct state invalid drop");
    // With br_netfilter, a rule's TCP reset for a translated connection does not reach its client even by plain routing.
    table.rule(format!("iifname {uplink} ct status dnat {}", if dice.one_in(5) { DROP } else { "accept" }));
    for _ in 0..dice.pick(&[0, 2]) {
        let family = dice.pick(&FAMILIES);
        let to = dice.pick(&[format!("oifname {uplink}"), address(family, "daddr", peer.public)]);
        table.rule(format!("iifname {bridge} {to} {}", random_match_and_verdict(dice, family)));
    }

    table.rule(format!("iifname {bridge} oifname {uplink} accept"));
    table.rule_if(!guests.are_masqueraded, format!("iifname {uplink} oifname {bridge} accept"));
    table.rule_if(!dice.one_in(4), DROP);
}

fn random_match_and_verdict(dice: &mut Dice, family: Family) -> String {
    let port = dice.pick(&port::FILTERED);
    let what = dice.pick(&[
        format!("tcp dport {port}"),
        format!("udp dport {port}"),
        format!("{PORT} {port} ct state new"),
        format!("{} type echo-request", family.select("icmp", "icmpv6")),
    ]);
    let verdict = if dice.one_in(4) { "accept" } else { dice.refusal() };
    format!("{what} {verdict}")
}

fn nat(dice: &mut Dice, table: &mut Table, server: &Server, peer: &Server) {
    let uplink = server.uplink;
    // br_netfilter would bridge a relayed packet back to the port that it came from, which a bridge refuses.
    let relays = server.guests.is_some() && !server.filters_inside_bridge();

    table.chain("port_forwards", "nat hook prerouting priority dstnat");
    let place = dice.pick(&[format!("iifname {uplink}"), "fib daddr type local".into()]);
    table.rule_if(!dice.one_in(4), format!("{place} {PORT} {} redirect to :{}", port::REDIRECTED, port::OPEN));
    if server.guests.is_some() {
        table.rules(|family| format!("{place} {}", dnat(family, port::PUBLISHED, GUESTS[server.side], port::OPEN)));
    }
    if relays {
        table.rules(|family| format!("{place} {}", dnat(family, port::RELAYED, peer.public, port::OPEN)));
    }

    table.chain("own_destinations", "nat hook output priority -100");
    table.rules(|family| dnat(family, port::LOCAL_DNAT, peer.public, port::OPEN));

    table.chain("source_nat", "nat hook postrouting priority srcnat");
    table.rules(|family| format!("oifname {uplink} {} masquerade", address(family, "saddr", STRANGER)));
    if let Some(guests) = server.guests.filter(|guests| guests.are_masqueraded) {
        let place = dice.pick(&[format!("oifname {uplink}"), format!("oifname != {}", guests.bridge)]);
        table.rules(|family| format!("{place} {} masquerade", address(family, "saddr", GUESTS[server.side])));
    }
    if let Some(second) = server.second_address {
        // The kernel prefers the first IPv4 address and the last IPv6 address.
        let unusual = |family: Family| family.select(second, server.own).ip(family);
        table.rules(|f| format!("{PORT} {} snat {} to {}", port::LOCAL_SNAT, f.select("ip", "ip6"), unusual(f)));
    }
    table.rule(format!(
        "oifname {uplink} {PORT} {} masquerade to :{}",
        port::LOCAL_PORT_SNAT,
        port::TRANSLATED_SOURCES
    ));
}
