//! Renews the nftables element that tells the capture rules that the agent is running (dataplane.md §7).
//!
//! The renewal has a task of its own, so no pass and no reading of other programs' state delays it. It deliberately has no thread
//! of its own. It shares the runtime's threads with the data plane, so it stops when those hang.

use crate::{Reconciler, report::log, source::change_of};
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
    is_failing: AtomicBool,
    lapses: watch::Sender<()>,
}

impl Liveness {
    pub(crate) fn new() -> Self {
        let shared = Arc::new(Shared::default());
        Self { lapses: shared.lapses.subscribe(), shared }
    }

    pub(crate) fn set_needed(&self, is_needed: bool) {
        self.shared.is_needed.store(is_needed, Relaxed);
    }

    pub(crate) async fn renew_now(&self, kernel: &dyn Kernel) {
        self.shared.renew(kernel).await;
    }

    /// Returns the task that renews the element once in each `period`.
    pub(crate) fn task(&self, kernel: Arc<dyn Kernel>, period: Duration) -> impl Future<Output = ()> + use<> {
        let shared = self.shared.clone();
        async move {
            let mut ticks = interval(period.max(Duration::from_millis(1)));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut previous = Instant::now();
            loop {
                ticks.tick().await;
                let began = Instant::now();
                if !shared.renew(&*kernel).await {
                    continue;
                }

                let gap = std::mem::replace(&mut previous, began).elapsed();
                if gap >= LIVENESS_TIMEOUT && shared.is_needed.load(Relaxed) {
                    let text = "the liveness element has expired, so routes that do not fail closed took plain routing";
                    log!(warn, Reconciler::Firewall, text, seconds = gap.as_secs());
                    shared.lapses.send_replace(());
                }
            }
        }
    }

    /// Waits until a renewal has come so late that the element had expired. This is cancel-safe.
    pub(crate) async fn lapse(&mut self) {
        change_of(&mut self.lapses).await;
    }
}

impl Shared {
    /// Returns false if the renewal has failed, and logs the first failure of a series.
    async fn renew(&self, kernel: &dyn Kernel) -> bool {
        if !self.is_needed.load(Relaxed) {
            return true;
        }

        // The previous process's tables have no element if none of their rules needed one.
        let failure = kernel.feed_liveness().await.err().filter(|e| !e.is_missing());
        let was_failing = self.is_failing.swap(failure.is_some(), Relaxed);
        if let Some(e) = failure.as_ref().filter(|_| !was_failing) {
            let text = "cannot renew the liveness element, so routes will stop capturing; check that lo is up";
            log!(warn, Reconciler::Firewall, text, error = %e);
        }
        failure.is_none()
    }
}
