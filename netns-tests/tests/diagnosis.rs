//! Tests that `arctic test` and `arctic doctor` observe where a firewall drops traffic, and that their advice works.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use crate::support::{in_namespace, sh};
use arctic_host::kernel::{BarrierHook, Kernel, Sample, SamplePacket};
use arctic_linux::LinuxKernel;
use netns_tests::agent::Cli;
use netns_tests::company::Company;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{CLIENT, CLIENT_V6, Profile, SERVER, SERVER_V6, at};
use netns_tests::world::{DEADLINE, DNS, MIRROR_PORT, PRODUCT, World, wait};
use serde_json::{Value, json};

/// How long a client waits for a response that it does not expect.
const DROPPED: Duration = Duration::from_millis(200);

fn carrying(name: &str) -> World {
    let world = World::new(name, Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    world
}

fn nft(host: &Host, commands: &str) -> String {
    host.sh(&format!("nft '{commands}'")).unwrap()
}

/// Runs `arctic test` with these arguments, and checks that its exit code agrees with its result.
#[track_caller]
fn test(operator: &Cli, arguments: &[&str]) -> Value {
    let output = operator.run(&[&["test", "-j"], arguments].concat()).unwrap();
    let result: Value = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    let has_passed = result["result"] == "open" || result["result"] == "unanswered";
    assert_eq!((output.exit == 0, &result["warnings"]), (has_passed, &json!([])), "{output:?}");
    result
}

#[track_caller]
fn test_client(operator: &Cli, server: IpAddr, protocol: &str) -> Value {
    let client = if server.is_ipv4() { CLIENT } else { CLIENT_V6 }.to_string();
    match protocol {
        "tcp" => test(operator, &[&at(server, MIRROR_PORT).to_string(), "--src", &client]),
        _ => test(operator, &[&at(server, DNS).to_string(), "--src", &client, "--udp"]),
    }
}

fn drop_findings(operator: &Cli, peer: &str) -> Vec<Value> {
    let checks: Vec<Value> =
        serde_json::from_str(&operator.run(&["doctor", "-j", "--peer", peer]).unwrap().stdout).unwrap();
    let is_about_drops = |check: &Value| check["id"] == "fw.input_drop" || check["id"] == "fw.forward_drop";
    checks.into_iter().filter(|check| is_about_drops(check) && check["status"] != "pass").collect()
}

/// Each case is a protocol, a hook, and the packets that a rule there drops.
fn assert_each_drop_is_located(world: &World, host: &Host, cases: &[(&str, &str, &str)]) {
    let operator = &world.cluster.operator;
    for (case, server) in cases.iter().zip([SERVER, SERVER_V6].into_iter().cycle()) {
        let (protocol, hook, packets) = *case;
        // No reading of rules can tell that this condition always holds.
        let rule = format!("{packets} meta length != 1 drop");
        let chain =
            |name, priority, rule| format!("chain {name} {{ type filter hook {hook} priority {priority}\n{rule}\n}}");
        let chains = [
            chain("early", -5, "counter"),
            chain("guilty", 0, &rule),
            chain("late", 5, "counter"),
            chain("empty", 0, ""),
        ];
        nft(host, &format!("table inet fw {{ {}; }}", chains.join("; ")));
        let result = test_client(operator, server, protocol);
        let place = ["firewall_host", "firewall_hook", "firewall_chains"].map(|key| result[key].clone());
        assert_eq!(
            place,
            [json!(host.name()), json!(hook), json!(["chain guilty of table inet fw"])],
            "{case:?}: {result}"
        );
        nft(host, "delete table inet fw");
    }
    for (server, protocol) in [SERVER, SERVER_V6].into_iter().flat_map(|server| [(server, "tcp"), (server, "udp")]) {
        assert_eq!(test_client(operator, server, protocol)["result"], "open", "{server} by {protocol}");
    }
}

#[test]
fn test_names_the_hook_and_the_chain_at_the_source_peer() {
    require!(PRODUCT);
    let world = carrying("trace-near");
    let (client, london) = (&world.sites.client, &world.sites.london);
    let mac = client.sh("ip -br link show type veth | awk '{ print $3 }'").unwrap();
    // `th dport` alone would read the checksum of neighbour discovery, which depends on the random MAC addresses.
    let seen = "iifname != lo meta l4proto { tcp, udp } th dport 61100-65100 goto found; \
                icmp type { destination-unreachable, time-exceeded } goto found; \
                icmpv6 type { destination-unreachable, time-exceeded } goto found";
    let chains = format!("chain found {{ counter; }}; chain in {{ type filter hook input priority 0; {seen}; }}");
    nft(client, &format!("table inet seen {{ {chains}; }}"));
    let cases = [
        ("tcp", "prerouting", "iifname to-client tcp dport 7000"),
        ("tcp", "forward", "iifname to-client oifname \"arctic-tun0\""),
        ("tcp", "forward", &format!("ether saddr {}", mac.trim())),
        ("tcp", "postrouting", "oifname \"arctic-tun0\""),
        ("tcp", "output", "oif lo tcp dport 7000"),
        ("tcp", "prerouting", "iif lo tcp dport 7000"),
        ("tcp", "input", "iif lo tcp dport 7000"),
        ("tcp", "output", "oifname to-client tcp sport 7000"),
        ("tcp", "input", "iifname to-client tcp dport 7000"),
        ("tcp", "forward", "iifname to-client ct state established"),
        ("udp", "forward", "iifname to-client udp dport 53"),
        ("udp", "prerouting", "iifname \"arctic-tun0\""),
        ("udp", "forward", "oifname to-client udp sport 53"),
    ];
    assert_each_drop_is_located(&world, london, &cases);
    assert!(nft(client, "list table inet seen").contains("packets 0 "), "the real client has seen a probe");
    assert_eq!(nft(london, "list tables").lines().count(), 2);
    assert!(!london.ip("link").unwrap().contains("arctic-test"));
    assert!(!london.sh("conntrack -L -p tcp --dport 7000 --state ESTABLISHED 2>&1").unwrap().contains("sport=6"));
}

#[test]
fn test_names_the_hook_and_the_chain_at_the_target_peer() {
    require!(PRODUCT);
    let world = carrying("trace-far");
    let cases = [
        ("tcp", "prerouting", "iifname \"arctic-tun0\""),
        ("tcp", "forward", "iifname \"arctic-tun0\""),
        ("tcp", "output", "oifname to-server tcp dport 7000"),
        ("tcp", "input", "iifname to-server tcp sport 7000"),
        ("udp", "forward", "iifname \"arctic-tun0\""),
        ("udp", "forward", "iifname to-server udp sport 53"),
    ];
    assert_each_drop_is_located(&world, &world.sites.tokyo, &cases);
}

#[test]
fn test_tells_a_silent_udp_server_from_a_closed_port_and_follows_the_hosts_own_traffic() {
    require!(PRODUCT);
    let world = carrying("trace-own");
    let operator = &world.cluster.operator;
    let _sink = DatagramService::udp_sink(&world.sites.server, at(SERVER, 514)).unwrap();
    let by_udp = |port| test(operator, &[&at(SERVER, port).to_string(), "--udp"]);
    assert_eq!([DNS, 514].map(|port| by_udp(port)["result"].clone()), ["open", "unanswered"]);
    assert_eq!(by_udp(515)["refused_by"], "server");
    assert_eq!(operator.run(&["test", "10.71.2.2:7000", "--src", "127.0.0.1"]).unwrap().exit, 1);
    let rule = "th dport { 53, 7000 } reject";
    nft(
        &world.sites.london,
        &format!("table inet fw {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"),
    );
    for result in [by_udp(DNS), test(operator, &[&at(SERVER, MIRROR_PORT).to_string()])] {
        assert_eq!(
            (&result["refused_by"], &result["firewall_hook"]),
            (&json!("firewall"), &json!("output")),
            "{result}"
        );
    }
}

#[test]
fn counters_show_what_iptables_legacy_drops_and_the_printed_fix_works() {
    require!(PRODUCT);
    let world = carrying("legacy");
    let (client, server) = (&world.sites.client, at(SERVER, MIRROR_PORT));
    let operator = &world.cluster.operator;
    for (gateway, lan) in [(&world.sites.london, "to-client"), (&world.sites.tokyo, "to-server")] {
        let peer = gateway.name();
        // Like FireHOL and Shorewall, these rules forward everything, but keep the gateway itself apart from its LAN.
        let rules = [format!("-A INPUT -i {lan} -j DROP"), format!("-A OUTPUT -o {lan} -j REJECT")];
        for rule in &rules {
            gateway.sh(&format!("iptables-legacy {rule}")).unwrap();
        }
        assert_eq!(drop_findings(operator, peer), Vec::<Value>::new());
        assert!(seen_from_within(client, server, DROPPED).is_err());
        let found = wait_for_finding(operator, peer);
        assert_eq!(found["status"], "fail", "{found}");
        let status = operator.run(&["status", "--peer", peer]).unwrap();
        assert!(
            status.exit == 6 && status.stdout.contains("chain OUTPUT of table filter of iptables-legacy"),
            "{status:?}"
        );
        let tested = test_client(operator, SERVER, "tcp");
        assert_eq!(tested["firewall_host"], peer);
        assert_eq!(tested["fix"] == found["fix"], peer == "london", "only this host's own command is shown: {tested}");

        gateway.sh(found["fix"].as_str().unwrap()).unwrap();
        wait("the advised rules let TCP pass", DEADLINE, || seen_from(client, server).map(drop));
        assert_eq!(drop_findings(operator, peer), Vec::<Value>::new());
    }
}

#[test]
fn an_agent_that_may_not_list_iptables_legacy_presumes_it_without_creating_a_table() {
    require!(PRODUCT);
    let world = carrying("unlisted");
    let (london, operator) = (&world.sites.london, &world.cluster.operator);
    london.sh("iptables-legacy -P OUTPUT ACCEPT && chgrp 0 /proc/net/ip_tables_names").unwrap();
    assert_eq!(test_client(operator, SERVER, "tcp")["result"], "open");
    assert_eq!(drop_findings(operator, "london"), Vec::<Value>::new());
    let tried = operator.run(&["capture", "set", "forward", "--dry-run"]).unwrap();
    assert!(tried.stderr.contains("whether this host uses iptables-legacy"), "{tried:?}");

    london.sh("iptables-legacy -A OUTPUT -o to-client -j DROP").unwrap();
    assert!(seen_from_within(&world.sites.client, at(SERVER, MIRROR_PORT), DROPPED).is_err());
    for report in [wait_for_finding(operator, "london"), test_client(operator, SERVER, "tcp")] {
        assert!(
            report.to_string().contains("OUTPUT of table filter of iptables-legacy (if that is in use)"),
            "{report}"
        );
    }
    assert_eq!(london.sh("cat /proc/net/ip_tables_names").unwrap().trim(), "filter");
}

#[track_caller]
fn wait_for_finding(operator: &Cli, peer: &str) -> Value {
    let mut found = None;
    wait(&format!("doctor reports the drop at {peer}"), DEADLINE, || {
        found = drop_findings(operator, peer).pop();
        anyhow::ensure!(found.is_some());
        Ok(())
    });
    found.unwrap()
}

#[test]
fn a_deliberate_rule_is_no_finding_while_other_traffic_of_its_kind_passes() {
    require!(PRODUCT);
    let world = carrying("deliberate");
    let (client, operator) = (&world.sites.client, &world.cluster.operator);
    let (peer, rule) = ("london", "udp dport 514 drop");
    nft(
        &world.sites.london,
        &format!("table inet fw {{ chain f {{ type filter hook forward priority 0; {rule}; }}; }}"),
    );
    assert_eq!(drop_findings(operator, peer), Vec::<Value>::new());
    assert!(ask_udp(client, at(SERVER, 514), b"who asks", DROPPED).is_err());
    assert_eq!(wait_for_finding(operator, peer)["status"], "warn");
    ask_udp(client, at(SERVER, DNS), b"who asks", DEADLINE).unwrap();
    assert!(ask_udp(client, at(SERVER, 514), b"who asks", DROPPED).is_err());
    assert_eq!(drop_findings(operator, peer), Vec::<Value>::new());
}

/// Loads a chain that drops these packets, with a condition that no reading of rules can decide.
fn drop_in(host: &Host, hook: &str, packets: &str) {
    let chain = format!("type filter hook {hook} priority 0; {packets} meta length != 1 drop");
    nft(host, &format!("table inet fw {{ chain guilty {{ {chain}; }}; }}"));
}

#[test]
fn doctor_names_the_chain_that_has_dropped_one_connection_of_a_real_client() {
    require!(PRODUCT);
    let world = carrying("noticed");
    let operator = &world.cluster.operator;
    let (london, tokyo) = (&world.sites.london, &world.sites.tokyo);
    let cases = [
        (london, "forward", "iifname to-client", "warn"),
        (london, "postrouting", "oifname \"arctic-tun0\"", "warn"),
        (london, "input", "iif lo", "fail"),
        (london, "input", "iifname to-client", "fail"),
        (london, "output", "oifname to-client", "fail"),
        (tokyo, "output", "oifname to-server", "fail"),
        (tokyo, "input", "iifname to-server", "fail"),
        (tokyo, "prerouting", "iifname \"arctic-tun0\"", "warn"),
        (tokyo, "forward", "iifname \"arctic-tun0\"", "warn"),
    ];
    for ((host, hook, packets, status), server) in cases.into_iter().zip([SERVER, SERVER_V6].into_iter().cycle()) {
        let server = at(server, MIRROR_PORT);
        drop_in(host, hook, &format!("{packets} tcp sport != 8080 tcp dport != 8080"));
        // This makes the agent notice the new rules before the client tries them.
        drop_findings(operator, host.name());
        assert!(seen_from_within(&world.sites.client, server, DROPPED).is_err());

        let found = wait_for_finding(operator, host.name());
        let place = format!("in the hook {hook}, in chain guilty of table inet fw");
        assert!(found["cause"].as_str().unwrap().ends_with(&place) && found["status"] == status, "{packets}: {found}");

        nft(host, "delete table inet fw");
        wait("the client passes again", DEADLINE, || seen_from(&world.sites.client, server).map(drop));
        assert_eq!(drop_findings(operator, host.name()), Vec::<Value>::new());
    }
}

#[test]
fn a_dropped_ack_is_reported_although_a_later_segment_opens_the_connection() {
    require!(PRODUCT);
    let world = carrying("lost-ack");
    let operator = &world.cluster.operator;
    for request in ["a request", ""] {
        drop_in(&world.sites.london, "input", "iifname to-client tcp dport 7000");
        drop_findings(operator, "london");
        let asking = world.sites.client.run(|| {
            let mut stream = TcpStream::connect_timeout(&at(SERVER, MIRROR_PORT), DEADLINE)?;
            stream.set_read_timeout(Some(DEADLINE))?;
            stream.write_all(request.as_bytes())?;
            // Any response shows that the proxy has accepted the connection, even a reset for the unread request.
            drop(stream.read_exact(&mut [0]));
            anyhow::Ok(())
        });
        asking.unwrap();

        assert_eq!(wait_for_finding(operator, "london")["status"], "fail", "after {request:?}");
        nft(&world.sites.london, "delete table inet fw");
    }
}

#[test]
fn a_drop_on_a_detour_only_warns_while_other_connections_open() {
    require!(PRODUCT);
    let world = carrying("partly");
    let operator = &world.cluster.operator;
    drop_in(&world.sites.london, "output", "oifname to-client tcp sport 7999");
    drop_findings(operator, "london");

    assert!(seen_from_within(&world.sites.client, at(SERVER, 7999), DROPPED).is_err());
    wait("an allowed connection makes the finding a warning", DEADLINE, || {
        seen_from(&world.sites.client, at(SERVER, MIRROR_PORT))?;
        anyhow::ensure!(drop_findings(operator, "london").iter().any(|found| found["status"] == "warn"));
        Ok(())
    });
}

#[test]
fn a_closed_port_is_no_finding_and_its_probe_opens_no_connection() {
    require!(PRODUCT);
    let world = carrying("closed");
    let closed = at(SERVER, 7999);
    drop_in(&world.sites.tokyo, "output", "tcp dport 25");
    assert!(seen_from(&world.sites.client, closed).is_err());

    let _mirror = TcpService::mirror(&world.sites.server, closed).unwrap();
    let chain = "type filter hook input priority 0; tcp dport 7999 tcp flags ack counter";
    nft(&world.sites.server, &format!("table inet seen {{ chain in {{ {chain}; }}; }}"));
    assert_eq!(drop_findings(&world.cluster.operator, "tokyo"), Vec::<Value>::new());
    assert!(nft(&world.sites.server, "list table inet seen").contains("packets 0 "));
}

#[test]
fn no_command_is_advised_against_the_output_rules_that_filter_in_the_delivery_mode_output() {
    require!(PRODUCT);
    let world = carrying("by-output");
    let operator = &world.cluster.operator;
    operator.ok(&["capture", "set", "--delivery", "output", "--wait", "--peer", "tokyo"]).unwrap();
    let rule = "tcp dport 7000 reject";
    nft(
        &world.sites.tokyo,
        &format!("table inet fw {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"),
    );
    assert_eq!(drop_findings(operator, "tokyo"), Vec::<Value>::new());
    assert_eq!(test_client(operator, SERVER, "tcp")["firewall_hook"], "output");
    let found = wait_for_finding(operator, "tokyo");
    assert!(found["status"] == "warn" && found["fix"].as_str().unwrap().starts_with("If "), "{found}");
}

#[test]
fn test_goes_on_behind_a_hub() {
    require!(PRODUCT);
    let mut company = Company::new("trace-hub").unwrap();
    let [hub, branch, far] = [1, 2, 3].map(|n| company.site(n, false).unwrap());
    company.found(&hub).unwrap();
    [&branch, &far].into_iter().for_each(|site| site.join(&hub, &[]).unwrap());
    wait("the hub reaches both sites", DEADLINE, || hub.reaches(2).and(hub.reaches(3)).map(drop));
    branch.cli.ok(&["routes", "add", "10.71.3.0/24", "--via", "site1", "--wait"]).unwrap();
    wait("the branch reaches the far site", DEADLINE, || branch.seen_at(3).map(drop));
    let tests = || {
        [&["10.71.3.2:7000"][..], &["10.71.3.2:53", "--udp"]]
            .map(|dest| test(&branch.cli, &[dest, &["--src", "10.71.2.2"]].concat()))
    };
    assert_eq!(tests().map(|result| result["result"].clone()), ["open"; 2]);
    nft(&far.gateway, "table inet fw { chain f { type filter hook forward priority 0; policy drop; }; }");
    assert_eq!(tests().map(|result| result["firewall_host"].clone()), ["site3"; 2]);
}

#[test]
fn a_check_that_reads_no_sets_knows_only_the_short_lists_inside_rules() {
    in_namespace(|| async {
        let long_list = Vec::from_iter((1000..2000).map(|port| port.to_string())).join(",");
        sh(&format!(
            "nft 'table inet fw {{
                set ports {{ type inet_service; elements = {{ 1000 }}; }}
                chain long_list {{ type filter hook forward priority 0; tcp dport {{ {long_list} }} drop; }}
                chain named_set {{ type filter hook forward priority 0; tcp dport @ports drop; }}
                chain short_list {{ type filter hook forward priority 0; tcp dport {{ 80, 1000 }} drop; }}
            }}'"
        ));
        let kernel = LinuxKernel::open().unwrap();
        let dropping = async |sample: &Sample| {
            let found = kernel.read_obstacles(std::slice::from_ref(sample)).await.unwrap();
            Vec::from_iter(found.into_iter().map(|obstacle| obstacle.barrier.chain))
        };
        let mut sample = Sample::from(SamplePacket {
            hook: BarrierHook::Forward,
            protocol: 6,
            source: CLIENT.into(),
            dest: SERVER.into(),
            source_port: 40_000,
            dest_port: 1000,
            is_reply: false,
            mark: 0,
            enters_by: vec![],
            leaves_by: vec![],
        });
        assert_eq!(dropping(&sample).await, ["long_list", "named_set", "short_list"]);

        sample.reads_sets = false;
        assert_eq!(dropping(&sample).await, ["short_list"]);

        sample.packet.dest_port = 443;
        sample.unread_set_drops = true;
        assert_eq!(dropping(&sample).await, ["long_list", "named_set"]);
    });
}
