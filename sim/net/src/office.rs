//! An office: one link that carries a call, transfers in both directions and web pages.

use crate::{
    Call, CallQuality, DatagramFlow, Link,
    cubic::Cubic,
    load::{HUB, Kind, SITE, Star, Stream, TCP_PAYLOAD},
    random::SplitMix,
    trace::Trace,
    world::{Rival, ns},
};
use arctic_core::model::UplinkRole;
use std::{fmt, sync::Arc, time::Duration};

const SECOND: Duration = Duration::from_secs(1);
/// The call begins this long before the measurement, and goes on for as long after it.
const MARGIN: Duration = Duration::from_secs(2);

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

    /// Starts the transfers during a call, in sessions that do not know the link's rate, and measures from then on.
    ///
    /// # Panics
    ///
    /// Panics if a byte of a stream is wrong, or if a packet of the call arrives twice.
    pub fn run(&self, seed: u64, seconds: u64) -> OfficeOutcome {
        let (mut world, time) = (self.start_call(seed), Duration::from_secs(seconds));
        self.start_transfers(&mut world);
        let (start, first_object) = (world.now, world.application[self.peers - 1].streams.len());
        for _ in 0..seconds {
            let objects = (0..Office::PAGE_CONNECTIONS).filter(|_| self.has_pages);
            objects.for_each(|_| world.open(self.peers, Stream::new(SITE, Kind::Object)));
            world.run_for(SECOND);
        }
        let usable = self.usable_bytes(time, world.down().counters().cross_bytes);
        let streams = || world.application.iter().flat_map(|load| &load.streams);
        let shares = [0, 1].map(|way| streams().map(|stream| stream.read[1 - way] as f64).sum::<f64>() / usable[way]);
        let cubic_share = world.rival_bytes().sum::<f64>() / usable[1];
        world.run_for(MARGIN);

        let load = &world.application[self.peers - 1];
        let call = [SITE, HUB].map(|sender| {
            let packets = load.flows[sender].sent.iter().skip_while(|(at, _)| *at < ns(start));
            let delays = packets.map(|(_, delay)| delay.map_or(f64::INFINITY, |ns| ns as f64 / 1e6));
            self.call.judge(&Vec::from_iter(delays.take(self.call.packets_within(time))))
        });
        let pages = (0..).zip(load.streams[first_object..].chunks(Office::PAGE_CONNECTIONS));
        let mut times = Vec::from_iter(pages.filter_map(|(page, objects)| {
            let took =
                |object: &Stream| (object.kind == Kind::Closed).then(|| object.read_at - (start + SECOND * page));
            objects.iter().map(|object| took(object).unwrap_or(Duration::MAX)).max()
        }));
        times.sort();
        OfficeOutcome { call, shares, cubic_share, page: times.get(times.len() / 2).copied().unwrap_or_default() }
    }

    pub(crate) fn start_call(&self, seed: u64) -> Star {
        let mut world = Star::star(&[(self.link.clone(), UplinkRole::Primary)], &[], self.peers, seed);
        world.connect();
        world.application[self.peers - 1].flows =
            [SITE, HUB].map(|sender| DatagramFlow::call(self.call, sender)).into();
        world.wake(SITE, self.peers);
        world.wake(self.peers, SITE);
        world.run_for(MARGIN);
        world
    }

    pub(crate) fn start_transfers(&self, world: &mut Star) {
        for (sender, trace) in [(SITE, &self.up_trace), (HUB, &self.link.trace)] {
            let path = world.hosts[SITE].lines[0].path(sender == HUB);
            path.set_trace(ns(world.now), trace.clone());
            std::mem::take(path.counters_mut());
            (0..self.transfers[sender]).for_each(|n| world.open(1 + n % self.peers, Stream::endless(SITE, sender)));
        }
        if self.has_cubic {
            world.add_rival(SITE, Rival::Cubic(Cubic::new(self.link.rtt())));
        }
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
