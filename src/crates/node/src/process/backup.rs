//! `arctic backup`, which saves a host's identity and database in one file (operations.md §6).
//!
//! A restore replaces two files, the database and the identity key, and may be killed at any point. It first writes
//! both under temporary names next to the old files. The staged key is written last and commits the restore. If the
//! restore is killed before that point, the host keeps its old state. If it is killed later, the next process that
//! opens the data directory finishes it with `complete_restore`.

use super::{
    data_dir::{self, DataDirError},
    identity::{self, Identity, IdentityError},
};
use arctic_cluster::{
    license::{LicenseDocument, TrustRoots},
    membership::{self, NewCredential},
};
use arctic_core::model::{ClientId, ClusterId, PeerId, Rng, ScopeSet, Secret, UnixTime};
use arctic_store::{
    Backup, BackupError, GuardFile, HostFiles, PeerRow, StoreError, View, drop_foreign_log, remove_database,
    stored_license, write_private,
};
use std::{
    fs, io,
    path::{Path, PathBuf},
};

const DATABASE: &str = "arctic.db";
const STAGED_DATABASE: &str = "arctic.db.restored";
const STAGED_KEY: &str = "peer.key.restored";
const PARTIAL_KEY: &str = "peer.key.new";

#[derive(Debug, thiserror::Error)]
pub enum HostBackupError {
    #[error("there is nothing to back up, because the database or peer.key is missing from data directory {0}")]
    Nothing(PathBuf),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot write {path}")]
    Unwritable { path: PathBuf, source: io::Error },
}

/// A summary of a backup: when it was saved, and which host it was taken from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSummary {
    pub saved_at: UnixTime,
    pub peer_id: PeerId,
    pub name: String,
    /// The cluster ID in the backup, or `None` if the agent was not bootstrapped.
    pub cluster_id: Option<ClusterId>,
    pub peers: usize,
    pub services: usize,
}

/// A backup that was read into memory and found valid.
pub struct HostBackup {
    pub summary: BackupSummary,
    /// The license in the backup, or `None` if the agent was not bootstrapped.
    pub license: Option<LicenseDocument>,
    /// The trusted peers in the backup, including the host that was backed up.
    pub members: Vec<PeerRow>,
    content: Backup,
    identity: Identity,
}

/// The result of restoring a backup.
#[derive(Debug, Clone, PartialEq)]
pub struct RestoreOutcome {
    /// The directory with copies of the files that restoring the backup replaced, if there were any.
    pub kept: Option<PathBuf>,
    /// The license that the host had before the restore, if it was kept because it is newer than the license in the
    /// backup.
    pub newer_license: Option<LicenseDocument>,
    /// Whether the restored agent will reject changes to its services until it has received the cluster's newer state
    /// from a peer.
    pub is_behind: bool,
}

/// Writes a backup of a host to a new file. The host's agent may be running.
pub fn save_with(data_dir: &Path, files: &HostFiles, now: UnixTime, to: &Path) -> Result<HostBackup, HostBackupError> {
    let database = data_dir.join(DATABASE);
    let nothing = || HostBackupError::Nothing(data_dir.to_owned());
    if !database.exists() && !data_dir.join(STAGED_KEY).exists() {
        return Err(nothing());
    }
    // Skip the cleanup of an interrupted restore and of a stale write-ahead log if an agent is running. That agent owns
    // the files, and did both when it started.
    let held = data_dir::lock_file(data_dir).ok();
    if held.is_some() {
        complete_restore(data_dir)?;
        drop_foreign_log(&database)?;
    }
    let identity = identity::read_text(data_dir)?.ok_or_else(nothing)?;
    Backup::save_with(&database, &identity, files, now, to)?;
    open(to)
}

pub fn open(file: &Path) -> Result<HostBackup, HostBackupError> {
    let content = Backup::open(file)?;
    let identity = identity::parse(file, content.identity())?;
    let (members, cluster, services) =
        content.read(|view| Ok((view.trusted_peers()?, view.cluster()?, view.services()?.len())))?;
    let own = members.iter().find(|peer| peer.peer_id == identity.peer_id);
    let summary = BackupSummary {
        saved_at: content.saved_at(),
        peer_id: identity.peer_id,
        name: own.map(PeerRow::display_name).unwrap_or_default(),
        cluster_id: cluster.map(|cluster| cluster.cluster_id),
        peers: members.len(),
        services,
    };
    Ok(HostBackup { summary, license: content.license()?, members, content, identity })
}

impl HostBackup {
    pub fn files(&self) -> &HostFiles {
        self.content.files()
    }

    /// Returns whether the backup contains the credential `client_id`, so that the restored agent will accept it.
    pub fn accepts(&self, client_id: ClientId) -> Result<bool, HostBackupError> {
        Ok(self.content.read(|view| view.credential(client_id))?.is_some())
    }

