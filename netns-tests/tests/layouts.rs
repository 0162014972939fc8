//! Runs the port forward of docs/guide/bonded-internet.md, the recipes of beside-the-router.md, and those for 1:1 NAT.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};

use crate::inline::assert_echoes;
use netns_tests::agent::Agent;
use netns_tests::company::{Company, address, up};
use netns_tests::house::{House, Mirror, PORT, SERVER, WEB, check_route_findings, sources, wait_for_source};
use netns_tests::lab::Host;
use netns_tests::recipe::{Reader, Recipe, Way};
use netns_tests::service::TcpService;
use netns_tests::topology::at;
use netns_tests::world::{ATTEMPT, DEADLINE, PRODUCT, SHORT, wait};

const GUIDE: &str = include_str!("../../docs/guide/bonded-internet.md");

#[test]
fn a_port_forward_reaches_a_machine_behind_nat_with_the_visitors_address() {
    require!(PRODUCT);
    let mut house = House::bonded("published", "10.71.1", crate::bonded_internet::GUIDE).unwrap();
    let visitor = house.company.lab.host("visitor").unwrap();
    house.company.lab.veth(&visitor, &house.company.internet, &["198.18.9.2/24"], &["198.18.9.1/24"]).unwrap();
    visitor.route("default", "198.18.9.1").unwrap();
    let _mirror = Mirror::start(&house.laptop, "10.71.1.10").unwrap();

    let recipe = Recipe::under(GUIDE, "Forward a port");
    house.reader.follow(recipe, &[&house.router, &house.server]).unwrap();
    house.server.host().sh(&format!("nft '{}'", recipe.block("nft").unwrap())).unwrap();
    wait_for_source(&visitor, SERVER, "198.18.9.2");
    wait_for_source(&house.laptop, WEB, SERVER);
}

#[test]
fn a_stateful_router_before_a_gateway_with_one_interface_is_reported_and_a_route_avoids_it() {
    require!(PRODUCT);
    let mut company = Company::new("one-arm").unwrap();
    let [router, gateway, client] = ["router", "gateway", "client"].map(|name| company.lab.host(name).unwrap());
    company.connect(&router, 1).unwrap();
    router.forward().unwrap();
    router.sh("ip link add lan up type bridge && ip address add 10.71.1.1/24 dev lan").unwrap();
    // The bridge stands for a switch, and a redirect would give the client the route by itself.
    for key in ["bridge/bridge-nf-call-iptables", "ipv4/conf/all/send_redirects", "ipv4/conf/lan/send_redirects"] {
        router.sysctl(&format!("net/{key}"), "0").unwrap();
    }
    for (host, own) in [(&gateway, "10.71.1.2/24"), (&client, "10.71.1.10/24")] {
        company.lab.veth(&router, host, &[], &[own]).unwrap();
        router.ip(&format!("link set to-{host} master lan")).unwrap();
        host.route("default", "10.71.1.1").unwrap();
    }
    router.route("10.71.2.0/24", "10.71.1.2").unwrap();
    let nat = "chain out { type nat hook postrouting priority srcnat; oifname to-internet masquerade; }";
    router.sh(&format!("nft 'table ip router {{ {nat}; }}'")).unwrap();

    let (office, (_agent, cli)) = (company.site(2, false).unwrap(), company.start_agent(&gateway).unwrap());
    let _mirrors = [Mirror::start(&office.host, "10.71.2.2").unwrap(), Mirror::start(&client, "10.71.1.10").unwrap()];
    company.found(&office).unwrap();
    up(&cli, 1, &["--join", &office.invite(&[]).unwrap()]).unwrap();
    wait_for_source(&client, "10.71.2.2", "10.71.2.1");
    wait_for_source(&office.host, "10.71.1.10", "10.71.1.2");

    let stateful = "chain forward { type filter hook forward priority 0; ct state invalid drop; }";
    router.sh(&format!("nft 'table ip router {{ {stateful}; }}'")).unwrap();
    let mut stuck = vec![];
    wait("doctor reports the router", DEADLINE, || {
        let mut stream = client.run(|| TcpStream::connect_timeout(&at(address(2, 2), PORT), ATTEMPT))?;
        stream.set_read_timeout(Some(SHORT))?;
        stream.write_all(b"x")?;
        assert!(stream.read(&mut [0]).is_err(), "the router drops the rest of the handshake");
        stuck.push(stream);
        check_route_findings(&cli, &["route.asymmetric", "route.beside"])
    });

    let checks: Vec<serde_json::Value> = cli.json(&["doctor"]).unwrap();
    gateway.sh(checks.iter().find(|check| check["id"] == "route.beside").unwrap()["fix"].as_str().unwrap()).unwrap();
    wait_for_source(&client, "10.71.2.2", "10.71.2.1");
    wait_for_source(&office.host, "10.71.1.10", "10.71.1.2");
    let _own_server = Mirror::start(&gateway, "10.71.1.2").unwrap();
    wait_for_source(&client, "10.71.1.2", "10.71.1.10");
    wait("the finding is gone", DEADLINE, || check_route_findings(&cli, &[]));
}

