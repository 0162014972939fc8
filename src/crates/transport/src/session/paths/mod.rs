//! The state machine that owns the paths of a session.
//!
//! | Module | Job |
//! |---|---|
//! | `search`, `traversal` | Decide which candidates are challenged, and when. |
//! | `validation` | Sends and answers challenges. Only a response opens or moves a path. |
//! | `health` | Notices overdue acknowledgements, and sends keepalives. |
//! | `quality` | Finds out whether a path flaps, loses packets or is throttled. |
//! | `choice` | Decides which paths carry streams and datagrams. |
//! | `nearest_relay` | Moves a busy relayed path to a relay with a shorter round trip. |
//! | `ports` | Moves a busy direct path to a port whose flow is faster or shorter. |
//! | `report` | Tells the rest of the agent. |
//!
//! A session has at most one path for each pair of uplinks, one through a relay, and one inside TCP.

mod choice;
mod health;
mod nearest_relay;
mod ports;
mod quality;
mod report;
mod search;
mod traversal;
mod validation;

use super::{
    Transmit,
    facts::Facts,
    message::{Announcement, Message, RELAYS_MAX, UNNAMED},
};
use crate::multiplexer::{Multiplexer, PathId};
use arctic_core::model::{LossTotals, Mono, Path, Uplink};
use health::Validated;
use search::Search;
use std::{collections::VecDeque, time::Duration};
use traversal::Traversal;
use validation::{Challenge, Purpose};

const SLOTS: u8 = UNNAMED + 1;
const RELAYED: PathId = PathId(SLOTS * SLOTS);
pub(super) const TCP: PathId = PathId(RELAYED.0 + 1);
/// How long a session that no service needs stays open after its last use.
pub(super) const KEPT_FOR: Duration = Duration::from_secs(60);
/// The longest pause on an idle path. Many NATs forget a UDP flow after 30 s.
const KEEPALIVE: Duration = Duration::from_secs(25);
/// How long after its last traffic a session counts as busy.
const BUSY_FOR: Duration = Duration::from_secs(2);
const BRIEF: Duration = Duration::from_millis(900);
/// The shortest pause before a challenge is repeated.
const RETRY: Duration = Duration::from_millis(250);

/// What the path machine reads and acts on.
pub(super) struct Context<'a> {
    pub now: Mono,
    pub facts: &'a mut Facts,
    pub multiplexer: &'a mut Multiplexer,
}

impl Context<'_> {
    /// Returns whether this end needs the session. A process that drains after a reload needs it only while it has streams.
    fn needs_session(&self) -> bool {
        let is_used = || self.multiplexer.last_data().is_some_and(|at| self.now - at < KEPT_FOR);
        self.multiplexer.streams.count() > 0
            || (!self.facts.is_leaving && (self.facts.is_needed(self.now) || is_used()))
    }
}

/// Checks deadlines against `now`, and remembers the earliest one that is still in the future as the next wakeup.
struct Alarm {
    now: Mono,
    next: Mono,
}

impl Alarm {
    fn new(now: Mono) -> Self {
        Self { now, next: now + KEEPALIVE }
    }

    fn is_due(&mut self, at: Mono) -> bool {
        if at > self.now {
            self.next = self.next.min(at);
        }
        at <= self.now
    }

    fn ring_in(&mut self, time: Duration) {
        self.is_due(self.now + time);
    }
}

#[derive(Default)]
pub(super) struct Paths {
    all: Vec<Validated>,
    preferred: Option<PathId>,
    search: Search,
    traversal: Traversal,
    comparison: nearest_relay::Comparison,
    challenges: VecDeque<Challenge>,

    own: Announcement,
    peer: Announcement,
    /// The version of this end's announcement that the peer has, and when to send it next.
    delivered_version: u32,
    announce_at: Mono,
    /// How often this end has moved a path to a better address or port, and when the peer last did.
    moves: u8,
    peer_moved_at: Option<Mono>,

    /// When the peer was first needed, and when the handshake succeeded.
    began: Option<Mono>,
    established: Option<Mono>,
    /// Whether traffic depends on the paths now.
    is_busy: bool,
    /// The first and the last time of the latest run of traffic.
    traffic: Option<(Mono, Mono)>,
    relayed_at: Option<Mono>,
    /// When the health of the paths must be checked, which happens at every pass, and when everything else is due.
    check_at: Mono,
    review_at: Mono,

    messages: VecDeque<(Transmit, Message<'static>)>,
    initiations: VecDeque<Path>,
    losses: LossTotals,
}

impl Paths {
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context<'_>) {
        self.began.get_or_insert(cx.now);
        let used_at = cx.multiplexer.last_data().max(self.relayed_at);
        self.traffic =
            used_at.map(|at| (self.traffic.filter(|(_, last)| at - *last < BUSY_FOR).map_or(at, |run| run.0), at));
        let is_busy = cx.now < cx.facts.watched_until || used_at.is_some_and(|at| cx.now - at < BUSY_FOR);
        if std::mem::replace(&mut self.is_busy, is_busy) != is_busy || self.own.is_needed != cx.needs_session() {
            self.review_soon();
        }
        let mut check = Alarm::new(cx.now);
        self.check_health(cx, &mut check);
        if self.review_at <= cx.now {
            let mut review = Alarm::new(cx.now);
            self.judge_quality(cx, &mut review);
            self.try_ports(cx, &mut review);
            self.announce(cx, &mut review);
            self.close_unusable(cx);
            self.traverse(cx, &mut review);
            self.search(cx, &mut review);
            self.compare_relays(cx, &mut review);
            self.review_at = review.next;
        }
        self.choose(cx, &mut check);
        self.send_pings(cx, &mut check);
        self.check_at = check.next;
    }

