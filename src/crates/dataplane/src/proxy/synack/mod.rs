//! Decides when the client of a captured connection gets its SYN-ACK.
//!
//! The kernel generates a SYN-ACK on the destination's behalf before the destination has been contacted. An nftables
//! rule diverts that SYN-ACK to the engine (`arctic_linux::synack`). The target peer then connects, and the client sees the
//! destination's real response, as with plain routing. The stream waits for its client, so the destination sees only one
//! connection.
//!
//! A service that answers early releases most SYN-ACKs at once, so that a request takes only one RTT. The target peer still
//! connects first for a port that was closed last time, and for a new IPv6 destination, because dual-stack clients choose the
//! address family by this response (RFC 8305). After a destination of such a service has accepted several connections in a row,
//! the engine enables a fast path: for a short time the kernel sends its SYN-ACKs directly.
//!
//! Two kinds of SYN-ACK are never released, so that the client retransmits its SYN: those for a target peer that is
//! down (`reachability`), and those whose connection the kernel has forgotten (`freshness`).
//!
//! The same task reinjects the SYNs that the host has forwarded to the TUN device. It does so only while no SYN-ACK is
//! waiting, so that a flood backs up in the fair `SynQueue` instead of overflowing the kernel's queue of SYN-ACKs.

mod freshness;
mod shares;
mod unfinished;

use super::{
    destinations::Destinations,
    reported_syns::ReportedSyn,
    source::{Ahead, Opened, Source},
};
use crate::{
    lifecycle::{Lifecycle, Phase},
    stats::Refusal,
    syn_queue::SynQueue,
};
use arctic_core::model::{Finding, Findings, lock};
use arctic_host::{
    env::{Handshake, HandshakeLog},
    kernel::{ANSWERS_GROUP, MarkMask},
};
use arctic_linux::{
    reinject::Reinjector,
    sockets,
    synack::{Passed, Received, SynAck, SynAckQueue, other_listener},
};
use freshness::{Freshness, POLL_INTERVAL, SYNACK_LIFETIME};
use shares::{Share, Shares};
use std::{
    collections::BTreeMap,
    convert::Infallible,
    io, iter,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    sync::oneshot,
    task::{coop::consume_budget, yield_now},
    time::{Instant, MissedTickBehavior, interval, timeout},
};

/// The client and destination address of a connection.
type Ends = (SocketAddr, SocketAddr);

/// How long a stream that is already open waits for its client, whose SYN-ACK may have been lost or too old to send. The client
/// retransmits its SYN twice in this time.
const SYN_RETRANSMIT_WAIT: Duration = Duration::from_secs(4);
/// The number of SYNs that are reinjected before their SYN-ACKs are read and other tasks run.
const REINJECT_BATCH: usize = 16;

/// Listens on the nflog group that receives held SYN-ACKs, and reports a finding on failure. Without a listener, every
/// client gets its SYN-ACK immediately.
pub(crate) fn listen(own_mark: u32, findings: &Findings) -> Option<SynAckQueue> {
    let opened = MarkMask::new(own_mark).map(SynAckQueue::open)?;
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
                "the agent cannot hold back SYN-ACKs, so TCP travels as packets where it can, and is otherwise \
                 answered early: {why}"
            );
            Finding::new("answers.unheard", cause, fix)
        });
    findings.set("answers", found.into_iter().collect());
    opened.ok()
}

/// Holds back the SYN-ACKs of captured connections, and keeps the streams that were opened before their clients
/// completed the handshake.
pub(crate) struct SynAckGate {
    source: Arc<Source>,
    lifecycle: Lifecycle,
    waiting: Waiting,
    shares: Shares,
    unfinished: Mutex<unfinished::Unfinished>,
    pub syns: Arc<SynQueue>,
}

#[derive(Default)]
struct Waiting(Mutex<BTreeMap<Ends, HeldConnection>>);

/// A connection whose client is waiting for the target peer to connect, or has its SYN-ACK and is about to complete the
/// handshake.
struct HeldConnection {
    opened: Option<Box<Opened>>,
    /// The kernel's latest SYN-ACK for the connection, and when it was generated.
    answer: (SynAck, Instant),
    /// A guard that is dropped when the client leaves the table of clients with a held SYN-ACK. The drop wakes the task
    /// that waits for this client to complete its handshake.
    _held: oneshot::Sender<Infallible>,
}

