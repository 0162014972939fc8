//! A token bucket with start-time fair queueing, which decides which flow may send next, and when (Goyal, Vin and
//! Cheng, "Start-time fair queueing", SIGCOMM 1996). This module does no I/O.
//!
//! In virtual time, a flow's request starts where its previous request ended, or one quantum ago if the flow has been
//! idle. The request with the earliest start is served first. So busy flows get equal shares whatever their request
//! sizes, and a flow that rarely sends is served next.

use arctic_core::model::Mono;
use std::{collections::BTreeMap, time::Duration};

/// The size of the token bucket: this much time at the configured rate, but at least `BURST_MIN_BYTES` (dataplane.md §9).
const BURST: Duration = Duration::from_millis(50);
const BURST_MIN_BYTES: u64 = 64 << 10;
/// The size of one grant of send quota to a flow: the bytes that the bandwidth limit allows in this time, between
/// `QUANTUM_MIN_BYTES` and `QUANTUM_MAX_BYTES`.
const QUANTUM: Duration = Duration::from_millis(2);
const QUANTUM_MIN_BYTES: u64 = 1500;
const QUANTUM_MAX_BYTES: u64 = 64 << 10;
const NS_PER_S: u128 = 1_000_000_000;
/// The number of flows in a rate limiter's fair queue at which its idle flows are removed.
const FLOWS_KEPT: usize = 4096;

/// Identifies a flow within the rate limiter of one direction of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FlowId(pub u64);

/// Identifies a flow's waiting request for send quota, and orders it in the rate limiter's fair queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueuePosition {
    start: u64,
    /// The arrival order of a request for send quota, which breaks ties between equal virtual start times in fair queueing.
    number: u64,
}

struct Demand<T> {
    flow: FlowId,
    bytes: u64,
    /// Whether the request for send quota stands for a buffered packet, which counts towards the queue length and may be dropped.
    is_queued: bool,
    what: T,
}

#[derive(Default)]
struct Account {
    /// The virtual finish time, in fair queueing, of the flow's last request for send quota.
    end: u64,
    queued_bytes: u64,
}

pub(crate) struct FairQueue<T> {
    bytes_per_s: u64,
    /// The token bucket's balance in billionths of a byte, so that rounding loses nothing. It is negative after more
    /// was sent than granted.
    credit: i128,
    filled_at: Mono,
    /// The virtual clock of fair queueing: the latest virtual start time of any served request.
    time: u64,
    waiting: BTreeMap<QueuePosition, Demand<T>>,
    flows: BTreeMap<FlowId, Account>,
    queued_bytes: u64,
    number: u64,
}

impl<T> FairQueue<T> {
    /// Creates a rate limiter's fair queue with a full token bucket.
    pub(crate) fn new(bytes_per_s: u64, now: Mono) -> Self {
        let mut fair = Self {
            bytes_per_s,
            credit: 0,
            filled_at: now,
            time: 0,
            waiting: BTreeMap::new(),
            flows: BTreeMap::new(),
            queued_bytes: 0,
            number: 0,
        };
        fair.credit = fair.burst();
        fair
    }

    /// Changes the token bucket's rate. Existing tokens or debt are kept, up to the new bucket size.
    pub(crate) fn set_rate(&mut self, bytes_per_s: u64, now: Mono) {
        self.fill(now);
        self.bytes_per_s = bytes_per_s;
        self.credit = self.credit.min(self.burst());
    }

    /// Returns the number of bytes of send quota that a flow should request at once, which is about 2 ms of traffic at
    /// the bandwidth limit.
    pub(crate) fn quantum_bytes(&self) -> u64 {
        per(self.bytes_per_s, QUANTUM).clamp(QUANTUM_MIN_BYTES, QUANTUM_MAX_BYTES)
    }

    /// Returns the total size in bytes of the packets that are queued by the bandwidth limit.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// Queues a stream's request for send quota, which stays until it is served or withdrawn. A flow has one such
    /// request at a time.
    pub(crate) fn ask(&mut self, flow: FlowId, bytes: u64, what: T) -> QueuePosition {
        self.insert(Demand { flow, bytes, is_queued: false, what })
    }

    /// Queues a packet. A flow may have many packets queued, and they may be dropped.
    pub(crate) fn queue(&mut self, flow: FlowId, bytes: u64, what: T) {
        self.insert(Demand { flow, bytes, is_queued: true, what });
    }

