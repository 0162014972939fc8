use super::*;
use arctic_core::model::{ClusterId, Rng, UnixTime};
use rusqlite::StatementStatus;
use std::time::Duration;

fn open() -> (tempfile::TempDir, Store) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("arctic.db")).unwrap();
    (dir, store)
}

fn facts(n: u64) -> ClusterFacts {
    let cluster_id = ClusterId::mint(UnixTime::from_ms(n), &mut Rng::from_seed([7; 32]));
    ClusterFacts { cluster_id, created_at: UnixTime::from_ms(n), aliases: Vec::new() }
}

fn counted(store: &Store) -> u64 {
    store.read::<_, StoreError>(|v| v.own_version()).unwrap()
}

async fn count_up(store: &Store) -> Result<(), StoreError> {
    store.write(|tx| tx.set_own_version(tx.own_version()? + 1)).await
}

#[tokio::test]
async fn a_failed_write_changes_neither_the_data_nor_the_revision() {
    let (_dir, store) = open();
    let revision = store.revision();
    let failed: Result<(), StoreError> = store
        .write(|tx| {
            tx.set_cluster(&facts(1))?;
            Err(StoreError::corrupt("test", "refused"))
        })
        .await;
    assert!(failed.is_err());
    assert_eq!(store.read::<_, StoreError>(|v| v.cluster()).unwrap(), None);
    assert!(!revision.has_changed().unwrap());
    store.write::<_, StoreError, _>(|tx| tx.set_cluster(&facts(2))).await.unwrap();
    assert!(revision.has_changed().unwrap());
    assert_eq!(store.read::<_, StoreError>(|v| v.cluster()).unwrap(), Some(facts(2)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_writes_all_commit_and_a_failed_one_rolls_back_only_itself() {
    const WRITES: u64 = 400;
    let (_dir, store) = open();
    let tasks: Vec<_> = (0..WRITES)
        .map(|n| {
            let store = store.clone();
            tokio::spawn(async move {
                if n % 4 == 0 {
                    let undone = store.write::<(), StoreError, _>(|tx| {
                        tx.set_own_version(1_000_000)?;
                        Err(StoreError::corrupt("test", "refused"))
                    });
                    undone.await.unwrap_err();
                } else {
                    count_up(&store).await.unwrap();
                }
            })
        })
        .collect();
    for task in tasks {
        tokio::time::timeout(Duration::from_secs(60), task).await.expect("every write finishes").unwrap();
    }
    assert_eq!(counted(&store), WRITES / 4 * 3);
}

#[tokio::test]
async fn a_panicking_write_does_not_affect_other_writes() {
    let (_dir, store) = open();
    let other = store.clone();
    let panicked = tokio::spawn(async move {
        let write = other.write::<(), StoreError, _>(|tx| {
            tx.set_own_version(9)?;
            panic!("in a write");
        });
        write.await
    });
    assert!(panicked.await.is_err());
    count_up(&store).await.unwrap();
    assert_eq!(counted(&store), 1);
}

#[tokio::test]
async fn an_acknowledged_write_survives_a_reopen() {
    let (dir, store) = open();
    store.write::<_, StoreError, _>(|tx| tx.set_cluster(&facts(3))).await.unwrap();
    drop(store);
    let again = Store::open(&dir.path().join("arctic.db")).unwrap();
    assert_eq!(again.read::<_, StoreError>(|v| v.cluster()).unwrap(), Some(facts(3)));
}

/// Guards against query replanning. By default SQLite replans a statement when its parameters change, and reusing a
/// cached statement counts as such a change.
#[tokio::test]
async fn a_cached_statement_is_planned_only_once() {
    let (_dir, store) = open();
    let plans = |view: &View<'_>| -> Result<i32, StoreError> {
        let mut planned_again = 0;
        for kind in ["service", "peer", "voucher"] {
            let kept = "SELECT id FROM records WHERE kind = ?1 ORDER BY id, owner";
            let mut statement = view.connection.prepare_cached(kept)?;
            statement.query_map([kind], |row| row.get::<_, String>(0))?.collect::<Result<Vec<_>, _>>()?;
            planned_again += statement.get_status(StatementStatus::RePrepare);
        }
        Ok(planned_again)
    };
    assert_eq!(store.read(plans).unwrap(), 0);
    assert_eq!(store.write(move |tx| plans(tx)).await.unwrap(), 0);
}
