//! Runs several requests concurrently, because running them one by one over a high-latency path would take minutes.

use std::{collections::BTreeMap, future::poll_fn, task::Poll};

/// Runs the futures with at most `at_once` in progress. They start in order, and their outputs are returned in the same
/// order.
pub async fn together<F: Future>(futures: impl IntoIterator<Item = F>, at_once: usize) -> Vec<F::Output> {
    let mut waiting = futures.into_iter().map(Box::pin).enumerate();
    let mut running = Vec::new();
    let mut outputs = BTreeMap::new();
    poll_fn(|context| {
        loop {
            running.extend(waiting.by_ref().take(at_once - running.len()));
            let before = running.len();
            running.retain_mut(|(place, future)| match future.as_mut().poll(context) {
                Poll::Ready(output) => {
                    outputs.insert(*place, output);
                    false
                }
                Poll::Pending => true,
            });
            if running.len() == before {
                return if running.is_empty() { Poll::Ready(()) } else { Poll::Pending };
            }
        }
    })
    .await;
    outputs.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn limits_concurrency_and_preserves_the_order_of_outputs() {
        let (running, most) = (Cell::new(0), Cell::new(0));
        let (running, most) = (&running, &most);
        let futures = (0..20u32).map(|n| async move {
            running.set(running.get() + 1);
            most.set(most.get().max(running.get()));
            for _ in 0..(n * 7) % 5 {
                tokio::task::yield_now().await;
            }
            running.set(running.get() - 1);
            n
        });
        assert_eq!(together(futures, 3).await, (0..20).collect::<Vec<_>>());
        assert_eq!(most.get(), 3);
        assert!(together(Vec::<std::future::Ready<()>>::new(), 3).await.is_empty());
    }
}