    /// Adds a new API credential with the admin scope to the database in the backup, before that database is restored.
    /// Returns `None` if the host in the backup belongs to no cluster.
    pub fn issue_credential(
        &self,
        now: UnixTime,
        rng: &mut Rng,
    ) -> Result<Option<(ClientId, Secret)>, HostBackupError> {
        let Some(license) = &self.license else { return Ok(None) };
        let (client_id, secret) = (ClientId::mint(now, rng), Secret::mint(rng));
        let description = "created by arctic backup restore".to_owned();
        let new = NewCredential { client_id, scopes: ScopeSet::admin(), description, license_id: license.license_id() };
        self.content.write(|tx| {
            // An agent that is marked as a duplicate identity cannot write records, so clear the mark temporarily. The
            // next start checks it again.
            let was_contested = tx.is_contested()?;
            tx.set_contested(false)?;
            membership::issue_credential(tx, &self.identity, new, &secret, now)?;
            tx.set_contested(was_contested)
        })?;
        Ok(Some((client_id, secret)))
    }

    /// Returns the license in `data_dir` if it belongs to the same customer and was issued after the license in the
    /// backup.
    pub fn newer_license(&self, data_dir: &Path, roots: &TrustRoots) -> Option<LicenseDocument> {
        let saved = self.license.as_ref()?;
        // Ignore read errors, because a missing or damaged database is the usual reason for a restore.
        let present = stored_license(&data_dir.join(DATABASE)).ok()??;
        let dates = |license: &LicenseDocument| (license.issued_at(), license.expires_at());
        let is_renewal = present.customer_id() == saved.customer_id() && dates(&present) > dates(saved);
        (is_renewal && present.verify(roots).is_ok()).then_some(present)
    }

    /// Returns whether the host in the backup has peers, which may hold newer versions of its records.
    pub(crate) fn has_peers(&self) -> bool {
        self.members.iter().any(|peer| peer.peer_id != self.identity.peer_id)
    }
}

/// Replaces this host's identity and database with those in the backup. The agent must be stopped. With
/// `allow_changes`, the restored agent accepts changes to its services without first receiving the cluster's newer
/// state from a peer.
pub fn restore_from(
    backup: &HostBackup,
    data_dir: &Path,
    roots: &TrustRoots,
    allow_changes: bool,
) -> Result<RestoreOutcome, HostBackupError> {
    data_dir::create(data_dir)?;
    let _held = data_dir::lock_file(data_dir)?;
    complete_restore(data_dir)?;
    let newer_license = backup.newer_license(data_dir, roots);
    let is_behind = backup.has_peers() && !allow_changes;
    let own = backup.identity.peer_id;
    // Keep the host's current guards, which may be newer than the backup's. A host that had no peers then and has none now
    // carries no traffic, so it gets exactly what the backup has.
    let later = GuardFile::new(data_dir, Default::default())
        .read()
        .filter(|saved| saved.peer_id == own && (saved.has_peers || backup.has_peers()));
    backup.content.write(|tx| {
        if backup.has_peers() {
            tx.await_own_records(own)?;
        }
        later.as_ref().map_or(Ok(()), |saved| tx.recover_guards(saved))?;
        // A change that was awaiting confirmation at the time of the backup may have been confirmed since, so it must
        // not be reverted.
        tx.set_pending_confirm(None)?;
        tx.confirm_remote_changes(None)?;
        tx.keep_undone()?;
        // Delete the invitations, because they may have been revoked or used up since the backup.
        tx.set_invitations(&Default::default())?;
        tx.set_restored_from(is_behind.then_some(backup.summary.saved_at))?;
        let Some((license, own)) = newer_license.as_ref().zip(tx.peer(backup.identity.peer_id)?) else { return Ok(()) };
        tx.put_peer(&PeerRow { license_id: Some(license.license_id()), ..own })?;
        tx.set_license(license.as_value())
    })?;
    let kept = keep(data_dir)?;
    stage(backup, data_dir)?;
    complete_restore(data_dir)?;
    Ok(RestoreOutcome { kept, newer_license, is_behind })
}

/// Writes a backup like [`save_with`], but includes no files from outside the data directory.
pub fn save(data_dir: &Path, now: UnixTime, to: &Path) -> Result<BackupSummary, HostBackupError> {
    save_with(data_dir, &HostFiles::default(), now, to).map(|saved| saved.summary)
}

pub fn inspect(file: &Path) -> Result<BackupSummary, HostBackupError> {
    open(file).map(|backup| backup.summary)
}

fn stage(backup: &HostBackup, data_dir: &Path) -> Result<(), HostBackupError> {
    backup.content.write_database(&data_dir.join(STAGED_DATABASE))?;
    let path = data_dir.join(PARTIAL_KEY);
    let written = write_private(&path, backup.content.identity().as_bytes());
    written.map_err(|source| HostBackupError::Unwritable { path, source })?;
    rename(data_dir, PARTIAL_KEY, STAGED_KEY)
}

