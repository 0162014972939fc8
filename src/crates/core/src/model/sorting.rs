//! Sorts and builds maps without a further copy of the sorting algorithm.
//!
//! The stable sort of `std` is compiled again for each comparison, and for each iterator that is collected into a `BTreeMap`.
//! Each copy adds about 10 kB to the program. Code on the packet path keeps the sorts of `std`, which are faster.

use std::{cmp::Ordering, collections::BTreeMap};

/// Collects pairs into a map. Of several values for one key, the last stays.
pub trait CollectMap<K: Ord, V>: IntoIterator<Item = (K, V)> + Sized {
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: IntoIterator<Item = (K, V)>> CollectMap<K, V> for I {}

/// Stable sorts, like `sort_by` and `sort_by_key`.
pub trait OrderBy<T> {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    fn order_by_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }
}

impl<T> OrderBy<T> for [T] {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        let order = sorted_indices(self.len(), &|a, b| compare(&self[a], &self[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }
}

fn sorted_indices(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices = Vec::from_iter(0..count);
    indices.sort_by(|a, b| compare(*a, *b));
    indices
}

/// Moves the item at `sources[index]` to each index, by following each cycle of the permutation once.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut index = start;
        while sources[index] != start {
            let source = sources[index];
            swap(index, source);
            sources[index] = index;
            index = source;
        }
        sources[index] = index;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn the_order_is_that_of_a_stable_sort(mut items: Vec<u8>) {
            let mut expected = items.clone();
            expected.sort_by_key(|item| item % 8);

            items.order_by_key(|item| item % 8);
            assert_eq!(items, expected);
        }

        #[test]
        fn a_map_is_that_of_collect(pairs: Vec<(u8, u8)>) {
            assert_eq!(pairs.clone().collect_map(), BTreeMap::from_iter(pairs));
        }
    }
}
