//! The table `arctic_inline`, which marks the packets that an inline server takes from the wire (docs/internals/inline.md).

use super::{
    Action, Chain, ChainKind, Elements, Family, Hook, LOOPBACK, MarkMask, Match, PeerSocket, Rule, Set, Table, sets,
};
use crate::inline::{LEASE, WirePlan};
use arctic_core::wire::{
    inline::{CAPTURE_PROBE, Pin},
    ip::{TCP, UDP},
};
use std::{collections::BTreeSet, time::Duration};

pub const TABLE: &str = "arctic_inline";
/// Precedes defragmentation, conntrack and the chains of other programs.
const FIRST: i32 = -500;
/// Follows all NAT, and all chains in which other programs set marks.
const LAST: i32 = i32::MAX - 1;
const UDP_PAYLOAD_OFFSET: u32 = 8;
const TCP_SEQUENCE_OFFSET: u32 = 4;

/// The sets of one address family.
pub struct SetNames {
    /// The addresses that the peers offer.
    offered: &'static str,
    /// The addresses for which the agent has recently sent a capture probe.
    leased: &'static str,
    /// The local and the remote address of the packets to take.
    pub taken: &'static str,
    /// The connections with any pin, as their arriving segments name them.
    busy: &'static str,
    /// The connections with [`Pin::Held`]. They stay until an agent removes them.
    pub held: &'static str,
}

pub const fn names(family: Family) -> SetNames {
    match family {
        Family::V4 => {
            SetNames { offered: "offered4", leased: "leased4", taken: "taken4", busy: "busy4", held: "held4" }
        }
        Family::V6 => {
            SetNames { offered: "offered6", leased: "leased6", taken: "taken6", busy: "busy6", held: "held6" }
        }
    }
}

/// Returns the fwmark of the packets that the filter on an uplink redirects. No route of a gateway uses it.
pub const fn capture_mark(mask: MarkMask) -> u32 {
    mask.tunnel_bit()
}

/// Returns the table for an agent that runs as `user`. It begins with a full lease, because only a living agent writes it.
pub fn table(plan: &WirePlan, mask: MarkMask, user: u32) -> Table {
    let draft = Draft { plan, mask, user };
    Table {
        name: TABLE,
        sets: Family::BOTH.into_iter().flat_map(|family| draft.sets(family)).collect(),
        chains: vec![draft.take(), draft.to_peer(), draft.postrouting(), draft.of_peer(), arriving()],
    }
}

fn arriving() -> Chain {
    let rules = Family::BOTH.map(|family| {
        let is_offered = Match::SourceIn(family, names(family).offered.to_owned());
        Rule::new([is_offered], Action::goto("from_peer"), "examine a packet of an inline server")
    });
    Chain::base("arriving", ChainKind::Filter, Hook::Prerouting, FIRST, rules.into())
}

/// Returns the rules for a connection that has a pin. `busy` is what happens to its segments while the agent runs.
fn pinned(family: Family, is_reversed: bool, busy: Action) -> [Rule; 2] {
    let is_in = |set: &str| [Match::Protocol(TCP), Match::ConnectionIn { family, set: set.to_owned(), is_reversed }];
    [
        Rule::new(is_in(names(family).busy), busy, "leave a connection with early ACKs to the agent"),
        Rule::new(is_in(names(family).held), Action::Drop, "stop a connection whose acknowledged bytes may be lost"),
    ]
}

struct Draft<'a> {
    plan: &'a WirePlan,
    mask: MarkMask,
    user: u32,
}

