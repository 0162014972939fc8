//! Tests the lock's rules one by one, then simulates many agents with lost and delayed messages, partitions, restarts
//! and clocks that are 10 min off.

use super::*;
use arctic_core::{
    model::{Rng, Signature, UnixTime},
    wire::{
        lock::TTL_DEFAULT_S,
        record::{RecordKey, kind},
    },
};
use proptest::prelude::*;
use std::collections::{BTreeSet, BinaryHeap};

fn peer(n: u8) -> PeerId {
    PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([n; 32]))
}

fn at(ms: u64) -> Mono {
    Mono::from_ms(ms)
}

fn lease(holder: u8, acquired_at_s: u64) -> Lease {
    let mut token = [holder; 32];
    token[0] = u8::try_from(acquired_at_s % 251).unwrap();
    Lease {
        holder_peer: peer(holder),
        client_id: None,
        purpose: "apply".into(),
        token: Digest(token),
        acquired_at: UnixTime::from_secs(acquired_at_s),
        ttl_s: TTL_DEFAULT_S,
    }
}

fn record(owner: PeerId, id: &str, version: u64, body: Option<&LockBody>) -> Record {
    Record {
        key: RecordKey { kind: kind::LOCK.into(), id: id.into(), owner },
        version,
        deleted: body.is_none(),
        body: body.map_or(serde_json::Value::Null, |b| serde_json::to_value(b).unwrap()),
        signature: Signature([0; 64]),
    }
}

fn published(lease: &Lease, version: u64) -> Record {
    record(lease.holder_peer, LEASE_ID, version, Some(&LockBody::Lease(lease.clone())))
}

fn asked(lease: &Lease) -> LockRequest {
    LockRequest::Claim(lease.clone())
}

fn refused(lease: &Lease, held: bool) -> LockReply {
    LockReply::Refused { lease: lease.clone(), held }
}

#[test]
fn a_granted_lease_blocks_others_until_it_expires_or_is_released() {
    let [mut a, mut b, mut c] = [1, 2, 3].map(|n| Lock::new(peer(n)));
    let requested = lease(1, 100);
    a.ask(requested.clone(), at(0)).unwrap();
    for other in [&mut b, &mut c] {
        assert_eq!(other.handle_request(peer(1), &asked(&requested), at(0)), Ok(LockReply::Granted));
        assert_eq!(
            other.check_write(None, at(0)).unwrap_err().lease,
            requested,
            "the claim blocks writes before its record arrives"
        );
    }
    a.hold(requested.token, at(1)).unwrap();
    for machine in [&mut a, &mut b, &mut c] {
        machine.handle_records(&[published(&requested, 7)], at(10));
        assert_eq!(machine.check_write(None, at(20)).unwrap_err().lease, requested);
        assert!(machine.check_write(Some(requested.token), at(20)).is_ok());
        assert_eq!(machine.ask(lease(9, 1), at(20)).unwrap_err().lease, requested);
    }
    // A renewal is the same lease with a higher version. Seeing an old version again has no effect.
    b.handle_records(&[published(&requested, 8)], at(50_000));
    c.handle_records(&[published(&requested, 7)], at(50_000));
    assert!(b.check_write(None, at(60_011)).is_err() && c.check_write(None, at(60_011)).is_ok());
    assert!(b.check_write(None, at(110_000)).is_ok(), "the lease expires without a renewal");
    b.handle_records(&[published(&requested, 9)], at(110_000));
    b.handle_records(&[record(peer(1), LEASE_ID, 10, None)], at(110_001));
    assert!(b.check_write(None, at(110_001)).is_ok(), "released");
}

