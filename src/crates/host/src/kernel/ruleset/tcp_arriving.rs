//! The chains for TCP in the hook prerouting (dataplane.md §7).
//!
//! ```text
//! SYN            client ──forward──> the tunnel's device ──agent──> loopback ──TProxy──> listener
//! later segments client ──input, as an established connection──> socket
//! ```
//!
//! Conntrack records the connection on the SYN's first pass. The second pass is untracked, because after destination NAT
//! conntrack would take it for another connection. A few later segments take the way of the SYN too.

use super::{
    ANSWERS_GROUP, Ruleset,
    draft::{Draft, accept, discard, go_back, goto, jump, rule, rules},
    exclusions::unless_alive,
    gauges::Place,
    marks::{AS_PACKETS, IS_NOT_TCP, IS_TCP, from_loopback},
    priority,
};
use crate::kernel::{Action, ChainKind, Family, Hook, LOOPBACK, Match, Rule, Shape};
use std::{net::SocketAddr, time::Duration};

/// How long a client's segments go straight to the proxy after one of them has passed the forward chains.
pub const JUDGED_FOR: Duration = Duration::from_secs(1);
/// The packet priority of a probe's segment that has no socket, and whose trace has already set its fwmark.
pub const TRACED_PRIORITY: u32 = 0xa7cc_0000;
/// The first request is taken to end within a client's initial window, which has ten segments after the handshake's two.
const FIRST_PACKETS: u64 = 12;
const FIRST_BYTES: u64 = 16 << 10;
/// No segment without data is longer, even with IPv6 and SACK blocks. A shorter one with data ends a write, and has the PSH flag.
const ACK_BYTES_MAX: u32 = 120;

/// A SYN that reuses the ports of an old socket does not count, because it must reach the listener.
const HAS_PROXY_SOCKET: [Match; 2] = [Match::NotOpening, Match::TransparentSocket];

impl Ruleset {
    /// Writes the chains. `routed` has the conditions for the packets that a route might match.
    pub(super) fn write_arriving_tcp(&self, table: &mut Draft, routed: &[Match], shape: Shape) {
        table.base(
            "tcp_prerouting",
            ChainKind::Filter,
            Hook::Prerouting,
            priority::CAPTURE,
            self.tcp_prerouting(routed),
        );
        // The routes come early, because an operator looks for them first.
        let routes = self.routes_for_segments(table, shape);
        table.chain("routes", routes);

        table.chain("first_seen", self.first_seen());
        table.chain("to_this_host", self.refuse_direct_connections());
        table.chain("adopt", self.adopt());

        table.chain("capture", self.capture_tcp());
        table.chain("plain_tcp", rules![self.plain_tcp(), goto([], "exclusions")]);
        table.chain("exclusions", rules![self.exclusions(), unless_alive()]);
        table.chain("routed_tcp", self.captured());
        table.chain("record_service", self.record_service());

        table.chain("carried", self.carried());
        table.chain("to_socket", rules![jump([], "skip_judged"), jump([], "exclusions"), goto([], "routes")]);
        table.chain("skip_judged", self.skip_judged());
        table.chain("to_listener", self.pass_to_listener());
    }

    /// Returns whether no rule may use conntrack, which would turn it on. An inline server needs it only once it has a route too.
    fn avoids_conntrack(&self) -> bool {
        self.is_inline && !self.is_source() && !self.is_target && self.highest_mark == 0
    }

    fn tcp_prerouting(&self, routed: &[Match]) -> Vec<Rule> {
        // Each segment of a neighbour would pay for a socket lookup.
        if self.avoids_conntrack() && !self.may_have_proxied {
            return vec![];
        }

        // A target peer has transparent sockets too, with which it connects from the addresses of clients.
        let carried = match self.is_source() {
            true => rules![self.signs_of_carrying().map(|sign| goto([sign], "carried"))],
            false => rules![goto(HAS_PROXY_SOCKET, "adopt")],
        };

        rules![
            accept([IS_NOT_TCP], "leave packets that are not TCP to the rules of the IP tunnel"),
            carried,
            jump([if self.avoids_conntrack() { Match::Opening } else { Match::NotEstablished }], "first_seen"),
            routed.iter().map(|routed| goto([routed.clone()], "capture")),
        ]
    }

