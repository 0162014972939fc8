//! Exchanges challenges and reports with the inline peers, and turns what they show into a plan for the wire.

use super::Running;
use crate::lifecycle::Phase;
use arctic_core::{
    model::{Mono, OnWire, PeerId, Rng, Way, lock},
    routing::{Forwarding, InlineHost, PeerPath},
    wire::{
        inline::{AddressChallenge, CAPTURE_PROBE, Report, Stance},
        ip::{TCP, UDP},
    },
};
use arctic_host::{env::EngineSetup, inline::WirePlan};
use arctic_transport::inline::neighbour::{Neighbour, TICK};
use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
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

pub(super) struct Control {
    peers: BTreeMap<PeerId, Peer>,
    rng: Rng,
    own_ports: BTreeSet<(u8, u16)>,
    /// The addresses that the previous process of a reload has taken, until the first plan has been made.
    inherited: Option<BTreeSet<IpAddr>>,
    /// Whether there may be proxied connections. They need their rules even after the short cut has been turned off.
    has_had_short_cut: bool,
    is_stopping: bool,
}

#[derive(Default)]
struct Peer {
    neighbour: Neighbour,
    /// The last report that the peer was sent without a challenge.
    told: Report,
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
        let has_had_short_cut = inherited.is_some();
        Self { peers: BTreeMap::new(), rng, own_ports, inherited, has_had_short_cut, is_stopping: false }
    }

    fn follow(&mut self, now: Mono, forwarding: &Forwarding, own: &InlineHost) {
        let inherited = self.inherited.take();
        self.has_had_short_cut |= own.short_cut;
        self.peers.retain(|id, _| forwarding.inline.peers.contains_key(id));
        for (id, offers) in &forwarding.inline.peers {
            let neighbour = &mut self.peers.entry(*id).or_default().neighbour;
            neighbour.set_offers(now, &offers.addresses, offers.is_paused);
            if let Some(taken) = &inherited {
                neighbour.inherit(now, taken, own.addresses.iter().map(|address| address.offered));
            }
        }
    }

    fn step(&mut self, now: Mono, local: PeerId, forwarding: &Forwarding, own: &InlineHost) -> Step {
        self.follow(now, forwarding, own);
        let mut step = Step::default();
        step.plan.own.clone_from(&own.addresses);
        step.plan.own_ports.clone_from(&self.own_ports);
        step.plan.has_short_cut = self.has_had_short_cut;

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

impl Peer {
    fn report(&self, now: Mono, is_stopping: bool) -> Report {
        if is_stopping { Report { stance: Stance::Stopping, ..Report::default() } } else { self.neighbour.report(now) }
    }
}

impl Running {
    pub(super) async fn control(self: &Arc<Self>, plans: &watch::Sender<Option<WirePlan>>) -> Infallible {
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
                    self.short_cuts.expire();
                    self.handle_second();
                }
                () = self.news.notified() => {}
            }
            let snapshot = forwarding.borrow_and_update().clone();
            self.step(snapshot, plans);
        }
    }

    fn step(self: &Arc<Self>, forwarding: Arc<Forwarding>, plans: &watch::Sender<Option<WirePlan>>) {
        let Some(own) = &forwarding.inline.own else { return };
        let step = lock(&self.control).step(self.sessions().now(), self.source.local, &forwarding, own);
        lock(&self.packets).follow(forwarding.clone(), step.credible);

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
        let report = Report { stance: Stance::Stopping, ..Report::default() };
        for &peer in peers.iter().chain(&peers) {
            self.send_report(peer, &report);
            self.sessions().driver(peer).inspect(|driver| driver.pass(self.sessions()));
        }
    }

    /// Sends a report and ignores errors, because the next challenge repeats it.
    fn send_report(&self, peer: PeerId, report: &Report) {
        let Some(driver) = self.sessions().driver(peer) else { return };
        let _ =
            driver.with_peer(|peer| peer.send_datagram(self.sessions().now(), &report.encode(), REPORT_FLOW, false));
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
