//! Probes a target peer twice a second, so that a broken path is noticed within seconds.

use crate::node::reachability::{
    Reachability,
    peer_client::{Connection, HttpConnection},
    relay::Purpose,
};
use arctic_core::{
    model::{Endpoint, PeerId},
    routing::{Forwarding, PathMonitor, PathState},
    wire::request::HEADER_PEER,
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, header::HOST};
use std::{io, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

/// Agents of every release serve this path, and it is cheap for them.
const QUESTION: &str = "/livez";
const ANSWER_MAX_BYTES: usize = 4096;
const INTERVAL: Duration = Duration::from_millis(500);
/// The loop wakes at least once in each `INTERVAL`. A gap of this length means that the agent did not run.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The limit on unanswered requests. Each has a connection of its own, so that a lost packet holds up only one.
const OPEN_MAX: usize = 3;

/// A connection on which a peer has answered everything so far.
pub struct Line {
    connection: HttpConnection,
    /// The value of the `Host` header.
    pub host: String,
}

impl Reachability {
    /// Monitors the path to a target peer, and gives `publish` its state at least twice a second.
    pub async fn poll_target(
        self: &Arc<Self>,
        peer: PeerId,
        forwarding: &watch::Receiver<Arc<Forwarding>>,
        publish: impl Fn(PathState),
    ) {
        let clock = self.clock.clone();
        let mut path = PathMonitor::new(clock.mono());
        let (mut idle, mut open) = (Vec::<Line>::new(), JoinSet::new());
        // The number of connections that were begun since the last response. Each goes to the next endpoint.
        let mut begun = 0;
        let mut ran_at = clock.mono();
        loop {
            let state = path.state();
            publish(state);
            if open.len() < OPEN_MAX {
                let line = std::iter::from_fn(|| idle.pop()).find(|line| !line.connection.requests.is_closed());
                let to = line.is_none().then(|| {
                    let endpoints = forwarding.borrow().peers.get(&peer).map(|p| p.endpoints.clone());
                    let endpoints = self.reached().in_order(peer, endpoints.unwrap_or_default(), clock.mono());
                    begun += 1;
                    endpoints.get((begun - 1) % endpoints.len().max(1)).cloned()
                });
                open.spawn(timeout(path.patience(), ask(self.clone(), peer, line, to.flatten())));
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

/// Sends one request on `line`, or on a new connection. Dropping the future closes the connection.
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
            let (connection, _) = reachability.connect_around(peer, Purpose::Call).await.map_err(io::Error::other)?;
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
