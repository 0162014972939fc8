//! The memory budget that all flows of an engine share. It covers kernel socket buffers and the engine's own buffers
//! (dataplane.md §2).
//!
//! Each direction of a flow always has small buffers. Larger buffers come from this budget, in two forms:
//!
//! - An *advance* lets a transfer start at full speed before the engine knows whether its reader keeps up. Advances
//!   come from small pools, so any number of stalled readers can tie up only those pools.
//! - *Earned* memory grows with the rate at which the reader has actually consumed data.

use arctic_core::model::lock;
use std::sync::{Arc, Mutex};

/// The memory budget for the buffers of all flows is the memory of the host or cgroup divided by this number.
const MEMORY_DIVISOR: u64 = 3;
/// Limits earned memory, which is the buffer memory that a flow gets because its data is read quickly. All flows
/// together can earn at most the memory budget divided by this number.
const EARNED_DIVISOR: usize = 2;
/// Each pool from which flows borrow their initial buffers may use at most the memory budget divided by this number.
const POOL_DIVISOR: usize = 8;
/// A flow can borrow at most the pool's free memory divided by this number at a time, so that later flows also get
/// initial buffer memory.
const ADVANCE_DIVISOR: usize = 8;

/// The pool from which a flow borrows its initial buffer memory (its advance).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    /// The pool that lends memory for a flow's kernel socket buffers when a transfer starts.
    Sockets,
    /// The pool for the initial receive windows of kcp streams. Idle streams keep what they borrowed, because an
    /// advertised window cannot be taken back.
    Streams,
}

impl Pool {
    fn max_bytes(self) -> usize {
        match self {
            Self::Sockets => 32 << 20,
            Self::Streams => 96 << 20,
        }
    }
}

pub struct Budget {
    total_bytes: usize,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    advances: [usize; 2],
    earned: usize,
    backlog: usize,
}

impl Budget {
    /// Creates the memory budget for the buffers of all flows, on a host or cgroup with the given amount of memory.
    pub fn for_memory(memory_bytes: u64) -> Arc<Self> {
        let total_bytes = usize::try_from(memory_bytes / MEMORY_DIVISOR).unwrap_or(usize::MAX);
        Arc::new(Self { total_bytes, taken: Mutex::default() })
    }

    pub fn total_bytes(&self) -> usize {
        self.total_bytes
    }

    pub fn taken_bytes(&self) -> usize {
        let taken = lock(&self.taken);
        taken.advances.iter().sum::<usize>() + taken.earned + taken.backlog
    }

    /// Returns whether the memory budget is used up, in which case new flows must be refused.
    pub fn is_spent(&self) -> bool {
        self.taken_bytes() >= self.total_bytes
    }

    /// Charges `bytes` that are already in use to the budget, until the returned share is dropped.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Share {
        let mut share = self.share(Pool::Sockets);
        share.set_backlog(bytes);
        share
    }

    pub fn share(self: &Arc<Self>, pool: Pool) -> Share {
        Share { budget: self.clone(), pool, advance: 0, earned: 0, backlog: 0 }
    }
}

/// The memory that one direction of a flow has taken from the budget. Dropping the share returns all of it.
pub struct Share {
    budget: Arc<Budget>,
    pool: Pool,
    advance: usize,
    earned: usize,
    backlog: usize,
}

impl Share {
    /// Returns the number of bytes by which the flow's buffers may exceed their minimum size.
    pub fn bytes(&self) -> usize {
        self.advance + self.earned
    }

    /// Borrows initial buffer memory from a shared pool until the flow has `wanted` bytes, as far as the pool allows.
    pub fn advance(&mut self, wanted: usize) {
        let limit = self.pool.max_bytes().min(self.budget.total_bytes / POOL_DIVISOR);
        let taken = &mut lock(&self.budget.taken).advances[self.pool as usize];
        let more = wanted.saturating_sub(self.bytes()).min((limit - *taken) / ADVANCE_DIVISOR);
        *taken += more;
        self.advance += more;
    }

    /// Grows the flow's earned memory, which is granted for a measured read rate, to `wanted` bytes. One flow gets at
    /// most half of the earnable memory that other flows have left. The added memory first repays what the flow
    /// borrowed from the pool at its start.
    pub fn earn(&mut self, wanted: usize) {
        self.raise_earned(wanted, self.advance);
    }

