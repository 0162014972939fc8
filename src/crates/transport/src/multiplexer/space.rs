//! The state that each path of a session has for itself. With shared packet numbers, the packets of a slower path would
//! look lost, so multipath QUIC divides its state in the same way.

use super::{
    Duty, PathId,
    acks::Acks,
    giving_way::Notices,
    outgoing::{Copies, Urgency},
    uplink_load::Presence,
};
use crate::{
    congestion::CongestionController,
    datagrams::DatagramQueue,
    packet::{
        fec::{LossRate, Parity, ParityDecoder, ParityEncoder},
        frame::StreamId,
        loss::{PacketCounts, SentPackets},
        mtu::MtuDiscovery,
    },
    replay::Replay,
};
use arctic_core::model::Mono;
use std::{
    collections::VecDeque,
    ops::{Index, IndexMut},
    time::Duration,
};

/// The packet number space of one path, with its loss recovery and its congestion control.
pub(crate) struct Space {
    pub id: PathId,
    pub is_open: bool,
    /// Whether the path has ever been open, so that its RTT is known.
    pub is_measured: bool,
    pub duty: Duty,
    pub datagram_queue: DatagramQueue,
    pub presence: Presence,
    /// Whether the peer must be told that the queue is overloaded.
    pub crowded_due: bool,
    pub notices: Notices,
    /// Whether the path shares a congested bottleneck with a faster one.
    pub yields: bool,
    /// When the path's RTT last showed a queue, and when it last showed none.
    pub queued_at: Mono,
    pub drained_at: Mono,
    /// The bytes that quicker paths deliver before a packet on this one would arrive.
    pub lead: u64,
    /// The same for a stream that avoids metered paths.
    pub unmetered_lead: u64,
    /// The packets below this number have been checked for whether they hold up their stream, and so need a copy on
    /// another path.
    pub rescued_to: u64,
    /// The packets below this number have been checked for whether a copy on another path would arrive sooner.
    pub overtaken_to: u64,
    pub last_heard: Mono,
    /// When stream data last arrived on the path.
    pub last_stream_data: Option<Mono>,
    pub replay: Replay,
    /// The packets whose datagrams have been delivered. A packet can arrive after parity has rebuilt it.
    pub delivered: Replay,
    pub next_number: u64,
    pub acks: Acks,
    pub decoder: ParityDecoder,
    pub recovered_reported: u64,
    pub loss: LossRate,
    pub encoder: ParityEncoder,
    /// How latency-sensitive the most urgent packet in the open kcp parity group is, which decides whether the group
    /// gets parity.
    pub group_urgency: Urgency,
    /// The bulk streams that ran out of data during the open parity group, each with the offset at which it stopped.
    pub paused: Vec<(StreamId, u64)>,
    pub parity: VecDeque<Parity>,
    /// The parity packets that are scheduled to be sent several times, because one loss burst could drop both a short
    /// message and its parity. They are ordered by when the next copy is due.
    pub copies: VecDeque<Copies>,
    /// The time until which retransmissions of bulk data are deferred if the RTT is high, so that they are sent
    /// together and share parity.
    pub retransmit_at: Mono,
    pub sent_packets: SentPackets,
    pub congestion: CongestionController,
    pub mtu: MtuDiscovery,
    /// Whether an ack-eliciting packet must be sent.
    pub ping_due: bool,
    /// The number of packets that may still be sent regardless of the congestion window and pacing, after a probe
    /// timeout (RFC 9002 §6.2.4) or for a ping.
    pub probes: u32,
    /// The number of consecutive probe timeouts.
    pub timeouts: u32,
    /// When a stalled transfer sends its next PING between two probe timeouts.
    pub stall_ping_at: Option<Mono>,
    /// When the peer last showed that it receives this end's packets.
    pub last_acked: Mono,
    /// Since when this end has been waiting for an acknowledgement.
    pub unanswered_since: Option<Mono>,
}