/// The file operations that finish restoring a backup once its database and key are staged. Each is idempotent, and
/// none leaves an identity key next to the database of another host.
const COMPLETION: [Step; 3] = [remove_replaced, place_database, place_key];
type Step = fn(&Path) -> Result<(), HostBackupError>;

/// Finishes restoring a backup whose database and key are already staged in the data directory, if there is one. The
/// caller must hold the lock on the data directory.
pub(crate) fn complete_restore(data_dir: &Path) -> Result<(), HostBackupError> {
    if !data_dir.join(STAGED_KEY).exists() {
        return Ok(());
    }
    COMPLETION.iter().try_for_each(|step| step(data_dir))
}

fn remove_replaced(data_dir: &Path) -> Result<(), HostBackupError> {
    if !data_dir.join(STAGED_DATABASE).exists() {
        return Ok(());
    }
    remove_database(&data_dir.join(DATABASE))?;
    let path = data_dir.join(identity::FILE_NAME);
    let removed = if path.exists() { fs::remove_file(&path) } else { Ok(()) };
    removed.and_then(|()| sync(data_dir)).map_err(|source| HostBackupError::Unwritable { path, source })
}

fn place_database(data_dir: &Path) -> Result<(), HostBackupError> {
    if data_dir.join(STAGED_DATABASE).exists() { rename(data_dir, STAGED_DATABASE, DATABASE) } else { Ok(()) }
}

fn place_key(data_dir: &Path) -> Result<(), HostBackupError> {
    rename(data_dir, STAGED_KEY, identity::FILE_NAME)
}

/// Renames a file and syncs the directory, so that the steps of a restore keep their order across a power failure.
fn rename(data_dir: &Path, from: &str, to: &str) -> Result<(), HostBackupError> {
    let path = data_dir.join(to);
    let renamed = fs::rename(data_dir.join(from), &path).and_then(|()| sync(data_dir));
    renamed.map_err(|source| HostBackupError::Unwritable { path, source })
}

fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