#[test]
fn the_smaller_rank_wins_between_simultaneous_claims_in_any_order() {
    for a_is_first in [true, false] {
        let [mut a, mut b] = [1, 2].map(|n| Lock::new(peer(n)));
        let (small, large) = (lease(1, 5), lease(2, 6));
        a.ask(small.clone(), at(0)).unwrap();
        b.ask(large.clone(), at(0)).unwrap();
        let ask_b = |b: &mut Lock| assert_eq!(b.handle_request(peer(1), &asked(&small), at(1)), Ok(LockReply::Granted));
        if a_is_first {
            ask_b(&mut b);
        }
        assert_eq!(a.handle_request(peer(2), &asked(&large), at(1)), Ok(refused(&small, false)));
        if !a_is_first {
            ask_b(&mut b);
        }
        assert_eq!(b.hold(large.token, at(2)).unwrap_err().unwrap().lease, small);
        a.hold(small.token, at(2)).unwrap();
    }
}

/// A held cluster lock is not lost to a claim that would otherwise take precedence. Such a claim can come from an agent
/// that was offline, has a slow clock and does not know about the lease.
#[test]
fn a_held_lease_beats_a_claim_of_smaller_rank() {
    let (mut holder, mut third) = (Lock::new(peer(1)), Lock::new(peer(3)));
    let (held, early) = (lease(1, 50), lease(2, 5));
    holder.ask(held.clone(), at(0)).unwrap();
    holder.hold(held.token, at(0)).unwrap();
    assert_eq!(holder.handle_request(peer(2), &asked(&early), at(1)), Ok(refused(&held, true)));
    third.handle_records(&[published(&held, 1)], at(0));
    assert_eq!(third.handle_request(peer(2), &asked(&early), at(1)), Ok(refused(&held, true)));
    assert_eq!(third.standing(at(1)).unwrap().lease, held);
}

#[test]
fn the_smaller_rank_wins_when_leases_meet_after_a_partition() {
    let (mut a, mut b) = (Lock::new(peer(1)), Lock::new(peer(2)));
    let (early, late) = (lease(1, 5), lease(2, 6));
    for (machine, own) in [(&mut a, &early), (&mut b, &late)] {
        machine.ask(own.clone(), at(0)).unwrap();
        machine.hold(own.token, at(0)).unwrap();
        machine.handle_records(&[published(own, 1)], at(0));
        assert!(machine.renewable(own.token, at(1)).is_ok());
    }
    let both = [published(&early, 1), published(&late, 1)];
    for machine in [&mut a, &mut b] {
        machine.handle_records(&both, at(1_000));
    }
    assert!(a.renewable(early.token, at(1_001)).is_ok() && a.stale(&both, at(1_001)).is_empty());
    assert_eq!(b.renewable(late.token, at(1_001)).unwrap_err().unwrap().lease, early);
    assert_eq!(b.stale(&both, at(1_001)), [(LEASE_ID, late.token)], "the lease's record must be deleted");
    assert!(b.check_write(Some(late.token), at(1_001)).is_err());
}

#[test]
fn a_cleared_lease_ends_everywhere_and_cannot_be_renewed() {
    let mut a = Lock::new(peer(1));
    let held = lease(2, 5);
    a.handle_records(&[published(&held, 1)], at(0));
    let clearing = record(peer(1), CLEARING_ID, 4, Some(&LockBody::Clearing { cleared: held.token }));
    a.handle_records(&[published(&held, 1), clearing.clone()], at(10));
    assert!(a.check_write(None, at(11)).is_ok());
    a.handle_records(&[published(&held, 2), clearing.clone()], at(20));
    assert!(a.check_write(None, at(21)).is_ok(), "a late renewal changes nothing");
    assert_eq!(a.handle_request(peer(2), &asked(&held), at(22)), Err(Unsound));
    let alone = std::slice::from_ref(&clearing);
    assert!(a.stale(alone, at(60_009)).is_empty());
    assert!(
        a.stale(&[published(&held, 2), clearing.clone()], at(60_010)).is_empty(),
        "the clearing is kept while the lease's record exists"
    );
    assert_eq!(a.stale(alone, at(60_010)), [(CLEARING_ID, held.token)]);
}

