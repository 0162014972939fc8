//! Tests how fast changes and liveness spread in large clusters. Messages are not serialized, and there is no store.

use super::network::facts;
use crate::gossip::{Event, Gossip, HEARTBEAT_INTERVAL, Local, RequestFailed, Transmit};
use arctic_core::{
    model::{Mono, PeerId, PeerStatus, PublicKey, Rng, SigningKey, UnixTime},
    wire::{
        gossip::{Op, Reply, Request},
        record::{Record, kind},
    },
};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

enum Arrival {
    Request { from: usize, to: usize, request: Request },
    Answer { from: usize, to: usize, answer: Result<Reply, RequestFailed> },
}

struct Fleet {
    ids: Vec<PeerId>,
    places: BTreeMap<PeerId, usize>,
    key: SigningKey,
    machines: Vec<Gossip>,
    now: Mono,
    loss_percent: u64,
    latency_ms: u64,
    dead: BTreeSet<usize>,
    /// The position in the list of simulated peers at which a network partition splits them into two groups.
    split_at: Option<usize>,
    /// Each time that a peer was marked unhealthy, as (observer, subject, time).
    marked_unhealthy: Vec<(usize, PeerId, Mono)>,
    carried: BTreeMap<Op, u64>,
    timers: BTreeSet<(Mono, usize)>,
    queued: Vec<Option<Mono>>,
    arrivals: BTreeMap<(Mono, u64), Arrival>,
    sequence: u64,
    rng: Rng,
}

impl Fleet {
    /// Creates a cluster in which all peers trust each other and share one signing key.
    fn new(size: usize, seed: u8) -> Self {
        let mut rng = Rng::from_seed([seed; 32]);
        let key = SigningKey::from_seed([1; 32]);
        let ids: Vec<_> =
            (0..size).map(|i| PeerId::mint(UnixTime::from_secs(1_700_000_000 + i as u64), &mut rng)).collect();
        let trusted: BTreeMap<PeerId, PublicKey> = ids.iter().map(|id| (*id, key.public())).collect();
        let machine = |id: &PeerId| {
            let local = Local { peer_id: *id, public_key: key.public() };
            Gossip::new(local, facts(), Vec::<Record>::new(), &trusted, rng.fork(), Mono::default())
        };
        let machines = ids.iter().map(machine).collect();
        let mut fleet = Self {
            places: ids.iter().enumerate().map(|(place, id)| (*id, place)).collect(),
            ids,
            key,
            machines,
            now: Mono::default(),
            loss_percent: 0,
            latency_ms: 50,
            dead: BTreeSet::new(),
            split_at: None,
            marked_unhealthy: Vec::new(),
            carried: BTreeMap::new(),
            timers: BTreeSet::new(),
            queued: vec![None; size],
            arrivals: BTreeMap::new(),
            sequence: 0,
            rng,
        };
        (0..size).for_each(|place| fleet.flush(place));
        fleet
    }

    fn write(&mut self, place: usize) -> Record {
        let record = Record::sign(&self.key, self.ids[place], kind::SERVICE, "s", 2, json!({"a": 1})).unwrap();
        self.machines[place].handle_local_change(std::slice::from_ref(&record), self.now);
        self.flush(place);
        record
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        self.run_until(end, |_| false);
    }

    /// Runs until `end`, checking `done` every 100 ms. Returns the time at which `done` became true.
    fn run_until(&mut self, end: Mono, done: impl Fn(&Self) -> bool) -> Option<Mono> {
        let mut look_at = self.now;
        while self.now < end {
            let next = [self.timers.first().map(|t| t.0), self.arrivals.first_key_value().map(|a| a.0.0)];
            let next = next.into_iter().flatten().min().unwrap_or(end).min(end);
            while look_at <= next {
                self.now = self.now.max(look_at);
                if done(self) {
                    return Some(self.now);
                }
                look_at = look_at + Duration::from_millis(100);
            }
            self.now = self.now.max(next);
            if let Some(entry) = self.arrivals.first_entry().filter(|entry| entry.key().0 <= next) {
                let arrival = entry.remove();
                self.deliver(arrival);
            } else if let Some((at, place)) = self.timers.first().copied()
                && at <= next
            {
                self.machines[place].handle_timeout(self.now);
                self.flush(place);
            }
        }
        None
    }

    fn deliver(&mut self, arrival: Arrival) {
        match arrival {
            Arrival::Request { from, to, request } => {
                let op = request.op();
                *self.carried.entry(op).or_default() += 1;
                let reply = self.machines[to].handle_request(self.ids[from], &request, self.now);
                self.flush(to);
                let answer = reply.map_err(|_| RequestFailed { op });
                let (delay, answer) = if self.is_lost(to, from) {
                    (REQUEST_TIMEOUT, Err(RequestFailed { op }))
                } else {
                    (self.delay(), answer)
                };
                self.schedule(delay, Arrival::Answer { from: to, to: from, answer });
            }
            Arrival::Answer { from, to, answer } => {
                let reply = answer.as_ref().map_err(|failed| *failed);
                self.machines[to].handle_reply(self.ids[from], reply, self.now).unwrap();
                self.flush(to);
            }
        }
    }

