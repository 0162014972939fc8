use super::{BoxFuture, BoxStream};
use arctic_core::wire::perf::Sent;
use arctic_core::{
    model::{DataPorts, Findings, FlowCarrier, FlowState, PeerId, ServiceId, SigningKey, Transport, UnixTime},
    routing::Forwarding,
    wire::detour::DatagramPort,
};
use std::{borrow::Cow, collections::BTreeMap, io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};
use tokio::sync::watch;

/// Other ways to peers than their endpoints.
pub trait Detours: Send + Sync + 'static {
    /// Whether the peer answers at none of its endpoints, and is called by another way.
    fn serves(&self, _peer: PeerId) -> bool {
        false
    }
    /// Whether the peer cannot begin, and this host keeps the way to it open.
    fn keeps_open(&self, _peer: PeerId) -> bool {
        false
    }
    /// A port of this host that takes datagrams for the peer, where no other way leads to it.
    fn datagrams_to(&self, _peer: PeerId, _port: DatagramPort) -> Option<SocketAddr> {
        None
    }
    fn connect(&self, _peer: PeerId) -> BoxFuture<'_, io::Result<BoxStream>> {
        Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) })
    }
    /// A peer calls the API of this host by a data plane.
    fn take_call(&self, _stream: BoxStream) {}
}

/// There are none.
impl Detours for () {}

/// What the data planes need once, when they start.
#[derive(Clone)]
pub struct EngineSetup {
    pub local: PeerId,
    pub key: SigningKey,
    /// Port 0 = any (tests).
    pub ports: DataPorts,
    /// The fwmark of the agent's own sockets; 0 = none, for tests without CAP_NET_ADMIN.
    pub own_mark: u32,
    /// The agent's own ports: never dialled at any address of this host. The engines add those they listen on.
    pub forbidden_ports: Vec<u16>,
    /// Where they tell what stands in their way.
    pub findings: Findings,
    pub detours: Arc<dyn Detours>,
    /// Where they keep what paths carried, for their next start.
    pub known_paths: Option<PathBuf>,
    /// Streams to the engines of this host that have retired and go on with what they carry, one to each process.
    pub retired: ReachRetired,
}

pub type ReachRetired = Arc<dyn Fn() -> Vec<BoxStream> + Send + Sync>;

/// Where captured connections are to be sent: loopback ports of the intercept listeners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterceptPorts {
    pub v4: u16,
    /// Absent where the host has no IPv6.
    pub v6: Option<u16>,
}

/// How the IP tunnel does.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum TunnelState {
    /// There is none.
    #[default]
    Off,
    /// It does not run, and why.
    Failed(String),
    /// It runs; packets go in and out by this device.
    Ready {
        device: String,
        index: u32,
        /// Peers that were asked and do not answer, with where.
        silent: BTreeMap<PeerId, SocketAddr>,
    },
}

/// Starts the data planes of one host.
pub trait Engines: Send + Sync + 'static {
    /// Keeps the port of the IP tunnel open until the engines start, so that a path probe finds it open from the start
    /// of the agent (dataplane.md §3). What it gives is dropped just before `start`.
    fn reserve(&self, _ports: DataPorts, _own_mark: u32) -> io::Result<Box<dyn Send>> {
        Ok(Box::new(()))
    }
    fn start(
        &self,
        setup: EngineSetup,
        forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>>;
    /// Whether the kernel offers the BBR congestion controller.
    fn offers_bbr(&self) -> bool {
        false
    }
    /// Prepares a connection for a throughput measurement. A plain TCP connection gets the socket options that an
    /// application would have, and uses BBR if `bbr` is set.
    fn prepare_measurement(&self, _stream: BoxStream, _bbr: bool) -> io::Result<MeasuredStream> {
        Err(io::Error::new(io::ErrorKind::Unsupported, "this data plane cannot measure throughput"))
    }
}

/// A connection whose throughput is measured.
pub struct MeasuredStream {
    pub stream: BoxStream,
    /// Reads the kernel's counters for the connection. They are zero for `kcp`, which has no socket of its own.
    pub counters: Box<dyn Fn() -> Sent + Send + Sync>,
}

/// Payload both ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Carried {
    pub bytes_to_target: u64,
    pub bytes_to_source: u64,
    /// Bits a second, over the last seconds.
    pub bps_to_target: u64,
    pub bps_to_source: u64,
}

/// What was carried of one service, as seen by this peer as its source or its target, since the engines started.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ServiceTraffic {
    pub carried: Carried,
    /// Streams opened, and those open now.
    pub opened: u64,
    pub active: u64,
    /// Packets that the IP tunnel carried, and those that it dropped, by reason.
    pub tunnel_packets: u64,
    /// Lost packets that parity brought back here, and the bytes of parity that were sent from here.
    pub tunnel_repaired: u64,
    pub tunnel_parity_bytes: u64,
    pub tunnel_drops: BTreeMap<&'static str, u64>,
    /// Flows that were refused, by reason.
    pub refused: BTreeMap<&'static str, u64>,
}

