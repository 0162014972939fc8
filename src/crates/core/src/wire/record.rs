//! Signed records, which are the units of cluster state that gossip replicates (cluster.md §5).

use super::canonical::{self, CanonicalError};
use super::sign::{Domain, Transcript};
use crate::model::{
    ApiAccess, ClientId, ClusterId, DataPorts, Endpoint, LicenseId, PeerId, PublicKey, ScopeSet, ServiceId, Signature,
    SigningKey, UnixTime, X25519Public, json_words,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

/// The maximum size of a record's canonical body, on the wire and in the store (cluster.md §6).
pub const RECORD_MAX_BYTES: usize = 256 * 1024;
pub(crate) const KIND_MAX_BYTES: usize = 32;
pub(crate) const ID_MAX_BYTES: usize = 64;

/// The JSON key that names the signer of a tombstone, if that signer is not the record's owner. It is the only field in
/// such a tombstone's body.
const DELETED_BY: &str = "deleted_by";

/// The kinds of record that this build understands. Records of other kinds are stored and forwarded.
pub mod kind {
    pub const PEER: &str = "peer";
    pub const SERVICE: &str = "service";
    pub const STATUS: &str = "status";
    pub const CREDENTIAL: &str = "credential";
    pub const REVOCATION: &str = "revocation";
    pub const READMISSION: &str = "readmission";
    pub const VOUCHER: &str = "voucher";
    pub const CLUSTER: &str = "cluster";
    pub const LOCK: &str = "lock";
    pub const FLOOR: &str = "floor";
    pub const ADMISSION: &str = "admission";
    pub const APPROVAL: &str = "approval";
    pub const SITE: &str = "site";
    pub const POLICY: &str = "policy";
    pub const GRANT: &str = "grant";
    pub const CLUSTER_POLICY: &str = "cluster_policy";
    pub const POLICY_STATE: &str = "policy_state";
}

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("record body cannot be written as canonical JSON")]
    Canonical(#[from] CanonicalError),
    #[error("record of {bytes} bytes exceeds the limit of {RECORD_MAX_BYTES} bytes")]
    TooLarge { bytes: usize },
    #[error("the record's {0} is too long")]
    FieldTooLong(&'static str),
    #[error("record is not signed by its owner")]
    BadSignature,
    #[error("record body is not a valid {kind}")]
    Body { kind: String, source: serde_json::Error },
    #[error("a deleted record must not have a body")]
    DeletedWithBody,
}

/// The key that identifies a record across its versions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecordKey {
    pub kind: String,
    pub id: String,
    pub owner: PeerId,
}

/// The sort key for the versions of one record. The higher version wins, and then the larger content hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordHead {
    pub version: u64,
    pub hash: [u8; 32],
}

impl RecordHead {
    /// Returns whether this version and content hash of a record supersede those of the stored copy, `held`.
    pub fn is_news(self, held: Option<RecordHead>) -> bool {
        held.is_none_or(|held| self > held)
    }
}

/// A signed unit of cluster state. A value of this type is well formed, but its signature has not necessarily been
/// verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    #[serde(flatten)]
    pub key: RecordKey,
    pub version: u64,
    pub deleted: bool,
    pub body: Value,
    pub signature: Signature,
}

impl Record {
    /// Signs `body` as version `version` of the record `kind`/`id` owned by `owner`.
    pub fn sign(
        key: &SigningKey,
        owner: PeerId,
        kind: &str,
        id: &str,
        version: u64,
        body: Value,
    ) -> Result<Self, RecordError> {
        Self::sign_either(key, RecordKey { kind: kind.into(), id: id.into(), owner }, version, false, body)
    }

    /// Creates and signs a tombstone, which marks the record `key` as deleted.
    pub fn sign_tombstone(signer: &SigningKey, key: RecordKey, version: u64) -> Result<Self, RecordError> {
        Self::sign_either(signer, key, version, true, Value::Null)
    }

    /// Signs, as the peer `by`, a tombstone for a record whose owner has left the cluster (cluster.md §5). The
    /// tombstone names its signer. Peers accept it only if they have the owner's departure announcement, and only if
    /// the tombstone's version is no higher than the announcement's.
    pub fn sign_tombstone_of_another(
        signer: &SigningKey,
        by: PeerId,
        key: RecordKey,
        version: u64,
    ) -> Result<Self, RecordError> {
        Self::sign_either(signer, key, version, true, serde_json::json!({ DELETED_BY: by }))
    }

