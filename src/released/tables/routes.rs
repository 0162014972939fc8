//! Compiles routes into one rule each or, if there are many, into one verdict map for each tier of equal prefix lengths.

use super::{Action, Chain, Elements, Match, Rule, Set};
use arctic_core::wire::ip::TCP;
use arctic_host::kernel::{Capture, Covers, Family, Jump, Key, Shape};
use ipnet::IpNet;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

#[inline]
pub(super) fn families(route: &Capture) -> impl Iterator<Item = Family> {
    let fits = |family: &Family| route.source.iter().chain(&route.dest).all(|net| Family::of(net.addr()) == *family);
    Family::BOTH.into_iter().filter(fits)
}

#[inline]
fn ip_version(family: Family) -> u8 {
    if family == Family::V4 { 4 } else { 6 }
}

#[derive(Default)]
pub(super) struct Routes {
    /// The rules for packets that arrive on service interfaces. They come before the other rules.
    pub by_interface: Vec<Rule>,
    pub rules: Vec<Rule>,
    pub chains: Vec<Chain>,
    pub maps: Vec<Set>,
}

/// The part of a route that applies to one address family.
struct Part<'a> {
    route: &'a Capture,
    family: Family,
    action: Action,
}

impl Part<'_> {
    #[inline]
    fn prefix_lengths(&self) -> [Option<u8>; 2] {
        [self.route.source, self.route.dest].map(|net| net.map(|net| net.prefix_len()))
    }

    /// Returns the name and the key of the map that can hold this part, and its entry there.
    #[inline]
    fn in_map(&self) -> Option<(&'static str, Key, Covers)> {
        match (self.route.source, self.route.dest) {
            _ if !self.route.ports.is_any() => None,
            (Some(source), Some(dest)) => Some(("both", Key::SourceAndDest(self.family), Covers::Nets(source, dest))),
            (Some(net), None) => Some(("source", Key::Source(self.family, net.prefix_len()), Covers::Net(net))),
            (None, Some(net)) => Some(("dest", Key::Dest(self.family, net.prefix_len()), Covers::Net(net))),
            (None, None) => None,
        }
    }
}

pub(super) struct Compiler<'a> {
    /// The beginning of the names of chains and maps.
    pub prefix: &'a str,
    pub is_for_tcp: bool,
    /// Returns `None` if the route needs no rule for that family.
    pub action: &'a dyn Fn(&Capture, Family) -> Option<Action>,
    pub shape: Shape,
}

