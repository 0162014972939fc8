//! Carries the traffic between inline servers (docs/internals/inline.md).
//!
//! This module opens the [`Wire`] while the host is an inline server, and takes it through a reload or a stop. `control` and `plans` decide
//! which addresses are taken, `admission` which flows pass, `packets` moves the packets, and `flows` lists and counts them. `connections` follows the TCP
//! connections, `segments` shows them their packets, and `bursts` drives those that get early ACKs, on `streams`.

mod admission;
mod bursts;
mod connections;
mod control;
mod flows;
mod packets;
mod plans;
mod segments;
mod streams;
mod throttles;

use crate::{
    lifecycle::Phase,
    proxy::Source,
    session::{Batch, KcpStream, Sessions},
    snapshots,
};
use admission::Admission;
use arctic_core::{
    model::{Finding, Mono, PeerId, Rng, Way, lock},
    wire::{inline::Pin, ip::TcpEnds},
};
use arctic_host::{
    env::{DELIVERY_MAX, EngineSetup},
    inline::{Ending, InlineStatus, WIRE_CHECK, Wire, WirePlan},
};
use arctic_transport::{datagrams::Received, inline::early_acks::Connection};
use connections::{Connections, Followed, Route};
use futures_util::{StreamExt, stream::FuturesUnordered};
use packets::Packets;
use plans::Control;
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

/// How often the kernel's state is compared with the plan. A change of the nftables table is repaired at once.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
const OPEN_RETRY: Duration = Duration::from_secs(5);
/// How long the old process of a reload waits for the new one to take over the wire, and how often it looks.
const SUCCESSOR_WITHIN: Duration = Duration::from_secs(10);
const SUCCESSOR_POLL: Duration = Duration::from_millis(200);
/// How long after its start an agent looks for the peer of a connection whose bytes were lost.
const PEER_KNOWN_WITHIN: Duration = Duration::from_secs(5);
const DRAIN_POLL: Duration = Duration::from_millis(20);
/// The longest time that a stop waits for the bursts that the peers have begun before they knew of it.
const GOODBYE_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Inline {
    source: Arc<Source>,
    status: watch::Sender<InlineStatus>,
    own_ports: BTreeSet<(u8, u16)>,
    running: Mutex<Option<Arc<Running>>>,
}

/// The state while this host is an inline server.
struct Running {
    source: Arc<Source>,
    status: watch::Sender<InlineStatus>,
    wire: Arc<dyn Wire>,
    connections: Connections,
    streams: streams::Streams,
    /// What the segments that set a pin prove themselves with.
    secret: [u8; 8],
    /// The connections whose held bytes are lost, while nothing resets them. Their peer is unknown, or is left to the next process.
    lost: Mutex<BTreeSet<TcpEnds>>,
    began_at: Mono,
    /// Ends the tasks of the connections.
    ended: CancellationToken,
    control: Mutex<Control>,
    /// Wakes `control`, because a report or new traffic may have changed what is due.
    news: Notify,
    admission: Mutex<Admission>,
    /// Wakes the task of the gate's timers, because an earlier one has been set.
    gate_timer: Notify,
    /// Held from reading a probe until the gate knows it, so that no other thread reports it as missing meanwhile.
    probe_reader: Mutex<()>,
    packets: Mutex<Packets>,
}

impl Inline {
    /// Starts a task that waits until this host is an inline server. `is_reload` says whether an older process hands over.
    pub(crate) fn start(config: &EngineSetup, source: Arc<Source>, rng: Rng, is_reload: bool) -> Arc<Self> {
        let own_ports = plans::own_ports(config);
        let inline =
            Arc::new(Self { source, status: config.inline_status.clone(), own_ports, running: Mutex::default() });
        inline.source.lifecycle.spawn_service(inline.clone().serve(rng, is_reload));
        inline
    }

    /// Takes the inline packets and the reports out of a batch of a peer's datagrams.
    pub(crate) fn deliver(&self, peer: PeerId, batch: &mut Batch<Received>) {
        let running = lock(&self.running).clone();
        running.inspect(|running| running.deliver(peer, batch));
    }

    /// Handles a challenge that has arrived by plain routing.
    pub(crate) fn receive_plain(&self, way: Way, datagram: &[u8]) {
        let running = lock(&self.running).clone();
        running.inspect(|running| running.answer_challenge(way, datagram));
    }

