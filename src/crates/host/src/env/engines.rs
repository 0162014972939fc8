use super::{BoxFuture, BoxStream, EgressWatch, Handshakes, UsageMeter, no_uplinks};
use crate::inline::{Ending, Gated, InlineStatus};
use arctic_core::wire::{inline, perf::Sent, test_call::Trip};
use arctic_core::{
    model::{
        Account, Accounts, DataPorts, Findings, FlowCarrier, FlowState, HostUplinks, PathChange, PeerId, Port,
        ServiceId, SessionReport, SigningKey, TrafficClass, Transport, UnixTime,
    },
    routing::Forwarding,
};
use arctic_waits::{Record, WaitTimes};
use serde::{Deserialize, Serialize};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::sync::watch;

/// The longest time for which a clean shutdown delivers data.
pub const DELIVERY_MAX: Duration = Duration::from_secs(5 * 60);

/// When the session with a peer stays open without traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upkeep {
    /// It opens with the first packet, and closes a while after the last.
    OnDemand,
    /// It stays open if the peer shares a service with this host.
    Ready,
    /// It stays open if this host has any service, because the peer is an anchor, which relays the first packets to other peers.
    Relay,
}

/// The interface through which the data plane uses indirect paths to peers, which are reverse connections and relays.
pub trait Detours: Send + Sync + 'static {
    fn upkeep(&self, _peer: PeerId) -> Upkeep {
        Upkeep::Ready
    }
    /// Returns whether an indirect path to the peer works, even if its endpoints are still being tried.
    fn has_detour(&self, _peer: PeerId) -> bool {
        false
    }
    /// Returns whether the peer responds at none of its endpoints and is reached over an indirect path.
    fn serves(&self, _peer: PeerId) -> bool {
        false
    }
    /// Returns the member that relays the link to the peer, if both ends can exchange UDP datagrams through it.
    fn datagram_relay(&self, _peer: PeerId) -> Option<PeerId> {
        None
    }
    fn connect(&self, _peer: PeerId) -> BoxFuture<'_, io::Result<BoxStream>> {
        Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) })
    }
    /// Hands this agent's API server a connection that another peer has opened to it over the `tcp` or `kcp` transport.
    fn take_call(&self, _stream: BoxStream) {}

    /// Returns whether the peer responds in its session although no TCP connection to it works.
    fn lacks_tcp(&self, _peer: PeerId) -> bool {
        false
    }

    /// Returns the members through which the session with a peer may be relayed, best first.
    fn relays(&self, _peer: PeerId) -> Vec<PeerId> {
        vec![]
    }

    /// Returns the peer's private address, if it is known to be in the same network as this host.
    fn neighbour_address(&self, _peer: PeerId) -> Option<IpAddr> {
        None
    }

    /// Returns this host's usable uplinks.
    fn egress(&self) -> EgressWatch {
        no_uplinks()
    }

    /// Tells the control plane that a path has changed. The caller holds no lock of the data plane.
    fn on_path_change(&self, _change: PathChange) {}
}

/// An implementation of the interface for indirect paths that provides no reverse connections or relays.
impl Detours for () {}

/// The configuration that the data plane needs when it starts.
#[derive(Clone)]
pub struct EngineSetup {
    pub local: PeerId,
    pub key: SigningKey,
    /// The ports on which the data plane listens for peers. Tests use port 0 to get any free port.
    pub ports: DataPorts,
    /// The fwmark of the agent's own sockets. Tests without CAP_NET_ADMIN use 0 for no mark.
    pub own_mark: u32,
    /// The agent's own ports. A target peer refuses to connect a flow to any of them at an address of its own host. The
    /// TCP proxy and the IP tunnel add the ports that they listen on.
    pub forbidden_ports: Vec<u16>,
    /// The shared list of findings to which the data plane reports the problems that it detects.
    pub findings: Findings,
    pub detours: Arc<dyn Detours>,
    /// The meter to which the data plane reports what it exchanges with each peer.
    pub usage: Arc<UsageMeter>,
    /// The channel by which the data plane tells the agent what it does as an inline server.
    pub inline_status: watch::Sender<InlineStatus>,
    /// The file in which the data plane saves its bandwidth estimate for each peer, so that it can reuse the estimates
    /// after a restart.
    pub known_paths: Option<PathBuf>,
    /// Whether kcp and the IP tunnel may use parity, in both directions.
    pub parity: bool,
    /// Whether the DSCP of a tunnelled IP packet appears in its outer header (the setting `OUTER_DSCP`).
    pub shows_dscp: bool,
    /// Opens a stream to the data plane of each earlier agent process on this host that is still draining its flows
    /// after a reload.
    pub retired: ReachRetired,
}

