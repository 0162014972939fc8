//! A limit on connections that no single member can use up.
//!
//! A member's share depends on how much is still free, like the dynamic thresholds of a switch's shared buffer. A busy member
//! thus gets much of an idle pool, and a member without connections gets a slot as long as any is free.

use arctic_core::model::{PeerId, lock};
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// What a connection counts against. Either end can keep it open, so it counts against both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Account {
    Pair(PeerId, PeerId),
    Member(PeerId),
}

impl Account {
    /// Returns the account's limit while `free` slots are left. A pair can thus take half of an idle pool, and a member three
    /// quarters, so no member can fill the share of another.
    fn limit(self, free: usize) -> usize {
        match self {
            Self::Pair(..) => free,
            Self::Member(_) => 3 * free,
        }
    }
}

struct Pool {
    free: usize,
    held: BTreeMap<Account, usize>,
}

pub(crate) struct Shares(Arc<Mutex<Pool>>);

/// One connection's slot in the pool, which is freed when this value is dropped.
pub(crate) struct Place {
    pool: Arc<Mutex<Pool>>,
    accounts: Vec<Account>,
}

impl Shares {
    pub(crate) fn new(places: usize) -> Self {
        Self(Arc::new(Mutex::new(Pool { free: places, held: BTreeMap::new() })))
    }

    /// Takes a slot for a connection from `from` to `to`, or to this host if `to` is `None`. Returns `None` at a limit.
    pub(crate) fn take(&self, from: PeerId, to: Option<PeerId>) -> Option<Place> {
        let mut accounts = vec![Account::Member(from)];
        accounts.extend(to.into_iter().flat_map(|to| [Account::Member(to), Account::Pair(from.min(to), from.max(to))]));
        let mut pool = lock(&self.0);
        if accounts.iter().any(|account| pool.held.get(account).copied().unwrap_or(0) >= account.limit(pool.free)) {
            return None;
        }
        pool.free -= 1;
        accounts.iter().for_each(|account| *pool.held.entry(*account).or_default() += 1);
        Some(Place { pool: self.0.clone(), accounts })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut pool = lock(&self.pool);
        pool.free += 1;
        for account in &self.accounts {
            if let Some(held @ 2..) = pool.held.remove(account) {
                pool.held.insert(*account, held - 1);
            }
        }
    }
}
