//! When the client of a captured connection hears that it is open.
//!
//! The kernel answers for the destination before anybody has asked it. So a rule gives the answer to the engine
//! (`arctic_linux::answers`), which passes most on at once: the request then needs one round trip. Where that might be a false
//! promise, the exit dials first, and the client hears what the destination says, as with plain routing: for a port that
//! was closed the last time, and for a new destination by IPv6, since clients that have both families choose by this
//! answer (RFC 8305). A stream opened so waits for its client: the destination sees one connection, not a trial and another.
//!
//! For a destination that takes one connection after the other the engine vouches: the kernel then answers by itself for a
//! moment, and clients do not wait for the engine.
//!
//! Two kinds of SYN-ACK are never passed on, so that the client sends its SYN again: those for a target that is down
//! (`reachability`), and those whose connection the kernel has forgotten (`freshness`).

mod freshness;

use super::{
    destinations::{CLIENT_WITHIN, Destinations},
    source::{Ahead, Opened, Source},
};
use crate::lifecycle::{Lifecycle, Phase};
use arctic_core::model::{Finding, Findings, lock};
use arctic_host::kernel::{ANSWERS_GROUP, MarkMask};
use arctic_linux::answers::{Answers, Received, SynAck, other_listener};
use freshness::{ANSWER_GOOD_FOR, Freshness, LOOK_INTERVAL};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    sync::oneshot,
    task::coop::consume_budget,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

/// Client and destination.
type Ends = (SocketAddr, SocketAddr);

/// By then a client that was not answered has asked again, for the second time.
const ASKED_AGAIN_WITHIN: Duration = Duration::from_secs(4);

/// Listens for answers; without it every client is answered at once.
pub(crate) fn listen(own_mark: u32, findings: &Findings) -> Option<Answers> {
    let opened = MarkMask::new(own_mark).map(Answers::open)?;
    let found =
        opened.as_ref().err().map(|e| {
            let (why, fix) = match other_listener() {
            Some(process) => (
                format!("process {process} is already listening on nflog group {ANSWERS_GROUP}"),
                format!("Find out which program process {process} is. Stop it or configure it to use another nflog \
                     group, then restart the agent."),
            ),
            None => (
                e.to_string(),
                "Check that the kernel has the modules nft_log and nfnetlink_log and that the agent has CAP_NET_RAW, \
                 then restart the agent."
                    .to_owned(),
            ),
        };
            let cause = format!(
                "the agent cannot hold back SYN-ACKs, so a client's connect succeeds even if the destination \
                 port is closed or the target peer is down: {why}"
            );
            Finding::new("answers.unheard", cause, fix)
        });
    findings.set("answers", found.into_iter().collect());
    opened.ok()
}

/// Holds back the SYN-ACKs of captured connections, and keeps the streams that were opened before their clients came.
pub(crate) struct SynAckGate {
    source: Arc<Source>,
    lifecycle: Lifecycle,
    waiting: Waiting,
}

#[derive(Default)]
struct Waiting(Mutex<BTreeMap<Ends, Asked>>);

/// A connection whose client waits for the exit, or has its answer and is about to come.
struct Asked {
    opened: Option<Box<Opened>>,
    /// The kernel's last one, and when it was made.
    answer: (SynAck, Instant),
    /// Dropped, it tells that the place is free.
    _held: oneshot::Sender<Infallible>,
}

impl Waiting {
    /// Not while some client of the destination waits for the exit: the kernel would let that one in too.
    fn may_vouch(&self, destinations: &Destinations, mark: u32, dest: SocketAddr, now: Instant) -> bool {
        destinations.is_in_steady_use(mark, dest, now)
            && !lock(&self.0).iter().any(|((_, of), asked)| *of == dest && asked.opened.is_none())
    }

    /// The stream that waits for this client.
    fn take(&self, client: SocketAddr, dest: SocketAddr) -> Option<Box<Opened>> {
        lock(&self.0).remove(&(client, dest))?.opened
    }

    /// Of a client that waits already: whether it may hear this answer.
    fn is_let_in(&self, answer: &SynAck, now: Instant) -> Option<bool> {
        let mut asked = lock(&self.0);
        let known = asked.get_mut(&(answer.client, answer.dest))?;
        known.answer = (answer.clone(), now);
        Some(known.opened.is_some())
    }

    /// Ends when the place is free; nothing if it is taken.
    fn begin(&self, answer: &SynAck, now: Instant) -> Option<oneshot::Receiver<Infallible>> {
        let mut asked = lock(&self.0);
        let ends = (answer.client, answer.dest);
        if asked.contains_key(&ends) {
            return None;
        }
        let (held, free) = oneshot::channel();
        asked.insert(ends, Asked { opened: None, answer: (answer.clone(), now), _held: held });
        Some(free)
    }

    /// The answer that the client may hear now; none if it has to ask again first.
    fn put(&self, ends: Ends, opened: Box<Opened>, now: Instant) -> Option<SynAck> {
        let mut asked = lock(&self.0);
        let known = asked.get_mut(&ends)?;
        known.opened = Some(opened);
        let (answer, made_at) = &known.answer;
        (now - *made_at < ANSWER_GOOD_FOR).then(|| answer.clone())
    }
}

