//! Decides which addresses of one inline peer are taken from the wire.
//!
//! An address is *proven* while the peer returns, inside the session, the challenges that plain routing delivers there. A packet is
//! carried only if each end has proven the other's address, so both directions move between Arctic and the wire together.

use arctic_core::{
    model::{Mono, OnWire, Rng},
    wire::inline::{Nonce, Report, Stance},
};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    time::Duration,
};

/// How often the caller polls for challenges. A challenge whose response is overdue is repeated at this interval.
pub const TICK: Duration = Duration::from_millis(250);
const CHALLENGE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for an address at which the peer has not responded for `LONG_SILENCE`.
const SLOW_INTERVAL: Duration = Duration::from_secs(3);
const LONG_SILENCE: Duration = Duration::from_secs(60);
const OVERDUE_AFTER: Duration = Duration::from_millis(1500);
/// An address returns to the wire after this time without a response. With one tick, that is well within the promised 5 s.
const SILENCE_MAX: Duration = Duration::from_millis(3500);
/// How long after its last response a peer's packets are still accepted. The peer may take that long to notice a failure.
const ACCEPTED_FOR: Duration = Duration::from_secs(8);
/// How long a peer must respond again after a failure, so that a flapping path does not move the traffic back and forth.
pub const HOLD_DOWN: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Neighbour {
    proofs: BTreeMap<IpAddr, Proof>,
    /// Whether this host has paused its traffic with the peer.
    is_paused: bool,
    /// The content of the peer's last report.
    stance: Stance,
    accepted: BTreeSet<IpAddr>,
}

#[derive(Default)]
struct Proof {
    began_at: Mono,
    challenged_at: Option<Mono>,
    unanswered: VecDeque<(Nonce, Mono)>,
    answered_at: Option<Mono>,
    /// When a response last arrived while the session had no direct path.
    answered_indirectly_at: Option<Mono>,
    /// When a capture probe for the address last reached the agent.
    captured_at: Option<Mono>,
    held_until: Mono,
}

fn is_within(time: Option<Mono>, now: Mono, limit: Duration) -> bool {
    time.is_some_and(|time| now.saturating_since(time) < limit)
}

impl Proof {
    fn new(now: Mono) -> Self {
        Self { began_at: now, ..Self::default() }
    }

    fn is_due(&self, now: Mono) -> bool {
        let silence = now.saturating_since(self.answered_at.unwrap_or(self.began_at));
        let is_overdue = silence >= OVERDUE_AFTER || self.answered_at.is_none();
        let interval = match silence {
            _ if is_overdue && silence < SILENCE_MAX => TICK,
            _ if silence < LONG_SILENCE => CHALLENGE_INTERVAL,
            _ => SLOW_INTERVAL,
        };
        // A tick may come a little early in relation to the last one.
        !is_within(self.challenged_at, now, interval - TICK / 2)
    }

    fn handle_response(&mut self, now: Mono) {
        if self.answered_at.is_some() && !is_within(self.answered_at, now, SILENCE_MAX) {
            self.held_until = now + HOLD_DOWN;
        }
        self.answered_at = Some(now);
    }

    /// Returns what keeps this host from taking the address, whatever the peer does.
    fn obstacle(&self, now: Mono) -> Option<OnWire> {
        if !is_within(self.answered_at, now, SILENCE_MAX) {
            return Some(match self.answered_at {
                _ if is_within(self.answered_indirectly_at, now, 2 * SLOW_INTERVAL) => OnWire::NoDirectPath,
                Some(_) => OnWire::Silent,
                None => OnWire::Unproven,
            });
        }
        if !is_within(self.captured_at, now, SILENCE_MAX) {
            return Some(OnWire::NotCaptured);
        }
        (now < self.held_until).then_some(OnWire::HoldDown)
    }
}

impl Neighbour {
    /// Sets the addresses that the peer offers. One that it no longer offers is released at once.
    pub fn set_offers(&mut self, now: Mono, addresses: &[IpAddr], is_paused: bool) {
        self.proofs.retain(|address, _| addresses.contains(address));
        for address in addresses {
            self.proofs.entry(*address).or_insert_with(|| Proof::new(now));
        }
        self.is_paused = is_paused;
    }

    /// Continues where the previous process of a reload has stopped, so that nothing travels in clear until the first report.
    pub fn inherit(&mut self, now: Mono, taken: &BTreeSet<IpAddr>, own: impl Iterator<Item = IpAddr>) {
        for (_, proof) in self.proofs.iter_mut().filter(|(address, _)| taken.contains(address)) {
            proof.answered_at = Some(now);
            proof.captured_at = Some(now);
        }
        self.accepted = own.collect();
    }

