//! Forward error correction for the datagrams of one path (dataplane.md §3).
//!
//! Streams can retransmit what their parity groups fail to rebuild. Most datagrams cannot wait for that, so they use the sliding-window code,
//! in which several parity packets cover each packet. The packets that it covers have numbers of their own.
//!
//! A download can wait longer for a repair than a call, but each loss that is not repaired stalls it for an RTT. Its parity
//! therefore has a long span, if the peer understands that.

use super::{BRIEF_WAIT, behaviour::DATA_MIN_BYTES, flights::Flights};
use crate::{
    iptun::parity::{COVERAGE, Parity, Solver, Span, Window},
    packet::{
        MTU_BYTES, PacketCounts, datagram_bytes,
        frame::{Frame, REPAIR_OVERHEAD_BYTES, Repair},
    },
    replay::Replay,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// The ratio of parity to data is `2 * loss + MARGIN * sqrt(loss)`, which leaves a few packets in 10,000 unrepaired.
const MARGIN: f64 = 0.57;
const RATIO_MAX: f64 = 0.5;
/// With a long span, the second term is at most this many parity packets for each span, or for each RTT if that is shorter.
const LONG_MARGIN: f64 = 2.0;
/// A long span is shortened so that at most this many parity packets cover a packet. More would only cost processor time.
const COVERS_MAX: f64 = 8.0;
/// The loss rate for downloads is that of up to this many packets, or of as many as have this many losses.
const LASTING_PACKETS: f64 = 32_768.0;
const LASTING_LOST: f64 = 32.0;
/// That rate counts only from this many packets in an RTT. A rare loss costs a smaller window less than its parity would.
const RARE_LOSS_WINDOW: f64 = 256.0;
/// The loss rate is that of about this many packets, and is updated after each `LATEST_PACKETS`.
const LOSS_MEMORY: f64 = 1024.0;
const LATEST_PACKETS: f64 = 128.0;
/// Fewer lost packets than this may be chance, so they do not make a path lossy.
const LOST_MIN: f64 = 2.0;
/// A path is taken to lose this share until it has carried `LOSS_MEMORY` packets. One early loss would cost a download its slow
/// start, and a DNS lookup five seconds.
const ASSUMED_LOSS: f64 = 0.02;
/// A path counts as carrying a download for this long after its last packet of one.
const DOWNLOAD_PAUSE_MAX: Duration = Duration::from_secs(2);
/// Data and parity may save up or overdraw the path's room for this long.
const CREDIT_MAX: Duration = Duration::from_millis(20);

/// What a packet holds, which decides how much parity it gets.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Light {
        has_message: bool,
    },
    /// Packets of a stream, or of a flow that `is_new` and may be a download. Their parity uses only room that the path has.
    Stream {
        is_new: bool,
    },
    /// Pieces of a download. Their parity is sized only for the loss that the congestion controller has found to be random.
    Download {
        random_loss: Option<f64>,
        span: Span,
    },
    /// Pieces of a download that shares its flow with a stream. They get extra parity, because they are not retransmitted.
    Mixed,
}

/// The state of the path when a packet is sent.
#[derive(Clone, Copy)]
pub(super) struct PathState {
    /// The bytes per second that data and parity may take together, if there is a known limit.
    pub room: Option<f64>,
    /// Whether the controller is holding datagrams back, or the network queues or drops them.
    pub is_full: bool,
    pub packets_per_rtt: f64,
    pub rtt: Duration,
}

/// The packets that share their parity.
#[derive(Clone, Copy, PartialEq)]
enum Group {
    /// Small packets get separate parity, because parity is as long as the longest packet that it covers.
    Small,
    Large,
    LongSpan,
}

impl Group {
    fn span(self) -> Span {
        if self == Self::LongSpan { Span::Long } else { Span::Short }
    }
}

/// The state of a group that has had packets.
struct Encoder {
    dscp: u8,
    window: Window,
    /// The bytes of parity that are owed for the packets sent so far. A parity packet is due at once when they add up to one.
    owed: f64,
    due: Option<Mono>,
    is_light: bool,
    flights: Flights,
}

impl Encoder {
    fn new(span: Span) -> Self {
        Self { dscp: 0, window: Window::new(span), owed: 0.0, due: None, is_light: false, flights: Flights::default() }
    }

    fn due(&self) -> Option<Mono> {
        self.due.into_iter().chain(self.flights.due()).min()
    }