impl Waiting {
    /// Returns whether the kernel may send a destination's SYN-ACKs directly. It may not while a client of that
    /// destination is waiting for the target peer, because the kernel would accept that client too.
    fn may_use_fast_path(&self, destinations: &Destinations, mark: u32, dest: SocketAddr, now: Instant) -> bool {
        destinations.is_in_steady_use(mark, dest, now)
            && !lock(&self.0).iter().any(|((_, of), held)| *of == dest && held.opened.is_none())
    }

    /// Removes a client from the table of clients whose SYN-ACK was held back, and returns the stream that was opened
    /// for it, if any.
    fn take(&self, client: SocketAddr, dest: SocketAddr) -> Option<Box<Opened>> {
        lock(&self.0).remove(&(client, dest))?.opened
    }

    /// Stores a newer SYN-ACK for a waiting client, and returns whether it may be released. Returns `None` if the
    /// client is not waiting.
    fn update_synack(&self, answer: &SynAck, now: Instant) -> Option<bool> {
        let mut connections = lock(&self.0);
        let known = connections.get_mut(&(answer.client, answer.dest))?;
        known.answer = (answer.clone(), now);
        Some(known.opened.is_some())
    }

    /// Adds a client to the table of clients whose SYN-ACK is held back, and returns a channel that closes when the
    /// client is removed. Returns `None` if the client is already in the table.
    fn begin(&self, answer: &SynAck, now: Instant) -> Option<oneshot::Receiver<Infallible>> {
        let mut connections = lock(&self.0);
        let ends = (answer.client, answer.dest);
        if connections.contains_key(&ends) {
            return None;
        }
        let (held, free) = oneshot::channel();
        connections.insert(ends, HeldConnection { opened: None, answer: (answer.clone(), now), _held: held });
        Some(free)
    }

    /// Stores a client's opened stream and returns the SYN-ACK to release. Returns `None` if the SYN-ACK is too old, so
    /// the client must retransmit its SYN first.
    fn put(&self, ends: Ends, opened: Box<Opened>, now: Instant) -> Option<SynAck> {
        let mut connections = lock(&self.0);
        let known = connections.get_mut(&ends)?;
        known.opened = Some(opened);
        let (answer, made_at) = &known.answer;
        (now - *made_at < SYNACK_LIFETIME).then(|| answer.clone())
    }
}

impl SynAckGate {
    pub(crate) fn new(source: Arc<Source>, lifecycle: Lifecycle, findings: Findings) -> Self {
        let unfinished = Mutex::new(unfinished::Unfinished::new(findings));
        Self {
            source,
            lifecycle,
            waiting: Waiting::default(),
            shares: Shares::default(),
            unfinished,
            syns: Arc::default(),
        }
    }

    /// Starts forwarding a captured connection in a new task, over the stream that was already opened for it, if any.
    pub(crate) fn admit(&self, client: TcpStream, from: SocketAddr, dest: SocketAddr) {
        self.syns.prove(from.ip());
        lock(&self.unfinished).on_established(from.ip());

        // A reinjected segment completes the handshake even if the input chains drop all that comes straight from the client.
        let handshake = Handshake { client: from.ip(), dest };
        match sockets::has_missed_handshake_ack(&client) {
            Ok(false) => self.handshakes().complete(handshake, Instant::now()),
            Ok(true) | Err(_) => self.handshakes().begin(handshake, Instant::now()),
        }

        self.source.spawn(client, from, dest, self.waiting.take(from, dest));
    }

    fn handshakes(&self) -> &HandshakeLog {
        &self.source.counters.handshakes.with_clients
    }

    /// Sends a SYN-ACK to its client, and notes that the client's ACK is due.
    fn release(&self, queue: &SynAckQueue, answer: &SynAck, now: Instant) {
        lock(&self.unfinished).on_synack(answer.client, answer.dest, now);
        self.handshakes().begin(Handshake { client: answer.client.ip(), dest: answer.dest }, now);
        log_failure(queue.pass_on(answer), answer);
    }

