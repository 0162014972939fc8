//! Moves IP packets between the TUN device and the peers (dataplane.md §3).
//!
//! This module keeps the device and reads it. `packets` takes each packet through the *gate*, which matches it to a service,
//! drops what is not allowed and translates alias addresses, and then through the bandwidth limits. `exchanges` lists the flows
//! that have passed. `treatment` finds a packet's flow and class. `tracking` and `saved` carry aliases and flows over to the next
//! process. `origins` helps to tell TCP that is carried as packets from that for the proxy. `bursts` suggests offloads.

mod answered;
mod bursts;
mod exchanges;
mod origins;
mod packets;
mod reopened;
mod replay;
mod saved;
pub(crate) mod tracking;
mod treatment;

pub(crate) use treatment::treatment_of;

use crate::{
    firewall::Firewall,
    host::Host,
    lifecycle::Phase,
    output::{Output, with_output},
    platform::Device,
    session::{Batch, Sessions},
    shaper::Shaper,
    snapshots::Snapshots,
    stats::Refusal,
    syn_queue::SynQueue,
};
use arctic_core::{
    model::{Family, Findings, LocalPort, PeerId, alias_network, lock, with_causes},
    wire::ip::{TCP, UDP},
};
use arctic_host::{
    env::{Handshake, TunnelState},
    kernel::probe_aliases,
};
use arctic_transport::{
    datagrams::Received,
    iptun::{
        TunnelRefusal,
        offload::{FRAME_HEADER_BYTES, FRAME_MAX_BYTES, GsoSegments},
        packet::Header,
    },
};
use bursts::Bursts;
use packets::{Packets, QueuedPacket};
use std::{
    convert::Infallible,
    io, iter,
    sync::{Arc, Mutex, PoisonError, RwLock},
    time::Duration,
};
use tokio::{
    sync::{mpsc, watch},
    task::yield_now,
    time::{Instant, MissedTickBehavior, interval, sleep},
};
use tracking::Tracking;

/// The pause before the first restart of a failed IP tunnel. It doubles with each further failure (operations.md §2).
const TUNNEL_RETRY_FIRST: Duration = Duration::from_secs(1);
/// The longest pause between two attempts to restart a failed IP tunnel.
const TUNNEL_RETRY_LONGEST: Duration = Duration::from_secs(60);
/// How often the IP tunnel checks that its TUN device exists, publishes its state and expires idle flows.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a reload keeps the old TUN device after the new process has begun to serve, and how often the
/// old process checks whether its device has been replaced.
const PARKED_MAX: Duration = Duration::from_secs(10);
const PARKED_POLL: Duration = Duration::from_millis(20);
/// The number of packets that are read from the device before they are sent. The last GSO frame may exceed it.
const BATCH_PACKETS: usize = 64;
/// The size of the largest packet that the TUN device delivers.
const PACKET_MAX_BYTES: usize = 65_535;
const TCP_FLAGS_OFFSET: usize = 13;
const TCP_SYN: u8 = 0x02;

