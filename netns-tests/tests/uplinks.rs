//! Tests a host with several uplinks, each behind NAT. The crate `arctic-links` tests rates and pauses in virtual time.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};

use anyhow::ensure;
use arctic_links::Link;
use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::bulk::fetch_exactly;
use netns_tests::cluster::{Cluster, up_and_join};
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab};
use netns_tests::topology::{SERVER, SERVER_DIRECT, TwoSites, at};
use netns_tests::uplinks::{Family, TOKYO_PUBLIC, UPLINKS, build, form_cluster, received_bytes, wait_for_states};
use netns_tests::vendor::default_license;
use netns_tests::wan::{Direction, Wan};
use netns_tests::world::{BULK_PORT, DEADLINE, DNS, ECHO_PORT, PRODUCT, SHORT, World, is_carried, metric, wait};
use serde_json::Value;

const SAT: &str = UPLINKS[0];
const LTE: &str = UPLINKS[1];
const FILE_BYTES: u64 = 2_000_000;

pub(crate) fn site(name: &str, uplinks: usize, family: Family) -> (World, Vec<Wan>) {
    let links = [40, 60, 20].map(|rtt_ms| Link::constant("uplink", 8.0, rtt_ms));
    let (sites, wans) = build(Lab::new(name).unwrap(), &links[..uplinks], family).unwrap();
    let license = default_license(sites.lab.scratch());
    let cluster = form_cluster(&sites, &license).unwrap();
    (World::of(sites, cluster), wans)
}

fn host<'a>(sites: &'a TwoSites, name: &str) -> &'a Host {
    sites.lab.hosts().iter().find(|host| host.name() == name).unwrap()
}

fn add(world: &World, arguments: &[&str]) {
    world.cluster.operator.ok(&[&["uplinks", "add"], arguments].concat()).unwrap();
}

#[track_caller]
fn expect(world: &World, states: &[&str]) -> Vec<Value> {
    wait_for_states(&world.cluster.operator, states).unwrap()
}

#[track_caller]
fn wait_until_carried(world: &World) {
    wait("everything is carried", DEADLINE, || is_carried(&world.sites.client));
}

/// Downloads a file by `kcp`, and returns the bytes that each uplink delivered meanwhile.
fn fetch(world: &World, wans: &[Wan]) -> Vec<u64> {
    let before: Vec<u64> = wans.iter().map(received_bytes).collect();
    fetch_exactly(&world.sites.client, at(SERVER_DIRECT, BULK_PORT), 1, FILE_BYTES).unwrap();
    wans.iter().zip(before).map(|(wan, before)| received_bytes(wan) - before).collect()
}

fn open_echo(world: &World) -> TcpStream {
    let stream =
        world.sites.client.run(|| TcpStream::connect_timeout(&at(SERVER_DIRECT, ECHO_PORT), DEADLINE)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    echo(&stream);
    stream
}

#[track_caller]
fn echo(mut stream: &TcpStream) {
    let mut reply = [0; 5];
    stream.write_all(b"hello").unwrap();
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"hello");
}

fn bonds_and_fails_over(name: &str, family: Family) {
    let (world, wans) = site(name, 3, family);
    let count = format!("oifname {} meta l4proto {{ tcp, udp }} counter", UPLINKS[2]);
    let table = format!("table inet unnamed {{ chain sent {{ type filter hook postrouting priority 0; {count}; }}; }}");
    world.sites.london.sh(&format!("nft '{table}'")).unwrap();
    let operator = &world.cluster.operator;
    [SAT, LTE].into_iter().for_each(|uplink| add(&world, &[uplink]));
    expect(&world, &["active", "active"]);
    wait_until_carried(&world);
    let shares = fetch(&world, &wans);
    assert!(shares[..2].iter().all(|bytes| *bytes > FILE_BYTES / 20), "one flow uses both uplinks: {shares:?}");

    let open = open_echo(&world);
    for (cut, states) in [(0, ["silent", "active"]), (1, ["active", "silent"])] {
        wans[cut].cut();
        echo(&open);
        fetch(&world, &wans);
        assert_eq!(expect(&world, &states)[1 - cut]["preferred"], true);
        // New flows by `tcp` and the IP tunnel follow, and so does the cluster's own traffic.
        wait_until_carried(&world);
        let network = format!("10.9{cut}.0.0/16");
        operator.ok(&["routes", "add", "--service", &world.kcp, "--dest-cidr", &network, "--wait"]).unwrap();
        assert_eq!(metric(&world.sites.london, "arctic_uplink_up", &[UPLINKS[cut]]), 0);
        assert_eq!(metric(&world.sites.london, "arctic_uplink_up", &[UPLINKS[1 - cut]]), 1);
        wans[cut].heal();
        expect(&world, &["active", "active"]);
    }
    echo(&open);
    let events = operator.ok(&["events", "--type", "uplink.*"]).unwrap();
    assert!(events.contains("uplink.switched") && events.contains("silent"), "{events}");
    let unnamed = world.sites.london.sh("nft list table inet unnamed").unwrap();
    assert!(unnamed.contains("packets 0 "), "an interface that is not named stays unused: {unnamed}");
}

