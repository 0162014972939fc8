//! The name that tells apart builds of the same version.

use std::sync::OnceLock;

static BUILD: OnceLock<&'static str> = OnceLock::new();

/// Records the name of this build. The program passes it in at startup, so that a new commit recompiles no library.
pub fn set_build(name: &'static str) {
    BUILD.get_or_init(|| name);
}

/// Returns the commit of a release build, `development` for any other build, or `unknown` if the source had no history.
pub fn build() -> &'static str {
    BUILD.get().unwrap_or(&"unknown")
}
