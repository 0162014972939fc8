//! Hosts that run the real session in virtual time. This module does what the data plane's driver does.

mod attacker;
mod network;
mod timing;
mod witness;

pub(crate) use attacker::Attacker;
pub(crate) use network::Rival;
pub(crate) use timing::{Queue, TIMER_NS, Timing, mono, ns};

use crate::line::Line;
use arctic_core::model::{HostUplinks, Mono, Path, PeerId, Rng, SigningKey, Uplink, UplinkRole};
use arctic_transport::{
    Instance,
    budget::Budget,
    session::{Addressee, Event, Identity, Peer, Reject, Responder, addressee},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};
use witness::Witness;

pub(crate) const PORT: u16 = 51840;
const HOSTS_MAX: usize = 256;
/// The application refills its send buffers after this many packets.
const SEND_BATCH: usize = 64;

/// One end of a session: what a process of `host` has for the host `other`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct End {
    pub host: usize,
    /// The number of processes that started earlier, on any host.
    pub process: usize,
    pub other: usize,
}

/// The programs that use the sessions.
pub(crate) trait Application {
    /// Reads and writes whatever it can.
    fn serve(&mut self, now: Mono, end: End, peer: &mut Peer);
    fn on_event(&mut self, now: Mono, end: End, peer: &mut Peer, event: &Event);
    /// Returns when `host` next has something to send to `other`.
    fn due_ns(&self, host: usize, other: usize) -> Option<u64>;
}

struct Process {
    number: usize,
    identity: Arc<Identity>,
    responder: Responder,
    peers: BTreeMap<usize, Box<Peer>>,
}

#[derive(Default)]
pub(crate) struct Host {
    pub lines: Vec<Line>,
    /// The newest process comes last, and the others drain.
    processes: Vec<Process>,
    /// The number of each spare port, by port.
    spares: Vec<u64>,
    /// The index of the task for each other host.
    tasks: BTreeMap<usize, usize>,
}

/// Drives the sessions of one host with another.
struct Task {
    hosts: [usize; 2],
    timing: Timing,
    inbox: Queue<(Path, Vec<u8>)>,
    due_ns: u64,
}

pub(crate) struct World<A> {
    pub now: Mono,
    pub hosts: Vec<Host>,
    pub application: A,
    pub rng: Rng,
    pub history: Vec<String>,
    pub witness: Witness,
    pub attacker: Option<Attacker>,
    network: network::Network,
    /// The two tasks of a pair of hosts differ in the lowest bit of their index.
    tasks: Vec<Task>,
    started: usize,
}

pub(crate) fn rng(seed: u64) -> Rng {
    Rng::from_seed(std::array::from_fn(|at| seed.to_be_bytes()[at % 8]))
}

pub(crate) fn id(host: usize) -> PeerId {
    PeerId::from_bytes([host as u8; 16])
}

fn host_of(peer: PeerId) -> usize {
    peer.to_bytes()[0].into()
}

fn key(host: usize) -> SigningKey {
    SigningKey::from_seed([host as u8 + 1; 32])
}

fn public_key(host: usize) -> [u8; 32] {
    static KEYS: [OnceLock<[u8; 32]>; HOSTS_MAX] = [const { OnceLock::new() }; HOSTS_MAX];
    *KEYS[host].get_or_init(|| key(host).x25519_public().0)
}

fn instance(process: usize) -> Instance {
    Instance((process as u64).to_be_bytes())
}

fn identity(host: usize, process: usize) -> Arc<Identity> {
    Identity::new(key(host).x25519_secret(), true, true, true, instance(process), PORT, Budget::for_memory(4 << 30))
}

fn new_peer(now: Mono, identity: Arc<Identity>, process: usize, other: usize, rng: Rng) -> Box<Peer> {
    // No two processes share an index, so that the witness can tell their keys apart.
    let index = (process * HOSTS_MAX + other) as u16;
    Box::new(Peer::new(now, identity, id(other), public_key(other), index, rng))
}

impl Host {
    pub(crate) fn identity(&self) -> &Identity {
        &self.processes.last().expect("the host runs").identity
    }

    /// Returns what all processes have for each other host.
    pub(crate) fn peers(&mut self) -> impl Iterator<Item = (&usize, &mut Box<Peer>)> {
        self.processes.iter_mut().flat_map(|process| &mut process.peers)
    }

    /// A host names its uplinks if it has several. With `has_meters`, those that are not primary are metered.
    pub(crate) fn uplinks(&self, has_meters: bool) -> HostUplinks {
        let named = (0..).zip(&self.lines).filter(|_| self.lines.len() > 1).map(|(slot, line)| {
            let (role, addresses) = (line.role, vec![line.address()]);
            let is_metered = has_meters && role != UplinkRole::Primary;
            (u32::from(slot) + 1, Uplink { slot, role, is_metered, is_preferred: slot == 0, addresses })
        });
        HostUplinks { uplinks: named.collect(), ..HostUplinks::default() }
    }
}

