//! The table `arctic_inline`, which marks the packets that an inline server takes from the wire (docs/internals/inline.md).

mod offloaded;

use super::{Action, Chain, ChainKind, Elements, Family, Hook, MarkMask, Match, PeerSocket, Rule, Set, Table, sets};
use crate::inline::{LEASE, WirePlan};
use arctic_core::wire::{
    PLAIN_START, SESSION_MARK, SESSION_MARK_OFFSET,
    inline::{CAPTURE_PROBE, DATAGRAM_PROBE_BYTES, PROBE_ID, Pin, SHORT_PROBE_BYTES, lease_password},
    ip::{TCP, UDP},
};
use std::{collections::BTreeSet, net::IpAddr, time::Duration};

pub const TABLE: &str = "arctic_inline";
const ARRIVING: &str = "arriving";
/// Precedes defragmentation, conntrack and the chains of other programs.
const FIRST: i32 = -500;
/// Follows all NAT, and all chains in which other programs set marks.
const LAST: i32 = i32::MAX - 1;
const UDP_PAYLOAD_OFFSET: u32 = 8;
const TCP_SEQUENCE_OFFSET: u32 = 4;
const TCP_HEADER_BYTES: usize = 20;

/// The nflog group that receives the probes.
pub const PROBES_GROUP: u16 = 61_004;
/// The name of the device beside an uplink continues with the uplink's index, by which the next process of a reload finds it.
pub const DEVICE_NAME_START: &str = "arctic-w";
/// The agent reads the used addresses once a second.
pub const USED_FOR: Duration = Duration::from_secs(2);
/// How long an address skips the rules. Its next packet then passes them again, which keeps the address in the set `used`.
const PLAIN_FOR: Duration = Duration::from_millis(500);
/// How long a pin lasts that neither the agent nor, on the wire, a segment renews.
const KEPT_FOR: Duration = Duration::from_secs(150);
const WIRE_FOR: Duration = Duration::from_secs(300);
/// How long a UDP flow may get replies.
const SENDING_FOR: Duration = Duration::from_secs(180);

/// The sets of one address family.
pub struct SetNames {
    /// The local addresses that this server offers.
    own: String,
    /// The addresses that the peers offer.
    offered: String,
    /// Those of them to which programs have just sent.
    pub used: String,
    /// Those that have just been found to have nothing taken and nothing pinned. Their packets skip all other rules.
    pub plain: String,
    /// The remote addresses that are taken or draining.
    carried: String,
    /// The local and the remote address of the packets to take.
    pub taken: String,
    /// The captured UDP flows, as their leaving datagrams name them. The next process of a reload needs them.
    pub sending: String,
    /// The UDP flows that have begun with an arriving datagram. Behind NAT, their sender may be another machine than the peer.
    pub arrived: String,
    /// The remote addresses of the connections in `busy`, `wire` and `kept`.
    pinned: String,
    /// The connections with [`Pin::Busy`] or [`Pin::Held`]. Their arriving segments name them, as in the following sets.
    busy: String,
    /// The connections with [`Pin::Held`]. They stay until an agent removes them.
    pub held: String,
    wire: String,
    /// The connections with [`Pin::Kept`]. The next process of a reload needs them.
    pub kept: String,
}

/// Returns the name of a set or a chain that exists once for each family.
fn name_in(family: Family, name: &str) -> String {
    format!("{name}{}", if family == Family::V4 { 4 } else { 6 })
}

/// Returns the length of a packet that has so many bytes after its IP header.
fn packet_bytes(family: Family, bytes: usize) -> u32 {
    let header_bytes = if family == Family::V4 { 20 } else { 40 };
    (header_bytes + bytes) as u32
}

pub fn names(family: Family) -> SetNames {
    let [own, offered, used, plain, carried, taken, sending, arrived, pinned, busy, held, wire, kept] = [
        "own", "offered", "used", "plain", "carried", "taken", "sending", "arrived", "pinned", "busy", "held", "wire",
        "kept",
    ]
    .map(|name| name_in(family, name));
    SetNames { own, offered, used, plain, carried, taken, sending, arrived, pinned, busy, held, wire, kept }
}

