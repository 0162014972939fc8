//! Finds out whether datagrams overload a path.
//!
//! A sender of datagrams does not wait for a congestion window to grow, so holding it to one would drop packets that the
//! path has room for. Datagrams therefore obey the controller only after the path has shown that it is full.

use super::{
    INTERVAL, LONG_QUEUE, SHORT_QUEUE,
    behaviour::Kind,
    flows::{Flow, LIGHT_RATE},
};
use crate::{
    congestion::{CongestionController, RATE_LIFETIME},
    packet::{MTU_BYTES, PacketCounts},
};
use arctic_core::model::Mono;
use std::time::Duration;

/// A sample lasts for at least `INTERVAL` and this number of packets.
const SAMPLE_PACKETS: u64 = 12;
/// A path is full even below `LONG_QUEUE` if all packets of a sample wait, and more than this share is lost.
const OVERFLOW_LOSS: f64 = 0.02;
/// Above this share of loss, a path is full even without queueing delay, because a policer has no queue.
const POLICED_LOSS: f64 = 0.25;
/// Calls overload a path by themselves if it is full for this many samples, nearly all of which lose this share. The other
/// traffic needs time to make room for them, and another host's download drops less, or only in bursts.
const CALLS_FULL_SAMPLES: u32 = 15;
const CALLS_LOSS: f64 = 0.06;
/// The room for parity begins this share below the rate of the full path, and grows by as much in `ROOM_GROWTH_TIME`. That
/// builds a queue so slowly that it is noticed while it is short.
const ROOM_MARGIN: f64 = 0.06;
const ROOM_GROWTH_TIME: Duration = Duration::from_secs(6);
/// Datagrams obey the controller for this long after the path was last full.
const LIMITED_FOR: Duration = Duration::from_secs(2);
/// A download beside a call obeys it for longer, because each new test of the path disturbs the call.
const LIMITED_BESIDE_CALL_FOR: Duration = Duration::from_secs(30);
/// A queue that other senders have caused does not count as overload for this long.
const SHARED_FOR: Duration = Duration::from_secs(30);
/// The time constant with which the highest bandwidth-delay product fades.
const PEAK_WINDOW_MEMORY: Duration = Duration::from_secs(30);
/// The first pause of parity after an overflow.
const PARITY_PAUSE_MIN: Duration = Duration::from_secs(2);
/// The longest such pause. The pauses start again at the shortest once parity has run for this long without an overflow.
const PARITY_PAUSE_MAX: Duration = Duration::from_secs(30);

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
    /// The highest recent bandwidth-delay product in bytes, and by how much the present one is below it.
    peak_window: f64,
    pub missing_window: usize,
    /// The time that a full packet takes at the rate of the last sample.
    pub packet_time: Duration,
    /// Whether all packets of the last sample have waited in the network.
    pub has_queue: bool,
    /// The bytes per second that the path carries without a queue.
    room: Option<f64>,
    /// Until when parity pauses because the path has overflowed, and the length of that pause.
    overflow: (Mono, Duration),
}

