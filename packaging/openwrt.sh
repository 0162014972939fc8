# shellcheck shell=bash disable=SC2154 # scripts/package sets the variables.
# Sourced by scripts/package. Makes OpenWrt's packages from the directory of the static program's archive.

openwrt_depends=(firewall4 ca-bundle kmod-{nft-{core,fib,nat,socket,tproxy},nfnetlink-log,nf-conntrack-netlink,inet-diag,sched-core,tcp-bbr,tun})
openwrt_description="Bonds Internet lines, and speeds up and encrypts traffic between sites."

# Puts the files of both formats into ROOT/data, and the scripts into ROOT/control.
openwrt_tree() { # ARCH DIRECTORY-OF-THE-ARCHIVE ROOT
    local -A processors=([amd64]=x86_64 [arm64]=aarch64 [armhf]=armv7l)
    local processor=${processors[$1]} mode file path
    while read -r mode file path; do install -D --mode "$mode" "$2/$file" "$3/data$path"; done <<FILES
755 arctic /usr/bin/arctic
600 agent.env /etc/arctic/agent.env
755 arctic.procd /etc/init.d/arctic
755 arctic-guard.procd /etc/init.d/arctic-guard
755 arctic.firewall /etc/uci-defaults/arctic
644 arctic.keep /lib/upgrade/keep.d/arctic
644 arctic.sysupgrade /lib/upgrade/arctic.sh
FILES
    install -D --mode 644 --target-directory "$3/data/usr/share/doc/arctic" "$2"/LICENSE* "$notices"
    install -D --target-directory "$3/control" packaging/openwrt/{preinst,postinst,prerm}
    sed -i "s/@CPU@/$processor/g" "$3/control/preinst"
}

ipk() { # ARCH DIRECTORY-OF-THE-ARCHIVE
    local root="$work/ipk-$1" depends file
    openwrt_tree "$1" "$2" "$root"
    echo /etc/arctic/agent.env >"$root/control/conffiles"
    printf -v depends ', %s' "${openwrt_depends[@]}"
    cat >"$root/control/control" <<CONTROL
Package: arctic
Version: $version
Architecture: all
Section: net
License: Apache-2.0
Depends: ${depends#, }
Installed-Size: $(du -bs "$root/data" | cut -f 1)
Description: $openwrt_description
CONTROL
    echo 2.0 >"$root/debian-binary"
    for file in control data; do pack "$root/$file" "$root/$file.tar.gz" .; done
    pack "$root" "$out/arctic_${version}_$1.ipk" ./debian-binary ./data.tar.gz ./control.tar.gz
}

# Prints the tar entry of one file or directory, without the two empty blocks that end an archive.
tar_entry() { # DIRECTORY PATH OPTION…
    tar --create --owner 0 --group 0 --blocking-factor 1 --no-recursion --directory "$1" "${@:3}" "$2" | head --bytes -1024
}

# apk-tools 3 also installs the format of apk-v2(5), which needs no tool but tar. It is one archive in two gzip streams.
apk() { # ARCH DIRECTORY-OF-THE-ARCHIVE
    local root="$work/apk-$1" pair path
    openwrt_tree "$1" "$2" "$root"
    install packaging/openwrt/arctic-reinstall.procd "$root/data/etc/init.d/arctic-reinstall"
    printf '%s\n' /etc/{arctic.apk,init.d/arctic-reinstall,rc.d/S99arctic-reinstall} >>"$root/data/lib/upgrade/keep.d/arctic"
    {
        find "$root/data" -mindepth 1 -printf '%P\n' | LC_ALL=C sort | while read -r path; do
            if [[ -d $root/data/$path ]]; then
                tar_entry "$root/data" "$path" --format ustar
            else
                tar_entry "$root/data" "$path" --format pax \
                    --pax-option "APK-TOOLS.checksum.SHA1:=$(sha1sum <"$root/data/$path" | cut -d ' ' -f 1)"
            fi
        done
        head --bytes 1024 /dev/zero
    } | gzip >"$root/data.gz"
    {
        printf '%s = %s\n' pkgname arctic pkgver "$version-r1" pkgdesc "$openwrt_description" arch noarch license Apache-2.0 \
            size "$(du -bs "$root/data" | cut -f 1)" datahash "$(sha256sum <"$root/data.gz" | cut -d ' ' -f 1)"
        printf 'depend = %s\n' "${openwrt_depends[@]}"
    } >"$root/control/.PKGINFO"
    {
        tar_entry "$root/control" .PKGINFO --format ustar
        for pair in pre-{install,upgrade}:preinst post-{install,upgrade}:postinst pre-deinstall:prerm; do
            tar_entry "$root/control" "${pair#*:}" --format ustar --transform "s/.*/.${pair%:*}/"
        done
    } | gzip | cat - "$root/data.gz" >"$out/arctic-$version-$1.apk"
}
