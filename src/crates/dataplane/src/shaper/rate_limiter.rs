//! The rate limiter for one direction of one service. Streams request send quota from it, and packets queue in it.

use super::fair::{FairQueue, FlowId, QueuePosition};
use arctic_core::model::{Mono, lock};
use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};
use tokio_util::sync::DropGuard;

/// The number of bytes per second in 1 Mbit/s.
pub(super) const EXACT: u64 = 125_000;
/// The rate at which the source peer reads from the target peer, in bytes per second for each Mbit/s of the bandwidth
/// limit. The target peer already sends its streams at exactly the limit. Reading 0.5 % faster keeps a standing queue
/// from building up at the source peer.
pub(super) const WITH_HEADROOM: u64 = EXACT + EXACT / 200;
/// The divisor that turns a bandwidth limit in bytes per second into the capacity of its packet queue, which therefore
/// holds 100 ms of traffic.
const WAITING_PER_S: u64 = 10;
/// The smallest capacity of a rate limiter's packet queue, so that several large packets fit even at a low rate.
const WAITING_MIN_BYTES: u64 = 128 << 10;

/// The callback that sends a queued packet once the service's bandwidth limit allows it.
type Release = Box<dyn FnOnce() + Send>;

enum Grant {
    Flow(Arc<GrantSlot>, u64),
    Packet(Release),
}

impl Grant {
    fn give(self) {
        match self {
            Self::Flow(slot, bytes) => slot.grant(bytes),
            Self::Packet(release) => release(),
        }
    }
}

/// The shared slot through which a waiting stream receives its send quota and is woken.
#[derive(Default)]
struct GrantSlot {
    granted: AtomicU64,
    waker: Mutex<Option<Waker>>,
}

impl GrantSlot {
    fn grant(&self, bytes: u64) {
        self.granted.store(bytes, Relaxed);
        if let Some(waker) = lock(&self.waker).take() {
            waker.wake();
        }
    }
}

type Clock = Box<dyn Fn() -> Mono + Send + Sync>;

pub(crate) struct RateLimiter {
    clock: Clock,
    bytes_per_mbit: u64,
    /// The bandwidth limit in bytes per second, or 0 for no limit. It is read without taking the rate limiter's lock.
    bytes_per_s: AtomicU64,
    fair: Mutex<FairQueue<Grant>>,
    changed: Notify,
    next_flow: AtomicU64,
}

impl RateLimiter {
    pub(super) fn new(limit_mbps: u32, bytes_per_mbit: u64) -> Arc<Self> {
        let started = Instant::now();
        Self::with_clock(limit_mbps, bytes_per_mbit, Box::new(move || Mono::from_duration(started.elapsed())))
    }

    pub(super) fn with_clock(limit_mbps: u32, bytes_per_mbit: u64, clock: Clock) -> Arc<Self> {
        let bytes_per_s = u64::from(limit_mbps) * bytes_per_mbit;
        let now = clock();
        Arc::new(Self {
            clock,
            bytes_per_mbit,
            bytes_per_s: bytes_per_s.into(),
            fair: Mutex::new(FairQueue::new(bytes_per_s, now)),
            changed: Notify::new(),
            // Flow IDs below 2^32 are reserved for the flows of the IP tunnel.
            next_flow: AtomicU64::new(1 << 32),
        })
    }

    pub(super) fn set_limit(&self, limit_mbps: u32) {
        let bytes_per_s = u64::from(limit_mbps) * self.bytes_per_mbit;
        if self.bytes_per_s.swap(bytes_per_s, Relaxed) != bytes_per_s {
            self.fair().set_rate(bytes_per_s, self.now());
            self.changed.notify_one();
        }
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.bytes_per_s.load(Relaxed) > 0
    }

    /// Grants send quota to waiting flows as the token bucket refills. Never returns.
    pub(super) async fn drive(self: Arc<Self>) {
        loop {
            let changed = self.changed.notified();
            match self.issue_grants() {
                None => changed.await,
                Some(wait) => tokio::select! {
                    biased;
                    () = changed => {}
                    () = sleep(wait) => {}
                },
            }
        }
    }

    /// Grants the send quota that is due. Returns the time until the next grant, if any request is waiting.
    pub(super) fn issue_grants(&self) -> Option<Duration> {
        let now = self.now();
        let mut fair = self.fair();
        let mut grants = vec![];
        if self.is_limited() {
            grants.extend(std::iter::from_fn(|| fair.serve(now)));
        } else {
            grants = fair.drain();
        }
        let wait = fair.wait();
        drop(fair);
        grants.into_iter().for_each(Grant::give);
        wait
    }

