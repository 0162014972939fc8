//! Notices that the agent as a whole lacks processor time: all of its threads are busy, its CPU quota keeps running out,
//! or other programs keep it from running.

use arctic_core::model::FlowCarrier;
use arctic_linux::{
    cpu_quota::{self, Periods},
    run_queue::RunDelays,
};
use arctic_waits::Shortage;
use std::{collections::BTreeMap, path::PathBuf, time::Duration};
use tokio::{runtime::Handle, time::Instant};

/// The shortest time between two samples. It is just below the interval at which a flow asks.
const INTERVAL: Duration = Duration::from_millis(900);
/// The share of their time from which the worker threads count as busy. It includes time in which they wait for a processor.
const BUSY_SHARE: f64 = 0.85;
/// The share of a quota's periods in which it must run out. A sender backs off from a receiver that is paused, so
/// a quota limits a flow well before it runs out in every period.
const THROTTLED_SHARE: f64 = 0.5;
/// The share of the time for which two threads of a starved agent together wait for a processor.
const STARVED_SHARE: f64 = 0.6;
/// The mean wait for a processor from which `kcp` leaves the path unused, because the agent paces each packet.
const KCP_RUN_DELAY_MAX: Duration = Duration::from_millis(4);
/// The same for `tcp`, for which the kernel goes on sending from its buffers.
const TCP_RUN_DELAY_MAX: Duration = Duration::from_millis(30);

/// It takes samples only when it is asked, so an agent without active flows does nothing.
#[derive(Default)]
pub(super) struct Load {
    latest: Option<Sample>,
    is_overloaded: bool,
    /// The mean length of a wait for a processor, if such waits take most of the time.
    run_delay: Option<Duration>,
}

struct Sample {
    at: Instant,
    /// The mean time that the worker threads have been busy.
    busy: Duration,
    quotas: BTreeMap<PathBuf, Periods>,
    run_delays: RunDelays,
}

impl Load {
    pub(crate) fn shortage(&mut self, now: Instant, carrier: FlowCarrier) -> Option<Shortage> {
        if self.latest.as_ref().is_none_or(|latest| now - latest.at >= INTERVAL) {
            let sample =
                Sample { at: now, busy: mean_busy_time(), quotas: cpu_quota::periods(), run_delays: RunDelays::read() };
            self.is_overloaded = self.latest.as_ref().is_some_and(|before| sample.shows_overload_since(before));
            self.run_delay = self.latest.as_ref().and_then(|before| sample.run_delay_since(before));
            self.latest = Some(sample);
        }

        let harmless = if carrier == FlowCarrier::Kcp { KCP_RUN_DELAY_MAX } else { TCP_RUN_DELAY_MAX };
        let starved = self.run_delay.filter(|delay| *delay > harmless).map(|_| Shortage::Starved);
        starved.or(self.is_overloaded.then_some(Shortage::Busy))
    }
}

impl Sample {
    fn run_delay_since(&self, before: &Self) -> Option<Duration> {
        let added = self.run_delays.since(&before.run_delays);
        let is_starved = added.waited > (self.at - before.at).mul_f64(STARVED_SHARE);
        is_starved.then(|| added.waited.div_f64(added.runs.max(1) as f64))
    }

    fn shows_overload_since(&self, before: &Self) -> bool {
        let is_throttled = |(group, now): (&PathBuf, &Periods)| {
            let before = before.quotas.get(group).unwrap_or(&Periods { all: 0, throttled: 0 });
            now.throttled.saturating_sub(before.throttled) as f64
                > THROTTLED_SHARE * now.all.saturating_sub(before.all) as f64
        };
        self.busy.saturating_sub(before.busy) > (self.at - before.at).mul_f64(BUSY_SHARE)
            || self.quotas.iter().any(is_throttled)
    }
}

fn mean_busy_time() -> Duration {
    // The model of the copy loop runs without a runtime.
    let Ok(metrics) = Handle::try_current().map(|runtime| runtime.metrics()) else { return Duration::ZERO };
    let workers = metrics.num_workers();
    (0..workers).map(|worker| metrics.worker_total_busy_duration(worker)).sum::<Duration>() / workers as u32
}
