//! Reads and writes the sysctl settings of the network namespace, and remembers their original values. A key is a path
//! below `/proc/sys`. With the suffix `:max`, it means the last number of a setting that has several.

mod forwarding;

use super::{failed, sockets, tun};
use arctic_host::kernel::{DEAD_END, Family, HostSetting, IpForwarding, KernelError, SettingsChange};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
};

const V4_LINKS: &str = "/proc/sys/net/ipv4/conf";
const V6_LINKS: &str = "/proc/sys/net/ipv6/conf";
const V6_IS_OFF: &str = "net/ipv6/conf/all/disable_ipv6";
/// The agent turns this off while it forwards captured SYNs. With early demultiplexing, the kernel refuses to forward a segment
/// that matches a local socket, even one in TIME-WAIT.
const EARLY_DEMUX: &str = "net/ipv4/tcp_early_demux";
const ACCOUNTING: &str = "net/netfilter/nf_conntrack_acct";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// This socket option comes from `linux/socket.h`. The libc crate lacks it.
const SO_NETNS_COOKIE: libc::c_int = 71;

/// Sets a sysctl such as `net/ipv4/ip_forward`, unless it already has this value. The error satisfies
/// `KernelError::is_missing` if the kernel has no such setting.
pub(crate) fn set(key: &str, value: u32) -> Result<(), KernelError> {
    if read(key)? == value { Ok(()) } else { write(key, value) }
}

/// Applies the sysctl settings that Arctic's own interfaces require. A read-only setting causes no error if its current
/// value already meets the requirement.
pub(crate) fn require(settings: &[(HostSetting, u32)]) -> Result<(), KernelError> {
    let mut lacking = vec![];
    let mut refusal = None;
    for (setting, value) in settings {
        match set(&setting.key(), *value) {
            Err(e) if e.is_forbidden() => {
                if !serves(setting)? {
                    lacking.push(setting);
                    refusal.get_or_insert(e);
                }
            }
            other => other?,
        }
    }
    refusal.map_or(Ok(()), |e| Err(with_container_hint(e, &lacking)))
}

/// Extends a permission error with advice: the `--sysctl` options with which to start the container so that the
/// read-only settings have the required values.
pub(crate) fn with_container_hint(e: KernelError, lacking: &[&HostSetting]) -> KernelError {
    if !e.is_forbidden() {
        return e;
    }
    let options: String = lacking.iter().map(|setting| format!(" --sysctl {}", setting.assignment())).collect();
    KernelError { reason: format!("{}; start the container with{options}", e.reason), ..e }
}

/// Writes an optional sysctl setting, and only logs a failure.
pub(crate) fn set_optional(key: &str, value: u32) {
    if let Err(e) = set(key, value) {
        tracing::debug!(error = %e, "cannot change an optional sysctl setting; continuing without it");
    }
}

fn write(key: &str, value: u32) -> Result<(), KernelError> {
    let written = fs::read_to_string(path(key)).and_then(|old| {
        let others = old.trim_end().trim_end_matches(|c: char| !c.is_whitespace());
        fs::write(path(key), format!("{others}{value}"))
    });
    written.map_err(|e| failed(format!("setting {key} to {value}"), &e))
}

/// Returns whether the agent lets autotuning grow TCP send buffers further, because it cannot set large ones itself.
///
/// A full send buffer marks BBR's samples as application-limited. BBR then stays in its startup phase, and keeps
/// overflowing the queue. A limit other than the kernel's default is the operator's choice, and is kept.
pub(crate) fn raises_send_buffers() -> bool {
    let setting = HostSetting::LargeSendBuffers;
    are_send_buffers_capped()
        && serves(&setting) == Ok(false)
        && fs::OpenOptions::new().write(true).open(path(&setting.key())).is_ok()
}

pub(crate) fn can_turn_off_early_demux() -> bool {
    read(EARLY_DEMUX) == Ok(0) || fs::OpenOptions::new().write(true).open(path(EARLY_DEMUX)).is_ok()
}

/// Returns the assignment that turns conntrack's counters on again, if another program has turned them off.
pub(crate) fn missing_accounting() -> Option<String> {
    (read(ACCOUNTING) == Ok(0)).then(|| format!("{ACCOUNTING} = 1"))
}

/// Returns the names of Arctic's TUN devices.
pub(crate) fn tunnel_devices() -> impl Iterator<Item = String> {
    links_in(V4_LINKS).filter(|link| link.starts_with(tun::NAME_START))
}

fn are_send_buffers_capped() -> bool {
    sockets::Buffer::Send.granted_max().is_ok_and(|granted| granted < sockets::WAN_BUFFER_BYTES)
}

fn serves(setting: &HostSetting) -> Result<bool, KernelError> {
    let of_all = setting.key_of_all().map_or(Ok(0), |key| read(&key))?;
    Ok(setting.is_served_by(read(&setting.key())?.max(of_all)))
}

pub(crate) fn read(key: &str) -> Result<u32, KernelError> {
    let attempted = || format!("reading {key}");
    let text = fs::read_to_string(path(key)).map_err(|e| failed(attempted(), &e))?;
    text.split_whitespace()
        .last()
        .unwrap_or_default()
        .parse()
        .map_err(|_| KernelError::new(attempted(), format!("the value {:?} is not a number", text.trim())))
}

fn path(key: &str) -> String {
    format!("/proc/sys/{}", key.trim_end_matches(":max"))
}

/// Returns the address families whose bridged frames br_netfilter passes to the IP firewall hooks. The set is empty if
/// the module is not loaded.
pub(crate) fn bridged() -> BTreeSet<Family> {
    let shown = |family: &Family| {
        let name = if *family == Family::V4 { "iptables" } else { "ip6tables" };
        read(&format!("net/bridge/bridge-nf-call-{name}")).is_ok_and(|value| value != 0)
    };
    Family::BOTH.into_iter().filter(shown).collect()
}

/// Returns whether IPv6 is disabled on loopback or on Arctic's TUN device. The kernel then rejects the IPv6 routes that
/// Arctic's policy routing needs.
pub(crate) fn is_v6_off() -> bool {
    let needed = |link: &String| link == "lo" || link.starts_with(tun::NAME_START);
    let is_off = |link: String| read(&format!("net/ipv6/conf/{link}/disable_ipv6")).is_ok_and(|value| value != 0);
    links_in(V6_LINKS).filter(needed).any(is_off)
}

/// The part of the agent that requires a set of sysctl settings. The requirements are tracked separately, so that a
/// sysctl is restored only when no part needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NeededBy {
    Network,
    Tunnel,
    RoutingLock,
}

/// The original value of a sysctl that the agent changed, and the value that the agent set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Changed {
    was: u32,
    ours: u32,
}

/// The sysctl settings that the agent has changed. They are saved in a file, so that an agent that was killed can
/// restore them on its next run.
#[derive(Debug, Default)]
pub(crate) struct Sysctls {
    /// Whether the SYNs of captured connections are forwarded to the TUN device.
    pub forwards_tcp: bool,
    file: Option<PathBuf>,
    /// The kernel's unique ID (`SO_NETNS_COOKIE`) of the network namespace in which the settings were changed.
    place: Option<u64>,
    changed: BTreeMap<String, Changed>,
    needed: BTreeMap<NeededBy, BTreeSet<HostSetting>>,
    /// The keys of the forwarding settings that an agent turned on, and that nothing else is known to want.
    turned_on: BTreeSet<String>,
    /// The interfaces that the host had when the first of them was turned on.
    earlier_links: BTreeSet<String>,
    /// How many times this process has turned on a forwarding setting, for `IpForwarding::changes`.
    forwarding_changes: u64,
    /// The needed settings that have been applied once. If one has to be written again, that counts as a repair.
    applied: BTreeSet<HostSetting>,
    /// The repaired settings that `hold` has not reported yet, including those that `set` has repaired.
    repaired: BTreeSet<String>,
}

#[derive(Default, Serialize, Deserialize)]
struct SavedFile {
    /// The boot id. A reboot resets all sysctl settings, which makes the saved values obsolete.
    boot: String,
    /// The cookie of the network namespace, which is absent before Linux 5.14. A container that is recreated on the
    /// same volume has a new namespace, which makes the saved values obsolete.
    #[serde(default)]
    place: Option<u64>,
    changed: BTreeMap<String, Changed>,
    #[serde(default)]
    turned_on: BTreeSet<String>,
    #[serde(default)]
    earlier_links: BTreeSet<String>,
}