    /// Returns the signer of a tombstone that was not signed by the record's owner.
    pub fn deleted_by(&self) -> Option<PeerId> {
        let only = self.body.as_object().filter(|body| self.deleted && body.len() == 1)?;
        only.get(DELETED_BY)?.as_str()?.parse().ok()
    }

    fn sign_either(
        signer: &SigningKey,
        key: RecordKey,
        version: u64,
        deleted: bool,
        body: Value,
    ) -> Result<Self, RecordError> {
        let placeholder = Signature([0; 64]);
        let mut record = Self { key, version, deleted, body, signature: placeholder };
        record.signature = record.transcript()?.sign(signer);
        Ok(record)
    }

    fn transcript(&self) -> Result<Transcript, RecordError> {
        if self.key.kind.len() > KIND_MAX_BYTES {
            return Err(RecordError::FieldTooLong("kind"));
        }
        if self.key.id.len() > ID_MAX_BYTES {
            return Err(RecordError::FieldTooLong("id"));
        }
        if self.deleted && !self.body.is_null() && self.deleted_by().is_none() {
            return Err(RecordError::DeletedWithBody);
        }
        let canonical = canonical::to_canonical(&self.body)?;
        if canonical.len() > RECORD_MAX_BYTES {
            return Err(RecordError::TooLarge { bytes: canonical.len() });
        }
        Ok(Transcript::new(Domain::Record)
            .field(&self.key.kind)
            .field(&self.key.id)
            .field(self.key.owner.to_string())
            .integer(self.version)
            .integer(u64::from(self.deleted))
            .field(canonical::digest(&self.body)?))
    }

    /// Checks the record's format, its size and its owner's signature.
    pub fn verify(&self, owner_key: &PublicKey) -> Result<(), RecordError> {
        if self.transcript()?.verify(owner_key, &self.signature) { Ok(()) } else { Err(RecordError::BadSignature) }
    }

    /// Returns whether the signer may write a record of this kind. A restricted member may write only about itself
    /// (sites.md §3), and that includes kinds which this build does not know.
    pub fn is_permitted(&self) -> bool {
        let owner = self.key.owner;
        if let Some(signer) = self.deleted_by() {
            return !signer.is_restricted();
        }
        if !owner.is_restricted() {
            return true;
        }
        match self.key.kind.as_str() {
            kind::PEER | kind::SITE | kind::POLICY | kind::FLOOR => self.key.id == owner.to_string(),
            kind::SERVICE => self.key.id.parse().is_ok_and(|id: ServiceId| id == id.owned_by(owner)),
            // Any credential is permitted, because only the restricted member itself accepts the credentials that it issues.
            kind::CREDENTIAL => true,
            // The member may revoke only itself. A revocation also bans the key that it names, so that must be its own key.
            kind::REVOCATION => self.body_as::<RevocationBody>().is_ok_and(|body| {
                body.peer_id == Some(owner) && body.public_key.is_some_and(|key| self.verify(&key).is_ok())
            }),
            _ => false,
        }
    }

    pub fn head(&self) -> Result<RecordHead, RecordError> {
        Ok(RecordHead { version: self.version, hash: canonical::digest(&self.body)? })
    }

    pub fn body_as<T: DeserializeOwned>(&self) -> Result<T, RecordError> {
        T::deserialize(&self.body).map_err(|source| RecordError::Body { kind: self.key.kind.clone(), source })
    }
}

/// The body of a `peer` record, whose ID is the peer ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerBody {
    pub name: String,
    pub public_key: PublicKey,
    pub x25519_key: X25519Public,
    /// All of the peer's endpoints in order. The first is the primary endpoint.
    pub endpoints: Vec<Endpoint>,
    pub data_ports: DataPorts,
    pub api_access: ApiAccess,
    /// The peer's software version as `vMAJOR.MINOR.PATCH`.
    pub version: String,
    pub license_id: LicenseId,
    pub created_at: UnixTime,
}

/// The body of a `site` record, whose ID is its owner's peer ID (sites.md §1).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteBody {
    pub advertise: Vec<ipnet::IpNet>,
    pub accept_routes: bool,
}

