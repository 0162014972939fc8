//! Compiles captures into nftables rules. A few captures become one rule each, in order. Many captures become maps, so
//! that a packet needs only a few lookups however many there are (dataplane.md §7).
//!
//! Routes are ordered by their interface, then by which CIDRs they have, and then by prefix length. The sorted list thus splits
//! into tiers of equal prefix lengths, within which no two different networks of a family overlap. Each tier is one map from
//! networks to the chain of a service, and tiers with longer prefixes come first. If several routes have the same networks, the
//! first one gets the map entry and the others never match. Routes with ports come first in their tier, and are never put in
//! maps.

use super::{
    Capture, Family,
    program::{Action, Chain, Covers, Elements, Jump, Key, Match, Rule, Set},
};
use arctic_core::wire::ip::TCP;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

/// The thresholds that decide whether routes are compiled into nftables maps or into one rule each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shape {
    /// The number of routes up to which an nftables chain uses one rule per route and no maps.
    pub list_max_rules: usize,
    /// The size of the largest group of routes that still gets one rule per route in an nftables chain that uses maps.
    /// A group consists of the routes with equal prefix lengths.
    pub tier_max_rules: usize,
}

impl Default for Shape {
    fn default() -> Self {
        Self { list_max_rules: 100, tier_max_rules: 4 }
    }
}

/// What an nftables rule does with a packet whose addresses match a route: the additional conditions to check, and the
/// action to apply.
pub(super) struct Take {
    pub matches: Vec<Match>,
    pub action: Action,
}

/// The nftables rules, chains and maps that implement a list of routes.
#[derive(Debug, Default)]
pub(super) struct Captured {
    /// The rules for packets that arrive on service interfaces. They come before the other rules.
    pub by_interface: Vec<Rule>,
    pub rules: Vec<Rule>,
    /// The nftables chains to which the verdict maps jump.
    pub chains: Vec<Chain>,
    pub maps: Vec<Set>,
}

type TakeOf<'a> = &'a dyn Fn(&Capture, Family) -> Option<Take>;

/// Compiles the routes in `captures`, which are sorted most preferred first, into nftables rules, chains and maps.
/// `prefix` starts the names of chains and maps. `take_of` returns the action for a route and an address family, or
/// `None` if the route needs no rule for that family.
pub(super) fn compile<'a>(
    prefix: &str,
    captures: impl IntoIterator<Item = &'a Capture>,
    take_of: TakeOf<'_>,
    shape: Shape,
) -> Captured {
    let parts = captures.into_iter().flat_map(|capture| {
        let of_family = move |family| Some(Part { capture, family, take: take_of(capture, family)? });
        capture.families().filter_map(of_family).collect::<Vec<_>>()
    });
    let (entering, others): (Vec<Part<'_>>, Vec<Part<'_>>) = parts.partition(|part| part.capture.interface.is_some());
    let as_list = entering.len() + others.len() <= shape.list_max_rules;
    let mut compiler = Compiler { prefix, take_of, shape, services: BTreeSet::new(), captured: Captured::default() };
    compiler.captured.by_interface = if as_list || entering.len() <= shape.tier_max_rules {
        entering.iter().flat_map(|part| part.rules(true)).collect()
    } else {
        compiler.by_interface(entering)
    };
    compiler.captured.rules =
        if as_list { others.iter().flat_map(|part| part.rules(true)).collect() } else { compiler.tiers("", &others) };
    compiler.captured
}

/// The part of a captured route that applies to one address family.
struct Part<'a> {
    capture: &'a Capture,
    family: Family,
    take: Take,
}

