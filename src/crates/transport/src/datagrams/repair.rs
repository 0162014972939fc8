//! Forward error correction for the datagrams of one path (dataplane.md §3).
//!
//! Streams can retransmit what their parity groups fail to rebuild. Most datagrams cannot wait for that, so they use the sliding-window code,
//! in which several parity packets cover each packet. The packets that it covers have numbers of their own.

use super::{BRIEF_WAIT, behaviour::DATA_MIN_BYTES};
use crate::{
    iptun::parity::{COVERAGE, Parity, Solver, Window},
    packet::{
        PacketCounts, datagram_bytes,
        frame::{Frame, REPAIR_OVERHEAD_BYTES},
    },
    replay::Replay,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// The ratio of parity to data is `2 * loss + MARGIN * sqrt(loss)`, which leaves a few packets in 10,000 unrepaired.
const MARGIN: f64 = 0.57;
const RATIO_MAX: f64 = 0.5;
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
}

#[derive(Default)]
struct SizeClass {
    dscp: u8,
    window: Window,
    /// The bytes of parity that are owed for the packets sent so far. A parity packet is due at once when they add up to one.
    owed: f64,
    due: Option<Mono>,
    is_light: bool,
}

impl SizeClass {
    fn parity_bytes(&self) -> f64 {
        datagram_bytes(self.window.longest() + REPAIR_OVERHEAD_BYTES) as f64
    }
}

#[derive(Default)]
pub(super) struct Protector {
    counted: PacketCounts,
    /// The numbers of packets and of lost packets.
    older: (f64, f64),
    latest: (f64, f64),
    loss: f64,
    /// The seconds of the path's room that are unused, which is negative if more has been sent, and when that was so.
    credit: (f64, Mono),
    /// The ratio of parity to data for the latest large packet.
    ratio: f64,
    has_download_until: Mono,
    classes: [SizeClass; 2],
    next_number: u64,
    row: u8,
}

