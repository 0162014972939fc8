//! Flows of IP packets between the site and a hub.

use super::HUB;
use crate::{Call, cubic::Cubic, world::ns};
use arctic_core::model::{Mono, TrafficClass};
use arctic_transport::{iptun::packet::Header, session::Peer};
use std::{collections::VecDeque, time::Duration};

/// Where a packet has the index of its flow, which ends its destination address, and its own number.
const FLOW_AT: usize = 19;
const NUMBER_AT: usize = 32;
const REPLY_BYTES: usize = 33;
const RTP: [u8; 4] = [0x80, 96, 0, 0];
const PACING_GAIN: f64 = 1.25;
/// A packet is overdue once it has taken this much longer than the slowest one that has arrived.
const OVERDUE_NS: u64 = 100_000_000;

/// What happened to one flow during a call of [`crate::Transfer::run`].
#[derive(Debug, Clone, Default)]
pub struct FlowOutcome {
    pub arrived: usize,
    /// The packets that have not arrived, although a later one has or they are overdue.
    pub lost: usize,
    /// The lost packets that the session did not accept.
    pub refused: usize,
    /// The packets that arrived after a later one, without having been repaired.
    pub reordered: usize,
    /// The packets with ECN's mark for congestion.
    pub marked: usize,
    pub mbps: f64,
    /// The median and the highest one-way delay.
    pub delay: Duration,
    pub delay_max: Duration,
}

#[derive(Default)]
pub struct DatagramFlow {
    sender: usize,
    bytes: usize,
    pub is_ecn_capable: bool,
    pub dscp: u8,
    /// The first bytes of the UDP payload.
    pub header: [u8; 4],
    /// The replies that the receiver has yet to send, if it sends any.
    replies: Option<usize>,
    is_unasked: bool,
    /// Whether the sender has stopped for good.
    pub is_stopped: bool,
    pub class: TrafficClass,
    pub avoids_metered: bool,
    /// The number of packets that leave together, as those of a video frame do, and the time until the next ones.
    burst: u64,
    interval_ns: u64,
    next_ns: Option<u64>,
    /// A sender with congestion control, and the time that its acknowledgements take.
    cubic: Option<(Cubic, u64)>,
    /// The smoothed RTT of a sender that paces its packets.
    paced_rtt_ns: Option<u64>,
    /// When each acknowledgement arrives, its packet's number, and whether that was marked.
    acks: VecDeque<(u64, usize, bool)>,
    acked_to: usize,
    /// When each packet was sent, and how long it took.
    pub(crate) sent: Vec<(u64, Option<u64>)>,
    /// The number of packets that earlier outcomes have covered.
    judged: usize,
    expected: usize,
    delays: Vec<u64>,
    outcome: FlowOutcome,
}

impl DatagramFlow {
    /// Returns a flow that does not react to loss.
    pub fn constant(bytes: usize, per_second: u64) -> Self {
        Self { sender: HUB, bytes, burst: 1, interval_ns: 1_000_000_000 / per_second, header: RTP, ..Self::default() }
    }

    pub fn in_bursts(self, burst: u64) -> Self {
        Self { burst, interval_ns: self.interval_ns * burst, ..self }
    }

    pub(crate) fn call(Call { bytes, burst, interval, .. }: Call, sender: usize) -> Self {
        Self {
            sender,
            bytes,
            burst: burst as u64,
            interval_ns: interval.as_nanos() as u64,
            header: RTP,
            ..Self::default()
        }
    }

    /// Returns a download with CUBIC, as most senders of QUIC run it.
    pub fn cubic(bytes: usize, rtt: Duration) -> Self {
        Self { sender: HUB, bytes, cubic: Some((Cubic::new(rtt), rtt.as_nanos() as u64 / 2)), ..Self::default() }
    }

    /// Returns a download that paces its packets and has left slow start early, as quic-go's Reno does.
    pub fn paced_reno(bytes: usize, rtt: Duration) -> Self {
        Self { paced_rtt_ns: Some(rtt.as_nanos() as u64), ..Self::cubic(bytes, rtt) }
    }

    #[cfg(test)]
    pub(crate) fn set_rate(&mut self, per_second: u64) {
        self.interval_ns = self.burst * 1_000_000_000 / per_second;
    }

    /// Returns a flow that is not RTP, and whose receiver sends a request and a reply to every fourth packet.
    pub fn answered(self) -> Self {
        Self { header: [0; 4], replies: Some(4), is_unasked: true, ..self }
    }

    fn packet(&self, index: u8, bytes: usize) -> Vec<u8> {
        let mut packet = vec![self.sent.len() as u8; bytes];
        packet[..NUMBER_AT].fill(0);
        (packet[0], packet[1], packet[9], packet[FLOW_AT]) =
            (0x45, 4 * self.dscp + 2 * u8::from(self.is_ecn_capable), 17, index);
        packet[2..4].copy_from_slice(&(bytes as u16).to_be_bytes());
        packet[NUMBER_AT - 4..NUMBER_AT].copy_from_slice(&self.header);
        packet
    }

