//! Tests which records and messages are accepted, with one rule per test.

use super::network::{Identity, keys, machine};
use crate::gossip::{
    Drops, Event, Gossip, HEARTBEAT_INTERVAL, REJOIN_GRACE, Refusal, Reject, RequestFailed, TRUST_GRACE,
};
use arctic_core::{
    model::{CustomerId, Endpoint, Mono, Rng, UnixTime},
    wire::{
        gossip::{
            ASKED_MAX_BRANCHES, ASKED_MAX_PARTS, Digest, Op, PushReply, PushRequest, ReconcileReply, ReconcileRequest,
            Records, Registry, Reply, Request, VERSION_MAX,
            range::{FANOUT, LEAF_MAX_RECORDS, Part, Prefix, Salt, Short, ShortHead, TriePath},
        },
        record::{AnsweredRevocation, RECORD_MAX_BYTES, ReadmissionBody, Record, RevocationReason, Voucher, kind},
    },
};
use proptest::prelude::*;
use serde_json::json;

const T: Mono = Mono::from_ms(5);

struct Cast {
    local: Identity,
    a: Identity,
    b: Identity,
    stranger: Identity,
}

fn cast() -> Cast {
    let [local, a, b, stranger] = [1, 2, 3, 4].map(Identity::numbered);
    Cast { local, a, b, stranger }
}

impl Cast {
    fn machine(&self) -> Gossip {
        machine(&self.local, vec![self.local.peer_record(1)], &[&self.a, &self.b])
    }
}

fn push(gossip: &Gossip, records: impl Into<Records>) -> Request {
    Request::Push(PushRequest { instance: String::new(), records: records.into(), hops: 0, digests: gossip.digests() })
}

/// Pushes records through the wire encoding. Returns the number of rejected records and the resulting events.
fn give(gossip: &mut Gossip, from: &Identity, records: Vec<Record>) -> (u32, Vec<Event>) {
    let request = Request::decode(Op::Push, &push(gossip, records).encode()).unwrap();
    let Reply::Push(PushReply { dropped, digests }) = gossip.handle_request(from.id, &request, T).unwrap() else {
        panic!("a push must get a push response")
    };
    assert_eq!(digests, gossip.digests());
    let events = std::iter::from_fn(|| gossip.poll_event()).filter(|e| !matches!(e, Event::PeerStatus { .. }));
    (dropped, events.collect())
}

fn merged(events: &[Event]) -> Vec<&Record> {
    let merges = events.iter().filter_map(|e| if let Event::Merge(records) = e { Some(records) } else { None });
    merges.flatten().collect()
}

#[test]
fn drops_and_counts_bad_records_and_keeps_the_rest_of_the_message() {
    let c = cast();
    let mut gossip = c.machine();
    let good = c.a.service("good", 2);
    let mut forged = c.a.service("forged", 2);
    forged.body = json!({"name": "other"});
    let mut renamed = c.a.service("of-a", 3);
    renamed.key.owner = c.b.id;
    let mut huge = c.a.service("huge", 4);
    huge.body = json!("x".repeat(RECORD_MAX_BYTES));
    let mut far = c.a.service("far", 5);
    far.version = VERSION_MAX + 1;
    let mut fraction = c.a.service("fraction", 6);
    fraction.body = json!(1.5);
    let bodyless = c.a.record(kind::SERVICE, "bodyless", 7, json!(null));
    let foreign = c.stranger.service("x", 2);
    let records = vec![forged, renamed, good.clone(), huge, far, fraction, bodyless, foreign];
    let (dropped, events) = give(&mut gossip, &c.b, records);
    assert_eq!((dropped, merged(&events)), (7, vec![&good]));
    use Refusal::{BadSignature, Malformed, Oversize, UntrustedOwner};
    let mut expected = Drops::default();
    let refused = [(Malformed, 3), (Oversize, 1), (BadSignature, 2), (UntrustedOwner, 1)];
    refused.into_iter().for_each(|(why, times)| expected.count(why, times));
    assert_eq!(*gossip.drops(), expected);
    assert!(gossip.record(&good.key).is_some());
}