#[test]
fn a_restart_ends_the_agents_own_lease_and_keeps_other_leases() {
    let mut a = Lock::new(peer(1));
    let (own, other) = (lease(1, 5), lease(2, 6));
    let records = [published(&own, 3), published(&other, 9)];
    a.handle_records(&records, at(0));
    assert_eq!(a.renewable(own.token, at(1)).unwrap_err().unwrap().lease, other);
    assert_eq!(a.stale(&records, at(1)), [(LEASE_ID, own.token)], "the lease's record must be deleted");
    assert_eq!(
        a.standing(at(59_999)).unwrap().lease,
        other,
        "the TTL counts from when this agent learned of the lease"
    );
    assert_eq!(a.standing(at(60_000)), None);
}

/// This agent's lease on the cluster lock ends immediately, without waiting for its record to be deleted. A record of
/// the lease that is written later does not revive the lease, and is reported for deletion.
#[test]
fn ending_a_local_claim_or_lease_takes_effect_immediately() {
    let mut a = Lock::new(peer(1));
    let requested = lease(1, 100);
    a.ask(requested.clone(), at(0)).unwrap();
    a.end(peer(1), requested.token);
    assert_eq!(a.hold(requested.token, at(1)), Err(None));
    a.ask(requested.clone(), at(3)).unwrap();
    a.hold(requested.token, at(3)).unwrap();
    a.end(peer(1), requested.token);
    assert_eq!(a.standing(at(4)), None);
    let late = [published(&requested, 7)];
    a.handle_records(&late, at(5));
    assert_eq!((a.standing(at(5)), a.stale(&late, at(5))), (None, vec![(LEASE_ID, requested.token)]));
}

#[test]
fn invalid_claims_change_nothing() {
    let mut a = Lock::new(peer(1));
    for wrong in [
        lease(3, 1),
        Lease { ttl_s: u32::MAX, ..lease(2, 1) },
        Lease { ttl_s: 0, ..lease(2, 1) },
        Lease { purpose: "x".repeat(201), ..lease(2, 1) },
        Lease { purpose: "a\nb".into(), ..lease(2, 1) },
        Lease { purpose: " ".into(), ..lease(2, 1) },
    ] {
        assert_eq!(a.handle_request(peer(2), &asked(&wrong), at(0)), Err(Unsound));
    }
    // A record can publish only its owner's lease, and the claims of one peer never accumulate.
    let forged = record(peer(3), LEASE_ID, 1, Some(&LockBody::Lease(lease(2, 1))));
    a.handle_records(&[forged], at(0));
    for n in 0..100 {
        a.handle_request(peer(2), &asked(&lease(2, n)), at(0)).unwrap();
    }
    assert_eq!(a.leases.len(), 1);
    a.handle_request(peer(3), &LockRequest::Withdraw(lease(2, 99).token), at(0)).unwrap();
    assert!(a.check_write(None, at(1)).is_err(), "only the claimant can withdraw a claim");
    a.handle_request(peer(2), &LockRequest::Withdraw(lease(2, 99).token), at(0)).unwrap();
    assert!(a.check_write(None, at(1)).is_ok());
    a.handle_request(peer(2), &asked(&lease(2, 1)), at(0)).unwrap();
    assert!(a.check_write(None, at(20_000)).is_ok(), "a claim without a record expires");
}

/// Only one of two agents gets the cluster lock even if they cannot reach each other, for example because their clocks
/// differ too much for signed requests, provided that both reach a third peer.
#[test]
fn a_common_third_peer_grants_one_lease_at_a_time() {
    let mut third = Lock::new(peer(3));
    let (first, early) = (lease(2, 50), lease(1, 5));
    assert_eq!(third.handle_request(peer(2), &asked(&first), at(0)), Ok(LockReply::Granted));
    assert_eq!(third.handle_request(peer(1), &asked(&early), at(50)), Ok(refused(&first, false)));
    third.handle_request(peer(2), &LockRequest::Withdraw(first.token), at(60)).unwrap();
    assert_eq!(third.handle_request(peer(1), &asked(&early), at(70)), Ok(LockReply::Granted));
}

