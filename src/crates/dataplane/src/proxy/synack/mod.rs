//! When the client of a captured connection hears that it is open.
//!
//! The kernel answers for the destination before anybody has asked it. So a rule gives the answer to the engine
//! (`os::answers`), which passes most on at once: the request then needs one round trip. Where that might be a false
//! promise, the exit dials first, and the client hears what the destination says, as with plain routing: for a port that
//! was closed the last time, and for a new destination by IPv6, since clients that have both families choose by this
//! answer (RFC 8305). A stream opened so waits for its client: the destination sees one connection, not a trial and another.
//!
//! For a destination that takes one connection after the other the engine vouches: the kernel then answers by itself for a
//! moment, and clients do not wait for the engine.
//!
//! Two kinds of SYN-ACK are never passed on, so that the client sends its SYN again: those for a target that is down
//! (`reachability`), and those whose connection the kernel has forgotten (`freshness`).

pub(super) mod freshness;

use super::reachability::Reachability;
use crate::{
    Core,
    limits::{CLIENT_WITHIN, MAX_EXCEPTIONS},
    source::{self, Ahead, Opened},
};
use arctic_core::{
    model::{Finding, Findings, lock},
    routing::ForwardedService,
};
use arctic_host::kernel::{ANSWERS_GROUP, MarkMask, VOUCHED_FOR};
use arctic_linux::answers::{Answers, Received, SynAck, other_listener};
use arctic_transport::recent::Recent;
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
    sync::oneshot,
    task::coop::consume_budget,
    time::{Instant, MissedTickBehavior, interval, timeout},
};

/// Client and destination.
type Ends = (SocketAddr, SocketAddr);

/// By then a client that was not answered has asked again, for the second time.
const ASKED_AGAIN_WITHIN: Duration = Duration::from_secs(4);
/// A destination is in steady use once it has taken so many connections, each within `VOUCHED_FOR` of the one before.
const STEADY_FROM: u32 = 8;
const MAX_STEADY: usize = 4096;

/// Listens for answers; without it every client is answered at once.
pub(crate) fn listen(own_mark: u32, findings: &Findings) -> Option<Answers> {
    let opened = MarkMask::new(own_mark).map(Answers::open)?;
    let found = opened.as_ref().err().map(|e| {
        let (why, fix) = match other_listener() {
            Some(process) => (
                format!("process {process} listens to nflog group {ANSWERS_GROUP}"),
                format!("Check what process {process} is. Stop it or give it another group, then restart the agent."),
            ),
            None => (
                e.to_string(),
                "Check that the kernel has the modules nft_log and nfnetlink_log and that the agent has CAP_NET_RAW, \
                 then restart the agent."
                    .to_owned(),
            ),
        };
        let cause = format!(
            "the agent cannot hold back SYN-ACKs, so clients can connect to closed ports and to targets that are \
             down: {why}"
        );
        Finding::new("answers.unheard", cause, fix)
    });
    findings.set("answers", found.into_iter().collect());
    opened.ok()
}

pub(crate) struct Welcome {
    /// Destinations of services, by mark, that differ from most of their family: by IPv4 those that did not answer, by
    /// IPv6 those that did.
    exceptions: Mutex<Recent<(u32, SocketAddr)>>,
    /// When a client was first promised a destination from which none has come since. Many health checks go without
    /// completing their connection, so that nobody would ever ask the exit.
    promised: Mutex<BTreeMap<(u32, SocketAddr), Instant>>,
    /// How many connections a destination has taken in a row, and when the last.
    taken: Mutex<BTreeMap<(u32, SocketAddr), (u32, Instant)>>,
    asked: Mutex<BTreeMap<Ends, Asked>>,
    pub reachability: Reachability,
}

/// A connection whose client waits for the exit, or has its answer and is about to come.
struct Asked {
    opened: Option<Opened>,
    /// The kernel's last one, and when it was made.
    answer: (SynAck, Instant),
    /// Dropped, it tells that the place is free.
    _held: oneshot::Sender<Infallible>,
}

impl Default for Welcome {
    fn default() -> Self {
        let exceptions = Mutex::new(Recent::new(MAX_EXCEPTIONS));
        Self {
            exceptions,
            promised: Mutex::default(),
            taken: Mutex::default(),
            asked: Mutex::default(),
            reachability: Reachability::default(),
        }
    }
}

impl Welcome {
    /// What the exit said of a destination.
    pub fn learn(&self, service: &ForwardedService, dest: SocketAddr, answers: bool, now: Instant) {
        let Some(mark) = service.mark else { return };
        let mut taken = lock(&self.taken);
        if taken.len() >= MAX_STEADY {
            taken.clear();
        }
        let (in_a_row, last) = taken.entry((mark, dest)).or_insert((0, now));
        let before = if now - *last < VOUCHED_FOR { *in_a_row } else { 0 };
        (*in_a_row, *last) = (if answers { before.saturating_add(1) } else { 0 }, now);
        drop(taken);
        let mut exceptions = lock(&self.exceptions);
        if answers == dest.is_ipv4() {
            exceptions.remove(&(mark, dest));
        } else {
            exceptions.insert((mark, dest));
        }
    }

