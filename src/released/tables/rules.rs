//! The chains of both tables, each with its rules in order.

use super::{
    Action::{self, Accept, Drop, HandOver, KeepSource, MarkConnection, Masquerade, SetMark, Vouch},
    Base, Chain, Elements, Hook,
    Match::{self, *},
    Rule, Set, Table,
    routes::{Compiler, Routes, families},
};
use crate::released::ruleset::Ruleset;
use arctic_core::{
    model::special_networks,
    wire::ip::{ICMP, ICMP_V6, TCP, UDP},
};
use arctic_host::kernel::{
    ANSWERS_GROUP, Capture, ChainKind, DHCP_PORTS, Expression, Family, LOOPBACK, Shape, TABLE_TCP, TABLE_TUNNEL,
    VOUCHING_PRIORITY, alias_network, onward_network, sets,
};
use ipnet::IpNet;

const PLAIN_REPLY: &str = "do not capture replies on a connection that was not captured";
const NOT_ALIVE: &str = "do not capture new traffic while the agent is not running";

/// Lists rules. An entry is a rule, `[MATCH, …] => ACTION, COMMENT;`, further rules, `..RULES;`, or a block of entries after
/// `if (CONDITION)` or `for NAME in (VALUES)`.
macro_rules! rules {
    (@$list:ident) => {};
    (@$list:ident [$($matches:expr),*] => $action:expr, $comment:expr; $($rest:tt)*) => {
        $list.extend([Rule::new([$($matches),*], $action, $comment)]);
        rules!(@$list $($rest)*);
    };
    (@$list:ident ..$rules:expr; $($rest:tt)*) => {
        $list.extend_from_slice(&$rules);
        rules!(@$list $($rest)*);
    };
    (@$list:ident if ($condition:expr) { $($block:tt)* } $($rest:tt)*) => {
        if $condition { rules!(@$list $($block)*); }
        rules!(@$list $($rest)*);
    };
    (@$list:ident for $name:pat in ($values:expr) { $($block:tt)* } $($rest:tt)*) => {
        for $name in $values { rules!(@$list $($block)*); }
        rules!(@$list $($rest)*);
    };
    ($($entries:tt)*) => {{
        let mut list = Vec::<Rule>::new();
        rules!(@list $($entries)*);
        list
    }};
}

#[inline]
fn base(name: &str, kind: ChainKind, hook: Hook, priority: i32, rules: Vec<Rule>) -> Chain {
    Chain { name: name.to_owned(), base: Some(Base { kind, hook, priority }), rules }
}

#[inline]
fn unless_blocked(route: &Capture, action: Action) -> Option<Action> {
    Some(if route.blocks() { Accept } else { action })
}

impl Ruleset {
    /// Compiles the ruleset into both nftables tables, in which TProxy takes a client's SYN as it arrives.
    #[inline]
    pub fn tables(&self) -> [Table; 2] {
        self.tables_in(Shape::default())
    }

    /// Like [`Self::tables`]. `shape` sets the number of routes above which maps are used instead of one rule per route.
    #[inline]
    pub fn tables_in(&self, shape: Shape) -> [Table; 2] {
        [self.tcp_table(shape), self.tunnel_table(shape)]
    }

