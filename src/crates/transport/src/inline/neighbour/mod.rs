//! Decides which addresses of one inline peer are taken from the wire.
//!
//! An address is *proven* if the peer returns, inside the session, the challenges that plain routing delivers there. A packet is
//! carried only if each end has proven the other's address, so both directions move between Arctic and the wire together.

mod proof;
#[cfg(test)]
mod tests;

pub use proof::{HOLD_DOWN, Size};

use super::gain::{Gain, Measured};
use arctic_core::{
    model::{Mono, OnWire, Rng},
    wire::inline::{Nonce, Report, Stance},
};
use proof::{Proof, SILENCE_MAX};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

/// How often the caller polls for challenges while the neighbour is awake.
pub const TICK: Duration = Duration::from_millis(250);
/// The most challenges that leave together. The responses bring the next ones.
const CHALLENGES_MAX: usize = 64;
/// The challenges of a survey in one tick.
const SURVEY_STEP: u32 = 10;
/// How long after their last packet programs count as using the peer.
const USED_FOR: Duration = Duration::from_secs(3);
/// This exceeds two rounds of retries, so that two idle hosts cannot keep each other awake.
const PROMPT_INTERVAL: Duration = Duration::from_secs(180);

/// What the operators have chosen for a pair of servers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Choices {
    /// Whether this host has paused its traffic with the peer.
    pub is_paused: bool,
    /// Whether either server wants the traffic carried even where that gains no speed.
    pub carries_near: bool,
    /// Whether the peer sends no probes, and this host insists on them.
    pub is_too_old: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct Challenge {
    pub address: IpAddr,
    pub nonce: Nonce,
    pub size: Size,
}

struct Sent {
    address: IpAddr,
    at: Mono,
    size: Size,
    is_of_survey: bool,
}

#[derive(Default)]
pub struct Neighbour {
    proofs: BTreeMap<IpAddr, Proof>,
    unanswered: BTreeMap<Nonce, Sent>,
    choices: Choices,
    gain: Gain,
    has_direct_path: bool,
    /// When programs last sent to the peer, and to which address.
    used: Option<(Mono, IpAddr)>,
    surveyed_at: Option<Mono>,
    had_silent_address: bool,
    /// When a challenge of the peer last made the failed proofs try again.
    prompted_at: Option<Mono>,
    /// The peer's last report.
    report: Option<Report>,
    accepted: BTreeSet<IpAddr>,
}

impl Neighbour {
    /// Sets the addresses that the peer offers. One that it no longer offers is released at once.
    pub fn set_offers(&mut self, now: Mono, addresses: &[IpAddr], choices: Choices) {
        let offered = BTreeSet::from_iter(addresses);
        self.proofs.retain(|address, _| offered.contains(address));
        for address in addresses {
            self.proofs.entry(*address).or_insert_with(|| Proof::new(now));
        }
        self.choices = choices;
    }

    /// Continues where the previous process of a reload has stopped, so that nothing travels in clear until the first report.
    pub fn inherit(&mut self, now: Mono, taken: &BTreeSet<IpAddr>, own: impl Iterator<Item = IpAddr>) {
        let mut is_carried = false;
        for (_, proof) in self.proofs.iter_mut().filter(|(address, _)| taken.contains(address)) {
            *proof = Proof::inherited(now);
            is_carried = true;
        }
        if is_carried {
            self.accepted = own.collect();
            self.gain.assume_far();
        }
    }

    /// Takes the news of the session, which is `None` unless that works by UDP.
    pub fn follow_session(&mut self, now: Mono, measured: Option<Measured>) {
        // An idle pair learns of a failure and of its end only in this way.
        match (std::mem::replace(&mut self.has_direct_path, measured.is_some()), measured.is_some()) {
            (false, true) => self.retry_failed(now),
            (true, false) => self.proven(now).for_each(|proof| proof.wake(now)),
            _ => {}
        }

        let is_used = self.used.is_some_and(|(at, _)| now < at + USED_FOR) && !self.choices.carries_near;
        measured.into_iter().for_each(|measured| self.gain.follow(now, measured, is_used));
    }

    fn proven(&mut self, now: Mono) -> impl Iterator<Item = &mut Proof> {
        self.proofs.values_mut().filter(move |proof| proof.obstacle(now).is_none())
    }