/// The whole body of a `site` record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRecord {
    #[serde(flatten)]
    pub site: SiteBody,
    #[serde(flatten)]
    pub options: crate::model::SiteOptions,
    /// Whether the owner delivers traffic with the addresses of its clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_addresses: bool,
    /// The members that have proved their keys to the owner from an address at its site.
    #[serde(default, skip_serializing_if = "std::collections::BTreeMap::is_empty")]
    pub inside: std::collections::BTreeMap<PeerId, std::net::IpAddr>,
    /// The owner's IPv4 addresses in the networks that another member offers too, each with its prefix length.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<ipnet::IpNet>,
    /// The owner's API at its private addresses in the networks that peers route to it. They try plain routing there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routed_addresses: Vec<std::net::SocketAddr>,
    /// The settings and addresses of an inline server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inline: Option<crate::model::InlineSettings>,
}

impl SiteRecord {
    /// Returns the offers with which the owner has run `up --host-to-host`. An inline server takes none of them, because the
    /// owner would see its connections under the wrong address.
    pub fn tunnel_server_offers(&self) -> &[ipnet::IpNet] {
        let offers = &self.site.advertise;
        let has_no_network = offers.iter().all(|offer| crate::routing::is_single_address(*offer));
        if self.keep_addresses && self.site.accept_routes && has_no_network { offers } else { &[] }
    }

    /// Returns whether the owner is an inline server that the cluster's administrators may not change.
    pub fn obeys_only_root(&self) -> bool {
        self.inline.as_ref().is_some_and(|inline| !inline.managed)
    }

    /// Returns whether the owner has its site's virtual router address, which is a /32 beside its own address in that network.
    pub fn is_master(&self) -> bool {
        let mut single = self.addresses.iter().filter(|address| address.prefix_len() == address.max_prefix_len());
        single.any(|router| self.addresses.iter().any(|own| own.addr() != router.addr() && own.contains(router)))
    }
}

/// The body of a `grant` record, which names the networks that a restricted member may offer (sites.md §3). The record's
/// ID is the member's public key. Of the bodies that different owners have for one member, the greatest applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GrantBody {
    /// When the grant was made. It is later than that of the grant that it replaces, whatever the clocks say.
    pub granted_at: UnixTime,
    /// The networks, or `None` if an earlier grant was removed.
    pub networks: Option<Vec<ipnet::IpNet>>,
}

/// The digest of a credential's client secret, and the time at which the secret expires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretDigest {
    /// The SHA-256 of the client secret's text, in hexadecimal.
    pub sha256: String,
    pub not_after: Option<UnixTime>,
}

/// The body of a `credential` record, whose ID is the client ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialBody {
    pub client_id: ClientId,
    pub secrets: Vec<SecretDigest>,
    pub scopes: ScopeSet,
    pub description: String,
    pub license_id: LicenseId,
    pub created_at: UnixTime,
    /// The API client that last rotated the credential's secret. It is absent if the secret was never rotated, or was
    /// rotated with the recovery token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated_by: Option<ClientId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotated_at: Option<UnixTime>,
}

/// The body of a `revocation` record, whose ID is that of the revoked peer or client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationBody {
    pub peer_id: Option<PeerId>,
    pub public_key: Option<PublicKey>,
    pub client_id: Option<ClientId>,
    pub reason: RevocationReason,
    pub revoked_at: UnixTime,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RevocationReason {
    Deleted,
    Deactivated,
    Revoked,
}

/// The body of a `readmission` record, which cancels the revocations of a peer. The record's ID is that peer's ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadmissionBody {
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    /// The owner and the version of each revocation record that this `readmission` record cancels, so that the removed
    /// peer can join again.
    pub answers: Vec<AnsweredRevocation>,
    pub readmitted_at: UnixTime,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AnsweredRevocation {
    pub issuer: PeerId,
    pub version: u64,
}

/// The body of a `cluster` record, whose ID is the cluster ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterBody {
    pub cluster_id: ClusterId,
    pub created_at: UnixTime,
    /// The client ID of the shared credential, which was created when the cluster's first peer was bootstrapped
    /// (cluster.md §3).
    pub client_id: ClientId,
    /// The IDs that the cluster has taken since it was created, oldest first. When the cluster merges with another and
    /// adopts that cluster's ID, the owner of this record appends the new ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<ClusterId>,
}

