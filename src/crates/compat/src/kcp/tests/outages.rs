//! Checks that streams outlast outages, blocked UDP and new addresses, and that only a proven path is used.

use super::*;
use crate::kcp::REJECT_AFTER;
use arctic_transport::packet::OUTAGE_MAX;

const BYTES: usize = 600_000;
const RESUMES_WITHIN: Duration = Duration::from_secs(5);

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn bridge(far_port: u16) -> Option<[SocketAddr; 2]> {
    Some([40_000, far_port].map(|port| SocketAddr::from(([127, 0, 0, 1], port))))
}

/// What a flow does when a fault begins.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Load {
    Idle,
    Upload,
    Download,
}

/// One open flow, on a link and with keys of an age that the seed chooses.
struct Flow {
    world: World,
    handle: Handle,
    load: Load,
    seed: u8,
}

impl Flow {
    fn all(seeds: u8, prepare: fn(&mut World)) -> impl Iterator<Item = Self> {
        let loads = [Load::Idle, Load::Upload, Load::Download].into_iter().cycle();
        (0..seeds).zip(loads).map(move |(seed, load)| Self::start(seed, load, prepare))
    }

    fn start(seed: u8, load: Load, prepare: fn(&mut World)) -> Self {
        println!("seed {seed}, {load:?}");
        let mut world = World::new(Link::new(0), seed);
        let (delay, age) = (5 + world.rng.below(145), world.rng.below(125_000));
        world.link = Link { rate_mbps: Some(2.0), ..Link::lossy(delay, 0.01) };
        prepare(&mut world);
        let handle = world.connect();
        world.run_until(secs(60), |w| w.ends[0].is_established(handle));
        world.open(handle, vec![0], vec![0]);
        world.work[0].values_mut().for_each(|work| work.open = true);
        world.keeps_answers_open = true;
        world.run_for(secs(5) + Duration::from_millis(age));
        let mut flow = Self { world, handle, load, seed };
        match load {
            Load::Idle => {}
            Load::Upload => flow.send(0),
            Load::Download => flow.send(1),
        }
        flow.world.run_for(Duration::from_millis(700));
        flow
    }

    fn work(&mut self, side: usize) -> &mut Work {
        self.world.work[side].values_mut().next().unwrap()
    }

    fn send(&mut self, side: usize) {
        let data = pattern(BYTES, self.seed.into());
        self.work(side).send.extend(data);
    }

    /// Asserts that more data arrives in time. An idle flow first gets something to send, from either end.
    fn assert_resumes_within(&mut self, limit: Duration) {
        if self.load == Load::Idle {
            self.send(usize::from(self.seed % 2));
        }
        let got = |world: &World| world.work.iter().flat_map(BTreeMap::values).map(|w| w.got.len()).sum::<usize>();
        let before = got(&self.world);
        self.world.run_until(limit, |w| got(w) > before);
    }

    /// Asserts that the rest of the flow arrives intact, at no less than a quarter of the link's rate.
    fn assert_completes(&mut self) {
        (0..2).for_each(|side| self.work(side).open = false);
        self.world.run_until(secs(10), World::all_done_mut);
        for side in 0..2 {
            let sent = self.work(1 - side).send.clone();
            assert!(self.work(side).got == sent && self.work(side).end == Some(Progress::Ended(End::Finished)));
        }
    }

    fn is_bridged(&self) -> bool {
        self.world.ends[0].connection(&self.world.keys[1]).unwrap().blocked(self.world.now).is_some()
    }

    fn cut_for(&mut self, time: Duration) {
        self.world.link.cut = true;
        self.world.run_for(time);
        self.world.link.cut = false;
    }
}

/// Lets the target peer keep a session to the source peer, which holds its NAT open.
fn put_target_behind_nat(world: &mut World) {
    world.network.is_target_behind_nat = true;
    world.ends[1].connect(world.now, world.keys[0], &[address(0)]);
}

fn with_bridge(world: &mut World) {
    world.network.bridge = bridge(40_001);
}

#[test]
fn flows_resume_within_five_seconds_of_an_outage_of_any_length() {
    for seconds in [3, 20, 70, 170, 600] {
        for mut flow in Flow::all(6, |_| ()) {
            flow.cut_for(secs(seconds));
            flow.assert_resumes_within(RESUMES_WITHIN);
            flow.assert_completes();
        }
    }
}

#[test]
fn flows_to_a_target_behind_nat_resume_within_five_seconds_of_an_outage() {
    for mut flow in Flow::all(6, put_target_behind_nat) {
        flow.cut_for(secs(600));
        // The NAT has restarted meanwhile.
        flow.world.network.addresses[1] = "198.51.100.77:20000".parse().unwrap();
        flow.assert_resumes_within(RESUMES_WITHIN);
        flow.assert_completes();
    }
}

