//! The chains for a host that shares its uplinks with a balancer, or whose public address is behind 1:1 NAT.

use super::{
    Ruleset,
    draft::{Draft, accept, discard, goto, rule, rules},
    marks::IS_TCP,
    priority,
};
use crate::kernel::{Action, ChainKind, Expression, Family, Hook, Match, Rule};
use arctic_core::wire::ip::UDP;

impl Ruleset {
    pub(super) fn write_uplinks(&self, table: &mut Draft) {
        table.base("balancer", ChainKind::Filter, Hook::Output, priority::BEFORE_MANGLE, self.evade_balancer());

        let diverted = self.drop_diverted();
        let top_bit = Match::Mark { value: self.mask.tunnel_bit(), mask: self.mask.tunnel_bit() };
        let dispatch = rules![(!diverted.is_empty()).then(|| goto([top_bit, Match::Protocol(UDP)], "diverted"))];
        table.base("uplinks", ChainKind::Filter, Hook::Postrouting, priority::FILTER, dispatch);
        table.chain("diverted", diverted);

        if !self.lacks.contains(&Expression::SourceNat) {
            let delivered = rules![self.leaves_tunnel().map(|leaves| self.translate_public(&[leaves]))];
            table.base("to_public", ChainKind::Nat, Hook::Prerouting, priority::BEFORE_DSTNAT, delivered);
            table.base("to_public_tcp", ChainKind::Nat, Hook::Output, priority::BEFORE_DSTNAT, self.translate_dials());
        }
    }

    /// Returns the rules that keep mwan3 from choosing the uplink of the agent's packets. When mwan3 changes an fwmark, Linux
    /// routes the packet again and forgets the agent's choice. mwan3 skips a packet in which all of its bits are set, so these
    /// rules set them first, in a filter chain, where a new fwmark causes no second route lookup.
    fn evade_balancer(&self) -> Vec<Rule> {
        let mask = self.balancer_mask;
        let to_peers = [Match::Protocol(UDP), Match::PeerSocket(Family::V4), Match::PeerSocket(Family::V6)];
        let evade = |to_peer| {
            let of_agent = [self.has_mark(self.mask.own()), to_peer];
            rule(of_agent, [Action::SetMark { value: mask, mask }], "keep mwan3 from choosing the uplink")
        };
        rules![(mask != 0).then(|| to_peers.map(evade))]
    }

    /// Returns the rules that drop the agent's datagrams if they leave by one uplink with the address of another. If such a
    /// rerouted packet arrived, the uplink for which it was meant would appear to work.
    fn drop_diverted(&self) -> Vec<Rule> {
        let mut rules = vec![];
        for (name, own) in &self.uplinks {
            for other in self.uplinks.values().flatten().filter(|address| !own.contains(address)) {
                let diverted = [Match::LeavesBy(name.clone()), Match::Source((*other).into())];
                rules.push(discard(diverted, "discard a packet of the agent that was meant for another uplink"));
            }
        }
        rules
    }

    pub(super) fn show_public_sources(&self) -> Vec<Rule> {
        let Some(enters) = self.enters_tunnel() else { return vec![] };
        rules![self.public_sources.iter().map(|source| {
            rule(
                [enters.clone(), Match::Source(source.own), Match::Dest(source.server.into())],
                [Action::TranslateFrom(source.public)],
                "show another server the public address of this host",
            )
        })]
    }

    fn translate_dials(&self) -> Vec<Rule> {
        let other_peers = self.public_addresses.keys().map(|public| {
            let to_peer = [Match::Dest((*public).into()), Match::PeerSocket(Family::of(*public))];
            accept(to_peer, "skip another peer behind the same NAT")
        });
        rules![other_peers, self.translate_public(&[IS_TCP, self.has_mark(self.mask.own())])]
    }

    fn translate_public(&self, conditions: &[Match]) -> Vec<Rule> {
        rules![self.public_addresses.iter().map(|(public, own)| {
            rule(
                [&[Match::Dest((*public).into())], conditions].concat(),
                [Action::TranslateTo(*own)],
                "deliver the traffic for the public address of this host to the host itself",
            )
        })]
    }
}