#[test]
fn one_flow_uses_both_uplinks_and_all_traffic_survives_a_silent_cut_of_either() {
    require!(PRODUCT);
    bonds_and_fails_over("uplinks", Family::V4);
}

#[test]
fn uplinks_bond_and_fail_over_with_ipv6_too() {
    require!(PRODUCT);
    bonds_and_fails_over("uplinks-v6", Family::V6);
}

#[test]
fn a_backup_uplink_takes_over_until_its_allowance_is_used_up_and_the_count_survives_a_restart() {
    require!(PRODUCT);
    let (mut world, wans) = site("uplinks-backup", 2, Family::V4);
    add(&world, &[SAT]);
    add(&world, &[LTE, "--role", "backup", "--allowance", "1GB"]);
    expect(&world, &["active", "standby"]);
    let open = open_echo(&world);
    wans[0].cut();
    assert!(fetch(&world, &wans)[1] >= FILE_BYTES);
    echo(&open);
    wans[0].heal();
    expect(&world, &["active", "standby"]);

    world.cluster.operator.ok(&["uplinks", "update", LTE, "--allowance", "1MB"]).unwrap();
    expect(&world, &["active", "exhausted"]);
    let settings = world.cluster.london.settings().clone();
    world.cluster.london.stop().unwrap();
    world.cluster.london = Agent::start(&world.sites.london, settings).unwrap();
    let uplinks = expect(&world, &["active", "exhausted"]);
    assert!(uplinks[1]["used_bytes"].as_u64().unwrap() >= FILE_BYTES, "{uplinks:?}");
    wait_until_carried(&world);
}

#[test]
fn the_head_office_sees_a_dead_uplink_and_raises_a_used_up_allowance_through_the_reserve() {
    require!(PRODUCT);
    let (mut world, wans) = site("uplinks-reserve", 2, Family::V4);
    let office = Cli::new(&world.sites.tokyo, &world.sites.lab.scratch().join("tokyo-operator")).unwrap();
    let sees = |command: &[&str], text: &str| {
        wait(text, DEADLINE, || {
            let shown = office.run(command)?.stdout;
            ensure!(shown.contains(text), "{shown}");
            Ok(())
        })
    };
    let allow = |size: &str| office.ok(&["uplinks", "update", LTE, "--allowance", size, "--peer", "london"]);
    add(&world, &[SAT]);
    add(&world, &[LTE, "--role", "backup", "--allowance", "1GB"]);
    expect(&world, &["active", "standby"]);
    wans[0].cut();
    fetch(&world, &wans);
    wait_until_carried(&world);
    sees(&["status"], "london: no peer responds over UDP through uplink wan-sat");
    sees(&["api", "GET", "/metrics", "--peer", "london"], "arctic_uplink_up{uplink=\"wan-sat\",role=\"primary\"} 0");
    let used = expect(&world, &["silent", "active"])[1]["used_bytes"].as_u64().unwrap();
    allow(&format!("{}B", used * 6 / 5)).unwrap();
    sees(&["doctor", "--all"], "uplink wan-lte has passed 80 %");

    add(&world, &[LTE, "--allowance", "1MB"]);
    sees(&["doctor", "--all"], "london (on its reserve)");
    for server in [SERVER, SERVER_DIRECT] {
        let echoed = world.sites.client.run(|| {
            let mut stream = TcpStream::connect_timeout(&at(server, ECHO_PORT), SHORT)?;
            stream.set_read_timeout(Some(SHORT))?;
            stream.write_all(b"hello")?;
            stream.read_exact(&mut [0; 5])
        });
        assert!(echoed.is_err(), "the reserve has carried a flow to {server}");
    }
    let settings = world.cluster.london.settings().clone();
    world.cluster.london.stop().unwrap();
    world.cluster.london = Agent::start(&world.sites.london, settings).unwrap();
    wait("the allowance is raised", DEADLINE, || allow("1GB").map(drop));
    wait_until_carried(&world);
}

