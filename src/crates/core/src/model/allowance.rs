//! Counts the bytes of an uplink towards its monthly allowance.

use super::UnixTime;
use serde::{Deserialize, Serialize};
use time::{Date, OffsetDateTime};

/// The bytes that an interface has carried in the current billing period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tally {
    pub bytes: u64,
    pub renews_at: UnixTime,
    /// The interface's index and its own count of bytes at the last reading. They are saved too, so that the bytes of
    /// the time without an agent are counted.
    reading: Option<(u32, u64)>,
}

impl Tally {
    /// Starts a new period if one is due, and adds what the interface has carried since the last reading.
    pub fn update(&mut self, now: UnixTime, renewal_day: u8, reading: Option<(u32, u64)>) {
        if now >= self.renews_at {
            self.bytes = 0;
        }
        // A clock that is set back, as after a boot without a battery, must not bring the renewal forward.
        let is_scheduled =
            now < self.renews_at && next_renewal(self.renews_at.minus(DAY), renewal_day) == self.renews_at;
        if !is_scheduled {
            self.renews_at = next_renewal(now, renewal_day);
        }
        let Some((index, count)) = reading else { return };
        self.bytes += match self.reading.replace((index, count)) {
            None => 0,
            Some((same, before)) if same == index && before <= count => count - before,
            // The counter has restarted from zero, because the host has rebooted or the interface was created again.
            Some(_) => count,
        };
    }
}

/// Returns when the billing period of a tally began.
pub fn period_start(tally: &Tally, renewal_day: u8) -> UnixTime {
    next_renewal(tally.renews_at.minus(32 * DAY), renewal_day)
}

const DAY: std::time::Duration = std::time::Duration::from_secs(24 * 60 * 60);

/// Returns the first midnight UTC after `now` that begins this day of a month, or the last day of a shorter month.
fn next_renewal(now: UnixTime, day: u8) -> UnixTime {
    let today = OffsetDateTime::from_unix_timestamp(now.as_secs() as i64).map(OffsetDateTime::date).ok();
    let mut later = std::iter::successors(today, |date| date.next_day()).skip(1);
    let found = later.find(|date: &Date| date.day() == day.clamp(1, date.month().length(date.year())));
    found.map_or(UnixTime::MAX, |date| UnixTime::from_secs(date.midnight().assume_utc().unix_timestamp() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(date: &str) -> UnixTime {
        format!("{date}T00:00:00Z").parse().unwrap()
    }

    #[test]
    fn the_count_survives_a_reboot_and_starts_again_on_the_day_of_renewal() {
        let mut tally = Tally::default();
        let readings = [
            ("2027-01-31", Some((3, 500)), 0, "2027-02-28"),
            ("2027-02-01", Some((3, 600)), 100, "2027-02-28"),
            ("2027-02-02", None, 100, "2027-02-28"),
            ("2001-01-01", Some((3, 20)), 120, "2027-02-28"),
            ("2027-02-27", Some((4, 30)), 150, "2027-02-28"),
            ("2027-02-28", Some((4, 37)), 7, "2027-03-31"),
        ];
        for (date, reading, bytes, renews_at) in readings {
            tally.update(at(date), 31, reading);
            assert_eq!((tally.bytes, tally.renews_at), (bytes, at(renews_at)), "{date}");
        }
        tally.update(at("2027-03-02"), 15, None);
        assert_eq!((tally.bytes, tally.renews_at), (7, at("2027-03-15")), "another day of renewal keeps the count");
    }
}
