//! Tests that data which Arctic has acknowledged is delivered: to slow readers, before a reset, and before an agent
//! shuts down.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use netns_tests::bulk;
use netns_tests::content::Content;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::transfer::{Transfer, connect, gateway_memory_mib, stall_readers};
use netns_tests::world::{BULK_PORT, DEADLINE, PRODUCT, World, eventually};
use socket2::SockRef;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::os::fd::AsRawFd;
use std::thread;
use std::time::Duration;

/// The server address whose traffic the test's `tcp` service carries.
const BY_TCP: IpAddr = SERVER;
/// The server address whose traffic the test's `kcp` service carries.
const BY_KCP: IpAddr = SERVER_DIRECT;
/// The size of the slow reader's socket receive buffer. It is small, so that the unread data waits in the gateways.
const READER_BUFFER_BYTES: usize = 16 << 10;
const NARROW: Profile = Profile { rtt: Duration::from_millis(100), rate_mbps: Some(5), ..Profile::CONTINENT };

/// Opens one download and one upload over each transport.
fn open_transfers(world: &World) -> Vec<Transfer> {
    let cases = [(BY_TCP, true), (BY_TCP, false), (BY_KCP, true), (BY_KCP, false)];
    cases.into_iter().map(|(server, is_download)| connect(world, server, is_download)).collect()
}

fn await_acknowledgement(sender: &TcpStream) {
    eventually("the gateway acknowledges everything", DEADLINE, || {
        let mut bytes: libc::c_int = 0;
        // SAFETY: the ioctl writes one integer to a variable that outlives the call.
        assert_eq!(unsafe { libc::ioctl(sender.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) }, 0);
        bytes == 0
    });
}

/// Reads until the stream ends, and asserts that it delivers exactly `data`, followed by `error` or else by a FIN.
fn expect(name: &str, mut reader: TcpStream, data: &[u8], error: Option<ErrorKind>) {
    let mut got = vec![];
    let ended = reader.read_to_end(&mut got).err().map(|e| e.kind());
    assert_eq!((got.len(), ended), (data.len(), error), "{name}");
    assert!(got == data, "{name}");
}

/// Checks that data is still delivered if the sender resets its TCP connection after the gateway has acknowledged the
/// data, and the receiver starts to read only 7 s later. With `sends_fin`, the sender half-closes before the reset, and
/// the receiver must see a FIN instead of a reset.
fn reset_before_the_reader_begins(lab: &str, sends_fin: bool) {
    // The pause is longer than any timeout that starts at a reset.
    const PAUSE: Duration = Duration::from_secs(7);
    let world = World::prepared(lab, Profile::CLEAN, |sites| {
        for host in [&sites.client, &sites.server] {
            host.sysctl("net/ipv4/tcp_rmem", &format!("4096 {READER_BUFFER_BYTES} {READER_BUFFER_BYTES}")).unwrap();
        }
    });
    let data = Content::bytes(1, 300_000);
    let mut readers = vec![];
    for Transfer { name, mut sender, reader } in open_transfers(&world) {
        sender.write_all(&data).unwrap();
        if sends_fin {
            sender.shutdown(Shutdown::Write).unwrap();
        }
        await_acknowledgement(&sender);
        SockRef::from(&sender).set_linger(Some(Duration::ZERO)).unwrap();
        readers.push((name, reader));
    }
    thread::sleep(PAUSE);
    for (name, reader) in readers {
        expect(&name, reader, &data, (!sends_fin).then_some(ErrorKind::ConnectionReset));
    }
}

/// In this test, the sender resets its TCP connection. This imitates a host that has closed and discarded its socket,
/// and therefore responds to the gateway's keepalive probe with RST.
#[test]
fn a_slow_reader_gets_all_data_after_the_sender_has_discarded_its_socket() {
    require!(PRODUCT);
    reset_before_the_reader_begins("slow-reader", true);
}

#[test]
fn a_reset_does_not_overtake_acknowledged_data() {
    require!(PRODUCT);
    reset_before_the_reader_begins("late-reset", false);
}

