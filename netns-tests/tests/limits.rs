//! Bandwidth limits and fairness of services on the real kernel (dataplane.md §9).

// Real time is the subject here.
#![allow(clippy::disallowed_methods)]

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use netns_tests::bulk;
use netns_tests::cluster::{Cluster, serve_with, wait_for_route};
use netns_tests::datagram::DatagramService;
use netns_tests::lab::Lab;
use netns_tests::probe::{Feature, require};
use netns_tests::service::TcpService;
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, SERVER_NET, SERVER_NET_V6, TwoSites, at};
use netns_tests::vendor::Grant;

const PRODUCT: [Feature; 5] = [Feature::Root, Feature::Veth, Feature::Tun, Feature::NftTproxy, Feature::NftSocket];
const BULK_PORT: u16 = 5001;
const ECHO_PORT: u16 = 5002;
const RUDE_PORT: u16 = 5003;
const RUDE_AFTER: Duration = Duration::from_millis(500);
const DNS: u16 = 53;
const QUIET: Profile =
    Profile { name: "quiet", rtt: Duration::from_millis(20), loss: 0.0, rate_mbps: Some(400), ..Profile::CLEAN };
const WINDOW: Duration = Duration::from_secs(3);
/// After a change what it changes is sure to have followed (dataplane.md §9).
const CHANGED: Duration = Duration::from_secs(2);
/// Flows that ask and wait while others carry bulk.
const ASKERS: usize = 4;

/// What is measured here is time on a machine that has nothing else to do.
static ALONE: Mutex<()> = Mutex::new(());

struct World {
    cluster: Cluster,
    service: String,
    _servers: [TcpService; 3],
    mirror: DatagramService,
    sites: TwoSites,
    _alone: MutexGuard<'static, ()>,
}

impl World {
    fn new(name: &str, transport: &str, limit: &str) -> World {
        let alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
        let sites = TwoSites::build(Lab::new(name).unwrap(), QUIET, 1).unwrap();
        let cluster = Cluster::form(&sites, &Grant::default()).unwrap();
        let any = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let echo = TcpService::echo(&sites.server, any(ECHO_PORT)).unwrap();
        let rude = TcpService::start(&sites.server, any(RUDE_PORT), |mut stream| {
            let started = Instant::now();
            while started.elapsed() < RUDE_AFTER {
                let _ = stream.read(&mut [0; 4096])?;
            }
            Ok(())
        });
        let servers = [bulk::server(&sites.server, any(BULK_PORT)).unwrap(), echo, rude.unwrap()];
        let mirror = DatagramService::udp_mirror(&sites.server, at(SERVER, DNS)).unwrap();
        let flags = ["--transport", transport, "--bandwidth-limit", limit];
        let service = serve_with(&cluster.operator, &flags, &[SERVER_NET, SERVER_NET_V6]).unwrap();
        for net in [SERVER_NET, SERVER_NET_V6] {
            wait_for_route(&sites.london, net).unwrap();
        }
        World { cluster, service, _servers: servers, mirror, sites, _alone: alone }
    }

    fn limit(&self, limit: &str) {
        self.cluster.operator.ok(&["services", "update", &self.service, "--bandwidth-limit", limit]).unwrap();
    }

    /// Mbit/s of the second half of the window.
    fn download(&self, window: Duration) -> f64 {
        let got = bulk::download(&self.sites.client, at(SERVER, BULK_PORT), "cubic", window).unwrap();
        eprintln!("download: {got}");
        got.second_half_mbps
    }

    fn upload(&self, window: Duration) -> f64 {
        let got = bulk::upload(&self.sites.client, at(SERVER, BULK_PORT), "cubic", window).unwrap();
        eprintln!("upload: {got}");
        got.second_half_mbps
    }

    /// Up and down at once.
    fn both_ways(&self) -> Vec<f64> {
        thread::scope(|scope| {
            let up = scope.spawn(|| self.upload(WINDOW));
            let down = self.download(WINDOW);
            vec![up.join().unwrap(), down]
        })
    }
}

/// Measures what a limit gives, each figure on its own: 95 to 101 % (dataplane.md §9), and what a turn more or less is of
/// two seconds. That is on a machine that has the time: one that makes round trips longer, as is seen by who asks the same
/// server past the service meanwhile, makes flows slower. How much, from 1 on.
#[track_caller]
fn holds(world: &World, limit: f64, measure: impl FnOnce() -> Vec<f64>) -> f64 {
    let (found, past) = beside_others(world, measure);
    let mean = past.iter().sum::<Duration>() / past.len().max(1) as u32;
    let slower = mean.div_duration_f64(QUIET.rtt.mul_f64(1.25)).max(1.0);
    eprintln!("of {limit} Mbit/s: {found:.1?}; a round trip past the service took {mean:?}");
    let range = 0.95 * limit / slower..=1.01 * limit + 0.3;
    assert!(found.iter().all(|mbps| range.contains(mbps)), "{found:?} of {limit}, not in {range:?}");
    slower
}

