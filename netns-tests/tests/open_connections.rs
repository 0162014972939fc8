//! Tests that a target peer stops a proxied connection only where its firewall would stop a routed one, and that it keeps to the
//! way that the firewall allows.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use netns_tests::lab::Host;
use netns_tests::service::seen_from;
use netns_tests::topology::{API_PORT, CLIENT, LONDON_LAN, Profile, SERVER, TOKYO_LAN, TOKYO_WAN, at};
use netns_tests::world::{DEADLINE, ECHO_PORT, MIRROR_PORT, PRODUCT, World, eventually};
use socket2::{Domain, Socket, Type};

use crate::target_firewall::{assert_rejected, echo, guarded, has_counted, nft, open, set_rule};

/// Uses a connection until the firewall has been asked about it again.
fn outlast_a_verdict(tokyo: &Host, stream: &TcpStream) {
    nft(tokyo, "add counter inet fw probes");
    nft(tokyo, "reset counter inet fw probes");
    set_rule(tokyo, "first", "ct state established counter name probes");
    eventually("the firewall has judged the open connection", DEADLINE, || {
        assert_eq!(echo(stream), Ok(()));
        has_counted(tokyo, "probes")
    });
    assert_eq!(echo(stream), Ok(()));
}

#[test]
fn a_connection_to_a_published_port_is_new_only_once_and_keeps_what_its_syn_left_in_conntrack() {
    require!(PRODUCT);
    let world = guarded("open-published");
    let tokyo = &world.sites.tokyo;
    let rules = format!(
        "table inet fw {{ counter opened {{ }}
        chain nat {{ type nat hook prerouting priority dstnat; tcp dport 70 dnat ip to {SERVER}:{ECHO_PORT}; }}
        chain published {{ type filter hook forward priority 10
            ct state new counter name opened ct mark set 5
            ct status dnat ct mark 5 accept
            reject with tcp reset; }}
        }}"
    );
    nft(tokyo, &rules);

    let stream = open(&world.sites.client, at(TOKYO_LAN, 70)).unwrap();
    outlast_a_verdict(tokyo, &stream);
    outlast_a_verdict(tokyo, &stream);
    assert!(nft(tokyo, "list counter inet fw opened").contains("packets 1 "));
}

#[test]
fn the_list_of_flows_names_the_firewall_that_has_reset_a_connection() {
    require!(PRODUCT);
    let world = guarded("open-reason");
    let stream = open(&world.sites.client, at(SERVER, ECHO_PORT)).unwrap();

    set_rule(&world.sites.tokyo, "first", "meta l4proto tcp reject with tcp reset");
    eventually("the connection is reset", DEADLINE, || echo(&stream).is_err());
    let tokyo = format!("http://{}", at(TOKYO_WAN, API_PORT));
    let flows = world.cluster.operator.ok(&["flows", "--url", &tokyo, "--state", "ended", "-j"]).unwrap();
    assert!(flows.contains("the firewall of the target peer") && !flows.contains("service or peer"), "{flows}");
}

#[test]
fn the_counters_that_find_a_first_request_are_turned_on_again() {
    require!(PRODUCT);
    let world = guarded("open-accounting");
    let london = &world.sites.london;

    london.sysctl("net/netfilter/nf_conntrack_acct", "0").unwrap();
    eventually("conntrack counts again", DEADLINE, || {
        london.sh("cat /proc/sys/net/netfilter/nf_conntrack_acct").unwrap().trim() == "1"
    });
}

#[test]
fn a_connection_that_is_accepted_by_a_conntrack_label_goes_on() {
    require!(PRODUCT);
    let world = guarded("open-label");
    let tokyo = &world.sites.tokyo;
    let rules = "type filter hook forward priority 10; ct state new ct label set 5; ct label 5 accept; drop";
    nft(tokyo, &format!("table inet fw {{ chain labels {{ {rules}; }}; }}"));

    let stream = open(&world.sites.client, at(SERVER, ECHO_PORT)).unwrap();
    outlast_a_verdict(tokyo, &stream);
    outlast_a_verdict(tokyo, &stream);
}

