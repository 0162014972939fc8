//! Decides when the uplinks' byte counts are saved. A power failure loses unsaved counts, but each write wears a router's flash,
//! and the counts grow even while the agent is idle.

use super::UplinkStatus;
use arctic_core::model::Tally;
use std::{collections::BTreeMap, time::Duration};

const INTERVAL: Duration = Duration::from_secs(12 * 60 * 60);
const PAUSE: Duration = Duration::from_secs(10);
/// A metered uplink's count is also saved each time it grows by 1 % of the allowance, clamped to these bounds.
const STEP_MIN_BYTES: u64 = 10_000_000;
const STEP_MAX_BYTES: u64 = 100_000_000;

pub(super) fn is_due(age: Duration, saved: &BTreeMap<String, Tally>, uplinks: &[UplinkStatus]) -> bool {
    let is_due = |UplinkStatus { named, tally, .. }: &UplinkStatus| {
        let Some(saved) = saved.get(&named.name) else { return true };
        let step = (named.allowance_bytes.unwrap_or(u64::MAX) / 100).clamp(STEP_MIN_BYTES, STEP_MAX_BYTES);
        let has_grown = named.is_metered() && tally.bytes.abs_diff(saved.bytes) >= step;
        saved != tally && age >= if has_grown { PAUSE } else { INTERVAL }
    };
    saved.len() != uplinks.len() || uplinks.iter().any(is_due)
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::NamedUplink;

    fn saves_in_a_day(allowance_bytes: Option<u64>, bytes_per_minute: u64) -> usize {
        let mut uplinks = [UplinkStatus::new(NamedUplink { allowance_bytes, ..NamedUplink::new("wwan0", 0) })];
        let tallies = |tally| BTreeMap::from([("wwan0".to_owned(), tally)]);
        let (mut saved_at, mut saved) = (0, tallies(Tally::default()));
        let saves = (1..=24 * 60).filter(|minute| {
            uplinks[0].tally.bytes += bytes_per_minute;
            let is_due = is_due(Duration::from_secs(60 * (minute - saved_at)), &saved, &uplinks);
            if is_due {
                (saved_at, saved) = (*minute, tallies(uplinks[0].tally));
            }
            is_due
        });
        saves.count()
    }

    // accepts: 059-2
    #[test]
    fn only_bytes_that_count_against_an_allowance_cause_writes() {
        assert_eq!(saves_in_a_day(Some(5_000_000_000), 25_000), 2);
        assert_eq!(saves_in_a_day(None, 100_000_000), 2);
        assert_eq!(saves_in_a_day(Some(5_000_000_000), 1_000_000), 28);
        assert_eq!(saves_in_a_day(Some(500_000_000_000), 1_000_000), 14);
    }
}