    /// Takes the stream of a peer's burst. `early` is what has followed its header.
    pub(crate) fn accept_burst(&self, stream: KcpStream, peer: PeerId, early: Vec<u8>) {
        if let Some(running) = lock(&self.running).clone() {
            let ended = running.ended.clone();
            let accepting = running.accept_burst(stream, peer, early);
            self.source.lifecycle.spawn_background(async move { _ = ended.run_until_cancelled(accepting).await });
        }
    }

    /// Ends the early ACKs, and waits until the acknowledged bytes have been delivered, or given up within the limits of a stop.
    pub(crate) async fn drain(&self, ending: Ending) {
        let Some(running) = lock(&self.running).clone() else { return };
        let earlier = running.connections.begin_ending(ending);
        if ending == Ending::Stop && earlier != Some(ending) {
            running.say_goodbye();
            let peers = Vec::from_iter(self.source.forwarding.borrow().inline.peers.keys().copied());
            let round_trips =
                peers.into_iter().filter_map(|peer| running.sessions().health(peer)).map(|udp| udp.round_trip);
            sleep(round_trips.max().map_or(Duration::ZERO, |longest| (2 * longest + DRAIN_POLL).min(GOODBYE_MAX)))
                .await;
        }

        let is_awaited = |followed: &Arc<Followed>| ending == Ending::Stop || lock(&followed.state).pin == Pin::Held;
        let deadline = tokio::time::Instant::now() + DELIVERY_MAX;
        while !running.ended.is_cancelled()
            && tokio::time::Instant::now() < deadline
            && running.connections.busy().iter().any(is_awaited)
        {
            sleep(DRAIN_POLL).await;
        }
    }

    async fn serve(self: Arc<Self>, mut rng: Rng, mut is_reload: bool) {
        let Source { lifecycle, forwarding, sessions, .. } = &*self.source;
        let platform = &sessions.platform;
        let first_snapshot = snapshots::until(forwarding, |f| f.revision > 0 || !f.peers.is_empty());
        if lifecycle.run_until(Phase::is_retired, first_snapshot).await.is_some()
            && forwarding.borrow().inline.own.is_none()
        {
            platform.remove_wire().await;
        }

        while lifecycle
            .run_until(Phase::is_retired, snapshots::until(forwarding, |f| f.inline.own.is_some()))
            .await
            .is_some()
        {
            match platform.open_wire(sessions.sockets.mark) {
                Ok(wire) => self.run(wire, rng.fork(), std::mem::take(&mut is_reload)).await,
                Err(e) => {
                    let cause = format!("inline traffic takes plain routing: cannot open its sockets: {e}");
                    let fault = Finding::new(WIRE_CHECK, cause, "arctic agent check");
                    self.status.send_modify(|status| status.faults = Some(vec![fault]));
                    lifecycle.run_until(Phase::is_retired, sleep(OPEN_RETRY)).await;
                }
            }
            self.status.send_replace(InlineStatus::default());
        }
    }

