//! Tries other UDP ports for a busy path, because providers hash, limit and throttle traffic flow by flow.
//!
//! The end that sends looks for a fresh flow, sends on it for a few seconds, and keeps it only if it is clearly better.
//! The path keeps its packets in flight and its congestion control throughout, so a trial costs nothing where all flows
//! are alike. The peer stays on the old flow until the result is announced.
//!
//! | Module | Job |
//! |---|---|
//! | `meter` | Measures the path's rate and loss. |
//! | `schedule` | Decides when the next trial is due. |
//! | `candidates` | Finds fresh flows, and measures their RTT. |
//! | `trial` | Compares a fresh flow with the old one. |

mod candidates;
mod meter;
mod schedule;
mod trial;

use super::{
    Alarm, Context, Paths,
    health::Validated,
    validation::{Purpose, has_same_hosts, is_same},
};
use crate::{multiplexer::PathId, session::message::PortRequest};
use arctic_core::model::{GivingWay, LocalPort, Mono, Path, PathHealth};
use candidates::Candidates;
use meter::Meter;
use schedule::Schedule;
use std::{net::SocketAddr, time::Duration};
use trial::{Trial, Verdict};

/// The number of challenges with which this end shows the peer a port that it has opened on request.
const OFFER_CHALLENGES: usize = 2;
/// A trial's packets begin to arrive within this time and this many RTTs of its request.
const BEGINS_WITHIN: Duration = Duration::from_secs(2);
const BEGINS_WITHIN_RTTS: u32 = 6;

/// What one path knows about its ports.
#[derive(Default)]
pub(super) struct Ports {
    pub meter: Meter,
    schedule: Schedule,
    step: Step,
    /// How often this end has asked the peer to open a port.
    requests: u8,
    /// When either end last asked for one.
    requested_at: Option<Mono>,
}

#[derive(Default)]
enum Step {
    #[default]
    Waiting,
    Seeking(Candidates),
    Trying(Trial),
}

/// Returns whether one RTT is shorter than another by a tenth and by 5 ms.
fn is_shorter(round_trip: Duration, other: Duration) -> bool {
    round_trip + (other / 10).max(Duration::from_millis(5)) <= other
}

/// Returns a path from a new spare port to the peer's main port, between the same hosts as `current`.
fn from_fresh_port(cx: &mut Context<'_>, current: Path, peer_port: u16) -> Option<Path> {
    let Path::Udp { uplink, local, remote, .. } = current else { return None };

    // A forwarded port differs from the one that the peer listens on.
    let listed = cx.facts.addresses.iter().copied().find(|listed| listed.ip() == remote.ip());
    let remote = listed.unwrap_or(SocketAddr::new(remote.ip(), peer_port));
    Some(Path::Udp { uplink, local, port: LocalPort::Spare(cx.facts.rng.u64()), remote })
}

impl Validated {
    /// Moves the path to other ports between the same hosts. Unlike `reopen`, it leaves the packets in flight alone.
    pub(super) fn shift(&mut self, now: Mono, path: Path) {
        let before = std::mem::replace(&mut self.path, path);
        self.alternative = Some((before, self.figures.min_round_trip));
        self.alternative_since = None;
        self.opened_at = now;
    }

    /// Moves the path to the ports that the peer has chosen.
    pub(super) fn follow(&mut self, cx: &mut Context<'_>, path: Path) {
        self.shift(cx.now, path);
        self.tell_of_port(cx, "the peer has moved it to a better port");
    }

    fn tell_of_port(&mut self, cx: &mut Context<'_>, reason: &'static str) {
        self.tell(cx, self.reported.unwrap_or(PathHealth::Up), self.duty.takes_datagrams, reason);
    }

    /// Returns whether the two ends use different ports because of a trial, and not because a NAT has moved one of them.
    pub(super) fn differs_by_trial(&self) -> bool {
        let within = BEGINS_WITHIN + BEGINS_WITHIN_RTTS * self.figures.round_trip;
        self.ports.requested_at.zip(self.alternative_since).is_some_and(|(requested, since)| since < requested + within)
    }

    fn is_in_trial(&self, now: Mono) -> bool {
        let seeks =
            |requested| now < requested + Candidates::length(self.figures.round_trip) + 2 * self.figures.round_trip;
        !matches!(self.ports.step, Step::Waiting)
            || self.ports.requested_at.is_some_and(seeks)
            || self.differs_by_trial()
    }

    pub(super) fn port_request(&self) -> Option<PortRequest> {
        (self.ports.requests > 0).then_some(PortRequest { path: self.id, number: self.ports.requests })
    }

    /// Notes a flow on which the peer has sent a challenge. It may be the one that this end has asked for.
    pub(super) fn on_offered_port(&mut self, arrival: Path) {
        if let Step::Seeking(candidates) = &mut self.ports.step
            && has_same_hosts(self.path, arrival)
            && !is_same(self.path, arrival)
        {
            candidates.add(arrival);
        }
    }
}

impl Paths {
    pub(super) fn try_ports(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        for at in 0..self.all.len() {
            match self.all[at].ports.step {
                Step::Waiting => self.wait_for_trial(cx, alarm, at),
                Step::Seeking(_) => {}
                Step::Trying(_) => self.judge_trial(cx, alarm, at),
            }
            self.seek_port(cx, alarm, at);
        }
    }

    pub(crate) fn is_trying_ports(&self, now: Mono) -> bool {
        self.all.iter().any(|known| known.is_in_trial(now))
    }

