//! A concurrency limit that applies both per key, such as a peer or an address, and in total.

use arctic_core::model::lock;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

/// A counting semaphore with a limit for each key and a total limit. Dropping a permit returns it.
pub(crate) struct Permits<K: Ord + Copy> {
    /// The number of semaphore permits in use, in total and for each key, such as a peer or an address.
    taken: Mutex<(usize, BTreeMap<K, usize>)>,
    limit_each: usize,
    limit_all: usize,
}

pub(crate) struct Permit<K: Ord + Copy> {
    permits: Arc<Permits<K>>,
    key: K,
}

impl<K: Ord + Copy> Permits<K> {
    pub(crate) fn new(limit_each: usize, limit_all: usize) -> Arc<Self> {
        Arc::new(Self { taken: Mutex::new((0, BTreeMap::new())), limit_each, limit_all })
    }

    pub(crate) fn take(self: &Arc<Self>, key: K) -> Option<Permit<K>> {
        let mut taken = lock(&self.taken);
        let (all, by_key) = &mut *taken;
        let each = by_key.get(&key).copied().unwrap_or(0);
        if *all >= self.limit_all || each >= self.limit_each {
            return None;
        }
        *all += 1;
        by_key.insert(key, each + 1);
        Some(Permit { permits: self.clone(), key })
    }

    pub(crate) fn count(&self, key: &K) -> usize {
        lock(&self.taken).1.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn sum(&self, counts: impl Fn(&K, usize) -> bool) -> usize {
        lock(&self.taken).1.iter().filter(|(key, count)| counts(key, **count)).map(|(_, count)| count).sum()
    }

    pub(crate) fn largest(&self) -> Option<(K, usize)> {
        lock(&self.taken).1.iter().map(|(key, count)| (*key, *count)).max_by_key(|(_, count)| *count)
    }

    pub(crate) fn holds(&self, key: &K) -> bool {
        lock(&self.taken).1.contains_key(key)
    }
}

impl<K: Ord + Copy> Drop for Permit<K> {
    fn drop(&mut self) {
        let mut taken = lock(&self.permits.taken);
        let (all, by_key) = &mut *taken;
        *all -= 1;
        match by_key.get_mut(&self.key) {
            Some(n) if *n > 1 => *n -= 1,
            _ => {
                by_key.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited_per_key_and_in_total_and_are_returned_on_drop() {
        let permits = Permits::new(2, 3);
        let held: Vec<_> = [1, 1, 2].into_iter().filter_map(|key| permits.take(key)).collect();
        assert_eq!(held.len(), 3);
        assert!(permits.take(2).is_none(), "the total limit is reached");
        drop(held);
        let _two = [permits.take(1), permits.take(1)].map(Option::unwrap);
        assert!(permits.holds(&1) && !permits.holds(&2));
        assert!(permits.take(1).is_none(), "the key's limit is reached");
        assert!(permits.take(2).is_some());
        assert_eq!(permits.taken.lock().unwrap().1.len(), 1, "keys without permits are forgotten");
    }
}
