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

# The release from which a rolling upgrade must work, and its program, which `build_last_release` makes.
last_release=0.7.0
last_release_commit=0bd5aa0094c1c8bad2fa4e869adc16a7c8d84502
last_release_dir="$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")/release-$last_release"
export ARCTIC_LAST_RELEASE_BIN="$last_release_dir/target/debug/arctic"

check_last_release() {
    [[ -d $last_release_dir ]] || git cat-file -e "$last_release_commit" 2>/dev/null || {
        echo "Git cannot find the commit of release $last_release. Use a clone with its history, or run: git fetch --unshallow" >&2
        return 1
    }
}

build_last_release() {
    check_last_release || return
    if [[ ! -d $last_release_dir ]]; then
        # An interrupted extraction must not pass for the source.
        mkdir -p "$last_release_dir.partial" &&
            git archive "$last_release_commit" | tar --extract --directory "$last_release_dir.partial" &&
            mv "$last_release_dir.partial" "$last_release_dir" || return
    fi

    # The build shares the libraries of equal versions with this tree, for which it selects the features of `build_programs`, but it
    # puts its programs elsewhere. Cargo keeps a workspace's own crates apart by their wrapper, so `env` keeps them from replacing
    # this tree's, even if the versions are equal.
    ARCTIC_LICENSE_KEYS="$(printf '%s:' "$PWD"/.vendor/*.pub)" RUSTC_WORKSPACE_WRAPPER=env CARGO_INCREMENTAL=0 \
        CARGO_BUILD_BUILD_DIR="${last_release_dir%/*}" cargo build --quiet --locked --manifest-path "$last_release_dir/Cargo.toml" \
        --target-dir "$last_release_dir/target" --workspace --bin arctic --test license_build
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
