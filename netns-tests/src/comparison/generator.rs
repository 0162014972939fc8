//! Generates the configuration of a gateway from a seed.

use std::fmt;

use arctic_core::model::Rng;

use super::drops::DROP;
use super::plan::{
    Address, CAMERA, DualStack, FAMILIES, Family, GATEWAY_LAN, GUEST, LAPTOP, PHONES, PRINTER, PROVIDER, REROUTED,
    SERVER, STRANGER, port,
};

/// How many flows the rate limit admits. It refills so slowly that the speed of the machine does not matter.
pub(crate) const RATE_LIMIT_BURST: usize = 3;
pub(crate) const MWAN3_TABLE: &str = "1";
const TUNNEL: &str = "\"arctic-tun*\"";
const CONNECTED: [(Address, &str); 3] = [(PROVIDER, "wan"), (LAPTOP, "lan"), (GUEST, "guests")];
pub(crate) const PORT: &str = "meta l4proto { tcp, udp } th dport";
const MASQUERADED_INTO_TUNNEL: &str = "oifname != { lo, lan, guests }";
pub(crate) const ESTABLISHED: &str = "ct state established,related accept";

pub(crate) struct Configuration {
    pub settings: Settings,
    /// Arguments of `ip` for the gateway's static and policy routes.
    pub routes: Vec<String>,
    pub firewall: Table,
    pub far_firewall: Table,
}

#[derive(Debug)]
pub(crate) struct Settings {
    pub transport: &'static str,
    pub bridges: bool,
    pub br_netfilter: bool,
    pub rp_filter: u8,
    pub later_rp_filter: u8,
    pub src_valid_mark: bool,
    /// True if the forward rule for marked packets compares the whole fwmark.
    pub unmasked_mark_rule: bool,
    /// True if a rule against forged sources, if there is one, also applies to loopback.
    pub spoofing_rule_covers_lo: bool,
    /// True if the gateway saves the whole fwmark in the connection.
    pub saves_marks: bool,
    /// True if DNAT leads the forwarded port to the server.
    pub forwards_port: bool,
    pub lan_mtu: u16,
    pub wan_mtu: u16,
    pub far_lan_mtu: u16,
    pub far_end_reloads_first: bool,
    /// True if the tunnel is the gateway's default route.
    pub routes_everything: bool,
    pub has_mwan3: bool,
    /// True if the service of the comparison fails closed. The witness has its own services.
    pub fails_closed: bool,
    /// True if the service of the comparison carries TCP as packets.
    pub tcp_as_packets: bool,
}

impl Settings {
    /// Returns the network that the gateway routes through the tunnel.
    pub(crate) fn routed(&self, family: Family) -> String {
        if self.routes_everything { family.select("0.0.0.0/0", "::/0").into() } else { SERVER.site(family) }
    }
}

impl Configuration {
    pub(crate) fn generate(seed: u64) -> Configuration {
        let dice = &mut Dice::new(seed, Purpose::Gateway);
        let mut settings = Settings {
            transport: dice.pick(&["tcp", "kcp", "auto"]),
            bridges: !dice.one_in(3),
            br_netfilter: dice.one_in(2),
            rp_filter: dice.pick(&[0, 1, 2]),
            later_rp_filter: dice.pick(&[0, 1, 1, 2]),
            src_valid_mark: dice.one_in(4),
            unmasked_mark_rule: dice.one_in(3),
            lan_mtu: dice.pick(&[1500, 1500, 1400, 9000]),
            wan_mtu: dice.pick(&[1500, 1500, 1492, 1300]),
            far_lan_mtu: dice.pick(&[1500, 1500, 1300]),
            far_end_reloads_first: dice.one_in(2),
            spoofing_rule_covers_lo: seed.is_multiple_of(2),
            saves_marks: false,
            forwards_port: false,
            routes_everything: seed.is_multiple_of(3),
            has_mwan3: matches!(seed % 5, 1 | 2),
            fails_closed: matches!(seed % 11, 0 | 1 | 8),
            tcp_as_packets: matches!(seed % 13, 5 | 8 | 11 | 12),
        };
        let (mut firewall, mut far_firewall) = (Table::new(), Table::new());
        forward(dice, &mut firewall, &settings);
        input(dice, &mut firewall);
        output(dice, &mut firewall);
        prerouting(dice, &mut firewall, &settings);
        settings.forwards_port = nat(dice, &mut firewall);
        settings.saves_marks = marks(dice, &mut firewall);
        let is_masqueraded = firewall.0.iter().any(|rule| rule.contains(MASQUERADED_INTO_TUNNEL));
        far_end(&mut Dice::new(seed, Purpose::FarEnd), &mut far_firewall, is_masqueraded);
        far_forward(dice, &mut far_firewall);
        input(dice, &mut far_firewall);
        marks(dice, &mut far_firewall);
        own_traffic(&mut Dice::new(seed, Purpose::OwnTraffic), &mut firewall, &mut far_firewall);
        follow_tftp(&mut firewall);
        if settings.has_mwan3 {
            mwan3_marks(&mut firewall);
        }
        if settings.routes_everything {
            far_firewall.chain("source_nat", "nat hook postrouting priority srcnat");
            far_firewall.rule(format!("iifname {TUNNEL} oifname wan masquerade"));
        }
        Configuration { routes: routes(dice, &settings), settings, firewall, far_firewall }
    }
}

