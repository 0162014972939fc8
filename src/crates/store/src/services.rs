//! Services, which are stored as records of their source peers.

use super::{StoreError, Tx, View};
use arctic_cluster::membership::{
    Author, LedgerView, read_options, read_service, stored_options, with_options, write_service,
};
use arctic_core::{
    model::{CollectMap, OptionsByService, PeerId, Service, ServiceBody, ServiceId, ServiceRecord, lock},
    wire::record::{RecordHead, RecordKey, kind},
};
use std::{collections::BTreeSet, sync::Arc};

pub(super) struct Parsed {
    id: String,
    owner: String,
    head: RecordHead,
    /// The parsed service, or `None` if the record is not a valid service of its owner.
    service: Option<Arc<ServiceRecord>>,
}

impl View<'_> {
    /// Returns the existing services, ordered by id. A record is ignored if its owner is not trusted or is not the
    /// service's source peer.
    pub fn services(&self) -> Result<Arc<[Service]>, StoreError> {
        self.cached_or_read(
            |lists| &mut lists.services,
            || Ok(self.service_records()?.iter().map(|record| record.service.clone()).collect()),
        )
    }

    /// Like [`Self::services`], but omits the direct routes, which capture nothing.
    pub fn capturing_services(&self) -> Result<Arc<[Service]>, StoreError> {
        let records = self.service_records()?;
        if records.iter().all(|record| record.options.kinds.is_empty()) {
            return self.services();
        }
        Ok(records.iter().map(|record| record.capturing()).collect())
    }

    /// Like [`Self::services`], but includes each service's options and does not copy the services.
    pub fn service_records(&self) -> Result<Arc<[Arc<ServiceRecord>]>, StoreError> {
        self.cached_or_read(|lists| &mut lists.records, || self.read_services())
    }

    pub fn service_record(&self, id: ServiceId) -> Result<Option<ServiceRecord>, StoreError> {
        self.service(id)?.map(|service| with_options(self, service)).transpose()
    }

    /// Returns the options of the services that have any.
    pub fn service_options(&self) -> Result<OptionsByService, StoreError> {
        let records = self.service_records()?;
        Ok(records.iter().filter(|s| !s.options.is_empty()).map(|s| (s.id, s.options.clone())).collect_map())
    }

    /// Brings the cache up to date, and returns the services in it.
    fn parse_services(&self) -> Result<Vec<Arc<ServiceRecord>>, StoreError> {
        let mut cache = lock(&self.parsed.services);
        let mut known = std::mem::take(&mut *cache).into_iter().peekable();
        let mut statement = self.connection.prepare_cached(
            "SELECT id, owner, version, hash FROM records WHERE kind = ?1 AND deleted = 0 ORDER BY id, owner",
        )?;
        let mut rows = statement.query([kind::SERVICE])?;
        cache.reserve(known.len());
        while let Some(row) = rows.next()? {
            let text = |column| Ok::<_, rusqlite::Error>(row.get_ref(column)?.as_str()?);
            let (id, owner) = (text(0)?, text(1)?);
            let head = RecordHead { version: row.get::<_, i64>(2)?.unsigned_abs(), hash: row.get(3)? };
            while known.next_if(|old| (&*old.id, &*old.owner) < (id, owner)).is_some() {}
            cache.push(match known.next_if(|old| (&*old.id, &*old.owner, old.head) == (id, owner, head)) {
                Some(parsed) => parsed,
                None => {
                    let source = owner.parse().map_err(|e| StoreError::corrupt("record owner", e))?;
                    let record =
                        self.record(&RecordKey { kind: kind::SERVICE.into(), id: id.into(), owner: source })?;
                    let service = record.and_then(|record| {
                        Some(Arc::new(ServiceRecord {
                            service: read_service(&record)?,
                            options: read_options(&record),
                        }))
                    });
                    Parsed { id: id.into(), owner: owner.into(), head, service }
                }
            });
        }
        Ok(cache.iter().filter_map(|parsed| parsed.service.clone()).collect())
    }

    fn read_services(&self) -> Result<Arc<[Arc<ServiceRecord>]>, StoreError> {
        let mut found = self.parse_services()?;
        let counted = self.owners_that_count(found.iter().map(|s| s.body.source_peer_id))?;
        found.retain(|s| counted.contains(&s.body.source_peer_id));
        // Omit the automatic services of peers that have left, because they hold nothing that an operator might want to keep.
        if found.iter().any(|s| s.body.automatic) {
            let members: BTreeSet<PeerId> = self.trusted_peers()?.iter().map(|peer| peer.peer_id).collect();
            found.retain(|s| !s.body.automatic || members.contains(&s.body.source_peer_id));
        }
        Ok(found.into())
    }
}

impl Tx<'_> {
    /// Writes a service whose source peer is `author`. It keeps its options.
    pub fn put_service(&self, author: &Author, id: ServiceId, body: &ServiceBody) -> Result<Service, StoreError> {
        let record = ServiceRecord::new(id, body.clone(), stored_options(self, author.peer_id, id)?);
        Ok(self.put_service_record(author, record)?.service)
    }

    pub fn put_service_record(&self, author: &Author, record: ServiceRecord) -> Result<ServiceRecord, StoreError> {
        self.check_caught_up()?;
        write_service(self, author, record)
    }

    pub fn delete_service(&self, author: &Author, id: ServiceId) -> Result<(), StoreError> {
        self.check_caught_up()?;
        self.delete_own(author, kind::SERVICE, &id.to_string()).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Store, StoreError};
    use arctic_cluster::membership::{Author, PeerRow};
    use arctic_core::model::{PeerId, Rng, ServiceBody, ServiceId, SigningKey, UnixTime};
    use std::sync::Arc;

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    /// Compares cached reads with a freshly opened database after writes, deletions and rolled-back transactions.
    #[tokio::test]
    async fn cached_services_always_match_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("arctic.db");
        let store = Store::open(&path).unwrap();
        let mut rng = Rng::from_seed([1; 32]);
        let author = Author { peer_id: PeerId::mint(NOW, &mut rng), key: SigningKey::from_seed([1; 32]) };
        let own = PeerRow::trusted(author.peer_id, author.key.public(), vec![], NOW);
        store.write(move |tx| tx.put_peer(&own)).await.map_err(|e: StoreError| e).unwrap();
        let ids: Vec<ServiceId> = (0..6).map(|_| ServiceId::mint(NOW, &mut rng)).collect();
        for step in 0..120 {
            let (by, id, what) = (author.clone(), ids[rng.below(6) as usize], rng.below(4));
            let name = format!("s{}", rng.below(3));
            let wrote = store.write(move |tx| {
                let body = ServiceBody::plain(&name, by.peer_id, by.peer_id, NOW);
                match what {
                    0 => tx.delete_service(&by, id)?,
                    _ => drop(tx.put_service(&by, id, &body)?),
                }
                let seen = tx.services()?;
                assert_eq!(seen.iter().any(|s| s.id == id), what != 0);
                if what == 1 { Err(StoreError::Commit("undone".into())) } else { Ok(()) }
            });
            assert_eq!(wrote.await.is_err(), what == 1);
            let kept = store.read(|v| v.services()).map_err(|e: StoreError| e).unwrap();
            let again = store.read(|v| v.services()).map_err(|e: StoreError| e).unwrap();
            assert!(Arc::ptr_eq(&kept, &again), "nothing was written between the two reads");
            let fresh = Store::open(&path).unwrap().read(|v| v.services()).map_err(|e: StoreError| e).unwrap();
            assert_eq!(kept, fresh, "step {step}");
        }
    }
}
