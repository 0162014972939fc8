//! The rules that depend on the host's own routing and addresses.

use super::{LOOPBACK, Ruleset};
use crate::kernel::{
    Action, Chain, ChainKind, Exceptions, Expression, Family, Hook, Match, Rule, Shape, Table,
    captures::{Take, compile},
};
use arctic_core::wire::ip::{TCP, UDP};
use std::{collections::BTreeMap, net::IpAddr};

/// Precedes the chains in which other programs mark packets.
const PRIORITY_BEFORE_MANGLE: i32 = -160;
const PRIORITY_BEFORE_DSTNAT: i32 = -100 - super::UNNAMED_DISTANCE;

impl Ruleset {
    /// Adds the chains for bound sockets, uplinks and public addresses to the table `arctic`.
    pub(super) fn adapt(&self, table: &mut Table, shape: Shape) {
        self.release_bound_sockets(table, &self.exceptions, shape);
        let (dialled, delivered) = self.translate(&self.public_addresses);
        let chains = [
            Chain::base(
                "balancer",
                ChainKind::Filter,
                Hook::Output,
                PRIORITY_BEFORE_MANGLE,
                self.evade(self.balancer_mask),
            ),
            Chain::base("uplinks", ChainKind::Filter, Hook::Postrouting, 0, self.drop_diverted(&self.uplinks)),
            Chain::base("public_tcp", ChainKind::Nat, Hook::Output, PRIORITY_BEFORE_DSTNAT, dialled),
            Chain::base("public", ChainKind::Nat, Hook::Prerouting, PRIORITY_BEFORE_DSTNAT, delivered),
        ];
        table.chains.extend(chains.into_iter().filter(|chain| !chain.rules.is_empty()));
    }

    fn of_agent(&self) -> Match {
        Match::Mark { value: self.mask.own(), mask: self.mask.bits() }
    }

    /// Adds the chain that leaves the connections of sockets that are bound to an interface to plain routing. No rule can see
    /// that binding, but it shows after routing, because the SYN leaves by that interface despite its fwmark.
    fn release_bound_sockets(&self, table: &mut Table, exceptions: &Exceptions, shape: Shape) {
        let Some(kept) = exceptions.for_bound_sockets(&self.captures) else { return };
        let mask = self.mask.bits();
        let others =
            [Match::ProtocolIsNot(TCP), Match::NotOpening, Match::LeavesBy(LOOPBACK.to_owned()), Match::SourceNotLocal];
        let mut rules = Vec::from(
            others.map(|other| Rule::new([other], Action::Accept, "skip all but the SYNs that leave this host")),
        );
        let kept = compile("bound_", kept, &|_, _| Some(Take { matches: vec![], action: Action::Accept }), shape);
        rules.extend(kept.rules);
        rules.push(Rule::new(
            [Match::Captured { mask }],
            Action::MarkConnection { value: 0, mask },
            "leave a socket that is bound to a line to plain routing",
        ));
        table.chains.push(Chain::base("bound", ChainKind::Filter, Hook::Postrouting, 0, rules));
        table.chains.extend(kept.chains);
        table.sets.extend(kept.maps);
    }

    /// Returns the rules that keep mwan3 from choosing the uplink of the agent's packets. When mwan3 changes an fwmark, Linux
    /// routes the packet again and forgets the agent's choice. mwan3 skips a packet in which all bits of its `mask` are set, so
    /// these rules set them first, in a filter chain, where a new fwmark causes no second route lookup.
    fn evade(&self, mask: u32) -> Vec<Rule> {
        let to_peers = [Match::Protocol(UDP), Match::PeerSocket(Family::V4), Match::PeerSocket(Family::V6)];
        let rule = |to_peer| {
            Rule::new(
                [self.of_agent(), to_peer],
                Action::SetMark { value: mask, mask },
                "keep mwan3 from choosing the uplink",
            )
        };
        to_peers.into_iter().filter(|_| mask != 0).map(rule).collect()
    }

    fn has_top_bit(&self) -> Match {
        Match::Mark { value: self.mask.tunnel_bit(), mask: self.mask.tunnel_bit() }
    }

    /// Returns the rules that drop the agent's UDP packets if they leave by one uplink with the address of another. If such a
    /// rerouted packet arrived, the uplink for which it was meant would appear to work.
    fn drop_diverted(&self, uplinks: &BTreeMap<String, Vec<IpAddr>>) -> Vec<Rule> {
        let mut rules = vec![];
        for (name, own) in uplinks {
            for other in uplinks.values().flatten().filter(|address| !own.contains(address)) {
                let matches = [
                    Match::LeavesBy(name.clone()),
                    Match::Source((*other).into()),
                    Match::Protocol(UDP),
                    self.has_top_bit(),
                ];
                rules.push(Rule::new(
                    matches,
                    Action::Drop,
                    "discard a packet of the agent that was meant for another uplink",
                ));
            }
        }
        rules
    }

    /// Returns the destination NAT rules that replace each public address of this host with its address behind the NAT. The first
    /// list is for the proxy's connections, and the second for packets from the tunnel.
    fn translate(&self, addresses: &BTreeMap<IpAddr, IpAddr>) -> (Vec<Rule>, Vec<Rule>) {
        let (mut dialled, mut delivered) = (vec![], vec![]);
        let comment = "deliver the traffic for the public address of this host to the host itself";
        for (public, own) in addresses.iter().filter(|_| !self.lacks.contains(&Expression::SourceNat)) {
            let to = || Match::Dest((*public).into());
            dialled.push(Rule::new(
                [to(), Match::PeerSocket(Family::of(*public))],
                Action::Accept,
                "skip another peer behind the same NAT",
            ));
            dialled.push(Rule::new([to(), Match::Protocol(TCP), self.of_agent()], Action::TranslateTo(*own), comment));
            let from_tunnel = self.tunnel.iter().map(|tunnel| Match::EnteredBy(tunnel.device.clone()));
            delivered.extend(from_tunnel.map(|from| Rule::new([to(), from], Action::TranslateTo(*own), comment)));
        }
        (dialled, delivered)
    }
}
