//! Tests the opening of a stream against a model of target peers that restart, reload and fail over, on a network that
//! delays and loses anything. The server must get the client's request at most once, and exactly once if the stream opens.

use super::*;
use arctic_core::model::Rng;
use std::collections::BTreeSet;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Life {
    Serving,
    Draining,
    Dead,
}

struct Process {
    target: u8,
    life: Life,
    instance: Instance,
    seen: BTreeSet<u64>,
}

/// A connection to one process. What was sent on it can arrive even after the source peer has closed it.
#[derive(Default)]
struct Connection {
    process: usize,
    has_header: bool,
    ticket: Option<u64>,
    has_data: bool,
    verdict: Option<Verdict>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Accepted,
    Repeated,
    Declined,
}

struct World {
    rng: Rng,
    now: Instant,
    plan: Plan,
    /// The service's current target.
    target: u8,
    processes: Vec<Process>,
    connections: Vec<Connection>,
    ticket: u64,
}

impl World {
    fn one_in(&mut self, n: u64) -> bool {
        self.rng.below(n) == 0
    }

    fn start_process(&mut self, target: u8, predecessors: Life) {
        let running = self.processes.iter_mut().filter(|old| old.target == target && old.life != Life::Dead);
        running.for_each(|old| old.life = predecessors);
        let instance = Instance(self.rng.bytes());
        self.processes.push(Process { target, life: Life::Serving, instance, seen: BTreeSet::new() });
    }

    fn arrive(&mut self, connection: usize) {
        let (declines, connection) = (self.one_in(2), &mut self.connections[connection]);
        let process = &mut self.processes[connection.process];
        if connection.has_header && connection.verdict.is_none() {
            connection.verdict = match process.life {
                Life::Dead => None,
                Life::Draining if declines => Some(Verdict::Declined),
                _ if connection.ticket.is_none_or(|ticket| process.seen.insert(ticket)) => Some(Verdict::Accepted),
                _ => Some(Verdict::Repeated),
            };
        }
    }

    fn pass_time(&mut self) {
        for connection in 0..self.connections.len() {
            if self.one_in(3) {
                self.arrive(connection);
            }
        }
        match self.rng.below(16) {
            0 => self.start_process(self.target, Life::Dead),
            1 => self.start_process(self.target, Life::Draining),
            2 => self.target ^= 1,
            _ => {}
        }
    }

    /// Adds a connection. Only one that is dialled is certain to reach the target's newest process.
    fn connect(&mut self, target: u8, how: Connect, needs_instance: bool) -> Connected {
        let leg = match how {
            Connect::Session(_) => Leg::Kcp,
            Connect::PoolOrDial if self.one_in(4) => Leg::Fresh,
            Connect::PoolOrDial | Connect::Pool => Leg::Pooled,
            Connect::Dial => Leg::Fresh,
        };
        assert!(self.plan == Plan::KcpThenTcp || (leg == Leg::Kcp) == (self.plan == Plan::Kcp));
        let age = usize::from(leg != Leg::Fresh && self.one_in(2));
        let newest_first = (0..self.processes.len()).rev().filter(|at| self.processes[*at].target == target);
        let process = newest_first.take(1 + age).min().unwrap();
        self.connections.push(Connection { process, ..Connection::default() });
        let instance = (leg != Leg::Fresh || needs_instance).then_some(self.processes[process].instance);
        Connected { leg, instance, round_trip: Duration::from_millis(100) }
    }

    fn status(&mut self, target: u8) -> Status {
        let is_target_down = target != self.target;
        Status { is_acknowledged: self.one_in(5), last_ack: None, is_target_down }
    }

    fn reply(&mut self, connection: usize) -> Option<Reply> {
        Some(match (self.rng.below(16), self.connections[connection].verdict) {
            (0, _) => Reply::ClientLeft,
            (1, _) => Reply::Broken(io::ErrorKind::ConnectionReset.into()),
            (2 | 3, _) => Reply::Broken(io::ErrorKind::NotConnected.into()),
            (8.., Some(Verdict::Accepted)) => Reply::Accepted,
            (8.., Some(Verdict::Repeated)) => Reply::Refused(StreamRefusal::Repeated),
            (8.., Some(Verdict::Declined)) => Reply::Declined,
            _ => return None,
        })
    }

