//! Exchanges challenges and reports with the inline peers, and turns what they show into a plan for the wire.

use super::{Running, connections::Route};
use crate::{lifecycle::Phase, session::Retained};
use arctic_core::{
    model::{Mono, OnWire, PeerId, Rng, Way, lock},
    routing::{Forwarding, InlineHost, PeerPath},
    wire::{
        inline::{AddressChallenge, CAPTURE_PROBE, Report, Stance},
        ip::{TCP, UDP},
    },
};
use arctic_host::{
    env::{DELIVERY_MAX, EngineSetup},
    inline::WirePlan,
};
use arctic_transport::inline::neighbour::{Neighbour, TICK};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval},
};

/// The flow of the reports in a session. The IDs of IP flows have only 32 bits.
const REPORT_FLOW: u64 = 1 << 41;
const SECOND: Duration = Duration::from_secs(1);
/// How long the session with a former inline peer stays, even without a burst. That peer may have begun one before it knew.
const PARTING_FOR: Duration = Duration::from_secs(3);

pub(super) struct Control {
    peers: BTreeMap<PeerId, Peer>,
    rng: Rng,
    own_ports: BTreeSet<(u8, u16)>,
    /// The addresses that the previous process of a reload has taken, until the first plan has been made.
    inherited: Option<BTreeSet<IpAddr>>,
    /// This host's last settings as an inline server.
    own: InlineHost,
    /// The former inline peers whose bursts may still need their session, and when each has gone.
    parting: BTreeMap<PeerId, (Mono, Option<Retained>)>,
    is_stopping: bool,
}

#[derive(Default)]
struct Peer {
    neighbour: Neighbour,
    /// The last report that the peer was sent without a challenge.
    told: Report,
    session: Option<Retained>,
}

/// What one step of the control loop has decided.
#[derive(Default)]
struct Step {
    plan: WirePlan,
    challenges: Vec<(SocketAddr, AddressChallenge)>,
    reports: Vec<(PeerId, Report)>,
    states: BTreeMap<(PeerId, IpAddr), Option<OnWire>>,
    /// The remote addresses from which packets are accepted.
    credible: BTreeSet<IpAddr>,
}

pub(super) fn own_ports(config: &EngineSetup) -> BTreeSet<(u8, u16)> {
    let udp = config.ports.iptun;
    let tcp = config.forbidden_ports.iter().filter(|port| **port != udp).chain([&config.ports.tproxy]);
    tcp.map(|port| (TCP, *port)).chain([(UDP, udp)]).collect()
}

fn ports_of(path: &PeerPath) -> impl Iterator<Item = (u8, u16)> + '_ {
    let ports = path.data_ports;
    let api = path.endpoints.iter().map(|endpoint| (TCP, endpoint.port()));
    api.chain([(TCP, ports.tproxy), (UDP, ports.iptun)])
}

impl Control {
    pub(crate) fn new(rng: Rng, own_ports: BTreeSet<(u8, u16)>, inherited: Option<BTreeSet<IpAddr>>) -> Self {
        Self {
            peers: BTreeMap::new(),
            rng,
            own_ports,
            inherited,
            own: InlineHost::default(),
            parting: BTreeMap::new(),
            is_stopping: false,
        }
    }

    /// Returns whether no peer can still have a burst that needs this host.
    pub(crate) fn has_parted(&self) -> bool {
        self.peers.is_empty() && self.parting.is_empty()
    }

    fn follow(&mut self, now: Mono, forwarding: &Forwarding, busy: &[Route]) {
        if let Some(own) = &forwarding.inline.own {
            self.own.clone_from(own);
        }
        let is_inline = |id: &PeerId| forwarding.inline.own.is_some() && forwarding.inline.peers.contains_key(id);
        for (id, gone) in self.peers.extract_if(.., |id, _| !is_inline(id)) {
            self.parting.insert(id, (now, gone.session));
        }
        self.parting.retain(|id, (since, _)| {
            let limit = match forwarding.peers.contains_key(id) {
                _ if busy.iter().all(|route| route.peer != *id) => PARTING_FOR,
                true => Duration::MAX,
                false => DELIVERY_MAX,
            };
            now.saturating_since(*since) < limit && !is_inline(id)
        });

        let inherited = self.inherited.take();
        for (id, offers) in forwarding.inline.peers.iter().filter(|(id, _)| is_inline(id)) {
            let neighbour = &mut self.peers.entry(*id).or_default().neighbour;
            neighbour.set_offers(now, &offers.addresses, offers.is_paused);
            if let Some(taken) = &inherited {
                neighbour.inherit(now, taken, self.own.addresses.iter().map(|address| address.offered));
            }
        }
    }

