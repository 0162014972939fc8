//! The TCP connections between this host and its inline peers, each with its state machine for early ACKs.

use super::bursts::Incoming;
use arctic_core::{
    model::{Doubt, Mono, PeerId, lock},
    wire::{
        inline::{Notice, Pin, Tag},
        ip::TcpEnds,
    },
};
use arctic_host::inline::{Ending, Wire};
use arctic_transport::{
    budget::{Budget, Share},
    inline::{
        early_acks::{Connection, Outputs},
        segment::Segment,
    },
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    task::Waker,
    time::Duration,
};

/// The most connections that are followed. Further ones travel as packets.
const CONNECTIONS_MAX: usize = 1 << 17;
/// How long an idle connection is remembered. The shorter time applies once the table is three quarters full.
const IDLE_MAX: Duration = Duration::from_secs(5 * 24 * 3600);
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(600);
/// How long a connection is remembered that has closed, or has never opened.
const CLOSED_MAX: Duration = Duration::from_secs(5);
/// A burst may take more memory only while less than this part of the budget is used, in quarters.
const USED_QUARTERS_MAX: usize = 3;

/// Where a connection leads. It outlasts the offers and the proofs from which it was derived.
#[derive(Debug, Clone, Copy)]
pub(super) struct Route {
    pub peer: PeerId,
    /// The ends as they are on this host's interface.
    pub ends: TcpEnds,
    /// The address by which the peer knows the local end.
    pub offered: IpAddr,
}

impl Route {
    pub(super) fn offered_ends(&self) -> TcpEnds {
        TcpEnds { local: SocketAddr::new(self.offered, self.ends.local.port()), ..self.ends }
    }
}

pub(super) struct Followed {
    pub route: Route,
    pub state: Mutex<State>,
}

pub(super) struct State {
    pub connection: Connection,
    pub memory: Share,
    pub seen_at: Mono,
    /// Until when the peer may send the connection's packets without a proof of its address, because a burst needs them.
    pub trusted_until: Mono,
    pub has_had_burst: bool,
    /// The pin that the kernel may have, which lags behind that of the connection when a burst ends.
    pub pin: Pin,
    /// The task that drives the connection, while it has a pin.
    pub task: Option<Waker>,
    /// The timeout for which that task has set its timer, if it otherwise waits only for the peer's stream.
    pub rests_until: Option<Mono>,
    /// A stream that the peer has opened, until the task takes it.
    pub incoming: Option<Box<Incoming>>,
}

/// What decides whether bursts may begin and go on.
#[derive(Default)]
pub(super) struct Policy {
    pub is_on: bool,
    /// The local and the remote addresses between which traffic is carried.
    pub carried: BTreeSet<(IpAddr, IpAddr)>,
    /// The remote addresses whose path has passed a large challenge since it was last idle.
    pub known_mtu: BTreeSet<IpAddr>,
    pub ending: Option<Ending>,
}

pub(super) struct Connections {
    pub budget: Arc<Budget>,
    pub policy: Mutex<Policy>,
    all: Mutex<BTreeMap<TcpEnds, Arc<Followed>>>,
    /// The connections that have a task.
    pub busy: Mutex<BTreeMap<TcpEnds, Arc<Followed>>>,
}

