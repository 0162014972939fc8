//! Tests that acknowledged database writes are durable. The tests record SQLite's file operations once and simulate
//! power cuts at many points of the recording. They also simulate a failing disk.

use std::collections::BTreeSet;
use std::path::Path;

use arctic_core::model::{PeerId, Refused, Rng, SigningKey, UnixTime};
use arctic_store::{Author, Store, StoreError};
use netns_tests::disk::{Disk, DiskModel, Event, Failure, mark};
use serde_json::json;

const DATABASE: &str = "arctic.db";
const WRITERS: u64 = 8;
const WRITES_EACH: u64 = 120;
const KIND: &str = "test";

fn author() -> Author {
    let peer_id = PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([1; 32]));
    Author { peer_id, key: SigningKey::from_seed([1; 32]) }
}

/// Writes a numbered pair of records to the database in one transaction.
async fn write_pair(store: &Store, author: &Author, number: u64) -> Result<(), StoreError> {
    let author = author.clone();
    let write = store.write(move |tx| -> Result<(), StoreError> {
        for half in ["a", "b"] {
            tx.put_own(&author, KIND, &format!("{half}{number}"), &json!({"fill": "x".repeat(700)}))?;
        }
        Ok(())
    });
    write.await
}

/// Returns the numbers of the record pairs in the database, and panics if one record of a pair is missing. Each pair
/// was written in one transaction.
fn pairs(store: &Store) -> BTreeSet<u64> {
    let (records, version) = store.read::<_, StoreError>(|v| Ok((v.records_of(KIND)?, v.own_version()?))).unwrap();
    assert_eq!(records.len() as u64, version, "the counter and the records are written in one transaction");
    let half = |name: &str| -> BTreeSet<u64> {
        records.iter().filter_map(|r| r.key.id.strip_prefix(name)?.parse().ok()).collect()
    };
    let (one, other) = (half("a"), half("b"));
    assert_eq!(one, other, "a transaction is atomic");
    one
}

fn record_run(directory: &Path, disk: &Disk) -> Vec<Event> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build().unwrap();
    runtime.block_on(async {
        let (store, author) = (Store::open(&directory.join(DATABASE)).unwrap(), author());
        let writers = (0..WRITERS).map(|writer| {
            let (store, author) = (store.clone(), author.clone());
            tokio::spawn(async move {
                for n in 0..WRITES_EACH {
                    let number = writer * WRITES_EACH + n;
                    write_pair(&store, &author, number).await.unwrap();
                    mark(number);
                }
            })
        });
        for writer in writers.collect::<Vec<_>>() {
            writer.await.unwrap();
        }
    });
    disk.take_events()
}

#[test]
fn a_power_cut_at_any_moment_loses_nothing_that_was_acknowledged() {
    cut_the_power(40);
}

fn cut_the_power(moments: usize) {
    let (original, after) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let disk = Disk::watch(original.path());
    let events = record_run(original.path(), &disk);
    let syncs = events.iter().filter(|e| matches!(e, Event::Sync { .. })).count();
    assert!(syncs > 50, "only {syncs} syncs were recorded, so the recorder misses SQLite's calls");
    let mut rng = Rng::from_seed([3; 32]);
    let cuts: BTreeSet<usize> = (0..moments).map(|_| rng.below(events.len() as u64 + 1) as usize).collect();
    let (mut platter, mut acknowledged) = (DiskModel::default(), BTreeSet::new());
    let (mut checked, mut unacknowledged) = (0, 0);
    for at in 0..=events.len() {
        if cuts.contains(&at) {
            for entry in std::fs::read_dir(after.path()).unwrap() {
                std::fs::remove_file(entry.unwrap().path()).unwrap();
            }
            for (file, bytes) in platter.after_cut(|bound| rng.below(bound)) {
                std::fs::write(after.path().join(file.file_name().unwrap()), bytes).unwrap();
            }
            let store = Store::open(&after.path().join(DATABASE)).unwrap_or_else(|e| panic!("cut at {at}: {e:?}"));
            let found = pairs(&store);
            let lost: Vec<&u64> = acknowledged.difference(&found).collect();
            assert!(lost.is_empty(), "a cut at event {at} loses {lost:?}");
            unacknowledged += found.len() - acknowledged.len();
            checked += 1;
        }
        match events.get(at) {
            Some(Event::Mark(number)) => drop(acknowledged.insert(*number)),
            Some(event) => platter.apply(event),
            None => {}
        }
    }
    assert_eq!(acknowledged.len() as u64, WRITERS * WRITES_EACH);
    println!(
        "{checked} power cuts, {syncs} syncs, {} acknowledged; {unacknowledged} more were found",
        acknowledged.len()
    );
}