impl Draft<'_> {
    fn sets(&self, family: Family) -> [Set; 6] {
        let SetNames { offered, leased, taken, busy, held } = names(family);
        let remote = Vec::from_iter(self.plan.remote.iter().copied().filter(|address| Family::of(*address) == family));
        let pairs = self.plan.taken.iter().copied().filter(|(local, _)| Family::of(*local) == family);
        let ports = self.plan.peer_ports.iter().filter(|(_, at)| Family::of(at.ip()) == family);
        let ports = ports.map(|&(protocol, at)| PeerSocket { ip: at.ip(), protocol, port: at.port() }).collect();
        [
            Set::new(offered, Elements::Addresses { family, addresses: remote.clone(), timeout: Duration::ZERO }),
            Set::new(leased, Elements::Addresses { family, addresses: remote, timeout: LEASE }),
            Set::new(taken, Elements::Pairs(family, pairs.collect())),
            Set::new(busy, Elements::Connections { family, timeout: LEASE }),
            Set::new(held, Elements::Connections { family, timeout: Duration::ZERO }),
            Set::new(
                sets::peers(family),
                if family == Family::V4 { Elements::PeersV4(ports) } else { Elements::PeersV6(ports) },
            ),
        ]
    }

    fn capture(&self) -> Action {
        Action::SetMark { value: capture_mark(self.mask), mask: self.mask.bits() }
    }

    /// IPsec copies the mark of a packet to the one that encloses it, which may have another destination.
    fn forget_inner_mark(&self) -> Rule {
        let is_marked = Match::Mark { value: capture_mark(self.mask), mask: self.mask.bits() };
        Rule::new(
            [is_marked, Match::NotLeavingBy(LOOPBACK.to_owned())],
            Action::Mark { value: 0, mask: self.mask.bits() },
            "judge a tunnel's outer packet by its own addresses",
        )
    }

    fn postrouting(&self) -> Chain {
        let mut rules = vec![];
        for family in Family::BOTH {
            let is_offered = Match::DestIn(family, names(family).offered.to_owned());
            rules.push(Rule::new([is_offered], Action::goto("to_peer"), "examine a packet for an inline server"));
        }
        rules.push(self.forget_inner_mark());
        Chain::base("postrouting", ChainKind::Filter, Hook::Postrouting, LAST, rules)
    }

    fn to_peer(&self) -> Chain {
        let mut rules = vec![self.forget_inner_mark()];
        for interface in BTreeSet::from_iter(self.plan.own.iter().map(|own| &own.interface)) {
            let is_inline = Match::LeavesBy(interface.clone());
            rules.push(Rule::new([is_inline], Action::goto("take"), "take packets only from an inline interface"));
        }
        Chain::regular("to_peer", rules)
    }

    fn take(&self) -> Chain {
        let mut rules = vec![];
        for family in Family::BOTH {
            let is_probe = Match::TransportBytes { protocol: UDP, offset: UDP_PAYLOAD_OFFSET, bytes: CAPTURE_PROBE };
            let renew = Action::RenewDest(family, names(family).leased.to_owned());
            rules.push(Rule::new(
                [Match::Family(family), is_probe, Match::SocketUser(self.user)],
                Action::Sequence(vec![renew, self.capture()]),
                "renew the lease for the agent's capture probe",
            ));
        }
        rules.extend(self.exemptions());

        for family in Family::BOTH {
            let SetNames { leased, taken, .. } = names(family);
            rules.extend(pinned(family, true, self.capture()));
            rules.push(Rule::new(
                [Match::EndsIn(family, taken.to_owned()), Match::DestIn(family, leased.to_owned())],
                self.capture(),
                "let the interface's filter take the packet while the lease lasts",
            ));
        }
        Chain::regular("take", rules)
    }

    fn exemptions(&self) -> Vec<Rule> {
        let purpose = "leave Arctic's packets on the wire";
        // The mark alone proves nothing. A firewall may save it with a tunnel's connection, and give it to all that the tunnel carries.
        let is_own = Match::Mark { value: self.mask.own(), mask: self.mask.bits() };
        let mut rules = vec![Rule::new([is_own, Match::SocketUser(self.user)], Action::Accept, purpose)];

        // The ports identify the agent's packets even if a firewall has overwritten their mark.
        for &(protocol, port) in &self.plan.own_ports {
            rules.push(Rule::new([Match::Protocol(protocol), Match::SourcePort(port)], Action::Accept, purpose));
        }
        rules.extend(Family::BOTH.map(|family| Rule::new([Match::PeerSocket(family)], Action::Accept, purpose)));
        rules.push(Rule::new([Match::NeighbourDiscovery], Action::Accept, "leave neighbour discovery on the wire"));
        rules
    }

    fn of_peer(&self) -> Chain {
        let mut rules = vec![];
        for family in Family::BOTH {
            rules.extend(Pin::ALL.map(|pin| self.set_pin(family, pin)));
            rules.extend(pinned(family, false, Action::Accept));
        }
        Chain::regular("from_peer", rules)
    }

    /// The agent sets a pin with a segment and not with a transaction, which would make other programs read the ruleset again.
    fn set_pin(&self, family: Family, pin: Pin) -> Rule {
        let change = |set: &str, is_member| match is_member {
            true => Action::NoteConnection(family, set.to_owned()),
            false => Action::ForgetConnection(family, set.to_owned()),
        };
        let SetNames { busy, held, .. } = names(family);
        let bytes = pin.password(self.plan.secret);
        Rule::new(
            [Match::Family(family), Match::TransportBytes { protocol: TCP, offset: TCP_SEQUENCE_OFFSET, bytes }],
            Action::Sequence(vec![change(busy, pin != Pin::Free), change(held, pin == Pin::Held), Action::Drop]),
            "note what the agent does for a connection",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::testing::text;
    use arctic_core::model::InlineAddress;

    #[test]
    fn the_table_of_a_server_with_one_peer() {
        let [own, remote] = ["198.51.100.10", "203.0.113.20"].map(|address| address.parse().unwrap());
        let plan = WirePlan {
            own: vec![InlineAddress { offered: own, local: own, interface: "wan0".to_owned() }],
            remote: [remote].into(),
            taken: [(own, remote)].into(),
            own_ports: [(UDP, 51840)].into(),
            peer_ports: [(TCP, (remote, 8080).into())].into(),
            secret: [0x11; 8],
            has_predecessor: false,
        };
        insta::assert_snapshot!(text::nft_text(&[table(&plan, MarkMask::default(), 999)]));
    }
}