impl Compiler<'_> {
    /// A packet for one of `own_networks` meets only the routes within that network, and then the rules `last`.
    #[inline]
    pub(super) fn compile(&self, routes: &[Capture], own_networks: &BTreeSet<IpNet>, last: &[Rule]) -> Routes {
        let mut by_length = BTreeMap::<_, Vec<IpNet>>::new();
        for net in own_networks.iter().filter(|_| !routes.is_empty()) {
            by_length.entry((Reverse(net.prefix_len()), Family::of(net.addr()))).or_default().push(*net);
        }

        let mut all = self.routes(routes.iter());
        for (position, ((Reverse(length), family), networks)) in by_length.into_iter().enumerate() {
            let name = format!("{}own{}_{length}", self.prefix, ip_version(family));
            let is_own = |dest: IpNet| networks.iter().any(|own| own.contains(&dest));
            let within = routes.iter().filter(|route| route.interface.is_none() && route.dest.is_some_and(is_own));
            let mut inner = Compiler { prefix: &format!("{name}_"), ..*self }.routes(within);
            let comment = "do not capture traffic to a local network unless a route names that network";
            inner.rules.extend_from_slice(last);
            inner.rules.push(Rule::new([], Action::Accept, comment));
            all.chains.extend(inner.chains);
            all.chains.push(Chain { name: name.clone(), base: None, rules: inner.rules });

            let key = Key::Dest(family, length);
            let jump = |net: &IpNet| Jump { covers: Covers::Net(*net), chain: name.clone(), comment: None };
            all.maps.extend(inner.maps);
            all.maps.push(Set::new(&name, Elements::Jumps { key, jumps: networks.iter().map(jump).collect() }));
            let comment = "send traffic for a local network to a chain that has only the routes for that network";
            all.rules.insert(position, Rule::new([Match::Family(family)], Action::JumpBy { map: name, key }, comment));
        }
        all
    }

    #[inline]
    fn routes<'a>(&self, routes: impl Iterator<Item = &'a Capture>) -> Routes {
        let part = |route, family| Some(Part { route, family, action: (self.action)(route, family)? });
        let parts = Vec::from_iter(routes.flat_map(|route| families(route).filter_map(move |f| part(route, f))));
        let (entering, others): (Vec<_>, Vec<_>) = parts.iter().partition(|part| part.route.interface.is_some());
        let is_short = parts.len() <= self.shape.list_max_rules;

        let mut out = Routes::default();
        out.by_interface = if is_short || entering.len() <= self.shape.tier_max_rules {
            self.list(&entering, true)
        } else {
            vec![self.by_interface(&entering, &mut out)]
        };
        out.rules = if is_short { self.list(&others, false) } else { self.tiers("", &others, &mut out) };
        out
    }

    #[inline]
    fn list(&self, parts: &[&Part<'_>], with_interface: bool) -> Vec<Rule> {
        let mut rules = vec![];
        for Part { route, family, action } in parts {
            let mut matches = Vec::from_iter(route.interface.clone().filter(|_| with_interface).map(Match::EnteredBy));
            matches.extend(route.source.or(route.dest).is_none().then_some(Match::Family(*family)));
            matches.extend(route.source.map(Match::Source));
            matches.extend(route.dest.map(Match::Dest));

            let rule = |matches| Rule { matches, action: action.clone(), comment: route.to_string() };
            if route.ports.is_any() {
                matches.extend(self.is_for_tcp.then_some(Match::Protocol(TCP)));
                rules.push(rule(matches));
                continue;
            }
            for (protocol, range) in route.ports.entries().filter(|entry| !self.is_for_tcp || entry.0 == TCP) {
                let ports = range.iter().flat_map(|r| [Match::DestPortFrom(*r.start()), Match::DestPortTo(*r.end())]);
                rules.push(rule(matches.iter().cloned().chain([Match::Protocol(protocol)]).chain(ports).collect()));
            }
        }
        rules
    }

    #[inline]
    fn by_interface(&self, parts: &[&Part<'_>], out: &mut Routes) -> Rule {
        let mut interfaces = BTreeMap::<_, Vec<_>>::new();
        for part in parts {
            interfaces.entry(part.route.interface.clone().unwrap_or_default()).or_default().push(*part);
        }

        let mut jumps = vec![];
        for (interface, parts) in interfaces {
            let rules = if parts.len() <= self.shape.list_max_rules {
                self.list(&parts, false)
            } else {
                self.tiers(&format!("on_{interface}_"), &parts, out)
            };
            let chain = format!("{}on_{interface}", self.prefix);
            out.chains.push(Chain { name: chain.clone(), base: None, rules });
            jumps.push(Jump { covers: Covers::Interface(interface), chain, comment: None });
        }
        self.look_up("interfaces", Key::Interface, jumps, out)
    }

    #[inline]
    fn tiers(&self, infix: &str, parts: &[&Part<'_>], out: &mut Routes) -> Vec<Rule> {
        let tiers = parts.chunk_by(|a, b| {
            a.prefix_lengths() == b.prefix_lengths() && a.route.ports.is_any() && b.route.ports.is_any()
        });
        let mut rules = vec![];
        for (tier, family) in tiers.flat_map(|tier| Family::BOTH.map(|family| (tier, family))) {
            let tier = Vec::from_iter(tier.iter().copied().filter(|part| part.family == family));
            let Some((kind, key, _)) = tier.get(self.shape.tier_max_rules).and_then(|part| part.in_map()) else {
                rules.extend(self.list(&tier, false));
                continue;
            };

            let mut jumps = BTreeMap::new();
            for (route, (.., covers)) in tier.iter().filter_map(|part| Some((part.route, part.in_map()?))) {
                let entry = jumps.entry(covers.clone());
                entry.or_insert_with(|| Jump {
                    covers,
                    chain: self.service_chain(route, out),
                    comment: Some(route.to_string()),
                });
            }
            let lengths = String::from_iter(tier[0].prefix_lengths().iter().flatten().map(|n| format!("_{n}")));
            let name = format!("{infix}{kind}{}{lengths}", ip_version(family));
            let lookup = self.look_up(&name, key, jumps.into_values().collect(), out);
            rules.push(Rule { matches: vec![Match::Family(family)], ..lookup });
        }
        rules
    }

    #[inline]
    fn look_up(&self, name: &str, key: Key, jumps: Vec<Jump>, out: &mut Routes) -> Rule {
        let base = format!("{}{name}", self.prefix);
        let mut names = std::iter::once(base.clone()).chain((2..).map(|n| format!("{base}_{n}")));
        let map = names.find(|name| out.maps.iter().all(|map| map.name != *name)).unwrap_or_default();
        out.maps.push(Set::new(&map, Elements::Jumps { key, jumps }));
        Rule::new([], Action::JumpBy { map, key }, "look up the route for the packet in a map")
    }

    #[inline]
    fn service_chain(&self, route: &Capture, out: &mut Routes) -> String {
        let name = format!("{}{}", self.prefix, route.service);
        if out.chains.iter().all(|chain| chain.name != name) {
            let rules = Family::BOTH.into_iter().filter_map(|family| {
                let mut rule =
                    Rule::new([Match::Family(family)], (self.action)(route, family)?, &route.service.to_string());
                rule.matches.extend(self.is_for_tcp.then_some(Match::Protocol(TCP)));
                Some(rule)
            });
            out.chains.push(Chain { name: name.clone(), base: None, rules: rules.collect() });
        }
        name
    }
}
