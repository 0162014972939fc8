//! When a host gets to run. The link models count time in nanoseconds.

use crate::random::SplitMix;
use arctic_core::model::Mono;
use std::{collections::VecDeque, time::Duration};

/// The resolution of the agent's timers.
pub(crate) const TIMER_NS: u64 = 1_000_000;
/// The datagrams that arrive within this time are read in one batch.
pub(super) const BATCH_NS: u64 = 250_000;

pub(crate) fn mono(ns: u64) -> Mono {
    Mono::from_duration(Duration::from_nanos(ns))
}

pub(crate) fn ns(time: Mono) -> u64 {
    time.since_start().as_nanos() as u64
}

pub(crate) struct Timing {
    /// The offset of the timer's ticks, or `None` if it is exact. Hosts that ticked together would always reach a queue
    /// in the same order.
    pub phase_ns: Option<u64>,
    /// Other programs keep the agent from running for up to the first time, about once in the second.
    pub stalls: Option<[Duration; 2]>,
    /// Whether every stall has the full length, and also delays what the host forwards.
    is_gateway: bool,
    pub next_stall_ns: std::ops::Range<u64>,
    /// The most datagrams that the host reads in one batch.
    pub batch_max: usize,
    random: SplitMix,
}

impl Timing {
    pub(crate) fn exact() -> Self {
        Self {
            phase_ns: None,
            stalls: None,
            is_gateway: false,
            next_stall_ns: 0..0,
            batch_max: usize::MAX,
            random: SplitMix(0),
        }
    }

    /// Returns the coarse timers and the short stalls of a real host.
    pub(crate) fn real(phase_ns: u64, seed: u64) -> Self {
        let stalls = Some([3, 100].map(Duration::from_millis));
        Self { phase_ns: Some(phase_ns), stalls, random: SplitMix(seed), ..Self::exact() }
    }

    /// Makes the host a gateway that is paused for `length` after running for about `between`.
    pub(crate) fn pause(&mut self, length: Duration, between: Duration) {
        (self.stalls, self.is_gateway) = (Some([length, between]), true);
    }

    /// Returns when the host takes what an application has for it at `due`.
    pub(super) fn serves_ns(&self, now: u64, due: u64) -> u64 {
        if self.is_gateway && self.next_stall_ns.contains(&due.max(now)) { self.next_stall_ns.end } else { due }
    }

    /// Returns when the host wakes up for a timer or a datagram.
    pub(super) fn wakes_ns(&self, now: u64, timer: Option<u64>, datagram: Option<u64>) -> u64 {
        let tick = |due: Option<u64>, every| match (due, self.phase_ns) {
            (Some(due), Some(phase)) => (due.max(now + 1) + phase).next_multiple_of(every) - phase,
            _ => due.unwrap_or(u64::MAX),
        };
        let due = tick(timer, TIMER_NS).min(tick(datagram, BATCH_NS));
        if self.next_stall_ns.contains(&due) { self.next_stall_ns.end } else { due }
    }

    pub(super) fn plan_stall(&mut self, now: u64) {
        if let Some([longest, every]) = self.stalls.filter(|_| now >= self.next_stall_ns.end) {
            let start = now + self.random.around(every).as_nanos() as u64;
            let longest = longest.as_nanos() as u64;
            self.next_stall_ns = start..start + if self.is_gateway { longest } else { self.random.below(longest) };
        }
    }
}

/// Items in the order of their times. Most are added in that order, which makes this quicker than a heap.
pub(crate) struct Queue<T>(VecDeque<(u64, T)>);

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> Queue<T> {
    pub(crate) fn push(&mut self, due: u64, item: T) {
        match self.0.back() {
            Some((last, _)) if *last > due => self.0.insert(self.0.partition_point(|(at, _)| *at <= due), (due, item)),
            _ => self.0.push_back((due, item)),
        }
    }

    pub(crate) fn due_ns(&self) -> Option<u64> {
        Some(self.0.front()?.0)
    }

    pub(crate) fn pop(&mut self, now: u64) -> Option<T> {
        Some(self.0.pop_front_if(|(due, _)| *due <= now)?.1)
    }
}
