//! Sends the probe of `arctic test` through this host's hooks, as a client's packets would pass them (operations.md §4).
//! `watch` lets the target peer follow it through its own, and `stalls` probes for the handshakes of real clients.

pub mod new_route;
mod stalls;
mod watch;

pub use watch::{Passage, Unwatched, WATCH_PATH, WatchRequest, Watching};

use super::doctor::Doctor;
use crate::{
    reachability::Reachability,
    state::{EngineHandle, Shared},
};
use arctic_core::{
    model::{Finding, PeerId, ServiceId, TcpCapture},
    wire::ip::TCP,
};
use arctic_host::{
    env::{Clock, Handshake, Net},
    kernel::{
        Blockage, Counts, ForeignChain, Hook, Kernel, KernelError, Leg, MarkMask, Milestone, ProbePacket, Trace,
        Tracer, Watched,
    },
};
use arctic_reconcile::{Status, samples::TUNNEL_PREFIX};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

/// The source ports of probes. Servers rarely listen here, and Linux gives these ports to no client.
const PORTS: Range<u16> = 61_100..65_100;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a packet must be missing before it counts as dropped. A rule may have queued it for another program.
const DROPPED_AFTER: Duration = Duration::from_millis(300);
/// How long the agent may take to pass a SYN on.
const SEGMENT_WITHIN: Duration = Duration::from_secs(3);
const DATAGRAMS: u32 = 3;
const DATAGRAM_INTERVAL: Duration = Duration::from_secs(1);

/// The place where a firewall has dropped a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stop {
    pub host: String,
    pub hook: String,
    pub chains: Vec<String>,
    pub cause: String,
    /// This is never taken from a peer, which could otherwise have the operator run any command.
    #[serde(skip)]
    pub fix: Option<String>,
}

/// What has become of a probe at the source peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fate {
    /// A TCP handshake has passed the firewall, or a datagram's reply has.
    Passed,
    Dropped(Blockage),
    /// The probe has passed prerouting, but the kernel has not routed it.
    NotRouted,
    /// The probe has left by plain routing.
    Bypassed,
    /// Destination NAT has sent the probe elsewhere.
    Translated,
    /// A datagram has gone into the tunnel, and an ICMP error has come back.
    IcmpError,
    /// A datagram has gone into the tunnel, and nothing has come back.
    Unanswered,
}

pub struct ProbeRunner {
    kernel: Arc<dyn Kernel>,
    clock: Arc<dyn Clock>,
    net: Arc<dyn Net>,
    mask: MarkMask,
    /// The agent's TCP ports, which its peers reach by plain routing.
    own_ports: [u16; 2],
    status: Arc<tokio::sync::watch::Sender<Status>>,
    engines: Arc<EngineHandle>,
    reachability: Arc<Reachability>,
    doctor: Arc<Doctor>,
    probes_sent: AtomicU64,
    /// The traces that peers have asked for, by peer and source port.
    watches: Mutex<BTreeMap<(PeerId, u16), Arc<watch::Watch>>>,
    watch_slots: Arc<Semaphore>,
    stalls: tokio::sync::Mutex<BTreeMap<stalls::Side, stalls::History>>,
}

/// A trace whose table is in the kernel.
struct Running {
    trace: Trace,
    tracer: Box<dyn Tracer>,
}