    fn parity_bytes(&self) -> f64 {
        datagram_bytes(self.window.longest() + REPAIR_OVERHEAD_BYTES) as f64
    }
}

/// The loss over a long time, which a rare loss needs in order to show.
#[derive(Default)]
struct LastingLoss {
    packets: f64,
    lost: f64,
}

impl LastingLoss {
    fn add(&mut self, packets: f64, lost: f64) {
        let weight = if self.packets > LASTING_PACKETS || self.lost > LASTING_LOST { 0.5 } else { 1.0 };
        self.packets = weight * self.packets + packets;
        self.lost = (weight * self.lost + lost).max(0.0);
    }

    fn rate(&self) -> f64 {
        if self.lost < LOST_MIN { 0.0 } else { self.lost / self.packets }
    }
}

#[derive(Default)]
pub(super) struct Protector {
    counted: PacketCounts,
    /// The numbers of packets and of lost packets.
    older: (f64, f64),
    latest: (f64, f64),
    loss: f64,
    lasting: LastingLoss,
    /// The seconds of the path's room that are unused, which is negative if more has been sent, and when that was so.
    credit: (f64, Mono),
    /// The number of parity packets that cover the latest large packet.
    covers: f64,
    has_download_until: Mono,
    /// The packets of downloads since the path last had none.
    download_packets: u32,
    encoders: [Option<Encoder>; 3],
    /// The next number of each span.
    next_numbers: [u64; 2],
    rows: [u8; 2],
}

impl Protector {
    /// Updates the loss rate. The packets that met a peak of the queue do not count, because parity cannot help them.
    pub(crate) fn on_ack(&mut self, counts: PacketCounts, is_peak: bool) {
        let Self { older, latest, lasting, .. } = self;
        let before = std::mem::replace(&mut self.counted, counts);
        let (packets, lost) = ((counts.settled - before.settled) as f64, counts.lost as f64 - before.lost as f64);
        // A gap that parity could not span is an outage, which says nothing about the usual loss.
        if lost <= COVERAGE as f64 && !is_peak {
            *latest = (latest.0 + packets, latest.1 + lost);
            lasting.add(packets, lost);
        }
        let rate = |(packets, lost): (f64, f64)| if lost < LOST_MIN { 0.0 } else { lost / packets };
        let sudden = (latest.0.max(LATEST_PACKETS / 2.0), latest.1);
        // The estimate restarts from the latest packets if they lose far more.
        if latest.1 >= 2.0 * LOST_MIN && rate(sudden) > 3.0 * rate(*older) {
            *older = sudden;
        } else if latest.0 >= LATEST_PACKETS {
            let weight = if older.0 > LOSS_MEMORY { 0.5 } else { 1.0 };
            *older = (weight * older.0 + latest.0, (weight * older.1 + latest.1).max(0.0));
        } else {
            return;
        }
        *latest = (0.0, 0.0);
        self.loss = rate(*older);
    }

    /// Returns the most packets in a row that parity repairs.
    pub(crate) fn repairable(&self) -> usize {
        self.covers.ceil() as usize
    }

    /// Returns whether the packets so far have left some of the path's room unused.
    pub(crate) fn has_credit(&self, now: Mono) -> bool {
        self.credit.0 + (now - self.credit.1).as_secs_f64() > 0.0
    }

    pub(crate) fn has_download(&self, now: Mono) -> bool {
        now < self.has_download_until
    }

    /// Frees the long span's packets once the downloads have ended.
    pub(crate) fn release(&mut self, now: Mono) {
        if !self.has_download(now) {
            self.encoders[Group::LongSpan as usize] = None;
        }
    }

    /// Counts a packet of data or parity against the path's room.
    pub(crate) fn on_sent(&mut self, now: Mono, bytes: u64, room: Option<f64>) {
        let (credit, most) = (self.credit.0 + (now - self.credit.1).as_secs_f64(), CREDIT_MAX.as_secs_f64());
        self.credit = (room.map_or(most, |rate| (credit.min(most) - bytes as f64 / rate).max(-most)), now);
    }

    /// Returns whether a download has just begun on a path that may be lossy. Its estimates of the loss are then those of an
    /// earlier download, whose overflows may have hidden the random loss.
    fn fears_for_slow_start(&self) -> bool {
        let is_clean = self.lasting.packets >= LOSS_MEMORY && self.lasting.lost < 1.0;
        f64::from(self.download_packets) < LOSS_MEMORY && !is_clean
    }

