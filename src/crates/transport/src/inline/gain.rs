//! Decides whether Arctic can help on the path to one inline peer.

use arctic_core::{model::Mono, wire::inline::Stance};
use std::time::Duration;

/// From this RTT on, early ACKs gain more than the way through two agents costs. A path counts as near again below the other one.
const FAR: Duration = Duration::from_millis(18);
const NEAR: Duration = Duration::from_millis(15);
/// How long a near path must look far, because a transfer on the wire may only have filled a queue. Each change doubles it.
const DWELL_MIN: Duration = Duration::from_secs(15);
/// How long throttled UDP is avoided. Only carried traffic can show whether the limit is still there, so each time doubles it.
const AVOIDANCE_MIN: Duration = Duration::from_secs(120);
const RETRIAL: Duration = Duration::from_secs(60);
const DOUBLINGS_MAX: u32 = 4;

/// A survey counts the losses among this many challenges.
const SURVEY_CHALLENGES: u32 = 200;
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// Programs must have used a near path for this long, so that a single request draws no survey.
const SURVEY_AFTER: Duration = Duration::from_secs(5);
const LAST_RESPONSE_WITHIN: Duration = Duration::from_secs(1);
const LOSSES_MIN: u32 = 2;
const CLEAN_SURVEYS_MIN: u8 = 3;
/// A response that is this much later than on a near path has waited in a queue, whose losses are not the path's.
const QUEUE_DELAY: Duration = Duration::from_millis(20);

/// What the session knows about the path.
#[derive(Debug, Clone, Copy)]
pub struct Measured {
    pub round_trip_min: Duration,
    pub is_throttled: bool,
}

#[derive(Default)]
pub struct Gain {
    /// It is `None` until the first measurement.
    is_far: Option<bool>,
    looks_far_since: Option<Mono>,
    changes: u32,
    round_trip_min: Duration,

    /// When the avoidance of throttled UDP ends, and how often it has begun.
    avoided_until: Option<Mono>,
    avoidances: u32,

    is_lossy: bool,
    clean_surveys: u8,
    used_since: Option<Mono>,
    survey: Option<Survey>,
    next_survey_at: Mono,
}

#[derive(Default)]
struct Survey {
    sent: u32,
    sent_at: Mono,
    answered: u32,
    delayed: u32,
}

impl Gain {
    /// Keeps the traffic that the previous process of a reload has carried, until the session has measured the path.
    pub fn assume_far(&mut self) {
        self.is_far = Some(true);
    }

    /// `is_used` says whether programs are sending to the peer.
    pub fn follow(&mut self, now: Mono, measured: Measured, is_used: bool) {
        self.follow_distance(now, measured.round_trip_min);
        self.follow_throttle(now, measured.is_throttled, is_used);

        self.used_since = is_used.then(|| self.used_since.unwrap_or(now));
        let is_busy = self.used_since.is_some_and(|since| now >= since + SURVEY_AFTER);
        if is_busy && self.is_far == Some(false) && self.survey.is_none() && now >= self.next_survey_at {
            self.survey = Some(Survey { sent_at: now, ..Survey::default() });
        }
        if let Some(survey) = self.survey.take_if(|survey| now >= survey.sent_at + LAST_RESPONSE_WITHIN) {
            self.next_survey_at = now + SURVEY_INTERVAL;
            self.conclude(&survey);
        }
    }

    fn follow_distance(&mut self, now: Mono, round_trip: Duration) {
        self.round_trip_min = round_trip;
        let looks_far = round_trip >= if self.is_far == Some(true) { NEAR } else { FAR };
        self.looks_far_since = looks_far.then(|| self.looks_far_since.unwrap_or(now));

        let dwell = DWELL_MIN * (1 << self.changes.min(DOUBLINGS_MAX));
        let is_far = self.looks_far_since.is_some_and(|since| self.is_far != Some(false) || now >= since + dwell);
        self.changes += u32::from(self.is_far == Some(false) && is_far);
        self.is_far = Some(is_far);
    }

    fn follow_throttle(&mut self, now: Mono, is_throttled: bool, is_used: bool) {
        if !is_throttled {
            self.avoided_until = None;
        } else if is_used && self.avoided_until.is_none_or(|until| now >= until + RETRIAL) {
            self.avoided_until = Some(now + AVOIDANCE_MIN * (1 << self.avoidances.min(DOUBLINGS_MAX)));
            self.avoidances += 1;
        }
    }

