//! The state that each path of a session has for itself. With shared packet numbers, the packets of a slower path would
//! look lost, so multipath QUIC divides its state in the same way.

use super::{
    acks::Acks,
    outgoing::{Copies, Urgency},
    paths::Challenges,
};
use crate::{
    kcp::{
        announcement::PathId,
        congestion::{CongestionController, SavedRate},
        fec::{LossRate, Parity, ParityDecoder, ParityEncoder},
        frame::StreamId,
        loss::{PacketCounts, SentPackets},
        mtu::MtuDiscovery,
    },
    replay::Replay,
};
use arctic_core::model::{Mono, UplinkRole};
use std::{
    collections::VecDeque,
    ops::{Deref, DerefMut},
    time::Duration,
};

/// Whether the peer responds on a path between two uplinks. The base path is always `Up`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    /// An acknowledgement has been due since this time.
    Suspect(Mono),
    /// The path has been silent since this time, and carries nothing but challenges.
    Down(Mono),
}

pub(super) struct Path {
    pub id: PathId,
    pub health: Health,
    /// The less preferred role of the path's two uplinks, or `None` while either of them cannot be used.
    pub role: Option<UplinkRole>,
    pub is_metered: bool,
    /// Whether the path is given stream data.
    pub is_active: bool,
    /// Whether the path shares a congested bottleneck with a faster one.
    pub yields: bool,
    /// When the path's RTT last showed a queue, and when it last showed none.
    pub queued_at: Mono,
    pub drained_at: Mono,
    /// The bytes that quicker paths deliver before a packet on this one would arrive.
    pub lead: u64,
    /// The packets below these numbers have been considered for a copy on another path: because they hold up their
    /// stream, and because a copy would arrive sooner.
    pub rescued_to: u64,
    pub overtaken_to: u64,
    pub last_heard: Mono,
    pub replay: Replay,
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
    pub challenges: Challenges,
    /// When the peer last showed that it receives this end's packets.
    pub last_acked: Mono,
    /// Since when this end has been waiting for an acknowledgement.
    pub unanswered_since: Option<Mono>,
}

impl Path {
    pub fn new(now: Mono, id: PathId, round_trip: Duration, before: Option<SavedRate>) -> Self {
        Self {
            id,
            health: Health::Up,
            role: None,
            is_metered: false,
            is_active: id == PathId::BASE,
            yields: false,
            queued_at: now,
            drained_at: now,
            lead: 0,
            rescued_to: 0,
            overtaken_to: 0,
            last_heard: now,
            next_number: 0,
            replay: Replay::new(),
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
            congestion: CongestionController::new(now, round_trip, before),
            mtu: MtuDiscovery::new(now),
            ping_due: false,
            probes: 0,
            timeouts: 0,
            challenges: Challenges::default(),
            last_acked: now,
            unanswered_since: None,
        }
    }

    pub fn is_down(&self) -> bool {
        matches!(self.health, Health::Down(_))
    }

    pub fn round_trip(&self) -> Duration {
        self.congestion.rtt.smoothed()
    }

    pub fn ping(&mut self) {
        (self.ping_due, self.probes) = (true, self.probes.max(1));
    }

    pub fn packet_counts(&self) -> PacketCounts {
        let PacketCounts { settled, lost } = self.sent_packets.counts;
        PacketCounts { settled, lost: lost + self.recovered_reported }
    }
}

/// The paths of a session. It dereferences to the selected path, on which packets are built and processed. That is the
/// base path except within [`super::Session::on_path`].
pub(super) struct Paths {
    /// The base path comes first. No path is ever removed, because its packet numbers must not start again.
    pub all: Vec<Path>,
    pub selected: usize,
}

impl Paths {
    pub fn is_single(&self) -> bool {
        self.all.len() == 1
    }

    pub fn index_of(&self, id: PathId) -> Option<usize> {
        self.all.iter().position(|path| path.id == id)
    }

    pub fn get(&self, id: PathId) -> Option<&Path> {
        self.all.iter().find(|path| path.id == id)
    }

    pub fn active(&self) -> impl Iterator<Item = &Path> {
        self.all.iter().filter(|path| path.is_active)
    }

    /// Returns the path that short messages take.
    pub fn quickest(&self) -> &Path {
        self.active().min_by_key(|path| (path.role, path.round_trip())).unwrap_or(&self.all[0])
    }
}

impl Deref for Paths {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.all[self.selected]
    }
}

impl DerefMut for Paths {
    fn deref_mut(&mut self) -> &mut Path {
        &mut self.all[self.selected]
    }
}