/// What was measured, and round trips past the service at the same time.
fn beside_others<T>(world: &World, measure: impl FnOnce() -> T) -> (T, Vec<Duration>) {
    let ended = AtomicBool::new(false);
    thread::scope(|scope| {
        let past = scope.spawn(|| round_trips(world, SERVER_DIRECT, || ended.load(Ordering::Relaxed)));
        let found = measure();
        ended.store(true, Ordering::Relaxed);
        (found, past.join().unwrap())
    })
}

/// Round trips of a flow that asks and waits for the answer, until some time; sorted.
fn round_trips(world: &World, server: IpAddr, is_over: impl Fn() -> bool + Sync) -> Vec<Duration> {
    world.sites.client.run(|| {
        let mut flow = TcpStream::connect(at(server, ECHO_PORT)).unwrap();
        flow.set_nodelay(true).unwrap();
        let mut took = vec![];
        while !is_over() {
            let asked = Instant::now();
            flow.write_all(&[7; 100]).unwrap();
            flow.read_exact(&mut [0; 100]).unwrap();
            took.push(asked.elapsed());
            thread::sleep(Duration::from_millis(5));
        }
        took.sort();
        took
    })
}

/// The same for a time.
fn round_trips_for(world: &World, server: IpAddr, span: Duration) -> Vec<Duration> {
    let started = Instant::now();
    round_trips(world, server, || started.elapsed() >= span)
}

fn part(sorted: &[Duration], percent: usize) -> Duration {
    sorted[(sorted.len() * percent / 100).min(sorted.len() - 1)]
}

/// dataplane.md §9, for those who ask seldom. What the machine itself adds is seen by others who ask the same server at
/// the same time past the service: two programs and an emulator are on their way, on that of the service two agents more,
/// each of which waits for a processor as the others do.
fn interactive_beside_bulk(world: &World) {
    let own = part(&round_trips_for(world, SERVER, WINDOW / 4), 50);
    type Load = fn(&World, Duration) -> f64;
    for (name, load) in [("downloads", World::download as Load), ("uploads", World::upload)] {
        let [beside, past] = round_trips_beside(world, load);
        let shown = |all: &[Duration]| [50, 90, 99, 100].map(|percent| part(all, percent));
        eprintln!("{} round trips beside 8 {name}: {:?}", beside.len(), shown(&beside));
        eprintln!("{} past the service: {:?}", past.len(), shown(&past));
        let of_machine = 2 * part(&past, 99).saturating_sub(QUIET.rtt);
        let (p99, within) = (part(&beside, 99), own + Duration::from_millis(20) + of_machine);
        assert!(p99 < within, "beside {name} {p99:?}, more than {within:?}");
    }
}

/// Of flows that ask and wait, by the service and past it, beside eight that carry what they can by the service; sorted.
fn round_trips_beside(world: &World, load: fn(&World, Duration) -> f64) -> [Vec<Duration>; 2] {
    const SETTLED: Duration = Duration::from_millis(500);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| load(world, WINDOW + SETTLED));
        }
        // The handshakes of eight new connections are work of their own.
        thread::sleep(SETTLED);
        let ask = |server| scope.spawn(move || round_trips_for(world, server, WINDOW - SETTLED));
        let askers = [SERVER, SERVER_DIRECT].map(|server| [(); ASKERS].map(|()| ask(server)));
        askers.map(|askers| {
            let mut all: Vec<_> = askers.into_iter().flat_map(|asker| asker.join().unwrap()).collect();
            all.sort();
            all
        })
    })
}

// accepts: 002-55, 002-57, 000-44
#[test]
fn a_limit_holds_both_ways_acts_on_running_flows_and_ends_with_qos() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("limits", "tcp", "20Mbit");
    holds(&world, 20.0, || world.both_ways());
    // Traffic outside the routes is not limited.
    let outside = bulk::server(&world.sites.tokyo, SocketAddr::from((Ipv6Addr::UNSPECIFIED, BULK_PORT))).unwrap();
    let free = bulk::download(&world.sites.london, at(netns_tests::topology::TOKYO_WAN, BULK_PORT), "bbr", WINDOW);
    let free = free.unwrap().second_half_mbps;
    drop(outside);
    assert!(free > 60.0, "beside the service {free} Mbit/s");

    // The second half begins later than the change has to have its effect.
    let follows = || {
        thread::scope(|scope| {
            let running = scope.spawn(|| world.download(3 * WINDOW));
            thread::sleep(WINDOW / 6);
            world.limit("40Mbit");
            vec![running.join().unwrap()]
        })
    };
    holds(&world, 40.0, follows);

    world.limit("20Mbit");
    world.cluster.operator.ok(&["peers", "update", "tokyo", "--no-qos"]).unwrap();
    thread::sleep(CHANGED);
    let unshaped = world.download(WINDOW);
    assert!(unshaped > 40.0, "without QoS to the peer: {unshaped}");
}

