//! Measures N7 of simulation.md §7: a cluster in which a tenth of the members leave every minute, and as many join.
//!
//! Only the gossip state machines are the product's. A script performs the joins and removals, so this proves nothing
//! about `membership::Member`, which would write too many vouchers at this size (see [`VOUCHED_BY`]).

use super::fleet::{Fleet, facts};
use arctic_cluster::{
    gossip::{Event, Facts, Gossip, Local, PUSH_ALL_PEERS},
    handshake::VOUCHER_LIFETIME,
};
use arctic_core::{
    model::{CustomerId, Mono, PeerId, PeerStatus, PublicKey, Rng, Signature, SigningKey, UnixTime},
    wire::{
        gossip::{PUSH_HOPS_MAX, PushRequest, Records, Request},
        record::{Record, RecordKey, RevocationBody, RevocationReason, Voucher, kind},
    },
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

pub const MEMBERS: usize = 300;
/// The number of members that leave per minute, which is a tenth of the cluster. As many join.
const CHANGES_EACH_MINUTE: u64 = 30;
/// The time before the first member joins or leaves, during which all members exchange heartbeats.
const SETTLED_AFTER: Duration = Duration::from_secs(60);
/// The longest delay before the script that simulates joins and removals acts on an event from a gossip state machine.
const STEP: Duration = Duration::from_millis(100);
/// The number of services that are created per minute. As many are deleted.
const SERVICES_EACH_MINUTE: u64 = 20;
const SAMPLE_EVERY: Duration = Duration::from_secs(5);
/// The length of the period in which the measurement checks that a departed member is not reported as healthy. Without
/// this limit, members that left long ago would keep adding correct results and make the error rate look too low.
const JUDGED_FOR: Duration = Duration::from_secs(120);
/// The time after which an operator notices a dead host and removes it.
const FOUND_DEAD_AFTER: Duration = Duration::from_secs(60);
/// The shortest time in milliseconds for which a stopped agent stays down before it restarts.
const STOPPED_AT_LEAST_MS: u64 = 20_000;
/// The upper bound in milliseconds of the random time that is added to a stopped agent's minimum downtime.
const STOPPED_UP_TO_MS: u64 = 80_000;
/// The number of members that issue a voucher for each peer in this measurement. In production, every member that has
/// met the peer issues one, but n² records are too many to simulate for half an hour. A single voucher per peer is too
/// few, because its issuer could leave right afterwards.
const VOUCHED_BY: usize = 3;
/// The number of messages in a handshake: two calls to the responder and one callback, each with a response.
const HANDSHAKE_MESSAGES: u32 = 6;
/// The backoff before each retry of a failed handshake, in seconds (cluster.md §4).
const HANDSHAKE_PAUSES_S: [u64; 7] = [1, 2, 10, 20, 40, 80, 160];

/// How a member departs from the cluster. The measurement cycles through `DEPARTURES`, in which two of five departures
/// are temporary stops. After each permanent departure, a new member joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Departure {
    Stops,
    Leaves,
    IsRemoved,
    Dies,
}

const DEPARTURES: [Departure; 5] =
    [Departure::Stops, Departure::Leaves, Departure::Stops, Departure::IsRemoved, Departure::Dies];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Up(Mono),
    Down(Mono),
    /// The member has left permanently. A removed member may keep running until it learns of its removal.
    Gone(Mono),
}

/// What the script that simulates joins and removals tracks about one member, in place of a real agent's database.
struct ScriptedPeer {
    state: State,
    starts: u64,
    trusted: BTreeMap<PeerId, PublicKey>,
    /// The number of members that have vouched for this member.
    vouched_by: usize,
}

#[derive(Debug, Clone, Copy)]
enum Due {
    Restart(usize),
    /// An operator removes the dead member with this index.
    Remove(usize),
    Handshake {
        from: usize,
        to: usize,
        failed: usize,
    },
}

/// The counts of how often one member's view of another member's health was checked, and how often it was wrong, by
/// kind of error.
#[derive(Debug, Clone, Copy, Default)]
pub struct Views {
    pub judged: u64,
    pub alive_unknown: u64,
    pub alive_unhealthy: u64,
    pub gone_healthy: u64,
}

impl Views {
    pub fn wrong_percent(&self) -> f64 {
        let wrong = self.alive_unknown + self.alive_unhealthy + self.gone_healthy;
        100.0 * wrong as f64 / self.judged.max(1) as f64
    }
}