impl SynAckGate {
    pub fn new(source: Arc<Source>, lifecycle: Lifecycle) -> Self {
        Self { source, lifecycle, waiting: Waiting::default() }
    }

    /// Has the source carry a captured connection, over the stream that waits for it if there is one. Returns at once.
    pub fn admit(&self, client: TcpStream, from: SocketAddr, dest: SocketAddr) {
        self.source.spawn(client, from, dest, self.waiting.take(from, dest));
    }

    /// Decides on answers until the engine retires.
    pub async fn serve(self: Arc<Self>, answers: Answers, own_mark: u32) {
        let Some(mask) = MarkMask::new(own_mark) else { return };
        let answers = Arc::new(answers);
        if let Some(Err(e)) = self.lifecycle.run_until(Phase::is_retired, self.decide_all(&answers, mask)).await {
            tracing::error!(
                "cannot read held SYN-ACKs any more, so new connections will fail until the agent is \
                     restarted: {e}"
            );
        }
    }

    async fn decide_all(self: &Arc<Self>, answers: &Arc<Answers>, mask: MarkMask) -> io::Result<Infallible> {
        let mut freshness = Freshness::new(Instant::now());
        let mut look = interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // Taken before the read, so that a pause between the two counts towards the age of what arrives in it.
            let looked_at = Instant::now();
            match answers.try_receive()? {
                Received::Answers(received) => {
                    for answer in received {
                        if let Some(made_at) = freshness.admit(&answer, Instant::now()) {
                            self.decide(answers, mask.number(answer.mark), answer, made_at);
                        }
                    }
                    consume_budget().await;
                }
                Received::Overflow => freshness.handle_overflow(Instant::now()),
                Received::Empty => {
                    freshness.handle_empty(looked_at);
                    tokio::select! {
                        biased;
                        arrived = answers.arrival() => arrived?,
                        _ = look.tick() => {}
                    }
                }
            }
        }
    }

    fn decide(self: &Arc<Self>, answers: &Arc<Answers>, mark: u32, answer: SynAck, made_at: Instant) {
        let (destinations, now) = (&self.source.destinations, Instant::now());
        let is_in_doubt = self.source.reachability.is_in_doubt(mark);
        let may_hear = match self.waiting.is_let_in(&answer, made_at) {
            Some(false) => return,
            Some(true) => true,
            None => !is_in_doubt && destinations.may_promise(mark, answer.dest, now),
        };
        if !may_hear {
            self.lifecycle.spawn_flow(self.clone().ask(answers.clone(), answer, mark, made_at));
        } else if !is_in_doubt && self.waiting.may_vouch(destinations, mark, answer.dest, now) {
            log_failure(answers.vouch(&answer), &answer);
        } else {
            log_failure(answers.pass_on(&answer), &answer);
        }
    }

    /// Answers a client as the destination does.
    async fn ask(self: Arc<Self>, answers: Arc<Answers>, answer: SynAck, mark: u32, made_at: Instant) {
        let ends = (answer.client, answer.dest);
        let Some(free) = self.waiting.begin(&answer, made_at) else { return };
        match self.source.open_ahead(mark, answer.client, answer.dest, ANSWER_GOOD_FOR).await {
            Ahead::Opened(opened) => {
                let good = self.waiting.put(ends, opened, Instant::now());
                if let Some(answer) = &good {
                    log_failure(answers.pass_on(answer), answer);
                }
                if timeout(if good.is_some() { CLIENT_WITHIN } else { ASKED_AGAIN_WITHIN }, free).await.is_err()
                    && let Some(opened) = self.waiting.take(answer.client, answer.dest)
                {
                    self.source.release(*opened);
                }
            }
            Ahead::Unanswered => drop(self.waiting.take(answer.client, answer.dest)),
            Ahead::Refused => {
                self.waiting.take(answer.client, answer.dest);
                log_failure(answers.deny(&answer), &answer);
            }
        }
    }
}

/// A client that gets no answer sends its SYN again a second later.
fn log_failure(sent: io::Result<()>, answer: &SynAck) {
    if let Err(e) = sent {
        tracing::debug!("cannot respond to the SYN from {} to {}: {e}", answer.client, answer.dest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::destinations::tests::service;

    #[test]
    fn nobody_vouches_for_a_destination_while_a_client_waits_to_hear_of_it() {
        let (destinations, waiting, now) = (Destinations::default(), Waiting::default(), Instant::now());
        let [client, dest, other] = ["10.0.0.1:4000", "192.0.2.1:80", "192.0.2.2:80"].map(|at| at.parse().unwrap());
        for dest in [dest, other].repeat(8) {
            destinations.learn(&service(), dest, true, now);
        }
        let vouched = || [dest, other].map(|dest| waiting.may_vouch(&destinations, 1, dest, now));
        let _place = waiting.begin(&SynAck::between(client, dest), now);
        assert_eq!(vouched(), [false, true]);
        waiting.take(client, dest);
        assert_eq!(vouched(), [true, true]);
    }
}
