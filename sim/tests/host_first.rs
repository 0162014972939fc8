//! Tests what a route for everything leaves to plain routing on whole nodes: guest networks, and the host's own routes.

use arctic_core::{routing::NextHop, wire::ip::TCP};
use arctic_host::kernel::{
    Arrival, Blocked, Family, HostRoute, HostRouting, HostView, Link, Mac, Packet, UplinkFacts, Verdict,
};
use serde_json::json;
use sim::{Cluster, Nat, chaos::delivery::form, stolen::identity, twin_run};
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
/// The reconcilers poll the host's routes, and the watcher probes and confirms, each within 3 s.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);
const ROUTER: &str = "n2";
const WEB: &str = "192.0.2.80";
const INTERFACES: [(&str, &str); 3] = [("wan", "100.64.0.2/24"), ("lan", "10.1.1.1/24"), ("guest", "10.1.2.1/24")];

/// Forms a cluster whose router has a firewall, and then a route for everything.
fn router(seed: u64, rules: Vec<Blocked>) -> Cluster {
    let mut cluster = form(seed, [Nat::None; 2], "n3");
    let interfaces = (2..).zip(INTERFACES).map(|(index, (name, address))| {
        let addresses = [address.parse().unwrap()].into();
        let link = Link { name: name.into(), up: true, mac: Some(Mac([2; 6])), addresses, ..Link::default() };
        let default_routes = (name == "wan").then_some(Family::V4).into_iter().collect();
        UplinkFacts { index, link, default_routes, ..UplinkFacts::default() }
    });
    cluster.kernel(ROUTER).set_uplinks(interfaces.collect());
    cluster.kernel(ROUTER).load_firewall(rules);
    cluster.reload(ROUTER);
    cluster.run_for(5 * SECOND);

    cluster.act(|op| async move {
        let services = op.get(ROUTER, "/v1/services").await.expect(200);
        let mut all = services["services"].as_array().unwrap().iter();
        let own = identity(&op, ROUTER).await["peer_id"].clone();
        let service = all.find(|service| service["source_peer_id"] == own).unwrap();
        let path = format!("/v1/services/{}/routes", service["id"].as_str().unwrap());
        op.post(ROUTER, &path, json!({"routes": [{"dest_cidr": "0.0.0.0/0"}]})).await.expect(201);
    });
    cluster.run_for(NOTICED_WITHIN);
    cluster
}

/// Returns whether the router captures a connection from its LAN, and one from its guest network.
fn captured(cluster: &Cluster, dest: &str) -> [bool; 2] {
    [("lan", [10, 1, 1, 10]), ("guest", [10, 1, 2, 10])].map(|(interface, client)| {
        let syn = Packet {
            arrival: Arrival::Entered { interface: interface.into() },
            source: client.into(),
            dest: dest.parse().unwrap(),
            protocol: TCP,
            dest_port: 443,
            mark: 0,
            reply: false,
            opening: true,
            connection_mark: Some(0),
            transparent_socket: false,
        };
        let view = HostView { listener_v4: true, ..HostView::default() };
        matches!(cluster.kernel(ROUTER).classify(&syn, &view), Verdict::Captured { .. })
    })
}

fn without_tunnel(interface: &str) -> Vec<Blocked> {
    vec![Blocked::IntoTunnel(interface.into())]
}

#[test]
fn a_guest_stays_outside_through_restarts_of_the_firewall_and_the_agent() {
    twin_run("a_guest_stays_outside_through_restarts_of_the_firewall_and_the_agent", 1..2, |seed| {
        let mut cluster = router(seed, without_tunnel("guest"));
        assert_eq!(captured(&cluster, WEB), [true, false]);

        for stopped_for in [SECOND, 5 * SECOND, 40 * SECOND] {
            cluster.kernel(ROUTER).stop_firewall();
            cluster.run_for(stopped_for);
            cluster.kernel(ROUTER).load_firewall(without_tunnel("guest"));
            cluster.run_for(NOTICED_WITHIN);
            assert_eq!(captured(&cluster, WEB), [true, false], "after {stopped_for:?}");
        }

        cluster.crash(ROUTER);
        cluster.restart(ROUTER);
        cluster.run_for(NOTICED_WITHIN);
        assert_eq!(captured(&cluster, WEB), [true, false]);
    });
}

#[test]
fn the_firewall_can_end_an_exemption_but_never_begin_one() {
    twin_run("the_firewall_can_end_an_exemption_but_never_begin_one", 1..2, |seed| {
        let mut cluster = router(seed, without_tunnel("guest"));
        for rules in [vec![], without_tunnel("guest"), without_tunnel("lan")] {
            cluster.kernel(ROUTER).load_firewall(rules.clone());
            cluster.run_for(NOTICED_WITHIN);
            assert_eq!(captured(&cluster, WEB), [true, true], "{rules:?}");
        }
    });
}

#[test]
fn a_guest_that_may_not_reach_the_router_stays_outside_because_it_could_not_reach_the_proxy() {
    twin_run(
        "a_guest_that_may_not_reach_the_router_stays_outside_because_it_could_not_reach_the_proxy",
        1..2,
        |seed| {
            let mut cluster = router(seed, vec![Blocked::ToHost("guest".into())]);
            cluster.run_for(120 * SECOND);
            assert_eq!(captured(&cluster, WEB), [true, false]);

            cluster.kernel(ROUTER).load_firewall(vec![]);
            cluster.run_for(NOTICED_WITHIN);
            assert_eq!(captured(&cluster, WEB), [true, true]);
        },
    );
}

#[test]
fn a_route_for_everything_gives_way_to_a_route_of_the_host_while_that_exists() {
    twin_run("a_route_for_everything_gives_way_to_a_route_of_the_host_while_that_exists", 1..2, |seed| {
        let mut cluster = router(seed, vec![]);
        let next_hop = Some(NextHop { link: 3, gateway: Some([10, 1, 1, 2].into()) });
        let route = HostRoute { network: "192.0.2.0/24".parse().unwrap(), table: 254, next_hop, is_throw: false };

        for (routes, is_captured) in [(vec![route], false), (vec![], true)] {
            cluster.kernel(ROUTER).set_host_routing(HostRouting { routes, ..HostRouting::default() });
            cluster.run_for(NOTICED_WITHIN);
            assert_eq!(captured(&cluster, WEB), [is_captured; 2]);
            assert_eq!(captured(&cluster, "198.51.100.80"), [true; 2]);
        }
    });
}
