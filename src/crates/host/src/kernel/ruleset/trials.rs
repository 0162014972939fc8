//! The chains with which a server finds out whether it masquerades a flow that it forwards to another server (dataplane.md §4).
//!
//! The host's NAT rules may name its uplink, so only plain routing shows what they do. The first packet therefore takes that way
//! as a *trial*. The last rule notes its source and drops it, so conntrack keeps nothing. The agent then lets it arrive again.
//!
//! ```text
//! trial   client ──> forward, source NAT ──> note the source, undo NAT ──nflog──> agent
//! replay  agent ──> the client's interface ──> label with the noted address ──> capture
//! ```

use super::{
    Capture, Ruleset, dispatch,
    draft::{Draft, accept, discard, goto, rule, rules},
    exclusions::unless_alive,
    marks::{AS_PACKETS, IS_NOT_TCP, IS_TCP, from_loopback},
    priority, sets,
    tcp_arriving::TRACED_PRIORITY,
};
use crate::kernel::{Action, ChainKind, Elements, Family, FlowKey, Hook, Label, Match, Rule};
use arctic_core::{
    routing::{ServerAddress, is_single_address},
    wire::ip::UDP,
};
use std::time::Duration;

/// The nflog group that receives the packets whose trial has ended.
pub const TRIALS_GROUP: u16 = 61_002;
/// How long a result holds for a client, a server and a port. If the replay fails, it must outlast the client's retransmit.
const RESULT_LIFETIME: Duration = Duration::from_secs(10);
/// The lifetime on a kernel that cannot replay, where each trial loses its packet.
const RESULT_LIFETIME_WITHOUT_REPLAY: Duration = Duration::from_secs(600);

const IS_UDP: Match = Match::Protocol(UDP);
pub(super) const ON_TRIAL: [Match; 2] = [Match::Label(Label::Trial), Match::Unconfirmed];

/// The flows that share a kind of key.
struct Kind {
    conditions: Vec<Match>,
    key: FlowKey,
}

impl Kind {
    fn all(family: Family) -> [Self; 3] {
        let kind =
            |conditions: &[Match], has_port| Self { conditions: conditions.into(), key: FlowKey { family, has_port } };
        [kind(&[IS_TCP], true), kind(&[IS_UDP], true), kind(&[IS_NOT_TCP, Match::ProtocolIsNot(UDP)], false)]
    }

    fn and(&self, condition: Match) -> Vec<Match> {
        self.conditions.iter().cloned().chain([condition]).collect()
    }

    /// Returns the name of the set of flows that have had a trial.
    fn tried(&self) -> String {
        self.set("tried")
    }

    /// Returns the name of the set of flows that are masqueraded to the address with this index.
    fn masqueraded(&self, index: u8) -> String {
        self.set(&format!("address{index}"))
    }

    fn set(&self, subject: &str) -> String {
        let key = if self.key.has_port { "ports" } else { "hosts" };
        let family = if self.key.family == Family::V4 { 4 } else { 6 };
        format!("{}{subject}_{key}{family}", sets::TRIAL_PREFIX)
    }
}

impl Ruleset {
    pub(super) fn write_trials(&self, table: &mut Draft) {
        if !self.has_trials() {
            return;
        }

        let timeout = if self.can_replay { RESULT_LIFETIME } else { RESULT_LIFETIME_WITHOUT_REPLAY };
        for family in self.trial_families() {
            let [_, with_port, without_port] = Kind::all(family);
            for kind in [with_port, without_port] {
                let results = self.addresses_in(family).map(|(index, _)| kind.masqueraded(index));
                for name in results.chain([kind.tried()]) {
                    table.set(&name, Elements::Flows { key: kind.key, timeout });
                }
            }
        }

        let servers = dispatch::conditions(table, "servers", &Vec::from_iter(self.routes_to_servers().cloned()));
        let new_flows = rules![servers.into_iter().map(|server| goto([server, Match::Unconfirmed], "begin_trial"))];
        table.base("trials", ChainKind::Filter, Hook::Prerouting, priority::BEFORE_CAPTURE, new_flows);
        table.chain("begin_trial", self.begin_trial());
        table.chain("end_trial", self.end_trial());
        table.chain("replay", self.replay());
    }

    pub(super) fn has_trials(&self) -> bool {
        self.has_labels && self.routes_to_servers().next().is_some()
    }

    /// Returns the rule that must follow source NAT. A frame that only crosses a bridge goes on.
    pub(super) fn dispatch_trials(&self) -> Option<Rule> {
        self.has_trials().then(|| goto([&ON_TRIAL[..], &[Match::Forwarded]].concat(), "end_trial"))
    }

