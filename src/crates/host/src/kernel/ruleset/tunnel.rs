//! The chains that route the packets of other protocols into the IP tunnel, and translate those that come out of it.

use super::{
    Capture, LOOPBACK, Ruleset, TcpEntry, dispatch,
    draft::{Draft, accept, discard, goto, in_both_families, jump, rule, rules},
    exclusions::{OWN_PACKETS, PLAIN_REPLIES, unless_alive},
    gauges::Place,
    marks::{IS_NOT_TCP, IS_TCP, to_loopback},
    priority,
};
use crate::kernel::{
    Action, ChainKind, Elements, Family, Hook, Label, Match, Rule, Shape, alias_network,
    captures::{Take, compile},
    onward_network, shared_alias,
};
use arctic_core::{
    model::Ports,
    wire::ip::{TFTP_PORT, UDP},
};

impl Ruleset {
    pub(super) fn write_tunnel(&self, table: &mut Draft, shape: Shape) {
        let is_open = self.tunnel.is_some() && self.entry != TcpEntry::ForwardOnlyTcp;
        let routed = if is_open { dispatch::conditions(table, "routed", &self.captures) } else { vec![] };
        // These chains follow those for TCP, because they have the last say on a target peer's probes and rejections.
        let after_tcp = priority::CAPTURE + 1;

        table.base("ip_prerouting", ChainKind::Filter, Hook::Prerouting, after_tcp, self.tunnel_prerouting(&routed));
        table.chain("from_tunnel", self.leaving_tunnel());
        let capture = self.capture_datagrams(table, shape);
        table.chain("capture", capture);
        let counting = self.count(Place::Captured, &[Match::Protocol(UDP), Match::SourceNotLocal]);
        table.chain("captured", rules![self.leave_to_other_proxy(Match::Forwarded), counting, accept([], "")]);
        let related = self.related_routes(table, shape);
        table.chain("related_routes", related);

        let renewal = rules![self.is_source().then(|| self.renew_liveness(Action::Drop))];
        table.base("first_output", ChainKind::Filter, Hook::Output, priority::EARLIEST + 1, renewal);
        table.base("ip_output", ChainKind::Route, Hook::Output, after_tcp, self.tunnel_output(&routed));
        table.chain(
            "capture_output",
            rules![
                self.doubt_own_mark(&[]),
                self.pass_holds(),
                accept([self.has_own_socket()], OWN_PACKETS),
                self.exclude_dhcp_client(),
                goto([], "capture")
            ],
        );
    }

    pub(super) fn write_nat(&self, table: &mut Draft) {
        let in_input = priority::SRCNAT - priority::UNNAMED_DISTANCE;
        table.base("source", ChainKind::Nat, Hook::Postrouting, priority::SRCNAT - 1, self.keep_sources());
        table.base("postrouting", ChainKind::Nat, Hook::Postrouting, priority::SRCNAT, self.masquerade());
        table.chain("from_alias", self.translate_aliases());
        table.base("nat_input", ChainKind::Nat, Hook::Input, in_input, self.note_local_deliveries());
    }

    fn tunnel_prerouting(&self, routed: &[Match]) -> Vec<Rule> {
        let Some(leaves) = self.leaves_tunnel() else { return vec![] };
        let from_tunnel = jump([leaves], "from_tunnel");

        rules![
            // Only a target peer has rules for the TCP that comes out of the tunnel.
            if self.is_target { [from_tunnel, leave_tcp()] } else { [leave_tcp(), from_tunnel] },
            self.deliver_errors(),
            routed.iter().map(|routed| goto([routed.clone()], "capture")),
        ]
    }

    /// Returns the rules for a packet from the device. Only one that continues through another service returns, to find its route.
    fn leaving_tunnel(&self) -> Vec<Rule> {
        let tftp = [Match::Protocol(UDP), Match::DestPort(TFTP_PORT)];
        let deliver = |family| {
            accept(
                [Match::SourceOutside(onward_network(family))],
                "do not capture packets from the IP tunnel, unless they continue through another service",
            )
        };

        rules![
            self.is_target.then(|| rules![self.count(Place::FromTunnel, &[]), self.route_onward_probes(), leave_tcp()]),
            self.has_tftp_helper.then(|| rule(tftp, [Action::FollowTftp], "let a TFTP server reply from another port")),
            self.receive_from_tunnel(),
            self.routed_families().map(deliver),
        ]
    }