#[test]
fn a_delayed_claim_does_not_weaken_a_held_lease() {
    let mut a = Lock::new(peer(1));
    let (failed, held) = (lease(2, 5), Lease { ttl_s: 600, ..lease(2, 9) });
    a.handle_request(peer(2), &asked(&held), at(0)).unwrap();
    a.handle_records(&[published(&held, 1)], at(100));
    assert_eq!(a.handle_request(peer(2), &asked(&held), at(3_000)), Ok(LockReply::Granted));
    assert_eq!(a.handle_request(peer(2), &asked(&failed), at(3_000)), Ok(refused(&held, true)));
    assert_eq!(a.standing(at(600_000)).unwrap().lease, held);
}

#[test]
fn the_record_of_an_earlier_lease_does_not_cancel_a_granted_claim() {
    let mut a = Lock::new(peer(1));
    let (earlier, requested) = (lease(2, 5), lease(2, 9));
    a.handle_request(peer(2), &asked(&requested), at(0)).unwrap();
    a.handle_records(&[published(&earlier, 1)], at(10));
    a.handle_records(&[record(peer(2), LEASE_ID, 2, None)], at(20));
    assert_eq!(a.handle_request(peer(3), &asked(&lease(3, 1)), at(30)), Ok(refused(&requested, false)));
}

#[test]
fn a_renewal_written_after_expiry_has_no_effect() {
    let mut a = Lock::new(peer(1));
    let own = lease(1, 5);
    a.ask(own.clone(), at(0)).unwrap();
    a.hold(own.token, at(0)).unwrap();
    let late = [published(&own, 2)];
    a.handle_records(&late, at(60_150));
    assert_eq!((a.standing(at(60_150)), a.stale(&late, at(60_150))), (None, vec![(LEASE_ID, own.token)]));
}

/// How long two agents may both believe that they hold the lock after a partition heals. This allows for one gossip
/// round.
const OVERLAP_AFTER_HEALING: Duration = Duration::from_secs(15);
const ROUND: Duration = Duration::from_secs(10);
/// How often a simulated agent resends its claim to the cluster lock. Like the other timings here, it mirrors a
/// constant in `node/cluster/lock.rs`.
const RETRY: Duration = Duration::from_millis(200);
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Arrive {
        from: usize,
        to: usize,
        nth: usize,
    },
    Answer {
        to: usize,
        by: PeerId,
        nth: usize,
    },
    Round(usize),
    /// Resends the agent's claim to the cluster lock to the peers that have not granted it.
    Pump(usize),
    Renew(usize),
    Claim(usize),
    Split(u8),
    Heal,
    Restart(usize),
}

#[derive(Debug)]
struct Agent {
    machine: Lock,
    disk: BTreeMap<RecordKey, Record>,
    version: u64,
    /// The agent's wall-clock offset, from 0 to 20 min.
    skew: Duration,
    /// When this agent last heard from each other agent.
    heard: Vec<Mono>,
    /// The agent's pending claim to the cluster lock, the peers that have granted it, and its deadline.
    claim: Option<(Lease, BTreeSet<PeerId>, Mono)>,
    /// The token of the cluster lock lease that the agent's client believes it holds, and the number of renewals left.
    client: Option<(Digest, u32)>,
}

struct World {
    rng: Rng,
    now: Mono,
    agents: Vec<Agent>,
    queue: BinaryHeap<std::cmp::Reverse<(Mono, u64, Action)>>,
    sent: u64,
    loss_percent: u64,
    /// A bit mask of the agents that are partitioned from the others, and the time of the last change.
    split: (u8, Mono),
    calls: Vec<(LockRequest, Option<LockReply>)>,
    wins: usize,
    faults: bool,
}