    fn insert(&mut self, demand: Demand<T>) -> QueuePosition {
        if self.flows.len() >= FLOWS_KEPT {
            let time = self.time;
            self.flows.retain(|_, account| account.end > time || account.queued_bytes > 0);
        }
        let earliest = self.time.saturating_sub(self.quantum_bytes());
        let account = self.flows.entry(demand.flow).or_default();
        let place = QueuePosition { start: account.end.max(earliest), number: self.number };
        account.end = place.start + demand.bytes;
        if demand.is_queued {
            account.queued_bytes += demand.bytes;
            self.queued_bytes += demand.bytes;
        }
        self.number += 1;
        self.waiting.insert(place, demand);
        place
    }

    /// Removes and returns the next request for send quota, if the token bucket allows it.
    pub(crate) fn serve(&mut self, now: Mono) -> Option<T> {
        self.fill(now);
        if self.credit <= 0 {
            return None;
        }
        let place = *self.waiting.first_key_value()?.0;
        let demand = self.remove(place)?;
        self.time = self.time.max(place.start);
        self.credit -= i128::from(demand.bytes) * NS_PER_S as i128;
        Some(demand.what)
    }

    /// Returns the time until the token bucket allows the next request for send quota, or `None` if no request is waiting.
    pub(crate) fn wait(&self) -> Option<Duration> {
        self.waiting.first_key_value()?;
        // Serving needs a positive balance.
        let missing = (1 - self.credit).max(0) as u128;
        let ns = missing.div_ceil(u128::from(self.bytes_per_s.max(1)));
        Some(Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX)))
    }

    /// Cancels the waiting request for send quota of a flow that has ended.
    pub(crate) fn withdraw(&mut self, place: QueuePosition) -> Option<T> {
        self.remove(place).map(|demand| demand.what)
    }

    /// Drops and returns the newest packet of the flow that has the most bytes queued.
    pub(crate) fn drop_from_longest_queue(&mut self) -> Option<T> {
        let greediest = *self.flows.iter().max_by_key(|(_, account)| account.queued_bytes)?.0;
        let place = *self.waiting.iter().rev().find(|(_, demand)| demand.is_queued && demand.flow == greediest)?.0;
        let demand = self.remove(place)?;
        if let Some(account) = self.flows.get_mut(&greediest) {
            account.end = account.end.saturating_sub(demand.bytes);
        }
        Some(demand.what)
    }

    /// Charges the token bucket for bytes that a flow sent without requesting quota. The debt delays that flow and all
    /// others that share the bucket.
    pub(crate) fn charge(&mut self, flow: FlowId, bytes: u64) {
        let account = self.flows.entry(flow).or_default();
        account.end = account.end.max(self.time) + bytes;
        self.credit -= i128::from(bytes) * NS_PER_S as i128;
    }

    /// Returns to the token bucket the send quota that a flow was granted but did not use.
    pub(crate) fn give_back(&mut self, bytes: u64) {
        self.credit = (self.credit + i128::from(bytes) * NS_PER_S as i128).min(self.burst());
    }

    /// Removes and returns all waiting requests for send quota, in order. This is used when the bandwidth limit is removed.
    pub(crate) fn drain(&mut self) -> Vec<T> {
        self.flows.clear();
        self.queued_bytes = 0;
        std::mem::take(&mut self.waiting).into_values().map(|demand| demand.what).collect()
    }

    pub(crate) fn forget(&mut self, flow: FlowId) {
        self.flows.remove(&flow);
    }

    fn remove(&mut self, place: QueuePosition) -> Option<Demand<T>> {
        let demand = self.waiting.remove(&place)?;
        if demand.is_queued {
            self.queued_bytes -= demand.bytes;
            if let Some(account) = self.flows.get_mut(&demand.flow) {
                account.queued_bytes -= demand.bytes;
            }
        }
        Some(demand)
    }

    fn fill(&mut self, now: Mono) {
        let elapsed = now.saturating_since(self.filled_at).as_nanos();
        self.filled_at = self.filled_at.max(now);
        let more = i128::try_from(elapsed * u128::from(self.bytes_per_s)).unwrap_or(i128::MAX);
        self.credit = self.credit.saturating_add(more).min(self.burst());
    }

    fn burst(&self) -> i128 {
        i128::from(per(self.bytes_per_s, BURST).max(BURST_MIN_BYTES)) * NS_PER_S as i128
    }
}

fn per(bytes_per_s: u64, span: Duration) -> u64 {
    u64::try_from(u128::from(bytes_per_s) * span.as_nanos() / NS_PER_S).unwrap_or(u64::MAX)
}