impl Sysctls {
    pub(crate) fn saved_in(file: PathBuf) -> Self {
        let place = namespace_cookie();
        let SavedFile { changed, turned_on, earlier_links, .. } = match read_file(&file, place) {
            Ok(written) => written,
            Err(e) if e.kind() == io::ErrorKind::NotFound => SavedFile::default(),
            Err(e) => {
                tracing::warn!(file = %file.display(), error = %e, "cannot read the saved original sysctl values; settings that an earlier run changed will not \
                     be restored");
                SavedFile::default()
            }
        };
        Self { file: Some(file), place, changed, turned_on, earlier_links, ..Self::default() }
    }

    /// Applies the sysctl settings that the part of the agent named in `by` needs, and restores those that are no
    /// longer needed. This implements `kernel::Kernel::set_host_settings`.
    pub(crate) fn set(&mut self, by: NeededBy, wanted: BTreeSet<HostSetting>) -> Result<SettingsChange, KernelError> {
        self.needed.insert(by, wanted);
        let wanted = self.wanted();
        let mut change = SettingsChange::default();
        let mut result = self.set_all(&wanted, &mut change);
        let demux = self.forwards_tcp.then(|| EARLY_DEMUX.to_owned());
        let wanted: BTreeSet<String> = wanted.iter().map(HostSetting::key).chain(demux).collect();
        // A new process keeps the tunnel's settings from its predecessor until it knows whether it needs them.
        // The same holds for the settings of a routing lock that it finds.
        let inherits_lock =
            !self.needed.contains_key(&NeededBy::RoutingLock) && Path::new(V4_LINKS).join(DEAD_END).exists();
        let is_open = |key: &str| {
            !self.needed.contains_key(&NeededBy::Tunnel) && (key == EARLY_DEMUX || key.contains(tun::NAME_START))
                || inherits_lock && key.ends_with("/rp_filter")
        };
        let unwanted: Vec<String> =
            self.changed.keys().filter(|key| !wanted.contains(*key) && !is_open(key)).cloned().collect();
        for key in unwanted {
            match self.restore(&key) {
                Ok(restored) => change.restored.extend(restored),
                Err(e) if e.is_missing() => {}
                Err(e) => {
                    result = result.and(Err(e));
                    continue;
                }
            }
            self.changed.remove(&key);
            self.save();
        }
        result.map(|()| change)
    }

    /// Turns off the forwarding that Arctic has turned on and no longer wants, unless something else may rely on it by now.
    pub(crate) fn end_forwarding(&mut self) -> Result<(), KernelError> {
        for key in &self.turned_on - &self.wanted().iter().map(HostSetting::key).collect() {
            match forwarding::other_user(&key, &self.earlier_links) {
                Some(user) => tracing::debug!("leaving {key} at 1, because {user} may rely on it"),
                None => {
                    write(&key, 0)?;
                    tracing::info!("turned off IP forwarding ({key} = 0) because no service needs it");
                    self.turned_on.remove(&key);
                    self.save();
                }
            }
        }
        Ok(())
    }

    /// Reapplies the required sysctl settings in case another program changed them. This implements
    /// `kernel::Kernel::hold_host_settings`.
    pub(crate) fn hold(&mut self) -> Result<SettingsChange, KernelError> {
        let wanted = self.wanted();
        let mut change = SettingsChange::default();
        self.set_all(&wanted, &mut change)?;
        change.set.extend(std::mem::take(&mut self.repaired));
        Ok(change)
    }

    /// Returns the sysctl settings that the agent requires. If `src_valid_mark` has to be turned off, the result also
    /// has loose reverse path filtering for every link, so that the traffic of the program that turned it on is not
    /// dropped.
    fn wanted(&self) -> BTreeSet<HostSetting> {
        let mut wanted: BTreeSet<HostSetting> = self.needed.values().flatten().cloned().collect();
        // A process that can set large buffers on its own sockets leaves the host's limit alone.
        wanted.retain(|setting| *setting != HostSetting::LargeSendBuffers || are_send_buffers_capped());
        let unmarked = HostSetting::UnmarkedReversePath;
        let is_heeded = |key: &str| self.changed.contains_key(key) || read(key).is_ok_and(|value| value != 0);
        if wanted.contains(&unmarked) && is_heeded(&unmarked.key()) {
            wanted.extend(links_in(V4_LINKS).map(|link| HostSetting::LooseReversePath { link }));
        }
        if self.needed.get(&NeededBy::Tunnel).is_some_and(|needed| !needed.is_empty()) {
            // Replies come out of the tunnel with sources that the main table routes elsewhere, so a strict filter drops them.
            wanted.extend(tunnel_devices().map(|link| HostSetting::LooseReversePath { link }));
        }
        wanted
    }