/// Returns whether the database belongs to the peer with this identity. Finding the identity's public key is not
/// enough, because every peer's database holds the keys of all peers. The database's owner is the peer whose `peer`
/// record was written locally rather than received by gossip.
pub(crate) fn belongs_to(view: &View<'_>, identity: &Identity) -> Result<bool, StoreError> {
    let own = view.peer(identity.peer_id)?.filter(|row| row.public_key == identity.key.public());
    let Some(own) = own else { return Ok(false) };
    let wrote = |row: &PeerRow| -> Result<bool, StoreError> {
        Ok(row.body.is_some() && !view.taken_of(row.peer_id)?.contains(&row.record_key()))
    };
    if wrote(&own)? {
        return Ok(true);
    }
    // After a database loss, the own record may have come back from a peer. Accept that unless another peer's record is local.
    for row in view.peers()? {
        if wrote(&row)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Copies the files that a restore will replace into a new subdirectory, and returns that directory.
fn keep(data_dir: &Path) -> Result<Option<PathBuf>, HostBackupError> {
    let files = [DATABASE, "arctic.db-wal", identity::FILE_NAME].map(|name| data_dir.join(name));
    if !files.iter().any(|file| file.exists()) {
        return Ok(None);
    }
    let kept = (1..).map(|n| data_dir.join(format!("before-restore-{n}"))).find(|path| !path.exists());
    let kept = kept.expect("an unused directory number exists");
    let unwritable = |source| HostBackupError::Unwritable { path: kept.clone(), source };
    data_dir::create(&kept)?;
    for file in files.iter().filter(|file| file.exists()) {
        let copy = kept.join(file.file_name().unwrap_or_default());
        fs::copy(file, &copy).and_then(|_| sync(&copy)).map_err(unwritable)?;
    }
    sync(&kept).map_err(unwritable)?;
    Ok(Some(kept))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_cluster::{
        license::{Features, Terms},
        membership::PendingConfirm,
    };
    use arctic_core::model::{CustomerId, LicenseId, SigningKey};
    use arctic_store::Store;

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

    fn restore(file: &Path, data_dir: &Path) -> Result<(BackupSummary, Option<PathBuf>), HostBackupError> {
        let backup = open(file)?;
        let outcome = restore_from(&backup, data_dir, &TrustRoots::default(), false)?;
        Ok((backup.summary, outcome.kept))
    }

    #[tokio::test]
    async fn a_backup_of_a_running_agent_is_restored_and_the_replaced_files_are_kept() {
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
    async fn a_change_that_was_unconfirmed_in_the_backup_is_not_rolled_back_after_a_restore() {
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
    async fn an_interrupted_restore_leaves_no_mismatched_files_and_is_completed_later() {
        let (first, first_id, _running) = host(1, 7).await;
        let file = first.path().join("london.backup");
        save(first.path(), UnixTime::from_secs(1), &file).unwrap();
        for done in 0..=COMPLETION.len() {
            let (dir, old_id, store) = host(2, 9).await;
            drop(store);
            let dir = dir.path();
            stage(&open(&file).unwrap(), dir).unwrap();
            COMPLETION[..done].iter().try_for_each(|step| step(dir)).unwrap();
            if dir.join(DATABASE).exists() && dir.join(identity::FILE_NAME).exists() {
                assert!([(9, old_id), (7, first_id)].contains(&(version(dir), peer(dir))), "after {done} steps");
            }
            complete_restore(dir).unwrap();
            assert_eq!((version(dir), peer(dir)), (7, first_id), "after {done} steps");
        }
    }

    /// Returns a self-signed license whose owner's key is derived from the seed `owner`.
    fn license(owner: u8, issued_s: u64) -> LicenseDocument {
        let issued_at = UnixTime::from_secs(issued_s);
        let terms = Terms {
            license_id: LicenseId::mint(issued_at, &mut Rng::from_seed([owner; 32])),
            customer_id: CustomerId::from_bytes([0; 16]),
            customer_name: None,
            issued_at,
            expires_at: UnixTime::from_secs(1000),
            max_nodes: 1,
            max_services: 1,
            features: Features::every(),
        };
        LicenseDocument::certify(&SigningKey::from_seed([owner; 32]), terms).unwrap()
    }

    async fn licensed_host(license: LicenseDocument) -> tempfile::TempDir {
        let (dir, _, store) = host(1, 7).await;
        store.write::<_, StoreError, _>(move |tx| tx.set_license(license.as_value())).await.unwrap();
        dir
    }

    #[tokio::test]
    async fn only_a_later_license_of_the_same_customer_is_kept() {
        let saved = licensed_host(license(5, 20)).await;
        let file = saved.path().join("london.backup");
        save(saved.path(), UnixTime::from_secs(21), &file).unwrap();
        let backup = open(&file).unwrap();
        for (owner, issued_s, is_kept) in [(5, 30, true), (5, 20, false), (5, 10, false), (6, 30, false)] {
            let present = licensed_host(license(owner, issued_s)).await;
            let kept = backup.newer_license(present.path(), &TrustRoots::default());
            assert_eq!(kept, is_kept.then(|| license(owner, issued_s)), "owner {owner}, issued at {issued_s}");
        }
    }

    #[tokio::test]
    async fn a_backup_includes_only_its_own_license_key_and_the_restored_database_has_none() {
        let dir = licensed_host(license(5, 20)).await;
        for (owner, is_saved) in [(5, true), (6, false)] {
            let file = dir.path().join(format!("{owner}.backup"));
            let files = HostFiles { license_key: Some(SigningKey::from_seed([owner; 32])), settings: None };
            let backup = save_with(dir.path(), &files, UnixTime::from_secs(21), &file).unwrap();
            assert_eq!(backup.files().license_key.is_some(), is_saved);
            let restored = tempfile::tempdir().unwrap();
            restore(&file, restored.path()).unwrap();
            let has_key = |path: &Path| fs::read(path).unwrap().windows(32).any(|bytes| bytes == [owner; 32]);
            assert_eq!((has_key(&file), has_key(&restored.path().join(DATABASE))), (is_saved, false));
        }
    }

    #[tokio::test]
    async fn a_backup_without_the_columns_for_host_files_is_restored() {
        let (dir, id, _store) = host(1, 7).await;
        let file = dir.path().join("old.backup");
        save(dir.path(), UnixTime::from_secs(1), &file).unwrap();
        let old_form = "ALTER TABLE backup DROP COLUMN license_key; ALTER TABLE backup DROP COLUMN settings";
        rusqlite::Connection::open(&file).unwrap().execute_batch(old_form).unwrap();
        let restored = tempfile::tempdir().unwrap();
        restore(&file, restored.path()).unwrap();
        assert_eq!((version(restored.path()), peer(restored.path())), (7, id));
    }

    #[tokio::test]
    async fn a_backup_can_be_written_to_the_working_directory() {
        let (dir, _, _) = host(1, 7).await;
        let name = format!("{}.backup", std::process::id());
        let saved = save(dir.path(), UnixTime::from_secs(1), Path::new(&name));
        fs::remove_file(&name).unwrap();
        saved.unwrap();
    }

    #[tokio::test]
    async fn a_damaged_file_a_foreign_file_or_a_running_agent_makes_a_restore_change_nothing() {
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
            assert!(refused.contains("is not a valid backup"), "{n}: {refused}");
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
