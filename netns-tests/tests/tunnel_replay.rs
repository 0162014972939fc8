//! Tests the IP tunnel on the real kernel against replayed packets, across a restart, and when a host changes its
//! address (dataplane.md §3).

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::cluster::{Cluster, serve_through_tokyo, wait_for_route};
use netns_tests::datagram::{DatagramService, UdpPacket, packet_sender};
use netns_tests::lab::{Capture, Host, Lab, ipv4_packets};
use netns_tests::topology::{Profile, SERVER, SERVER_NET, TwoSites, at};
use netns_tests::vendor::Grant;
use netns_tests::world::{DEADLINE, DNS, PRODUCT, SHORT, eventually, wait};

const TUNNEL_PORT: u16 = 51840;
/// The fourth byte of the session's handshake response.
const HANDSHAKE_RESPONSE: u8 = 0x80 | 66;
const REQUESTS: u32 = 300;
/// How many times the recorded IP tunnel packets are replayed, both before and after the agent's restart.
const ROUNDS: u32 = 5;

type Counts = Arc<Mutex<BTreeMap<u32, u32>>>;

/// A client that sends numbered datagrams to an echo server. Counts how often each number reaches the server and
/// returns to the client.
struct Echo {
    client: UdpSocket,
    asked: Counts,
    answered: BTreeMap<u32, u32>,
    next: u32,
    _server: DatagramService,
}

impl Echo {
    fn new(sites: &TwoSites) -> Echo {
        let asked = Counts::default();
        let counts = asked.clone();
        let server = DatagramService::answering(&sites.server, at(SERVER, DNS), move |request, _| {
            *counts.lock().unwrap().entry(number(request)).or_default() += 1;
            Some(request.to_vec())
        });
        let client = sites.client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        Echo { client, asked, answered: BTreeMap::new(), next: 0, _server: server.unwrap() }
    }

    /// Sends one numbered datagram to the echo server, and returns whether its echo arrived within the timeout.
    fn ask(&mut self, timeout: Duration) -> bool {
        self.next += 1;
        self.client.send_to(&self.next.to_be_bytes(), at(SERVER, DNS)).unwrap();
        while self.listen(timeout) {
            if self.answered.contains_key(&self.next) {
                return true;
            }
        }
        false
    }

    fn listen(&mut self, timeout: Duration) -> bool {
        let mut answer = [0; 64];
        self.client.set_read_timeout(Some(timeout)).unwrap();
        let Ok(n) = self.client.recv(&mut answer) else { return false };
        *self.answered.entry(number(&answer[..n])).or_default() += 1;
        true
    }

    #[track_caller]
    fn ask_until_answered(&mut self) {
        eventually("a response", DEADLINE, || self.ask(SHORT));
    }

    #[track_caller]
    fn assert_no_duplicates(&mut self) {
        while self.listen(SHORT) {}
        let asked = self.asked.lock().unwrap();
        let twice = |counts: &BTreeMap<u32, u32>| counts.iter().filter(|(_, n)| **n > 1).count();
        assert_eq!(
            (twice(&asked), twice(&self.answered)),
            (0, 0),
            "duplicates among {} requests and {} responses",
            asked.len(),
            self.answered.len()
        );
    }
}

fn number(datagram: &[u8]) -> u32 {
    u32::from_be_bytes(datagram.try_into().unwrap())
}

/// An on-path attacker who has recorded all tunnel packets, and replays them both unchanged and from the attacker's own
/// address.
struct Attacker<'a> {
    sites: &'a TwoSites,
    recorded: Vec<UdpPacket>,
    own: UdpSocket,
}

impl Attacker<'_> {
    fn play(&self) {
        let [at_london, at_tokyo] = [&self.sites.london, &self.sites.tokyo].map(|host| packet_sender(host).unwrap());
        for packet in &self.recorded {
            let as_it_was = if is_to_tokyo(packet) { &at_london } else { &at_tokyo };
            packet.send_again(as_it_was).unwrap();
            if is_to_tokyo(packet) {
                self.own.send_to(packet.payload(), packet.dest()).unwrap();
            }
        }
    }

    /// Returns the datagrams that were sent to the attacker's own address.
    fn received(&self) -> Vec<Vec<u8>> {
        let mut buffer = [0; 2048];
        std::iter::from_fn(|| self.own.recv(&mut buffer).ok().map(|n| buffer[..n].to_vec())).collect()
    }
}