pub struct Churn {
    pub fleet: Fleet,
    members: Vec<ScriptedPeer>,
    /// Every version of every record that was written, oldest first.
    written: BTreeMap<RecordKey, Vec<Arc<Record>>>,
    /// The live services, each as the index of its owner and its name.
    services: Vec<(usize, String)>,
    revocations: BTreeMap<PeerId, RecordKey>,
    due: BTreeMap<(Mono, u64), Due>,
    sequence: u64,
    departures: usize,
    named: u64,
    pub views: Views,
}

impl Churn {
    pub fn new(loss_percent: u64) -> Self {
        let mut fleet = Fleet::new(MEMBERS, 8, 0, 0);
        fleet.loss_percent = loss_percent;
        fleet.sample = u64::MAX;
        fleet.unhandled = Some(Vec::new());
        let trusted: BTreeMap<_, _> = fleet.ids.iter().zip(&fleet.keys).map(|(id, key)| (*id, key.public())).collect();
        let member = |_| ScriptedPeer {
            state: State::Up(Mono::default()),
            starts: 1,
            trusted: trusted.clone(),
            vouched_by: VOUCHED_BY,
        };
        let mut churn = Self {
            members: (0..MEMBERS).map(member).collect(),
            fleet,
            written: BTreeMap::new(),
            services: Vec::new(),
            revocations: BTreeMap::new(),
            due: BTreeMap::new(),
            sequence: 0,
            departures: 0,
            named: 0,
            views: Views::default(),
        };
        churn.found();
        churn
    }

    /// Starts the initial members. Each stores one service of every member, and `VOUCHED_BY` vouchers for every member.
    fn found(&mut self) {
        for index in 0..MEMBERS {
            drop(self.new_service(index));
            for subject in (1..=VOUCHED_BY).map(|n| (index + n) % MEMBERS) {
                drop(self.vouch(index, subject));
            }
        }
        let records: Vec<_> = self.written.values().flatten().cloned().collect();
        for index in 0..MEMBERS {
            let rng = Rng::from_seed(std::array::from_fn(|i| (index >> (8 * (i % 2))) as u8));
            let (id, key) = (self.fleet.ids[index], self.fleet.keys[index].clone());
            let machine = self.machine(index, id, &key, records.clone(), rng);
            self.fleet.start(id, key, machine);
        }
    }

    /// Simulates members leaving and joining for `span` of simulated time, or until `more` returns false because the
    /// real-time limit is reached. Returns how long this churn lasted.
    pub fn live(&mut self, span: Duration, more: &dyn Fn() -> bool) -> Duration {
        let began = Mono::default() + SETTLED_AFTER;
        let each = |per_minute: u64| Duration::from_millis(60_000 / per_minute);
        let (mut change_at, mut service_at, mut sample_at) = (began, began, began);
        while self.fleet.now < began + span && more() {
            let now = self.fleet.now + STEP;
            self.fleet.run(now, &|| true, |_| false);
            self.act();
            if now >= change_at {
                change_at = change_at + each(CHANGES_EACH_MINUTE);
                self.change();
            }
            if now >= service_at {
                service_at = service_at + each(SERVICES_EACH_MINUTE);
                let index = self.some_member();
                self.make_service(index);
                self.delete_service();
            }
            if now >= sample_at {
                sample_at = sample_at + SAMPLE_EVERY;
                self.judge();
            }
        }
        self.fleet.now.saturating_since(began)
    }

    fn is_up(&self, index: usize) -> bool {
        matches!(self.members[index].state, State::Up(_))
    }

    fn some_member(&mut self) -> usize {
        loop {
            let index = self.fleet.below(self.members.len());
            if self.is_up(index) {
                return index;
            }
        }
    }

    fn plan(&mut self, wait: Duration, due: Due) {
        self.sequence += 1;
        self.due.insert((self.fleet.now + wait, self.sequence), due);
    }