    /// Returns the rules that every protocol needs when it comes out of the tunnel. The routes apply to both directions of a flow
    /// that has its real source, even if it began by plain routing.
    pub(super) fn receive_from_tunnel(&self) -> Vec<Rule> {
        let unmark = |restored| rule([restored], [self.mark(0)], "remove an fwmark that a firewall has restored");
        let carry = |family| {
            rule(
                [Match::SourceOutside(alias_network(family)), Match::NoIcmpError],
                self.carry(),
                "note that the IP tunnel carries this flow",
            )
        };
        let families = Family::BOTH.into_iter().filter(|family| self.is_target || self.covers(family.everything()));
        let unrouted = (!self.unrouted.is_empty()).then(|| jump([Match::Original], "unrouted"));
        rules![self.tunnel_marks().map(unmark), unrouted, families.map(carry), self.pass_holds()]
    }

    /// Writes the chain that keeps private destinations from the provider. It follows destination NAT, which may lead elsewhere.
    pub(super) fn write_unrouted(&self, table: &mut Draft) {
        let of_family = |family: Family| {
            let networks = Vec::from_iter(self.unrouted.iter().copied().filter(|net| Family::of(net.addr()) == family));
            let set = format!("unrouted{}", if family == Family::V4 { 4 } else { 6 });
            (!networks.is_empty()).then(|| {
                table.set(&set, Elements::Networks(family, networks));
                discard(
                    [Match::DestIn(family, set), Match::DestForwarded],
                    "keep a private destination from the provider",
                )
            })
        };
        let dropping = rules![in_both_families(of_family)];
        table.chain("unrouted", dropping);
    }

    /// The proxy's sockets need these errors for path MTU discovery.
    fn deliver_errors(&self) -> Rule {
        rule(
            [Match::Related, Match::TransparentSocket, self.has_own_socket()],
            [self.accept_with_mark(self.mask.established())],
            "deliver an ICMP error to the transparent socket that it is about",
        )
    }

    fn capture_datagrams(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        let routes =
            self.arriving_routes(table, "mark_", &|capture, _| Some(self.take_datagram(capture)), vec![], shape);
        let has_ports = self.captures.iter().any(|capture| !capture.ports.is_any());

        rules![
            self.doubt_own_mark(&[Match::EnteredFromOutside]),
            self.pass_holds(),
            accept(self.is_plain_reply(), PLAIN_REPLIES),
            accept(self.is_plain_error(), "do not capture an ICMP error about a flow that is not carried"),
            self.exclusions(),
            self.exclude_neighbour_discovery(),
            unless_alive(),
            routes,
            has_ports.then(|| self.signs_of_carrying().map(|sign| goto([Match::Related, sign], "related_routes"))),
        ]
    }

    /// Returns the routes with ports, for the ICMP errors about their flows. Such an error matches no port, but quotes the payload
    /// of the packet that caused it.
    fn related_routes(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        let with_ports = self.captures.iter().filter(|capture| !capture.ports.is_any());
        let widened = Vec::from_iter(with_ports.map(|capture| Capture { ports: Ports::ANY, ..capture.clone() }));
        table.include(compile("related_", &widened, &|capture, _| Some(self.take_datagram(capture)), shape))
    }

    fn take_datagram(&self, capture: &Capture) -> Take {
        let action = Action::Sequence(vec![self.mark(self.mask.tunnel(capture.mark)), Action::goto("captured")]);
        Take { matches: vec![], action: capture.unless_blocked(action) }
    }

    fn tunnel_output(&self, routed: &[Match]) -> Vec<Rule> {
        let [is_marked, by_service] = self.has_service_mark();
        let of_source = rules![
            leave_tcp(),
            rule(
                [Match::Related, Match::Reply, is_marked, by_service],
                [self.accept_with_mark(self.mask.own())],
                "route an ICMP error about a captured connection to its client",
            ),
            routed.iter().map(|routed| goto([routed.clone()], "capture_output")),
        ];
        rules![self.dispatch_local_replies(), self.is_source().then_some(of_source)]
    }

