//! By which transport the next flow goes of a service that leaves the choice to the agent (`auto`, dataplane.md §2).

use crate::{
    kcp::{Kcp, UdpPath},
    snapshots::Snapshots,
};
use arctic_core::{model::Transport, routing::ForwardedService};
use std::time::Duration;

/// On a shorter path TCP has repaired a loss before anybody notices.
const NEAR: Duration = Duration::from_millis(8);
/// Nothing comes back by UDP for so long, and for so many round trips.
const SILENT: Duration = Duration::from_millis(500);
const SILENT_ROUND_TRIPS: u32 = 3;

/// The transport that new flows of a service use.
pub(super) fn transport_of(service: &ForwardedService, forwarding: &Snapshots, kcp: &Kcp) -> Transport {
    if service.transport != Transport::Auto {
        return service.transport;
    }
    let key = forwarding.borrow().peers.get(&service.target).map(|path| path.x25519_key.0);
    choose(key.and_then(|key| kcp.health(&key))).0
}

/// The transport, and why.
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
    fn far_peers_are_reached_by_kcp_while_it_gets_through() {
        let ms = Duration::from_millis;
        let by = |round_trip, unanswered| choose(Some(UdpPath { round_trip, unanswered })).0;
        assert_eq!(choose(None).0, Transport::Tcp);
        assert_eq!(by(ms(1), ms(0)), Transport::Tcp);
        assert_eq!(by(ms(100), ms(0)), Transport::Kcp);
        assert_eq!(by(ms(600), ms(1_300)), Transport::Kcp, "two round trips of a satellite are no silence");
        assert_eq!(by(ms(100), ms(900)), Transport::Tcp);
    }
}