impl Connections {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self { budget, policy: Mutex::default(), all: Mutex::default(), busy: Mutex::default() }
    }

    pub(super) fn get(&self, ends: TcpEnds) -> Option<Arc<Followed>> {
        lock(&self.all).get(&ends).cloned()
    }

    /// Begins to follow a connection, in place of any other with its ends. Returns `None` if there are too many.
    pub(super) fn add(&self, now: Mono, route: Route, connection: Connection) -> Option<Arc<Followed>> {
        let state = State {
            connection,
            memory: self.budget.charge(0),
            seen_at: now,
            trusted_until: now,
            has_had_burst: false,
            pin: Pin::Free,
            task: None,
            rests_until: None,
            incoming: None,
        };
        let followed = Arc::new(Followed { route, state: Mutex::new(state) });

        let mut all = lock(&self.all);
        (all.len() < CONNECTIONS_MAX).then(|| all.entry(route.ends).insert_entry(followed).get().clone())
    }

    /// Returns why this agent wants no burst of any connection.
    pub(super) fn doubt(&self) -> Option<Doubt> {
        let policy = lock(&self.policy);
        if !policy.is_on {
            return Some(Doubt::TurnedOff);
        }
        let has_room = self.budget.taken_bytes() < self.budget.total_bytes() / 4 * USED_QUARTERS_MAX;
        (policy.ending.is_some() || !has_room).then_some(Doubt::Busy)
    }

    /// Returns how the agent was ending before.
    pub(super) fn begin_ending(&self, ending: Ending) -> Option<Ending> {
        let policy = &mut *lock(&self.policy);
        let latest = policy.ending.max(Some(ending));
        std::mem::replace(&mut policy.ending, latest)
    }

    /// Returns whether a connection's path may take a burst. One that has shrunk while it was idle would strand the held bytes.
    pub(super) fn takes_bursts(&self, route: &Route, connection: &Connection) -> bool {
        let (policy, remote) = (lock(&self.policy), route.ends.remote.ip());
        policy.carried.contains(&(route.ends.local.ip(), remote))
            && (!connection.has_small_mss() || policy.known_mtu.contains(&remote))
    }

    pub(super) fn busy(&self) -> Vec<Arc<Followed>> {
        lock(&self.busy).values().cloned().collect()
    }

    /// Forgets the connections that have ended, or have been idle for too long. Returns those whose handshake may be stuck.
    pub(super) fn expire(&self, now: Mono) -> Vec<Arc<Followed>> {
        let mut stuck = vec![];
        let mut all = lock(&self.all);
        let idle_max = if all.len() > CONNECTIONS_MAX / 4 * 3 { CROWDED_IDLE_MAX } else { IDLE_MAX };
        all.retain(|_, followed| {
            let state = &mut *lock(&followed.state);
            state.connection.drop_stale_copies(now);
            state.charge();
            if state.connection.may_lack_last_ack() {
                stuck.push(followed.clone());
            }

            let limit = if state.connection.is_established() { idle_max } else { CLOSED_MAX };
            state.task.is_some() || now.saturating_since(state.seen_at) < limit
        });
        stuck
    }
}

impl State {
    /// Returns whether a burst needs the peer's packets, even without a proof of their address.
    pub(super) fn needs_packets(&self, now: Mono) -> bool {
        self.task.is_some() || now < self.trusted_until
    }

    /// Returns whether the task has no reason to run, as after most of a receiver's ACKs.
    pub(super) fn can_rest(&self) -> bool {
        let is_timer_right = |until: Mono| self.connection.poll_timeout().is_some_and(|due| due >= until);
        self.connection.awaits_stream() && self.rests_until.is_some_and(is_timer_right)
    }

    /// Charges the held segments to the budget. The stream has a second copy of the small ones, and a large one may not fill its buffer.
    pub(super) fn charge(&mut self) {
        self.memory.set_backlog(2 * self.connection.held_bytes());
    }

    /// Returns the tag of the connection's leaving packets. `doubt` is that of [`Connections::doubt`].
    pub(super) fn tag(&self, doubt: Option<Doubt>) -> Tag {
        doubt.or(self.connection.own_doubt()).map_or(Tag::EarlyAcks, Tag::Packets)
    }
}

/// What a connection has produced while it was locked.
///
/// Its segments for the local end are written at once, which keeps them in order. The rest waits until the lock is released,
/// because sending may lead back to the connection.
pub(super) struct Produced<'a> {
    wire: &'a dyn Wire,
    ends: TcpEnds,
    /// The bytes of the delivered frames that had data, and the flags of all.
    pub delivered_bytes: usize,
    pub delivered_flags: u8,
    pub frames: Vec<Vec<u8>>,
    pub notices: Vec<Notice>,
}

impl<'a> Produced<'a> {
    pub(super) fn new(wire: &'a dyn Wire, ends: TcpEnds) -> Self {
        Self { wire, ends, delivered_bytes: 0, delivered_flags: 0, frames: vec![], notices: vec![] }
    }
}

impl Outputs for Produced<'_> {
    fn deliver(&mut self, Segment { head, data, .. }: &Segment<'_>) {
        let frame = head.write(self.ends.remote, self.ends.local, data.len());
        if let Err(e) = self.wire.write(&frame, data) {
            tracing::debug!("cannot make a segment arrive for {}: {e}", self.ends.local);
        }
        self.delivered_bytes += data.len();
        self.delivered_flags |= head.flags;
    }

    fn send(&mut self, Segment { head, data, .. }: &Segment<'_>) {
        let mut frame = head.write(self.ends.local, self.ends.remote, data.len());
        frame.extend(*data);
        self.frames.push(frame);
    }

    fn tell(&mut self, notice: Notice) {
        self.notices.push(notice);
    }
}