/// If an API client of another peer is waiting for a record, gossip pushes the record to that peer immediately. The
/// remaining peers receive it after the usual delay, and in a large cluster through forwarding.
#[test]
fn pushes_an_awaited_record_to_the_waiting_peer_immediately() {
    let c = cast();
    let mut gossip = c.machine();
    let record = c.local.service("s", 2);
    let pushed = |gossip: &mut Gossip| -> Vec<_> {
        let transmits = std::iter::from_fn(|| gossip.poll_transmit());
        let pushes =
            transmits.filter_map(|t| if let Request::Push(push) = t.request { Some((t.to, push)) } else { None });
        pushes.flat_map(|(to, push)| push.records.list.into_iter().map(move |r| (to, r.as_ref().clone()))).collect()
    };
    gossip.handle_local_change(std::slice::from_ref(&record), T);
    assert_eq!(pushed(&mut gossip), []);
    gossip.handle_awaited(c.a.id, &record.key, T);
    assert_eq!(pushed(&mut gossip), [(c.a.id, record)]);
}

#[test]
fn an_unreadable_record_does_not_invalidate_its_message() {
    let c = cast();
    let mut gossip = c.machine();
    let good = c.a.service("good", 2);
    let mut text = serde_json::to_value([&good, &good]).unwrap();
    text[0]["owner"] = json!("peer_nonsense");
    let body = json!({"records": text, "digests": gossip.digests(), "field-of-tomorrow": 1});
    let request = Request::decode(Op::Push, body.to_string().as_bytes()).unwrap();
    let reply = gossip.handle_request(c.b.id, &request, T).unwrap();
    assert!(matches!(reply, Reply::Push(PushReply { dropped: 1, .. })));
    assert!(gossip.record(&good.key).is_some());
}

/// A record's version never decreases, and only its owner can raise it (invariants G3 and G4).
#[test]
fn only_the_owner_can_raise_a_records_version_and_it_never_decreases() {
    let c = cast();
    let mut gossip = c.machine();
    let held = c.a.service("s", 5);
    give(&mut gossip, &c.a, vec![held.clone()]);
    let mut raised_by_b = Record::sign(&c.b.key, c.a.id, kind::SERVICE, "s", 9, json!({"by": "b"})).unwrap();
    assert_eq!(give(&mut gossip, &c.b, vec![raised_by_b.clone()]).0, 1);
    raised_by_b = Record::sign_tombstone(&c.b.key, held.key.clone(), 10).unwrap();
    assert_eq!(give(&mut gossip, &c.b, vec![raised_by_b]).0, 1);
    assert_eq!(give(&mut gossip, &c.a, vec![c.a.service("s", 4)]), (0, vec![]));
    assert_eq!(gossip.record(&held.key), Some(&held));
    let newer = c.a.tombstone(kind::SERVICE, "s", 6);
    assert_eq!(merged(&give(&mut gossip, &c.b, vec![newer.clone()]).1), [&newer]);
    assert_eq!(give(&mut gossip, &c.a, vec![held]), (0, vec![]), "an older record does not replace a tombstone");
}

/// Of two records with the same version, the one with the larger hash wins (invariant G5).
#[test]
fn the_larger_hash_wins_between_equal_versions_and_the_conflict_is_counted() {
    let c = cast();
    let one = c.a.record(kind::SERVICE, "s", 5, json!({"n": 1}));
    let two = c.a.record(kind::SERVICE, "s", 5, json!({"n": 2}));
    let winner = if one.head().unwrap() > two.head().unwrap() { one.clone() } else { two.clone() };
    for order in [[one.clone(), two.clone()], [two, one]] {
        let mut gossip = c.machine();
        for record in order {
            give(&mut gossip, &c.b, vec![record]);
        }
        assert_eq!(gossip.record(&winner.key), Some(&winner));
        assert_eq!(gossip.drops().equivocations, 1);
    }
}

#[test]
fn adopts_a_local_record_above_the_version_counter_unless_it_is_forged() {
    let c = cast();
    let mut gossip = c.machine();
    let forged = Record::sign(&c.a.key, c.local.id, kind::SERVICE, "s", 90, json!({"by": "a"})).unwrap();
    assert_eq!(give(&mut gossip, &c.a, vec![forged]), (1, vec![]));
    let lost = c.local.service("s", 70);
    let (_, events) = give(&mut gossip, &c.a, vec![lost.clone()]);
    assert!(events.contains(&Event::AdoptOwnVersion(70)));
    assert_eq!(merged(&events), [&lost]);
    let older = c.local.service("older", 60);
    let (_, events) = give(&mut gossip, &c.a, vec![older.clone()]);
    assert_eq!(events, [Event::Merge(vec![older])]);
}