    /// Returns an address to which a challenge and a capture probe are due.
    pub fn poll_challenge(&mut self, now: Mono, rng: &mut Rng) -> Option<(IpAddr, Nonce)> {
        let (address, proof) = self.proofs.iter_mut().find(|(_, proof)| proof.is_due(now))?;
        let nonce = rng.bytes();
        proof.unanswered.retain(|(_, sent_at)| is_within(Some(*sent_at), now, SILENCE_MAX));
        proof.unanswered.push_back((nonce, now));
        proof.challenged_at = Some(now);
        Some((*address, nonce))
    }

    pub fn handle_capture_probe(&mut self, now: Mono, address: IpAddr) {
        if let Some(proof) = self.proofs.get_mut(&address) {
            proof.captured_at = Some(now);
        }
    }

    /// Handles a report. `is_direct` says whether the session uses UDP on an inline interface. Returns whether the report
    /// changes what is taken, or what the peer must be told.
    pub fn handle_report(&mut self, now: Mono, report: &Report, is_direct: bool) -> bool {
        let summary = |known: &Self| (known.stance, known.accepted.clone(), known.report(now));
        let before = summary(self);
        self.stance = report.stance;
        self.accepted = report.accepts.iter().copied().collect();

        for proof in self.proofs.values_mut() {
            if report.stance == Stance::Stopping {
                // A clean stop is no failure, so the next start needs no hold-down.
                *proof = Proof { challenged_at: proof.challenged_at, ..Proof::new(now) };
            }

            let is_echoed = |(nonce, sent_at): &(Nonce, Mono)| {
                Some(*nonce) == report.echo && is_within(Some(*sent_at), now, SILENCE_MAX)
            };
            let Some(place) = proof.unanswered.iter().position(is_echoed) else { continue };
            proof.unanswered.remove(place);
            if is_direct {
                proof.handle_response(now);
            } else {
                proof.answered_indirectly_at = Some(now);
            }
        }
        summary(self) != before
    }

    /// Returns the report for the peer, without an echo.
    pub fn report(&self, now: Mono) -> Report {
        if self.is_paused {
            return Report { stance: Stance::Paused, ..Report::default() };
        }
        let ready = self.proofs.iter().filter(|(_, proof)| proof.obstacle(now).is_none());
        Report { stance: Stance::Ready, echo: None, accepts: ready.map(|(address, _)| *address).collect() }
    }