impl Space {
    pub(crate) fn new(now: Mono, id: PathId, round_trip: Duration) -> Self {
        Self {
            id,
            is_open: false,
            is_measured: false,
            duty: Duty::default(),
            datagram_queue: DatagramQueue::default(),
            crowded_due: false,
            notices: Notices::default(),
            presence: Presence::default(),
            yields: false,
            queued_at: now,
            drained_at: now,
            lead: 0,
            unmetered_lead: 0,
            rescued_to: 0,
            overtaken_to: 0,
            last_heard: now,
            next_number: 0,
            replay: Replay::new(),
            delivered: Replay::new(),
            acks: Acks::new(now),
            decoder: ParityDecoder::new(),
            recovered_reported: 0,
            loss: LossRate::new(),
            encoder: ParityEncoder::new(),
            group_urgency: Urgency::Low,
            paused: vec![],
            parity: VecDeque::new(),
            copies: VecDeque::new(),
            retransmit_at: now,
            sent_packets: SentPackets::default(),
            congestion: CongestionController::new(now, round_trip, None),
            mtu: MtuDiscovery::new(now),
            ping_due: false,
            probes: 0,
            timeouts: 0,
            last_stream_data: None,
            stall_ping_at: None,
            last_acked: now,
            unanswered_since: None,
        }
    }

    pub(crate) fn takes_streams(&self) -> bool {
        self.is_open && self.duty.takes_streams
    }

    pub(crate) fn takes_data(&self) -> bool {
        self.is_open && (self.duty.takes_streams || self.duty.takes_datagrams)
    }

    /// Returns what it costs to use the path. Lower is better.
    pub(crate) fn cost(&self) -> (u8, bool) {
        (self.duty.rank, self.duty.is_metered)
    }

    pub(crate) fn round_trip(&self) -> Duration {
        self.congestion.rtt.smoothed()
    }

    pub(crate) fn ping(&mut self) {
        self.ping_due = true;
        self.probes = self.probes.max(1);
    }

    pub(crate) fn packet_counts(&self) -> PacketCounts {
        let PacketCounts { settled, lost } = self.sent_packets.counts;
        PacketCounts { settled, lost: lost + self.recovered_reported }
    }
}

#[derive(Default)]
pub(crate) struct Spaces {
    /// No space is ever removed, because its packet numbers must not start again.
    pub all: Vec<Space>,
    /// The position in `all` of each path that has a space.
    positions: [u8; PathId::MAX.0 as usize + 1],
}

impl Spaces {
    pub(crate) fn is_single(&self) -> bool {
        self.all.len() == 1
    }

    pub(crate) fn add(&mut self, space: Space) {
        self.positions[usize::from(space.id.0)] = self.all.len() as u8;
        self.all.push(space);
    }

    pub(crate) fn get(&self, id: PathId) -> Option<&Space> {
        self.all.iter().find(|space| space.id == id)
    }

    pub(crate) fn get_mut(&mut self, id: PathId) -> Option<&mut Space> {
        self.all.iter_mut().find(|space| space.id == id)
    }

    /// Returns the paths that are given stream data.
    pub(crate) fn active(&self) -> impl Iterator<Item = &Space> {
        self.all.iter().filter(|space| space.takes_streams())
    }

    /// Returns the path that short messages take.
    pub(crate) fn quickest(&self) -> Option<&Space> {
        self.active().min_by_key(|space| (space.duty.rank, space.round_trip()))
    }
}

impl Index<PathId> for Spaces {
    type Output = Space;

    fn index(&self, id: PathId) -> &Space {
        &self.all[usize::from(self.positions[usize::from(id.0)])]
    }
}

impl IndexMut<PathId> for Spaces {
    fn index_mut(&mut self, id: PathId) -> &mut Space {
        &mut self.all[usize::from(self.positions[usize::from(id.0)])]
    }
}