    /// Drives one attempt like `Source::open`, and returns `None` if the stream goes on to another attempt.
    fn attempt(&mut self) -> Option<Outcome> {
        let (timing, target, mut legs) = (Timing::default(), self.target, [None; 3]);
        let mut attempt = HedgedAttempt::new(self.plan, PeerId::from_bytes([target; 16]), &timing);
        loop {
            let unread = |sent: &Connection| !sent.has_data || sent.verdict == Some(Verdict::Declined);
            assert!(attempt.has_data_left() || self.connections.iter().all(unread));
            assert!(!attempt.has_data_left() || self.connections.iter().any(|sent| sent.has_data));
            if self.target != target && !attempt.has_data_left() {
                return None;
            }
            let open = move |leg: Leg| -> usize { legs[leg as usize].expect("an action names only open legs") };
            match attempt.poll_action().expect("every result is followed by an action") {
                Action::Connect(Connect::Pool) if self.one_in(4) => attempt.handle_empty_pool(),
                Action::Connect(_) if self.one_in(6) => {
                    attempt.handle_connect_failure(self.now, refused(Refusal::TargetUnreachable, "down"))
                }
                Action::Connect(how) => {
                    self.pass_time();
                    let connected = self.connect(target, how, attempt.needs_instance());
                    assert_eq!(legs[connected.leg as usize].replace(self.connections.len() - 1), None);
                    attempt.handle_connected(self.now, connected);
                }
                Action::Send(leg) => {
                    self.ticket += u64::from(attempt.is_first_copy());
                    let connection = &mut self.connections[open(leg)];
                    (connection.has_header, connection.ticket) = (true, Some(self.ticket));
                }
                Action::Wait { leg, until, .. } => {
                    self.connections[open(leg)].has_data |= self.one_in(2);
                    let Connection { has_data, process, .. } = self.connections[open(leg)];
                    attempt.handle_progress(has_data, self.one_in(2).then_some(self.processes[process].instance));
                    self.pass_time();
                    if let Some(reply) = self.reply(open(leg)) {
                        attempt.handle_reply(self.now, reply);
                    } else {
                        self.now = until;
                        attempt.handle_timeout(until, self.status(target), || has_data);
                    }
                }
                Action::Inspect(leg) => {
                    open(leg);
                    attempt.handle_status(self.now, self.status(target));
                }
                Action::LiftUserTimeout(leg) => _ = open(leg),
                Action::Close(leg) | Action::Release(leg) => assert!(legs[leg as usize].take().is_some()),
                Action::DiscardIdle => assert_ne!(self.plan, Plan::Kcp),
                Action::Finish(Outcome::Failed(why)) if why.blames_path() && !attempt.has_data_left() => return None,
                Action::Finish(outcome) => {
                    if let Outcome::Opened(leg) = outcome {
                        // The copy loop sends whatever has not been sent on this leg.
                        self.connections[open(leg)].has_data = true;
                    }
                    return Some(outcome);
                }
            }
        }
    }
}

#[test]
fn a_request_reaches_the_server_at_most_once_across_restarts_reloads_and_failovers() {
    let mut seeds = Rng::from_seed([1; 32]);
    for plan in [Plan::Tcp, Plan::Kcp, Plan::KcpThenTcp] {
        let (mut resent, mut moved) = (0, 0);
        for case in 0..5000 {
            let (rng, now) = (seeds.fork(), Instant::now());
            let mut world = World { rng, now, plan, target: 0, processes: vec![], connections: vec![], ticket: 0 };
            (0..2).for_each(|target| world.start_process(target, Life::Dead));
            let outcome = (0..100).find_map(|_| world.attempt()).expect("the stream opens or fails");
            (0..world.connections.len()).for_each(|connection| world.arrive(connection));
            let sent = || world.connections.iter().filter(|connection| connection.has_data);
            let served: Vec<_> = sent().filter(|connection| connection.verdict == Some(Verdict::Accepted)).collect();
            assert!(served.len() <= 1, "{plan:?}, case {case}: the server got the request twice");
            if let Outcome::Opened(_) = outcome {
                assert_eq!(served.len(), 1, "{plan:?}, case {case}");
                resent += usize::from(sent().count() > 1);
                moved += usize::from(world.processes[served[0].process].target);
            }
        }
        assert!(resent > 50 && moved > 50, "{plan:?}: only {resent} requests were sent again, and {moved} failed over");
    }
}
