//! The build name, such as a Git commit, which distinguishes builds that have the same version number.

use std::sync::OnceLock;

static BUILD: OnceLock<&'static str> = OnceLock::new();

/// Sets the build name for this process. The binary passes it in at startup, so that the library crates need no
/// recompilation after each commit.
pub fn set_build(name: &'static str) {
    BUILD.get_or_init(|| name);
}

/// Returns the build name: the Git commit for a release build, `development` for any other build, or `unknown` if the
/// source tree had no Git history.
pub fn build() -> &'static str {
    BUILD.get().unwrap_or(&"unknown")
}
