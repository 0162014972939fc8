//! Tests the test harness itself, on which all other tests in network namespaces rely.

// These tests depend on real time.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::fs;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use netns_tests::agent::{Agent, AgentSettings, arctic_binary, http_get};
use netns_tests::lab::{Capture, Host, Lab, NetNs, contains};
use netns_tests::probe::Feature;
use netns_tests::service::TcpService;
use netns_tests::topology::{self, Profile, TwoSites, at};
use netns_tests::wan::path::Conditions;
use netns_tests::wan::{Direction, Wan};
use netns_tests::world::{DEADLINE, PRODUCT, eventually};
use netns_tests::{bulk, content, unit};
use rustix::thread::CapabilitySet;

const LAB: [Feature; 2] = [Feature::Root, Feature::Veth];
const WAN: [Feature; 3] = [Feature::Root, Feature::Veth, Feature::Tun];

fn pair(name: &str) -> (Lab, Host, Host) {
    let mut lab = Lab::new(name).unwrap();
    let (a, b) = (lab.host("london").unwrap(), lab.host("tokyo").unwrap());
    (lab, a, b)
}

fn wan(name: &str, conditions: Conditions) -> (Lab, Host, Host, Wan) {
    let (lab, a, b) = pair(name);
    let wan = Wan::connect((&a, &["10.71.0.1/30"]), (&b, &["10.71.0.2/30"]), conditions, 1).unwrap();
    (lab, a, b, wan)
}

#[test]
fn namespaces_are_isolated() {
    require!(LAB);
    let (_lab, a, b) = pair("isolated");
    let listener = a.run(|| TcpListener::bind("127.0.0.1:8080")).unwrap();
    let address = listener.local_addr().unwrap();
    assert!(a.run(|| TcpStream::connect(address)).is_ok());
    assert!(b.run(|| TcpStream::connect(address)).is_err(), "loopback is shared");
    assert_eq!(a.ip("-o link").unwrap().lines().count(), 1, "only lo");
    assert_ne!(a.namespace().inode(), b.namespace().inode());
    let outside = NetNs::open(Path::new("/proc/self/ns/net")).unwrap();
    assert_ne!(a.namespace().inode(), outside.inode());
}

#[test]
fn panic_leaves_no_process_and_no_namespace() {
    require!(LAB);
    // The observer is outside the lab. The kernel deletes its end of the veth pair when the namespace at the other end
    // is gone.
    let mut outside = Lab::new("outside").unwrap();
    let observer = outside.host("observer").unwrap();
    let sees_link =
        || observer.run(|| std::fs::read_to_string("/proc/thread-self/net/dev").unwrap()).contains("to-london");
    let mut left = None;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let (lab, a, b) = pair("panic");
        lab.veth(&a, &b, &["10.71.1.1/24"], &["10.71.1.2/24"]).unwrap();
        lab.veth(&a, &observer, &["10.71.2.1/24"], &["10.71.2.2/24"]).unwrap();
        assert!(sees_link());
        let mut owned = a.command("sleep");
        owned.arg("600");
        let owned = a.spawn(owned).unwrap();
        // Start a grandchild in its own session, which a signal to the process group does not reach.
        b.sh("setsid sleep 600 >/dev/null 2>&1 &").unwrap();
        eventually("the grandchild runs", DEADLINE, || b.namespace().processes().len() == 1);
        let grandchild = b.namespace().processes()[0];
        left = Some((owned.pid() as i32, grandchild, lab.scratch().to_owned()));
        panic!("a test fails (this panic is part of the test)");
    }));
    assert!(outcome.is_err());
    let (owned, grandchild, scratch) = left.unwrap();
    let runs = |pid: i32| std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "));
    assert!(!runs(owned));
    eventually("the grandchild ends", DEADLINE, || !runs(grandchild));
    eventually("the namespace is gone", DEADLINE, || !sees_link());
    assert!(scratch.is_dir(), "the scratch directory of a failed test is kept");
    std::fs::remove_dir_all(scratch).unwrap();
}

#[test]
fn scratch_directory_is_removed_with_its_lab() {
    require!(LAB);
    let lab = Lab::new("scratch").unwrap();
    let scratch = lab.scratch().to_owned();
    assert!(scratch.is_dir());
    drop(lab);
    assert!(!scratch.exists());
}

#[test]
fn process_outlives_the_thread_that_started_it_but_not_its_owner() {
    require!(LAB);
    let (_lab, a, _b) = pair("process");
    let host = a.clone();
    let mut process = std::thread::spawn(move || {
        let mut sleep = host.command("sleep");
        sleep.arg("600");
        host.spawn(sleep).unwrap()
    })
    .join()
    .unwrap();
    assert_eq!(
        process.wait(Duration::from_millis(200)).unwrap(),
        None,
        "the process died with the thread that started it"
    );
    assert_eq!(a.namespace().processes(), [process.pid() as i32]);
    process.stop(DEADLINE).unwrap();
    assert!(a.namespace().processes().is_empty());
}

