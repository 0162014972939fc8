//! Tracks the running requests of a peer's channel, so that a shutdown waits for them but not for a dead peer.
//!
//! A graceful HTTP/2 shutdown ends only when the other end has answered a ping, even if no request is running.

use std::time::Duration;
use tokio_util::task::TaskTracker;

/// How long a channel stays open after its last request, so that the last response and any request on its way can arrive.
const LINGER: Duration = Duration::from_secs(1);

/// The executor on which hyper runs each request, up to the end of its response body.
#[derive(Clone, Default)]
pub(super) struct RunningRequests(TaskTracker);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for RunningRequests {
    fn execute(&self, request: F) {
        self.0.spawn(request);
    }
}

impl RunningRequests {
    /// Returns when no request is running, and the last response has had time to leave.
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
    async fn waits_for_a_request_that_arrives_while_the_channel_lingers() {
        let (requests, start) = (RunningRequests::default(), Instant::now());
        requests.execute(sleep(2 * LINGER));
        let late = async {
            sleep(2 * LINGER + LINGER / 2).await;
            requests.execute(sleep(LINGER));
        };
        tokio::join!(biased; requests.finished(), late);
        assert_eq!(start.elapsed(), 4 * LINGER + LINGER / 2);
    }
}