impl ProbeRunner {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>, doctor: &Arc<Doctor>) -> Arc<Self> {
        Arc::new(Self {
            kernel: shared.env.kernel.clone(),
            clock: shared.env.clock.clone(),
            net: shared.env.net.clone(),
            mask: shared.config.fwmark_mask,
            own_ports: [shared.config.api_bind.port(), shared.config.data_ports.tproxy],
            status: shared.status.clone(),
            engines: shared.engines.clone(),
            reachability: reachability.clone(),
            doctor: doctor.clone(),
            probes_sent: AtomicU64::new(0),
            watches: Mutex::default(),
            watch_slots: Arc::new(Semaphore::new(watch::WATCHES_MAX)),
            stalls: tokio::sync::Mutex::default(),
        })
    }

    /// Returns a source port that no recent probe has had.
    pub fn next_port(&self) -> u16 {
        let number = self.probes_sent.fetch_add(1, Relaxed) + self.clock.unix().as_ms() / 1000;
        PORTS.start + (number % PORTS.len() as u64) as u16
    }

    /// Installs the trace that `make` builds from the firewall's chains and the tunnel's device. A simulated kernel has none.
    async fn start(
        &self,
        make: impl FnOnce(Vec<ForeignChain>, Option<&str>) -> Trace,
    ) -> Result<Option<Running>, KernelError> {
        let Some(observer) = self.kernel.observer() else { return Ok(None) };
        self.doctor.note_drops().await;
        let mut links = self.kernel.read_host().await?.links.into_values();
        let device = links.rfind(|link| link.name.starts_with(TUNNEL_PREFIX)).map(|link| link.name);
        let trace = make(observer.read_chains().await?, device.as_deref());
        Ok(Some(Running { tracer: observer.start_trace(trace.table(), self.mask).await?, trace }))
    }

    /// Sends a probe from `client` to `dest`. The proxy's handshake ends on this host, whereas a datagram goes on to the server.
    /// So does a SYN whose route carries TCP as packets.
    pub async fn send(
        &self,
        service: ServiceId,
        protocol: u8,
        client: SocketAddr,
        dest: SocketAddr,
    ) -> Result<Fate, KernelError> {
        let is_own = self.kernel.read_host().await?.addresses().any(|own| own == client.ip());
        let is_forwarded = self.doctor.tcp_capture().is_ok_and(|capture| capture == TcpCapture::Forward);
        let mark = self.status.borrow().fwmarks.get(&service).copied().filter(|_| is_forwarded);
        let starting = self.start(|chains, device| {
            let trace = Trace::at_source(chains, device, protocol, [client, dest]);
            if let Some(mark) = mark {
                trace.forwarding_request(client, self.mask, self.mask.number(mark))
            } else {
                trace
            }
        });
        let Some(running) = starting.await? else { return Ok(Fate::Passed) };
        let is_as_packets = self.engines.forwarding.borrow().tcp_as_packets.contains(&service);
        let fate = match protocol {
            TCP if is_as_packets => running.send_through_tunnel(ProbePacket::Syn, [client, dest]).await,
            TCP => running.shake_hands([client, dest], is_own, mark.is_some()).await,
            _ => running.send_through_tunnel(ProbePacket::Datagram, [client, dest]).await,
        };
        running.tracer.close().await;
        self.doctor.note_drops().await;
        if let Ok(Fate::Dropped(blockage)) = &fate {
            self.doctor.note_dropped_probe(protocol, blockage).await;
        }
        // The proxy has seen the probe's SYN, and must not take it for a client whose handshake has stalled.
        if let Some(handshakes) = self.doctor.handshakes().filter(|_| protocol == TCP) {
            handshakes.with_clients.forget(Handshake { client: client.ip(), dest });
        }
        fate
    }

    /// Describes a drop on this host, which has the name `host`.
    pub async fn stop_at(&self, host: &str, protocol: u8, blockage: &Blockage) -> Stop {
        let Finding { cause, fix, .. } = self.finding(&format!("{host}'s firewall"), protocol, blockage).await;
        let chains = blockage.chains.iter().map(ForeignChain::to_string).collect();
        Stop { host: host.to_owned(), hook: blockage.hook.to_string(), chains, cause, fix: Some(fix) }
    }

    async fn finding(&self, firewall: &str, protocol: u8, blockage: &Blockage) -> Finding {
        let mut all = vec![];
        if let Some(observer) = self.kernel.observer() {
            // Without the list, the advice covers only the hook that has dropped the probe.
            all = observer.read_chains().await.unwrap_or_default();
        }
        self.doctor.describe_drop(firewall, protocol, blockage, &all)
    }
}

