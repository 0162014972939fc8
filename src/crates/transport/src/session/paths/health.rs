//! Decides from its acknowledgements whether a path works, and sends pings where traffic causes none.

use super::{Alarm, Context, KEEPALIVE, Paths, RELAYED, TCP, ports::Ports, quality::Quality};
use crate::{
    multiplexer::{Duty, Figures, PathId},
    session::message::{Message, UNNAMED},
};
use arctic_core::model::{Degradation, Mono, Path, PathHealth};
use std::time::Duration;

/// A path is suspect once an acknowledgement is this late, even if its probe timeout is longer.
const LATE_MAX: Duration = Duration::from_millis(100);
/// A path is not suspect within this time of an acknowledgement, which allows for a radio's bursts.
const ACK_GAP: Duration = Duration::from_millis(50);
/// How long an acknowledgement must be overdue before another path takes over. Starlink pauses for up to 135 ms.
pub(super) const TAKE_OVER_AFTER: Duration = Duration::from_millis(140);
/// How long an acknowledgement must be overdue, beyond one RTT, before the path is silent, and before it is down.
const SILENT_AFTER: Duration = Duration::from_millis(300);
const DOWN_AFTER: Duration = Duration::from_secs(2);
/// The interval between the pings that test a path. One lost ping must not cause a takeover.
const PING_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between those pings if the session has only one open path and no acknowledgement is overdue.
const SOLE_PING_INTERVAL: Duration = Duration::from_millis(250);
/// The pause before the first keepalive after traffic. An end that only receives cannot tell a failed path from a peer
/// that has finished sending.
const KEEPALIVE_MIN: Duration = Duration::from_secs(1);
/// An indirect path that neither end needs is forgotten after this time without a packet.
const UNNEEDED_AFTER: Duration = Duration::from_secs(40);

/// A path on which the peer has responded to a challenge.
pub(super) struct Validated {
    pub id: PathId,
    pub path: Path,
    /// The slots of this end's uplink and of the peer's, if the path is direct.
    pub slots: Option<(u8, u8)>,
    /// Whether the multiplexer may send on the path.
    pub is_open: bool,
    pub silence: Option<Silence>,
    pub opened_at: Mono,
    /// When the path opened, or last recovered from being silent.
    pub working_since: Mono,
    pub pinged_at: Mono,
    /// Other addresses between the same uplinks that have been validated, with their RTT.
    pub alternative: Option<(Path, Duration)>,
    /// Since when the peer's packets have been arriving by those addresses.
    pub alternative_since: Option<Mono>,
    pub figures: Figures,
    pub quality: Quality,
    pub ports: Ports,
    /// Why the path is degraded according to this end or, failing that, according to the peer.
    pub degradation: Option<Degradation>,
    pub duty: Duty,
    /// The health that was last reported in an `Event::Path`.
    pub reported: Option<PathHealth>,
}

#[derive(Clone, Copy)]
pub(super) struct Silence {
    /// When an acknowledgement was due.
    pub since: Mono,
    last_acked: Mono,
}

/// Returns when a path is suspect unless an acknowledgement arrives.
pub(super) fn overdue_at(figures: &Figures) -> Option<Mono> {
    let timeout = figures.probe_timeout.min(figures.round_trip + LATE_MAX);
    Some((figures.first_unanswered_at? + timeout).max(figures.last_acked + ACK_GAP))
}

fn earlier(now: Mono, by: Duration) -> Mono {
    Mono::from_duration(now.since_start().saturating_sub(by))
}

impl Validated {
    pub(crate) fn named_slot(&self) -> Option<u8> {
        self.slots.map(|(own, _)| own).filter(|slot| *slot != UNNAMED)
    }

    /// Returns when several pings will have gone unanswered too, so that the path counts as silent.
    pub(crate) fn silent_at(&self) -> Option<Mono> {
        let patience = if self.is_open { SILENT_AFTER + self.figures.round_trip } else { Duration::ZERO };
        Some(self.silence?.since + patience)
    }

    pub(crate) fn works(&self, now: Mono) -> bool {
        self.silent_at().is_none_or(|at| now < at)
    }

