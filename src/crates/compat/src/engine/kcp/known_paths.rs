//! Saves the rates of paths in a file, so that the first flows after a restart begin near their path's rate (RFC 9959).

use crate::kcp::KnownPaths;
use arctic_core::model::{Mono, UnixTime, X25519Public};
use arctic_transport::{
    Role,
    congestion::{RATE_LIFETIME, SavedRate},
};
use serde::{Deserialize, Serialize};
use std::{fs, io, net::IpAddr, path::Path, time::Duration};

/// One moment on both clocks. The transport's clock starts again with each process, so the file holds wall-clock times.
#[derive(Clone, Copy)]
pub(super) struct Now(pub Mono, pub UnixTime);

#[derive(Serialize, Deserialize)]
struct KnownPath {
    peer: X25519Public,
    role: Role,
    carried: Carried,
    /// Earlier releases saved neither of these, and their rates therefore count as expired.
    address: Option<IpAddr>,
    expires_at: Option<UnixTime>,
}

#[derive(Serialize, Deserialize)]
struct Carried {
    /// Bytes per second.
    rate: f64,
    round_trip: Duration,
}

/// Loads the saved rates that are still valid. Returns none if the file is missing or damaged, and the paths are then
/// measured again.
pub(super) fn load(file: &Path, Now(mono, wall): Now) -> KnownPaths {
    let read = fs::read(file).and_then(|text| Ok(serde_json::from_slice::<Vec<KnownPath>>(&text)?));
    let known = read.unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            tracing::info!(file = %file.display(), "cannot load the saved bandwidth estimates, so paths will be measured again: {e}");
        }
        vec![]
    });
    let valid = known.into_iter().filter_map(|path| {
        let left = Duration::from_millis(path.expires_at?.as_ms().checked_sub(wall.as_ms())?);
        let Carried { rate, round_trip } = path.carried;
        let saved = SavedRate { bytes_per_second: rate, rtt: round_trip, expires: mono + left };
        // More time than a whole lifetime is left only if the clock has been set back.
        (rate > 0.0 && left <= RATE_LIFETIME).then_some(((path.peer.0, path.role), (path.address?, saved)))
    });
    valid.collect()
}

pub(super) fn save(file: &Path, paths: &KnownPaths, Now(mono, wall): Now) -> io::Result<()> {
    let known: Vec<KnownPath> = paths
        .iter()
        .filter(|(_, (_, saved))| mono < saved.expires)
        .map(|((key, role), (address, saved))| KnownPath {
            peer: X25519Public(*key),
            role: *role,
            carried: Carried { rate: saved.bytes_per_second, round_trip: saved.rtt },
            address: Some(*address),
            expires_at: Some(wall.plus(saved.expires - mono)),
        })
        .collect();
    let partial = file.with_extension("partial");
    fs::write(&partial, serde_json::to_vec(&known)?)?;
    fs::rename(&partial, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(mono_s: u64, wall_s: u64) -> Now {
        Now(Mono::from_ms(mono_s * 1000), UnixTime::from_secs(1_800_000_000 + wall_s))
    }

    fn paths(bytes_per_second: f64, expires_s: u64) -> KnownPaths {
        let (rtt, expires) = (Duration::from_millis(150), Mono::from_ms(expires_s * 1000));
        [(([1; 32], Role::Exit), ([192, 0, 2, 1].into(), SavedRate { bytes_per_second, rtt, expires }))].into()
    }

    #[test]
    fn a_saved_rate_survives_a_restart_until_it_expires() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("paths.json");
        save(&file, &paths(2.5e7, 3700), at(200, 5000)).unwrap();
        assert_eq!(load(&file, at(0, 5100)), paths(2.5e7, 3400));
        assert_eq!(load(&file, at(0, 8501)), KnownPaths::new());
        assert_eq!(load(&file, at(0, 0)), KnownPaths::new(), "the clock was set back");
    }

    #[test]
    fn missing_damaged_and_undated_files_give_no_rates() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("paths.json");
        assert_eq!(load(&file, at(0, 0)), KnownPaths::new());
        save(&file, &paths(-1.0, 100), at(0, 0)).unwrap();
        assert_eq!(load(&file, at(0, 0)), KnownPaths::new());
        save(&file, &paths(1e6, 100), at(0, 0)).unwrap();
        let mut undated: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        undated[0].as_object_mut().unwrap().retain(|key, _| key != "address" && key != "expires_at");
        for text in [undated.to_string(), "[{\"peer\":".to_owned()] {
            fs::write(&file, text).unwrap();
            assert_eq!(load(&file, at(0, 0)), KnownPaths::new());
        }
    }
}
