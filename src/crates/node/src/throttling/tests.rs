//! Runs the detector and its comparisons in virtual time, on a fluid model of a path. The model's `kcp` takes whatever
//! it can get at once, and its `tcp` doubles its rate in each RTT.

use super::{
    COMPARE_INTERVAL, WATCH_INTERVAL,
    comparison::{Comparison, Outcome, Progress, Sample},
    detector::Detector,
};
use arctic_core::model::{Mono, Rng, Transport};
use arctic_host::env::Delivered;
use std::time::Duration;

const UNLIMITED: f64 = f64::INFINITY;
const BYTES_PER_MBIT: f64 = 125_000.0;

/// The conditions at one moment. Rates are in Mbit/s.
#[derive(Clone, Copy)]
struct Path {
    link: f64,
    udp_limit: f64,
    /// What the applications would like to transfer.
    demand: f64,
}

const FREE: Path = Path { link: 20.0, udp_limit: UNLIMITED, demand: UNLIMITED };
const THROTTLED: Path = Path { udp_limit: 1.0, ..FREE };

struct Model<F> {
    path_at: F,
    round_trip: Duration,
    to_target: bool,
    allowed: f64,
    /// The rate in Mbit/s that the path allows each flow. The applications have many connections.
    flow_limit: f64,
    is_peer_busy: bool,
    /// The time that TCP waits in a queue from the first second on.
    tcp_delay: Duration,
    detector: Detector,
    now: Mono,
    kcp_bytes: f64,
    tcp_flow_bytes: f64,
    flow_bytes: f64,
    test_bytes: f64,
    /// The second in which each comparison began.
    comparisons: Vec<u64>,
    /// The second of each change of the verdict, and whether UDP counts as throttled from then on.
    changes: Vec<(u64, bool)>,
}

impl<F: Fn(f64) -> Path> Model<F> {
    fn new(round_trip_ms: u64, path_at: F) -> Self {
        Self {
            path_at,
            round_trip: Duration::from_millis(round_trip_ms),
            to_target: false,
            allowed: UNLIMITED,
            flow_limit: UNLIMITED,
            is_peer_busy: false,
            tcp_delay: Duration::ZERO,
            detector: Detector::default(),
            now: Mono::default(),
            kcp_bytes: 0.0,
            tcp_flow_bytes: 0.0,
            flow_bytes: 0.0,
            test_bytes: 0.0,
            comparisons: vec![],
            changes: vec![],
        }
    }

    /// Advances by one tick, with test data offered at these rates. Returns the test bytes that `tcp` has delivered.
    fn tick(&mut self, kcp_test: f64, tcp_test: f64) -> f64 {
        let Path { link, udp_limit, demand } = (self.path_at)(self.now.since_start().as_secs_f64());
        let udp_limit = udp_limit.min(self.flow_limit);
        let tcp_test = tcp_test.min(self.flow_limit);
        let (kcp_flows, tcp_flows) = if self.detector.throttle().is_some() { (0.0, demand) } else { (demand, 0.0) };
        // Two competitors each get half of a capacity, and whatever the other one leaves.
        let share = |capacity: f64, own: f64, other: f64| own.min((capacity - other).max(capacity / 2.0));
        let (kcp, tcp) = ((kcp_flows + kcp_test).min(udp_limit), tcp_flows + tcp_test);
        let (kcp, tcp) = (share(link, kcp, tcp), share(link, tcp, kcp));
        let (kcp_test, tcp_test) = (share(kcp, kcp_test, kcp_flows), share(tcp, tcp_test, tcp_flows));
        let bytes = |mbps: f64| mbps * BYTES_PER_MBIT * COMPARE_INTERVAL.as_secs_f64();
        self.kcp_bytes += bytes(kcp);
        self.tcp_flow_bytes += bytes(tcp - tcp_test);
        self.flow_bytes += bytes(kcp + tcp - kcp_test - tcp_test);
        self.test_bytes += bytes(kcp_test + tcp_test);
        self.now = self.now + COMPARE_INTERVAL;
        bytes(tcp_test)
    }