    pub(crate) fn suspect(&mut self, since: Mono) {
        self.silence = Some(Silence { since, last_acked: self.figures.last_acked });
    }

    pub(crate) fn ping(&mut self, cx: &mut Context<'_>) {
        self.pinged_at = cx.now;
        cx.multiplexer.ping_path(self.id);
    }

    fn close(&mut self, cx: &mut Context<'_>, reason: &'static str) {
        cx.multiplexer.close_path(cx.now, self.id);
        self.is_open = false;
        self.alternative = None;
        self.suspect(self.silence.map_or(cx.now, |silence| silence.since));
        if self.reported != Some(PathHealth::Down) {
            self.tell(cx, PathHealth::Down, false, reason);
        }
    }

    fn keepalive_at(&self, cx: &Context<'_>, loaded_at: Option<Mono>) -> Mono {
        let Figures { last_heard, last_acked, .. } = self.figures;
        let heard = last_heard.max(self.opened_at);
        let idle = loaded_at.filter(|_| self.is_active()).map_or(KEEPALIVE, |at| heard - at);
        let pause = (4 * idle).clamp(KEEPALIVE_MIN, KEEPALIVE);
        // The end whose packet was acknowledged last waits slightly longer, so the ends take turns at sending the keepalive.
        // One then serves both, and each measures the RTT.
        let turn = 2 * u32::from(last_acked >= heard) + u32::from(cx.facts.leads());
        heard + pause + pause / 32 * turn
    }

    pub(crate) fn is_active(&self) -> bool {
        self.duty.takes_streams || self.duty.takes_datagrams
    }
}

impl Paths {
    pub(super) fn check_health(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        for at in 0..self.all.len() {
            let known = &mut self.all[at];
            let Some(figures) = cx.multiplexer.figures(known.id).filter(|_| known.is_open) else { continue };
            let has_worked = known.works(cx.now);
            known.figures = figures;
            if known.silence.take_if(|silence| silence.last_acked != figures.last_acked).is_some() && !has_worked {
                known.working_since = cx.now;
                self.review_at = cx.now;
            }
            if known.silence.is_none() && overdue_at(&figures).is_some_and(|overdue| overdue <= cx.now) {
                self.on_overdue(cx, at);
            }
            let known = &mut self.all[at];
            let Some((Silence { since, .. }, silent_at)) = known.silence.zip(known.silent_at()) else { continue };
            if alarm.is_due(silent_at) {
                self.review_at = cx.now;
            }
            if alarm.is_due(since.max(known.opened_at) + DOWN_AFTER + figures.round_trip) {
                known.close(cx, "the peer has not responded for two seconds");
            }
        }
    }

    fn on_overdue(&mut self, cx: &mut Context<'_>, at: usize) {
        let known = &mut self.all[at];
        let Figures { first_unanswered_at, round_trip, last_acked, .. } = known.figures;
        // The two ends may prefer different addresses for good. The peer has moved only if the acknowledgements ended with that.
        let has_moved = known.alternative_since.is_some_and(|since| last_acked < since + 2 * round_trip);
        if let Some((path, round_trip)) = known.alternative.filter(|_| has_moved && !known.differs_by_trial()) {
            return known.reopen(cx, path, round_trip);
        }
        // Backdate the silence by at most `LATE_MAX`, because this process may have been paused while the path worked.
        let due = (first_unanswered_at.unwrap_or(cx.now) + round_trip).max(last_acked).max(earlier(cx.now, LATE_MAX));
        known.suspect(due.min(cx.now));
    }

    /// Tells the peer over the working paths that this path is suspect, so that the peer need not lose packets to find out.
    pub(super) fn warn_peer(&mut self, id: PathId) {
        let others = self.all.iter().filter(|other| other.silence.is_none() && other.is_active());
        self.messages.extend(others.map(|other| (other.path.into(), Message::Suspect(id))));
    }

    pub(crate) fn on_suspect(&mut self, cx: &mut Context<'_>, id: PathId) {
        let working = self.all.iter_mut().find(|known| known.id == id && known.silence.is_none());
        let Some((known, figures)) = working.zip(cx.multiplexer.figures(id)) else { return };
        if cx.now - figures.last_heard >= ACK_GAP {
            known.figures = figures;
            known.suspect(figures.last_heard.max(earlier(cx.now, TAKE_OVER_AFTER)));
        }
    }