// accepts: 001-36
#[test]
fn an_untrusted_peer_is_only_discovered_until_it_becomes_trusted() {
    let c = cast();
    let mut gossip = c.machine();
    let before = gossip.digests();
    let record = c.stranger.peer_record(1);
    let (_, events) = give(&mut gossip, &c.a, vec![record.clone(), c.stranger.service("s", 2)]);
    let [Event::Moved(peer, endpoints)] = &events[..] else { panic!("{events:?}") };
    assert_eq!((*peer, endpoints.len()), (c.stranger.id, 1));
    assert_eq!(gossip.digests(), before);
    assert_eq!(give(&mut gossip, &c.a, vec![record.clone()]).1, [], "the peer is reported only once");
    gossip.handle_trust(&keys(&[&c.a, &c.b, &c.stranger]), T);
    assert_eq!(merged(&give(&mut gossip, &c.a, vec![record.clone()]).1), [&record]);
}

#[test]
fn reports_a_valid_voucher_from_a_trusted_issuer() {
    let c = cast();
    let mut gossip = c.machine();
    let mut voucher = Voucher {
        subject_peer_id: c.stranger.id,
        subject_public_key: c.stranger.key.public(),
        subject_endpoints: vec![Endpoint::new("tokyo", 8080).unwrap()],
        customer_id: CustomerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([1; 32])),
        issuer_peer_id: c.a.id,
        issued_at: UnixTime::from_ms(1),
        expires_at: UnixTime::from_ms(2),
        signature: c.b.key.sign(b"x"),
    };
    let id = c.stranger.id.to_string();
    let wrong = c.a.record(kind::VOUCHER, &id, 2, serde_json::to_value(&voucher).unwrap());
    assert_eq!(give(&mut gossip, &c.a, vec![wrong.clone()]).1, [Event::Merge(vec![wrong])]);
    voucher.signature = voucher.transcript().sign(&c.a.key);
    let right = c.a.record(kind::VOUCHER, &id, 3, serde_json::to_value(&voucher).unwrap());
    let (_, events) = give(&mut gossip, &c.b, vec![right]);
    assert!(matches!(&events[1], Event::Vouched(v) if **v == voucher));
}

#[test]
fn unknown_kinds_are_kept_and_relayed() {
    let c = cast();
    let mut gossip = c.machine();
    let record = c.a.record("kind-of-tomorrow", "x", 3, json!({"y": [1, 2]}));
    assert_eq!(merged(&give(&mut gossip, &c.a, vec![record.clone()]).1), [&record]);
    let request = asking(Registry::Cluster, vec![Part::Leaf(Prefix::ROOT, vec![])]);
    let reply = gossip.handle_request(c.b.id, &Request::Reconcile(request), T).unwrap();
    let Reply::Reconcile(ReconcileReply { records, .. }) = reply else { panic!() };
    assert_eq!(records, vec![record].into());
}

