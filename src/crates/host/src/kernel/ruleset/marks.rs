//! How the rules mark a packet, and how they recognise a flow that Arctic carries.
//!
//! Such a flow has one of Arctic's connection marks. Many firewalls overwrite that mark, so the rules also *remember* the flow in
//! a conntrack label. Either sign suffices. A kernel without labels
//! remembers it in each packet's priority instead, for as long as that packet passes the chains of other programs.
//!
//! Conntrack gives an ICMP error the entry of the flow that it is about, so no rule may let such an error make a flow a carried
//! one. Conntrack also reuses the entry of a connection that was reset, whose labels no rule can remove. The agent deletes it.

use super::{
    LOOPBACK, Ruleset, TRACED_PRIORITY, VOUCHING_PRIORITY,
    draft::{Draft, accept, go_back, goto, in_both_families, jump, rule, rules},
    gauges::{self, Place},
    priority,
    trials::ON_TRIAL,
};
use crate::kernel::{
    Action, Capture, ChainKind, Elements, Expression, Hook, Label, Match, Rule, Shape, alias_network,
    captures::{Take, compile},
};
use arctic_core::wire::ip::TCP;

const REMEMBERED_PRIORITY: u32 = 0xa7c9_0000;

pub(super) const IS_TCP: Match = Match::Protocol(TCP);
pub(super) const IS_NOT_TCP: Match = Match::ProtocolIsNot(TCP);
pub(super) const AS_PACKETS: Match = Match::Label(Label::Packets);
/// The nflog group that receives the SYNs whose conntrack entry must be deleted.
pub const REOPENED_GROUP: u16 = 61_003;

pub(super) fn from_loopback() -> Match {
    Match::EnteredBy(LOOPBACK.to_owned())
}

pub(super) fn to_loopback() -> Match {
    Match::LeavesBy(LOOPBACK.to_owned())
}

impl Ruleset {
    pub(super) fn leaves_tunnel(&self) -> Option<Match> {
        self.tunnel.as_ref().map(|tunnel| Match::EnteredBy(tunnel.device.clone()))
    }

    pub(super) fn enters_tunnel(&self) -> Option<Match> {
        self.tunnel.as_ref().map(|tunnel| Match::LeavesBy(tunnel.device.clone()))
    }

    pub(super) fn has_mark(&self, value: u32) -> Match {
        Match::Mark { value, mask: self.mask.bits() }
    }

    pub(super) fn has_any_mark(&self) -> Match {
        Match::MarkIsNot { value: 0, mask: self.mask.bits() }
    }

    /// Returns the conditions of which a captured packet meets one. Other programs may use the remaining fwmarks.
    pub(super) fn captured_marks(&self) -> impl Iterator<Item = Match> {
        self.service_marks().chain([self.has_mark(self.mask.established())])
    }

    /// Like [`Self::captured_marks`], with the agent's own fwmark. That differs from the established one in a single bit.
    pub(super) fn captured_or_own_marks(&self) -> impl Iterator<Item = Match> {
        let established = self.mask.established();
        self.service_marks().chain([Match::Mark { value: established, mask: established }])
    }

    fn service_marks(&self) -> impl Iterator<Item = Match> {
        let of_services = |(value, mask): (u32, u32)| Match::Mark { value, mask: mask & !self.mask.tunnel_bit() };
        self.mark_blocks().into_iter().map(of_services)
    }

    /// Like [`Self::captured_marks`], for only the fwmarks that lead to the tunnel's device.
    pub(super) fn tunnel_marks(&self) -> impl Iterator<Item = Match> {
        self.mark_blocks().into_iter().map(|(value, mask)| Match::Mark { value: value | self.mask.tunnel_bit(), mask })
    }

    pub(super) fn mark(&self, value: u32) -> Action {
        Action::Mark { value, mask: self.mask.bits() }
    }

    pub(super) fn accept_with_mark(&self, value: u32) -> Action {
        Action::SetMark { value, mask: self.mask.bits() }
    }

    pub(super) fn add_tunnel_bit(&self) -> Action {
        Action::Mark { value: self.mask.tunnel_bit(), mask: self.mask.tunnel_bit() }
    }

