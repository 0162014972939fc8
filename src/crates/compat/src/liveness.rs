//! Detects a dead path while traffic waits. A reply shows that the path works, so probes are sent only when replies are
//! missing, and an idle path gets none.

use arctic_core::model::Mono;
use std::time::Duration;

/// How long sent packets may go without any message from the peer before a probe follows them.
const PROBE_AFTER: Duration = Duration::from_millis(500);
/// How often a path is probed while packets flow both ways. The peer's packets do not prove that this end's arrive.
const BUSY_PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The time beyond two RTTs for which probes must stay unanswered on a silent path.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(600);
/// The further time for which probes may stay unanswered while the peer's messages arrive, as they do on an overloaded
/// path.
const ONE_WAY_MARGIN: Duration = Duration::from_secs(3);
/// The fewest unanswered probes on a dead path. Time alone is no evidence, because this process may have been paused.
const UNANSWERED_MIN: u32 = 4;
const INITIAL_RTT: Duration = Duration::from_millis(300);
const RTT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    SendProbe,
    Dead,
}

#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// When the first packet was sent since the peer was last heard.
    unreplied_since: Option<Mono>,
    /// Whether a packet was sent since the last probe.
    has_sent: bool,
    heard_at: Mono,
    probed_at: Mono,
    /// The time of the first unanswered probe, and the number of unanswered probes.
    unanswered: Option<(Mono, u32)>,
    smoothed_rtt: Option<Duration>,
}

impl Liveness {
    /// Records that something was sent which makes it matter whether the path works.
    pub fn on_sent(&mut self, now: Mono) {
        self.has_sent = true;
        self.unreplied_since.get_or_insert(now);
    }

    /// Asks for a probe at the next tick, unless the peer is heard before.
    pub fn suspect(&mut self) {
        self.unreplied_since = Some(Mono::default());
    }

    pub fn on_heard(&mut self, now: Mono) {
        (self.heard_at, self.unreplied_since) = (now, None);
    }

    pub fn on_probe_sent(&mut self, now: Mono) {
        (self.probed_at, self.has_sent) = (now, false);
        self.unanswered.get_or_insert((now, 0)).1 += 1;
    }

    /// Records that a handshake or an acknowledgement has shown that the path works in both directions.
    pub fn on_round_trip(&mut self) {
        self.unanswered = None;
    }

    pub fn on_rtt_sample(&mut self, sample: Duration) {
        let sample = sample.min(RTT_MAX);
        self.smoothed_rtt = Some(self.smoothed_rtt.map_or(sample, |rtt| (3 * rtt + sample) / 4));
    }

    /// Returns the time after which a probe counts as lost.
    pub fn timeout(&self) -> Duration {
        2 * self.smoothed_rtt.unwrap_or(INITIAL_RTT) + TIMEOUT_MARGIN
    }

    /// Returns what is due. Call this at each tick, which repeats an unanswered probe.
    pub fn poll(&mut self, now: Mono) -> Option<Verdict> {
        let Some((since, probes)) = self.unanswered else {
            let is_unreplied = self.unreplied_since.is_some_and(|since| now - since >= PROBE_AFTER);
            let is_due = is_unreplied || (self.has_sent && now - self.probed_at >= BUSY_PROBE_INTERVAL);
            return is_due.then_some(Verdict::SendProbe);
        };
        let is_silent = now - self.heard_at >= self.timeout();
        let timeout = self.timeout() + if is_silent { Duration::ZERO } else { ONE_WAY_MARGIN };
        if probes < UNANSWERED_MIN || now - since < timeout {
            return Some(Verdict::SendProbe);
        }
        (self.unanswered, self.unreplied_since, self.has_sent) = (None, None, false);
        Some(Verdict::Dead)
    }
}