    pub(crate) fn poll_timeout(&self, multiplexer: &Multiplexer) -> Option<Mono> {
        if !self.messages.is_empty() || !self.initiations.is_empty() {
            return Some(Mono::default());
        }
        // `check_at` does not cover the packets sent since the last check, so the time at which they are overdue is added here.
        let working = self.all.iter().filter(|known| known.silence.is_none());
        let overdue = working.filter_map(|known| health::overdue_at(&multiplexer.figures(known.id)?));
        overdue.chain([self.check_at, self.review_at]).min()
    }

    pub(crate) fn poll_message(&mut self) -> Option<(Transmit, Message<'static>)> {
        self.messages.pop_front()
    }

    /// Returns the next path on which to start a handshake.
    pub(crate) fn poll_initiation(&mut self) -> Option<Path> {
        self.initiations.pop_front()
    }

    pub(crate) fn rekey(&mut self) {
        self.initiations.extend(self.preferred());
    }

    pub(crate) fn review_soon(&mut self) {
        self.review_at = Mono::default();
    }

    pub(crate) fn on_established(&mut self, now: Mono, facts: &Facts) {
        self.established = Some(now);
        self.initiations.clear();
        self.search = Search::default();
        self.update_announcement(facts, facts.is_needed(now));
        self.review_soon();
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.began.is_some()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Returns when the latest run of traffic ended, or `None` if it was too brief to justify extra pings, as a heartbeat is.
    fn loaded_at(&self) -> Option<Mono> {
        self.traffic.filter(|(first, last)| *last - *first >= BRIEF).map(|(_, last)| last)
    }

    fn is_loaded(&self, cx: &Context<'_>) -> bool {
        cx.now < cx.facts.watched_until || (self.is_busy && self.loaded_at().is_some())
    }

    /// Returns whether a reload has replaced the peer's process.
    pub(crate) fn is_left(&self) -> bool {
        self.peer.is_leaving
    }

    /// Returns whether neither end needs the session. `is_replaced` says that this end has another for new traffic.
    pub(crate) fn is_unneeded(&self, is_replaced: bool) -> bool {
        (is_replaced || !self.own.is_needed) && !self.peer.is_needed && self.peer.version > 0
    }

    fn get(&self, id: PathId) -> Option<&Validated> {
        self.all.iter().find(|known| known.id == id)
    }

    pub(crate) fn path_of(&self, id: PathId) -> Option<Path> {
        self.get(id).map(|known| known.path)
    }

    pub(crate) fn preferred(&self) -> Option<Path> {
        self.path_of(self.preferred?)
    }

    pub(crate) fn open_paths(&self) -> impl Iterator<Item = Path> {
        self.all.iter().filter(|known| known.is_open).map(|known| known.path)
    }

    /// Brings this end's announcement up to date, and repeats it until the peer has it.
    fn announce(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        self.update_announcement(cx.facts, cx.needs_session());
        if self.delivered_version < self.own.version && alarm.is_due(self.announce_at) {
            let usable = self.all.iter().filter(|known| known.is_open && cx.facts.slot_of(known.path).is_some());
            let Some(best) = usable.min_by_key(|known| (known.silence.is_some(), known.duty.rank)) else { return };
            self.announce_at = cx.now + best.figures.round_trip + RETRY;
            alarm.is_due(self.announce_at);
            self.challenge(cx, best.path.into(), Purpose::Announce);
        }
    }

    fn update_announcement(&mut self, facts: &Facts, is_needed: bool) {
        let announced = |(_, uplink): &(_, Uplink)| {
            let first = |is_ipv4| uplink.addresses.iter().copied().find(|ip| ip.is_ipv4() == is_ipv4);
            Uplink { addresses: [true, false].into_iter().filter_map(first).collect(), ..*uplink }
        };
        let latest = Announcement {
            version: self.own.version,
            port: facts.identity.port,
            is_needed,
            is_leaving: facts.is_leaving,
            moves: self.moves,
            uplinks: facts.host.uplinks.iter().map(announced).collect(),
            relays: facts.relays.iter().copied().take(RELAYS_MAX).collect(),
            observed: self.traversal.observed().collect(),
            degraded: self.all.iter().filter_map(|known| Some((known.id, known.quality.verdict?))).collect(),
            port_requests: self.all.iter().filter_map(Validated::port_request).collect(),
        };
        if latest != self.own || latest.version == 0 {
            if !latest.has_addresses_of(&self.own) {
                self.on_new_candidates();
            }
            self.own = Announcement { version: latest.version + 1, ..latest };
            self.announce_at = Mono::default();
        }
    }

    fn on_announcement(&mut self, cx: &mut Context<'_>, latest: Announcement) {
        if latest.version <= self.peer.version {
            return;
        }
        if !latest.has_addresses_of(&self.peer) || latest.relays != self.peer.relays {
            self.on_new_candidates();
        }
        if latest.moves != self.peer.moves {
            self.peer_moved_at = Some(cx.now);
            self.on_new_candidates();
        }
        if latest.observed != self.peer.observed {
            self.traversal.start();
        }

        let requests = latest.port_requests.iter().filter(|request| !self.peer.port_requests.contains(request));
        let wanted = Vec::from_iter(requests.map(|request| request.path));
        self.peer = latest;
        wanted.into_iter().for_each(|id| self.offer_port(cx, id));
    }
}