    /// Grows a flow's share of the memory budget towards `wanted` bytes in total, so that the flow can start with the
    /// window size that an earlier flow reached. Unlike `earn`, this does not repay what the flow borrowed from the
    /// pool. The pool therefore still limits how many flows can start with a large window.
    pub fn inherit(&mut self, wanted: usize) {
        self.raise_earned(wanted.saturating_sub(self.advance), 0);
    }

    fn raise_earned(&mut self, wanted: usize, repaid_max: usize) {
        if wanted <= self.earned {
            return;
        }
        let mut taken = lock(&self.budget.taken);
        let left_by_others = self.budget.total_bytes / EARNED_DIVISOR - (taken.earned - self.earned);
        let more = wanted.min(left_by_others / 2).saturating_sub(self.earned);
        let repaid = more.min(repaid_max);
        taken.earned += more;
        taken.advances[self.pool as usize] -= repaid;
        self.earned += more;
        self.advance -= repaid;
    }

    /// Records that a flow's buffers hold `bytes` in total, and charges whatever exceeds the flow's share to the memory
    /// budget. The budget cannot refuse this, because the data is already buffered.
    pub fn set_backlog(&mut self, bytes: usize) {
        let beyond = bytes.saturating_sub(self.bytes());
        if beyond != self.backlog {
            let mut taken = lock(&self.budget.taken);
            taken.backlog = taken.backlog - self.backlog + beyond;
            self.backlog = beyond;
        }
    }

    /// Does [`Self::set_backlog`] and returns true. If that would raise the charge while at least the fraction `used_max` of the
    /// budget is taken, it changes nothing and returns false.
    pub fn try_set_backlog(&mut self, bytes: usize, used_max: f64) -> bool {
        let is_granted = bytes.saturating_sub(self.bytes()) <= self.backlog
            || (self.budget.taken_bytes() as f64) < used_max * self.budget.total_bytes as f64;
        if is_granted {
            self.set_backlog(bytes);
        }
        is_granted
    }

    pub fn release_advance(&mut self) {
        if self.advance > 0 {
            lock(&self.budget.taken).advances[self.pool as usize] -= std::mem::take(&mut self.advance);
        }
    }

    pub fn release_earned(&mut self) {
        if self.earned > 0 {
            lock(&self.budget.taken).earned -= std::mem::take(&mut self.earned);
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set_backlog(0);
        self.release_advance();
        self.release_earned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn shares(budget: &Arc<Budget>, pool: Pool, count: usize, take: impl Fn(&mut Share)) -> Vec<Share> {
        let mut shares: Vec<Share> = (0..count).map(|_| budget.share(pool)).collect();
        shares.iter_mut().for_each(take);
        shares
    }

    #[test]
    fn any_number_of_advances_leaves_the_earned_memory_to_other_flows() {
        for pool in [Pool::Sockets, Pool::Streams] {
            let budget = Budget::for_memory(64 << 30);
            let stalled = shares(&budget, pool, 5000, |share| share.advance(16 * MIB));
            assert!(stalled[0].bytes() >= 4 * MIB && budget.taken_bytes() <= pool.max_bytes());
            let mut fast = budget.share(pool);
            fast.earn(64 * MIB);
            assert_eq!(fast.bytes(), 64 * MIB);
            drop((stalled, fast));
            assert_eq!(budget.taken_bytes(), 0);
        }
    }

    #[test]
    fn earned_memory_repays_the_advance_and_stays_within_half_of_the_budget() {
        let budget = Budget::for_memory(768 << 20);
        let fast = shares(&budget, Pool::Sockets, 100, |share| share.earn(32 * MIB));
        assert!(budget.taken_bytes() <= 128 * MIB && !budget.is_spent());
        drop(fast);
        let mut share = budget.share(Pool::Sockets);
        share.advance(2 * MIB);
        share.earn(MIB);
        assert_eq!((share.advance, share.earned, budget.taken_bytes()), (MIB, MIB, 2 * MIB));
    }

    #[test]
    fn the_backlog_of_stalled_flows_can_spend_the_budget() {
        let budget = Budget::for_memory(96 << 20);
        let mut stalled = shares(&budget, Pool::Sockets, 128, |share| share.set_backlog(MIB / 4));
        assert!(budget.is_spent());
        stalled.pop();
        assert!(!budget.is_spent());
    }
}
