//! Path MTU discovery for the IP tunnel, modelled on RFC 8899. All sizes are those of the packet inside the tunnel.
//!
//! A round sends padded probes that must not be fragmented, and then a small probe. If only the small one is
//! acknowledged, the padded ones were too large, so a search needs no timeouts and a dead path lowers nothing.

use super::{INNER_MTU, control::FRAGMENT_HEADER_BYTES};
use arctic_core::model::Mono;
use std::time::Duration;

/// The size that is assumed to fit every path. It holds half of the largest packet.
const BASE_BYTES: u16 = INNER_MTU / 2 + FRAGMENT_HEADER_BYTES as u16;
/// The lowest MTU that senders are told. IPv6 requires it of every link, and QUIC needs nearly as much.
const ADVERTISED_MIN: u16 = 1280;
/// The number of consecutive rounds that must fail before a size counts as too large.
const FAILED_ROUNDS: u8 = 4;
/// How often the MTU is verified while packets above the base size are sent.
const VERIFY_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before a larger MTU is tried again. It doubles each time, because a first result may be due to congestion.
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
    pub fn confirmed(&self) -> u16 {
        self.confirmed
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

    /// Starts a round with this token if one is due, and returns the size and the number of its padded probes. A round
    /// without any acknowledgement is repeated after `timeout`.
    pub fn poll_round(&mut self, now: Mono, token: u64, timeout: Duration) -> Option<(u16, u16)> {
        if self.round.is_some_and(|round| now - round.since < timeout) {
            return None;
        }
        if self.is_settled() && self.is_in_use && now >= self.verify_at {
            self.enter(Phase::Verifying);
        }
        let (size, is_likely) = match self.phase {
            Phase::Settled => return None,
            Phase::Verifying => (self.confirmed, self.failed_rounds == 0),
            Phase::Searching { too_large: None } => (self.ceiling, true),
            Phase::Searching { too_large: Some(size) } => (size - (size - self.confirmed) / 2, false),
        };
        (self.round, self.is_in_use) = (Some(Round { size, token, since: now, has_arrived: false }), false);
        Some((size, if is_likely { 1 } else { 2 }))
    }

    /// Handles the acknowledgement of a padded probe.
    pub fn on_padded_ack(&mut self, now: Mono, token: u64, size: u16) {
        if token >= self.first_token {
            self.round.iter_mut().for_each(|round| round.has_arrived |= size >= round.size);
            self.confirm(now, size);
        }
    }

    /// Handles the acknowledgement of a small probe, which ends the round that has its token.
    pub fn on_small_ack(&mut self, now: Mono, token: u64) {
        let Some(Round { size, has_arrived, .. }) = self.round.take_if(|round| round.token == token) else { return };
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
                    self.enter(Phase::Searching { too_large: None });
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
        (self.phase, self.failed_rounds, self.round) = (phase, 0, None);
    }

    fn settle(&mut self, now: Mono) {
        (self.found, self.verify_at) = (Some(self.confirmed), now + VERIFY_INTERVAL);
        self.enter(Phase::Settled);
    }
}