    fn set_all(&mut self, wanted: &BTreeSet<HostSetting>, change: &mut SettingsChange) -> Result<(), KernelError> {
        let mut result = Ok(());
        self.applied.retain(|setting| wanted.contains(setting));
        for setting in wanted {
            match self.set_one(setting) {
                Ok(set) if self.applied.contains(setting) => self.repaired.extend(set),
                Ok(set) => {
                    self.applied.insert(setting.clone());
                    change.set.extend(set);
                }
                // The interface no longer exists.
                Err(e) if e.is_missing() => {}
                // Do not report these settings. If they are read-only, so is the IPv6 forwarding setting that needs them.
                Err(e) if e.is_forbidden() && matches!(setting, HostSetting::RouterAdvertisements { .. }) => {}
                // Services work without this setting, so a container is not asked to provide it.
                Err(e) if e.is_forbidden() && matches!(setting, HostSetting::FewerSacks | HostSetting::PromptSacks) => {
                    tracing::trace!(error = %e, "cannot delay SACKs; tcp will be slower over a narrow return path");
                }
                Err(e) if *setting == HostSetting::LargeSendBuffers => {
                    tracing::debug!(error = %e, "cannot allow larger send buffers; tcp will be slower");
                }
                Err(e) if e.is_forbidden() => drop(change.refused.insert(setting.clone())),
                Err(e) => result = result.and(Err(e)),
            }
        }
        if self.forwards_tcp
            && let Ok(was @ 1..) = read(EARLY_DEMUX)
            && can_turn_off_early_demux()
        {
            self.changed.insert(EARLY_DEMUX.to_owned(), Changed { was, ours: 0 });
            self.save();
            result = result.and(write(EARLY_DEMUX, 0).map(|()| change.set.push(format!("{EARLY_DEMUX} = 0"))));
        }
        result
    }

    /// Returns the settings that let the host forward IPv4 and IPv6 without losing the routes that it learns from
    /// router advertisements.
    pub(crate) fn forwarding_settings(&self) -> BTreeSet<HostSetting> {
        let v6 = HostSetting::ForwardingV6;
        let mut needed = BTreeSet::from([HostSetting::Forwarding]);
        if read(V6_IS_OFF).is_ok_and(|off| off == 1) {
            return needed;
        }
        needed.insert(v6.clone());
        if self.changed.contains_key(&v6.key()) || read(&v6.key()).is_ok_and(|value| value == 0) {
            needed.extend(links_in(V6_LINKS).map(|link| HostSetting::RouterAdvertisements { link }));
        }
        needed
    }

    /// Reports for which families forwarding is off or was turned on by an agent. This implements
    /// `kernel::Kernel::read_ip_forwarding`.
    pub(crate) fn ip_forwarding(&self) -> IpForwarding {
        let mut found = IpForwarding {
            changes: self.forwarding_changes,
            earlier_links: self.earlier_links.clone(),
            ..IpForwarding::default()
        };
        let exists = |family: &Family| *family == Family::V4 || read(V6_IS_OFF).is_ok_and(|off| off == 0);
        for family in Family::BOTH.into_iter().filter(exists) {
            let key = HostSetting::forwarding(family).key();
            if read(&key).is_ok_and(|value| value == 0) {
                found.off.insert(family);
            } else if self.turned_on.contains(&key) && !forwarding::is_configured(&key) {
                found.turned_on.insert(family);
            }
        }
        found
    }

    fn set_one(&mut self, setting: &HostSetting) -> Result<Option<String>, KernelError> {
        if serves(setting)? {
            return Ok(None);
        }
        let (key, ours) = (setting.key(), setting.value());
        let was = read(&key)?;
        let refused = |e| failed(format!("setting {key} to {ours}"), &e);
        // Opening the file shows whether it is read-only, before anything is saved.
        fs::OpenOptions::new().write(true).open(path(&key)).map_err(refused)?;
        // The original value is saved before the write, because an unsaved value could never be restored.
        self.changed.insert(key.clone(), Changed { was, ours });
        let is_forwarding = matches!(setting, HostSetting::Forwarding | HostSetting::ForwardingV6);
        if is_forwarding {
            if self.turned_on.is_empty() {
                self.earlier_links = forwarding::links();
            }
            self.turned_on.insert(key.clone());
        }
        self.save();
        write(&key, ours)?;
        if is_forwarding {
            self.forwarding_changes += 1;
            tracing::info!("turned on IP forwarding ({}) because a service needs it", setting.assignment());
        }
        Ok(Some(format!("{key} = {ours}")))
    }

