//! Tests transparent mode: the server sees the client's own address, and the target host's settings are restored
//! afterwards.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use netns_tests::agent::Agent;
use netns_tests::cluster::{Cluster, wait_for_route};
use netns_tests::interfaces::{PRODUCT, World, link, sysctl, wait};
use netns_tests::lab::Host;
use netns_tests::probe::require;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{self, SERVER_NET, SERVER_NET_V6, TwoSites, at};

const MIRROR_PORT: u16 = 7000;
const FORWARDING: &str = "net/ipv4/ip_forward";
const STRICT: &str = "net/ipv4/conf/to-server/rp_filter";

/// Disables IP forwarding and enables strict reverse path filtering on the target host, so that the agent must change
/// both.
fn strict(sites: &TwoSites) {
    sites.tokyo.sysctl(FORWARDING, "0").unwrap();
    sites.tokyo.sysctl(STRICT, "1").unwrap();
}

fn settings(tokyo: &Host) -> (String, String) {
    (sysctl(tokyo, FORWARDING).unwrap(), sysctl(tokyo, STRICT).unwrap())
}

fn are(forwarding: &str, strict: &str) -> (String, String) {
    (forwarding.to_owned(), strict.to_owned())
}

/// Creates a transparent service for both of the server's networks, and returns its id.
fn serve(world: &World) -> String {
    let (id, name) = world.serve(&["--fully-transparent", "--desired-ipv4", "10.71.1.50/24"]);
    for net in [SERVER_NET, SERVER_NET_V6] {
        world.cluster.operator.ok(&["routes", "add", "--service", &id, "--dest-cidr", net, "--wait"]).unwrap();
        wait_for_route(&world.sites.london, net).unwrap();
    }
    wait("the interface", || link(&world.sites.london, &name).filter(|l| l.contains("10.71.1.50")));
    wait("the settings", || (settings(&world.sites.tokyo) == are("1", "2")).then_some(()));
    id
}

// accepts: 002-10
#[test]
fn the_server_sees_the_client_address_and_the_target_host_is_restored() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::prepared("transparent", strict);
    let (client, tokyo) = (&world.sites.client, &world.sites.tokyo);
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(&world.sites.server, any).unwrap();
    let seen = |server: IpAddr| seen_from(client, at(server, MIRROR_PORT)).unwrap();
    let id = serve(&world);
    // The flows run one after the other, because concurrent flows would need several client ports.
    for (n, (server, own)) in [(topology::SERVER, topology::CLIENT), (topology::SERVER_V6, topology::CLIENT_V6)]
        .repeat(2)
        .into_iter()
        .enumerate()
    {
        assert_eq!(seen(server), own);
        assert_eq!(world.opened(&id), n as u64 + 1, "the flow used the service");
    }
    // The client's address is also kept for flows that enter via the service interface.
    client.route(SERVER_NET, "10.71.1.50").unwrap();
    assert_eq!(seen(topology::SERVER), topology::CLIENT);
    assert_eq!(world.opened(&id), 5);

    world.cluster.operator.ok(&["services", "delete", &id, "--yes"]).unwrap();
    // IP forwarding stays enabled, because other programs may rely on it by now.
    let back = || (settings(tokyo) == are("1", "1")).then_some(());
    wait("the settings are restored", back);

    // After a crash, the agent still knows the original setting, and restores it at the next clean shutdown.
    serve(&world);
    let World { cluster: Cluster { tokyo: agent, london: _london, .. }, sites } = world;
    let files = netns_tests::agent::AgentSettings::new(sites.lab.scratch(), "tokyo");
    agent.kill().unwrap();
    assert_eq!(settings(&sites.tokyo), are("1", "2"));
    let agent = Agent::start(&sites.tokyo, files).unwrap();
    assert!(agent.stop().unwrap().success());
    assert_eq!(settings(&sites.tokyo), are("1", "1"));
}
