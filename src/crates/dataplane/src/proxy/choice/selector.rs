//! Chooses the transport of `auto` for one target peer, from what the session reports about UDP.

use crate::session::UdpHealth;
use arctic_core::model::{TrafficClass, Transport};
use arctic_host::env::Throttle;
use std::{fmt, time::Duration};

/// From this RTT on, `auto` uses `kcp`. On a shorter path, TCP recovers from loss too quickly for users to notice.
const FAR: Duration = Duration::from_millis(8);
/// Once `auto` has chosen `kcp` for a high RTT, it returns to `tcp` only below this RTT, so that the choice does not flap.
const NEAR: Duration = Duration::from_millis(6);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    NoSession,
    OnDemand,
    Silent,
    Near(Duration),
    Throttled(Throttle),
    Processor,
    Far(Duration),
    BypassesRelay,
    NoTcp,
    Bonded,
    Class(TrafficClass),
}

impl Reason {
    /// Makes flows of a class other than `Normal` use `kcp` despite a low RTT or a busy processor. Other reasons stand.
    pub(crate) fn for_class(self, class: TrafficClass) -> Self {
        if matches!(self, Self::Near(_) | Self::Processor) && class != TrafficClass::Normal {
            Self::Class(class)
        } else {
            self
        }
    }

    pub(crate) fn transport(self) -> Transport {
        if matches!(
            self,
            Self::Far(_) | Self::OnDemand | Self::BypassesRelay | Self::NoTcp | Self::Bonded | Self::Class(_)
        ) {
            Transport::Kcp
        } else {
            Transport::Tcp
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |round_trip: &Duration| round_trip.as_secs_f64() * 1e3;
        match self {
            Self::NoSession => f.write_str("the target peer does not respond over UDP"),
            Self::OnDemand => f.write_str("the first packet opens a session with the target peer"),
            Self::Silent => f.write_str("the target peer has stopped responding over UDP"),
            Self::Near(round_trip) => write!(f, "the RTT to the target peer is low ({:.1} ms)", ms(round_trip)),
            Self::Throttled(throttle) => write!(f, "{}, and TCP is faster", throttle.describe("the target peer")),
            Self::Processor => f.write_str("the path has no loss, and this host's processor limits kcp"),
            Self::Far(round_trip) => write!(f, "the RTT to the target peer is high ({:.0} ms)", ms(round_trip)),
            Self::Bonded => f.write_str("this host or the target peer has named uplinks, which only kcp can bond"),
            Self::Class(class) => write!(f, "the class {class} has an effect only with kcp"),
            Self::NoTcp => f.write_str("UDP reaches the target peer, whereas TCP does not"),
            Self::BypassesRelay => f.write_str("UDP reaches the target peer directly, whereas TCP needs a relay"),
        }
    }
}

#[derive(Default)]
pub(super) struct Selector {
    pub throttle: Option<Throttle>,
    /// What the target peer has found, if it is an inline server.
    pub peers_throttle: Option<Throttle>,
    is_far: bool,
}

impl Selector {
    /// Decides for a new flow. `udp` is `None` if there is no session with the target peer.
    pub(crate) fn select(&mut self, udp: Option<UdpHealth>) -> Reason {
        let Some(UdpHealth { round_trip, is_silent, is_blocked, bypasses_relay, lacks_tcp, is_bonded, .. }) = udp
        else {
            return Reason::NoSession;
        };
        // Bonding overrides all else, because a flow over `tcp` would stay on its uplink even if that is metered or fails.
        if is_bonded {
            return Reason::Bonded;
        }
        if is_silent || is_blocked {
            return Reason::Silent;
        }
        self.is_far = round_trip >= if self.is_far { NEAR } else { FAR };
        match self.throttle.or(self.peers_throttle) {
            _ if lacks_tcp => Reason::NoTcp,
            _ if !self.is_far && !bypasses_relay => Reason::Near(round_trip),
            Some(throttle) => Reason::Throttled(throttle),
            None if bypasses_relay => Reason::BypassesRelay,
            None if udp.is_some_and(|udp| udp.is_limited_by_processor) => Reason::Processor,
            None => Reason::Far(round_trip),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Transport::{Kcp, Tcp};

    fn udp(round_trip_ms: u64) -> UdpHealth {
        UdpHealth { round_trip: Duration::from_millis(round_trip_ms), ..UdpHealth::default() }
    }

    /// Returns what one selector chooses in each of a series of states.
    fn choices<const N: usize>(states: [UdpHealth; N]) -> [Transport; N] {
        let mut selector = Selector::default();
        states.map(|udp| selector.select(Some(udp)).transport())
    }

    #[test]
    fn high_rtt_peers_use_kcp_while_udp_works() {
        assert_eq!(Selector::default().select(None).transport(), Tcp);
        let (silent, blocked) = (UdpHealth { is_silent: true, ..udp(30) }, UdpHealth { is_blocked: true, ..udp(30) });
        assert_eq!(choices([udp(30), silent, blocked, udp(30)]), [Kcp, Tcp, Tcp, Kcp]);
    }

    #[test]
    fn an_rtt_that_wavers_around_the_threshold_causes_one_change() {
        assert_eq!(choices([7, 8, 7, 8, 5].map(udp)), [Tcp, Kcp, Kcp, Kcp, Tcp]);
    }

    #[test]
    fn a_near_peer_gets_kcp_if_tcp_would_need_a_relay_or_is_blocked() {
        assert_eq!(choices([UdpHealth { lacks_tcp: true, ..udp(1) }]), [Kcp]);
        assert_eq!(choices([UdpHealth { bypasses_relay: true, ..udp(1) }]), [Kcp]);
    }

    #[test]
    fn named_uplinks_get_kcp_even_during_an_outage() {
        let bonded = UdpHealth { is_bonded: true, ..udp(1) };
        let (silent, blocked) = (UdpHealth { is_silent: true, ..bonded }, UdpHealth { is_blocked: true, ..bonded });
        assert_eq!(choices([bonded, silent, bonded, blocked]), [Kcp; 4]);
    }

    #[test]
    fn a_processor_that_limits_kcp_gives_tcp_unless_only_kcp_can_do_the_job() {
        let limited = UdpHealth { is_limited_by_processor: true, ..udp(30) };
        let bonded = UdpHealth { is_bonded: true, ..limited };
        let (relayed, blocked) =
            (UdpHealth { bypasses_relay: true, ..limited }, UdpHealth { lacks_tcp: true, ..limited });
        assert_eq!(choices([limited, bonded, relayed, blocked, udp(30)]), [Tcp, Kcp, Kcp, Kcp, Kcp]);
        assert_eq!(Reason::Processor.for_class(TrafficClass::Background).transport(), Kcp);
    }

    #[test]
    fn throttled_udp_is_avoided_and_named() {
        let throttle = Some(Throttle { to_target: false, bytes_per_s: 112_000 });
        let reason = Selector { throttle, ..Selector::default() }.select(Some(udp(30)));
        assert_eq!(reason.transport(), Tcp);
        assert_eq!(reason.to_string(), "UDP from the target peer is throttled to about 0.9 Mbit/s, and TCP is faster");
    }
}
