//! A flow of BBR version 1, which is the one in Linux (draft-cardwell-iccrg-bbr-congestion-control-00), as a yardstick in
//! virtual time. It always has data. It has neither Linux's detection of policers nor its allowance for aggregated ACKs.

use crate::{
    path::{Path, Verdict},
    random::SplitMix,
};
use std::{collections::BTreeMap, time::Duration};

const PACKET_BYTES: usize = 1500;
const STARTUP_GAIN: f64 = 2.885;
const CYCLE: [f64; 8] = [1.25, 0.75, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0];
const BW_ROUNDS: usize = 10;
const INITIAL_WINDOW: f64 = 10.0;
const MIN_WINDOW: f64 = 4.0;
/// The packets that the window allows for the hosts' offloads.
const QUANTA: f64 = 3.0;
const MIN_RTT_LIFETIME_NS: u64 = 10_000_000_000;
const PROBE_RTT_NS: u64 = 200_000_000;
const RTO_MIN_NS: u64 = 200_000_000;

#[derive(Clone, Copy)]
enum State {
    Startup { full_bw: f64, flat_rounds: u32 },
    Drain,
    ProbeBw { phase: usize, since: u64 },
    ProbeRtt { until: Option<u64> },
}

/// The progress of a flow: the packets delivered, and when the latest of them was sent and acknowledged.
#[derive(Clone, Copy)]
struct Delivered {
    packets: u64,
    sent_at: u64,
    acked_at: u64,
}

pub(crate) struct Packet {
    sent_at: u64,
    before: Delivered,
    /// The packets just before this one that were dropped, which its acknowledgement reveals.
    lost_before: u64,
}

/// Windows are counted in packets, times in nanoseconds, and rates in packets per nanosecond.
pub(crate) struct Bbr {
    state: State,
    return_ns: u64,
    min_rtt: u64,
    min_rtt_at: u64,
    /// The highest delivery rate of each recent round, beginning with the current one.
    rates: [f64; BW_ROUNDS],
    round_from: u64,
    delivered: Delivered,
    /// The packets that will be acknowledged, by the time of that and their send time.
    arriving: BTreeMap<(u64, u64), Packet>,
    in_flight: u64,
    lost_in_a_row: u64,
    window: f64,
    next_send: u64,
    random: SplitMix,
}

impl Bbr {
    /// Starts a flow whose handshake took `rtt`, and whose acknowledgements take `return_delay`.
    pub(crate) fn new(now: u64, rtt: Duration, return_delay: Duration, seed: u64) -> Bbr {
        Bbr {
            state: State::Startup { full_bw: 0.0, flat_rounds: 0 },
            return_ns: return_delay.as_nanos() as u64,
            min_rtt: rtt.as_nanos() as u64,
            min_rtt_at: now,
            rates: [INITIAL_WINDOW / rtt.as_nanos() as f64; BW_ROUNDS],
            round_from: 0,
            delivered: Delivered { packets: 0, sent_at: now, acked_at: now },
            arriving: BTreeMap::new(),
            in_flight: 0,
            lost_in_a_row: 0,
            window: INITIAL_WINDOW,
            next_send: now,
            random: SplitMix(seed),
        }
    }

    pub(crate) fn delivered_bytes(&self) -> u64 {
        self.delivered.packets * PACKET_BYTES as u64
    }

    /// Handles the acknowledgements that are due, sends what may leave, and returns when to run again.
    pub(crate) fn run(&mut self, now: u64, path: &mut Path) -> u64 {
        while let Some(entry) = self.arriving.first_entry().filter(|entry| entry.key().0 <= now) {
            let packet = entry.remove();
            self.on_ack(now, &packet);
        }
        if self.has_room() && self.next_send <= now {
            self.send(now, path);
        }
        if !self.has_room() && self.arriving.is_empty() {
            // The whole window was lost, so only the retransmission timeout is left.
            (self.in_flight, self.lost_in_a_row, self.window) = (0, 0, 1.0);
            self.next_send = now + self.min_rtt + RTO_MIN_NS;
        }
        let next_ack = self.arriving.first_key_value().map_or(u64::MAX, |((at, _), _)| *at);
        if self.has_room() { next_ack.min(self.next_send) } else { next_ack }
    }

    pub(crate) fn has_room(&self) -> bool {
        let is_probing = matches!(self.state, State::ProbeRtt { .. });
        (self.in_flight as f64) < if is_probing { MIN_WINDOW } else { self.window }
    }