    fn flush(&mut self, place: usize) {
        while let Some(event) = self.machines[place].poll_event() {
            if let Event::PeerStatus { peer, status: PeerStatus::Unhealthy, .. } = event {
                self.marked_unhealthy.push((place, peer, self.now));
            }
        }
        while let Some(Transmit { to, request }) = self.machines[place].poll_transmit() {
            let to = self.places[&to];
            if self.dead.contains(&place) || self.is_lost(place, to) {
                let answer = Err(RequestFailed { op: request.op() });
                self.schedule(REQUEST_TIMEOUT, Arrival::Answer { from: to, to: place, answer });
            } else {
                let delay = self.delay();
                self.schedule(delay, Arrival::Request { from: place, to, request });
            }
        }
        let due = self.machines[place].poll_timeout().map(|(at, _)| at);
        if due != self.queued[place] {
            self.timers.extend(due.map(|at| (at, place)));
            if let Some(at) = std::mem::replace(&mut self.queued[place], due) {
                self.timers.remove(&(at, place));
            }
        }
    }

    fn is_lost(&mut self, from: usize, to: usize) -> bool {
        let is_cut = self.split_at.is_some_and(|at| (from < at) != (to < at));
        is_cut || self.dead.contains(&from) || self.dead.contains(&to) || self.rng.below(100) < self.loss_percent
    }

    fn delay(&mut self) -> Duration {
        Duration::from_millis(1 + self.rng.below(self.latency_ms))
    }

    fn schedule(&mut self, delay: Duration, arrival: Arrival) {
        self.sequence += 1;
        self.arrivals.insert((self.now + delay, self.sequence), arrival);
    }

    fn holders(&self, record: &Record) -> usize {
        self.machines.iter().filter(|m| m.record(&record.key) == Some(record)).count()
    }

    /// Counts the ordered pairs of running peers in which the first peer considers the second healthy.
    fn healthy_views(&self) -> usize {
        let alive = || (0..self.ids.len()).filter(|place| !self.dead.contains(place));
        let is_healthy = |by: usize, of: usize| {
            self.machines[by].peer_view(self.ids[of]).is_some_and(|view| view.status == PeerStatus::Healthy)
        };
        alive().map(|by| alive().filter(|of| *of != by && is_healthy(by, *of)).count()).sum()
    }

    /// Returns the time, after `since`, by which every running peer had marked `subject` unhealthy.
    fn known_everywhere(&self, subject: usize, since: Mono) -> Option<Mono> {
        let told = self.marked_unhealthy.iter().filter(|(_, peer, at)| *peer == self.ids[subject] && *at >= since);
        let by: BTreeSet<_> = told.clone().map(|(by, ..)| *by).collect();
        (by.len() + self.dead.len() >= self.ids.len()).then(|| told.map(|(.., at)| *at).max()).flatten()
    }
}

/// A change reaches all of 100 peers within two rounds when 10 % of requests are lost (simulation.md N1).
#[test]
fn a_change_spreads_through_a_large_lossy_cluster() {
    let mut fleet = Fleet::new(100, 1);
    fleet.loss_percent = 10;
    fleet.run_for(Duration::from_secs(15));
    fleet.carried.clear();
    let written = fleet.now;
    let record = fleet.write(0);
    let reached = fleet.run_until(written + 2 * HEARTBEAT_INTERVAL, |f| f.holders(&record) == 100);
    let pushes = fleet.carried.get(&Op::Push).copied().unwrap_or_default();
    assert!(reached.is_some(), "{} of 100", fleet.holders(&record));
    assert!(pushes <= 4 * 100 * 2, "{pushes} pushes for one change");
}

/// No running peer is marked unhealthy, and every peer detects a dead one (simulation.md N5, scaled down).
#[test]
fn a_dead_peer_is_detected_everywhere_without_false_alarms() {
    let mut fleet = Fleet::new(60, 2);
    fleet.loss_percent = 5;
    fleet.run_for(Duration::from_secs(40));
    assert_eq!(fleet.healthy_views(), 60 * 59);
    fleet.run_for(Duration::from_secs(80));
    assert_eq!(fleet.marked_unhealthy, []);
    let died = fleet.now;
    fleet.dead.insert(7);
    fleet.run_for(Duration::from_secs(45));
    assert!(fleet.known_everywhere(7, died).is_some(), "{} peers detected the failure", fleet.marked_unhealthy.len());
    let dead = fleet.ids[7];
    assert!(
        fleet.marked_unhealthy.iter().all(|(by, peer, _)| *by == 7 || *peer == dead),
        "only the dead peer is marked unhealthy"
    );
}

/// A network partition heals in time (simulation.md N2).
#[test]
fn a_partition_of_a_large_cluster_heals_automatically() {
    let mut fleet = Fleet::new(60, 3);
    fleet.run_for(Duration::from_secs(20));
    fleet.split_at = Some(30);
    fleet.run_for(Duration::from_secs(100));
    assert_eq!(fleet.healthy_views(), 2 * 30 * 29);
    fleet.split_at = None;
    let record = fleet.write(3);
    let end = fleet.now + Duration::from_secs(60);
    assert!(fleet.run_until(end, |f| f.holders(&record) == 60).is_some());
    assert!(fleet.run_until(end, |f| f.healthy_views() == 60 * 59).is_some());
}