/// Returns whether a set keeps its elements when the table gets a new plan.
pub fn outlasts_plans(set: &Set) -> bool {
    matches!(set.elements, Elements::Connections { .. })
        || Family::BOTH.iter().any(|family| names(*family).pinned == set.name)
}

/// Returns the fwmark of the packets that the filter on an uplink redirects. No route of a gateway uses it.
pub const fn capture_mark(mask: MarkMask) -> u32 {
    mask.tunnel_bit()
}

/// Returns the table for an agent that runs as `user`. It begins with a full lease, because only a living agent writes it.
/// `offloading` has the interfaces of the host's flowtables.
pub fn table(plan: &WirePlan, mask: MarkMask, user: u32, offloading: &BTreeSet<String>) -> Table {
    let draft = Draft { plan, mask, user };
    let lease = Set::new(sets::LIVENESS, Elements::Lease);
    let mut table = Table {
        name: TABLE,
        sets: Family::BOTH.into_iter().flat_map(|family| draft.sets(family)).chain([lease]).collect(),
        chains: vec![
            draft.to_peer(Family::V4),
            draft.to_peer(Family::V6),
            draft.postrouting(),
            draft.of_peer(Family::V4),
            draft.of_peer(Family::V6),
            draft.instructions(),
            draft.arriving(),
        ],
    };
    offloaded::add(&mut table, &draft, offloading);
    table
}

fn is_in(family: Family, set: &str, is_reversed: bool) -> [Match; 2] {
    [Match::Protocol(TCP), Match::ConnectionIn { family, set: set.to_owned(), is_reversed }]
}

/// Returns the conditions of each kind of packet that counts as a probe.
fn probe_shapes(family: Family) -> [Vec<Match>; 3] {
    let has_id = Match::Identified(family, PROBE_ID);
    [
        vec![has_id.clone(), Match::Opening],
        vec![has_id.clone(), Match::Protocol(TCP), Match::Carries(family, SHORT_PROBE_BYTES as u16)],
        vec![has_id, Match::Carries(family, DATAGRAM_PROBE_BYTES as u16)],
    ]
}

/// Returns the rules that give the agent the peers' probes, which neither conntrack nor a program may see.
fn swallow_probes(family: Family) -> [Rule; 3] {
    let swallow = Action::Sequence(vec![Action::Report { group: PROBES_GROUP }, Action::Drop]);
    let comment = "pass a probe to the agent";
    probe_shapes(family).map(|matches| Rule { matches, action: swallow.clone(), comment: comment.to_owned() })
}

/// Returns the rules for a program's packet that has the number of a probe by chance. The agent's probes pass no chain, and those
/// of a guest's own agent have another source, unless this host translates it.
fn renumber_lookalikes(family: Family) -> [Rule; 3] {
    let comment = "keep the peer from taking the packet for a probe";
    probe_shapes(family).map(|mut matches| {
        matches.push(Match::SourceIn(family, names(family).own));
        Rule { matches, action: Action::Identify(family, !PROBE_ID), comment: comment.to_owned() }
    })
}

/// Returns the rules that keep the set of the connections on the wire up to date.
fn follow_wire(family: Family) -> [Rule; 3] {
    let SetNames { pinned, wire, .. } = names(family);
    let forget = |handshake| {
        let action = Action::ForgetConnection(family, wire.clone());
        Rule::new([Match::Family(family), handshake], action, "judge a new connection by itself")
    };
    let renew =
        Action::Sequence(vec![Action::NoteConnection(family, wire.clone()), Action::RenewSource(family, pinned)]);
    [
        forget(Match::Opening),
        forget(Match::Answering),
        Rule::new(is_in(family, &wire, false), renew, "remember that the connection stays on the wire"),
    ]
}