impl Running {
    async fn shake_hands(&self, ends: [SocketAddr; 2], is_own: bool, is_forwarded: bool) -> Result<Fate, KernelError> {
        use Hook::{Forward, Input, Output, Postrouting, Prerouting};
        let arriving = if is_own { Leg::Loopback } else { Leg::ToProxy };
        let of_syn: [Step<'_>; 4] = [
            (Watched::Reinjected, &[Output, Postrouting, Prerouting, Input], Leg::Loopback),
            (Watched::Request, &[Output, Forward, Postrouting], Leg::IntoTunnel),
            (Watched::Request, &[Prerouting], if is_own { arriving } else { Leg::IntoTunnel }),
            (Watched::Request, &[Input], arriving),
        ];
        let of_answer: [Step<'_>; 1] = [(Watched::Reply, &[Output, Postrouting], Leg::ReplyToClient)];
        let of_ack: [Step<'_>; 1] = [(Watched::Request, &[Prerouting, Forward, Input], Leg::Established)];
        let of_request: [Step<'_>; 2] = [of_syn[0], (Watched::Request, &Hook::ALL, Leg::Rejudged)];
        let handshake = [
            (ProbePacket::Syn, &of_syn[..], Milestone::Delivered, 1),
            (ProbePacket::SynAck, &of_answer, Milestone::Replied, 1),
            (ProbePacket::Ack, &of_ack, Milestone::Delivered, 2),
            (ProbePacket::Request, &of_request, Milestone::Delivered, 3),
        ];
        // The rest of this host's own connection passes the same loopback rules as its SYN.
        for (packet, steps, goal, times) in
            handshake.into_iter().take(if is_own { 1 } else { 3 + usize::from(is_forwarded) })
        {
            self.tracer.send(packet, ends[0], ends[1]).await?;
            let has_arrived =
                |counts: &Counts| diversion(counts).or((Trace::reached(counts, goal) >= times).then_some(Fate::Passed));
            match self.wait(steps, has_arrived, SEGMENT_WITHIN).await? {
                Some(Fate::Passed) => {}
                Some(fate) => return Ok(fate),
                None => return Err(KernelError::new("following the probe", "it was lost between two hooks")),
            }
        }
        Ok(Fate::Passed)
    }

    async fn send_through_tunnel(&self, packet: ProbePacket, ends: [SocketAddr; 2]) -> Result<Fate, KernelError> {
        let steps: [Step<'_>; 2] =
            [(Watched::Request, &Hook::ALL, Leg::IntoTunnel), (Watched::Reply, &Hook::ALL, Leg::ReplyFromTunnel)];
        let response = |counts: &Counts| {
            let responses = [(Milestone::Replied, Fate::Passed), (Milestone::IcmpError, Fate::IcmpError)];
            diversion(counts)
                .or(responses.into_iter().find(|(goal, _)| Trace::reached(counts, *goal) > 0).map(|(_, fate)| fate))
        };
        for _ in 0..DATAGRAMS {
            self.tracer.send(packet, ends[0], ends[1]).await?;
            if let Some(fate) = self.wait(&steps, response, DATAGRAM_INTERVAL).await? {
                return Ok(fate);
            }
        }
        Ok(Fate::Unanswered)
    }

    /// Waits until a packet has been dropped in one of `steps`, or `arrival` knows its fate. Returns `None` after `within`.
    async fn wait(
        &self,
        steps: &[Step<'_>],
        arrival: impl Fn(&Counts) -> Option<Fate>,
        within: Duration,
    ) -> Result<Option<Fate>, KernelError> {
        let (deadline, mut last_seen) = (Instant::now() + within, Instant::now());
        loop {
            let counts = self.tracer.read().await?;
            let has_entered = |hook| Trace::has_entered(&counts, Watched::Request, hook);
            let is_unrouted = has_entered(Hook::Prerouting) && !has_entered(Hook::Forward) && !has_entered(Hook::Input);
            let missing = self.blockage(&counts, steps).map(Fate::Dropped).or(is_unrouted.then_some(Fate::NotRouted));
            if missing.is_none() {
                last_seen = Instant::now();
                if let fate @ Some(_) = arrival(&counts) {
                    return Ok(fate);
                } else if last_seen >= deadline {
                    return Ok(None);
                }
            } else if last_seen.elapsed() >= DROPPED_AFTER {
                return Ok(missing);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn blockage(&self, counts: &Counts, steps: &[Step<'_>]) -> Option<Blockage> {
        steps.iter().find_map(|&(watched, hooks, leg)| self.trace.blockage(counts, watched, hooks, leg))
    }
}

/// The hooks in which some packets of a probe may be dropped, and the leg of the flow that this would be.
type Step<'a> = (Watched, &'a [Hook], Leg);

/// The steps of a target peer's handshake with a server.
const DIAL_STEPS: [Step<'static>; 2] = [
    (Watched::Dial, &[Hook::Output, Hook::Postrouting], Leg::ToServer),
    (Watched::Reply, &[Hook::Prerouting, Hook::Input], Leg::ReplyFromServer),
];

/// Returns the fate of a request that has passed the firewall, but not on the way of its route.
fn diversion(counts: &Counts) -> Option<Fate> {
    let has_reached = |milestone| Trace::reached(counts, milestone) > 0;
    let has_ended = has_reached(Milestone::Forwarded) || has_reached(Milestone::Delivered);
    if has_ended && has_reached(Milestone::Translated) {
        return Some(Fate::Translated);
    }
    has_reached(Milestone::Forwarded).then_some(Fate::Bypassed)
}
