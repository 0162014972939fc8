//! Moves the busy kcp streams of `auto` services to `tcp`, while `auto` finds that much faster (dataplane.md §2).
//!
//! `busy` picks the streams. This file opens a TLS connection for each, which becomes the stream's
//! [`Subflow`](arctic_transport::streams::Subflow). Only the source peer begins a move, and either peer may end it.

mod busy;

use super::source::Source;
use crate::{
    lifecycle::Phase,
    session::{Candidates, Driver, SubflowBytes, subflow_header},
    stream::{Received, receive, send},
    tcp::{DialError, Target, TlsStream},
};
use arctic_core::{
    model::{PeerId, TrafficClass, lock},
    routing::Forwarding,
    wire::stream::{REPLY_BYTES, StreamRefusal, decode_reply},
};
use arctic_host::log::peer_span;
use arctic_transport::{Instance, session::Handle, streams::Candidate};
use busy::{GLANCE, busy_streams, fast_streams, sample_interval};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument;

/// After a move has failed, no stream to the same target peer moves for a time that doubles between these limits.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// The state of the moves to each target peer.
#[derive(Default)]
pub(crate) struct Moves(Mutex<BTreeMap<PeerId, MovesToTarget>>);

#[derive(Default)]
struct MovesToTarget {
    /// Whether a task is looking for busy streams.
    is_watched: bool,
    /// The tickets of the streams whose connection is being opened.
    connecting: BTreeSet<u64>,
    /// The length and the end of the latest pause.
    pause: Option<(Duration, Instant)>,
}

impl MovesToTarget {
    fn is_paused(&self, now: Instant) -> bool {
        self.pause.is_some_and(|(_, until)| now < until)
    }

    fn handle_failure(&mut self, now: Instant) {
        // An outage fails all subflows together, and counts once.
        if !self.is_paused(now) {
            let recent = self.pause.filter(|(_, until)| now - *until < PAUSE_MAX);
            let length = recent.map_or(PAUSE_MIN, |(length, _)| (2 * length).min(PAUSE_MAX));
            self.pause = Some((length, now + length));
        }
    }
}

impl Moves {
    fn with<T>(&self, peer: PeerId, work: impl FnOnce(&mut MovesToTarget) -> T) -> T {
        work(lock(&self.0).entry(peer).or_default())
    }

    /// Forgets the peers that are no longer trusted.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        lock(&self.0).retain(|peer, _| forwarding.peers.contains_key(peer));
    }
}

/// A stream that is about to move.
struct Move {
    driver: Arc<Driver>,
    pool: Arc<Target>,
    session: Handle,
    instance: Instance,
    candidate: Candidate,
}

#[derive(Debug, thiserror::Error)]
enum NotMoved {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("the TCP connection has failed: {0}")]
    Broken(#[from] io::Error),
    #[error("the TCP connection leads to another process than the stream")]
    OtherProcess,
    #[error("the target peer has refused with the code `{}`", .0.label())]
    Refused(StreamRefusal),
}

impl Source {
    /// Watches the streams to a target peer for a moment, and moves the busy ones if `auto` has found a limit of `kcp`.
    /// Whoever finds such a limit calls this periodically.
    pub(crate) fn move_busy_streams(self: &Arc<Self>, peer: PeerId) {
        if !self.sessions.platform.has_tcp_proxy()
            || self.moves.with(peer, |moves| std::mem::replace(&mut moves.is_watched, true))
        {
            return;
        }

        let source = self.clone();
        self.lifecycle.spawn_service(async move {
            let planned = source.lifecycle.run_until(Phase::is_retired, source.plan_moves(peer)).await;
            for planned in planned.flatten().into_iter().flatten() {
                if source.may_move(peer, planned.candidate) {
                    source.lifecycle.spawn_flow(source.clone().carry_over_tcp(planned).instrument(peer_span(peer)));
                }
            }
            source.moves.with(peer, |moves| moves.is_watched = false);
        });
    }

    /// Returns a move for each busy stream, or `None` if no stream can move.
    async fn plan_moves(&self, peer: PeerId) -> Option<Vec<Move>> {
        let limit = self.chooser.kcp_limit(peer, TrafficClass::Normal)?;
        let driver = self.sessions.driver(peer)?;

        let sample = || driver.subflow_candidates().filter(|found| !found.streams.is_empty());
        let first = sample()?;
        sleep(GLANCE).await;
        let mut last = sample()?;
        let mut busy = fast_streams(&first.streams, &last.streams);

        if busy.is_empty() {
            sleep(sample_interval(limit) - GLANCE).await;
            let second = sample()?;
            sleep(sample_interval(limit)).await;
            last = sample()?;
            busy = busy_streams([&first.streams, &second.streams, &last.streams], limit);
        }

        // A peer whose streams must all stay on `kcp` needs no pool.
        let path = self.forwarding.borrow().peers.get(&peer)?.clone();
        let pool = self.pools.target(peer, &path)?;
        let Candidates { session, instance, .. } = last;
        let plan = |candidate| Move { driver: driver.clone(), pool: pool.clone(), session, instance, candidate };
        Some(busy.into_iter().map(plan).collect())
    }

