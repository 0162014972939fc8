//! What gossip remembers about this agent's own records, so that it can recover from the loss of its database.

use arctic_core::wire::record::{Record, RecordKey, kind};
use std::collections::BTreeMap;

#[derive(Debug, Clone, Default)]
pub(super) struct OwnRecords {
    /// The highest version of an own record, whether it came from the store or from a peer.
    pub version: u64,
    /// The highest version of an own record that came from the store.
    pub told_version: u64,
    /// The keys of the records that this process wrote, and of this peer's `peer` record. The value says whether the
    /// record has been rewritten to supersede an old copy.
    written: BTreeMap<RecordKey, bool>,
}

impl OwnRecords {
    pub(crate) fn on_stored(&mut self, version: u64) {
        self.version = self.version.max(version);
        self.told_version = self.told_version.max(version);
    }

    pub(crate) fn on_written(&mut self, key: RecordKey) {
        self.written.entry(key).or_default();
    }

    /// Returns whether this agent must write one of its records again with a higher version, to supersede `back`.
    /// `back` is a copy from before this agent lost its database, which a peer has sent back. A rewrite is needed if
    /// this process has since written different content, which is `held`.
    ///
    /// The result is true only once per record, because two agents with one identity would otherwise overwrite each
    /// other forever.
    pub(crate) fn should_rewrite(&mut self, back: &Record, held: Option<&Record>) -> bool {
        // A rewrite must not replace a returned policy or fail-closed setting, because this process wrote `held` without knowing
        // of it.
        let has_guard = |held: &Record| match back.key.kind.as_str() {
            kind::POLICY => true,
            _ => back.body["fail_closed"] == true && held.body["fail_closed"] != true,
        };
        let is_other = held.is_some_and(|held| !held.deleted && held.body != back.body && !has_guard(held));
        let was_rewritten = self.written.get_mut(&back.key).filter(|_| is_other);
        was_rewritten.is_some_and(|was_rewritten| !std::mem::replace(was_rewritten, true))
    }
}