impl<A: Application> World<A> {
    /// Returns hosts with these lines and without processes. The two hosts of each pair trust each other.
    pub(crate) fn new(
        rng: Rng,
        lines: Vec<Vec<Line>>,
        pairs: impl Iterator<Item = [usize; 2]>,
        application: A,
    ) -> Self {
        let hosts = lines.into_iter().map(|lines| Host { lines, ..Host::default() }).collect();
        let (now, history, witness, attacker, network, tasks, started) = Default::default();
        let mut world = Self { now, hosts, application, rng, history, witness, attacker, network, tasks, started };
        for hosts @ [host, other] in pairs.flat_map(|[first, second]| [[first, second], [second, first]]) {
            world.hosts[host].tasks.insert(other, world.tasks.len());
            world.tasks.push(Task { hosts, timing: Timing::exact(), inbox: Queue::default(), due_ns: 0 });
        }
        (0..world.hosts.len()).for_each(|host| world.change_addresses(host));
        world
    }

    pub(crate) fn note(&mut self, text: impl std::fmt::Display) {
        self.history.push(format!("{:8.3} {text}", self.now.since_start().as_secs_f64()));
    }

    /// Starts a new process, and returns its number. A reload lets the earlier ones drain, and a restart kills them.
    pub(crate) fn spawn(&mut self, host: usize, is_reload: bool) -> usize {
        let (number, identity, mut peers) = (self.started, identity(host, self.started), BTreeMap::new());
        let Host { processes: earlier, tasks, .. } = &mut self.hosts[host];
        for &other in tasks.keys() {
            let mut peer = new_peer(self.now, identity.clone(), number, other, self.rng.fork());
            peer.remember(earlier.last().map(|process| process.peers[&other].remembered()).unwrap_or_default());
            peer.set_predecessors(earlier.iter().filter(|_| is_reload).map(|old| instance(old.number)).collect());
            peers.insert(other, peer);
        }
        earlier.retain(|_| is_reload);
        for peer in earlier.iter_mut().flat_map(|process| process.peers.values_mut()) {
            peer.retire();
            peer.leave();
        }
        earlier.push(Process { number, responder: Responder::new(identity.clone(), self.rng.fork()), identity, peers });
        if !is_reload {
            self.close_sockets(host);
        }
        self.started += 1;
        number
    }

    /// Hides a host's other sessions from the one with `other`, as if another host behind the same lines had it.
    pub(crate) fn separate(&mut self, host: usize, other: usize) {
        let Process { number, peers, .. } = self.hosts[host].processes.last_mut().expect("the host runs");
        peers.insert(other, new_peer(self.now, identity(host, *number), *number, other, self.rng.fork()));
    }

    /// Returns what a host's newest process has for another host.
    pub(crate) fn peer(&mut self, host: usize, other: usize) -> &mut Peer {
        let newest = self.hosts[host].processes.last_mut();
        newest.and_then(|process| process.peers.get_mut(&other)).expect("the hosts trust each other")
    }

    pub(crate) fn timing(&mut self, host: usize, other: usize) -> &mut Timing {
        &mut self.tasks[self.hosts[host].tasks[&other]].timing
    }

    /// Lets a host attend to another at once.
    pub(crate) fn wake(&mut self, host: usize, other: usize) {
        self.tasks[self.hosts[host].tasks[&other]].due_ns = 0;
    }

    /// Advances the virtual time. It panics if an invariant of the witness or of the application is violated.
    pub(crate) fn run_for(&mut self, time: Duration) {
        let (mut now, end, mut passes) = (ns(self.now), ns(self.now + time), 0);
        (0..self.tasks.len()).for_each(|task| self.schedule(task));
        while now < end {
            self.run_network(now);
            for task in 0..self.tasks.len() {
                if self.tasks[task].due_ns <= now {
                    self.run_task(now, task);
                }
            }
            self.run_rivals(now);
            let next = self.tasks.iter().fold(end.min(self.network.due_ns()), |next, task| next.min(task.due_ns));
            passes = if next <= now { passes + 1 } else { 0 };
            assert!(passes < 100, "a timer is always due:\n{}", self.history.join("\n"));
            now = now.max(next);
            self.now = mono(now);
        }
    }

    /// Makes sure that a task wakes up for its next timer, datagram or write.
    fn schedule(&mut self, task: usize) {
        let Task { hosts: [host, other], timing, inbox, due_ns } = &mut self.tasks[task];
        let timers = self.hosts[*host].processes.iter().filter_map(|process| process.peers[other].poll_timeout());
        let wakes = timing.wakes_ns(ns(self.now), timers.min().map(ns), inbox.due_ns());
        let serves = self.application.due_ns(*host, *other).map_or(u64::MAX, |due| timing.serves_ns(ns(self.now), due));
        *due_ns = wakes.min(*due_ns).min(serves);
    }

