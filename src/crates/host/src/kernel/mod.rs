//! What Arctic owns in the kernel, in our own words: two packet-filter tables, policy rules and their routes, and the
//! interfaces of services.
//!
//! `Kernel` is the seam: `os::LinuxKernel` speaks netlink, `FakeKernel` keeps the same state in memory. Both pass the
//! suite in `testing/contract.rs`. What the tables *mean* is decided once, in `Ruleset::tables`; the real kernel encodes that
//! program, the fake and the tests interpret it (`testing/classify.rs`).

mod captures;
mod flows;
mod interface;
mod mark;
mod midstream;
mod neighbours;
mod own;
mod policy;
mod program;
mod ruleset;
mod setting;
#[cfg(any(test, feature = "test-support"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use ruleset::{DHCP_PORTS, sets};

pub use arctic_core::model::{Family, alias_network, onward_network};
pub use captures::Shape;
pub use flows::{FlowFilter, TrackedFlow};
pub use interface::{DefaultRoute, Interface, InterfaceChange, Link, MACVLAN, Mac};
pub use mark::MarkMask;
pub use neighbours::{Barrier, BarrierHook, Expression, ForeignRule, Neighbours, SamplePacket, Taken};
pub use policy::{
    POLICY_PLACES, POLICY_PROTOCOL, POLICY_TABLES, PolicyChange, PolicyItem, PolicyRouting, PolicyRule, TABLE_CAPTURE,
    TABLE_TUNNEL_DEVICE, place_before,
};
pub use program::{Action, Base, Chain, ChainKind, Covers, Elements, Hook, Jump, Key, Match, Rule, Set, Table};
pub use ruleset::{
    ANSWERS_GROUP, Capture, Intercept, LOOPBACK, NEIGHBOUR_DISCOVERY, PeerSocket, Ruleset, TABLE_TCP, TABLE_TUNNEL,
    Tunnel, VOUCHED_FOR, VOUCHING_PRIORITY,
};
pub use setting::{HostSetting, IpForwarding, SettingsChange};
#[cfg(any(test, feature = "test-support"))]
pub use testing::{
    classify::{Arrival, Packet, Verdict, classify},
    contract::sample_rulesets,
    fake::{FakeKernel, Fault, Operation},
};

use arctic_core::model::hex;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    net::IpAddr,
    pin::Pin,
    time::Duration,
};
use tokio::sync::watch;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The liveness element expires this long after it was last fed (dataplane.md §7).
pub const LIVENESS_TIMEOUT: Duration = Duration::from_secs(9);
/// How often the reconciler feeds it.
pub const LIVENESS_REFRESH: Duration = Duration::from_secs(3);

/// The kernel of one host, as far as Arctic owns it. Every verb is idempotent and touches nothing foreign; on an error
/// the state is as before the call (tables: always; policy: each item on its own, see `set_policy`).
pub trait Kernel: Send + Sync + 'static {
    /// Replaces both tables whole, in one transaction: a packet meets the old rules or the new ones, never neither.
    /// The liveness element is fed in the same transaction.
    fn replace_tables<'a>(&'a self, ruleset: &'a Ruleset) -> BoxFuture<'a, Result<(), KernelError>>;

    /// Sets the liveness element to `LIVENESS_TIMEOUT` again. Fails with `KernelError::is_missing` without the tables.
    fn feed_liveness(&self) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Removes both tables; succeeds when there are none.
    fn remove_tables(&self) -> BoxFuture<'_, Result<(), KernelError>>;

    /// Makes our policy rules and routes equal `policy`: adds what is missing (routes first), then deletes what is
    /// surplus (rules first). The empty policy removes all. After an error some items may be applied; call it again.
    fn set_policy<'a>(&'a self, policy: &'a PolicyRouting) -> BoxFuture<'a, Result<PolicyChange, KernelError>>;

    /// Holds the host to forwarding packets of both families, or no longer does; it goes on, since others may rely on it by
    /// now (dataplane.md §3). Answers whether something changed.
    fn set_forwarding(&self, on: bool) -> BoxFuture<'_, Result<bool, KernelError>>;

    /// Makes a link of ours be `interface`, exactly: creates it, or changes what differs. Neighbours are told where it is
    /// when it was created or got an address. Refused with `EEXIST` when a foreign link has its name. After an error some
    /// of it may be done; call it again.
    fn set_interface<'a>(&'a self, interface: &'a Interface) -> BoxFuture<'a, Result<InterfaceChange, KernelError>>;

    /// Removes a link of ours by its name; succeeds when there is none, and leaves a foreign one of that name.
    fn remove_interface<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), KernelError>>;

    /// A port to a link for DHCP, by its name.
    fn frame_port<'a>(&'a self, link: &'a str) -> BoxFuture<'a, Result<Box<dyn FramePort>, KernelError>>;

    /// By which way packets leave for destinations that no other route names: of IPv4, else of IPv6.
    fn default_route(&self) -> BoxFuture<'_, Result<Option<DefaultRoute>, KernelError>>;

    /// Asks the network of a link, by its name, who has an address; takes up to a second. The question comes from the MAC
    /// of the link and claims nothing (RFC 5227 §2.1.1, RFC 4862 §5.4). Answers nothing where nobody else answers.
    fn who_has<'a>(&'a self, link: &'a str, address: IpAddr) -> BoxFuture<'a, Result<Option<Mac>, KernelError>>;

    /// Makes exactly these settings hold, as far as we have to do with them: sets those that do not serve, and gives those
    /// that we set before and are not among them their former values, but for forwarding, on which others may rely by now.
    /// What is of a link that is not there is passed over.
    fn set_host_settings<'a>(
        &'a self,
        wanted: &'a BTreeSet<HostSetting>,
    ) -> BoxFuture<'a, Result<SettingsChange, KernelError>>;

    /// Sets those settings again that others have changed since.
    fn hold_host_settings(&self) -> BoxFuture<'_, Result<SettingsChange, KernelError>>;

    /// What exists now of ours, but for interfaces, which `read_host` tells.
    fn read_owned(&self) -> BoxFuture<'_, Result<Owned, KernelError>>;

    /// What others on the host, and its kernel, leave to our rules.
    fn read_neighbours(&self) -> BoxFuture<'_, Result<Neighbours, KernelError>>;

    /// Whether the host forwards IP packets. Without a real kernel there is nothing to turn on.
    fn read_ip_forwarding(&self) -> BoxFuture<'_, Result<IpForwarding, KernelError>> {
        Box::pin(async { Ok(IpForwarding::default()) })
    }

    /// The chains of the host's firewall that are certain to drop these packets. There are none without a real kernel.
    fn read_barriers<'a>(&'a self, _taken: &'a Taken) -> BoxFuture<'a, Result<Vec<Barrier>, KernelError>> {
        Box::pin(async { Ok(vec![]) })
    }

    /// Deletes the selected entries of the connection tracking table, and returns their number. Only a real kernel has any.
    fn delete_flows(&self, _is_selected: FlowFilter) -> BoxFuture<'_, Result<usize, KernelError>> {
        Box::pin(async { Ok(0) })
    }

    /// Addresses and links of the host.
    fn read_host(&self) -> BoxFuture<'_, Result<HostFacts, KernelError>>;

    /// What `read_owned` reports as `tables` while exactly `ruleset` is applied.
    fn fingerprint(&self, ruleset: &Ruleset) -> Fingerprint;

    /// Says when to look again. Our own writes do not count; lost notifications count as all kinds.
    fn changes(&self) -> watch::Receiver<Hints>;
}

