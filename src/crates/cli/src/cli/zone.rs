//! Converts between instants and the days and hours of a time zone, for a record that is kept in whole hours of UTC.

use arctic_core::model::UnixTime;

pub(crate) const HOUR_S: u64 = 60 * 60;
pub(crate) const DAY_S: u64 = 24 * HOUR_S;

/// Returns a zone's offset from UTC in seconds at a time, and its name then.
#[derive(Clone, Copy)]
pub(crate) struct Zone(pub fn(UnixTime) -> (i64, String));

impl Zone {
    pub(crate) const UTC: Self = Self(|_| (0, "UTC".to_owned()));
    pub(crate) const LOCAL: Self =
        Self(|at| arctic_linux::time_zone::local_offset(at).unwrap_or_else(|| (Self::UTC.0)(at)));

    pub(crate) fn name(self, at: UnixTime) -> String {
        (self.0)(at).1
    }

    /// Returns what a clock of this zone shows at `at`, as if that were UTC.
    pub(crate) fn wall_time(self, at: UnixTime) -> UnixTime {
        UnixTime::from_secs(at.as_secs().saturating_add_signed((self.0)(at).0))
    }

    /// Returns the instant at which a clock of this zone shows `wall`.
    pub(crate) fn instant(self, wall: UnixTime) -> UnixTime {
        let by_offset_at = |at| UnixTime::from_secs(wall.as_secs().saturating_add_signed(-(self.0)(at).0));
        let (first, second) = (by_offset_at(by_offset_at(wall)), by_offset_at(by_offset_at(by_offset_at(wall))));
        // The two differ for a time that the clocks skip, which then stands for the end of the gap.
        first.max(second)
    }

    /// Returns the start of the stored hour that is nearest to an hour of a day. Days are counted from 1970.
    pub(crate) fn start_of(self, day: u64, hour: u64) -> UnixTime {
        let exact = self.instant(UnixTime::from_secs(day * DAY_S + hour * HOUR_S));
        UnixTime::from_secs((exact.as_secs() + HOUR_S / 2 - 1) / HOUR_S * HOUR_S)
    }

    /// Returns the day to which the stored hour that begins at `start` belongs.
    pub(crate) fn day_of(self, start: UnixTime) -> u64 {
        (self.wall_time(start).as_secs() + HOUR_S / 2) / DAY_S
    }

    /// Formats an instant as `2026-01-31 22:00 AEDT`.
    pub(crate) fn text(self, at: UnixTime) -> String {
        format!("{} {}", self.wall_time(at).to_string()[..16].replace('T', " "), self.name(at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> UnixTime {
        format!("{text}:00Z").parse().unwrap()
    }

    #[test]
    fn a_day_begins_at_the_stored_hour_that_is_nearest_to_its_midnight() {
        let day = at("2027-01-01T00:00").as_secs() / DAY_S;
        for (zone, start) in [
            (Zone(|_| (11 * 3600, String::new())), "2026-12-31T13:00"),
            (Zone(|_| (11 * 1800, String::new())), "2026-12-31T18:00"),
            (Zone(|_| (23 * 900, String::new())), "2026-12-31T18:00"),
            (Zone(|_| (-7 * 1800, String::new())), "2027-01-01T03:00"),
        ] {
            assert_eq!(zone.start_of(day, 0), at(start));
            let before = UnixTime::from_secs(at(start).as_secs() - HOUR_S);
            assert_eq!([zone.day_of(before), zone.day_of(at(start))], [day - 1, day], "{start}");
        }
    }

    #[test]
    fn the_day_on_which_summer_time_begins_has_23_hours() {
        let zone =
            Zone(|time| if time < at("2027-03-28T01:00") { (3600, "CET".into()) } else { (7200, "CEST".into()) });
        let day = at("2027-03-28T00:00").as_secs() / DAY_S;
        let starts = [0, 2, 24].map(|hour| zone.text(zone.start_of(day, hour)));
        assert_eq!(starts, ["2027-03-28 00:00 CET", "2027-03-28 03:00 CEST", "2027-03-29 00:00 CEST"]);
    }
}