    fn pass(&mut self, time: Duration, kcp_test: f64, tcp_test: f64) {
        for _ in 0..time.as_millis().div_ceil(COMPARE_INTERVAL.as_millis()) {
            self.tick(kcp_test, tcp_test);
        }
    }

    fn run_step(&mut self, comparison: &mut Comparison) -> Progress {
        self.pass(self.round_trip * 5, 0.0, 0.0);
        if self.is_peer_busy {
            return Progress::Done(Outcome::Failed);
        }
        let ((transport, max_mbps), began, mut delivered) = (comparison.load(), self.now, 0.0);
        loop {
            let rounds = (self.now - began).div_duration_f64(self.round_trip);
            let initial_window = 12_200.0 / self.round_trip.as_secs_f64() / BYTES_PER_MBIT;
            let slow_start = (initial_window * rounds.floor().exp2()).min(max_mbps.into());
            let (kcp_test, tcp_test) =
                if transport == Transport::Kcp { (max_mbps.into(), 0.0) } else { (0.0, slow_start) };
            let (kcp, tcp_flows) = (self.kcp_bytes as u64, self.tcp_flow_bytes as u64);
            let sample = Sample { at: self.now, kcp, tcp_flows, tcp_test: delivered as u64 };
            if let Some(progress) = comparison.handle_sample(sample) {
                // What is in flight still arrives.
                self.pass(self.round_trip, kcp_test, tcp_test);
                return progress;
            }
            delivered += self.tick(kcp_test, tcp_test);
        }
    }

    fn run(mut self, seconds: u64) -> Self {
        while self.now.since_start().as_secs() < seconds {
            let mut delivered = [Delivered { kcp: 0, tcp: 0, round_trip: self.round_trip }; 2];
            let busy = &mut delivered[usize::from(self.to_target)];
            (busy.kcp, busy.tcp) = (self.kcp_bytes as u64, self.tcp_flow_bytes as u64);
            let has_queue = self.now >= Mono::from_ms(1000);
            self.detector.handle_tcp_round_trip(self.round_trip + self.tcp_delay * u32::from(has_queue));
            if let Some(mut comparison) = self.detector.handle_sample(self.now, delivered, self.allowed) {
                self.comparisons.push(self.now.since_start().as_secs());
                let outcome = loop {
                    if let Progress::Done(outcome) = self.run_step(&mut comparison) {
                        break outcome;
                    }
                };
                let was_throttled = self.detector.throttle().is_some();
                self.detector.handle_outcome(self.now, comparison.suspected, outcome);
                if self.detector.throttle().is_some() != was_throttled {
                    self.changes.push((self.now.since_start().as_secs(), !was_throttled));
                }
            }
            self.pass(WATCH_INTERVAL, 0.0, 0.0);
        }
        self
    }

    /// Returns the share of the link's capacity so far that went to test data.
    fn cost(&self) -> f64 {
        self.test_bytes / (self.test_bytes + self.flow_bytes)
    }
}

#[test]
fn a_limit_in_either_direction_is_found_during_the_first_transfer() {
    for (round_trip_ms, udp_limit, within_s) in
        [(10, 0.2, 5), (30, 1.0, 5), (30, 6.0, 5), (150, 1.0, 8), (600, 5.0, 30)]
    {
        for to_target in [false, true] {
            let model = Model { to_target, ..Model::new(round_trip_ms, |_| Path { udp_limit, ..FREE }) }.run(3600);
            assert!(
                matches!(model.changes[..], [(at, true)] if at <= within_s),
                "{round_trip_ms} ms: {:?}",
                model.changes
            );
            let found = model.detector.throttle().unwrap();
            assert_eq!(found.to_target, to_target);
            assert!((found.bytes_per_s as f64 / BYTES_PER_MBIT / udp_limit - 1.0).abs() < 0.01, "{found:?}");
            assert!(model.comparisons.len() <= 8 && model.cost() < 0.01, "{:?}", model.comparisons);
        }
    }
}