#[test]
fn a_peer_that_ends_during_an_outage_casts_no_doubt_on_the_uplinks() {
    require!(PRODUCT);
    let (world, wans) = site("uplinks-unheard", 1, Family::V4);
    add(&world, &[SAT]);
    expect(&world, &["active"]);
    wans[0].cut();
    world.cluster.tokyo.stop().unwrap();
    wans[0].heal();
    wait("only the peer is blamed", DEADLINE, || {
        let is_judged = !world.cluster.operator.ok(&["uplinks", "list"])?.contains("active");
        let checks = world.cluster.operator.run(&["doctor"])?.stdout;
        ensure!(is_judged && checks.contains("path.api") && !checks.contains("uplink.state"), "{checks}");
        Ok(())
    });
}

#[test]
fn an_unusable_uplink_is_explained_and_the_other_one_goes_on() {
    require!(PRODUCT);
    let (world, mut wans) = site("uplinks-faults", 2, Family::V4);
    let (operator, london) = (&world.cluster.operator, &world.sites.london);
    let refusal =
        |name| Some(operator.run(&["uplinks", "add", name]).unwrap()).filter(|run| run.exit != 0).unwrap().stderr;
    let doctor_says = |text: &str| {
        wait(text, DEADLINE, || {
            let report = operator.run(&["doctor"])?.stdout;
            ensure!(report.split_whitespace().collect::<Vec<_>>().join(" ").contains(text), "{report}");
            Ok(())
        })
    };
    assert!(refusal("wwan9").contains("this host has no interface `wwan9`"));
    london.ip(&format!("route del default dev {LTE}")).unwrap();
    assert!(refusal(LTE).contains("it would cut this host off"));

    [SAT, LTE].into_iter().for_each(|uplink| add(&world, &[uplink]));
    expect(&world, &["active", "no_route"]);
    doctor_says("it has no default route");
    london.ip(&format!("route add default via 192.168.2.1 dev {LTE} metric 2")).unwrap();
    expect(&world, &["active", "active"]);
    london.sysctl(&format!("net/ipv4/conf/{LTE}/rp_filter"), "1").unwrap();
    london.sysctl("net/ipv4/conf/all/rp_filter", "0").unwrap();
    doctor_says("has a strict reverse-path filter");
    london.sysctl(&format!("net/ipv4/conf/{LTE}/rp_filter"), "2").unwrap();

    let open = open_echo(&world);
    drop(wans.remove(0));
    expect(&world, &["missing", "active"]);
    echo(&open);
    wait_until_carried(&world);
    for uplink in [SAT, LTE] {
        operator.ok(&["uplinks", "delete", uplink]).unwrap();
    }
    echo(&open);
    wait_until_carried(&world);
}

#[test]
fn a_compose_file_names_uplinks_and_keeps_a_service_off_the_metered_one() {
    require!(PRODUCT);
    let (world, wans) = site("uplinks-compose", 2, Family::V4);
    let (operator, london) = (&world.cluster.operator, &world.sites.london);
    let path = world.sites.lab.scratch().join("cluster.yaml");
    let file = path.to_str().unwrap();
    let uplinks = format!("uplinks: [{{ name: {SAT} }}, {{ name: {LTE}, role: backup, allowance: 1GB }}]");
    let exported = operator.ok(&["compose", "export"]).unwrap();
    let edited = exported.replacen("{ name: london,", &format!("{{ name: london, {uplinks},"), 1);
    std::fs::write(file, edited.replace("transport_type: kcp", "transport_type: kcp\n    avoid_metered: true"))
        .unwrap();
    operator.ok(&["compose", "apply", file, "--yes", "--wait"]).unwrap();
    expect(&world, &["active", "standby"]);
    operator.ok(&["compose", "export", "--file", file]).unwrap();
    let exported = std::fs::read_to_string(file).unwrap();
    assert!(exported.contains("allowance: 1GB") && exported.contains("avoid_metered: true"), "{exported}");
    assert!(operator.ok(&["compose", "diff", file]).unwrap().contains("No changes"));

    let mut open = open_echo(&world);
    wans[0].cut();
    expect(&world, &["silent", "active"]);
    let sent = || wans[1].counters(Direction::AToB).delivered_bytes;
    let (before, message) = (sent(), vec![7; 100_000]);
    open.write_all(&message).unwrap();
    let ask = |server| ask_udp(&world.sites.client, at(server, DNS), b"who asks", SHORT).map(drop);
    wait("the other service uses the backup uplink", DEADLINE, || ask(SERVER));
    wait("the tunnel drops the service's datagrams", DEADLINE, || {
        ensure!(ask(SERVER_DIRECT).is_err() && metric(london, "arctic_tunnel_drops_total", &["tunnel_metered"]) > 0);
        Ok(())
    });
    assert!(sent() - before < message.len() as u64, "the message waits for the primary uplink");
    wans[0].heal();
    let mut reply = vec![0; message.len()];
    open.read_exact(&mut reply).unwrap();
    assert!(reply == message);
    wait_until_carried(&world);
}