    /// A client that was answered has come.
    pub fn came(&self, service: &ForwardedService, dest: SocketAddr) {
        if let Some(mark) = service.mark {
            lock(&self.promised).remove(&(mark, dest));
        }
    }

    fn may_promise(&self, mark: u32, dest: SocketAddr, now: Instant) -> bool {
        if lock(&self.exceptions).contains(&(mark, dest)) == dest.is_ipv4() {
            return false;
        }
        let mut promised = lock(&self.promised);
        if promised.len() >= MAX_EXCEPTIONS {
            promised.clear();
        }
        let since = *promised.entry((mark, dest)).or_insert(now);
        let may = now - since < CLIENT_WITHIN;
        if !may {
            promised.remove(&(mark, dest));
        }
        may
    }

    fn is_in_steady_use(&self, mark: u32, dest: SocketAddr, now: Instant) -> bool {
        let taken = lock(&self.taken);
        taken.get(&(mark, dest)).is_some_and(|(in_a_row, last)| *in_a_row >= STEADY_FROM && now - *last < VOUCHED_FOR)
    }

    /// Not while some client of the destination waits for the exit: the kernel would let that one in too.
    fn may_vouch(&self, mark: u32, dest: SocketAddr, now: Instant) -> bool {
        self.is_in_steady_use(mark, dest, now)
            && !lock(&self.asked).iter().any(|((_, of), asked)| *of == dest && asked.opened.is_none())
    }

    /// The stream that waits for this client.
    pub fn take(&self, client: SocketAddr, dest: SocketAddr) -> Option<Opened> {
        lock(&self.asked).remove(&(client, dest))?.opened
    }

    /// Of a client that waits already: whether it may hear this answer.
    fn is_let_in(&self, answer: &SynAck, now: Instant) -> Option<bool> {
        let mut asked = lock(&self.asked);
        let known = asked.get_mut(&(answer.client, answer.dest))?;
        known.answer = (answer.clone(), now);
        Some(known.opened.is_some())
    }

    /// Ends when the place is free; nothing if it is taken.
    fn begin(&self, answer: &SynAck, now: Instant) -> Option<oneshot::Receiver<Infallible>> {
        let mut asked = lock(&self.asked);
        let ends = (answer.client, answer.dest);
        if asked.contains_key(&ends) {
            return None;
        }
        let (held, free) = oneshot::channel();
        asked.insert(ends, Asked { opened: None, answer: (answer.clone(), now), _held: held });
        Some(free)
    }

    /// The answer that the client may hear now; none if it has to ask again first.
    fn put(&self, ends: Ends, opened: Opened, now: Instant) -> Option<SynAck> {
        let mut asked = lock(&self.asked);
        let known = asked.get_mut(&ends)?;
        known.opened = Some(opened);
        let (answer, made_at) = &known.answer;
        (now - *made_at < ANSWER_GOOD_FOR).then(|| answer.clone())
    }
}

/// Decides on answers until the engine retires.
pub(crate) async fn serve(core: Arc<Core>, answers: Answers) {
    let Some(mask) = MarkMask::new(core.own_mark) else { return };
    let answers = Arc::new(answers);
    if let Some(Err(e)) = core.retired.run_until_cancelled(decide_all(&core, &answers, mask)).await {
        tracing::error!("cannot read held SYN-ACKs any more, so new connections fail until the agent restarts: {e}");
    }
}

