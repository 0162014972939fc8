//! `arctic backup`: who a host is and what it knows, in one file (operations.md §6).

use super::{
    data_dir::{self, DataDirError},
    identity::{self, IdentityError},
};
use crate::{
    model::{ClusterId, PeerId, UnixTime},
    store::{Backup, BackupError, StoreError, drop_foreign_log},
};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

const DATABASE: &str = "arctic.db";

#[derive(Debug, thiserror::Error)]
pub enum HostBackupError {
    #[error("no agent has run with data directory {0}: there is nothing to save")]
    Nothing(PathBuf),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{path} cannot be written: {source}")]
    Unwritable { path: PathBuf, source: io::Error },
}

/// What a backup is of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSummary {
    pub saved_at: UnixTime,
    pub peer_id: PeerId,
    pub name: String,
    /// None of an agent that was not bootstrapped.
    pub cluster_id: Option<ClusterId>,
    pub peers: usize,
    pub services: usize,
}

/// Saves a host, whose agent may run, to a new file.
pub fn save(data_dir: &Path, now: UnixTime, to: &Path) -> Result<BackupSummary, HostBackupError> {
    let database = data_dir.join(DATABASE);
    if !database.exists() {
        return Err(HostBackupError::Nothing(data_dir.to_owned()));
    }
    let identity = identity::read_text(data_dir)?.ok_or_else(|| HostBackupError::Nothing(data_dir.to_owned()))?;
    // Not while the agent runs: the log is its own then.
    let held = data_dir::lock_file(data_dir).ok();
    if held.is_some() {
        drop_foreign_log(&database)?;
    }
    Backup::save(&database, &identity, now, to)?;
    inspect(to)
}

pub fn inspect(file: &Path) -> Result<BackupSummary, HostBackupError> {
    summary(file, &Backup::open(file)?)
}

/// Makes this host the one of the backup; its agent has to be stopped. What was there before is kept in the directory that
/// is returned, if there was something.
pub fn restore(file: &Path, data_dir: &Path) -> Result<(BackupSummary, Option<PathBuf>), HostBackupError> {
    let backup = Backup::open(file)?;
    let summary = summary(file, &backup)?;
    data_dir::create(data_dir)?;
    let _held = data_dir::lock_file(data_dir)?;
    let kept = keep(data_dir)?;
    backup.restore(&data_dir.join(DATABASE))?;
    identity::write_text(data_dir, backup.identity())?;
    Ok((summary, kept))
}

fn summary(file: &Path, backup: &Backup) -> Result<BackupSummary, HostBackupError> {
    let identity = identity::parse(file, backup.identity())?;
    let summary = backup.read(|view| {
        let peers = view.peers()?;
        let own = peers.iter().find(|peer| peer.peer_id == identity.peer_id);
        Ok(BackupSummary {
            saved_at: backup.saved_at(),
            peer_id: identity.peer_id,
            name: own.map(|peer| peer.display_name()).unwrap_or_default(),
            cluster_id: view.cluster()?.map(|cluster| cluster.cluster_id),
            peers: peers.iter().filter(|peer| peer.trusted).count(),
            services: view.services()?.len(),
        })
    });
    Ok(summary?)
}

