//! Root on a restricted member, who can sign any record or request with the member's key.

use crate::{AgentResponse, EPOCH, Operator};
use arctic_core::{
    model::{ClientId, ClusterId, PeerId, Rng, ServiceBody, ServiceId, Signature, SigningKey, UnixTime},
    wire::{
        gossip::{Digest, Digests, PushRequest, Records},
        record::{Record, Voucher, kind},
        request::{OnBehalf, SignedRequest},
    },
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use std::{path::Path, sync::Arc, time::Duration};

pub fn now() -> UnixTime {
    EPOCH.plus(turmoil::sim_elapsed().unwrap_or_default())
}

pub fn parsed<T: std::str::FromStr>(text: &Value) -> T {
    text.as_str().and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("cannot parse {text}"))
}

fn any_digests() -> Digests {
    let [peers, services, credentials, revocations, cluster] = [Digest([0; 32]); 5];
    Digests { peers, services, credentials, revocations, cluster }
}

pub async fn identity(op: &Operator, host: &str) -> Value {
    op.get(host, "/v1/cluster/identity").await.expect(200)
}

pub struct Root {
    pub id: PeerId,
    pub key: SigningKey,
    pub rng: Rng,
}

impl Root {
    pub fn of(data_dir: &Path, seed: u64) -> Self {
        let file: Value = serde_json::from_slice(&std::fs::read(data_dir.join("peer.key")).unwrap()).unwrap();
        let key = SigningKey::from_seed(STANDARD.decode(file["seed"].as_str().unwrap()).unwrap().try_into().unwrap());
        Self { id: parsed(&file["peer_id"]), key, rng: Rng::from_seed([seed as u8; 32]) }
    }

    pub async fn post(
        &mut self,
        op: &Operator,
        host: &str,
        path: &str,
        body: Value,
        client: Option<&OnBehalf>,
    ) -> AgentResponse {
        let (target, text) = (parsed(&identity(op, host).await["peer_id"]), body.to_string());
        let (timestamp, nonce, sender) = (now(), self.rng.bytes(), self.id);
        let request = SignedRequest {
            method: "POST",
            path,
            body: text.as_bytes(),
            timestamp,
            nonce,
            sender,
            target,
            on_behalf: client,
        };
        op.with_headers(request.headers(&self.key)).post_with(host, path, body, None).await
    }

    pub async fn push(&mut self, op: &Operator, host: &str, record: Record) -> AgentResponse {
        let records = Records::shared(vec![Arc::new(record)]);
        let push = json!(PushRequest { instance: String::new(), records, hops: 1, digests: any_digests() });
        self.post(op, host, "/v1/gossip/push", push, None).await
    }

    /// Signs a record with a version that supersedes all earlier ones.
    pub fn sign(&self, kind: &str, id: impl ToString, body: Value) -> Record {
        Record::sign(&self.key, self.id, kind, &id.to_string(), 1_000_000 + now().as_ms() - EPOCH.as_ms(), body)
            .unwrap()
    }

    /// Returns records that would each change the cluster if an administrator had signed them.
    pub fn forgeries(&mut self, victim: &Value, stranger: &Value, client: ClientId, service: ServiceId) -> Vec<Record> {
        let (victim_id, at): (PeerId, _) = (parsed(&victim["peer_id"]), now());
        let revocation = |peer: PeerId, key: &Value, reason| json!({"peer_id": peer, "public_key": key, "reason": reason, "revoked_at": at});
        let mut voucher = Voucher {
            subject_peer_id: parsed(&stranger["peer_id"]),
            subject_public_key: parsed(&stranger["public_key"]),
            subject_endpoints: vec!["n4:8080".parse().unwrap()],
            customer_id: parsed(&stranger["customer_id"]),
            issuer_peer_id: self.id,
            issued_at: at,
            expires_at: at.plus(Duration::from_secs(3600)),
            signature: Signature([0; 64]),
        };
        voucher.signature = voucher.transcript().sign(&self.key);
        let (cluster, invented, its_key) =
            (ClusterId::from_bytes([0; 16]), PeerId::mint(at, &mut self.rng), SigningKey::from_seed([9; 32]));
        let by_invented =
            |id: PeerId, body| Record::sign(&its_key, invented, kind::REVOCATION, &id.to_string(), 1, body).unwrap();
        vec![
            self.sign(kind::REVOCATION, victim_id, revocation(victim_id, &victim["public_key"], "deleted")),
            self.sign(kind::REVOCATION, self.id, revocation(self.id, &victim["public_key"], "deactivated")),
            self.sign(kind::REVOCATION, client, json!({"client_id": client, "reason": "revoked", "revoked_at": at})),
            self.sign(kind::VOUCHER, voucher.subject_peer_id, json!(voucher)),
            self.sign(kind::CLUSTER, cluster, json!({"cluster_id": cluster, "created_at": at, "client_id": client})),
            self.sign(kind::ADMISSION, "mode", json!({"mode": "license", "changed_at": at, "lifts": []})),
            self.sign(kind::GRANT, self.key.public(), json!({"granted_at": at, "networks": ["10.0.0.0/8"]})),
            self.sign(kind::LOCK, "lease", json!({"holder_peer": self.id})),
            self.sign(kind::SERVICE, service, json!(ServiceBody::plain("stolen", self.id, victim_id, at))),
            self.sign(kind::POLICY, victim_id, json!({"rules": [], "peers": {}})),
            self.sign(kind::SITE, victim_id, json!({"advertise": [], "accept_routes": false})),
            by_invented(invented, revocation(invented, &json!(its_key.public()), "deactivated")),
            by_invented(victim_id, revocation(victim_id, &victim["public_key"], "deleted")),
        ]
    }
}