    /// Returns the NAT rules for the flows in the IP tunnel. The proxy translates the source of its connections itself.
    pub(super) fn masquerade_as_tried(&self) -> Vec<Rule> {
        let Some(enters) = self.enters_tunnel().filter(|_| self.has_trials()) else { return vec![] };
        let translate = |(index, address): (u8, &ServerAddress), kind| {
            rule(
                [enters.clone(), Match::Label(Label::Masqueraded(index)), kind],
                [Action::TranslateFrom(address.shown)],
                "give a forwarded flow the source that it would have by plain routing",
            )
        };

        let addresses = self.trial_families().flat_map(|family| self.addresses_in(family));
        rules![addresses.map(|address| {
            rules![translate(address, IS_NOT_TCP), self.has_tcp_packets().then(|| translate(address, AS_PACKETS))]
        })]
    }

    /// A route with a source or an interface would no longer match after the translation.
    fn routes_to_servers(&self) -> impl Iterator<Item = &Capture> {
        self.captures.iter().filter(|route| {
            let is_for_all = route.source.is_none() && route.interface.is_none() && route.ports.is_any();
            let server = route.dest.filter(|dest| is_single_address(*dest));
            let has_address = server.is_some_and(|server| self.addresses_in(Family::of(server.addr())).count() > 0);
            is_for_all && has_address && !route.blocks()
        })
    }

    fn trial_families(&self) -> impl Iterator<Item = Family> {
        Family::BOTH.into_iter().filter(|family| self.routes_to_servers().any(|route| route.has_family(*family)))
    }

    fn addresses_in(&self, family: Family) -> impl Iterator<Item = (u8, &ServerAddress)> {
        (0..).zip(&self.server_addresses).filter(move |(_, address)| Family::of(address.own) == family)
    }

    /// A flow counts as tried from the start, so one that the firewall keeps from plain routing still gets into the tunnel.
    fn begin_trial(&self) -> Vec<Rule> {
        let begin = |kind: Kind| {
            let actions = [
                Action::NoteFlow(kind.key, kind.tried()),
                Action::Label(Label::Trial),
                // If the packet only crosses a bridge, this mark keeps the agent from taking its flow for a leak.
                self.mark_connection(self.mask.tunnel_bit()),
                self.accept_with_mark(self.mask.own()),
            ];
            rule(
                kind.and(Match::FlowNotIn(kind.key, kind.tried())),
                actions,
                "see whether plain routing masquerades the flow",
            )
        };
        let label = |family, index| {
            Kind::all(family).map(|kind| {
                rule(
                    kind.and(Match::FlowIn(kind.key, kind.masqueraded(index))),
                    [Action::Label(Label::Masqueraded(index)), Action::Accept],
                    "note the address to which plain routing masquerades the flow",
                )
            })
        };
        let skipped = [from_loopback(), Match::Related, Match::NotOpening, Match::Priority(TRACED_PRIORITY)];

        rules![
            skipped
                .into_iter()
                .chain(self.leaves_tunnel())
                .map(|skip| accept([skip], "skip what opens no client's flow")),
            self.trial_families()
                .map(|family| accept([Match::PeerSocket(family)], "skip a flow to the agent of a peer")),
            unless_alive(),
            self.trial_families().map(|family| Kind::all(family).map(begin)),
            self.trial_families().map(|family| self.addresses_in(family).map(move |(index, _)| label(family, index))),
        ]
    }

    fn end_trial(&self) -> Vec<Rule> {
        let note = |family, index, source: Match| {
            Kind::all(family).map(|kind| {
                let actions = [Action::NoteFlow(kind.key, kind.masqueraded(index)), Action::goto("replay")];
                rule(kind.and(source.clone()), actions, "remember that the host has masqueraded the flow")
            })
        };
        let of_family = |family| {
            rules![
                self.addresses_in(family).map(|(index, address)| note(
                    family,
                    index,
                    Match::Source(address.own.into())
                )),
                // The other servers have no route through Arctic for an address that is not offered.
                self.addresses_in(family).next().map(|(first, _)| note(family, first, Match::SourceLocal)),
            ]
        };
        rules![self.trial_families().map(of_family), goto([], "replay")]
    }

    fn replay(&self) -> Vec<Rule> {
        let hand_over = |family| {
            let actions = [Action::RestoreAddresses(family), Action::Report { group: TRIALS_GROUP }, Action::Drop];
            rule([Match::Family(family)], actions, "pass the packet to the agent, which lets it arrive again")
        };
        let restore_ports = [IS_TCP, IS_UDP].map(|protocol| rule([protocol], [Action::RestorePorts], ""));

        rules![
            self.can_replay.then(|| rules![restore_ports, self.trial_families().map(hand_over)]),
            discard([], "end the trial"),
        ]
    }
}
