# Packs the tree that scripts/package has made.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
Name: arctic
Version: %{version}
Release: 1
Summary: Speeds up and encrypts traffic between sites
License: Apache-2.0
Requires(post): /usr/sbin/useradd
Recommends: ca-certificates

%description
Arctic links Linux hosts into a cluster without a coordinator and carries chosen
traffic between them. TCP connections over long or lossy paths become faster,
with no change to clients or servers.

%install
cp -a %{tree}/. %{buildroot}
mkdir -p %{buildroot}/usr/share/zsh/site-functions
mv %{buildroot}/usr/share/zsh/vendor-completions/_arctic %{buildroot}/usr/share/zsh/site-functions
rmdir %{buildroot}/usr/share/zsh/vendor-completions

%files
%dir /etc/arctic
# `arctic agent prepare` lets the group of the agent read the settings.
%config(noreplace) %verify(not group mode) %attr(0600,root,root) /etc/arctic/agent.env
%config(noreplace) /etc/ufw/applications.d/arctic
/usr/bin/arctic
/usr/lib/firewalld/services/arctic.xml
/usr/lib/systemd/system/arctic-guard.service
/usr/lib/systemd/system/arctic.service
/usr/lib/systemd/system/arctic.service.wants
/usr/share/bash-completion/completions/arctic
/usr/share/doc/arctic
/usr/share/fish/vendor_completions.d/arctic.fish
/usr/share/man/man1/arctic*.gz
/usr/share/zsh/site-functions/_arctic

%pre
# The unit of a program in /usr/local/bin would hide that of the package. Its data and settings stay.
unit=/etc/systemd/system/arctic.service
if [ $1 -eq 1 ] && [ -x /usr/local/bin/arctic ] && [ -f $unit ] && ! /usr/local/bin/arctic agent uninstall --yes 2>/dev/null; then
    # The first release has no such command, and its unit was written by hand.
    [ ! -d /run/systemd/system ] || systemctl disable --now arctic.service
    rm -f /etc/systemd/system/*.wants/arctic.service
    mv $unit $unit.before
    echo "arctic: the old unit is kept as $unit.before. If it has Environment= lines, copy their settings to /etc/arctic/agent.env." >&2
fi

%post
/usr/bin/arctic agent prepare
if [ -e /usr/local/bin/arctic ] && [ "$(readlink -f /usr/local/bin/arctic)" != /usr/bin/arctic ]; then
    echo "arctic: /usr/local/bin/arctic hides the program of this package from your shell. Remove it: rm /usr/local/bin/arctic" >&2
fi
[ $1 -ne 1 ] || systemctl enable arctic.service
if [ -d /run/systemd/system ] && systemctl daemon-reload; then
    # A running agent hands its connections over. A restart after a failed reload would leave the host without an agent.
    if systemctl is-active --quiet arctic.service; then
        systemctl reload arctic.service ||
            echo "arctic: the new agent did not take over, and the old one keeps running. See 'arctic agent check' and 'journalctl -u arctic', then run 'systemctl reload arctic'." >&2
    elif systemctl is-enabled --quiet arctic.service; then
        systemctl restart arctic.service ||
            echo "arctic: the package is installed, but the agent does not start. See 'arctic agent check' and 'journalctl -u arctic'." >&2
    fi
fi

%preun
if [ $1 -eq 0 ]; then
    systemctl disable --now arctic.service
    [ ! -d /run/systemd/system ] || systemctl stop arctic-guard.service
    /usr/bin/arctic agent clear >/dev/null ||
        echo "arctic: the agent's state could not be cleared completely, for the reason above. The package is removed anyway." >&2
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload
