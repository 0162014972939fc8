//! Path MTU discovery for the IP tunnel, modelled on RFC 8899. All sizes are those of the packet inside the tunnel.
//!
//! A round sends padded probes that must not be fragmented, and then a small probe whose acknowledgement ends it. A
//! search therefore needs no timeouts, and a dead path lowers nothing.
//!
//! A full queue or a policer also drops large datagrams and admits small ones. Two probes of half the size therefore
//! follow the padded ones. A queue without room for the whole has no room for both halves either, so a size has failed
//! only if both halves arrive. Otherwise the round is inconclusive.

use super::control::FRAGMENT_HEADER_BYTES;
use arctic_core::model::Mono;
use arctic_transport::iptun::INNER_MTU;
use std::time::Duration;

/// The size that is assumed to fit every path. It holds half of the largest packet.
const BASE_BYTES: u16 = INNER_MTU / 2 + FRAGMENT_HEADER_BYTES as u16;
/// The lowest MTU that senders are told. IPv6 requires it of every link, and QUIC needs nearly as much.
const ADVERTISED_MIN: u16 = 1280;
/// The number of consecutive rounds that must fail before a size counts as too large.
const FAILED_ROUNDS: u8 = 4;
/// The number of consecutive inconclusive rounds after which the path counts as congested.
const CONGESTED_ROUNDS: u8 = 4;
/// How often the MTU is verified while packets above the base size are sent.
const VERIFY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before a larger MTU is tried again. It doubles each time, because a first result may be due to chance.
const RAISE_PAUSE_MIN: Duration = Duration::from_secs(4);
const RAISE_PAUSE_MAX: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// A binary search runs between the confirmed size and `too_large`, or tries the ceiling if that is `None`.
    Searching {
        too_large: Option<u16>,
    },
    /// The confirmed size is being probed again.
    Verifying,
    Settled,
}

#[derive(Debug, Clone, Copy)]
struct Round {
    size: u16,
    /// The token of the round's probes.
    token: u64,
    since: Mono,
    has_arrived: bool,
    halves_arrived: u8,
}

#[derive(Debug)]
pub(super) struct PathMtu {
    max: u16,
    /// The largest size that fits the path as far as the kernel knows, from its interfaces and from ICMP errors.
    ceiling: u16,
    confirmed: u16,
    /// The result of the last search, which stays in force during the next one.
    found: Option<u16>,
    phase: Phase,
    round: Option<Round>,
    failed_rounds: u8,
    inconclusive_rounds: u8,
    /// The lowest token of a probe on the current path.
    first_token: u64,
    /// Whether a packet above the base size was sent or refused since the last round.
    is_in_use: bool,
    verify_at: Mono,
    raise_at: Mono,
    raise_pause: Duration,
}

impl PathMtu {
    pub fn new(max: u16) -> Self {
        Self {
            max,
            ceiling: max,
            confirmed: BASE_BYTES.min(max),
            found: None,
            phase: Phase::Searching { too_large: None },
            round: None,
            failed_rounds: 0,
            inconclusive_rounds: 0,
            first_token: 0,
            is_in_use: false,
            verify_at: Mono::default(),
            raise_at: Mono::default(),
            raise_pause: RAISE_PAUSE_MIN,
        }
    }

    /// Starts again on a new path, whose probes have tokens from `first_token` on.
    pub fn restart(&mut self, first_token: u64) {
        *self = Self { first_token, found: self.found, ceiling: self.ceiling, ..Self::new(self.max) };
    }

    /// Forgets what probes have found, because the peer no longer answers any.
    pub fn forget(&mut self) {
        *self = Self { ceiling: self.ceiling, ..Self::new(self.max) };
    }

    /// Returns the size above which a packet must be split.
    ///
    /// A full queue rarely admits both fragments of a packet. While congestion keeps a search from getting its first
    /// result, packets therefore stay whole.
    pub fn whole_max(&self) -> u16 {
        let is_blocked = self.phase == Phase::Searching { too_large: None } && self.is_congested();
        if is_blocked { self.estimate() } else { self.confirmed }
    }

    fn is_congested(&self) -> bool {
        self.inconclusive_rounds >= CONGESTED_ROUNDS
    }

    pub fn ceiling(&self) -> u16 {
        self.ceiling
    }

    /// Returns the best estimate of the path MTU.
    pub fn estimate(&self) -> u16 {
        self.found.unwrap_or(self.max).min(self.ceiling)
    }

    /// Returns the size above which a packet that must not be fragmented gets an ICMP error.
    pub fn advertised(&self) -> u16 {
        self.estimate().max(ADVERTISED_MIN).min(self.max)
    }

    pub fn is_settled(&self) -> bool {
        self.phase == Phase::Settled
    }

    pub fn on_packet(&mut self, len: usize) {
        self.is_in_use |= len > BASE_BYTES.into();
    }

    pub fn set_ceiling(&mut self, now: Mono, ceiling: u16) {
        let ceiling = ceiling.max(BASE_BYTES).min(self.max);
        if ceiling > self.ceiling {
            self.raise_at = now;
            // A result that only the kernel's MTU has limited says nothing about larger sizes.
            self.found.take_if(|found| *found >= self.ceiling);
        }
        self.ceiling = ceiling;
        self.confirm(now, self.confirmed);
    }

    /// Checks now whether the MTU has fallen or risen.
    pub fn recheck(&mut self, now: Mono) {
        self.raise_at = now;
        if self.is_settled() {
            self.enter(Phase::Verifying);
        }
    }