// accepts: 118-2
#[test]
fn a_limit_on_each_flow_is_found_although_one_tcp_connection_is_no_faster() {
    for (round_trip_ms, flow_limit, within_s) in [(10, 0.5, 8), (100, 5.0, 10), (300, 2.0, 25)] {
        let model = Model { flow_limit, ..Model::new(round_trip_ms, |_| FREE) }.run(3600);
        assert!(matches!(model.changes[..], [(at, true)] if at <= within_s), "{round_trip_ms}: {:?}", model.changes);
    }
}

#[test]
fn a_share_of_a_full_queue_is_not_taken_for_a_limit_on_each_flow() {
    let model = Model { flow_limit: 5.0, tcp_delay: Duration::from_millis(40), ..Model::new(100, |_| FREE) }.run(600);
    assert!(!model.comparisons.is_empty() && model.changes.is_empty(), "{:?}", model.changes);
}

#[test]
fn a_shared_bottleneck_stays_on_kcp_and_loses_about_one_percent_of_thirty_seconds() {
    for link in [0.5, 2.0, 20.0, 49.0] {
        for round_trip_ms in [10, 80, 300, 600] {
            let model = Model::new(round_trip_ms, |_| Path { link, ..FREE }).run(30);
            assert_eq!((model.comparisons.len(), &model.changes[..]), (1, &[][..]));
            // Test data keeps arriving for one RTT after a comparison has ended.
            let limit = if round_trip_ms <= 300 { 0.01 } else { 0.015 };
            assert!(model.cost() <= limit, "{link} Mbit/s, {round_trip_ms} ms: {}", model.cost());
        }
    }
}

#[test]
fn a_higher_tcp_rtt_postpones_a_comparison_but_does_not_cancel_it() {
    let queued = |path| Model { tcp_delay: Duration::from_millis(40), ..Model::new(100, move |_| path) };
    assert_eq!(queued(Path { link: 0.5, ..FREE }).run(120).comparisons, [0; 0]);
    let limited = queued(THROTTLED).run(120);
    assert!(matches!(limited.changes[..], [(67..=75, true)]), "{:?}", limited.changes);
}

#[test]
fn a_link_whose_rate_swings_by_a_factor_of_five_stays_on_kcp() {
    let mut costs = vec![];
    for seed in 0..200 {
        let mut rng = Rng::from_seed([seed; 32]);
        let rates: Vec<f64> = (0..2000).map(|_| 4.0 * 5f64.powf((rng.u64() % 101) as f64 / 100.0)).collect();
        let step_s = 0.5 + f64::from(seed % 6) / 2.0;
        let model = Model::new(60, |s| Path { link: rates[(s / step_s) as usize], ..FREE }).run(30);
        costs.push(model.cost());
        assert_eq!(model.run(600).changes, [], "seed {seed}");
    }
    let mean = costs.iter().sum::<f64>() / costs.len() as f64;
    assert!(mean <= 0.01, "{mean}");
}

#[test]
fn a_fast_link_whose_rate_steps_every_few_seconds_gets_no_test_data_but_a_high_limit_is_found() {
    let stepping = Model::new(90, |s| Path { link: if s % 8.0 < 4.0 { 24.0 } else { 75.0 }, ..FREE }).run(120);
    assert_eq!(stepping.comparisons, [0; 0]);
    let limited = Model::new(90, |_| Path { link: 100.0, udp_limit: 24.0, ..FREE }).run(30);
    assert!(matches!(limited.changes[..], [(..=15, true)]), "{:?}", limited.changes);
}

