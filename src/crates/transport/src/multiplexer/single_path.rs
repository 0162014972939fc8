//! What only a multiplexer for a released peer does: keepalives, challenges to a new address, a fresh start
//! after an outage or a move, and closing. These methods need a multiplexer from [`Multiplexer::new`].

use super::{Lifetime, Multiplexer, PathId};
use crate::{
    congestion::SavedRate,
    packet::{
        KEEPALIVE, KEEPALIVE_MIN,
        frame::{self, Ack, Frame},
    },
};
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The most unacknowledged challenges that are remembered. They are sent once per probe timeout of the old path, so many can be
/// in flight if the new path has a much longer RTT.
const CHALLENGES_MAX: usize = 64;

/// The packets that were sent only to a new address. An acknowledgement of one proves that the peer receives there, and
/// every release acknowledges them.
#[derive(Default)]
pub(crate) struct Challenges {
    sent: VecDeque<(u64, Mono)>,
    /// The packet number and the RTT of the latest challenge that was acknowledged.
    answered: Option<(u64, Duration)>,
}

impl Challenges {
    pub fn on_ack(&mut self, now: Mono, ack: &Ack) {
        let is_acked = |number: u64| ack.ranges.iter().any(|(low, high)| (*low..=*high).contains(&number));
        if let Some((number, at)) = self.sent.iter().rev().find(|(number, _)| is_acked(*number)) {
            self.answered = Some((*number, now - *at));
            self.sent.clear();
        }
    }
}

#[derive(Default)]
pub(super) struct UplinkFrames {
    pub own: Vec<u8>,
    pub is_due: bool,
    pub received: Option<Vec<u8>>,
}

impl Multiplexer {
    /// Returns when the next keepalive is due, or `None` while a packet already awaits an acknowledgement.
    ///
    /// An end that only receives cannot tell a failed path from a peer that has finished sending. The interval is therefore short
    /// just after stream data, and grows while the streams stay idle.
    pub fn keepalive_due(&self) -> Option<Mono> {
        let space = &self.spaces[PathId::BASE];
        let idle = if self.streams.all.is_empty() { KEEPALIVE } else { space.last_acked - self.last_data? };
        space.unanswered_since.is_none().then(|| space.last_acked + (2 * idle).clamp(KEEPALIVE_MIN, KEEPALIVE))
    }

    /// Returns since when this end has been waiting for an acknowledgement.
    pub fn unanswered_since(&self) -> Option<Mono> {
        self.spaces[PathId::BASE].unanswered_since
    }

    pub fn probe_timeout(&self) -> Duration {
        self.spaces[PathId::BASE].congestion.rtt.probe_timeout()
    }

    /// Writes the payload of a challenge to `out`, and returns its packet number. Loss detection ignores the packet,
    /// because its loss says nothing about the session's own path.
    pub fn send_challenge(&mut self, now: Mono, out: &mut Vec<u8>) -> u64 {
        self.send_path_challenge(now, PathId::BASE, out)
    }

    /// Does [`Self::send_challenge`] on any path.
    pub fn send_path_challenge(&mut self, now: Mono, path: PathId, out: &mut Vec<u8>) -> u64 {
        self.add_space(now, path);
        // Close the parity group, or the peer could rebuild the challenge from parity on the old path and acknowledge it.
        if self.spaces[path].encoder.is_open() {
            self.close_group(now, path);
        }
        out.clear();
        // A closed path has no other packet in which to acknowledge the peer's challenge.
        if !self.spaces[path].is_open {
            self.put_ack(now, path, out);
        }
        Frame::Ping.encode(out);
        let number = self.spaces[path].next_number;
        self.sent(now, path, None, false, out);
        if self.spaces[path].challenges.sent.len() == CHALLENGES_MAX {
            self.spaces[path].challenges.sent.pop_front();
        }
        self.spaces[path].challenges.sent.push_back((number, now));
        number
    }

    /// Returns the packet number and the RTT of a challenge that has been acknowledged on a path since the last call.
    pub fn take_answered_challenge(&mut self, path: PathId) -> Option<(u64, Duration)> {
        self.spaces.get_mut(path)?.challenges.answered.take()
    }

    /// Sends an UPLINKS frame with this content of at most 128 bytes until it is acknowledged or replaced.
    pub fn send_uplinks(&mut self, content: Vec<u8>) {
        self.uplinks.own = content;
        self.uplinks.is_due = true;
    }

    /// Takes the content of the latest UPLINKS frame, if one has arrived since the last call.
    pub fn take_uplinks(&mut self) -> Option<Vec<u8>> {
        self.uplinks.received.take()
    }

    /// Returns the RTT of a challenge, once one has been acknowledged.
    pub fn challenge_round_trip(&self) -> Option<Duration> {
        self.spaces[PathId::BASE].challenges.answered.map(|(_, round_trip)| round_trip)
    }

    pub fn forget_challenges(&mut self) {
        self.spaces[PathId::BASE].challenges = Challenges::default();
    }

    /// Records that a handshake or a challenge has shown the path to work in both directions.
    pub fn on_path_validated(&mut self, now: Mono) {
        self.last_heard = now;
        self.spaces[PathId::BASE].last_acked = now;
        self.spaces[PathId::BASE].unanswered_since = None;
        self.forget_challenges();
    }

    /// Measures the path from the beginning, because the peer is now at another IP address (RFC 9000 §9.4).
    pub fn on_new_path(&mut self, now: Mono, round_trip: Duration) {
        self.abandon_flight(PathId::BASE);
        self.spaces[PathId::BASE].congestion.rtt.update(now, round_trip);
        self.spaces[PathId::BASE].congestion.on_new_path(now);
        self.spaces[PathId::BASE].mtu.restart(now);
    }

    /// Resumes sending on the same path after an outage, from the initial window.
    pub fn on_outage_end(&mut self, now: Mono, round_trip: Duration) {
        self.abandon_flight(PathId::BASE);
        self.spaces[PathId::BASE].congestion.rtt.update(now, round_trip);
        self.spaces[PathId::BASE].congestion.restart(now);
    }

    /// Sets whether the peer supports long parity groups, which cover more packets with less parity.
    pub fn set_long_groups(&mut self, known: bool) {
        self.spaces.all.iter_mut().for_each(|space| space.encoder.set_long(known));
    }

    /// Returns the path's bandwidth estimate, once there is one.
    pub fn saved_rate(&self) -> Option<SavedRate> {
        self.spaces[PathId::BASE].congestion.saved_rate()
    }

    /// Ends the session and schedules close frames to notify the peer.
    pub fn close(&mut self) {
        self.abort();
        self.lifetime = Lifetime::Closing { sent_count: 0, next: Mono::default() };
    }

    /// Returns whether the session has ended and has no close frames left to send.
    pub fn is_over(&self) -> bool {
        self.lifetime == Lifetime::Closed
    }

    /// Schedules an ack-eliciting packet.
    pub fn ping(&mut self) {
        self.spaces[PathId::BASE].ping();
    }

    /// Asks the source peer to open new streams in another session, like GOAWAY (RFC 9113 §6.8). The signal is a reset
    /// of the highest possible stream ID, which older releases ignore.
    pub fn leave(&mut self) {
        self.streams.resets_due.push_back(frame::NUMBER_MAX);
    }
}
