//! The ledger, which is the storage interface that membership decisions read and write.

pub(super) mod tunnel_keys;

use super::ClusterFacts;
use crate::gossip::{RevocationStatus, Revocations};
use arctic_core::{
    model::{
        Code, Endpoint, LicenseId, OLDEST_SUPPORTED, PeerId, PublicKey, Refused, Service, ServiceBody, ServiceId,
        SigningKey, UPGRADE_HINT, UnixTime, VERSION, clip, is_too_old,
    },
    wire::record::{PeerBody, Record, RecordError, RecordHead, RecordKey, kind},
};
use serde::Serialize;
use std::collections::BTreeSet;

/// The advice for an operator when two running agents use one identity (cluster.md §7).
pub const IDENTITY_CONFLICT_HINT: &str = "stop one of the two agents; to keep both, delete peer.key and the database on one host and add that \
         host as a new peer";

/// The error for a write while peers accept another running agent with this agent's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("another running agent uses the same identity, so this agent will not change cluster state")]
pub struct IdentityConflict;

impl From<IdentityConflict> for Refused {
    fn from(conflict: IdentityConflict) -> Self {
        Refused::new(Code::IdentityConflict, conflict.to_string()).with_hint(IDENTITY_CONFLICT_HINT)
    }
}

/// The peer id and key with which this agent signs its records.
#[derive(Clone)]
pub struct Author {
    pub peer_id: PeerId,
    pub key: SigningKey,
}

/// Whether a stored record was written by this agent or received from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// This agent wrote the record.
    Written,
    /// The record was received from a peer.
    Taken,
}

/// The result of trying to store a received record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Put {
    Stored,
    /// The received record was not stored, because the stored version is the same or newer.
    Superseded,
}

/// What is stored about one known peer, which may be the local peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRow {
    pub peer_id: PeerId,
    /// The peer's public key, as learned from a handshake or a voucher.
    pub public_key: PublicKey,
    /// Whether a handshake with the peer has succeeded and the peer is not revoked.
    pub trusted: bool,
    /// The endpoints at which this agent reached the peer, or that others reported for it, in order. The endpoints in
    /// the peer's own `peer` record take precedence.
    pub endpoints: Vec<Endpoint>,
    /// The license that the peer presented in a handshake, or `None` if it is known only from a voucher.
    pub license_id: Option<LicenseId>,
    /// The name that a local operator gave the peer. It is never gossiped.
    pub local_name: Option<String>,
    pub qos_enabled: bool,
    pub created_at: UnixTime,
    /// The body of the peer's signed `peer` record, if that is stored.
    pub body: Option<PeerBody>,
}

impl PeerRow {
    /// Creates the ledger's entry for a peer that has just completed a handshake.
    pub fn trusted(peer_id: PeerId, public_key: PublicKey, endpoints: Vec<Endpoint>, created_at: UnixTime) -> Self {
        Self {
            peer_id,
            public_key,
            trusted: true,
            endpoints,
            license_id: None,
            local_name: None,
            qos_enabled: true,
            created_at,
            body: None,
        }
    }

    /// Returns whether the peer has never been trusted, so that its key and endpoints are known only from other peers.
    pub fn is_candidate(&self) -> bool {
        !self.trusted && self.license_id.is_none()
    }

    /// Returns whether the peer's signed record shows a release that this agent refuses. Such a peer stays a member, but gets
    /// no traffic and may make no request until it is upgraded.
    pub fn is_too_old(&self) -> bool {
        self.body.as_ref().is_some_and(|body| is_too_old(&body.version))
    }

    /// Fails for a peer that [is too old](Self::is_too_old).
    pub fn check_version(&self) -> Result<(), Refused> {
        let Some(body) = self.body.as_ref().filter(|_| self.is_too_old()) else { return Ok(()) };
        let text = format!(
            "{} runs Arctic {}, and an agent before {OLDEST_SUPPORTED} cannot work with {VERSION}",
            self.display_name(),
            clip(&body.version)
        );
        Err(Refused::new(Code::Conflict, text).with_hint(UPGRADE_HINT))
    }

    /// Returns the record key (kind, id and owner) under which the peer's `peer` record is stored.
    pub fn record_key(&self) -> RecordKey {
        RecordKey { kind: kind::PEER.into(), id: self.peer_id.to_string(), owner: self.peer_id }
    }

    /// Copies the body of the peer's signed `peer` record into its ledger entry, if the given record is not a tombstone.
    pub fn with_record(mut self, record: Option<&Record>) -> Self {
        self.body = record.filter(|r| !r.deleted).and_then(|r| r.body_as().ok());
        self
    }

    /// Returns the peer's local name if it has one, otherwise the name that it gave itself, and otherwise its id.
    pub fn display_name(&self) -> String {
        let own = self.body.as_ref().map(|b| b.name.clone()).filter(|n| !n.is_empty());
        self.local_name.clone().or(own).unwrap_or_else(|| self.peer_id.to_string())
    }

