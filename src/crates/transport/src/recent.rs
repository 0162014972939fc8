//! A bounded set of the most recently inserted keys.

use std::collections::BTreeSet;

/// A set that holds at least the last `limit / 2` inserted keys, and never more than `limit`.
pub struct Recent<K> {
    young: BTreeSet<K>,
    old: BTreeSet<K>,
    limit: usize,
}

impl<K: Ord> Recent<K> {
    pub fn new(limit: usize) -> Self {
        Self { young: BTreeSet::new(), old: BTreeSet::new(), limit }
    }

    pub fn contains(&self, key: &K) -> bool {
        self.young.contains(key) || self.old.contains(key)
    }

    pub fn insert(&mut self, key: K) {
        if self.young.len() >= self.limit / 2 {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key);
    }

    pub fn remove(&mut self, key: &K) {
        self.young.remove(key);
        self.old.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_newest_keys_and_evicts_older_ones() {
        let mut recent = Recent::new(100);
        (0..1000).for_each(|n| recent.insert(n));
        assert!((950..1000).all(|n| recent.contains(&n)) && !recent.contains(&899));
        assert!(recent.young.len() + recent.old.len() <= 100);
        recent.remove(&960);
        assert!(!recent.contains(&960));
    }
}
