//! Tests that `arctic flows` names the bottleneck that a test has planted (dataplane.md §13).

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::bottleneck::{Bottleneck, Case, SERVER_TIME, explained};
use netns_tests::deadline::{poll, take_priority};
use netns_tests::lab::Lab;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{Profile, SERVER, SERVER_NET, TOKYO_LAN, ThreeSites, at};
use netns_tests::wan::{Wan, path::Conditions};
use netns_tests::world::{BULK_PORT, DEADLINE, MIRROR_PORT, PRODUCT, World, metric, wait};
use netns_tests::{bulk, cluster};
use serde_json::Value;

const LINK: Profile = Profile { name: "narrow", rtt: Duration::from_millis(80), rate_mbps: Some(5), ..Profile::CLEAN };
/// How long a flow runs before it is judged. By then its buffers have filled, which took the path's time.
const OBSERVED_FOR: Duration = Duration::from_secs(7);
const PERCENT_MIN: u64 = 60;
/// The rate of a slow client or server.
const SLOW_MBPS: f64 = 0.5;

fn world(name: &str, profile: Profile) -> World {
    take_priority();
    let world = World::new(name, profile);
    world.wait_until_carried(DEADLINE);
    world
}

/// Requires the right verdict from both agents while the flow is open, and from london after it has ended. Returns the
/// ended flow.
fn check(world: &mut World, case: Case) -> Value {
    let planted = case.plant(world).unwrap();
    let (client, operator) = (planted.client.clone(), &world.cluster.operator);
    let judged = |peer, state| -> Result<Value> {
        let flow = explained(operator, &client, peer)?;
        ensure!(flow["state"] == state && flow["caveat"].is_null(), "{flow}");
        Ok(flow)
    };
    wait(&format!("the verdict on {case:?}"), DEADLINE, || {
        ensure!(planted.started.elapsed() >= OBSERVED_FOR, "the flow has only just begun");
        for peer in ["london", "tokyo"] {
            let flow = judged(peer, "open")?;
            println!("{case:?} at {peer} after {:.1?}: {}", planted.started.elapsed(), flow["waits"]);
            ensure!(flow["waits_for"] == case.bottleneck.verdict(), "{flow}");
            ensure!(flow["waits"][0]["percent"].as_u64() >= Some(PERCENT_MIN), "{flow}");
        }
        Ok(())
    });
    drop(planted);
    let ended = poll(DEADLINE, || judged("london", "ended")).unwrap();
    println!("{case:?} has ended: {}", ended["waits"]);
    assert_eq!(ended["waits_for"], case.bottleneck.verdict(), "{case:?}: {ended}");
    ended
}

#[test]
fn a_slow_server_is_named_by_both_agents_and_counted_in_the_metric() {
    require!(PRODUCT);
    let mut world = world("waits", LINK);
    let flow = check(&mut world, Case { bottleneck: Bottleneck::Server(SLOW_MBPS), is_download: true, is_kcp: true });
    let details = world.cluster.operator.ok(&["flows", "--explain", flow["client"].as_str().unwrap()]).unwrap();
    assert!(details.contains("Waits for  the server, ") && details.contains("Arctic cannot"), "{details}");
    let seconds = |cause| metric(&world.sites.tokyo, "arctic_service_wait_seconds_total", &[&world.kcp, cause]);
    assert!(seconds("cause=\"server\"") > seconds("cause=\"path\""));
}

mod slow {
    use super::*;

    /// Checks a bottleneck in both directions and by both transports.
    fn check_all(world: &mut World, bottleneck: Bottleneck) -> [Value; 4] {
        [(true, true), (true, false), (false, true), (false, false)]
            .map(|(is_download, is_kcp)| check(world, Case { bottleneck, is_download, is_kcp }))
    }

    #[test]
    fn a_slow_client_a_slow_server_and_a_bandwidth_limit_are_named() {
        require!(PRODUCT);
        let mut world = world("waits-ends", LINK);
        for bottleneck in [Bottleneck::Client(SLOW_MBPS), Bottleneck::Server(SLOW_MBPS), Bottleneck::Limit(1)] {
            check_all(&mut world, bottleneck);
        }
    }