    fn run_task(&mut self, now: u64, task: usize) {
        let [host, other] = self.tasks[task].hosts;
        self.tasks[task].timing.plan_stall(now);
        for _ in 0..self.tasks[task].timing.batch_max {
            let Some((path, datagram)) = self.tasks[task].inbox.pop(now) else { break };
            self.receive(host, path, &datagram);
        }
        self.tasks[task].due_ns = u64::MAX;
        (0..self.hosts[host].processes.len()).for_each(|process| self.drive(task, process));
        self.schedule(task);
        // A flow with its own congestion control gets its acknowledgements outside the session.
        if let Some(due_ns) = self.application.due_ns(other, host) {
            let other = &mut self.tasks[task ^ 1];
            other.due_ns = other.due_ns.min(other.timing.serves_ns(now, due_ns));
        }
    }

    fn drive(&mut self, task: usize, process: usize) {
        let (now, [host, other]) = (self.now, self.tasks[task].hosts);
        let Process { number, peers, .. } = &mut self.hosts[host].processes[process];
        let (end, peer) = (End { host, process: *number, other }, peers.get_mut(&other).expect("the peer exists"));
        let (mut sent, mut events, mut out) = (vec![], vec![], vec![]);
        peer.handle_timeout(now);
        while let Some(event) = peer.poll_event() {
            self.application.on_event(now, end, peer, &event);
            if !matches!(event, Event::Stream(..)) {
                events.push(event);
            }
        }
        loop {
            if sent.len().is_multiple_of(SEND_BATCH) {
                self.application.serve(now, end, peer);
            }
            out.reserve(1500);
            let Some(transmit) = peer.poll_transmit(now, &mut out) else { break };
            self.witness.on_sent(end, transmit.path, &out);
            sent.push((transmit, std::mem::take(&mut out)));
        }
        sent.into_iter().for_each(|(transmit, datagram)| _ = self.send(task, transmit, datagram));
        for event in events {
            if matches!(event, Event::Lost(_)) {
                self.witness.on_session_lost(end);
            }
            match event {
                Event::Note { to, note } => {
                    let peers = &mut self.hosts[host].processes[process].peers;
                    peers.entry(host_of(to)).and_modify(|peer| peer.handle_note(now, id(other), note));
                    self.schedule(self.hosts[host].tasks[&host_of(to)]);
                }
                Event::Relayed { datagram, .. } => self.receive(host, Path::Relayed { relay: id(other) }, &datagram),
                Event::Path(change) => {
                    let (path, slot, health) = (change.path, change.slot, change.health.text());
                    let (role, reason) = (if change.is_preferred { " and preferred" } else { "" }, change.reason);
                    self.note(format!("{host}.{process} to {other}: {path} by {slot:?} is {health}{role}: {reason}"));
                }
                Event::Established(_) | Event::Lost(_) => self.note(format!("{host}.{process} to {other}: {event:?}")),
                Event::Stream(..) | Event::Echo { .. } => {}
            }
        }
    }

    /// Hands a datagram to the newest process that accepts it.
    pub(crate) fn receive(&mut self, host: usize, path: Path, datagram: &[u8]) {
        for Process { number, responder, peers, .. } in self.hosts[host].processes.iter_mut().rev() {
            let (other, handled) = match addressee(datagram) {
                Some(Addressee::Responder) => {
                    let Ok(initiation) = responder.read(self.now, path, datagram) else { return };
                    // If the key is a stranger's, some peer gets the initiation and must reject it.
                    let sender = peers.iter_mut().max_by_key(|(n, _)| public_key(**n) == initiation.key());
                    let (other, peer) = sender.expect("a host has a peer");
                    (*other, peer.handle_initiation(self.now, path, initiation))
                }
                Some(Addressee::Peer(index)) => {
                    let other = usize::from(index) % HOSTS_MAX;
                    let Some(peer) = peers.get_mut(&other) else { return };
                    (other, peer.handle_datagram(self.now, path, datagram))
                }
                None => return,
            };
            match handled {
                Ok(()) => {
                    self.witness.on_accepted(End { host, process: *number, other }, path, datagram);
                    return self.wake(host, other);
                }
                Err(Reject::Index | Reject::Seal | Reject::Replay) => {}
                // The process may want to test its paths, to tell a restart from a clone.
                Err(Reject::Elsewhere) => {
                    self.tasks.iter_mut().filter(|task| task.hosts == [host, other]).for_each(|task| task.due_ns = 0);
                }
                Err(Reject::Violation(violation)) => panic!("{violation}:\n{}", self.history.join("\n")),
                Err(_) => return,
            }
        }
    }
}
