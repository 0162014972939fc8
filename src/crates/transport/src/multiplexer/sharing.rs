//! Finds the paths of a session that share a bottleneck, so that together they take no more of it than one would.
//!
//! Packets of such paths wait in the same queue, so their RTTs rise and fall together (the idea of RFC 8382). The path
//! with the lower rate then sends only while that queue is empty. A wrong guess costs little, because a path with its
//! own bottleneck drains its queue as soon as it holds back.

use super::{
    PathId,
    space::{Space, Spaces},
};
use arctic_core::model::Mono;
use std::{collections::BTreeMap, time::Duration};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The number of samples over which the RTTs are averaged.
const SAMPLES: u32 = 32;
/// Two paths share a bottleneck once the difference of their RTTs varies by less than this multiple of what the
/// steadier RTT varies.
const SHARED_BELOW: f64 = 0.7;
/// Paths that share a bottleneck count as separate again above this multiple.
const SEPARATE_ABOVE: f64 = 1.2;
/// A full queue hardly varies. Two paths therefore still count as shared while both have a queueing delay of at least this many
/// seconds, and the delays differ by less than this share. A path with its own bottleneck would have drained its queue.
const LONG_WAIT: f64 = 0.05;
const LEVEL_WITHIN: f64 = 0.25;
/// The least mean deviation of an RTT, in seconds, that says anything about a queue.
const DEVIATION_MIN: f64 = 0.001;
/// The queueing delay from which a path yields, beyond the time that its own few packets take.
const QUEUE_MIN: Duration = Duration::from_millis(5);
/// A path yields only once the queue has lasted for this many RTTs. The session's own probing builds a queue too, but briefly.
const STANDING_RTTS: u32 = 4;
/// How long the queue must have been empty before the path sends freely again. It outlasts the other path's measurement of
/// its minimum RTT, which would otherwise find a queue.
const DRAINED_FOR: Duration = Duration::from_millis(500);
/// A path that yields still sends a packet whenever fewer bytes than this are in flight, which keeps its RTT measured.
const TRICKLE_BYTES: u64 = 2000;

/// The moving averages of two paths' RTTs and of their difference, each with its mean deviation.
#[derive(Default)]
struct Pair {
    samples: u32,
    series: [(f64, f64); 3],
    is_shared: bool,
}

impl Pair {
    fn add(&mut self, first: f64, second: f64, floors: [f64; 2]) {
        self.samples = (self.samples + 1).min(SAMPLES);
        let weight = 1.0 / f64::from(self.samples);
        for ((mean, deviation), value) in self.series.iter_mut().zip([first, second, first - second]) {
            *mean += weight * (value - *mean);
            *deviation += weight * ((value - *mean).abs() - *deviation);
        }
        let [first, second, difference] = self.series.map(|(_, deviation)| deviation);
        let (least, limit) = (first.min(second), if self.is_shared { SEPARATE_ABOVE } else { SHARED_BELOW });
        let vary_together = self.samples == SAMPLES && least >= DEVIATION_MIN && difference < limit * least;
        let [first, second] = [0, 1].map(|n| self.series[n].0 - floors[n]);
        let wait_alike = first.min(second) >= LONG_WAIT && (first - second).abs() < LEVEL_WITHIN * first.min(second);
        self.is_shared = vary_together || (self.is_shared && wait_alike);
    }
}

#[derive(Default)]
pub(super) struct Sharing {
    next_sample: Mono,
    pairs: BTreeMap<(PathId, PathId), Pair>,
    /// The lowest RTT of each path since it was opened. A competing flow can keep a queue for longer than the congestion
    /// controller remembers its minimum.
    floors: BTreeMap<PathId, Duration>,
}

impl Sharing {
    /// Forgets what is known about a path that now leads between other addresses.
    pub(crate) fn forget(&mut self, id: PathId) {
        self.pairs.retain(|(first, second), _| *first != id && *second != id);
        self.floors.remove(&id);
    }

    pub(super) fn watch_bottlenecks(&mut self, now: Mono, spaces: &mut Spaces) {
        let Self { next_sample, pairs, floors } = self;
        if now < *next_sample {
            return;
        }
        *next_sample = now + SAMPLE_INTERVAL;
        let rank = |space: &Space| (space.congestion.delivered_within(Duration::from_secs(1)), space.id);
        let mut followers = vec![];
        for space in spaces.active() {
            let floor = floors.entry(space.id).or_insert(Duration::MAX);
            *floor = space.congestion.rtt.min().min(*floor);
        }
        for (n, first) in spaces.active().enumerate() {
            for second in spaces.active().skip(n + 1) {
                let pair = pairs.entry((first.id, second.id)).or_default();
                if [first, second].iter().all(|space| now - space.last_acked <= space.round_trip()) {
                    let latest = |space: &Space| space.congestion.rtt.latest().as_secs_f64();
                    pair.add(
                        latest(first),
                        latest(second),
                        [first, second].map(|space| floors[&space.id].as_secs_f64()),
                    );
                }
                followers.extend(pair.is_shared.then(|| rank(first).min(rank(second)).1));
            }
        }
        for space in &mut spaces.all {
            let Some(floor) = floors.get(&space.id) else { continue };
            let delay = space.congestion.rtt.latest().saturating_sub(*floor + QUEUE_MIN);
            if space.congestion.delivered_within(delay) > 2 * TRICKLE_BYTES {
                space.queued_at = now;
            } else {
                space.drained_at = now;
            }
            let is_standing = now - space.drained_at >= space.round_trip() * STANDING_RTTS;
            let stays = space.yields && now - space.queued_at < DRAINED_FOR;
            space.yields = followers.contains(&space.id) && (is_standing || stays);
        }
    }
}

impl Space {
    /// Returns whether the path must not send now, because it leaves a shared bottleneck to another path of the session.
    pub(crate) fn holds_back(&self) -> bool {
        self.yields && self.congestion.in_flight() >= TRICKLE_BYTES
    }
}
