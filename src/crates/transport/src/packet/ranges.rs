//! A set of integers stored as half-open ranges.

use std::collections::VecDeque;

/// Sorted ranges that neither overlap nor touch. A deque is used because nearly all changes happen at either end.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct RangeSet(VecDeque<(u64, u64)>);

impl RangeSet {
    /// Returns the index of the first range that contains `n` or starts after `n`.
    fn find(&self, n: u64) -> usize {
        match self.0.back() {
            Some(&(start, end)) if start <= n => self.0.len() - usize::from(n < end),
            _ => self.0.partition_point(|(_, end)| *end <= n),
        }
    }

    pub(crate) fn insert(&mut self, start: u64, end: u64) {
        if start >= end {
            return;
        }
        match self.0.back_mut() {
            Some((_, last)) if *last == start => return *last = end,
            Some((_, last)) if *last > start => {}
            _ => return self.0.push_back((start, end)),
        }
        let first = self.find(start.saturating_sub(1));
        match self.0.range(first..).take_while(|(other, _)| *other <= end).count() {
            0 => self.0.insert(first, (start, end)),
            touched => {
                self.0[first] = (start.min(self.0[first].0), end.max(self.0[first + touched - 1].1));
                if touched > 1 {
                    self.0.drain(first + 1..first + touched);
                }
            }
        }
    }

    pub(crate) fn remove(&mut self, start: u64, end: u64) {
        let first = self.find(start);
        let touched = self.0.range(first..).take_while(|(other, _)| *other < end).count();
        if touched > 0 && start < end {
            let (lowest, highest) = (self.0[first].0, self.0[first + touched - 1].1);
            self.0.drain(first..first + touched);
            self.insert(lowest, start);
            self.insert(end, highest);
        }
    }

    pub(crate) fn contains(&self, n: u64) -> bool {
        self.0.get(self.find(n)).is_some_and(|(start, _)| *start <= n)
    }

    /// Returns the first subrange of `start..end` that is not in the set.
    pub(crate) fn next_gap(&self, start: u64, end: u64) -> Option<(u64, u64)> {
        let mut behind = self.0.range(self.find(start)..).peekable();
        let start = behind.next_if(|(held, _)| *held <= start).map_or(start, |(_, until)| *until);
        (start < end).then(|| (start, behind.next().map_or(end, |(next, _)| end.min(*next))))
    }

    pub(crate) fn first(&self) -> Option<(u64, u64)> {
        self.0.front().copied()
    }

    /// Removes and returns at most `max` integers from the start of the first range.
    pub(crate) fn take_first(&mut self, max: u64) -> Option<(u64, u64)> {
        let (start, end) = self.0.pop_front()?;
        let cut = end.min(start.saturating_add(max));
        if cut < end {
            self.0.push_front((cut, end));
        }
        Some((start, cut))
    }

    pub(crate) fn pop_first(&mut self) -> Option<(u64, u64)> {
        self.0.pop_front()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the ranges, highest first.
    pub(crate) fn descending(&self) -> impl Iterator<Item = (u64, u64)> {
        self.descending_to(0)
    }

    /// Returns the ranges that contain `lowest` or lie above it, highest first.
    pub(crate) fn descending_to(&self, lowest: u64) -> impl ExactSizeIterator<Item = (u64, u64)> {
        self.0.range(self.find(lowest)..).rev().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn a_range_set_behaves_like_a_set_of_integers(steps in proptest::collection::vec((any::<bool>(), 0..60u64, 0..12u64), 0..60)) {
            let (mut ranges, mut set) = (RangeSet::default(), BTreeSet::new());
            for (add, start, length) in steps {
                if add {
                    ranges.insert(start, start + length);
                    set.extend(start..start + length);
                } else {
                    ranges.remove(start, start + length);
                    set.retain(|n| !(start..start + length).contains(n));
                }
                let held: BTreeSet<u64> = ranges.descending().flat_map(|(s, e)| s..e).collect();
                prop_assert_eq!(&held, &set);
                prop_assert!((0..80).all(|n| ranges.contains(n) == set.contains(&n)));
                let gaps = std::iter::successors(ranges.next_gap(5, 60), |(_, stop)| ranges.next_gap(*stop, 60));
                let outside: Vec<u64> = gaps.flat_map(|(s, e)| s..e).collect();
                prop_assert_eq!(outside, (5..60).filter(|n| !set.contains(n)).collect::<Vec<_>>());
                let bounds: Vec<_> = ranges.0.iter().collect();
                prop_assert!(bounds.windows(2).all(|w| w[0].1 < w[1].0), "adjacent ranges must be merged");
            }
        }
    }
}
