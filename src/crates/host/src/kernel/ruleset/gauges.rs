//! The counters that show in which hook the host's firewall drops the traffic of clients (operations.md §4).
//!
//! A *gauge* counts one kind of packet before and after the chains of other programs. Those chains may change marks and
//! addresses, so a gauge matches only what they leave alone.

use super::{LOOPBACK, Ruleset, TcpEntry, leaks::WAS_MARKED};
use crate::kernel::{Action, Chain, ChainKind, Counts, Expression, Family, Hook, Leg, Match, Rule, Table};
use arctic_core::wire::ip::{TCP, UDP};

/// Follows the chains in which Arctic drops packets before the host's firewall sees them.
const PRIORITY_FIRST: i32 = -349;
/// The last priority before Arctic reports its probes and source NAT changes the packet.
pub(in crate::kernel) const PRIORITY_BEFORE_SRCNAT: i32 = super::PRIORITY_SRCNAT - super::UNNAMED_DISTANCE - 4;
/// In the hook input, no gauge counts a connection's packets once it has had more than these in its original direction.
const EARLY_PACKETS: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gauge {
    pub leg: Leg,
    pub hook: Hook,
    pub protocol: u8,
}

impl Gauge {
    /// Returns every gauge. Those with the same interface are adjacent, so that a packet fails that condition only once.
    pub fn all() -> impl Iterator<Item = Self> {
        use Hook::{Forward, Input, Output, Postrouting, Prerouting};
        let all: [(Leg, &[Hook], &[u8]); 11] = [
            (Leg::ReplyFromTunnel, &[Forward], &[UDP]),
            (Leg::OutOfTunnel, &[Prerouting, Forward, Input, Postrouting], &[TCP, UDP]),
            (Leg::IntoTunnel, &[Forward, Postrouting], &[TCP, UDP]),
            (Leg::Rejudged, &[Forward], &[TCP]),
            (Leg::ReplyIntoTunnel, &[Forward], &[UDP]),
            (Leg::Loopback, &[Output, Postrouting, Prerouting, Input], &[TCP]),
            (Leg::ToProxy, &[Input], &[TCP]),
            (Leg::Established, &[Input], &[TCP]),
            (Leg::ReplyToClient, &[Output, Postrouting], &[TCP]),
            (Leg::ReplyFromServer, &[Input], &[TCP]),
            (Leg::ToServer, &[Output], &[TCP]),
        ];
        all.into_iter().flat_map(|(leg, hooks, protocols)| {
            hooks.iter().flat_map(move |&hook| protocols.iter().map(move |&protocol| Self { leg, hook, protocol }))
        })
    }

    /// Returns how many packets have entered the hook and how many have left it, or `None` if the table lacks this gauge.
    pub fn read(self, counts: &Counts) -> Option<[u64; 2]> {
        let [entered, left] = self.counters().map(|name| counts.get(&name).copied());
        Some([entered?, left?])
    }

    /// Returns the names of the counters before and after the chains.
    pub fn counters(self) -> [String; 2] {
        let protocol = if self.protocol == TCP { "tcp" } else { "udp" };
        ["entered", "left"].map(|side| format!("{:?}_{protocol}_{side}_{}", self.leg, self.hook))
    }
}

impl Ruleset {
    /// Adds two chains for each hook to the table `arctic`.
    pub(super) fn add_gauges(&self, table: &mut Table, entry: TcpEntry) {
        for hook in Hook::ALL {
            let last = match hook {
                Hook::Input | Hook::Postrouting => PRIORITY_BEFORE_SRCNAT,
                Hook::Prerouting | Hook::Forward | Hook::Output => super::PRIORITY_TCP - 1,
            };
            for (side, (name, priority)) in [("before", PRIORITY_FIRST), ("after", last)].into_iter().enumerate() {
                let mut rules = vec![];
                for gauge in Gauge::all().filter(|gauge| gauge.hook == hook) {
                    let Some(matches) = self.packets_of(gauge, entry) else { continue };
                    if gauge.leg == Leg::ToServer {
                        rules.extend(all_but_syns_to_servers());
                    }
                    let action = Action::Count(gauge.counters()[side].clone());
                    rules.push(Rule { matches, action, comment: "count what the host's firewall drops".to_owned() });
                }
                if let Some(matches) = self.bulk_in(hook).filter(|_| !rules.is_empty()) {
                    let comment = "skip a packet of an open connection".to_owned();
                    rules.insert(0, Rule { matches, action: Action::Accept, comment });
                }
                let name = format!("{name}_{hook}");
                table
                    .chains
                    .extend((!rules.is_empty()).then(|| Chain::base(&name, ChainKind::Filter, hook, priority, rules)));
            }
        }
    }

