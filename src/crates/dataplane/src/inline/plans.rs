//! Turns what the challenges and reports have shown into a plan for the wire. It does no I/O.

use super::{admission::Remote, connections::Route, throttles::ToldThrottle};
use crate::session::Retained;
use arctic_core::{
    model::{Mono, OnWire, PeerId, Rng},
    routing::{Forwarding, InlineHost, InlinePeer, agent_ports},
    wire::{
        inline::{AddressChallenge, Asked, Report, Stance, UdpLimit},
        ip::{TCP, UDP},
    },
};
use arctic_host::{
    env::{DELIVERY_MAX, EngineSetup, Throttle},
    inline::WirePlan,
};
use arctic_transport::inline::{
    gain::Measured,
    gate::Standing,
    neighbour::{Challenge, Choices, Neighbour, Size, TICK},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

/// How long the session with a former inline peer stays, even without a burst. That peer may have begun one before it knew.
const PARTING_FOR: Duration = Duration::from_secs(3);
/// How long a paused host still accepts the packets that its peers have sent before they knew.
const PAUSE_GRACE: Duration = Duration::from_secs(3);
/// How often a changed report is sent. If all of them are lost, the peer's next challenge asks for it.
const REPORT_REPEATS: u8 = 3;

pub(super) struct Control {
    pub peers: BTreeMap<PeerId, Peer>,
    rng: Rng,
    own_ports: BTreeSet<(u8, u16)>,
    /// The addresses that the previous process of a reload has taken, until the first plan has been made.
    inherited: Option<BTreeSet<IpAddr>>,
    /// This host's last settings as an inline server.
    pub own: InlineHost,
    /// The former inline peers whose bursts may still need their session, and when each has gone.
    parting: BTreeMap<PeerId, (Mono, Option<Retained>)>,
    pub is_stopping: bool,
    had_faults: bool,
    /// When a challenge for each public address last arrived at the private one with which it is paired.
    pub confirmed: BTreeMap<IpAddr, Mono>,
}

#[derive(Default)]
pub(super) struct Peer {
    pub neighbour: Neighbour,
    pub session: Option<Retained>,
    /// The report that the peer should have, with its digest.
    pub told: (Report, u32),
    /// How often that report is still to be sent, and when it last was.
    repeats: (u8, Mono),
    told_throttle: ToldThrottle,
    paused_at: Option<Mono>,
    round_trip: Duration,
}

/// What a step learns from outside.
pub(super) struct Facts<'a> {
    pub now: Mono,
    pub local: PeerId,
    /// Whether something keeps the wire from working.
    pub has_faults: bool,
    pub forwarding: &'a Forwarding,
    /// The connections with a pin, which need their rules whatever has become of their addresses.
    pub busy: &'a [Route],
    /// The addresses whose packets have passed the agent, and those to which the kernel has seen programs send.
    pub active: BTreeSet<IpAddr>,
    pub used: BTreeSet<IpAddr>,
    /// What each session that works by UDP knows about its path, with its smoothed RTT.
    pub sessions: BTreeMap<PeerId, (Measured, Duration)>,
    /// The limits on UDP that this agent has found itself.
    pub throttles: BTreeMap<PeerId, Throttle>,
}

/// What one step of the control loop has decided.
#[derive(Default)]
pub(super) struct Step {
    pub plan: WirePlan,
    pub challenges: Vec<(SocketAddr, AddressChallenge)>,
    pub reports: Vec<(PeerId, Report)>,
    pub udp_limits: Vec<(PeerId, UdpLimit)>,
    pub states: BTreeMap<(PeerId, IpAddr), Option<OnWire>>,
    pub remotes: BTreeMap<IpAddr, Remote>,
    /// The remote addresses that their peers have proven.
    pub credible: BTreeSet<IpAddr>,
    pub known_mtu: BTreeSet<IpAddr>,
    /// Whether anything may be due at the next tick.
    pub is_awake: bool,
}