#[test]
fn a_flow_that_its_application_limits_stays_on_kcp_and_is_compared_ever_more_rarely() {
    for udp_limit in [UNLIMITED, 10.0] {
        let model = Model::new(30, |_| Path { link: 100.0, udp_limit, demand: 5.0 }).run(2 * 3600);
        assert_eq!(model.changes, []);
        let pauses: Vec<_> = model.comparisons.windows(2).map(|two| (two[1] - two[0]) / 60).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
        assert!(model.cost() < 0.01, "{}", model.cost());
    }
}

#[test]
fn a_limit_is_found_at_once_if_the_first_comparison_started_below_it() {
    let model = Model::new(30, |s| Path { demand: if s < 2.4 { 0.6 } else { UNLIMITED }, ..THROTTLED }).run(30);
    assert!(matches!(model.changes[..], [(..=10, true)]) && model.comparisons.len() == 2, "{:?}", model.changes);
}

#[test]
fn a_link_that_slows_down_during_a_comparison_is_not_taken_for_a_limit() {
    let model = Model::new(30, |s| Path { link: if s < 2.7 { 100.0 } else { 5.0 }, demand: 5.0, ..FREE }).run(30);
    assert!(model.test_bytes > 10.0 * BYTES_PER_MBIT, "the comparison got beyond its first step");
    assert_eq!(model.changes, []);
}

#[test]
fn idle_fast_and_limited_traffic_causes_no_test_data() {
    let comparisons = |path, allowed| Model { allowed, ..Model::new(30, |_| path) }.run(600).comparisons.len();
    assert_eq!(comparisons(Path { demand: 0.0, ..THROTTLED }, UNLIMITED), 0);
    assert_eq!(comparisons(Path { demand: 0.05, ..THROTTLED }, UNLIMITED), 0);
    assert_eq!(comparisons(Path { link: 100.0, ..FREE }, UNLIMITED), 0);
    assert_eq!(comparisons(Path { demand: 5.0, ..FREE }, 5.0 * BYTES_PER_MBIT), 0);
    let bursts = Model::new(30, |s| Path { demand: if s % 3.0 < 1.0 { UNLIMITED } else { 0.0 }, ..FREE });
    assert_eq!(bursts.run(600).comparisons.len(), 0);
}

#[test]
fn a_limit_is_remembered_without_test_data_while_flows_are_idle() {
    let model = Model::new(30, |s| Path { demand: if s < 6.0 { UNLIMITED } else { 0.0001 }, ..THROTTLED }).run(3600);
    assert_eq!(model.comparisons.len(), 1);
    assert!(model.detector.throttle().is_some());
}

#[test]
fn a_limit_that_begins_ends_and_returns_is_followed() {
    let is_limited = |s: f64| (10.0..100.0).contains(&s) || s >= 300.0;
    let model = Model::new(30, |s| if is_limited(s) { THROTTLED } else { FREE }).run(1000);
    assert!(matches!(model.changes[..], [(..=16, true), (100..=210, false), (300..=306, true)]), "{:?}", model.changes);
}

#[test]
fn a_limit_is_dropped_once_tcp_is_no_faster_but_not_when_it_is_only_less_fast() {
    let changes =
        |link| Model::new(30, |s| if s < 30.0 { THROTTLED } else { Path { link, ..THROTTLED } }).run(600).changes;
    assert!(matches!(changes(1.0)[..], [(_, true), (_, false)]), "{:?}", changes(1.0));
    assert!(matches!(changes(1.5)[..], [(_, true)]), "{:?}", changes(1.5));
}

#[test]
fn a_failed_comparison_changes_nothing_and_is_repeated_with_backoff() {
    let model = Model { is_peer_busy: true, ..Model::new(30, |_| THROTTLED) }.run(200);
    assert_eq!((model.comparisons.len(), model.changes.len()), (3, 0));
    let model = Model { is_peer_busy: false, ..model }.run(450);
    let model = Model { is_peer_busy: true, ..model }.run(3600);
    assert!(matches!(model.changes[..], [(_, true)]), "{:?}", model.changes);
}