/// Returns the rules that note the UDP flows which have begun with an arriving datagram.
fn note_arrival(family: Family) -> [Rule; 3] {
    let SetNames { arrived, sending, .. } = names(family);
    let is_in = |set, is_reversed| [Match::Protocol(UDP), Match::ConnectionIn { family, set, is_reversed }];
    let note = Action::NoteConnection(family, arrived.clone());
    [
        Rule::new(is_in(arrived, false), note.clone(), "remember that the flow's replies need no probe"),
        Rule::new(is_in(sending, true), Action::Accept, "skip a reply to a flow of this host"),
        Rule::new([Match::Family(family), Match::Protocol(UDP)], note, "note that the flow's replies need no probe"),
    ]
}

/// Returns the rules for a connection that has a pin. `busy` is what happens to its segments while the agent runs.
fn follow_bursts(family: Family, is_reversed: bool, busy: Action) -> [Rule; 2] {
    let is_in = |set: String| is_in(family, &set, is_reversed);
    [
        Rule::new(is_in(names(family).busy), busy, "leave a connection with early ACKs to the agent"),
        Rule::new(is_in(names(family).held), Action::Drop, "stop a connection whose acknowledged bytes may be lost"),
    ]
}

/// Returns the last rules for a leaving packet. Only a living agent vouches for `carried`, which covers the connections in `held`.
fn note_plain(family: Family) -> [Rule; 4] {
    let SetNames { plain, carried, pinned, .. } = names(family);
    let purpose = "go on examining the address";
    [
        Rule::new([Match::DestIn(family, carried)], Action::Accept, purpose),
        Rule::new([Match::DestIn(family, pinned)], Action::Accept, purpose),
        // nft 1.1 cannot load a saved rule that names an address after this condition.
        Rule::new([Match::NotAlive], Action::Accept, purpose),
        Rule::new([Match::Family(family)], Action::RenewDest(family, plain), "note that the address stays on the wire"),
    ]
}

struct Draft<'a> {
    plan: &'a WirePlan,
    mask: MarkMask,
    user: u32,
}

