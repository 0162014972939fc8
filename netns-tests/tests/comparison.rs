//! Compares Arctic with a plain routed interface on a few generated gateways, and watches their uplinks for leaks.
//! `scripts/sweep --gateways` runs more.

use std::collections::BTreeSet;
use std::thread;

use netns_tests::comparison::{Comparison, KNOWN, Offloading, Scope, Witness};
use netns_tests::world::PRODUCT;

/// Together, these seeds show every known difference, so a row that is no longer true fails the test.
const SEEDS: [u64; 5] = [4, 6, 10, 13, 14];
/// Together, these seeds draw every kind of disturbance.
const WITNESS_SEEDS: [u64; 4] = [4, 8, 27, 31];
const DISTURBANCE_KINDS: usize = 12;

#[test]
fn a_route_through_arctic_differs_from_plain_routing_in_exactly_the_known_ways() {
    require!(PRODUCT);
    let mut seen = BTreeSet::new();
    for seed in SEEDS {
        let comparison = Comparison::run(seed, Scope::Probes);
        assert!(comparison.passed(), "{comparison}");
        seen.extend(comparison.findings.known);
    }
    assert_eq!(seen, KNOWN.iter().map(|known| known.row).collect());
}

#[test]
fn routes_for_everything_and_the_rules_of_mwan3_add_no_difference() {
    require!(PRODUCT);
    // These seeds have routes for everything, the rules of mwan3, and both.
    for seed in [3, 7, 6] {
        let comparison = Comparison::run(seed, Scope::Probes);
        assert!(comparison.passed(), "{comparison}");
    }
}

#[test]
fn tcp_as_packets_has_none_of_the_differences_of_the_proxy() {
    require!(PRODUCT);
    // Together, these seeds have a route for everything, the rules of mwan3 and a fail-closed service.
    for seed in [5, 8, 11, 12] {
        let comparison = Comparison::run(seed, Scope::Probes);
        assert!(comparison.passed(), "{comparison}");
    }
}

#[test]
fn tcp_as_packets_outlasts_an_icmp_error_whose_fwmark_a_firewall_saves_and_a_client_can_keep_its_port() {
    require!(PRODUCT);
    let comparison = Comparison::run(77_010, Scope::Probes);
    assert!(comparison.passed(), "{comparison}");
}

#[test]
fn an_icmp_error_reaches_a_server_that_has_the_first_address_of_a_held_network() {
    require!(PRODUCT);
    let comparison = Comparison::run(322_200_013, Scope::Probes);
    assert!(comparison.passed(), "{comparison}");
}

#[test]
fn replies_to_a_flow_from_the_tunnel_are_carried_although_postrouting_overwrites_its_mark() {
    require!(PRODUCT);
    let comparison = Comparison::run(3_884_033_116, Scope::Probes);
    assert!(comparison.passed(), "{comparison}");
}

#[test]
fn test_finds_an_input_rule_that_drops_the_segments_from_a_bridge_with_br_netfilter() {
    require!(PRODUCT);
    for seed in [9_920_007, 9_920_008] {
        let comparison = Comparison::run(seed, Scope::Probes);
        assert!(comparison.passed(), "{comparison}");
    }
}

#[test]
fn the_seeds_that_the_comparison_once_misjudged_pass() {
    require!(PRODUCT);
    // Two have a route for everything, with a closed port and a rule against spoofing. The last has mwan3 and a strict rp_filter.
    for seed in [3_884_033_118, 3_884_033_136, 3_884_033_141] {
        let comparison = Comparison::run(seed, Scope::Probes);
        assert!(comparison.passed(), "{comparison}");
    }
}

#[test]
fn nothing_leaves_in_clear_whatever_disturbs_the_gateway() {
    require!(PRODUCT);
    let witnesses = thread::scope(|scope| {
        let threads = WITNESS_SEEDS.map(|seed| scope.spawn(move || Witness::run(seed, Offloading::Off)));
        threads.map(|thread| thread.join().unwrap())
    });
    for witness in &witnesses {
        assert!(witness.passed(), "{witness}");
    }
    let kinds: BTreeSet<_> = witnesses.iter().flat_map(Witness::disturbances).collect();
    assert_eq!(kinds.len(), DISTURBANCE_KINDS, "the seeds draw only {kinds:?}");
}

#[test]
fn the_seeds_that_once_showed_a_leak_show_none() {
    require!(PRODUCT);
    for seed in
        [310_042, 310_060, 310_064, 310_077, 552_042, 904_171, 322_200_044, 322_200_053, 522_200_014, 822_600_027]
    {
        let witness = Witness::run(seed, Offloading::Off);
        assert!(witness.passed(), "{witness}");
    }
}

#[test]
fn the_guide_lists_exactly_the_known_differences() {
    let guide = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/limits.md")).unwrap();
    let rows = guide.lines().skip_while(|line| !line.starts_with("| Difference |")).skip(2);
    let listed: Vec<_> = rows.map_while(|row| row.split('|').nth(1)).map(str::trim).collect();
    assert_eq!(listed, KNOWN.iter().map(|known| known.row).collect::<Vec<_>>());
}

#[test]
fn the_guide_offers_tcp_as_packets_for_exactly_the_differences_that_it_cures() {
    let guide = include_str!("../../docs/guide/limits.md");
    for known in KNOWN {
        let row = guide.lines().find(|line| line.starts_with(&format!("| {}", known.row))).unwrap();
        assert_eq!(row.contains("TCP as packets"), !known.remains_with_packets(), "{row}");
    }
}

/// These tests mostly wait: for an interface to return, for verdicts to expire, or for a minute to pass.
mod slow {
    use netns_tests::agent::arctic_binary;
    use netns_tests::comparison::{Event, Side, Trouble};

    use super::*;

    fn assert_survives(events: &[Event], sides: &[Side]) {
        let troubles = sides.iter().flat_map(|&side| events.iter().map(move |&event| Trouble { event, side }));
        let comparison = Comparison::run(SEEDS[0], Scope::Troubles(troubles.collect()));
        assert!(comparison.passed(), "{comparison}");
    }

    #[test]
    fn connections_survive_the_ordinary_troubles_of_the_source() {
        require!(PRODUCT);
        assert_survives(&Event::CHEAP, &[Side::Source]);
    }

    #[test]
    fn connections_survive_the_ordinary_troubles_of_the_target() {
        require!(PRODUCT);
        assert_survives(&Event::CHEAP, &[Side::Target]);
    }

    #[test]
    fn connections_survive_a_full_conntrack_table() {
        require!(PRODUCT);
        assert_survives(&[Event::FullConntrackTable], &[Side::Source, Side::Target]);
    }

    #[test]
    fn a_quiet_minute_loses_no_query() {
        require!(PRODUCT);
        assert_survives(&[Event::QuietMinute], &[Side::Target]);
    }

    #[test]
    fn an_upgrade_to_the_same_program_stops_nothing() {
        require!(PRODUCT);
        let comparison = Comparison::run(SEEDS[0], Scope::UpgradeFrom(arctic_binary().unwrap()));
        assert!(comparison.passed(), "{comparison}");
    }
}