fn shut_down_during_delivery(lab: &str, stops_source: bool) {
    let world = World::new(lab, NARROW);
    let data = Content::bytes(2, 400_000);
    let transfers = open_transfers(&world);
    let mut idle = connect(&world, BY_TCP, true);
    let agent = if stops_source { world.cluster.london } else { world.cluster.tokyo };
    let log = agent.settings().log();
    thread::scope(|scope| {
        let data = &data;
        let mut senders = vec![];
        for Transfer { name, mut sender, reader } in transfers {
            scope.spawn(move || expect(&name, reader, data, None));
            senders.push(scope.spawn(move || sender.write_all(data).unwrap()));
        }
        senders.into_iter().for_each(|sender| sender.join().unwrap());
        assert!(agent.stop().unwrap().success());
    });
    assert_eq!(idle.reader.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    let log = std::fs::read_to_string(log).unwrap();
    assert!(!log.contains("undelivered"), "the shutdown waited for the idle connection until it timed out:\n{log}");
}

#[test]
fn a_source_peer_delivers_finished_transfers_before_it_shuts_down() {
    require!(PRODUCT);
    shut_down_during_delivery("source-stops", true);
}

#[test]
fn a_target_peer_delivers_finished_transfers_before_it_shuts_down() {
    require!(PRODUCT);
    shut_down_during_delivery("target-stops", false);
}

#[test]
fn a_shutdown_times_out_after_15_s_and_logs_undelivered_data() {
    require!(PRODUCT);
    let world = World::prepared("stop-timeout", Profile::CLEAN, |sites| {
        sites.client.sysctl("net/ipv4/tcp_rmem", &format!("4096 {READER_BUFFER_BYTES} {READER_BUFFER_BYTES}")).unwrap();
    });
    let Transfer { mut sender, mut reader, .. } = connect(&world, BY_TCP, true);
    sender.write_all(&Content::bytes(3, 300_000)).unwrap();
    sender.shutdown(Shutdown::Write).unwrap();
    await_acknowledgement(&sender);
    reader.read_exact(&mut [0]).unwrap();
    let log = world.cluster.london.settings().log();
    assert!(world.cluster.london.stop().unwrap().success());
    let (log, client) = (std::fs::read_to_string(log).unwrap(), reader.local_addr().unwrap().to_string());
    assert!(log.lines().any(|line| line.contains("undelivered data") && line.contains(&client)), "{log}");
    assert!(log.contains("not all data was delivered, because a receiver took nothing for 15 s"), "{log}");
}

/// Tests that are slow because each moves hundreds of megabytes through debug builds of the agent.
mod slow {
    use super::*;

    /// The most memory in MiB that a gateway may use for 500 connections whose receivers do not read. The senders try
    /// to write twice this much. The limit is generous, because a busy test machine raises the measured RTT, and a
    /// higher RTT gives each flow a larger initial window. `scripts/bench --check memory` checks a tighter limit for
    /// low-RTT paths.
    const BOUND_MIB: u64 = 512;

    fn assert_bounded(lab: &str, server: IpAddr, is_download: bool) {
        let mut world = World::new(lab, Profile::CLEAN);
        let mut stalled = stall_readers(&world, server, is_download);
        for (host, mib) in gateway_memory_mib(&mut world) {
            assert!(mib < BOUND_MIB, "{host} uses {mib} MiB");
        }
        bulk::fetch_exactly(&world.sites.client, at(server, BULK_PORT), 4, 20_000_000).unwrap();
        let (transfer, written) = stalled.last_mut().unwrap();
        transfer.reader.read_exact(&mut vec![0; *written]).expect("a stalled reader can resume");
    }

    #[test]
    fn five_hundred_stalled_tcp_downloads_use_bounded_memory() {
        require!(PRODUCT);
        assert_bounded("stalled-tcp", BY_TCP, true);
    }

    #[test]
    fn five_hundred_stalled_kcp_uploads_use_bounded_memory() {
        require!(PRODUCT);
        assert_bounded("stalled-kcp", BY_KCP, false);
    }
}

#[test]
fn a_shutdown_after_a_reload_lets_the_draining_process_deliver_its_data() {
    require!(PRODUCT);
    let world = World::new("reload-stop", NARROW);
    let data = Content::bytes(3, 400_000);
    let transfers = open_transfers(&world);
    let mut new = world.cluster.london;
    let old = new.reload().unwrap();
    thread::scope(|scope| {
        let data = &data;
        let mut senders = vec![];
        for Transfer { name, mut sender, reader } in transfers {
            scope.spawn(move || expect(&name, reader, data, None));
            senders.push(scope.spawn(move || sender.write_all(data).unwrap()));
        }
        senders.into_iter().for_each(|sender| sender.join().unwrap());
        // systemd signals all processes of the unit at once.
        scope.spawn(move || assert!(old.stop().unwrap().success()));
        assert!(new.stop().unwrap().success());
    });
}

/// Tests the source address with which one server's forwarded traffic reaches another, after `up --host-to-host`.
mod between_servers {
    use netns_tests::datagram::ask_udp;
    use netns_tests::deadline::DEADLINE;
    use netns_tests::house::{Mirror, PORT, wait_for_source};
    use netns_tests::lab::{Host, Lab};
    use netns_tests::recipe::Way;
    use netns_tests::service::seen_from;
    use netns_tests::topology::is_alias;
    use netns_tests::world::PRODUCT;
    use std::net::{IpAddr, SocketAddr};

    const LONDON: [&str; 2] = ["198.51.100.10", "2001:db8:1::10"];
    const TOKYO: [&str; 2] = ["203.0.113.20", "2001:db8:2::20"];
    const SECOND_ADDRESS: &str = "198.51.100.11";

    struct Servers {
        _mirrors: [Mirror; 2],
        lab: Lab,
        way: Way,
    }

    impl Servers {
        /// Sets up both servers with these further flags. The Internet between them rejects what they do not carry.
        fn new(flags: &str) -> Self {
            let mut way = Way::two_servers(false).unwrap();
            let london = way.shell("london").host();
            london.ip(&format!("address add {SECOND_ADDRESS}/24 dev wan0")).unwrap();
            let closed = format!("type filter hook forward priority 0; oifname to-tokyo th dport {PORT} drop");
            way.internet().sh(&format!("nft 'table inet closed {{ chain forward {{ {closed}; }}; }}'")).unwrap();

            way.type_in("london", &format!("arctic up --name london --host-to-host {flags}")).unwrap();
            way.type_in("tokyo", &format!("arctic up --name tokyo --host-to-host --join INVITATION {flags}")).unwrap();
            let mirrors = TOKYO.map(|address| Mirror::start(way.shell("tokyo").host(), address).unwrap());
            for (tokyo, london) in TOKYO.into_iter().zip(LONDON) {
                wait_for_source(way.shell("london").host(), tokyo, london);
            }
            Self { _mirrors: mirrors, lab: Lab::new("guests").unwrap(), way }
        }

        fn london(&self) -> &Host {
            self.way.shell("london").host()
        }

        /// Gives london a guest at 10.N.0.10 and fd00:N::10, behind the interface `to-NAME`.
        fn add_guest(&mut self, name: &str, n: u8) -> Host {
            let guest = self.lab.host(name).unwrap();
            let addresses = |last| [format!("10.{n}.0.{last}/24"), format!("fd00:{n}::{last}/64")];
            let [router, own] = [1, 10].map(addresses);
            self.lab.veth(self.london(), &guest, &[&router[0], &router[1]], &[&own[0], &own[1]]).unwrap();

            guest.route("default", &format!("10.{n}.0.1")).unwrap();
            guest.route("default", &format!("fd00:{n}::1")).unwrap();
            guest
        }

        fn add_nat(&self, hook: &str, rule: &str) {
            let chain = format!(
                "chain {hook} {{ type nat hook {hook} priority {}; {rule}; }}",
                if hook == "prerouting" { -100 } else { 100 }
            );
            self.london().sh(&format!("nft 'table inet nat {{ {chain}; }}'")).unwrap();
        }
    }

    /// Returns the sources that a mirror sees for TCP and for UDP. The datagram is sent only once, so it must not be lost.
    fn seen(client: &Host, address: &str, port: u16) -> [IpAddr; 2] {
        let mirror = SocketAddr::new(address.parse().unwrap(), port);
        let by_udp = ask_udp(client, mirror, b"who asks", DEADLINE).unwrap();
        [seen_from(client, mirror).unwrap(), by_udp]
    }

    fn twice(address: &str) -> [IpAddr; 2] {
        [address.parse().unwrap(); 2]
    }

    fn check_masqueraded_guests(flags: &str) {
        let mut servers = Servers::new(flags);
        // Random NAT changes the identifier of a ping in its trial, so only the second ping gets a reply (dataplane.md §4).
        let rules = [
            ("pod", "iifname to-pod oifname != to-pod masquerade", 1),
            ("vm", "iifname to-vm oifname wan0 masquerade fully-random", 2),
        ];

        for (n, (name, rule, pings)) in (41..).zip(rules) {
            let guest = servers.add_guest(name, n);
            servers.add_nat("postrouting", rule);
            for (tokyo, london) in TOKYO.into_iter().zip(LONDON) {
                assert_eq!(seen(&guest, tokyo, PORT), twice(london), "{rule}");
                guest.sh(&format!("ping -c {pings} -W 20 {tokyo}")).unwrap();
            }
        }

        let mail = servers.add_guest("mail", 43);
        servers.add_nat("postrouting", &format!("ip saddr 10.43.0.10 snat ip to {SECOND_ADDRESS}"));
        assert_eq!(seen(&mail, TOKYO[0], PORT), twice(SECOND_ADDRESS));
    }

    #[test]
    fn a_guest_has_the_address_to_which_its_server_masquerades_it() {
        require!(PRODUCT);
        check_masqueraded_guests("");
    }

    #[test]
    fn a_guest_has_that_address_on_a_route_that_fails_closed() {
        require!(PRODUCT);
        check_masqueraded_guests("--fail-closed");
    }

    #[test]
    fn a_visitor_of_a_port_forward_has_the_servers_address_only_if_that_masquerades_it() {
        require!(PRODUCT);
        let servers = Servers::new("");
        let visitor = servers.way.internet();
        servers
            .add_nat("prerouting", &format!("meta l4proto {{ tcp, udp }} th dport 80 dnat ip to {}:{PORT}", TOKYO[0]));
        servers.add_nat(
            "prerouting",
            &format!("meta l4proto {{ tcp, udp }} th dport 81 dnat ip6 to [{}]:{PORT}", TOKYO[1]),
        );
        servers.add_nat("postrouting", "meta nfproto ipv4 ct status dnat oifname wan0 masquerade");

        assert_eq!(seen(visitor, LONDON[0], 80), twice(LONDON[0]));
        let unmasqueraded = seen(visitor, LONDON[1], 81);
        assert!(unmasqueraded.into_iter().all(is_alias), "{unmasqueraded:?}");
    }

    #[test]
    fn a_guest_that_is_not_masqueraded_has_an_alias() {
        require!(PRODUCT);
        let mut servers = Servers::new("");
        let guest = servers.add_guest("routed", 44);

        for tokyo in TOKYO {
            let sources = seen(&guest, tokyo, PORT);
            assert!(sources.into_iter().all(is_alias), "{sources:?}");
        }
    }

    #[test]
    fn a_paused_server_does_not_take_the_other_for_itself() {
        require!(PRODUCT);
        let mut servers = Servers::new("");
        servers.way.type_in("tokyo", "arctic down").unwrap();

        let sources = seen(servers.london(), TOKYO[0], PORT);
        assert!(sources.into_iter().all(is_alias), "{sources:?}");
    }
}