    /// Tests every address again, because something has changed on this host.
    pub fn test_all(&mut self, now: Mono) {
        self.proven(now).for_each(|proof| proof.wake(now));
        self.retry_failed(now);
    }

    /// Notes that the peer tests this host. Its programs may be sending one way, which wakes no proof here.
    pub fn handle_challenge(&mut self, now: Mono) {
        if self.prompted_at.is_none_or(|at| now >= at + PROMPT_INTERVAL) {
            self.prompted_at = Some(now);
            self.retry_failed(now);
        }
    }

    fn retry_failed(&mut self, now: Mono) {
        self.proofs.values_mut().filter(|proof| proof.obstacle(now).is_some()).for_each(|proof| proof.retry(now));
    }

    /// Notes that programs send to an address. `is_seen` says whether their packets pass the agent.
    pub fn handle_traffic(&mut self, now: Mono, address: IpAddr, is_seen: bool) {
        let is_wanted = is_seen || self.reason_for_wire(now).is_none();
        let Some(proof) = self.proofs.get_mut(&address) else { return };
        if proof.obstacle(now).is_none() {
            self.used = Some((now, address));
        }
        if is_wanted || proof.obstacle(now).is_some() {
            proof.wake(now);
        }
    }

    pub fn awake_addresses(&self, now: Mono) -> impl Iterator<Item = IpAddr> + '_ {
        self.proofs.iter().filter(move |(_, proof)| proof.is_awake(now)).map(|(address, _)| *address)
    }

    /// Returns whether the path to an address has passed a large challenge since it was last idle.
    pub fn knows_mtu(&self, now: Mono, address: IpAddr) -> bool {
        self.proofs.get(&address).is_some_and(|proof| proof.knows_mtu(now))
    }

    /// Returns whether the next tick may bring a challenge.
    pub fn is_awake(&self, now: Mono) -> bool {
        self.gain.is_surveying() || self.awake_addresses(now).next().is_some()
    }

    /// Returns the challenges that are due. Each needs a capture probe too.
    pub fn poll_challenges(&mut self, now: Mono, rng: &mut Rng) -> Vec<Challenge> {
        self.unanswered.retain(|_, sent| now < sent.at + SILENCE_MAX);
        // The cause may be the peer's, and the sleeping proofs would go on claiming that their addresses are carried.
        let has_silent_address = self.proofs.values().any(|proof| proof.obstacle(now) == Some(OnWire::Silent));
        if !std::mem::replace(&mut self.had_silent_address, has_silent_address) && has_silent_address {
            self.proven(now).for_each(|proof| proof.wake(now));
        }

        let mut due = vec![];
        for (&address, proof) in &mut self.proofs {
            while due.len() < CHALLENGES_MAX
                && let Some(size) = proof.poll_challenge(now)
            {
                due.push(Sent { address, at: now, size, is_of_survey: false });
            }
        }

        if let Some((_, address)) = self.used.filter(|_| self.surveyed_at.is_none_or(|at| now >= at + TICK / 2)) {
            self.surveyed_at = Some(now);
            let count = self.gain.poll_survey(now, SURVEY_STEP);
            due.extend((0..count).map(|_| Sent { address, at: now, size: Size::Small, is_of_survey: true }));
        }

        let register = |sent: Sent| {
            let challenge = Challenge { address: sent.address, nonce: rng.bytes(), size: sent.size };
            self.unanswered.insert(challenge.nonce, sent);
            challenge
        };
        due.into_iter().map(register).collect()
    }

    /// Returns whether the probe changes what is taken.
    pub fn handle_capture_probe(&mut self, now: Mono, address: IpAddr) -> bool {
        let Some(proof) = self.proofs.get_mut(&address) else { return false };
        let before = proof.obstacle(now);
        proof.handle_capture_probe(now);
        proof.obstacle(now) != before
    }

    /// Handles the response to a challenge. `is_direct` says whether the session uses UDP on an inline interface. Returns
    /// whether it changes what is taken, or what is known about the MTU.
    pub fn handle_echo(&mut self, now: Mono, nonce: Nonce, is_direct: bool) -> bool {
        let Some(sent) = self.unanswered.remove(&nonce).filter(|sent| now < sent.at + SILENCE_MAX) else {
            return false;
        };
        if sent.is_of_survey {
            self.gain.handle_response(now - sent.at);
            return false;
        }
        let Some(proof) = self.proofs.get_mut(&sent.address) else { return false };

        let before = (proof.obstacle(now), proof.knows_mtu(now));
        proof.handle_response(now, sent.size, is_direct);
        (proof.obstacle(now), proof.knows_mtu(now)) != before
    }

    /// Handles a report, apart from its echo. Returns whether it has any news.
    pub fn handle_report(&mut self, now: Mono, report: &Report) -> bool {
        let report = Report { echo: None, ..report.clone() };
        if self.report.as_ref() == Some(&report) {
            return false;
        }

        let was_there = self.report.as_ref().is_some_and(|last| last.stance != Stance::Stopping);
        if report.stance == Stance::Stopping {
            // A clean stop is no failure, so the next start needs no hold-down.
            self.proofs.values_mut().for_each(|proof| *proof = Proof::new(now));
        } else if !was_there || report.accepts.iter().any(|own| !self.accepted.contains(own)) {
            self.retry_failed(now);
        }
        self.accepted = report.accepts.iter().copied().collect();
        self.report = Some(report);
        true
    }

    /// Returns the digest of the peer's last report, by which the peer sees whether it must send another.
    pub fn known_report(&self) -> u32 {
        self.report.as_ref().map_or(0, Report::digest)
    }

    /// Returns the report for the peer, without an echo.
    pub fn report(&self, now: Mono) -> Report {
        if self.choices.is_paused {
            return Report { stance: Stance::Paused, ..Report::default() };
        }
        let ready = self.proofs.iter().filter(|(_, proof)| proof.obstacle(now).is_none() && !self.choices.is_too_old);
        Report { stance: self.own_stance(now), echo: None, accepts: ready.map(|(address, _)| *address).collect() }
    }

    fn own_stance(&self, now: Mono) -> Stance {
        if self.choices.carries_near { Stance::Ready } else { self.gain.stance(now) }
    }

    /// Returns why the wire is the better way to the peer. One end's gain suffices, and so does one end's limit.
    fn reason_for_wire(&self, now: Mono) -> Option<OnWire> {
        match [self.own_stance(now), self.report.as_ref().map_or(Stance::Near, |report| report.stance)] {
            both if both.contains(&Stance::Throttled) => Some(OnWire::Throttled),
            [Stance::Near, Stance::Near] => Some(OnWire::Near),
            _ => None,
        }
    }

    /// Returns each of the peer's addresses, with the reason why its traffic stays on the wire, if there is one.
    pub fn states(&self, now: Mono) -> impl Iterator<Item = (IpAddr, Option<OnWire>)> + '_ {
        let has_family = |is_v4| self.accepted.iter().any(|own| own.is_ipv4() == is_v4);
        let accepts = [false, true].map(has_family);
        let state = move |(address, proof): (&IpAddr, _)| {
            (*address, self.state(now, proof, accepts[usize::from(address.is_ipv4())]))
        };
        self.proofs.iter().map(state)
    }

    fn state(&self, now: Mono, proof: &Proof, is_accepted: bool) -> Option<OnWire> {
        let obstacle = proof.obstacle(now);
        let reason = match self.report.as_ref().map(|report| report.stance) {
            _ if self.choices.is_paused => return Some(OnWire::Paused),
            _ if self.choices.is_too_old => return Some(OnWire::PeerTooOld),
            Some(Stance::Stopping) => return Some(OnWire::PeerStopped),
            Some(Stance::Paused) if obstacle != Some(OnWire::Silent) => return Some(OnWire::PeerPaused),
            _ => obstacle.or((!is_accepted).then_some(OnWire::NotAccepted)),
        };
        match reason {
            Some(_) if proof.is_starting(now) => Some(OnWire::Starting),
            _ => reason.or_else(|| self.reason_for_wire(now)),
        }
    }

    /// Returns whether the peer takes the packets from one of this host's offered addresses.
    pub fn is_accepted(&self, own: IpAddr) -> bool {
        self.accepted.contains(&own)
    }

    /// Returns whether packets from an address may arrive through the peer. No member may send under another machine's address.
    pub fn may_send_from(&self, now: Mono, address: IpAddr) -> bool {
        self.proofs.get(&address).is_some_and(|proof| proof.is_credible(now))
    }
}