impl Load {
    /// Records an acknowledgement whose packet the controller has just measured.
    pub(crate) fn on_ack(&mut self, totals: Totals, congestion: &CongestionController) {
        let (min_rtt, delay, is_beside_call) =
            (congestion.rtt.min(), congestion.queue_delay(), congestion.cross_traffic().has_call);
        let (least, most) = self.delays.map_or((delay, delay), |(least, most)| (least.min(delay), most.max(delay)));
        self.delays = Some((least, most));
        let (time, packets) = (totals.at - self.start.at, totals.counts.settled - self.start.counts.settled);
        if time < INTERVAL || packets < SAMPLE_PACKETS {
            return;
        }
        let lost = totals.counts.lost.saturating_sub(self.start.counts.lost) as f64;
        let rate = (totals.acked_bytes - self.start.acked_bytes).max(1) as f64 / time.as_secs_f64();
        // On a slow path, a large packet takes longer than a small one even without a queue.
        self.packet_time = Duration::from_secs_f64(MTU_BYTES as f64 / rate);
        let queue = least.saturating_sub(self.packet_time);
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
        let long_queue = if protects_call { 2 * SHORT_QUEUE } else { LONG_QUEUE };
        let is_full = is_lossy || (queue > long_queue && totals.at >= self.shared_until);
        self.has_queue = queue > SHORT_QUEUE.max((most - least) / 2) && congestion.has_standing_queue();
        let window = congestion.delivered_within(min_rtt) as f64;
        self.peak_window = window.max(self.peak_window / (1.0 + time.div_duration_f64(PEAK_WINDOW_MEMORY)));
        self.missing_window = (self.peak_window - window) as usize;
        self.review_room(time, rate, lost / packets as f64);
        self.full_samples = if is_full && self.is_heavy { (self.full_samples + 1).min(CALLS_FULL_SAMPLES) } else { 0 };
        if self.stays_full() && is_lossy {
            // A policer gives no warning before it drops, so each overflow that follows a pause makes the next pause longer.
            let (until, pause) = self.overflow;
            let pause = match totals.at - until {
                Duration::ZERO => pause,
                since if since < PARITY_PAUSE_MAX => 4 * pause,
                _ => PARITY_PAUSE_MIN,
            };
            let pause = pause.clamp(PARITY_PAUSE_MIN, PARITY_PAUSE_MAX);
            self.overflow = (totals.at + pause, pause);
        }
        if self.stays_full() {
            self.capacity = Some((rate, totals.at + RATE_LIFETIME));
            self.limited_until = totals.at + if protects_call { LIMITED_BESIDE_CALL_FOR } else { LIMITED_FOR };
        }
        self.usual_loss += (lost / packets as f64 - self.usual_loss) / 8.0;
        // Treat a single overflow as overload: it stalls a download until the retransmission, so its queue never lasts.
        let has_overflowed = lost > 0.0 && most > SHORT_QUEUE.max(min_rtt / 4);
        // Heavy loss counts too, because retransmission hides it from the sender.
        if std::mem::take(&mut self.has_ordered)
            && (has_overflowed || self.usual_loss > 2.0 * OVERFLOW_LOSS || self.held_since.is_some())
        {
            self.limit(totals.at);
        }
        self.is_beside_call = is_beside_call;
        let step = if lost > CALLS_LOSS * packets as f64 { 1 } else { -1 };
        self.lossy_samples = self.lossy_samples.saturating_add_signed(step).min(self.full_samples);
        let has_lasted = self.full_samples == CALLS_FULL_SAMPLES
            && self.usual_loss > CALLS_LOSS
            && 5 * self.lossy_samples >= 4 * CALLS_FULL_SAMPLES;
        // Make calls obey the controller too if a flood overloads the path, because a steady flood is later taken for a call.
        let is_flooded = self.stays_full() && lost > POLICED_LOSS * packets as f64 && !is_beside_call;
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

    fn review_room(&mut self, time: Duration, delivered: f64, loss: f64) {
        if self.is_heavy && self.has_queue {
            self.room = Some(delivered * (1.0 - ROOM_MARGIN));
        } else if let Some(room) = &mut self.room {
            // The room grows only while it is used up, because nothing else tests it.
            if delivered > (1.0 - ROOM_MARGIN) * (1.0 - loss) * *room {
                *room *= 1.0 + ROOM_MARGIN * time.div_duration_f64(ROOM_GROWTH_TIME).min(1.0);
            }
            *room = room.max((1.0 - 2.0 * ROOM_MARGIN) * delivered);
        }
    }

    /// Returns whether parity would now displace data (RFC 8085 §3.1.11).
    pub(crate) fn is_full(&self, now: Mono) -> bool {
        self.held_since.is_some() || self.has_queue || now < self.overflow.0
    }

    /// Returns the bytes per second up to which parity may fill the path, if that has ever shown a queue.
    pub(crate) fn room(&self) -> Option<f64> {
        self.room.map(|room| room.max(LIGHT_RATE as f64))
    }

    /// Returns whether the delay is so far above the usual one that an overflow explains the losses beside it.
    pub(crate) fn is_peak(&self, latest_delay: Duration) -> bool {
        self.delay.max(latest_delay) > self.usual_delay * 9 / 8 + SHORT_QUEUE / 2
    }

    fn stays_full(&self) -> bool {
        self.full_samples > 1
    }

    /// Records a packet beyond the allowance for light flows.
    pub(crate) fn on_sent(&mut self, is_call: bool) {
        self.is_heavy = true;
        self.call_majority += if is_call { 1 } else { -1 };
    }

    /// Makes datagrams obey the controller for a while.
    pub(crate) fn limit(&mut self, now: Mono) {
        self.limited_until = self.limited_until.max(now + LIMITED_FOR);
    }

    /// Extends the time for which datagrams, and calls that are already limited, obey the controller. Called on a backlog.
    pub(crate) fn prolong(&mut self, now: Mono) {
        self.limit(now);
        if now < self.calls_limited_until {
            self.calls_limited_until = now + LIMITED_FOR;
        }
    }

    /// Returns whether a flow's packets are sent without waiting for the controller, so that other traffic must make room.
    pub(crate) fn spares(&self, now: Mono, flow: &Flow) -> bool {
        // Beside a call, the controller slows down at any queue. A flow with a fixed rate cannot, so it is exempt too.
        let is_inelastic = flow.kind == Kind::Call || (flow.kind == Kind::Messages && self.is_beside_call);
        is_inelastic && now >= self.calls_limited_until.min(self.limited_until)
    }

    pub(crate) fn is_limited(&self, now: Mono) -> bool {
        now < self.limited_until
    }

    /// Returns whether the latest samples have found the path full.
    pub(crate) fn is_overloaded(&self, now: Mono) -> bool {
        self.stays_full() && self.is_limited(now)
    }

    /// Returns the bytes per second that the path delivered when datagrams last filled it.
    pub(crate) fn capacity(&self, now: Mono) -> Option<f64> {
        self.capacity.filter(|(_, expires)| now < *expires).map(|(rate, _)| rate)
    }
}
