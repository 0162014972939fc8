//! The store, which is one SQLite file with the signed records and this host's metadata. Every commit that changes
//! something produces a new [`Revision`], which tells watchers to read again. The store uses no clock and no
//! randomness: times and ids are arguments.

#![forbid(unsafe_code)]

mod backup;
mod cluster_policy;
mod credentials;
mod disk;
mod files;
mod group_commit;
mod guards;
mod guests;
mod inline;
mod integrity;
mod ledger;
mod log;
mod meta;
mod migrate;
mod pause;
mod peers;
mod policy;
mod read_cache;
mod recovered;
mod service_names;
mod services;
mod sites;
mod tokens;
mod undo;
mod webhooks;

pub use backup::{Backup, BackupError, HostFiles, remove_database, stored_license};
pub use cluster_policy::Editor;
pub use files::write_private;
pub use group_commit::allowed_to_block;
pub use guards::{Exclusions, GuardFile, Guards};
pub use guests::{Guest, GuestList};
pub use inline::{InlineBar, InlineOffers, PeerOffers};
pub use log::drop_foreign_log;
pub use pause::Pause;
pub use peers::{names_of, with_names};
pub use service_names::{default_service_name, mint_service_id};
pub use tokens::RevokedToken;
pub use undo::Requester;
pub use webhooks::Webhooks;

pub use arctic_cluster::membership::{Author, ClusterFacts, PeerRow, Put};

use arctic_cluster::membership::IdentityConflict;
use arctic_core::model::{Code, Findings, Refused, UnixTime, lock};
use disk::Disk;
use group_commit::GroupCommit;
use read_cache::{ParsedRecords, ReadCache};
use rusqlite::{Connection, ErrorCode};
use std::{
    ops::Deref,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};
use tokio::sync::watch;

/// The hint for an operator whose restored database has not caught up with the cluster (operations.md §6).
pub const BEHIND_HINT: &str = "Check that another peer is running and reachable. If none is, and nothing has changed since the backup, \
     restore the backup again with --allow-changes.";

/// The number of commits that have changed the store since it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Revision(pub u64);

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("database {path}: {action}")]
    Open { path: PathBuf, action: &'static str, source: rusqlite::Error },
    #[error(
        "database {path} has schema version {found}, but this release supports only up to {known}; run the \
             release that wrote it, or delete {path}-wal and {path}-shm and replace it with {path}.pre-{known}"
    )]
    NewerSchema { path: PathBuf, found: u32, known: u32 },
    #[error(
        "database {path} is damaged ({reason}) and was moved to {kept}; restore a backup to {path}, or start \
             the agent again and bootstrap it; the agent's identity is still in peer.key, and its peers will \
             send the cluster's state again"
    )]
    Damaged { path: PathBuf, kept: PathBuf, reason: String },
    #[error("cannot access the database file {path}")]
    Files { path: PathBuf, source: std::io::Error },
    #[error("cannot commit to the database: {0}")]
    Commit(String),
    #[error("cannot commit to the database: another program has locked it")]
    Locked,
    /// The disk is full or failing. The database itself is not at fault.
    #[error("cannot commit to the database: the disk rejected the write: {0}")]
    Disk(String),
    #[error("a database query failed")]
    Sql(#[from] rusqlite::Error),
    #[error("the database contains an unreadable {what}: {text}")]
    Corrupt { what: &'static str, text: String },
    #[error(
        "the database contains a {what} in a format that this release does not know ({text}); run the \
             release that wrote it"
    )]
    NewerFact { what: &'static str, text: String },
    #[error(transparent)]
    IdentityConflict(#[from] IdentityConflict),
    #[error(
        "this host was restored from a backup taken at {saved_at} and has not caught up with a peer yet, so \
             this change could overwrite newer changes"
    )]
    Behind { saved_at: UnixTime },
    /// The agent has not joined a cluster yet, or has left it.
    #[error("agent is not bootstrapped")]
    NotAMember,
    #[error("cannot store a record")]
    Record(#[from] arctic_core::wire::record::RecordError),
}

impl StoreError {
    fn corrupt(what: &'static str, text: impl ToString) -> Self {
        Self::Corrupt { what, text: text.to_string() }
    }

    /// Returns a function that wraps an SQLite error from opening the database at `path`.
    fn opening(path: &Path, action: &'static str) -> impl FnOnce(rusqlite::Error) -> Self {
        move |source| Self::Open { path: path.to_owned(), action, source }
    }

    /// Returns the underlying error message if this store error was caused by the disk, for example because it is full
    /// or read-only.
    fn disk_refused(&self) -> Option<String> {
        match self {
            Self::Disk(reason) => Some(reason.clone()),
            Self::Sql(e) | Self::Open { source: e, .. } if is_disk_error(e) => Some(e.to_string()),
            Self::Files { source, .. } => Some(source.to_string()),
            _ => None,
        }
    }

    /// Returns whether the error is transient: the database is intact but cannot be written at the moment.
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Locked) || self.disk_refused().is_some()
    }

    /// Classifies the SQLite error of a failed commit.
    fn commit(error: &rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Self::Locked,
            _ if is_disk_error(error) => Self::Disk(error.to_string()),
            _ => Self::Commit(error.to_string()),
        }
    }

    /// Copies the error of a failed group commit, so that every write in the failed batch can return it.
    fn for_each_writer(&self) -> Self {
        match self.disk_refused() {
            Some(reason) => Self::Disk(reason),
            None if matches!(self, Self::Locked) => Self::Locked,
            None => Self::Commit(arctic_core::model::with_causes(self)),
        }
    }
}

