//! Compares the delays of two ways to reach a peer.

use std::time::Duration;

/// A smaller gain is not worth a move, and may be only jitter.
const GAIN_MIN: Duration = Duration::from_millis(20);

/// Returns whether `candidate` is so much shorter than `current` that a relay or an anchor should be exchanged.
pub fn is_clearly_shorter(candidate: Duration, current: Duration) -> bool {
    candidate <= current * 2 / 3 && candidate + GAIN_MIN <= current
}