    #[inline]
    fn tcp_table(&self, shape: Shape) -> Table {
        let mask = self.mask.bits();
        let routes = if self.tcp_lacks().is_none() { &self.captures[..] } else { &[] };
        let not_tcp = rules! {
            [ProtocolIsNot(TCP)] => Accept, "leave packets that are not TCP to the rules of the IP tunnel";
        };
        let entering = self.tcp_prerouting(routes, shape);
        let starting = self.tcp_output(routes, shape);
        let listeners = Family::BOTH.into_iter().filter_map(|family| self.intercept.of(family));
        let dest = |ip: std::net::IpAddr| if ip.is_unspecified() { DestNotForwarded } else { Dest(ip.into()) };
        let input = rules! {
            for to in (listeners) {
                [Match::Family(Family::of(to.ip())), dest(to.ip()), Protocol(TCP), DestPort(to.port())] => Drop,
                    "discard direct connections to the proxy listener";
            }
            if (!routes.is_empty()) {
                [Invalid, MarkOfService { mask }, Protocol(TCP), NotOpening] => Drop,
                    "discard captured segments that conntrack considers invalid, so that they cause no reset";
            }
        };
        let source = rules! {
            for family in (Family::BOTH) {
                [Match::Family(family), LeavesBy(LOOPBACK.into()), Captured { mask }] => KeepSource(family),
                    "keep the client address on packets to the proxy, whatever other NAT rules say";
            }
        };

        let mut chains = vec![
            base("prerouting", ChainKind::Filter, Hook::Prerouting, 200, [not_tcp.clone(), entering.rules].concat()),
            base("output", ChainKind::Route, Hook::Output, 200, [not_tcp.clone(), starting.rules].concat()),
            base("input", ChainKind::Filter, Hook::Input, 0, input),
        ];
        if !routes.is_empty() && !self.lacks.contains(&Expression::SourceNat) {
            chains.push(base("source", ChainKind::Nat, Hook::Postrouting, 99, source));
        }
        chains.extend(entering.chains.into_iter().chain(starting.chains));

        let mut sets = self.sets(&[TCP]);
        if self.engine_answers {
            sets.extend(Family::BOTH.map(|family| Set::new(sets::vouched(family), Elements::Vouched(family))));
        }
        sets.extend(entering.maps.into_iter().chain(starting.maps));
        let exempt = [not_tcp, self.exclusions(), self.plain_replies()].concat();
        self.guarded(Table { name: TABLE_TCP, sets, chains }, exempt, shape)
    }

    #[inline]
    fn tcp_prerouting(&self, routes: &[Capture], shape: Shape) -> Routes {
        let mask = self.mask.bits();
        let ended = rules! {
            [Protocol(TCP), NotOpening, Captured { mask }] => Drop, "discard packets of a captured connection that the \
                proxy no longer handles, so that none leave unencrypted";
        };
        let action = &|route: &Capture, family| {
            let to = self.intercept.of(family)?;
            unless_blocked(route, Action::Intercept { to, value: self.mask.service(route.mark), mask })
        };
        let compiler = Compiler { prefix: "intercept_", is_for_tcp: true, action, shape };
        let compiled = compiler.compile(routes, &self.own_networks, &ended);

        let diverted = "deliver the packets of an established connection to its transparent socket";
        let rules = rules! {
            if (!routes.is_empty()) {
                [Reply, Captured { mask }, EnteredFromOutside, Alive] => Drop,
                    "discard replies on a captured connection that do not come from the proxy";
                [NotOpening, Captured { mask }, TransparentSocket] => self.deliver(), diverted;
            }
            ..self.exclusions();
            if (!routes.is_empty()) {
                [FirstSeen, NotOpening, TransparentSocket, SocketMark { value: self.mask.own(), mask }] => self.carry(),
                    "mark a connection as captured again if conntrack has lost it and the proxy still has its socket";
            }
            if (!self.lacks.contains(&Expression::Socket)) {
                [NotOpening, TransparentSocket] => self.deliver(), diverted;
            }
            for family in (&self.bridged) {
                [Match::Family(*family), EnteredByBridge] => Accept,
                    "do not capture bridged frames, because the proxy cannot receive them";
            }
            ..self.midstream(routes);
            if (!routes.is_empty()) { ..compiled.by_interface; ..compiled.rules; ..ended; }
        };
        Routes { rules, ..compiled }
    }

