//! The starting inputs of the gossip fuzz target: valid records of each kind, and a recorded exchange between two
//! cluster members.

use super::{KEYS, LOCAL, Member, RECORD, REMOTE, REPLY, REQUEST, START, STORED, STRANGER, THIRD, WAIT, record};
use crate::{peer_id, steps};
use arctic_core::{
    model::{ClientId, ClusterId, CustomerId, LicenseId, Route, ServiceBody, ServiceId, Signature},
    wire::{
        gossip::Op,
        record::{
            AdmissionBody, AdmissionMode, AnsweredRevocation, ApprovalBody, ClusterBody, CredentialBody, Deactivation,
            DepartureBody, FloorBody, LiftedRecord, PeerBody, ReadmissionBody, Record, RevocationBody,
            RevocationReason, SecretDigest, Voucher, kind,
        },
    },
};
use serde_json::json;
use std::sync::Arc;

pub(crate) fn all() -> Vec<Vec<u8>> {
    let step = |record: &Record| (RECORD, serde_json::to_vec(record).unwrap());
    let mut seeds: Vec<_> = records().iter().map(|records| steps::join(records.iter().map(step))).collect();
    seeds.push(exchange());
    seeds
}

/// Returns short sequences of related cluster records, as starting inputs for the gossip fuzzer.
fn records() -> Vec<Vec<Record>> {
    let key = |host: u8| &KEYS[usize::from(host)];
    let (cluster_id, client_id) = (ClusterId::from_bytes([1; 16]), ClientId::from_bytes([2; 16]));
    let license_id = LicenseId::from_bytes([3; 16]);
    let endpoints = vec!["agent.example.net:8080".parse().unwrap(), "[2001:db8::1]:81".parse().unwrap()];
    let about = |owner, kind, subject, body| record(owner, kind, &peer_id(subject).to_string(), body);

    let peer = |host: u8| {
        let body = PeerBody {
            name: "host".into(),
            public_key: key(host).public(),
            x25519_key: key(host).x25519_public(),
            endpoints: endpoints.clone(),
            data_ports: Default::default(),
            api_access: Default::default(),
            version: arctic_core::model::VERSION.into(),
            license_id,
            created_at: START,
        };
        about(host, kind::PEER, host, json!(body))
    };
    let (source_cidr, dest_cidr) = ("192.0.2.0/24".parse().ok(), "198.51.100.0/24".parse().ok());
    let routes = vec![Route {
        id: 1,
        source_cidr,
        dest_cidr,
        priority: 100,
        version: 1,
        created_at: START,
        ports: Default::default(),
    }];
    let service = ServiceBody { routes, ..ServiceBody::plain("web", peer_id(THIRD), peer_id(LOCAL), START) };
    let service = record(THIRD, kind::SERVICE, &ServiceId::from_bytes([4; 16]).to_string(), json!(service));
    let tombstone = Record::sign_tombstone(key(THIRD), service.key.clone(), 6).unwrap();
    let floor = Record { version: 9, ..about(THIRD, kind::FLOOR, THIRD, json!(FloorBody::at(7))) };

    let revocation = |reason| RevocationBody {
        peer_id: Some(peer_id(THIRD)),
        public_key: Some(key(THIRD).public()),
        client_id: None,
        reason,
        revoked_at: START,
    };
    let readmission = ReadmissionBody {
        peer_id: peer_id(THIRD),
        public_key: key(THIRD).public(),
        answers: vec![AnsweredRevocation { issuer: peer_id(REMOTE), version: 5 }],
        readmitted_at: START,
    };
    let announcement = Deactivation::sign(key(THIRD), peer_id(THIRD), cluster_id, 5, START);
    let departure = DepartureBody { revocation: revocation(RevocationReason::Deactivated), announcement };
    let cleanup = Record::sign_tombstone_of_another(key(REMOTE), peer_id(REMOTE), service.key.clone(), 5).unwrap();

    let voucher = Voucher {
        subject_peer_id: peer_id(STRANGER),
        subject_public_key: key(STRANGER).public(),
        subject_endpoints: endpoints.clone(),
        customer_id: CustomerId::from_bytes([5; 16]),
        issuer_peer_id: peer_id(REMOTE),
        issued_at: START,
        expires_at: START,
        signature: Signature([0; 64]),
    };
    let credential = CredentialBody {
        client_id,
        secrets: vec![SecretDigest { sha256: "00".repeat(32), not_after: Some(START) }],
        scopes: Default::default(),
        description: "monitoring".into(),
        license_id,
        created_at: START,
        rotated_by: Some(client_id),
        rotated_at: Some(START),
    };
    let cluster = ClusterBody { cluster_id, created_at: START, client_id, aliases: vec![cluster_id] };
    let lifts = vec![LiftedRecord { owner: peer_id(THIRD), version: 1 }];
    let admission = AdmissionBody { mode: AdmissionMode::Approval, removed_peer: None, changed_at: START, lifts };
    let approval =
        ApprovalBody { public_key: key(STRANGER).public(), is_invited: true, expires_at: START, is_restricted: false };

    vec![
        vec![peer(LOCAL)],
        vec![peer(REMOTE)],
        vec![peer(STRANGER)],
        vec![service.clone(), tombstone, floor],
        vec![
            about(REMOTE, kind::REVOCATION, THIRD, json!(revocation(RevocationReason::Deleted))),
            about(REMOTE, kind::READMISSION, THIRD, json!(readmission)),
        ],
        vec![service, about(THIRD, kind::REVOCATION, THIRD, json!(departure)), cleanup],
        vec![about(REMOTE, kind::VOUCHER, STRANGER, json!(voucher))],
        vec![record(REMOTE, kind::CREDENTIAL, &client_id.to_string(), json!(credential))],
        vec![record(REMOTE, kind::CLUSTER, &cluster_id.to_string(), json!(cluster))],
        vec![about(REMOTE, kind::ADMISSION, REMOTE, json!(admission))],
        vec![record(REMOTE, kind::APPROVAL, &approval.public_key.to_string(), json!(approval))],
    ]
}