impl World {
    fn new(seed: u64, count: usize, loss_percent: u64) -> Self {
        let mut seed_bytes = [0; 32];
        seed_bytes[..8].copy_from_slice(&seed.to_be_bytes());
        let mut rng = Rng::from_seed(seed_bytes);
        let agents = (0..count)
            .map(|n| Agent {
                machine: Lock::new(peer(u8::try_from(n).unwrap())),
                disk: BTreeMap::new(),
                version: 0,
                skew: Duration::from_millis(rng.below(1_200_000)),
                heard: vec![at(1_000_000); count],
                claim: None,
                client: None,
            })
            .collect();
        let mut world = Self {
            rng,
            now: at(1_000_000),
            agents,
            queue: BinaryHeap::new(),
            sent: 0,
            loss_percent,
            split: (0, at(0)),
            calls: Vec::new(),
            wins: 0,
            faults: true,
        };
        (0..count).for_each(|n| world.later(Duration::from_secs(1), ROUND, Action::Round(n)));
        world
    }

    fn later(&mut self, least: Duration, spread: Duration, what: Action) {
        let by = least + Duration::from_millis(self.rng.below(spread.as_millis() as u64 + 1));
        self.sent += 1;
        self.queue.push(std::cmp::Reverse((self.now + by, self.sent, what)));
    }

    fn connected(&self, a: usize, b: usize) -> bool {
        (self.split.0 >> a) & 1 == (self.split.0 >> b) & 1
    }

    /// Returns the peers that agent `of` considers healthy. A silent peer counts for 30 s, and a returning peer counts
    /// after its next heartbeat.
    fn healthy(&self, of: usize) -> BTreeSet<PeerId> {
        let counts = |other: usize| self.now - self.agents[of].heard[other] < Duration::from_secs(30);
        (0..self.agents.len()).filter(|o| *o != of && counts(*o)).map(|o| self.agents[o].machine.local).collect()
    }

    fn is_lost(&mut self) -> bool {
        let percent = if self.faults { self.loss_percent } else { 0 };
        self.rng.below(100) < percent
    }

    /// Sends a request with a random delay. Some requests arrive after their sender has given up.
    fn send(&mut self, from: usize, to: usize, request: LockRequest) {
        let spread = if self.faults && self.rng.below(20) == 0 { 8 * CLAIM_TIMEOUT } else { RETRY };
        self.calls.push((request, None));
        self.later(Duration::from_millis(1), spread, Action::Arrive { from, to, nth: self.calls.len() - 1 });
    }

    fn publish(&mut self, n: usize, id: &str, body: Option<&LockBody>) {
        let agent = &mut self.agents[n];
        agent.version += 1;
        let record = record(agent.machine.local, id, agent.version, body);
        agent.disk.insert(record.key.clone(), record);
        for other in 0..self.agents.len() {
            if other == n || (self.connected(n, other) && !self.is_lost()) {
                self.spread(n, other);
            }
        }
    }

    fn spread(&mut self, from: usize, to: usize) {
        for record in self.agents[from].disk.clone().into_values() {
            let held = self.agents[to].disk.get(&record.key).map(|r| r.version);
            if held.is_none_or(|version| version < record.version) {
                self.agents[to].disk.insert(record.key.clone(), record);
            }
        }
        self.load(to);
    }

    fn load(&mut self, n: usize) {
        let now = self.now;
        let agent = &mut self.agents[n];
        let records: Vec<Record> = agent.disk.values().cloned().collect();
        agent.machine.handle_records(&records, now);
        for (id, token) in agent.machine.stale(&records, now) {
            let machine = &mut self.agents[n].machine;
            machine.end(machine.local, token);
            self.publish(n, id, None);
        }
    }

    fn holds(&self, n: usize) -> bool {
        let agent = &self.agents[n];
        agent.client.is_some_and(|(token, _)| agent.machine.renewable(token, self.now).is_ok())
    }

    fn position(&self, peer: PeerId) -> usize {
        self.agents.iter().position(|agent| agent.machine.local == peer).unwrap()
    }