    fn conclude(&mut self, survey: &Survey) {
        let lost = survey.sent.saturating_sub(survey.answered);
        // Where most challenges are lost, the peer is away.
        if survey.sent < SURVEY_CHALLENGES || lost > survey.answered || survey.delayed > survey.answered / 10 {
            return;
        }
        self.clean_surveys = if lost == 0 { self.clean_surveys.saturating_add(1) } else { 0 };
        self.is_lossy = lost >= LOSSES_MIN || (self.is_lossy && self.clean_surveys < CLEAN_SURVEYS_MIN);
    }

    pub fn is_surveying(&self) -> bool {
        self.survey.is_some()
    }

    /// Returns how many challenges of a survey to send now, of at most `limit`.
    pub fn poll_survey(&mut self, now: Mono, limit: u32) -> u32 {
        let Some(survey) = self.survey.as_mut().filter(|survey| survey.sent < SURVEY_CHALLENGES) else { return 0 };
        let count = limit.min(SURVEY_CHALLENGES - survey.sent);
        (survey.sent, survey.sent_at) = (survey.sent + count, now);
        count
    }

    pub fn handle_response(&mut self, round_trip: Duration) {
        if let Some(survey) = &mut self.survey {
            survey.answered += 1;
            survey.delayed += u32::from(round_trip > self.round_trip_min + QUEUE_DELAY);
        }
    }

    pub fn stance(&self, now: Mono) -> Stance {
        match self.is_far {
            _ if self.avoided_until.is_some_and(|until| now < until) => Stance::Throttled,
            Some(true) => Stance::Ready,
            _ if self.is_lossy => Stance::Ready,
            _ => Stance::Near,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Trial {
        gain: Gain,
        now: Mono,
        challenges: u32,
    }

    #[derive(Clone, Copy, Default)]
    struct Line {
        round_trip_ms: u64,
        queue_ms: u64,
        loses_one_in: Option<u32>,
        is_throttled: bool,
    }

    const RACK: Line = Line { round_trip_ms: 1, queue_ms: 0, loses_one_in: None, is_throttled: false };
    const OCEAN: Line = Line { round_trip_ms: 80, ..RACK };

    impl Trial {
        /// Returns the stances that the time has brought, without repetitions.
        fn run(&mut self, seconds: u32, line: Line) -> Vec<Stance> {
            let mut stances = vec![];
            for _ in 0..4 * seconds {
                self.now = self.now + Duration::from_millis(250);
                let round_trip_min = Duration::from_millis(line.round_trip_ms);
                self.gain.follow(self.now, Measured { round_trip_min, is_throttled: line.is_throttled }, true);

                for _ in 0..self.gain.poll_survey(self.now, 10) {
                    self.challenges += 1;
                    if !line.loses_one_in.is_some_and(|count| self.challenges.is_multiple_of(count)) {
                        self.gain.handle_response(round_trip_min + Duration::from_millis(line.queue_ms));
                    }
                }
                stances.push(self.gain.stance(self.now));
            }
            stances.dedup();
            stances
        }
    }

    // accepts: 127-2
    #[test]
    fn the_stance_follows_the_distance_and_a_short_queue_changes_nothing() {
        assert_eq!(Trial::default().run(600, OCEAN), [Stance::Ready]);

        let mut trial = Trial::default();
        for (seconds, line) in [(600, RACK), (10, OCEAN), (10, RACK), (600, Line { round_trip_ms: 17, ..RACK })] {
            assert_eq!(trial.run(seconds, line), [Stance::Near]);
        }
        assert_eq!(trial.run(20, OCEAN), [Stance::Near, Stance::Ready]);
        assert_eq!(trial.run(600, Line { round_trip_ms: 16, ..RACK }), [Stance::Ready]);
        assert_eq!(trial.run(1, RACK), [Stance::Near]);
    }

    // accepts: 127-2
    #[test]
    fn a_near_path_is_carried_while_it_loses_packets_that_no_queue_explains() {
        let lossy = Line { loses_one_in: Some(100), ..RACK };
        assert_eq!(Trial::default().run(600, Line { queue_ms: 40, ..lossy }), [Stance::Near]);

        let mut trial = Trial::default();
        assert_eq!(trial.run(15, lossy), [Stance::Near, Stance::Ready]);
        assert_eq!(trial.run(3600, Line { loses_one_in: Some(300), ..RACK }), [Stance::Ready]);
        assert_eq!(trial.run(240, RACK), [Stance::Ready, Stance::Near]);
    }

    // accepts: 127-2
    #[test]
    fn throttled_udp_is_avoided_and_tried_again_ever_more_rarely() {
        let mut trial = Trial::default();
        let throttled = Line { is_throttled: true, ..OCEAN };
        assert_eq!(trial.run(100, throttled), [Stance::Throttled]);
        assert!(trial.run(3600, throttled).len() <= 9);
        assert_eq!(trial.run(1, OCEAN), [Stance::Ready]);
    }
}