    /// Reinjects SYNs, and decides when each SYN-ACK that nftables has held back is released, until a reload or shutdown.
    pub(crate) async fn serve(self: Arc<Self>, queue: Option<SynAckQueue>, own_mark: u32) {
        let Some(mask) = MarkMask::new(own_mark) else { return };
        let queue = queue.map(Arc::new);
        let serving = async {
            if queue.is_none() {
                // Open the raw sockets only when the first SYN arrives, because an agent that gets none need not have
                // CAP_NET_RAW.
                self.syns.arrival().await;
            }
            let reinjector = Arc::new(Reinjector::open(mask)?);
            self.syns.attach(&reinjector);
            match &queue {
                Some(queue) => self.decide_all(queue, &reinjector, mask).await,
                None => loop {
                    if !self.reinject(&reinjector).await {
                        self.syns.arrival().await;
                    }
                },
            }
        };
        if let Some(Err(e)) = self.lifecycle.run_until(Phase::is_retired, serving).await {
            tracing::error!("cannot pass on SYNs and SYN-ACKs, so new connections can fail until a restart: {e}");
        }
        // Leave the nflog group explicitly, because the next process needs it now, and connections that still wait for their
        // destinations keep the socket open.
        if let Some(Err(e)) = queue.map(|queue| queue.stop_listening()) {
            tracing::warn!("cannot leave the SYN-ACKs to the next process: {e}");
        }
    }

    /// Reinjects one batch of SYNs, and returns whether more may be waiting.
    async fn reinject(&self, reinjector: &Reinjector) -> bool {
        let mut count = 0;
        for segment in iter::from_fn(|| self.syns.pop()).take(REINJECT_BATCH) {
            count += 1;
            if let Err(e) = reinjector.send(&segment.packet, segment.dest) {
                let detail =
                    format_args!("cannot send a SYN for {} by loopback; check the output chains: {e}", segment.dest);
                self.source.counters.refuse(Refusal::Busy, detail);
            }
        }
        if count == REINJECT_BATCH {
            yield_now().await;
        }
        count == REINJECT_BATCH
    }