    fn first_seen(&self) -> Vec<Rule> {
        let reinjects = self.is_source() && (self.tcp_device().is_some() || self.has_tcp_packets());
        rules![
            self.dispatch_from_tunnel(),
            reinjects.then(|| goto([Match::Untracked, from_loopback(), Match::DestForwarded], "to_listener")),
            jump([Match::DestNotForwarded], "to_this_host"),
            self.is_source().then(|| jump(HAS_PROXY_SOCKET, "adopt")),
        ]
    }

    /// A direct connection to the listener would be proxied to itself. Captured segments keep their destination, and do not match.
    fn refuse_direct_connections(&self) -> Vec<Rule> {
        let refuse = |to: SocketAddr| {
            let address = (!to.ip().is_unspecified()).then(|| Match::Dest(to.ip().into()));
            let dialled = [Match::Family(Family::of(to.ip()))]
                .into_iter()
                .chain(address)
                .chain([IS_TCP, Match::DestPort(to.port())]);
            discard(Vec::from_iter(dialled), "discard direct connections to the proxy listener")
        };
        rules![self.listeners().map(refuse)]
    }

    /// Returns the rules for a segment that has a transparent socket, although conntrack does not show it as carried.
    fn adopt(&self) -> Vec<Rule> {
        let established = self.mask.established();
        rules![
            (!self.avoids_conntrack()).then(|| rule(
                [self.is_unmarked(), self.has_own_socket()],
                self.carry(),
                "note that the proxy has this connection"
            )),
            self.tcp_device().map(|_| {
                rule(
                    [Match::Unconfirmed, Match::EnteredFromOutside],
                    [self.mark(established), Action::Return],
                    "let the forward chains judge a connection that conntrack has lost",
                )
            }),
            rule([], [self.accept_with_mark(established)], "deliver the segment to its transparent socket"),
        ]
    }

    fn capture_tcp(&self) -> Vec<Rule> {
        rules![
            self.dispatch_packets(),
            self.doubt_own_mark(&[Match::EnteredFromOutside, Match::Opening]),
            self.pass_holds(),
            self.skip_probes(),
            // Only its socket shows a connection that has no label and whose mark was overwritten.
            jump([Match::Established, Match::NotOpening, Match::DestForwarded, Match::TransparentSocket], "adopt"),
            jump([], "plain_tcp"),
            goto([], "routes"),
        ]
    }

    fn routes_for_segments(&self, table: &mut Draft, shape: Shape) -> Vec<Rule> {
        // The listener resets a connection that was carried as packets, once no route takes it.
        let reopened = "let the agent forget a connection that was carried as packets and whose ports no route takes";
        let last = rules![
            (self.has_tcp_packets() && self.can_log).then(|| Self::forget_reopened(vec![AS_PACKETS], reopened)),
            self.has_tcp_packets().then(|| goto([AS_PACKETS], "to_listener")),
        ];
        let take = |capture: &_, family| self.take_tcp(capture, family, "routed_tcp");

        self.arriving_routes(table, "intercept_", &take, last, shape)
    }