impl Part<'_> {
    /// Returns one rule for a route without ports, or else one for each port entry. An action for TCP gets only the TCP entries.
    fn rules(&self, with_interface: bool) -> Vec<Rule> {
        if self.capture.ports.is_any() {
            return vec![self.rule(with_interface)];
        }
        let is_for_tcp = self.take.matches.contains(&Match::Protocol(TCP));
        let entries = self.capture.ports.entries().filter(|(protocol, _)| !is_for_tcp || *protocol == TCP);
        let narrowed = |(protocol, range): (u8, Option<RangeInclusive<u16>>)| {
            let mut rule = self.rule(with_interface);
            rule.matches.extend((!is_for_tcp).then_some(Match::Protocol(protocol)));
            rule.matches
                .extend(range.iter().flat_map(|r| [Match::DestPortFrom(*r.start()), Match::DestPortTo(*r.end())]));
            rule
        };
        entries.map(narrowed).collect()
    }

    fn rule(&self, with_interface: bool) -> Rule {
        let Capture { source, dest, interface, .. } = self.capture;
        let mut matches = Vec::new();
        matches.extend(interface.clone().filter(|_| with_interface).map(Match::EnteredBy));
        if source.is_none() && dest.is_none() {
            matches.push(Match::Family(self.family));
        }
        matches.extend(source.map(Match::Source));
        matches.extend(dest.map(Match::Dest));
        matches.extend(self.take.matches.iter().cloned());
        Rule { matches, action: self.take.action.clone(), comment: self.capture.to_string() }
    }

    /// Returns the route's source and destination prefix lengths. Routes with the same lengths can share one nftables map.
    fn lengths(&self) -> (Option<u8>, Option<u8>) {
        (self.capture.source.map(|n| n.prefix_len()), self.capture.dest.map(|n| n.prefix_len()))
    }

    /// Returns what the route matches as an nftables map entry, or `None` if it matches all packets of its address family.
    fn place(&self) -> Option<(Key, Covers)> {
        Some(match (self.capture.source, self.capture.dest) {
            (Some(source), Some(dest)) => (Key::SourceAndDest(self.family), Covers::Nets(source, dest)),
            (Some(source), None) => (Key::Source(self.family, source.prefix_len()), Covers::Net(source)),
            (None, Some(dest)) => (Key::Dest(self.family, dest.prefix_len()), Covers::Net(dest)),
            (None, None) => return None,
        })
    }
}

struct Compiler<'a> {
    prefix: &'a str,
    take_of: TakeOf<'a>,
    shape: Shape,
    /// The names of the per-service nftables chains that have already been created.
    services: BTreeSet<String>,
    captured: Captured,
}

