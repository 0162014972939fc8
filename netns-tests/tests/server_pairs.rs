//! Compares two servers with and without Arctic on a few generated pairs. `scripts/sweep --gateways --only servers` runs more.

use netns_tests::comparison::{Mode, ServerPair, Subject};
use netns_tests::world::PRODUCT;

/// These tests wait for the probes that are lost.
mod slow {
    use super::*;

    #[test]
    fn the_comparison_finds_how_a_tunnel_differs_from_the_wire() {
        require!(PRODUCT);
        let pair = ServerPair::run(1, Subject { mode: Mode::HostToHost, program: None });
        for subject in ["a filter rule", "bound to its uplink", "in clear"] {
            assert!(pair.differences().iter().any(|line| line.contains(subject)), "nothing concerns {subject}: {pair}");
        }
    }
}
