use super::{
    fair::{FairQueue, FlowId},
    rate_limiter::{EXACT, RateLimiter, SendQuota},
};
use crate::tests::{Pair, exchange, soon};
use arctic_core::model::Mono;
use arctic_testing::print_cost;
use proptest::prelude::*;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::Instant,
};

const MBIT: u64 = 125_000;

/// Simulates flows that request send quota continuously for the duration `span`. Returns the bytes that each flow was
/// granted.
fn serve_greedy(rate: u64, sizes: &[u64], span: Duration) -> Vec<u64> {
    let start = Mono::from_ms(1000);
    let mut fair = FairQueue::new(rate, start);
    let mut got = vec![0; sizes.len()];
    for (flow, size) in sizes.iter().enumerate() {
        fair.ask(FlowId(flow as u64), *size, flow);
    }
    let mut now = start;
    while now - start < span {
        while let Some(flow) = fair.serve(now) {
            got[flow] += sizes[flow];
            fair.ask(FlowId(flow as u64), sizes[flow], flow);
        }
        now = now + fair.wait().unwrap().max(Duration::from_micros(1));
    }
    got
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    // accepts: 002-53
    #[test]
    fn the_average_rate_is_the_limit_and_shares_are_equal_for_any_request_size(
        mbps in prop::sample::select(vec![1u64, 10, 100, 1000]),
        sizes in prop::collection::vec(100u64..=1500, 1..9),
    ) {
        // Each rate moves more than 7 MB, which takes thousands of grants.
        let span = Duration::from_secs(match mbps { 1 => 60, 1000 => 1, _ => 10 });
        let got = serve_greedy(mbps * MBIT, &sizes, span);
        let allowed = mbps * MBIT * span.as_secs();
        let burst = (mbps * MBIT / 20).max(64 << 10);
        let sum: u64 = got.iter().sum();
        prop_assert!(sum as f64 >= 0.999 * allowed as f64 && sum <= allowed + burst + 1500, "{sum} of {allowed}");
        let fair = sum as f64 / sizes.len() as f64;
        for bytes in got {
            prop_assert!((bytes as f64 - fair).abs() <= 0.01 * fair + 3000.0, "{bytes} bytes, but a fair share is {fair}");
        }
    }

    #[test]
    fn no_sequence_of_requests_exceeds_the_burst_plus_the_rate(
        steps in prop::collection::vec((0u64..5, 1u64..3000, 0u64..500), 1..200),
    ) {
        let (rate, mut now) = (10 * MBIT, Mono::from_ms(5));
        let start = now;
        let mut fair = FairQueue::new(rate, now);
        let mut gone = 0;
        for (flow, bytes, micros) in steps {
            match bytes % 7 {
                0 => fair.queue(FlowId(flow), bytes, bytes),
                1 => fair.charge(FlowId(flow), bytes),
                2 => _ = fair.drop_from_longest_queue(),
                _ => _ = fair.ask(FlowId(flow), bytes, bytes),
            }
            now = now + Duration::from_micros(micros);
            while let Some(bytes) = fair.serve(now) {
                gone += bytes;
            }
            prop_assert!(fair.wait().is_none_or(|wait| wait > Duration::ZERO));
            let allowed = (now - start).as_secs_f64() * rate as f64 + (64 << 10) as f64;
            // The last request may overshoot.
            prop_assert!(gone as f64 <= allowed + 3000.0, "{gone} of {allowed}");
        }
    }
}

#[test]
#[ignore = "a benchmark"]
fn cost_of_limits() {
    let mut now = Mono::from_ms(1000);
    let mut fair = FairQueue::new(1000 * MBIT, now);
    let mut flow = 0;
    print_cost("limit: a grant among 100 flows", || {
        fair.ask(FlowId(flow % 100), 1500, ());
        now = now + Duration::from_micros(12);
        while fair.serve(now).is_some() {}
        flow += 1;
    });
}

#[test]
fn refunds_do_not_overfill_the_bucket() {
    let now = Mono::from_ms(1000);
    let mut fair = FairQueue::new(10 * MBIT, now);
    (0..100).for_each(|_| fair.give_back(64 << 10));
    for flow in 0..200 {
        fair.ask(FlowId(flow), 1500, ());
    }
    let served = std::iter::from_fn(|| fair.serve(now)).count();
    assert_eq!(served, ((64 << 10) as f64 / 1500.0).ceil() as usize);
}