    /// Returns the rules for a segment to which a route has just given the fwmark of its service.
    fn captured(&self) -> Vec<Rule> {
        let from_clients = match self.tcp_device() {
            Some(_) => rules![
                self.leave_to_other_proxy(Match::EnteredFromOutside),
                self.count(Place::Captured, &[IS_TCP, Match::EnteredFromOutside]),
                rule(
                    [Match::EnteredFromOutside],
                    [self.add_tunnel_bit(), Action::goto("record_service")],
                    "let the forward chains judge a client first",
                ),
            ],
            None => rules![
                self.bridged_families().map(|family| {
                    rule(
                        [Match::Family(family), Match::EnteredByBridge],
                        [self.accept_with_mark(0)],
                        "do not capture bridged frames, because the proxy cannot receive them",
                    )
                }),
                self.must_forward_tcp().then(|| {
                    discard([Match::EnteredFromOutside], "discard new connections while the tunnel's device is missing")
                }),
                self.can_log.then(|| {
                    Self::forget_reopened(
                        vec![Match::EnteredFromOutside, Match::SourceTranslated],
                        "let the agent forget a plain connection whose ports are now captured",
                    )
                }),
                self.count(Place::Captured, &[IS_TCP, Match::EnteredFromOutside]),
            ],
        };
        let intercept = |to| {
            let actions = [Action::Tproxy(to), self.remember(), Action::goto("record_service")];
            rule([IS_TCP], actions, "pass the segment to the proxy")
        };

        rules![
            // It may be a late retransmission on a plain connection, which the listener would reset.
            discard([Match::Invalid], "discard invalid segments, so that they cause no reset"),
            self.keep_as_packets(),
            self.check_need_for_packets(),
            self.report_syn(),
            from_clients,
            self.proxied_families().filter_map(|family| self.intercept.of(family)).map(intercept),
            // The segment has already been routed to this host, whose IPv6 stack would refuse the connection.
            discard([Match::EnteredBy(LOOPBACK.to_owned())], "let a program on this host wait until the proxy listens"),
            self.tcp_device().is_none().then(|| {
                rule([], [self.accept_with_mark(0)], "use plain routing, because the proxy does not listen")
            }),
        ]
    }

    /// The proxy learns of a connection by its SYN-ACK, which does not show the client's DSCP. If a firewall overwrites the
    /// connection's mark, it does not show the service either, which addresses alone cannot tell once a route names an interface.
    fn report_syn(&self) -> Vec<Rule> {
        let names_interface = self.captures.iter().any(|capture| capture.interface.is_some());
        let report = |family| {
            let mut is_news = vec![Match::Family(family)];
            is_news.extend((!names_interface).then_some(Match::HasDscp(family)));
            is_news.push(Match::Opening);
            rule(is_news, [Action::Report { group: ANSWERS_GROUP }], "tell the proxy the DSCP and the service")
        };
        rules![self.engine_answers.then(|| self.proxied_families().map(report))]
    }

    /// Returns the rules that copy the service's fwmark to the connection. They go bit by bit, because on older kernels a rule
    /// cannot combine some bits of the fwmark with the other bits of the connection mark. A mark that is already right never
    /// changes on the way, because another processor may be reading it to hold back a SYN-ACK.
    fn record_service(&self) -> Vec<Rule> {
        let bits = (0..u32::BITS - self.last_mark().leading_zeros()).map(|n| self.mask.service(1 << n));
        let unused = bits.clone().fold(self.mask.bits(), |unused, bit| unused & !bit);
        let copy = |value, bit| {
            let action = Action::MarkConnection { value, mask: bit | unused };
            rule([Match::Mark { value, mask: bit }], [action], "copy one bit of the fwmark to the connection")
        };
        let copy_and_accept = if self.last_mark() == 1 {
            let actions = [self.mark_connection(self.mask.service(1)), Action::Accept];
            rules![rule([], actions, "give the connection the mark of the only service")]
        } else {
            rules![bits.clone().map(|bit| copy(bit, bit)), bits.map(|bit| copy(0, bit)), accept([], "")]
        };

        rules![
            self.keep_as_packets(),
            accept([Match::Established, Match::NotOpening], "keep the service that the SYN has chosen"),
            self.forget_unlabelled(if self.tcp_device().is_some() { from_loopback() } else { Match::Forwarded }),
            copy_and_accept,
        ]
    }