// accepts: 002-54
#[test]
fn bulk_flows_share_equally() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("shares", "tcp", "40Mbit");
    let (client, mut shares) = (&world.sites.client, vec![]);
    let slower = holds(&world, 40.0, || {
        let from = Instant::now() + WINDOW / 2;
        shares = thread::scope(|scope| {
            let share = || bulk::download_between(client, at(SERVER, BULK_PORT), "cubic", from, from + WINDOW).unwrap();
            let flows: Vec<_> = (0..8).map(|_| scope.spawn(share)).collect();
            flows.into_iter().map(|flow| flow.join().unwrap()).collect()
        });
        vec![shares.iter().sum()]
    });
    let mean = shares.iter().sum::<f64>() / shares.len() as f64;
    assert!(shares.iter().all(|share| (share - mean).abs() <= 0.1 * slower * mean), "{shares:?}");
}

/// How long a client may go on sending to a server that hangs up after a while.
fn until_hung_up(world: &World) -> Duration {
    world.sites.client.run(|| {
        let mut flow = TcpStream::connect(at(SERVER, RUDE_PORT)).unwrap();
        let started = Instant::now();
        while flow.write(&[7; 64 << 10]).is_ok() {
            assert!(started.elapsed() < 4 * WINDOW, "never told");
        }
        started.elapsed()
    })
}

/// Two flows each way and datagrams there and back, all at once. What a client's kernel still holds of an upload that
/// ended would be carried beside them, so this comes before other uploads.
fn all_paths_share(world: &World, limit: f64) {
    let there_and_back = || {
        thread::scope(|scope| {
            let uploads: Vec<_> = (0..2).map(|_| scope.spawn(|| world.upload(WINDOW))).collect();
            let downloads: Vec<_> = (0..2).map(|_| scope.spawn(|| world.download(WINDOW))).collect();
            let (asked, answered) =
                flood(world, WINDOW, || uploads.iter().chain(&downloads).all(|flow| flow.is_finished()));
            eprintln!("datagrams: {asked:.1} Mbit/s there, {answered:.1} back");
            let sum = |flows: Vec<thread::ScopedJoinHandle<'_, f64>>| {
                flows.into_iter().map(|flow| flow.join().unwrap()).sum::<f64>()
            };
            vec![asked + sum(uploads), answered + sum(downloads)]
        })
    };
    holds(world, limit, there_and_back);
}

#[test]
fn streams_and_datagrams_keep_to_one_limit_and_who_asks_seldom_waits_little() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("together", "tcp", "20Mbit");
    all_paths_share(&world, 20.0);
    interactive_beside_bulk(&world);
}

#[test]
fn kcp_flows_and_datagrams_keep_to_one_limit_and_who_asks_seldom_waits_little() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("together-kcp", "kcp", "20Mbit");
    // Nothing of a flow whose server hung up stands beside the next ones.
    let hung_up = until_hung_up(&world);
    eprintln!("told of the hang-up after {hung_up:?}");
    assert!(hung_up < RUDE_AFTER + Duration::from_millis(500), "{hung_up:?}");
    all_paths_share(&world, 20.0);
    interactive_beside_bulk(&world);
}

#[test]
fn small_and_large_limits_are_kept() {
    if !require(&PRODUCT) {
        return;
    }
    let world = World::new("accuracy", "tcp", "1Mbit");
    for limit in [1, 10, 100] {
        world.limit(&format!("{limit}Mbit"));
        // Half of a window passes before it counts.
        thread::sleep(CHANGED - WINDOW / 2);
        holds(&world, f64::from(limit), || world.both_ways());
    }
}

/// Sends datagrams at 40 Mbit/s; what the server got, and what came back, as inner packets, in the second half of the span, in
/// Mbit/s. Goes on until the others are done: they count a little later, and would have its part too.
fn flood(world: &World, span: Duration, are_done: impl Fn() -> bool + Sync) -> (f64, f64) {
    const PAYLOAD: usize = 1172;
    const HEADERS: usize = 28;
    let mbps = |bytes: u64, span: Duration| bytes as f64 * 8.0 / 1e6 / span.as_secs_f64();
    world.sites.client.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.connect(at(SERVER, DNS)).unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut answered = 0;
        let mut count_answers = || {
            let mut buffer = [0; 2 * PAYLOAD];
            while let Ok(n) = socket.recv(&mut buffer) {
                answered += (n + HEADERS) as u64;
            }
            answered
        };
        let (started, mut sent, mut at_half, mut at_end) = (Instant::now(), 0u64, None, None);
        while at_end.is_none() || !are_done() {
            let due = (started.elapsed().as_secs_f64() * 40e6 / 8.0 / (PAYLOAD + HEADERS) as f64) as u64;
            while sent < due {
                let _ = socket.send(&[3; PAYLOAD]);
                sent += 1;
            }
            let answered = count_answers();
            for (counted, after) in [(&mut at_half, span / 2), (&mut at_end, span)] {
                if started.elapsed() >= after {
                    counted.get_or_insert((world.mirror.asked(), answered, Instant::now()));
                }
            }
            thread::sleep(Duration::from_millis(1));
        }
        let ((asked_before, answered_before, since), (asked, answered, until)) = at_half.zip(at_end).unwrap();
        let took = until - since;
        (mbps((asked - asked_before) * (PAYLOAD + HEADERS) as u64, took), mbps(answered - answered_before, took))
    })
}
