//! Tests the MACVLAN interfaces of services: creation, announcement to neighbours, repair, removal and conflicts.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use netns_tests::agent::http_get;
use netns_tests::cluster::Cluster;
use netns_tests::interfaces::{PRODUCT, World, link, sysctl, wait};
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{self, SERVER_NET, at};
use netns_tests::world::MIRROR_PORT;
use serde_json::Value;

const PARENT_ARP: &str = "net/ipv4/conf/to-client/arp_ignore";

fn mac_of_neighbour(host: &Host, address: &str) -> Option<String> {
    let shown = host.ip(&format!("neigh show {address}")).unwrap();
    let mut words = shown.split_whitespace().skip_while(|word| *word != "lladdr");
    words.nth(1).map(str::to_owned)
}

// accepts: 001-23, 001-24, 001-64, 002-59, 002-70
#[test]
fn an_interface_is_created_repaired_announced_and_removed_with_its_service() {
    require!(PRODUCT);
    let world = World::new("macvlan");
    let (london, client) = (&world.sites.london, &world.sites.client);
    let (id, name) = world.serve(&["--desired-ipv4", "10.71.1.50/24", "--desired-ipv6", "fd71:1::50/64"]);
    let complete = || link(london, &name).filter(|shown| shown.contains("fd71:1::50/64"));
    let shown = wait("the interface", complete);
    assert!(shown.contains("macvlan mode bridge") && shown.contains(&format!("alias arctic:{id}")), "{shown}");
    assert!(shown.contains("10.71.1.50/24") && shown.contains(&format!("{name}@to-client")), "{shown}");
    assert!(london.ip("link show").unwrap().contains(&name) && london.ip("addr show").unwrap().contains("10.71.1.50"));
    let mac =
        wait("the service reports its MAC address", || world.service(&id)["interface_mac"].as_str().map(str::to_owned));
    assert!(shown.contains(&format!("link/ether {mac}")), "{mac}");
    let service = world.service(&id);
    assert_eq!(
        (&service["interface_ipv4_cidr"], &service["interface_ipv6_cidr"]),
        (&"10.71.1.50/24".into(), &"fd71:1::50/64".into())
    );
    wait("the interface is applied", || (world.condition(&id)["status"] == "applied").then_some(()));
    let answers = || client.sh("ping -c1 -W2 10.71.1.50 && ping -c1 -W2 fd71:1::50").ok();
    wait("the interface's addresses respond", answers);

    // Neighbours with a stale MAC address must learn the new one. They send nothing to these addresses, so only an
    // announcement can update them.
    for (address, stale) in [("10.71.1.50", "02:00:00:00:00:99"), ("fd71:1::50", "02:00:00:00:00:98")] {
        client.ip(&format!("neigh replace {address} lladdr {stale} dev to-london nud stale")).unwrap();
    }
    london.ip(&format!("link delete {name}")).unwrap();
    wait("the repair", complete);
    for address in ["10.71.1.50", "fd71:1::50"] {
        let learned = || mac_of_neighbour(client, address).filter(|found| *found == mac);
        wait("the announcement", learned);
    }
    wait("the event", || world.journal("drift.repaired").into_iter().find(|l| l.contains("reconciler=network")));

    // The agent removes a leftover interface that has its alias. It also does not recreate an interface that is deleted
    // by hand together with its service.
    london.ip("link add link to-client name leftover type macvlan mode bridge").unwrap();
    london.ip("link set leftover alias arctic:svc_01ARZ3NDEKTSV4RRFFQ69G5FAV").unwrap();
    wait("the leftover interface is removed", || link(london, "leftover").is_none().then_some(()));
    world.cluster.operator.ok(&["services", "delete", &id, "--yes"]).unwrap();
    let _ = london.ip(&format!("link delete {name}"));
    world.cluster.operator.ok(&["cluster", "sync"]).unwrap();
    let nothing = || {
        let state = london.kernel_state().unwrap();
        (!state.contains(&name) && !state.contains(&id) && !state.contains("10.71.1.50")).then_some(())
    };
    wait("the service's kernel state is removed", nothing);
    std::thread::sleep(Duration::from_secs(1));
    assert!(nothing().is_some(), "the interface must not be recreated");

    // A clean shutdown removes the remaining interfaces.
    let (_, name) = world.serve(&["--desired-ipv4", "10.71.1.51/24"]);
    wait("the interface", || link(london, &name));
    let World { cluster: Cluster { london: agent, .. }, sites } = world;
    assert!(agent.stop().unwrap().success());
    assert!(link(&sites.london, &name).is_none());
}