/// Starts a name server that gives one IPv4 address for every name.
fn name_server(host: &Host, own: [u8; 4], answer: impl Fn() -> [u8; 4] + Send + 'static) -> DatagramService {
    let respond = move |query: &[u8], _| {
        let end = 12 + query.get(12..)?.iter().position(|byte| *byte == 0)? + 5;
        let is_v4 = query.get(end - 4..end - 2)? == [0, 1];
        let record = [&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4][..], &answer()].concat();
        let counts = [0x81, 0x80, 0, 1, 0, u8::from(is_v4), 0, 0, 0, 0];
        Some([&query[..2], &counts, query.get(12..end)?, if is_v4 { &record } else { &[] }].concat())
    };
    DatagramService::answering(host, at(own.into(), DNS), respond).unwrap()
}

/// The portal accepts every TCP connection, gives its own address for every name, and forwards nothing.
fn starts_beside_a_portal(name: &str, allows_udp: bool) {
    let links = [20, 40].map(|rtt_ms| Link::constant("uplink", 8.0, rtt_ms));
    let (sites, _wans) = build(Lab::new(name).unwrap(), &links, Family::V4).unwrap();
    let scratch = sites.lab.scratch();
    let (license, resolver) = (default_license(scratch), scratch.join("resolv.conf"));
    std::fs::write(&resolver, "nameserver 203.0.113.1\n").unwrap();
    let (last_byte, current) = tokio::sync::watch::channel(2);
    let _names = name_server(host(&sites, "exchange"), [203, 0, 113, 1], move || [203, 0, 113, *current.borrow()]);
    let [london, mut tokyo] = ["london", "tokyo"]
        .map(|name| AgentSettings { resolver: Some(resolver.clone()), ..AgentSettings::new(scratch, name) });
    tokyo.environment.insert("ADVERTISE_ENDPOINTS".to_owned(), "gate.test:8080".to_owned());
    let cluster = Cluster {
        london: Agent::start(&sites.london, london.clone()).unwrap(),
        tokyo: Agent::start(&sites.tokyo, tokyo).unwrap(),
        operator: Cli::new(&sites.london, &scratch.join("operator")).unwrap(),
    };
    let inviter = Cli::new(&sites.tokyo, &scratch.join("inviter")).unwrap();
    up_and_join((&inviter, "tokyo"), &[(&cluster.operator, "london")], &license).unwrap();
    let mut world = World::of(sites, cluster);
    add(&world, &[SAT]);
    add(&world, &[LTE, "--role", "backup"]);
    world.cluster.london.stop().unwrap();

    let [portal, exchange] = ["sat", "exchange"].map(|name| host(&world.sites, name));
    let _web = portal.run(|| TcpListener::bind("192.168.1.1:80")).unwrap();
    let _lies = name_server(portal, [192, 168, 1, 1], || [192, 168, 1, 1]);
    portal
        .sh("nft 'table ip portal { chain in { type nat hook prerouting priority dstnat; udp dport 53 redirect; \
               meta l4proto tcp redirect to 80; }; chain on { type filter hook forward priority 0; drop; }; }'")
        .unwrap();
    // The peer moves, so that no remembered address leads to it.
    last_byte.send_replace(3);
    world.sites.tokyo.ip("addr add 203.0.113.3/24 dev to-exchange").unwrap();
    let rules =
        format!("ip daddr {TOKYO_PUBLIC} drop; meta l4proto udp {}", if allows_udp { "accept" } else { "drop" });
    exchange
        .sh(&format!("nft 'table ip wall {{ chain on {{ type filter hook forward priority 0; {rules}; }}; }}'"))
        .unwrap();

    world.cluster.london = Agent::start(&world.sites.london, london).unwrap();
    wait_until_carried(&world);
    wait("the working uplink is preferred", DEADLINE, || {
        ensure!(expect(&world, &["silent", if allows_udp { "active" } else { "silent" }])[1]["preferred"] == true);
        Ok(())
    });
    world.route("10.90.0.0/16");
}

