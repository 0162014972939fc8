//! The traffic between host 0, the *site*, and each other host, a *hub*. Every byte that arrives is checked. A pair of
//! values has the site's first.

mod datagrams;

pub use datagrams::{DatagramFlow, FlowOutcome};

use crate::{
    Link, Office,
    flows::Program,
    line::{Line, Nat},
    path::{Conditions, Path},
    random::SplitMix,
    world::{Application, End, PORT, TIMER_NS, Timing, World, ns, rng},
};
use arctic_core::model::{Mono, TrafficClass, UplinkRole};
use arctic_transport::{
    multiplexer::{Multiplexer, Progress},
    packet::frame::StreamId,
    session::{Event, Peer},
};
use std::{sync::LazyLock, time::Duration};

pub(crate) const SITE: usize = 0;
pub(crate) const HUB: usize = 1;
/// The share of a full packet that is payload with TCP, which is the best that a rival can do.
pub(crate) const TCP_PAYLOAD: f64 = 1448.0 / 1500.0;
const REQUEST_BYTES: usize = 100;
const ECHO_EVERY_NS: u64 = 100_000_000;

/// The bytes that each stream repeats. The length is prime, so that misplaced data cannot match by alignment.
static CONTENT: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut random = SplitMix(1);
    (0..262_139).map(|_| random.next() as u8).collect()
});

#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum Kind {
    /// Short requests that the other end returns.
    #[default]
    Echo,
    Bulk {
        sender: usize,
        size: usize,
    },
    /// One short exchange, and then one object of a web page.
    Object,
    /// The stream is released at both ends.
    Closed,
}

#[derive(Default)]
pub(crate) struct Stream {
    pub kind: Kind,
    pub opener: usize,
    pub class: TrafficClass,
    pub id: Option<StreamId>,
    written: [usize; 2],
    pub read: [usize; 2],
    /// When the site last read something, and the longest time between two such reads.
    pub read_at: Mono,
    pub pause: Duration,
    /// When each request of an echo was written, and how long the answered ones took.
    requests: Vec<Mono>,
    pub round_trips: Vec<Duration>,
}

impl Stream {
    pub(crate) fn new(opener: usize, kind: Kind) -> Self {
        Self { opener, kind, ..Self::default() }
    }

    pub(crate) fn endless(opener: usize, sender: usize) -> Self {
        Self::new(opener, Kind::Bulk { sender, size: usize::MAX })
    }

    /// Returns how much an end should have written by now.
    fn size(&self, side: usize) -> usize {
        let requests = self.read[side] / REQUEST_BYTES;
        match (self.kind, side == self.opener) {
            (Kind::Echo, true) => REQUEST_BYTES * self.requests.len(),
            (Kind::Echo, false) => self.read[side],
            (Kind::Bulk { sender, size }, _) if sender == side => size,
            (Kind::Bulk { .. }, true) => REQUEST_BYTES,
            (Kind::Object, true) => REQUEST_BYTES * (1 + requests.min(1)),
            (Kind::Object, false) => [0, REQUEST_BYTES, Office::OBJECT_BYTES][requests],
            (Kind::Bulk { .. } | Kind::Closed, _) => 0,
        }
    }

    fn serve(&mut self, now: Mono, side: usize, session: &mut Multiplexer, buffer: &mut Vec<u8>) {
        if self.id.is_none() && side == self.opener {
            self.id = session.open(now);
        }
        let (Some(id), answered) = (self.id, self.read[side] / REQUEST_BYTES) else { return };
        if self.kind == Kind::Closed {
            return session.streams.detach(id);
        }
        loop {
            let expected = &CONTENT[self.read[side] % CONTENT.len()..];
            buffer.clear();
            match session.read(now, id, expected.len(), buffer) {
                Progress::Moved(bytes) => assert!(*buffer == expected[..bytes], "wrong data after {:?}", self.read),
                Progress::Blocked => break,
                // This end has not heard of the stream yet.
                _ if side != self.opener && self.read[side] == 0 => return,
                ended => panic!("a stream has ended: {ended:?}"),
            }
            self.read[side] += buffer.len();
            if side == SITE {
                (self.pause, self.read_at) = (self.pause.max(now - self.read_at), now);
            }
        }
        if self.written[side] == 0 {
            session.streams.set_class(id, self.class);
        }
        while let left @ 1.. = self.size(side).saturating_sub(self.written[side]) {
            let rest = &CONTENT[self.written[side] % CONTENT.len()..];
            let Progress::Moved(bytes) = session.write(id, &rest[..rest.len().min(left)]) else { break };
            self.written[side] += bytes;
        }
        if self.kind == Kind::Echo && side == self.opener {
            self.round_trips
                .extend(self.requests[answered..self.read[side] / REQUEST_BYTES].iter().map(|at| now - *at));
        } else if self.kind == Kind::Object && self.read[SITE] == Office::OBJECT_BYTES {
            self.kind = Kind::Closed;
        }
    }
}

/// The traffic between the site and one hub.
#[derive(Default)]
pub(crate) struct Load {
    pub streams: Vec<Stream>,
    pub flows: Vec<DatagramFlow>,
    /// A flow that takes the place of `flows`.
    pub program: Option<Program>,
    /// When the first stream, which must then be an echo, sends its next request.
    pub next_echo_ns: Option<u64>,
    /// The most bytes that the hub has held for the last stream, and how often it has lowered its path MTU.
    pub buffered_max: usize,
    pub mtu_reductions: u32,
    mtu: u64,
    /// The indexes of the streams that each end has not released, and the number of streams that it knows of.
    open: [(Vec<usize>, usize); 2],
    buffer: Vec<u8>,
}