    fn ratio_for(&self, content: Content, bytes: usize, path: PathState, has_room: bool) -> f64 {
        let is_new = (self.counted.settled as f64) < LOSS_MEMORY;
        let feared = if is_new { self.loss.max(ASSUMED_LOSS) } else { self.loss };
        // A download that has only just begun will soon fill the room.
        let room_per_rtt = path.room.unwrap_or(0.0) * path.rtt.as_secs_f64() / MTU_BYTES as f64;
        let window = path.packets_per_rtt.max(room_per_rtt);
        let margin_max = match content {
            Content::Download { span: Span::Long, .. } => LONG_MARGIN / window.min(Span::Long.packets() as f64),
            _ => f64::MAX,
        };
        let ratio = |loss: f64| (2.0 * loss + (MARGIN * loss.sqrt()).min(margin_max)).min(RATIO_MAX);
        // On a full path parity displaces data. Without it, each loss would stall a download for one RTT.
        let pays = |loss: f64| loss * window > ratio(loss);
        ratio(match content {
            Content::Light { has_message: true } if has_room && bytes < DATA_MIN_BYTES => feared,
            Content::Light { .. } if has_room => self.loss,
            Content::Stream { is_new: true } if has_room => feared,
            Content::Stream { .. } if has_room => self.loss,
            Content::Download { random_loss, .. } => {
                // The bursts of slow start overdraw the credit, although the path is idle between them.
                let fears = if is_new { has_room } else { !path.is_full && self.fears_for_slow_start() };
                let loss = if fears {
                    self.loss.max(ASSUMED_LOSS)
                } else {
                    let rare = if window >= RARE_LOSS_WINDOW { self.lasting.rate() } else { 0.0 };
                    self.loss.max(rare).min(random_loss.unwrap_or(1.0))
                };
                if pays(loss) || (has_room && path.room.is_none()) { loss } else { 0.0 }
            }
            Content::Mixed => {
                // Even a rare loss slows a fast download, whereas one whose window is far below 1 / sqrt(loss) hardly notices.
                let rare = if self.older.1 + self.latest.1 > 0.0 { LOST_MIN / LOSS_MEMORY } else { 0.0 };
                let limits_window = |loss: f64| 2.0 * loss * path.packets_per_rtt.powi(2) > 1.0;
                let loss = if has_room { feared } else { self.loss }.max(rare);
                if limits_window(loss) || (has_room && bytes < DATA_MIN_BYTES) { 2.0 * loss } else { 0.0 }
            }
            Content::Light { .. } | Content::Stream { .. } => 0.0,
        })
    }

    /// Wraps the frames from `start` on in a PROTECTED frame, which the next parity covers, if they need that.
    pub(crate) fn protect(
        &mut self,
        now: Mono,
        content: Content,
        path: PathState,
        dscp: u8,
        out: &mut Vec<u8>,
        start: usize,
    ) {
        let (end, frames) = (out.len(), &out[start..]);
        let credit = if path.room.is_some() { self.credit.0 + (now - self.credit.1).as_secs_f64() } else { f64::MAX };
        if matches!(content, Content::Download { .. } | Content::Mixed) {
            self.download_packets = if self.has_download(now) { self.download_packets.saturating_add(1) } else { 0 };
            self.has_download_until = now + DOWNLOAD_PAUSE_MAX;
        }
        // A download makes room for the parity of light flows.
        let is_light = matches!(content, Content::Light { .. });
        let has_room = if is_light { credit > 0.0 || self.has_download(now) } else { credit > 0.0 && !path.is_full };
        let ratio = self.ratio_for(content, frames.len(), path, has_room);
        let group = match content {
            Content::Download { span: Span::Long, .. } => Group::LongSpan,
            _ if frames.len() >= DATA_MIN_BYTES => Group::Large,
            _ => Group::Small,
        };
        let span = group.span();
        if group != Group::Small {
            self.covers = ratio * span.packets() as f64;
        }
        if ratio == 0.0 {
            return;
        }

        let encoder = self.encoders[group as usize].get_or_insert_with(|| Encoder::new(span));
        let number = self.next_numbers[span as usize];
        self.next_numbers[span as usize] += 1;
        match span {
            Span::Short => encoder.window.push(now, number, frames),
            // An older packet has been retransmitted already.
            Span::Long => encoder.window.push_within(now, number, frames, path.rtt, (COVERS_MAX / ratio) as u64),
        }

        encoder.owed += ratio * datagram_bytes(frames.len()) as f64;
        let wants_parity = matches!(content, Content::Download { .. }) && encoder.flights.on_packet(now, path.rtt);
        // Parity that has not been earned yet needs ample room, because at a low rate there is one for each packet.
        let is_early =
            is_light || matches!(content, Content::Mixed) || (2.0 * credit > CREDIT_MAX.as_secs_f64() && !path.is_full);
        // A mixed flow has no retransmission, so the receiver's wait must span the two parity packets that a double loss needs.
        let early_wait = BRIEF_WAIT / if matches!(content, Content::Mixed) && has_room { 3 } else { 2 };
        encoder.due = if wants_parity || encoder.owed >= encoder.parity_bytes() {
            Some(now)
        } else {
            encoder.due.or(is_early.then(|| now + early_wait))
        };
        encoder.is_light = is_light;
        encoder.dscp = dscp;

        Frame::Protected { span, number: number as u32, frames: &[] }.encode(out);
        out[start..].rotate_left(end - start);
    }

