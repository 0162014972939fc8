//! Chooses the preferred uplink, which carries everything that is not spread over paths: the IP tunnel, the channels to
//! peers, and flows by `tcp`. It does no I/O.

use super::status::{UplinkState, UplinkStatus};
use arctic_core::model::Mono;
use std::{collections::BTreeMap, time::Duration};

/// How long a better uplink must have worked before traffic returns to it.
const HOLD_DOWN: Duration = Duration::from_secs(3);
/// How often a better uplink is tried again if no kcp path shows whether it works.
const RETRY_UNTESTED: Duration = Duration::from_secs(300);
/// An uplink of the same role is better if its minimum RTT is lower by half, and by this much.
const RTT_GAIN_MIN: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Preference {
    /// The slot of the preferred uplink.
    pub slot: Option<u8>,
    chosen_at: Mono,
    working_since: BTreeMap<u8, Mono>,
}

impl Preference {
    /// Updates the choice. `fallback` is the slot by which a TCP connection succeeded after the preferred uplink had
    /// failed it.
    pub fn update(&mut self, now: Mono, uplinks: &[UplinkStatus], fallback: Option<u8>) {
        let usable = || uplinks.iter().filter(|uplink| uplink.state.is_usable());
        let working = || usable().filter(|uplink| uplink.paths.working > 0);
        let since = |uplink: &UplinkStatus| self.working_since.get(&uplink.named.slot).copied().unwrap_or(now);
        let cost = |uplink: &&UplinkStatus| (uplink.named.role, uplink.named.is_metered());
        let rank = |uplink: &&UplinkStatus| (cost(uplink), uplink.paths.min_round_trip);
        let current = usable().find(|uplink| Some(uplink.named.slot) == self.slot);
        let next = match (current, working().min_by_key(rank)) {
            (None, best) => best.or(usable().min_by_key(cost)),
            (Some(current), Some(best)) if current.state == UplinkState::Silent => Some(best),
            (Some(current), Some(best)) => {
                let round_trips = best.paths.min_round_trip.zip(current.paths.min_round_trip);
                let is_nearer = round_trips.is_some_and(|(best, current)| 2 * best + RTT_GAIN_MIN < current);
                let is_better = cost(&best) < cost(&current) || (cost(&best) == cost(&current) && is_nearer);
                Some(if is_better && now - since(best) >= HOLD_DOWN { best } else { current })
            }
            (Some(current), None) => {
                let is_due =
                    |best: &&UplinkStatus| cost(best) < cost(&current) && now - self.chosen_at >= RETRY_UNTESTED;
                let proven = usable().find(|uplink| Some(uplink.named.slot) == fallback);
                proven.or(usable().min_by_key(cost).filter(is_due)).or(Some(current))
            }
        };
        self.working_since = working().map(|uplink| (uplink.named.slot, since(uplink))).collect();
        let next = next.map(|uplink| uplink.named.slot);
        if self.slot != next {
            (self.slot, self.chosen_at) = (next, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{NamedUplink, UplinkRole};

    fn uplink(slot: u8, role: UplinkRole, state: UplinkState, rtt_ms: u64) -> UplinkStatus {
        let mut status = UplinkStatus::new(NamedUplink { role, ..NamedUplink::new("wan", slot) });
        let works = state == UplinkState::Active;
        (status.state, status.paths.working) = (state, works.into());
        status.paths.min_round_trip = works.then_some(Duration::from_millis(rtt_ms));
        status
    }

    /// Returns each change of the preferred slot within ten minutes, with its second.
    fn changes(at: impl Fn(u64) -> ([UplinkStatus; 2], Option<u8>)) -> Vec<(u64, Option<u8>)> {
        let mut preference = Preference::default();
        let choose = |second| {
            let (uplinks, fallback) = at(second);
            preference.update(Mono::from_ms(second * 1000), &uplinks, fallback);
            (second, preference.slot)
        };
        let mut chosen: Vec<_> = (0..600).map(choose).collect();
        chosen.dedup_by_key(|(_, slot)| *slot);
        chosen
    }

    #[test]
    fn a_backup_takes_over_at_once_and_hands_back_when_the_primary_has_worked_for_a_while() {
        let primary = |s| if (10..20).contains(&s) || s == 22 { UplinkState::Silent } else { UplinkState::Active };
        let backup = uplink(1, UplinkRole::Backup, UplinkState::Active, 10);
        let found = changes(|s| ([uplink(0, UplinkRole::Primary, primary(s), 600), backup.clone()], None));
        assert_eq!(found, [(0, Some(0)), (10, Some(1)), (26, Some(0))]);
    }

    #[test]
    fn only_a_much_lower_rtt_moves_traffic_between_equal_uplinks() {
        let of = |slot, rtt_ms| uplink(slot, UplinkRole::Primary, UplinkState::Active, rtt_ms);
        let found = changes(|s| ([of(0, 40 + s / 100 * 50), of(1, 50)], None));
        assert_eq!(found, [(0, Some(0)), (200, Some(1))]);
    }

    #[test]
    fn without_kcp_paths_a_tcp_connection_decides_and_the_primary_is_tried_again() {
        let of = |slot, role| uplink(slot, role, UplinkState::Untested, 0);
        let found = changes(|s| ([of(0, UplinkRole::Primary), of(1, UplinkRole::Backup)], (s == 10).then_some(1)));
        assert_eq!(found, [(0, Some(0)), (10, Some(1)), (310, Some(0))]);
    }
}
