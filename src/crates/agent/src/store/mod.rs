//! The store: one SQLite file with the signed records and the facts of this host. Every commit that changed something
//! gives a new [`Revision`]; whoever watches it reads again. No clock and no randomness: times and ids are arguments.

mod backup;
mod compat;
mod credentials;
mod disk;
mod files;
mod group_commit;
mod integrity;
mod kept;
mod ledger;
mod log;
mod meta;
mod migrate;
mod peers;
mod services;

pub use backup::{Backup, BackupError, HostFiles, drop_foreign_log, remove_database, stored_license};
pub(crate) use group_commit::allowed_to_block;

pub use arctic_cluster::membership::{Author, ClusterFacts, PeerRow, Put};

use arctic_cluster::membership::IdentityConflict;
use arctic_core::model::{Code, Findings, Refused, UnixTime, lock};
use disk::Disk;
use group_commit::GroupCommit;
use kept::Kept;
use rusqlite::{Connection, ErrorCode};
use services::ParsedServices;
use std::{
    ops::Deref,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};
use tokio::sync::watch;

/// What an operator can do while a restored database is behind the cluster (operations.md §6).
pub const BEHIND_HINT: &str = "Check that another peer is running and reachable. If none is, and nothing has changed since the backup, \
     restore the backup again with --allow-changes.";

/// Counts commits of this process; starts at 0 with each open.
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
    /// The disk refused, as opposed to the database: full, or failing.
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
        "this host was restored from a backup of {saved_at} and has not caught up with a peer yet, so this \
             change could overwrite newer changes"
    )]
    Behind { saved_at: UnixTime },
    /// Not yet, or not any more.
    #[error("agent is not bootstrapped")]
    NotAMember,
    #[error("cannot store a record")]
    Record(#[from] arctic_core::wire::record::RecordError),
}

impl StoreError {
    fn corrupt(what: &'static str, text: impl ToString) -> Self {
        Self::Corrupt { what, text: text.to_string() }
    }

    /// Why a database cannot be opened.
    fn opening(path: &Path, action: &'static str) -> impl FnOnce(rusqlite::Error) -> Self {
        move |source| Self::Open { path: path.to_owned(), action, source }
    }

    /// What the disk said, where it is the disk that failed.
    fn disk_refused(&self) -> Option<String> {
        match self {
            Self::Disk(reason) => Some(reason.clone()),
            Self::Sql(e) | Self::Open { source: e, .. } if is_of_disk(e) => Some(e.to_string()),
            Self::Files { source, .. } => Some(source.to_string()),
            _ => None,
        }
    }

    /// Whether the database is in order and takes no writes now.
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Locked) || self.disk_refused().is_some()
    }

    /// Why a commit failed.
    fn commit(error: &rusqlite::Error) -> Self {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => Self::Locked,
            _ if is_of_disk(error) => Self::Disk(error.to_string()),
            _ => Self::Commit(error.to_string()),
        }
    }

    /// The same for each whose write was in it.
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

/// Whether a failure is the disk's.
fn is_of_disk(error: &rusqlite::Error) -> bool {
    use ErrorCode::{CannotOpen, DiskFull, ReadOnly, SystemIoFailure};
    matches!(error.sqlite_error_code(), Some(DiskFull | SystemIoFailure | CannotOpen | ReadOnly))
}

/// A handle; clones share one pair of connections.
#[derive(Clone)]
pub struct Store {
    writer: Arc<GroupCommit>,
    reader: Arc<Mutex<Reader>>,
}

/// A connection that only reads.
struct Reader {
    connection: Connection,
    kept: Kept,
}

impl From<Connection> for Reader {
    fn from(connection: Connection) -> Self {
        Self { connection, kept: Kept::default() }
    }
}

/// Reading access to one consistent state.
pub struct View<'a> {
    connection: &'a Connection,
    parsed: &'a ParsedServices,
    /// None while writing.
    kept: Option<&'a Kept>,
}

/// Writing access within one transaction; reads see the writes before them.
pub struct Tx<'a> {
    view: View<'a>,
}

impl<'a> Deref for Tx<'a> {
    type Target = View<'a>;
    fn deref(&self) -> &View<'a> {
        &self.view
    }
}

impl Store {
    /// Opens or creates the database at `path` and brings it to the newest schema.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Self::open_telling(path, Findings::default())
    }

    /// The same, for who wants to know when its disk refuses. What it holds is served then, too.
    pub fn open_telling(path: &Path, findings: Findings) -> Result<Self, StoreError> {
        let disk = Disk::open(path, findings)?;
        Ok(Self { reader: disk.reader(), writer: Arc::new(GroupCommit::new(disk)) })
    }

    /// For when nothing was written for a while: leaves little behind that a killed agent needs beside the database, and
    /// finds out whether a disk that refused takes writes again. False where a reader or the disk is in the way.
    pub fn settle(&self) -> bool {
        allowed_to_block(|| self.writer.disk().settle())
    }

    /// Whether the last write was refused by the disk, or by another program.
    pub fn is_refused(&self) -> bool {
        allowed_to_block(|| self.writer.disk().refuses())
    }

    /// Changes whenever a commit changed something, before those who wrote are told.
    pub fn revision(&self) -> watch::Receiver<Revision> {
        self.writer.revision.subscribe()
    }

    /// [`Store::write`] for what only a member of a cluster writes: refused as soon as the word that this peer leaves is
    /// written, for nobody would hear of it, and it must not be found by whoever bootstraps this agent next.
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

    /// Runs `f` on the last committed state.
    pub fn read<T, E: From<StoreError>>(&self, f: impl FnOnce(&View<'_>) -> Result<T, E>) -> Result<T, E> {
        let reader = lock(&self.reader);
        // One transaction, so that all that `f` reads is of one state.
        let state = reader.connection.unchecked_transaction().map_err(StoreError::from)?;
        f(&View { connection: &state, parsed: &self.writer.parsed, kept: Some(&reader.kept) })
    }
}

#[cfg(test)]
mod tests;