#[test]
fn wan_delays_every_packet() {
    require!(WAN);
    let delay = Duration::from_millis(40);
    let (_lab, a, b, _wan) = wan("delay", Conditions { delay, ..Conditions::default() });
    let near = a.run(|| UdpSocket::bind("10.71.0.1:9000")).unwrap();
    let far = b.run(|| UdpSocket::bind("10.71.0.2:9000")).unwrap();
    far.set_read_timeout(Some(DEADLINE)).unwrap();
    for n in 0..10u8 {
        let sent = Instant::now();
        near.send_to(&[n], "10.71.0.2:9000").unwrap();
        let mut got = [0; 1];
        far.recv(&mut got).unwrap();
        assert_eq!(got, [n]);
        assert!(sent.elapsed() >= delay, "arrived after {:?}", sent.elapsed());
    }
}

#[test]
fn wan_drops_the_configured_share_and_counts_every_packet() {
    require!(WAN);
    const PACKETS: u64 = 20_000;
    let (_lab, a, b, wan) = wan("loss", Conditions { loss: 0.1, ..Conditions::default() });
    let near = a.run(|| UdpSocket::bind("10.71.0.1:9000")).unwrap();
    let _far = b.run(|| UdpSocket::bind("10.71.0.2:9000")).unwrap();
    for n in 0..PACKETS {
        near.send_to(&[0; 100], "10.71.0.2:9000").unwrap();
        if n % 500 == 0 {
            eventually("the link keeps up", DEADLINE, || wan.counters(Direction::AToB).offered >= n);
        }
    }
    // The packets that the emulator read last are delivered only in its next loop iteration.
    eventually("each packet is delivered or lost", DEADLINE, || {
        let seen = wan.counters(Direction::AToB);
        seen.delivered + seen.dropped_random == PACKETS
    });
    let seen = wan.counters(Direction::AToB);
    assert_eq!((seen.offered, seen.offered_bytes), (PACKETS, PACKETS * 128));
    assert_eq!(seen.dropped_emulator, 0);
    assert!((1800..2200).contains(&seen.dropped_random), "{seen:?}"); // 10 % of the packets, within 4.7 standard deviations
    assert_eq!(wan.counters(Direction::BToA).offered, 0);
}

#[test]
fn wan_exceeds_neither_its_rate_nor_its_queue() {
    require!(WAN);
    let conditions = Conditions { rate_bps: Some(10_000_000), queue_bytes: Some(60_000), ..Conditions::default() };
    let (_lab, a, b, wan) = wan("rate", conditions);
    let server = bulk::server(&b, "10.71.0.2:5001".parse().unwrap()).unwrap();
    let started = Instant::now();
    bulk::download_whole(&a, server.address(), "cubic", 2_500_000).unwrap();
    assert!(started.elapsed() >= Duration::from_secs(2), "20 Mbit crossed in {:?}", started.elapsed());
    let seen = wan.counters(Direction::BToA);
    assert!(seen.dropped_queue_full > 0, "a queue of 40 packets never filled: {seen:?}");
}

#[test]
fn cut_wan_is_a_black_hole_until_healed() {
    require!(WAN);
    let (_lab, a, b, wan) = wan("cut", Conditions::default());
    let near = a.run(|| UdpSocket::bind("10.71.0.1:9000")).unwrap();
    let far = b.run(|| UdpSocket::bind("10.71.0.2:9000")).unwrap();
    far.set_read_timeout(Some(DEADLINE)).unwrap();
    wan.cut();
    near.send_to(b"lost", "10.71.0.2:9000").unwrap();
    eventually("the cut link drops the packet", DEADLINE, || wan.counters(Direction::AToB).dropped_cut == 1);
    wan.heal();
    near.send_to(b"kept", "10.71.0.2:9000").unwrap();
    let mut got = [0; 4];
    far.recv(&mut got).unwrap();
    assert_eq!(&got, b"kept");
}

