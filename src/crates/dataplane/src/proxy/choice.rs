//! Chooses the transport for each new flow of an `auto` service (dataplane.md §2).

use crate::{
    kcp::{Kcp, UdpPath},
    snapshots::Snapshots,
};
use arctic_core::{model::Transport, routing::ForwardedService};
use std::time::Duration;

/// Below this RTT, `auto` uses TCP, because TCP then recovers from loss too quickly for users to notice.
const NEAR: Duration = Duration::from_millis(8);
/// The fixed part of the time without a kcp response from the target peer after which `auto` treats UDP as blocked and
/// uses `tcp`.
const SILENT: Duration = Duration::from_millis(500);
/// The number of RTTs, in addition to `SILENT`, that `auto` waits for a kcp response before it treats UDP as blocked.
const SILENT_ROUND_TRIPS: u32 = 3;

/// Returns the transport for a service's new flows. `auto` is resolved to `tcp` or `kcp`, based on the kcp session with
/// the service's current target peer.
pub(super) fn transport_of(service: &ForwardedService, forwarding: &Snapshots, kcp: &Kcp) -> Transport {
    if service.transport != Transport::Auto {
        return service.transport;
    }
    let key = forwarding.borrow().peers.get(&service.target).map(|path| path.x25519_key.0);
    choose(key.and_then(|key| kcp.health(&key))).0
}

/// Chooses `tcp` or `kcp` for a new flow of an `auto` service, and returns the reason to show to users. `udp` is the
/// health of the kcp session with the target peer, or `None` if there is no session.
pub(crate) fn choose(udp: Option<UdpPath>) -> (Transport, String) {
    let Some(UdpPath { round_trip, unanswered }) = udp else {
        return (Transport::Tcp, "the target peer does not respond over UDP".to_owned());
    };
    let ms = round_trip.as_secs_f64() * 1e3;
    if unanswered > SILENT + SILENT_ROUND_TRIPS * round_trip {
        (Transport::Tcp, "the target peer has stopped responding over UDP".to_owned())
    } else if round_trip < NEAR {
        (Transport::Tcp, format!("the RTT to the target peer is low ({ms:.1} ms)"))
    } else {
        (Transport::Kcp, format!("the RTT to the target peer is high ({ms:.0} ms)"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_rtt_peers_use_kcp_while_udp_works() {
        let ms = Duration::from_millis;
        let by = |round_trip, unanswered| choose(Some(UdpPath { round_trip, unanswered })).0;
        assert_eq!(choose(None).0, Transport::Tcp);
        assert_eq!(by(ms(1), ms(0)), Transport::Tcp);
        assert_eq!(by(ms(100), ms(0)), Transport::Kcp);
        assert_eq!(
            by(ms(600), ms(1_300)),
            Transport::Kcp,
            "two satellite RTTs without a response must not count as blocked"
        );
        assert_eq!(by(ms(100), ms(900)), Transport::Tcp);
    }
}
