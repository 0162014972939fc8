//! Runs an [`Office`] on the real kernel: a call, transfers and pages that share one link.
//!
//! ```text
//!                                +- peer1 - server1
//! client - london =WAN= exchange
//!                                +- peer2 - server2
//! ```

mod sites;
mod streams;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use arctic_links::{Call, CallQuality, Office};

pub use self::sites::{Branch, OfficeSites};
use self::streams::{Client, Kind, Meter};
use crate::call::{MARGIN, Phones, Recording, sleep_until};
use crate::deadline::{ATTEMPT, DEADLINE, poll};
use crate::service::TcpService;
use crate::wan::Direction;
use crate::wan::path::Counters;

/// The pairs have the direction from the office first, and the direction towards it second.
pub struct Measured {
    pub call: [Recording; 2],
    /// The payload of the transfers and the pages, as a share of what the call leaves of the link.
    pub shares: [f64; 2],
    /// The bytes that each download received.
    pub downloads: Vec<u64>,
    /// The share of the packets towards the office that the link's queue or policer dropped.
    pub overflow: f64,
    /// The median time that a page took. A page that did not finish counts as infinite.
    pub page_ms: Option<f64>,
}

impl Measured {
    pub fn quality(&self, call: Call) -> [CallQuality; 2] {
        self.call.each_ref().map(|way| call.judge(&way.delays_ms()))
    }
}

struct Meters {
    uploads: Arc<Meter>,
    pages: Meter,
    downloads: Vec<Meter>,
}

impl Meters {
    /// Returns the bytes since the last call: those of each direction, and those of each download.
    fn take(&self) -> ([u64; 2], Vec<u64>) {
        let take = |meter: &Meter| meter.bytes.swap(0, Ordering::Relaxed);
        let downloads: Vec<u64> = self.downloads.iter().map(take).collect();
        ([take(&self.uploads), take(&self.pages) + downloads.iter().sum::<u64>()], downloads)
    }

    fn is_corrupt(&self) -> bool {
        self.downloads.iter().chain([&*self.uploads, &self.pages]).any(|meter| meter.is_corrupt.load(Ordering::Relaxed))
    }
}

impl OfficeSites {
    /// Starts the transfers during the call, lets them run for `settling`, and then measures for `window`. The client and
    /// the servers use the TCP congestion control `congestion`.
    pub fn measure(&self, congestion: &'static str, settling: Duration, window: Duration) -> Result<Measured> {
        let downloads = (0..self.office.transfers[1]).map(|_| Meter::default()).collect();
        let meters = Meters { uploads: Arc::default(), pages: Meter::default(), downloads };
        let servers = self.branches.iter().map(|branch| self.serve(branch, congestion, meters.uploads.clone()));
        let _servers = servers.collect::<Result<Vec<_>>>()?;
        let measured = self.client.run(|| self.run_traffic(&meters, congestion, settling, window))?;
        ensure!(!meters.is_corrupt(), "a connection delivered bytes that differ from those sent");
        Ok(measured)
    }

    /// Starts a branch's server, and waits until the client reaches it.
    fn serve(&self, branch: &Branch, congestion: &'static str, uploads: Arc<Meter>) -> Result<TcpService> {
        let server = TcpService::start(&branch.server, branch.server_address, move |stream| {
            streams::serve(stream, congestion, &uploads)
        })?;
        poll(DEADLINE, || {
            let client = Client { congestion, end: Instant::now() + ATTEMPT };
            let finished = self.client.run(|| client.run(branch.entry, Kind::Greeting, &Meter::default()))?;
            finished.with_context(|| format!("{} does not respond", branch.server))
        })?;
        Ok(server)
    }

    /// Must run in the client's network namespace, which its threads inherit.
    fn run_traffic(
        &self,
        meters: &Meters,
        congestion: &'static str,
        settling: Duration,
        window: Duration,
    ) -> Result<Measured> {
        let (office, last) = (&self.office, self.branches.last().context("the office has no peer")?);
        let phones = Phones::connect(&self.client, &last.server, last.server_address.ip())?;
        let start = Instant::now() + MARGIN;
        let from = start + settling;
        let client = Client { congestion, end: from + window + MARGIN };
        thread::scope(|scope| {
            let call = scope.spawn(|| phones.talk(office.call, from, window));
            let pages =
                office.has_pages.then(|| scope.spawn(|| browse(client, last.entry, &meters.pages, from, window)));
            sleep_until(start);
            self.wan.set_traces([office.up_trace.clone(), office.link.trace.clone()]);
            let uploads = (0..office.transfers[0]).map(|n| (n, Kind::Upload, &*meters.uploads));
            let downloads = meters.downloads.iter().enumerate().map(|(n, meter)| (n, Kind::Download, meter));
            let transfers = Vec::from_iter(uploads.chain(downloads).map(|(n, kind, meter)| {
                scope.spawn(move || client.run(self.branches[n % office.peers].entry, kind, meter))
            }));
            let [(before, _), (after, (bytes, downloads))] = [from, from + window].map(|at| {
                sleep_until(at);
                (self.wan.counters(Direction::BToA), meters.take())
            });
            transfers.into_iter().try_for_each(|transfer| join(transfer).map(drop))?;
            let usable = office.usable_bytes(window, after.cross_bytes - before.cross_bytes);
            let dropped = |counters: Counters| counters.dropped_queue_full + counters.dropped_policed;
            Ok(Measured {
                call: join(call)?,
                shares: [0, 1].map(|way| bytes[way] as f64 / usable[way]),
                downloads,
                overflow: (dropped(after) - dropped(before)) as f64 / (after.offered - before.offered) as f64,
                page_ms: pages.map(join).transpose()?,
            })
        })
    }
}

/// Begins one page each second, and returns the median of their times in ms.
fn browse(client: Client, server: SocketAddr, meter: &Meter, from: Instant, window: Duration) -> Result<f64> {
    thread::scope(|scope| {
        let pages = Vec::from_iter((0..window.as_secs()).map(|second| {
            let start = from + Duration::from_secs(second);
            sleep_until(start);
            (start, [(); Office::PAGE_CONNECTIONS].map(|()| scope.spawn(|| client.run(server, Kind::Object, meter))))
        }));
        let mut times = vec![];
        for (start, objects) in pages {
            let ends = objects.into_iter().map(join).collect::<Result<Vec<_>>>()?;
            let ms = ends.into_iter().map(|end| end.map_or(f64::INFINITY, |end| (end - start).as_secs_f64() * 1e3));
            times.push(ms.fold(0.0, f64::max));
        }
        times.sort_by(f64::total_cmp);
        times.get(times.len() / 2).copied().context("pages need a measurement of at least one second")
    })
}

fn join<T>(thread: ScopedJoinHandle<T>) -> T {
    thread.join().expect("a client does not panic")
}
