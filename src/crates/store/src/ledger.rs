//! Implements the `Ledger` and `LedgerView` traits, through which the cluster membership logic reads and writes signed
//! records, peers and metadata in the database. Each trait method also exists as an inherent method, so callers need
//! not import the traits. Both behave the same, except that the inherent `services` caches its result.

use super::{StoreError, Tx, View, meta};
use arctic_cluster::{
    gossip::Revocations,
    membership::{Author, ClusterFacts, Ledger, LedgerView, Origin, PeerRow, Put},
};
use arctic_core::{
    model::{PeerId, PublicKey, Service, ServiceId},
    wire::record::{Record, RecordHead, RecordKey, kind},
};
use inherent::inherent;
use rusqlite::{OptionalExtension, Params, Row, params};
use serde::Serialize;
use std::collections::BTreeSet;

const COLUMNS: &str = "kind, id, owner, version, deleted, body, signature";

/// Implements `LedgerView`, so that the store's read snapshot (`View`) and write transaction (`Tx`) share the same read
/// methods.
macro_rules! reads {
    ($reader:ty) => {
        #[inherent]
        impl LedgerView for $reader {
            type Error = StoreError;

            pub fn peers(&self) -> Result<Vec<PeerRow>, StoreError> {
                let read = || Ok(self.all_peers()?.into());
                self.cached_or_read(|lists| &mut lists.peers, read).map(|peers| peers.to_vec())
            }
            pub fn peer(&self, id: PeerId) -> Result<Option<PeerRow>, StoreError> {
                Ok(self.select_peers("WHERE peer_id = ?1", [id.to_string()])?.pop())
            }
            pub fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
                let parameters = params![key.kind, key.id, key.owner.to_string()];
                Ok(self.select("WHERE kind = ?1 AND id = ?2 AND owner = ?3", parameters)?.pop())
            }
            pub fn record_head(&self, key: &RecordKey) -> Result<Option<RecordHead>, StoreError> {
                let head = self
                    .connection
                    .prepare_cached("SELECT version, hash FROM records WHERE kind = ?1 AND id = ?2 AND owner = ?3")?
                    .query_row(params![key.kind, key.id, key.owner.to_string()], |row| {
                        Ok(RecordHead { version: row.get::<_, i64>(0)?.unsigned_abs(), hash: row.get(1)? })
                    })
                    .optional()?;
                Ok(head)
            }
            pub fn records_of(&self, kind: &str) -> Result<Vec<Record>, StoreError> {
                self.select("WHERE kind = ?1 ORDER BY id, owner", [kind])
            }
            pub fn records_about(&self, kind: &str, id: &str) -> Result<Vec<Record>, StoreError> {
                self.select("WHERE kind = ?1 AND id = ?2 ORDER BY owner", [kind, id])
            }
            pub fn all_records(&self) -> Result<Vec<Record>, StoreError> {
                self.select("ORDER BY kind, id, owner", [])
            }
            pub fn records_since(&self, owner: PeerId, version: u64) -> Result<Vec<Record>, StoreError> {
                let version = i64::try_from(version).unwrap_or(i64::MAX);
                self.select("WHERE owner = ?1 AND version > ?2 ORDER BY version", params![owner.to_string(), version])
            }
            pub fn taken_of(&self, owner: PeerId) -> Result<BTreeSet<RecordKey>, StoreError> {
                let taken = "SELECT kind, id FROM records WHERE owner = ?1 AND taken = 1";
                let mut statement = self.connection.prepare_cached(taken)?;
                let key = |row: &Row<'_>| Ok(RecordKey { kind: row.get(0)?, id: row.get(1)?, owner });
                Ok(statement.query_map([owner.to_string()], key)?.collect::<Result<_, _>>()?)
            }
            pub fn vouched(&self) -> Result<BTreeSet<PeerId>, StoreError> {
                let mut statement = self.connection.prepare_cached(
                    "SELECT DISTINCT r.id FROM records r JOIN peers p ON p.peer_id = r.owner
                     WHERE r.kind = ?1 AND r.deleted = 0 AND p.trusted = 1",
                )?;
                let ids = statement.query_map([kind::VOUCHER], |row| row.get::<_, String>(0))?;
                let ids: Vec<String> = ids.collect::<Result<_, _>>()?;
                Ok(ids.iter().filter_map(|id| id.parse().ok()).collect())
            }
            pub fn cluster(&self) -> Result<Option<ClusterFacts>, StoreError> {
                self.meta(meta::CLUSTER)
            }
            pub fn own_version(&self) -> Result<u64, StoreError> {
                Ok(self.meta(meta::OWN_VERSION)?.unwrap_or(0))
            }
            pub fn is_contested(&self) -> Result<bool, StoreError> {
                Ok(self.meta(meta::CONTESTED)?.unwrap_or(false))
            }
            pub fn is_behind(&self) -> Result<bool, StoreError> {
                Ok(self.restored_from()?.is_some())
            }
            pub fn recovered(&self, own: PeerId) -> Result<BTreeSet<String>, StoreError> {
                self.select_recovered(own)
            }
            pub fn starts(&self) -> Result<u64, StoreError> {
                Ok(self.meta(meta::START_COUNTER)?.unwrap_or(0))
            }

            pub fn trusted_peers(&self) -> Result<Vec<PeerRow>, StoreError>;
            pub fn revocations(&self) -> Result<Revocations, StoreError>;
            pub fn revoked_identities(&self) -> Result<BTreeSet<(PeerId, PublicKey)>, StoreError>;
            pub fn service(&self, id: ServiceId) -> Result<Option<Service>, StoreError>;
        }
    };
}