    /// No rule of another program can overwrite the mark of a socket.
    pub(super) fn has_own_socket(&self) -> Match {
        Match::SocketMark { value: self.mask.own(), mask: self.mask.bits() }
    }

    pub(super) fn has_connection_mark(&self, value: u32) -> Match {
        Match::ConnectionMark { value, mask: self.mask.bits() }
    }

    pub(super) fn lacks_connection_mark(&self, value: u32) -> Match {
        Match::ConnectionMarkIsNot { value, mask: self.mask.bits() }
    }

    pub(super) fn mark_connection(&self, value: u32) -> Action {
        Action::MarkConnection { value, mask: self.mask.bits() }
    }

    /// Returns the connection marks of carried flows, including those whose service has gone.
    pub(super) fn connection_marks(&self) -> Elements {
        let numbers = (1..=self.highest_mark.max(self.last_mark())).filter(|number| self.owns_mark(*number));
        Elements::Marks(numbers.map(|number| self.mask.service(number)).chain([self.mask.carried()]).collect())
    }

    pub(super) fn is_marked(&self) -> Match {
        Match::Captured { mask: self.mask.bits() }
    }

    pub(super) fn is_unmarked(&self) -> Match {
        Match::NotCaptured { mask: self.mask.bits() }
    }

    /// Returns the conditions for a connection that has its service's mark. Its original direction is surely the client's.
    pub(super) fn has_service_mark(&self) -> [Match; 2] {
        [self.is_marked(), self.lacks_connection_mark(self.mask.carried())]
    }

    pub(super) fn remember(&self) -> Action {
        if self.has_labels { Action::Label(Label::Carried) } else { Action::SetPriority(REMEMBERED_PRIORITY) }
    }

    pub(super) fn is_remembered(&self) -> Match {
        if self.has_labels { Match::Label(Label::Carried) } else { Match::Priority(REMEMBERED_PRIORITY) }
    }

    /// Returns the conditions of which the packet of a carried flow meets at least one.
    pub(super) fn signs_of_carrying(&self) -> [Match; 2] {
        [self.is_remembered(), self.is_marked()]
    }

    /// Returns the actions that make a flow a carried one, whichever of its directions conntrack saw first.
    pub(super) fn carry(&self) -> [Action; 2] {
        [self.mark_connection(self.mask.carried()), self.remember()]
    }

    /// Returns the conditions for a reply that no route applies to. The replies of a carried flow do not count, because they are
    /// the client's packets if conntrack first saw the flow in one of the server's.
    pub(super) fn is_plain_reply(&self) -> [Match; 3] {
        [Match::Reply, self.lacks_connection_mark(self.mask.carried()), self.is_not_remembered()]
    }

    /// Returns the conditions for an ICMP error that must take plain routing, like the flow that it is about.
    pub(super) fn is_plain_error(&self) -> Vec<Match> {
        vec![Match::IcmpError, self.is_unmarked(), self.is_not_remembered()]
    }

    pub(super) fn is_not_remembered(&self) -> Match {
        if self.has_labels { Match::NoLabel(Label::Carried) } else { Match::PriorityIsNot(REMEMBERED_PRIORITY) }
    }

    /// Returns the rule that takes the agent's fwmark from another's packet. A tunnel's outer packet inherits that mark from a
    /// packet of the agent inside it, and a firewall may save it and restore it to all that the tunnel carries later.
    pub(super) fn doubt_own_mark(&self, conditions: &[Match]) -> Option<Rule> {
        let matches = [&[self.has_mark(self.mask.own())], conditions].concat();
        (!self.lacks.contains(&Expression::Socket)).then(|| jump(matches, "own_mark"))
    }

    pub(super) fn write_own_mark(&self, table: &mut Draft) {
        let judging = rules![
            go_back([self.has_own_socket()], "the packet is the agent's"),
            self.all_outer_packets().map(|outer| go_back(outer, "the packet belongs to a line")),
            self.has_trials().then(|| go_back(ON_TRIAL, "the packet is on trial")),
            go_back([Match::Priority(TRACED_PRIORITY)], "the packet is a probe of the agent"),
            rule([], [self.mark(0)], "remove an fwmark that the packet has only inherited"),
        ];
        table.chain("own_mark", judging);
    }

