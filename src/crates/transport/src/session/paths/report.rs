//! Tells the rest of the agent what the path machine knows, and each change with its reason.

use super::{Context, Paths, RELAYED, TCP, health::Validated};
use crate::{
    multiplexer::{Multiplexer, PathId},
    session::{Event, Remembered},
};
use arctic_core::model::{Mono, PathChange, PathHealth, PathReport, SessionReport, UplinkPaths, Usage};
use std::time::Duration;

/// How long the search through an uplink must have failed before the uplink counts as silent.
const UNTESTED_FOR: Duration = Duration::from_secs(2);

impl Validated {
    /// Returns the health to report. One late ACK is not worth a report, so a path is reported as suspect only once it is silent.
    fn health(&self, now: Mono) -> PathHealth {
        match (self.works(now), self.degradation) {
            (true, None) => PathHealth::Up,
            (true, Some(_)) => PathHealth::Degraded,
            (false, _) if self.is_open && self.reported != Some(PathHealth::Down) => PathHealth::Suspect,
            (false, _) => PathHealth::Down,
        }
    }

    pub(super) fn tell(&mut self, cx: &mut Context<'_>, health: PathHealth, is_preferred: bool, reason: &'static str) {
        self.reported = Some(health);
        let change =
            PathChange { peer: cx.facts.peer, path: self.path, slot: self.named_slot(), health, is_preferred, reason };
        cx.facts.events.push_back(Event::Path(change));
    }
}

impl Paths {
    pub(super) fn report_changes(&mut self, cx: &mut Context<'_>, preferred: Option<PathId>) {
        let previous = std::mem::replace(&mut self.preferred, preferred);
        let why_preferred = match previous.and_then(|id| self.get(id)) {
            Some(previous) if previous.silence.is_some() => "the peer has stopped responding on the previous path",
            Some(previous) if previous.degradation.is_some() => "the previous path is degraded",
            _ => "it is the best path that works",
        };
        for known in &mut self.all {
            let (health, is_preferred) = (known.health(cx.now), preferred == Some(known.id));
            let is_chosen = is_preferred && previous != preferred && health <= PathHealth::Degraded;
            let reason = match (known.reported, known.degradation) {
                (Some(reported), _) if reported == health && is_chosen => why_preferred,
                (Some(reported), _) if reported == health => continue,
                _ if health > PathHealth::Degraded => "an acknowledgement is overdue",
                (_, Some(cause)) => cause.describe(),
                (None, _) => "the peer has responded to a challenge",
                (Some(PathHealth::Degraded), _) => "it has recovered",
                (Some(_), _) => "the peer responds again",
            };
            known.tell(cx, health, is_preferred, reason);
        }
    }

    /// Returns since when all paths that `counts` selects have been silent, or `None` if one of them works.
    fn silent_since(&self, now: Mono, counts: fn(&&Validated) -> bool) -> Option<Mono> {
        let latest = self.all.iter().filter(counts).filter_map(|known| Some(known.silence?.since)).max();
        latest.max(self.began).filter(|_| !self.working(now).any(|known| counts(&known)))
    }

    pub(crate) fn silence(&self, now: Mono) -> Option<Duration> {
        self.silent_since(now, |_| true).map(|since| now - since)
    }

    /// Takes over the start of the silence from a session that has ended, so that the reported outage does not restart at zero.
    pub(crate) fn inherit_silence(&mut self, ended: &Self) {
        self.began = ended.all.iter().filter_map(|known| Some(known.silence?.since)).max().max(ended.began);
    }

    pub(crate) fn report(&self, now: Mono, multiplexer: &Multiplexer) -> SessionReport {
        let mut sorted: Vec<_> = self.all.iter().collect();
        sorted.sort_by_key(|known| (Some(known.id) != self.preferred, known.duty.rank));
        let describe = |known: &Validated| {
            let figures = multiplexer.figures(known.id).unwrap_or(known.figures);
            PathReport {
                path: known.path,
                slot: known.named_slot(),
                health: known.health(now),
                degradation: known.degradation,
                is_active: known.is_active(),
                is_metered: known.duty.is_metered,
                round_trip: figures.round_trip,
                min_round_trip: figures.min_round_trip,
                mtu: figures.mtu,
            }
        };
        SessionReport {
            paths: sorted.into_iter().map(describe).collect(),
            uplink_bytes: Default::default(),
            congestion: self.preferred.and_then(|path| multiplexer.congestion(path)),
            giving_way: multiplexer.giving_way(now),
            treatments: Default::default(),
            silent_for: self.silence(now),
            udp_silent_for: self.silent_since(now, |known| known.id != TCP).map(|since| now - since),
            is_bonded: !self.own.uplinks.is_empty() || !self.peer.uplinks.is_empty(),
            uplinks: std::array::from_fn(|slot| self.measure_uplink(now, slot as u8)),
        }
    }

    fn measure_uplink(&self, now: Mono, slot: u8) -> UplinkPaths {
        let all = || self.all.iter().filter(|known| known.named_slot() == Some(slot));
        let working = || all().filter(|known| known.works(now));
        let has_failed =
            all().next().is_some() || self.search.since(slot).is_some_and(|since| now - since >= UNTESTED_FOR);
        // Do not blame the uplink while a needed relay works, because two NATs can block a direct path over a working uplink.
        let is_excused = self.needs(now, RELAYED) && self.working(now).any(|known| known.id == RELAYED);
        UplinkPaths {
            working: working().count() as u32,
            silent: u32::from(has_failed && working().next().is_none() && !is_excused),
            is_active: all().any(Validated::is_active),
            round_trip: working().map(|known| known.figures.round_trip).min(),
            min_round_trip: working().map(|known| known.figures.min_round_trip).min(),
            packets_observed: all().map(|known| known.figures.counts.settled).sum(),
            packets_lost: all().map(|known| known.figures.counts.lost).sum(),
        }
    }

    pub(crate) fn remembered(&self, multiplexer: &Multiplexer) -> impl Iterator<Item = Remembered> + Clone {
        self.all.iter().filter_map(|known| {
            let rate = multiplexer.figures(known.id).and_then(|figures| figures.saved_rate);
            Some(Remembered { slot: known.named_slot(), remote: known.path.remote()?, rate })
        })
    }

    /// Returns the packets delivered and lost since the last call. The path inside TCP is left out, because TCP hides its loss.
    pub(crate) fn take_losses(&mut self, multiplexer: &Multiplexer) -> Usage {
        let (all, hidden) =
            (multiplexer.packet_counts(), multiplexer.figures(TCP).map(|f| f.counts).unwrap_or_default());
        self.losses.advance(all.settled.saturating_sub(hidden.settled), all.lost.saturating_sub(hidden.lost))
    }
}
