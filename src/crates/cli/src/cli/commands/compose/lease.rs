//! Holds the cluster lock during one compose run. The lock token is saved in a private file, so that if the run is
//! killed, the next run on this machine can release the abandoned lock.

use crate::cli::{
    client::ApiRequest,
    errors::CliError,
    files::{self, FileLock},
    session::CliSession,
};
use arctic_api_types::responses::LockState;
use arctic_core::model::{Mono, Secret};
use arctic_host::env::{Clock, SystemClock};
use serde_json::{Value, json};
use std::{cell::Cell, fs, path::PathBuf, time::Duration};

/// The lifetime, in seconds, that compose requests for the cluster lock, before any `--wait` time is added. The lock is
/// renewed only between steps, so it must outlast the slowest step, which is adding a peer (65 s).
const TTL_S: u64 = 120;
const RENEW_AFTER: Duration = Duration::from_secs(20);
/// How long compose retries a rejected request for the cluster lock while the lock has no known holder. Every healthy
/// peer should learn of a release within this time.
const RELEASED_WITHIN: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOCKED: &str = "CLUSTER_LOCKED";
const NO_RESPONSE: &str = "AGENT_UNREACHABLE";
/// The prefix that marks a pending request in the local file that stores the cluster lock's token. Compose writes the
/// prefix and the lock's `purpose` text just before it requests the lock. If compose is killed before it stores the
/// token, the next run recognizes the abandoned lock by that text.
const ASKED: &str = "asked for: ";

pub(crate) struct Lease {
    token: String,
    ttl_s: u64,
    clock: SystemClock,
    renewed: Cell<Mono>,
    note: Option<Note>,
}

/// The local file that stores the token of the cluster lock while this compose run lasts.
struct Note {
    path: PathBuf,
    #[expect(dead_code, reason = "holds the file lock until the process exits")]
    lock: FileLock,
}

impl Lease {
    pub(crate) async fn take(session: &CliSession, cluster_id: &str, purpose: &str) -> Result<Lease, CliError> {
        let note = note_of(cluster_id);
        // This process holds the file lock, so any content was left by an earlier run on this machine that has ended.
        let mut earlier = note.as_ref().and_then(|n| fs::read_to_string(&n.path).ok());
        // The lock is renewed only when a step starts, so its lifetime must also cover the step's `--wait` time.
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
        // If no response arrived, the lock may have been granted anyway, so the file keeps the purpose. After a
        // rejection, any lock with this purpose belongs to another run, so the file is restored.
        if claimed.as_ref().is_err_and(|e| e.code != NO_RESPONSE) {
            keep(session, note.as_ref(), earlier.as_deref());
        }
        let token = claimed?.lock.and_then(|lock| lock.token?).unwrap_or_default();
        keep(session, note.as_ref(), Some(&token));
        *session.client.lock.borrow_mut() = Some(Secret::from_input(&token));
        let clock = SystemClock::new();
        let renewed = Cell::new(clock.mono());
        Ok(Lease { token, ttl_s, clock, renewed, note })
    }

    /// Renews the cluster lock so that it does not expire during the next step of a compose plan. Does nothing if the
    /// lock was taken or renewed less than [`RENEW_AFTER`] ago.
    pub(crate) async fn renew(&self, session: &CliSession) -> Result<(), CliError> {
        let now = self.clock.mono();
        if now - self.renewed.get() < RENEW_AFTER {
            return Ok(());
        }
        self.renewed.set(now);
        session
            .send::<Value>(ApiRequest::post("/v1/cluster/lock", &json!({ "token": self.token, "ttl_s": self.ttl_s })))
            .await
            .map(drop)
    }

    pub(crate) async fn release_lock(self, session: &CliSession) -> Result<(), CliError> {
        release(session, &self.token).await?;
        if let Some(note) = &self.note {
            let _ = fs::remove_file(&note.path);
        }
        Ok(())
    }
}

/// Requests the cluster lock. A rejection is retried for a limited time if the connected agent knows of no lock holder.
/// In that case the lock is free, but some peers have not yet learned of its release.
async fn claim(session: &CliSession, body: &Value) -> Result<LockState, CliError> {
    let clock = SystemClock::new();
    let started = clock.mono();
    loop {
        let refused = match session.send(ApiRequest::post("/v1/cluster/lock", body)).await {
            Err(e) if e.code == LOCKED => e,
            other => return other,
        };
        let Ok(held) = session.send::<LockState>(ApiRequest::get("/v1/cluster/lock")).await else {
            return Err(refused);
        };
        if held.lock.is_some() || clock.mono() - started > RELEASED_WITHIN {
            return Err(refused);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Writes `text` to the local record of the cluster lock, which the next run on this machine reads. Removes that file
/// if `text` is `None`.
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

/// Releases a cluster lock that an earlier compose run left behind, and returns whether that succeeded. `note` normally
/// holds the lock's token.
///
/// If the earlier run was killed before it received the token, `note` holds the lock's `purpose` text instead. A lock
/// with that text is then released without a token, and the agent authorizes this by the caller's credential.
async fn end(session: &CliSession, note: &str) -> bool {
    let Some(purpose) = note.strip_prefix(ASKED) else { return release(session, note).await.is_ok() };
    let held = session.send::<LockState>(ApiRequest::get("/v1/cluster/lock")).await;
    let is_its = held.is_ok_and(|held| held.lock.is_some_and(|lock| lock.purpose == purpose));
    is_its && session.send::<Value>(ApiRequest::delete("/v1/cluster/lock")).await.is_ok()
}

async fn release(session: &CliSession, token: &str) -> Result<(), CliError> {
    *session.client.lock.borrow_mut() = Some(Secret::from_input(token));
    let released = session.send::<Value>(ApiRequest::delete("/v1/cluster/lock")).await;
    session.client.lock.take();
    released.map(drop)
}

/// Takes a file lock on the local file in which compose stores the cluster lock's token. Returns `None` if another
/// compose run on this machine holds the file lock, or if the state directory is unavailable.
fn note_of(cluster_id: &str) -> Option<Note> {
    let path = files::state_dir()?.join(format!("lock-{cluster_id}"));
    let lock = FileLock::try_acquire(&path)?;
    Some(Note { path, lock })
}