impl From<StoreError> for Refused {
    fn from(e: StoreError) -> Self {
        if let StoreError::IdentityConflict(conflict) = e {
            return conflict.into();
        }
        if let StoreError::NotAMember = e {
            return Refused::new(Code::NotBootstrapped, e.to_string());
        }
        if let StoreError::Behind { .. } = e {
            return Refused::new(Code::Conflict, e.to_string()).with_hint(BEHIND_HINT);
        }
        if let StoreError::Locked = e {
            let text = "the change was not saved, because another program has locked the database";
            return Refused::new(Code::Internal, text)
                .with_hint("run `fuser -v` on arctic.db to find the program, stop it, and try again");
        }
        let Some(reason) = e.disk_refused() else { return Refused::internal(e) };
        tracing::error!(reason, "cannot write the database to disk");
        Refused::new(Code::Internal, format!("the change was not saved, because the disk rejected the write: {reason}"))
            .with_hint("free some space in the agent's DATA_DIR or repair its disk, and then try again")
    }
}

/// Returns whether an SQLite error was caused by the disk.
fn is_disk_error(error: &rusqlite::Error) -> bool {
    use ErrorCode::{CannotOpen, DiskFull, ReadOnly, SystemIoFailure};
    matches!(error.sqlite_error_code(), Some(DiskFull | SystemIoFailure | CannotOpen | ReadOnly))
}

/// A handle to the store. All clones share one write connection and one read connection.
#[derive(Clone)]
pub struct Store {
    writer: Arc<GroupCommit>,
    reader: Arc<Mutex<Reader>>,
}

/// The read-only SQLite connection and its cache of loaded lists.
struct Reader {
    connection: Connection,
    kept: ReadCache,
}

impl From<Connection> for Reader {
    fn from(connection: Connection) -> Self {
        Self { connection, kept: ReadCache::default() }
    }
}

/// Read access to one consistent snapshot of the store.
pub struct View<'a> {
    connection: &'a Connection,
    parsed: &'a ParsedRecords,
    /// The read cache, which is `None` inside a write transaction.
    kept: Option<&'a ReadCache>,
}

/// Write access to the store within one transaction. Reads see the transaction's earlier writes.
pub struct Tx<'a> {
    view: View<'a>,
    can_wait: std::cell::Cell<bool>,
}

impl<'a> Deref for Tx<'a> {
    type Target = View<'a>;
    fn deref(&self) -> &View<'a> {
        &self.view
    }
}

impl Store {
    /// Opens or creates the database at `path` and migrates it to the newest schema.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Self::open_telling(path, Findings::default())
    }

    /// Opens the database like [`Store::open`], and reports disk problems to `findings`. Reads keep working while the
    /// disk rejects writes.
    pub fn open_telling(path: &Path, findings: Findings) -> Result<Self, StoreError> {
        let disk = Disk::open(path, findings)?;
        Ok(Self { reader: disk.reader.clone(), writer: Arc::new(GroupCommit::new(disk)) })
    }

    /// Checkpoints the write-ahead log; call it after a period without writes. A killed agent then leaves little data
    /// outside the database file, and the store notices if a failed disk accepts writes again. Returns false if a
    /// reader or the disk prevented the checkpoint.
    pub fn settle(&self) -> bool {
        allowed_to_block(|| self.writer.disk().settle())
    }

    /// Returns whether the last database write failed because of the disk or because another program locked the
    /// database.
    pub fn is_refused(&self) -> bool {
        allowed_to_block(|| self.writer.disk().refuses)
    }

    /// Returns a watch on the store's revision, which increases with every commit that changes something. The watch is
    /// updated before the `write` calls of that commit return.
    pub fn revision(&self) -> watch::Receiver<Revision> {
        self.writer.revision.subscribe()
    }

    /// Runs a transaction like [`Store::write`], but fails unless this agent is a member of a cluster and is not
    /// leaving it. Once the agent is leaving, no peer would receive the write, and it must not survive into the next
    /// bootstrap.
    pub async fn write_as_member<T, E, F>(&self, f: F) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<StoreError> + Send + 'static,
        F: FnOnce(&Tx<'_>) -> Result<T, E> + Send + 'static,
    {
        let write = self.write(move |tx| {
            if tx.is_leaving()? || tx.cluster()?.is_none() {
                return Err(StoreError::NotAMember.into());
            }
            f(tx)
        });
        write.await
    }

    /// Runs `f` on the most recently committed state of the store.
    pub fn read<T, E: From<StoreError>>(&self, f: impl FnOnce(&View<'_>) -> Result<T, E>) -> Result<T, E> {
        let reader = lock(&self.reader);
        // Use one transaction so that everything that `f` reads comes from the same snapshot.
        let state = reader.connection.unchecked_transaction().map_err(StoreError::from)?;
        f(&View { connection: &state, parsed: &self.writer.parsed, kept: Some(&reader.kept) })
    }
}

#[cfg(test)]
mod tests;