impl Draft<'_> {
    fn sets(&self, family: Family) -> [Set; 14] {
        let SetNames { own, offered, used, plain, carried, taken, sending, arrived, pinned, busy, held, wire, kept } =
            names(family);
        let local = self.plan.own.iter().map(|own| own.local).filter(|address| Family::of(*address) == family);
        let local = Vec::from_iter(BTreeSet::from_iter(local));
        let remote = Vec::from_iter(self.plan.remote.iter().copied().filter(|address| Family::of(*address) == family));
        let pairs = self.plan.taken.iter().copied().filter(|(local, _)| Family::of(*local) == family);
        let ports = self.plan.peer_ports.iter().filter(|(_, at)| Family::of(at.ip()) == family);
        let ports = ports.map(|&(protocol, at)| PeerSocket { ip: at.ip(), protocol, port: at.port() }).collect();
        [
            Set::new(&own, Elements::Addresses { family, addresses: local, timeout: Duration::ZERO }),
            Set::new(&offered, Elements::Addresses { family, addresses: remote, timeout: Duration::ZERO }),
            Set::new(&used, Elements::Addresses { family, addresses: vec![], timeout: USED_FOR }),
            Set::new(&plain, Elements::Addresses { family, addresses: vec![], timeout: PLAIN_FOR }),
            Set::new(
                &carried,
                Elements::Addresses { family, addresses: self.carried(family), timeout: Duration::ZERO },
            ),
            Set::new(&taken, Elements::Pairs(family, pairs.collect())),
            Set::new(&sending, Elements::Connections { family, timeout: SENDING_FOR }),
            Set::new(&arrived, Elements::Connections { family, timeout: SENDING_FOR }),
            Set::new(&pinned, Elements::Addresses { family, addresses: vec![], timeout: WIRE_FOR }),
            Set::new(&busy, Elements::Connections { family, timeout: LEASE }),
            Set::new(&held, Elements::Connections { family, timeout: Duration::ZERO }),
            Set::new(&wire, Elements::Connections { family, timeout: WIRE_FOR }),
            Set::new(&kept, Elements::Connections { family, timeout: KEPT_FOR }),
            Set::new(
                sets::peers(family),
                if family == Family::V4 { Elements::PeersV4(ports) } else { Elements::PeersV6(ports) },
            ),
        ]
    }

    fn carried(&self, family: Family) -> Vec<IpAddr> {
        let all = self.plan.taken.iter().map(|(_, remote)| remote).chain(&self.plan.draining);
        BTreeSet::from_iter(all.copied().filter(|address| Family::of(*address) == family)).into_iter().collect()
    }

    /// Returns the rule that spares the traffic with a neighbour on the wire all further rules.
    ///
    /// Instructions and capture probes are too short for it. Behind NAT, `note_arrival` must see all UDP.
    fn skip_plain(&self, family: Family, is_plain: Match) -> Rule {
        let is_long = Match::LongerThan(packet_bytes(family, TCP_HEADER_BYTES));
        let mut matches = vec![is_plain, Match::NotIdentified(family, PROBE_ID), is_long];
        matches.extend(self.plan.has_remote_behind_nat.then_some(Match::ProtocolIsNot(UDP)));
        Rule { matches, action: Action::Accept, comment: "skip the traffic that stays on the wire".to_owned() }
    }

    fn capture(&self) -> Action {
        Action::SetMark { value: capture_mark(self.mask), mask: self.mask.bits() }
    }

    /// IPsec copies the mark of a packet to the one that encloses it, which may have another destination. On other interfaces,
    /// the same mark may be another program's.
    fn forget_inner_mark(&self, interface: &str) -> Rule {
        let is_marked = Match::Mark { value: capture_mark(self.mask), mask: self.mask.bits() };
        Rule::new(
            [is_marked, Match::LeavesBy(interface.to_owned())],
            Action::Mark { value: 0, mask: self.mask.bits() },
            "judge a tunnel's outer packet by its own addresses",
        )
    }

    fn interfaces(&self) -> BTreeSet<&str> {
        self.plan.own.iter().map(|own| own.interface.as_str()).collect()
    }

    fn postrouting(&self) -> Chain {
        let mut rules =
            Vec::from_iter(self.interfaces().into_iter().map(|interface| self.forget_inner_mark(interface)));
        for family in Family::BOTH {
            let SetNames { offered, plain, .. } = names(family);
            rules.push(self.skip_plain(family, Match::DestIn(family, plain)));
            rules.extend(self.interfaces().into_iter().map(|interface| {
                Rule::new(
                    [Match::DestIn(family, offered.clone()), Match::LeavesBy(interface.to_owned())],
                    Action::goto(&name_in(family, "to_peer")),
                    "examine a packet for an inline server",
                )
            }));
        }
        Chain::base("postrouting", ChainKind::Filter, Hook::Postrouting, LAST, rules)
    }

    fn to_peer(&self, family: Family) -> Chain {
        let mut rules = vec![Rule::new(
            [starts_with(&CAPTURE_PROBE), Match::SocketUser(self.user), Match::Alive],
            self.capture(),
            "return the agent's capture probe",
        )];
        rules.extend(renumber_lookalikes(family));
        rules.extend(self.exemptions(family));

        let note_use = Action::RenewDest(family, names(family).used);
        rules.push(Rule::new([Match::Family(family)], note_use, "note that programs use the address"));
        rules.extend(follow_bursts(family, true, self.capture()));
        rules.extend(self.take(family));
        rules.extend(note_plain(family));
        Chain::regular(&name_in(family, "to_peer"), rules)
    }

    /// Returns the rules that decide whether a program's packet is taken, unless it belongs to a burst.
    fn take(&self, family: Family) -> [Rule; 4] {
        let SetNames { taken, sending, wire, kept, .. } = names(family);
        let [is_tcp, is_on_wire] = is_in(family, &wire, true);
        let [_, is_kept] = is_in(family, &kept, true);
        let is_taken = Match::EndsIn(family, taken);
        // `note_arrival` must also know the flows that begin on the wire.
        let is_followed = if self.plan.has_remote_behind_nat { Match::Family(family) } else { is_taken.clone() };
        [
            Rule::new(
                [is_tcp.clone(), is_on_wire, Match::NotOpening],
                Action::Accept,
                "leave the connection on the wire",
            ),
            Rule::new(
                [is_tcp, is_kept, Match::Alive],
                self.capture(),
                "take a connection that the wire might not pass",
            ),
            Rule::new(
                [Match::Protocol(UDP), is_followed],
                Action::NoteConnection(family, sending),
                "note that the flow may get replies",
            ),
            Rule::new(
                [is_taken, Match::Alive],
                self.capture(),
                "let the interface's filter take the packet while the lease lasts",
            ),
        ]
    }

    /// Returns the conditions of each kind of packet that belongs to the agents.
    fn own_shapes(&self, family: Family) -> Vec<Vec<Match>> {
        // The mark alone proves nothing. A firewall may save it with a tunnel's connection, and give it to all that the tunnel carries.
        let is_marked = Match::Mark { value: self.mask.own(), mask: self.mask.bits() };
        let (is_of_user, is_for_peer) = (Match::SocketUser(self.user), Match::PeerSocket(family));
        let mut shapes = vec![vec![is_marked, is_of_user.clone()], vec![starts_with(PLAIN_START), is_of_user.clone()]];

        // The ports identify the packets even if a firewall has overwritten their mark. One UDP port does not suffice, because NAT
        // and VXLAN also choose it. If the user is root, the bit of a session still tells the datagrams of VXLAN apart.
        let is_of_session =
            Match::UdpByteFrom { offset: UDP_PAYLOAD_OFFSET + SESSION_MARK_OFFSET, value: SESSION_MARK };
        for &(protocol, port) in &self.plan.own_ports {
            let (has_protocol, is_from_port) = (Match::Protocol(protocol), Match::SourcePort(port));
            if protocol == UDP {
                shapes.push(vec![has_protocol, is_from_port.clone(), is_for_peer.clone()]);
                shapes.push(vec![is_of_session.clone(), is_from_port, is_of_user.clone()]);
            } else {
                shapes.push(vec![has_protocol, is_from_port]);
            }
        }
        shapes.push(vec![is_of_session, is_of_user, is_for_peer.clone()]);
        shapes.push(vec![Match::Protocol(TCP), is_for_peer]);
        shapes
    }

    fn exemptions(&self, family: Family) -> Vec<Rule> {
        let comment = "leave Arctic's packets on the wire";
        let accept = |matches| Rule { matches, action: Action::Accept, comment: comment.to_owned() };
        let mut rules = Vec::from_iter(self.own_shapes(family).into_iter().map(accept));
        if family == Family::V6 {
            rules.push(Rule::new([Match::NeighbourDiscovery], Action::Accept, "leave neighbour discovery on the wire"));
        }
        rules
    }

    fn arriving(&self) -> Chain {
        let mut rules = vec![Rule::new(
            [Match::EnteredByNameWith(DEVICE_NAME_START)],
            Action::Drop,
            "discard a packet that has missed the filter which leads it to the uplink",
        )];
        for family in Family::BOTH {
            let SetNames { offered, plain, .. } = names(family);
            let examine = Action::goto(&name_in(family, "from_peer"));
            rules.push(self.skip_plain(family, Match::SourceIn(family, plain)));
            rules.push(Rule::new([Match::SourceIn(family, offered)], examine, "examine a packet of an inline server"));
        }
        Chain::base(ARRIVING, ChainKind::Filter, Hook::Prerouting, FIRST, rules)
    }

    fn of_peer(&self, family: Family) -> Chain {
        // An instruction is a bare TCP header, so no packet with data or timestamps needs to pass its rules.
        let is_short = Match::NoLongerThan(packet_bytes(family, TCP_HEADER_BYTES));
        let mut rules = vec![Rule::new([is_short], Action::Jump("instruction".to_owned()), "")];
        rules.extend(swallow_probes(family));
        rules.extend(follow_bursts(family, false, Action::Accept));
        rules.extend(follow_wire(family));
        rules.extend(self.plan.has_remote_behind_nat.then(|| note_arrival(family)).into_iter().flatten());
        Chain::regular(&name_in(family, "from_peer"), rules)
    }

    fn instructions(&self) -> Chain {
        let mut rules = vec![Rule::new(
            [has_password(lease_password(self.plan.secret))],
            Action::Sequence(vec![Action::RenewLiveness, Action::Drop]),
            "note that the agent is running",
        )];
        for family in Family::BOTH {
            rules.extend(Pin::ALL.map(|pin| self.set_pin(family, pin)));
        }

        let is_pin = has_password(Pin::Wire.password(self.plan.secret));
        rules.push(Rule::new([is_pin], Action::Drop, "discard a pin for which the set has no room"));
        Chain::regular("instruction", rules)
    }

    /// The agent sets a pin with a segment and not with a transaction, which would make other programs read the ruleset again.
    fn set_pin(&self, family: Family, pin: Pin) -> Rule {
        let [note, forget] =
            [Action::NoteConnection, Action::ForgetConnection].map(|action| move |set| action(family, set));
        let SetNames { plain, arrived, pinned, busy, held, wire, kept, .. } = names(family);
        let mut actions = match pin {
            Pin::Free => vec![forget(busy), forget(held)],
            Pin::Busy => vec![note(busy), forget(held)],
            Pin::Held => vec![note(busy), note(held)],
            Pin::Wire => vec![forget(kept), note(wire)],
            Pin::Kept => vec![forget(wire), note(kept)],
            Pin::Released => vec![forget(wire), forget(kept)],
            Pin::Begun => vec![forget(arrived)],
        };
        if !matches!(pin, Pin::Free | Pin::Released | Pin::Begun) {
            actions.splice(..0, [Action::RenewSource(family, pinned), Action::ForgetSource(family, plain)]);
        }
        actions.push(Action::Drop);
        Rule::new(
            [Match::Family(family), has_password(pin.password(self.plan.secret))],
            Action::Sequence(actions),
            "note what the agent does for a connection",
        )
    }
}

