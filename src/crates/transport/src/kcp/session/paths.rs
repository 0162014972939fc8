//! What a session does about its path: keepalives, challenges to a new address, and a fresh start after an outage or a
//! move.

use super::Session;
use crate::kcp::{
    KEEPALIVE, KEEPALIVE_MIN,
    frame::{Ack, Frame},
    loss::AckReport,
    mtu::MtuDiscovery,
};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The number of challenges whose acknowledgement is awaited. The new path may be much longer than the old one, whose
/// probe timeout spaces them.
const CHALLENGES_MAX: usize = 64;

/// The packets that were sent only to a new address. An acknowledgement of one proves that the peer receives there, and
/// every release acknowledges them.
#[derive(Default)]
pub(super) struct Challenges {
    sent: VecDeque<(u64, Mono)>,
    round_trip: Option<Duration>,
}

impl Challenges {
    pub fn on_ack(&mut self, now: Mono, ack: &Ack) {
        let is_acked = |number: u64| ack.ranges.iter().any(|(low, high)| (*low..=*high).contains(&number));
        if let Some((_, at)) = self.sent.iter().rev().find(|(number, _)| is_acked(*number)) {
            self.round_trip = Some(now - *at);
            self.sent.clear();
        }
    }
}

impl Session {
    /// Returns when the path has to be tested, unless a packet is already doing that.
    ///
    /// An end that only receives cannot tell a failed path from a peer that has finished sending. The interval is
    /// therefore short just after stream data, and grows while the streams stay idle.
    pub fn keepalive_due(&self) -> Option<Mono> {
        let idle = if self.streams.is_empty() { KEEPALIVE } else { self.last_acked - self.last_data };
        self.unanswered_since.is_none().then(|| self.last_acked + (2 * idle).clamp(KEEPALIVE_MIN, KEEPALIVE))
    }

    pub fn probe_timeout(&self) -> Duration {
        self.congestion.rtt.probe_timeout()
    }

    /// Writes the payload of a challenge to `out`, and returns its packet number. Loss detection ignores the packet,
    /// because its loss says nothing about the session's own path.
    pub fn send_challenge(&mut self, now: Mono, out: &mut Vec<u8>) -> u64 {
        // Parity on the old path must not be able to rebuild the challenge.
        if self.encoder.is_open() {
            self.close_group(now);
        }
        out.clear();
        Frame::Ping.encode(out);
        let number = self.next_number;
        self.sent(now, None, false, out);
        if self.challenges.sent.len() == CHALLENGES_MAX {
            self.challenges.sent.pop_front();
        }
        self.challenges.sent.push_back((number, now));
        number
    }

    /// Returns the RTT of a challenge, once one has been acknowledged.
    pub fn challenge_round_trip(&self) -> Option<Duration> {
        self.challenges.round_trip
    }

    pub fn forget_challenges(&mut self) {
        self.challenges = Challenges::default();
    }

    /// Records that a handshake or a challenge has shown the path to work in both directions.
    pub fn on_path_validated(&mut self, now: Mono) {
        (self.last_heard, self.last_acked, self.unanswered_since) = (now, now, None);
        self.forget_challenges();
    }

    /// Measures the path from the beginning, because the peer is now at another IP address (RFC 9000 §9.4).
    pub fn on_new_path(&mut self, now: Mono, round_trip: Duration) {
        self.abandon_flight(now, round_trip);
        self.congestion.on_new_path(now);
        self.mtu = MtuDiscovery::new(now);
    }

    /// Resumes sending on the same path after an outage, from the initial window.
    pub fn on_outage_end(&mut self, now: Mono, round_trip: Duration) {
        self.abandon_flight(now, round_trip);
        self.congestion.restart(now);
    }

    /// Retransmits everything that is in flight without waiting for a timeout. A late acknowledgement of those packets
    /// is ignored, because it would measure the outage or the old path.
    fn abandon_flight(&mut self, now: Mono, round_trip: Duration) {
        let mut report = AckReport::default();
        self.sent_packets.abandon(&mut self.congestion, &mut report);
        report.lost.into_iter().for_each(|frame| self.retransmit(frame));
        self.parity.clear();
        self.copies.clear();
        self.timeouts = 0;
        self.congestion.rtt.update(now, round_trip);
    }
}