    /// `busy` are the connections with a pin, which need their rules whatever has become of their addresses.
    fn step(&mut self, now: Mono, local: PeerId, forwarding: &Forwarding, busy: &[Route]) -> Step {
        self.follow(now, forwarding, busy);
        let own = &self.own;
        let mut step = Step::default();
        step.plan.own.clone_from(&own.addresses);
        step.plan.own_ports.clone_from(&self.own_ports);
        step.plan.remote.extend(busy.iter().map(|route| route.ends.remote.ip()));
        step.reports.extend(self.parting.keys().map(|id| (*id, goodbye())));

        for (&id, peer) in &mut self.peers {
            let Some(path) = forwarding.peers.get(&id) else { continue };
            while let Some((address, nonce)) = peer.neighbour.poll_challenge(now, &mut self.rng) {
                step.challenges
                    .push(((address, path.data_ports.iptun).into(), AddressChallenge { from: local, to: id, nonce }));
            }

            let report = peer.report(now, self.is_stopping);
            if report != peer.told {
                peer.told = report.clone();
                step.reports.push((id, report));
            }

            for (remote, state) in peer.neighbour.states(now) {
                step.states.insert((id, remote), state);
                step.credible.extend(Some(remote).filter(|remote| peer.neighbour.may_send_from(now, *remote)));
                step.plan.remote.insert(remote);
                step.plan.peer_ports.extend(ports_of(path).map(|(protocol, port)| (protocol, (remote, port).into())));
                if state.is_none() && !self.is_stopping {
                    let accepted = own.addresses.iter().filter(|own| peer.neighbour.is_accepted(own.offered));
                    let sources = accepted.map(|own| own.local).filter(|local| local.is_ipv4() == remote.is_ipv4());
                    step.plan.taken.extend(sources.map(|local| (local, remote)));
                }
            }
        }
        step
    }
}

fn goodbye() -> Report {
    Report { stance: Stance::Stopping, ..Report::default() }
}

impl Peer {
    fn report(&self, now: Mono, is_stopping: bool) -> Report {
        if is_stopping { goodbye() } else { self.neighbour.report(now) }
    }
}

