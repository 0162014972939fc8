//! Keeps traffic flowing beside a firewall that saves the whole fwmark in the connection and restores it, as `CONNMARK`
//! does without a mask. Most of Arctic's marks choose a route, so they are wrong for the other direction of a connection.

use super::{
    LOOPBACK, PRIORITY_SRCNAT, Ruleset, Tunnel, VOUCHING_PRIORITY,
    forward::REINJECTED,
    leaks::{PRIORITY_LAST, WAS_MARKED},
};
use crate::kernel::{Action, Chain, ChainKind, Family, Hook, Match, Rule, Table, alias_network, midstream};
use arctic_core::wire::ip::TCP;

/// The packet priority of an arriving segment whose connection was marked as captured before the firewall saw it.
pub(super) const WAS_CAPTURED: u32 = 0xa7c9_0000;
/// The packet priority of a segment that TProxy has given to the listener, after which the kernel refuses to forward it.
pub(super) const HAS_LISTENER: u32 = 0xa7cb_0000;
/// The conntrack label of a client on this host that is connected to the proxy, as a bitmap of all labels. nft shows it as 98.
pub const LOCAL_CLIENT_LABEL: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0];
pub(super) const SAVED_MARKS: &str = "saved_marks";
pub(super) const PRIORITY_AFTER_CONNTRACK: i32 = -199;

impl Ruleset {
    /// Adds the rules that restore the mark of a captured connection after another program has erased it in `input`, `output` or
    /// `postrouting`, for example a traffic shaper that saves its own fwmark there. Without that mark, the segments of a client
    /// on this host would take plain routing.
    pub(super) fn keep_connection_marks(&self, table: &mut Table) {
        if self.captures.is_empty() || self.tcp_lacks().is_some() {
            return;
        }
        let mask = self.mask.bits();
        let skip = |is| Rule::new([is], Action::Accept, "skip a packet whose connection needs no repair");
        let note = |marked| {
            let comment = "remember that the connection is captured, in case another program erases its mark";
            Rule::new([marked, Match::NotOpening], Action::SetPriority(WAS_CAPTURED), comment)
        };
        let noting = vec![
            skip(Match::ConnectionMark { value: 0, mask }),
            skip(Match::ProtocolIsNot(TCP)),
            skip(Match::Priority(VOUCHING_PRIORITY)),
            note(Match::Captured { mask }),
            note(Match::ConnectionMark { value: self.mask.carried(), mask }),
        ];
        // This rule covers only the original direction, and replies are repaired in postrouting. If a reply had its connection
        // mark back here but had also lost its fwmark, the output chain would deliver it to this host.
        let mut request = self.restore_erased_mark();
        request.matches.push(Match::Original);
        if let Some(output) = table.chains.iter_mut().find(|chain| chain.name == "output") {
            output.rules.insert(1, request);
            // The rules cannot read the mark of a socket that the proxy has not accepted yet, so they would deliver its segments
            // to this host. This rule recognises them as replies instead, and gives them the agent's mark. It matches only
            // replies, because a reset that the kernel sends from the client's address must not get that mark.
            let to_client = Rule::new(
                [Match::ConnectionMark { value: self.mask.carried(), mask }, Match::Reply, Match::SourceNotLocal],
                Action::SetMark { value: self.mask.own(), mask },
                "route a segment of the proxy to its client, even if its fwmark was overwritten",
            );
            let delivering = output.rules.iter().position(|rule| *rule == midstream::deliver_adopted(self.mask));
            output.rules.insert(delivering.unwrap_or(output.rules.len()), to_client);
        }
        // A traffic shaper may also overwrite the packet priority in which the mark was noted. These rules therefore also take a
        // connection for captured if it crosses loopback with another host's address.
        let restoring = |by_loopback: Match| {
            let is_leaving = matches!(by_loopback, Match::LeavesBy(_));
            let restore = |matches: &[Match]| Rule { matches: matches.to_vec(), ..self.restore_erased_mark() };
            let tunnelled = self.tunnel.iter().flat_map(|tunnel| {
                let into_tunnel = || Match::LeavesBy(tunnel.device.clone());
                // On a target peer, a flow to an alias has no mark and is skipped. Any other packet that enters the tunnel gets
                // the mark back, even if it counts as a reply because conntrack first saw its flow in a server's packet.
                let to_alias = Family::BOTH.map(|family| Rule {
                    matches: vec![into_tunnel(), Match::Dest(alias_network(family))],
                    ..skip(into_tunnel())
                });
                let entering = to_alias.into_iter().chain([restore(&[into_tunnel()])]).filter(|_| is_leaving);
                // These chains run after source NAT, when a packet from an alias has an address of this host. `SourceNotLocal`
                // leaves such packets out.
                let with_real_source = self.carry_from(tunnel).map(|mut rule| {
                    rule.matches.push(Match::SourceNotLocal);
                    rule
                });
                entering.chain(with_real_source)
            });
            let of_tcp = [
                skip(Match::ProtocolIsNot(TCP)),
                restore(&[by_loopback.clone(), Match::SourceNotLocal]),
                restore(&[by_loopback, Match::DestForwarded]),
                skip(Match::Priority(0)),
                restore(&[Match::Priority(WAS_CAPTURED)]),
                restore(&[Match::Priority(VOUCHING_PRIORITY)]),
                restore(&[Match::Priority(WAS_MARKED), Match::NotOpening]),
            ];
            [skip(Match::ConnectionMarkIsNot { value: 0, mask })].into_iter().chain(tunnelled).chain(of_tcp).collect()
        };
        let [arriving, leaving]: [Vec<Rule>; 2] =
            [Match::EnteredBy, Match::LeavesBy].map(|by| restoring(by(LOOPBACK.to_owned())));
        // This rule repeats a rule of the chain `saved_marks`, which is in the other table. If only that table were deleted, a
        // local client would get the agent's mark from its connection, and bypass both the fail-closed rules and the routing
        // lock.
        let of_proxy = Rule::new(
            [
                Match::ConnectionMark { value: self.mask.own(), mask },
                Match::LeavesBy(LOOPBACK.to_owned()),
                Match::SourceNotLocal,
            ],
            Action::MarkConnection { value: self.mask.carried(), mask },
            "replace the fwmark of the proxy that another program has saved in the connection",
        );
        let leaving = [vec![of_proxy], leaving].concat();
        table.chains.extend([
            Chain::base("captured_output", ChainKind::Filter, Hook::Output, PRIORITY_AFTER_CONNTRACK, noting),
            Chain::base("erased_input", ChainKind::Filter, Hook::Input, PRIORITY_LAST, arriving),
            Chain::base("erased_postrouting", ChainKind::Filter, Hook::Postrouting, PRIORITY_LAST, leaving),
        ]);
    }

