//! The simulated world, which has nodes, links and one event queue in virtual time. Nothing happens between two events.

use super::{
    faults::{Fault, Kind},
    invariants::{InvariantChecker, Violation},
    message::{Encoding, Message, PeerReply},
    network::Network,
    node::{Node, ReplyTo},
    requests,
    trace::{Detail, Trace},
    workload::Op,
};
use arctic_cluster::license::{Features, LicenseDocument, Terms, TrustRoots};
use arctic_core::model::{CustomerId, LicenseId, Mono, Rng, SigningKey, UnixTime};
use sha2::{Digest, Sha256};
use std::{
    cmp::{Ordering, Reverse as Least},
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

pub use super::workload::Work;

/// The parameters of a run of the state-machine simulator (harness A).
#[derive(Debug, Clone)]
pub struct Options {
    pub seed: u64,
    pub nodes: usize,
    /// Whether to sign with Ed25519 instead of keyed hashes. A release build always uses Ed25519.
    pub real_crypto: bool,
    pub encoding: Encoding,
    pub detail: Detail,
    /// Whether requests between peers are signed and verified.
    pub authenticates: bool,
    /// Whether each node compiles and applies an nftables ruleset.
    pub reconciles: bool,
    pub max_nodes: u32,
    pub max_services: u32,
    /// The lifetime of the licenses that the nodes are issued.
    pub license_lasts: Duration,
    /// The nodes with this index or a higher one belong to a second customer.
    pub foreigners_from: usize,
}

impl Options {
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self {
            seed,
            nodes,
            real_crypto: false,
            encoding: Encoding::Values,
            detail: Detail::Recent,
            authenticates: true,
            reconciles: true,
            max_nodes: 20_000,
            max_services: 100_000,
            license_lasts: Duration::from_secs(365 * 24 * 3600),
            foreigners_from: usize::MAX,
        }
    }
}

/// An entry of the event queue.
pub enum Event {
    /// A timer of one of the node's state machines is due.
    Wake {
        node: usize,
        boot: u64,
    },
    Request {
        to: usize,
        source: IpAddr,
        reply_to: ReplyTo,
        message: Arc<Message>,
    },
    Response {
        to: ReplyTo,
        response: Box<PeerReply>,
    },
    /// An event in which one node's attempt to connect to another has failed.
    Unconnected {
        caller: ReplyTo,
        failure: arctic_cluster::handshake::Reason,
    },
    /// The timeout for a request's response has expired.
    GiveUp {
        caller: ReplyTo,
    },
    LicenseTick {
        node: usize,
        boot: u64,
    },
    Begin(usize),
    End(usize),
    Operate(usize),
    Restart {
        node: usize,
    },
    /// A departing node has finished announcing its departure.
    Leave {
        node: usize,
    },
}

/// The most events at one instant of simulated time. More than this indicates an endless loop.
const STEPS_AT_ONCE_MAX: u64 = 1_000_000;

struct Slot {
    at: Mono,
    seq: u64,
    event: Event,
}

impl PartialEq for Slot {
    fn eq(&self, other: &Self) -> bool {
        self.seq == other.seq
    }
}
impl Eq for Slot {}
impl PartialOrd for Slot {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Slot {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.at, self.seq).cmp(&(other.at, other.seq))
    }
}

pub struct World {
    pub options: Options,
    pub now: Mono,
    pub steps: u64,
    steps_at_once: u64,
    seq: u64,
    queue: BinaryHeap<Least<Slot>>,
    pub nodes: Vec<Node>,
    pub network: Network,
    pub rng: Rng,
    pub trace: Trace,
    pub checker: InvariantChecker,
    pub failure: Option<Violation>,
    pub faults: Vec<Fault>,
    pub work: Vec<Op>,
    pub vendor: SigningKey,
    pub roots: TrustRoots,
    /// The nodes whose outgoing messages are dropped permanently. The convergence checks leave them out.
    pub outside: BTreeSet<usize>,
    /// How long the last wait for the cluster to converge took, even if the wait failed. It is `None` before the first
    /// wait.
    pub converged_after: Option<Duration>,
    pub(super) next_request_id: u64,
}

/// Derives the 32-byte seed of a random stream from the run's seed, a label and a number.
pub fn derive(seed: u64, label: &str, n: u64) -> [u8; 32] {
    Sha256::new().chain_update(seed.to_be_bytes()).chain_update(n.to_be_bytes()).chain_update(label).finalize().into()
}

impl World {
    /// Creates a world whose nodes have identities and running processes, but are not bootstrapped.
    pub fn new(options: Options) -> Self {
        crate::tickless::use_crypto(options.real_crypto);
        let vendor = SigningKey::from_seed(derive(options.seed, "vendor", 0));
        let mut world = Self {
            now: Mono::default(),
            steps: 0,
            steps_at_once: 0,
            seq: 0,
            queue: BinaryHeap::new(),
            nodes: Vec::new(),
            network: Network::default(),
            rng: Rng::from_seed(derive(options.seed, "world", 0)),
            trace: Trace::new(options.detail),
            checker: InvariantChecker::default(),
            failure: None,
            faults: Vec::new(),
            work: Vec::new(),
            roots: TrustRoots::from_keys([vendor.public()]),
            vendor,
            outside: BTreeSet::new(),
            converged_after: None,
            next_request_id: 0,
            options,
        };
        for index in 0..world.options.nodes {
            world.add_node(index);
        }
        world
    }