// accepts: 001-25, 001-26, 001-28, 001-69, 002-24
#[test]
fn an_interface_that_cannot_be_created_is_skipped_with_a_reason_until_fixed() {
    require!(PRODUCT);
    let world = World::new("obstacles");
    let london = &world.sites.london;
    for family in ["-4", "-6"] {
        london.ip(&format!("{family} route del default")).unwrap();
    }
    let (id, name) = world.serve(&["--desired-ipv4", "172.31.7.1/24"]);
    let has = |reason: &'static str| {
        let (world, id) = (&world, &id);
        move || Some(world.condition(id)).filter(|c| c["reason"] == reason)
    };
    let condition = wait("no parent", has("NO_PARENT"));
    assert_eq!(condition["status"], "failed");
    assert!(link(london, &name).is_none());
    assert_eq!(world.service(&id)["interface_ipv4_cidr"], Value::Null);
    let lines = world.journal("reconciler=network");
    assert!(lines.iter().any(|l| l.contains(&id) && l.contains("PARENT_INTERFACE")), "{lines:?}");
    for reconciler in ["network", "firewall", "tproxy", "iptun"] {
        assert!(!world.journal(&format!("reconciler={reconciler}")).is_empty(), "{reconciler}");
    }
    let (status, body) = http_get(london, at(topology::LONDON_WAN, topology::API_PORT), "/readyz").unwrap();
    assert_eq!(status, 200, "a skipped service must not make the agent unready: {body}");
    assert!(body.contains("{\"name\":\"network\",\"status\":\"ok\""), "{body}");

    // Another program's device already has the interface's name.
    london.ip(&format!("link add {name} type bridge")).unwrap();
    let before = london.ip(&format!("-d link show {name}")).unwrap();
    london.route("default", "10.71.0.2").unwrap();
    wait("the name is taken", has("NAME_TAKEN"));
    assert_eq!(london.ip(&format!("-d link show {name}")).unwrap(), before);
    let lines = world.journal("netmgr");
    assert!(lines.iter().any(|l| l.contains(&id) && l.contains("another device")), "{lines:?}");
    london.ip(&format!("link delete {name}")).unwrap();
    let complete = || link(london, &name).filter(|shown| shown.contains("172.31.7.1/24"));
    let shown = wait("the interface", complete);
    assert!(shown.contains("@to-tokyo"), "the parent is the interface of the default route: {shown}");

    // Request an address that the host already has, and then one that another service has.
    for taken in ["10.71.1.1/24", "172.31.7.1/24"] {
        let (second, name) = world.serve(&["--desired-ipv4", taken]);
        let in_use = || Some(world.condition(&second)).filter(|c| c["reason"] == "ADDRESS_IN_USE");
        wait("the address is in use", in_use);
        assert!(link(london, &name).is_none());
    }
}