/// Builds a starting input for the fuzzer from the gossip messages that one cluster member receives from another. The
/// two first synchronize their differing records, and then the sender pushes a new record.
fn exchange() -> Vec<u8> {
    let only_remote = |id| record(REMOTE, kind::STATUS, id, json!(true));
    let mut local = Member::new(LOCAL, STORED.clone());
    let mut remote = Member::new(REMOTE, [&STORED[1..], &[Arc::new(only_remote("old"))]].concat());
    let body = |op: Op, json: Vec<u8>| [vec![Op::ALL.iter().position(|o| *o == op).unwrap() as u8], json].concat();
    let mut recorded = vec![];
    for round in 0..6 {
        if round == 4 {
            remote.gossip.handle_local_change(&[only_remote("new")], remote.now);
            remote.step(WAIT, &[1]);
            recorded.push((WAIT, vec![1]));
            local.step(WAIT, &[1]);
        }
        for transmit in std::mem::take(&mut remote.sent).into_iter().filter(|t| t.to == peer_id(LOCAL)) {
            let request = body(transmit.request.op(), transmit.request.encode());
            let reply = local.step(REQUEST, &request).unwrap();
            remote.gossip.handle_reply(peer_id(LOCAL), Ok(&reply), remote.now).unwrap();
            recorded.push((REQUEST, request));
        }
        for transmit in std::mem::take(&mut local.sent).into_iter().filter(|t| t.to == peer_id(REMOTE)) {
            let reply = remote.gossip.handle_request(peer_id(LOCAL), &transmit.request, remote.now).unwrap();
            let reply = body(reply.op(), reply.encode());
            local.step(REPLY, &reply);
            recorded.push((REPLY, reply));
        }
        remote.drain();
    }
    steps::join(recorded)
}
