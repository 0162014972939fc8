//! RTT estimation: the smoothed RTT for timeouts (RFC 9002 §5), and the base RTT for the control loop.

use super::SentPacket;
use crate::packet::{ACK_DELAY, GROUP_DELAY, PTO_MIN};
use arctic_core::model::Mono;
use std::time::Duration;

/// The minimum RTT expires after this time and this number of RTTs, so that it follows a path that has become longer.
const MIN_RTT_LIFETIME: Duration = Duration::from_secs(10);
const MIN_RTT_LIFETIME_RTTS: u32 = 80;

pub(crate) struct RttEstimator {
    smoothed: Duration,
    variance: Duration,
    latest: Duration,
    min: Duration,
    min_at: Mono,
}

impl RttEstimator {
    pub(crate) fn new(now: Mono, rtt: Duration) -> Self {
        Self { smoothed: rtt, variance: rtt / 2, latest: rtt, min: rtt, min_at: now }
    }

    pub(crate) fn update(&mut self, now: Mono, rtt: Duration) {
        self.latest = rtt;
        self.variance = (self.variance * 3 + self.smoothed.abs_diff(rtt)) / 4;
        self.smoothed = (self.smoothed * 7 + rtt) / 8;
        if rtt <= self.min || now - self.min_at > MIN_RTT_LIFETIME.max(self.smoothed * MIN_RTT_LIFETIME_RTTS) {
            self.min = rtt;
            self.min_at = now;
        }
    }

    pub(crate) fn smoothed(&self) -> Duration {
        self.smoothed
    }

    pub(crate) fn latest(&self) -> Duration {
        self.latest
    }

    pub(crate) fn min(&self) -> Duration {
        self.min
    }

    /// Returns whether packets seem to wait in a queue, in either direction.
    pub(crate) fn shows_queue(&self) -> bool {
        self.smoothed > self.min * 5 / 4 + 2 * ACK_DELAY
    }

    /// Returns the time without an acknowledgement after which a probe is sent (RFC 9002 §6.2).
    pub(crate) fn probe_timeout(&self) -> Duration {
        let spread = (self.variance * 4).max(Duration::from_millis(5));
        (self.smoothed + spread + ACK_DELAY + GROUP_DELAY).max(PTO_MIN)
    }

    /// Returns the age at which a packet counts as lost if a later one has been acknowledged (RFC 9002 §6.1.2).
    /// Reordered packets have been up to `lateness` late, of which at most one RTT is allowed for (RFC 8985 §6.2).
    pub(crate) fn loss_delay(&self, lateness: Duration) -> Duration {
        (self.smoothed.max(self.latest) * 9 / 8 + GROUP_DELAY).max(self.smoothed + lateness.min(self.smoothed))
    }
}

/// The mean of several times in flight.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MeanRtt {
    sum: Duration,
    pub samples: u32,
}

impl MeanRtt {
    pub(crate) fn add(&mut self, rtt: Duration) {
        self.sum += rtt;
        self.samples += 1;
    }

    pub(crate) fn get(self) -> Option<Duration> {
        self.sum.checked_div(self.samples)
    }
}

/// The mean time for which a packet is in flight if the sender has no queue at the bottleneck.
///
/// It takes the place of BBR's `min_rtt`. The rate times this mean is the data in flight that fills the path (Little's
/// law). Jitter, a radio's bursts and delayed acknowledgements are all part of the mean, so none of them looks like a
/// queue, whereas the minimum is only the luck of one packet.
pub(super) struct BaseRtt {
    value: Duration,
    freshness: Freshness,
    /// The packets of the latest ProbeRtt that have been acknowledged.
    probe: MeanRtt,
    /// When the latest ProbeRtt sent its last packet.
    probe_sent_at: Mono,
}

#[derive(Clone, Copy)]
enum Freshness {
    /// The value was measured while the sender was nearly idle, this many rounds ago.
    Idle { rounds: u32 },
    /// The value was measured or confirmed at this time, at the sender's full rate.
    Confirmed(Mono),
}

/// A round confirms the base RTT if its mean RTT is at most this factor and this time higher.
const CONFIRMING_FACTOR: f64 = 1.05;
const CONFIRMING_MARGIN: Duration = Duration::from_millis(2);
/// ProbeRtt is due if no round has confirmed the base RTT for this time and this number of RTTs.
const PROBE_RTT_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_RTT_INTERVAL_RTTS: u32 = 20;
/// ProbeRtt is also due this many rounds into a transfer. Jitter makes packets wait for each other, so the base RTT at
/// the full rate can be higher than the one that an idle sender has measured.
const FIRST_PROBE_ROUNDS: u32 = 3;

impl BaseRtt {
    pub(crate) fn new(now: Mono, rtt: Duration) -> Self {
        Self { value: rtt, freshness: Freshness::Idle { rounds: 0 }, probe: MeanRtt::default(), probe_sent_at: now }
    }

    pub(crate) fn get(&self) -> Duration {
        self.value
    }

    pub(crate) fn is_probe_due(&self, now: Mono) -> bool {
        match self.freshness {
            Freshness::Idle { rounds } => rounds >= FIRST_PROBE_ROUNDS,
            Freshness::Confirmed(at) => now - at > PROBE_RTT_INTERVAL.max(self.value * PROBE_RTT_INTERVAL_RTTS),
        }
    }

    /// Records the mean RTT of a round in which the sender may have had a queue.
    pub(crate) fn on_round(&mut self, now: Mono, mean: Duration) {
        if mean <= self.value.mul_f64(CONFIRMING_FACTOR) + CONFIRMING_MARGIN {
            self.value = self.value.min(mean);
            self.freshness = Freshness::Confirmed(now);
        } else if let Freshness::Idle { rounds } = &mut self.freshness {
            *rounds += 1;
        }
    }

    /// Records the mean RTT of a round in which the sender was nearly idle.
    pub(crate) fn on_idle_round(&mut self, mean: Duration) {
        self.value = mean;
        self.freshness = Freshness::Idle { rounds: 0 };
    }

    /// Records the end of ProbeRtt, whose result arrives one RTT later.
    pub(crate) fn on_probe_sent(&mut self, now: Mono) {
        self.probe_sent_at = now;
        self.freshness = Freshness::Confirmed(now);
    }

    /// Records an acknowledged packet. The first one that was sent after a ProbeRtt completes its measurement.
    pub(crate) fn on_acked(&mut self, now: Mono, packet: &SentPacket) {
        if packet.probes_rtt {
            self.probe.add(now - packet.at);
            self.probe_sent_at = self.probe_sent_at.max(packet.at);
        } else if packet.at >= self.probe_sent_at
            && let Some(mean) = std::mem::take(&mut self.probe).get()
        {
            self.value = mean;
        }
    }
}