#[test]
fn a_neighbours_address_is_not_taken_and_a_single_mac_network_is_reported() {
    require!(PRODUCT);
    let world = World::new("conflict");
    let (client, london, tokyo) = (&world.sites.client, &world.sites.london, &world.sites.tokyo);
    let mac_of = |host: &Host, link: &str| {
        let shown = host.ip(&format!("-o link show {link}")).unwrap();
        shown.split("link/ether ").nth(1).unwrap().split(' ').next().unwrap().to_owned()
    };
    let of_client = mac_of(client, "to-london");
    let (id, name) = world.serve(&["--desired-ipv4", "10.71.1.2/24", "--desired-ipv6", "fd71:1::50/64"]);
    let has = |id: &str, reason: &'static str| {
        let (world, id) = (&world, id.to_owned());
        move || Some(world.condition(&id)).filter(|c| c["reason"] == reason)
    };
    let condition = wait("the conflict", has(&id, "ADDRESS_IN_USE"));
    assert!(
        condition["status"] == "failed" && condition["message"].as_str().unwrap().contains(&of_client),
        "{condition}"
    );
    let free = || link(london, &name).filter(|shown| shown.contains("fd71:1::50/64"));
    let shown = wait("the address that is free", free);
    assert!(!shown.contains("10.71.1.2/24"), "{shown}");
    let status = world.cluster.operator.run(&["status"]).unwrap();
    assert!(status.stdout.contains(&of_client), "{status:?}");
    world.cluster.operator.ok(&["services", "update", &id, "--desired-ipv4", "10.71.1.50/24"]).unwrap();
    wait("another address", || link(london, &name).filter(|shown| shown.contains("10.71.1.50/24")));

    // Imitate a cloud network, which accepts only the host's own MAC address.
    let of_london = mac_of(london, "to-tokyo");
    tokyo
        .sh(&format!(
            "nft 'add table netdev port; add chain netdev port in {{ type filter hook ingress device to-london priority 0; }}
                  add rule netdev port in ether saddr != {of_london} drop'"
        ))
        .unwrap();
    let (id, _) = world.serve(&["--desired-ipv4", "172.31.7.1/24"]);
    wait("the single-MAC network is reported", has(&id, "ONE_MAC_ONLY"));
}

#[test]
fn traffic_entering_a_service_interface_belongs_to_that_service_first() {
    require!(PRODUCT);
    let world = World::new("tier1");
    let (london, client) = (&world.sites.london, &world.sites.client);
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, MIRROR_PORT));
    let _mirror = TcpService::mirror(&world.sites.server, any).unwrap();
    let (whole, name) = world.serve(&["--desired-ipv4", "10.71.1.50/24", "--desired-ipv6", "fd71:1::50/64", "--wait"]);
    let rules = || london.sh("nft list table inet arctic").ok().filter(|t| t.contains(&format!("iifname \"{name}\"")));
    wait("the interface's rules", rules);
    let shown = wait("the interface", || link(london, &name).filter(|l| l.contains("fd71:1::50")));
    wait("the parent's setting", || (sysctl(london, PARENT_ARP).unwrap() == "1").then_some(()));

    // The client reaches the server's routed networks via the service interface, and its other networks via the host's
    // address.
    client.route(SERVER_NET, "10.71.1.50").unwrap();
    client.route("fd71:2::/64", "fd71:1::50").unwrap();
    let seen = |server: IpAddr| seen_from(client, at(server, MIRROR_PORT)).unwrap();
    assert_eq!(seen(topology::SERVER), topology::TOKYO_LAN);
    assert_eq!(seen(topology::SERVER_V6), "fd71:2::1".parse::<IpAddr>().unwrap());
    assert_eq!(seen(topology::SERVER_DIRECT), topology::CLIENT);
    assert_eq!(seen(topology::SERVER_DIRECT_V6), topology::CLIENT_V6);
    assert_eq!(world.opened(&whole), 2);
    let neighbour = mac_of_neighbour(client, "10.71.1.50").unwrap();
    assert!(shown.contains(&neighbour), "the parent responded to ARP for the interface: {neighbour}");

    // Another service gets a more specific route to the same destination.
    let operator = &world.cluster.operator;
    let plain: Value = operator.json(&["services", "create", "--target-peer", "tokyo"]).unwrap();
    let plain = plain["id"].as_str().unwrap();
    let exact = |service: &str| {
        let route = ["routes", "add", "--service", service, "--source-cidr", "10.71.1.2/32", "--wait", "--dest-cidr"];
        operator.ok(&[&route[..], &["10.71.2.2/32"]].concat()).unwrap();
        wait("the rule", || rules().filter(|t| t.contains(service)));
    };
    exact(plain);
    seen(topology::SERVER);
    assert_eq!((world.opened(&whole), world.opened(plain)), (3, 0), "the flow enters via the service interface");
    client.ip(&format!("route replace {SERVER_NET} via 10.71.1.1")).unwrap();
    seen(topology::SERVER);
    assert_eq!((world.opened(&whole), world.opened(plain)), (3, 1), "the flow enters via the host's address");
    let explained: Value = operator
        .json(&["routes", "explain", "--src", "10.71.1.2", "--dst", "10.71.2.2", "--dport", "80", "--iface", &name])
        .unwrap();
    assert_eq!(explained["service_id"], whole.as_str(), "{explained}");

    operator.ok(&["services", "delete", &whole, "--yes"]).unwrap();
    let restored = || (sysctl(london, PARENT_ARP).unwrap() == "0").then_some(());
    wait("the parent's setting", restored);
}