impl Running {
    /// Runs until this host is no inline server any more, and its last burst has ended.
    pub(super) async fn control(self: &Arc<Self>, plans: &watch::Sender<Option<WirePlan>>) {
        let mut forwarding = self.source.forwarding.clone();
        let [mut tick, mut second] = [TICK, SECOND].map(interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        second.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut is_stopping = false;
        loop {
            tokio::select! {
                biased;
                () = self.source.lifecycle.reached(Phase::is_stopping), if !is_stopping => {
                    is_stopping = true;
                    self.say_goodbye();
                }
                Ok(()) = forwarding.changed() => {}
                _ = tick.tick() => {}
                _ = second.tick() => {
                    self.connections.expire(self.sessions().now());
                    self.streams.expire(self.sessions().now());
                    self.free_stale_pins();
                    self.handle_second();
                }
                () = self.news.notified() => {}
            }
            let snapshot = forwarding.borrow_and_update().clone();
            let has_left = snapshot.inline.own.is_none();
            self.step(snapshot, plans);
            if has_left && lock(&self.control).has_parted() {
                return;
            }
        }
    }

    fn step(self: &Arc<Self>, forwarding: Arc<Forwarding>, plans: &watch::Sender<Option<WirePlan>>) {
        let sessions = self.sessions();
        let busy = Vec::from_iter(self.connections.busy().iter().map(|followed| followed.route));
        let lost = std::mem::take(&mut *lock(&self.lost));

        let mut control = lock(&self.control);
        let mut step = control.step(sessions.now(), self.source.local, &forwarding, &busy);
        for (id, peer) in
            control.peers.iter_mut().filter(|(_, peer)| !peer.session.as_ref().is_some_and(Retained::is_current))
        {
            peer.session = sessions.retain(*id);
        }
        let own = control.own.clone();
        drop(control);

        lock(&self.packets).follow(forwarding, &own, step.credible);
        let mut policy = lock(&self.connections.policy);
        policy.is_on = own.short_cut;
        policy.carried.clone_from(&step.plan.taken);
        drop(policy);

        step.plan.remote.extend(lost.iter().map(|ends| ends.remote.ip()));
        step.plan.secret = self.secret;
        step.plan.has_predecessor = sessions.has_predecessor();
        *lock(&self.lost) = self.reset_lost(lost);

        let plan = Some(step.plan);
        plans.send_if_modified(|known| std::mem::replace(known, plan) != *known);
        self.status
            .send_if_modified(|status| std::mem::replace(&mut status.addresses, step.states) != status.addresses);

        for (remote, challenge) in step.challenges {
            self.sessions().send_plain(remote, &CAPTURE_PROBE);
            self.sessions().send_plain(remote, &challenge.encode());
        }
        step.reports.iter().for_each(|(peer, report)| self.send_report(*peer, report));
    }

    /// Tells the peers to use the wire from now on.
    pub(super) fn say_goodbye(&self) {
        let mut control = lock(&self.control);
        control.is_stopping = true;
        let peers = Vec::from_iter(control.peers.keys().copied());
        drop(control);

        // The sessions are about to close, so the report leaves at once, and twice in case one is lost.
        for &peer in peers.iter().chain(&peers) {
            self.send_report(peer, &goodbye());
            self.sessions().driver(peer).inspect(|driver| driver.pass(self.sessions()));
        }
    }

    /// Sends a report and ignores errors, because the next challenge repeats it.
    fn send_report(&self, peer: PeerId, report: &Report) {
        self.send_message(peer, &report.encode());
    }

    pub(super) fn send_message(&self, peer: PeerId, message: &[u8]) {
        let Some(driver) = self.sessions().driver(peer) else { return };
        let _ = driver.with_peer(|peer| peer.send_datagram(self.sessions().now(), message, REPORT_FLOW, false));
        driver.wake();
    }

    pub(super) fn answer_challenge(&self, way: Way, datagram: &[u8]) {
        let Some(challenge) = AddressChallenge::decode(datagram).filter(|challenge| challenge.to == self.source.local)
        else {
            return;
        };
        // An address that has left the inline interfaces may still be on another one.
        let is_offered = |local| {
            self.source.forwarding.borrow().inline.own.as_ref().is_some_and(|own| own.with_local(local).is_some())
        };
        if !way.local.is_none_or(|local| is_offered(local.to_canonical())) {
            return;
        }

        let control = lock(&self.control);
        let report =
            control.peers.get(&challenge.from).map(|peer| peer.report(self.sessions().now(), control.is_stopping));
        drop(control);
        if let Some(report) = report {
            self.send_report(challenge.from, &Report { echo: Some(challenge.nonce), ..report });
        }
    }

    pub(super) fn handle_report(&self, peer: PeerId, datagram: &[u8]) {
        let Some(report) = Report::decode(datagram) else { return };
        // Any other path is slower than the wire, or runs through a tunnel whose packets Arctic would then have to carry.
        let session = report.echo.and_then(|_| self.sessions().report(peer));
        let remote = session.as_ref().and_then(|session| session.paths.first()?.path.remote());
        let is_direct = remote.is_some_and(|remote| self.wire.leads_to(remote.ip()));

        if let Some(known) = lock(&self.control).peers.get_mut(&peer)
            && known.neighbour.handle_report(self.sessions().now(), &report, is_direct)
        {
            self.news.notify_one();
        }
    }

    pub(super) fn handle_capture_probe(&self, peer: PeerId, address: IpAddr) {
        if let Some(known) = lock(&self.control).peers.get_mut(&peer) {
            known.neighbour.handle_capture_probe(self.sessions().now(), address);
        }
    }
}
