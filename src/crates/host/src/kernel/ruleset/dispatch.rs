//! The few conditions by which a base chain tells whether any route might match a packet, however many routes there are.

use super::{Capture, draft::Draft};
use crate::kernel::{Elements, Family, Match};
use ipnet::IpNet;
use std::collections::BTreeSet;

/// Returns at most five conditions. A packet that matches one of `routes` meets at least one of them. The names of the sets that
/// they need begin with `name`.
pub(super) fn conditions(table: &mut Draft, name: &str, routes: &[Capture]) -> Vec<Match> {
    let mut conditions = vec![];

    let mut interfaces = BTreeSet::new();
    interfaces.extend(routes.iter().filter_map(|route| route.interface.clone()));
    if !interfaces.is_empty() {
        let set = format!("{name}_interfaces");
        table.set(&set, Elements::Interfaces(interfaces.into_iter().collect()));
        conditions.push(Match::EnteredByAnyOf(set));
    }

    for family in Family::BOTH {
        let Networks { sources, dests } = Networks::of(routes, family);
        if [&sources, &dests].into_iter().any(|networks| networks.contains(&family.everything())) {
            conditions.push(Match::Dest(family.everything()));
            continue;
        }

        let mut set_of = |direction: &str, networks: Vec<IpNet>| {
            let set = format!("{name}_{direction}{}", if family == Family::V4 { 4 } else { 6 });
            table.set(&set, Elements::Networks(family, networks));
            set
        };
        match dests[..] {
            [] => {}
            [only] => conditions.push(Match::Dest(only)),
            _ => conditions.push(Match::DestIn(family, set_of("to", dests))),
        }
        match sources[..] {
            [] => {}
            [only] => conditions.push(Match::Source(only)),
            _ => conditions.push(Match::SourceIn(family, set_of("from", sources))),
        }
    }
    conditions
}

/// The destination of each route, or its source if it leads everywhere. No two networks of a list overlap.
struct Networks {
    sources: Vec<IpNet>,
    dests: Vec<IpNet>,
}

impl Networks {
    fn of(routes: &[Capture], family: Family) -> Self {
        let mut sources = vec![];
        let mut dests = vec![];
        for route in routes.iter().filter(|route| route.interface.is_none() && route.has_family(family)) {
            match route.source {
                Some(source) if route.is_for_everything() => sources.push(source),
                _ => dests.push(route.dest.unwrap_or(family.everything())),
            }
        }
        Self { sources: IpNet::aggregate(&sources), dests: IpNet::aggregate(&dests) }
    }
}
