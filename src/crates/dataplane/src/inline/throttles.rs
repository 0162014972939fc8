//! Lets two inline servers with `carry_near` share what either has found out about throttled UDP.
//!
//! The receiver of a transfer notices a limit first, but only the sender can move the burst to `tcp`. Without the receiver's
//! finding, it would have to wait for that comparison to end, and then make its own.

use super::Running;
use arctic_core::{
    model::{Mono, PeerId},
    wire::inline::UdpLimit,
};
use arctic_host::env::Throttle;
use std::time::Duration;

/// How often a peer is told again while programs use the path, because the message may be lost.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// What a peer was last told.
#[derive(Default)]
pub(super) struct ToldThrottle {
    throttle: Option<Throttle>,
    repeat_at: Mono,
}

impl ToldThrottle {
    /// Returns the message for the peer, if one is due.
    pub(super) fn poll(&mut self, now: Mono, throttle: Option<Throttle>) -> Option<UdpLimit> {
        if throttle == self.throttle && now < self.repeat_at {
            return None;
        }
        *self = Self { throttle, repeat_at: now + REPEAT_INTERVAL };

        let limit = throttle.map(|found| UdpLimit { is_to_receiver: found.to_target, bytes_per_s: found.bytes_per_s });
        Some(limit.unwrap_or_default())
    }
}

/// Returns a peer's finding as this host sees it.
fn from_peer(UdpLimit { is_to_receiver, bytes_per_s }: UdpLimit) -> Option<Throttle> {
    (bytes_per_s > 0).then_some(Throttle { to_target: !is_to_receiver, bytes_per_s })
}

impl Running {
    pub(super) fn handle_udp_limit(&self, peer: PeerId, limit: UdpLimit) {
        self.source.chooser.set_peers_throttle(peer, from_peer(limit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // accepts: 127-2
    #[test]
    fn the_peer_learns_at_once_of_a_limit_and_of_its_end_and_is_reminded_each_second() {
        let found = Throttle { to_target: false, bytes_per_s: 280_000 };
        let mirrored = Throttle { to_target: true, ..found };
        let mut told = ToldThrottle::default();
        let mut learned =
            |ms, throttle| told.poll(Mono::default() + Duration::from_millis(ms), throttle).map(from_peer);

        assert_eq!(learned(0, None), Some(None));
        assert_eq!(learned(250, Some(found)), Some(Some(mirrored)));
        assert_eq!(learned(500, Some(found)), None);
        assert_eq!(learned(1250, Some(found)), Some(Some(mirrored)));
        assert_eq!(learned(1500, None), Some(None));
    }
}
