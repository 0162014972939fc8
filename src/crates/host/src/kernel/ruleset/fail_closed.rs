//! The firewall lock of fail-closed routes, which needs no running agent (dataplane.md §7).
//!
//! Each table stops their traffic by itself. `arctic_iptun` judges a packet before routing, so that it cannot be offloaded, and
//! gives an exempt one the fwmark that passes the routing lock. `arctic` drops what is about to leave all the same.

use super::{
    Capture, Ruleset, dispatch,
    draft::{Draft, accept, discard, go_back, goto, in_both_families, jump, rule, rules},
    exclusions::{FIRST_EPHEMERAL_PORT, FIRST_USER_PORT, NOT_TO_NFS, PLAIN_REPLIES, first_seen_from_below},
    marks::{IS_NOT_TCP, from_loopback, to_loopback},
    priority,
    trials::ON_TRIAL,
};
use crate::kernel::{
    Action, ChainKind, DEAD_END, Family, Hook, Match, Rule, Shape, alias_network,
    captures::{Take, compile},
    onward_network,
    own::OwnNetworks,
    routing_lock::{RULE_PORTS, exempt_mark, locked_in_own_networks},
};
use arctic_core::{
    model::{Ports, special_networks},
    wire::ip::{ICMP, ICMP_V6, TCP},
};

impl Ruleset {
    pub(super) fn write_guard(&self, table: &mut Draft, shape: Shape) {
        let own = OwnNetworks { networks: &self.own_networks, last: vec![] };
        let drops =
            own.compile("guard_", &self.guards, &|_, _| Some(Take { matches: vec![], action: Action::Drop }), shape);
        let of_line = self.has_connection_mark(self.mask.tunnel_bit());

        let guard = rules![
            accept([to_loopback()], "fail closed: allow traffic that goes to the proxy"),
            accept(self.is_plain_reply(), PLAIN_REPLIES),
            accept([self.has_connection_mark(self.mask.own())], "fail closed: allow the connections of the agent"),
            self.forwarded_outer_packets(&of_line)
                .map(|outer| accept(outer, "fail closed: allow the outer packets of a line")),
            self.has_trials().then(|| accept(ON_TRIAL, "fail closed: allow a trial, which the other table ends")),
            self.deliveries().map(|delivered| accept(delivered, "fail closed: allow what the IP tunnel delivers")),
            self.exclusions(),
            self.exclude_neighbour_discovery(),
            self.exclude_dhcp_client(),
            table.include(drops),
        ];
        table.chain("fail_closed", guard);

        // The other table does this too. If that were deleted, a local client could get the agent's fwmark from its connection,
        // and later pass the routing lock with it.
        let saved = [self.has_connection_mark(self.mask.own()), to_loopback(), Match::SourceNotLocal];
        let comment = "replace the fwmark of the proxy that another program has saved in the connection";
        let repair = (self.is_source() && !self.guards.is_empty())
            .then(|| rule(saved, [self.mark_connection(self.mask.carried())], comment));
        let repairs = rules![repair, (!self.guards.is_empty()).then(|| self.forget_saved_own_mark())];
        table.base("last_postrouting", ChainKind::Filter, Hook::Postrouting, priority::LAST, repairs);
    }

    /// A tunnel's outer packet inherits the fwmark of an agent's packet inside it. A firewall that saves and restores marks would
    /// give that fwmark to all that the tunnel carries later, which would then pass both locks.
    fn forget_saved_own_mark(&self) -> Rule {
        let own = self.mask.own();
        let is_saved = [self.has_mark(own), Match::ProtocolIsNot(TCP), self.has_connection_mark(own)];
        rule(is_saved, [self.mark_connection(0)], "keep the agent's fwmark from the later packets of a tunnel")
    }