    #[inline]
    fn tcp_output(&self, routes: &[Capture], shape: Shape) -> Routes {
        let mask = self.mask.bits();
        let without_route = rules! {
            [NotOpening, Captured { mask }] => self.deliver(),
                "keep delivering a captured connection to the proxy after its route was deleted";
        };
        let action = &|route: &Capture, family| {
            self.intercept.of(family)?;
            unless_blocked(route, Action::Capture { value: self.mask.service(route.mark), mask })
        };
        let unbound = Vec::from_iter(routes.iter().filter(|route| route.interface.is_none()).cloned());
        let compiler = Compiler { prefix: "mark_", is_for_tcp: true, action, shape };
        let compiled = compiler.compile(&unbound, &self.own_networks, &without_route);

        let hand_over = HandOver { group: ANSWERS_GROUP };
        let rules = rules! {
            if (!routes.is_empty()) {
                [FirstSeen, TransparentSocket, SocketMark { value: self.mask.own(), mask }] => self.carry(),
                    "mark a connection of a transparent socket of the proxy that is new to conntrack";
            }
            for family in (Family::BOTH.into_iter().filter(|_| self.engine_answers && self.tcp_lacks().is_none())) {
                [Answering, Captured { mask }, NotVouched(family), TransparentSocket] => hand_over.clone(),
                    "pass the SYN-ACK of a captured connection to the proxy, which decides when the client gets it";
                [Answering, Priority(VOUCHING_PRIORITY), Match::Family(family)] => Vouch(family),
                    "enable the SYN-ACK fast path for a destination that keeps accepting connections";
            }
            ..self.exclusions();
            if (!routes.is_empty() || !self.guards.is_empty()) { ..self.own_sockets(); }
            ..self.midstream(routes);
            if (!routes.is_empty()) { ..compiled.rules; ..without_route; }
        };
        Routes { rules, ..compiled }
    }

    #[inline]
    fn midstream(&self, routes: &[Capture]) -> Vec<Rule> {
        let mask = self.mask.bits();
        let from_server = "do not capture midstream segments whose ports suggest a reply from a server";
        rules! {
            if (!routes.is_empty()) {
                [NotAlive] => Accept, NOT_ALIVE;
                [ConnectionMark { value: self.mask.carried(), mask }, NotOpening] => self.deliver(),
                    "deliver to the proxy the packets of a captured connection that conntrack had lost";
            }
            [Reply] => Accept, PLAIN_REPLY;
            [Untracked] => Accept, "do not capture packets that are exempt from connection tracking";
            [Protocol(TCP), NotOpening, Established, NotCaptured { mask }] => Accept,
                "do not capture an established connection that began without being captured";
            [Protocol(TCP), Answering] => Accept, "do not capture a SYN-ACK whose SYN took another path";
            [Protocol(TCP), FirstSeen, NotOpening, SourcePortBelow(32768), DestPortFrom(32768)] => Accept, from_server;
            [Protocol(TCP), FirstSeen, NotOpening, SourcePortBelow(1024), DestPortFrom(1024), DestPortIsNot(2049)]
                => Accept, from_server;
        }
    }

    #[inline]
    fn tunnel_table(&self, shape: Shape) -> Table {
        let mask = self.mask.bits();
        let has_tunnel = self.tunnel.is_some();
        let action = &|route: &Capture, _| unless_blocked(route, SetMark { value: self.mask.tunnel(route.mark), mask });
        let compiler = Compiler { prefix: "mark_", is_for_tcp: false, action, shape };
        let compiled = compiler.compile(if has_tunnel { &self.captures } else { &[] }, &self.own_networks, &[]);

        let from_tunnel = rules! {
            for (device, family) in (self.tunnel_families()) {
                [EnteredBy(device.into()), SourceOutside(onward_network(family))] => Accept,
                    "do not capture packets from the IP tunnel, unless they continue through another service";
            }
        };
        let exempt = rules! {
            [Protocol(TCP)] => Accept, "leave TCP to the rules of the proxy";
            ..self.exclusions();
            if (self.destinations().any(|net| net.addr().is_ipv6())) {
                [NeighbourDiscovery] => Accept, "do not capture IPv6 neighbour discovery";
            }
            ..self.plain_replies();
        };
        let prerouting = rules! {
            for (device, family) in (self.tunnel_families()) {
                [EnteredBy(device.into()), SourceOutside(alias_network(family))] => self.carry(),
                    "mark a flow that comes out of the IP tunnel with its real source as carried";
            }
            ..from_tunnel;
            ..exempt;
            for protocol in ([ICMP, ICMP_V6].into_iter().filter(|_| has_tunnel && self.tcp_lacks().is_none())) {
                [Protocol(protocol), ConnectionMark { value: self.mask.carried(), mask }, TransparentSocket]
                    => self.deliver(), "deliver an ICMP error to the transparent socket that it is about";
            }
            if (has_tunnel) { [NotAlive] => Accept, NOT_ALIVE; ..compiled.by_interface; ..compiled.rules; }
        };
        let output = rules! {
            ..exempt;
            if (has_tunnel || !self.guards.is_empty()) { ..self.own_sockets(); }
            if (has_tunnel) { [NotAlive] => Accept, NOT_ALIVE; ..compiled.rules; }
        };

        let mut chains = vec![
            base("prerouting", ChainKind::Filter, Hook::Prerouting, 201, prerouting),
            base("output", ChainKind::Route, Hook::Output, 201, output),
        ];
        chains.extend(self.tunnel_nat().into_iter().chain(self.dhcp_client()).chain(compiled.chains));
        let sees_tcp = !self.guards.is_empty() || self.captures.iter().any(|route| !route.ports.is_any());
        let sets = [self.sets(if sees_tcp { &[TCP, UDP] } else { &[UDP] }), compiled.maps].concat();
        self.guarded(Table { name: TABLE_TUNNEL, sets, chains }, [from_tunnel, exempt].concat(), shape)
    }

