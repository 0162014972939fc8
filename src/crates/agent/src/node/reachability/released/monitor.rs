//! Probes a target peer twice a second, so that a broken path is noticed within seconds.

use super::PathMonitor;
use super::Reachability;
use arctic_core::{
    model::{Endpoint, PeerId},
    routing::PathState,
    wire::request::HEADER_PEER,
};
use arctic_host::env::BoxStream;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, body::Bytes, client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use std::{io, sync::Arc, time::Duration};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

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
    requests: http1::SendRequest<Full<Bytes>>,
    _driver: AbortOnDropHandle<()>,
    /// The value of the `Host` header.
    host: String,
}

/// Monitors the path to a target peer, and gives `publish` its state at least twice a second.
pub async fn poll_target(agent: &Arc<Reachability>, peer: PeerId, publish: impl Fn(PathState)) {
    let mut path = PathMonitor::new(agent.clock.mono());
    let (mut idle, mut open) = (Vec::<Line>::new(), JoinSet::new());
    // The number of connections that were begun since the last response. Each goes to the next endpoint.
    let mut begun = 0;
    let mut ran_at = agent.clock.mono();
    loop {
        let state = path.state();
        publish(state);
        if open.len() < OPEN_MAX {
            let line = std::iter::from_fn(|| idle.pop()).find(|line| !line.requests.is_closed());
            let to = line.is_none().then(|| {
                let endpoints = agent.endpoints(peer);
                begun += 1;
                endpoints.get((begun - 1) % endpoints.len().max(1)).cloned()
            });
            open.spawn(timeout(path.patience(), ask(agent.clone(), peer, line, to.flatten())));
        }
        let next_question = sleep(INTERVAL);
        tokio::pin!(next_question);
        loop {
            let due = path.poll_timeout();
            let (mut is_due, mut is_next) = (false, false);
            tokio::select! {
                biased;
                Some(done) = open.join_next() => if let Ok(Ok(Ok((line, round_trip)))) = done {
                    path.handle_answer(round_trip, agent.clock.mono());
                    begun = 0;
                    idle.push(line);
                },
                () = sleep(due.map_or(INTERVAL, |due| due - agent.clock.mono())), if due.is_some() => is_due = true,
                () = &mut next_question => is_next = true,
            }
            let now = agent.clock.mono();
            if now - std::mem::replace(&mut ran_at, now) >= PAUSE_MIN {
                path.handle_pause(now);
            }
            if is_due {
                path.handle_timeout(agent.member.is_healthy(peer), now);
            }
            if is_next || path.state() != state {
                break;
            }
        }
    }
}

/// Probes a peer on `line`, or else at the first endpoint that responds. Returns the RTT and where the peer responded.
pub async fn probe(agent: &Arc<Reachability>, peer: PeerId, line: &mut Option<Line>) -> io::Result<(Duration, String)> {
    let mut last = io::ErrorKind::AddrNotAvailable.into();
    for endpoint in agent.endpoints(peer) {
        match ask(agent.clone(), peer, line.take(), Some(endpoint)).await {
            Ok((used, round_trip)) => return Ok((round_trip, line.insert(used).host.clone())),
            Err(e) => last = e,
        }
    }
    Err(last)
}

/// Returns whether the other end of a new connection responds with the peer's id.
pub async fn leads_to(agent: Arc<Reachability>, peer: PeerId, endpoint: &Endpoint, stream: BoxStream) -> bool {
    let Ok(line) = Line::open(stream, endpoint.to_string()).await else { return false };
    ask(agent, peer, Some(line), None).await.is_ok()
}

/// Sends one request on `line`, or on a new connection. Dropping the future closes the connection.
async fn ask(
    agent: Arc<Reachability>,
    peer: PeerId,
    line: Option<Line>,
    to: Option<Endpoint>,
) -> io::Result<(Line, Duration)> {
    let is_called_around = agent.reached().is_called_around(peer, agent.clock.mono());
    let mut line = match (line, to) {
        (Some(line), _) => line,
        (None, _) if is_called_around => Line::open(agent.dial_around(peer).await?.0, peer.to_string()).await?,
        (None, Some(endpoint)) => Line::open(agent.dial_endpoint(&endpoint).await?, endpoint.to_string()).await?,
        (None, None) => return Err(io::ErrorKind::AddrNotAvailable.into()),
    };
    line.requests.ready().await.map_err(io::Error::other)?;
    let question = Request::get(QUESTION).header(HOST, &line.host).body(Full::default());
    let sent_at = agent.clock.mono();
    let answer = line.requests.send_request(question.map_err(io::Error::other)?).await.map_err(io::Error::other)?;
    let round_trip = agent.clock.mono() - sent_at;
    let is_meant = answer.headers().get(HEADER_PEER).is_some_and(|id| id.as_bytes() == peer.to_string().as_bytes());
    Limited::new(answer.into_body(), ANSWER_MAX_BYTES).collect().await.map_err(io::Error::other)?;
    if is_meant { Ok((line, round_trip)) } else { Err(io::Error::other("a different peer responded at the endpoint")) }
}

impl Line {
    async fn open(stream: BoxStream, host: String) -> io::Result<Self> {
        let (requests, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
        let driver = tokio::spawn(async move { drop(connection.await) });
        Ok(Self { requests, _driver: AbortOnDropHandle::new(driver), host })
    }
}