impl Application for Vec<Load> {
    fn serve(&mut self, now: Mono, End { host, other, .. }: End, peer: &mut Peer) {
        let (load, side) = (&mut self[host + other - 1], host.min(HUB));
        if let Some(program) = &mut load.program {
            peer.take_datagrams(|packet, _| program.on_packet(ns(now), packet));
            program.poll(ns(now), side).iter().for_each(|packet| _ = peer.send_datagram(now, packet, 0, false));
        }
        datagrams::serve(&mut load.flows, now, side, peer);
        if load.next_echo_ns.is_some_and(|at| at <= ns(now)) && load.streams[0].opener == side {
            load.next_echo_ns = Some(ns(now) + ECHO_EVERY_NS);
            load.streams[0].requests.push(now);
        }
        let Some(session) = peer.current().and_then(|handle| peer.multiplexer(handle)) else { return };
        let (open, known) = &mut load.open[side];
        open.extend(std::mem::replace(known, load.streams.len())..load.streams.len());
        open.retain(|index| {
            let was_open = load.streams[*index].kind != Kind::Closed;
            load.streams[*index].serve(now, side, session, &mut load.buffer);
            was_open
        });
        if side == HUB
            && let (Some(id), mtu @ 1..) = (load.streams.last().and_then(|last| last.id), session.datagram_max())
        {
            load.mtu_reductions += u32::from(mtu < std::mem::replace(&mut load.mtu, mtu));
            load.buffered_max = load.buffered_max.max(session.streams.undelivered_bytes(id));
        }
    }

    fn on_event(&mut self, _: Mono, end: End, _: &mut Peer, event: &Event) {
        assert!(!matches!(event, Event::Lost(_)), "{end:?} has lost its session");
    }

    fn due_ns(&self, host: usize, other: usize) -> Option<u64> {
        let (load, side) = (&self[host + other - 1], host.min(HUB));
        let echo = load.next_echo_ns.filter(|_| load.streams[0].opener == side);
        let program = load.program.as_ref().and_then(|program| program.due_ns(side));
        load.flows.iter().filter_map(|flow| flow.due_ns(side)).chain(echo).chain(program).min()
    }
}

/// A site and its hubs.
pub(crate) type Star = World<Vec<Load>>;

impl Star {
    /// Each hub has the links `hub`, or else a perfect one. A site with several uplinks is behind a NAT on each.
    pub(crate) fn star(site: &[(Link, UplinkRole)], hub: &[Link], hubs: usize, seed: u64) -> Star {
        let nat = if site.len() > 1 { Nat::Firewalled } else { Nat::None };
        let own = (seed..).zip(site).map(|(seed, (link, role))| {
            Line::over(nat, *role, [Path::new(link.up, !seed), Path::new(link.down, seed)])
        });
        let far = |n: usize| {
            let (down, up): (Conditions, _) = hub.get(n).map(|link| (link.down, link.up)).unwrap_or_default();
            let seed = seed + 8 + n as u64;
            Line::over(Nat::None, UplinkRole::Primary, [Path::new(down, seed), Path::new(up, !seed)])
        };
        let mut lines = vec![own.collect()];
        lines.resize_with(1 + hubs, || (0..hub.len().max(1)).map(far).collect());
        let (pairs, loads) = ((1..=hubs).map(|hub| [SITE, hub]), (0..hubs).map(|_| Load::default()).collect());
        let (mut star, mut random) = (Star::new(rng(seed), lines, pairs.clone(), loads), SplitMix(seed));
        (0..=hubs).for_each(|host| _ = star.spawn(host, false));
        for (host, other) in pairs.flat_map(|[site, hub]| [(site, hub), (hub, site)]) {
            let uplinks = star.hosts[host].uplinks(true);
            star.peer(host, other).set_uplinks(Mono::default(), &uplinks);
            *star.timing(host, other) = Timing::real(random.below(TIMER_NS), random.next());
        }
        star
    }

    /// Lets the site open its session with a hub, of which it knows the first address.
    pub(crate) fn dial(&mut self, hub: usize) {
        let (now, address) = (self.now, (self.hosts[hub].lines[0].public, PORT).into());
        self.peer(SITE, hub).set_addresses(now, vec![address]);
        self.peer(SITE, hub).set_wanted(now, true);
        self.peer(hub, SITE).set_wanted(now, true);
    }

    /// Tells a hub the site's address, so that a hub behind NAT can open the session.
    pub(crate) fn dial_site(&mut self, hub: usize) {
        let (now, address) = (self.now, (self.hosts[SITE].lines[0].public, PORT).into());
        self.peer(hub, SITE).set_addresses(now, vec![address]);
    }

    /// Dials all hubs, and runs until the sessions are established.
    pub(crate) fn connect(&mut self) {
        (1..self.hosts.len()).for_each(|hub| self.dial(hub));
        while self.hosts.iter_mut().any(|host| host.peers().any(|(_, peer)| peer.current().is_none())) {
            assert!(self.now < Mono::from_ms(60_000), "no session after a minute");
            self.run_for(Duration::from_millis(100));
        }
    }

    pub(crate) fn open(&mut self, hub: usize, stream: Stream) {
        self.wake([SITE, hub][stream.opener], [hub, SITE][stream.opener]);
        self.application[hub - 1].streams.push(stream);
    }

    pub(crate) fn session(&mut self, host: usize, other: usize) -> &mut Multiplexer {
        let peer = self.peer(host, other);
        peer.current().and_then(|handle| peer.multiplexer(handle)).expect("the session is established")
    }

    /// Returns the direction of the site's first link that leads to the site.
    pub(crate) fn down(&mut self) -> &mut Path {
        self.hosts[SITE].lines[0].path(true)
    }
}
