//! Finds out whether datagrams overload a path.
//!
//! A sender of datagrams does not wait for a congestion window to grow, so holding it to one would drop packets that the
//! path has room for. Datagrams therefore obey the controller only after the path has shown that it is full.

use super::{calls::Kind, flows::Flow};
use crate::packet::{MTU_BYTES, PacketCounts};
use arctic_core::model::Mono;
use std::time::Duration;

/// A sample lasts for at least this time and this number of packets.
const SAMPLE_TIME: Duration = Duration::from_millis(100);
const SAMPLE_PACKETS: u64 = 12;
/// The number of samples in a row that must show a full path.
const FULL_SAMPLES: u32 = 2;
/// Calls overload a path by themselves if it is full for this many samples, and loses this share. The other traffic needs
/// time to make room for them, and the queue of another host's download drops less.
const CALLS_FULL_SAMPLES: u32 = 15;
const CALLS_LOSS: f64 = 0.06;
/// The samples with that loss must outnumber the others by this many. A download's slow start drops as much, but in bursts.
const CALLS_LOSSY_SAMPLES: u32 = 12;
/// While a download runs beside a call, this queueing delay means a full path, and datagrams obey the controller for longer.
const CALL_QUEUE: Duration = Duration::from_millis(10);
const LIMITED_BESIDE_CALL_FOR: Duration = Duration::from_secs(30);
/// A path is full if all packets of a sample wait longer than `LONG_QUEUE`. It is also full if they wait longer than
/// `SHORT_QUEUE` and more than the share `OVERFLOW_LOSS` is lost.
const LONG_QUEUE: Duration = Duration::from_millis(60);
const SHORT_QUEUE: Duration = Duration::from_millis(5);
const OVERFLOW_LOSS: f64 = 0.02;
/// Above this share of loss, a path is full even without queueing delay, because a policer has no queue.
const POLICED_LOSS: f64 = 0.25;
/// Above this mean loss, datagrams obey the controller during a download, because retransmission hides loss from its sender.
const HIDDEN_LOSS: f64 = 0.04;
/// How long datagrams obey the controller after the last sign of an overload.
const LIMITED_FOR: Duration = Duration::from_secs(2);
/// How long a queue without loss is ignored once it has proved to be that of other senders.
const SHARED_FOR: Duration = Duration::from_secs(30);
/// How long the rate of a full path is remembered.
const CAPACITY_LIFETIME: Duration = Duration::from_secs(600);

/// The totals of a path at one time.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub at: Mono,
    pub counts: PacketCounts,
    pub acked_bytes: u64,
}

#[derive(Default)]
pub(super) struct Load {
    start: Totals,
    /// The shortest and the longest queueing delay of the current sample.
    delays: Option<(Duration, Duration)>,
    /// Whether datagrams beyond the allowance for light flows were sent during the current sample.
    is_heavy: bool,
    /// Of the datagrams beyond that allowance, the number from voice or video calls minus the number from other flows.
    call_majority: i64,
    pub has_download: bool,
    pub has_ordered: bool,
    /// How far the smoothed RTT is above its minimum, and the moving average of that.
    pub delay: Duration,
    usual_delay: Duration,
    usual_loss: f64,
    is_beside_call: bool,
    full_samples: u32,
    lossy_samples: u32,
    limited_until: Mono,
    calls_limited_until: Mono,
    /// Since when the controller has been holding datagrams back.
    pub held_since: Option<Mono>,
    shared_until: Mono,
    capacity: Option<(f64, Mono)>,
    pub packets_per_second: f64,
}