/// Whole Ethernet frames on one link: out any, in those that may be answers of a DHCP server.
pub trait FramePort: Send + Sync {
    fn send(&self, frame: &[u8]) -> std::io::Result<()>;
    /// Cancel-safe. An error says that the link has gone or is down.
    fn receive(&mut self) -> BoxFuture<'_, std::io::Result<Vec<u8>>>;
}

/// Digest of the content of both tables: chains, sets, rules in order; not of counters, handles, the liveness element.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 32]);

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0[..8]))
    }
}

/// Our own state as it is in the kernel now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Owned {
    /// Absent when none of the two tables exists.
    pub tables: Option<Fingerprint>,
    pub policy: BTreeSet<PolicyItem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostFacts {
    /// By interface index.
    pub links: BTreeMap<u32, Link>,
}

impl HostFacts {
    /// In which the host is by a link that is up.
    pub fn networks(&self) -> BTreeSet<IpNet> {
        let up = self.links.values().filter(|link| link.up && link.name != "lo");
        let networks = up.flat_map(Link::set_addresses).map(|net| net.trunc());
        networks.filter(|net| (1..net.max_prefix_len()).contains(&net.prefix_len())).collect()
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.links.values().flat_map(|link| link.addresses.iter().map(|net| net.addr()))
    }
}

/// What the rules ask the host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostView {
    /// Local and broadcast addresses; multicast needs no listing.
    pub not_forwarded: BTreeSet<IpAddr>,
    /// Names of links.
    pub bridges: BTreeSet<String>,
    pub listener_v4: bool,
    pub listener_v6: bool,
    /// The liveness element has not expired.
    pub alive: bool,
}

/// How often each part of the kernel was changed by someone else, as far as we were told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Hints {
    /// Our two tables.
    pub tables: u64,
    /// Both were written again at once, after one of them was deleted; that counts for `tables` too.
    pub put_back: u64,
    /// Policy rules, and routes in our tables.
    pub policy: u64,
    /// Links, addresses.
    pub links: u64,
}

/// A request that the kernel refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{attempted}: {reason}")]
pub struct KernelError {
    /// What was attempted, with the object.
    pub attempted: String,
    pub reason: String,
    /// Linux error number, where there is one.
    pub errno: Option<i32>,
}

const EPERM: i32 = 1;
const ENOENT: i32 = 2;
const EACCES: i32 = 13;
const EROFS: i32 = 30;

impl KernelError {
    pub fn new(attempted: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { attempted: attempted.into(), reason: reason.into(), errno: None }
    }
    pub fn from_errno(attempted: impl Into<String>, errno: i32) -> Self {
        let reason = std::io::Error::from_raw_os_error(errno).to_string();
        Self { attempted: attempted.into(), reason, errno: Some(errno) }
    }
    /// The object that should have been changed does not exist.
    pub fn is_missing(&self) -> bool {
        self.errno == Some(ENOENT)
    }
    /// Whoever runs this host, or container, does not let us.
    pub fn is_forbidden(&self) -> bool {
        self.errno.is_some_and(|errno| [EPERM, EACCES, EROFS].contains(&errno))
    }
}
