//! The version of this build, and the rule for which versions may share a cluster with it (cluster.md §4).

/// The version of this build, as `vMAJOR.MINOR.PATCH`.
pub const VERSION: &str = concat!("v", env!("CARGO_PKG_VERSION"));

/// The oldest release that may share a cluster or a host with this one. An older agent may ignore policies and restrictions.
pub const OLDEST_SUPPORTED: &str = "0.7.0";

/// The step that ends the refusal of an older agent.
pub const UPGRADE_HINT: &str = "upgrade every host to Arctic 0.7.0 first, and only then to a later release";

/// Returns whether `version` precedes `than`. Text that is no version precedes every version.
pub fn is_older(version: &str, than: &str) -> bool {
    let parse = |text: &str| semver::Version::parse(text.trim_start_matches('v')).ok();
    parse(version) < parse(than)
}

/// Returns whether this agent refuses an agent that runs `version`.
pub fn is_too_old(version: &str) -> bool {
    is_older(version, OLDEST_SUPPORTED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_from_the_oldest_supported_one_on_are_accepted() {
        for version in ["v0.7.0", "v0.7.1", "v0.10.0", "v1.0.0-rc1", VERSION] {
            assert!(!is_too_old(version), "{version}");
        }
        for version in ["v0.1.0", "v0.6.9", "v0.7.0-rc1", "v0", ""] {
            assert!(is_too_old(version), "{version}");
        }
    }
}