    fn pump(&mut self, n: usize) {
        let (now, healthy) = (self.now, self.healthy(n));
        let Some((lease, granted, deadline)) = self.agents[n].claim.clone() else { return };
        let waiting: Vec<usize> = healthy.difference(&granted).map(|peer| self.position(*peer)).collect();
        if waiting.is_empty() {
            return match self.agents[n].machine.hold(lease.token, now) {
                Ok(()) => self.won(n, lease),
                Err(_) => self.give_up(n),
            };
        }
        if now >= deadline || self.agents[n].machine.renewable(lease.token, now).is_err() {
            return self.give_up(n);
        }
        for to in waiting {
            self.send(n, to, LockRequest::Claim(lease.clone()));
        }
        self.later(RETRY, Duration::ZERO, Action::Pump(n));
    }

    fn give_up(&mut self, n: usize) {
        let Some((lease, ..)) = self.agents[n].claim.take() else { return };
        let machine = &mut self.agents[n].machine;
        machine.end(machine.local, lease.token);
        for peer in self.healthy(n) {
            self.send(n, self.position(peer), LockRequest::Withdraw(lease.token));
        }
    }

    fn won(&mut self, n: usize, lease: Lease) {
        self.wins += 1;
        for other in (0..self.agents.len()).filter(|o| *o != n && self.holds(*o)) {
            let was_asked = self.healthy(n).contains(&self.agents[other].machine.local);
            assert!(!was_asked, "agent {n} won the lock while agent {other}, whose grant it needed, held it");
        }
        let renewals = u32::try_from(self.rng.below(6)).unwrap();
        self.agents[n].claim = None;
        self.agents[n].client = Some((lease.token, renewals));
        self.publish(n, LEASE_ID, Some(&LockBody::Lease(lease)));
        self.later(Duration::from_secs(20), Duration::ZERO, Action::Renew(n));
    }

    fn step(&mut self) {
        let Some(std::cmp::Reverse((due, _, what))) = self.queue.pop() else { return };
        self.now = due;
        self.act(what);
        if self.now - self.split.1 > OVERLAP_AFTER_HEALING {
            let holders: Vec<usize> = (0..self.agents.len()).filter(|n| self.holds(*n)).collect();
            for (i, a) in holders.iter().enumerate() {
                for b in &holders[i + 1..] {
                    assert!(!self.connected(*a, *b), "{a} and {b} are connected and both hold the lock");
                }
            }
        }
    }

    fn act(&mut self, what: Action) {
        let now = self.now;
        match what {
            Action::Arrive { from, to, nth } => {
                if !self.connected(from, to) || self.is_lost() {
                    return;
                }
                let claimant = self.agents[from].machine.local;
                let reply = self.agents[to].machine.handle_request(claimant, &self.calls[nth].0, now);
                self.calls[nth].1 = reply.ok();
                if !self.is_lost() {
                    let by = self.agents[to].machine.local;
                    self.later(Duration::from_millis(1), RETRY, Action::Answer { to: from, by, nth });
                }
            }
            Action::Answer { to, by, nth } => {
                let (LockRequest::Claim(asked), Some(reply)) = self.calls[nth].clone() else { return };
                let Some((lease, granted, _)) = self.agents[to].claim.as_mut() else { return };
                if lease.token != asked.token {
                    return;
                }
                match reply {
                    LockReply::Granted => drop(granted.insert(by)),
                    LockReply::Refused { lease: other, held } if held || other.rank() < lease.rank() => {
                        self.give_up(to)
                    }
                    LockReply::Refused { .. } => {}
                }
            }
            Action::Round(n) => {
                for other in 0..self.agents.len() {
                    if other != n && self.connected(n, other) {
                        self.spread(n, other);
                        self.agents[n].heard[other] = now;
                        self.agents[other].heard[n] = now;
                    }
                }
                self.later(ROUND, Duration::ZERO, Action::Round(n));
            }
            Action::Pump(n) => self.pump(n),
            Action::Renew(n) => self.renew(n),
            Action::Claim(n) => self.begin(n),
            Action::Split(sides) => self.split = (sides, now),
            Action::Heal => self.split = (0, now),
            Action::Restart(n) => {
                self.agents[n].machine = Lock::new(self.agents[n].machine.local);
                self.agents[n].claim = None;
                self.load(n);
            }
        }
    }

