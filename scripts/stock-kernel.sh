# shellcheck shell=bash disable=SC2154 # scripts/debian.sh sets vendor.
# Sourced after scripts/debian.sh by the scripts that need Debian 13's stock kernel.

# Runs a command in an emulated machine, which has no network and sees this machine's files read-only. Returns whether it succeeded.
on_stock_kernel() ( # COMMAND…
    set -euo pipefail
    # The cloud kernel of vm-check cannot mount this machine's files, so this is the general one.
    arch="$(dpkg --print-architecture)"
    image="$(debian trixie "$arch" apt-cache depends "linux-image-$arch" | awk '/Depends/ {print $2}')"
    release=${image#linux-image-} kernel="$vendor/$image"
    unpack_debian trixie "$arch" "$kernel" "$image"
    unpack_debian bookworm "$arch" "$vendor/busybox-$arch" busybox-static
    [[ -e $kernel/usr/lib/modules/$release/modules.dep ]] || depmod --basedir "$kernel/usr" "$release"
    modprobe=("$(command -v modprobe)" --dirname "$kernel/usr" --set-version "$release")

    work="$(mktemp -d)"
    trap 'rm -rf "$work"' EXIT
    mkdir "$work"/{root,root/{host,modules}}
    cp "$vendor/busybox-$arch/bin/busybox" "$work/root"
    # The numbers keep the modules in the order of their dependencies.
    "${modprobe[@]}" --all --show-depends virtio_pci 9pnet_virtio 9p | awk '/^insmod/ && !seen[$2]++ {print 100 + NR, $2}' |
        while read -r number file; do xz --decompress --stdout "$file" >"$work/root/modules/$number.ko"; done

    command=(env PATH="$PATH" TMPDIR=/run "$@")
    {
        echo "cd ${PWD@Q} && ${modprobe[*]@Q} --all br_netfilter tun && ${command[*]@Q}"
        echo 'echo "== exit $?"'
    } >"$work/root/command"
    cat >"$work/root/modprobe" <<MODPROBE
#!/busybox sh
exec /busybox chroot /host ${modprobe[*]@Q} "\$@"
MODPROBE
    cat >"$work/root/init" <<'INIT'
#!/busybox sh
for module in /modules/*; do /busybox insmod "$module"; done
/busybox mount -t 9p -o trans=virtio,ro,cache=loose,msize=512000 host /host
for mount in proc:proc sysfs:sys devtmpfs:dev tmpfs:run; do /busybox mount -t "${mount%:*}" none "/host/${mount#*:}"; done
echo /modprobe >/host/proc/sys/kernel/modprobe
/busybox chroot /host /bin/bash -c "$(/busybox cat /command)"
/busybox poweroff -f
INIT
    chmod +x "$work/root"/{init,modprobe}
    (cd "$work/root" && find . | cpio --quiet --create --format newc) >"$work/initrd"

    qemu=(qemu-system-x86_64) console=ttyS0
    [[ $arch == amd64 ]] || qemu=(qemu-system-aarch64 -machine virt) console=ttyAMA0
    echo "== $arch, Linux $release"
    "${qemu[@]}" -accel tcg -cpu max -m 2048 -nodefaults -display none -serial stdio -no-reboot \
        -kernel "$kernel/boot/vmlinuz-$release" -initrd "$work/initrd" -append "console=$console quiet panic=-1 mitigations=off" \
        -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap </dev/null |
        sed --unbuffered 's/\r$//' | tee "$work/console"
    grep -qx '== exit 0' "$work/console"
)