    /// Returns whether a busy stream should move now. If so, it counts as connecting.
    fn may_move(&self, peer: PeerId, candidate: Candidate) -> bool {
        self.chooser.kcp_limit(peer, candidate.class).is_some()
            && !self.copier.budget.is_spent()
            && self
                .moves
                .with(peer, |moves| !moves.is_paused(Instant::now()) && moves.connecting.insert(candidate.ticket))
    }

    async fn carry_over_tcp(self: Arc<Self>, planned: Move) {
        let peer = planned.driver.id;
        let Candidate { stream, ticket, class, .. } = planned.candidate;
        let memory = self.copier.reserve_memory(0);

        let connected = timeout(self.timing.reply, planned.connect()).await;
        let connected = connected.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));
        self.moves.with(peer, |moves| moves.connecting.remove(&ticket));
        let (mut connection, arrived) = match connected {
            Ok(connected) => connected,
            // A stream that has ended in the meantime says nothing about the others.
            Err(NotMoved::Refused(_)) if !planned.is_still_candidate() => return,
            Err(e) => {
                tracing::debug!(stream, "cannot move a stream to tcp: {e}");
                return self.moves.with(peer, |moves| moves.handle_failure(Instant::now()));
            }
        };

        let Some(subflow) = planned.driver.open_subflow(planned.session, stream) else { return };
        tracing::debug!(stream, "moved a stream from kcp to tcp");
        let meter = self.chooser.tcp_meter(peer);
        let goes_on = |bytes: SubflowBytes| {
            meter.count(true, bytes.acknowledged);
            meter.count(false, bytes.received);
            self.chooser.prefers_tcp(peer, class)
        };
        let stop = subflow.carry(&mut connection, arrived, memory, goes_on).await;

        tracing::debug!(stream, "a stream has left its TCP connection: {stop}");
        if stop.is_failure() {
            self.moves.with(peer, |moves| moves.handle_failure(Instant::now()));
        }
    }
}

impl Move {
    /// Opens a connection that the target peer accepts as the stream's subflow. Also returns the bytes that followed the reply.
    async fn connect(&self) -> Result<(TlsStream, Vec<u8>), NotMoved> {
        // Taking an idle connection would make the pool open several more.
        let mut connection = self.pool.dial_for_flow().await?;

        // A ticket names one stream only within one process.
        connection.read_greeting().await?;
        if connection.instance() != Some(self.instance) {
            return Err(NotMoved::OtherProcess);
        }

        send(&mut connection, &subflow_header(self.candidate.ticket).encode()).await?;
        let mut arrived = vec![];
        let reply = loop {
            if let Some(reply) = arrived.first_chunk::<REPLY_BYTES>() {
                break decode_reply(*reply).map_err(io::Error::other)?;
            }
            if receive(&mut connection, &mut arrived).await? == Received::Closed {
                return Err(NotMoved::Broken(io::ErrorKind::UnexpectedEof.into()));
            }
        };
        reply.map_err(NotMoved::Refused)?;

        arrived.drain(..REPLY_BYTES);
        Ok((connection, arrived))
    }

    fn is_still_candidate(&self) -> bool {
        let found = self.driver.subflow_candidates();
        found.is_some_and(|found| found.streams.iter().any(|other| other.ticket == self.candidate.ticket))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_once_for_simultaneous_failures_and_is_forgotten_after_a_quiet_time() {
        let mut moves = MovesToTarget::default();
        let mut now = Instant::now();
        let mut fail_after = |quiet| {
            now += quiet;
            (0..8).for_each(|_| moves.handle_failure(now));
            let (length, until) = moves.pause.unwrap();
            assert!(moves.is_paused(now) && !moves.is_paused(until));
            now = until;
            length.as_secs()
        };
        assert_eq!([Duration::ZERO; 9].map(&mut fail_after), [1, 2, 4, 8, 16, 32, 64, 120, 120]);
        assert_eq!(fail_after(PAUSE_MAX), 1);
    }
}
