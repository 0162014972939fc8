//! Measures a site's download from a hub over one or several uplinks, with a small echo and datagram flows beside it.

use crate::{
    DatagramFlow, FlowOutcome, Link,
    cubic::Cubic,
    load::{HUB, Kind, SITE, Star, Stream, TCP_PAYLOAD},
    world::{PORT, Rival, Timing, ns},
};
use arctic_core::model::{Mono, UplinkRole};
use arctic_transport::{congestion::SavedRate, session::Remembered};
use std::{mem::take, time::Duration};

/// What happened during one call of [`Transfer::run`]. The shares and the added delay refer to the site's first link.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The payload that the site read, in Mbit/s.
    pub mbps: f64,
    /// The payload as a share of the most that TCP could deliver, given the link's capacity, loss and cross traffic.
    pub share: f64,
    /// The bytes that the hub sent for each byte of payload.
    pub sent_per_byte: f64,
    /// The longest time in which the site read nothing.
    pub pause: Duration,
    /// The median time that an echo took, or `Duration::MAX` if none returned.
    pub echo: Duration,
    /// The median and the 90th percentile of the time by which an echo exceeded the link's RTT.
    pub added_delay: [Duration; 2],
    /// The bytes that each of the site's uplinks carried in both directions.
    pub bytes: Vec<u64>,
    /// The most bytes that the hub held for the download.
    pub buffered_max: usize,
    pub cubic_mbps: f64,
    pub cubic_share: f64,
    pub flows: Vec<FlowOutcome>,
    /// The size of all datagrams that the hub sent, with their headers, and the part of it that was parity for datagrams.
    pub hub_bytes: u64,
    pub parity_bytes: u64,
    /// The datagrams that the hub dropped from its own queues.
    pub dropped: u64,
}

pub struct Transfer {
    pub(crate) world: Star,
    /// The site's links, and when their traces started.
    links: Vec<(Link, Mono)>,
    /// The size of the download so far. The hub writes until it has reached it.
    pub size: usize,
    pub has_echo: bool,
    pub flows: Vec<DatagramFlow>,
}

impl Transfer {
    /// Returns a transfer that is about to start in a session that has carried only the echo. The hosts stall at times.
    pub fn new(link: &Link, seed: u64) -> Transfer {
        Transfer::resumed(link, seed, None)
    }

    /// Returns a transfer whose sender has saved a rate in an earlier session.
    pub fn resumed(link: &Link, seed: u64, rate: Option<SavedRate>) -> Transfer {
        let site = [(link.clone(), UplinkRole::Primary)];
        let mut world = Star::star(&site, &[], 1, seed);
        let remote = (world.hosts[SITE].lines[0].public, PORT).into();
        world.peer(HUB, SITE).remember(vec![Remembered { slot: None, remote, rate }]);
        (*world.timing(HUB, SITE), *world.timing(SITE, HUB)) = (Timing::real(0, seed), Timing::real(0, !seed));
        let mut transfer = Transfer::after_idling(world, &site, HUB, Duration::from_secs(3));
        transfer.next_stream();
        transfer
    }

    /// Does [`Self::between`] for a site with these primary uplinks, and a hub with a perfect link.
    pub fn bonded(links: &[Link], seed: u64) -> Transfer {
        Transfer::between(&Vec::from_iter(links.iter().map(|link| (link.clone(), UplinkRole::Primary))), &[], seed)
    }

    /// Returns a download that the site has requested in an idle session. There is no echo yet, and no host stalls.
    pub fn between(site: &[(Link, UplinkRole)], hub: &[Link], seed: u64) -> Transfer {
        let mut world = Star::star(site, hub, 1, seed);
        for host in [SITE, HUB] {
            let timing = world.timing(host, 1 - host);
            (timing.phase_ns, timing.stalls) = (Some(0), None);
        }
        Transfer::after_idling(world, site, SITE, Duration::from_secs(5))
    }

    pub(crate) fn after_idling(
        mut world: Star,
        site: &[(Link, UplinkRole)],
        opener: usize,
        idle: Duration,
    ) -> Transfer {
        world.connect();
        world.open(HUB, Stream::new(opener, Kind::Echo));
        world.open(HUB, Stream::endless(opener, HUB));
        let links = site.iter().map(|(link, _)| (link.clone(), world.now)).collect();
        let mut transfer = Transfer { world, links, size: 0, has_echo: opener == HUB, flows: vec![] };
        transfer.run(idle);
        site.iter().enumerate().for_each(|(line, (link, _))| transfer.set_link(line, link));
        Transfer { size: usize::MAX, ..transfer }
    }

