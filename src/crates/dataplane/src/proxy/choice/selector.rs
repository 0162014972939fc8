//! The decision of `auto` for one target peer. It does no I/O, and every threshold has hysteresis.

use crate::kcp::UdpPath;
use arctic_core::model::Transport;
use arctic_host::env::Throttle;
use std::{fmt, time::Duration};
use tokio::time::Instant;

/// From this RTT on, `auto` uses `kcp`. On a shorter path, TCP recovers from loss too quickly for users to notice.
const FAR: Duration = Duration::from_millis(8);
/// A peer that was far counts as near again only below this RTT.
const NEAR: Duration = Duration::from_millis(6);
/// The fixed part of the time after which a response over UDP is overdue.
const OVERDUE: Duration = Duration::from_millis(500);
/// The number of RTTs, in addition to `OVERDUE`, after which a response is overdue.
const OVERDUE_ROUND_TRIPS: u32 = 3;
/// The longest wait for a response that a full queue or a stalled radio explains. A longer one is an outage.
const DELAY_MAX: Duration = Duration::from_secs(5);
/// How long a late response makes `auto` tolerate others. It spans several keepalives of an idle session.
const TOLERATE_FOR: Duration = Duration::from_secs(120);
/// How long UDP must work after an outage before new flows use it again.
const HOLD_DOWN: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    NoSession,
    Silent,
    HoldDown,
    Near(Duration),
    Throttled(Throttle),
    Far(Duration),
    BypassesRelay,
    Bonded,
}

impl Reason {
    pub fn transport(self) -> Transport {
        if matches!(self, Self::Far(_) | Self::BypassesRelay | Self::Bonded) { Transport::Kcp } else { Transport::Tcp }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |round_trip: &Duration| round_trip.as_secs_f64() * 1e3;
        match self {
            Self::NoSession => f.write_str("the target peer does not respond over UDP"),
            Self::Silent => f.write_str("the target peer has stopped responding over UDP"),
            Self::HoldDown => f.write_str("the target peer has only just started to respond over UDP again"),
            Self::Near(round_trip) => write!(f, "the RTT to the target peer is low ({:.1} ms)", ms(round_trip)),
            Self::Throttled(throttle) => write!(f, "{}, and TCP is faster", throttle.describe("the target peer")),
            Self::Far(round_trip) => write!(f, "the RTT to the target peer is high ({:.0} ms)", ms(round_trip)),
            Self::Bonded => f.write_str("this host or the target peer has named uplinks, which only kcp can bond"),
            Self::BypassesRelay => f.write_str("UDP reaches the target peer directly, whereas TCP needs a relay"),
        }
    }
}

#[derive(Default)]
pub(super) struct Selector {
    pub throttle: Option<Throttle>,
    is_far: bool,
    /// The longest that the session was seen to wait for the response that is now overdue.
    overdue: Option<Duration>,
    /// Until when a wait of up to `DELAY_MAX` does not count as silence.
    tolerant_until: Option<Instant>,
    held_until: Option<Instant>,
}

