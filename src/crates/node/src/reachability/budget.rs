//! A token bucket that limits the rate of automatic handshakes, and of dialling peers that have not responded before.

use arctic_core::model::{Mono, TokenBucket};
use std::time::Duration;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until},
};

const INTERVAL: Duration = Duration::from_millis(100);
const BURST: u32 = 40;

/// The bucket, and the instant from which its times count.
#[derive(Default)]
pub struct DialBudget(Mutex<Option<(TokenBucket, Instant)>>);

impl DialBudget {
    /// Waits until the bucket has a token, and takes it. A caller that is cancelled while it waits takes no token.
    pub(crate) async fn spend(&self) {
        let (mut state, instant) = (self.0.lock().await, Instant::now());
        let (bucket, start) = state.get_or_insert((TokenBucket::default(), instant));
        let now = Mono::from_duration(instant - *start);
        let wait = bucket.wait(now, INTERVAL, BURST * INTERVAL);
        if !wait.is_zero() {
            sleep_until(instant + wait).await;
        }
        bucket.take(now, INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_passes_at_once_and_the_rest_at_ten_a_second() {
        let (budget, began) = (DialBudget::default(), Instant::now());
        for (count, seconds) in [(40, 0), (100, 10)] {
            for _ in 0..count {
                budget.spend().await;
            }
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