    /// Returns each of the peer's addresses, with the reason why its traffic stays on the wire, if there is one.
    pub fn states(&self, now: Mono) -> impl Iterator<Item = (IpAddr, Option<OnWire>)> + '_ {
        self.proofs.iter().map(move |(address, proof)| (*address, self.state(now, *address, proof)))
    }

    fn state(&self, now: Mono, address: IpAddr, proof: &Proof) -> Option<OnWire> {
        let obstacle = proof.obstacle(now);
        let is_accepted = self.accepted.iter().any(|own| own.is_ipv4() == address.is_ipv4());
        let reason = match self.stance {
            _ if self.is_paused => return Some(OnWire::Paused),
            Stance::Stopping => return Some(OnWire::PeerStopped),
            Stance::Paused if obstacle != Some(OnWire::Silent) => return Some(OnWire::PeerPaused),
            _ => obstacle.or((!is_accepted).then_some(OnWire::NotAccepted))?,
        };
        Some(if now < proof.began_at + SILENCE_MAX { OnWire::Starting } else { reason })
    }

    /// Returns whether the peer takes the packets from one of this host's offered addresses.
    pub fn is_accepted(&self, own: IpAddr) -> bool {
        self.accepted.contains(&own)
    }

    /// Returns whether packets from an address may arrive through the peer. No member may send under another machine's address.
    pub fn may_send_from(&self, now: Mono, address: IpAddr) -> bool {
        self.proofs.get(&address).is_some_and(|proof| is_within(proof.answered_at, now, ACCEPTED_FOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(198, 51, 100, 10));
    const REMOTE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 10));
    const SECOND: Duration = Duration::from_secs(1);

    /// What happens to the challenges.
    #[derive(Clone, Copy, PartialEq)]
    enum Line {
        Sound,
        Dead,
        Indirect,
        /// The peer's reports arrive, but another machine gets its challenges.
        Misdirected,
        Uncaptured,
        /// Two of three challenges are lost.
        Lossy,
    }

    struct Trial {
        neighbour: Neighbour,
        now: Mono,
        rng: Rng,
        challenges: u32,
    }

    impl Trial {
        fn new() -> Self {
            let mut neighbour = Neighbour::default();
            neighbour.set_offers(Mono::default(), &[REMOTE], false);
            Self { neighbour, now: Mono::default(), rng: Rng::from_seed([1; 32]), challenges: 0 }
        }

        fn run(&mut self, time: Duration, line: Line) -> Option<OnWire> {
            let end = self.now + time;
            while self.now < end {
                while let Some((address, nonce)) = self.neighbour.poll_challenge(self.now, &mut self.rng) {
                    self.respond(address, nonce, line);
                }
                self.now = self.now + TICK;
            }
            self.state()
        }

        fn respond(&mut self, address: IpAddr, nonce: Nonce, line: Line) {
            self.challenges += 1;
            if line != Line::Uncaptured {
                self.neighbour.handle_capture_probe(self.now, address);
            }
            if line == Line::Dead || line == Line::Lossy && !self.challenges.is_multiple_of(3) {
                return;
            }
            let echo = Some(if line == Line::Misdirected { [0; 16] } else { nonce });
            let report = Report { stance: Stance::Ready, echo, accepts: vec![OWN] };
            self.neighbour.handle_report(self.now, &report, line != Line::Indirect);
        }

        fn tell(&mut self, stance: Stance) -> Option<OnWire> {
            self.neighbour.handle_report(self.now, &Report { stance, ..Report::default() }, true);
            self.state()
        }

        fn state(&self) -> Option<OnWire> {
            self.neighbour.states(self.now).next().unwrap().1
        }
    }

    #[test]
    fn a_silent_peer_is_left_to_the_wire_within_four_seconds_and_returns_after_the_hold_down() {
        let mut trial = Trial::new();
        assert_eq!(trial.run(5 * SECOND, Line::Sound), None);
        assert_eq!(trial.run(4 * SECOND, Line::Dead), Some(OnWire::Silent));
        assert_eq!(trial.neighbour.report(trial.now).accepts, [] as [IpAddr; 0]);

        assert_eq!(trial.run(HOLD_DOWN - SECOND, Line::Sound), Some(OnWire::HoldDown));
        assert_eq!(trial.run(3 * SECOND, Line::Sound), None);
    }

    #[test]
    fn heavy_loss_is_no_failure() {
        let mut trial = Trial::new();
        trial.run(SECOND, Line::Sound);
        assert!((0..400).all(|_| trial.run(TICK, Line::Lossy).is_none()));
    }

    #[test]
    fn a_pause_and_a_stop_take_effect_at_once_and_need_no_hold_down() {
        for (stance, reason) in [(Stance::Paused, OnWire::PeerPaused), (Stance::Stopping, OnWire::PeerStopped)] {
            let mut trial = Trial::new();
            trial.run(5 * SECOND, Line::Sound);
            assert_eq!(trial.tell(stance), Some(reason));
            if stance == Stance::Stopping {
                assert_eq!(trial.run(20 * SECOND, Line::Dead), Some(reason));
            }
            assert_eq!(trial.run(SECOND, Line::Sound), None);
        }
    }

    #[test]
    fn a_member_can_neither_draw_nor_send_the_traffic_of_another_machine() {
        let mut trial = Trial::new();
        assert_eq!(trial.run(10 * SECOND, Line::Misdirected), Some(OnWire::Unproven));
        assert!(!trial.neighbour.may_send_from(trial.now, REMOTE));

        trial.run(SECOND, Line::Sound);
        assert!(trial.neighbour.may_send_from(trial.now, REMOTE));
        assert_eq!(trial.run(4 * SECOND, Line::Misdirected), Some(OnWire::Silent), "the address has moved");
    }

    #[test]
    fn nothing_is_taken_without_a_direct_path_or_without_capture() {
        assert_eq!(Trial::new().run(5 * SECOND, Line::Indirect), Some(OnWire::NoDirectPath));
        assert_eq!(Trial::new().run(5 * SECOND, Line::Uncaptured), Some(OnWire::NotCaptured));
    }

    #[test]
    fn nothing_is_taken_that_the_peer_would_not_accept() {
        let mut trial = Trial::new();
        trial.run(5 * SECOND, Line::Sound);
        assert_eq!(trial.tell(Stance::Ready), Some(OnWire::NotAccepted));
    }
}