/// Only an operator's readmission brings back a removed peer (invariant R4).
#[test]
fn a_revocation_ends_trust_and_drops_records_until_a_readmission_cancels_it() {
    let c = cast();
    let mut gossip = c.machine();
    let owned = c.b.service("s", 2);
    give(&mut gossip, &c.b, vec![owned.clone()]);
    let revocation = c.a.revocation(&c.b, 3, RevocationReason::Deleted);
    let (_, events) = give(&mut gossip, &c.a, vec![owned.clone(), revocation.clone()]);
    assert!(events.contains(&Event::Revoked { peer: c.b.id, void: vec![owned.key.clone()] }));
    assert!(gossip.peer_view(c.b.id).is_none() && gossip.record(&owned.key).is_none());
    let request = push(&gossip, vec![]);
    assert_eq!(gossip.handle_request(c.b.id, &request, T), Err(Reject::NotTrusted));

    // A tombstone, a newer version without a subject, and mistaken trust all leave the revocation in effect.
    let tombstone = c.a.tombstone(kind::REVOCATION, &c.b.id.to_string(), 8);
    let vague = c.a.record(kind::REVOCATION, &c.b.id.to_string(), 9, json!({"reason": "none"}));
    assert_eq!(give(&mut gossip, &c.a, vec![tombstone, vague]).0, 2);
    gossip.handle_trust(&keys(&[&c.a, &c.b]), T);
    assert!(gossip.peer_view(c.b.id).is_none());
    assert_eq!(give(&mut gossip, &c.a, vec![owned.clone()]).0, 1);
    assert_eq!(gossip.drops().of(Refusal::RevokedOwner), 2);

    // So do a readmission by the revoked peer itself and a readmission that names another revocation.
    let readmission = |by: &Identity, revocation_version| {
        let answers = vec![AnsweredRevocation { issuer: c.a.id, version: revocation_version }];
        let body = ReadmissionBody {
            peer_id: c.b.id,
            public_key: c.b.key.public(),
            answers,
            readmitted_at: UnixTime::from_ms(1),
        };
        by.record(kind::READMISSION, &c.b.id.to_string(), 10 + revocation_version, serde_json::to_value(body).unwrap())
    };
    assert_eq!(give(&mut gossip, &c.a, vec![readmission(&c.b, 3)]).0, 1);
    give(&mut gossip, &c.a, vec![readmission(&c.a, 2)]);
    gossip.handle_trust(&keys(&[&c.a, &c.b]), T);
    assert!(gossip.peer_view(c.b.id).is_none());

    // The driver may report the new trust before the readmission arrives.
    gossip.handle_trust(&keys(&[&c.a, &c.b]), T);
    give(&mut gossip, &c.a, vec![readmission(&c.a, 3)]);
    assert!(gossip.peer_view(c.b.id).is_some());
    assert_eq!(merged(&give(&mut gossip, &c.a, vec![owned.clone()]).1), [&owned]);

    // A second removal has a new version, which the earlier readmission does not cancel.
    give(&mut gossip, &c.a, vec![c.a.revocation(&c.b, 20, RevocationReason::Deleted)]);
    assert!(gossip.peer_view(c.b.id).is_none());
}

#[test]
fn a_readmitted_agent_drops_the_records_of_peers_that_it_does_not_meet_again() {
    let c = cast();
    let services = [&c.local, &c.a, &c.b, &c.stranger].map(|owner| owner.service("s", 2));
    let held = |gossip: &Gossip| services.each_ref().map(|service| gossip.record(&service.key).is_some());
    let mode = c.stranger.record(kind::ADMISSION, "mode", 3, json!({"mode": "approval"}));
    let removed = [&services[..], &[mode.clone(), c.a.revocation(&c.local, 3, RevocationReason::Deleted)]].concat();
    let body = ReadmissionBody {
        peer_id: c.local.id,
        public_key: c.local.key.public(),
        answers: vec![AnsweredRevocation { issuer: c.a.id, version: 3 }],
        readmitted_at: UnixTime::from_ms(1),
    };
    let readmission = vec![c.a.record(kind::READMISSION, &c.local.id.to_string(), 4, json!(body))];

    let mut alone = machine(&c.local, removed.clone(), &[]);
    alone.handle_timeout(T + REJOIN_GRACE);
    assert_eq!(held(&alone), [true; 4]);

    let mut running = machine(&c.local, removed.clone(), &[]);
    running.handle_trust(&keys(&[&c.a]), T);
    give(&mut running, &c.a, readmission.clone());
    let restarted = machine(&c.local, [removed, readmission].concat(), &[&c.a]);
    for mut gossip in [running, restarted] {
        gossip.handle_timeout(T + REJOIN_GRACE / 2);
        gossip.handle_trust(&keys(&[&c.a, &c.b]), T + REJOIN_GRACE / 2);
        gossip.handle_timeout(T + REJOIN_GRACE);
        assert_eq!(held(&gossip), [true, true, true, false]);
        let forgotten = Event::Forgotten(vec![(services[3].key.clone(), 2)]);
        assert!(std::iter::from_fn(|| gossip.poll_event()).any(|event| event == forgotten));

        gossip.handle_trust(&keys(&[&c.a, &c.b, &c.stranger]), T + REJOIN_GRACE);
        gossip.handle_request(c.a.id, &push(&gossip, services.to_vec()), T + REJOIN_GRACE).unwrap();
        assert_eq!(held(&gossip), [true; 4]);
        assert!(gossip.record(&mode.key).is_some());
    }
}