async fn decide_all(core: &Arc<Core>, answers: &Arc<Answers>, mask: MarkMask) -> io::Result<Infallible> {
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
                        decide(core, answers, mask.number(answer.mark), answer, made_at);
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

fn decide(core: &Arc<Core>, answers: &Arc<Answers>, mark: u32, answer: SynAck, made_at: Instant) {
    let (welcome, now) = (&core.welcome, Instant::now());
    let is_in_doubt = welcome.reachability.is_in_doubt(core, mark);
    let may_hear = match welcome.is_let_in(&answer, made_at) {
        Some(false) => return,
        Some(true) => true,
        None => !is_in_doubt && welcome.may_promise(mark, answer.dest, now),
    };
    if !may_hear {
        core.spawn(ask(core.clone(), answers.clone(), answer, mark, made_at));
    } else if !is_in_doubt && welcome.may_vouch(mark, answer.dest, now) {
        log_failure(answers.vouch(&answer), &answer);
    } else {
        log_failure(answers.pass_on(&answer), &answer);
    }
}

/// Answers a client as the destination does.
async fn ask(core: Arc<Core>, answers: Arc<Answers>, answer: SynAck, mark: u32, made_at: Instant) {
    let ends = (answer.client, answer.dest);
    let Some(free) = core.welcome.begin(&answer, made_at) else { return };
    match source::open_ahead(&core, mark, answer.client, answer.dest).await {
        Ahead::Opened(opened) => {
            let good = core.welcome.put(ends, *opened, Instant::now());
            if let Some(answer) = &good {
                log_failure(answers.pass_on(answer), answer);
            }
            if timeout(if good.is_some() { CLIENT_WITHIN } else { ASKED_AGAIN_WITHIN }, free).await.is_err()
                && let Some(opened) = core.welcome.take(answer.client, answer.dest)
            {
                opened.leave(&core);
            }
        }
        Ahead::Unanswered => drop(core.welcome.take(answer.client, answer.dest)),
        Ahead::Refused => {
            core.welcome.take(answer.client, answer.dest);
            log_failure(answers.deny(&answer), &answer);
        }
    }
}

/// A client that gets no answer sends its SYN again a second later.
fn log_failure(sent: io::Result<()>, answer: &SynAck) {
    if let Err(e) = sent {
        tracing::debug!("cannot answer {} for {}: {e}", answer.client, answer.dest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{PeerId, Rng, Transport, UnixTime};

    fn service() -> ForwardedService {
        let peer = |n| PeerId::mint(UnixTime::from_ms(n), &mut Rng::from_seed([1; 32]));
        ForwardedService {
            source: peer(1),
            target: peer(2),
            other_targets: vec![],
            transport: Transport::Tcp,
            transparent: false,
            limit_mbps: 0,
            mark: Some(1),
            routes: vec![],
            whole_interface: false,
        }
    }

    #[test]
    fn a_destination_is_in_steady_use_from_the_eighth_connection_in_a_row_until_a_pause_or_a_refusal() {
        let (welcome, service, dest) = (Welcome::default(), service(), "192.0.2.1:80".parse().unwrap());
        let mut now = Instant::now();
        let mut is_steady_after = |times, every_ms, answers| {
            for _ in 0..times {
                now += Duration::from_millis(every_ms);
                welcome.learn(&service, dest, answers, now);
            }
            assert!(!welcome.is_in_steady_use(2, dest, now), "another service leads to another site");
            assert!(!welcome.is_in_steady_use(1, dest, now + Duration::from_millis(200)));
            welcome.is_in_steady_use(1, dest, now)
        };
        assert!(!is_steady_after(7, 199, true));
        assert!(is_steady_after(1, 199, true));
        assert!(!is_steady_after(1, 1, false));
        assert!(!is_steady_after(7, 1, true));
        assert!(!is_steady_after(20, 200, true));
    }

    #[test]
    fn nobody_vouches_for_a_destination_while_a_client_waits_to_hear_of_it() {
        let (welcome, now) = (Welcome::default(), Instant::now());
        let [client, dest, other] = ["10.0.0.1:4000", "192.0.2.1:80", "192.0.2.2:80"].map(|at| at.parse().unwrap());
        for dest in [dest, other].repeat(8) {
            welcome.learn(&service(), dest, true, now);
        }
        let vouched = || [dest, other].map(|dest| welcome.may_vouch(1, dest, now));
        let _waiting = welcome.begin(&SynAck::between(client, dest), now);
        assert_eq!(vouched(), [false, true]);
        welcome.take(client, dest);
        assert_eq!(vouched(), [true, true]);
    }

    #[test]
    fn a_closed_port_is_promised_once_and_a_new_destination_by_ipv6_not_before_it_answers() {
        let (welcome, service) = (Welcome::default(), service());
        let [v4, v6]: [SocketAddr; 2] = ["192.0.2.1:80", "[2001:db8::1]:80"].map(|dest| dest.parse().unwrap());
        let start = Instant::now();
        let promises = |mark, now| [v4, v6].map(|dest| welcome.may_promise(mark, dest, now));
        assert_eq!(promises(1, start), [true, false]);
        for answers in [false, true, false] {
            [v4, v6].into_iter().for_each(|dest| welcome.learn(&service, dest, answers, start));
            assert_eq!(promises(1, start), [answers; 2]);
            assert_eq!(promises(2, start), [true, false], "another service leads to another site");
        }
        [v4, v6].into_iter().for_each(|dest| welcome.learn(&service, dest, true, start));
        let later = start + CLIENT_WITHIN;
        assert_eq!(promises(1, later), [false; 2], "nobody has come");
        assert_eq!(promises(1, later), [true; 2], "the exit was asked");
        [v4, v6].into_iter().for_each(|dest| welcome.came(&service, dest));
        assert_eq!(promises(1, later + CLIENT_WITHIN), [true; 2]);
    }
}
