//! The audit list of this agent (api.md §8): who changed what, and which hosts joined.

use super::history::History;
use arctic_core::model::{RequestId, UnixTime};
use serde::{Deserialize, Serialize};
use std::{
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// One write that somebody asked for, or one host that became a trusted peer.
#[derive(Debug, Serialize, Deserialize)]
pub struct AuditEntry {
    pub time: UnixTime,
    /// A client id, `recovery`, `anonymous` for the first bootstrap, or the id of the peer that joined.
    pub actor: String,
    /// The description of the credential or the name of the peer; null if there is none.
    pub actor_name: Option<String>,
    /// The address of the caller. If this agent called the peer that joined, it is the host that was called.
    pub source: String,
    pub verb: String,
    pub object: String,
    /// The name that the object had at that time.
    pub object_name: Option<String>,
    /// `ok`, or the code of the refusal.
    pub result: String,
    pub request_id: RequestId,
}

pub struct AuditLog {
    path: PathBuf,
    history: OnceLock<History<AuditEntry>>,
}

impl AuditLog {
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join("audit.jsonl"), history: OnceLock::new() }
    }

    /// Includes the entries of earlier starts. The file is read on first use, because an agent that this one replaces
    /// still appends to it while this one starts.
    pub fn history(&self) -> &History<AuditEntry> {
        self.history.get_or_init(|| History::open(self.path.clone()))
    }

    /// Adds an entry to the audit list and to the log.
    pub fn record(&self, entry: AuditEntry) {
        tracing::info!(
            actor = entry.actor, source = %entry.source, verb = entry.verb, object = entry.object,
            result = entry.result, request_id = %entry.request_id, "audit"
        );
        self.history().record([entry]);
    }
}