    /// Makes one member depart. A replacement joins immediately, unless the member has only stopped and will restart.
    fn change(&mut self) {
        let departure = DEPARTURES[self.departures % DEPARTURES.len()];
        self.departures += 1;
        let (index, now) = (self.some_member(), self.fleet.now);
        match departure {
            Departure::Stops => {
                let more = self.fleet.below(STOPPED_UP_TO_MS as usize) as u64;
                self.stop(index, State::Down(now));
                self.plan(Duration::from_millis(STOPPED_AT_LEAST_MS + more), Due::Restart(index));
            }
            Departure::Dies => {
                self.stop(index, State::Down(now));
                self.plan(FOUND_DEAD_AFTER, Due::Remove(index));
            }
            Departure::IsRemoved => self.remove(index),
            Departure::Leaves => self.leave(index),
        }
        if departure != Departure::Stops {
            self.add_member();
        }
    }

    fn stop(&mut self, index: usize, state: State) {
        self.members[index].state = state;
        self.fleet.dead.insert(index);
    }

    /// Removes a member, as `peers delete` on a random other member would.
    fn remove(&mut self, subject: usize) {
        let by = loop {
            let by = self.some_member();
            if by != subject {
                break by;
            }
        };
        let revocation = self.revoke(by, subject, RevocationReason::Deleted);
        self.members[subject].state = State::Gone(self.fleet.now);
        let id = self.fleet.ids[subject];
        self.members[by].trusted.remove(&id);
        self.fleet.apply_local(by, &[revocation]);
    }

    /// Makes a member leave as `peers remove-self` does, by pushing its revocation to all reachable peers.
    fn leave(&mut self, index: usize) {
        let revocation = Arc::new(self.revoke(index, index, RevocationReason::Deactivated));
        let others = self.members[index].trusted.keys().filter(|id| **id != self.fleet.ids[index]);
        let others: Vec<usize> = others.filter_map(|id| self.fleet.index(*id)).collect();
        let hops = if others.len() > PUSH_ALL_PEERS { PUSH_HOPS_MAX } else { 0 };
        let digests = self.fleet.machines[index].digests();
        for other in others {
            let records = Records::shared(vec![revocation.clone()]);
            let push = PushRequest { instance: String::new(), records, hops, digests };
            self.fleet.post(index, other as u32, Request::Push(push));
        }
        self.stop(index, State::Gone(self.fleet.now));
    }

    fn revoke(&mut self, by: usize, subject: usize, reason: RevocationReason) -> Record {
        let (id, key) = (self.fleet.ids[subject], self.fleet.keys[subject].public());
        let body = RevocationBody {
            peer_id: Some(id),
            public_key: Some(key),
            client_id: None,
            reason,
            revoked_at: UnixTime::from_secs(1_790_000_000),
        };
        let revocation = self.sign(by, kind::REVOCATION, &id.to_string(), Some(json!(body)));
        self.revocations.insert(id, revocation.key.clone());
        revocation
    }

    /// Creates a new host, which an operator joins to the cluster via a random member.
    fn add_member(&mut self) {
        let seed = self.members.len() as u64;
        let mut rng = Rng::from_seed(std::array::from_fn(|i| seed.to_be_bytes()[i % 8] ^ i as u8));
        let id = PeerId::mint(UnixTime::from_secs(1_700_100_000 + seed), &mut rng);
        let key = SigningKey::from_seed(rng.bytes());
        let host = self.some_member();
        let trusted = BTreeMap::from([(id, key.public())]);
        let now = self.fleet.now;
        self.members.push(ScriptedPeer { state: State::Up(now), starts: 1, trusted, vouched_by: 0 });
        let machine = self.machine(self.members.len() - 1, id, &key, Vec::new(), rng);
        let index = self.fleet.start(id, key, machine);
        self.make_service(index);
        self.plan(STEP, Due::Handshake { from: host, to: index, failed: 0 });
    }

    fn machine(&self, index: usize, id: PeerId, key: &SigningKey, held: Vec<Arc<Record>>, mut rng: Rng) -> Gossip {
        let member = &self.members[index];
        let instance = format!("{:016x}", rng.u128() >> 64);
        let facts = Facts { instance, starts: member.starts, ..facts() };
        let local = Local { peer_id: id, public_key: key.public() };
        Gossip::new(local, facts, held, &member.trusted, rng, self.fleet.now)
    }

