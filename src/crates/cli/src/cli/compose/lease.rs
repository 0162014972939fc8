//! The cluster lock of one run. Its token is kept in a private file, so that after a run that was killed the next one
//! from here ends what nobody uses any more.

use crate::cli::{
    client::ApiCall,
    errors::CliError,
    files::{self, FileLock},
    session::CliSession,
};
use arctic_agent::api::responses::LockState;
use arctic_core::model::{Mono, Secret};
use arctic_host::env::{Clock, SystemClock};
use serde_json::{Value, json};
use std::{cell::Cell, fs, path::PathBuf, time::Duration};

/// Longer than any step that is not waited for: adding a peer may take 65 s.
const TTL_S: u64 = 120;
const RENEW_AFTER: Duration = Duration::from_secs(20);
/// A release reaches every healthy member by then.
const RELEASED_WITHIN: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOCKED: &str = "CLUSTER_LOCKED";
const NO_ANSWER: &str = "AGENT_UNREACHABLE";
/// So begins the note of a run that has asked for the lock; its purpose follows, and is replaced by the token.
const ASKED: &str = "asked for: ";

pub struct Lease {
    token: String,
    ttl_s: u64,
    clock: SystemClock,
    renewed: Cell<Mono>,
    note: Option<Note>,
}

/// Where the token is kept while this process lives.
struct Note {
    path: PathBuf,
    #[expect(dead_code, reason = "holds the file lock until the process exits")]
    lock: FileLock,
}

impl Lease {
    pub async fn take(session: &CliSession, cluster_id: &str, purpose: &str) -> Result<Lease, CliError> {
        let note = note_of(cluster_id);
        // Only a run from here that is over leaves its note without its file lock.
        let mut earlier = note.as_ref().and_then(|n| fs::read_to_string(&n.path).ok());
        // It is renewed when a step begins, and not while that waits for its change to be applied.
        let ttl_s = TTL_S + session.writing.wait.map_or(0, |wait| wait.as_secs());
        let body = json!({ "purpose": purpose, "ttl_s": ttl_s });
        keep(session, note.as_ref(), Some(&format!("{ASKED}{purpose}")));
        let mut claimed = claim(session, &body).await;
        if let (Err(e), Some(of_earlier)) = (&claimed, &earlier)
            && e.code == LOCKED
            && end(session, of_earlier.trim()).await
        {
            earlier = None;
            session.log.debug("released the cluster lock of an earlier run that did not exit cleanly");
            claimed = claim(session, &body).await;
        }
        // Without an answer the lock may be held all the same. After a refusal one of this purpose is that of another run.
        if claimed.as_ref().is_err_and(|e| e.code != NO_ANSWER) {
            keep(session, note.as_ref(), earlier.as_deref());
        }
        let token = claimed?.lock.and_then(|lock| lock.token?).unwrap_or_default();
        keep(session, note.as_ref(), Some(&token));
        *session.client.lock.borrow_mut() = Some(Secret::from_input(&token));
        let clock = SystemClock::new();
        let renewed = Cell::new(clock.mono());
        Ok(Lease { token, ttl_s, clock, renewed, note })
    }

    /// Keeps it from expiring during the next step. Of steps that begin at one time only the first sees to it.
    pub async fn renew(&self, session: &CliSession) -> Result<(), CliError> {
        let now = self.clock.mono();
        if now - self.renewed.get() < RENEW_AFTER {
            return Ok(());
        }
        self.renewed.set(now);
        session
            .call::<Value>(ApiCall::post("/v1/cluster/lock", &json!({ "token": self.token, "ttl_s": self.ttl_s })))
            .await
            .map(drop)
    }

    pub async fn give_back(self, session: &CliSession) -> Result<(), CliError> {
        let released = session.call::<Value>(ApiCall::delete("/v1/cluster/lock")).await;
        session.client.lock.take();
        if let (Ok(_), Some(note)) = (&released, &self.note) {
            let _ = fs::remove_file(&note.path);
        }
        released.map(drop)
    }
}

/// Asks for the lock. Where the called agent knows of no holder, other members have only not heard of its release yet.
async fn claim(session: &CliSession, body: &Value) -> Result<LockState, CliError> {
    let clock = SystemClock::new();
    let started = clock.mono();
    loop {
        let refused = match session.call(ApiCall::post("/v1/cluster/lock", body)).await {
            Err(e) if e.code == LOCKED => e,
            other => return other,
        };
        let Ok(held) = session.call::<LockState>(ApiCall::get("/v1/cluster/lock")).await else { return Err(refused) };
        if held.lock.is_some() || clock.mono() - started > RELEASED_WITHIN {
            return Err(refused);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// What the next run from here may have to know, or nothing any more.
fn keep(session: &CliSession, note: Option<&Note>, text: Option<&str>) {
    let Some(note) = note else { return };
    let kept = match text {
        Some(text) => files::write_private(&note.path, text),
        None => fs::remove_file(&note.path),
    };
    if let Err(e) = kept {
        session.log.debug(&format!("cannot update the local record of the cluster lock: {e}"));
    }
}

/// Ends the lock that the note of an earlier run is about; whether that was so. A run that was killed before it heard of
/// its token is known by its purpose, and to the agent by its credential.
async fn end(session: &CliSession, note: &str) -> bool {
    let Some(purpose) = note.strip_prefix(ASKED) else { return release(session, note).await.is_ok() };
    let held = session.call::<LockState>(ApiCall::get("/v1/cluster/lock")).await;
    let is_its = held.is_ok_and(|held| held.lock.is_some_and(|lock| lock.purpose == purpose));
    is_its && session.call::<Value>(ApiCall::delete("/v1/cluster/lock")).await.is_ok()
}

async fn release(session: &CliSession, token: &str) -> Result<(), CliError> {
    *session.client.lock.borrow_mut() = Some(Secret::from_input(token));
    let released = session.call::<Value>(ApiCall::delete("/v1/cluster/lock")).await;
    session.client.lock.take();
    released.map(drop)
}

/// None while another run from here works on this cluster, or where there is no place for it.
fn note_of(cluster_id: &str) -> Option<Note> {
    let path = files::state_dir()?.join(format!("lock-{cluster_id}"));
    let lock = FileLock::try_acquire(&path).ok().flatten()?;
    Some(Note { path, lock })
}
