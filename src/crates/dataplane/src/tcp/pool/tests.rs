use super::*;
use crate::tests::{Pair, soon};

#[tokio::test]
async fn a_flow_over_the_attempt_limit_waits_for_a_connection_or_a_permit() {
    let pair = Pair::over(Transport::Tcp);
    pair.warmed().await;
    let target = pair.pool();
    let dialling = target.dials.acquire_many(MAX_DIALS_PER_TARGET).await.unwrap();
    target.discard_idle();
    assert!(matches!(soon("a connection is ready", target.give()).await, Ok(Given::Ready(_))));
    let dial_slot = target.dial_for_flow();
    tokio::pin!(dial_slot);
    tokio::select! {
        biased;
        _ = &mut dial_slot => panic!("the limit on connection attempts was exceeded"),
        () = std::future::ready(()) => drop(dialling),
    }
    assert!(soon("the flow gets a permit", dial_slot).await.is_ok());
    let _others = target.dial_slots.acquire_many(MAX_DIALS_PER_TARGET).await.unwrap();
    assert!(soon("the throttle times out", target.dial_for_flow()).await.is_ok());
}

#[test]
fn a_lower_rtt_allows_fewer_concurrent_connection_attempts() {
    let at_once = |ms| dials_at_once(Duration::from_millis(ms));
    assert_eq!([0, 1, 10, 30].map(at_once), [16, 36, 216, 448]);
}

#[test]
fn a_higher_rtt_keeps_more_idle_connections() {
    let ready = |ms| warm_over(Duration::from_millis(ms));
    assert_eq!([0, 20, 100, 200, 600].map(ready), [2, 2, 8, 16, 16]);
}

#[test]
fn the_pool_size_follows_the_arrival_rate_of_flows() {
    let wanted = |(round_trip_ms, per_second): (u64, u32)| {
        let start = Instant::now();
        let mut ready = Ready { round_trip: Some(Duration::from_millis(round_trip_ms)), ..Ready::new(start) };
        (1..100).for_each(|n| ready.on_arrival(start + Duration::from_secs(n) / per_second));
        ready.wanted
    };
    assert_eq!([(1, 40), (200, 1), (60, 40), (200, 40), (600, 200)].map(wanted), [2, 16, 24, 90, 96]);
}

#[test]
fn backoff_doubles_up_to_the_maximum_and_resets_after_a_success() {
    let mut backoff = Backoff { wait: BACKOFF_MIN, until: None, failed: None, rng: Rng::from_seed([1; 32]) };
    let start = Instant::now();
    let wait = |backoff: &mut Backoff| {
        backoff.fail(start);
        backoff.until.unwrap() - start
    };
    let expected = [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000].map(Duration::from_millis);
    let spread = |middle: Duration| middle / 2..=middle * 3 / 2;
    for middle in expected {
        let waited = wait(&mut backoff);
        assert!(spread(middle).contains(&waited), "{waited:?} around {middle:?}");
    }
    backoff.reset();
    assert!(spread(expected[0]).contains(&wait(&mut backoff)));
}
