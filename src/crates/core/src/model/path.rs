//! The paths of the session with a peer, and what the session reports about them (docs/internals/session.md).

use super::{ExchangeId, PeerId, Treatment, UPLINKS_MAX, Uplink, UplinkPaths, text::json_words};
use ipnet::IpNet;
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// The kernel's index of a network interface.
pub type InterfaceId = u32;

/// One of this host's UDP sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalPort {
    /// The port that the host announces.
    Main,
    /// A spare port, which is random so that no NAT has a stale mapping for it. The number identifies the socket.
    Spare(u64),
}

/// How a packet travels to a peer, or how it has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Path {
    Udp {
        /// The interface to leave by. Without one, the routing table decides.
        uplink: Option<InterfaceId>,
        /// The address at which the peer's packets arrive. Without one, the kernel chooses the source address.
        local: Option<IpAddr>,
        port: LocalPort,
        remote: SocketAddr,
    },
    /// Inside the sessions that both ends have with a third member.
    Relayed { relay: PeerId },
    /// Inside a TLS connection to the peer. `connection` is even if this host dialled it, and odd if this host accepted it.
    Tcp { connection: u64 },
}

impl Path {
    /// Returns the peer's address if the path leads straight there.
    pub fn remote(self) -> Option<SocketAddr> {
        if let Self::Udp { remote, .. } = self { Some(remote) } else { None }
    }

    pub fn is_tcp(self) -> bool {
        matches!(self, Self::Tcp { .. })
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Udp { remote, .. } => write!(f, "UDP to {remote}"),
            Self::Relayed { relay } => write!(f, "the relay {relay}"),
            Self::Tcp { .. } => f.write_str("TCP"),
        }
    }
}

json_words! {
    /// Whether the peer responds on a path. The states are in order of preference.
    pub enum PathHealth {
        Up, "up";
        /// The path works, but it flaps, loses many packets or is throttled, so a healthy path is preferred.
        Degraded, "degraded";
        /// An acknowledgement is overdue.
        Suspect, "suspect";
        /// The path has failed. It carries no traffic, only the challenges that test whether it works again.
        Down, "down";
    }
}

json_words! {
    /// Why a path is degraded.
    pub enum Degradation {
        Flapping, "flapping";
        Lossy, "lossy";
        Throttled, "throttled";
    }
}

impl Degradation {
    /// Describes the cause as a clause about a path or an uplink.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Flapping => "it has failed several times in a short while",
            Self::Lossy => "it loses more than a tenth of its packets",
            Self::Throttled => "it is throttled",
        }
    }
}

json_words! {
    /// What limits the sender on a path.
    pub enum CongestionMode {
        Startup, "startup";
        Bbr, "bbr";
        Bounded, "bounded";
        Call, "call";
        Crowd, "crowd";
        Competing, "competing";
        Background, "background";
    }
}

impl CongestionMode {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Startup => "the path's rate is not known yet",
            Self::Bbr => "no call and no other peer needs a short queue",
            Self::Bounded => "the bottleneck's queue keeps overflowing",
            Self::Call => "a call needs a short queue",
            Self::Crowd => "several peers share a full link",
            Self::Background => "the class background leaves the queue to other traffic",
            Self::Competing => "a short queue would leave the link unused, or to traffic that does not yield",
        }
    }
}

json_words! {
    /// The direction in which a session leaves part of a line to traffic that does not pass through it.
    pub enum GivingWay {
        Sending, "sending";
        Receiving, "receiving";
        Both, "both";
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Congestion {
    pub mode: CongestionMode,
    pub window_bytes: u64,
    pub pacing_bps: u64,
}

/// This host's named uplinks. The default value stands for a host that has named none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostUplinks {
    /// Each uplink with the index of its interface, or 0 if that does not exist. An uplink that cannot be used has no addresses.
    pub uplinks: Vec<(InterfaceId, Uplink)>,
    /// The networks that the host routes through other interfaces. Peers there need no uplink.
    pub elsewhere: Vec<IpNet>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathReport {
    pub path: Path,
    /// The slot of this host's uplink, if the path leaves by a named one.
    pub slot: Option<u8>,
    pub health: PathHealth,
    pub degradation: Option<Degradation>,
    /// Whether the path is given traffic.
    pub is_active: bool,
    /// Whether the uplink at either end is metered.
    pub is_metered: bool,
    pub round_trip: Duration,
    pub min_round_trip: Duration,
    /// The largest UDP payload that is known to arrive, in bytes.
    pub mtu: usize,
}

/// The state of all paths to one peer, as its session reports it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SessionReport {
    /// The paths that have been validated, with the preferred one first.
    pub paths: Vec<PathReport>,
    /// How long the peer has not responded on any path. It is `None` while the peer responds or is not needed.
    pub silent_for: Option<Duration>,
    /// Like `silent_for`, but a response on the path inside TCP does not count.
    pub udp_silent_for: Option<Duration>,
    /// Whether either end has named uplinks.
    pub is_bonded: bool,
    /// The path statistics of this host's uplinks, by slot. Paths that were never expected to work are not counted.
    pub uplinks: [UplinkPaths; UPLINKS_MAX],
    /// The bytes that each named uplink has carried for this peer since the start, in both directions.
    pub uplink_bytes: BTreeMap<InterfaceId, u64>,
    /// The congestion control of the preferred path.
    pub congestion: Option<Congestion>,
    pub giving_way: Option<GivingWay>,
    /// How the session treats each recent flow of the IP tunnel. It is costly to list, so only reports for the agent have it.
    pub treatments: BTreeMap<ExchangeId, Treatment>,
}

impl SessionReport {
    /// Returns how far the RTT is above its minimum on the worst path that is given traffic, unless the peer is silent.
    pub fn queue_delay(&self) -> Option<Duration> {
        let used = self.paths.iter().filter(|path| path.is_active).chain([self.preferred()?]);
        used.map(|path| path.round_trip.saturating_sub(path.min_round_trip)).max()
    }

    /// Returns the path for traffic that is not spread over paths, unless the peer is silent.
    pub fn preferred(&self) -> Option<&PathReport> {
        self.paths.first().filter(|_| self.silent_for.is_none())
    }
}

/// The event that a path has changed its state, or has become the preferred one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathChange {
    pub peer: PeerId,
    pub path: Path,
    pub slot: Option<u8>,
    pub health: PathHealth,
    pub is_preferred: bool,
    /// A clause that gives the cause.
    pub reason: &'static str,
}
