//! Who fills the queue. Where this sender is alone, the queue empties in each cycle. Where it does not, a part of the window
//! is released for some rounds, to see why.

use std::time::Duration;

/// Shorter round trips than the shortest with these have met no queue worth the name.
const STANDING_PART: f64 = 0.15;
const STANDING_MIN: Duration = Duration::from_millis(5);
/// The queue has not emptied for so many rounds. Beside others it is asked for seldom whether they are still there.
const LOOK_AFTER_ROUNDS: u64 = 10;
pub(super) const LOOK_EVERY_ROUNDS: u64 = 40;
const LOOK_ROUNDS: u64 = 3;
const LOOK_PART: f64 = 0.6;
/// Round trips that become no shorter by so much of the queue are those of a longer path; also by so much of what the
/// released part takes to cross the link, which is little beside others who hold most of the queue.
const LOOK_FALL: f64 = 0.1;
const LOOK_FALL_OWN: f64 = 0.25;
/// Fewer released bytes hardly show in the queue of a fast link: only two looks in a row tell of a longer path then.
const LOOK_SHOWS_BYTES: u64 = 64 << 10;
/// What was lost to a full queue is known by so many rounds later.
const QUIET_ROUNDS: u64 = 4;
/// A path that loses more than this at random lets nobody fill a queue who yields to loss.
const RANDOM_LOSS_MAX: f64 = 0.004;

pub(super) fn empty_below(min_rtt: Duration) -> Duration {
    min_rtt + min_rtt.mul_f64(STANDING_PART).max(STANDING_MIN)
}

/// What a look has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    /// The queue is none: the path has become longer.
    LongerPath,
    Nobody,
    Others,
}

#[derive(Debug, Default)]
pub(super) struct Company {
    /// The last rounds in which the queue emptied, in which it did not, and in which a look began.
    emptied: u64,
    stood: u64,
    looked: u64,
    least_before: Duration,
    /// The shortest round trip of the look, for others soon take the room that it leaves; and the longest.
    least_looking: Duration,
    most_looking: Duration,
    /// The last look changed nothing.
    was_still: bool,
    /// What was on its way before the look, the window while looking, and what the link needs for the released part.
    before: u64,
    pub released: u64,
    crossed_in: Duration,
    /// Bytes of this round, and the part that gets lost while the queue is empty.
    lost: u64,
    arrived: u64,
    random_loss: f64,
}

impl Company {
    pub fn on_lost(&mut self, bytes: u64) {
        self.lost += bytes;
    }

    pub fn on_acked(&mut self, bytes: u64) {
        self.arrived += bytes;
    }

    /// The path is shorter than it was taken for, so the queue was not empty when it seemed so.
    pub fn on_shorter_path(&mut self) {
        self.random_loss = 0.0;
    }

    /// Whether the queue was empty in a round with this least round trip.
    pub fn on_round(&mut self, round: u64, least: Duration, min_rtt: Duration) -> bool {
        let lost = self.lost as f64 / (self.lost + self.arrived).max(1) as f64;
        (self.lost, self.arrived) = (0, 0);
        let is_empty = least <= empty_below(min_rtt);
        if !is_empty {
            self.stood = round;
            return false;
        }
        self.emptied = round;
        if round - self.stood >= QUIET_ROUNDS {
            self.random_loss += (lost - self.random_loss) / 8.0;
        }
        true
    }

    /// Whether the queue has emptied of late.
    pub fn is_alone(&self, round: u64) -> bool {
        round - self.emptied < LOOK_AFTER_ROUNDS
    }

    /// `beside`: others are known to be there.
    pub fn is_worth_a_look(&self, round: u64, beside: bool) -> bool {
        let pause = if beside { LOOK_EVERY_ROUNDS } else { LOOK_AFTER_ROUNDS };
        !self.is_alone(round) && round - self.looked >= pause
    }

    /// `rate`: the highest that the path has carried.
    pub fn look(&mut self, round: u64, least: Duration, in_flight: u64, rate: f64) {
        (self.looked, self.least_before, self.before) = (round, least, in_flight);
        (self.least_looking, self.most_looking) = (least, least);
        self.released = (in_flight as f64 * LOOK_PART) as u64;
        self.crossed_in = Duration::from_secs_f64((in_flight - self.released) as f64 / rate.max(1.0));
    }

    /// `None` while it is too early to tell.
    pub fn found(&mut self, round: u64, least: Duration, min_rtt: Duration, beside: bool) -> Option<Found> {
        self.least_looking = self.least_looking.min(least);
        self.most_looking = self.most_looking.max(least);
        if round - self.looked < LOOK_ROUNDS {
            return None;
        }
        let queue = self.least_before.saturating_sub(min_rtt);
        let fall = queue.mul_f64(LOOK_FALL).min(self.crossed_in.mul_f64(LOOK_FALL_OWN));
        // A queue that grows meanwhile is of others, too.
        let is_still = self.least_before - self.least_looking < fall && self.most_looking - self.least_before < fall;
        let shows = self.before - self.released >= LOOK_SHOWS_BYTES;
        let was_still = std::mem::replace(&mut self.was_still, is_still);
        Some(if is_still && (shows || was_still) {
            Found::LongerPath
        } else if self.loses_at_random() || (beside && self.emptied == round) {
            Found::Nobody
        } else {
            Found::Others
        })
    }

    /// The window to begin with beside others: an even part, `even`, as far as the released part makes room for it.
    pub fn part(&self, even: u64) -> u64 {
        even.clamp(self.released, self.before)
    }

    /// Whether the path loses too much for others to fill its queue.
    pub fn loses_at_random(&self) -> bool {
        self.random_loss > RANDOM_LOSS_MAX
    }

    /// Whether those beside whom the queue stood are gone.
    pub fn has_left(&self, round: u64) -> bool {
        self.loses_at_random() || round - self.stood >= LOOK_EVERY_ROUNDS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Least round trips of the rounds of a look, as a link of 100 Mbit/s had them; who is found.
    fn found(before: u64, in_flight: u64, looks: [u64; 3]) -> Option<Found> {
        let (mut company, min_rtt) = (Company::default(), Duration::from_millis(60));
        company.look(20, Duration::from_millis(before), in_flight, 5e6);
        let mut rounds =
            (21..).zip(looks).map(|(round, least)| company.found(round, Duration::from_millis(least), min_rtt, false));
        rounds.find_map(|found| found)
    }

    #[test]
    fn who_takes_the_room_that_is_left_is_no_longer_path() {
        assert_eq!(found(94, 174_000, [89, 86, 88]), Some(Found::Others));
        assert_eq!(found(114, 167_000, [107, 105, 106]), Some(Found::Others));
        assert_eq!(found(255, 491_000, [251, 232, 237]), Some(Found::Others));
        assert_eq!(found(105, 75_000, [103, 101, 102]), Some(Found::Others), "with so little released");
        assert_eq!(found(76, 1_412_000, [238, 169, 100]), Some(Found::Others), "they have just come");
        assert_eq!(found(255, 491_000, [255, 254, 255]), Some(Found::LongerPath));
    }
}