    /// Restarts the agent of a stopped member with the records that it had stored.
    fn restart(&mut self, index: usize) {
        let now = self.fleet.now;
        let member = &mut self.members[index];
        if member.state == State::Up(now) || matches!(member.state, State::Gone(_)) {
            return;
        }
        member.state = State::Up(now);
        member.starts += 1;
        let (id, key) = (self.fleet.ids[index], self.fleet.keys[index].clone());
        let before = &self.fleet.machines[index];
        let held_of = |(key, versions): (&RecordKey, &Vec<Arc<Record>>)| {
            let version = before.record(key)?.version;
            versions.iter().rev().find(|record| record.version == version).cloned()
        };
        let held = self.written.iter().filter_map(held_of).collect();
        let seed = (index as u64) << 32 | self.members[index].starts;
        let rng = Rng::from_seed(std::array::from_fn(|i| seed.to_be_bytes()[i % 8] ^ i as u8));
        let machine = self.machine(index, id, &key, held, rng);
        self.fleet.start(id, key, machine);
    }

    /// Signs the next version of a record, or a tombstone if `body` is `None`.
    fn sign(&mut self, index: usize, record_kind: &str, id: &str, body: Option<Value>) -> Record {
        let version = self.fleet.next_version();
        let (key, owner) = (&self.fleet.keys[index], self.fleet.ids[index]);
        let signed = match body {
            Some(body) => Record::sign(key, owner, record_kind, id, version, body),
            None => {
                let of = RecordKey { kind: record_kind.into(), id: id.into(), owner };
                Record::sign_tombstone(key, of, version)
            }
        };
        let record = signed.expect("plain JSON has a canonical form");
        self.written.entry(record.key.clone()).or_default().push(Arc::new(record.clone()));
        record
    }

    fn new_service(&mut self, index: usize) -> Record {
        self.named += 1;
        let name = format!("svc-{}", self.named);
        let record = self.sign(index, kind::SERVICE, &name, Some(json!({"dest": "192.0.2.0/24", "n": self.named})));
        self.services.push((index, name));
        record
    }

    fn make_service(&mut self, index: usize) {
        let record = self.new_service(index);
        self.fleet.apply_local(index, &[record]);
    }

    fn delete_service(&mut self) {
        for _ in 0..self.services.len() {
            let (index, name) = self.services.swap_remove(self.fleet.below(self.services.len()));
            match self.members[index].state {
                State::Up(_) => {
                    let tombstone = self.sign(index, kind::SERVICE, &name, None);
                    return self.fleet.apply_local(index, &[tombstone]);
                }
                State::Down(_) => self.services.push((index, name)),
                State::Gone(_) => {}
            }
        }
    }

    /// Does the work that a real agent does around its gossip state machine: handles rejected calls, the events of the
    /// state machines, and the scheduled actions.
    fn act(&mut self) {
        for (caller, called) in std::mem::take(&mut self.fleet.refused) {
            self.send_revocation(caller, called);
        }
        loop {
            let unhandled = self.fleet.unhandled.as_mut().map(std::mem::take).unwrap_or_default();
            if unhandled.is_empty() {
                break;
            }
            for (index, event) in unhandled {
                self.take(index, event);
            }
        }
        while let Some(entry) = self.due.first_entry().filter(|entry| entry.key().0 <= self.fleet.now) {
            match entry.remove() {
                Due::Restart(index) => self.restart(index),
                Due::Remove(index) => self.remove(index),
                Due::Handshake { from, to, failed } => self.shake_hands(from, to, failed),
            }
        }
        self.fleet.blamed.clear();
    }

    fn take(&mut self, index: usize, event: Event) {
        if self.fleet.dead.contains(&index) {
            return;
        }
        match event {
            Event::Vouched(voucher) => {
                let wait = Duration::from_millis(50 + self.fleet.below(200) as u64);
                if let Some(to) = self.fleet.index(voucher.subject_peer_id) {
                    self.plan(wait, Due::Handshake { from: index, to, failed: 0 });
                }
            }
            Event::Revoked { peer, .. } if peer == self.fleet.ids[index] => {
                self.members[index].trusted.clear();
                self.stop(index, State::Gone(self.fleet.now));
            }
            Event::Revoked { peer, .. } => {
                self.members[index].trusted.remove(&peer);
            }
            _ => {}
        }
    }

    /// If `caller` was removed from the cluster, gives it the revocation record that `called` stores, as a real
    /// rejection of its call would. `caller` accepts the record only if it trusts the record's issuer.
    fn send_revocation(&mut self, caller: usize, called: usize) {
        let Some(key) = self.revocations.get(&self.fleet.ids[caller]) else { return };
        let is_trusted = self.members[caller].trusted.contains_key(&key.owner);
        if let Some(record) = self.fleet.machines[called].record(key).filter(|_| is_trusted).cloned()
            && !self.fleet.dead.contains(&caller)
        {
            self.fleet.apply_local(caller, &[record]);
        }
    }