    pub(super) fn write_lock(&self, table: &mut Draft, shape: Shape) {
        if !self.locks_senders() {
            return;
        }

        let holding = self.pass_holds().filter(|_| self.has_idle_holds());
        let holds = self.holds.iter().filter(|_| self.locks_held_senders());
        let reversed =
            Vec::from_iter(self.guards.iter().filter(|guard| guard.interface.is_none()).chain(holds).map(reverse));
        let senders = dispatch::conditions(table, "locked", &reversed);
        let arriving = rules![senders.iter().map(|locked| goto([locked.clone()], "locked_senders"))];
        table.base("lock_senders", ChainKind::Filter, Hook::Prerouting, priority::BEFORE_REVERSE_PATH, arriving);
        let from_locked = self.arriving_from_locked(table, &reversed, shape);
        table.chain("locked_senders", from_locked);
        table.chain("lock_arriving", self.lock_arriving());

        let guarded = dispatch::conditions(table, "guarded", &self.guards);
        let dispatch = |chain| rules![guarded.iter().map(|guarded| goto([guarded.clone()], chain))];
        // An unbound socket is routed before it has a source, so the routing lock stops it even for another source's route.
        let output = rules![
            jump([Match::Unconfirmed, Match::Protocol(TCP), Match::NotOpening], "lock_revived"),
            holding.clone().map(|holding| rules![
                self.doubt_own_mark(&[IS_NOT_TCP]),
                self.doubt_mark_of_local_client(),
                holding
            ]),
            dispatch("lock_own"),
            (!self.guards.is_empty()).then(|| goto([at_dead_end()], "lock_own")),
        ];
        let received = rules![holding, dispatch("locked")];
        table.base("lock_received", ChainKind::Filter, Hook::Prerouting, priority::AFTER_CAPTURE, received);
        table.base("lock_sent", ChainKind::Route, Hook::Output, priority::AFTER_CAPTURE, output);
        let revived = self.lock_revived(table, senders);
        table.chain("lock_revived", revived);
        table.chain("lock_own", self.lock_own());
        let locked = self.locked(table, shape);
        table.chain("locked", locked);
        table.chain("lock_verdict", self.lock_verdict());
    }

    /// Returns whether packets from a locked network get the exempt mark.
    pub(super) fn locks_senders(&self) -> bool {
        !self.guards.is_empty() || self.locks_held_senders()
    }

    fn locks_held_senders(&self) -> bool {
        self.has_idle_holds() || self.has_flowtable && !self.holds.is_empty()
    }

    /// The host's input chains may accept any packet with one of Arctic's fwmarks, so this one must go before they see it.
    pub(super) fn remove_exempt_mark(&self) -> Option<Rule> {
        let comment = "remove the fwmark that has led a packet past the routing lock";
        self.has_lock().then(|| rule([self.has_mark(exempt_mark(self))], [self.mark(0)], comment))
    }

    /// Returns the rules that give the exempt mark to packets from a locked network. Flow offloading looks up the route back to
    /// the sender with the packet's fwmark, and would otherwise find the dead end.
    fn arriving_from_locked(&self, table: &mut Draft, reversed: &[Capture], shape: Shape) -> Vec<Rule> {
        let skip = |condition| accept([condition], "skip a packet whose way back is open");
        let has_open_networks = locked_in_own_networks(self).is_empty();
        let open_networks = self.own_networks.iter().filter(|net| has_open_networks && self.covers(**net));
        let take = |_: &_, _| Some(Take { matches: vec![], action: Action::goto("lock_arriving") });

        rules![
            // With the exempt mark, a reply that has bypassed the tunnel could get its flow offloaded with the plain route.
            self.signs_of_carrying().map(|sign| accept([sign], "skip a carried flow")),
            skip(from_loopback()),
            self.leaves_tunnel().map(skip),
            open_networks.map(|net| skip(Match::Source(*net))),
            in_both_families(|family| skip(Match::Dest(alias_network(family)))),
            table.include(compile("from_locked_", reversed, &take, Shape { list_max_rules: 0, ..shape })),
        ]
    }

    fn lock_arriving(&self) -> Vec<Rule> {
        // Conntrack would take the server for the client, and the real client's segments would then be exempt as replies.
        let from_server = |port| {
            let matches = [first_seen_from_below(port), vec![NOT_TO_NFS]].concat();
            discard(matches, "fail closed: do not let a server revive a connection that bypasses the route")
        };
        rules![[FIRST_USER_PORT, FIRST_EPHEMERAL_PORT].map(from_server), self.exempt([])]
    }

    /// The proxy's sockets can outlast their conntrack entries, as they do at a stop. Conntrack then takes the proxy for the client,
    /// and the real client's segments would be exempt as replies. Another program may have overwritten the proxy's fwmark.
    fn lock_revived(&self, table: &mut Draft, locked_senders: Vec<Match>) -> Vec<Rule> {
        let of_interfaces = Vec::from_iter(self.guards.iter().filter(|guard| guard.interface.is_some()).map(reverse));
        let senders_to_interfaces = dispatch::conditions(table, "revived", &of_interfaces);

        let comment = "fail closed: do not take the client of a forgotten connection for its server";
        let carry = |sign| rule([sign, Match::SourceNotLocal], self.carry(), comment);
        rules![
            [self.has_mark(self.mask.own()), self.has_own_socket()].map(carry),
            go_back([Match::TransparentSocket], "skip a segment of another transparent proxy"),
            // The rules cannot read a socket that its program has closed, so only the addresses are left to go by.
            locked_senders.into_iter().chain(senders_to_interfaces).map(carry),
        ]
    }

