//! Runs only the gossip state machines on a minimal event queue, without stores, handshakes or message encoding. This
//! measures clusters that are too large for [`World`](super::super::World).

use arctic_cluster::gossip::{CallFailed, Event, Facts, Gossip, Local, Reject, Transmit};
use arctic_core::{
    model::{Endpoint, Mono, PeerId, PeerStatus, PublicKey, Rng, SigningKey, UnixTime},
    wire::{
        gossip::{Op, Reply, Request},
        record::{Record, kind},
    },
};
use serde_json::json;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    sync::Arc,
    time::Duration,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const LATENCY_MAX_MS: u64 = 50;
/// The size in bytes of the HTTP head of a gossip request: the request line, host, content type, length and the four
/// signature headers.
const REQUEST_HEAD_BYTES: u64 = 342;
/// The size in bytes of a gossip response's HTTP head: the status line, content type, length, date and request id.
const RESPONSE_HEAD_BYTES: u64 = 150;
/// The number of simulated events between two checks of whether a measurement has used up its real-time limit.
const CLOCK_CHECK_EVERY: u64 = 4096;

enum Arrival {
    Request { from: u32, to: u32, request: Box<Request> },
    Response { from: u32, to: u32, response: Result<Box<Reply>, CallFailed> },
}

pub struct Fleet {
    pub ids: Vec<PeerId>,
    indices: BTreeMap<PeerId, u32>,
    pub keys: Vec<SigningKey>,
    pub machines: Vec<Gossip>,
    pub now: Mono,
    pub loss_percent: u64,
    /// The nodes that are down. They receive no requests and their timers do not fire.
    pub dead: BTreeSet<usize>,
    /// If set, a partition separates the nodes below this index from the rest.
    pub split_at: Option<usize>,
    /// Every report of an unhealthy peer, as the reporting node, the reported peer and the time.
    pub blamed: Vec<(usize, PeerId, Mono)>,
    /// For each service whose spread by gossip is measured, the number of nodes that store it and the time at which the
    /// last of them received it.
    pub reached: BTreeMap<String, (usize, Mono)>,
    /// The sampling interval for estimating the bytes that gossip sends. Only one message in this many is encoded, and
    /// its size is multiplied by this number.
    pub sample: u64,
    /// The bytes sent, including headers, as estimated from the sampled messages.
    pub bytes: u64,
    pub messages: u64,
    pub steps: u64,
    /// The events of the gossip state machines that this gossip-only simulation does not handle itself. They are
    /// collected only if this is `Some`, for the script that simulates joins and removals.
    pub unhandled: Option<Vec<(usize, Event)>>,
    /// The caller and the receiver of each call that was rejected because the receiver does not trust the caller. The
    /// pairs are collected only if `unhandled` is `Some`.
    pub refused: Vec<(usize, usize)>,
    version: u64,
    timers: BinaryHeap<Reverse<(Mono, u32)>>,
    queued: Vec<Option<Mono>>,
    times: BinaryHeap<Reverse<(Mono, u64, u32)>>,
    arrivals: Vec<Option<Arrival>>,
    free: Vec<u32>,
    sequence: u64,
    rng: Rng,
}

pub fn facts() -> Facts {
    let endpoint = |host: &str| Endpoint::new(host, 8080).ok();
    Facts {
        instance: "0123456789abcdef".into(),
        starts: 1,
        version: "v0.1.0".into(),
        endpoints: [endpoint("10.0.0.1"), endpoint("agent.example.net")].into_iter().flatten().collect(),
        license_state: "valid".into(),
        time: UnixTime::from_secs(1_790_000_000),
    }
}

/// Returns `count` signed service records of `owner`.
pub fn services(key: &SigningKey, owner: PeerId, count: u64) -> Vec<Arc<Record>> {
    let body = |n: u64| json!({"name": format!("svc-{n}"), "dest": "192.0.2.0/24", "port": n % 65_536});
    let record = |n: u64| Record::sign(key, owner, kind::SERVICE, &format!("old-{n}"), n + 1, body(n)).ok();
    (0..count).filter_map(record).map(Arc::new).collect()
}

