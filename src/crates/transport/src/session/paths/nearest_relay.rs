//! Moves a busy relayed path to the relay with the clearly shortest round trip.
//!
//! Each end measures and moves by itself, because the two directions of a path may take different relays.

use super::{Alarm, Context, KEEPALIVE, Paths, RELAYED, validation::Purpose};
use crate::session::{Event, Note};
use arctic_core::{
    model::{Mono, Path, PeerId},
    routing::is_clearly_shorter,
};
use std::{collections::BTreeMap, time::Duration};

/// How long a path must have been relayed before the relays are compared. Most pairs find a direct path sooner.
const COMPARED_AFTER: Duration = Duration::from_secs(2);
/// A comparison has this many rounds of challenges, one in each `ROUND_INTERVAL`.
const ROUNDS: u32 = 6;
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a comparison doubles from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// The responses that a relay's delay must rest on. A new relay must have given them in a row.
const SAMPLES_MIN: u32 = 3;
/// How long the shortest round trip counts. It outlasts the queue of a transfer, which would otherwise drive the path away.
const SHORTEST_LASTS: Duration = Duration::from_secs(15 * 60);
/// A relay passes a peer's traffic only for 30 s after this end has sent something back through it.
const CONSENT_INTERVAL: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(super) struct Comparison {
    delays: BTreeMap<PeerId, Delay>,
    rounds: u32,
    round_at: Mono,
    keep_at: Mono,
    consent_at: Mono,
}

#[derive(Default)]
struct Delay {
    /// The shortest round trip since `since`, and the number of samples.
    shortest: Option<Duration>,
    since: Mono,
    samples: u32,
    /// The number of challenges in a row that have got their response before the next round.
    streak: u32,
    is_awaited: bool,
}

impl Delay {
    fn ask(&mut self, now: Mono) {
        if now - self.since >= SHORTEST_LASTS {
            *self = Self { since: now, ..Self::default() };
        }
        if std::mem::replace(&mut self.is_awaited, true) {
            self.streak = 0;
        }
    }

    fn add(&mut self, round_trip: Duration) {
        self.shortest = Some(self.shortest.map_or(round_trip, |shortest| shortest.min(round_trip)));
        (self.samples, self.streak, self.is_awaited) = (self.samples + 1, self.streak + 1, false);
    }

    fn beats(&self, current: &Self) -> bool {
        self.streak >= SAMPLES_MIN
            && current.samples >= SAMPLES_MIN
            && self.shortest.zip(current.shortest).is_some_and(|(own, current)| is_clearly_shorter(own, current))
    }
}

impl Paths {
    pub(super) fn compare_relays(&mut self, cx: &mut Context<'_>, alarm: &mut Alarm) {
        let in_use = self.get(RELAYED).filter(|known| self.is_busy && known.is_active() && known.works(cx.now));
        let Some(since) = in_use.map(|known| known.working_since) else { return };
        let mut relays = self.relays(cx);
        let further = Vec::from_iter(cx.facts.relays.iter().copied().filter(|relay| !relays.contains(relay)));
        relays.extend(further);
        // A restricted member could answer quickly in order to draw the traffic of others.
        relays.retain(|relay| !relay.is_restricted());
        if relays.len() < 2 || !alarm.is_due(since + COMPARED_AFTER) {
            return;
        }
        let comparison = &mut self.comparison;
        // The peer's challenges pass a relay only while this end has a session with it too.
        if alarm.is_due(comparison.keep_at) {
            comparison.keep_at = cx.now + KEEPALIVE;
            cx.facts.events.extend(relays.iter().map(|relay| Event::Note { to: *relay, note: Note::Keep }));
        }
        if !alarm.is_due(comparison.round_at) {
            return;
        }
        comparison.rounds += 1;
        let pause = match comparison.rounds % ROUNDS {
            0 => (PAUSE_MIN * (1 << (comparison.rounds / ROUNDS - 1).min(8))).min(PAUSE_MAX),
            _ => ROUND_INTERVAL,
        };
        comparison.round_at = cx.now + pause;
        alarm.ring_in(pause);
        comparison.delays.retain(|relay, _| relays.contains(relay));
        for relay in relays {
            self.comparison.delays.entry(relay).or_insert(Delay { since: cx.now, ..Delay::default() }).ask(cx.now);
            self.challenge(cx, Path::Relayed { relay }.into(), Purpose::Compare);
        }
    }

    /// Handles a packet that has arrived through another relay than the one that this end sends through. A challenge and its
    /// response take the same relay, so they renew the consent of both ends, even if the peer does not know of this need.
    pub(super) fn keep_consent(&mut self, cx: &mut Context<'_>, relays: [Path; 2]) {
        if cx.now >= self.comparison.consent_at {
            self.comparison.consent_at = cx.now + CONSENT_INTERVAL;
            for path in relays {
                self.challenge(cx, path.into(), Purpose::Announce);
            }
        }
    }

    pub(super) fn on_relay_measured(&mut self, cx: &mut Context<'_>, path: Path, round_trip: Duration) {
        let (Path::Relayed { relay }, delays) = (path, &mut self.comparison.delays) else { return };
        delays.entry(relay).and_modify(|delay| delay.add(round_trip));
        if let Some(known) = self.all.iter_mut().find(|known| known.id == RELAYED && known.works(cx.now))
            && let Path::Relayed { relay: current } = known.path
            && delays.get(&relay).zip(delays.get(&current)).is_some_and(|(new, current)| new.beats(current))
        {
            // A further move needs new responses.
            delays.values_mut().for_each(|delay| delay.streak = 0);
            known.reopen(cx, path, round_trip);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the delay after one round for each sample. A sample of 0 ms stands for a lost challenge.
    fn measured(samples_ms: &[u64]) -> Delay {
        let mut delay = Delay::default();
        for ms in samples_ms {
            delay.ask(Mono::default());
            (*ms > 0).then(|| delay.add(Duration::from_millis(*ms)));
        }
        delay
    }

    #[test]
    fn only_a_steady_and_clearly_shorter_relay_takes_over() {
        let beats = |new: &[u64], current: &[u64]| measured(new).beats(&measured(current));
        assert!(beats(&[64, 90, 64], &[600, 610, 605]));
        assert!(!beats(&[70; 3], &[100; 3]), "the two are about equally far");
        assert!(!beats(&[5; 3], &[20; 3]), "the gain is too small");
        assert!(!beats(&[64, 64, 0, 64, 64], &[600; 5]), "the new relay loses packets");
        assert!(!beats(&[64; 4], &[60, 600, 600, 600]), "a transfer has filled the queue of the current relay");
    }
}
