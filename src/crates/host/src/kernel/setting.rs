//! Settings of the network namespace that are changed while something needs them, and put back after.

use super::Family;
use std::collections::BTreeSet;

/// What is needed of the host; a setting that serves already is left as it is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostSetting {
    /// A link answers ARP only for addresses that it has itself: the parent of a MACVLAN would answer for the MACVLAN.
    OwnArpOnly { link: String },
    /// IPv4 packets may be forwarded.
    Forwarding,
    /// A link heeds router advertisements also on a host that forwards, if it did before: its routes would expire.
    RouterAdvertisements { link: String },
    /// IPv6 packets may be forwarded. Comes after the advertisements.
    ForwardingV6,
    /// Where a link takes packets only from where it would send the answer, it takes them from any known network.
    LooseReversePath { link: String },
    /// The check of where a packet comes from does not heed its mark, which leads captured ones to this host. Who made it
    /// heed marks wants that where it is strict: every link gets the looser one first.
    UnmarkedReversePath,
    /// A link names only its own addresses when it asks by ARP: neighbours would learn others there.
    OwnSourceOnly { link: String },
}

impl HostSetting {
    /// The setting that turns on IP forwarding for a family.
    pub fn forwarding(family: Family) -> Self {
        match family {
            Family::V4 => Self::Forwarding,
            Family::V6 => Self::ForwardingV6,
        }
    }

    /// Its folder below `/proc/sys`, its name there, the value that it is given, and whether the value that counts serves.
    fn facts(&self) -> (String, &'static str, u32, fn(u32) -> bool) {
        let ipv4 = |link: &str| format!("net/ipv4/conf/{link}");
        let ipv6 = |link: &str| format!("net/ipv6/conf/{link}");
        match self {
            Self::OwnArpOnly { link } => (ipv4(link), "arp_ignore", 1, |value| value >= 1),
            Self::Forwarding => ("net/ipv4".to_owned(), "ip_forward", 1, |value| value >= 1),
            Self::RouterAdvertisements { link } => (ipv6(link), "accept_ra", 2, |value| value != 1),
            Self::ForwardingV6 => (ipv6("all"), "forwarding", 1, |value| value >= 1),
            Self::LooseReversePath { link } => (ipv4(link), "rp_filter", 2, |value| value != 1),
            Self::UnmarkedReversePath => (ipv4("all"), "src_valid_mark", 0, |value| value == 0),
            Self::OwnSourceOnly { link } => (ipv4(link), "arp_announce", 2, |value| value == 2),
        }
    }

    /// Its path below `/proc/sys`.
    pub fn key(&self) -> String {
        let (folder, name, ..) = self.facts();
        format!("{folder}/{name}")
    }

    /// The path of the same setting for all links, where the larger of both counts.
    pub fn key_of_all(&self) -> Option<String> {
        use HostSetting::{LooseReversePath, OwnArpOnly, OwnSourceOnly};
        let of_a_link = matches!(self, OwnArpOnly { .. } | LooseReversePath { .. } | OwnSourceOnly { .. });
        of_a_link.then(|| format!("net/ipv4/conf/all/{}", self.facts().1))
    }

    /// The value that it is given.
    pub fn value(&self) -> u32 {
        self.facts().2
    }

    /// Whether the value that counts serves.
    pub fn is_served_by(&self, value: u32) -> bool {
        (self.facts().3)(value)
    }

    /// Whether it lets the host forward, or keeps its routes while it does. Others find it so and are content, as Docker
    /// and libvirt, which look once: so it is never put back.
    pub fn is_of_forwarding(key: &str) -> bool {
        key == Self::Forwarding.key() || key == Self::ForwardingV6.key() || key.ends_with("/accept_ra")
    }

    /// As `sysctl` takes it: for all links, where that serves.
    pub fn assignment(&self) -> String {
        let swapped = |c| match c {
            '/' => '.',
            '.' => '/',
            other => other,
        };
        let key = self.key_of_all().unwrap_or_else(|| self.key());
        format!("{}={}", key.chars().map(swapped).collect::<String>(), self.value())
    }
}

/// Whether the host forwards IP packets, and whether that is because of Arctic.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IpForwarding {
    /// The families that the host does not forward now. IPv6 is not listed if it is disabled.
    pub off: BTreeSet<Family>,
    /// The families that the host forwards because an agent turned forwarding on since the last boot.
    pub turned_on: BTreeSet<Family>,
    /// How often this process has turned forwarding on.
    pub changes: u64,
}

/// What was done about settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SettingsChange {
    /// As `key = value`.
    pub set: Vec<String>,
    pub restored: Vec<String>,
    /// Needed, and not ours to set: `/proc/sys` is read-only in most containers.
    pub refused: BTreeSet<HostSetting>,
}