    /// Returns conditions that most packets of a transfer meet in `hook`, and none that a gauge counts. Such a packet then costs
    /// one rule instead of four. A host without routes has too few gauges for that to pay.
    fn bulk_in(&self, hook: Hook) -> Option<Vec<Match>> {
        let own = Match::Mark { value: self.mask.own(), mask: self.mask.bits() };
        match hook {
            _ if self.captures.is_empty() => None,
            Hook::Input => Some(vec![Match::OriginalPackets(EARLY_PACKETS + 1..=u64::MAX)]),
            Hook::Output | Hook::Postrouting => Some(vec![own, Match::Protocol(TCP), Match::NoSyn]),
            Hook::Prerouting | Hook::Forward => None,
        }
    }

    /// Returns the conditions for the packets that a gauge counts, or `None` if this host has no such packets.
    fn packets_of(&self, Gauge { leg, hook, protocol }: Gauge, entry: TcpEntry) -> Option<Vec<Match>> {
        let (protocol, device) = (Match::Protocol(protocol), self.tunnel.as_ref().map(|tunnel| tunnel.device.clone()));
        let captures = (!self.captures.is_empty()).then_some(());
        let reads_sockets = device.is_some() && !self.lacks.contains(&Expression::Socket);
        let of_agent = reads_sockets.then(|| Match::SocketMark { value: self.mask.own(), mask: self.mask.bits() });
        let captured = Match::Priority(WAS_MARKED);
        Some(match leg {
            // Conntrack has not seen the packet yet when it enters prerouting.
            Leg::OutOfTunnel if hook == Hook::Prerouting => vec![Match::EnteredBy(device?), protocol],
            Leg::OutOfTunnel => vec![Match::EnteredBy(device?), protocol, Match::Unconfirmed],
            Leg::IntoTunnel => vec![Match::LeavesBy(captures.and(device)?), protocol, Match::Unconfirmed],
            Leg::Rejudged => {
                let leaves = Match::LeavesBy(self.device_for_tcp(entry)?.device.clone());
                vec![leaves, protocol, Match::Original, Match::Established]
            }
            Leg::ReplyFromTunnel => vec![Match::EnteredBy(captures.and(device)?), protocol, Match::Reply],
            Leg::ReplyIntoTunnel => vec![Match::LeavesBy(device?), protocol, Match::Reply],
            Leg::Loopback => {
                self.device_for_tcp(entry)?;
                let by =
                    if matches!(hook, Hook::Prerouting | Hook::Input) { Match::EnteredBy } else { Match::LeavesBy };
                vec![by(LOOPBACK.to_owned()), Match::Untracked, protocol, Match::DestForwarded]
            }
            Leg::ToProxy => {
                captures.filter(|()| entry == TcpEntry::Input).map(|()| vec![captured, protocol, Match::Unconfirmed])?
            }
            // Only the first segments count, so that a ban of an open connection does not look like a missing rule.
            Leg::Established => captures.map(|()| {
                vec![captured, Match::OriginalPackets(2..=EARLY_PACKETS), protocol, Match::Original, Match::Established]
            })?,
            Leg::ReplyToClient => captures.map(|()| vec![protocol, Match::Answering, Match::SourceNotLocal])?,
            Leg::ReplyFromServer => vec![protocol, Match::Answering, Match::Established, of_agent?],
            Leg::ToServer => vec![of_agent?],
        })
    }
}

/// Returns the rules that end a chain for any packet that cannot be the agent's SYN to a server.
fn all_but_syns_to_servers() -> impl Iterator<Item = Rule> {
    let others = [Match::ProtocolIsNot(TCP), Match::NotOpening].into_iter().chain(Family::BOTH.map(Match::PeerSocket));
    others.map(|other| Rule::new([other], Action::Accept, "skip a packet that opens no connection to a server"))
}