#[test]
fn a_blocked_client_cannot_use_the_entry_of_a_connection_with_the_same_port() {
    require!(PRODUCT);
    let world = guarded("open-same-port");
    let tokyo = &world.sites.tokyo;
    nft(tokyo, &format!("add rule inet fw blocks ip saddr {LONDON_LAN} reject with tcp reset"));
    let permitted = open(&world.sites.client, at(SERVER, ECHO_PORT)).unwrap();
    outlast_a_verdict(tokyo, &permitted);

    let blocked = world.sites.london.run(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap();
    blocked.bind(&at(LONDON_LAN, permitted.local_addr().unwrap().port()).into()).unwrap();
    blocked.set_read_timeout(Some(DEADLINE)).unwrap();
    let connected = blocked.connect_timeout(&at(SERVER, ECHO_PORT).into(), DEADLINE).map_err(|e| e.kind());
    assert!(connected.and_then(|()| echo(&blocked.into())).is_err());

    outlast_a_verdict(tokyo, &permitted);
}

#[test]
fn a_connection_outlasts_the_loss_of_its_route() {
    require!(PRODUCT);
    let world = guarded("open-no-route");
    let tokyo = &world.sites.tokyo;
    let mut stream = open(&world.sites.client, at(SERVER, ECHO_PORT)).unwrap();
    let count = r#"type filter hook output priority 0; oifname "arctic-tun0" meta l4proto icmp counter name dropped"#;
    nft(tokyo, &format!("table inet fw {{ chain errors {{ {count}; }}; }}"));

    tokyo.ip(&format!("route add unreachable {SERVER}")).unwrap();
    let mut sent = 0;
    eventually("routing has refused a probe", DEADLINE, || {
        sent += stream.write(&[7]).unwrap();
        has_counted(tokyo, "dropped")
    });

    tokyo.ip(&format!("route delete unreachable {SERVER}")).unwrap();
    stream.read_exact(&mut vec![0; sent]).unwrap();
}

#[test]
fn a_connection_follows_the_mark_of_its_probe_and_is_refused_where_it_cannot() {
    require!(PRODUCT);
    let world = guarded("open-steered");
    let (client, tokyo, server) = (&world.sites.client, &world.sites.tokyo, &world.sites.server);
    let start_vpn = || {
        tokyo.ip("link add vpn0 link to-server address 02:00:00:00:73:02 up type macvlan").unwrap();
        tokyo.ip("address add 10.73.0.2/30 dev vpn0").unwrap();
        tokyo.ip("route add default via 10.73.0.1 table 100").unwrap();
    };
    server.ip("address add 10.73.0.1/30 dev to-tokyo").unwrap();
    tokyo.sh("echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore").unwrap();
    start_vpn();

    let mark = r#"type filter hook prerouting priority mangle; iifname "arctic-tun0" meta mark set 5"#;
    nft(tokyo, &format!("table inet fw {{ chain marks {{ {mark}; }}; }}"));
    tokyo.ip("rule add priority 20000 fwmark 5/0xff lookup 100").unwrap();
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap().to_string(), "10.73.0.2");

    let stream = open(client, at(SERVER, ECHO_PORT)).unwrap();
    outlast_a_verdict(tokyo, &stream);
    tokyo.ip("link delete vpn0").unwrap();
    start_vpn();
    outlast_a_verdict(tokyo, &stream);

    let set_filter = |mode: u8| {
        tokyo.sh(&format!("cd /proc/sys/net/ipv4/conf; echo {mode} | tee all/rp_filter vpn0/rp_filter")).unwrap()
    };
    set_filter(1);
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN, "the VPN would drop the replies");
    let doctor = || world.cluster.operator.run(&["doctor", "--url", &format!("http://{}", at(TOKYO_WAN, API_PORT))]);
    assert!(doctor().unwrap().stdout.contains("net.ipv4.conf.vpn0.rp_filter=2"));

    // The filter now looks up the way back with the fwmark, which this firewall gives to the replies.
    let restore = "type filter hook prerouting priority mangle; iifname vpn0 meta mark set 5";
    nft(tokyo, &format!("table inet fw {{ chain restore {{ {restore}; }}; }}"));
    tokyo.sh("echo 1 >/proc/sys/net/ipv4/conf/vpn0/src_valid_mark").unwrap();
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap().to_string(), "10.73.0.2");
    assert!(!doctor().unwrap().stdout.contains("rp_filter=2"));
    nft(tokyo, "flush chain inet fw restore");
    set_filter(0);

    tokyo.ip("rule delete priority 20000").unwrap();
    tokyo.ip(&format!("rule add priority 20000 iif lo to {SERVER} lookup 100")).unwrap();
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN, "only the host itself uses the VPN");

    tokyo.ip("rule delete priority 20000").unwrap();
    tokyo.ip("rule add priority 20000 iif arctic-tun0 lookup 100").unwrap();
    assert_eq!(seen_from(client, at(SERVER, MIRROR_PORT)).unwrap(), TOKYO_LAN, "no rule forbids the agent's own way");

    set_rule(tokyo, "blocks", r#"oifname != "vpn0" reject"#);
    assert_refused_for_its_way(&world);
}

