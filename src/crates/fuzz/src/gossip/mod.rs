//! Fuzzes a cluster member's gossip state machine with signed records and the messages that carry them.

mod seeds;

use crate::{Target, key, peer_id, rng, steps};
use arctic_cluster::gossip::{Event, Facts, Gossip, Local, Transmit};
use arctic_core::{
    model::{Mono, PeerId, ServiceBody, SigningKey, UnixTime},
    wire::{
        gossip::{Content, Exchange, Op, PushRequest, Reply, Request},
        record::{
            AdmissionBody, ApprovalBody, ClusterBody, CredentialBody, DepartureBody, FloorBody, PeerBody,
            ReadmissionBody, Record, RevocationBody, Voucher, kind,
        },
    },
};
use serde_json::json;
use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

pub const TARGET: Target = Target { run, seeds: seeds::all };

/// A fuzz step whose body is the JSON of a record. The record is signed with its owner's key, and a trusted peer pushes
/// it.
const RECORD: u8 = 0;
/// A fuzz step that delivers a trusted peer's gossip request. Its body is one byte that selects the operation, followed
/// by the JSON.
const REQUEST: u8 = 1;
/// A fuzz step that delivers a trusted peer's gossip reply. Its body is one byte that selects the operation, followed
/// by the JSON.
const REPLY: u8 = 2;
/// A fuzz step that advances the time. Its body is an 8-bit number of seconds.
const WAIT: u8 = 3;
const OPERATIONS: u8 = 4;

/// The index of the simulated cluster member whose gossip state machine is fuzzed.
const LOCAL: u8 = 0;
/// The index of the simulated cluster member from which all fuzzed gossip messages come.
const REMOTE: u8 = 1;
/// The index of a simulated cluster member that owns records but sends no messages.
const THIRD: u8 = 2;
const STRANGER: u8 = 3;
const START: UnixTime = UnixTime::from_secs(1_800_000_000);

static KEYS: LazyLock<[SigningKey; 4]> = LazyLock::new(|| [LOCAL, REMOTE, THIRD, STRANGER].map(key));
/// The records that the fuzzed cluster member starts with. There are more than fit into one leaf of gossip's Merkle
/// trie, so that the fuzzer also reaches the code for inner nodes.
static STORED: LazyLock<Vec<Arc<Record>>> =
    LazyLock::new(|| (0..17).map(|n| Arc::new(record(THIRD, kind::STATUS, &n.to_string(), json!(n)))).collect());

/// Runs one fuzz input against gossip, and returns the number of merged records and discovered peers.
fn run(input: &[u8]) -> usize {
    let mut member = Member::new(LOCAL, STORED.clone());
    steps::split(input, OPERATIONS).for_each(|(operation, body)| _ = member.step(operation, body));
    member.learned
}

struct Member {
    gossip: Gossip,
    now: Mono,
    /// The gossip requests that the fuzzed cluster member has sent.
    sent: Vec<Transmit>,
    learned: usize,
}

impl Member {
    /// Creates the cluster member to fuzz, which has just sent a heartbeat to each of its peers.
    fn new(host: u8, records: Vec<Arc<Record>>) -> Self {
        let public_key = |host: u8| KEYS[usize::from(host)].public();
        let facts = Facts {
            instance: format!("instance-{host}"),
            starts: 1,
            time: START,
            version: arctic_core::model::VERSION.into(),
            endpoints: vec!["192.0.2.1:8080".parse().unwrap()],
            license_state: "valid".into(),
        };
        let local = Local { peer_id: peer_id(host), public_key: public_key(host) };
        let trusted = [LOCAL, REMOTE, THIRD].map(|host| (peer_id(host), public_key(host))).into();
        let now = Mono::default();
        let mut gossip = Gossip::new(local, facts, records, &trusted, rng(host), now);
        gossip.handle_sync(now);
        let mut member = Self { gossip, now, sent: vec![], learned: 0 };
        member.drain();
        member
    }