pub type Traffic = BTreeMap<ServiceId, ServiceTraffic>;

/// Who speaks with whom, and through what.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowEnds {
    pub service: ServiceId,
    pub target: PeerId,
    pub carrier: FlowCarrier,
    /// Its number in IP packets.
    pub protocol: u8,
    pub client: SocketAddr,
    /// Port 0 where the protocol has none, as for later fragments.
    pub destination: SocketAddr,
}

/// One connection or exchange of datagrams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flow {
    /// Tells it from others since the engines started.
    pub number: u64,
    pub ends: FlowEnds,
    pub state: FlowState,
    pub carried: Carried,
    /// Between the two peers, while it is open and where its carrier measures it.
    pub round_trip: Option<Duration>,
    pub started_at: UnixTime,
    pub ended_at: Option<UnixTime>,
    /// How it ended, or why it was refused.
    pub reason: Option<Cow<'static, str>>,
}

/// Which flows are asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowFilter {
    pub service: Option<ServiceId>,
    pub state: Option<FlowState>,
    /// Only open ones, the one that carries most at present first.
    pub busiest: bool,
    /// How many at most.
    pub limit: usize,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Flows {
    /// The one that began or ended last comes first.
    pub flows: Vec<Flow>,
    /// How many are open, of the service if one is asked for.
    pub open: usize,
}

/// What carries flows to a peer where that is left to the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub transport: Transport,
    pub reason: String,
    /// How long the peer has owed an answer by UDP.
    pub unanswered: Duration,
}

/// An answer to a question by a way that services take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Echo {
    pub round_trip: Duration,
    /// Where the peer was reached.
    pub at: Option<SocketAddr>,
    /// The largest packet on the way there.
    pub mtu: Option<u32>,
    /// Packets of the question, and those of them that had to be sent again.
    pub sent: u32,
    pub lost: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EchoError {
    #[error("{0}")]
    Silent(String),
    #[error("the peer's agent is too old to respond unless a service leads to it: upgrade that agent")]
    TooOld,
    /// There is no such way, and why.
    #[error("{0}")]
    Off(&'static str),
}

/// What became of a connection that was opened as for a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dialled {
    pub took: Duration,
    /// Absent where the server has answered.
    pub refused: Option<NotOpened>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotOpened {
    /// `agent` (the called one), `path`, `target` (its agent) or `server`.
    pub by: &'static str,
    /// As metrics count it.
    pub reason: &'static str,
    pub message: String,
}

/// What can be asked of engines, also once they are gone. Questions to peers go by the very sockets and sessions that
/// services use.
pub trait Questions: Send + Sync + 'static {
    fn traffic(&self) -> Traffic;
    fn flows(&self, filter: &FlowFilter) -> Flows;
    /// Where a peer has taken what services carry to it.
    fn arrivals(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)>;
    fn choice(&self, peer: PeerId) -> Option<Choice>;
    /// How many connections would end if they retired.
    fn ending(&self) -> u64;
    /// Gives retired engines the stream by which the next ones reach them.
    fn take_next(&self, stream: BoxStream);
    /// `by`: none is the IP tunnel.
    fn echo(&self, peer: PeerId, by: Option<Transport>) -> BoxFuture<'_, Result<Echo, EchoError>>;
    /// A connection to the API of the peer's agent.
    fn call(&self, peer: PeerId, by: Transport) -> BoxFuture<'_, Result<BoxStream, EchoError>>;
    /// Opens a connection by the service whose route takes it, and ends it; absent where there is none.
    fn dial(&self, client: SocketAddr, dest: SocketAddr) -> BoxFuture<'_, Option<Dialled>>;
}

/// Data planes that run; dropping them ends every flow.
pub trait RunningEngines: Send + Sync + 'static {
    fn intercept_ports(&self) -> InterceptPorts;
    /// Whether they take answers to captured openings from the kernel, to pass them on when the destination is known to
    /// answer.
    fn answers_clients(&self) -> bool {
        false
    }
    /// The IP tunnel, from now on.
    fn tunnel(&self) -> watch::Receiver<TunnelState> {
        watch::Sender::default().subscribe()
    }
    /// Leaves all ports to the next engines and takes nothing new; what can go on goes on.
    fn retire(&self) -> BoxFuture<'_, ()>;
    /// The next engines serve; ready once these, which are retired, carry nothing any more. `reached`: the next ones hand on
    /// what arrives for these, by a stream.
    fn finished(&self, reached: bool) -> BoxFuture<'_, ()>;
    /// Absent where there is no real network.
    fn questions(&self) -> Option<Arc<dyn Questions>> {
        None
    }
    /// Delivers what senders have finished, before an orderly stop. It needs the kernel rules, and ends within its own timeout.
    fn finish_deliveries(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    fn shutdown(self: Box<Self>) -> BoxFuture<'static, ()>;
}
