//! Clean shutdown: before it stops, the engine delivers the data of senders that have finished (operations.md §5).
//!
//! Every flow holds a [`Delivery`] and reports through it whether the shutdown should wait. The engine waits in two
//! steps. While the flows that were already open deliver their data, the engine still accepts new connections, so that
//! they neither fail nor bypass Arctic. Then it stops accepting, and waits for the flows that began in the meantime.

use crate::lifecycle::Control;
use arctic_core::model::lock;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How often the engine checks the progress of its flows during a shutdown.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The longest time for which the engine still accepts new connections after a shutdown has begun, in fifths of the
/// shutdown timeout.
const ACCEPTING_FIFTHS: u32 = 4;
/// The maximum number of flows that are logged individually when a shutdown times out before their data is delivered.
const LOGGED_FLOWS_MAX: usize = 100;

#[derive(Default)]
pub(crate) struct Deliveries {
    flows: Mutex<Flows>,
}

#[derive(Default)]
struct Flows {
    next_number: u64,
    /// The flows for which a shutdown waits.
    awaited: BTreeMap<u64, Awaited>,
}

#[derive(Clone, Copy)]
struct Awaited {
    client: SocketAddr,
    destination: SocketAddr,
    /// The number of undelivered bytes that the flow last reported during a shutdown.
    bytes: usize,
}

/// A guard that makes a shutdown wait for a flow, until the flow reports that it has nothing to deliver or drops the guard.
pub(crate) struct Delivery {
    deliveries: Arc<Deliveries>,
    number: u64,
    ends: (SocketAddr, SocketAddr),
}

impl Deliveries {
    pub(crate) fn track(self: &Arc<Self>, client: SocketAddr, destination: SocketAddr) -> Delivery {
        let mut flows = lock(&self.flows);
        let number = flows.next_number;
        flows.next_number += 1;
        flows.awaited.insert(number, Awaited { client, destination, bytes: 0 });
        Delivery { deliveries: self.clone(), number, ends: (client, destination) }
    }

    /// Shuts the engine down cleanly. Waits for the flows for at most `timeout`, and logs those that are unfinished by
    /// then. Only the first call waits.
    pub(crate) async fn finish(&self, control: &Control, timeout: Duration) {
        if !control.begin_stop() {
            return;
        }
        let (began, first_new) = (Instant::now(), lock(&self.flows).next_number);
        self.wait_for_flows_before(first_new, began + timeout * ACCEPTING_FIFTHS / 5).await;
        // An accept loop tracks each connection that it accepts, so none is missing once the loops have ended.
        control.stop_accepting().await;
        self.wait_for_flows_before(u64::MAX, began + timeout).await;
        self.log_undelivered(timeout);
    }

    async fn wait_for_flows_before(&self, number: u64, deadline: Instant) {
        let is_waiting = || lock(&self.flows).awaited.range(..number).next().is_some();
        while is_waiting() && Instant::now() < deadline {
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn log_undelivered(&self, timeout: Duration) {
        let left: Vec<Awaited> = lock(&self.flows).awaited.values().copied().collect();
        for Awaited { client, destination, bytes } in left.iter().take(LOGGED_FLOWS_MAX) {
            tracing::warn!(%client, %destination, bytes, "resetting a connection with undelivered data because the agent is shutting down");
        }
        if !left.is_empty() {
            let (connections, bytes) = (left.len(), left.iter().map(|flow| flow.bytes).sum::<usize>());
            let seconds = timeout.as_secs();
            tracing::warn!(
                connections,
                bytes,
                "not all data was delivered within {seconds} s of the shutdown request, because a reader or \
                     the path was too slow; repeat these transfers, and use a reload to replace \
                     an agent without closing connections"
            );
        }
    }
}

impl Delivery {
    /// Reports how many bytes the flow still holds, or `None` if a shutdown need not wait for the flow.
    pub(crate) fn report(&self, bytes: Option<usize>) {
        let (client, destination) = self.ends;
        let awaited = &mut lock(&self.deliveries.flows).awaited;
        match bytes {
            Some(bytes) => awaited.insert(self.number, Awaited { client, destination, bytes }),
            None => awaited.remove(&self.number),
        };
    }

    /// Returns a second guard that makes a shutdown wait for the same flow. The second guard may outlive the first.
    pub(crate) fn split(&self) -> Self {
        self.deliveries.track(self.ends.0, self.ends.1)
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.report(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        lifecycle::Phase,
        tests::{NEVER, soon},
    };
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_shutdown_waits_for_a_connection_accepted_at_the_last_moment() {
        let (control, deliveries) = (Control::new(), Arc::new(Deliveries::default()));
        let (lifecycle, tracking) = (control.lifecycle().clone(), deliveries.clone());
        let (delivered, mut is_delivered) = oneshot::channel();
        control.lifecycle().spawn_acceptor(async move {
            lifecycle.reached(Phase::refuses_clients).await;
            // The loop has accepted a connection, and its thread does not run for a while.
            sleep(5 * CHECK_INTERVAL).await;
            let address = SocketAddr::from(([192, 0, 2, 1], 1));
            let delivery = tracking.track(address, address);
            lifecycle.spawn_flow(async move {
                sleep(2 * CHECK_INTERVAL).await;
                delivered.send(()).unwrap();
                drop(delivery);
            });
        });
        soon("the shutdown finishes", deliveries.finish(&control, NEVER)).await;
        assert_eq!(is_delivered.try_recv(), Ok(()));
    }
}