    fn may_try_ports(&self, cx: &Context<'_>, known: &Validated) -> bool {
        let is_ending = cx.facts.is_leaving || self.peer.is_leaving;
        let gives_way = matches!(cx.multiplexer.giving_way(cx.now), Some(GivingWay::Sending | GivingWay::Both));
        let is_direct = known.slots.is_some();
        let is_suitable = is_direct && known.is_active() && !known.duty.is_metered && known.works(cx.now);
        self.is_busy && !is_ending && !gives_way && is_suitable
    }

    fn wait_for_trial(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm, at: usize) {
        let may_try = self.may_try_ports(cx, &self.all[at]) && cx.now >= cx.facts.ports_held_until;
        let Validated { path, figures, ports, .. } = &mut self.all[at];
        if !may_try {
            ports.meter = Meter::default();
            return ports.schedule.on_pause();
        }

        let Some(reading) = ports.meter.read(cx, figures, alarm) else { return };
        if ports.schedule.is_due(cx.now, reading, figures.min_round_trip)
            && let Some(own) = from_fresh_port(cx, *path, self.peer.port)
        {
            // This end cannot know which of the two firewalls admits a new flow, so both ends open a port.
            ports.requests = ports.requests.checked_add(1).unwrap_or(1);
            ports.requested_at = Some(cx.now);
            ports.step = Step::Seeking(Candidates::new(cx.now, own, figures.round_trip));
        }
    }

    fn seek_port(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm, at: usize) {
        let may_try = self.may_try_ports(cx, &self.all[at]);
        let known = &mut self.all[at];
        let Step::Seeking(candidates) = &mut known.ports.step else { return };
        if !alarm.is_due(candidates.ends_at) {
            for path in candidates.due_challenges(alarm) {
                self.challenge(cx, path.into(), Purpose::Port);
                // The request for the peer's port travels on the slow flow, which may drop most packets.
                self.announce_at = cx.now;
            }
            return;
        }

        // A longer route would delay a call, which is worth it only to escape from a flow that has become slow.
        let spares_call = cx.multiplexer.keeps_queue_short() && !known.ports.schedule.has_worsened();
        let usable = candidates.best().filter(|candidate| {
            let is_longer = is_shorter(known.figures.round_trip, candidate.round_trip);
            may_try && has_same_hosts(known.path, candidate.path) && !(is_longer && spares_call)
        });
        let trial = usable.and_then(|candidate| {
            let is_shorter = is_shorter(candidate.round_trip, known.figures.min_round_trip);
            Trial::new(known.path, candidate.path, known.ports.schedule.baseline()?, is_shorter)
        });

        known.ports.meter = Meter::default();
        known.ports.meter.read(cx, &known.figures, alarm);
        known.ports.step = match trial {
            Some(mut trial) => {
                // After a slow flow, the congestion control needs time even on a sound one.
                if !known.ports.schedule.has_worsened() {
                    trial.plan_glance(alarm, known.figures.min_round_trip);
                }
                known.shift(cx.now, trial.candidate);
                known.ping(cx);
                Step::Trying(trial)
            }
            None => {
                known.ports.schedule.on_failure(cx.now);
                Step::Waiting
            }
        };
    }

    fn judge_trial(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm, at: usize) {
        let may_try = self.may_try_ports(cx, &self.all[at]);
        let known = &mut self.all[at];
        let Step::Trying(trial) = &mut known.ports.step else { return };
        let (original, is_undisturbed) = (trial.original, known.is_open && known.path == trial.candidate);
        let glance = trial.glance_at.take_if(|at| alarm.is_due(*at));
        let early_rate = glance.and_then(|_| known.ports.meter.rate_so_far(cx.now, &known.figures));
        let has_collapsed = early_rate.is_some_and(|rate| trial.has_collapsed(rate));
        let verdict = match may_try && is_undisturbed && !has_collapsed {
            true => known.ports.meter.read(cx, &known.figures, alarm).and_then(|reading| trial.judge(reading)),
            false => Some(Verdict::NoBetter),
        };
        let Some(verdict) = verdict else { return };

        // A failure during the trial may have moved the peer too, so it must then be told to follow as well.
        let has_peer_stayed = known.alternative_since.is_some() && known.silence.is_none();
        if verdict != Verdict::NoBetter || !is_undisturbed || !has_peer_stayed {
            self.moves = self.moves.wrapping_add(1);
        }

        known.ports.step = Step::Waiting;
        match verdict {
            Verdict::Faster => known.tell_of_port(cx, "another port has proved faster"),
            Verdict::Shorter => known.tell_of_port(cx, "another port has a shorter RTT"),
            Verdict::NoBetter if is_undisturbed => known.shift(cx.now, original),
            Verdict::NoBetter => {}
        }
        match verdict {
            Verdict::NoBetter => known.ports.schedule.on_failure(cx.now),
            Verdict::Faster | Verdict::Shorter => known.ports.schedule.on_success(cx.now),
        }
    }

    pub(super) fn on_port_measured(&mut self, path: Path, round_trip: Duration) {
        for known in &mut self.all {
            if let Step::Seeking(candidates) = &mut known.ports.step {
                candidates.on_response(path, round_trip);
            }
        }
    }

    /// Opens a port for a path because the peer has asked for one, and lets the peer see it.
    pub(super) fn offer_port(&mut self, cx: &mut Context<'_>, id: PathId) {
        let is_usable = |known: &Validated| known.id == id && known.is_open && !known.duty.is_metered;
        let Some(known) = self.all.iter_mut().find(|known| is_usable(known)) else { return };
        known.ports.requested_at = Some(cx.now);

        let Some(fresh) = from_fresh_port(cx, known.path, self.peer.port) else { return };
        for _ in 0..OFFER_CHALLENGES {
            self.challenge(cx, fresh.into(), Purpose::Port);
        }
    }
}