    /// Returns the rules for a packet that another program's `tproxy` rule has taken. Linux would refuse to forward it. The
    /// connection mark keeps the agent from taking its flow for a leak.
    pub(super) fn leave_to_other_proxy(&self, has_arrived: Match) -> Vec<Rule> {
        let is_taken = [has_arrived, Match::HasSocket];
        rules![
            self.guards_of_clients().next().map(|_| jump(is_taken.clone(), "other_proxy")),
            rule(
                is_taken,
                [self.mark_connection(self.mask.tunnel_bit()), self.accept_with_mark(self.mask.established())],
                "deliver the packet to the transparent proxy that has already taken it",
            ),
        ]
    }

    /// Returns the fail-closed routes for certain clients. They would miss the connection that a proxy on this host opens.
    fn guards_of_clients(&self) -> impl Iterator<Item = &Capture> {
        let names_source = |guard: &Capture| guard.source.is_some_and(|source| source.prefix_len() > 0);
        self.guards.iter().filter(move |guard| guard.interface.is_some() || names_source(guard))
    }

    /// Writes the chain that keeps the clients of those routes from such a proxy.
    pub(super) fn write_other_proxy(&self, table: &mut Draft, shape: Shape) {
        let drop_all = |_: &_, _| Some(Take { matches: vec![], action: Action::Drop });
        let rules = rules![table.include(compile("unproxied_", self.guards_of_clients(), &drop_all, shape))];
        table.chain("other_proxy", rules);
    }

    /// Writes the chains that restore an overwritten connection mark, which the agent reads.
    pub(super) fn write_mark_repair(&self, table: &mut Draft) {
        if !self.is_source() {
            return;
        }

        let remembered = goto([self.is_remembered()], "keep_mark");
        let leaving =
            rules![self.dispatch_trials(), remembered.clone(), (!self.has_labels).then(|| self.recognise_by_way())];
        table.base("last_postrouting", ChainKind::Filter, Hook::Postrouting, priority::LAST, leaving);
        table.chain("keep_mark", self.keep_mark());

        if !self.has_labels {
            table.base("last_input", ChainKind::Filter, Hook::Input, priority::LAST, rules![remembered]);
            for hook in [Hook::Prerouting, Hook::Output, Hook::Postrouting] {
                let noting = rules![rule(
                    [self.is_marked(), Match::PriorityIsNot(VOUCHING_PRIORITY)],
                    [self.remember()],
                    "remember that the flow is carried, in case another program overwrites its mark",
                )];
                table.base(&format!("remember_{hook}"), ChainKind::Filter, hook, priority::AFTER_CONNTRACK, noting);
            }
        } else if self.has_rerouting_chain {
            table.base("last_input", ChainKind::Filter, Hook::Input, priority::LAST, rules![self.disarm_saved_mark()]);
        }
    }

    /// Returns the rule for a firewall that saves the fwmark of a segment for the proxy, and restores it to the proxy's own. While a
    /// flush has deleted these rules, that mark would route them back into this host, which would then reset the proxy's socket.
    fn disarm_saved_mark(&self) -> Rule {
        rule(
            [self.is_remembered(), self.has_connection_mark(self.mask.established())],
            [self.mark_connection(self.mask.carried())],
            "give the firewall a mark to restore that no policy rule matches",
        )
    }

    /// Without labels, a shaper may overwrite the priority too. The way of a packet then shows that its flow is carried.
    fn recognise_by_way(&self) -> Vec<Rule> {
        let by_loopback = |other_host| goto([to_loopback(), IS_TCP, other_host], "keep_mark");
        let by_tunnel = |(leaves, enters): (Match, Match)| {
            rules![
                goto([leaves, Match::SourceNotLocal], "keep_mark"),
                self.is_target.then(|| {
                    in_both_families(|family| {
                        accept([Match::Dest(alias_network(family))], "skip a reply to a remote client")
                    })
                }),
                goto([enters], "keep_mark"),
            ]
        };

        rules![
            accept([Match::Related], "skip a packet that does not show the way of its flow"),
            goto([Match::Priority(VOUCHING_PRIORITY)], "keep_mark"),
            [Match::SourceNotLocal, Match::DestForwarded].map(by_loopback),
            self.leaves_tunnel().zip(self.enters_tunnel()).map(by_tunnel),
        ]
    }

