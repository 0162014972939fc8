//! Keeps a wide route, such as `0.0.0.0/0`, from capturing traffic to the host's directly attached networks
//! (dataplane.md §8). A packet for such a network jumps to a separate nftables chain, which holds only the routes whose
//! destination is that network or a part of it. If none matches, the packet uses plain routing. A few networks that
//! no route names need only one rule each.

use super::{
    Capture, Family,
    captures::{Captured, Shape, Take, compile},
    program::{Action, Chain, Covers, Elements, Jump, Key, Match, Rule, Set},
};
use arctic_core::routing::overlap;
use ipnet::IpNet;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

const EXEMPT: &str = "do not capture traffic to a local network unless a route names that network";

pub(super) struct OwnNetworks<'a> {
    pub networks: &'a BTreeSet<IpNet>,
    /// The nftables rules to apply last, to a packet for a local network that matches no route.
    pub last: Vec<Rule>,
}

impl OwnNetworks<'_> {
    /// Compiles routes into nftables rules like `captures::compile`, and adds the chains that exempt the host's local
    /// networks from wider routes.
    pub(crate) fn compile<'a>(
        &self,
        prefix: &str,
        captures: impl IntoIterator<Item = &'a Capture>,
        take_of: &dyn Fn(&Capture, Family) -> Option<Take>,
        shape: Shape,
    ) -> Captured {
        let captures: Vec<&Capture> = captures.into_iter().collect();
        let mut all = compile(prefix, captures.iter().copied(), take_of, shape);
        if captures.is_empty() {
            return all;
        }
        // If one local network contains another, the smaller one decides.
        let mut by_length = BTreeMap::<_, Vec<IpNet>>::new();
        let is_covered = |own: &&IpNet| captures.iter().any(|c| c.dest.is_none_or(|dest| overlap(dest, **own)));
        for network in self.networks.iter().filter(is_covered) {
            let family = Family::of(network.addr());
            by_length.entry((Reverse(network.prefix_len()), family)).or_default().push(*network);
        }
        let mut apart = vec![];
        for ((Reverse(length), family), networks) in by_length {
            let name = format!("{prefix}own{}_{length}", if family == Family::V4 { 4 } else { 6 });
            let names_one = |c: &&Capture| {
                c.interface.is_none() && c.dest.is_some_and(|dest| networks.iter().any(|own| own.contains(&dest)))
            };
            let naming = captures.iter().copied().filter(names_one);
            let mut inner = compile(&format!("{name}_"), naming, take_of, shape);
            inner.rules.extend(self.last.iter().cloned());
            if inner.rules.is_empty() && networks.len() <= shape.tier_max_rules {
                apart.extend(networks.into_iter().map(|own| Rule::new([Match::Dest(own)], Action::Accept, EXEMPT)));
                continue;
            }

            inner.rules.push(Rule::new([], Action::Accept, EXEMPT));
            let jump = |network: &IpNet| Jump { covers: Covers::Net(*network), chain: name.clone(), comment: None };
            let (key, jumps) = (Key::Dest(family, length), networks.iter().map(jump).collect());
            all.maps.append(&mut inner.maps);
            all.maps.push(Set::new(&name, Elements::Jumps { key, jumps }));
            all.chains.append(&mut inner.chains);
            let matches = vec![Match::Family(family)];
            let action = Action::JumpBy { map: name.clone(), key };
            apart.push(Rule {
                matches,
                action,
                comment: "send traffic for a local network to a chain that has only the routes for that network"
                    .to_owned(),
            });
            all.chains.push(Chain { name, base: None, rules: inner.rules });
        }
        apart.append(&mut all.rules);
        all.rules = apart;
        all
    }
}