    fn shake_hands(&mut self, from: usize, to: usize, failed: usize) {
        let (caller, called) = (self.fleet.ids[from], self.fleet.ids[to]);
        let knows_removal = |at: usize, of: &PeerId| {
            let removal = self.revocations.get(of);
            removal.is_some_and(|key| self.fleet.machines[at].record(key).is_some())
        };
        let is_refused = knows_removal(from, &called) || knows_removal(to, &caller);
        if is_refused || self.fleet.dead.contains(&from) || self.members[from].trusted.contains_key(&called) {
            return;
        }
        let loss = self.fleet.loss_percent;
        let is_lost = (0..HANDSHAKE_MESSAGES).any(|_| (self.fleet.below(100) as u64) < loss);
        if is_lost || self.fleet.dead.contains(&to) {
            if let Some(pause) = HANDSHAKE_PAUSES_S.get(failed) {
                self.plan(Duration::from_secs(*pause), Due::Handshake { from, to, failed: failed + 1 });
            }
            return;
        }
        for (index, other) in [(from, to), (to, from)] {
            let (id, key) = (self.fleet.ids[other], self.fleet.keys[other].public());
            self.members[index].trusted.insert(id, key);
            let trusted = std::mem::take(&mut self.members[index].trusted);
            self.fleet.trust(index, &trusted);
            self.members[index].trusted = trusted;
            if self.members[other].vouched_by < VOUCHED_BY {
                self.members[other].vouched_by += 1;
                let record = self.vouch(index, other);
                self.fleet.apply_local(index, &[record]);
            }
        }
    }

    /// Signs a voucher of `issuer` for `subject`.
    fn vouch(&mut self, issuer: usize, subject: usize) -> Record {
        let issued_at = UnixTime::from_secs(1_790_000_000);
        let mut voucher = Voucher {
            subject_peer_id: self.fleet.ids[subject],
            subject_public_key: self.fleet.keys[subject].public(),
            subject_endpoints: facts().endpoints,
            customer_id: CustomerId::mint(issued_at, &mut Rng::from_seed([1; 32])),
            issuer_peer_id: self.fleet.ids[issuer],
            issued_at,
            expires_at: issued_at.plus(VOUCHER_LIFETIME),
            signature: Signature([0; 64]),
        };
        voucher.signature = voucher.transcript().sign(&self.fleet.keys[issuer]);
        self.sign(issuer, kind::VOUCHER, &voucher.subject_peer_id.to_string(), Some(json!(voucher)))
    }

    /// Checks each running member's view of every other member. A view is wrong if a running member is unknown or not
    /// healthy, or if a stopped or departed member is healthy.
    ///
    /// A view counts only after a change has had time to spread. After a start, that is the timeout after which a
    /// silent peer is marked unhealthy. After a stop or departure it is a third longer, to allow for the gossip delay.
    fn judge(&mut self) {
        let now = self.fleet.now;
        let since = |at: Mono| now.saturating_since(at);
        let mut views = self.views;
        for by in (0..self.members.len()).filter(|index| self.is_up(*index)) {
            let machine = &self.fleet.machines[by];
            let known_after = machine.silence_limit();
            let dead_after = known_after + known_after / 3;
            if !matches!(self.members[by].state, State::Up(at) if since(at) >= known_after) {
                continue;
            }
            for (of, member) in self.members.iter().enumerate().filter(|(of, _)| *of != by) {
                let is_up = match member.state {
                    State::Up(at) if since(at) >= known_after => true,
                    State::Down(at) if since(at) >= dead_after => false,
                    State::Gone(at) if since(at) >= dead_after && since(at) < dead_after + JUDGED_FOR => false,
                    _ => continue,
                };
                views.judged += 1;
                let status = machine.peer_view(self.fleet.ids[of]).map(|view| view.status);
                match (is_up, status) {
                    (true, None) => views.alive_unknown += 1,
                    (true, Some(status)) if status != PeerStatus::Healthy => views.alive_unhealthy += 1,
                    (false, Some(PeerStatus::Healthy)) => views.gone_healthy += 1,
                    _ => {}
                }
            }
        }
        self.views = views;
    }
}
