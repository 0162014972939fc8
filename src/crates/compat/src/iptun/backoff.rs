//! Pauses the IP tunnel's parity while it causes congestion (RFC 8085 §3.1.11).
//!
//! Random loss is the same with and without parity, but on a full link each parity message displaces another message.
//! Parity therefore pauses when the loss rises well above what it was without parity. The pause measures that baseline
//! again, and is longer each time that the rise returns with the parity.

use arctic_core::model::Mono;
use std::time::Duration;

/// The shortest round. A round is the period over which one sample of the loss rate is taken.
const ROUND_TIME_MIN: Duration = Duration::from_millis(125);
/// The share of the messages that would arrive without parity which may be lost with it. On a full link, loss and
/// parity drive each other up until the parity reaches its maximum, which takes a loss of 14 %. So this limit catches
/// every such link, and random loss below it never causes a pause.
const TOLERATED_LOSS: f64 = 0.125;
/// Parity pauses when the loss above the tolerated rate, summed over consecutive rounds, exceeds this. The sum (a CUSUM
/// test) reacts to a large rise within two rounds, but not to a short burst of losses.
const EXCESS_MAX: f64 = 0.35;
/// The part of the baseline that is forgotten in each round with parity. A high baseline thus leads to a new
/// measurement, and cannot hide congestion forever.
const BASELINE_DECAY: f64 = 1.0 / 256.0;
const PAUSE_ROUNDS_MIN: u32 = 4;
const PAUSE_ROUNDS_MAX: u32 = 256;
const PAUSE_GROWTH: u32 = 4;
/// The longest pause, which applies where few packets make the rounds long.
const PAUSE_TIME_MAX: Duration = Duration::from_secs(180);
/// After this many rounds with parity, the next pause is the shortest one again. It is long because a large queue can
/// absorb the parity for many seconds before it overflows.
const STABLE_ROUNDS: u32 = 192;

#[derive(Debug, Clone, Copy)]
enum State {
    /// Parity is allowed. `excess` is the sum that [`EXCESS_MAX`] limits.
    Active { excess: f64 },
    /// Parity is not allowed, and the baseline is being measured.
    Paused { since: Mono },
}

#[derive(Debug, Clone, Copy, Default)]
struct Round {
    since: Mono,
    messages: f64,
    lost: f64,
}

/// Decides whether one direction of the tunnel may carry parity.
#[derive(Debug)]
pub(super) struct Backoff {
    state: State,
    /// The number of rounds that have ended in this state.
    rounds: u32,
    round: Round,
    round_messages_min: f64,
    /// The loss rate without parity.
    baseline: f64,
    /// The length of the current or the last pause, or 0 if parity has been stable since.
    pause_rounds: u32,
}

impl Backoff {
    /// Creates the back-off of a receiver, which counts the lost messages itself.
    pub fn for_receiver() -> Self {
        Self::with_rounds_of(128.0)
    }

    /// Creates the back-off of a sender, which knows only the reported loss rate. That is an average over a thousand
    /// messages or more, so shorter rounds would not see the effect of a pause.
    pub fn for_sender() -> Self {
        Self::with_rounds_of(1024.0)
    }

    fn with_rounds_of(round_messages_min: f64) -> Self {
        let state = State::Active { excess: 0.0 };
        Self { state, rounds: 0, round: Round::default(), round_messages_min, baseline: 0.0, pause_rounds: 0 }
    }

    /// Leaves the decision to the peer, which has shown that it pauses the parity itself. The highest baseline tolerates
    /// any loss, and its decay restores the protection if the peer is downgraded.
    pub fn defer_to_peer(&mut self) {
        *self = Self { baseline: 1.0, ..Self::with_rounds_of(self.round_messages_min) };
    }

    pub fn is_paused(&self) -> bool {
        matches!(self.state, State::Paused { .. })
    }

    /// Discards what the current round has counted.
    pub fn restart_round(&mut self, now: Mono) {
        self.round = Round { since: now, ..Round::default() };
    }

    /// Records that `lost` of the latest `messages` did not arrive.
    pub fn record(&mut self, now: Mono, messages: f64, lost: f64) {
        self.round.messages += messages;
        self.round.lost += lost;
        if self.round.messages >= self.round_messages_min && now - self.round.since >= ROUND_TIME_MIN {
            let loss = self.round.lost / self.round.messages;
            self.restart_round(now);
            self.end_round(now, loss);
        }
    }

    fn end_round(&mut self, now: Mono, loss: f64) {
        self.rounds = self.rounds.saturating_add(1);
        match self.state {
            State::Active { excess } => {
                let tolerated = self.baseline + (1.0 - self.baseline) * TOLERATED_LOSS;
                let excess = (excess + loss - tolerated).max(0.0);
                self.state = State::Active { excess };
                self.baseline *= 1.0 - BASELINE_DECAY;
                if self.rounds >= STABLE_ROUNDS {
                    self.pause_rounds = 0;
                }
                if excess > EXCESS_MAX {
                    self.pause_rounds = (self.pause_rounds * PAUSE_GROWTH).clamp(PAUSE_ROUNDS_MIN, PAUSE_ROUNDS_MAX);
                    (self.state, self.rounds) = (State::Paused { since: now }, 0);
                }
            }
            State::Paused { since } => {
                // The first rounds of a pause still show the effect of the parity, so the last ones count most.
                self.baseline = (self.baseline + loss) / 2.0;
                if self.rounds >= self.pause_rounds || now - since >= PAUSE_TIME_MAX {
                    (self.state, self.rounds) = (State::Active { excess: 0.0 }, 0);
                }
            }
        }
    }
}
