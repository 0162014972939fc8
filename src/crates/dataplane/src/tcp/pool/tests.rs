use super::*;
use crate::tests::{Pair, soon};

#[tokio::test]
async fn a_flow_beyond_those_that_may_dial_waits_for_a_connection_or_its_turn() {
    let pair = Pair::over(Transport::Tcp);
    pair.warmed().await;
    let target = pair.pool();
    let dialling = target.dials.acquire_many(MAX_DIALS_PER_TARGET).await.unwrap();
    target.distrust_ready();
    assert!(matches!(soon("one is ready", target.give()).await, Ok(Given::Ready(_))));
    let turn = target.dial_for_flow();
    tokio::pin!(turn);
    tokio::select! {
        biased;
        _ = &mut turn => panic!("too many dial"),
        () = std::future::ready(()) => drop(dialling),
    }
    assert!(soon("it may dial", turn).await.is_ok());
    let _others = target.turns.acquire_many(MAX_DIALS_PER_TARGET).await.unwrap();
    assert!(soon("it waits no longer for others", target.dial_for_flow()).await.is_ok());
}

#[test]
fn fewer_dial_a_near_target_at_once() {
    let at_once = |ms| dials_at_once(Duration::from_millis(ms));
    assert_eq!([0, 1, 10, 30].map(at_once), [16, 36, 216, 448]);
}

#[test]
fn more_stand_ready_for_a_far_target() {
    let ready = |ms| warm_over(Duration::from_millis(ms));
    assert_eq!([0, 20, 100, 200, 600].map(ready), [2, 2, 8, 16, 16]);
}

#[test]
fn the_pool_follows_arrivals() {
    let wanted = |(round_trip_ms, per_second): (u64, u32)| {
        let start = Instant::now();
        let mut ready = Ready { round_trip: Some(Duration::from_millis(round_trip_ms)), ..Ready::new(start) };
        (1..100).for_each(|n| ready.on_arrival(start + Duration::from_secs(n) / per_second));
        ready.wanted
    };
    assert_eq!([(1, 40), (200, 1), (60, 40), (200, 40), (600, 200)].map(wanted), [2, 16, 24, 90, 96]);
}

#[test]
fn waits_double_from_the_shortest_to_the_longest_and_begin_anew_after_a_success() {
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
