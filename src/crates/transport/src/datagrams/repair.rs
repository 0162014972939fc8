//! Forward error correction for the datagrams of one path (dataplane.md §3).
//!
//! Streams can retransmit what their parity groups fail to rebuild. Most datagrams cannot wait for that, so they use the sliding-window code,
//! in which several parity packets cover each packet. The packets that it covers have numbers of their own.

use crate::{
    iptun::parity::{COVERAGE, Parity, Solver, Window},
    packet::{PacketCounts, datagram_bytes, frame::Frame},
    replay::Replay,
};
use arctic_core::model::Mono;
use std::time::Duration;

/// The longest time between a packet and the first parity that covers it.
const PARITY_DELAY: Duration = Duration::from_millis(10);
/// The ratio of parity to data is `2 * loss + MARGIN * sqrt(loss)`, which leaves a few packets in 10,000 unrepaired.
const MARGIN: f64 = 0.57;
const RATIO_MAX: f64 = 0.5;
/// How much longer a REPAIR frame can be than the frames that it covers.
pub(super) const OVERHEAD_BYTES: usize = 11;
/// Packets up to this size get separate parity, because parity is as long as the longest packet that it covers.
const SMALL_MAX_BYTES: usize = 512;
/// The loss rate is that of about this many packets. A path that has lost fewer than `CLEAN_BELOW` of them is clean.
const LOSS_MEMORY: f64 = 2048.0;
const CLEAN_BELOW: f64 = 2.0;
/// The loss estimate restarts from the latest packets if this many of them are lost, at over three times the known rate.
const SUDDEN_LOST: f64 = 4.0;
const LATEST_PACKETS: f64 = 128.0;
/// The bounds of the pause in heavy flows' parity on a full path. It grows fourfold if the path refills within `PAUSE_MAX`.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(32);

/// A path is taken to lose this share until it has carried this many packets. One early loss would cost a download its slow
/// start, and a DNS lookup five seconds.
const ASSUMED_LOSS: f64 = 0.02;
const KNOWN_FROM: u64 = 768;

/// What a packet holds, which decides how much parity it gets.
#[derive(Clone, Copy)]
pub(super) enum Content {
    Light {
        has_message: bool,
    },
    Heavy,
    /// Pieces of a download. Their parity never pauses, because waiting for retransmissions would double the RTT that the sender
    /// sees. It is sized only for the loss that the congestion controller has found to be random.
    Ordered {
        random_loss: Option<f64>,
        is_held: bool,
    },
    /// Pieces of a VPN that carries a call beside a download. They get extra parity, because each retransmission stalls the call.
    OrderedWithCall,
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
        datagram_bytes(self.window.longest() + OVERHEAD_BYTES) as f64
    }
}

#[derive(Default)]
pub(super) struct Protector {
    counted: PacketCounts,
    /// The numbers of packets and of lost packets.
    older: (f64, f64),
    latest: (f64, f64),
    loss: f64,
    pause: Duration,
    paused_until: Mono,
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
        let rate = |(packets, lost): (f64, f64)| if lost < CLEAN_BELOW { 0.0 } else { lost / packets };
        let sudden = (latest.0.max(LATEST_PACKETS / 2.0), latest.1);
        if latest.1 >= SUDDEN_LOST && rate(sudden) > 3.0 * rate(*older) {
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

    /// Stops the parity of heavy flows, because on a full path it would displace data (RFC 8085 §3.1.11).
    pub fn pause(&mut self, now: Mono) {
        if now >= self.paused_until {
            let has_recurred = now - self.paused_until < PAUSE_MAX;
            self.pause = if has_recurred { (4 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX) } else { PAUSE_MIN };
        }
        self.paused_until = now + self.pause;
    }

    fn ratio_for(&self, now: Mono, content: Content, bytes: usize) -> f64 {
        let is_new = self.counted.settled < KNOWN_FROM;
        let feared = if is_new { self.loss.max(ASSUMED_LOSS) } else { self.loss };
        let loss = match content {
            Content::Light { has_message: true } if bytes <= SMALL_MAX_BYTES => feared,
            Content::Heavy if now < self.paused_until => 0.0,
            Content::Light { .. } | Content::Heavy => self.loss,
            Content::Ordered { random_loss: Some(random), is_held } if is_held || !is_new => random.min(self.loss),
            Content::Ordered { .. } => feared,
            Content::OrderedWithCall => 3.0 * feared,
        };
        (2.0 * loss + MARGIN * loss.sqrt()).min(RATIO_MAX)
    }

    /// Wraps the frames from `start` on in a PROTECTED frame, which the next parity covers, if they need that.
    pub fn protect(&mut self, now: Mono, content: Content, dscp: u8, out: &mut Vec<u8>, start: usize) {
        let (end, frames) = (out.len(), &out[start..]);
        let ratio = self.ratio_for(now, content, frames.len());
        if ratio == 0.0 {
            return;
        }
        let class = &mut self.classes[usize::from(frames.len() > SMALL_MAX_BYTES)];
        class.window.push(now, self.next_number, frames);
        class.owed += ratio * datagram_bytes(frames.len()) as f64;
        // Wait longer while a download is held back by a full path, because early parity would displace much of its data.
        let delay =
            if matches!(content, Content::Ordered { is_held: true, .. }) { 4 * PARITY_DELAY } else { PARITY_DELAY };
        class.due = if class.owed >= class.parity_bytes() { Some(now) } else { class.due.or(Some(now + delay)) };
        class.is_light = matches!(content, Content::Light { .. });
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