/// The reason why the IP tunnel is not running.
#[derive(Debug, thiserror::Error)]
enum TunnelError {
    #[error("port {port}/udp for the IP tunnel cannot be bound; free it, or set IPTUN_PORT to another port")]
    Bind { port: u16, source: io::Error },
    #[error("cannot create the IP tunnel's TUN device")]
    Device(#[source] io::Error),
    #[error("the IP tunnel's TUN device has disappeared")]
    DeviceGone(#[source] io::Error),
}

/// The parts of the TCP proxy that use the tunnel's device.
pub(crate) struct ForProxy {
    pub syns: Arc<SynQueue>,
    pub firewall: Arc<Firewall>,
}

pub(crate) struct Tunnel {
    sessions: Arc<Sessions>,
    /// A peer's task holds the read lock until it has written its batch.
    device: RwLock<Option<Arc<Device>>>,
    packets: Mutex<Packets>,
    proxy: ForProxy,
    findings: Findings,
    state: watch::Sender<TunnelState>,
}

impl Tunnel {
    /// Runs the IP tunnel until a reload or shutdown, and restarts it whenever it fails.
    pub(crate) fn start(
        host: Arc<Host>,
        sessions: Arc<Sessions>,
        shaper: Arc<Shaper>,
        proxy: ForProxy,
        tracking: Tracking,
        findings: Findings,
        state: watch::Sender<TunnelState>,
    ) -> Arc<Self> {
        // The channel can be unbounded, because the rate limiters already limit how many packets they release into it.
        let (admit, admitted) = mpsc::unbounded_channel();
        let packets = Mutex::new(Packets::new(host, sessions.clone(), shaper, admit));
        let tunnel = Arc::new(Self { sessions, device: RwLock::default(), packets, proxy, findings, state });
        tunnel.sessions.lifecycle.spawn_service(tunnel.clone().serve(tracking, admitted));
        tunnel
    }

    /// Writes the packets of a peer to the device, if the gate lets them pass.
    pub(crate) fn deliver(&self, peer: PeerId, batch: &mut Batch<Received>) {
        let Some(device) = &*self.device.read().unwrap_or_else(PoisonError::into_inner) else { return };
        self.with_output(device, |out| {
            let mut packets = lock(&self.packets);
            batch.iter_mut().for_each(|(received, packet)| packets.take_from_peer(out, peer, packet, received));
            packets.count();
        });
    }

    /// Runs `work`, and then writes and sends the packets that it has let pass.
    fn with_output<T>(&self, device: &Device, work: impl FnOnce(&mut Output<'_>) -> T) -> T {
        with_output(&self.sessions, device.joins_datagrams(), |out| {
            let result = work(out);

            // A reload of the firewall can delete Arctic's rules, and the notification of that comes too late.
            let lacks_rules = out.may_be_blocked && self.proxy.firewall.lacks_rules();
            if lacks_rules {
                lock(&self.packets).announced.clear();
            }
            out.gro_batch.drain(|frame| {
                if lacks_rules && needs_rules(frame) {
                    return;
                }
                if let Err(e) = device.write(frame) {
                    // Either the kernel rejected this frame, or the device has disappeared, which the next read reports.
                    tracing::debug!("cannot write a frame of {} bytes to the TUN device: {e}", frame.len());
                }
            });
            result
        })
    }

    async fn serve(self: Arc<Self>, mut tracking: Tracking, mut admitted: mpsc::UnboundedReceiver<QueuedPacket>) {
        tracking.restore(&self.packets).await;
        let restarting = async {
            let mut pause = TUNNEL_RETRY_FIRST;
            loop {
                let Err(failed) = self.run(&mut admitted).await;
                if self.take_device().is_some() {
                    pause = TUNNEL_RETRY_FIRST;
                }
                self.publish(TunnelState::Failed(with_causes(&failed)));
                sleep(pause).await;
                pause = (pause * 2).min(TUNNEL_RETRY_LONGEST);
            }
        };
        let relaying = self.proxy.firewall.serve_predecessors();
        let replaying = replay::serve(&self.sessions.platform, &self.sessions.forwarding, &self.findings);
        let cleaning = reopened::serve(&self.sessions.platform, &self.findings);
        let serving =
            async { tokio::join!(restarting, tracking.maintain(&self.packets), relaying, replaying, cleaning) };
        self.sessions.lifecycle.run_until(Phase::is_retired, serving).await;
        let device = self.take_device();
        tracking.save(&self.packets).await;
        if let Some(device) = device.filter(|_| !self.sessions.lifecycle.phase().is_stopping()) {
            self.park(device);
        }
        self.state.send_replace(TunnelState::Off);
    }

    /// Ends the peers' writes to the device, and waits for those that have begun. Call this after [`Self::run`] has ended. A later
    /// packet could add a conntrack entry that [`Tracking::save`] has missed, and its client would then get another alias.
    fn take_device(&self) -> Option<Arc<Device>> {
        self.proxy.firewall.detach();
        self.device.write().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Keeps the TUN device and its routes during a reload until the new process has a tunnel, so that no packet takes plain
    /// routing.
    fn park(&self, device: Arc<Device>) {
        let Device::Linux(tun) = &*device else { return };
        let parked = match tun.park() {
            Ok(parked) => parked,
            Err(e) => {
                return tracing::warn!("cannot keep the TUN device, so plain routing applies during the reload: {e}");
            }
        };
        drop(device);
        let lifecycle = self.sessions.lifecycle.clone();
        self.sessions.lifecycle.spawn_flow(async move {
            // If no process ever serves, the reload is abandoned, which cancels this task.
            let overdue = async {
                lifecycle.reached(Phase::is_draining).await;
                sleep(PARKED_MAX).await;
            };
            let taken_over = async {
                while !parked.has_successor() {
                    sleep(PARKED_POLL).await;
                }
            };
            tokio::select! {
                biased;
                () = taken_over => {}
                () = overdue => {}
            }
        });
    }

    /// Passes a client's TCP segment to the proxy, or queues it.
    fn queue_tcp(&self, packet: &[u8], Header { source, dest, len, transport, .. }: Header) {
        let is_later = packet.get(transport + TCP_FLAGS_OFFSET).is_some_and(|flags| flags & TCP_SYN == 0);
        if is_later && self.proxy.syns.reinject_at_once(source, dest, &packet[..len]) {
            return;
        }
        if !is_later && let Some(&[_, _, high, low, ..]) = packet.get(transport..) {
            let handshake = Handshake { client: source, dest: (dest, u16::from_be_bytes([high, low])).into() };
            self.sessions.counters.handshakes.with_clients.begin(handshake, Instant::now());
        }
        if !self.proxy.syns.push(source, dest, &packet[..len]) {
            self.sessions.counters.refuse(Refusal::Busy, format_args!("too many SYNs of {source} are waiting"));
        }
    }

    fn publish(&self, latest: TunnelState) {
        self.state.send_if_modified(|state| std::mem::replace(state, latest) != *state);
    }

    fn bind(&self) -> Result<(), TunnelError> {
        let sessions = &self.sessions;
        let port = sessions.sockets.port;
        if sessions.sockets.get(LocalPort::Main).is_none() {
            let bound = sessions.platform.bind(port, sessions.sockets.mark).and_then(|socket| sessions.listen(socket));
            bound.map_err(|source| TunnelError::Bind { port, source })?;
        }
        Ok(())
    }

    /// Creates the TUN device and serves it until it fails. It runs even if the UDP port cannot be bound, because TCP needs the
    /// device.
    async fn run(&self, admitted: &mut mpsc::UnboundedReceiver<QueuedPacket>) -> Result<Infallible, TunnelError> {
        let sessions = &self.sessions;
        // The sessions need the port even without a device. The timer below tries again and reports a failure.
        let _ = self.bind();
        let device = Arc::new(sessions.platform.create_device().map_err(TunnelError::Device)?);
        *self.device.write().unwrap_or_else(PoisonError::into_inner) = Some(device.clone());
        let (mut forwarding, mut check_timer) = (sessions.forwarding.clone(), interval(CHECK_INTERVAL));
        let mut is_configured = self.follow(&mut forwarding);
        check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut frame, mut packet) = (vec![0; FRAME_MAX_BYTES], vec![0; PACKET_MAX_BYTES]);
        let mut bursts = Bursts::new(self.findings.clone(), sessions.sockets.mark);
        loop {
            tokio::select! {
                biased;
                Ok(()) = forwarding.changed() => is_configured = self.follow(&mut forwarding),
                _ = check_timer.tick() => {
                    self.proxy.firewall.attach(&device, &forwarding.borrow());
                    if device.joins_datagrams() && sessions.platform.has_tcp_proxy() {
                        bursts.handle_second();
                    }
                    let (device, index) = device.check().map_err(TunnelError::DeviceGone)?;
                    lock(&self.packets).handle_second();
                    let (silent, over_tcp) = self.sessions.silent();
                    self.publish(match self.bind() {
                        Ok(()) => TunnelState::Ready { device, index, silent, over_tcp },
                        Err(failed) => TunnelState::Failed(with_causes(&failed)),
                    });
                }
                Some(first) = admitted.recv() => self.with_output(&device, |out| {
                    let waiting = iter::once(first).chain(iter::from_fn(|| admitted.try_recv().ok()));
                    waiting.take(BATCH_PACKETS).for_each(|queued| lock(&self.packets).hand_on(out, queued));
                }),
                ready = device.readable(), if is_configured => ready.map_err(TunnelError::DeviceGone)?,
            }
            // After a reload, the old rules fill the device at once. Without the services, TCP as packets would be taken for
            // the proxy's, which resets it.
            if !is_configured {
                continue;
            }
            let has_more =
                self.with_output(&device, |out| self.read_device(&device, out, &mut bursts, &mut frame, &mut packet));
            lock(&self.packets).count();
            if has_more.map_err(TunnelError::DeviceGone)? {
                yield_now().await;
            }
        }
    }

    /// Applies the latest configuration, and returns whether the agent has supplied one yet.
    fn follow(&self, forwarding: &mut Snapshots) -> bool {
        let latest = forwarding.borrow_and_update().clone();
        let is_configured = latest.revision > 0 || !latest.services.is_empty();
        lock(&self.packets).follow(latest);
        is_configured
    }

    /// Handles one batch of packets from the device, and returns whether there may be more.
    fn read_device(
        &self,
        device: &Device,
        out: &mut Output<'_>,
        bursts: &mut Bursts,
        frame: &mut [u8],
        packet: &mut [u8],
    ) -> io::Result<bool> {
        let mut count = 0;
        bursts.begin_batch();
        while count < BATCH_PACKETS {
            let frame_len = match device.try_read(frame) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                read => read?,
            };
            let (mut packets, before) = (lock(&self.packets), count);
            match GsoSegments::of(&mut frame[..frame_len]) {
                Ok(mut segments) => {
                    while let Some(len) = segments.next_into(packet) {
                        count += 1;
                        let packet = &mut packet[..len];
                        match Header::parse(packet) {
                            Ok(header) if is_about_probe(&header) => self.proxy.firewall.take_response(packet, &header),
                            Ok(header)
                                if may_be_for_proxy(&header) && !packets.carries_segment(out.now, packet, &header) =>
                            {
                                self.queue_tcp(packet, header)
                            }
                            Ok(header) => {
                                if header.protocol == UDP && FRAME_HEADER_BYTES + len == frame_len {
                                    bursts.note(&header);
                                }
                                packets.take_from_device(out, packet, header);
                            }
                            Err(reason) => packets.refuse(reason, None),
                        }
                    }
                }
                Err(_) => packets.refuse(TunnelRefusal::Malformed, None),
            }
            count = count.max(before + 1);
        }
        Ok(true)
    }
}

/// Returns whether a frame comes from an alias, or announces one.
fn needs_rules(frame: &[u8]) -> bool {
    let is_alias = |ip| alias_network(Family::of(ip)).contains(&ip);
    Header::parse(&frame[FRAME_HEADER_BYTES..]).map_or(true, |header| is_alias(header.source) || is_alias(header.dest))
}

fn is_about_probe(header: &Header) -> bool {
    let family = Family::of(header.dest);
    header.protocol != UDP && probe_aliases(family).contains(&header.dest)
}

fn may_be_for_proxy(header: &Header) -> bool {
    header.protocol == TCP && !alias_network(Family::of(header.dest)).contains(&header.dest)
}