    /// Issues a license for `customer` that is valid for `lasts` from `issued_at`.
    pub fn license(&mut self, customer: u8, issued_at: UnixTime, lasts: Duration) -> Arc<LicenseDocument> {
        let customer_id = CustomerId::mint(
            UnixTime::default(),
            &mut Rng::from_seed(derive(self.options.seed, "customer", customer.into())),
        );
        let terms = Terms {
            customer_id,
            license_id: LicenseId::mint(issued_at, &mut self.rng),
            customer_name: None,
            issued_at,
            expires_at: issued_at.plus(lasts),
            max_nodes: self.options.max_nodes,
            max_services: self.options.max_services,
            features: Features::every(),
        };
        Arc::new(LicenseDocument::issue(&self.vendor, terms).expect("well-formed terms"))
    }

    pub(super) fn at(&mut self, at: Mono, event: Event) {
        self.seq += 1;
        self.queue.push(Least(Slot { at: at.max(self.now), seq: self.seq, event }));
    }

    pub(super) fn after(&mut self, wait: Duration, event: Event) {
        self.at(self.now + wait, event);
    }

    /// Schedules the start and the end of each fault.
    pub fn plan_faults(&mut self, faults: Vec<Fault>) {
        for fault in faults {
            let index = self.faults.len();
            let (begins, ends) = (fault.at, fault.at + fault.lasts);
            self.faults.push(fault);
            self.at(begins, Event::Begin(index));
            self.at(ends, Event::End(index));
        }
    }

    /// Schedules the operators' requests.
    pub fn plan_work(&mut self, work: Vec<Op>) {
        for op in work {
            let index = self.work.len();
            let at = op.at;
            self.work.push(op);
            self.at(at, Event::Operate(index));
        }
    }

    pub fn run_for(&mut self, duration: Duration) {
        self.run_until(self.now + duration, |_| false);
    }

    /// Runs until `done` holds or the time `end` is reached, and returns whether `done` holds. `done` is checked after
    /// every event. A violated invariant ends the run.
    pub fn run_until(&mut self, end: Mono, done: impl Fn(&World) -> bool) -> bool {
        while self.failure.is_none() {
            if done(self) {
                return true;
            }
            let Some(Least(next)) = self.queue.peek() else { break };
            if next.at > end {
                break;
            }
            let Some(Least(slot)) = self.queue.pop() else { break };
            self.steps_at_once = if slot.at > self.now { 0 } else { self.steps_at_once + 1 };
            self.now = slot.at;
            self.steps += 1;
            if self.steps_at_once > STEPS_AT_ONCE_MAX {
                self.violate("G6", "events repeat endlessly while time does not advance".to_owned());
            }
            self.take(slot.event);
        }
        if self.failure.is_none() {
            self.now = self.now.max(end);
        }
        self.failure.is_none() && done(self)
    }

    /// Suspends every host for `span`, like a system sleep. The clocks keep running, and all events that became due
    /// happen immediately afterwards.
    pub fn leap(&mut self, span: Duration) {
        self.trace.line(self.now, format_args!("all sleep for {span:?}"));
        self.now = self.now + span;
        let late: Vec<Least<Slot>> = std::mem::take(&mut self.queue).into_vec();
        let now = self.now;
        self.queue = late.into_iter().map(|Least(slot)| Least(Slot { at: slot.at.max(now), ..slot })).collect();
    }

    fn take(&mut self, event: Event) {
        if let Some(node) = node_of(&event)
            && self.nodes[node].paused_until > self.now
        {
            // A paused process handles its events when it resumes.
            let until = self.nodes[node].paused_until;
            return self.at(until, event);
        }
        match event {
            Event::Wake { node, boot } => self.wake(node, boot),
            Event::Request { to, source, reply_to, message } => self.serve(to, source, reply_to, &message),
            Event::Response { to, response } => requests::answered(self, to, *response),
            Event::Unconnected { caller, failure } => requests::unconnected(self, caller, failure),
            Event::GiveUp { caller } => requests::gave_up(self, caller),
            Event::LicenseTick { node, boot } => self.tick_license(node, boot),
            Event::Begin(index) => self.begin_fault(index),
            Event::End(index) => self.end_fault(index),
            Event::Operate(index) => self.operate(index),
            Event::Restart { node } => self.restart_if_due(node),
            Event::Leave { node } => self.end_membership(node),
        }
    }

    /// Records the violation of an invariant. Only the first violation of a run is kept.
    pub fn violate(&mut self, invariant: &'static str, what: String) {
        if self.failure.is_none() {
            self.trace.line(self.now, format_args!("VIOLATED {invariant} {what}"));
            self.failure = Some(Violation { invariant, what, at: self.now, step: self.steps });
        }
    }

    pub fn fire(&mut self, kind: Kind) {
        self.network.fire(kind);
    }

    pub fn fired(&self) -> &BTreeMap<Kind, u64> {
        &self.network.fired
    }

    pub fn node_of_peer(&self, peer: arctic_core::model::PeerId) -> Option<usize> {
        self.checker.index_of.get(&peer).copied()
    }

    /// Returns the name of a peer's node, such as `n3`, or the peer id if no node has that id.
    pub fn peer_name(&self, peer: arctic_core::model::PeerId) -> String {
        self.node_of_peer(peer).map_or_else(|| peer.to_string(), |n| format!("n{}", n + 1))
    }
}

/// Returns the node whose process handles the event, if any. The event has to wait while that process is paused.
fn node_of(event: &Event) -> Option<usize> {
    match event {
        Event::Wake { node, .. } | Event::LicenseTick { node, .. } => Some(*node),
        Event::Request { to, .. } => Some(*to),
        Event::Response { to: caller, .. } | Event::Unconnected { caller, .. } | Event::GiveUp { caller } => {
            Some(caller.node)
        }
        Event::Begin(_) | Event::End(_) | Event::Operate(_) | Event::Restart { .. } | Event::Leave { .. } => None,
    }
}
