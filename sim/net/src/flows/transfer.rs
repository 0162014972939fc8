//! A reliable transfer such as QUIC or TCP. Its acknowledgements cross the link, and it takes reordering for loss.

use super::{
    hystart::{HyStart, Sample},
    program::{Message, Outbox},
};
use crate::{bbr, cubic::Cubic};
use std::{collections::BTreeMap, time::Duration};

/// A packet is lost once one that is this much newer has been acknowledged (RFC 9002 §6.1.1).
const PACKET_THRESHOLD: usize = 3;
const ACK_DELAY_NS: u64 = 25_000_000;
const ACK_BYTES: usize = 112;
const TCP_ACK_BYTES: usize = 52;
/// Between HyStart and the first loss, Linux grows the window by at least this share in each RTT.
const FIRST_GROWTH: f64 = 0.05;
const PACING_GAIN: f64 = 1.25;
/// A paced sender catches up on at most this much time at once.
const PACING_BURST_NS: u64 = 2_000_000;
/// Slow start ends when the RTT has grown by an eighth, within these bounds, for this many packets in a row (RFC 9406).
const SLOW_START_DELAY_NS: (u64, u64) = (4_000_000, 16_000_000);
const SLOW_START_SAMPLES: u32 = 8;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Controller {
    Cubic,
    PacedCubic,
    /// TCP with CUBIC and HyStart, and without pacing.
    LinuxTcp,
    Bbr,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Download {
    pub controller: Controller,
    /// The size of each IP packet.
    pub bytes: usize,
    /// The number of packets for which the receiver sends one acknowledgement.
    pub packets_per_ack: usize,
    /// The rate in Mbit/s at which the application produces data, and the time between two portions. `None` is unlimited.
    pub supply: Option<(f64, Duration)>,
    /// The size of the download, unless it is endless.
    pub packets: Option<usize>,
    pub start: Duration,
}

pub(super) struct Transfer {
    pub download: Download,
    start_ns: u64,
    cubic: Cubic,
    bbr: Option<bbr::Bbr>,
    in_flight: BTreeMap<usize, (u64, Option<bbr::Packet>)>,
    sent: usize,
    lost: usize,
    rtt_ns: u64,
    min_rtt_ns: u64,
    delayed_samples: u32,
    hystart: HyStart,
    next_send_ns: u64,
    /// The last time that a packet was sent or acknowledged, and the number of probe timeouts since an acknowledgement.
    active_ns: u64,
    timeouts: u32,
    /// The numbers of the packets that have arrived, how many of them the receiver has reported, and how many the sender knows.
    arrived: Vec<usize>,
    reported: usize,
    known: usize,
    ack_due_ns: Option<u64>,
    /// The acknowledged packets, without those that the sender had already given up and sent again.
    pub delivered: usize,
    pub finished_ns: Option<u64>,
}

impl Transfer {
    pub(crate) fn new(download: Download, now: u64, rtt: Duration, seed: u64) -> Self {
        let (start_ns, rtt_ns) = (now + download.start.as_nanos() as u64, rtt.as_nanos() as u64);
        Self {
            download,
            start_ns,
            cubic: Cubic::new(rtt),
            bbr: (download.controller == Controller::Bbr).then(|| bbr::Bbr::new(start_ns, rtt, rtt / 2, seed)),
            in_flight: BTreeMap::new(),
            sent: 0,
            lost: 0,
            rtt_ns,
            min_rtt_ns: u64::MAX,
            delayed_samples: 0,
            hystart: HyStart::default(),
            next_send_ns: start_ns,
            active_ns: start_ns,
            timeouts: 0,
            arrived: vec![],
            reported: 0,
            known: 0,
            ack_due_ns: None,
            delivered: 0,
            finished_ns: None,
        }
    }

    /// Returns when the application has the data for the next packet.
    fn supplied_ns(&self) -> u64 {
        let Some((mbps, every)) = self.download.supply else { return self.start_ns };
        let portion = mbps * 125_000.0 * every.as_secs_f64() / self.download.bytes as f64;
        self.start_ns + ((self.sent - self.lost) as f64 / portion) as u64 * every.as_nanos() as u64
    }

    fn send_ns(&self) -> Option<u64> {
        let has_room = self.bbr.as_ref().map_or(self.in_flight.len() < self.cubic.window as usize, bbr::Bbr::has_room);
        let has_data = self.download.packets.is_none_or(|packets| self.sent - self.lost < packets);
        (has_room && has_data).then(|| self.next_send_ns.max(self.supplied_ns()))
    }

    fn probe_ns(&self) -> Option<u64> {
        (!self.in_flight.is_empty())
            .then(|| self.active_ns + ((2 * self.rtt_ns + ACK_DELAY_NS) << self.timeouts.min(4)))
    }

    pub(crate) fn due_ns(&self, is_sender: bool) -> Option<u64> {
        if is_sender { self.send_ns().into_iter().chain(self.probe_ns()).min() } else { self.ack_due_ns }
    }

    pub(crate) fn poll(&mut self, now: u64, is_sender: bool, out: &mut Outbox) {
        if !is_sender {
            if self.ack_due_ns.take_if(|due| *due <= now).is_some() {
                self.acknowledge(out);
            }
            return;
        }
        if self.probe_ns().is_some_and(|due| due <= now) {
            self.timeouts += 1;
            self.send(now, out);
        }
        while self.send_ns().is_some_and(|due| due <= now) {
            self.send(now, out);
        }
    }

    fn send(&mut self, now: u64, out: &mut Outbox) {
        let (gap, packet) = match (&mut self.bbr, self.download.controller) {
            (Some(bbr), _) => (bbr.pacing_gap(), Some(bbr.on_sent(now))),
            (_, Controller::PacedCubic) => {
                let gain = if self.cubic.is_in_slow_start() { 2.0 } else { PACING_GAIN };
                ((self.rtt_ns as f64 / (gain * self.cubic.window)) as u64, None)
            }
            _ => (0, None),
        };
        self.next_send_ns = self.next_send_ns.max(now.saturating_sub(PACING_BURST_NS)) + gap;
        self.in_flight.insert(self.sent, (now, packet));
        out.push((Message::Data(self.sent), self.download.bytes));
        self.sent += 1;
        self.active_ns = now;
    }

    fn acknowledge(&mut self, out: &mut Outbox) {
        (self.reported, self.ack_due_ns) = (self.arrived.len(), None);
        let bytes = if self.download.controller == Controller::LinuxTcp { TCP_ACK_BYTES } else { ACK_BYTES };
        out.push((Message::Ack(self.reported), bytes));
    }

    pub(crate) fn on_data(&mut self, now: u64, number: usize, out: &mut Outbox) {
        let is_next = self.arrived.last().is_none_or(|last| number == last + 1);
        self.arrived.push(number);
        self.ack_due_ns.get_or_insert(now + ACK_DELAY_NS);
        if !is_next || self.arrived.len() >= self.reported + self.download.packets_per_ack {
            self.acknowledge(out);
        }
    }

    fn grow_window(&mut self, now: u64, sent_at: u64) {
        let before = self.cubic.window;
        self.cubic.on_ack(now, sent_at);
        if self.download.controller == Controller::LinuxTcp && self.lost == 0 {
            self.cubic.window = self.cubic.window.max(before + FIRST_GROWTH);
        }
    }

    /// Handles an acknowledgement of the first `count` packets that arrived.
    pub(crate) fn on_ack(&mut self, now: u64, count: usize) {
        let is_window_used = 2 * self.in_flight.len() >= self.cubic.window as usize;
        let mut largest = None;
        for index in self.known..count {
            let number = self.arrived[index];
            let Some((sent_at, packet)) = self.in_flight.remove(&number) else { continue };
            largest = largest.max(Some((number, now - sent_at)));
            self.delivered += 1;
            match self.bbr.as_mut().zip(packet) {
                Some((bbr, packet)) => bbr.on_ack(now, &packet),
                None if is_window_used && !self.cubic.is_recovering(sent_at) => self.grow_window(now, sent_at),
                None => {}
            }
        }
        self.known = self.known.max(count);
        let Some((largest, rtt)) = largest else { return };
        (self.active_ns, self.timeouts) = (now, 0);
        (self.rtt_ns, self.min_rtt_ns) = ((7 * self.rtt_ns + rtt) / 8, self.min_rtt_ns.min(rtt));
        let allowed = (self.min_rtt_ns / 8).clamp(SLOW_START_DELAY_NS.0, SLOW_START_DELAY_NS.1);
        self.delayed_samples = if rtt > self.min_rtt_ns + allowed { self.delayed_samples + 1 } else { 0 };
        if self.delayed_samples >= SLOW_START_SAMPLES && self.download.controller == Controller::PacedCubic {
            self.cubic.leave_slow_start(now);
        }
        if self.download.controller == Controller::LinuxTcp {
            let Self { sent: next_to_send, min_rtt_ns, cubic: Cubic { window, .. }, .. } = *self;
            if self.hystart.on_ack(now, Sample { acked: largest, next_to_send, window, rtt_ns: rtt, min_rtt_ns }) {
                self.cubic.leave_slow_start(now);
            }
        }
        if self.download.packets.is_some_and(|packets| self.delivered >= packets) {
            self.finished_ns.get_or_insert(now);
        }
        while let Some(oldest) = self.in_flight.first_entry().filter(|oldest| *oldest.key() < largest) {
            if oldest.key() + PACKET_THRESHOLD > largest && now - oldest.get().0 <= self.rtt_ns.max(rtt) * 9 / 8 {
                break;
            }
            self.cubic.on_loss(now, oldest.remove().0);
            self.bbr.iter_mut().for_each(bbr::Bbr::on_lost);
            self.lost += 1;
        }
    }
}
