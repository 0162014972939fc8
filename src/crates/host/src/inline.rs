//! The place between a host's network stack and its uplinks, in which an inline server sits (docs/internals/inline.md).

use crate::env::BoxFuture;
use arctic_core::{
    model::{Finding, InlineAddress, OnWire, PeerId},
    wire::{inline::Flow, ip::TcpEnds},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll},
    time::Duration,
};

/// How long the kernel goes on capturing packets after the agent has last renewed its lease.
pub const LEASE: Duration = Duration::from_secs(4);

/// The check that reports why a [`Wire`] cannot capture.
pub const WIRE_CHECK: &str = "inline.uplink";

/// What a [`Wire`] is to capture.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WirePlan {
    pub own: Vec<InlineAddress>,
    /// The addresses of all inline peers. A capture probe for one of them is always captured.
    pub remote: BTreeSet<IpAddr>,
    /// Whether one of them leads through NAT, so that other machines may share it.
    pub has_remote_behind_nat: bool,
    /// The local and the remote address of the packets to capture.
    pub taken: BTreeSet<(IpAddr, IpAddr)>,
    /// The remote addresses whose bursts have yet to end, or to be reset, whether they are taken or not.
    pub draining: BTreeSet<IpAddr>,
    /// The protocols and ports of this agent. They help to recognise its packets, which stay on the wire.
    pub own_ports: BTreeSet<(u8, u16)>,
    /// The same for the agents of the peers.
    pub peer_ports: BTreeSet<(u8, SocketAddr)>,
    /// What the agent's segments prove themselves with when they set a [`Pin`](arctic_core::wire::inline::Pin).
    pub secret: [u8; 8],
    /// Whether an earlier process is draining. If that is of 0.7.0, it needs its rules.
    pub has_predecessor: bool,
}

/// Takes packets as they leave an interface, and makes packets arrive on it.
///
/// Each packet is preceded by a `virtio_net_hdr`. Capture is a lease: it ends [`LEASE`] after the last renewal.
pub trait Wire: Send + Sync {
    /// Makes the kernel match the plan, and repairs what other programs have changed. Returns what does not work. It may block.
    fn apply(&self, plan: &WirePlan) -> Vec<Finding>;
    /// Waits until another program has changed something that [`Self::apply`] must repair at once.
    fn damaged(&self) -> BoxFuture<'_, ()>;
    /// Returns the remote addresses whose packets the previous process of a reload has been capturing.
    fn inherited(&self) -> BTreeSet<IpAddr>;
    /// Returns the UDP flows of which that process has recently captured a packet, and the TCP connections that it has kept.
    /// Returns `None` if it has left no record of them, as a process of 0.7.0 does.
    fn inherited_flows(&self) -> Option<BTreeSet<Flow>>;
    /// Returns the offered addresses to which programs have just sent, whether they are taken or not.
    fn used(&self) -> BTreeSet<IpAddr>;
    /// Returns the connections for which an agent has acknowledged bytes that it has not delivered.
    fn held(&self) -> BTreeSet<TcpEnds>;
    fn is_held(&self, ends: TcpEnds) -> bool;
    /// Returns whether a datagram of a UDP flow has lately arrived, by the wire or by Arctic. It needs `has_remote_behind_nat`.
    fn has_arrived(&self, flow: Flow) -> bool;
    /// Returns whether plain routing leads to an address by one of the plan's interfaces.
    fn leads_to(&self, address: IpAddr) -> bool;

    fn poll_read(&self, cx: &mut Context<'_>, frame: &mut [u8]) -> Poll<usize>;
    /// Lets an IP packet leave as the last captured one with its addresses would have.
    fn release(&self, packet: &[u8]) -> io::Result<()>;
    /// Waits until a further probe may have arrived. This is cancel-safe.
    fn probe_arrived(&self) -> BoxFuture<'_, ()>;
    /// Returns the next probe that has arrived on an inline interface.
    fn take_probe(&self) -> Option<Vec<u8>>;
    /// Sets by how much the hop limit of the packets from an address is lowered when they arrive.
    fn set_routers(&self, remote: IpAddr, routers: u8);
    /// Makes a packet arrive on the interface by which the probes with its addresses come. Its frame begins with at least the
    /// IP header, and continues with `rest`.
    fn write(&self, frame: &[u8], rest: &[u8]) -> io::Result<()>;
    /// Returns whether one frame may hold several UDP datagrams.
    fn joins_datagrams(&self) -> bool;

    /// Leaves everything in place for the next process of a reload. Captured packets are lost until it starts.
    fn park(&self);
    /// Returns whether another process has taken over.
    fn has_successor(&self) -> bool;
    /// Removes everything from the kernel, including what an earlier process has left.
    fn remove(&self);
}

/// How the agent of an inline server is about to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ending {
    /// The next process can feed the peers' bursts, so only this host's own ones must drain.
    Reload,
    Stop,
}

/// What the gate of an inline server has done with a flow that began on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gated {
    /// None of its packets has reached the agent.
    Unseen,
    /// The peer has yet to say whether its probe has arrived.
    Testing,
    Carried,
    /// The peer has said that its probes do not arrive.
    Blocked,
    /// It has taken the wire for another reason, such as a silent peer.
    OnWire,
}

/// What the data plane of an inline server is doing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InlineStatus {
    /// What keeps the wire from working, or `None` until it has been set up.
    pub faults: Option<Vec<Finding>>,
    /// The addresses of each peer, with the reason why their traffic is not carried, if there is one.
    pub addresses: BTreeMap<(PeerId, IpAddr), Option<OnWire>>,
    /// The protocol and the destination of a recent flow with each peer that has taken the wire in spite of `--carry-near`.
    pub unproven: BTreeMap<PeerId, (u8, SocketAddr)>,
    /// The private address at which the challenges for a public one arrive, where that is not what the site's record says.
    pub pairings: BTreeMap<IpAddr, IpAddr>,
}