impl fmt::Display for Configuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:#?}\n# The gateway", self.settings)?;
        self.routes.iter().try_for_each(|route| writeln!(f, "ip {route}"))?;
        write!(f, "{}\n# The far end\n{}", self.firewall, self.far_firewall)
    }
}

fn forward(dice: &mut Dice, table: &mut Table, settings: &Settings) {
    table.chain("forward", "filter hook forward priority filter");
    table.rule_if(dice.one_in(2), "tcp flags syn tcp option maxseg size set rt mtu");
    table.rule_if(dice.one_in(2), format!("tcp dport {} quota over 20 kbytes {DROP}", port::WITH_QUOTA));
    table.rule(ESTABLISHED);
    table.rule_if(dice.one_in(2), "ct state invalid drop");
    if !dice.one_in(4) {
        let verdict = dice.refusal();
        table.rules(|family| format!("{} {verdict}", address(family, "saddr", CAMERA)));
    }
    if !dice.one_in(4) {
        // The set keeps a retransmit from using a second token.
        let limited = format!("{PORT} {} th sport != @admitted", port::RATE_LIMITED);
        table.rule(format!("{limited} limit rate over 1/day burst {RATE_LIMIT_BURST} packets {}", dice.refusal()));
        table.rule(format!("{limited} add @admitted {{ th sport }}"));
    }
    let mask = if settings.unmasked_mark_rule { "" } else { "& 0xff00 " };
    table.rule(format!("meta mark {mask}== 0x200 {}", dice.refusal()));
    for _ in 0..dice.pick(&[0, 2, 4, 8]) {
        table.rule(random_rule(dice));
    }
    table.rule_if(!dice.one_in(4), "ct status dnat accept");
    table.rule("iifname { lan, guests } oifname wan accept");
    table.rule(format!("iifname lan oifname {TUNNEL} accept"));
    // Otherwise a route for everything would let the guests go direct, which tests/bonded_internet.rs covers.
    table.rule_if(dice.one_in(3) || settings.routes_everything, format!("iifname guests oifname {TUNNEL} accept"));
    table.rule_if(!dice.one_in(5), dice.refusal());
}

fn random_rule(dice: &mut Dice) -> String {
    let (family, client) = (dice.pick(&FAMILIES), dice.pick(&[LAPTOP, CAMERA, GUEST, STRANGER]));
    let zone = format!("iifname {}", dice.pick(&["lan", "guests", "wan"]));
    let from = dice.pick(&[zone, address(family, "saddr", client)]);
    let to = dice.pick(&[format!("oifname {TUNNEL}"), "oifname != wan".into(), address(family, "daddr", PRINTER)]);
    let port = dice.pick(&port::FILTERED);
    let what = dice.pick(&[
        format!("tcp dport {port}"),
        format!("udp dport {port}"),
        format!("{PORT} {port} ct state new"),
        "meta l4proto { icmp, icmpv6 }".into(),
    ]);
    format!("{from} {to} {what} {}", if dice.one_in(3) { "accept" } else { dice.refusal() })
}