json_words! {
    /// The admission mode, which says what a host needs in order to join the cluster (cluster.md §13).
    pub enum AdmissionMode {
        /// Any host that has a license of the cluster's customer may join.
        License, "license";
        /// To join, a host needs an invitation, a voucher or an operator's approval in addition to the license.
        Approval, "approval";
    }
}

/// The body of an `admission` record, which is its owner's latest change to the admission mode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionBody {
    pub mode: AdmissionMode,
    /// The name of the peer whose removal from the cluster switched the admission mode to `approval`, or `None` if the
    /// mode was changed for another reason.
    pub removed_peer: Option<String>,
    pub changed_at: UnixTime,
    /// The `admission` records of other peers that this record overrides.
    pub lifts: Vec<LiftedRecord>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiftedRecord {
    pub owner: PeerId,
    pub version: u64,
}

/// The body of an `approval` record, with which a peer allows the host that has a given public key to join the cluster.
/// The record's ID is that key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApprovalBody {
    pub public_key: PublicKey,
    /// Whether the host is allowed to join the cluster because it redeemed an invitation. Otherwise an operator
    /// approved it.
    pub is_invited: bool,
    /// Whether the host may join only as a restricted member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restricted: bool,
    pub expires_at: UnixTime,
}

/// The body of a `floor` record, which says that its owner's tombstones up to a version have been discarded
/// (cluster.md §7). The record's ID is the owner's peer ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FloorBody {
    tombstones: u64,
    /// Holds the version in records that 0.1.0 stored, and is 0 otherwise.
    through: u64,
    /// This and the next field are always empty. Version 0.7.0 cannot parse the record without them.
    lineage: String,
    instance: String,
}

impl FloorBody {
    pub fn at(version: u64) -> Self {
        Self { tombstones: version, ..Self::default() }
    }

    pub fn version(&self) -> u64 {
        self.tombstones.max(self.through)
    }
}

/// A trusted peer's signed statement of a third peer's key and endpoints (cluster.md §4).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voucher {
    pub subject_peer_id: PeerId,
    pub subject_public_key: PublicKey,
    pub subject_endpoints: Vec<Endpoint>,
    pub customer_id: crate::model::CustomerId,
    pub issuer_peer_id: PeerId,
    pub issued_at: UnixTime,
    pub expires_at: UnixTime,
    pub signature: Signature,
}

impl Voucher {
    /// Returns the bytes that the issuer of a voucher signs: every field except the signature, in order, with the
    /// endpoints joined by commas.
    pub fn transcript(&self) -> Transcript {
        let endpoints: Vec<String> = self.subject_endpoints.iter().map(Endpoint::to_string).collect();
        Transcript::new(Domain::Voucher)
            .field(self.subject_peer_id.to_string())
            .field(self.subject_public_key.as_bytes())
            .field(endpoints.join(","))
            .field(self.customer_id.to_string())
            .field(self.issuer_peer_id.to_string())
            .integer(self.issued_at.as_ms())
            .integer(self.expires_at.as_ms())
    }
}

/// A peer's signed announcement that it leaves the cluster permanently (cluster.md §8). It is carried in the peer's own
/// revocation record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deactivation {
    /// The action that the leaving peer announces, which is always `deactivated`.
    pub action: String,
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    pub cluster_id: ClusterId,
    /// The version of the revocation record with which a peer leaves the cluster. No earlier record of the peer has a
    /// higher version.
    pub version: u64,
    pub deactivated_at: UnixTime,
    pub signature: Signature,
}

impl Deactivation {
    pub fn sign(key: &SigningKey, peer_id: PeerId, cluster_id: ClusterId, version: u64, now: UnixTime) -> Self {
        let mut announcement = Self {
            action: "deactivated".to_owned(),
            peer_id,
            public_key: key.public(),
            cluster_id,
            version,
            deactivated_at: now,
            signature: Signature([0; 64]),
        };
        announcement.signature = announcement.transcript().sign(key);
        announcement
    }

    /// Returns whether a peer's announcement that it is leaving is signed with the key that it contains. The caller
    /// must compare that key with the peer's stored key.
    pub fn verify(&self) -> bool {
        self.transcript().verify(&self.public_key, &self.signature)
    }

    fn transcript(&self) -> Transcript {
        Transcript::new(Domain::Deactivate)
            .field(&self.action)
            .field(self.peer_id.to_string())
            .field(self.public_key.as_bytes())
            .field(self.cluster_id.to_string())
            .integer(self.version)
            .integer(self.deactivated_at.as_ms())
    }
}