    /// Runs until the host is no inline server any more, or the engine retires.
    async fn run(&self, wire: Arc<dyn Wire>, mut rng: Rng, is_reload: bool) {
        let lifecycle = &self.source.lifecycle;
        // The channel can be unbounded, because the rate limiters already limit how many packets they release into it.
        let (admit, admitted) = mpsc::unbounded_channel();
        let mut admission = Admission::default();
        let inherited = is_reload.then(|| {
            let (mut addresses, flows) = (wire.inherited(), wire.inherited_flows());
            admission.gate.follow_reload(self.source.sessions.now(), flows.as_ref());

            let connections = flows.iter().flatten().filter(|flow| flow.protocol == arctic_core::wire::ip::TCP);
            addresses.extend(connections.map(|flow| flow.remote.ip()));
            addresses
        });
        let running = Arc::new(Running {
            source: self.source.clone(),
            status: self.status.clone(),
            connections: Connections::new(self.source.sessions.budget.clone()),
            streams: Default::default(),
            secret: rng.bytes(),
            lost: Mutex::new(wire.held()),
            began_at: self.source.sessions.now(),
            ended: CancellationToken::new(),
            control: Mutex::new(Control::new(rng, self.own_ports.clone(), inherited)),
            news: Notify::new(),
            admission: Mutex::new(admission),
            gate_timer: Notify::new(),
            probe_reader: Mutex::default(),
            packets: Mutex::new(Packets::new(admit)),
            wire,
        });
        *lock(&self.running) = Some(running.clone());

        let (plans, planned) = watch::channel(None);
        let serving = async {
            let working = async {
                tokio::select! {
                    biased;
                    () = when_woken(running.control(&plans)) => {}
                    never = when_woken(running.serve_gate()) => match never {},
                    never = running.carry(admitted) => match never {},
                }
            };
            lifecycle.run_until(Phase::is_retired, working).await;
            running.ended.cancel();
            drop(plans);
        };
        // The kernel's state is not touched again until the last change has been completed.
        tokio::join!(serving, when_woken(running.keep_applied(planned)));
        *lock(&self.running) = None;
        // A stream would keep its session, and so a draining process.
        running.streams.clear();
        running.connections.busy().iter().for_each(|followed| lock(&followed.state).incoming = None);

        let phase = lifecycle.phase();
        if phase.is_retired() && !phase.is_stopping() {
            // The next process finds its connections by their pins, and would let an idle one take the wire untested.
            running.with_output(|out| running.with_gate(out, |gate| gate.keep_connections(|_| true)));
            running.wire.park();
            lifecycle.spawn_flow(running.outlast_reload());
        } else if phase.is_stopping() && !lock(&running.lost).is_empty() {
            tracing::warn!(
                "keeping the inline table, so that the next start can reset the connections that have lost data"
            );
        } else {
            running.remove().await;
        }
    }
}

/// Polls `work` only when it has been woken itself, and not with each packet that wakes its task.
async fn when_woken<T>(work: impl Future<Output = T>) -> T {
    FuturesUnordered::from_iter([work]).next().await.expect("the set has one future")
}

impl Running {
    fn sessions(&self) -> &Arc<Sessions> {
        &self.source.sessions
    }

    /// Begins to reset those of the lost connections whose peer is known. An agent that is ending leaves that to the next one.
    fn reset_lost(self: &Arc<Self>, lost: BTreeSet<TcpEnds>) {
        if lock(&self.connections.policy).ending.is_some() {
            return;
        }
        for ends in lost {
            let routed = lock(&self.packets).route_leaving(ends.local.ip(), ends.remote.ip());
            let now = self.sessions().now();
            // If the peer or its address has gone, only the local end can be reset.
            let is_overdue = now.saturating_since(self.began_at) >= PEER_KNOWN_WITHIN;
            let routed = routed.or(is_overdue.then_some((self.source.local, ends.local.ip())));
            let Some((peer, offered)) = routed.filter(|_| self.status.borrow().faults.is_some()) else { continue };

            let Some(followed) = self.connections.add(now, Route { peer, ends, offered }, Connection::lost(now)) else {
                continue;
            };
            let TcpEnds { local, remote } = ends;
            tracing::warn!(%local, %remote, "resetting both ends of a connection whose undelivered data an earlier agent has lost");
            self.wake(&followed, &mut lock(&followed.state));
            lock(&self.lost).remove(&ends);
        }
    }

    async fn keep_applied(&self, mut planned: watch::Receiver<Option<WirePlan>>) {
        loop {
            tokio::select! {
                biased;
                changed = planned.changed() => if changed.is_err() { return },
                () = self.wire.damaged() => lock(&self.admission).gate.follow_damage(),
                () = sleep(REPAIR_INTERVAL) => {}
            }
            let Some(plan) = planned.borrow_and_update().clone() else { continue };
            let wire = self.wire.clone();
            let faults = Some(self.sessions().platform.blocking(move || wire.apply(&plan)).await);
            self.status.send_if_modified(|status| std::mem::replace(&mut status.faults, faults) != status.faults);
        }
    }

    async fn remove(&self) {
        let wire = self.wire.clone();
        self.sessions().platform.blocking(move || wire.remove()).await;
    }

    /// Cleans up after a reload whose new process has not taken over the wire. The lease has stopped the capture long before.
    async fn outlast_reload(self: Arc<Self>) {
        self.source.lifecycle.reached(Phase::is_draining).await;
        let deadline = tokio::time::Instant::now() + SUCCESSOR_WITHIN;
        while !self.wire.has_successor() {
            if tokio::time::Instant::now() >= deadline {
                return self.remove().await;
            }
            sleep(SUCCESSOR_POLL).await;
        }
    }
}