#[test]
fn the_same_run_without_syncs_loses_acknowledged_writes() {
    let (original, after) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let disk = Disk::watch(original.path());
    let events = record_run(original.path(), &disk);
    // Leave out the syncs of the WAL. This shows that the test detects an acknowledgement that comes before the commit
    // is on disk.
    let log = |e: &&Event| !matches!(e, Event::Sync { file } if file.to_string_lossy().ends_with("-wal"));
    let mut platter = DiskModel::default();
    events.iter().take(events.len() / 2).filter(log).for_each(|event| platter.apply(event));
    let mut rng = Rng::from_seed([4; 32]);
    for (file, bytes) in platter.after_cut(|bound| rng.below(bound)) {
        std::fs::write(after.path().join(file.file_name().unwrap()), bytes).unwrap();
    }
    let acknowledged = events.iter().take(events.len() / 2).filter(|e| matches!(e, Event::Mark(_))).count();
    let found = Store::open(&after.path().join(DATABASE)).map(|store| pairs(&store).len()).unwrap_or_default();
    assert!(found < acknowledged, "{found} of {acknowledged} writes survived, so the simulated cut loses nothing");
}

#[test]
fn a_full_or_failing_disk_fails_only_the_current_write() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Disk::watch(directory.path());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let (path, author) = (directory.path().join(DATABASE), author());
        let store = Store::open(&path).unwrap();
        let mut expected = BTreeSet::new();
        for round in 0..30 {
            let failure = [Failure::Full, Failure::Write, Failure::Sync][round as usize % 3];
            write_pair(&store, &author, 2 * round).await.unwrap();
            expected.insert(2 * round);
            disk.fail(Some(failure));
            let error = write_pair(&store, &author, 2 * round + 1).await.unwrap_err();
            assert!(matches!(error, StoreError::Disk(_)), "{failure:?}: {error:?}");
            let refused = Refused::from(error);
            assert_eq!(refused.code.http_status(), 500);
            assert!(refused.text.contains("not saved") && refused.hint.is_some(), "{refused:?}");
            assert_eq!(pairs(&store), expected, "reads still work and show what was acknowledged");
            disk.fail(None);
        }
        write_pair(&store, &author, 1000).await.unwrap();
        expected.insert(1000);
        drop(store);
        assert_eq!(pairs(&Store::open(&path).unwrap()), expected);
    });
}

#[test]
fn a_temporarily_unreadable_database_is_not_treated_as_corrupt() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Disk::watch(directory.path());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let (path, author) = (directory.path().join(DATABASE), author());
        let store = Store::open(&path).unwrap();
        for number in 0..50 {
            write_pair(&store, &author, number).await.unwrap();
        }
        drop(store);
        disk.fail(Some(Failure::Read));
        let error = Store::open(&path).err().expect("the database cannot be read");
        assert!(matches!(error, StoreError::Open { .. }), "{error:?}");
        assert!(path.exists(), "the database must not be moved away");
        disk.fail(None);
        assert_eq!(pairs(&Store::open(&path).unwrap()).len(), 50);
    });
}

/// Tests that are slow because each simulated power cut costs a recovery and an integrity check of the database.
mod slow {
    use super::*;

    #[test]
    fn power_cuts_at_hundreds_of_moments_lose_nothing_that_was_acknowledged() {
        cut_the_power(400);
    }
}