#[test]
fn only_handshakes_are_sent_once_the_keys_have_expired() {
    let mut flow = Flow::start(1, Load::Download, |_| ());
    flow.send(0);
    flow.cut_for(REJECT_AFTER);
    flow.world.recorded = Some(vec![]);
    flow.cut_for(secs(100));
    let sent = flow.world.recorded.take().unwrap();
    assert!(sent.iter().all(|datagram| datagram.to == 1 && datagram.bytes[0] == crate::kcp::handshake::INITIATION));
    assert!((80..=135).contains(&sent.len()), "{} initiations in 100 s", sent.len());
}

#[test]
fn flows_are_reset_at_both_ends_if_the_outage_does_not_end() {
    for mut flow in Flow::all(3, |_| ()) {
        flow.cut_for(OUTAGE_MAX - secs(30));
        assert!(flow.world.lost.iter().all(Vec::is_empty));
        flow.cut_for(secs(31));
        assert!((0..2).all(|side| matches!(flow.work(side).end, Some(Progress::Reset { .. }))));
    }
}

#[test]
fn flows_are_reset_promptly_if_the_target_peer_has_restarted_during_the_outage() {
    for mut flow in Flow::all(3, |_| ()) {
        flow.cut_for(secs(600));
        flow.world.restart_b(KnownPaths::new());
        flow.world.run_until(RESUMES_WITHIN, World::all_done_mut);
        assert!(matches!(flow.work(0).end, Some(Progress::Reset { .. })));
    }
}

#[test]
fn handshakes_back_off_unless_a_flow_waits_for_the_session() {
    let mut world = World::new(Link { cut: true, ..Link::new(20) }, 1);
    let handle = world.connect();
    world.run_for(secs(60));
    world.recorded = Some(vec![]);
    world.run_for(secs(160));
    assert!(world.recorded.as_ref().unwrap().len() <= 14);
    let sent = world.wire_bytes;
    world.run_until(secs(30), |w| w.wire_bytes > sent);
    world.link.cut = false;
    world.ends[0].await_session(world.keys[1], world.now + secs(5));
    world.run_until(Duration::from_millis(1500), |w| w.ends[0].is_established(handle));
}

#[test]
fn flows_move_to_the_bridge_while_udp_is_blocked_and_back_afterwards() {
    for blocked in [[true, true], [true, false], [false, true]] {
        for mut flow in Flow::all(3, with_bridge) {
            flow.world.network.is_udp_blocked = blocked;
            if flow.load == Load::Idle {
                flow.send(0);
            }
            let key = flow.world.keys[1];
            flow.world.run_until(secs(6), |w| w.ends[0].connection(&key).unwrap().blocked(w.now).is_some());
            flow.world.run_for(secs(400));
            assert!(flow.is_bridged() && flow.work(1).got.len() + flow.work(0).got.len() == BYTES + 2);
            flow.world.network.is_udp_blocked = [false; 2];
            flow.world.link.loss = 0.0;
            flow.world.run_for(secs(21));
            assert!(!flow.is_bridged());
            flow.world.network.is_bridge_down = true;
            flow.send(1);
            flow.assert_completes();
        }
    }
}

#[test]
fn flows_move_to_the_bridge_if_a_firewall_passes_only_handshakes() {
    for mut flow in Flow::all(6, with_bridge).filter(|flow| flow.load != Load::Idle) {
        flow.world.network.passes_only_handshakes = true;
        flow.world.run_for(secs(15));
        assert!(flow.is_bridged());
        flow.world.run_for(secs(10));
        assert_eq!(flow.work(1).got.len() + flow.work(0).got.len(), BYTES + 2);
        (flow.world.network.passes_only_handshakes, flow.world.link.loss) = (false, 0.0);
        flow.world.run_for(secs(160));
        assert!(!flow.is_bridged());
        flow.assert_completes();
    }
}

#[test]
fn an_idle_flow_finds_the_bridge_with_its_next_keepalive() {
    let mut flow = Flow::start(3, Load::Idle, with_bridge);
    flow.world.network.is_udp_blocked = [true; 2];
    flow.assert_resumes_within(secs(25) + RESUMES_WITHIN);
    flow.assert_completes();
}

#[test]
fn flows_survive_the_death_of_the_relay_that_carries_their_bridge() {
    let relayed = |world: &mut World| {
        with_bridge(world);
        world.network.is_udp_blocked = [true; 2];
    };
    for mut flow in Flow::all(6, relayed) {
        flow.world.network.is_bridge_down = true;
        flow.world.run_for(secs(30));
        // Another relay carries the bridge, which then has another port at the far end.
        (flow.world.network.bridge, flow.world.network.is_bridge_down) = (bridge(40_002), false);
        flow.assert_resumes_within(RESUMES_WITHIN);
        flow.assert_completes();
    }
}