reads!(View<'_>);
reads!(Tx<'_>);

#[inherent]
impl Ledger for Tx<'_> {
    pub fn put_peer(&self, row: &PeerRow) -> Result<(), StoreError> {
        let endpoints = serde_json::to_string(&row.endpoints).map_err(|e| StoreError::corrupt("endpoint list", e))?;
        self.connection
            .prepare_cached(
                "INSERT INTO peers (peer_id, public_key, trusted, endpoints, license_id, local_name, qos_enabled, \
                 created_at) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) ON CONFLICT (peer_id) DO UPDATE SET \
                 public_key = excluded.public_key, trusted = excluded.trusted, endpoints = excluded.endpoints, \
                 license_id = excluded.license_id, local_name = coalesce(excluded.local_name, local_name)",
            )?
            .execute(params![
                row.peer_id.to_string(),
                row.public_key.to_string(),
                row.trusted,
                endpoints,
                row.license_id.map(|l| l.to_string()),
                row.local_name,
                row.qos_enabled,
                row.created_at.as_ms() as i64,
            ])?;
        Ok(())
    }
    pub fn forget_peer(&self, id: PeerId) -> Result<(), StoreError> {
        self.connection.prepare_cached("DELETE FROM peers WHERE peer_id = ?1")?.execute([id.to_string()])?;
        Ok(())
    }
    pub fn put_record(&self, record: &Record, origin: Origin) -> Result<(), StoreError> {
        let version =
            i64::try_from(record.version).map_err(|_| StoreError::corrupt("record version", record.version))?;
        self.connection
            .prepare_cached(
                "INSERT INTO records (kind, id, owner, version, deleted, hash, body, signature, taken) \
                 VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9) ON CONFLICT (kind, id, owner) DO UPDATE SET \
                 version = excluded.version, deleted = excluded.deleted, hash = excluded.hash, \
                 body = excluded.body, signature = excluded.signature, taken = excluded.taken",
            )?
            .execute(params![
                record.key.kind,
                record.key.id,
                record.key.owner.to_string(),
                version,
                record.deleted,
                record.head()?.hash,
                record.body.to_string(),
                record.signature.to_string(),
                origin == Origin::Taken,
            ])?;
        Ok(())
    }
    pub fn forget_record(&self, key: &RecordKey) -> Result<(), StoreError> {
        self.connection
            .prepare_cached("DELETE FROM records WHERE kind = ?1 AND id = ?2 AND owner = ?3")?
            .execute(params![key.kind, key.id, key.owner.to_string()])?;
        Ok(())
    }
    pub fn set_cluster(&self, facts: &ClusterFacts) -> Result<(), StoreError> {
        self.set_meta(meta::CLUSTER, facts)
    }
    pub fn set_own_version(&self, version: u64) -> Result<(), StoreError> {
        self.set_meta(meta::OWN_VERSION, &version)
    }
    pub fn set_contested(&self, contested: bool) -> Result<(), StoreError> {
        self.set_meta(meta::CONTESTED, &contested)
    }

    pub fn put_own(&self, author: &Author, kind: &str, id: &str, body: &impl Serialize) -> Result<Record, StoreError>;
    pub fn delete_own(&self, author: &Author, kind: &str, id: &str) -> Result<Record, StoreError>;
    pub fn put_verified(&self, record: &Record) -> Result<Put, StoreError>;
}

impl View<'_> {
    fn select(&self, which: &str, parameters: impl Params) -> Result<Vec<Record>, StoreError> {
        let mut statement = self.connection.prepare_cached(&format!("SELECT {COLUMNS} FROM records {which}"))?;
        let rows = statement.query_map(parameters, |row| Ok(read_record(row)))?;
        rows.map(|row| row?).collect()
    }

    /// Returns the key, version and hash of each undeleted record of one kind, ordered by id and owner.
    pub(super) fn live_heads(&self, kind: &str) -> Result<Vec<(RecordKey, RecordHead)>, StoreError> {
        let mut statement = self.connection.prepare_cached(
            "SELECT id, owner, version, hash FROM records WHERE kind = ?1 AND deleted = 0 ORDER BY id, owner",
        )?;
        let mut rows = statement.query([kind])?;
        let mut heads = Vec::new();
        while let Some(row) = rows.next()? {
            let owner = row.get::<_, String>(1)?;
            let owner = owner.parse().map_err(|e| StoreError::corrupt("record owner", e))?;
            let key = RecordKey { kind: kind.to_owned(), id: row.get(0)?, owner };
            heads.push((key, RecordHead { version: row.get::<_, i64>(2)?.unsigned_abs(), hash: row.get(3)? }));
        }
        Ok(heads)
    }
}

/// Checks that the content of every record matches its stored hash.
pub(super) fn check_hashes(view: &View<'_>) -> Result<(), StoreError> {
    let mut statement = view.connection.prepare(&format!("SELECT {COLUMNS}, hash FROM records"))?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let record = read_record(row)?;
        if record.head()?.hash != row.get::<_, [u8; 32]>(7)? {
            return Err(StoreError::corrupt("record", format_args!("{:?} does not match its stored hash", record.key)));
        }
    }
    Ok(())
}

fn read_record(row: &Row<'_>) -> Result<Record, StoreError> {
    let text = |i: usize| row.get::<_, String>(i);
    let body = text(5)?;
    Ok(Record {
        key: RecordKey {
            kind: text(0)?,
            id: text(1)?,
            owner: text(2)?.parse().map_err(|e| StoreError::corrupt("record owner", e))?,
        },
        version: row.get::<_, i64>(3)?.unsigned_abs(),
        deleted: row.get(4)?,
        body: serde_json::from_str(&body).map_err(|e| StoreError::corrupt("record body", e))?,
        signature: text(6)?.parse().map_err(|e| StoreError::corrupt("record signature", e))?,
    })
}