#[test]
fn held_wan_delivers_nothing_until_released_and_then_everything() {
    require!(WAN);
    let (_lab, a, b, wan) = wan("hold", Conditions::default());
    let near = a.run(|| UdpSocket::bind("10.71.0.1:9000")).unwrap();
    let far = b.run(|| UdpSocket::bind("10.71.0.2:9000")).unwrap();
    far.set_read_timeout(Some(DEADLINE)).unwrap();
    wan.hold();
    for n in 1..=2 {
        near.send_to(&[n], "10.71.0.2:9000").unwrap();
        eventually("the link has queued the packet", DEADLINE, || {
            wan.counters(Direction::AToB).offered == u64::from(n)
        });
    }
    assert_eq!(wan.counters(Direction::AToB).delivered, 0);
    wan.release();
    for n in 1..=2 {
        let mut got = [0];
        far.recv(&mut got).unwrap();
        assert_eq!(got, [n]);
    }
}

#[test]
fn two_sites_reach_each_other_directly_in_both_families() {
    require!(WAN);
    let sites = TwoSites::build(Lab::new("sites").unwrap(), Profile::OCEAN, 7).unwrap();
    let body = content::Content::bytes(3, 300_000);
    let files = BTreeMap::from([("file".to_owned(), body.clone())]);
    let any = "[::]:80".parse().unwrap();
    let _files = TcpService::files(&sites.server, any, files).unwrap();
    for url in ["http://10.71.2.2/file", "http://10.71.3.2/file", "http://[fd71:2::2]/file", "http://[fd71:3::2]/file"]
    {
        let digest = sites.client.sh(&format!("curl -sS --fail -m 60 '{url}' | sha256sum")).unwrap();
        assert_eq!(digest.split(' ').next().unwrap(), content::digest(&body[..]).unwrap().0, "{url}");
    }
    let (status, _) = http_get(&sites.client, at(topology::SERVER, 80), "/missing").unwrap();
    assert_eq!(status, 404);
}

#[test]
fn bulk_transfers_arrive_intact_in_both_directions() {
    require!(WAN);
    let conditions = Conditions { loss: 0.01, delay: Duration::from_millis(5), ..Conditions::default() };
    let (_lab, a, b, _wan) = wan("bulk", conditions);
    let server = bulk::server(&b, "10.71.0.2:5001".parse().unwrap()).unwrap();
    bulk::fetch_exactly(&a, server.address(), 11, 2_000_003).unwrap();
    bulk::push_exactly(&a, server.address(), 12, 2_000_003).unwrap();
    let up = bulk::upload(&a, server.address(), "cubic", Duration::from_secs(1)).unwrap();
    assert!(up.seconds >= 1.0, "the server counts for the whole window: {up}");
}

#[test]
fn capture_on_the_wan_shows_unencrypted_data() {
    require!(WAN);
    let (lab, a, b, _wan) = wan("capture", Conditions::default());
    let body = content::Content::bytes(9, 500_000);
    let files = BTreeMap::from([("file".to_owned(), body.clone())]);
    let _files = TcpService::files(&b, "10.71.0.2:80".parse().unwrap(), files).unwrap();
    let capture = Capture::start(&a, "wan-tokyo", lab.scratch()).unwrap();
    a.sh("curl -sS --fail -m 60 -o /dev/null http://10.71.0.2/file").unwrap();
    let seen = capture.stop().unwrap();
    assert!(seen.len() > body.len());
    assert!(contains(&seen, b"GET /file"));
    // Some pieces may span two packets, but not all of them.
    assert!(body.chunks(1000).step_by(50).filter(|piece| contains(&seen, &piece[..32])).count() >= 5);
    assert!(!contains(&seen, &content::Content::bytes(10, 32)));
}

#[test]
fn an_agent_has_the_user_and_the_capabilities_of_its_unit_although_only_root_can_reach_its_program() {
    require!(PRODUCT);
    let (lab, london, _) = pair("unit");
    let home = lab.scratch().join("home");
    fs::DirBuilder::new().mode(0o700).create(&home).unwrap();
    symlink(arctic_binary().unwrap(), home.join("arctic")).unwrap();
    let tun_mode = || fs::metadata("/dev/net/tun").unwrap().mode();
    let mode_before = tun_mode();

    let settings = AgentSettings { program: Some(home.join("arctic")), ..AgentSettings::new(lab.scratch(), "london") };
    let mut agent = Agent::start(&london, settings).unwrap();
    let status = fs::read_to_string(format!("/proc/{}/status", agent.process().pid())).unwrap();
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();

    for ids in ["Uid:", "Gid:"] {
        assert_eq!(field(ids), format!("{0}\t{0}\t{0}\t{0}", unit::USER_ID));
    }
    let capabilities = CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::NET_BIND_SERVICE;
    for set in ["CapPrm:", "CapEff:", "CapBnd:", "CapAmb:"] {
        assert_eq!(field(set), format!("{:016x}", capabilities.bits()), "{set}");
    }
    assert_eq!(field("Groups:"), "");
    assert_eq!(field("NoNewPrivs:"), "1");
    assert_eq!(tun_mode(), mode_before);
}