#[test]
fn a_later_member_accepts_the_revocations_of_two_peers_that_removed_each_other() {
    let c = cast();
    let (one, other) = (&c.b, &c.stranger);
    for (subject, is_accepted) in [(one, true), (other, false), (&c.a, false)] {
        let records = [(one, other), (other, subject)].map(|(by, of)| by.revocation(of, 1, RevocationReason::Deleted));
        let mut gossip = machine(&c.local, vec![], &[&c.a]);
        for record in &records {
            give(&mut gossip, &c.a, vec![record.clone()]);
        }
        assert_eq!(records.map(|record| gossip.record(&record.key).is_some()), [is_accepted; 2]);
    }
}

#[test]
fn the_guards_of_a_former_peer_stay_in_force_and_out_of_the_digests() {
    let c = cast();
    let former = &c.stranger;
    let readmitted = [(&c.local, &c.a, RevocationReason::Deleted), (former, former, RevocationReason::Deactivated)];
    let readmitted = readmitted.map(|(peer, issuer, reason)| {
        let body = ReadmissionBody {
            peer_id: peer.id,
            public_key: peer.key.public(),
            answers: vec![AnsweredRevocation { issuer: issuer.id, version: 1 }],
            readmitted_at: UnixTime::from_ms(1),
        };
        vec![issuer.revocation(peer, 1, reason), c.a.record(kind::READMISSION, &peer.id.to_string(), 4, json!(body))]
    });
    let service = former.service("s", 2);
    let mode = former.record(kind::ADMISSION, "mode", 3, json!({"mode": "approval"}));
    let removal = former.revocation(&c.b, 4, RevocationReason::Deleted);
    let mut without_readmission = machine(&c.local, vec![removal.clone()], &[&c.a, former]);
    without_readmission.handle_trust(&keys(&[&c.a]), T);
    without_readmission.handle_timeout(T + REJOIN_GRACE);
    assert!(without_readmission.record(&removal.key).is_some(), "it still spreads to those who trust its issuer");
    for shared in readmitted {
        let kept = [&shared[..], &[service.clone(), mode.clone(), removal.clone()]].concat();
        let mut gossip = machine(&c.local, kept, &[&c.a]);
        gossip.handle_timeout(T + REJOIN_GRACE);
        assert_eq!(gossip.digests(), machine(&c.a, shared, &[&c.local]).digests());
        let forgotten = std::iter::from_fn(|| gossip.poll_event()).filter(|e| matches!(e, Event::Forgotten(_)));
        assert_eq!(forgotten.collect::<Vec<_>>(), [Event::Forgotten(vec![(service.key.clone(), 2)])]);
        gossip.handle_trust(&keys(&[&c.a, &c.b]), T + REJOIN_GRACE);
        assert!(gossip.peer_view(c.b.id).is_none());

        let removed = push(&gossip, vec![c.a.revocation(former, 5, RevocationReason::Deleted)]);
        gossip.handle_request(c.a.id, &removed, T + REJOIN_GRACE).unwrap();
        let voided = Event::Revoked { peer: former.id, void: vec![mode.key.clone()] };
        assert!(std::iter::from_fn(|| gossip.poll_event()).any(|event| event == voided));
        assert!(gossip.record(&removal.key).is_some());
    }
}

#[test]
fn reports_a_newly_trusted_peer_as_revoked_if_no_readmission_arrives() {
    let c = cast();
    let mut gossip = c.machine();
    give(&mut gossip, &c.a, vec![c.a.revocation(&c.stranger, 3, RevocationReason::Deleted)]);
    gossip.handle_trust(&keys(&[&c.a, &c.b, &c.stranger]), T);
    assert_eq!(gossip.poll_event(), None);
    gossip.handle_timeout(T + TRUST_GRACE);
    assert_eq!(gossip.poll_event(), Some(Event::Revoked { peer: c.stranger.id, void: vec![] }));
}

#[test]
fn notifies_a_removed_peer_even_if_trust_was_dropped_first() {
    let c = cast();
    let mut gossip = c.machine();
    gossip.handle_trust(&keys(&[&c.a]), T);
    let revocation = c.local.revocation(&c.b, 2, RevocationReason::Deleted);
    gossip.handle_local_change(std::slice::from_ref(&revocation), T);
    let removal_notice = std::iter::from_fn(|| gossip.poll_transmit()).find(|t| t.to == c.b.id).unwrap();
    assert!(matches!(removal_notice.request, Request::Push(p) if p.records == vec![revocation].into()));
}