#[test]
fn the_bridge_of_an_inbound_session_is_not_taken_for_a_direct_path() {
    let mut world = World::new(Link::new(20), 1);
    with_bridge(&mut world);
    world.network.is_udp_blocked = [true; 2];
    let (handle, back) = (world.connect(), world.ends[1].connect(world.now, world.keys[0], &[address(0)]).unwrap());
    world.run_for(secs(60));
    assert!(world.ends[0].is_established(handle) && !world.ends[1].is_established(back));
}

#[test]
fn flows_survive_a_new_address_of_the_source_peer() {
    for address in ["192.0.2.1:5000", "203.0.113.9:61000"] {
        for mut flow in Flow::all(6, |_| ()).filter(|flow| flow.load != Load::Idle) {
            flow.world.network.addresses[0] = address.parse().unwrap();
            flow.world.run_for(Duration::from_millis(400));
            flow.assert_resumes_within(RESUMES_WITHIN);
            flow.assert_completes();
        }
    }
}

#[test]
fn flows_survive_a_new_address_of_the_target_peer() {
    let new = "203.0.113.9:61000".parse().unwrap();
    for mut flow in Flow::all(6, |_| ()) {
        flow.cut_for(secs(1));
        let world = &mut flow.world;
        world.network.addresses[1] = new;
        world.run_for(secs(10));
        assert_eq!(world.ends[0].connect(world.now, world.keys[1], &[new, address(1)]), Some(flow.handle));
        flow.assert_resumes_within(RESUMES_WITHIN);
        flow.assert_completes();
    }
}

#[test]
fn flows_survive_a_new_port_of_a_target_behind_nat() {
    let mut flow = Flow::start(2, Load::Download, put_target_behind_nat);
    flow.world.network.addresses[1].set_port(20_000);
    flow.send(1);
    flow.assert_completes();
}

// Somebody on the path copies each of the source peer's datagrams, and delivers the copy first from another address.
#[test]
fn copied_packets_move_no_path_and_are_not_amplified() {
    let (mut world, handle) = World::connected(Link { rate_mbps: Some(10.0), ..Link::new(20) }, 1);
    let (elsewhere, mut copied) = ("203.0.113.9:9".parse().unwrap(), 0);
    world.open(handle, vec![], pattern(3_000_000, 1));
    world.recorded = Some(vec![]);
    world.run_until(secs(5), |w| {
        for datagram in w.recorded.replace(vec![]).unwrap().into_iter().filter(|datagram| datagram.to == 1) {
            copied += datagram.bytes.len();
            w.deliver(&Datagram { from: elsewhere, ..datagram });
        }
        w.all_done()
    });
    world.run_for(secs(1));
    let stray = world.network.stray_bytes;
    assert!(stray > 0 && stray < copied, "{stray} bytes in response to {copied}");
}

#[test]
fn a_copied_handshake_response_moves_no_path() {
    let mut world = World::new(Link::new(20), 1);
    world.recorded = Some(vec![]);
    let handle = world.connect();
    world.run_for(Duration::from_millis(30));
    let response = world.recorded.take().unwrap().pop().unwrap();
    world.deliver(&Datagram { from: "203.0.113.9:9".parse().unwrap(), ..response });
    assert!(world.ends[0].is_established(handle));
    world.run_for(secs(1));
    assert_eq!(world.network.stray_bytes, 0);
}

#[test]
fn an_idle_session_costs_less_than_a_megabyte_a_day() {
    let (mut world, _) = World::connected(Link::new(20), 1);
    world.run_for(secs(60));
    let before = world.wire_bytes;
    world.run_for(secs(3600));
    let daily = (world.wire_bytes - before) * 24;
    println!("{daily} bytes a day");
    assert!(daily < 1_000_000, "{daily} bytes a day");
}

#[test]
fn the_packet_counts_show_the_loss_of_the_path_despite_parity() {
    for loss in [0.0, 0.1] {
        let (mut world, handle) = World::connected(Link { mtu_bytes: 1400, ..Link::lossy(20, loss) }, 1);
        for n in 0..500 {
            world.open(handle, pattern(100, n), pattern(2, n));
            world.run_for(Duration::from_millis(100));
            world.work.iter_mut().for_each(|side| side.retain(|_, work| !work.is_done()));
        }
        let counts = world.ends[0].session(handle).unwrap().packet_counts();
        let measured = counts.lost as f64 / counts.settled as f64;
        assert!((measured - loss).abs() <= loss / 4.0, "{counts:?} at a loss of {loss}");
        let mut used = arctic_core::model::UsageByPeer::new();
        (0..2).for_each(|_| world.ends[0].collect_usage(&mut used, |_| false));
        let collected: Vec<_> = used.values().map(|usage| (usage.packets_observed, usage.packets_lost)).collect();
        assert_eq!(collected, [(counts.settled, counts.lost)]);
    }
}
