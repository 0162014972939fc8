//! Exchanges challenges and reports with the inline peers, and applies the [plans](super::plans) that follow from them.

use super::{
    Running,
    admission::Remote,
    plans::{Facts, Step, goodbye},
};
use crate::{lifecycle::Phase, session::Retained};
use arctic_core::{
    model::{Mono, PeerId, TrafficClass, Way, lock},
    routing::{Forwarding, InlineHost},
    wire::inline::{AddressChallenge, CAPTURE_PROBE, Echo, Flow, Nonce, Report, lease_password},
};
use arctic_host::inline::WirePlan;
use arctic_transport::inline::{
    gain::Measured,
    gate::{KEPT_RENEWAL, Standing},
    neighbour::TICK,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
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
/// How long the status names a flow that has taken the wire although its peer is carried.
const UNPROVEN_SHOWN_FOR: Duration = Duration::from_secs(60);
/// A challenge is plain text, so it cannot change the pairing of a public address that another has confirmed within this time.
const PAIRING_FIRM_FOR: Duration = Duration::from_secs(600);

impl Running {
    /// Runs until this host is no inline server any more, and its last burst has ended.
    pub(super) async fn control(self: &Arc<Self>, plans: &watch::Sender<Option<WirePlan>>) {
        let mut forwarding = self.source.forwarding.clone();
        let [mut tick, mut second, mut renewal] = [TICK, SECOND, KEPT_RENEWAL].map(interval);
        for timer in [&mut tick, &mut second, &mut renewal] {
            timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }

        let (mut is_stopping, mut is_awake) = (false, true);
        loop {
            let (mut used, mut has_new_routes) = (BTreeSet::new(), false);
            tokio::select! {
                biased;
                () = self.source.lifecycle.reached(Phase::is_stopping), if !is_stopping => {
                    is_stopping = true;
                    self.say_goodbye();
                }
                Ok(()) = forwarding.changed() => has_new_routes = true,
                _ = tick.tick(), if is_awake => {}
                _ = second.tick() => {
                    self.keep_house(plans.borrow().as_ref());
                    used = self.wire.used();
                }
                _ = renewal.tick() => self.keep_connections(|_| true),
                () = self.news.notified() => {}
            }
            let snapshot = forwarding.borrow_and_update().clone();
            let has_left = snapshot.inline.own.is_none();
            is_awake = self.step(snapshot, used, plans);
            if has_new_routes {
                self.keep_connections(|_| true);
            }
            if has_left && lock(&self.control).has_parted() {
                return;
            }
        }
    }

    /// Does what is due once a second.
    fn keep_house(self: &Arc<Self>, plan: Option<&WirePlan>) {
        let now = self.sessions().now();
        self.tend_connections(now);
        self.streams.expire(now);
        self.with_output(|out| self.with_gate(out, |gate| gate.expire(now)));
        self.free_stale_pins();
        self.handle_second();

        // Each interface renews the lease, so that a fault of one leaves the others working.
        let Some(plan) = plan else { return };
        let by_interface =
            BTreeMap::from_iter(plan.own.iter().map(|own| ((&own.interface, own.local.is_ipv4()), own.local)));
        for local in by_interface.into_values() {
            let Some(remote) = plan.remote.iter().find(|remote| remote.is_ipv4() == local.is_ipv4()) else { continue };
            self.write_password([*remote, local].map(|ip| (ip, 0).into()), lease_password(self.secret));
        }
    }

    /// Pins the open connections with the selected addresses that the wire could carry as well, or that a route leaves to it.
    fn keep_connections(self: &Arc<Self>, is_selected: impl Fn(IpAddr) -> bool) {
        let mut remotes = lock(&self.admission).remotes.clone();
        remotes.retain(|address, remote| remote.standing != Standing::Unavailable && is_selected(*address));
        let is_unneeded =
            |flow: Flow| remotes.get(&flow.remote.ip()).is_some_and(|remote| self.is_unneeded(remote.standing, flow));
        if !remotes.is_empty() {
            self.with_output(|out| self.with_gate(out, |gate| gate.keep_connections(is_unneeded)));
        }
    }

    /// Returns what the session with a peer knows about its path, with its smoothed RTT, if it works by UDP.
    pub(super) fn measure(&self, peer: PeerId) -> Option<(Measured, Duration)> {
        let report = self.sessions().report(peer)?;
        let path = report.preferred().filter(|best| best.path.remote().is_some() && report.udp_silent_for.is_none())?;
        let is_throttled = self.source.chooser.choice(peer, TrafficClass::Normal)?.throttle.is_some();
        Some((Measured { round_trip_min: path.min_round_trip, is_throttled }, path.round_trip))
    }

    /// Returns whether anything may be due at the next tick.
    fn step(
        self: &Arc<Self>,
        forwarding: Arc<Forwarding>,
        used: BTreeSet<IpAddr>,
        plans: &watch::Sender<Option<WirePlan>>,
    ) -> bool {
        let sessions = self.sessions();
        let busy = Vec::from_iter(self.connections.busy().iter().map(|followed| followed.route));
        let lost = lock(&self.lost).clone();
        let active = std::mem::take(&mut lock(&self.admission).active);
        let facts = Facts {
            now: sessions.now(),
            local: self.source.local,
            has_faults: self.status.borrow().faults.as_ref().is_none_or(|faults| !faults.is_empty()),
            forwarding: &forwarding,
            busy: &busy,
            active,
            used,
            sessions: forwarding.inline.peers.keys().filter_map(|id| Some((*id, self.measure(*id)?))).collect(),
            throttles: (forwarding.inline.peers.keys())
                .filter_map(|id| Some((*id, self.source.chooser.own_throttle(*id)?)))
                .collect(),
        };

        let mut control = lock(&self.control);
        let Step { mut plan, challenges, reports, udp_limits, states, remotes, credible, known_mtu, is_awake } =
            control.step(&facts);
        for (id, peer) in
            control.peers.iter_mut().filter(|(_, peer)| !peer.session.as_ref().is_some_and(Retained::is_current))
        {
            peer.session = sessions.retain(*id);
        }
        let own = control.own.clone();
        drop(control);

        lock(&self.packets).follow(forwarding, &own, credible);
        self.follow_remotes(remotes);
        let mut policy = lock(&self.connections.policy);
        policy.is_on = own.short_cut;
        policy.carried.clone_from(&plan.taken);
        policy.known_mtu = known_mtu;
        drop(policy);

        plan.remote.extend(lost.iter().map(|ends| ends.remote.ip()));
        plan.draining.extend(lost.iter().map(|ends| ends.remote.ip()));
        plan.secret = self.secret;
        plan.has_predecessor = sessions.has_predecessor();
        self.reset_lost(lost);

        let plan = Some(plan);
        plans.send_if_modified(|known| std::mem::replace(known, plan) != *known);
        self.status.send_if_modified(|status| std::mem::replace(&mut status.addresses, states) != status.addresses);
        self.show_unproven(&own);

        for (remote, challenge) in challenges {
            sessions.send_plain(remote, &CAPTURE_PROBE);
            sessions.send_plain(remote, &challenge.encode());
        }
        reports.iter().for_each(|(peer, report)| self.send_message(*peer, &report.encode()));
        udp_limits.iter().for_each(|(peer, limit)| self.send_message(*peer, &limit.encode()));
        is_awake
    }

    /// Gives the gate the new standing of each address, before the kernel gets it.
    fn follow_remotes(self: &Arc<Self>, remotes: BTreeMap<IpAddr, Remote>) {
        let mut admission = lock(&self.admission);
        let standing =
            |known: &BTreeMap<IpAddr, Remote>, address: &IpAddr| known.get(address).map(|remote| remote.standing);
        let has_changed = |address: &&IpAddr| standing(&admission.remotes, address) != standing(&remotes, address);
        let changed = BTreeSet::from_iter(admission.remotes.keys().filter(has_changed).copied());
        let is_lost = |address: &&IpAddr| standing(&remotes, address).is_none_or(|now| now == Standing::Unavailable);
        let lost = BTreeSet::from_iter(changed.iter().filter(is_lost).copied());
        let is_uncarried = |address: &&IpAddr| standing(&remotes, address) != Some(Standing::Carried);
        let uncarried = BTreeSet::from_iter(changed.iter().filter(is_uncarried).copied());
        let before = std::mem::replace(&mut admission.remotes, remotes);
        drop(admission);

        self.keep_connections(|address| changed.contains(&address));
        if !uncarried.is_empty() {
            // Behind NAT, each probe has been withdrawn on its arrival.
            let own = lock(&self.control).own.clone();
            let is_selected = |Flow { local, remote, .. }: Flow| {
                uncarried.contains(&remote.ip())
                    && before.get(&remote.ip()).is_some_and(|remote| !remote.is_behind_nat)
                    && own.with_local(local.ip()).is_some_and(|own| own.offered == own.local)
            };
            let now = self.sessions().now();
            self.with_output(|out| {
                self.with_gate(out, |gate| {
                    gate.abandon_tests(|address| lost.contains(&address));
                    gate.withdraw_probes(now, is_selected);
                    gate.expose(|address| uncarried.contains(&address));
                });
            });
        }
    }

    fn show_unproven(&self, own: &InlineHost) {
        let now = self.sessions().now();
        let mut admission = lock(&self.admission);
        admission.unproven.retain(|_, (at, _)| own.carries_near && now < *at + UNPROVEN_SHOWN_FOR);
        let unproven =
            admission.unproven.iter().map(|(peer, (_, flow))| (*peer, (flow.protocol, flow.remote))).collect();
        drop(admission);

        self.status.send_if_modified(|status| std::mem::replace(&mut status.unproven, unproven) != status.unproven);
    }

    /// Tells the peers to use the wire from now on.
    pub(super) fn say_goodbye(&self) {
        let mut control = lock(&self.control);
        control.is_stopping = true;
        let peers = Vec::from_iter(control.peers.keys().copied());
        drop(control);

        // The sessions are about to close, so the report leaves at once, and twice in case one is lost.
        for &peer in peers.iter().chain(&peers) {
            self.send_message(peer, &goodbye().encode());
            self.sessions().driver(peer).inspect(|driver| driver.pass(self.sessions()));
        }
    }

    /// Sends a message and ignores errors, because each kind is repeated where that matters.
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
        let asked = challenge.asked.map(|asked| asked.address);
        if !way.local.is_none_or(|local| self.is_own_address(challenge.from, asked, local.to_canonical())) {
            return;
        }

        let mut control = lock(&self.control);
        if let Some(peer) = control.peers.get_mut(&challenge.from) {
            peer.neighbour.handle_challenge(self.sessions().now());
        }
        let Some((told, digest)) = control.peers.get(&challenge.from).map(|peer| &peer.told) else { return };
        let response = match challenge.asked {
            _ if control.is_stopping => goodbye().encode(),
            Some(asked) if asked.known_report == *digest => Echo(challenge.nonce).encode(),
            _ => Report { echo: Some(challenge.nonce), ..told.clone() }.encode(),
        };
        drop(control);
        self.send_message(challenge.from, &response);
    }

    /// Returns whether a challenge has arrived at the address that stands for the `asked` one. If it shows that NAT pairs the
    /// addresses in another way, the node learns that from the status.
    fn is_own_address(&self, peer: PeerId, asked: Option<IpAddr>, local: IpAddr) -> bool {
        let now = self.sessions().now();
        let control = &mut *lock(&self.control);
        // An address that has left the inline interfaces may still be on another one.
        let Some(arrived) = control.own.with_local(local).filter(|_| control.peers.contains_key(&peer)) else {
            return false;
        };
        let Some(asked) = asked else { return true };
        if asked == arrived.offered {
            control.confirmed.extend((asked != local).then_some((asked, now)));
            return true;
        }

        let is_firm = |public| control.confirmed.get(&public).is_some_and(|at: &Mono| now < *at + PAIRING_FIRM_FOR);
        let is_public = control.own.with_offered(asked).is_some_and(|own| own.local != asked);
        if is_public && !is_firm(asked) && !is_firm(arrived.offered) {
            self.status.send_if_modified(|status| {
                status.pairings.retain(|public, private| *public == asked || *private != local);
                status.pairings.insert(asked, local) != Some(local)
            });
        }
        false
    }

    pub(super) fn handle_report(&self, peer: PeerId, datagram: &[u8]) {
        let Some(report) = Report::decode(datagram) else { return };
        let now = self.sessions().now();
        if lock(&self.control).peers.get_mut(&peer).is_some_and(|known| known.neighbour.handle_report(now, &report)) {
            self.news.notify_one();
        }
        report.echo.into_iter().for_each(|nonce| self.handle_echo(peer, nonce));
    }

    pub(super) fn handle_echo(&self, peer: PeerId, nonce: Nonce) {
        // Any other path is slower than the wire, or runs through a tunnel whose packets Arctic would then have to carry.
        let session = self.sessions().report(peer);
        let remote = session.as_ref().and_then(|session| session.paths.first()?.path.remote());
        let is_direct = remote.is_some_and(|remote| self.wire.leads_to(remote.ip()));

        if let Some(known) = lock(&self.control).peers.get_mut(&peer)
            && known.neighbour.handle_echo(self.sessions().now(), nonce, is_direct)
        {
            self.news.notify_one();
        }
    }

    pub(super) fn handle_capture_probe(&self, peer: PeerId, address: IpAddr) {
        if let Some(known) = lock(&self.control).peers.get_mut(&peer)
            && known.neighbour.handle_capture_probe(self.sessions().now(), address)
        {
            self.news.notify_one();
        }
    }
}