    /// Returns the rules that map a captured flow's source to itself. Another program might masquerade it otherwise, and it would
    /// no longer match its route.
    fn keep_sources(&self) -> Vec<Rule> {
        let keep = |matches: &[Match], family| {
            rule(matches, [Action::KeepSource(family)], "keep the client's address, whatever other NAT rules say")
        };
        let into_tunnel =
            |family| Some(keep(&[self.enters_tunnel()?, Match::SourceOutside(onward_network(family))], family));
        let to_proxy = |family| {
            keep(&[Match::Family(family), to_loopback(), IS_TCP, self.is_marked(), Match::DestForwarded], family)
        };

        rules![
            self.count_unjudged_deliveries(),
            self.show_public_sources(),
            self.masquerade_as_tried(),
            self.routed_families().map(into_tunnel),
            self.proxied_families().map(to_proxy)
        ]
    }

    /// A flow to this host keeps its alias. The connection mark tells it from one that has missed its NAT.
    fn note_local_deliveries(&self) -> Vec<Rule> {
        let note = |family| {
            let from_alias =
                [self.leaves_tunnel().filter(|_| self.is_target)?, IS_NOT_TCP, Match::Source(alias_network(family))];
            Some(rule(from_alias, [self.mark_connection(self.mask.tunnel_bit())], "note that the flow keeps its alias"))
        };
        rules![self.count_unjudged_deliveries(), in_both_families(note)]
    }

    /// In the delivery mode `output`, only the NAT chains follow the firewall. They see the first packet of each flow.
    fn count_unjudged_deliveries(&self) -> Option<Vec<Rule>> {
        let leaves = self.leaves_tunnel().filter(|_| self.is_target && self.delivery.is_none())?;
        Some(self.count(Place::Delivered, &[leaves]))
    }

    /// A host that is no target has these rules too, because a new service's first packet may arrive before its rules, and NAT
    /// is decided once for a flow.
    fn masquerade(&self) -> Vec<Rule> {
        let Some((leaves, enters)) = self.leaves_tunnel().zip(self.enters_tunnel()) else { return vec![] };
        // The port is random because the kernel deletes these conntrack entries with the device, while the next peer still sends
        // to their ports. A client could otherwise take over the port of another and receive its datagrams.
        let onward = |family| {
            rule(
                [leaves.clone(), enters.clone(), Match::Source(onward_network(family))],
                [Action::Masquerade],
                "give packets that continue to another peer a source address of this host and a random port",
            )
        };
        let delivered = |family| goto([Match::Source(alias_network(family))], "from_alias");

        rules![self.routed_families().map(onward), self.show_aliases(), in_both_families(delivered)]
    }

    /// Returns the rules for the first packet from an alias. This host sends one itself if the proxy dials, or if `synproxy`
    /// repeats a client's SYN.
    fn translate_aliases(&self) -> Vec<Rule> {
        let masquerade =
            |way| rule([way], [Action::Masquerade], "give packets from the IP tunnel a source address of this host");
        let of_proxy = |family| accept([Match::Source(shared_alias(family).into())], "let the proxy keep its alias");
        let repeated = rules![
            in_both_families(of_proxy),
            rule([IS_TCP], [Action::Label(Label::Packets)], "note that the connection is carried as packets"),
            masquerade(Match::NotLeavingBy(LOOPBACK.to_owned())),
        ];
        rules![self.leaves_tunnel().map(masquerade), (self.is_target && self.has_tcp_packets()).then_some(repeated)]
    }

    /// Returns the rules for the clients of another server, to which the agent gives aliases from the onward half.
    fn show_aliases(&self) -> Vec<Rule> {
        let show = |family| {
            accept([Match::Source(onward_network(family))], "keep the clients of another server from counting as local")
        };
        rules![(!self.server_addresses.is_empty()).then(|| in_both_families(show))]
    }
}

fn leave_tcp() -> Rule {
    accept([IS_TCP], "leave TCP to the rules of the proxy")
}