    pub(super) fn due_ns(&self, side: usize) -> Option<u64> {
        if side != self.sender && self.replies > Some(0) {
            return Some(0);
        }
        self.acks
            .front()
            .map(|(at, ..)| *at)
            .into_iter()
            .chain(self.next_ns)
            .min()
            .filter(|_| side == self.sender && !self.is_stopped)
    }

    fn packets_due(&mut self, now: u64) -> u64 {
        let Some((cubic, _)) = &mut self.cubic else {
            let next = self.next_ns.get_or_insert(now);
            let bursts = (now + 1).saturating_sub(*next).div_ceil(self.interval_ns);
            *next += bursts * self.interval_ns;
            return bursts * self.burst;
        };
        while let Some((_, number, is_marked)) = self.acks.pop_front_if(|(at, ..)| *at <= now) {
            if number > self.acked_to || is_marked {
                cubic.on_loss(now, self.sent[number - 1].0);
            }
            match &mut self.paced_rtt_ns {
                Some(rtt) => {
                    (*rtt, cubic.window) =
                        ((7 * *rtt + now - self.sent[number].0) / 8, cubic.window + 1.0 / cubic.window)
                }
                None => cubic.on_ack(now, self.sent[number].0),
            }
            self.acked_to = self.acked_to.max(number + 1);
        }
        let room = (cubic.window as usize).saturating_sub(self.sent.len() - self.acked_to) as u64;
        let Some(rtt) = self.paced_rtt_ns else { return room };
        let (next, gap) = (self.next_ns.unwrap_or(now), (rtt as f64 / (PACING_GAIN * cubic.window)) as u64);
        let due = (now + 1).saturating_sub(next).div_ceil(gap);
        self.next_ns = (due <= room).then_some(next + due * gap);
        due.min(room)
    }

    fn on_packet(&mut self, now: u64, packet: &[u8], is_repaired: bool) {
        if packet.len() == REPLY_BYTES {
            return self.is_unasked = false;
        }
        let number = u32::from_be_bytes(*packet[NUMBER_AT..].first_chunk().expect("a packet has a number")) as usize;
        let ((sent_at, delay), is_marked) = (&mut self.sent[number], packet[1] & 3 == 3);
        self.replies = self.replies.map(|due| due + usize::from(number.is_multiple_of(4)));
        assert!(delay.replace(now - *sent_at).is_none(), "packet {number} arrived twice");
        assert!(
            packet[NUMBER_AT + 4..] == vec![number as u8; self.bytes - NUMBER_AT - 4],
            "packet {number} has changed"
        );
        self.delays.push(now - *sent_at);
        self.outcome.reordered += usize::from(number < self.expected && !is_repaired);
        self.outcome.marked += usize::from(is_marked);
        self.expected = self.expected.max(number + 1);
        self.acks.extend(self.cubic.as_ref().map(|(_, delay)| (now + delay, number, is_marked)));
    }

    pub(crate) fn take_outcome(&mut self, now: u64, time: Duration) -> FlowOutcome {
        let mut delays = std::mem::take(&mut self.delays);
        delays.sort();
        let overdue = self.sent.partition_point(|(at, _)| now - at > delays.last().unwrap_or(&0) + OVERDUE_NS);
        let judged = self.judged.max(self.expected).max(overdue);
        self.outcome.lost = self.sent[self.judged..judged].iter().filter(|(_, delay)| delay.is_none()).count();
        self.judged = judged;
        let [delay, delay_max] = [delays.get(delays.len() / 2), delays.last()]
            .map(|ns| ns.map_or(Duration::MAX, |ns| Duration::from_nanos(*ns)));
        let mbps = (delays.len() * self.bytes) as f64 * 8e-6 / time.as_secs_f64();
        FlowOutcome { arrived: delays.len(), mbps, delay, delay_max, ..std::mem::take(&mut self.outcome) }
    }
}

pub(super) fn serve(flows: &mut [DatagramFlow], now: Mono, side: usize, peer: &mut Peer) {
    peer.take_datagrams(|packet, received| {
        flows[usize::from(packet[FLOW_AT])].on_packet(ns(now), packet, received.is_repaired)
    });
    for (index, flow) in (0..).zip(flows) {
        if flow.sender != side {
            for _ in 0..flow.replies.as_mut().map_or(0, std::mem::take) {
                _ = peer.send_datagram(now, &flow.packet(index, REPLY_BYTES), index.into(), false);
            }
        }
        if flow.sender != side || flow.is_unasked || flow.is_stopped {
            continue;
        }
        for _ in 0..flow.packets_due(ns(now)) {
            let mut packet = flow.packet(index, flow.bytes);
            packet[NUMBER_AT..][..4].copy_from_slice(&(flow.sent.len() as u32).to_be_bytes());
            flow.sent.push((ns(now), None));
            let header = Header::parse(&packet).expect("the flow builds IP packets");
            let sent = peer.send_classified(now, &packet, Some(&header), index.into(), flow.avoids_metered, flow.class);
            flow.outcome.refused += usize::from(sent.is_err());
        }
    }
}
