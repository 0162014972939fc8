//! Saves the addresses and rates of paths in a file. After a restart, peers are then found without a name server, and the
//! first flows begin near their path's rate (RFC 9959).

use super::Sessions;
use crate::lifecycle::Phase;
use arctic_core::model::{Mono, UnixTime, X25519Public, lock};
use arctic_transport::{
    congestion::{RATE_LIFETIME, SavedRate},
    noise::StaticKey,
    session::Remembered,
};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

/// How often the rates are saved. If the agent is killed, newer ones are lost.
const SAVE_INTERVAL: Duration = Duration::from_secs(300);
/// The shortest time between two checks for new addresses to save.
const SAVE_PAUSE: Duration = Duration::from_secs(1);

/// One moment on both clocks. The transport's clock starts again with each process, so the file holds wall-clock times.
#[derive(Clone, Copy)]
struct Now(Mono, UnixTime);

/// One saved path.
#[derive(Serialize, Deserialize)]
struct Entry {
    peer: X25519Public,
    address: IpAddr,
    port: u16,
    slot: Option<u8>,
    carried: Option<Carried>,
    /// When the rate expires.
    expires_at: Option<UnixTime>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Carried {
    /// Bytes per second.
    rate: f64,
    round_trip: Duration,
}

impl Entry {
    fn new(peer: StaticKey, Remembered { slot, remote, rate }: Remembered, Now(mono, wall): Now) -> Self {
        let rate = rate.filter(|rate| mono < rate.expires);
        Self {
            peer: X25519Public(peer),
            address: remote.ip(),
            port: remote.port(),
            slot,
            carried: rate.map(|saved| Carried { rate: saved.bytes_per_second, round_trip: saved.rtt }),
            expires_at: rate.map(|saved| wall.plus(saved.expires - mono)),
        }
    }

    fn rate(&self, Now(mono, wall): Now) -> Option<SavedRate> {
        let left = Duration::from_millis(self.expires_at?.as_ms().checked_sub(wall.as_ms())?);
        let Carried { rate, round_trip } = self.carried?;
        // Discard a rate with more than a whole lifetime left, which happens only if the clock has been set back.
        (rate > 0.0 && left <= RATE_LIFETIME).then(|| SavedRate {
            bytes_per_second: rate,
            rtt: round_trip,
            expires: mono + left,
        })
    }
}

pub(super) struct Saved {
    file: Option<PathBuf>,
    loaded_at: Now,
    /// The entries of the peers that have no driver yet.
    entries: Mutex<Vec<Entry>>,
    /// Signals that a peer has responded at an address, which may be a new one.
    pub learned: Notify,
}

impl Saved {
    pub(crate) fn load(file: Option<&Path>, now: UnixTime) -> Self {
        let entries = file.and_then(read).unwrap_or_default();
        let loaded_at = Now(Mono::default(), now);
        Self { file: file.map(Path::to_owned), loaded_at, entries: Mutex::new(entries), learned: Notify::new() }
    }

    /// Removes and returns the saved paths to a peer.
    pub(crate) fn take(&self, peer: StaticKey) -> Vec<Remembered> {
        let remembered = |entry: Entry| Remembered {
            slot: entry.slot,
            remote: (entry.address, entry.port).into(),
            rate: entry.rate(self.loaded_at),
        };
        lock(&self.entries).extract_if(.., |entry| entry.peer.0 == peer).map(remembered).collect()
    }
}

fn read(file: &Path) -> Option<Vec<Entry>> {
    let read = fs::read(file).and_then(|text| Ok(serde_json::from_slice(&text)?));
    if let Some(e) = read.as_ref().err().filter(|e| e.kind() != io::ErrorKind::NotFound) {
        tracing::info!(file = %file.display(), "cannot load the saved paths, so they will be measured again: {e}");
    }
    read.ok()
}

fn write(file: &Path, paths: &[(StaticKey, Remembered)], now: Now) -> io::Result<()> {
    let entries: Vec<_> = paths.iter().map(|(peer, path)| Entry::new(*peer, *path, now)).collect();
    let partial = file.with_extension("partial");
    fs::write(&partial, serde_json::to_vec(&entries)?)?;
    fs::rename(&partial, file)
}

impl Sessions {
    /// Saves the paths whenever one has a new address, periodically if one has a new rate, and at a reload or shutdown.
    pub(super) async fn keep_saved(self: Arc<Self>) {
        let Some(file) = &self.saved.file else { return };
        let mut written: Vec<(StaticKey, Remembered)> = vec![];
        loop {
            let learned = timeout(SAVE_INTERVAL, self.saved.learned.notified());
            let woken = self.lifecycle.run_until(Phase::is_retired, learned).await;
            let mut paths = vec![];
            for driver in self.drivers() {
                paths.extend(driver.with_peer(|peer| peer.remembered()).into_iter().map(|path| (driver.key, path)));
            }
            let is_new =
                |(peer, path): &(_, Remembered)| !written.iter().any(|(p, old)| p == peer && old.remote == path.remote);
            let has_changed = match woken {
                Some(Ok(())) => false,
                // Save only for a new rate. The paths of an idle agent change too, which is not worth a write to flash.
                Some(Err(_)) => paths.iter().any(|known| known.1.rate.is_some() && !written.contains(known)),
                None => paths != written,
            };
            if has_changed || paths.iter().any(is_new) {
                written.clone_from(&paths);
                let (file, now) = (file.clone(), Now(self.now(), self.platform.unix()));
                if let Err(e) = self.platform.blocking(move || write(&file, &paths, now)).await {
                    tracing::debug!("cannot save the addresses and rates of paths: {e}");
                }
            }
            if woken.is_none() {
                return;
            }
            self.lifecycle.run_until(Phase::is_retired, sleep(SAVE_PAUSE)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: StaticKey = [1; 32];

    fn at(mono_s: u64, wall_s: u64) -> Now {
        Now(Mono::from_ms(mono_s * 1000), UnixTime::from_secs(1_800_000_000 + wall_s))
    }

    fn path(slot: Option<u8>, port: u16, expires_s: Option<u64>) -> Remembered {
        let rate = |s| SavedRate { bytes_per_second: 2.5e7, rtt: Duration::from_secs(1), expires: at(s, 0).0 };
        Remembered { slot, remote: ([192, 0, 2, 1], port).into(), rate: expires_s.map(rate) }
    }

    fn load(directory: &Path, wall_s: u64) -> Vec<Remembered> {
        Saved::load(Some(&directory.join("sessions.json")), at(0, wall_s).1).take(PEER)
    }

    #[test]
    fn an_address_survives_a_restart_and_its_rate_does_until_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        write(&directory.path().join("sessions.json"), &[(PEER, path(Some(1), 7, Some(3700)))], at(200, 5000)).unwrap();
        assert_eq!(load(directory.path(), 5100), [path(Some(1), 7, Some(3400))]);
        assert_eq!(load(directory.path(), 8501), [path(Some(1), 7, None)]);
        assert_eq!(load(directory.path(), 0), [path(Some(1), 7, None)], "the clock was set back");
    }

    #[test]
    fn a_missing_or_damaged_file_holds_no_paths() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(load(directory.path(), 0), []);
        fs::write(directory.path().join("sessions.json"), "[{\"peer\":").unwrap();
        assert_eq!(load(directory.path(), 0), []);
    }
}