#[test]
fn a_flow_that_rarely_sends_is_served_next() {
    let (rate, start) = (10 * MBIT, Mono::from_ms(0));
    let mut fair = FairQueue::new(rate, start);
    let (bulk, quantum) = (8, fair.quantum_bytes());
    for flow in 0..bulk {
        fair.ask(FlowId(flow), quantum, flow);
    }
    let (mut now, mut waits, mut asked) = (start, vec![], None);
    while now - start < Duration::from_secs(10) {
        while let Some(flow) = fair.serve(now) {
            if flow == bulk {
                waits.push(now - asked.take().unwrap());
            } else {
                fair.ask(FlowId(flow), quantum, flow);
            }
        }
        if (now - start).as_millis() / 20 > waits.len() as u128 && asked.is_none() {
            asked = Some(now);
            fair.ask(FlowId(bulk), 100, bulk);
        }
        now = now + fair.wait().unwrap().max(Duration::from_micros(1));
    }
    waits.sort();
    let p99 = waits[waits.len() * 99 / 100];
    assert!(waits.len() > 400 && p99 <= Duration::from_millis(5), "{} waits, p99 {p99:?}", waits.len());
}

#[test]
fn drops_packets_from_the_flow_with_the_longest_queue() {
    let mut fair = FairQueue::new(MBIT, Mono::from_ms(0));
    (0..10).for_each(|n| fair.queue(FlowId(1), 1000, n));
    fair.queue(FlowId(2), 1000, 100);
    fair.ask(FlowId(3), 50_000, 200);
    assert_eq!((fair.queued_bytes(), fair.drop_from_longest_queue()), (11_000, Some(9)));
    assert_eq!((fair.queued_bytes(), fair.drop_from_longest_queue()), (10_000, Some(8)));
}

/// A rate limiter with a manually advanced clock.
struct World {
    now_ms: Arc<AtomicU64>,
    limiter: Arc<RateLimiter>,
}

impl World {
    fn new(limit_mbps: u32) -> Self {
        let now_ms = Arc::new(AtomicU64::new(0));
        let read = now_ms.clone();
        Self {
            now_ms,
            limiter: RateLimiter::with_clock(limit_mbps, EXACT, Box::new(move || Mono::from_ms(read.load(Relaxed)))),
        }
    }

    /// Runs busy flows until time `ms`, each sending at most 64 KiB per millisecond. Returns the bytes that each flow
    /// sent.
    fn move_until(&self, ms: u64, flows: &mut [SendQuota]) -> Vec<u64> {
        let mut gone = vec![0; flows.len()];
        while self.now_ms.load(Relaxed) < ms {
            self.now_ms.fetch_add(1, Relaxed);
            for (flow, gone) in flows.iter_mut().zip(&mut gone) {
                let mut left = 64 << 10;
                while left > 0
                    && let Poll::Ready(room) = flow.poll_quota(&mut Context::from_waker(Waker::noop()))
                {
                    let bytes = room.min(left);
                    flow.consume(bytes);
                    left -= bytes;
                    *gone += bytes as u64;
                }
            }
        }
        gone
    }
}

// accepts: 002-54
#[test]
fn flows_share_a_lane_and_follow_changes_of_the_limit() {
    let world = World::new(8);
    let mut flows: Vec<SendQuota> = (0..4).map(|_| SendQuota::new(world.limiter.clone(), None)).collect();
    let gone = world.move_until(10_000, &mut flows);
    assert!(gone.iter().all(|bytes| (2_475_000..=2_570_000).contains(bytes)), "{gone:?}");
    let sum: u64 = gone.iter().sum();
    assert!((9_990_000..=10_080_000).contains(&sum), "{sum}");
    world.limiter.set_limit(80);
    let sum: u64 = world.move_until(11_000, &mut flows).iter().sum();
    assert!((9_900_000..=10_600_000).contains(&sum), "{sum}");
    world.limiter.set_limit(0);
    let sum: u64 = world.move_until(12_000, &mut flows).iter().sum();
    assert_eq!(sum, 4 * 1000 * (64 << 10), "without a limit nothing waits");
    world.limiter.set_limit(8);
    let sum: u64 = world.move_until(22_000, &mut flows).iter().sum();
    assert!((9_900_000..=10_080_000).contains(&sum), "{sum}");
}

