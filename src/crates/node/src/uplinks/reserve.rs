//! Rations the reserve: the few bytes for which exhausted uplinks stay usable, so that a host can be managed. It does no I/O.

use arctic_core::model::Mono;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(60 * 60);
const PERIOD_BYTES: u64 = 4_000_000;
/// The reserve stays open for this long in each period even if its bytes are used up, because other programs may use them.
const OPEN_AT_LEAST: Duration = Duration::from_secs(5 * 60);

/// When the current period began, and what the exhausted uplinks had carried by then.
#[derive(Default)]
pub(super) struct Ration(Option<(Mono, u64)>);

impl Ration {
    /// Begins a new period if one is due, and returns the start of the current period unless its ration is used up.
    pub(crate) fn poll(&mut self, now: Mono, carried: u64) -> Option<Mono> {
        self.0.take_if(|(since, _)| now - *since >= PERIOD);
        let (since, before) = *self.0.get_or_insert((now, carried));
        (now - since < OPEN_AT_LEAST || carried.saturating_sub(before) < PERIOD_BYTES).then_some(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_closes_when_its_bytes_are_used_and_opens_every_hour() {
        let mut ration = Ration::default();
        let steps =
            [(0, 100, true), (50, 103, true), (51, 104, false), (60, 200, true), (64, 900, true), (65, 900, false)];
        for (minute, megabytes, is_open) in steps {
            assert_eq!(
                ration.poll(Mono::from_ms(minute * 60_000), megabytes * 1_000_000).is_some(),
                is_open,
                "{minute}"
            );
        }
    }
}