    /// Grants the send quota that is due now, and wakes the rate limiter's task if requests remain.
    fn schedule(&self) {
        if self.issue_grants().is_some() {
            self.changed.notify_one();
        }
    }

    /// Queues a packet, and calls `release` when the service's bandwidth limit allows it. Returns false if the queue
    /// was full, so that this packet or another was dropped.
    pub(crate) fn pass(&self, flow: FlowId, bytes: usize, release: impl FnOnce() + Send + 'static) -> bool {
        let limit = (self.bytes_per_s.load(Relaxed) / WAITING_PER_S).max(WAITING_MIN_BYTES);
        let mut fair = self.fair();
        fair.queue(flow, bytes as u64, Grant::Packet(Box::new(release)));
        let is_full = fair.queued_bytes() > limit;
        let dropped = if is_full { fair.drop_from_longest_queue() } else { None };
        drop(fair);
        self.schedule();
        dropped.is_none()
    }

    fn fair(&self) -> MutexGuard<'_, FairQueue<Grant>> {
        lock(&self.fair)
    }

    fn now(&self) -> Mono {
        (self.clock)()
    }
}

/// A stream's send quota under its service's bandwidth limit, which tells how many bytes the stream may send now.
pub(crate) struct SendQuota {
    limiter: Arc<RateLimiter>,
    flow: FlowId,
    /// The number of bytes that the rate limiter has granted to the stream and that have not been sent yet.
    quota: u64,
    asked: Option<(QueuePosition, Arc<GrantSlot>)>,
    /// A reference that keeps the rate limiter's task running while the stream exists.
    _driven: Option<Arc<DropGuard>>,
}

impl SendQuota {
    pub(super) fn new(limiter: Arc<RateLimiter>, driven: Option<Arc<DropGuard>>) -> Self {
        let flow = FlowId(limiter.next_flow.fetch_add(1, Relaxed));
        Self { limiter, flow, quota: 0, asked: None, _driven: driven }
    }

    /// Returns the bandwidth limit for all flows in this direction together, in bytes per second, or 0 for no limit.
    pub(crate) fn rate(&self) -> u64 {
        self.limiter.bytes_per_s.load(Relaxed)
    }

    /// Waits until the service's bandwidth limit lets the stream send, and returns how many bytes it may send now,
    /// which is at least one.
    pub(crate) fn poll_quota(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        if !self.limiter.is_limited() {
            self.asked = None;
            return Poll::Ready(usize::MAX);
        }
        if self.quota > 0 {
            return Poll::Ready(usize::try_from(self.quota).unwrap_or(usize::MAX));
        }
        let (_, slot) = self.asked.get_or_insert_with(|| {
            let slot = Arc::new(GrantSlot::default());
            let mut fair = self.limiter.fair();
            let bytes = fair.quantum_bytes();
            (fair.ask(self.flow, bytes, Grant::Flow(slot.clone(), bytes)), slot)
        });
        // Store the waker before checking, so that a grant in between is not missed.
        *lock(&slot.waker) = Some(cx.waker().clone());
        let slot = slot.clone();
        self.limiter.schedule();
        match slot.granted.swap(0, Relaxed) {
            0 => Poll::Pending,
            granted => {
                self.asked = None;
                self.quota = granted;
                Poll::Ready(usize::try_from(granted).unwrap_or(usize::MAX))
            }
        }
    }

    /// Deducts sent bytes from the stream's quota under the bandwidth limit. Bytes beyond the quota are charged as
    /// debt, which delays later sends.
    pub(crate) fn consume(&mut self, bytes: usize) {
        if !self.limiter.is_limited() {
            return;
        }
        let owed = (bytes as u64).saturating_sub(self.quota);
        self.quota = self.quota.saturating_sub(bytes as u64);
        if owed > 0 {
            self.limiter.fair().charge(self.flow, owed);
        }
    }
}

impl Drop for SendQuota {
    fn drop(&mut self) {
        let mut fair = self.limiter.fair();
        let granted = self.asked.take().map_or(0, |(place, slot)| {
            drop(fair.withdraw(place));
            slot.granted.swap(0, Relaxed)
        });
        fair.give_back(self.quota + granted);
        fair.forget(self.flow);
    }
}
