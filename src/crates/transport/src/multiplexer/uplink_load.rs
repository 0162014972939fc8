//! Lets the sessions of a host see each other's traffic on an uplink, without a lock. Time is divided into periods. Each path
//! adds what it has carried in the last one, and reads the sums that are complete.

use super::{Multiplexer, PathId, space::Spaces};
use crate::{
    other_traffic::OtherTraffic,
    packet::frame::{CrossTraffic, Feedback},
};
use arctic_core::model::Mono;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

pub(crate) const PERIOD: Duration = Duration::from_millis(500);
/// A call counts for this many periods after its last packet, which bridges the pauses of a speaker.
const CALL_PERIODS: u64 = 10;
/// An uplink counts as crowded (overloaded by several peers) until this many periods after it last had several transfers.
const CROWDED_PERIODS: u64 = 4;
/// A reading of the other traffic counts for this many periods, unless a newer one replaces it.
const OTHER_PERIODS: u64 = 5;
/// A peer has a transfer only if its streams carry at least this much in a period.
const TRANSFER_MIN_BYTES: u64 = 4000;
/// To count as having a transfer, a peer must also carry the mean of such peers divided by this number. Light traffic beside
/// one transfer thus does not count as a second sender.
const TRICKLE_DIVISOR: u64 = 10;
/// A sum holds its period, the number of peers and their kilobytes, from the highest bits to the lowest.
const PERIOD_SHIFT: u32 = 40;
const PEERS_SHIFT: u32 = 24;

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Out,
    In,
}

const DIRECTIONS: [Direction; 2] = [Direction::Out, Direction::In];

pub(crate) fn period_of(now: Mono) -> u64 {
    now.since_start().as_millis() as u64 / PERIOD.as_millis() as u64
}

/// The traffic of all sessions on one of the host's uplinks.
#[derive(Default)]
pub(crate) struct UplinkLoad {
    call_until: AtomicU64,
    crowded_until: [AtomicU64; 2],
    /// For each direction, the sums of the latest even and odd period.
    sums: [[AtomicU64; 2]; 2],
    /// For each direction, the traffic in kB/s that belongs to no session.
    other_kbytes: [AtomicU32; 2],
    other_until: AtomicU64,
}

impl UplinkLoad {
    pub(crate) fn has_call(&self, now: Mono) -> bool {
        period_of(now) < self.call_until.load(Relaxed)
    }

    pub(crate) fn add_call(&self, now: Mono) {
        self.call_until.fetch_max(period_of(now) + CALL_PERIODS, Relaxed);
    }

    pub(crate) fn set_other_traffic(&self, now: Mono, OtherTraffic(rates): OtherTraffic) {
        self.other_kbytes.iter().zip(rates).for_each(|(kbytes, rate)| kbytes.store((rate / 1e3) as u32, Relaxed));
        self.other_until.store(period_of(now) + OTHER_PERIODS, Relaxed);
    }

    fn other_kbytes(&self, direction: Direction, period: u64) -> u32 {
        if period < self.other_until.load(Relaxed) { self.other_kbytes[direction as usize].load(Relaxed) } else { 0 }
    }

    fn add(&self, direction: Direction, period: u64, peers: u64, bytes: u64) {
        let add = |sum| Some((period << PERIOD_SHIFT) | (counts(sum, period) + (peers << PEERS_SHIFT) + bytes / 1000));
        _ = self.sums[direction as usize][period as usize % 2].try_update(Relaxed, Relaxed, add);
    }

    fn sum(&self, direction: Direction, period: u64) -> u64 {
        counts(self.sums[direction as usize][period as usize % 2].load(Relaxed), period)
    }

    fn is_transfer(&self, direction: Direction, period: u64, bytes: u64) -> bool {
        let sum = self.sum(direction, period.wrapping_sub(1));
        let mean = 1000 * (sum % (1 << PEERS_SHIFT)) / (sum >> PEERS_SHIFT).max(1);
        bytes >= TRANSFER_MIN_BYTES.max(mean / TRICKLE_DIVISOR)
    }

    fn cross_traffic(&self, direction: Direction, period: u64) -> CrossTraffic {
        let sum = |period| self.sum(direction, period);
        let (current, complete) = (sum(period), sum(period.wrapping_sub(1)));
        let has_call = period < self.call_until.load(Relaxed);
        let [is_crowded, is_return_crowded] =
            [direction as usize, 1 - direction as usize].map(|way| period < self.crowded_until[way].load(Relaxed));
        let peers = (current.max(complete) >> PEERS_SHIFT) as u16;
        let kbytes = ((complete % (1 << PEERS_SHIFT)) as f64 / PERIOD.as_secs_f64()) as u32;
        let (peers, kbytes) = if peers > 1 { (peers, kbytes) } else { (0, 0) };
        CrossTraffic { has_call, is_crowded, is_return_crowded, peers, kbytes }
    }
}

