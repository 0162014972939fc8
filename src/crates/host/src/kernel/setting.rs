//! The sysctls that Arctic changes in its network namespace while it needs them, and restores afterwards.

use super::Family;
use std::collections::BTreeSet;

/// The kernel's default for `tcp_comp_sack_delay_ns`, and the value that Arctic sets.
const SACK_DELAY_DEFAULT_NS: u32 = 1_000_000;
const SACK_DELAY_NS: u32 = 4_000_000;
/// The default and Arctic's value for `tcp_comp_sack_rtt_percent`. Kernels without that setting behave as with Arctic's value.
const SACK_RTT_PERCENT_DEFAULT: u32 = 33;
const SACK_RTT_PERCENT: u32 = 5;
/// The default and Arctic's value for the largest send buffer that autotuning gives a TCP socket.
const SEND_BUFFER_MAX_DEFAULT: u32 = 4 << 20;
const SEND_BUFFER_MAX: u32 = 64 << 20;

/// A sysctl that Arctic needs. A setting whose value is already adequate is left unchanged.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostSetting {
    /// Makes the link respond to ARP requests only for its own addresses. Otherwise the parent of a MACVLAN would
    /// respond for the MACVLAN's address too.
    OwnArpOnly { link: String },
    /// IPv4 forwarding is enabled.
    Forwarding,
    /// A link that accepted router advertisements keeps accepting them after forwarding is enabled. Otherwise its
    /// routes would expire.
    RouterAdvertisements { link: String },
    /// IPv6 forwarding is enabled. This is applied after `RouterAdvertisements`.
    ForwardingV6,
    /// A link with strict reverse path filtering is switched to loose filtering.
    LooseReversePath { link: String },
    /// Turns off `src_valid_mark`, so that reverse path filtering ignores the fwmark. Otherwise the filter's route
    /// lookup for a captured packet would lead to this host, and the packet would be dropped. The program that enabled
    /// the sysctl relies on it under strict filtering, so every link is switched to loose filtering first.
    UnmarkedReversePath,
    /// The link uses only its own addresses as the source of ARP requests. Otherwise neighbours would learn other
    /// addresses at its MAC.
    OwnSourceOnly { link: String },
    /// Lets more out-of-order TCP segments share one SACK. After a loss, each segment on a slow link otherwise gets its
    /// own, which can overload a narrow return path. There is no socket option for this. A value other than the
    /// kernel's default is the operator's choice, and is kept.
    FewerSacks,
    /// Limits the SACK delay that `FewerSacks` raises to a small part of the RTT. On a short path, the delay would otherwise make
    /// the sender's bursts overflow a shallow queue.
    PromptSacks,
    /// Lets autotuning grow TCP send buffers further, for an agent that may not set large ones itself. A limit other than the
    /// kernel's default is the operator's choice, and is kept.
    LargeSendBuffers,
}

impl HostSetting {
    /// Returns the setting that enables IP forwarding for an address family.
    pub fn forwarding(family: Family) -> Self {
        match family {
            Family::V4 => Self::Forwarding,
            Family::V6 => Self::ForwardingV6,
        }
    }

    /// Returns the sysctl's directory under `/proc/sys`, its file name, the value to write, and a function that says
    /// whether an existing value already meets Arctic's needs.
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
            Self::FewerSacks => {
                ("net/ipv4".to_owned(), "tcp_comp_sack_delay_ns", SACK_DELAY_NS, |value| value != SACK_DELAY_DEFAULT_NS)
            }
            Self::LargeSendBuffers => {
                ("net/ipv4".to_owned(), "tcp_wmem:max", SEND_BUFFER_MAX, |value| value != SEND_BUFFER_MAX_DEFAULT)
            }
            Self::PromptSacks => ("net/ipv4".to_owned(), "tcp_comp_sack_rtt_percent", SACK_RTT_PERCENT, |value| {
                value != SACK_RTT_PERCENT_DEFAULT
            }),
        }
    }

    /// Returns the setting's path under `/proc/sys`.
    pub fn key(&self) -> String {
        let (folder, name, ..) = self.facts();
        format!("{folder}/{name}")
    }

    /// Returns the path of the matching sysctl under `conf/all`, if the kernel applies the larger of that value and the
    /// link's own value.
    pub fn key_of_all(&self) -> Option<String> {
        use HostSetting::{LooseReversePath, OwnArpOnly, OwnSourceOnly};
        let of_a_link = matches!(self, OwnArpOnly { .. } | LooseReversePath { .. } | OwnSourceOnly { .. });
        of_a_link.then(|| format!("net/ipv4/conf/all/{}", self.facts().1))
    }

    /// Returns the value that Arctic writes to this sysctl.
    pub fn value(&self) -> u32 {
        self.facts().2
    }

    /// Returns whether the sysctl's effective value `value` already meets Arctic's needs, so that it need not be changed.
    pub fn is_served_by(&self, value: u32) -> bool {
        (self.facts().3)(value)
    }

    /// Returns whether the sysctl `key` enables IP forwarding, or keeps router advertisements accepted while forwarding
    /// is on. Programs such as Docker and libvirt check such a sysctl only once, and then rely on it.
    pub fn is_of_forwarding(key: &str) -> bool {
        key == Self::Forwarding.key() || key == Self::ForwardingV6.key() || key.ends_with("/accept_ra")
    }

    /// Formats the setting as a `name=value` argument for `sysctl`. A per-link IPv4 setting is written under
    /// `conf.all`, which the kernel applies to every link.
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
    /// The address families that the host does not forward now. IPv6 is not listed if it is disabled.
    pub off: BTreeSet<Family>,
    /// The families that the host forwards because an agent turned forwarding on since the last boot.
    pub turned_on: BTreeSet<Family>,
    /// The interfaces that the host had when an agent turned forwarding on.
    pub earlier_links: BTreeSet<String>,
    /// How many times this process has turned IP forwarding on.
    pub changes: u64,
}

/// The result of applying sysctl settings: those that were changed, and those that could not be written.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SettingsChange {
    /// The sysctls that were changed, each as `key = value`.
    pub set: Vec<String>,
    pub restored: Vec<String>,
    /// The settings that are needed but cannot be written, because `/proc/sys` is read-only in most containers.
    pub refused: BTreeSet<HostSetting>,
}
