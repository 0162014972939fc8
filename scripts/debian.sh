# shellcheck shell=bash
# Sourced by the scripts that need Debian's packages of another architecture or release. Nothing is installed.

# Runs apt-get or apt-cache with package lists of its own in .vendor. DEBIAN_MIRROR replaces this machine's mirror.
debian() { # SUITE ARCH COMMAND ARGUMENT…
    local state="$vendor/apt/$1-$2" mirror="${DEBIAN_MIRROR:-}"
    local options=(-qq -o "Dir::State=$state" -o "Dir::Cache=$state" -o Dir::State::Status=/dev/null
        -o "Dir::Etc::SourceList=$state/sources.list" -o Dir::Etc::SourceParts=/dev/null
        -o "APT::Architecture=$2" -o "APT::Architectures=$2" -o Acquire::Languages=none -o APT::Sandbox::User=root)
    if [[ -z "$(find "$state/updated" -mtime 0 2>/dev/null)" ]]; then
        # shellcheck disable=SC2016 # The variable is apt's.
        [[ $mirror ]] || mirror="$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)"
        [[ $mirror ]] || { echo "This machine has no Debian mirror. Set DEBIAN_MIRROR to the URL of one." >&2 && return 1; }
        mkdir -p "$state/lists/partial"
        echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >"$state/sources.list"
        apt-get "${options[@]}" --error-on=any update >&2 || return
        touch "$state/updated"
    fi
    "$3" "${options[@]}" "${@:4}"
}

# Unpacks packages into a directory, unless that exists.
unpack_debian() { # SUITE ARCH DIRECTORY PACKAGE…
    [[ ! -d $3 ]] || return 0
    rm -rf "$3.partial" && mkdir -p "$3.partial"
    (
        cd "$3.partial" || exit
        debian "$1" "$2" apt-get download "${@:4}"
        for package in *.deb; do dpkg-deb --extract "$package" . && rm "$package"; done
    )
    mv "$3.partial" "$3"
}

vendor="$PWD/.vendor"