#[test]
fn a_connection_does_not_bypass_a_transparent_proxy() {
    require!(PRODUCT);
    let world = World::new("open-proxy", Profile::CLEAN);
    world.wait_until_carried(DEADLINE);
    let tokyo = &world.sites.tokyo;

    let mark = r#"type filter hook prerouting priority mangle; iifname "arctic-tun0" meta mark set 5"#;
    nft(tokyo, &format!("table inet fw {{ chain marks {{ {mark}; }}; }}"));
    tokyo.ip("route add local default dev lo table 100").unwrap();
    tokyo.ip("rule add priority 20000 fwmark 5/0xff lookup 100").unwrap();
    assert_refused_for_its_way(&world);
}

fn assert_refused_for_its_way(world: &World) {
    let to: SocketAddr = at(SERVER, 7500);
    let server = world.sites.server.run(|| TcpListener::bind(to)).unwrap();
    server.set_nonblocking(true).unwrap();
    assert_rejected(&world.sites.client, to);

    let (server_text, client_text) = (to.to_string(), CLIENT.to_string());
    for command in [&["test", &server_text, "--src", &client_text][..], &["doctor", "--peer", "tokyo"]] {
        let said = world.cluster.operator.run(command).unwrap();
        assert!(format!("{said:?}").contains("--tcp-as-packets"), "{said:?}");
    }
    assert_eq!(server.accept().err().map(|e| e.kind()), Some(ErrorKind::WouldBlock));
}

#[test]
fn doctor_names_a_connection_that_opened_during_a_pause() {
    require!(PRODUCT);
    let world = World::new("open-plain", Profile::CLEAN);
    let (client, operator) = (&world.sites.client, &world.cluster.operator);
    operator.ok(&["down"]).unwrap();
    let plain = open(client, at(SERVER, ECHO_PORT)).unwrap();

    let token = world.cluster.london.settings().recovery_token().display().to_string();
    let resumed = operator.run(&["up", "--recovery-token-file", &token]).unwrap();
    assert!(resumed.stderr.contains("1 open TCP connection stays unencrypted"), "{resumed:?}");

    let address = plain.local_addr().unwrap().to_string();
    let is_named = || operator.run(&["doctor"]).unwrap().stdout.contains(&address);
    assert!(is_named());
    drop(plain);
    eventually("the warning ends with the connection", DEADLINE, || !is_named());
}
