//! Tests transparent mode: the server sees the client's own address, and the target host's settings are restored
//! afterwards. The module `sites` tests the addresses that the servers of an offered network see.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use netns_tests::agent::Agent;
use netns_tests::cluster::{Cluster, wait_for_route};
use netns_tests::interfaces::{PRODUCT, World, link, sysctl, wait};
use netns_tests::lab::Host;
use netns_tests::service::{TcpService, seen_from};
use netns_tests::topology::{self, SERVER_NET, SERVER_NET_V6, TwoSites, at};
use netns_tests::world::MIRROR_PORT;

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
    require!(PRODUCT);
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
    let back = || (settings(tokyo) == are("0", "1")).then_some(());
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

mod sites {
    use std::io::{Read, Write};
    use std::net::{IpAddr, TcpStream};

    use anyhow::ensure;
    use netns_tests::company::{Company, Site, address};
    use netns_tests::datagram::{DatagramService, ask_udp};
    use netns_tests::lab::Host;
    use netns_tests::service::{TcpService, seen_from_within};
    use netns_tests::topology::at;
    use netns_tests::world::{ATTEMPT, DEADLINE, DNS, MIRROR_PORT, PRODUCT, SHORT, eventually, wait};

    const GUIDE: &str = include_str!("../../docs/guide/laptops-and-names.md");

    /// Returns a head office and a restricted branch behind NAT.
    fn two_sites(name: &str) -> (Company, Site, Site) {
        let mut company = Company::new(name).unwrap();
        let (office, branch) = (company.site(1, false).unwrap(), company.site(2, true).unwrap());
        office.gateway.sysctl("net/ipv4/conf/all/rp_filter", "1").unwrap();
        company.found(&office).unwrap();
        branch.join(&office, &["--restricted"]).unwrap();
        (company, office, branch)
    }

    fn keep_addresses(site: &Site) {
        site.cli.ok(&["sites", "update", "--keep-addresses"]).unwrap();
    }

    fn mirrors(host: &Host, ip: IpAddr) -> (TcpService, DatagramService) {
        (
            TcpService::mirror(host, at(ip, MIRROR_PORT)).unwrap(),
            DatagramService::udp_mirror(host, at(ip, DNS)).unwrap(),
        )
    }

    /// The datagrams are large enough to be fragmented in both directions.
    #[track_caller]
    fn is_seen_as(client: &Host, server: IpAddr, expected: IpAddr) {
        is_seen(client, server, |seen| seen == expected);
    }

    #[track_caller]
    fn is_seen(client: &Host, server: IpAddr, is_expected: impl Fn(IpAddr) -> bool) {
        wait(&format!("{server} sees the expected address"), DEADLINE, || {
            let by_udp = ask_udp(client, at(server, DNS), &[7; 1800], SHORT)?;
            let by_tcp = seen_from_within(client, at(server, MIRROR_PORT), ATTEMPT)?;
            ensure!(is_expected(by_tcp) && is_expected(by_udp), "it sees {by_tcp} by TCP and {by_udp} by UDP");
            Ok(())
        });
    }

    /// Checks an echo of many full segments.
    fn echoes(connection: &mut TcpStream) {
        connection.set_read_timeout(Some(DEADLINE)).unwrap();
        connection.write_all(&[7; 20_000]).unwrap();
        connection.read_exact(&mut [0; 20_000]).unwrap();
    }

    #[test]
    fn servers_on_and_behind_a_gateway_see_an_alias_the_gateway_or_the_client() {
        require!(PRODUCT);
        let (_company, mut office, branch) = two_sites("kept");
        let v6 = |site: u8, host: u8| IpAddr::from([0xfd71, site.into(), 0, 0, 0, 0, 0, host.into()]);
        for Site { n, gateway, host, cli, .. } in [&office, &branch] {
            gateway.ip(&format!("address add fd71:{n}::1/64 dev to-host{n} nodad")).unwrap();
            host.ip(&format!("address add fd71:{n}::2/64 dev to-site{n} nodad")).unwrap();
            host.route("::/0", &format!("fd71:{n}::1")).unwrap();
            cli.ok(&["sites", "advertise", &format!("fd71:{n}::/64")]).unwrap();
        }
        let _servers = [
            mirrors(&office.gateway, address(1, 1)),
            mirrors(&office.gateway, v6(1, 1)),
            mirrors(&office.host, v6(1, 2)),
        ];
        let all_see = |site, host| {
            for ip in [address, v6] {
                for server in [ip(1, 1), ip(1, 2)] {
                    is_seen_as(&branch.host, server, ip(site, host));
                }
            }
        };
        for ip in [address, v6] {
            is_seen(&branch.host, ip(1, 1), netns_tests::topology::is_alias);
            is_seen_as(&branch.host, ip(1, 2), ip(1, 1));
        }
        // The gateways have no IPv6 default route.
        is_seen_as(&branch.gateway, v6(1, 2), v6(1, 1));

        keep_addresses(&office);
        all_see(2, 2);
        // The branch's gateway sends from its outer address, which it does not offer.
        is_seen_as(&branch.gateway, address(1, 2), address(1, 1));
        let only_clients =
            "icmp type echo-request ip saddr != 10.71.2.2 drop; icmpv6 type echo-request ip6 saddr != fd71:2::2 drop";
        office
            .host
            .sh(&format!("nft 'table inet t {{ chain c {{ type filter hook input priority 0; {only_clients}; }}; }}'"))
            .unwrap();
        branch.host.sh("ping -c 1 -w 60 10.71.1.2 && ping -c 1 -w 60 fd71:1::2").unwrap();

        let echo = TcpService::echo(&office.host, at(address(1, 2), 7)).unwrap();
        let server = echo.address();
        let mut open = branch.host.run(|| TcpStream::connect(server)).unwrap();
        echoes(&mut open);
        let _draining = office.agent.reload().unwrap();
        all_see(2, 2);
        echoes(&mut open);
    }