pub type ReachRetired = Arc<dyn Fn() -> Vec<BoxStream> + Send + Sync>;

/// The loopback ports of the TCP proxy's listeners, to which captured connections are redirected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterceptPorts {
    pub v4: u16,
    /// The port of the TCP proxy's IPv6 listener, or `None` if the host has no IPv6.
    pub v6: Option<u16>,
}

/// The state of the IP tunnel.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum TunnelState {
    /// The IP tunnel is disabled.
    #[default]
    Off,
    /// The IP tunnel is not running, for the given reason.
    Failed(String),
    /// The IP tunnel is running, and its packets pass through the given TUN device.
    Ready {
        device: String,
        index: u32,
        /// The peers that have not responded over UDP for 10 s, each with its first address. A relayed peer counts only
        /// if its relay fails too.
        silent: BTreeMap<PeerId, SocketAddr>,
        /// The silent peers whose datagrams go over TCP instead.
        over_tcp: BTreeSet<PeerId>,
    },
}

/// A factory that starts the data plane of one host.
pub trait Engines: Send + Sync + 'static {
    /// Binds the IP tunnel's UDP port until the data plane starts, so that another peer's probe finds the port open as
    /// soon as the agent runs (dataplane.md §3). The returned guard is dropped just before `start`.
    fn reserve(&self, _ports: DataPorts, _own_mark: u32) -> io::Result<Box<dyn Send>> {
        Ok(Box::new(()))
    }
    fn start(
        &self,
        setup: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>>;
    /// Returns whether the kernel offers BBR congestion control.
    fn offers_bbr(&self) -> bool {
        false
    }
    /// Sets up a connection for a throughput test between peers. If it is a plain TCP connection, it gets the socket
    /// options of an ordinary application, unless `bbr` is set. It then keeps BBR and its large buffers.
    fn prepare_measurement(&self, _stream: BoxStream, _bbr: bool) -> io::Result<MeasuredStream> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this data plane cannot measure throughput"))
    }
}

/// A connection whose throughput is measured.
pub struct MeasuredStream {
    pub stream: BoxStream,
    /// Reads the kernel's TCP counters for the connection of a throughput test. The counters are zero for a `kcp`
    /// stream, which has no TCP socket.
    pub counters: Box<dyn Fn() -> Sent + Send + Sync>,
    /// Reads how many bytes the connection has delivered, in both directions together. It is zero for a `kcp` stream.
    pub delivered: Box<dyn Fn() -> u64 + Send + Sync>,
}

/// The number of payload bytes carried and the current throughput, for each direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Carried {
    pub bytes_to_target: u64,
    pub bytes_to_source: u64,
    /// The current throughput from the source peer to the target peer in bits per second, averaged over the last few seconds.
    pub bps_to_target: u64,
    /// The current throughput from the target peer to the source peer in bits per second, averaged over the last few seconds.
    pub bps_to_source: u64,
}

/// The traffic counters of one service on this agent, which is the service's source peer or target peer. They count
/// from the start of the data plane.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceTraffic {
    pub carried: Carried,
    /// The total number of TCP flows that the service has opened.
    pub opened: u64,
    /// The total number of TCP flows that the source peer has tried to open, including those that still wait.
    pub attempted: u64,
    /// The number of the service's TCP flows that are open now.
    pub active: u64,
    /// The number of the service's packets that the IP tunnel carried.
    pub tunnel_packets: u64,
    /// The number of lost IP tunnel packets that this agent recovered by forward error correction.
    pub tunnel_repaired: u64,
    /// The bytes of parity that this agent sent over the IP tunnel for forward error correction.
    pub tunnel_parity_bytes: u64,
    /// The number of the service's packets that the IP tunnel dropped, by reason.
    pub tunnel_drops: BTreeMap<&'static str, u64>,
    /// The number of rejected flows, by reason.
    pub refused: BTreeMap<&'static str, u64>,
}