    /// Starts a round with this token if one is due, and returns the sizes of its padded probes. A round without any
    /// acknowledgement is repeated after `timeout`.
    pub fn poll_round(&mut self, now: Mono, token: u64, timeout: Duration) -> Option<Vec<u16>> {
        if self.round.is_some_and(|round| now - round.since < timeout) {
            return None;
        }
        if self.is_settled() && self.is_in_use && now >= self.verify_at {
            self.enter(Phase::Verifying);
        }
        let (size, is_likely) = match self.phase {
            Phase::Settled => return None,
            Phase::Verifying => (self.confirmed, self.failed_rounds == 0),
            Phase::Searching { too_large: None } => (self.ceiling, self.found.is_none()),
            Phase::Searching { too_large: Some(size) } => (size - (size - self.confirmed) / 2, false),
        };
        self.round = Some(Round { size, token, since: now, has_arrived: false, halves_arrived: 0 });
        self.is_in_use = false;
        let half = size.div_ceil(2);
        Some(if is_likely && self.inconclusive_rounds == 0 { vec![size] } else { vec![size, size, half, half] })
    }

    /// Handles the acknowledgement of a padded probe.
    pub fn on_padded_ack(&mut self, now: Mono, token: u64, size: u16) {
        if token >= self.first_token {
            if let Some(round) = &mut self.round {
                round.has_arrived |= size >= round.size;
                let is_half = token == round.token && size < round.size;
                round.halves_arrived = round.halves_arrived.saturating_add(is_half.into());
            }
            self.confirm(now, size);
        }
    }

    /// Handles the acknowledgement of a small probe, which ends the round that has its token.
    pub fn on_small_ack(&mut self, now: Mono, token: u64) {
        let Some(round) = self.round.take_if(|round| round.token == token) else { return };
        let Round { size, has_arrived, halves_arrived, .. } = round;
        // The first round of a verification has no halves, and only raises the suspicion that the others must confirm.
        let is_first = self.phase == Phase::Verifying && self.failed_rounds == 0;
        if !has_arrived && halves_arrived < 2 && !is_first {
            return self.on_inconclusive(now, round);
        }
        self.inconclusive_rounds = 0;
        match (self.phase, has_arrived) {
            (Phase::Verifying, true) if now >= self.raise_at && self.confirmed < self.ceiling => {
                // One more failure confirms what the last search has found.
                self.enter(Phase::Searching { too_large: Some(self.confirmed + 1) });
                self.failed_rounds = FAILED_ROUNDS - 1;
            }
            (Phase::Verifying, true) => self.settle(now),
            (Phase::Verifying, false) => {
                self.failed_rounds += 1;
                if self.failed_rounds >= FAILED_ROUNDS {
                    (self.confirmed, self.raise_pause) = (BASE_BYTES.min(self.ceiling), RAISE_PAUSE_MIN);
                    self.enter(Phase::Searching { too_large: Some(size) });
                    self.confirm(now, self.confirmed);
                }
            }
            (Phase::Searching { too_large }, false) if too_large == Some(size) => {
                self.failed_rounds += 1;
                if self.failed_rounds >= FAILED_ROUNDS {
                    self.raise_at = now + self.raise_pause;
                    self.raise_pause = (2 * self.raise_pause).min(RAISE_PAUSE_MAX);
                    self.settle(now);
                }
            }
            (Phase::Searching { .. }, false) if size <= self.ceiling => {
                self.enter(Phase::Searching { too_large: Some(size) });
            }
            (Phase::Searching { .. } | Phase::Settled, _) => {}
        }
    }

    fn on_inconclusive(&mut self, now: Mono, round: Round) {
        self.inconclusive_rounds = self.inconclusive_rounds.saturating_add(1);
        if self.is_congested() && self.phase == Phase::Verifying {
            self.settle(now);
        } else if self.is_congested() {
            // The next round waits for this one's timeout, so that probes take little of the full line.
            self.round = Some(round);
        }
    }

    /// Records that `size` fits, and restores the invariant `confirmed < too_large <= ceiling`.
    fn confirm(&mut self, now: Mono, size: u16) {
        self.confirmed = self.confirmed.max(size).min(self.ceiling);
        self.found = self.found.map(|found| found.max(self.confirmed));
        match self.phase {
            Phase::Searching { .. } if self.confirmed == self.ceiling => self.settle(now),
            Phase::Searching { too_large: Some(size) } if size <= self.confirmed || size > self.ceiling => {
                self.enter(Phase::Searching { too_large: None });
            }
            _ => {}
        }
    }

    fn enter(&mut self, phase: Phase) {
        (self.phase, self.failed_rounds, self.inconclusive_rounds, self.round) = (phase, 0, 0, None);
    }

    fn settle(&mut self, now: Mono) {
        (self.found, self.verify_at) = (Some(self.confirmed), now + VERIFY_INTERVAL);
        self.enter(Phase::Settled);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn congestion_does_not_bring_back_a_size_that_has_just_failed() {
        let (mut mtu, now) = (PathMtu::new(1420), Mono::default());
        mtu.on_padded_ack(now, 0, 1420);
        mtu.recheck(now);
        for round in 0..FAILED_ROUNDS + CONGESTED_ROUNDS {
            let sizes = mtu.poll_round(now, round.into(), Duration::ZERO).unwrap();
            for size in sizes.into_iter().filter(|&size| round < FAILED_ROUNDS && size < 1420) {
                mtu.on_padded_ack(now, round.into(), size);
            }
            mtu.on_small_ack(now, round.into());
        }
        assert!(mtu.is_congested() && mtu.whole_max() < 1420, "{mtu:?}");
    }
}