pub(super) fn own_ports(config: &EngineSetup) -> BTreeSet<(u8, u16)> {
    let udp = config.ports.iptun;
    let tcp = config.forbidden_ports.iter().filter(|port| **port != udp).chain([&config.ports.tproxy]);
    tcp.map(|port| (TCP, *port)).chain([(UDP, udp)]).collect()
}

/// Returns whether a peer of 0.7.0 is carried without probes, so that a rolling upgrade turns nothing to clear text.
fn may_lack_probes(own: &InlineHost, peer: &InlinePeer) -> bool {
    own.carries_near && peer.predates_upgrade
}

pub(super) fn goodbye() -> Report {
    Report { stance: Stance::Stopping, ..Report::default() }
}

impl Control {
    pub(super) fn new(rng: Rng, own_ports: BTreeSet<(u8, u16)>, inherited: Option<BTreeSet<IpAddr>>) -> Self {
        Self {
            peers: BTreeMap::new(),
            rng,
            own_ports,
            inherited,
            own: InlineHost::default(),
            parting: BTreeMap::new(),
            is_stopping: false,
            had_faults: false,
            confirmed: BTreeMap::new(),
        }
    }

    /// Returns whether no peer can still have a burst that needs this host.
    pub(super) fn has_parted(&self) -> bool {
        self.peers.is_empty() && self.parting.is_empty()
    }

    fn follow(&mut self, &Facts { now, forwarding, busy, .. }: &Facts<'_>) {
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
            let choices = Choices {
                is_paused: offers.is_paused,
                carries_near: forwarding.inline.carries_near(*id),
                is_too_old: forwarding.earlier_peers.contains(id) && !may_lack_probes(&self.own, offers),
            };
            let peer = self.peers.entry(*id).or_default();
            peer.paused_at = offers.is_paused.then(|| peer.paused_at.unwrap_or(now));
            peer.neighbour.set_offers(now, &offers.addresses, choices);
            if let Some(taken) = &inherited {
                peer.neighbour.inherit(now, taken, self.own.addresses.iter().map(|address| address.offered));
            }
        }
    }

    pub(super) fn step(&mut self, facts: &Facts<'_>) -> Step {
        self.follow(facts);
        let mut step = Step { is_awake: !self.parting.is_empty(), ..Step::default() };
        step.plan.own.clone_from(&self.own.addresses);
        step.plan.own_ports.clone_from(&self.own_ports);
        step.plan.remote.extend(facts.busy.iter().map(|route| route.ends.remote.ip()));
        step.reports.extend(self.parting.keys().map(|id| (*id, goodbye())));

        let has_fault_changed = std::mem::replace(&mut self.had_faults, facts.has_faults) != facts.has_faults;
        for (&id, peer) in &mut self.peers {
            let known = facts.forwarding.peers.get(&id).zip(facts.forwarding.inline.peers.get(&id));
            let Some((path, offers)) = known else { continue };
            if has_fault_changed {
                peer.neighbour.test_all(facts.now);
            }
            peer.follow(id, offers, facts);

            for Challenge { address, nonce, size } in peer.neighbour.poll_challenges(facts.now, &mut self.rng) {
                let asked =
                    Asked { address, known_report: peer.neighbour.known_report(), is_large: size == Size::Large };
                let challenge = AddressChallenge { from: facts.local, to: id, nonce, asked: Some(asked) };
                step.challenges.push(((address, path.data_ports.iptun).into(), challenge));
            }
            step.reports.extend(peer.poll_report(facts.now, self.is_stopping).map(|report| (id, report)));
            step.udp_limits.extend(peer.poll_udp_limit(id, facts).map(|limit| (id, limit)));
            step.is_awake |= peer.repeats.0 > 0 || peer.neighbour.is_awake(facts.now);

            let sockets = |remote: IpAddr| {
                agent_ports(&path.endpoints, path.data_ports)
                    .map(move |(protocol, port)| (protocol, (remote, port).into()))
            };
            step.plan.peer_ports.extend(offers.addresses.iter().copied().flat_map(sockets));
            peer.plan(id, offers, (&self.own, self.is_stopping), facts, &mut step);
        }

        let busy = facts.busy.iter().map(|route| (route.ends.local.ip(), route.ends.remote.ip()));
        step.plan.draining = busy.filter(|pair| !step.plan.taken.contains(pair)).map(|(_, remote)| remote).collect();
        step
    }
}