// accepts: 001-23
#[test]
fn a_dhcp_address_is_leased_renewed_recovered_after_a_repair_and_released() {
    require!(PRODUCT);
    let world = World::new("dhcp");
    let (london, tokyo) = (&world.sites.london, &world.sites.tokyo);
    let (id, name) = world.serve(&[]);
    let waiting = || Some(world.condition(&id)).filter(|c| c["reason"] == "NO_ADDRESS" && c["status"] == "pending");
    wait("no address", waiting);
    assert_eq!(world.service(&id)["interface_ipv4_cidr"], Value::Null);
    assert!(link(london, &name).unwrap().contains("@to-tokyo"), "the parent is the interface of the default route");

    // Start a DHCP server on the parent's link, with leases that are renewed after 5 s (T1). If a response is lost
    // because the interface is deleted, the client retries after 12 s (T2), much sooner than by default.
    tokyo.ip("address add 10.77.0.1/24 dev to-london").unwrap();
    let scratch = world.sites.lab.scratch();
    let log = scratch.join("dnsmasq.log");
    let mut server = tokyo.command("dnsmasq");
    server
        .args(["--conf-file=/dev/null", "--keep-in-foreground", "--port=0", "--interface=to-london", "--log-dhcp"])
        .args([
            "--bind-interfaces",
            "--dhcp-range=10.77.0.100,10.77.0.150,255.255.255.0,2m",
            "--dhcp-option=58,5",
            "--dhcp-option=59,12",
        ])
        .args(["--user=root", "--dhcp-authoritative"])
        // The pid file must never be a device such as /dev/null, because dnsmasq first removes the file of that name.
        .arg(format!("--pid-file={}", scratch.join("dnsmasq.pid").display()))
        .arg(format!("--dhcp-leasefile={}", scratch.join("leases").display()))
        .arg(format!("--log-facility={}", log.display()));
    let _server = tokyo.spawn(server).unwrap();
    let times = |word: &str| std::fs::read_to_string(&log).unwrap_or_default().matches(word).count();
    let leased = || {
        let shown = link(london, &name)?;
        let at = shown.find("inet 10.77.0.1")?;
        Some(shown[at + 5..].split(' ').next()?.to_owned())
    };
    let address = wait("the lease", leased);
    assert!(address.ends_with("/24"));
    wait("the service reports the leased address", || {
        (world.service(&id)["interface_ipv4_cidr"] == *address).then_some(())
    });
    wait("the interface is applied", || (world.condition(&id)["status"] == "applied").then_some(()));
    let acks = times("DHCPACK");
    wait("the renewal", || (times("DHCPACK") > acks).then_some(()));

    london.ip(&format!("link delete {name}")).unwrap();
    wait("the repair", || leased().filter(|again| *again == address));
    let acks = times("DHCPACK");
    wait("a renewal via the recreated interface", || (times("DHCPACK") > acks).then_some(()));

    world.cluster.operator.ok(&["services", "delete", &id, "--yes"]).unwrap();
    wait("the release", || (times("DHCPRELEASE") == 1).then_some(()));
    wait("the interface is removed", || link(london, &name).is_none().then_some(()));
}