/// Adds the far end's rules for its own ports and for single clients, its port forward, and its MSS clamping. If the gateway
/// masquerades what enters a plain tunnel, no rule can name a client.
fn far_end(dice: &mut Dice, table: &mut Table, is_masqueraded: bool) {
    table.chain("own_ports", "filter hook input priority filter - 1");
    table.rule_if(!dice.one_in(4), format!("iifname {TUNNEL} {PORT} {} {}", port::BLOCKED_AT_FAR_END, dice.refusal()));
    table.chain("clients", "filter hook forward priority filter - 1");
    table.rule_if(dice.one_in(2), "tcp flags syn tcp option maxseg size set 1200");
    table.rule_if(dice.one_in(2), ESTABLISHED);
    if !is_masqueraded && !dice.one_in(4) {
        let (client, verdict) = (dice.pick(&[LAPTOP, PHONES[0]]), dice.refusal());
        table.rules(|family| {
            format!("{} {PORT} {} {verdict}", address(family, "saddr", client), port::FILTERED_AT_FAR_END)
        });
    }
    table.chain("destination_nat", "nat hook prerouting priority dstnat");
    table.rules(|family| dnat(family, port::FORWARDED_AT_FAR_END, SERVER, port::OPEN));
}

/// Adds rules that are meant for the gateways' own traffic, but come before any that accepts established connections.
fn own_traffic(dice: &mut Dice, gateway: &mut Table, far: &mut Table) {
    let (hook, packets) = dice.pick(&[("input", "iifname lan tcp dport"), ("output", "oifname lan tcp sport")]);
    gateway.chain("own_traffic", &format!("filter hook {hook} priority filter - 2"));
    gateway.rule_if(!dice.one_in(3), format!("{packets} {} {DROP}", port::BLOCKED_AT_PROXY));
    far.chain("own_traffic", "filter hook output priority filter - 2");
    far.rule_if(!dice.one_in(3), format!("oifname lan tcp dport {} jump refuse", port::BLOCKED_IN_FAR_OUTPUT));
}

fn far_forward(dice: &mut Dice, table: &mut Table) {
    table.chain("forward", "filter hook forward priority filter");
    table.rule(ESTABLISHED);
    table.rule_if(!dice.one_in(4), format!("{PORT} {} {}", port::BLOCKED_AT_FAR_END, dice.refusal()));
    table.rule(format!("iifname {TUNNEL} accept"));
    // This firewall has no helper for TFTP, which would hide whether Arctic brings its own.
    table.rule(format!("udp sport {} accept", port::TFTP_DATA));
    table.rule_if(dice.one_in(2), dice.refusal());
}

fn input(dice: &mut Dice, table: &mut Table) {
    table.chain("input", "filter hook input priority filter");
    table.rule("iif lo accept");
    table.rule(ESTABLISHED);
    table.rule_if(dice.one_in(2), "ct state invalid drop");
    table.rule("icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept");
    table.rule(format!("iifname wan {PORT} {{ 8080, 51840, 61000 }} accept"));
    // Probes of the host itself get their verdict before the SYN limit, whose tokens depend on time.
    table.rule(format!("iifname {TUNNEL} accept"));
    table.rule(format!("iifname lan {PORT} {} accept", port::LOCAL));
    table.rule(format!("fib daddr type local {}", if dice.one_in(3) { "accept" } else { dice.refusal() }));
    let syn_limit = "tcp flags & (fin | syn | rst | ack) == syn limit rate over 25/second burst 50 packets";
    table.rule_if(!dice.one_in(3), format!("{syn_limit} {DROP}"));
    table.rule_if(!dice.one_in(3), "iifname lan accept");
    table.rule_if(!dice.one_in(3), dice.refusal());
}

fn output(dice: &mut Dice, table: &mut Table) {
    table.chain("output", "filter hook output priority filter");
    table.rule("oif lo accept");
    table.rule(ESTABLISHED);
    table.rule_if(dice.one_in(2), "oifname wan ct state invalid drop");
    table.rule_if(dice.one_in(2), format!("oifname {TUNNEL} tcp dport {} {DROP}", port::BLOCKED_IN_OUTPUT));
    if dice.one_in(2) {
        table.rules(|family| format!("{} tcp dport {} {DROP}", address(family, "daddr", PRINTER), port::FILTERED[1]));
    }
    table.rule_if(dice.one_in(3), format!("oifname {{ lan, guests }} meta l4proto {{ tcp, udp }} ct state new {DROP}"));
}