/// Returns the peer and kilobyte counts of a packed sum, or zero if the sum belongs to a period other than `period`.
fn counts(sum: u64, period: u64) -> u64 {
    Some(sum ^ (period << PERIOD_SHIFT)).filter(|counts| counts >> PERIOD_SHIFT == 0).unwrap_or(0)
}

/// One path's part in the load of its uplink.
#[derive(Default)]
pub(crate) struct Presence {
    uplink: Arc<UplinkLoad>,
    period: u64,
    bytes: [u64; 2],
    is_counted: [bool; 2],
    pub has_call: bool,
    pub is_crowded: [bool; 2],
    pub outbound: CrossTraffic,
    inbound: CrossTraffic,
    pub other_kbytes: [u32; 2],
}

impl Presence {
    fn enter(&mut self, period: u64) {
        let before = std::mem::replace(&mut self.period, period);
        if before + 1 == period {
            DIRECTIONS.into_iter().for_each(|way| self.uplink.add(way, period, 0, self.bytes[way as usize]));
        }
        if before != period {
            (self.bytes, self.is_counted) = Default::default();
        }
    }

    /// Tells the uplink about calls and overloads, and reads its cross traffic.
    fn exchange(&mut self) {
        // Write only if the value changes, so that the cores do not contend for the cache line.
        let extend = |until: &AtomicU64, periods: u64| {
            if until.load(Relaxed) < self.period + periods {
                until.store(self.period + periods, Relaxed);
            }
        };
        if std::mem::take(&mut self.has_call) {
            extend(&self.uplink.call_until, CALL_PERIODS);
        }
        [self.outbound, self.inbound] = DIRECTIONS.map(|direction| {
            let (cross_traffic, way) = (self.uplink.cross_traffic(direction, self.period), direction as usize);
            if (std::mem::take(&mut self.is_crowded[way]) || cross_traffic.is_crowded) && cross_traffic.peers > 1 {
                extend(&self.uplink.crowded_until[way], CROWDED_PERIODS);
            }
            cross_traffic
        });
        self.other_kbytes = DIRECTIONS.map(|direction| self.uplink.other_kbytes(direction, self.period));
    }

    /// Returns what an ACK frame says about the uplink.
    pub(crate) fn feedback(&self) -> Feedback {
        let other_kbytes = self.other_kbytes[Direction::In as usize];
        Feedback { cross_traffic: self.inbound, other_kbytes, ..Feedback::default() }
    }

    pub(crate) fn count(&mut self, direction: Direction, bytes: usize) {
        self.bytes[direction as usize] += bytes as u64;
    }
}

impl Spaces {
    pub(super) fn publish_load(&mut self, now: Mono) {
        let (period, all) = (period_of(now), &mut self.all);
        all.iter_mut().for_each(|space| space.presence.enter(period));
        for index in 0..all.len() {
            for direction in DIRECTIONS {
                let (own, way) = (&all[index].presence, direction as usize);
                // A peer counts once, however many of its paths use the uplink.
                let has_counted = |path: &Presence| path.is_counted[way] && Arc::ptr_eq(&path.uplink, &own.uplink);
                if !all.iter().any(|space| has_counted(&space.presence))
                    && own.uplink.is_transfer(direction, period, own.bytes[way])
                {
                    own.uplink.add(direction, period, 1, 0);
                    all[index].presence.is_counted[way] = true;
                }
            }
            all[index].presence.exchange();
        }
    }
}

impl Multiplexer {
    /// Sets the uplink whose load an opened path adds to and reads. All sessions that share it must use the same clock.
    pub(crate) fn set_uplink(&mut self, path: PathId, uplink: Arc<UplinkLoad>) {
        if let Some(space) = self.spaces.get_mut(path) {
            space.presence.uplink = uplink;
        }
    }

    /// Returns whether queues must be kept short, because an uplink at either end has a call or is overloaded by several peers.
    pub fn keeps_queue_short(&self) -> bool {
        let mut directions =
            self.spaces.active().flat_map(|space| [space.presence.outbound, space.congestion.cross_traffic()]);
        directions
            .any(|cross_traffic| cross_traffic.has_call || cross_traffic.is_crowded || cross_traffic.is_return_crowded)
    }
}