    pub(crate) fn download(&mut self) -> &mut Stream {
        self.world.application[0].streams.last_mut().expect("there is always a download")
    }

    /// Starts the next download in the same session, and abandons the current one.
    pub fn next_stream(&mut self) {
        self.download().kind = Kind::Closed;
        self.world.open(HUB, Stream::endless(HUB, HUB));
    }

    /// Changes one of the site's links, and starts its trace.
    pub fn set_link(&mut self, line: usize, link: &Link) {
        self.links[line] = (link.clone(), self.world.now);
        let (now, line) = (ns(self.world.now), &mut self.world.hosts[SITE].lines[line]);
        line.path(true).set(now, link.down);
        line.path(true).set_trace(now, link.trace.clone());
        line.path(false).set(now, link.up);
    }

    /// Makes one of the site's links drop everything, or work again.
    pub fn set_cut(&mut self, line: usize, is_cut: bool) {
        self.set_link(line, &self.links[line].0.clone().with(|both| both.cut = is_cut));
    }

    /// Makes both hosts busy. Other programs keep them from running for up to `longest` at a time, and afterwards they
    /// catch up at only about 150 Mbit/s.
    pub fn set_stalls(&mut self, longest: Duration) {
        for host in [SITE, HUB] {
            let timing = self.world.timing(host, 1 - host);
            (timing.stalls, timing.batch_max) = (Some([longest, Duration::from_millis(100)]), 3);
        }
    }

    /// Starts a CUBIC flow beside the download, on the first link of the site (host 0) or of the hub (host 1).
    pub fn start_cubic(&mut self, host: usize, rtt: Duration) {
        self.world.add_rival(host, Rival::Cubic(Cubic::new(rtt)));
    }

    /// Advances the virtual time.
    ///
    /// # Panics
    ///
    /// Panics if a byte is wrong, a stream is reset, or a nonce is used twice.
    pub fn run(&mut self, time: Duration) -> Outcome {
        let (before, start) = (self.totals(), self.world.now);
        (self.download().kind, self.download().read_at) = (Kind::Bulk { sender: HUB, size: self.size }, start);
        let load = &mut self.world.application[0];
        (load.flows, load.next_echo_ns) =
            (take(&mut self.flows), self.has_echo.then(|| load.next_echo_ns.unwrap_or(0)));
        self.world.wake(HUB, SITE);
        self.world.run_for(time);

        let (after, now) = (self.totals(), self.world.now);
        let [read, sent, capacity, cross, cubic] = std::array::from_fn(|n| after[n] - before[n]);
        let pause = take(&mut self.download().pause).max(now - self.download().read_at);
        let counts = self.world.session(HUB, SITE).take_datagram_counts();
        let (load, link) = (&mut self.world.application[0], &self.links[0].0);
        let mut echoes = take(&mut load.streams[0].round_trips);
        echoes.sort();
        let echo = |percentile: usize| echoes.get(echoes.len() * percentile / 100).copied().unwrap_or(Duration::MAX);
        self.flows = take(&mut load.flows);
        Outcome {
            mbps: read * 8e-6 / time.as_secs_f64(),
            share: read / ((capacity - cross) * (1.0 - link.down.mean_loss()) * TCP_PAYLOAD),
            sent_per_byte: sent / read,
            pause,
            echo: echo(50),
            added_delay: [50, 90].map(|percentile| echo(percentile).saturating_sub(link.rtt())),
            bytes: self.world.hosts[SITE].lines.iter_mut().map(|line| take(&mut line.bytes)).collect(),
            buffered_max: take(&mut load.buffered_max),
            cubic_mbps: cubic * 8e-6 / time.as_secs_f64(),
            cubic_share: cubic / capacity,
            flows: self.flows.iter_mut().map(|flow| flow.take_outcome(ns(now), time)).collect(),
            hub_bytes: sent as u64,
            parity_bytes: counts.parity_bytes,
            dropped: counts.dropped,
        }
    }

    fn totals(&mut self) -> [f64; 5] {
        [
            self.download().read[SITE] as f64,
            self.world.hosts[HUB].lines.iter_mut().map(|line| line.path(false).counters().offered_bytes as f64).sum(),
            self.links[0].0.capacity_bytes(self.world.now - self.links[0].1),
            self.world.down().counters().cross_bytes as f64,
            self.world.rival_bytes().sum(),
        ]
    }
}