    /// Returns the peer's endpoints in order: first those in its own record, then any others that are known.
    pub fn all_endpoints(&self) -> Vec<Endpoint> {
        let mut all = self.body.as_ref().map(|b| b.endpoints.clone()).unwrap_or_default();
        for endpoint in &self.endpoints {
            if !all.contains(endpoint) {
                all.push(endpoint.clone());
            }
        }
        all
    }
}

/// Read access to one consistent state of the ledger.
pub trait LedgerView {
    type Error: std::error::Error + From<RecordError> + From<IdentityConflict> + Into<Refused>;

    /// Returns every known peer, including the local peer, ordered by id.
    fn peers(&self) -> Result<Vec<PeerRow>, Self::Error>;
    fn peer(&self, id: PeerId) -> Result<Option<PeerRow>, Self::Error>;
    fn record(&self, key: &RecordKey) -> Result<Option<Record>, Self::Error>;
    /// Returns all records of one kind, including tombstones, ordered by id and owner.
    fn records_of(&self, kind: &str) -> Result<Vec<Record>, Self::Error>;
    /// Returns the records of all owners that have this kind and id, including tombstones.
    fn records_about(&self, kind: &str, id: &str) -> Result<Vec<Record>, Self::Error> {
        Ok(self.records_of(kind)?.into_iter().filter(|r| r.key.id == id).collect())
    }
    /// Returns every record, including tombstones.
    fn all_records(&self) -> Result<Vec<Record>, Self::Error>;
    /// Returns the records of peer `owner` with a version above `version`, including tombstones, oldest first.
    fn records_since(&self, owner: PeerId, version: u64) -> Result<Vec<Record>, Self::Error>;
    /// Returns the cluster that this peer belongs to, or `None` before bootstrap.
    fn cluster(&self) -> Result<Option<ClusterFacts>, Self::Error>;
    /// Returns the highest version that this peer has assigned to one of its records.
    fn own_version(&self) -> Result<u64, Self::Error>;
    /// Returns whether peers reject this agent because another running agent uses its identity. While they do, this
    /// agent writes no records (cluster.md §7).
    fn is_contested(&self) -> Result<bool, Self::Error>;
    /// Returns the keys of the records of `owner` that this agent received from peers instead of writing them. If
    /// `owner` is the local peer, these are records that it wrote before its database was lost or restored.
    fn taken_of(&self, owner: PeerId) -> Result<BTreeSet<RecordKey>, Self::Error>;
    /// Returns how many times an agent has started with this ledger. Peers use the count to tell a restarted agent from
    /// one that runs on a copy of the database.
    fn starts(&self) -> Result<u64, Self::Error>;

    /// Returns whether the ledger was restored from a backup and has not caught up with the cluster yet. Peers may then
    /// have newer versions of this peer's services, so the agent does not modify those services (operations.md §6).
    /// Only a ledger on disk can be restored.
    fn is_behind(&self) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Returns the ids of the service and `site` records that `own` has got back from peers after losing them, and of which
    /// another peer may still have a newer version (cluster.md §5). A policy has the same id as the site, so it is listed as
    /// `policy`.
    fn recovered(&self, _own: PeerId) -> Result<BTreeSet<String>, Self::Error> {
        Ok(BTreeSet::new())
    }

    fn record_head(&self, key: &RecordKey) -> Result<Option<RecordHead>, Self::Error> {
        Ok(self.record(key)?.map(|record| record.head()).transpose()?)
    }

    /// Returns the trusted peers, including the local peer, ordered by id. These count against the license's node limit. If
    /// several publish the same X25519 key, all but its owner are returned with a placeholder key (cluster.md §1).
    fn trusted_peers(&self) -> Result<Vec<PeerRow>, Self::Error> {
        let mut trusted: Vec<_> = self.peers()?.into_iter().filter(|p| p.trusted).collect();
        tunnel_keys::settle(self, &mut trusted)?;
        Ok(trusted)
    }

    /// Computes which peers are revoked from the stored revocations and readmissions.
    fn revocations(&self) -> Result<Revocations, Self::Error> {
        let (revocations, readmissions) = (self.records_of(kind::REVOCATION)?, self.records_of(kind::READMISSION)?);
        Ok(Revocations::of(revocations.iter().chain(&readmissions)))
    }

    /// Returns the id and key of every peer that is currently revoked or has left.
    fn revoked_identities(&self) -> Result<BTreeSet<(PeerId, PublicKey)>, Self::Error> {
        let revocations = self.revocations()?;
        let stands = |(id, key): &(PeerId, PublicKey)| revocations.standing(*id, Some(key)) != RevocationStatus::Clear;
        Ok(revocations.subjects().filter(stands).collect())
    }

    /// Returns the peers that a trusted peer vouches for.
    fn vouched(&self) -> Result<BTreeSet<PeerId>, Self::Error> {
        let trusted: BTreeSet<PeerId> = self.trusted_peers()?.into_iter().map(|p| p.peer_id).collect();
        let vouchers = self.records_of(kind::VOUCHER)?;
        let live = vouchers.iter().filter(|r| !r.deleted && trusted.contains(&r.key.owner));
        Ok(live.filter_map(|r| r.key.id.parse().ok()).collect())
    }