impl ServiceTraffic {
    /// Returns a sum of the counters, which changes whenever the service carries traffic or tries to.
    pub fn activity(&self) -> u64 {
        let Self { carried, attempted, tunnel_packets, tunnel_drops, refused, .. } = self;
        let counters = [&carried.bytes_to_target, &carried.bytes_to_source, attempted, tunnel_packets];
        counters.into_iter().chain(tunnel_drops.values()).chain(refused.values()).fold(0, |sum, n| sum.wrapping_add(*n))
    }
}

pub type Traffic = BTreeMap<ServiceId, ServiceTraffic>;

/// The target peers that respond but cannot reach the destinations of a service, each with that service.
pub type CutOff = BTreeSet<(ServiceId, PeerId)>;

/// The client and the destination of a flow, and the service, target peer and transport that carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowEnds {
    pub service: ServiceId,
    pub target: PeerId,
    pub carrier: FlowCarrier,
    /// The IP protocol number.
    pub protocol: u8,
    pub client: SocketAddr,
    /// The flow's destination. The port is 0 if the packets have none, as with non-initial fragments.
    pub destination: SocketAddr,
}

impl FlowEnds {
    /// Returns the account of the usage record for this flow, whose other end is `peer`.
    pub fn account(&self, peer: PeerId) -> Account {
        Account::of(peer, self.client.ip(), self.destination.ip(), Port::new(self.protocol, self.destination.port()))
    }
}

/// A flow that the data plane reports, which is one TCP connection or the datagrams between one client and one destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flow {
    /// The flow's ID, which is unique among all flows since the data plane started.
    pub number: u64,
    pub ends: FlowEnds,
    pub state: FlowState,
    pub carried: Carried,
    /// The RTT between the two peers, if the flow is open and its transport measures RTT.
    pub round_trip: Option<Duration>,
    pub started_at: UnixTime,
    pub ended_at: Option<UnixTime>,
    /// How the flow ended, or why it was rejected.
    pub reason: Option<Cow<'static, str>>,
}

/// What this agent has observed of one TCP flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedFlow {
    /// The same number as in [`Flow`].
    pub number: u64,
    pub ends: FlowEnds,
    /// The peer at the other end of the flow.
    pub peer: PeerId,
    /// The time since the flow was opened. It tells apart flows that have used the same ports.
    pub age: Duration,
    pub is_open: bool,
    pub record: Record,
}

/// Selects which flows to list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowFilter {
    pub service: Option<ServiceId>,
    pub state: Option<FlowState>,
    /// Whether to list only open flows, sorted by their current throughput, highest first.
    pub busiest: bool,
    /// The maximum number of flows to return.
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Flows {
    /// The flows that match the filter, starting with the flow that began or ended most recently.
    pub flows: Vec<Flow>,
    /// The number of open flows, counting only the selected service if the filter names one.
    pub open: usize,
}

/// The transport that `auto` has selected for flows to a peer, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub transport: Transport,
    pub reason: String,
    /// How long the peer has left this agent's UDP packets without a response.
    pub unanswered: Duration,
    /// The limit on UDP, if that is the reason for the choice.
    pub throttle: Option<Throttle>,
}

/// A limit on the rate of UDP between this agent and a target peer, which does not apply to TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Throttle {
    /// Whether the limit was found in the direction to the target peer, rather than from it.
    pub to_target: bool,
    /// The rate of payload that `kcp` delivers under the limit.
    pub bytes_per_s: u64,
}

impl Throttle {
    /// Describes the limit as a clause, in which `peer` names the target peer.
    pub fn describe(&self, peer: &str) -> String {
        let (direction, mbps) = (if self.to_target { "to" } else { "from" }, self.bytes_per_s as f64 * 8e-6);
        format!("UDP {direction} {peer} is throttled to about {mbps:.1} Mbit/s")
    }
}

/// The payload bytes that each transport has delivered in one direction between this agent and a target peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Delivered {
    /// The bytes of all streams of the current `kcp` session. A new session starts at zero.
    pub kcp: u64,
    /// The bytes of the flows over `tcp`.
    pub tcp: u64,
    /// The minimum RTT of the `kcp` session.
    pub round_trip: Duration,
}