impl Fleet {
    /// Creates the gossip state machines of `size` nodes that all trust each other. The first node owns `records`
    /// service records, which only the first `knowing` nodes store at the start.
    pub fn new(size: usize, seed: u8, records: u64, knowing: usize) -> Self {
        let mut rng = Rng::from_seed([seed; 32]);
        let ids: Vec<_> =
            (0..size).map(|i| PeerId::mint(UnixTime::from_secs(1_700_000_000 + i as u64), &mut rng)).collect();
        let keys: Vec<_> = (0..size).map(|_| SigningKey::from_seed(rng.bytes())).collect();
        let trusted: BTreeMap<PeerId, PublicKey> = ids.iter().zip(&keys).map(|(id, key)| (*id, key.public())).collect();
        let first = ids.first().zip(keys.first());
        let held = first.map(|(id, key)| services(key, *id, records)).unwrap_or_default();
        let machine = |(index, id): (usize, &PeerId)| {
            let local = Local { peer_id: *id, public_key: keys[index].public() };
            let held = if index < knowing { held.as_slice() } else { &[] };
            Gossip::new(local, facts(), held.iter().cloned(), &trusted, rng.fork(), Mono::default())
        };
        let machines = ids.iter().enumerate().map(machine).collect();
        let mut fleet = Self {
            indices: ids.iter().enumerate().map(|(index, id)| (*id, index as u32)).collect(),
            ids,
            keys,
            machines,
            now: Mono::default(),
            loss_percent: 0,
            dead: BTreeSet::new(),
            split_at: None,
            blamed: Vec::new(),
            reached: BTreeMap::new(),
            sample: 64,
            bytes: 0,
            messages: 0,
            steps: 0,
            unhandled: None,
            refused: Vec::new(),
            version: records + 1,
            timers: BinaryHeap::new(),
            queued: vec![None; size],
            times: BinaryHeap::new(),
            arrivals: Vec::new(),
            free: Vec::new(),
            sequence: 0,
            rng,
        };
        (0..size).for_each(|index| fleet.flush(index));
        fleet
    }

    /// Writes services with these names on the node `index`, and passes them to its state machine in one batch.
    pub fn write(&mut self, index: usize, names: &[String]) {
        let mut records = Vec::new();
        for name in names {
            let version = self.next_version();
            let body = json!({"at": version});
            records.extend(Record::sign(&self.keys[index], self.ids[index], kind::SERVICE, name, version, body));
        }
        self.apply_local(index, &records);
    }

    /// Returns the next record version. All nodes of this simulation share one counter, so each node's versions always
    /// rise.
    pub fn next_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    /// Passes locally committed records to the state machine of the node `index`.
    pub fn apply_local(&mut self, index: usize, records: &[Record]) {
        self.machines[index].handle_local_change(records, self.now);
        self.flush(index);
    }

    pub fn trust(&mut self, index: usize, trusted: &BTreeMap<PeerId, PublicKey>) {
        self.machines[index].handle_trust(trusted, self.now);
        self.flush(index);
    }

    /// Starts a gossip state machine for a new node, or for a node that was down. Returns the node's index.
    pub fn start(&mut self, id: PeerId, key: SigningKey, machine: Gossip) -> usize {
        let index = match self.indices.get(&id) {
            Some(index) => *index as usize,
            None => {
                self.indices.insert(id, self.ids.len() as u32);
                self.ids.push(id);
                self.keys.push(key);
                self.queued.push(None);
                self.ids.len() - 1
            }
        };
        if index == self.machines.len() {
            self.machines.push(machine);
        } else {
            self.machines[index] = machine;
        }
        self.dead.remove(&index);
        self.flush(index);
        index
    }

    pub fn index(&self, id: PeerId) -> Option<usize> {
        self.indices.get(&id).map(|index| *index as usize)
    }

    /// Writes one service record, and tracks in `reached` how many nodes have received it.
    pub fn write_followed(&mut self, index: usize, name: &str) {
        self.reached.insert(name.to_owned(), (1, self.now));
        self.write(index, &[name.to_owned()]);
    }

    /// Runs until `done` holds, until the time `end`, or until `more` returns false because the real-time limit is
    /// reached. Returns whether `done` holds.
    pub fn run(&mut self, end: Mono, more: &dyn Fn() -> bool, done: impl Fn(&Self) -> bool) -> bool {
        let mut check_at = self.now;
        loop {
            let timer = self.timers.peek().map(|Reverse(next)| *next);
            let arrival = self.times.peek().map(|Reverse(next)| *next);
            let next = [timer.map(|t| t.0), arrival.map(|a| a.0)].into_iter().flatten().min();
            let next = next.unwrap_or(end);
            if next >= check_at {
                check_at = next + Duration::from_millis(100);
                if done(self) {
                    return true;
                }
            }
            if next >= end || (self.steps.is_multiple_of(CLOCK_CHECK_EVERY) && !more()) {
                self.now = self.now.max(next.min(end));
                return done(self);
            }
            self.steps += 1;
            self.now = self.now.max(next);
            match arrival.filter(|a| a.0 <= next) {
                Some((.., slot)) => {
                    self.times.pop();
                    self.free.push(slot);
                    if let Some(arrival) = self.arrivals[slot as usize].take() {
                        self.deliver(arrival);
                    }
                }
                None => {
                    self.timers.pop();
                    let Some((at, index)) = timer else { continue };
                    if self.queued[index as usize] == Some(at) {
                        self.queued[index as usize] = None;
                        if self.dead.contains(&(index as usize)) {
                            continue;
                        }
                        self.machines[index as usize].handle_timeout(self.now);
                        self.flush(index as usize);
                    }
                }
            }
        }
    }