    /// Returns the rules for a segment of a carried connection. They replace its fwmark, which a firewall that saves and
    /// restores marks may have copied from a segment of the other direction.
    fn carried(&self) -> Vec<Rule> {
        let established = self.mask.established();
        let to_socket = if self.rejudges() { Action::goto("to_socket") } else { Action::Accept };
        let [is_marked, by_service] = self.has_service_mark();
        // While the rules were missing, a segment may have reached the server, whose reset must not reach the client.
        let outside_replies = "discard replies on a captured connection that do not come from the proxy";
        let forward_bridged = |family| {
            rule(
                [Match::Family(family), Match::EnteredByBridge],
                [self.mark(established), Action::goto("routes")],
                "forward any segment from a bridge that needs the listener, because br_netfilter undoes TProxy",
            )
        };

        rules![
            self.dispatch_packets(),
            rule(
                HAS_PROXY_SOCKET,
                [self.remember(), self.mark(established), to_socket],
                "deliver the segment to its transparent socket"
            ),
            self.skip_probes(),
            accept(
                [from_loopback(), Match::DestNotForwarded],
                "deliver a segment of the proxy to a program on this host"
            ),
            // With br_netfilter, it passes prerouting at a further bridge, such as that of a guest's firewall on Proxmox VE.
            (!self.bridged.is_empty()).then(|| accept(
                [self.has_mark(self.mask.own()), Match::Reply],
                "let a reply of the proxy cross a bridge"
            )),
            // The connection keeps its mark, without which a SYN-ACK would not be held back. If no route takes the SYN, the agent
            // deletes the conntrack entry.
            self.engine_answers.then(|| {
                let is_repeated = [Match::Opening, Match::Confirmed, self.is_remembered(), Match::Alive];
                rule(is_repeated, [self.mark(0), Action::goto("capture")], "apply the routes to a repeated SYN")
            }),
            // The mark may be that of an earlier connection with these ports, or of one whose helper has expected this one.
            rule(
                [Match::Opening],
                [self.mark(0), self.mark_connection(0), Action::goto("capture")],
                "apply the routes to a SYN whose connection mark may be outdated",
            ),
            rule([Match::NotAlive], [self.accept_with_mark(0)], "use plain routing while the agent is not running"),
            discard([Match::Reply, is_marked, by_service], outside_replies),
            discard([Match::DestNotForwarded], outside_replies),
            accept([Match::Priority(TRACED_PRIORITY)], "leave the probe of arctic test to its own table"),
            self.tcp_device().map(|_| self.bridged_families().map(forward_bridged)),
            // The listener accepts the ACK of a SYN cookie, and resets any other connection.
            goto([], "to_listener"),
        ]
    }

    /// Returns whether later segments pass the forward chains too. Open connections must outlast the loss of the device. A
    /// flowtable would offload a connection whose segment it saw, and send all the others through the device.
    pub(super) fn rejudges(&self) -> bool {
        self.tcp_device().is_some() && self.lost_device.is_none() && !self.has_flowtable
    }

    /// Returns the rules that accept a segment, or return so that it is forwarded. Content filters need the first request, and
    /// then one segment passes each second. Only that renews the verdict, so a rule that drops one segment gets all later ones.
    fn skip_judged(&self) -> Vec<Rule> {
        let first_request = |has_data| {
            let early =
                [Match::OriginalPackets(1..=FIRST_PACKETS), Match::OriginalBytesTo(FIRST_BYTES), IS_TCP, has_data];
            go_back(early, "forward the first request")
        };

        rules![
            self.proxied_families().map(|family| {
                let later = [IS_TCP, Match::OriginalPackets(FIRST_PACKETS + 1..=u64::MAX), Match::Judged(family)];
                accept(later, "skip a later segment of a connection with a recent verdict")
            }),
            accept([Match::Reply], "skip the segments of a server"),
            accept([from_loopback()], "skip the segments of this host"),
            [Match::Pushed, Match::LongerThan(ACK_BYTES_MAX)].map(first_request),
            // The SYN's verdict is noted only now, so that a flood of SYNs cannot fill the set.
            self.proxied_families().map(|family| {
                let noting = [Action::NoteJudged(family), Action::Accept];
                rule([Match::OriginalPackets(2..=2), IS_TCP], noting, "the forward chains have just accepted the SYN")
            }),
            self.proxied_families()
                .map(|family| accept([IS_TCP, Match::Judged(family)], "skip a connection with a recent verdict")),
        ]
    }

    fn pass_to_listener(&self) -> Vec<Rule> {
        let redirect = |to| {
            let actions = [Action::Tproxy(to), self.accept_with_mark(self.mask.established())];
            rule([IS_TCP], actions, "pass the segment to the proxy")
        };
        rules![
            self.listeners().map(redirect),
            discard([], "keep the segment from plain routing and from local servers")
        ]
    }

    fn listeners(&self) -> impl Iterator<Item = SocketAddr> {
        Family::BOTH.into_iter().filter_map(|family| self.intercept.of(family))
    }
}