    async fn decide_all(
        self: &Arc<Self>,
        queue: &Arc<SynAckQueue>,
        reinjector: &Reinjector,
        mask: MarkMask,
    ) -> io::Result<Infallible> {
        let mut freshness = Freshness::new(Instant::now());
        let mut poll_timer = interval(POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_syns = false;
        loop {
            // Take the time before the read, so that a delay between the two counts towards the age of packets that
            // arrive during it.
            let polled_at = Instant::now();
            match queue.try_receive()? {
                Received::Answers(received) => {
                    for passed in received {
                        let answer = match passed {
                            Passed::Answer(answer) => answer,
                            Passed::Syn { client, dest, dscp, mark } => {
                                let syn = ReportedSyn { dscp, mark: mask.number(mark), at: Instant::now() };
                                self.source.reported_syns.note((client, dest), syn);
                                continue;
                            }
                        };
                        if let Some(made_at) = freshness.admit(&answer, Instant::now()) {
                            self.decide(queue, mask.number(answer.mark), answer, made_at);
                        } else if let Err(e) = reinjector.allow_another(&answer) {
                            tracing::debug!("the connection from {} to {} may stall: {e}", answer.client, answer.dest);
                        }
                    }
                    consume_budget().await;
                }
                Received::Overflow => freshness.handle_overflow(Instant::now()),
                Received::Empty => {
                    freshness.handle_empty(polled_at);
                    if !has_syns {
                        tokio::select! {
                            biased;
                            () = self.syns.arrival() => {}
                            arrived = queue.arrival() => arrived?,
                            now = poll_timer.tick() => lock(&self.unfinished).report(now),
                        }
                    }
                    has_syns = self.reinject(reinjector).await;
                }
            }
        }
    }

    fn decide(self: &Arc<Self>, queue: &Arc<SynAckQueue>, tracked_mark: u32, answer: SynAck, made_at: Instant) {
        let (destinations, now) = (&self.source.destinations, Instant::now());
        let client = answer.client.ip();
        // While the SYN-ACK is held back, the handshake does not wait for the host's firewall.
        let handshake = Handshake { client, dest: answer.dest };
        self.handshakes().forget(handshake);

        // The routes of a new process may not be known yet. The rules judge the client's next SYN afresh.
        let forwarding = self.source.forwarding.borrow().clone();
        let Some(mark) = self.source.service_mark(&forwarding, tracked_mark, answer.client, answer.dest) else {
            return;
        };
        let may_guess = forwarding.answers_early.contains(&mark) && !self.source.reachability.is_in_doubt(mark);
        let may_release = match self.waiting.update_synack(&answer, made_at) {
            Some(false) => return,
            Some(true) => true,
            // Drop the SYN-ACK while the host has no room for the flow. The burst may have passed when the client retransmits its
            // SYN.
            None if self.source.copier.admission.should_wait((None, client)) => return,
            None => may_guess && destinations.may_send_synack_early(mark, client, answer.dest, now),
        };
        if !may_release {
            let Some(share) = self.shares.take(client, self.syns.is_proven(client), answer.dest.ip()) else {
                let detail = format_args!("too many SYNs of {client} are waiting for their destinations");
                return self.source.counters.refuse(Refusal::Busy, detail);
            };
            self.lifecycle.spawn_flow(self.clone().connect_first(queue.clone(), answer, mark, made_at, share));
        } else if may_guess
            && mark == tracked_mark
            && self.waiting.may_use_fast_path(destinations, mark, answer.dest, now)
        {
            // The fast path goes by the connection's mark, so an overwritten one would open it for other services too.
            self.handshakes().begin(handshake, now);
            log_failure(queue.vouch(&answer), &answer);
        } else {
            self.release(queue, &answer, now);
        }
    }

    /// Asks the target peer to connect to the destination while the client's SYN-ACK is held back. Accepts the client
    /// if the destination accepts the connection, and refuses the client if the destination refuses it.
    async fn connect_first(
        self: Arc<Self>,
        queue: Arc<SynAckQueue>,
        answer: SynAck,
        mark: u32,
        made_at: Instant,
        _share: Share,
    ) {
        let ends = (answer.client, answer.dest);
        let Some(free) = self.waiting.begin(&answer, made_at) else { return };
        match self.source.open_ahead(mark, answer.client, answer.dest, SYNACK_LIFETIME).await {
            Ahead::Opened(opened) => {
                let good = self.waiting.put(ends, opened, Instant::now());
                if let Some(answer) = &good {
                    self.release(&queue, answer, Instant::now());
                }
                if timeout(SYN_RETRANSMIT_WAIT, free).await.is_err()
                    && let Some(opened) = self.waiting.take(answer.client, answer.dest)
                {
                    self.source.release(*opened);
                }
            }
            Ahead::Unanswered => drop(self.waiting.take(answer.client, answer.dest)),
            Ahead::Declined => {
                self.waiting.take(answer.client, answer.dest);
                log_failure(queue.decline(&answer), &answer);
            }
            Ahead::Unreachable => {
                self.waiting.take(answer.client, answer.dest);
                log_failure(queue.deny_as_unreachable(&answer), &answer);
            }
            Ahead::Refused => {
                self.waiting.take(answer.client, answer.dest);
                log_failure(queue.deny(&answer), &answer);
            }
        }
    }
}

/// Logs a failure to send a response to a SYN. It is harmless, because the client retransmits its SYN a second later.
fn log_failure(sent: io::Result<()>, answer: &SynAck) {
    if let Err(e) = sent {
        tracing::debug!("cannot respond to the SYN from {} to {}: {e}", answer.client, answer.dest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::destinations::tests::{CLIENT, service};

    #[test]
    fn the_fast_path_stays_off_while_a_client_waits_for_the_destination() {
        let (destinations, waiting, now) = (Destinations::default(), Waiting::default(), Instant::now());
        let [client, dest, other] = ["10.0.0.1:4000", "192.0.2.1:80", "192.0.2.2:80"].map(|at| at.parse().unwrap());
        for dest in [dest, other].repeat(8) {
            destinations.learn(&service(), CLIENT, dest, true, now);
        }
        let fast_paths = || [dest, other].map(|dest| waiting.may_use_fast_path(&destinations, 1, dest, now));
        let _place = waiting.begin(&SynAck::between(client, dest), now);
        assert_eq!(fast_paths(), [false, true]);
        waiting.take(client, dest);
        assert_eq!(fast_paths(), [true, true]);
    }
}
