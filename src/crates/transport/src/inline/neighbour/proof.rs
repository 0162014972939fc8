//! The proof that plain routing delivers one address to its peer.
//!
//! It is renewed only while traffic needs it. In between it sleeps, and keeps its last result.

use super::TICK;
use arctic_core::model::{Mono, OnWire};
use std::time::Duration;

const CHALLENGE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of the large challenges, and of the small ones at an address that does not respond.
const SLOW_INTERVAL: Duration = Duration::from_secs(3);
const OVERDUE_AFTER: Duration = Duration::from_millis(500);
/// An address returns to the wire after this time without a response. With one tick, that is well within the promised 5 s.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(3500);
/// The same for the large challenges.
const LARGE_SILENCE_MAX: Duration = Duration::from_secs(7);
/// How long a proof that wakes up waits for a response. The peer may have been gone for long.
const WAKING_PATIENCE: Duration = Duration::from_secs(2);
/// How long a proof stays awake without traffic. That shows every failure which the last packet may have met.
const AWAKE_FOR: Duration = Duration::from_secs(4);
/// How long an address that has failed is tried without traffic.
const RETRIED_FOR: Duration = Duration::from_secs(60);
/// How long after its last response a peer's packets are still accepted. The peer may take that long to notice a failure.
const ACCEPTED_FOR: Duration = Duration::from_secs(8);
/// How long a peer must respond again after a failure, so that a flapping path does not move the traffic back and forth.
pub const HOLD_DOWN: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    Small,
    /// As large as the datagrams that a session needs.
    Large,
}

/// The challenges of one size.
#[derive(Default)]
struct Series {
    sent_at: Option<Mono>,
    /// When the last response stops counting.
    good_until: Option<Mono>,
    /// When the next challenge is due if all is well.
    next_at: Mono,
}

pub(super) struct Proof {
    began_at: Mono,
    awake_until: Mono,
    /// Whether anything has woken the proof since it began.
    is_wanted: bool,
    small: Series,
    large: Series,
    /// Whether a large challenge has had a response since the proof last woke up.
    has_fresh_mtu: bool,
    /// When a response last arrived while the session had no direct path.
    answered_indirectly_at: Option<Mono>,
    /// When the last capture probe for the address stops counting.
    captured_until: Mono,
    held_until: Mono,
}

impl Series {
    fn is_good(&self, now: Mono) -> bool {
        self.good_until.is_some_and(|until| now < until)
    }

    /// A challenge is repeated at each tick once its response is overdue, until the series has failed.
    fn is_due(&self, now: Mono, is_starting: bool) -> bool {
        // A tick may come a little early in relation to the last one.
        let soon = now + TICK / 2;
        let Some(sent_at) = self.sent_at else { return true };
        match self.is_good(now) || is_starting {
            true if sent_at + TICK / 2 < self.next_at => soon >= self.next_at,
            true => self.has_waited_a_tick(now) && (is_starting || soon >= self.next_at + OVERDUE_AFTER),
            false => soon >= sent_at + SLOW_INTERVAL,
        }
    }

    /// Half a tick suffices, because a tick may come early.
    fn has_waited_a_tick(&self, now: Mono) -> bool {
        self.sent_at.is_none_or(|sent_at| now >= sent_at + TICK / 2)
    }

    fn renew(&mut self, now: Mono, lasts: Duration, interval: Duration) {
        self.good_until = Some(now + lasts);
        self.next_at = self.sent_at.unwrap_or(now) + interval;
    }
}

