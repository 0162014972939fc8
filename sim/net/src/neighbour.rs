//! Somebody else's TCP connection to a near server. It shares a site's line, but does not pass through Arctic.

use crate::{cubic::Cubic, line::Line, path::Verdict, world::Queue};
use std::{collections::BTreeMap, time::Duration};

const PACKET_BYTES: usize = 1500;
pub(crate) const SEGMENT_BYTES: u64 = 1448;
/// Each segment gets an ACK of half the real size, because a real receiver acknowledges every second one.
const ACK_BYTES: usize = 26;
/// Linux's lowest retransmission timeout.
const RTO_NS: u64 = 200_000_000;
/// Slow start ends when a window of at least this many packets has raised the RTT by this much (RFC 9406).
const SLOW_START_WINDOW: f64 = 32.0;
const SLOW_START_DELAY_NS: u64 = 8_000_000;

/// Times are in nanoseconds.
pub(crate) struct Neighbour {
    pub line: usize,
    is_inbound: bool,
    cubic: Cubic,
    /// The segments that have yet to be sent, or to be sent again.
    pub unsent: u64,
    next_number: u64,
    /// The send time of each packet in flight, and whether it arrives.
    in_flight: BTreeMap<u64, (u64, bool)>,
    arrivals: Queue<u64>,
    acks: Queue<u64>,
    min_rtt: u64,
    /// When the handshake is complete.
    sends_from: u64,
    timeout_at: u64,
    has_probed: bool,
    pub delivered_bytes: u64,
    pub delivered_at: u64,
}

impl Neighbour {
    pub(crate) fn new(now: u64, line: usize, is_inbound: bool, rtt: Duration, bytes: u64) -> Self {
        Self {
            line,
            is_inbound,
            cubic: Cubic::new(rtt),
            unsent: bytes.div_ceil(SEGMENT_BYTES),
            next_number: 0,
            in_flight: BTreeMap::new(),
            arrivals: Queue::default(),
            acks: Queue::default(),
            min_rtt: u64::MAX,
            sends_from: now + 3 * rtt.as_nanos() as u64 / 2,
            timeout_at: u64::MAX,
            has_probed: false,
            delivered_bytes: 0,
            delivered_at: now,
        }
    }

    /// Handles what is due, fills the window, and returns when to run again.
    pub(crate) fn run(&mut self, now: u64, line: &mut Line) -> u64 {
        if now < self.sends_from {
            return self.sends_from;
        }
        while let Some(number) = self.arrivals.pop(now) {
            self.on_arrival(now, number, line);
        }
        while let Some(number) = self.acks.pop(now) {
            self.on_ack(now, number);
        }
        if self.next_packet().is_none() && now >= self.timeout_at {
            self.on_timeout(now, line);
        }
        while self.unsent > 0 && (self.in_flight.len() + 1) as f64 <= self.cubic.window {
            self.send(now, line);
        }

        self.next_packet().unwrap_or(if self.in_flight.is_empty() { u64::MAX } else { self.timeout_at })
    }

    fn next_packet(&self) -> Option<u64> {
        self.arrivals.due_ns().into_iter().chain(self.acks.due_ns()).min()
    }

    fn send(&mut self, now: u64, line: &mut Line) {
        let verdict = line.path(self.is_inbound).offer(now, PACKET_BYTES);
        if let Verdict::Deliver { at_ns } = verdict {
            self.arrivals.push(at_ns, self.next_number);
        }
        if !self.is_inbound {
            line.other_bytes[0] += SEGMENT_BYTES;
        }

        self.in_flight.insert(self.next_number, (now, matches!(verdict, Verdict::Deliver { .. })));
        self.next_number += 1;
        self.unsent -= 1;
        self.timeout_at = now + if self.may_probe() { self.min_rtt.saturating_mul(2).min(RTO_NS) } else { RTO_NS };
    }

    /// Returns whether the next timeout sends a tail loss probe (RFC 8985).
    fn may_probe(&self) -> bool {
        !self.has_probed && self.in_flight.len() > 1
    }

    fn on_timeout(&mut self, now: u64, line: &mut Line) {
        if self.may_probe() {
            self.has_probed = true;
            self.in_flight.pop_last();
            self.unsent += 1;
            self.send(now, line);
        } else {
            self.on_ack(now, self.next_number);
            self.cubic.window = 2.0;
        }
    }

    fn on_arrival(&mut self, now: u64, number: u64, line: &mut Line) {
        self.delivered_bytes += SEGMENT_BYTES;
        self.delivered_at = now;
        if self.is_inbound {
            line.other_bytes[1] += SEGMENT_BYTES;
        }
        if let Verdict::Deliver { at_ns } = line.path(!self.is_inbound).offer(now, ACK_BYTES) {
            self.acks.push(at_ns, number);
        }
    }

    /// An ACK tells the fate of all packets up to its own.
    fn on_ack(&mut self, now: u64, number: u64) {
        self.has_probed = false;
        while let Some(entry) = self.in_flight.first_entry().filter(|entry| *entry.key() <= number) {
            let (sent_at, has_arrived) = entry.remove();
            if !has_arrived {
                self.unsent += 1;
                self.cubic.on_loss(now, sent_at);
            } else if !self.cubic.is_recovering(sent_at) {
                self.cubic.on_ack(now, sent_at);
                self.min_rtt = self.min_rtt.min(now - sent_at);
                if self.cubic.window >= SLOW_START_WINDOW && now - sent_at > self.min_rtt + SLOW_START_DELAY_NS {
                    self.cubic.leave_slow_start(now);
                }
            }
        }
    }
}
