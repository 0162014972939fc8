use arctic_core::model::{Mono, UnixTime};
use arctic_host::env::Clock;
use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

/// The wall-clock time at which every run of harness B starts: 2026-01-01T00:00:00Z.
pub const EPOCH: UnixTime = UnixTime::from_secs(1_767_225_600);

/// The offset of a simulated host's wall clock from the true time. The offset can be changed while the host runs, and
/// the change applies to all clones of this value.
#[derive(Debug, Clone, Default)]
pub struct Skew {
    ahead_ms: Arc<AtomicI64>,
    /// The clock's drift in parts per million, and the simulated time at which the drift began.
    drift: Arc<Mutex<Option<(i64, Duration)>>>,
}

impl Skew {
    pub fn set_ms(&self, ahead: i64) {
        self.ahead_ms.store(ahead, Ordering::Relaxed);
    }

    /// Makes the clock run fast by `ppm` parts per million from `since`, which is measured from the start of the run.
    pub fn drift(&self, ppm: i64, since: Duration) {
        *self.drift.lock().unwrap_or_else(PoisonError::into_inner) = Some((ppm, since));
    }

    /// Ends the drift of the host's wall clock, and discards the error that the drift has accumulated.
    pub fn end_drift(&self) {
        *self.drift.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn ahead_ms(&self, now: Duration) -> i64 {
        let drift = *self.drift.lock().unwrap_or_else(PoisonError::into_inner);
        self.ahead_ms.load(Ordering::Relaxed)
            + drift.map_or(0, |(ppm, since)| drifted_ms(ppm, now.saturating_sub(since)))
    }
}

/// Returns the error in milliseconds of a clock that has drifted by `ppm` for the time `after`.
pub(crate) fn drifted_ms(ppm: i64, after: Duration) -> i64 {
    i64::try_from(after.as_millis()).unwrap_or(i64::MAX).saturating_mul(ppm) / 1_000_000
}

/// The virtual clock of the calling host. A wall-clock time before 1970 reads as 1970.
#[derive(Default)]
pub struct SimClock {
    pub skew: Skew,
}

impl Clock for SimClock {
    fn mono(&self) -> Mono {
        Mono::from_duration(turmoil::elapsed())
    }
    fn unix(&self) -> UnixTime {
        let now = turmoil::sim_elapsed().unwrap_or_default();
        let (true_time, ahead) = (EPOCH.plus(now), self.skew.ahead_ms(now));
        let by = Duration::from_millis(ahead.unsigned_abs());
        if ahead < 0 { true_time.minus(by) } else { true_time.plus(by) }
    }
}