/// The result of probing a peer over a transport or the IP tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Echo {
    pub round_trip: Duration,
    /// The address at which a probe reached the peer.
    pub at: Option<SocketAddr>,
    /// The size in bytes of the largest packet that fits the path to the peer.
    pub mtu: Option<u32>,
    /// The number of packets that were sent to probe the peer.
    pub sent: u32,
    /// The number of packets that had to be retransmitted while probing the peer.
    pub lost: u32,
}

/// The path MTU to a peer that the IP tunnel's probes have found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelMtu {
    /// The size in bytes of the largest packet inside the tunnel that fits one datagram.
    pub inner: u16,
    /// The size in bytes of that datagram with its IP header.
    pub outer: u16,
    /// Whether the path drops larger datagrams without an ICMP error.
    pub is_black_hole: bool,
}

/// How many of the IP tunnel's probes to a peer got no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelLoss {
    pub sent: u32,
    pub lost: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EchoError {
    #[error("{0}")]
    Silent(String),
    /// The probe could not run, because the transport or the IP tunnel is not available for the given reason.
    #[error("{0}")]
    Off(&'static str),
}

/// The result of a test connection that the agent opened through a service, in the same way as for a real client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dialled {
    pub took: Duration,
    /// Why the test connection through a service was not opened, or `None` if the server accepted it.
    pub refused: Option<NotOpened>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotOpened {
    /// Where the test connection through a service failed: `agent` (this agent), `path`, `target` (the target peer) or `server`.
    pub by: &'static str,
    /// The reason why the test connection failed, as the label value that the metrics use.
    pub reason: &'static str,
    pub message: String,
}

/// An interface for querying the data plane and probing peers. It can still be called after the data plane has stopped.
/// Its probes use the same sockets and sessions as services.
pub trait Questions: Send + Sync + 'static {
    fn traffic(&self) -> Traffic;
    fn flows(&self, filter: &FlowFilter) -> Flows;
    /// Returns the open and ended TCP flows whose client and destination are wanted.
    fn observed_flows(&self, is_wanted: &dyn Fn(&FlowEnds) -> bool) -> Vec<ObservedFlow>;
    /// Returns what the TCP flows of each service have waited for since the data plane started.
    fn waits_by_service(&self) -> BTreeMap<ServiceId, WaitTimes>;
    /// Returns the record of the TCP handshakes for which the proxy has waited.
    fn handshakes(&self) -> Option<Arc<Handshakes>>;
    /// Returns the bytes that the flows have carried since the last call.
    fn take_accounts(&self) -> Accounts;
    /// Returns how many connections and datagram flows this host's policy has refused, by rule.
    fn policy_refusals(&self) -> BTreeMap<String, u64>;

    /// Returns the address at which each transport has reached the peer.
    fn arrivals(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)>;
    /// Returns the transport that `auto` selects for new flows of a traffic class.
    fn choice(&self, peer: PeerId, class: TrafficClass) -> Option<Choice>;
    fn cut_off(&self) -> CutOff;
    /// Returns what has been delivered to a target peer or from it, or `None` if there is no `kcp` session with it.
    fn delivered(&self, peer: PeerId, to_target: bool) -> Option<Delivered>;
    /// Tells `auto` whether UDP is throttled on the path to a target peer. Call this periodically while it is, because
    /// each call also moves the open flows that are busy to `tcp`.
    fn set_throttle(&self, peer: PeerId, throttle: Option<Throttle>);
    /// Returns the state of the paths to each peer with which a session is open or wanted.
    fn sessions(&self) -> BTreeMap<PeerId, SessionReport>;
    /// Returns the entry of [`Self::sessions`] for one peer.
    fn session(&self, peer: PeerId) -> Option<SessionReport>;
    /// Makes the session with a peer probe its paths for the next second, even if it has no traffic of its own to send.
    fn watch_paths(&self, peer: PeerId);
    /// Keeps the session with a peer open for another minute.
    fn keep_session(&self, peer: PeerId);
    /// Keeps the session with a peer from trying other ports for the next two seconds.
    fn hold_ports(&self, peer: PeerId);
    /// Tells the data plane that [`Detours::upkeep`] has changed for some peer.
    fn on_upkeep_changed(&self);
    /// Takes bytes from the memory budget until the returned guard is dropped. If `is_optional` is set and memory is scarce, it
    /// takes nothing and returns `None`.
    fn charge_memory(&self, bytes: usize, is_optional: bool) -> Option<Box<dyn Send>>;
    /// Tells the data plane that [`Detours::relays`] or [`Detours::neighbour_address`] has changed for a peer.
    fn on_detours_changed(&self, peer: PeerId);

    /// Tells the data plane that a relayed channel to a peer has opened or ended, so that it renews its pooled TCP connections.
    fn on_relay_changed(&self, peer: PeerId);
    /// Tells the data plane this host's uplinks.
    fn set_host_uplinks(&self, uplinks: HostUplinks);
    /// Gives the old data plane, which is draining after a reload, a local connection to the data plane of the new agent process.
    fn take_next(&self, stream: BoxStream);
    /// Ends the early ACKs of an inline server, and waits until what it has acknowledged is delivered, within the limits of a stop.
    fn drain_bursts(&self, ending: Ending) -> BoxFuture<'_, ()>;
    /// Returns what an inline server has done with a flow, which has the address of the interface as its local one.
    fn gated(&self, flow: inline::Flow) -> Gated;
    /// Probes a peer over the transport `by`, or over the IP tunnel if `by` is `None`.
    fn echo(&self, peer: PeerId, by: Option<Transport>) -> BoxFuture<'_, Result<Echo, EchoError>>;
    /// Probes the IP tunnel's path MTU. Returns `None` if the peer answers no probes.
    fn tunnel_mtu(&self, peer: PeerId) -> BoxFuture<'_, Option<TunnelMtu>>;
    /// Measures the loss on the IP tunnel's path. Returns `None` if the peer answers no probes.
    fn tunnel_loss(&self, peer: PeerId) -> BoxFuture<'_, Option<TunnelLoss>>;
    /// Starts a simulated voice call with a peer, through the session or, with `is_direct`, in plain UDP that bypasses it. The
    /// returned watch lists the packets sent so far, and dropping it ends the call.
    fn test_call(&self, peer: PeerId, is_direct: bool) -> BoxFuture<'_, Result<watch::Receiver<Vec<Trip>>, EchoError>>;
    /// Sends the SYN of a test connection through this host's firewall until that accepts or rejects it. The firewall sees an
    /// alias if there is no `client`.
    fn probe_delivery(&self, client: Option<IpAddr>, dest: SocketAddr) -> BoxFuture<'_, ()>;
    /// Opens a connection to the peer's API over the transport `by`.
    fn call(&self, peer: PeerId, by: Transport) -> BoxFuture<'_, Result<BoxStream, EchoError>>;
    /// Opens and closes a test connection through the service whose route matches. Returns `None` if no route matches.
    fn dial(&self, client: SocketAddr, dest: SocketAddr) -> BoxFuture<'_, Option<Dialled>>;
}

