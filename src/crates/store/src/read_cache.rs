//! A cache of the query results that the store's read connection has loaded. It serves repeated reads until the next
//! commit.

use super::{StoreError, View};
use arctic_cluster::membership::PeerRow;
use arctic_core::model::{Service, ServiceRecord};
use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// The parsed bodies of records. A record is parsed again whenever its version or hash has changed, so every reader, inside or
/// outside a transaction, sees what the database contains.
#[derive(Default)]
pub(super) struct ParsedRecords {
    /// The services, ordered by id and owner.
    pub services: Mutex<Vec<super::services::Parsed>>,
    pub peers: Mutex<BTreeMap<String, super::peers::Parsed>>,
}

#[derive(Default)]
pub(super) struct ReadCache(RefCell<Lists>);

#[derive(Default)]
pub(super) struct Lists {
    state: i64,
    pub services: Option<Arc<[Service]>>,
    pub records: Option<Arc<[Arc<ServiceRecord>]>>,
    pub peers: Option<Arc<[PeerRow]>>,
}

impl View<'_> {
    /// Returns the cached list that `slot` selects. If the list has not been loaded since the last database commit,
    /// calls `read` to load it.
    pub(super) fn cached_or_read<T>(
        &self,
        slot: impl Fn(&mut Lists) -> &mut Option<Arc<[T]>>,
        read: impl FnOnce() -> Result<Arc<[T]>, StoreError>,
    ) -> Result<Arc<[T]>, StoreError> {
        let Some(kept) = self.kept else { return read() };
        // `data_version` changes when another connection commits, and is constant within a transaction
        // (sqlite.org/pragma.html).
        let state = self.connection.prepare_cached("PRAGMA data_version")?.query_row([], |row| row.get(0))?;
        if kept.0.borrow().state != state {
            *kept.0.borrow_mut() = Lists { state, ..Lists::default() };
        }
        let known = slot(&mut kept.0.borrow_mut()).clone();
        if let Some(known) = known {
            return Ok(known);
        }
        let list = read()?;
        *slot(&mut kept.0.borrow_mut()) = Some(list.clone());
        Ok(list)
    }
}
