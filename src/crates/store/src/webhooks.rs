//! The cluster's webhooks. Their URLs are secret, so they are not records, which restricted members would receive too.

use super::{StoreError, Tx, View};
use std::collections::BTreeMap;

const WEBHOOKS: &str = "webhooks";

/// The URL of each webhook by its ID. A deleted one stays as `None`, so that a merge with an older list cannot restore it.
pub type Webhooks = BTreeMap<String, Option<String>>;

impl View<'_> {
    pub fn webhooks(&self) -> Result<Webhooks, StoreError> {
        Ok(self.meta(WEBHOOKS)?.unwrap_or_default())
    }
}

impl Tx<'_> {
    /// Merges the additions and the deletions in `others` into the stored webhooks, and returns whether any was new.
    pub fn merge_webhooks(&self, mut others: Webhooks) -> Result<bool, StoreError> {
        let mut all = self.webhooks()?;
        others.retain(|id, url| all.get(id).is_none_or(|known| known.is_some() && url.is_none()));
        if others.is_empty() {
            return Ok(false);
        }
        all.append(&mut others);
        self.set_meta(WEBHOOKS, &all).map(|()| true)
    }
}