/// A revocation applies both to the peer's id and to its key (cluster.md §8).
#[test]
fn a_revoked_peer_cannot_return_with_a_new_key_or_a_new_id() {
    let c = cast();
    let mut gossip = c.machine();
    give(&mut gossip, &c.a, vec![c.a.revocation(&c.stranger, 3, RevocationReason::Deleted)]);
    let new_key = Identity { id: c.stranger.id, key: Identity::numbered(9).key };
    let new_id = Identity { id: Identity::numbered(9).id, key: c.stranger.key.clone() };
    for returning in [&new_key, &new_id] {
        gossip.handle_trust(&keys(&[&c.a, &c.b, returning]), T);
        assert!(gossip.peer_view(returning.id).is_none());
        let (dropped, _) = give(&mut gossip, &c.a, vec![returning.peer_record(1)]);
        assert_eq!(dropped, 1);
    }
}

#[test]
fn two_peers_that_revoke_each_other_are_both_removed() {
    let c = cast();
    let d = Identity::numbered(7);
    let one = c.a.revocation(&c.b, 3, RevocationReason::Deleted);
    let other = c.b.revocation(&c.a, 3, RevocationReason::Deleted);
    for order in [[one.clone(), other.clone()], [other, one]] {
        let mut gossip = machine(&c.local, vec![], &[&c.a, &c.b, &d]);
        for record in order {
            give(&mut gossip, &d, vec![record]);
        }
        assert!(gossip.peer_view(c.a.id).is_none() && gossip.peer_view(c.b.id).is_none());
    }
}

#[test]
fn services_of_a_peer_that_left_voluntarily_stay_listed() {
    let c = cast();
    let mut gossip = c.machine();
    let service = c.b.service("s", 2);
    let left = c.b.revocation(&c.b, 3, RevocationReason::Deactivated);
    let (_, events) = give(&mut gossip, &c.b, vec![service.clone(), c.b.peer_record(1), left.clone()]);
    assert!(events.iter().any(|e| matches!(e, Event::Revoked { peer, .. } if *peer == c.b.id)));
    assert!(gossip.peer_view(c.b.id).is_none());
    give(&mut gossip, &c.a, vec![service.clone(), c.b.peer_record(1)]);
    assert_eq!(gossip.record(&service.key), Some(&service));
    assert!(gossip.record(&c.b.peer_record(1).key).is_none());
    // A peer that never met the departed peer reaches the same state.
    let mut newcomer = machine(&c.local, vec![], &[&c.a]);
    give(&mut newcomer, &c.a, vec![left]);
    give(&mut newcomer, &c.a, vec![service.clone()]);
    assert_eq!(newcomer.record(&service.key), Some(&service));
}

#[test]
fn a_peer_that_learns_of_its_own_revocation_trusts_nobody() {
    let c = cast();
    let mut gossip = c.machine();
    let (_, events) = give(&mut gossip, &c.a, vec![c.a.revocation(&c.local, 3, RevocationReason::Deleted)]);
    assert!(events.contains(&Event::Revoked { peer: c.local.id, void: vec![] }));
    assert!(gossip.peer_view(c.a.id).is_none() && gossip.peer_view(c.b.id).is_none());
    assert_eq!(gossip.poll_timeout(), None);
}

/// Stored revocations apply immediately after a restart (invariant R1).
#[test]
fn revocations_survive_a_restart() {
    let c = cast();
    let revocation = c.a.revocation(&c.b, 3, RevocationReason::Deleted);
    let mut gossip = machine(&c.local, vec![revocation, c.b.service("s", 2)], &[&c.a, &c.b]);
    let void = vec![c.b.service("s", 2).key];
    assert_eq!(gossip.poll_event(), Some(Event::Revoked { peer: c.b.id, void }));
    assert!(gossip.peer_view(c.b.id).is_none());
}

#[test]
fn rejects_a_response_without_a_pending_request() {
    let c = cast();
    let mut gossip = c.machine();
    let digests = gossip.digests();
    let reply = Reply::Push(PushReply { dropped: 0, digests });
    assert_eq!(gossip.handle_reply(c.a.id, Ok(&reply), T), Err(Reject::Unexpected));
    assert_eq!(gossip.handle_reply(c.a.id, Err(RequestFailed { op: Op::Heartbeat }), T), Err(Reject::Unexpected));
    assert_eq!(gossip.handle_reply(c.stranger.id, Ok(&reply), T), Err(Reject::NotTrusted));
    gossip.handle_timeout(Mono::from_ms(1000));
    assert_eq!(gossip.handle_reply(c.a.id, Err(RequestFailed { op: Op::Heartbeat }), Mono::from_ms(1001)), Ok(()));
}

