//! Clean shutdown: before it stops, the engine delivers the data that it has acknowledged (operations.md §5).
//!
//! Every flow holds a [`Delivery`] and reports through it whether the shutdown should wait. The engine waits in two
//! steps. While the flows that were already open deliver their data, the engine still accepts new connections, so that
//! they neither fail nor bypass Arctic. Then it stops accepting, and waits for the flows that began in the meantime.

use crate::lifecycle::Control;
use arctic_core::model::lock;
use arctic_host::env::DELIVERY_MAX;
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// How often the engine checks the progress of its flows during a shutdown.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The time before [`DELIVERY_MAX`] that is left for the flows that have begun during the shutdown.
const LAST_FLOWS_TIME: Duration = Duration::from_secs(20);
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
    /// The bytes that the flow had read by then. A steady backlog shows progress only in this number.
    carried: u64,
    /// When either number last changed.
    moved_at: Instant,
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
        flows.awaited.insert(number, Awaited { client, destination, bytes: 0, carried: 0, moved_at: Instant::now() });
        Delivery { deliveries: self.clone(), number, ends: (client, destination) }
    }

    /// Shuts the engine down cleanly. Waits for each flow until it has made no progress for `stalled_after`, and logs the flows
    /// that are unfinished in the end. Only the first call waits.
    pub(crate) async fn finish(&self, control: &Control, stalled_after: Duration) {
        if !control.begin_stop() {
            return;
        }
        let (began, first_new) = (Instant::now(), lock(&self.flows).next_number);
        lock(&self.flows).awaited.values_mut().for_each(|flow| flow.moved_at = began);

        self.wait_for_flows_before(first_new, stalled_after, began + DELIVERY_MAX - LAST_FLOWS_TIME).await;
        // An accept loop tracks each connection that it accepts, so none is missing once the loops have ended.
        control.stop_accepting().await;
        self.wait_for_flows_before(u64::MAX, stalled_after, began + DELIVERY_MAX).await;
        self.log_undelivered(stalled_after);
    }

    async fn wait_for_flows_before(&self, number: u64, stalled_after: Duration, deadline: Instant) {
        let is_waiting =
            || lock(&self.flows).awaited.range(..number).any(|(_, flow)| flow.moved_at.elapsed() < stalled_after);
        while is_waiting() && Instant::now() < deadline {
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn log_undelivered(&self, stalled_after: Duration) {
        let left: Vec<Awaited> = lock(&self.flows).awaited.values().copied().collect();
        for Awaited { client, destination, bytes, .. } in left.iter().take(LOGGED_FLOWS_MAX) {
            tracing::warn!(%client, %destination, bytes, "resetting a connection with undelivered data because the agent is shutting down");
        }
        if !left.is_empty() {
            let (connections, bytes) = (left.len(), left.iter().map(|flow| flow.bytes).sum::<usize>());
            let (seconds, minutes) = (stalled_after.as_secs(), DELIVERY_MAX.as_secs() / 60);
            tracing::warn!(
                connections,
                bytes,
                "not all data was delivered, because a receiver took nothing for {seconds} s or the shutdown has lasted \
                 {minutes} minutes; both ends of these connections get a reset"
            );
        }
    }
}

impl Delivery {
    /// Reports how many bytes the flow still holds, or `None` if a shutdown need not wait for the flow.
    pub(crate) fn report(&self, bytes: Option<usize>) {
        self.report_with_total(bytes, 0);
    }

    /// Like [`Self::report`], for a flow that still reads, and has `carried` this many bytes so far.
    pub(crate) fn report_with_total(&self, bytes: Option<usize>, carried: u64) {
        let (client, destination) = self.ends;
        let awaited = &mut lock(&self.deliveries.flows).awaited;
        let Some(bytes) = bytes else {
            awaited.remove(&self.number);
            return;
        };

        if awaited.get(&self.number).is_none_or(|last| (last.bytes, last.carried) != (bytes, carried)) {
            awaited.insert(self.number, Awaited { client, destination, bytes, carried, moved_at: Instant::now() });
        }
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