impl Peer {
    fn follow(&mut self, id: PeerId, offers: &InlinePeer, facts: &Facts<'_>) {
        for address in offers.addresses.iter().copied() {
            let is_seen =
                facts.active.contains(&address) || facts.busy.iter().any(|route| route.ends.remote.ip() == address);
            if is_seen || facts.used.contains(&address) {
                self.neighbour.handle_traffic(facts.now, address, is_seen);
            }
        }

        let session = facts.sessions.get(&id);
        self.round_trip = session.map_or(self.round_trip, |(_, round_trip)| *round_trip);
        self.neighbour.follow_session(facts.now, session.map(|(measured, _)| *measured));
    }

    fn poll_report(&mut self, now: Mono, is_stopping: bool) -> Option<Report> {
        let report = if is_stopping { goodbye() } else { self.neighbour.report(now) };
        let digest = report.digest();
        if digest != self.told.1 {
            (self.told, self.repeats.0) = ((report, digest), REPORT_REPEATS);
        } else if self.repeats.0 == 0 || now < self.repeats.1 + TICK / 2 {
            return None;
        }
        self.repeats = (self.repeats.0 - 1, now);
        Some(self.told.0.clone())
    }

    fn poll_udp_limit(&mut self, id: PeerId, facts: &Facts<'_>) -> Option<UdpLimit> {
        if !facts.forwarding.shares_throttle_with(id) || self.neighbour.awake_addresses(facts.now).next().is_none() {
            return None;
        }
        self.told_throttle.poll(facts.now, facts.throttles.get(&id).copied())
    }

    /// Adds the peer's addresses to a step.
    fn plan(
        &self,
        id: PeerId,
        offers: &InlinePeer,
        (own, is_stopping): (&InlineHost, bool),
        facts: &Facts<'_>,
        step: &mut Step,
    ) {
        let now = facts.now;
        let awake = BTreeSet::from_iter(self.neighbour.awake_addresses(now));
        let is_earlier = facts.forwarding.earlier_peers.contains(&id);
        let is_open =
            self.paused_at.is_none_or(|at| now < at + PAUSE_GRACE) && (!is_earlier || may_lack_probes(own, offers));
        let accepted = Vec::from_iter(own.addresses.iter().filter(|own| self.neighbour.is_accepted(own.offered)));

        for (remote, state) in self.neighbour.states(now) {
            let of_family = accepted.iter().filter(|own| own.local.is_ipv4() == remote.is_ipv4());
            let mut sources = of_family.filter(|own| !offers.is_all_direct(own.offered, remote)).peekable();
            let state = state.or(sources.peek().is_none().then_some(OnWire::Direct));
            let standing = match state {
                _ if is_stopping => Standing::Unavailable,
                None => Standing::Carried,
                Some(OnWire::Near | OnWire::Throttled | OnWire::Direct) => Standing::Unneeded,
                Some(_) => Standing::Unavailable,
            };
            if standing == Standing::Carried {
                step.plan.taken.extend(sources.map(|own| (own.local, remote)));
            }

            let is_admitted = is_open && self.neighbour.may_send_from(now, remote);
            step.credible.extend(is_admitted.then_some(remote));
            step.known_mtu.extend(self.neighbour.knows_mtu(now, remote).then_some(remote));
            step.states.insert((id, remote), state);
            step.plan.remote.insert(remote);
            step.plan.has_remote_behind_nat |= offers.behind_nat.contains(&remote);
            let known = Remote {
                peer: id,
                standing,
                is_awake: awake.contains(&remote),
                is_admitted,
                is_exempt: is_earlier && may_lack_probes(own, offers),
                is_behind_nat: offers.behind_nat.contains(&remote),
                round_trip: self.round_trip,
            };
            step.remotes.insert(remote, known);
        }
    }
}