    #[inline]
    fn tunnel_nat(&self) -> Vec<Chain> {
        let input = rules! {
            for (device, family) in (self.tunnel_families()) {
                [EnteredBy(device.into()), Source(alias_network(family)), Protocol(UDP)] => Masquerade,
                    "let a server on this host see its own address instead of an alias";
            }
        };
        let source = rules! {
            for tunnel in (self.tunnel.as_slice()) {
                [LeavesBy(tunnel.device.clone())] => self.carry(), "mark the connection as carried by the IP tunnel";
            }
            for (device, family) in (self.tunnel_families()) {
                [LeavesBy(device.into()), SourceOutside(onward_network(family))] => KeepSource(family),
                    "keep the client address on packets into the IP tunnel, whatever other NAT rules say";
            }
        };
        let postrouting = rules! {
            for (device, family) in (self.tunnel_families()) {
                [EnteredBy(device.into()), LeavesBy(device.into()), Source(onward_network(family))] => Masquerade,
                    "give packets that continue to another peer a source address of this host and a random port";
                [EnteredBy(device.into()), Source(alias_network(family))] => Masquerade,
                    "give packets from the IP tunnel a source address of this host";
            }
        };

        let mut chains = vec![];
        if !self.lacks.contains(&Expression::SourceNat) {
            chains.push(base("input", ChainKind::Nat, Hook::Input, 89, input));
            chains.push(base("source", ChainKind::Nat, Hook::Postrouting, 99, source));
        }
        if !self.lacks.contains(&Expression::Masquerade) {
            chains.push(base("postrouting", ChainKind::Nat, Hook::Postrouting, 100, postrouting));
        }
        chains
    }

    #[inline]
    fn dhcp_client(&self) -> Option<Chain> {
        self.destinations().next()?;
        let mask = self.mask.bits();
        let other = "skip packets that are not from a DHCP client";
        let rules = rules! {
            [ProtocolIsNot(UDP)] => Accept, other;
            for port in ([68, 546]) {
                [SourcePortBelow(port)] => Accept, other;
                [SourcePortBelow(port + 1), DestPortIn(sets::DHCP)] => SetMark { value: self.mask.own(), mask },
                    "do not capture the DHCP client of this host";
            }
        };
        Some(base("dhcp_client", ChainKind::Filter, Hook::Output, 200, rules))
    }

    #[inline]
    fn guarded(&self, mut table: Table, exempt: Vec<Rule>, shape: Shape) -> Table {
        if self.guards.is_empty() {
            return table;
        }
        let compiler = Compiler { prefix: "guard_", is_for_tcp: false, action: &|_, _| Some(Drop), shape };
        let drops = compiler.compile(&self.guards, &self.own_networks, &[]);
        let rules = rules! {
            for link in ([LOOPBACK].into_iter().chain(self.tunnel.as_ref().map(|tunnel| &*tunnel.device))) {
                [LeavesBy(link.into())] => Accept,
                    "fail closed: allow traffic that goes to the proxy or into the IP tunnel";
            }
            [ConnectionMark { value: self.mask.own(), mask: self.mask.bits() }] => Accept,
                "fail closed: allow the connections of the agent";
            ..exempt; ..drops.by_interface; ..drops.rules;
        };

        table.chains.push(base("guard", ChainKind::Filter, Hook::Postrouting, 0, rules));
        table.chains.extend(drops.chains);
        table.sets.extend(drops.maps);
        table
    }

