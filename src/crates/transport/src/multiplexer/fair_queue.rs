//! The order in which waiting flows are served. The classes share a path by weight, and the flows of one class take turns.

use arctic_core::model::TrafficClass;
use std::collections::VecDeque;

/// Returns the virtual time that a class is charged for its traffic, which is the inverse of its weight. Real-time traffic
/// thus gets 75 % of a path against normal traffic, and 96 % against background traffic.
pub(crate) fn cost(class: TrafficClass) -> u64 {
    match class {
        TrafficClass::Realtime => 1,
        TrafficClass::Normal => 3,
        TrafficClass::Background => 24,
    }
}

pub(crate) struct FairQueue<T> {
    flows: [VecDeque<T>; 3],
    /// The virtual time of each class's next turn, and of the latest turn.
    due: [u64; 3],
    now: u64,
    /// The classes, sorted by `due`.
    order: [TrafficClass; 3],
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { flows: Default::default(), due: [0; 3], now: 0, order: TrafficClass::ALL }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn len(&self) -> usize {
        self.flows[0].len() + self.flows[1].len() + self.flows[2].len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.order.iter().flat_map(|class| &self.flows[*class as usize])
    }

    pub(crate) fn front_class(&self) -> Option<TrafficClass> {
        self.order.into_iter().find(|class| !self.flows[*class as usize].is_empty())
    }

    pub(crate) fn front(&self) -> Option<&T> {
        self.flows[self.front_class()? as usize].front()
    }

    pub(crate) fn push_back(&mut self, flow: T, class: TrafficClass) {
        self.flows[class as usize].push_back(flow);
        // Move an idle class up to the current virtual time, so that it cannot claim the turns that it did not use.
        self.due[class as usize] = self.due[class as usize].max(self.now);
        self.sort();
    }

    /// Removes and returns the flow at this position of [`Self::iter`], and charges its class for one turn.
    pub(crate) fn remove(&mut self, mut at: usize) -> Option<T> {
        for class in self.order {
            if let Some(flow) = self.flows[class as usize].remove(at) {
                // Charge from the current virtual time, so that a class that waited for another path cannot claim missed turns.
                self.now = self.now.max(self.due[class as usize]);
                self.due[class as usize] = self.now + cost(class);
                self.sort();
                return Some(flow);
            }
            at -= self.flows[class as usize].len();
        }
        None
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        self.flows.iter_mut().for_each(|flows| flows.retain(&keeps));
    }

    fn sort(&mut self) {
        if self.len() > self.flows[TrafficClass::Normal as usize].len() {
            self.order.sort_by_key(|class| (self.due[*class as usize], *class));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_that_was_skipped_does_not_catch_up() {
        use TrafficClass::{Background, Normal};
        let mut queue = FairQueue::default();
        queue.push_back(Background, Background);
        for _ in 0..100 {
            queue.push_back(Normal, Normal);
            let at = queue.iter().position(|class| *class == Normal).unwrap();
            queue.remove(at);
        }
        assert_eq!(queue.remove(0), Some(Background));
        [Background, Normal].into_iter().for_each(|class| queue.push_back(class, class));
        assert_eq!(queue.remove(0), Some(Normal));
    }

    #[test]
    fn the_classes_share_by_weight_however_many_flows_they_have() {
        let (mut queue, mut served) = (FairQueue::default(), [0; 3]);
        for (class, flows) in TrafficClass::ALL.into_iter().zip([50, 1, 9]) {
            (0..flows).for_each(|_| queue.push_back(class, class));
        }
        for _ in 0..330 {
            let class = queue.remove(0).unwrap();
            served[class as usize] += 1;
            queue.push_back(class, class);
        }
        assert_eq!(served, [240, 80, 10]);
    }
}
