//! This agent's audit log, which records who changed what and which hosts joined (api.md §8).

use super::history::History;
use arctic_core::model::{RequestId, UnixTime};
use serde::{Deserialize, Serialize};
use std::{
    path::{Path, PathBuf},
    sync::OnceLock,
};

/// An audit log entry for one API write request, or for one host that became a trusted peer.
#[derive(Debug, Serialize, Deserialize)]
pub struct AuditEntry {
    pub time: UnixTime,
    /// Who performed the audited action: a client ID, `recovery` for the recovery token, `anonymous` for the first
    /// bootstrap, or the ID of the peer that joined.
    pub actor: String,
    /// The description of the credential, or the name of the peer, that performed the audited action. It is null if
    /// there is none.
    pub actor_name: Option<String>,
    /// The address from which the audited API request came. In the entry for a peer that joined in a handshake which
    /// this agent began, it is the address or host name that this agent dialled.
    pub source: String,
    pub verb: String,
    /// What the request did, if `verb` stands for several things, as it does for a pause and a resume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// The name of the peer that served the request, which is another host if this agent only proxied it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_name: Option<String>,
    pub object: String,
    /// The name that the object of an audited change, such as a service or a peer, had at the time of the change.
    pub object_name: Option<String>,
    /// The outcome of the audited API request: `ok`, or the error code with which it was rejected.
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

    /// Returns the entries of the audit log, including those from earlier runs of the agent. The file is read on first
    /// use, because during a reload the old process still appends to it while the new process starts.
    pub fn history(&self) -> &History<AuditEntry> {
        self.history.get_or_init(|| History::open(self.path.clone()))
    }

    /// Adds an entry to the audit log, and also writes it to the agent's log.
    pub fn record(&self, entry: AuditEntry) {
        tracing::info!(
            actor = entry.actor, source = %entry.source, verb = entry.verb, object = entry.object,
            result = entry.result, request_id = %entry.request_id, "audit"
        );
        self.history().record([entry]);
    }
}