/// Builds a server with the address 172.16.n.2, and its provider's NAT, which does not send packets for `public` back to it.
fn cloud_server(company: &mut Company, name: &str, n: u8, public: &str) -> [Host; 2] {
    let [server, edge] = [name, &format!("edge{n}")].map(|name| company.lab.host(name).unwrap());
    company.lab.veth(&server, &edge, &[&format!("172.16.{n}.2/24")], &[&format!("172.16.{n}.1/24")]).unwrap();
    server.route("default", &format!("172.16.{n}.1")).unwrap();
    company.connect(&edge, n).unwrap();
    company.internet.route(public, &format!("10.70.{n}.2")).unwrap();
    edge.forward().unwrap();
    edge.sh(&format!(
        "ip route add blackhole {public} && nft 'table ip nat {{
            chain in {{ type nat hook prerouting priority dstnat; iifname to-internet dnat to 172.16.{n}.2; }}
            chain out {{ type nat hook postrouting priority srcnat; oifname to-internet snat to {public}; }}
        }}'"
    ))
    .unwrap();
    [server, edge]
}

#[test]
fn a_reloaded_agent_tells_its_peers_idle_connections_from_those_of_another_machine_behind_that_nat() {
    require!(PRODUCT);
    let mut company = Company::new("shared").unwrap();
    let [london, _] = cloud_server(&mut company, "london", 1, "198.51.100.10");
    let [tokyo, edge] = cloud_server(&mut company, "tokyo", 2, "203.0.113.20");
    let other = company.lab.host("other").unwrap();
    company.lab.veth(&other, &edge, &["172.16.3.2/24"], &["172.16.3.1/24"]).unwrap();
    other.route("default", "172.16.3.1").unwrap();
    edge.sh("nft insert rule ip nat in iifname to-internet tcp dport 7001 dnat to 172.16.3.2").unwrap();

    let _echoes = [(&tokyo, "172.16.2.2:7000"), (&other, "172.16.3.2:7001")]
        .map(|(host, address)| TcpService::echo(host, address.parse().unwrap()).unwrap());
    let connect = |port: u16| {
        let stream = london.run(move || TcpStream::connect(("203.0.113.20", port))).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        assert_echoes(&stream);
        stream
    };
    let to_other = connect(7001);

    let [(mut agent, cli), (_tokyo, tokyo_cli)] = [&london, &tokyo].map(|host| company.start_agent(host).unwrap());
    let recipe = Recipe::under(include_str!("../../docs/guide/two-servers.md"), "Behind 1:1 NAT");
    Reader::new(&company.lab).follow(recipe, &[&cli, &tokyo_cli]).unwrap();
    cli.ok(&["sites", "update", "--carry-near"]).unwrap();

    // From now on, only Arctic can carry the traffic of the mirror and the segments of the peer's echo.
    let closed = format!(
        "type filter hook forward priority 0
        tcp dport {{ {PORT}, 7000 }} tcp flags & syn == 0 drop; udp dport {PORT} udp length > 8 reject"
    );
    company.internet.sh(&format!("nft 'table ip closed {{ chain forward {{ {closed}; }}; }}'")).unwrap();
    let _mirror = Mirror::start(&tokyo, "172.16.2.2").unwrap();
    wait_for_source(&london, "203.0.113.20", "198.51.100.10");
    let to_peer = connect(7000);

    agent.reload().unwrap().process().wait(DEADLINE).unwrap().expect("the old process ends");
    wait_for_source(&london, "203.0.113.20", "198.51.100.10");
    assert_echoes(&to_peer);
    assert_echoes(&to_other);
}

/// To a table that a firewall's reload has emptied, a late reply looks like the request of another machine behind that NAT.
#[test]
fn a_flow_to_a_peer_behind_nat_stays_carried_after_a_late_reply_and_a_crash() {
    require!(PRODUCT);
    let mut company = Company::new("late").unwrap();
    let [london, _] = cloud_server(&mut company, "london", 1, "198.51.100.10");
    let [tokyo, _] = cloud_server(&mut company, "tokyo", 2, "203.0.113.20");
    let [(agent, cli), (_tokyo, tokyo_cli)] = [&london, &tokyo].map(|host| company.start_agent(host).unwrap());
    let recipe = Recipe::under(include_str!("../../docs/guide/two-servers.md"), "Behind 1:1 NAT");
    Reader::new(&company.lab).follow(recipe, &[&cli, &tokyo_cli]).unwrap();
    cli.ok(&["sites", "update", "--carry-near"]).unwrap();

    let closed = format!(
        "type filter hook forward priority 0
        tcp dport {PORT} tcp flags & syn == 0 drop; udp dport {{ {PORT}, 7000 }} udp length > 8 reject"
    );
    company.internet.sh(&format!("nft 'table ip closed {{ chain forward {{ {closed}; }}; }}'")).unwrap();
    let _mirror = Mirror::start(&tokyo, "172.16.2.2").unwrap();
    let wait_until_carried = || wait_for_source(&london, "203.0.113.20", "198.51.100.10");
    wait_until_carried();

    let [client, server] = [&london, &tokyo].map(|host| host.run(|| UdpSocket::bind("0.0.0.0:7000")).unwrap());
    let pass = |from: &UdpSocket, to: &UdpSocket, address: &str| {
        to.set_read_timeout(Some(DEADLINE)).unwrap();
        from.send_to(b"secret", (address, 7000)).unwrap();
        to.recv(&mut [0; 16]).expect("the datagram is carried");
    };
    let (request, reply) = (|| pass(&client, &server, "203.0.113.20"), || pass(&server, &client, "198.51.100.10"));
    request();
    london.sh("nft flush ruleset").unwrap();
    wait_until_carried();
    reply();
    request();
    reply();

    let settings = agent.settings().clone();
    agent.kill().unwrap();
    let _agent = Agent::start(&london, settings).unwrap();
    wait_until_carried();
    request();
}

