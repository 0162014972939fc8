//! The kernel operations with which the agent observes what the host's firewall does to its traffic (operations.md §4).
//!
//! A rule of another program can only be guessed at, but its effect can be counted: a packet that enters a hook and does not
//! leave it was dropped there. `ruleset/gauges.rs` counts the new flows of real clients in that way, and `trace.rs` counts a probe.

use super::{BoxFuture, Family, Hook, KernelError, MarkMask, Table};
use std::{collections::BTreeMap, fmt, net::SocketAddr};
use tokio::sync::watch;

/// A part of a flow's way through this host that may need an accept rule of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Leg {
    /// A SYN that goes straight to the proxy.
    ToProxy,
    /// A segment that reaches the proxy by loopback.
    Loopback,
    /// A client's segments to the proxy after the SYN.
    Established,
    IntoTunnel,
    /// The few later segments of a client that pass the forward chains like its SYN.
    Rejudged,
    ReplyFromTunnel,
    OutOfTunnel,
    ReplyIntoTunnel,
    /// The proxy's segments to a client.
    ReplyToClient,
    /// A target peer's own connection to a server.
    ToServer,
    ReplyFromServer,
}

impl Leg {
    pub const fn is_at_target(self) -> bool {
        matches!(self, Self::OutOfTunnel | Self::ReplyIntoTunnel | Self::ToServer | Self::ReplyFromServer)
    }

    /// Returns whether only the proxy has this leg. The firewall has accepted the connection before, so a drop here is not what
    /// its rules would do to a plain tunnel.
    pub const fn is_detour(self) -> bool {
        matches!(
            self,
            Self::Loopback | Self::Established | Self::ReplyToClient | Self::ToServer | Self::ReplyFromServer
        )
    }
}

/// A base chain of another program that can drop packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignChain {
    /// The address family, or `None` for a table of the family `inet`.
    pub family: Option<Family>,
    pub table: String,
    pub name: String,
    pub hook: Hook,
    pub priority: i32,
    /// Whether the chain belongs to iptables-legacy instead of nftables.
    pub is_legacy: bool,
    /// Whether the chain may not exist, because the agent cannot list the tables of iptables-legacy.
    pub is_presumed: bool,
}

impl ForeignChain {
    pub fn nft_family(&self) -> &'static str {
        match self.family {
            Some(Family::V4) => "ip",
            Some(Family::V6) => "ip6",
            None => "inet",
        }
    }

    /// Returns the iptables command that manages this chain, if one does. iptables cannot read the rules that nft adds to it.
    pub fn iptables(&self) -> Option<String> {
        let is_built_in = ["filter", "mangle", "raw", "security"].contains(&self.table.as_str())
            && self.name == self.hook.to_string().to_uppercase();
        let command = if self.family? == Family::V4 { "iptables" } else { "ip6tables" };
        is_built_in.then(|| format!("{command}{}", if self.is_legacy { "-legacy" } else { "" }))
    }
}

impl fmt::Display for ForeignChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.iptables().filter(|_| self.is_legacy) {
            Some(command) if self.is_presumed => {
                write!(f, "chain {} of table {} of {command} (if that is in use)", self.name, self.table)
            }
            Some(command) => write!(f, "chain {} of table {} of {command}", self.name, self.table),
            None => write!(f, "chain {} of table {} {}", self.name, self.nft_family(), self.table),
        }
    }
}

/// The number of packets of each named counter of a table.
pub type Counts = BTreeMap<String, u64>;

/// The counters of Arctic's two tables at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GaugeReading {
    pub counts: Counts,
    /// A number that changes whenever another program changes its rules.
    pub firewall_version: u64,
}

/// The packets of a probe, in the order in which they are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbePacket {
    Syn,
    /// The proxy's response to the SYN.
    SynAck,
    Ack,
    /// A segment that stands for the first request.
    Request,
    Datagram,
    /// A target peer's own SYN to a server. Its handshake never completes, so the server's program does not notice it.
    Dial,
}

/// The part of a kernel that counts packets around the chains of other programs.
pub trait FirewallObserver: Send + Sync {
    /// Returns whether the kernel supports named counters.
    fn can_count(&self) -> BoxFuture<'_, Result<bool, KernelError>>;

    fn read_gauges(&self) -> BoxFuture<'_, Result<GaugeReading, KernelError>>;

    /// Returns a watch on the number of transactions in which other programs have changed their nftables rules.
    fn firewall_changes(&self) -> watch::Receiver<u64>;

    fn read_chains(&self) -> BoxFuture<'_, Result<Vec<ForeignChain>, KernelError>>;

    /// Installs `table` under a name of its own, until the result is closed or dropped.
    fn start_trace(&self, table: Table, mask: MarkMask) -> BoxFuture<'_, Result<Box<dyn Tracer>, KernelError>>;
}

/// A temporary table that counts a probe.
pub trait Tracer: Send + Sync {
    fn read(&self) -> BoxFuture<'_, Result<Counts, KernelError>>;

    /// Sends a packet of the flow from `client` to `dest`. A client's packet arrives on the interface that leads to the client,
    /// unless that is this host.
    fn send(&self, packet: ProbePacket, client: SocketAddr, dest: SocketAddr)
    -> BoxFuture<'_, Result<(), KernelError>>;

    /// Removes the table, and whatever the probe has left in the kernel.
    fn close(&self) -> BoxFuture<'_, ()>;
}