impl Compiler<'_> {
    /// Builds an nftables map from service interfaces to chains, each of which holds the routes of one interface.
    fn by_interface(&mut self, parts: Vec<Part<'_>>) -> Vec<Rule> {
        let mut interfaces = BTreeMap::<&str, Vec<Part<'_>>>::new();
        for part in parts {
            interfaces.entry(part.capture.interface.as_deref().unwrap_or_default()).or_default().push(part);
        }
        let mut jumps = Vec::with_capacity(interfaces.len());
        for (interface, parts) in interfaces {
            let rules = if parts.len() <= self.shape.list_max_rules {
                parts.iter().flat_map(|part| part.rules(false)).collect()
            } else {
                self.tiers(&format!("on_{interface}_"), &parts)
            };
            let chain = format!("{}on_{interface}", self.prefix);
            self.captured.chains.push(Chain { name: chain.clone(), base: None, rules });
            jumps.push(Jump { covers: Covers::Interface(interface.to_owned()), chain, comment: None });
        }
        vec![self.map("interfaces", Key::Interface, jumps)]
    }

    /// Builds the nftables rules for a list of routes, most preferred first. Each group of routes with equal prefix
    /// lengths becomes one map lookup, or one rule per route if the group is small. `infix` goes into the names of the
    /// maps to keep them unique.
    fn tiers(&mut self, infix: &str, parts: &[Part<'_>]) -> Vec<Rule> {
        let mut rules = Vec::new();
        for tier in
            parts.chunk_by(|a, b| a.lengths() == b.lengths() && a.capture.ports.is_any() && b.capture.ports.is_any())
        {
            for family in Family::BOTH {
                let of_family: Vec<&Part<'_>> = tier.iter().filter(|part| part.family == family).collect();
                rules.extend(self.tier(infix, &of_family));
            }
        }
        rules
    }

    fn tier(&mut self, infix: &str, parts: &[&Part<'_>]) -> Vec<Rule> {
        let key =
            parts.first().filter(|part| part.capture.ports.is_any()).and_then(|part| part.place()).map(|(key, _)| key);
        let Some(key) = key.filter(|_| parts.len() > self.shape.tier_max_rules) else {
            return parts.iter().flat_map(|part| part.rules(false)).collect();
        };
        let mut jumps = BTreeMap::<Covers, Jump>::new();
        for part in parts {
            let Some((_, covers)) = part.place() else { continue };
            if !jumps.contains_key(&covers) {
                let (chain, comment) = (self.chain_of(part.capture), Some(part.capture.to_string()));
                jumps.insert(covers.clone(), Jump { covers, chain, comment });
            }
        }
        let (source, dest) = parts[0].lengths();
        let lengths = source.iter().chain(&dest).map(|length| format!("_{length}")).collect::<String>();
        let what = match key {
            Key::Interface => "interfaces",
            Key::Source(Family::V4, _) => "source4",
            Key::Source(Family::V6, _) => "source6",
            Key::Dest(Family::V4, _) => "dest4",
            Key::Dest(Family::V6, _) => "dest6",
            Key::SourceAndDest(Family::V4) => "both4",
            Key::SourceAndDest(Family::V6) => "both6",
        };
        vec![self.map(&format!("{infix}{what}{lengths}"), key, jumps.into_values().collect())]
    }

    /// Adds an nftables verdict map, and returns the rule that looks packets up in it.
    fn map(&mut self, name: &str, key: Key, jumps: Vec<Jump>) -> Rule {
        let base = format!("{}{name}", self.prefix);
        let is_taken = |name: &String| self.captured.maps.iter().any(|map| map.name == *name);
        let numbered = (2..).map(|n| format!("{base}_{n}"));
        let map = std::iter::once(base.clone()).chain(numbered).find(|name| !is_taken(name)).unwrap_or_default();
        self.captured.maps.push(Set::new(&map, Elements::Jumps { key, jumps }));
        let matches = match key {
            Key::Interface => vec![],
            Key::Source(family, _) | Key::Dest(family, _) | Key::SourceAndDest(family) => vec![Match::Family(family)],
        };
        Rule {
            matches,
            action: Action::JumpBy { map, key },
            comment: "look up the route for the packet in a map".to_owned(),
        }
    }

    /// Returns the name of the nftables chain that handles packets for a captured route's service, and creates the
    /// chain if necessary.
    fn chain_of(&mut self, capture: &Capture) -> String {
        let name = format!("{}{}", self.prefix, capture.service);
        if self.services.insert(name.clone()) {
            let takes = Family::BOTH.into_iter().filter_map(|family| Some((family, (self.take_of)(capture, family)?)));
            let rule = |(family, Take { matches, action })| Rule {
                matches: std::iter::once(Match::Family(family)).chain(matches).collect(),
                action,
                comment: capture.service.to_string(),
            };
            let rules = takes.map(rule).collect();
            self.captured.chains.push(Chain { name: name.clone(), base: None, rules });
        }
        name
    }
}

#[cfg(test)]
mod tests {
    use super::{super::sample_rulesets, *};

    fn maps(captured: &Captured) -> Vec<&str> {
        captured.maps.iter().map(|map| map.name.as_str()).collect()
    }

    #[test]
    fn few_captures_become_rules_and_many_become_one_map_per_tier() {
        let rulesets = sample_rulesets();
        let accept = |_: &Capture, _| Some(Take { matches: vec![], action: Action::Accept });
        let few = compile("x_", &rulesets[2].captures, &accept, Shape::default());
        assert_eq!((few.by_interface.len(), few.rules.len(), few.chains.len(), few.maps.len()), (2, 5, 0, 0));
        let many = compile("x_", &rulesets[6].captures, &accept, Shape::default());
        let expected = [
            "x_on_svc_01HABCDEFGH_dest4_24",
            "x_interfaces",
            "x_both4_32_32",
            "x_both6_32_32",
            "x_both4_16_24",
            "x_source6_32",
            "x_source4_24",
            "x_dest6_128",
            "x_dest4_32",
            "x_dest4_24",
            "x_dest6_24",
        ];
        assert_eq!(maps(&many), expected);
        assert_eq!(
            (many.by_interface.len(), many.rules.len()),
            (1, 10),
            "nine maps, and one rule for the route that is alone in its tier"
        );
    }
}