/// A running data plane. Dropping it ends every flow.
pub trait RunningEngines: Send + Sync + 'static {
    fn intercept_ports(&self) -> InterceptPorts;
    /// Returns whether the TCP proxy delays the SYN-ACK to a captured client until it knows that the destination
    /// accepts the connection. That holds for engines without a proxy too.
    fn answers_clients(&self) -> bool {
        true
    }
    /// Returns a watch on the state of the IP tunnel.
    fn tunnel(&self) -> watch::Receiver<TunnelState> {
        watch::Sender::default().subscribe()
    }
    /// Starts draining for a reload: releases all ports to the new process and accepts no new flows. Open flows
    /// continue if they can.
    fn retire(&self) -> BoxFuture<'_, ()>;
    /// Waits until the old data plane has drained all of its flows after a reload. Call this once the new agent process
    /// is serving.
    fn finished(&self) -> BoxFuture<'_, ()>;
    /// Returns the interface for querying the data plane, or `None` if it has none.
    fn questions(&self) -> Option<Arc<dyn Questions>> {
        None
    }
    /// Before a clean shutdown, delivers the buffered data of flows whose senders have already finished writing.
    /// Arctic's kernel rules must still be in place. The method has its own timeout.
    fn finish_deliveries(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    fn shutdown(self: Box<Self>) -> BoxFuture<'static, ()>;
}
