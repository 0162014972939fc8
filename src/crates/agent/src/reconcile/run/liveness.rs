//! Renews the nftables element that tells the capture rules that the agent is running (dataplane.md §7).
//!
//! The renewal has a task of its own, so no pass and no reading of other programs' state delays it. It deliberately has no thread
//! of its own. It shares the runtime's threads with the data plane, so it stops when those hang.

use crate::reconcile::{Reconciler, report::log, source::change_of};
use arctic_host::kernel::{Kernel, LIVENESS_TIMEOUT};
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval},
};

pub(super) struct Liveness {
    shared: Arc<Shared>,
    lapses: watch::Receiver<()>,
}

#[derive(Default)]
struct Shared {
    is_needed: AtomicBool,
    has_stalled: AtomicBool,
    lapses: watch::Sender<()>,
}

#[derive(PartialEq, Eq)]
pub(super) enum Lapse {
    /// The kernel has refused a renewal.
    Refused,
    /// A renewal was so late that the element may have expired, which lets traffic take plain routing.
    Stalled,
}

impl Liveness {
    pub fn new() -> Self {
        let shared = Arc::new(Shared::default());
        Self { lapses: shared.lapses.subscribe(), shared }
    }

    pub fn set_needed(&self, is_needed: bool) {
        self.shared.is_needed.store(is_needed, Relaxed);
    }

    pub async fn renew_now(&self, kernel: &dyn Kernel) {
        self.shared.renew(kernel).await;
    }

    /// Returns the task that renews the element once in each `period`.
    pub fn task(&self, kernel: Arc<dyn Kernel>, period: Duration) -> impl Future<Output = ()> + use<> {
        let shared = self.shared.clone();
        async move {
            let mut ticks = interval(period.max(Duration::from_millis(1)));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut previous = Instant::now();
            loop {
                ticks.tick().await;
                let began = Instant::now();
                shared.renew(&*kernel).await;

                let gap = std::mem::replace(&mut previous, began).elapsed();
                if gap >= LIVENESS_TIMEOUT && shared.is_needed.load(Relaxed) {
                    let text = "the agent has stalled, so routes that do not fail closed may have taken plain routing";
                    log!(warn, Reconciler::Firewall, text, seconds = gap.as_secs());
                    shared.has_stalled.store(true, Relaxed);
                    shared.lapses.send_replace(());
                }
            }
        }
    }

    /// Waits until a renewal has gone wrong. This is cancel-safe.
    pub async fn lapse(&mut self) -> Lapse {
        change_of(&mut self.lapses).await;
        if self.shared.has_stalled.swap(false, Relaxed) { Lapse::Stalled } else { Lapse::Refused }
    }
}

impl Shared {
    async fn renew(&self, kernel: &dyn Kernel) {
        // The tables that an earlier process has left on a host without routes have no such element.
        if self.is_needed.load(Relaxed)
            && let Err(e) = kernel.feed_liveness().await
            && !e.is_missing()
        {
            log!(warn, Reconciler::Firewall, "cannot renew the liveness element, so the tables are rewritten", error = %e);
            self.lapses.send_replace(());
        }
    }
}