#[test]
fn a_site_starts_and_finds_its_peer_by_name_beside_a_captive_portal() {
    require!(PRODUCT);
    starts_beside_a_portal("uplinks-portal", true);
}

#[test]
fn an_uplink_without_udp_wins_against_a_captive_portal() {
    require!(PRODUCT);
    starts_beside_a_portal("uplinks-portal-tcp", false);
}

#[test]
fn a_flapping_uplink_is_shown_as_degraded_and_the_backup_relieves_it() {
    require!(PRODUCT);
    let (world, wans) = site("uplinks-flap", 2, Family::V4);
    add(&world, &[SAT]);
    add(&world, &[LTE, "--role", "backup"]);
    expect(&world, &["active", "standby"]);
    let (operator, open) = (&world.cluster.operator, open_echo(&world));
    let talk_until = |state: &str| {
        let mut uplinks: Vec<Value> = vec![];
        wait(state, DEADLINE, || {
            echo(&open);
            uplinks = operator.json(&["uplinks", "list"])?;
            ensure!(uplinks[0]["state"] == state, "{uplinks:?}");
            Ok(())
        });
        uplinks
    };
    wait("the failures add up", DEADLINE, || {
        wans[0].cut();
        talk_until("silent");
        wans[0].heal();
        let uplinks = talk_until("active");
        ensure!(uplinks[0]["degradation"] == "flapping" && uplinks[1]["preferred"] == true, "{uplinks:?}");
        ensure!(operator.ok(&["uplinks", "list"])?.contains("active (flapping)"));
        ensure!(metric(&world.sites.london, "arctic_uplink_degraded", &[SAT]) == 1);
        ensure!(operator.run(&["doctor", "-j"])?.stdout.contains("is degraded, because it has failed several times"));
        Ok(())
    });
    assert!(operator.ok(&["events", "--type", "uplink.state"]).unwrap().contains("is degraded"));
}

#[test]
fn an_uplink_follows_a_new_ipv6_prefix_while_the_old_address_remains() {
    require!(PRODUCT);
    let (world, _wans) = site("uplinks-prefix", 1, Family::V6);
    add(&world, &[SAT]);
    expect(&world, &["active"]);
    let (open, london, router) = (open_echo(&world), &world.sites.london, host(&world.sites, "sat"));
    router.ip("addr add fd68:9::1/64 dev wan-london nodad").unwrap();
    router
        .sh("nft 'table ip6 old { chain on { type filter hook forward priority 0; ip6 saddr fd68:1::2 drop; }; }'")
        .unwrap();
    london.ip(&format!("addr add fd68:9::2/64 dev {SAT} nodad")).unwrap();
    london.ip(&format!("addr change fd68:1::2/64 dev {SAT} nodad preferred_lft 0")).unwrap();
    echo(&open);
    wait_until_carried(&world);
    wait("the new address comes first", DEADLINE, || {
        ensure!(expect(&world, &["active"])[0]["addresses"][0] == "fd68:9::2");
        Ok(())
    });
}