    /// Returns the live services, ordered by id. A record counts only if its owner is the service's source peer, and is
    /// trusted or left voluntarily.
    fn services(&self) -> Result<Vec<Service>, Self::Error> {
        self.services_among(self.records_of(kind::SERVICE)?)
    }

    /// Returns the live services in `records`, in the same order. A service is left out unless its owner is trusted or
    /// left the cluster voluntarily.
    fn services_among(&self, mut records: Vec<Record>) -> Result<Vec<Service>, Self::Error> {
        let counted = self.owners_that_count(records.iter().map(|r| r.key.owner))?;
        records.retain(|r| counted.contains(&r.key.owner));
        Ok(records.iter().filter_map(read_service).collect())
    }

    /// Returns the peers whose service records are valid, which are the trusted peers and the peers that left voluntarily.
    fn owners_that_count(&self, owners: impl Iterator<Item = PeerId>) -> Result<BTreeSet<PeerId>, Self::Error> {
        let trusted: BTreeSet<PeerId> = self.trusted_peers()?.into_iter().map(|p| p.peer_id).collect();
        let (mut counted, others): (BTreeSet<_>, BTreeSet<_>) = owners.partition(|owner| trusted.contains(owner));
        if !others.is_empty() {
            let revocations = self.revocations()?;
            counted.extend(others.into_iter().filter(|o| revocations.standing(*o, None) == RevocationStatus::Left));
        }
        Ok(counted)
    }

    fn service(&self, id: ServiceId) -> Result<Option<Service>, Self::Error> {
        Ok(self.services_among(self.records_about(kind::SERVICE, &id.to_string())?)?.into_iter().next())
    }
}

/// Write access to the ledger within one transaction. Reads see earlier writes, and an error rolls back all writes.
pub trait Ledger: LedgerView {
    /// Inserts or replaces a peer's entry in the ledger. A known peer keeps its local name and its QoS setting, which
    /// says whether bandwidth limits apply to traffic with it.
    fn put_peer(&self, row: &PeerRow) -> Result<(), Self::Error>;
    /// Deletes a peer's entry from the ledger, including its trust, public key and local name.
    fn forget_peer(&self, id: PeerId) -> Result<(), Self::Error>;
    /// Stores a record, overwriting any record with the same key regardless of version.
    fn put_record(&self, record: &Record, origin: Origin) -> Result<(), Self::Error>;
    /// Deletes a record without leaving a tombstone. This is for records of removed owners and for garbage-collected tombstones.
    fn forget_record(&self, key: &RecordKey) -> Result<(), Self::Error>;
    fn set_cluster(&self, facts: &ClusterFacts) -> Result<(), Self::Error>;
    fn set_own_version(&self, version: u64) -> Result<(), Self::Error>;
    fn set_contested(&self, contested: bool) -> Result<(), Self::Error>;

    /// Signs `body` as a record of this peer, with the next version number, and stores it.
    fn put_own(&self, author: &Author, kind: &str, id: &str, body: &impl Serialize) -> Result<Record, Self::Error> {
        let body = serde_json::to_value(body).map_err(|source| RecordError::Body { kind: kind.into(), source })?;
        let record = Record::sign(&author.key, author.peer_id, kind, id, self.next_own_version()?, body)?;
        self.put_record(&record, Origin::Written)?;
        Ok(record)
    }

    /// Signs and stores the tombstone of one of this peer's records.
    fn delete_own(&self, author: &Author, kind: &str, id: &str) -> Result<Record, Self::Error> {
        let key = RecordKey { kind: kind.into(), id: id.into(), owner: author.peer_id };
        let record = Record::sign_tombstone(&author.key, key, self.next_own_version()?)?;
        self.put_record(&record, Origin::Written)?;
        Ok(record)
    }

    /// Stores a received record if it is newer than the stored version. The caller must have verified its signature.
    fn put_verified(&self, record: &Record) -> Result<Put, Self::Error> {
        if !record.head()?.is_news(self.record_head(&record.key)?) {
            return Ok(Put::Superseded);
        }
        self.put_record(record, Origin::Taken)?;
        Ok(Put::Stored)
    }

    fn next_own_version(&self) -> Result<u64, Self::Error> {
        if self.is_contested()? {
            return Err(IdentityConflict.into());
        }
        let version = self.own_version()? + 1;
        self.set_own_version(version)?;
        Ok(version)
    }
}

/// Returns the service in a record, if the record is live and its owner is the service's source peer.
pub fn read_service(record: &Record) -> Option<Service> {
    if record.deleted {
        return None;
    }
    let body: ServiceBody = record.body_as().ok()?;
    let id = record.key.id.parse().ok()?;
    (body.source_peer_id == record.key.owner).then_some(Service { id, version: record.version, body })
}
