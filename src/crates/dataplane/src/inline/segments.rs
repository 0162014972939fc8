//! Shows each TCP segment to its connection, and acts on what the connection makes of it.

use super::{
    Running,
    connections::{Followed, Produced, Route, State},
    flows::{Seen, TcpWay},
    packets::Leaving,
};
use crate::output::Output;
use arctic_core::{
    model::{Doubt, Mono, PeerId, lock},
    wire::{
        inline::{Flow, Notice, Pin, Tag},
        ip::{TCP, TcpEnds},
    },
};
use arctic_transport::{
    inline::{
        early_acks::{Connection, Verdict},
        segment::{FIN, RST, Segment},
    },
    iptun::{
        TunnelRefusal,
        offload::Offload,
        packet::{Header, Role},
    },
};
use bytes::Bytes;
use std::{net::SocketAddr, sync::Arc};

/// A segment with this much data may be the start of a burst.
const LARGE_BYTES: usize = 500;

/// A frame that waits for the end of its batch. If its sender turns out to begin a burst, it need not travel twice.
pub(super) struct Deferred {
    followed: Arc<Followed>,
    frame: Vec<u8>,
    leaving: Leaving,
    is_copied: bool,
    bytes: usize,
}

/// Returns the source and the destination of a TCP segment.
fn ends_of(packet: &[u8], header: &Header) -> Option<[SocketAddr; 2]> {
    let Ok(Some(Role::Data { from, to })) = header.role(packet) else { return None };
    Some([SocketAddr::new(header.source, from), SocketAddr::new(header.dest, to)])
}

fn way_of(state: &State, tag: Tag) -> TcpWay {
    if state.has_had_burst { TcpWay::EarlyAcks } else { TcpWay::Packets(tag.doubt().or(state.connection.peer_doubt())) }
}

impl Running {
    /// Handles a frame from the wire, and returns how to send it now, if at all. A burst may keep the `buffer` that contains it.
    pub(super) fn follow_leaving(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        frame: &[u8],
        buffer: Option<&Bytes>,
        deferred: &mut Vec<Deferred>,
    ) -> Option<Leaving> {
        let parsed = Offload::of(frame).and_then(|(offload, packet)| {
            let header = Header::parse(packet).ok()?;
            Some((Segment { buffer, ..Segment::parse(packet, &header, offload)? }, ends_of(packet, &header)?, header))
        });
        let Some((segment, [local, remote], header)) = parsed else { return Some(Leaving::default()) };

        let Some(followed) = self.find_leaving(out.now, TcpEnds { local, remote }, &segment) else {
            let doubt = if segment.head.is_opening() { Doubt::Busy } else { Doubt::Older };
            return Some(Leaving { route: None, tag: Tag::Packets(doubt), way: Some(TcpWay::Packets(Some(doubt))) });
        };
        let (verdict, leaving) = self.with_connection(out, &followed, |connection, now, doubt, produced| {
            let may_hold = !segment.data.is_empty()
                && doubt.is_none()
                && self.connections.takes_bursts(&followed.route, connection);
            connection.handle_leaving(now, &segment, may_hold, produced)
        });

        let is_copied = verdict == Verdict::Copied;
        let follows_deferred = || deferred.iter().any(|earlier| Arc::ptr_eq(&earlier.followed, &followed));
        if verdict == Verdict::Taken {
            if !segment.is_bare_ack() {
                self.count(&followed.route, leaving.way, true, header.len, segment.head.flags);
            }
        } else if (is_copied && segment.data.len() >= LARGE_BYTES) || follows_deferred() {
            deferred.push(Deferred { followed, frame: frame.to_vec(), leaving, is_copied, bytes: header.len });
        } else {
            return Some(leaving);
        }
        None
    }

    fn find_leaving(&self, now: Mono, ends: TcpEnds, segment: &Segment<'_>) -> Option<Arc<Followed>> {
        let known = self.connections.get(ends);
        if !segment.head.is_opening() {
            return known;
        }
        let routed = lock(&self.packets).route_leaving(ends.local.ip(), ends.remote.ip());
        let Some((peer, offered)) = routed else { return known };
        self.open(now, known, Route { peer, ends, offered })
    }

    /// Returns the entry for a connection that begins. A known one stays unless its addresses have changed hands.
    pub(super) fn open(&self, now: Mono, known: Option<Arc<Followed>>, route: Route) -> Option<Arc<Followed>> {
        let can_feed = !self.source.forwarding.borrow().earlier_peers.contains(&route.peer);
        if can_feed && self.connections.doubt().is_none() {
            self.streams.prepare(&self.source, route.peer);
        }

        let stays = |known: &Arc<Followed>| {
            (known.route.peer, known.route.offered) == (route.peer, route.offered) || lock(&known.state).task.is_some()
        };
        known.filter(stays).or_else(|| self.connections.add(now, route, Connection::default()))
    }

    /// Sends the frames of a batch that no burst has taken along.
    pub(super) fn send_deferred(self: &Arc<Self>, out: &mut Output<'_>, deferred: &mut Vec<Deferred>) {
        for Deferred { followed, mut frame, leaving, is_copied, bytes } in deferred.drain(..) {
            if is_copied && lock(&followed.state).connection.burst().is_some() {
                self.count(&followed.route, Some(TcpWay::EarlyAcks), true, bytes, 0);
            } else {
                self.send_frame(out, &mut frame, leaving);
            }
        }
    }