fn is_to_tokyo(packet: &UdpPacket) -> bool {
    packet.dest().ip() == netns_tests::topology::TOKYO_WAN
}

/// Returns how many datagrams the sockets of a host have read, or have dropped because their reader fell behind.
fn datagrams_received(host: &Host) -> u64 {
    let counters = host.sh("cat /proc/net/snmp").unwrap();
    // The first `Udp:` line has the names of the counters, and the second has their values.
    let line = counters.lines().filter(|line| line.starts_with("Udp: ")).nth(1).unwrap();
    let (in_datagrams, in_errors) = (1, 3);
    [in_datagrams, in_errors].map(|at| line.split_whitespace().nth(at).unwrap().parse::<u64>().unwrap()).iter().sum()
}

// accepts: 001-13
#[test]
fn replayed_packets_deliver_nothing_across_a_restart_and_a_peer_can_roam() {
    require!(PRODUCT);
    let sites = TwoSites::build(Lab::new("replay").unwrap(), Profile::CLEAN, 1).unwrap();
    let Cluster { london: _london, tokyo, operator } = Cluster::form(&sites, &Grant::default()).unwrap();
    let scratch = sites.lab.scratch();
    let capture = Capture::start(&sites.london, "to-tokyo", scratch).unwrap();
    serve_through_tokyo(&operator, &[SERVER_NET]).unwrap();
    wait_for_route(&sites.london, SERVER_NET).unwrap();
    let mut echo = Echo::new(&sites);
    echo.ask_until_answered();
    for _ in 0..REQUESTS {
        assert!(echo.ask(DEADLINE));
    }
    let capture = capture.stop().unwrap();
    let of_tunnel = |p: &UdpPacket| p.source().port() == TUNNEL_PORT && p.dest().port() == TUNNEL_PORT;
    let udp = ipv4_packets(&capture).into_iter().filter_map(UdpPacket::parse);
    let recorded: Vec<_> = udp.filter(of_tunnel).collect();
    let to_tokyo = recorded.iter().filter(|p| is_to_tokyo(p)).count() as u64;
    assert!(to_tokyo > u64::from(REQUESTS) && recorded.len() as u64 - to_tokyo > u64::from(REQUESTS));

    let own = sites.london.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    own.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let attacker = Attacker { sites: &sites, recorded, own };
    // Replays the recording, and waits until the agents have read all of it.
    let play = || {
        let before = [datagrams_received(&sites.london), datagrams_received(&sites.tokyo)];
        let all = [attacker.recorded.len() as u64 - to_tokyo, 2 * to_tokyo];
        attacker.play();
        wait("all replayed datagrams were received", DEADLINE, || {
            let counts = [datagrams_received(&sites.london) - before[0], datagrams_received(&sites.tokyo) - before[1]];
            anyhow::ensure!(counts.iter().zip(all).all(|(counts, all)| *counts >= all), "{counts:?} of {all:?}");
            Ok(())
        });
    };
    for _ in 0..ROUNDS {
        play();
    }
    assert_eq!(attacker.received(), Vec::<Vec<u8>>::new(), "a sender that is not a peer gets no response");
    assert!(echo.ask(DEADLINE), "the tunnel still works");
    echo.assert_no_duplicates();

    assert!(tokyo.stop().unwrap().success());
    let _tokyo = Agent::start(&sites.tokyo, AgentSettings::new(scratch, "tokyo")).unwrap();
    echo.ask_until_answered();
    for _ in 0..ROUNDS {
        play();
    }
    let received = attacker.received();
    assert!(received.iter().all(|datagram| datagram[3] == HANDSHAKE_RESPONSE && datagram.len() <= 148), "{received:?}");
    echo.ask_until_answered();
    echo.assert_no_duplicates();
    println!("{} datagrams replayed", 2 * ROUNDS as usize * (attacker.recorded.len() + to_tokyo as usize));

    // London changes its address. Its next packet comes from the new address, and tokyo responds to that address.
    sites.london.ip("address add 10.71.4.1/24 dev to-tokyo").unwrap();
    sites.tokyo.ip("address add 10.71.4.2/24 dev to-london").unwrap();
    sites.london.ip("address del 10.71.0.1/30 dev to-tokyo").unwrap();
    sites.london.ip("route replace 10.71.0.2/32 dev to-tokyo src 10.71.4.1").unwrap();
    echo.ask_until_answered();
    attacker.play();
    echo.ask_until_answered();
    echo.assert_no_duplicates();
}