fn prerouting(dice: &mut Dice, table: &mut Table, settings: &Settings) {
    table.chain("prerouting", "filter hook prerouting priority raw");
    table.rule_if(!settings.spoofing_rule_covers_lo, "iif lo accept");
    if dice.one_in(3) {
        table.rules(|family| format!("iifname != guests {} {DROP}", address(family, "saddr", GUEST)));
    }
}

pub(crate) fn dnat(family: Family, from: u16, to: impl DualStack, port: u16) -> String {
    let to = std::net::SocketAddr::new(to.ip(family), port);
    format!("{PORT} {from} dnat {} to {to}", family.select("ip", "ip6"))
}

/// Returns whether the rules include the port forward.
fn nat(dice: &mut Dice, table: &mut Table) -> bool {
    table.chain("destination_nat", "nat hook prerouting priority dstnat");
    let forwards_port = !dice.one_in(4);
    if forwards_port {
        table.rules(|family| dnat(family, port::FORWARDED, SERVER, port::OPEN));
    }
    if dice.one_in(2) {
        table.rules(|family| format!("iifname lan {}", dnat(family, port::LOCAL, GATEWAY_LAN, port::LOCAL)));
    }
    table.chain("source_nat", "nat hook postrouting priority srcnat");
    let which = dice.pick(&["oifname wan", "oifname wan meta nfproto ipv4", MASQUERADED_INTO_TUNNEL]);
    table.rule_if(!dice.one_in(4), format!("{which} masquerade"));
    forwards_port
}

/// Marks packets as software for several uplinks or for QoS does, which often ignores the bits of other programs.
/// Returns whether the rules save the fwmark in the connection.
pub(crate) fn marks(dice: &mut Dice, table: &mut Table) -> bool {
    let set = dice.pick(&["meta mark set", "meta mark set meta mark & 0xffff00ff |"]);
    let saves = dice.pick(&[None, None, Some("prerouting"), Some("postrouting")]);
    table.chain("marks", "filter hook prerouting priority mangle");
    table.rule_if(saves.is_some(), "meta mark set ct mark");
    table.rule_if(dice.one_in(2), format!("{}{set} 0x100", dice.pick(&["", "iifname lan ", "ct state new "])));
    table.rule(format!("iifname lan {PORT} {} {set} 0x200", port::BLOCKED_BY_MARK));
    if let Some(hook) = saves {
        table.chain("save_marks", &format!("filter hook {hook} priority mangle + 1"));
        table.rule("ct mark set meta mark");
        table.chain("restore_marks", "route hook output priority mangle");
        table.rule_if(dice.one_in(2), "ct mark != 0 meta mark set ct mark");
    }
    saves.is_some()
}

fn follow_tftp(table: &mut Table) {
    table.chain("helpers", "filter hook prerouting priority filter");
    table.rule(format!("iifname lan udp dport {} ct helper set \"tftp\"", port::TFTP));
}

/// Marks each packet that has none of mwan3's bits: with all of them for a connected network, and otherwise for the line.
fn mwan3_marks(table: &mut Table) {
    let mark = |bits| {
        format!("meta mark & 0x3f00 == 0 meta mark set meta mark | {bits} ct mark set ct mark & 0xffffc0ff | {bits}")
    };
    for (kind, hook) in [("filter", "prerouting"), ("route", "output")] {
        table.chain(&format!("mwan3_{hook}"), &format!("{kind} hook {hook} priority mangle"));
        for (network, _) in CONNECTED {
            table.rules(|f| format!("{} daddr {} {}", f.select("ip", "ip6"), network.subnet(f), mark("0x3f00")));
        }
        table.rule(format!("ip6 daddr {{ fe80::/10, ff00::/8 }} {}", mark("0x3f00")));
        table.rule(mark("0x100"));
    }
}

/// Returns the rules of mwan3's line, and the routes of its table, which is a copy of the main table.
fn mwan3_routes(family: Family, others: &[String], settings: &Settings) -> Vec<String> {
    let mut main = vec![format!("route add default via {}", PROVIDER.ip(family))];
    main.extend(CONNECTED.map(|(network, device)| format!("route add {} dev {device}", network.subnet(family))));
    main.extend(others.iter().filter(|other| other.starts_with("route") && !other.contains("table")).cloned());
    let mut all: Vec<_> = main.iter().map(|route| format!("{route} table {MWAN3_TABLE}")).collect();
    // Beside a default route, this rule would send the stranger back to the provider, whose replies miss the gateway.
    all.extend((!settings.routes_everything).then(|| format!("rule add pref 1001 iif wan lookup {MWAN3_TABLE}")));
    all.extend([
        format!("rule add pref 2001 fwmark 0x100/0x3f00 lookup {MWAN3_TABLE}"),
        "rule add pref 2061 fwmark 0x3d00/0x3f00 blackhole".into(),
        "rule add pref 2062 fwmark 0x3e00/0x3f00 unreachable".into(),
        "rule add pref 3001 fwmark 0x100/0x3f00 unreachable".into(),
    ]);
    all
}