    #[test]
    fn a_router_without_a_return_route_is_named_and_its_smaller_mtu_is_found() {
        require!(PRODUCT);
        let (mut company, office, branch) = two_sites("return");
        let (server, router) = (company.lab.host("server").unwrap(), &office.host);
        company.lab.veth(router, &server, &["10.71.9.1/24"], &["10.71.9.2/24"]).unwrap();
        router.forward().unwrap();
        router.ip("route add 10.71.9.2 dev to-server mtu lock 1300").unwrap();
        server.route("default", "10.71.9.1").unwrap();
        office.gateway.route("10.71.9.0/24", "10.71.1.2").unwrap();
        office.cli.ok(&["sites", "advertise", "10.71.9.0/24"]).unwrap();
        let _echo = TcpService::echo(&server, at(address(9, 2), 7)).unwrap();
        keep_addresses(&office);

        router.ip("route add blackhole 10.71.2.0/24").unwrap();
        let names_it =
            |site: &Site, command: &[&str]| site.cli.run(command).unwrap().stdout.contains("no return route");
        eventually("test names the route", DEADLINE, || {
            names_it(&branch, &["test", "10.71.9.2:7", "--src", "10.71.2.2"])
        });
        assert!(names_it(&office, &["doctor", "--json"]));

        router.ip("route delete blackhole 10.71.2.0/24").unwrap();
        echoes(&mut branch.host.run(|| TcpStream::connect("10.71.9.2:7")).unwrap());
        assert!(!names_it(&office, &["doctor", "--json"]));
    }

    /// Returns the guide's block that begins with the comment `title`.
    fn recipe(title: &str) -> &'static str {
        GUIDE.split_once(&format!("\n# {title}\n")).unwrap().1.split_once("```").unwrap().0
    }

    #[test]
    fn a_wireguard_laptop_reaches_another_site_and_resolves_its_names() {
        require!(PRODUCT);
        let (mut company, london, tokyo) = two_sites("laptop");
        let laptop = company.lab.host("laptop").unwrap();
        company.connect(&laptop, 9).unwrap();
        let start = |host: &Host, line: &str| {
            let mut command = host.command("sh");
            command.args(["-c", &format!("exec {line} >/dev/null 2>&1")]);
            host.spawn(command).unwrap()
        };
        let mut words = vec![("london.example.com".to_owned(), "10.70.1.2".to_owned())];
        for end in ["GATEWAY", "LAPTOP"] {
            let private = laptop.sh("wg genkey").unwrap().trim().to_owned();
            let public = laptop.sh(&format!("echo {private} | wg pubkey")).unwrap().trim().to_owned();
            words.extend([(format!("{end}_PRIVATE_KEY"), private), (format!("{end}_PUBLIC_KEY"), public)]);
        }
        let devices = [(&london.gateway, "/etc/wireguard/wg0.conf"), (&laptop, "company.conf")].map(|(host, title)| {
            let text = words.iter().fold(recipe(title).to_owned(), |text, (word, value)| text.replace(word, value));
            let value = |key| text.lines().find_map(|line| line.strip_prefix(key)).unwrap();
            // The control sockets of all namespaces share one directory.
            let name = format!("{}{}", host.name(), std::process::id());
            let file = company.lab.scratch().join(format!("{name}.conf"));
            std::fs::write(&file, &text).unwrap();
            let process = start(host, &format!("wireguard-go -f {name}"));
            let configure = format!("wg-quick strip {} | wg setconf {name} /dev/stdin", file.display());
            wait("wireguard-go starts", DEADLINE, || host.sh(&configure).map(drop));
            host.ip(&format!("address add {} dev {name}", value("Address = "))).unwrap();
            host.ip(&format!("link set {name} up")).unwrap();
            host.ip(&format!("route add {} dev {name}", value("AllowedIPs = "))).unwrap();
            process
        });
        london.cli.ok(&["sites", "advertise", "10.71.200.0/24"]).unwrap();
        is_seen_as(&laptop, address(1, 2), address(200, 2));
        is_seen_as(&laptop, address(2, 2), address(2, 1));
        keep_addresses(&tokyo);
        is_seen_as(&laptop, address(2, 2), address(200, 2));

        let file = company.lab.scratch().join("sites.conf");
        std::fs::write(&file, recipe("/etc/dnsmasq.d/sites.conf")).unwrap();
        let dnsmasq = "dnsmasq --no-daemon --no-resolv --no-hosts";
        let record = "--host-record=files.tokyo.internal,10.71.2.2";
        let _resolvers = [
            start(&london.gateway, &format!("{dnsmasq} --stop-dns-rebind -C {}", file.display())),
            start(&tokyo.gateway, &format!("{dnsmasq} -C /dev/null --bind-interfaces -a 10.71.2.1 {record}")),
        ];
        for (question, answer) in
            [("+tcp files.tokyo.internal", "10.71.2.2"), ("-x 10.71.2.2", "files.tokyo.internal.")]
        {
            wait(question, DEADLINE, || {
                let said = laptop.sh(&format!("dig +short +tries=1 @10.71.1.1 {question}"))?;
                ensure!(said.trim() == answer, "{said}");
                Ok(())
            });
        }
        // Only a clean stop removes the control socket.
        for mut device in devices {
            device.stop(DEADLINE).unwrap();
        }
    }
}
