//! This host's services, site and policy as peers have returned them after the loss of its database. An edit changes only part of
//! such a record but rewrites all of it, so editing an outdated copy would lose newer changes.

use super::{StoreError, Tx, View};
use arctic_core::{model::PeerId, wire::record::kind};
use std::collections::BTreeSet;

impl View<'_> {
    pub(super) fn select_recovered(&self, own: PeerId) -> Result<BTreeSet<String>, StoreError> {
        let mut statement = self.connection.prepare_cached(
            "SELECT iif(kind = ?4, kind, id) FROM records \
             WHERE owner = ?1 AND kind IN (?2, ?3, ?4) AND taken = 1 AND deleted = 0",
        )?;
        let ids = statement.query_map((own.to_string(), kind::SERVICE, kind::SITE, kind::POLICY), |row| row.get(0))?;
        Ok(ids.collect::<Result<_, _>>()?)
    }
}

impl Tx<'_> {
    /// Treats the recovered records from now on as if they had been written with this database.
    pub fn adopt_recovered(&self, own: PeerId) -> Result<(), StoreError> {
        self.connection
            .prepare_cached("UPDATE records SET taken = 0 WHERE owner = ?1 AND kind IN (?2, ?3, ?4) AND taken = 1")?
            .execute((own.to_string(), kind::SERVICE, kind::SITE, kind::POLICY))?;
        Ok(())
    }
}