    /// Returns the route of something that a peer has sent for a connection, whose `offered` ends it names.
    pub(super) fn route_arriving(
        &self,
        now: Mono,
        peer: PeerId,
        offered: TcpEnds,
    ) -> Result<(Route, Option<Arc<Followed>>), TunnelRefusal> {
        let packets = lock(&self.packets);
        let local = SocketAddr::new(packets.local_address(offered.local.ip())?, offered.local.port());
        let is_credible = packets.is_credible(peer, offered.remote.ip());
        drop(packets);

        let route = Route { peer, ends: TcpEnds { local, ..offered }, offered: offered.local.ip() };
        let known = self.connections.get(route.ends);
        let is_needed = |known: &Arc<Followed>| known.route.peer == peer && lock(&known.state).needs_packets(now);
        if is_credible || known.as_ref().is_some_and(is_needed) {
            Ok((route, known))
        } else {
            Err(TunnelRefusal::ForbiddenSource)
        }
    }

    /// Handles a peer's packet. Returns this host's address for it and its way, unless its connection has dealt with it.
    pub(super) fn follow_arriving(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        peer: PeerId,
        (packet, header, tag): (&[u8], &Header, Tag),
    ) -> Result<Option<(std::net::IpAddr, Option<TcpWay>)>, TunnelRefusal> {
        let Some((segment, [remote, local])) =
            Segment::parse(packet, header, Offload::default()).zip(ends_of(packet, header))
        else {
            let packets = lock(&self.packets);
            return match packets.is_credible(peer, header.source) {
                true => Ok(Some((packets.local_address(header.dest)?, None))),
                false => Err(TunnelRefusal::ForbiddenSource),
            };
        };

        let (route, known) = self.route_arriving(out.now, peer, TcpEnds { local, remote })?;
        let followed = if segment.head.is_opening() { self.open(out.now, known, route) } else { known };
        let Some(followed) = followed.filter(|followed| followed.route.peer == peer) else {
            return Ok(Some((route.ends.local.ip(), Some(TcpWay::Packets(Some(Doubt::Older))))));
        };
        let (verdict, Leaving { way, .. }) = self.with_connection(out, &followed, |connection, now, _, produced| {
            connection.handle_arriving(now, &segment, tag.doubt(), produced)
        });
        Ok((verdict != Verdict::Taken).then_some((route.ends.local.ip(), way)))
    }

    pub(super) fn handle_notice(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        peer: PeerId,
        notice: Notice,
        offered: TcpEnds,
    ) {
        let Ok((route, known)) = self.route_arriving(out.now, peer, offered) else { return };
        let followed = if notice == Notice::Lost { self.open(out.now, known, route) } else { known };
        if let Some(followed) = followed.filter(|followed| followed.route.peer == peer) {
            self.with_connection(out, &followed, |connection, now, _, produced| {
                connection.handle_notice(now, notice, produced)
            });
        }
    }

    /// Does what is due for the connections once a second.
    pub(super) fn tend_connections(self: &Arc<Self>, now: Mono) {
        for stuck in self.connections.expire(now) {
            self.with_output(|out| {
                self.with_connection(out, &stuck, |connection, _, _, produced| connection.repeat_last_ack(produced));
            });
        }
    }

    /// Runs `work` on a connection, with this agent's doubt about all connections. Then does what that calls for.
    fn with_connection<T>(
        self: &Arc<Self>,
        out: &mut Output<'_>,
        followed: &Arc<Followed>,
        work: impl FnOnce(&mut Connection, Mono, Option<Doubt>, &mut Produced<'_>) -> T,
    ) -> (T, Leaving) {
        let doubt = self.connections.doubt();
        let mut produced = Produced::new(&*self.wire, followed.route.ends);
        let mut state = lock(&followed.state);
        let result = work(&mut state.connection, out.now, doubt, &mut produced);

        state.seen_at = out.now;
        state.charge();
        if (state.task.is_some() || state.connection.pin() != Pin::Free) && !state.can_rest() {
            self.wake(followed, &mut state);
        }
        let leaving = self.leaving_of(followed, &state, doubt);
        drop(state);

        self.dispatch(out, leaving, produced);
        (result, leaving)
    }

    pub(super) fn leaving_of(&self, followed: &Followed, state: &State, doubt: Option<Doubt>) -> Leaving {
        let tag = state.tag(doubt);
        Leaving { route: Some(followed.route), tag, way: Some(way_of(state, tag)) }
    }

    /// Sends and counts what a connection has produced. Its lock must have been released.
    pub(super) fn dispatch(self: &Arc<Self>, out: &mut Output<'_>, leaving: Leaving, produced: Produced<'_>) {
        let Some(route) = leaving.route else { return };
        let ending_flags = produced.delivered_flags & (FIN | RST);
        if produced.delivered_bytes > 0 || ending_flags != 0 {
            self.count(&route, leaving.way, false, produced.delivered_bytes, ending_flags);
        }
        if ending_flags != 0 {
            let TcpEnds { local, remote } = route.ends;
            lock(&self.admission).gate.follow_fed(out.now, Flow { protocol: TCP, local, remote }, ending_flags);
        }

        for mut frame in produced.frames {
            self.send_frame(out, &mut frame, leaving);
        }
        for notice in produced.notices {
            self.send_message(route.peer, &notice.encode(route.offered_ends()));
        }
    }

    fn count(&self, route: &Route, way: Option<TcpWay>, is_leaving: bool, bytes: usize, flags: u8) {
        let TcpEnds { local, remote } = route.offered_ends();
        let seen = Seen { key: Flow { protocol: TCP, local, remote }, peer: route.peer, is_leaving, bytes, flags, way };
        lock(&self.packets).count(&self.source, &seen);
    }
}