#[test]
fn a_cloud_server_behind_nat_is_reached_through_arctic_at_both_of_its_addresses() {
    require!(PRODUCT);
    let mut company = Company::new("cloud").unwrap();
    let [london, _] = cloud_server(&mut company, "london", 1, "198.51.100.10");
    let [tokyo, _] = cloud_server(&mut company, "tokyo", 2, "203.0.113.20");
    let _mirror = Mirror::start(&tokyo, "172.16.2.2").unwrap();
    wait_for_source(&london, "203.0.113.20", "198.51.100.10");
    // From now on, only probes and what Arctic carries can reach the mirror's port.
    let closed = format!(
        "type filter hook forward priority 0
        tcp dport {PORT} tcp flags & syn == 0 reject; udp dport {PORT} udp length > 8 reject"
    );
    company.internet.sh(&format!("nft 'table ip closed {{ chain forward {{ {closed}; }}; }}'")).unwrap();

    let [(_london, cli), (_tokyo, tokyo_cli)] = [&london, &tokyo].map(|host| company.start_agent(host).unwrap());
    let recipe = Recipe::under(include_str!("../../docs/guide/two-servers.md"), "Behind 1:1 NAT");
    Reader::new(&company.lab).follow(recipe, &[&cli, &tokyo_cli]).unwrap();
    cli.ok(&["sites", "update", "--carry-near"]).unwrap();
    let _near_mirror = Mirror::start(&london, "172.16.1.2").unwrap();
    wait_for_source(&london, "203.0.113.20", "198.51.100.10");
    wait_for_source(&tokyo, "198.51.100.10", "203.0.113.20");
    assert!(cli.ok(&["up", "--inline"]).unwrap().contains("nothing was changed"));

    // So does a tunnel.
    for (cli, own) in [(&cli, "198.51.100.10"), (&tokyo_cli, "203.0.113.20")] {
        cli.ok(&["up", "--host-to-host", "--public-address", own]).unwrap();
    }
    wait_for_source(&london, "203.0.113.20", "198.51.100.10");
    wait_for_source(&tokyo, "198.51.100.10", "203.0.113.20");
    assert!(cli.ok(&["up", "--host-to-host"]).unwrap().contains("nothing was changed"));

    // Manual routes do the same.
    for (cli, own, other, peer) in [
        (&cli, "198.51.100.10/32", "203.0.113.20/32", "tokyo"),
        (&tokyo_cli, "203.0.113.20/32", "198.51.100.10/32", "london"),
    ] {
        cli.ok(&["sites", "withdraw", own]).unwrap();
        cli.ok(&["routes", "add", other, "--via", peer, "--wait"]).unwrap();
    }
    wait_for_source(&london, "203.0.113.20", "198.51.100.10");
    let reach = |mirror| sources(&london, mirror).into_iter().try_for_each(|seen| seen.map(drop));
    cli.ok(&["routes", "add", "172.16.2.2/32", "--via", "tokyo"]).unwrap();
    wait("the private address responds", DEADLINE, || reach("172.16.2.2"));
}

/// Tests that are slow because they follow whole pages.
mod slow {
    use super::*;

    #[test]
    fn the_guide_shows_the_real_output_beside_a_firewall() {
        require!(PRODUCT);
        Way::beside_a_firewall().unwrap().set_up_section("beside-the-router.md", "Beside a stateful").unwrap();
    }

    #[test]
    fn the_guide_shows_the_real_output_in_a_cloud_and_the_hints_name_its_source_check() {
        require!(PRODUCT);
        let mut way = Way::cloud_network().unwrap();
        way.set_up_section("beside-the-router.md", "In a cloud").unwrap();
        way.check_health().unwrap();

        let chain = "type filter hook forward priority 0; iifname to-tokyo ip saddr != 10.72.0.5 drop";
        way.shell("cloud").host().sh(&format!("nft 'table ip check {{ chain forward {{ {chain}; }}; }}'")).unwrap();
        for (host, command) in
            [("london", &["test", "10.72.1.10:443", "--src", "10.71.1.2"][..]), ("tokyo", &["doctor"])]
        {
            let printed = way.shell(host).run(command).unwrap().stdout;
            assert!(printed.contains("source/destination check"), "{printed}");
        }
    }
}