impl Load {
    /// Records an acknowledgement whose packet waited for `delay` on its way to the peer.
    pub fn on_ack(&mut self, totals: Totals, min_rtt: Duration, delay: Duration, is_beside_call: bool) {
        let (least, most) = self.delays.map_or((delay, delay), |(least, most)| (least.min(delay), most.max(delay)));
        self.delays = Some((least, most));
        let (time, packets) = (totals.at - self.start.at, totals.counts.settled - self.start.counts.settled);
        if time < SAMPLE_TIME || packets < SAMPLE_PACKETS {
            return;
        }
        let lost = totals.counts.lost.saturating_sub(self.start.counts.lost) as f64;
        let rate = (totals.acked_bytes - self.start.acked_bytes).max(1) as f64 / time.as_secs_f64();
        // On a slow path, a large packet takes longer than a small one even without a queue.
        let queue = least.saturating_sub(Duration::from_secs_f64(MTU_BYTES as f64 / rate));
        // Jitter delays packets unevenly, whereas a full queue delays them all alike.
        let overflows = queue > SHORT_QUEUE.max(3 * (most - least)) && lost > OVERFLOW_LOSS * packets as f64;
        let is_lossy = overflows || lost - lost.sqrt() > POLICED_LOSS * packets as f64;
        // If so large a queue remains while the controller limits datagrams, other senders cause it, so lift the limit.
        let was_held = self.held_since.is_some_and(|since| since + min_rtt + delay < self.start.at);
        if was_held && !is_lossy && queue > 2 * min_rtt + LONG_QUEUE {
            self.shared_until = totals.at + SHARED_FOR;
            self.limited_until = totals.at;
        }
        let protects_call = std::mem::take(&mut self.has_download) && is_beside_call;
        let long_queue = if protects_call { CALL_QUEUE } else { LONG_QUEUE };
        let is_full = is_lossy || (queue > long_queue && totals.at >= self.shared_until);
        self.full_samples = if is_full && self.is_heavy { (self.full_samples + 1).min(CALLS_FULL_SAMPLES) } else { 0 };
        if self.full_samples >= FULL_SAMPLES {
            self.capacity = Some((rate, totals.at + CAPACITY_LIFETIME));
            self.limited_until = totals.at + if protects_call { LIMITED_BESIDE_CALL_FOR } else { LIMITED_FOR };
        }
        self.usual_loss += (lost / packets as f64 - self.usual_loss) / 8.0;
        // Treat a single overflow as overload: it stalls a download until the retransmission, so its queue never lasts.
        let has_overflowed = lost > 0.0 && most > SHORT_QUEUE.max(min_rtt / 4);
        if std::mem::take(&mut self.has_ordered)
            && (has_overflowed || self.usual_loss > HIDDEN_LOSS || self.held_since.is_some())
        {
            self.limit(totals.at);
        }
        self.is_beside_call = is_beside_call;
        let step = if lost > CALLS_LOSS * packets as f64 { 1 } else { -1 };
        self.lossy_samples = self.lossy_samples.saturating_add_signed(step).min(self.full_samples);
        let keeps_losing = self.usual_loss > CALLS_LOSS && self.lossy_samples >= CALLS_LOSSY_SAMPLES;
        let has_lasted = self.full_samples == CALLS_FULL_SAMPLES && keeps_losing;
        // Make calls obey the controller too if a flood overloads the path, because a steady flood is later taken for a call.
        let is_flooded = self.full_samples >= FULL_SAMPLES && lost > POLICED_LOSS * packets as f64 && !is_beside_call;
        if is_flooded || (has_lasted && self.call_majority > 0) {
            self.calls_limited_until = totals.at + LIMITED_FOR;
        }
        self.usual_delay = (7 * self.usual_delay + self.delay) / 8;
        self.packets_per_second = packets as f64 / time.as_secs_f64();
        self.start = totals;
        self.delays = None;
        self.is_heavy = false;
        self.call_majority = 0;
    }

    /// Returns whether the delay is so far above the usual one that an overflow explains the losses beside it.
    pub fn is_peak(&self) -> bool {
        self.delay > self.usual_delay * 9 / 8 + SHORT_QUEUE / 2
    }

    /// Records a packet beyond the allowance for light flows.
    pub fn on_sent(&mut self, is_call: bool) {
        self.is_heavy = true;
        self.call_majority += if is_call { 1 } else { -1 };
    }

    /// Makes datagrams obey the controller for a while.
    pub fn limit(&mut self, now: Mono) {
        self.limited_until = self.limited_until.max(now + LIMITED_FOR);
    }

    /// Extends the time for which datagrams, and calls that are already limited, obey the controller. Called on a backlog.
    pub fn prolong(&mut self, now: Mono) {
        self.limit(now);
        if now < self.calls_limited_until {
            self.calls_limited_until = now + LIMITED_FOR;
        }
    }

    /// Returns whether a flow's packets are sent without waiting for the controller, so that other traffic must make room.
    pub fn spares(&self, now: Mono, flow: &Flow) -> bool {
        // Beside a call, the controller slows down at any queue. A flow with a fixed rate cannot, so it is exempt too.
        let is_inelastic =
            flow.kind == Kind::Call || (flow.kind == Kind::Other && self.is_beside_call && !flow.is_ordered());
        is_inelastic && now >= self.calls_limited_until.min(self.limited_until)
    }

    pub fn is_limited(&self, now: Mono) -> bool {
        now < self.limited_until
    }

    /// Returns whether the latest samples have found the path full.
    pub fn is_overloaded(&self, now: Mono) -> bool {
        self.full_samples >= FULL_SAMPLES && self.is_limited(now)
    }

    /// Returns the bytes per second that the path delivered when datagrams last filled it.
    pub fn capacity(&self, now: Mono) -> Option<f64> {
        self.capacity.filter(|(_, expires)| now < *expires).map(|(rate, _)| rate)
    }
}
