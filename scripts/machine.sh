# shellcheck shell=bash
# Finds out what this machine allows by trying it in temporary namespaces, because the user id proves nothing in a container.
# A check that fails prints the reason and the remedy.

PATH="$PATH:$HOME/.cargo/bin:/usr/sbin:/sbin"

if ((EUID == 0)); then
    gain_privileges="If this is a container, start it with --privileged."
else
    gain_privileges="Run it as root: sudo env \"PATH=\$PATH\" \"HOME=\$HOME\" scripts/${0##*/}${*:+ $*}"
fi

# Runs a shell command in new network and mount namespaces. The options are those of unshare.
attempt() { # ACTION REMEDY COMMAND OPTION…
    local error
    error="$(unshare "${@:4}" --net --mount sh -ec "$3" 2>&1)" && return
    printf 'Cannot %s (%s).\n%s\n' "$1" "${error%%$'\n'*}" "$2"
    return 1
}

# Ubuntu's AppArmor can grant a user namespace but no capability in it, so this also uses the namespaces.
check_namespaces() { # OPTION…
    attempt "create a network namespace" "$gain_privileges" \
        "echo 1 >/proc/sys/net/ipv4/ip_forward; mount -n -t tmpfs none /run" "$@"
}

# This needs ip and nft.
check_kernel() { # OPTION…
    local modules="Load the kernel modules veth, nft_tproxy and nft_socket, or use a kernel that has them."
    local chain="type filter hook prerouting priority mangle; socket transparent 1; meta l4proto tcp tproxy to :1;"

    attempt "create a TUN device" "Load the module tun, and let this user open /dev/net/tun. A container needs --device /dev/net/tun." \
        "ip tuntap add probe mode tun" "$@" &&
        attempt "create a veth pair" "$modules" "ip link add left type veth peer name right" "$@" &&
        attempt "add an IPv6 address" "Enable IPv6 in the kernel." "ip address add fd71::1/64 dev lo" "$@" &&
        attempt "load the rules of a transparent proxy" "$modules" "nft 'table inet probe { chain probe { $chain }; }'" "$@"
}

# The tests change to other users, and load rules that the kernel refuses in a user namespace.
check_real_root() {
    if ((EUID != 0)); then
        printf '%s\n' "Only root can run agents under the user of their systemd unit." "$gain_privileges"
        return 1
    elif [[ -e /proc/self/uid_map ]] && ! grep -qw 4294967295 /proc/self/uid_map; then
        printf '%s\n' "This is a user namespace, in which the kernel refuses some rules." "Use a host or a virtual machine."
        return 1
    fi
}