#[test]
fn only_one_request_of_each_kind_is_pending_until_it_times_out() {
    let c = cast();
    let mut gossip = c.machine();
    let mut sent_at = Vec::new();
    for ms in (0..200_000).step_by(500) {
        gossip.handle_timeout(Mono::from_ms(ms));
        sent_at.extend(std::iter::from_fn(|| gossip.poll_transmit()).filter(|t| t.to == c.a.id).map(|_| ms));
    }
    // No request gets a response, so each stays pending for a minute.
    assert!(sent_at.len() <= 4 && sent_at.windows(2).all(|pair| pair[1] - pair[0] >= 60_000), "{sent_at:?}");
    assert!(HEARTBEAT_INTERVAL.as_secs() < 60);
}

fn asking(registry: Registry, parts: Vec<Part>) -> ReconcileRequest {
    ReconcileRequest { registry, salt: Salt([7; 8]), parts, records: Records::default() }
}

/// Returns the trie prefix that consists of these digits.
fn range(digits: &[usize]) -> Prefix {
    digits.iter().fold(Prefix::ROOT, |prefix, digit| prefix.child(*digit).unwrap())
}

fn branch(digits: &[usize]) -> Part {
    Part::Branch(range(digits), Box::new([Short([1; 6]); FANOUT]))
}

fn leaf(digits: &[usize]) -> Part {
    Part::Leaf(range(digits), vec![])
}

fn hostile_request() -> impl Strategy<Value = (bool, Request)> {
    let c = cast();
    let digests = c.machine().digests();
    let services = |parts| Request::Reconcile(asking(Registry::Services, parts));
    let head = |version| ShortHead { id: Short([2; 6]), version, tag: [0; 3] };
    let heartbeat = {
        let mut gossip = c.machine();
        gossip.handle_timeout(Mono::from_ms(1000));
        let transmit = gossip.poll_transmit().unwrap();
        if let Request::Heartbeat(h) = transmit.request { h } else { panic!("the first request must be a heartbeat") }
    };
    let mut long = heartbeat.clone();
    long.facts.license_state = "x".repeat(65);
    let mut crowded = heartbeat.clone();
    crowded.facts.endpoints = vec![Endpoint::new("a", 1).unwrap(); 17];
    let many = |count: usize, part: fn(&[usize]) -> Part| {
        (0..count).map(|i| part(&[i / 256, i / 16 % 16, i % 16])).collect::<Vec<_>>()
    };
    let bad = vec![
        Request::Heartbeat(long),
        Request::Heartbeat(crowded),
        services(vec![leaf(&[2]), leaf(&[1])]),
        services(vec![leaf(&[1]), leaf(&[1])]),
        services(vec![leaf(&[1]), branch(&[1, 2])]),
        services(vec![Part::Open(Prefix::ROOT)]),
        services(vec![Part::Leaf(Prefix::ROOT, vec![head(1); LEAF_MAX_RECORDS + 1])]),
        services(vec![Part::Leaf(Prefix::ROOT, vec![head(VERSION_MAX + 1)])]),
        services(vec![Part::Wants(Prefix::ROOT, vec![Short([1; 6]); LEAF_MAX_RECORDS + 1])]),
        services(many(ASKED_MAX_PARTS + 1, leaf)),
        services(many(ASKED_MAX_BRANCHES + 1, branch)),
    ];
    let fair = vec![
        Request::Heartbeat(heartbeat),
        Request::Push(PushRequest {
            instance: String::new(),
            records: vec![c.a.service("s", 2)].into(),
            hops: 1,
            digests,
        }),
        services(vec![leaf(&[1]), branch(&[2, 2])]),
    ];
    prop_oneof![
        4 => prop::sample::select(bad).prop_map(|request| (true, request)),
        1 => prop::sample::select(fair).prop_map(|request| (false, request)),
    ]
}

