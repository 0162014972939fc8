//! Stable sorts that share one compiled algorithm. Those of `std` are compiled anew for each type and each comparison.

use std::cmp::Ordering;

pub fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    for (to, from) in swaps(items.len(), &|a, b| compare(&items[a], &items[b])).into_iter().enumerate() {
        items.swap(to, from);
    }
}

pub fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    sort_by(items, |a, b| key(a).cmp(&key(b)));
}

/// Returns, for each index in turn, the index with which to swap it.
fn swaps(count: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut from = Vec::from_iter(0..count);
    from.sort_by(|a, b| compare(*a, *b));
    for to in 0..count {
        // An earlier swap has moved the item that was at a lower index.
        while from[to] < to {
            from[to] = from[from[to]];
        }
    }
    from
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn the_order_is_that_of_a_stable_sort(mut items: Vec<u8>) {
        let mut expected = items.clone();
        expected.sort_by_key(|n| n % 8);
        sort_by_key(&mut items, |n| n % 8);
        assert_eq!(items, expected);
    }
}