    pub(super) fn send_pings(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        let (is_loaded, loaded_at) = (self.is_loaded(cx), self.loaded_at());
        let (has_choice, is_watched) = (self.open_paths().nth(1).is_some(), cx.now < cx.facts.watched_until);
        for at in 0..self.all.len() {
            let is_needed = self.needs(cx.now, self.all[at].id);
            let known = &mut self.all[at];
            // A degraded path has lost its traffic, so only pings can show that it has recovered.
            let is_tested =
                (is_watched && known.is_active()) || (is_loaded && has_choice && known.degradation.is_some());
            let interval = if has_choice || known.silence.is_some() { PING_INTERVAL } else { SOLE_PING_INTERVAL };
            let due = match known.silence {
                _ if !known.is_open => continue,
                // A path that counts as failed needs no ping from here, because its probe timeout keeps retransmitting the last
                // one.
                Some(_) if !known.works(cx.now) => continue,
                Some(_) => known.pinged_at + interval,
                None if is_tested && !known.quality.is_full => known.pinged_at + interval,
                None if is_needed && known.figures.first_unanswered_at.is_none() => {
                    known.keepalive_at(cx, loaded_at).max(known.pinged_at + interval)
                }
                None => continue,
            };
            if alarm.is_due(due) {
                known.ping(cx);
                alarm.ring_in(interval);
            }
        }
    }

    /// Pings the paths on which no acknowledgement is overdue, and returns whether any path still counts as working.
    pub(crate) fn ping_working(&mut self, cx: &mut Context<'_>) -> bool {
        self.all.iter_mut().filter(|known| known.silence.is_none()).for_each(|known| known.ping(cx));
        self.working(cx.now).next().is_some()
    }

    /// Returns the path on which to relay a datagram of another session. Relayed datagrams are not acknowledged, so this also
    /// pings the path to notice a failure.
    pub(crate) fn path_for_relaying(&mut self, cx: &mut Context<'_>) -> Option<Path> {
        self.relayed_at = Some(cx.now);
        let known = self.all.iter_mut().find(|known| Some(known.id) == self.preferred && known.slots.is_some())?;
        if cx.now - known.pinged_at >= PING_INTERVAL {
            known.ping(cx);
        }
        Some(known.path)
    }

    pub(crate) fn close_where(&mut self, cx: &mut Context<'_>, reason: &'static str, is_lost: impl Fn(Path) -> bool) {
        for known in self.all.iter_mut().filter(|known| known.is_open) {
            known.alternative.take_if(|(path, _)| is_lost(*path));
            if is_lost(known.path) {
                known.close(cx, reason);
                self.review_at = cx.now;
            }
        }
    }

    /// Forgets the paths whose uplink is gone at either end, and the indirect ones that are no longer needed.
    pub(super) fn close_unusable(&mut self, cx: &mut Context<'_>) {
        let unneeded = [RELAYED, TCP].map(|id| (!self.needs(cx.now, id)).then_some(id));
        self.all.retain_mut(|known| {
            let is_unused = !known.is_open || cx.now - known.figures.last_heard.max(known.opened_at) >= UNNEEDED_AFTER;
            let reason = match known.slots {
                Some((own, _)) if cx.facts.slot_of(known.path) != Some(own) => "this host's uplinks have changed",
                // The peer's first announcement may have been too large for its response.
                Some(_) if self.peer.version == 0 => return true,
                Some((_, peer))
                    if !self.peer.slots().any(|slot| slot == peer) && (peer != UNNAMED || !known.is_open) =>
                {
                    "the peer's uplinks have changed"
                }
                None if is_unused && unneeded.contains(&Some(known.id)) => "a better path has replaced it",
                _ => return true,
            };
            if known.is_open {
                known.close(cx, reason);
            }
            cx.multiplexer.set_duty(known.id, Duty::default());
            // Keep the time at which the path fell silent. If no other path remains, the peer's silence is counted from then.
            if known.id != TCP {
                self.began = self.began.max(known.silence.map(|silence| silence.since));
            }
            false
        });
    }
}
