//! Captures the packets that a flowtable forwards, which miss postrouting.
//!
//! They get their mark as they enter one of the flowtable's interfaces. A packet that then takes the usual way loses it again at once.
//! The probes of an offloaded flow would miss prerouting, so they are taken there too.

use super::{ARRIVING, Draft, capture_mark, names, swallow_probes};
use crate::kernel::{Action, Chain, Family, Match, Rule, Table};
use std::collections::BTreeSet;

const CHAIN: &str = "before_flowtable";

/// The chain stays without rules if there is no flowtable, because the base chains of an earlier one may still lead to it.
pub(super) fn add(table: &mut Table, draft: &Draft<'_>, offloading: &BTreeSet<String>) {
    let (mut marking, mut unmarking) = (vec![], vec![]);
    for family in Family::BOTH.into_iter().filter(|_| !offloading.is_empty()) {
        let is_carried = Match::DestIn(family, names(family).carried);
        let has_mark = |value| Match::Mark { value, mask: draft.mask.bits() };
        for interface in draft.interfaces() {
            let is_of_peer = [Match::EnteredBy(interface.to_owned()), Match::SourceIn(family, names(family).offered)];
            marking.extend(swallow_probes(family).map(|mut rule| {
                rule.matches.splice(..0, is_of_peer.clone());
                rule
            }));
        }
        marking.push(Rule::new(
            [is_carried.clone(), has_mark(0), Match::Alive],
            draft.capture(),
            "take the packet even if a flowtable forwards it",
        ));
        unmarking.push(Rule::new(
            [is_carried, has_mark(capture_mark(draft.mask))],
            Action::Mark { value: 0, mask: draft.mask.bits() },
            "leave a packet that no flowtable has forwarded to postrouting",
        ));
    }

    if let Some(arriving) = table.chains.iter_mut().find(|chain| chain.name == ARRIVING) {
        arriving.rules.splice(..0, unmarking);
    }
    table.chains.push(Chain::regular(CHAIN, marking));
    let enter = Rule::new([], Action::goto(CHAIN), "examine a packet before a flowtable does");
    table.chains.extend(offloading.iter().map(|interface| Chain::ingress(interface, vec![enter.clone()])));
}