    fn deliver(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::Request { from, to, request } if self.dead.contains(&(to as usize)) => {
                let response = Err(CallFailed { op: request.op() });
                self.schedule(CALL_TIMEOUT, Arrival::Response { from: to, to: from, response });
            }
            // The caller went down before the response arrived.
            Arrival::Response { to, .. } if self.dead.contains(&(to as usize)) => {}
            Arrival::Request { from, to, request } => {
                let op = request.op();
                let reply = self.machines[to as usize].handle_request(self.ids[from as usize], &request, self.now);
                if self.unhandled.is_some() && matches!(reply, Err(Reject::NotTrusted)) {
                    self.refused.push((from as usize, to as usize));
                }
                self.flush(to as usize);
                self.count(RESPONSE_HEAD_BYTES, || reply.as_ref().map_or(64, |reply| reply.encode().len()));
                let (delay, response) = if self.is_lost(to, from) {
                    (CALL_TIMEOUT, Err(CallFailed { op }))
                } else {
                    (self.delay(), reply.map(Box::new).map_err(|_| CallFailed { op }))
                };
                self.schedule(delay, Arrival::Response { from: to, to: from, response });
            }
            Arrival::Response { from, to, response } => {
                let reply = response.as_deref().map_err(|failed| *failed);
                // A response that the state machine no longer waits for has no effect.
                let _stale = self.machines[to as usize].handle_reply(self.ids[from as usize], reply, self.now);
                self.flush(to as usize);
            }
        }
    }

    fn count(&mut self, head: u64, body: impl FnOnce() -> usize) {
        self.messages += 1;
        if self.messages.is_multiple_of(self.sample) {
            self.bytes += (head + body() as u64) * self.sample;
        }
    }

    fn flush(&mut self, index: usize) {
        while let Some(event) = self.machines[index].poll_event() {
            match event {
                Event::PeerStatus { peer, status: PeerStatus::Unhealthy, .. } => {
                    self.blamed.push((index, peer, self.now));
                }
                Event::Merge(records) => {
                    for record in records {
                        if let Some((holders, last)) = self.reached.get_mut(&record.key.id) {
                            (*holders, *last) = (*holders + 1, self.now);
                        }
                    }
                }
                event => self.unhandled.iter_mut().for_each(|unhandled| unhandled.push((index, event.clone()))),
            }
        }
        while let Some(Transmit { to, request }) = self.machines[index].poll_transmit() {
            self.post(index, self.indices[&to], request);
        }
        let due = self.machines[index].poll_timeout().map(|(at, _)| at);
        if due != self.queued[index] {
            self.timers.extend(due.map(|at| Reverse((at, index as u32))));
            self.queued[index] = due;
        }
    }

    /// Sends a gossip request, which may come from a state machine or from the script that simulates joins and
    /// removals.
    pub fn post(&mut self, from: usize, to: u32, request: Request) {
        let from = from as u32;
        self.count(REQUEST_HEAD_BYTES, || request.encode().len());
        if self.is_lost(from, to) {
            let response = Err(CallFailed { op: request.op() });
            self.schedule(CALL_TIMEOUT, Arrival::Response { from: to, to: from, response });
        } else {
            let delay = self.delay();
            self.schedule(delay, Arrival::Request { from, to, request: Box::new(request) });
        }
    }

    fn is_lost(&mut self, from: u32, to: u32) -> bool {
        let (from, to) = (from as usize, to as usize);
        let is_cut = self.split_at.is_some_and(|at| (from < at) != (to < at));
        is_cut || self.dead.contains(&from) || self.dead.contains(&to) || self.rng.below(100) < self.loss_percent
    }

    fn delay(&mut self) -> Duration {
        Duration::from_millis(1 + self.rng.below(LATENCY_MAX_MS))
    }

    fn schedule(&mut self, delay: Duration, arrival: Arrival) {
        self.sequence += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.arrivals.push(None);
            (self.arrivals.len() - 1) as u32
        });
        self.arrivals[slot as usize] = Some(arrival);
        self.times.push(Reverse((self.now + delay, self.sequence, slot)));
    }

    pub fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    /// Returns the size in bytes of a heartbeat from the second node to the first plus its response, including headers.
    /// It first waits until no heartbeat is in flight.
    pub fn exchange_bytes(&mut self) -> Option<u64> {
        (0..20).find_map(|_| {
            self.run(self.now + Duration::from_millis(700), &|| true, |_| false);
            self.exchange_now()
        })
    }

    fn exchange_now(&mut self) -> Option<u64> {
        self.machines[1].handle_sync(self.now);
        let to = self.ids[0];
        let sent = std::iter::from_fn(|| self.machines[1].poll_transmit());
        let sent = sent.into_iter().find(|t| t.to == to && t.request.op() == Op::Heartbeat)?;
        let reply = self.machines[0].handle_request(self.ids[1], &sent.request, self.now).ok()?;
        let bodies = sent.request.encode().len() + reply.encode().len();
        Some(bodies as u64 + REQUEST_HEAD_BYTES + RESPONSE_HEAD_BYTES)
    }

    pub fn are_equal(&self) -> bool {
        self.machines.windows(2).all(|pair| pair[0].digests() == pair[1].digests())
    }
}