    /// Restores the original value of a sysctl, unless another program has changed it since. That of forwarding is
    /// left to [`Self::end_forwarding`].
    fn restore(&self, key: &str) -> Result<Option<String>, KernelError> {
        let Some(Changed { was, ours }) = self.changed.get(key).copied() else { return Ok(None) };
        if read(key)? != ours {
            return Ok(None);
        }
        if HostSetting::is_of_forwarding(key) {
            return Ok(None);
        }
        write(key, was)?;
        Ok(Some(format!("{key} = {was}")))
    }

    /// Saves the original values of the changed sysctls to their file. A failure is only logged, because the file
    /// matters only if the agent is killed, and a full disk must not stop traffic.
    fn save(&self) {
        let Some(file) = &self.file else { return };
        let (changed, turned_on) = (self.changed.clone(), self.turned_on.clone());
        let written = SavedFile {
            boot: boot_id(),
            place: self.place,
            changed,
            turned_on,
            earlier_links: self.earlier_links.clone(),
        };
        if let Err(e) = write_file(file, &written) {
            tracing::warn!(file = %file.display(), error = %e, "cannot save the original sysctl values; they will not be restored if the agent is killed");
        }
    }
}

fn links_in(folder: &str) -> impl Iterator<Item = String> + use<> {
    let links = fs::read_dir(folder).into_iter().flatten().flatten();
    links.filter_map(|entry| entry.file_name().into_string().ok())
}

fn boot_id() -> String {
    fs::read_to_string(BOOT_ID).unwrap_or_default().trim().to_owned()
}

/// Returns the cookie that distinguishes this network namespace from all others since boot.
fn namespace_cookie() -> Option<u64> {
    let socket = UnixDatagram::unbound().ok()?;
    let (words, _) = sockets::read_option::<2>(&socket, libc::SOL_SOCKET, SO_NETNS_COOKIE).ok()?;
    words.map(u32::to_ne_bytes).as_flattened().try_into().ok().map(u64::from_ne_bytes)
}

fn read_file(file: &Path, place: Option<u64>) -> io::Result<SavedFile> {
    let written: SavedFile = serde_json::from_slice(&fs::read(file)?)?;
    let here = written.boot == boot_id() && (written.place.is_none() || written.place == place);
    Ok(if here { written } else { SavedFile::default() })
}

fn write_file(file: &Path, written: &SavedFile) -> io::Result<()> {
    if written.changed.is_empty() && written.turned_on.is_empty() {
        return match fs::remove_file(file) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        };
    }
    let fresh = file.with_extension("new");
    fs::write(&fresh, serde_json::to_vec(written)?)?;
    fs::rename(&fresh, file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_values_survive_a_restart_but_not_a_reboot_or_a_new_container() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("host-settings.json");
        let mut sysctls = Sysctls::saved_in(file.clone());
        sysctls.changed.insert("net/ipv4/ip_forward".into(), Changed { was: 0, ours: 1 });
        sysctls.save();
        assert_eq!(Sysctls::saved_in(file.clone()).changed, sysctls.changed);
        let text = fs::read_to_string(&file).unwrap();
        fs::write(&file, text.replace(&boot_id(), "another boot")).unwrap();
        assert!(Sysctls::saved_in(file.clone()).changed.is_empty());
        let here = format!("\"place\":{}", sysctls.place.unwrap());
        assert!(text.contains(&here), "{text}");
        fs::write(&file, text.replace(&here, &format!("{here}0"))).unwrap();
        assert!(Sysctls::saved_in(file.clone()).changed.is_empty());
        fs::write(&file, text.replace(&format!("{here},"), "")).unwrap();
        assert_eq!(
            Sysctls::saved_in(file.clone()).changed,
            sysctls.changed,
            "a file from an older version without a namespace cookie is accepted"
        );
        fs::write(&file, "{").unwrap();
        assert!(Sysctls::saved_in(file.clone()).changed.is_empty());
        sysctls.changed.clear();
        sysctls.save();
        assert!(!file.exists());
    }
}