impl Selector {
    /// Decides for a new flow. `udp` is the health of the kcp session with the target peer, or `None` if there is no
    /// session. The selector learns about late responses only from these calls, and the agent makes two per second.
    pub fn select(&mut self, now: Instant, udp: Option<UdpPath>) -> Reason {
        let Some(UdpPath { round_trip, unanswered, is_blocked, bypasses_relay, is_bonded, .. }) = udp else {
            return Reason::NoSession;
        };
        match self.overdue.take_if(|waited| unanswered < *waited) {
            Some(waited) if waited <= DELAY_MAX => self.tolerant_until = Some(now + TOLERATE_FOR),
            Some(_) => self.held_until = Some(now + HOLD_DOWN),
            None => {}
        }
        let lasts = |until: Option<Instant>| until.is_some_and(|until| now < until);
        if is_blocked || unanswered > OVERDUE + OVERDUE_ROUND_TRIPS * round_trip {
            self.overdue = Some(unanswered);
            if is_blocked || unanswered > DELAY_MAX || !lasts(self.tolerant_until) {
                return Reason::Silent;
            }
        }
        self.is_far = round_trip >= if self.is_far { NEAR } else { FAR };
        match self.throttle {
            None if is_bonded && !lasts(self.held_until) => Reason::Bonded,
            _ if !self.is_far && !bypasses_relay => Reason::Near(round_trip),
            Some(throttle) => Reason::Throttled(throttle),
            None if lasts(self.held_until) => Reason::HoldDown,
            None if bypasses_relay => Reason::BypassesRelay,
            None => Reason::Far(round_trip),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Transport::{Kcp, Tcp};

    fn udp(round_trip_ms: u64, unanswered_ms: u64) -> Option<UdpPath> {
        let [round_trip, unanswered] = [round_trip_ms, unanswered_ms].map(Duration::from_millis);
        Some(UdpPath {
            round_trip,
            unanswered,
            is_blocked: false,
            bypasses_relay: false,
            is_bonded: false,
            acknowledged_bytes: 0,
            received_bytes: 0,
        })
    }

    /// Asks a new selector twice per second for five minutes, and returns the time in milliseconds and the new
    /// transport of every change, including the first choice.
    fn changes(path_at: impl Fn(u64) -> Option<UdpPath>) -> Vec<(u64, Transport)> {
        let (start, mut selector) = (Instant::now(), Selector::default());
        let choose = |ms| (ms, selector.select(start + Duration::from_millis(ms), path_at(ms)).transport());
        let mut chosen: Vec<_> = (0..300_000).step_by(500).map(choose).collect();
        chosen.dedup_by_key(|(_, transport)| *transport);
        chosen
    }

    #[test]
    fn high_rtt_peers_use_kcp_while_udp_works() {
        let by = |udp| Selector::default().select(Instant::now(), udp).transport();
        assert_eq!(by(None), Tcp);
        assert_eq!(by(udp(7, 0)), Tcp);
        assert_eq!(by(udp(8, 0)), Kcp);
        assert_eq!(by(udp(600, 1_300)), Kcp, "two satellite RTTs without a response must not count as blocked");
        assert_eq!(by(udp(100, 900)), Tcp);
    }

    #[test]
    fn an_rtt_that_wavers_around_the_threshold_causes_one_change() {
        let wavering = |ms: u64| udp(if ms < 100_000 { 7 + ms / 1000 % 2 } else { 5 }, 0);
        assert_eq!(changes(wavering), [(0, Tcp), (1000, Kcp), (100_000, Tcp)]);
    }

    #[test]
    fn a_full_queue_counts_as_silence_only_until_the_first_late_response() {
        assert_eq!(changes(|ms| udp(30, ms % 2500)), [(0, Kcp), (1000, Tcp), (2500, Kcp)]);
        let keepalives = |ms: u64| udp(30, Some(ms % 20_000).filter(|waited| *waited < 2500).unwrap_or(0));
        assert_eq!(changes(keepalives), [(0, Kcp), (1000, Tcp), (2500, Kcp)]);
    }

    #[test]
    fn an_outage_is_noticed_despite_late_responses_and_is_followed_by_a_hold_down() {
        let path = |ms: u64| match ms {
            0..10_000 => udp(30, ms % 2500),
            10_000..30_000 => udp(30, ms - 10_000),
            _ => udp(30, 0),
        };
        assert_eq!(changes(path)[3..], [(15_500, Tcp), (35_000, Kcp)]);
    }

    #[test]
    fn a_session_on_a_bridge_gets_no_new_flows() {
        let bridged = udp(900, 2_500).map(|udp| UdpPath { is_blocked: true, ..udp });
        assert_eq!(Selector::default().select(Instant::now(), bridged), Reason::Silent);
    }

    #[test]
    fn a_near_peer_gets_kcp_if_tcp_would_need_a_relay() {
        let direct = udp(1, 0).map(|udp| UdpPath { bypasses_relay: true, ..udp });
        assert_eq!(Selector::default().select(Instant::now(), direct).transport(), Kcp);
    }

    #[test]
    fn a_near_peer_gets_kcp_if_either_end_has_uplinks() {
        let bonded = udp(1, 0).map(|udp| UdpPath { is_bonded: true, ..udp });
        assert_eq!(Selector::default().select(Instant::now(), bonded).transport(), Kcp);
    }

    #[test]
    fn the_tolerance_for_late_responses_expires() {
        let path = |ms: u64| udp(30, if ms < 2500 { ms } else { ms.saturating_sub(200_000) });
        assert_eq!(changes(path)[3..], [(201_000, Tcp)]);
    }

    #[test]
    fn throttled_udp_is_avoided_and_named() {
        let throttle = Some(Throttle { to_target: false, bytes_per_s: 112_000 });
        let reason = Selector { throttle, ..Selector::default() }.select(Instant::now(), udp(30, 0));
        assert_eq!(reason.transport(), Tcp);
        assert_eq!(reason.to_string(), "UDP from the target peer is throttled to about 0.9 Mbit/s, and TCP is faster");
    }
}