fn routes(dice: &mut Dice, settings: &Settings) -> Vec<String> {
    let mut all = vec![];
    for family in FAMILIES {
        let (provider, rerouted) = (PROVIDER.ip(family), REROUTED.ip(family));
        // No packet gets past the rules of mwan3.
        let priority = if settings.has_mwan3 { 900 } else { dice.pick(&[1000, 30_000]) };
        let mut routes = vec![format!("route add default via {provider} table 100")];
        routes.extend(dice.pick(&[
            None,
            Some(format!("route add {rerouted} via {provider}")),
            Some(format!("rule add pref {priority} from {} to {rerouted} lookup 100", LAPTOP.subnet(family))),
        ]));
        // These rules replace the default route, so they would leave nothing to a tunnel that has it.
        if dice.one_in(2) && !settings.routes_everything && !settings.has_mwan3 {
            let which = dice.pick(&["fwmark 0x100/0xff00", "not fwmark 0xca6c"]);
            routes.push(format!("rule add pref {} lookup main suppress_prefixlength 0", priority + 1));
            routes.push(format!("rule add pref {} {which} lookup 100", priority + 2));
        }
        if settings.has_mwan3 {
            routes.extend(mwan3_routes(family, &routes, settings));
        }
        all.extend(routes.iter().map(|route| format!("{} {route}", family.select("-4", "-6"))));
    }
    all
}

pub(crate) fn address(family: Family, field: &str, address: impl DualStack) -> String {
    format!("{} {field} {}", family.select("ip", "ip6"), address.ip(family))
}

/// The nftables table `inet host`. A rule is appended to the chain that was begun last.
pub(crate) struct Table(Vec<String>);

impl Table {
    pub(crate) fn new() -> Table {
        let mut table = Table(vec!["  chain refuse {".into()]);
        table.rule("meta l4proto tcp reject with tcp reset");
        table.rule("reject");
        table
    }

    pub(crate) fn chain(&mut self, name: &str, kind: &str) {
        self.0.push(format!("  }}\n  chain {name} {{ type {kind};"));
    }

    pub(crate) fn rule(&mut self, rule: impl fmt::Display) {
        self.0.push(format!("    {rule}"));
    }

    pub(crate) fn rule_if(&mut self, wanted: bool, rule: impl fmt::Display) {
        if wanted {
            self.rule(rule);
        }
    }

    pub(crate) fn rules(&mut self, rule: impl Fn(Family) -> String) {
        FAMILIES.into_iter().for_each(|family| self.rule(rule(family)));
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "table inet host {{\n  set admitted {{ type inet_service; flags dynamic; }}")?;
        writeln!(f, "  ct helper tftp {{ type \"tftp\" protocol udp; }}")?;
        write!(f, "{}\n  }}\n}}", self.0.join("\n"))
    }
}

pub(crate) struct Dice(Rng);

/// Each purpose has its own sequence of numbers, so that a new choice for one changes nothing for the other.
pub(crate) enum Purpose {
    Gateway,
    Scenario,
    FarEnd,
    OwnTraffic,
    Troubles,
    Upgrade,
    Servers,
    ServerDisturbances,
    Provider,
    Path,
}

impl Dice {
    pub(crate) fn new(seed: u64, purpose: Purpose) -> Dice {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&seed.to_le_bytes());
        key[8] = purpose as u8;
        Dice(Rng::from_seed(key))
    }

    pub(crate) fn one_in(&mut self, cases: u64) -> bool {
        self.0.below(cases) == 0
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.0.below(choices.len() as u64) as usize].clone()
    }

    pub(crate) fn refusal(&mut self) -> &'static str {
        self.pick(&[
            DROP,
            DROP,
            "jump refuse",
            "reject",
            "reject with icmpx admin-prohibited",
            "reject with icmpx no-route",
        ])
    }
}