    /// Runs one fuzz step, and returns the cluster member's reply if the step is a gossip request that the member has
    /// accepted.
    fn step(&mut self, operation: u8, mut body: &[u8]) -> Option<Reply> {
        let op = |body: &mut &[u8]| Op::ALL[usize::from(steps::take::<1>(body)[0]) % Op::ALL.len()];
        let request = match operation {
            RECORD => {
                let record = serde_json::from_slice(body).ok()?;
                check_body(&record);
                let (records, digests) = (vec![signed(record)].into(), self.gossip.digests());
                Some(Request::Push(PushRequest { instance: String::new(), records, hops: 1, digests }))
            }
            REQUEST => Some(Request::decode(op(&mut body), body).ok().inspect(check_encoding)?),
            REPLY => {
                let reply = Reply::decode(op(&mut body), body).ok().inspect(check_encoding)?;
                let before = self.gossip.digests();
                if self.gossip.handle_reply(peer_id(REMOTE), Ok(&reply), self.now).is_err() {
                    assert_eq!(self.gossip.digests(), before, "a rejected reply has changed the records");
                }
                None
            }
            WAIT => {
                self.now = self.now + Duration::from_secs(steps::take::<1>(&mut body)[0].into());
                self.gossip.handle_timeout(self.now);
                None
            }
            _ => unreachable!(),
        };
        let reply = request.and_then(|request| self.gossip.handle_request(peer_id(REMOTE), &request, self.now).ok());
        self.drain();
        reply.inspect(check_encoding)
    }

    fn drain(&mut self) {
        while let Some(event) = self.gossip.poll_event() {
            match event {
                Event::Merge(records) => {
                    let is_signed = |record: &Record| {
                        let mut keys = [signer(record)].into_iter().chain(&*KEYS);
                        keys.any(|key| record.verify(&key.public()).is_ok())
                    };
                    assert!(records.iter().all(is_signed), "a record without a valid signature is merged");
                    self.learned += records.len();
                }
                Event::Moved(..) => self.learned += 1,
                _ => {}
            }
        }
        while let Some(transmit) = self.gossip.poll_transmit() {
            check_encoding(&transmit.request);
            self.sent.push(transmit);
        }
    }
}

/// Checks that a gossip message that a cluster member accepts or sends can be decoded by another member.
fn check_encoding<Reconcile: Content, Push: Content>(message: &Exchange<Reconcile, Push>) {
    Exchange::<Reconcile, Push>::decode(message.op(), &message.encode()).expect("the message can be decoded again");
}

/// Checks that a record body that is valid for its kind survives encoding and decoding unchanged.
fn check_body(record: &Record) {
    macro_rules! round_trip {
        ($($body:ty),*) => {{$(
            if let Ok(body) = record.body_as::<$body>() {
                assert_eq!(serde_json::from_value::<$body>(json!(body)).unwrap(), body);
            }
        )*}};
    }
    match record.key.kind.as_str() {
        kind::PEER => round_trip!(PeerBody),
        kind::SERVICE => round_trip!(ServiceBody),
        kind::CREDENTIAL => round_trip!(CredentialBody),
        kind::REVOCATION => round_trip!(RevocationBody, DepartureBody),
        kind::READMISSION => round_trip!(ReadmissionBody),
        kind::VOUCHER => round_trip!(Voucher),
        kind::CLUSTER => round_trip!(ClusterBody),
        kind::FLOOR => round_trip!(FloorBody),
        kind::ADMISSION => round_trip!(AdmissionBody),
        kind::APPROVAL => round_trip!(ApprovalBody),
        _ => {}
    }
}

/// Returns the test key of a record's owner, which must sign the record. All unknown peers share the key of the test
/// host `STRANGER`.
fn signer(record: &Record) -> &'static SigningKey {
    let peer: PeerId = record.deleted_by().unwrap_or(record.key.owner);
    &KEYS[usize::from((LOCAL..STRANGER).find(|host| peer_id(*host) == peer).unwrap_or(STRANGER))]
}

/// Returns the record with valid signatures, or unchanged if it cannot be signed.
fn signed(mut record: Record) -> Record {
    let signer = signer(&record);
    if let (Ok(voucher), true) = (record.body_as::<Voucher>(), record.body.is_object()) {
        record.body["signature"] = json!(voucher.transcript().sign(signer));
    }
    let (key, version) = (record.key.clone(), record.version);
    let signed = match record.deleted_by() {
        Some(by) => Record::sign_tombstone_of_another(signer, by, key, version),
        None if record.deleted => Record::sign_tombstone(signer, key, version),
        None => Record::sign(signer, key.owner, &key.kind, &key.id, version, record.body.clone()),
    };
    Record { signature: signed.map_or(record.signature, |signed| signed.signature), ..record }
}

fn record(owner: u8, kind: &str, id: &str, body: serde_json::Value) -> Record {
    Record::sign(&KEYS[usize::from(owner)], peer_id(owner), kind, id, 5, body).unwrap()
}