/// The body of the `revocation` record with which a peer leaves the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DepartureBody {
    #[serde(flatten)]
    pub revocation: RevocationBody,
    pub announcement: Deactivation,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Rng;
    use serde_json::json;

    #[test]
    fn only_the_owner_signs_and_every_field_is_covered() {
        let mut rng = Rng::from_seed([1; 32]);
        let owner = PeerId::mint(UnixTime::from_ms(1), &mut rng);
        let key = SigningKey::from_seed([2; 32]);
        let record = Record::sign(&key, owner, kind::SERVICE, "svc_x", 3, json!({"a": 1})).unwrap();
        assert!(record.verify(&key.public()).is_ok());
        assert!(record.verify(&SigningKey::from_seed([4; 32]).public()).is_err());
        let edits: [fn(&mut Record); 6] = [
            |r| r.key.kind = "status".into(),
            |r| r.key.id = "svc_y".into(),
            |r| r.key.owner = PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([4; 32])),
            |r| r.version += 1,
            |r| r.body = json!({"a": 2}),
            |r| {
                r.deleted = true;
                r.body = Value::Null
            },
        ];
        for edit in edits {
            let mut forged = record.clone();
            edit(&mut forged);
            assert!(forged.verify(&key.public()).is_err());
        }
        let text = serde_json::to_string(&record).unwrap();
        assert_eq!(serde_json::from_str::<Record>(&text).unwrap(), record);
    }

    #[test]
    fn an_oversize_record_cannot_be_signed() {
        let mut rng = Rng::from_seed([1; 32]);
        let owner = PeerId::mint(UnixTime::from_ms(1), &mut rng);
        let key = SigningKey::from_seed([2; 32]);
        let body = json!("x".repeat(RECORD_MAX_BYTES));
        assert!(matches!(Record::sign(&key, owner, "status", "x", 1, body), Err(RecordError::TooLarge { .. })));
    }

    #[test]
    fn the_signature_of_a_departure_announcement_covers_every_field() {
        let (now, mut rng) = (UnixTime::from_ms(1_767_225_600_123), Rng::from_seed([1; 32]));
        let key = SigningKey::from_seed([2; 32]);
        let said = Deactivation::sign(&key, PeerId::mint(now, &mut rng), ClusterId::mint(now, &mut rng), 7, now);
        assert!(said.verify());
        let text = serde_json::to_string(&said).unwrap();
        let order = ["action", "peer_id", "public_key", "cluster_id", "version", "deactivated_at", "signature"];
        let at: Vec<usize> = order.iter().map(|name| text.find(&format!("\"{name}\":")).unwrap()).collect();
        assert!(at.is_sorted(), "{text}");
        let edits: [fn(&mut Deactivation); 6] = [
            |d| d.action = "deleted".into(),
            |d| d.public_key = SigningKey::from_seed([3; 32]).public(),
            |d| d.version += 1,
            |d| d.deactivated_at = UnixTime::from_ms(1),
            |d| d.peer_id = PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([4; 32])),
            |d| d.cluster_id = ClusterId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([4; 32])),
        ];
        for edit in edits {
            let mut forged = said.clone();
            edit(&mut forged);
            assert!(!forged.verify());
        }
    }

    #[test]
    fn a_tombstone_by_another_peer_contains_only_its_signer() {
        let mut rng = Rng::from_seed([1; 32]);
        let [owner, by] = [1, 2].map(|ms| PeerId::mint(UnixTime::from_ms(ms), &mut rng));
        let signer = SigningKey::from_seed([2; 32]);
        let key = RecordKey { kind: kind::SERVICE.into(), id: "svc_x".into(), owner };
        let record = Record::sign_tombstone_of_another(&signer, by, key, 4).unwrap();
        assert_eq!((record.deleted_by(), record.verify(&signer.public()).is_ok()), (Some(by), true));
        let mut more = record.clone();
        more.body["note"] = json!("x");
        assert_eq!(more.deleted_by(), None);
        assert!(matches!(more.verify(&signer.public()), Err(RecordError::DeletedWithBody)));
        let live = Record { deleted: false, ..record };
        assert_eq!(live.deleted_by(), None);
    }
}