    #[inline]
    fn exclusions(&self) -> Vec<Rule> {
        let is_routed = |other: IpNet| self.destinations().any(|net| net.contains(&other) || other.contains(&net));
        let has_routed_peer =
            |family: &Family| self.peers.iter().any(|peer| Family::of(peer.ip) == *family && is_routed(peer.ip.into()));
        rules! {
            [Mark { value: self.mask.own(), mask: self.mask.bits() }] => Accept,
                "do not capture packets that the agent sends";
            [DestNotForwarded] => Accept, "do not capture packets to local, broadcast or multicast addresses";
            for (net, what) in (special_networks().filter(|(net, _)| is_routed(*net))) {
                [Dest(net)] => Accept, &format!("do not capture packets to {what} addresses");
            }
            for family in (Family::BOTH.into_iter().filter(has_routed_peer)) {
                [PeerSocket(family)] => Accept, "do not capture packets to the API port or a data port of a peer";
            }
        }
    }

    #[inline]
    fn own_sockets(&self) -> Vec<Rule> {
        let value = self.mask.own();
        let mask = self.mask.bits();
        rules! {
            if (!self.lacks.contains(&Expression::Socket)) {
                if (!self.guards.is_empty()) {
                    [ConnectionMark { value: 0, mask }, SocketMark { value, mask }] => MarkConnection { value, mask },
                        "mark a connection of the agent whose fwmark was overwritten";
                }
                [SocketMark { value, mask }] => Accept,
                    "do not capture packets that the agent sends, even if their fwmark was overwritten";
            }
        }
    }

    #[inline]
    fn plain_replies(&self) -> Vec<Rule> {
        rules! {
            [Reply, ConnectionMarkIsNot { value: self.mask.carried(), mask: self.mask.bits() }] => Accept, PLAIN_REPLY;
        }
    }

    #[inline]
    fn sets(&self, protocols: &[u8]) -> Vec<Set> {
        let peers = self.peers.iter().copied().filter(|peer| protocols.contains(&peer.protocol));
        let (v4, v6) = peers.partition(|peer| Family::of(peer.ip) == Family::V4);
        let last_mark = self.captures.iter().map(|route| route.mark).max().unwrap_or(0);
        let marks = Elements::Marks((1..=last_mark).map(|mark| self.mask.service(mark)).collect());

        let mut sets = vec![
            Set::new(sets::LIVENESS, Elements::Liveness),
            Set::new(sets::NOT_FORWARDED, Elements::NotForwarded),
            Set::new(sets::PEERS_V4, Elements::PeersV4(v4)),
            Set::new(sets::PEERS_V6, Elements::PeersV6(v6)),
        ];
        sets.extend(protocols.contains(&TCP).then(|| Set::new(sets::MARKS, marks)));
        sets.extend(protocols.contains(&UDP).then(|| Set::new(sets::DHCP, Elements::Ports(DHCP_PORTS.into()))));
        sets
    }

    #[inline]
    fn destinations(&self) -> impl Iterator<Item = IpNet> {
        let routes = self.captures.iter().chain(&self.guards);
        routes.flat_map(|route| families(route).map(|family| route.dest.unwrap_or(family.everything())))
    }

    #[inline]
    fn tunnel_families(&self) -> impl Iterator<Item = (&str, Family)> {
        self.tunnel.iter().flat_map(|tunnel| Family::BOTH.map(|family| (&*tunnel.device, family)))
    }

    #[inline]
    fn deliver(&self) -> Action {
        SetMark { value: self.mask.established(), mask: self.mask.bits() }
    }

    #[inline]
    fn carry(&self) -> Action {
        MarkConnection { value: self.mask.carried(), mask: self.mask.bits() }
    }
}