#[tokio::test]
async fn a_changed_limit_applies_to_the_flows_of_a_draining_engine() {
    let mut pair = Pair::new();
    let (mut client, mut server) = pair.flow().await;
    exchange(&mut client, &mut server).await;
    soon("the engine starts draining", pair.a.engine().retire()).await;
    pair.forwarded.limit_mbps = 8;
    pair.publish_a(|_| {});
    exchange(&mut client, &mut server).await;
    let started = Instant::now();
    let (bytes, mut arrived) = (vec![7; 1_000_000], vec![0; 1_000_000]);
    let (sent, read) =
        soon("all data arrives", async { tokio::join!(client.write_all(&bytes), server.read_exact(&mut arrived)) })
            .await;
    sent.and(read.map(drop)).unwrap();
    // The first 64 KiB came from the full bucket.
    assert!(started.elapsed() > Duration::from_millis(900), "{:?}", started.elapsed());
    drop((client, server));
    soon("the engine finishes draining", pair.a.engine().finished(false)).await;
}

#[test]
fn unrequested_bytes_are_charged_later_and_unused_quota_is_refunded() {
    let world = World::new(8);
    let mut greedy = SendQuota::new(world.limiter.clone(), None);
    greedy.consume(1_000_000);
    drop(greedy);
    let mut flows = [SendQuota::new(world.limiter.clone(), None)];
    // One second at 8 Mbit/s, less the 64 KiB that the bucket held.
    assert_eq!(world.move_until(930, &mut flows), [0]);
    assert!(world.move_until(940, &mut flows)[0] > 0);
    let [mut waits] = flows;
    while waits.poll_quota(&mut Context::from_waker(Waker::noop())).is_pending() {
        world.now_ms.fetch_add(1, Relaxed);
    }
    drop(waits);
    let mut third = SendQuota::new(world.limiter.clone(), None);
    let room = third.poll_quota(&mut Context::from_waker(Waker::noop()));
    assert!(room.is_ready(), "the unused quota was refunded");
}

#[test]
fn a_stream_and_a_flood_of_packets_share_one_limit_equally() {
    let world = World::new(8);
    let mut stream = [SendQuota::new(world.limiter.clone(), None)];
    let (mut stream_bytes, packet_bytes) = (0, Arc::new(AtomicU64::new(0)));
    for ms in 1..=10_000 {
        // The packets alone would take twice the limit.
        for _ in 0..2 {
            let passed = packet_bytes.clone();
            world.limiter.pass(FlowId(u64::MAX), 1000, move || _ = passed.fetch_add(1000, Relaxed));
        }
        stream_bytes += world.move_until(ms, &mut stream)[0];
    }
    let shares = [stream_bytes, packet_bytes.load(Relaxed)];
    assert!((9_990_000..=10_080_000).contains(&shares.iter().sum::<u64>()), "{shares:?}");
    assert!(shares.iter().all(|bytes| (4_900_000..=5_150_000).contains(bytes)), "{shares:?}");
}

#[test]
fn packets_are_queued_and_the_excess_is_dropped() {
    let world = World::new(1);
    let (sender, mut arrived) = tokio::sync::mpsc::unbounded_channel();
    let mut dropped = 0;
    for n in 0..1000 {
        let sender = sender.clone();
        dropped += usize::from(!world.limiter.pass(FlowId(n % 3), 1250, move || _ = sender.send(n)));
    }
    let mut count = || std::iter::from_fn(|| arrived.try_recv().ok()).count();
    // The burst passes immediately, and the queue fills up to its limit.
    let at_once = count();
    assert!((52..=54).contains(&at_once), "{at_once}");
    for ms in 0..2000 {
        world.now_ms.store(ms, Relaxed);
        world.limiter.issue_grants();
    }
    let later = count();
    assert_eq!(at_once + later + dropped, 1000);
    assert!((103..=106).contains(&later), "{later}");
}