    /// Returns when the next parity is due, and whether it belongs to a light flow.
    pub(crate) fn due(&self) -> Option<(Mono, bool)> {
        self.encoders.iter().flatten().filter_map(|encoder| Some((encoder.due()?, encoder.is_light))).min()
    }

    /// Appends a REPAIR frame if one is due, and returns the DSCP of the last packet that it covers.
    pub(crate) fn put_parity(&mut self, now: Mono, out: &mut Vec<u8>) -> u8 {
        let mut encoders = self.encoders.iter_mut().flatten();
        let Some(encoder) = encoders.find(|encoder| encoder.due().is_some_and(|due| due <= now)) else {
            return 0;
        };
        let span = encoder.window.span();
        encoder.owed = (encoder.owed - encoder.parity_bytes()).max(0.0);
        encoder.due = None;
        encoder.flights.on_parity(now);

        let row = &mut self.rows[span as usize];
        let next_number = &mut self.next_numbers[span as usize];
        *row = row.wrapping_add(1);
        if let Some(parity) = encoder.window.sum(*row, *next_number - 1) {
            Frame::Repair(Repair { span, parity: &[] }).encode(out);
            parity.encode_to(out);
            // The packets of a long span must have consecutive numbers.
            *next_number += u64::from(span == Span::Short);
        }
        encoder.dscp
    }

    /// Forgets the packets sent so far, which would be stale when parity repaired them.
    pub(crate) fn clear(&mut self) {
        self.encoders = Default::default();
    }
}

/// The receiving end of one span. It passes the frames of each packet on once, with whether they were repaired.
pub(super) struct Repairer {
    span: Span,
    /// When the latest packet arrived.
    pub used_at: Mono,
    solver: Solver,
    seen: Replay,
    newest: u64,
}

impl Repairer {
    pub(crate) fn new(span: Span) -> Self {
        Self { span, used_at: Mono::default(), solver: Solver::new(span), seen: Replay::new(), newest: 0 }
    }

    /// Frees the long span's packets once the downloads have ended.
    pub(crate) fn release(&mut self, now: Mono) {
        if self.span == Span::Long && now - self.used_at > DOWNLOAD_PAUSE_MAX {
            self.solver = Solver::new(self.span);
        }
    }

    pub(crate) fn on_protected(&mut self, number: u32, frames: &[u8], mut deliver: impl FnMut(&[u8], bool)) {
        let ahead = number.wrapping_sub(self.newest as u32) as i32;
        let Some(number) = self.newest.checked_add_signed(ahead.into()).filter(|n| self.seen.is_fresh(*n)) else {
            return;
        };
        self.seen.mark(number);
        self.newest = self.newest.max(number);
        deliver(frames, false);
        self.solver.forget(self.newest);
        let solved = self.solver.arrived(number, frames);
        self.deliver_solved(solved, deliver);
    }

    pub(crate) fn on_parity(&mut self, bytes: &[u8], deliver: impl FnMut(&[u8], bool)) {
        let reach = self.span.packets();
        let Some(parity) = Parity::decode(self.span, self.newest + reach, bytes) else { return };
        let solved = self.solver.parity(&parity, |number| number + reach >= self.newest && self.seen.is_fresh(number));
        self.deliver_solved(solved, deliver);
    }

    fn deliver_solved(&mut self, solved: Vec<(u64, Vec<u8>)>, mut deliver: impl FnMut(&[u8], bool)) {
        for (number, frames) in solved {
            if self.seen.is_fresh(number) {
                self.seen.mark(number);
                deliver(&frames, true);
            }
        }
    }
}
