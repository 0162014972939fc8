//! An office: one link that carries a call, transfers in both directions and web pages.

mod run;
#[cfg(test)]
mod tests;

use crate::{Call, CallQuality, Link, random::SplitMix, trace::Trace, transfer::TCP_PAYLOAD};
use std::{fmt, sync::Arc, time::Duration};

/// The pairs in this module have the direction from the office first, and the direction towards it second.
#[derive(Debug, Clone, PartialEq)]
pub struct Office {
    pub link: Link,
    /// Replaces the rate and the delay of the link's direction `up`.
    pub up_trace: Option<Arc<Trace>>,
    pub call: Call,
    pub transfers: [usize; 2],
    /// The number of peers over which the transfers are spread. The last one has the call and the pages.
    pub peers: usize,
    pub has_pages: bool,
    /// Whether a CUBIC download that does not pass through Arctic shares the link.
    pub has_cubic: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct OfficeOutcome {
    pub call: [CallQuality; 2],
    /// The payload of the transfers and the pages, as a share of what the call leaves of the link.
    pub shares: [f64; 2],
    pub cubic_share: f64,
    /// The median time that a page took.
    pub page: Duration,
}

impl Office {
    /// A page is several new connections, each with one short exchange and then one object. One page begins each second.
    pub const PAGE_CONNECTIONS: usize = 6;
    pub const OBJECT_BYTES: usize = 50_000;

    /// Returns a voice call beside one upload, two downloads and pages, all with one peer.
    pub fn on(link: Link) -> Office {
        Office {
            link,
            up_trace: None,
            call: Call::VOICE,
            transfers: [1, 2],
            peers: 1,
            has_pages: true,
            has_cubic: false,
        }
    }

    pub fn named() -> Vec<Office> {
        let line = |name, up_mbps: u64, down_mbps, rtt_ms, queue_ms| {
            let mut link = Link::constant(name, down_mbps, rtt_ms);
            link.up.rate_bps = Some(up_mbps * 1_000_000);
            with_queues(link, queue_ms)
        };
        let cable = line("cable", 10, 50.0, 27, 150).with(|both| both.jitter = Duration::from_millis(3));
        let far = line("far", 20, 20.0, 160, 160).with(|both| both.loss = 0.01);
        [line("dsl", 3, 20.0, 40, 400), cable, far].map(Office::on).into()
    }

    /// Returns an office whose directions are two recorded links.
    pub fn recorded(up: Link, down: Link) -> Office {
        let link = Link { name: format!("{} up, {} down", up.name, down.name), up: up.down, ..down };
        Office { up_trace: up.trace, ..Office::on(with_queues(link, 400)) }
    }

    /// Returns a random mix of traffic on the first generated link of a series that has 3 to 100 Mbit/s each way.
    pub fn generated(seed: u64) -> Office {
        let random = &mut SplitMix(seed);
        let mbps = |office: &Office| office.capacity_bytes(Duration::from_secs(60)).map(|bytes| bytes * 8e-6 / 60.0);
        let mut drawn = std::iter::repeat_with(|| Office::on(Link::generated(random.next())));
        let fits = |office: &Office| mbps(office).iter().all(|mbps| (3.0..=100.0).contains(mbps));
        let mut office = drawn.find(fits).expect("the series is endless");
        let [up, down] = mbps(&office);
        if random.happens(0.6) {
            office.call = Call::video(random.between(0.1, (up.min(down) / 3.0).min(3.0)));
        }
        office.link.name = format!("office-{seed}");
        office.transfers = [3, 4].map(|most| 1 + random.below(most) as usize);
        office.peers = if random.happens(0.5) { 1 } else { 2 + random.below(3) as usize };
        // Pages need 2.4 Mbit/s.
        office.has_pages = down >= 10.0;
        office
    }

    pub fn without_transfers(&self) -> Office {
        Office { transfers: [0, 0], has_cubic: false, ..self.clone() }
    }

    pub fn with_only_the_call(&self) -> Office {
        Office { has_pages: false, ..self.without_transfers() }
    }

    pub fn is_constant(&self) -> bool {
        self.link.trace.is_none() && self.up_trace.is_none() && self.link.down.cross_traffic.is_none()
    }

    fn capacity_bytes(&self, time: Duration) -> [f64; 2] {
        let reversed = Link { down: self.link.up, trace: self.up_trace.clone(), ..self.link.clone() };
        [reversed.capacity_bytes(time), self.link.capacity_bytes(time)]
    }

    /// Returns the most payload that TCP could deliver beside the call and `cross_bytes` of cross traffic.
    pub fn usable_bytes(&self, time: Duration, cross_bytes: u64) -> [f64; 2] {
        let ([up, down], call) = (self.capacity_bytes(time), self.call.bytes_per_second() * time.as_secs_f64());
        [(up, self.link.up), (down - cross_bytes as f64, self.link.down)]
            .map(|(bytes, way)| (bytes - call) * (1.0 - way.mean_loss()) * TCP_PAYLOAD)
    }
}

fn with_queues(link: Link, ms: u64) -> Link {
    link.with(|both| both.queue_bytes = both.rate_bps.map(|bps| bps * ms / 8000))
}

impl fmt::Display for Office {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Office { link, transfers: [up, down], peers, .. }, mbps) = (self, self.call.bytes_per_second() * 8e-6);
        write!(f, "{}: {link}; call of {mbps:.1} Mbit/s, transfers: {up} up and {down} down, peers: {peers}", link.name)
    }
}
