# shellcheck shell=bash
# Sourced by the demo and by the scripts that test the agent, so that they all share one build.

PATH="$PWD/.vendor/nextest/bin:$PWD/.vendor/tayga/usr/sbin:$PATH:$HOME/.cargo/bin:/usr/sbin:/sbin"

# The programs under test accept only the licenses of a throwaway vendor. Its key reaches the build through the environment,
# so that a later `cargo build` or `cargo install` does not embed it.
BUILD_ONLY=1 scripts/setup
if VENDOR_KEY=1 BUILD_ONLY=1 scripts/setup; then
    ARCTIC_LICENSE_KEYS="$(printf '%s:' .vendor/*.pub)"
    export ARCTIC_LICENSE_KEYS
else
    echo "The build goes on without a vendor key, which only the namespace tests need." >&2
fi

# Each release of Rust adds lints, so they are fatal only with the version that Cargo.toml names. With any other version,
# even a lint that is an error by default only warns.
if [[ $(rustc --version) == "rustc $(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)."* ]]; then
    lint_flag=-Dwarnings
else
    lint_flag=--cap-lints=warn
fi

# Clippy compiles the workspace, so that the code is not analysed twice.
clippy="$(rustc --print sysroot)/bin/clippy-driver"
[[ ! -x $clippy ]] || export RUSTC_WORKSPACE_WRAPPER=$clippy CLIPPY_ARGS=$lint_flag
# The compiler is faster with its memory in large pages.
export MALLOC_CONF=thp:always,metadata_thp:always

# Cargo chooses the features of libraries by the selected packages. Selecting all of them keeps it from building a library twice.
cargo_test() {
    cargo test --quiet --workspace "$@"
}

# Builds the development programs in target/debug. Cargo builds a package's programs along with any of its integration tests.
build_programs() {
    cargo_test --no-run --test license_build
}

# Turns a list of tests into a filter for cargo-nextest.
named() { # FILE
    printf 'test(/^(%s)/)' "$(sed -E '/^(#|$)/d; s/[^:]$/&$/' "$1" | paste -sd '|')"
}

# Does the same for a list of namespace tests.
listed() { # FILE
    printf '(binary(=all) & %s)' "$(named "$1")"
}

# A container must be able to write its network sysctls as a real host can, because newer versions of systemd pass a
# read-only /proc/sys on to a unit.
export SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