/// Copies of the files that a restore replaces, in a new directory beside them.
fn keep(data_dir: &Path) -> Result<Option<PathBuf>, HostBackupError> {
    let files = [DATABASE, "arctic.db-wal", identity::FILE_NAME].map(|name| data_dir.join(name));
    if !files.iter().any(|file| file.exists()) {
        return Ok(None);
    }
    let kept = (1..).map(|n| data_dir.join(format!("before-restore-{n}"))).find(|path| !path.exists());
    let kept = kept.expect("some number is free");
    let unwritable = |source| HostBackupError::Unwritable { path: kept.clone(), source };
    data_dir::create(&kept)?;
    for file in files.iter().filter(|file| file.exists()) {
        let copy = kept.join(file.file_name().unwrap_or_default());
        fs::copy(file, &copy).and_then(|_| fs::File::open(&copy)?.sync_all()).map_err(unwritable)?;
    }
    Ok(Some(kept))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{membership::PendingConfirm, model::Rng, store::Store};

    async fn host(seed: u8, own_version: u64) -> (tempfile::TempDir, PeerId, Store) {
        let dir = tempfile::tempdir().unwrap();
        let id = identity::mint(dir.path(), UnixTime::from_ms(1), &mut Rng::from_seed([seed; 32])).unwrap().peer_id;
        let store = Store::open(&dir.path().join(DATABASE)).unwrap();
        store.write::<_, StoreError, _>(move |tx| tx.set_own_version(own_version)).await.unwrap();
        (dir, id, store)
    }

    fn version(data_dir: &Path) -> u64 {
        Store::open(&data_dir.join(DATABASE)).unwrap().read::<_, StoreError>(|v| v.own_version()).unwrap()
    }

    fn peer(data_dir: &Path) -> PeerId {
        identity::load(data_dir).unwrap().unwrap().peer_id
    }

    #[tokio::test]
    async fn a_host_comes_back_from_a_backup_of_its_running_agent_and_what_was_there_is_kept() {
        let (first, first_id, running) = host(1, 7).await;
        let file = first.path().join("london.backup");
        let held = data_dir::lock_file(first.path()).unwrap();
        let now = UnixTime::from_secs(1_800_000_000);
        let saved = save(first.path(), now, &file).unwrap();
        assert_eq!((saved.peer_id, saved.saved_at, saved.cluster_id), (first_id, now, None));
        drop((held, running));
        let (second, second_id, other) = host(2, 9).await;
        drop(other);
        let (restored, kept) = restore(&file, second.path()).unwrap();
        assert_eq!((restored, version(second.path()), peer(second.path())), (saved, 7, first_id));
        let kept = kept.unwrap();
        assert_eq!((version(&kept), peer(&kept)), (9, second_id));
    }

    #[tokio::test]
    async fn what_waited_for_a_word_when_the_backup_was_made_is_not_undone_by_a_host_that_comes_back() {
        let (dir, _, store) = host(1, 7).await;
        let file = dir.path().join("london.backup");
        let (created_at, deadline) = (UnixTime::from_secs(1), UnixTime::from_secs(60));
        let pending = PendingConfirm { id: "change".into(), client_id: None, created_at, deadline, kept: vec![] };
        store.write::<_, StoreError, _>(move |tx| tx.set_pending_confirm(Some(&pending))).await.unwrap();
        save(dir.path(), created_at, &file).unwrap();
        drop(store);
        restore(&file, dir.path()).unwrap();
        let restored = Store::open(&dir.path().join(DATABASE)).unwrap();
        assert_eq!(restored.read::<_, StoreError>(|v| v.pending_confirm()).unwrap(), None);
    }

    #[tokio::test]
    async fn a_backup_may_lie_in_the_working_directory() {
        let (dir, _, _) = host(1, 7).await;
        let name = format!("{}.backup", std::process::id());
        let saved = save(dir.path(), UnixTime::from_secs(1), Path::new(&name));
        fs::remove_file(&name).unwrap();
        saved.unwrap();
    }

    #[tokio::test]
    async fn a_torn_file_a_foreign_one_and_a_running_agent_change_nothing() {
        let (dir, _, store) = host(1, 7).await;
        let file = dir.path().join("whole");
        save(dir.path(), UnixTime::from_secs(1), &file).unwrap();
        drop(store);
        let whole = fs::read(&file).unwrap();
        let mut changed = whole.clone();
        changed[whole.len() / 2..].fill(0);
        let foreign = dir.path().join("foreign");
        Store::open(&foreign).unwrap();
        let bad = [whole[..whole.len() / 2].to_vec(), changed, vec![], b"text".to_vec(), fs::read(&foreign).unwrap()];
        let before = fs::read(dir.path().join(DATABASE)).unwrap();
        for (n, bytes) in bad.into_iter().enumerate() {
            let torn = dir.path().join(format!("torn-{n}"));
            fs::write(&torn, bytes).unwrap();
            let refused = restore(&torn, dir.path()).unwrap_err().to_string();
            assert!(refused.contains("no sound backup"), "{n}: {refused}");
        }
        let _held = data_dir::lock_file(dir.path()).unwrap();
        assert!(matches!(restore(&file, dir.path()), Err(HostBackupError::DataDir(DataDirError::InUse { .. }))));
        assert_eq!(fs::read(dir.path().join(DATABASE)).unwrap(), before);
        assert!(matches!(
            save(dir.path(), UnixTime::from_secs(2), &file),
            Err(HostBackupError::Backup(BackupError::Exists { .. }))
        ));
        assert_eq!(fs::read(&file).unwrap(), whole);
    }
}
