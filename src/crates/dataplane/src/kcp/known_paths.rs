//! Saves the bandwidth estimates of paths in a file, so that the first flows after a restart begin near their path's
//! rate (RFC 9959).

use arctic_core::model::X25519Public;
use arctic_transport::{
    Role,
    kcp::{Carried, KnownPaths},
};
use serde::{Deserialize, Serialize};
use std::{fs, io, path::Path};

#[derive(Serialize, Deserialize)]
struct KnownPath {
    peer: X25519Public,
    role: Role,
    carried: Carried,
}

/// Loads the saved bandwidth estimates of the kcp paths to peers. Returns no estimates if the file is missing or
/// damaged, and the paths are then measured again.
pub(super) fn load(file: &Path) -> KnownPaths {
    let read = fs::read(file).and_then(|text| Ok(serde_json::from_slice::<Vec<KnownPath>>(&text)?));
    let known = read.unwrap_or_else(|e| {
        if e.kind() != io::ErrorKind::NotFound {
            tracing::info!(file = %file.display(), "cannot load the saved bandwidth estimates, so paths will be measured again: {e}");
        }
        vec![]
    });
    known
        .into_iter()
        .filter(|path| path.carried.is_sound())
        .map(|path| ((path.peer.0, path.role), path.carried))
        .collect()
}

pub(super) fn save(file: &Path, paths: &KnownPaths) -> io::Result<()> {
    let known: Vec<KnownPath> = paths
        .iter()
        .map(|((key, role), carried)| KnownPath { peer: X25519Public(*key), role: *role, carried: *carried })
        .collect();
    let partial = file.with_extension("partial");
    fs::write(&partial, serde_json::to_vec(&known)?)?;
    fs::rename(&partial, file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn estimates_survive_a_restart_and_a_damaged_file_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("paths.json");
        assert_eq!(load(&file), KnownPaths::new());
        let paths: KnownPaths = [
            (([1; 32], Role::Source), Carried::new(2.5e7, Duration::from_millis(150))),
            (([1; 32], Role::Exit), Carried::new(1e6, Duration::from_millis(150))),
        ]
        .into();
        save(&file, &paths).unwrap();
        assert_eq!(load(&file), paths);
        save(&file, &[(([1; 32], Role::Exit), Carried::new(-1.0, Duration::ZERO))].into()).unwrap();
        assert_eq!(load(&file), KnownPaths::new());
        fs::write(&file, b"[{\"peer\":").unwrap();
        assert_eq!(load(&file), KnownPaths::new());
    }
}