/// Returns a gossip state machine that has a pending request to compare service records with peer `a`. The request
/// covers a single leaf of the Merkle trie.
fn comparing(c: &Cast) -> Gossip {
    let mut gossip = c.machine();
    gossip.handle_timeout(Mono::from_ms(1000));
    let theirs = gossip.heartbeat();
    let request = Request::Heartbeat(theirs);
    let Reply::Heartbeat(mut answer) = c.machine().handle_request(c.a.id, &request, T).unwrap() else { panic!() };
    answer.digests.services = Digest([1; 32]);
    gossip.handle_reply(c.a.id, Ok(&Reply::Heartbeat(answer)), Mono::from_ms(1001)).unwrap();
    let asked = std::iter::from_fn(|| gossip.poll_transmit()).find_map(|t| match t.request {
        Request::Reconcile(request) => Some(request.parts),
        _ => None,
    });
    assert!(matches!(&asked.unwrap()[..], [Part::Leaf(..)]));
    gossip
}

#[test]
fn rejects_a_response_about_other_ranges_without_changing_state() {
    let c = cast();
    let mut gossip = comparing(&c);
    let service = c.a.service("s", 2);
    let answer =
        |parts, records: Vec<Record>| Reply::Reconcile(ReconcileReply { parts, records: records.into(), digest: None });
    let before = format!("{gossip:?}");
    let strange = [
        answer(vec![branch(&[])], vec![]),
        answer(vec![branch(&[1])], vec![]),
        answer(vec![leaf(&[1])], vec![]),
        answer(vec![Part::Wants(range(&[1]), vec![])], vec![]),
        answer(vec![], vec![service.clone(), c.a.peer_record(1)]),
    ];
    for reply in &strange {
        assert!(matches!(gossip.handle_reply(c.a.id, Ok(reply), T), Err(Reject::Malformed(_))));
        assert_eq!(format!("{gossip:?}"), before);
    }
    let digit = TriePath::of(&service.key).digit(0);
    let fair = answer(vec![Part::Open(range(&[digit]))], vec![service.clone()]);
    gossip.handle_reply(c.a.id, Ok(&fair), Mono::from_ms(1002)).unwrap();
    assert!(gossip.record(&service.key).is_some());
}

/// A gossip comparison of records terminates whatever the other peer responds.
#[test]
fn abandons_a_comparison_that_makes_no_progress() {
    let c = cast();
    let mut gossip = comparing(&c);
    let mut steps = 1;
    loop {
        let again = ReconcileReply { parts: vec![Part::Open(Prefix::ROOT)], records: Records::default(), digest: None };
        gossip.handle_reply(c.a.id, Ok(&Reply::Reconcile(again)), Mono::from_ms(1002)).unwrap();
        let next = std::iter::from_fn(|| gossip.poll_transmit()).find(|t| t.request.op() == Op::Reconcile);
        if next.is_none() {
            break;
        }
        steps += 1;
        assert!(steps < 100);
    }
    assert!(gossip.is_idle() || gossip.links.get(&c.a.id).is_some_and(|link| link.is_idle()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_rejected_message_leaves_the_state_unchanged((is_bad, request) in hostile_request(), at in 0u64..100_000) {
        let c = cast();
        let mut gossip = c.machine();
        let before = format!("{gossip:?}");
        let now = Mono::from_ms(at);
        let from = if is_bad { c.a.id } else { c.stranger.id };
        prop_assert!(gossip.handle_request(from, &request, now).is_err());
        prop_assert!(Request::decode(request.op(), &request.encode()).is_err() == is_bad);
        prop_assert_eq!(format!("{gossip:?}"), before);
    }

    #[test]
    fn decoding_never_panics_and_encoding_round_trips(bytes in prop::collection::vec(any::<u8>(), 0..200), op in 0usize..3) {
        let _ = Request::decode(Op::ALL[op], &bytes);
        let _ = Reply::decode(Op::ALL[op], &bytes);
        let c = cast();
        let mut gossip = c.machine();
        gossip.handle_timeout(Mono::from_ms(1000));
        while let Some(transmit) = gossip.poll_transmit() {
            let text = transmit.request.encode();
            prop_assert_eq!(&Request::decode(transmit.request.op(), &text).unwrap(), &transmit.request);
            let reply = gossip.handle_request(c.a.id, &transmit.request, T).unwrap();
            prop_assert_eq!(&Reply::decode(reply.op(), &reply.encode()).unwrap(), &reply);
        }
    }
}
