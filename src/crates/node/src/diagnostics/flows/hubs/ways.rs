//! Finds the members through which two peers have a much better way than their direct path.

use crate::diagnostics::flows::measurements::{Leg, Measurements};
use arctic_core::model::PeerId;

/// A way is shorter if it has at most this share of the direct RTT, and saves at least `SAVED_MIN_MS`.
const SHORTER_SHARE: f64 = 0.75;
const SAVED_MIN_MS: f64 = 10.0;
/// A shorter way may lose this much more than the direct path.
const LOSS_TOLERANCE: f64 = 0.02;
/// From this loss on, a way with sound legs counts even if its RTT is `LONGER_FACTOR` times the direct one.
const LOSSY: f64 = 0.03;
const LONGER_FACTOR: f64 = 1.5;
/// The losses that chance may have spared a leg, which matter if it has carried few packets.
const UNSEEN_LOSSES: f64 = 2.0;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct HubWay {
    pub hub: PeerId,
    pub rtt_ms: f64,
    pub direct_rtt_ms: f64,
    pub is_shorter: bool,
    /// The loss of the direct path, if that is high.
    pub direct_loss: Option<f64>,
}

/// Returns the much better ways between the two ends of a flow, the shortest first.
pub(crate) fn better_ways(one: &Measurements, other: &Measurements) -> Vec<HubWay> {
    let Some((there, back)) = one.direct.zip(other.direct) else { return vec![] };
    let direct_rtt_ms = there.rtt_ms.min(back.rtt_ms);
    // Only loss in both directions counts. The sender may cause its own, or it may occur on the receiver's line, where no leg
    // would show it, because each end measures only what it sends.
    let direct_loss = there.loss().min(back.loss());

    let judge = |(hub, near): (&PeerId, &Leg)| {
        let far = other.members.get(hub)?;
        let rtt_ms = near.rtt_ms + far.rtt_ms;

        let is_shorter = rtt_ms <= (SHORTER_SHARE * direct_rtt_ms).min(direct_rtt_ms - SAVED_MIN_MS)
            && near.loss() + far.loss() <= direct_loss + LOSS_TOLERANCE;
        let is_sound = |leg: &Leg| leg.lost as f64 + UNSEEN_LOSSES <= direct_loss / 2.0 * leg.packets as f64;
        let is_cleaner =
            direct_loss >= LOSSY && is_sound(near) && is_sound(far) && rtt_ms <= LONGER_FACTOR * direct_rtt_ms;

        let direct_loss = (direct_loss >= LOSSY).then_some(direct_loss);
        (is_shorter || is_cleaner).then_some(HubWay { hub: *hub, rtt_ms, direct_rtt_ms, is_shorter, direct_loss })
    };

    let mut found = Vec::from_iter(one.members.iter().filter_map(judge));
    found.sort_by(|a, b| a.rtt_ms.total_cmp(&b.rtt_ms));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leg(rtt_ms: f64, lost_percent: u64) -> Leg {
        Leg { rtt_ms, packets: 1000, lost: 10 * lost_percent }
    }

    fn end(direct: Leg, members: &[Leg]) -> Measurements {
        let members = (1..).zip(members).map(|(n, leg)| (PeerId::from_bytes([n; 16]), *leg)).collect();
        Measurements { direct: Some(direct), members, ..Measurements::default() }
    }

    fn is_named(direct: Leg, each_leg: Leg) -> bool {
        !better_ways(&end(direct, &[each_leg]), &end(direct, &[each_leg])).is_empty()
    }

    #[test]
    fn a_way_must_be_much_shorter_and_lose_no_more() {
        assert!(is_named(leg(300.0, 0), leg(60.0, 0)));
        assert!(!is_named(leg(140.0, 0), leg(60.0, 0)), "a little shorter");
        assert!(!is_named(leg(4.0, 0), leg(1.0, 0)), "within one city");
        assert!(!is_named(leg(300.0, 0), leg(60.0, 5)), "shorter but lossy");
    }

    #[test]
    fn a_lossy_path_is_left_only_for_legs_that_have_proved_sound() {
        assert!(is_named(leg(100.0, 10), leg(60.0, 0)));
        assert!(!is_named(leg(100.0, 10), Leg { packets: 20, ..leg(60.0, 0) }), "too few packets");
        assert!(!is_named(leg(100.0, 10), leg(150.0, 0)), "far longer");

        let behind_lossy_line = end(leg(100.0, 10), &[leg(60.0, 10)]);
        assert_eq!(better_ways(&behind_lossy_line, &end(leg(100.0, 10), &[leg(60.0, 0)])), []);
    }

    #[test]
    fn the_loss_at_a_policer_is_no_reason_for_a_hub() {
        assert_eq!(better_ways(&end(leg(100.0, 12), &[leg(60.0, 0)]), &end(leg(100.0, 0), &[leg(60.0, 0)])), []);
    }

    #[test]
    fn the_shortest_way_that_both_ends_have_measured_comes_first() {
        let one = end(leg(300.0, 0), &[leg(90.0, 0), leg(70.0, 0), leg(5.0, 0)]);
        let other = end(leg(300.0, 0), &[leg(60.0, 0), leg(50.0, 0)]);
        assert_eq!(Vec::from_iter(better_ways(&one, &other).iter().map(|way| way.rtt_ms)), [120.0, 150.0]);
        assert_eq!(better_ways(&one, &Measurements::default()), [], "the peer has not reported");
    }
}
