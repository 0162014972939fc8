//! Asks the targets of outgoing services for a sign of life, so that a path that breaks is noticed within seconds.

use super::{
    Reachability,
    peer_client::{Connection, HttpConnection},
};
use crate::node::{
    events::Events,
    state::{EngineHandle, LocalPeer, Shared, SharedMember},
};
use arctic_core::{
    model::{Endpoint, PeerId},
    routing::{Forwarding, PathMonitor, Paths},
    wire::request::HEADER_PEER,
};
use arctic_host::env::Clock;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, header::HOST};
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

/// Known to agents of every release, and cheap for them.
const QUESTION: &str = "/livez";
const ANSWER_MAX_BYTES: usize = 4096;
const INTERVAL: Duration = Duration::from_millis(500);
/// The loop wakes at least once in each `INTERVAL`. A gap of this length means that the agent did not run.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Questions without an answer at one time, each on a connection of its own: a packet that got lost holds up one.
const OPEN_MAX: usize = 3;

/// A connection on which a peer has answered everything so far.
pub struct Line {
    connection: HttpConnection,
    /// What its `Host` header names.
    pub host: String,
}

/// Monitors the path to each target of an outgoing service.
pub struct PathWatcher {
    clock: Arc<dyn Clock>,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    engines: Arc<EngineHandle>,
    events: Arc<Events>,
    reachability: Arc<Reachability>,
}

impl PathWatcher {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            clock: shared.env.clock.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            engines: shared.engines.clone(),
            events: shared.events.clone(),
            reachability: reachability.clone(),
        })
    }

    /// Publishes how the path to each target of an active outgoing service is.
    pub async fn watch_paths(
        self: &Arc<Self>,
        mut forwarding: watch::Receiver<Arc<Forwarding>>,
        paths: watch::Sender<Paths>,
    ) {
        let mut watched: BTreeMap<PeerId, AbortOnDropHandle<()>> = BTreeMap::new();
        loop {
            let targets = match self.local.identity() {
                Some(own) => forwarding.borrow_and_update().targets_of(own.peer_id),
                None => Default::default(),
            };
            watched.retain(|peer, _| targets.contains(peer));
            for peer in targets {
                watched.entry(peer).or_insert_with(|| {
                    let watching = self.clone().watch_path(peer, forwarding.clone(), paths.clone());
                    AbortOnDropHandle::new(tokio::spawn(watching))
                });
            }
            if forwarding.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    async fn watch_path(
        self: Arc<Self>,
        peer: PeerId,
        forwarding: watch::Receiver<Arc<Forwarding>>,
        paths: watch::Sender<Paths>,
    ) {
        let clock = self.clock.clone();
        let mut path = PathMonitor::new(clock.mono());
        let (mut idle, mut open) = (Vec::<Line>::new(), JoinSet::new());
        // Connections begun since the last answer: each goes to the next endpoint.
        let mut begun = 0;
        let mut chosen = None;
        let mut ran_at = clock.mono();
        loop {
            let choice = self.engines.choice_for(peer).map(|choice| choice.transport);
            if std::mem::replace(&mut chosen, choice) != choice {
                self.events.wake_observer();
            }
            let state = path.state();
            paths.send_if_modified(|known| known.insert(peer, state) != Some(state));
            if open.len() < OPEN_MAX {
                let line = std::iter::from_fn(|| idle.pop()).find(|line| !line.connection.requests.is_closed());
                let to = line.is_none().then(|| {
                    let endpoints = forwarding.borrow().peers.get(&peer).map(|p| p.endpoints.clone());
                    let endpoints =
                        self.reachability.reached().in_order(peer, endpoints.unwrap_or_default(), clock.mono());
                    begun += 1;
                    endpoints.get((begun - 1) % endpoints.len().max(1)).cloned()
                });
                open.spawn(timeout(path.patience(), ask(self.reachability.clone(), peer, line, to.flatten())));
            }
            let next_question = sleep(INTERVAL);
            tokio::pin!(next_question);
            loop {
                let due = path.poll_timeout();
                let (mut is_due, mut is_next) = (false, false);
                tokio::select! {
                    biased;
                    Some(done) = open.join_next() => if let Ok(Ok(Ok((line, round_trip)))) = done {
                        path.handle_answer(round_trip, clock.mono());
                        begun = 0;
                        idle.push(line);
                    },
                    () = sleep(due.map_or(INTERVAL, |due| due - clock.mono())), if due.is_some() => is_due = true,
                    () = &mut next_question => is_next = true,
                }
                let now = clock.mono();
                if now - std::mem::replace(&mut ran_at, now) >= PAUSE_MIN {
                    path.handle_pause(now);
                }
                if is_due {
                    path.handle_timeout(self.member.is_healthy(peer), now);
                }
                if is_next || path.state() != state {
                    break;
                }
            }
        }
    }
}

/// One question, on this line or a new one. Dropped before the answer, its connection ends.
pub async fn ask(
    reachability: Arc<Reachability>,
    peer: PeerId,
    line: Option<Line>,
    to: Option<Endpoint>,
) -> io::Result<(Line, Duration)> {
    let clock = &reachability.clock;
    let is_called_around = reachability.reached().is_called_around(peer, clock.mono());
    let mut line = match (line, to) {
        (Some(line), _) => line,
        (None, _) if is_called_around => {
            let (connection, _) = reachability.connect_around(peer).await.map_err(io::Error::other)?;
            Line::open(connection).await?
        }
        (None, Some(endpoint)) => {
            Line::open(reachability.client().connect(&endpoint).await.map_err(io::Error::other)?).await?
        }
        (None, None) => return Err(io::ErrorKind::AddrNotAvailable.into()),
    };
    line.connection.requests.ready().await.map_err(io::Error::other)?;
    let question = Request::get(QUESTION).header(HOST, &line.host).body(Full::default());
    let sent_at = clock.mono();
    let answer =
        line.connection.requests.send_request(question.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    let round_trip = clock.mono() - sent_at;
    let is_meant = answer.headers().get(HEADER_PEER).is_some_and(|id| id.as_bytes() == peer.to_string().as_bytes());
    Limited::new(answer.into_body(), ANSWER_MAX_BYTES).collect().await.map_err(io::Error::other)?;
    if is_meant { Ok((line, round_trip)) } else { Err(io::Error::other("a different peer responded at the endpoint")) }
}

impl Line {
    async fn open(Connection { stream, host }: Connection) -> io::Result<Self> {
        Ok(Self { connection: HttpConnection::over(stream).await.map_err(io::Error::other)?, host })
    }
}