    /// Adds the rules that lead a local client's segments to the proxy by a conntrack label. A restored mark is not enough, because
    /// another processor may send a segment between the rule that erases the mark and the one that restores it.
    pub(super) fn label_local_clients(&self, [tcp, tunnel]: [&mut Table; 2]) {
        if self.captures.is_empty() {
            return;
        }
        // A NAT chain sees only the first packet of a connection.
        let opening =
            [Match::LeavesBy(LOOPBACK.to_owned()), Match::Protocol(TCP), Match::Captured { mask: self.mask.bits() }];
        tcp.prepend("source", [Rule::new(opening, Action::LabelLocalClient, "note that the client is on this host")]);
        let deliver = Rule::new(
            [Match::OfLocalClient, Match::Original, Match::Protocol(TCP), Match::NotOpening, Match::Alive],
            Action::SetMark { value: self.mask.established(), mask: self.mask.bits() },
            "deliver the segment of a local client to the proxy, even while its connection mark is erased",
        );
        tunnel.prepend("output", [deliver]);
    }

    /// Adds the rule of [`Self::undo_restored_mark`] for a SYN-ACK that enables the fast path. The rule that handles such a
    /// SYN-ACK ends its chain, so this one is in the table `arctic_iptun`.
    pub(super) fn route_vouching_answers(&self, table: &mut Table) {
        let output = table.chains.iter_mut().find(|chain| chain.name == "output");
        if let Some(output) = output.filter(|_| self.engine_answers) {
            let matches = vec![Match::Priority(VOUCHING_PRIORITY), Match::Protocol(TCP), Match::Answering];
            output.rules.insert(0, Rule { matches, ..self.undo_restored_mark() });
        }
    }

    /// Returns the chain that sets the priority `WAS_CAPTURED` on the packets of captured connections, so that
    /// [`Self::restore_erased_mark`] can recognise them after another program has erased the connection mark.
    pub(super) fn note_captured(&self) -> Chain {
        let mask = self.mask.bits();
        let carried = Match::ConnectionMark { value: self.mask.carried(), mask };
        let rules = [
            [Match::Captured { mask }, Match::Protocol(TCP), Match::NotOpening],
            [carried.clone(), Match::Protocol(TCP), Match::NotOpening],
            [carried, Match::ProtocolIsNot(TCP), Match::Reply],
        ]
        .map(|[marked, protocol, state]| {
            Rule::new(
                [marked, protocol, state, Match::EnteredFromOutside],
                Action::SetPriority(WAS_CAPTURED),
                "remember that the connection is captured, in case another program erases its mark",
            )
        });
        let skip = Rule::new(
            [Match::ConnectionMark { value: 0, mask }],
            Action::Accept,
            "skip a connection that is not captured",
        );
        let rules = [skip].into_iter().chain(rules).collect();
        Chain::base("captured", ChainKind::Filter, Hook::Prerouting, PRIORITY_AFTER_CONNTRACK, rules)
    }

    /// Returns the rule that restores an erased connection mark. Without it, a segment that matches no socket would take plain
    /// routing: the ACK of a SYN cookie, or one that arrives while the kernel completes the handshake or after the connection has
    /// closed. So would the replies of a flow that began in the IP tunnel.
    pub(super) fn restore_erased_mark(&self) -> Rule {
        let mask = self.mask.bits();
        Rule::new(
            [Match::Priority(WAS_CAPTURED), Match::ConnectionMark { value: 0, mask }],
            Action::MarkConnection { value: self.mask.carried(), mask },
            "mark a connection as captured again after another program has erased its mark",
        )
    }