impl Proof {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            began_at: now,
            awake_until: now + AWAKE_FOR,
            is_wanted: false,
            small: Series::default(),
            large: Series::default(),
            has_fresh_mtu: false,
            answered_indirectly_at: None,
            captured_until: now,
            held_until: now,
        }
    }

    /// Returns the proof of an address that the previous process of a reload has taken.
    pub(super) fn inherited(now: Mono) -> Self {
        let mut proof = Self::new(now);
        proof.small.good_until = Some(now + SILENCE_MAX);
        proof.large.good_until = Some(now + LARGE_SILENCE_MAX);
        proof.captured_until = now + SILENCE_MAX;
        proof
    }

    pub(super) fn is_awake(&self, now: Mono) -> bool {
        now < self.awake_until
    }

    pub(super) fn knows_mtu(&self, now: Mono) -> bool {
        self.has_fresh_mtu && self.is_awake(now)
    }

    pub(super) fn is_starting(&self, now: Mono) -> bool {
        now < self.began_at + SILENCE_MAX
    }

    /// Returns the time for which the proof's result holds.
    fn clock(&self, now: Mono) -> Mono {
        now.min(self.awake_until)
    }

    pub(super) fn wake(&mut self, now: Mono) {
        self.is_wanted = true;
        if !self.is_awake(now) {
            let slept_at = self.awake_until;
            self.has_fresh_mtu = false;
            for series in [&mut self.small, &mut self.large] {
                if series.is_good(slept_at) {
                    series.good_until = Some(now + WAKING_PATIENCE);
                }
                (series.sent_at, series.next_at) = (None, Mono::default());
            }
            if slept_at < self.captured_until {
                self.captured_until = now + WAKING_PATIENCE;
            }
        }
        self.awake_until = self.awake_until.max(now + AWAKE_FOR);
    }

    /// Tries a failed address as eagerly as a new one, because the reason may have gone.
    pub(super) fn retry(&mut self, now: Mono) {
        if self.small.good_until.is_none() && !self.is_starting(now) {
            *self = Self::new(now);
        } else if !self.is_awake(now) || self.small.good_until.is_some() {
            self.wake(now);
        }
    }

    /// Returns the size of a challenge that is due.
    pub(super) fn poll_challenge(&mut self, now: Mono) -> Option<Size> {
        if !self.is_awake(now) {
            return None;
        }
        if let Some(failed_at) = self.small.good_until.filter(|until| *until <= now) {
            self.awake_until = self.awake_until.max(failed_at + RETRIED_FOR);
        }

        let is_starting = self.is_starting(now);
        // The first capture probe leaves before the kernel has the address, so the next one must not wait for a renewal.
        let lacks_capture = is_starting && now >= self.captured_until && self.small.has_waited_a_tick(now);
        if (lacks_capture || self.small.is_due(now, is_starting)) && self.small.sent_at != Some(now) {
            self.small.sent_at = Some(now);
            return Some(Size::Small);
        }
        let is_worthwhile = self.small.is_good(now) || self.large.sent_at.is_none();
        (is_worthwhile && self.large.is_due(now, is_starting) && self.large.sent_at != Some(now)).then(|| {
            self.large.sent_at = Some(now);
            Size::Large
        })
    }

    pub(super) fn handle_capture_probe(&mut self, now: Mono) {
        self.captured_until = now + SILENCE_MAX;
    }

    /// `is_direct` says whether the session uses UDP on an inline interface.
    pub(super) fn handle_response(&mut self, now: Mono, size: Size, is_direct: bool) {
        if !is_direct {
            self.answered_indirectly_at = Some(now);
            return;
        }

        let clock = self.clock(now);
        let has_failed = |series: &Series| series.good_until.is_some() && !series.is_good(clock);
        if has_failed(&self.small) || (size == Size::Large && has_failed(&self.large)) {
            self.held_until = now + HOLD_DOWN;
            self.awake_until = self.held_until + TICK;
        }
        self.small.renew(now, SILENCE_MAX, CHALLENGE_INTERVAL);
        if size == Size::Large {
            self.large.renew(now, LARGE_SILENCE_MAX, SLOW_INTERVAL);
            self.has_fresh_mtu = true;
        }

        // The first proof needs no renewal unless traffic has come meanwhile.
        if self.obstacle(now).is_none() && !self.is_wanted {
            self.awake_until = now;
        }
    }

    /// Returns what keeps this host from taking the address, whatever the peer does.
    pub(super) fn obstacle(&self, now: Mono) -> Option<OnWire> {
        let now = self.clock(now);
        if !self.small.is_good(now) {
            let is_indirect = self.answered_indirectly_at.is_some_and(|at| now < at + 2 * SLOW_INTERVAL);
            return Some(match self.small.good_until {
                _ if is_indirect => OnWire::NoDirectPath,
                Some(_) => OnWire::Silent,
                None => OnWire::Unproven,
            });
        }
        if now >= self.captured_until {
            return Some(OnWire::NotCaptured);
        }
        if now < self.held_until {
            return Some(OnWire::HoldDown);
        }
        (!self.large.is_good(now)).then_some(OnWire::SmallMtu)
    }

    pub(super) fn is_credible(&self, now: Mono) -> bool {
        self.small.good_until.is_some_and(|until| self.clock(now) + SILENCE_MAX < until + ACCEPTED_FOR)
    }
}