    /// A firewall can save the fwmark of the proxy's segment in the connection, and restore it to a local client's next segment.
    /// `last_postrouting` replaces the saved mark only a moment later, and not at all after a stop.
    fn doubt_mark_of_local_client(&self) -> Option<Rule> {
        self.doubt_own_mark(&[self.is_remembered(), Match::SourceLocal])
    }

    fn lock_own(&self) -> Vec<Rule> {
        let own = self.mask.own();
        rules![
            [IS_NOT_TCP, Match::Opening].map(|kind| self.doubt_own_mark(&[kind])),
            self.doubt_mark_of_local_client(),
            accept([self.has_mark(own)], "skip a packet of the agent"),
            // The chain `fail_closed` runs after routing, where the socket cannot be read.
            rule(
                [self.has_connection_mark(0), self.has_own_socket()],
                [self.mark_connection(own)],
                "mark a connection of the agent whose fwmark was overwritten",
            ),
            self.exempt([self.has_own_socket()]),
            self.exclude_dhcp_client(),
            goto([], "locked"),
        ]
    }

    fn locked(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        // A policy rule cannot express every route exactly, so the routing lock also stops some packets that match none.
        let has_ports = self.guards.iter().any(|guard| !guard.ports.is_any());
        let without_port = [Match::DestPortFrom(RULE_PORTS.end() + 1), Match::Protocol(ICMP), Match::Protocol(ICMP_V6)];
        let unmatched = rules![
            (!self.holds.is_empty()).then(|| jump([], "leave_held")),
            self.exempt([at_dead_end()]),
            has_ports.then(|| without_port.map(|condition| self.exempt([condition]))),
        ];
        let in_own = locked_in_own_networks(self).into_iter().map(|net| self.exempt([Match::Dest(net)]));
        let own = OwnNetworks { networks: &self.own_networks, last: rules![unmatched.clone(), in_own] };
        let judge = |_: &_, _| Some(Take { matches: vec![], action: Action::goto("lock_verdict") });

        rules![
            self.captured_marks().map(|captured| accept([captured], "skip a captured packet")),
            accept([from_loopback()], "skip a packet that has a route"),
            // The routing lock honours the agent's fwmark only in the host's own packets.
            self.forwarded_outer_packets(&self.has_mark(self.mask.own())).map(|outer| self.exempt(outer)),
            self.has_trials().then(|| self.exempt(ON_TRIAL)),
            table.include(own.compile("locked_", &self.guards, &judge, shape)),
            unmatched,
        ]
    }

    /// Returns the rules for an uncaptured packet of a fail-closed route. They exempt the same packets as the chain `fail_closed`.
    fn lock_verdict(&self) -> Vec<Rule> {
        // A new fwmark would make the kernel route these packets again, and forget the interface that their sender chose.
        let special = special_networks().filter(|(net, _)| self.covers(*net));
        let unrouted =
            special.map(|(net, _)| accept([Match::Dest(net)], "skip a packet that the routing lock does not stop"));
        let of_agent = self.has_connection_mark(self.mask.own());

        rules![
            unrouted,
            self.exclude_neighbour_discovery(),
            self.exempt([Match::DestNotForwarded]),
            self.guarded_families().map(|family| self.exempt([Match::PeerSocket(family)])),
            // A firewall that saves whole marks gives the agent's mark to the connections of its clients too.
            discard([of_agent], "fail closed: discard a client's packet that only looks like one of the agent",),
            self.exempt(self.is_plain_reply()),
            self.deliveries().map(|delivered| self.exempt(delivered)),
            discard([], "fail closed: discard a packet that was not captured"),
        ]
    }

    /// Returns the conditions for a packet from the tunnel that does not continue through another service.
    fn deliveries(&self) -> impl Iterator<Item = [Match; 2]> {
        self.guarded_families()
            .filter_map(|family| Some([self.leaves_tunnel()?, Match::SourceOutside(onward_network(family))]))
    }

    fn guarded_families(&self) -> impl Iterator<Item = Family> {
        Family::BOTH.into_iter().filter(|family| self.guards.iter().any(|guard| guard.has_family(*family)))
    }

    fn exempt(&self, matches: impl Into<Vec<Match>>) -> Rule {
        rule(
            matches,
            [self.accept_with_mark(exempt_mark(self))],
            "fail closed: lead exempt traffic past the routing lock",
        )
    }
}

/// Returns a route that matches the replies to a guard's packets, on any interface.
fn reverse(guard: &Capture) -> Capture {
    Capture { source: guard.dest, dest: guard.source, ports: Ports::ANY, interface: None, ..guard.clone() }
}

pub(super) fn at_dead_end() -> Match {
    Match::LeavesBy(DEAD_END.to_owned())
}
