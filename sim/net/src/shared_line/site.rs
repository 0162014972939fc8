//! Runs the traffic of a [`SharedLine`], and reads the counters of the gateway's uplinks as the data plane does.

use super::SharedLine;
use crate::{
    load::{HUB, SITE, Star, Stream},
    neighbour::Neighbour,
    world::{Rival, ns},
};
use arctic_core::model::{UPLINKS_MAX, UplinkRole};
use arctic_transport::other_traffic::{OtherTraffic, READ_INTERVAL};
use std::time::Duration;

const PAGE_BYTES: u64 = 300_000;

pub(crate) struct Site {
    office: SharedLine,
    pub world: Star,
    /// The bytes per second, at each time, that the hub's interface sends and receives for its local network.
    pub local_traffic: fn(Duration) -> f64,
}

/// The payload that has arrived, as a share of what TCP can deliver on one line.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shares {
    pub arctic: f64,
    pub neighbours: f64,
}

impl Site {
    /// Returns an idle site that has this many equal lines.
    pub(crate) fn new(office: &SharedLine, lines: usize, seed: u64) -> Site {
        let lines = vec![(office.line.clone(), UplinkRole::Primary); lines];
        let mut world = Star::star(&lines, std::slice::from_ref(&office.haul), 1, seed);
        world.connect();
        Site { office: office.clone(), world, local_traffic: |_| 0.0 }
    }

    pub(crate) fn start_transfer(&mut self) {
        let mut stream = Stream::endless(SITE, if self.office.is_download { HUB } else { SITE });
        stream.class = self.office.class;
        self.world.open(HUB, stream);
    }

    pub(crate) fn start_neighbour(&mut self, line: usize) {
        self.connect(line, self.office.is_download, u64::MAX);
    }

    pub(crate) fn stop_neighbours(&mut self) {
        self.world.take_rivals();
    }

    fn connect(&mut self, line: usize, is_inbound: bool, bytes: u64) {
        let neighbour = Neighbour::new(ns(self.world.now), line, is_inbound, self.office.line.rtt(), bytes);
        self.world.add_rival(SITE, Rival::Neighbour(Box::new(neighbour)));
    }

    /// Loads a page every second. Returns the median time of a page, and Arctic's share meanwhile.
    pub(crate) fn load_pages(&mut self, pages: usize) -> (Duration, f64) {
        let mut starts = vec![];
        let mut share = 0.0;
        for _ in 0..pages {
            starts.push(ns(self.world.now));
            self.connect(0, true, PAGE_BYTES);
            share += self.run(1).arctic / pages as f64;
        }

        let took = |(page, start)| match page {
            Rival::Neighbour(page) if page.delivered_bytes >= PAGE_BYTES => {
                Duration::from_nanos(page.delivered_at - start)
            }
            _ => Duration::from_secs(pages as u64),
        };
        let mut times = Vec::from_iter(self.world.take_rivals().into_iter().zip::<Vec<u64>>(starts).map(took));
        times.sort();
        (times[pages / 2], share)
    }

    pub(crate) fn run(&mut self, seconds: u64) -> Shares {
        let before = self.totals();
        let end = self.world.now + Duration::from_secs(seconds);
        while self.world.now < end {
            self.world.run_for(READ_INTERVAL);
            self.read_counters();
        }

        let after = self.totals();
        Shares {
            arctic: (after.arctic - before.arctic) / seconds as f64,
            neighbours: (after.neighbours - before.neighbours) / seconds as f64,
        }
    }

    fn read_counters(&mut self) {
        let now = self.world.now;
        let local = (self.local_traffic)(now.since_start());
        self.world.hosts[HUB].identity().set_other_traffic(now, UPLINKS_MAX, OtherTraffic([local; 2]));

        let site = &mut self.world.hosts[SITE];
        for line in (0..site.lines.len()).filter(|_| self.office.is_router) {
            let bytes = std::mem::take(&mut site.lines[line].other_bytes);
            let rates = bytes.map(|bytes| bytes as f64 / READ_INTERVAL.as_secs_f64());
            let slot = if site.lines.len() > 1 { line } else { UPLINKS_MAX };
            site.identity().set_other_traffic(now, slot, OtherTraffic(rates));
        }
    }

    /// Returns all payload so far, as shares of one second.
    fn totals(&self) -> Shares {
        let receiver = if self.office.is_download { SITE } else { HUB };
        let capacity = self.office.payload_rate();

        let load = &self.world.application[0];
        let streams: usize = load.streams.iter().map(|stream| stream.read[receiver]).sum();
        let datagrams = load.program.as_ref().map_or(0, |program| program.downloaded_bytes());
        Shares {
            arctic: (streams + datagrams) as f64 / capacity,
            neighbours: self.world.rival_bytes().sum::<f64>() / capacity,
        }
    }
}