fn starts_with(payload: &[u8]) -> Match {
    Match::TransportBytes { protocol: UDP, offset: UDP_PAYLOAD_OFFSET, bytes: payload.to_vec() }
}

fn has_password(bytes: [u8; 8]) -> Match {
    Match::TransportBytes { protocol: TCP, offset: TCP_SEQUENCE_OFFSET, bytes: bytes.to_vec() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::testing::text;
    use arctic_core::model::InlineAddress;

    fn with_one_peer(offloading: &[&str]) -> String {
        let [own, remote] = ["198.51.100.10", "203.0.113.20"].map(|address| address.parse().unwrap());
        let plan = WirePlan {
            own: vec![InlineAddress { offered: own, local: own, interface: "wan0".to_owned() }],
            remote: [remote].into(),
            has_remote_behind_nat: true,
            taken: [(own, remote)].into(),
            draining: BTreeSet::new(),
            own_ports: [(UDP, 51840)].into(),
            peer_ports: [(TCP, (remote, 8080).into())].into(),
            secret: [0x11; 8],
            has_predecessor: false,
        };
        let offloading = offloading.iter().copied().map(str::to_owned).collect();
        text::nft_text(&[table(&plan, MarkMask::default(), 999, &offloading)])
    }

    #[test]
    fn the_table_of_a_server_with_one_peer() {
        insta::assert_snapshot!(with_one_peer(&[]));
    }

    // accepts: 127-1
    #[test]
    fn what_a_flowtable_adds_to_the_table() {
        let (usual, beside_flowtable) = (with_one_peer(&[]), with_one_peer(&["docker0"]));
        let added = beside_flowtable.lines().filter(|line| !usual.contains(line));
        insta::assert_snapshot!(Vec::from_iter(added).join("\n"));
    }
}
