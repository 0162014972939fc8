//! Generates links that combine impairments at random.

use crate::{
    Crowd, Link,
    path::{Burst, CrossTraffic, MIN_QUEUE_BYTES, Policer},
    random::SplitMix,
    trace::{Step, Trace},
};
use std::{sync::Arc, time::Duration};

/// The length of a generated trace, after which it repeats.
const TRACE_LENGTH: Duration = Duration::from_secs(60);

impl Link {
    /// Returns a link of 0.5 to 500 Mbit/s, with an RTT of 10 to 800 ms and up to 15 % loss. The same seed always gives
    /// the same link.
    pub fn generated(seed: u64) -> Link {
        let random = &mut SplitMix(seed);
        let (mbps, rtt_ms) = (random.between(0.5, 500.0), random.between(10.0, 800.0));
        let mut link = Link::constant(&format!("generated-{seed}"), mbps, rtt_ms as u64);
        add_loss(&mut link, random);
        if random.happens(0.4) {
            let (jitter, reorder) = (millis(random.between(1.0, (rtt_ms / 2.0).min(60.0))), random.happens(0.3));
            link = link.with(|both| (both.jitter, both.reorder) = (jitter, reorder));
        }
        if random.happens(0.2) {
            let slot = millis(random.between(2.0, 40.0));
            link = link.with(|both| both.slot = slot);
        }
        // The queue holds between a tenth of the RTT and ten RTTs, but at most two seconds.
        let queue_ms = (rtt_ms * random.between(0.1, 10.0)).min(2000.0);
        link.down.queue_bytes = Some(((mbps * 125.0 * queue_ms) as u64).max(MIN_QUEUE_BYTES));
        if random.happens(0.2) {
            link.up.rate_bps = Some((mbps * 1e6 / random.between(5.0, 50.0)).max(128_000.0) as u64);
        }
        if random.happens(0.15) {
            add_policer(&mut link, mbps, random);
        } else if random.happens(0.35) {
            add_rate_steps(&mut link, mbps, random);
        } else if random.happens(0.3) {
            let rate_bps = (mbps * 1e6 * random.between(0.1, 0.6)) as u64;
            let [on, off] = [(); 2].map(|()| millis(random.between(200.0, 8000.0)));
            link.down.cross_traffic = Some(CrossTraffic { rate_bps, on, off });
        }
        link
    }
}

impl Crowd {
    /// Returns 2 to 20 senders on the generated link with this seed. They start together, or up to 10 s apart.
    pub fn generated(seed: u64) -> Crowd {
        let random = &mut SplitMix(!seed);
        let senders = random.between(2.0, 21.0) as u32;
        let stagger = if random.happens(0.3) { Duration::ZERO } else { millis(random.between(500.0, 10_000.0)) };
        Crowd { link: Link::generated(seed), senders, stagger, connects_late: random.happens(0.5) }
    }
}

fn millis(ms: f64) -> Duration {
    Duration::from_micros((ms * 1e3) as u64)
}

fn add_loss(link: &mut Link, random: &mut SplitMix) {
    if random.happens(0.35) {
        return;
    }
    let loss = random.between(0.0005, 0.15);
    if random.happens(0.3) {
        let leave = 1.0 / random.between(2.0, 10.0);
        link.down.burst = Some(Burst { enter: leave * loss / (1.0 - loss), leave, loss: 1.0 });
    } else {
        link.down.loss = loss;
    }
    if random.happens(0.7) {
        (link.up.loss, link.up.burst) = (link.down.loss, link.down.burst);
    }
}

/// Lets a policer enforce the link's rate on a faster line. Its bucket holds 10 ms to 2 s of that rate.
fn add_policer(link: &mut Link, mbps: f64, random: &mut SplitMix) {
    let burst_bytes = ((mbps * 125.0 * random.between(10.0, 2000.0)) as u64).max(MIN_QUEUE_BYTES);
    link.down.policer = Some(Policer { rate_bps: (mbps * 1e6) as u64, burst_bytes });
    link.down.rate_bps = Some((mbps * 1e6 * random.between(2.0, 20.0)).min(1e9) as u64);
}

/// Lets the rate change in steps. Some steps also lengthen the path, and some are short outages, as in a handover.
fn add_rate_steps(link: &mut Link, mbps: f64, random: &mut SplitMix) {
    let (mean_length, lowest) = (millis(random.between(100.0, 10_000.0)), random.between(0.1, 0.7));
    let (detour, outages) = (if random.happens(0.4) { 0.6 } else { 0.0 }, if random.happens(0.4) { 0.3 } else { 0.0 });
    let (mut steps, mut length) = (vec![], Duration::ZERO);
    while length < TRACE_LENGTH {
        let rate_bps = (mbps * random.between(lowest, 1.0)).max(0.5) * 1e6;
        let delay = link.down.delay.mul_f64(1.0 + detour * random.fraction());
        let step = Step { length: random.around(mean_length), rate_bps, delay, loss: 0.0 };
        steps.push(step);
        length += step.length;
        if random.happens(outages) {
            steps.push(Step { length: step.length.mul_f64(random.between(0.02, 0.3)), rate_bps: 0.0, ..step });
        }
    }
    let trace = Trace::new(steps).expect("the first step has a rate");
    link.down.rate_bps = Some(trace.mean_rate_bps() as u64);
    link.trace = Some(Arc::new(trace));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_crowds_have_2_to_20_senders() {
        let senders: std::collections::BTreeSet<u32> = (0..500).map(|seed| Crowd::generated(seed).senders).collect();
        assert!(senders.into_iter().eq(2..=20));
    }

    #[test]
    fn generated_links_repeat_and_cover_the_whole_range() {
        assert_eq!(Link::generated(7), Link::generated(7));
        let links: Vec<Link> = (0..2000).map(Link::generated).collect();
        let range = |of: &dyn Fn(&Link) -> f64| {
            links.iter().map(of).fold((f64::MAX, 0.0f64), |(low, high), value| (low.min(value), high.max(value)))
        };
        let mbps = range(&|link| link.capacity_bytes(TRACE_LENGTH) * 8e-6 / TRACE_LENGTH.as_secs_f64());
        let (rtt, loss) = (range(&|link| link.rtt().as_secs_f64()), range(&|link| link.down.mean_loss()));
        assert!((0.4..0.6).contains(&mbps.0) && (450.0..520.0).contains(&mbps.1), "{mbps:?}");
        assert!((0.01..0.012).contains(&rtt.0) && (0.75..=0.8).contains(&rtt.1), "{rtt:?}");
        assert!(loss.0 == 0.0 && (0.14..=0.15).contains(&loss.1), "{loss:?}");
    }
}
