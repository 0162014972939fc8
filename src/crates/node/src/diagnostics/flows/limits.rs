//! Decides whether a flow that waits for the path is held back by something other than a full line.

use super::measurements::Measurements;

/// A limit that `auto` has found is over if `kcp` delivers this many times as much.
const EXCEEDED_FACTOR: f64 = 1.5;
/// A flow over `tcp` seems to have the same limit as UDP if their rates differ by no more than this factor.
const SAME_RATE_FACTOR: f64 = 1.3;
/// A policer drops at least this share, because the sender keeps probing for more bandwidth.
const POLICER_LOSS_MIN: f64 = 0.02;
/// A lossy link also drops acknowledgements, whereas a policer drops this many times as much of the data.
const POLICER_ASYMMETRY: f64 = 4.0;
/// The queueing delay at a policer stays below this share of the RTT. On a full line, the sender keeps more queued.
const POLICER_QUEUE_MAX: f64 = 0.04;
/// A path has collapsed if it has recently carried this many times its present rate.
const COLLAPSE_FACTOR: u64 = 3;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Limit {
    /// The session's UDP flow carries this flow, and `auto` has found it throttled.
    Throttled { bps: u64 },
    /// The session's UDP flow is throttled, but this flow takes `tcp`.
    Avoided { bps: u64, is_as_slow: bool },
    /// The path drops packets without queueing them. Nothing shows whether it does so for each flow or for the whole line.
    Policed { bps: u64, loss: f64 },
    /// The path is much slower than it has been.
    Collapsed { bps: u64, best_bps: u64 },
}

/// How the flow is carried, with rates in bit/s in the direction in which most of its data travels.
#[derive(Debug, Clone, Copy)]
pub(super) enum Carriage {
    Kcp { all_flows_bps: u64 },
    Tcp { own_bps: u64 },
}

/// Returns the limit that either end's `auto` has found for the data from `sender` to `receiver`.
pub(super) fn found(sender: &Measurements, receiver: &Measurements, carriage: Carriage) -> Option<Limit> {
    let outbound = sender.udp_limit.filter(|limit| limit.is_outbound);
    let bps = outbound.or(receiver.udp_limit.filter(|limit| !limit.is_outbound))?.bps;

    match carriage {
        Carriage::Kcp { all_flows_bps } => {
            ((all_flows_bps as f64) < EXCEEDED_FACTOR * bps as f64).then_some(Limit::Throttled { bps })
        }
        Carriage::Tcp { own_bps } => {
            let is_as_slow = own_bps.max(bps) as f64 <= SAME_RATE_FACTOR * own_bps.min(bps) as f64;
            Some(Limit::Avoided { bps, is_as_slow })
        }
    }
}

/// Returns the limit that the session's present transfer suggests. This needs no test data, so it also serves the services
/// for which nothing compares the transports.
pub(super) fn suspected(sender: &Measurements, receiver: &Measurements) -> Option<Limit> {
    let transfer = sender.transfer?;

    let policer_loss = receiver.direct.map(|reverse| POLICER_LOSS_MIN.max(POLICER_ASYMMETRY * reverse.loss()));
    let drops_data = policer_loss.is_some_and(|least| transfer.loss >= least);
    let has_queue = transfer.queue_delay_ms > POLICER_QUEUE_MAX * sender.direct?.rtt_ms;
    if drops_data && !has_queue {
        let delivered = transfer.bps as f64 * (1.0 - transfer.loss);
        return Some(Limit::Policed { bps: delivered as u64, loss: transfer.loss });
    }

    let has_collapsed = transfer.best_bps / COLLAPSE_FACTOR >= transfer.bps;
    has_collapsed.then_some(Limit::Collapsed { bps: transfer.bps, best_bps: transfer.best_bps })
}

#[cfg(test)]
mod tests {
    use super::{
        super::measurements::{Leg, UdpLimit},
        *,
    };
    use crate::Transfer;

    const MBIT: u64 = 1_000_000;

    fn with_limit(is_outbound: bool) -> Measurements {
        Measurements { udp_limit: Some(UdpLimit { is_outbound, bps: 5 * MBIT }), ..Measurements::default() }
    }

    #[test]
    fn a_finding_of_either_end_counts_only_in_its_direction() {
        let (nothing, carriage) = (Measurements::default(), Carriage::Kcp { all_flows_bps: 5 * MBIT });
        let throttled = Some(Limit::Throttled { bps: 5 * MBIT });
        assert_eq!([true, false].map(|is| found(&with_limit(is), &nothing, carriage)), [throttled, None]);
        assert_eq!([true, false].map(|is| found(&nothing, &with_limit(is), carriage)), [None, throttled]);
    }

    #[test]
    fn a_finding_is_not_repeated_once_the_session_is_faster() {
        let carriage = Carriage::Kcp { all_flows_bps: 38 * MBIT };
        assert_eq!(found(&with_limit(true), &Measurements::default(), carriage), None);
    }

    #[test]
    fn a_tcp_flow_at_the_rate_of_throttled_udp_is_pointed_out() {
        for (own_bps, is_as_slow) in [(MBIT, false), (4_500_000, true), (38 * MBIT, false)] {
            let limit = found(&with_limit(true), &Measurements::default(), Carriage::Tcp { own_bps });
            assert_eq!(limit, Some(Limit::Avoided { bps: 5 * MBIT, is_as_slow }));
        }
    }

    /// Judges a transfer at 5 Mbit/s over 100 ms.
    fn judge(loss: f64, queue_delay_ms: f64, lost_acks_percent: u64, best_mbps: u64) -> Option<Limit> {
        let direct = Some(Leg { rtt_ms: 100.0, packets: 100, lost: lost_acks_percent });
        let transfer = Some(Transfer { bps: 5 * MBIT, best_bps: best_mbps * MBIT, loss, queue_delay_ms });
        let receiver = Measurements { direct, ..Measurements::default() };
        suspected(&Measurements { transfer, ..receiver.clone() }, &receiver)
    }

    #[test]
    fn only_loss_of_data_without_a_queue_suggests_a_policer() {
        assert_eq!(judge(0.125, 2.0, 0, 5), Some(Limit::Policed { bps: 4_375_000, loss: 0.125 }));
        assert_eq!(judge(0.0, 2.0, 0, 5), None, "a sound line");
        assert_eq!(judge(0.08, 9.0, 0, 5), None, "a full queue");
        assert_eq!(judge(0.08, 2.0, 7, 5), None, "random loss");
    }

    #[test]
    fn loss_suggests_no_policer_if_the_receiver_reports_nothing() {
        let direct = Some(Leg { rtt_ms: 100.0, packets: 100, lost: 8 });
        let transfer = Some(Transfer { bps: 5 * MBIT, best_bps: 5 * MBIT, loss: 0.08, queue_delay_ms: 2.0 });
        let sender = Measurements { direct, transfer, ..Measurements::default() };
        assert_eq!(suspected(&sender, &Measurements::default()), None);
    }

    #[test]
    fn a_path_that_was_much_faster_has_collapsed() {
        assert_eq!(judge(0.0, 9.0, 0, 38), Some(Limit::Collapsed { bps: 5 * MBIT, best_bps: 38 * MBIT }));
        assert_eq!(judge(0.0, 9.0, 0, 10), None);
    }
}
