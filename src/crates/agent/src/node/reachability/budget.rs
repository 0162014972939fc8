//! The host's budget for automatic handshakes, and for dialling peers that have not responded before.

use std::time::Duration;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until},
};

const INTERVAL: Duration = Duration::from_millis(100);
const BURST: u32 = 40;

/// The time at which the whole budget is available again.
#[derive(Default)]
pub struct DialBudget(Mutex<Option<Instant>>);

impl DialBudget {
    /// Waits for the caller's turn. One that gives up has spent nothing.
    pub async fn spend(&self) {
        let (mut refilled_at, now) = (self.0.lock().await, Instant::now());
        let next = refilled_at.map_or(now, |at| at.max(now)) + INTERVAL;
        if next - now > BURST * INTERVAL {
            sleep_until(next - BURST * INTERVAL).await;
        }
        *refilled_at = Some(next);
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
