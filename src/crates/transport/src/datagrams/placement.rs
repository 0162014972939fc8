//! Chooses the path of each datagram flow. A flow uses several paths at once only if the receiver restores its order.

use super::flows::{Flow, FlowKey};
use super::{DELAY_MAX, Datagrams, SHORT_QUEUE};
use crate::multiplexer::{
    space::{Space, Spaces},
    uplink_load::PERIOD,
};
use arctic_core::model::Mono;
use smallvec::SmallVec;

/// A flow moves only to a path that is better by this factor, and a light flow only if it also gains `SHORT_QUEUE`.
const GAIN_FACTOR: f64 = 1.25;

impl Spaces {
    /// Lets other paths send the packets of a heavy download that wait on its own path. Returns whether any path is eligible.
    pub(super) fn spread(&mut self, now: Mono, key: FlowKey, flow: &mut Flow) -> bool {
        let Some(own) = flow.path.filter(|_| flow.is_reliable() && !flow.allowance.is_left(now)) else { return false };
        // The slowest path delays the whole download.
        let longest = self[own].congestion.rtt.min() + DELAY_MAX;
        let others = self
            .for_datagrams(key.1)
            .filter(|other| other.id != own && other.congestion.rtt.min() <= longest && !other.holds_back());
        let others: SmallVec<_, 4> = others.map(|other| other.id).collect();
        // Apply congestion control, so that the backlog forms here, where other paths can take it, and not in the network.
        if !others.is_empty() {
            self[own].datagram_queue.load.limit(now);
        }
        let is_held = flow.waited(now) > SHORT_QUEUE;
        for &path in others.iter().filter(|_| is_held) {
            self[path].datagram_queue.load.limit(now);
            self[path].datagram_queue.list(path, key, flow);
        }
        !others.is_empty()
    }

    /// Returns the paths that a flow may take: those chosen for datagrams or, if there are none, those chosen for streams.
    fn for_datagrams(&self, avoids_metered: bool) -> impl Iterator<Item = &Space> {
        let usable = self.all.iter().filter(move |s| s.takes_data() && !(avoids_metered && s.duty.is_metered));
        let has_proper = usable.clone().any(|space| space.duty.takes_datagrams);
        usable.filter(move |space| space.duty.takes_datagrams == has_proper)
    }

    /// Returns the path on which a flow begins.
    pub(super) fn first_choice(&self, avoids_metered: bool) -> Option<&Space> {
        self.for_datagrams(avoids_metered).min_by_key(|space| (space.cost(), space.congestion.rtt.min()))
    }

    /// Returns the path with the lowest MTU that datagrams may take.
    pub(super) fn narrowest(&self) -> Option<&Space> {
        self.for_datagrams(false).min_by_key(|space| space.mtu.confirmed())
    }

    /// Moves a light flow to a quicker path, or a heavy flow from a full path to one with more room, at most once a period.
    pub(super) fn review(&mut self, now: Mono, key: FlowKey, flow: &mut Flow) {
        let Some(current) = flow.path.map(|path| &self[path]) else { return };
        let (from, is_light) = (current.id, flow.allowance.is_left(now));
        let better = if is_light && now - flow.placed_at >= PERIOD {
            flow.placed_at = now;
            let handicapped =
                |other: &Space| (other.cost(), other.congestion.rtt.min().mul_f64(GAIN_FACTOR) + SHORT_QUEUE);
            self.first_choice(key.1).filter(|best| handicapped(best) < (current.cost(), current.congestion.rtt.min()))
        } else if !is_light
            && now >= current.datagram_queue.next_move
            && (flow.is_congested() || current.datagram_queue.load.is_overloaded(now))
        {
            let share = current.capacity(now) / current.datagram_queue.busy_flows().max(1) as f64;
            let room = |other: &Space| other.capacity(now) / (other.datagram_queue.busy_flows() + 1) as f64;
            let roomier = self.for_datagrams(key.1).filter(|other| room(other) > GAIN_FACTOR * share);
            roomier.min_by(|a, b| a.cost().cmp(&b.cost()).then(room(b).total_cmp(&room(a))))
        } else {
            None
        };
        let Some(to) = better.map(|space| space.id) else { return };
        let queue = &mut self[from].datagram_queue;
        queue.retain(|other| *other != key);
        queue.next_move = now + PERIOD;
        flow.path = Some(to);
        flow.placed_at = now;
        flow.listed_on &= !(1 << from.0);
        flow.forget_congestion();
    }
}

impl Space {
    /// Returns the path's rate in bytes per second, or infinity if the path has never been full.
    fn capacity(&self, now: Mono) -> f64 {
        let saved =
            self.congestion.saved_rate().filter(|saved| now < saved.expires).map(|saved| saved.bytes_per_second);
        let measured = self.datagram_queue.load.capacity(now);
        measured.filter(|_| self.datagram_queue.load.is_overloaded(now)).or(saved).or(measured).unwrap_or(f64::INFINITY)
    }
}

impl Datagrams {
    /// Hands each lost piece to the quickest path that may carry it.
    pub(crate) fn place_lost_pieces(&mut self, spaces: &mut Spaces) {
        let sequences = &mut self.sequences;
        for index in std::mem::take(&mut sequences.lost) {
            let Some(piece) = sequences.get(index) else { continue };
            match spaces.first_choice(piece.origin.avoids_metered).map(|space| space.id) {
                Some(path) => spaces[path].datagram_queue.lost.push_back(index),
                None => sequences.lost.push(index),
            }
        }
    }

    /// Finds another path for each flow whose path no longer takes it.
    pub(crate) fn place_flows(&mut self, spaces: &mut Spaces) {
        for space in &mut spaces.all {
            space.datagram_queue.retain(|_| false);
            self.sequences.lost.extend(space.datagram_queue.lost.drain(..));
        }
        for (key, flow) in &mut self.flows.all {
            if !spaces.for_datagrams(key.1).any(|space| Some(space.id) == flow.path) {
                flow.path = spaces.first_choice(key.1).map(|space| space.id);
            }
            flow.listed_on = 0;
            if let Some(path) = flow.path {
                spaces[path].datagram_queue.list(path, *key, flow);
            }
        }
    }
}
