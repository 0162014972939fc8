//! Tracks the running calls of a peer's channel, so that a shutdown waits for them but not for a dead peer.
//!
//! A graceful HTTP/2 shutdown ends only when the other end has answered a ping, even if no call is running.

use std::time::Duration;
use tokio_util::task::TaskTracker;

/// How long a channel stays open after its last call, so that the last response and any call on its way can arrive.
const LINGER: Duration = Duration::from_secs(1);

/// The executor on which hyper runs each call, up to the end of its response body.
#[derive(Clone, Default)]
pub(super) struct Calls(TaskTracker);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Calls {
    fn execute(&self, call: F) {
        self.0.spawn(call);
    }
}

impl Calls {
    /// Returns when no call is running, and the last response has had time to leave.
    pub(super) async fn finished(&self) {
        self.0.close();
        loop {
            self.0.wait().await;
            tokio::time::sleep(LINGER).await;
            if self.0.is_empty() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::rt::Executor;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_call_that_arrives_while_the_channel_lingers() {
        let (calls, start) = (Calls::default(), Instant::now());
        calls.execute(sleep(2 * LINGER));
        let late = async {
            sleep(2 * LINGER + LINGER / 2).await;
            calls.execute(sleep(LINGER));
        };
        tokio::join!(biased; calls.finished(), late);
        assert_eq!(start.elapsed(), 4 * LINGER + LINGER / 2);
    }
}