#[test]
fn uplinks_heed_second_addresses_nexthop_objects_and_every_route() {
    require!(PRODUCT);
    let (world, wans) = site("uplinks-routes", 3, Family::V4);
    let london = &world.sites.london;
    london.sysctl("net/ipv4/nexthop_compat_mode", "0").unwrap();
    london.ip(&format!("addr add 10.17.0.5/24 dev {SAT}")).unwrap();
    london.ip(&format!("nexthop add id 1 via 192.168.1.1 dev {SAT}")).unwrap();
    london.ip(&format!("nexthop add id 2 via 192.168.2.1 dev {LTE}")).unwrap();
    for change in
        ["nexthop add id 3 group 2", "route replace default nhid 1 metric 1", "route replace default nhid 3 metric 2"]
    {
        london.ip(change).unwrap();
    }
    [SAT, LTE].into_iter().for_each(|uplink| add(&world, &[uplink]));
    assert_eq!(expect(&world, &["active", "active"])[0]["addresses"][0], "192.168.1.2");

    // The last of many routes leads to the peer through a private line.
    london.sh("for n in $(seq 0 150); do for m in 1 2; do echo route add 100.$m.$n.0/25 via 192.168.3.1; done; done | ip -b -").unwrap();
    london.route(TOKYO_PUBLIC, "192.168.3.1").unwrap();
    wans[..2].iter().for_each(Wan::cut);
    wait_until_carried(&world);
}

#[test]
fn replies_leave_by_the_uplink_on_which_a_connection_arrived() {
    require!(PRODUCT);
    for (family, own, router) in [(Family::V4, "192.168.2.2", "198.18.2.2"), (Family::V6, "fd68:2::2", "2001:db8:2::2")]
    {
        let (world, wans) = site("uplinks-replies", 2, family);
        [SAT, LTE].into_iter().for_each(|uplink| add(&world, &[uplink]));
        host(&world.sites, "exchange").route(own, router).unwrap();
        wans[0].cut();
        for port in [8080, arctic_core::model::DataPorts::default().tproxy] {
            let address = at(own.parse::<IpAddr>().unwrap(), port);
            wait("the SYN-ACK arrives", DEADLINE, || {
                Ok(world.sites.tokyo.run(|| TcpStream::connect_timeout(&address, SHORT).map(drop))?)
            });
        }
    }
}

#[test]
fn a_peer_that_has_stopped_casts_no_doubt_on_the_uplinks_or_on_udp() {
    require!(PRODUCT);
    let (world, _wans) = site("uplinks-stopped", 1, Family::V4);
    add(&world, &[SAT]);
    expect(&world, &["active"]);
    world.cluster.tokyo.stop().unwrap();
    let operator = &world.cluster.operator;
    wait("the session is silent", DEADLINE, || {
        ensure!(world.cluster.london.log()?.contains("degraded service"), "the log does not say so");
        Ok(())
    });
    wait_for_states(operator, &["untested"]).unwrap();
    let checks = operator.run(&["doctor"]).unwrap().stdout;
    assert!(checks.contains("shut down cleanly") && !checks.contains("over UDP"), "{checks}");
}

#[test]
fn both_ends_of_an_idle_flow_by_tcp_learn_that_its_uplink_has_failed() {
    strands_a_flow("uplinks-stranded", |_| vec![]);
}

#[test]
fn both_ends_of_a_flow_from_before_a_reload_learn_that_its_uplink_has_failed() {
    strands_a_flow("uplinks-drained", |cluster| {
        vec![cluster.london.reload().unwrap(), cluster.tokyo.reload().unwrap()]
    });
}

fn strands_a_flow(name: &str, reload: fn(&mut Cluster) -> Vec<Agent>) {
    require!(PRODUCT);
    let (mut world, wans) = site(name, 2, Family::V4);
    add(&world, &[SAT]);
    add(&world, &[LTE, "--role", "backup"]);
    expect(&world, &["active", "standby"]);
    wait_until_carried(&world);
    let listener = world.sites.server.run(|| TcpListener::bind(at(SERVER, 4000))).unwrap();
    let client = world.sites.client.run(|| TcpStream::connect_timeout(&at(SERVER, 4000), DEADLINE)).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    server.write_all(b"hello").unwrap();
    echo(&client);
    server.read_exact(&mut [0; 5]).unwrap();
    let draining = reload(&mut world.cluster);
    expect(&world, &["active", "standby"]);
    wans[0].cut();
    if !draining.is_empty() {
        // New flows do not test the paths of an old process, which would wait for its next keepalive.
        (&client).write_all(b"hello").unwrap();
    }
    wait_until_carried(&world);
    for mut end in [client, server] {
        end.set_read_timeout(Some(DEADLINE)).unwrap();
        assert_eq!(end.read(&mut [0]).map_err(|e| e.kind()), Err(ErrorKind::ConnectionReset));
    }
}