impl Protector {
    /// Updates the loss rate. The packets that met a peak of the queue do not count, because parity cannot help them.
    pub fn on_ack(&mut self, counts: PacketCounts, is_peak: bool) {
        let Self { older, latest, .. } = self;
        let before = std::mem::replace(&mut self.counted, counts);
        let (packets, lost) = ((counts.settled - before.settled) as f64, counts.lost as f64 - before.lost as f64);
        // A gap that parity could not span is an outage, which says nothing about the usual loss.
        if lost <= COVERAGE as f64 && !is_peak {
            *latest = (latest.0 + packets, latest.1 + lost);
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
    pub fn repairable(&self) -> usize {
        (self.ratio * COVERAGE as f64).ceil() as usize
    }

    /// Returns whether the packets so far have left some of the path's room unused.
    pub fn has_credit(&self, now: Mono) -> bool {
        self.credit.0 + (now - self.credit.1).as_secs_f64() > 0.0
    }

    pub fn has_download(&self, now: Mono) -> bool {
        now < self.has_download_until
    }

    /// Counts a packet of data or parity against the path's room.
    pub fn on_sent(&mut self, now: Mono, bytes: u64, room: Option<f64>) {
        let (credit, most) = (self.credit.0 + (now - self.credit.1).as_secs_f64(), CREDIT_MAX.as_secs_f64());
        self.credit = (room.map_or(most, |rate| (credit.min(most) - bytes as f64 / rate).max(-most)), now);
    }

    fn ratio_for(&self, content: Content, bytes: usize, path: PathState, has_room: bool) -> f64 {
        let is_new = (self.counted.settled as f64) < LOSS_MEMORY;
        let feared = if is_new { self.loss.max(ASSUMED_LOSS) } else { self.loss };
        let ratio = |loss: f64| (2.0 * loss + MARGIN * loss.sqrt()).min(RATIO_MAX);
        // On a full path parity displaces data. Without it, each loss would stall a download for one RTT.
        let pays = |loss: f64| loss * path.packets_per_rtt > ratio(loss);
        ratio(match content {
            Content::Light { has_message: true } if has_room && bytes < DATA_MIN_BYTES => feared,
            Content::Light { .. } if has_room => self.loss,
            Content::Stream { is_new: true } if has_room => feared,
            Content::Stream { .. } if has_room => self.loss,
            Content::Download { random_loss } => {
                let known = random_loss.map_or(self.loss, |random| random.min(self.loss));
                let loss = if has_room && (is_new || random_loss.is_none()) { feared } else { known };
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
    pub fn protect(&mut self, now: Mono, content: Content, path: PathState, dscp: u8, out: &mut Vec<u8>, start: usize) {
        let (end, frames) = (out.len(), &out[start..]);
        let credit = if path.room.is_some() { self.credit.0 + (now - self.credit.1).as_secs_f64() } else { f64::MAX };
        if matches!(content, Content::Download { .. } | Content::Mixed) {
            self.has_download_until = now + DOWNLOAD_PAUSE_MAX;
        }
        // A download makes room for the parity of light flows.
        let is_light = matches!(content, Content::Light { .. });
        let has_room = if is_light { credit > 0.0 || self.has_download(now) } else { credit > 0.0 && !path.is_full };
        let ratio = self.ratio_for(content, frames.len(), path, has_room);
        // Small packets get separate parity, because parity is as long as the longest packet that it covers.
        let is_large = frames.len() >= DATA_MIN_BYTES;
        self.ratio = if is_large { ratio } else { self.ratio };
        if ratio == 0.0 {
            return;
        }
        let class = &mut self.classes[usize::from(is_large)];
        class.window.push(now, self.next_number, frames);
        class.owed += ratio * datagram_bytes(frames.len()) as f64;
        // Parity that has not been earned yet needs ample room, because at a low rate there is one for each packet.
        let is_early =
            is_light || matches!(content, Content::Mixed) || (2.0 * credit > CREDIT_MAX.as_secs_f64() && !path.is_full);
        class.due = if class.owed >= class.parity_bytes() {
            Some(now)
        } else {
            class.due.or(is_early.then(|| now + BRIEF_WAIT / 2))
        };
        class.is_light = is_light;
        class.dscp = dscp;
        Frame::Protected { number: self.next_number as u32, frames: &[] }.encode(out);
        out[start..].rotate_left(end - start);
        self.next_number += 1;
    }

    /// Returns when the next parity is due, and whether it belongs to a light flow.
    pub fn due(&self) -> Option<(Mono, bool)> {
        self.classes.iter().filter_map(|class| Some((class.due?, class.is_light))).min()
    }

    /// Appends a REPAIR frame if one is due, and returns the DSCP of the last packet that it covers.
    pub fn put_parity(&mut self, now: Mono, out: &mut Vec<u8>) -> u8 {
        let Some(class) = self.classes.iter_mut().find(|class| class.due.is_some_and(|due| due <= now)) else {
            return 0;
        };
        class.owed = (class.owed - class.parity_bytes()).max(0.0);
        class.due = None;
        self.row = self.row.wrapping_add(1);
        if let Some(parity) = class.window.sum(self.row, self.next_number - 1) {
            Frame::Repair(&[]).encode(out);
            parity.encode_to(out);
            self.next_number += 1;
        }
        class.dscp
    }

    /// Forgets the packets sent so far, which would be stale when parity repaired them.
    pub fn clear(&mut self) {
        self.classes = Default::default();
    }
}

/// The receiving end. It passes the frames of each packet on once, with whether they were repaired.
#[derive(Default)]
pub(super) struct Repairer {
    solver: Solver,
    seen: Replay,
    newest: u64,
}

impl Repairer {
    pub fn on_protected(&mut self, number: u32, frames: &[u8], mut deliver: impl FnMut(&[u8], bool)) {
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

    pub fn on_parity(&mut self, bytes: &[u8], deliver: impl FnMut(&[u8], bool)) {
        let Some(parity) = Parity::decode(self.newest + COVERAGE, bytes) else { return };
        let solved =
            self.solver.parity(&parity, |number| number + COVERAGE >= self.newest && self.seen.is_fresh(number));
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
