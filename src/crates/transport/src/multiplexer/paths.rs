//! The interface to the owner of the paths, which opens and closes them, gives them duties, and reads their figures.

use super::{Multiplexer, assumed_window, outgoing::Urgency, space::Space};
use crate::{
    congestion::{CongestionController, SavedRate},
    packet::{PacketCounts, loss::AckReport},
};
use arctic_core::model::{Congestion, Mono};
use std::time::Duration;

/// The RTT that is assumed for a path that has never been open.
pub(super) const INITIAL_RTT: Duration = Duration::from_millis(100);

/// Identifies a path within its session. Each path has its own packet numbers, and its ID is part of the nonce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PathId(pub u8);

impl PathId {
    pub const MAX: Self = Self(31);

    /// Returns the nonce of a packet on this path. No sender gets near 2^56 packets, so two paths never share a nonce.
    pub fn nonce(self, number: u64) -> u64 {
        number ^ (u64::from(self.0) << 56)
    }
}

/// What an open path is used for. By default it carries only acknowledgements and pings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Duty {
    /// Lower is better. Beside a path of a better rank, a path takes only bulk data.
    pub rank: u8,
    pub is_metered: bool,
    pub takes_streams: bool,
    pub takes_datagrams: bool,
    /// Whether the path may carry copies of the calls on a doubtful one.
    pub takes_copies: bool,
    /// The uplinks of this end and of the peer.
    pub slots: (u8, u8),
    /// Whether an ACK is overdue. If such a path takes no streams, its stream data in flight is copied to the paths that do.
    pub is_suspect: bool,
}

/// The measurements of one path, such as its RTT, loss and MTU.
#[derive(Debug, Clone, Copy)]
pub struct Figures {
    pub round_trip: Duration,
    pub min_round_trip: Duration,
    pub probe_timeout: Duration,
    /// The send time of the oldest packet in flight that is newer than all acknowledged ones. MTU probes do not count.
    pub first_unanswered_at: Option<Mono>,
    pub is_ping_due: bool,
    /// When a packet was last acknowledged, or else when the path was opened.
    pub last_acked: Mono,
    pub last_heard: Mono,
    pub counts: PacketCounts,
    /// The share of packets that are lost although the sender does not overload the path.
    pub random_loss: Option<f64>,
    /// The size of all acknowledged packets, with their headers.
    pub delivered_bytes: u64,
    /// Whether bulk data waits for the path's window or its pacer.
    pub is_full: bool,
    /// The largest UDP payload that is known to arrive.
    pub mtu: usize,
    pub saved_rate: Option<SavedRate>,
}

impl Multiplexer {
    /// Creates the packet number space of a path, unless it already has one.
    pub(super) fn add_space(&mut self, now: Mono, path: PathId) {
        if self.spaces.get(path).is_none() {
            let mut space = Space::new(now, path, INITIAL_RTT);
            space.encoder.is_enabled = self.sends_parity;
            self.spaces.add(space);
        }
    }

    /// Starts to use a path that has just been shown to work. `is_new` says that it leads between other addresses than
    /// before, so that it is measured from the beginning (RFC 9000 §9.4). `saved` is its rate in an earlier session.
    pub fn open_path(&mut self, now: Mono, path: PathId, round_trip: Duration, is_new: bool, saved: Option<SavedRate>) {
        self.add_space(now, path);
        self.abandon_flight(path);
        let space = &mut self.spaces[path];
        space.datagram_queue.restart(is_new);
        if is_new || !space.is_measured {
            space.congestion = CongestionController::new(now, round_trip, saved);
            space.mtu.restart(now);
            self.sharing.forget(path);
        } else {
            space.congestion.rtt.update(now, round_trip);
            space.congestion.restart(now);
        }
        space.is_open = true;
        space.is_measured = true;
        space.unanswered_since = None;
        self.last_heard = now;
        space.last_heard = now;
        space.last_acked = now;
        self.streams.learned_window = self.streams.learned_window.max(assumed_window(round_trip));
        self.spaces.update_leads();
        self.datagrams.place_flows(&mut self.spaces);
    }

    /// Stops sending on a path, and queues its data in flight for retransmission on the others. The path keeps its duty.
    pub fn close_path(&mut self, _now: Mono, path: PathId) {
        let Some(space) = self.spaces.get_mut(path) else { return };
        space.is_open = false;
        space.unanswered_since = None;
        space.ping_due = false;
        space.probes = 0;
        space.stall_ping_at = None;
        self.abandon_flight(path);
        self.spaces.update_leads();
        self.datagrams.place_flows(&mut self.spaces);
    }

    /// Sets the duty of a path that has been opened.
    pub fn set_duty(&mut self, path: PathId, duty: Duty) {
        if let Some(space) = self.spaces.get_mut(path).filter(|space| space.duty != duty) {
            space.duty = duty;
            self.spaces.update_leads();
            self.datagrams.place_flows(&mut self.spaces);
        }
    }

    /// Schedules an ack-eliciting packet on an open path.
    pub fn ping_path(&mut self, path: PathId) {
        self.spaces.get_mut(path).into_iter().filter(|space| space.is_open).for_each(Space::ping);
    }

    pub fn congestion(&self, path: PathId) -> Option<Congestion> {
        Some(self.spaces.get(path)?.congestion.report())
    }

    pub fn figures(&self, path: PathId) -> Option<Figures> {
        let space = self.spaces.get(path)?;
        Some(Figures {
            round_trip: space.round_trip(),
            min_round_trip: space.congestion.rtt.min(),
            probe_timeout: space.congestion.rtt.probe_timeout(),
            first_unanswered_at: space.sent_packets.first_unanswered_at(),
            is_ping_due: space.ping_due,
            last_acked: space.last_acked,
            last_heard: space.last_heard,
            counts: space.packet_counts(),
            random_loss: space.loss.random,
            delivered_bytes: space.sent_packets.acked_bytes,
            is_full: space.is_open
                && (self.streams.next_for(space, &self.streams.sendable).is_some()
                    || space.datagram_queue.has_backlog()),
            mtu: space.mtu.udp_payload(),
            saved_rate: space.congestion.saved_rate(),
        })
    }

    /// Retransmits everything that is in flight without waiting for a timeout. A late acknowledgement of those packets
    /// is ignored, because it would measure the outage or the old path.
    pub(super) fn abandon_flight(&mut self, path: PathId) {
        let (mut report, space) = (AckReport::default(), &mut self.spaces[path]);
        space.sent_packets.abandon(&mut space.congestion, &mut report);
        space.encoder.close(&space.loss, false);
        space.paused.clear();
        space.parity.clear();
        space.copies.clear();
        space.timeouts = 0;
        space.group_urgency = Urgency::Low;
        report.lost.into_iter().for_each(|frame| self.retransmit(frame));
    }
}