    fn bw(&self) -> f64 {
        self.rates.into_iter().fold(0.0, f64::max)
    }

    /// Returns the time between the next two packets.
    pub(crate) fn pacing_gap(&mut self) -> u64 {
        let gain = match self.state {
            State::Startup { .. } => STARTUP_GAIN,
            State::Drain => 1.0 / STARTUP_GAIN,
            State::ProbeBw { phase, .. } => CYCLE[phase],
            State::ProbeRtt { .. } => 1.0,
        };
        // Exact intervals would let one flow take every place that a full queue frees.
        1 + ((0.91 + 0.2 * self.random.fraction()) / (gain * self.bw())) as u64
    }

    pub(crate) fn on_sent(&mut self, now: u64) -> Packet {
        self.in_flight += 1;
        Packet { sent_at: now, before: self.delivered, lost_before: 0 }
    }

    pub(crate) fn on_lost(&mut self) {
        self.in_flight -= 1;
        self.window = (self.window - 1.0).max(MIN_WINDOW);
    }

    fn send(&mut self, now: u64, path: &mut Path) {
        self.next_send = now + self.pacing_gap();
        let packet = self.on_sent(now);
        let Verdict::Deliver { at_ns } = path.offer(now, PACKET_BYTES) else { return self.lost_in_a_row += 1 };
        let lost_before = std::mem::take(&mut self.lost_in_a_row);
        self.arriving.insert((at_ns + self.return_ns, now), Packet { lost_before, ..packet });
    }

    pub(crate) fn on_ack(&mut self, now: u64, &Packet { sent_at, before, lost_before }: &Packet) {
        self.in_flight -= 1 + lost_before;
        self.delivered = Delivered { packets: self.delivered.packets + 1, sent_at, acked_at: now };
        let starts_round = before.packets >= self.round_from && !matches!(self.state, State::ProbeRtt { .. });
        if starts_round {
            self.rates.rotate_right(1);
            (self.rates[0], self.round_from) = (0.0, self.delivered.packets);
        }
        let interval = (sent_at - before.sent_at).max(now - before.acked_at);
        self.rates[0] = self.rates[0].max((self.delivered.packets - before.packets) as f64 / interval as f64);
        let is_expired = now - self.min_rtt_at > MIN_RTT_LIFETIME_NS;
        if is_expired || now - sent_at < self.min_rtt {
            (self.min_rtt, self.min_rtt_at) = (now - sent_at, now);
        }
        let bdp = self.bw() * self.min_rtt as f64;
        self.state = match is_expired {
            true => State::ProbeRtt { until: None },
            false => self.next_state(now, bdp, starts_round, lost_before > 0),
        };
        let gain = if matches!(self.state, State::Startup { .. }) { STARTUP_GAIN } else { 2.0 };
        self.window = (self.window + 1.0 - lost_before as f64).min(gain * bdp + QUANTA).max(MIN_WINDOW);
    }

    fn next_state(&mut self, now: u64, bdp: f64, starts_round: bool, has_loss: bool) -> State {
        let (bw, in_flight) = (self.bw(), self.in_flight as f64);
        let cruise = State::ProbeBw { phase: 2 + self.random.below(6) as usize, since: now };
        match self.state {
            State::Startup { .. } if !starts_round => self.state,
            State::Startup { full_bw, .. } if bw >= 1.25 * full_bw => State::Startup { full_bw: bw, flat_rounds: 0 },
            State::Startup { flat_rounds: 2.., .. } => State::Drain,
            State::Startup { full_bw, flat_rounds } => State::Startup { full_bw, flat_rounds: flat_rounds + 1 },
            State::Drain if in_flight <= bdp + QUANTA => cruise,
            State::ProbeBw { phase, since } => {
                let has_lasted = now - since > self.min_rtt;
                let ends = match phase {
                    0 => has_lasted && (has_loss || in_flight >= CYCLE[0] * bdp),
                    1 => has_lasted || in_flight <= bdp + QUANTA,
                    _ => has_lasted,
                };
                if ends { State::ProbeBw { phase: (phase + 1) % CYCLE.len(), since: now } } else { self.state }
            }
            State::ProbeRtt { until: None } if in_flight <= MIN_WINDOW => {
                State::ProbeRtt { until: Some(now + PROBE_RTT_NS.max(self.min_rtt)) }
            }
            State::ProbeRtt { until: Some(until) } if now >= until => {
                self.min_rtt_at = now;
                cruise
            }
            state => state,
        }
    }
}