    /// Returns the rule that passes a SYN to the agent, because its conntrack entry dates from when the routes were different. The
    /// agent deletes the entry, so the retransmitted SYN gets a clean one, with the NAT of its present way.
    pub(super) fn forget_reopened(conditions: Vec<Match>, comment: &str) -> Rule {
        let matches = [vec![Match::Opening, Match::Confirmed], conditions, vec![Match::Alive]].concat();
        rule(matches, [Action::Report { group: REOPENED_GROUP }, Action::Drop], comment)
    }

    /// Returns the rule for a captured SYN that should have one of the labels by now. An entry has no room for labels if it was
    /// made while no rule used any, as for a SYN that the routing lock held after a flush of the rules.
    pub(super) fn forget_unlabelled(&self, is_captured: Match) -> Option<Rule> {
        let conditions = vec![is_captured, Match::NoLabel(Label::Carried), Match::NoLabel(Label::Packets)];
        (self.has_labels && self.can_log && self.is_source())
            .then(|| Self::forget_reopened(conditions, "let the agent forget an entry that cannot have labels"))
    }

    fn clean_reopened(&self) -> Vec<Rule> {
        let device = self.tunnel.as_ref().map(|tunnel| &tunnel.device);
        let not_of_agent = Match::MarkIsNot { value: self.mask.own(), mask: self.mask.bits() };
        let mut is_plain = vec![Match::NotLeavingBy(LOOPBACK.to_owned()), not_of_agent];
        is_plain.extend(
            device.into_iter().flat_map(|name| [Match::NotLeavingBy, Match::NotEnteredBy].map(|by| by(name.clone()))),
        );
        // With br_netfilter, a fresh SYN is confirmed too once it reaches a second bridge, but it has had no reply yet.
        is_plain.extend((!self.bridged.is_empty()).then_some(Match::Established));

        let is_masqueraded = |enters| {
            let for_proxy = self.has_tcp_packets().then_some(Match::NoLabel(Label::Packets));
            [enters, Match::SourceTranslated].into_iter().chain(for_proxy).collect()
        };

        rules![
            Self::forget_reopened(
                is_plain,
                "let the agent forget a carried connection whose ports now take plain routing"
            ),
            self.enters_tunnel().map(|enters| {
                Self::forget_reopened(
                    is_masqueraded(enters),
                    "let the agent forget a plain connection whose ports are now captured",
                )
            }),
        ]
    }

    fn keep_mark(&self) -> Vec<Rule> {
        rules![
            self.can_log.then(|| self.clean_reopened()),
            rule(
                [self.is_unmarked()],
                [self.mark_connection(self.mask.carried())],
                "restore a connection mark that another program has overwritten",
            ),
            self.enters_tunnel().map(|enters| self.count(Place::IntoTunnel, &[enters])),
            // The outer packet of another tunnel would inherit the priority.
            (!self.has_labels).then(|| rule([self.is_remembered()], [Action::SetPriority(0)], "")),
        ]
    }

    /// Returns the rules of the gauges at `place`, for the packets that meet `conditions`.
    pub(super) fn count(&self, place: Place, conditions: &[Match]) -> Vec<Rule> {
        let protocol_of = |matches: &[Match]| matches.iter().find(|found| matches!(found, Match::Protocol(_))).cloned();
        let mut counting = gauges::rules_at(self, place);
        counting.retain(|rule| protocol_of(conditions).is_none_or(|only| rule.matches.contains(&only)));

        for rule in &mut counting {
            let further =
                Vec::from_iter(conditions.iter().filter(|condition| !rule.matches.contains(condition)).cloned());
            rule.matches.extend(further);
        }
        counting
    }
}