    fn begin(&mut self, n: usize) {
        let now = self.now;
        let agent = &mut self.agents[n];
        let acquired_at = UnixTime::from_secs(1_800_000_000).plus(now.since_start()).plus(agent.skew);
        let token = Digest(self.rng.bytes());
        let requested = Lease { holder_peer: agent.machine.local, token, acquired_at, ..lease(0, 0) };
        if agent.machine.ask(requested.clone(), now).is_ok() {
            agent.claim = Some((requested, BTreeSet::new(), now + CLAIM_TIMEOUT));
            self.pump(n);
        }
    }

    /// Makes the simulated client renew its lease on the cluster lock, release it, or disappear.
    fn renew(&mut self, n: usize) {
        let Some((token, left)) = self.agents[n].client else { return };
        match (self.agents[n].machine.renewable(token, self.now), left) {
            (Ok(lease), 1..) => {
                self.agents[n].client = Some((token, left - 1));
                self.publish(n, LEASE_ID, Some(&LockBody::Lease(lease)));
                self.later(Duration::from_secs(20), Duration::ZERO, Action::Renew(n));
            }
            (outcome, _) => {
                self.agents[n].client = None;
                if outcome.is_ok() && self.rng.below(2) == 0 {
                    let machine = &mut self.agents[n].machine;
                    machine.end(machine.local, token);
                    self.publish(n, LEASE_ID, None);
                }
            }
        }
    }

    fn run_until(&mut self, end: Mono) {
        while self.queue.peek().is_some_and(|next| next.0.0 <= end) {
            self.step();
        }
        self.now = end;
    }
}

fn two_never_win(seed: u64, count: usize, loss_percent: u64) -> usize {
    let mut world = World::new(seed, count, loss_percent);
    let minutes = Duration::from_secs(600);
    for _ in 0..40 {
        let n = world.rng.below(count as u64) as usize;
        let what = match world.rng.below(12) {
            0 => Action::Split(u8::try_from(world.rng.below(1 << count)).unwrap()),
            1 => Action::Heal,
            2 => Action::Restart(n),
            _ => Action::Claim(n),
        };
        let rival = matches!(what, Action::Claim(_)).then(|| world.rng.below(count as u64) as usize);
        world.later(Duration::ZERO, minutes, what);
        if let Some(rival) = rival {
            // Add a competing claim at nearly the same moment, which is the case that matters most.
            let std::cmp::Reverse((due, ..)) = *world.queue.iter().max_by_key(|e| e.0.1).unwrap();
            world.sent += 1;
            let late = Duration::from_millis(world.rng.below(100));
            world.queue.push(std::cmp::Reverse((due + late, world.sent, Action::Claim(rival))));
        }
    }
    world.run_until(world.now + minutes);

    // Faults stop and all leases expire, after which any agent can take the lock.
    world.faults = false;
    world.split = (0, world.now);
    world.run_until(world.now + Duration::from_secs(300));
    for n in 0..count {
        assert_eq!(world.agents[n].machine.standing(world.now), None, "agent {n} still sees a lock");
    }
    let wins = world.wins;
    let lucky = world.rng.below(count as u64) as usize;
    world.begin(lucky);
    world.run_until(world.now + CLAIM_TIMEOUT);
    assert_eq!(world.wins, wins + 1, "a free lock is acquired immediately");
    assert!(world.agents.iter().all(|a| a.machine.check_write(None, world.now).is_err()));
    wins
}

#[test]
fn no_two_connected_agents_win_under_loss_partitions_restarts_and_skew() {
    let mut wins = 0;
    for seed in 0..100 {
        wins += two_never_win(seed, 2 + (seed % 4) as usize, (seed % 3) * 15);
    }
    assert!(wins > 100, "the lock was acquired only {wins} times, too rarely for a meaningful test");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_two_connected_agents_win(seed in any::<u64>(), count in 2usize..6, loss in 0u64..40) {
        two_never_win(seed, count, loss);
    }
}