    #[test]
    fn a_slow_path_is_told_from_round_trips_and_from_the_servers_own_time() {
        require!(PRODUCT);
        let mut world = world("waits-path", LINK);
        for flow in check_all(&mut world, Bottleneck::RoundTrips) {
            let response = Duration::from_secs_f64(flow["server_response_ms"].as_f64().unwrap() / 1e3);
            assert!((SERVER_TIME..LINK.rtt).contains(&response), "{flow}");
        }
        check_all(&mut world, Bottleneck::Path);
    }

    // accepts: 118-4
    #[test]
    fn both_agents_name_a_policer_that_slows_a_service_fixed_to_kcp() {
        require!(PRODUCT);
        let mut world = world("waits-policer", LINK);
        let policer = "table inet police { chain input { type filter hook input priority 0; policy accept; \
            meta l4proto udp limit rate over 250 kbytes/second burst 32 kbytes drop; }; }";
        world.sites.london.sh(&format!("nft '{policer}'")).unwrap();

        let planted = Case { bottleneck: Bottleneck::Path, is_download: true, is_kcp: true }.plant(&mut world).unwrap();
        for peer in ["london", "tokyo"] {
            wait("the verdict names the policer", DEADLINE, || {
                let flow = explained(&world.cluster.operator, &planted.client, peer)?;
                let advice = flow["advice"].as_str().unwrap_or_default();
                ensure!(advice.contains("from tokyo to london seems to be throttled"), "{flow}");
                Ok(())
            });
        }
    }

    // accepts: 118-4
    #[test]
    fn a_better_way_through_a_third_member_is_named_with_commands_that_work() {
        require!(PRODUCT);
        take_priority();
        let mut sites = ThreeSites::build(Lab::new("waits-hub").unwrap()).unwrap();
        let server = sites.lab.host("server").unwrap();
        let ThreeSites { london, tokyo, oslo, lab, .. } = &sites;
        lab.veth(tokyo, &server, &["10.71.2.1/24"], &["10.71.2.2/24"]).unwrap();
        let _bulk = bulk::server(&server, at(SERVER, BULK_PORT)).unwrap();
        let _mirror = TcpService::mirror(&server, at(SERVER, MIRROR_PORT)).unwrap();

        let poor = Conditions { delay: Duration::from_millis(100), rate_bps: Some(2_000_000), ..Conditions::default() };
        let _direct = Wan::connect((london, &["10.71.0.1/24"]), (tokyo, &["10.71.0.2/24"]), poor, 1).unwrap();
        london.route(&ThreeSites::TOKYO.to_string(), "10.71.0.2").unwrap();
        tokyo.route(&ThreeSites::LONDON.to_string(), "10.71.0.1").unwrap();

        let (_agents, [_, operator, _]) = cluster::form(lab, [oslo, london, tokyo]);
        wait("london knows tokyo", DEADLINE, || {
            let peer: Value = operator.json(&["peers", "get", "tokyo"])?;
            ensure!(peer["status"] == "healthy", "{peer}");
            Ok(())
        });
        cluster::serve_with(&operator, &["--transport", "kcp"], &[SERVER_NET]).unwrap();

        let hub = thread::scope(|scope| {
            scope.spawn(|| bulk::download(london, at(SERVER, BULK_PORT), "cubic", 2 * OBSERVED_FOR).unwrap());
            let suggested = poll(2 * OBSERVED_FOR, || {
                let flows: Value = operator.json(&["flows", "--state", "open"])?;
                flows[0].get("hub").cloned().with_context(|| flows.to_string())
            });
            suggested.unwrap()
        });
        assert_eq!(hub["peer_name"], "oslo");

        for command in hub["commands"].as_array().unwrap() {
            operator.ok(&Vec::from_iter(command.as_str().unwrap().split(' ').skip(1))).unwrap();
        }
        assert_eq!(seen_from(london, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN);
        let at_hub: Vec<Value> = operator.json(&["flows", "--peer", "oslo"]).unwrap();
        assert!(at_hub.iter().any(|flow| flow["target_peer_name"] == "tokyo"), "{at_hub:?}");
    }

    #[test]
    fn the_gateway_that_lacks_processor_time_is_named() {
        require!(PRODUCT);
        let mut world = world("waits-processor", Profile::CLEAN);
        for bottleneck in [Bottleneck::SourceProcessor(10), Bottleneck::TargetProcessor(10)] {
            check_all(&mut world, bottleneck);
        }
    }
}