    /// Returns the rule for a reply onto which the firewall has copied its connection's mark. That fwmark would route the reply
    /// to the proxy instead of the client, so the rule replaces it with the agent's own.
    pub(super) fn undo_restored_mark(&self) -> Rule {
        let mask = self.mask.bits();
        Rule::new(
            [Match::MarkOfService { mask }, Match::Reply, Match::Captured { mask }],
            Action::SetMark { value: self.mask.own(), mask },
            "route a reply to its client, even if it was given the mark of its connection",
        )
    }

    /// Returns the rules that clear a service's fwmark for the tunnel from a packet that has come out of the tunnel and meets
    /// `condition`. The firewall copies that mark from the connection while a packet of the other direction has saved it there,
    /// and has not reached [`Self::repair_saved_marks`] yet. The packet would return to the device, and the proxy's listener
    /// would answer a segment with a reset in the client's name, by plain routing.
    pub(super) fn undo_restored_tunnel_mark(&self, tunnel: &Tunnel, condition: &Match) -> Vec<Rule> {
        let rule = |(value, mask)| {
            let restored = Match::Mark { value: value | self.mask.tunnel_bit(), mask };
            Rule::new(
                [Match::EnteredBy(tunnel.device.clone()), restored, condition.clone()],
                self.clear_mark(),
                "keep a packet from returning into the IP tunnel, even if it was given the mark of its connection",
            )
        };
        self.mark_blocks().into_iter().map(rule).collect()
    }

    /// Returns the rule that diverts a client's segment to its socket although it has the agent's fwmark. The firewall copies
    /// that mark from the connection until [`Self::repair_saved_marks`] has replaced it there.
    pub(super) fn divert_restored(&self) -> Rule {
        let mut rule = self.divert();
        let own = Match::Mark { value: self.mask.own(), mask: self.mask.bits() };
        rule.matches.splice(..0, [own, Match::EnteredFromOutside]);
        rule
    }

    /// Returns the rule that takes the agent's fwmark from a client's segment that [`Self::divert_restored`] has not diverted,
    /// which would otherwise leave by plain routing. That is mostly a SYN, because a client repeats it at the very time when the
    /// proxy repeats its SYN-ACK. The outer packets of a line keep the mark.
    pub(super) fn undo_restored_own_mark(&self) -> Rule {
        let mask = self.mask.bits();
        let matches = [
            Match::Mark { value: self.mask.own(), mask },
            Match::EnteredFromOutside,
            Match::Original,
            Match::Established,
            Match::ConnectionMarkIsNot { value: self.mask.tunnel_bit(), mask },
            Match::DestForwarded,
        ];
        Rule::new(matches, self.clear_mark(), "capture a client's segment, even if it was given the mark of the proxy")
    }

    /// Returns the rules that pass the ACK of a SYN cookie to the proxy's listener if its connection mark had to be restored.
    /// Such a connection has no socket yet, so the rules that look for one miss it.
    pub(super) fn accept_repaired_cookie(&self) -> [Rule; 2] {
        let carried = Match::ConnectionMark { value: self.mask.carried(), mask: self.mask.bits() };
        let matches = [carried, Match::Established, Match::NotOpening, Match::Alive];
        [Action::SetPriority(HAS_LISTENER), Action::Jump(REINJECTED.into())]
            .map(|action| Rule::new(matches.clone(), action, "pass a segment without a socket to the listener"))
    }

    /// Returns the chain that replaces an fwmark that a firewall has saved in the connection with the mark `carried`, which no
    /// policy rule matches. It must run before source NAT, which makes the replies of a port forward look like this host's own.
    pub(super) fn repair_saved_marks(&self, tunnel: &Tunnel) -> Chain {
        let (mask, top) = (self.mask.bits(), self.mask.tunnel_bit());
        let carried = Action::MarkConnection { value: self.mask.carried(), mask };
        let saved = |value| Match::ConnectionMark { value, mask };
        let comment = "replace an fwmark that another program has saved in the connection";
        // A packet from the tunnel has no fwmark, so saving it erases the mark that takes the replies back there.
        let mut rules = Vec::from(self.carry_from(tunnel).map(|mut rule| {
            rule.matches.push(saved(0));
            rule
        }));
        rules.extend([
            Rule::new(
                [Match::ConnectionMark { value: 0, mask: top }],
                Action::Accept,
                "skip an intact connection mark",
            ),
            Rule::new([Match::LeavesBy(tunnel.device.clone())], carried.clone(), comment),
            Rule::new([saved(self.mask.established())], carried.clone(), comment),
            Rule::new([saved(self.mask.own()), Match::SourceNotLocal], carried, comment),
        ]);
        Chain::base(SAVED_MARKS, ChainKind::Filter, Hook::Postrouting, PRIORITY_SRCNAT - 2, rules)
    }
}
