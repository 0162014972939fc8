//! Decides which paths carry streams and datagrams. The multiplexer spreads the traffic over those.

use super::{
    Alarm, Context, Paths, RELAYED, TCP,
    health::{TAKE_OVER_AFTER, Validated},
};
use crate::{multiplexer::Duty, session::message::UNNAMED};
use arctic_core::model::{Degradation, UplinkRole};
use smallvec::SmallVec;
use std::time::Duration;

/// How long a new session waits for a primary path, so that a backup does not carry data just because it opened first.
const OPENING_TIME: Duration = Duration::from_secs(1);
/// Among paths of equal rank, the preferred one is replaced only if its minimum RTT exceeds twice another's plus this time.
const RTT_GAIN_MIN: Duration = Duration::from_millis(20);

/// How far a path can be relied on, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Grade {
    Sound,
    Degraded,
    InsideTcp,
    Flapping,
    Overdue,
    Closed,
}

/// Paths are ordered by these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    grade: Grade,
    /// False if an end reaches the other without any of its uplinks, as in a LAN or over a private line.
    is_far: bool,
    role: UplinkRole,
    is_relayed: bool,
}

/// The rank of a path for datagrams. Most are not retransmitted, so they also avoid a path that has only just recovered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DatagramRank {
    grade: Grade,
    is_held_down: bool,
    of_streams: Rank,
    is_metered: bool,
}

impl Paths {
    /// Returns the less preferred role of a path's two uplinks, and whether either is metered.
    pub(super) fn cost(&self, slots: Option<(u8, u8)>) -> (UplinkRole, bool) {
        let (own, peer) = slots.unzip();
        let (own, peer) = (self.own.cost(own), self.peer.cost(peer));
        (own.0.max(peer.0), own.1 || peer.1)
    }

    fn rank(&self, known: &Validated, alarm: &mut Alarm) -> DatagramRank {
        let (role, is_metered) = self.cost(known.slots);
        // A failure of a direct path has probably also hit the relayed path on the same uplink. The relayed path therefore
        // ranks as a backup while a direct path with an equal or better role is open.
        let is_twin = |other: &Validated| other.is_open && other.slots.is_some() && self.cost(other.slots).0 <= role;
        let role = if known.id == RELAYED && self.all.iter().any(is_twin) { UplinkRole::Backup } else { role };
        // Only a busy session leaves an overdue path early. An idle one may just have lost a keepalive, and a path inside TCP
        // is no alternative, because its packets would wait in the same queue.
        let has_relief = || self.all.iter().any(|other| other.id != TCP && other.id != known.id && other.is_open);
        let yields_at = if self.is_busy && has_relief() {
            known.silence.map(|s| s.since + TAKE_OVER_AFTER)
        } else {
            known.silent_at()
        };
        let mut awaits_primary = || {
            let has_primary = self.all.iter().any(|other| self.cost(other.slots).0 == UplinkRole::Primary);
            !has_primary && self.established.is_some_and(|at| !alarm.is_due(at + OPENING_TIME))
        };
        let is_closed = !known.is_open || (role != UplinkRole::Primary && awaits_primary());
        let grade = match known.degradation {
            _ if is_closed => Grade::Closed,
            _ if yields_at.is_some_and(|at| alarm.is_due(at)) => Grade::Overdue,
            _ if known.id == TCP => Grade::InsideTcp,
            Some(Degradation::Flapping) => Grade::Flapping,
            Some(_) => Grade::Degraded,
            None => Grade::Sound,
        };
        let is_held_down = !alarm.is_due(known.working_since + known.quality.hold_down());
        let is_far = known.slots.is_none_or(|(own, peer)| {
            (own != UNNAMED || self.own.uplinks.is_empty()) && (peer != UNNAMED || self.peer.uplinks.is_empty())
        });
        DatagramRank {
            grade,
            is_held_down,
            of_streams: Rank { grade, is_far, role, is_relayed: known.id == RELAYED },
            is_metered,
        }
    }

    pub(super) fn choose(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        let ranks: SmallVec<DatagramRank, 8> = self.all.iter().map(|known| self.rank(known, alarm)).collect();
        let usable = || ranks.iter().copied().filter(|rank| rank.grade != Grade::Closed);
        let (for_datagrams, for_streams) = (usable().min(), usable().map(|rank| rank.of_streams).min());
        let overflows = cx.multiplexer.wants_overflow_until().is_some_and(|until| !alarm.is_due(until));
        let joins = |rank: Rank| {
            overflows
                && rank == Rank { grade: Grade::Sound, is_far: true, role: UplinkRole::Overflow, is_relayed: false }
        };
        // A degraded path stays in use beside the best path, unless it ranks lower even apart from its degradation.
        let is_wanted = |rank: Rank| {
            let helps = |best: Rank| rank.grade == Grade::Degraded && Rank { grade: best.grade, ..rank } <= best;
            joins(rank) || for_streams.is_some_and(|best| rank == best || helps(best))
        };
        // A suspect path loses its streams only if another chosen path works. Otherwise it keeps sending, as a single path
        // would.
        let has_working =
            self.all.iter().zip(&ranks).any(|(k, rank)| is_wanted(rank.of_streams) && k.silence.is_none());
        // If only metered paths are chosen, the best flapping unmetered path stays in use for the traffic that must avoid
        // them.
        let unmetered = || usable().filter(|rank| !rank.is_metered && rank.grade == Grade::Flapping);
        let last_resort = unmetered().min().filter(|_| usable().all(|r| r.is_metered || !is_wanted(r.of_streams)));
        let mut relieved = SmallVec::<_, 4>::new();
        for (known, rank) in self.all.iter_mut().zip(&ranks) {
            let (Rank { grade, is_far, role, is_relayed }, is_suspect) = (rank.of_streams, known.silence.is_some());
            let duty = Duty {
                rank: 16 * grade as u8 + 8 * u8::from(is_far) + 2 * role as u8 + u8::from(is_relayed),
                is_metered: rank.is_metered,
                takes_streams: (is_wanted(rank.of_streams) || last_resort == Some(*rank))
                    && !(is_suspect && has_working),
                takes_datagrams: for_datagrams == Some(*rank) || joins(rank.of_streams),
                slots: known.slots.unwrap_or((UNNAMED, UNNAMED)),
                takes_copies: for_datagrams == Some(*rank)
                    || (grade != Grade::Closed && known.slots.is_some() && role != UplinkRole::Backup),
                is_suspect,
            };
            let before = std::mem::replace(&mut known.duty, duty);
            cx.multiplexer.set_duty(known.id, duty);
            if before.takes_streams && !duty.takes_streams && is_suspect {
                relieved.push(known.id);
            }
        }
        for id in relieved {
            self.warn_peer(id);
            // The same failure may have hit the paths that take over, so ping them.
            self.all
                .iter_mut()
                .filter(|k| (k.is_active() || k.id == RELAYED) && k.silence.is_none())
                .for_each(|known| known.ping(cx));
        }

        let best =
            || self.all.iter().zip(&ranks).filter(|(_, rank)| for_datagrams == Some(**rank)).map(|(known, _)| known);
        let nearest = best().min_by_key(|known| known.figures.min_round_trip);
        let stays = |current: &&Validated| {
            Some(current.id) == self.preferred
                && nearest
                    .is_some_and(|k| current.figures.min_round_trip <= 2 * k.figures.min_round_trip + RTT_GAIN_MIN)
        };
        let preferred = best().find(stays).or(nearest).map(|known| known.id);
        self.report_changes(cx, preferred);
    }
}
