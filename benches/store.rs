//! Measures how many small durable writes per second the store acknowledges, and compares that with one commit at a
//! time on the same disk. The goal is 5,000 writes per second with a p99 latency of at most 25 ms.
//!
//! Run it with `cargo bench --bench store`. `STORE_BENCH_DIR` names a directory on the disk to measure, and defaults to
//! `target/`.

// This benchmark measures real time.
#![allow(clippy::disallowed_methods)]

use arctic::{
    model::{PeerId, Rng, SigningKey, UnixTime},
    store::{Author, Store, StoreError},
};
use serde_json::json;
use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

const LASTS: Duration = Duration::from_secs(5);
const WRITERS: [usize; 4] = [1, 16, 64, 256];
/// The number of records that each writer rewrites in rotation, so that the database does not grow.
const RECORDS_EACH: u64 = 8;

struct Figures {
    per_second: f64,
    p50: Duration,
    p99: Duration,
}

impl Figures {
    fn of(mut took: Vec<Duration>, lasted: Duration) -> Self {
        took.sort_unstable();
        let at = |percent: usize| took.get(took.len() * percent / 100).copied().unwrap_or_default();
        Self { per_second: took.len() as f64 / lasted.as_secs_f64(), p50: at(50), p99: at(99) }
    }

    fn print(&self, what: &str) {
        let ms = |d: Duration| d.as_secs_f64() * 1000.0;
        println!("{what:<34} {:>9.0}/s   p50 {:>7.2} ms   p99 {:>7.2} ms", self.per_second, ms(self.p50), ms(self.p99));
    }
}

fn directory() -> tempfile::TempDir {
    let on = std::env::var_os("STORE_BENCH_DIR").map_or_else(|| PathBuf::from("target"), PathBuf::from);
    tempfile::tempdir_in(on).expect("a scratch directory")
}

/// Measures the baseline: plain SQLite, with one commit and one sync for each small row.
fn bare() -> Figures {
    let dir = directory();
    let connection = rusqlite::Connection::open(dir.path().join("bare.db")).expect("a database");
    connection
        .execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE t (n INTEGER PRIMARY KEY, v TEXT);",
        )
        .expect("a table");
    let (started, mut took, mut n) = (Instant::now(), Vec::new(), 0);
    while started.elapsed() < LASTS {
        let at = Instant::now();
        n = (n + 1) % 64;
        connection.execute("INSERT OR REPLACE INTO t VALUES (?1, ?2)", (n, "x".repeat(300))).expect("a row");
        took.push(at.elapsed());
    }
    Figures::of(took, started.elapsed())
}

/// Measures the store with `writers` concurrent tasks, which write signed records of one peer as the API does.
async fn store(writers: usize) -> Figures {
    let dir = directory();
    let store = Store::open(&dir.path().join("arctic.db")).expect("a store");
    let author = Author {
        peer_id: PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed([1; 32])),
        key: SigningKey::from_seed([1; 32]),
    };
    let started = Instant::now();
    let tasks: Vec<_> = (0..writers)
        .map(|writer| {
            let (store, author) = (store.clone(), author.clone());
            tokio::spawn(async move {
                let (mut took, mut n) = (Vec::new(), 0);
                while started.elapsed() < LASTS {
                    let at = Instant::now();
                    let (author, id) = (author.clone(), format!("svc_{writer}_{}", n % RECORDS_EACH));
                    let body = json!({"name": id, "bandwidth_limit_mbps": n, "routes": []});
                    let write = store.write(move |tx| -> Result<(), StoreError> {
                        tx.put_own(&author, "service", &id, &body).map(drop)
                    });
                    write.await.expect("a write");
                    took.push(at.elapsed());
                    n += 1;
                }
                took
            })
        })
        .collect();
    let mut took = Vec::new();
    for task in tasks {
        took.extend(task.await.expect("a writer"));
    }
    Figures::of(took, started.elapsed())
}

fn main() {
    bare().print("one commit at a time, bare");
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    for writers in WRITERS {
        let figures = runtime.block_on(store(writers));
        figures.print(&format!("the store, {writers} at once"));
    }
}
