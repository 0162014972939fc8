//! Compares two servers with and without Arctic on a few generated pairs. `scripts/sweep --gateways --only servers` runs more.

use netns_tests::comparison::{Mode, ServerPair, Subject};
use netns_tests::deadline::take_priority;
use netns_tests::world::PRODUCT;

#[test]
fn two_inline_servers_see_what_they_see_by_plain_routing() {
    require!(PRODUCT);
    // If a reload has to wait for a processor until the capture's lease has ended, the traffic takes the wire.
    take_priority();

    // The first seed has a reload, a stop and the recovery. The second has a new address and a kill.
    for seed in [5, 8] {
        let pair = ServerPair::run(seed, Subject::default());
        assert!(pair.passed(), "{pair}");
    }
}

/// These tests wait for the probes that are lost.
mod slow {
    use super::*;

    /// The server's firewall saves and restores the whole fwmark, and its SYN-ACK is lost.
    #[test]
    fn a_saved_fwmark_does_not_keep_a_connection_from_the_wire() {
        require!(PRODUCT);
        take_priority();
        let pair = ServerPair::run(611_098_830, Subject::default());
        assert!(pair.is_configured_with("ct mark != 0 meta mark set ct mark"), "the seed must generate that firewall");
        assert!(pair.passed(), "{pair}");
    }

    /// The limit on UDP dropped the last ACK of a handshake with `synproxy`.
    #[test]
    fn a_connection_opens_through_synproxy_although_the_session_loses_packets() {
        require!(PRODUCT);
        let pair = ServerPair::run(736_000_028, Subject::default());
        assert!(pair.is_configured_with("synproxy"), "the seed must generate that firewall");
        assert!(pair.passed(), "{pair}");
    }

    /// The kernel's `synproxy` dropped the IPv6 segments that the agent delivered.
    #[test]
    fn synproxy_works_in_both_families() {
        require!(PRODUCT);
        let pair = ServerPair::run(611_098_831, Subject::default());
        assert!(pair.is_configured_with("has_synproxy: true"), "the seed must generate `synproxy`");
        assert!(pair.passed(), "{pair}");
    }

    /// The peer is behind NAT, and its replies on the wire made this host's own flow look like another machine's.
    #[test]
    fn a_flow_that_began_in_an_outage_is_carried_afterwards() {
        require!(PRODUCT);
        let pair = ServerPair::run(722_700_004, Subject::default());
        assert!(pair.passed(), "{pair}");
    }

    #[test]
    fn the_comparison_finds_how_a_tunnel_differs_from_the_wire() {
        require!(PRODUCT);
        let pair = ServerPair::run(1, Subject { mode: Mode::HostToHost, ..Subject::default() });
        for subject in ["a filter rule", "bound to its uplink", "in clear"] {
            assert!(pair.differences().iter().any(|line| line.contains(subject)), "nothing concerns {subject}: {pair}");
        }
    }
}
