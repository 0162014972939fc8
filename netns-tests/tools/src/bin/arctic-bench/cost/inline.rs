//! What `up --inline` gains and costs two servers. A download is compared with plain routing, downloads and the agents' memory
//! with `up --host-to-host`, and a packet for another address with conntrack alone.
//!
//! ```text
//! london - router =WAN= router - tokyo
//! ```

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::bulk;
use netns_tests::lab::{Host, Lab, resident_kib};
use netns_tests::servers::{Servers, add_container};
use netns_tests::service::TcpService;
use netns_tests::topology::{LONDON_LAN, Profile, SERVER, TwoSites};
use netns_tests::world::BULK_PORT;

use super::bystander::{CONNTRACK_ALONE, nanoseconds_per_packet};
use super::exchange::{BothEnds, listen};
use crate::figures::Runs;
use crate::links::{Link, Subject};
use crate::plan::Plan;
use crate::table;
use crate::verdicts::Verdicts;

pub(crate) const NAME: &str = "inline";
const RTT: Duration = Duration::from_millis(150);
const SMALL_BYTES: u64 = 5_000_000;
/// Plain routing takes up to a minute for this.
const MEDIUM_BYTES: u64 = 10_000_000;
const LARGE_BYTES: u64 = 100_000_000;
/// One loss near its end can lengthen a small download by a third, so a run takes the median of several.
const SMALL_DOWNLOADS_PER_RUN: usize = 5;
/// This is far below 1, so that servers whose traffic stays on the wire miss it.
const PLAIN_RATIO_MAX: f64 = 0.2;
/// Without loss, only the slow start of plain routing is left to gain.
const LOSSLESS_RATIO_MAX: f64 = 0.7;
const DOWNLOAD_RATIO_MAX: f64 = 1.1;
const BYSTANDER_RATIO_MAX: f64 = 1.25;
const MEMORY_RATIO_MAX: f64 = 1.1;

/// One figure of the inline servers and of their control.
#[derive(Default)]
pub(super) struct Compared {
    pub inline: Runs,
    pub control: Runs,
    pub ratios: Runs,
}

impl Compared {
    pub(super) fn add(&mut self, [inline, control]: [f64; 2]) {
        self.inline.add(inline);
        self.control.add(control);
        self.ratios.add(inline / control);
    }
}

pub(crate) fn compare(plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let profile = Profile { name: NAME, rtt: RTT, rate_mbps: Some(200), loss: 0.005, ..Profile::CONTINENT };
    let link = Link::new(profile, Subject::Flows);
    link.print_heading();

    let start = |flag| Servers::start(build_sites(profile, link.seed)?, flag, None);
    let mut pairs = [start("--inline")?, start("--host-to-host")?];
    let bystander = compare_bystanders(&pairs[0].sites, plan)?;
    let [small, large] = compare_downloads(&pairs, plan)?;
    let gain = compare_with_plain_routing(&pairs[0].sites, &build_sites(profile, link.seed)?, plan)?;
    let mut memory = Compared::default();
    memory.add([memory_mib(&mut pairs[0])?, memory_mib(&mut pairs[1])?]);
    let lossless_gain = compare_containers(Profile { loss: 0.0, ..profile }, link.seed, plan)?;

    let rows = [
        ("ms for 10 MB", "plain routing", gain, PLAIN_RATIO_MAX),
        ("ms for 10 MB to a container, without loss", "plain routing", lossless_gain, LOSSLESS_RATIO_MAX),
        ("ms for 5 MB", "--host-to-host", small, DOWNLOAD_RATIO_MAX),
        ("ms for 100 MB", "--host-to-host", large, DOWNLOAD_RATIO_MAX),
        ("ns for a packet of another address", "conntrack alone", bystander, BYSTANDER_RATIO_MAX),
        ("MiB of an agent", "--host-to-host", memory, MEMORY_RATIO_MAX),
    ];
    table::print_head_of("figure", &["--inline", "control", "ratio"]);
    for (figure, control, compared, ratio_max) in rows {
        table::print_row(figure, [&compared.inline, &compared.control, &compared.ratios].map(table::with_spread));
        verdicts.at_most(format!("{figure}, --inline / {control}"), Some(compared.ratios.median()), ratio_max);
    }
    Ok(())
}

/// Returns the times of the small and of the large download.
fn compare_downloads(pairs: &[Servers; 2], plan: &Plan) -> Result<[Compared; 2]> {
    let _servers = [serve_downloads(&pairs[0].sites)?, serve_downloads(&pairs[1].sites)?];
    // The first download lets the sessions measure the path.
    pairs.iter().try_for_each(|pair| download_ms(&pair.sites.client, LARGE_BYTES / 4, 1).map(drop))?;

    let [mut small, mut large] = <[Compared; 2]>::default();
    for _ in 0..plan.runs {
        for (compared, bytes, downloads) in
            [(&mut small, SMALL_BYTES, SMALL_DOWNLOADS_PER_RUN), (&mut large, LARGE_BYTES, 1)]
        {
            let inline = download_ms(&pairs[0].sites.client, bytes, downloads)?;
            compared.add([inline, download_ms(&pairs[1].sites.client, bytes, downloads)?]);
        }
    }
    Ok([small, large])
}

fn compare_with_plain_routing(inline: &TwoSites, plain: &TwoSites, plan: &Plan) -> Result<Compared> {
    let _servers = [serve_downloads(inline)?, serve_downloads(plain)?];
    let mut compared = Compared::default();
    for _ in 0..plan.runs {
        compared.add([download_ms(&inline.client, MEDIUM_BYTES, 1)?, download_ms(&plain.client, MEDIUM_BYTES, 1)?]);
    }
    Ok(compared)
}

fn compare_containers(profile: Profile, seed: u64, plan: &Plan) -> Result<Compared> {
    let (mut inline, mut plain) = (build_sites(profile, seed)?, build_sites(profile, seed)?);
    let containers = [add_container(&mut inline)?, add_container(&mut plain)?];
    let inline = Servers::start(inline, "--inline", None)?;
    let _servers = [serve_downloads(&inline.sites)?, serve_downloads(&plain)?];
    containers.iter().try_for_each(|container| download_ms(container, LARGE_BYTES / 4, 1).map(drop))?;

    let mut compared = Compared::default();
    for _ in 0..plan.runs {
        compared.add([download_ms(&containers[0], MEDIUM_BYTES, 1)?, download_ms(&containers[1], MEDIUM_BYTES, 1)?]);
    }
    Ok(compared)
}

fn build_sites(profile: Profile, seed: u64) -> Result<TwoSites> {
    let sites = TwoSites::build(Lab::new("bench")?, profile, seed)?;
    // A socket that has begun with BBR keeps pacing after it has switched to CUBIC, which no stock host does.
    sites.server.sysctl("net/ipv4/tcp_congestion_control", "reno")?;
    Ok(sites)
}

fn serve_downloads(sites: &TwoSites) -> Result<TcpService> {
    bulk::server(&sites.server, (Ipv4Addr::UNSPECIFIED, BULK_PORT).into())
}

/// Returns the median time of so many downloads from tokyo.
fn download_ms(client: &Host, bytes: u64, downloads: usize) -> Result<f64> {
    let mut times = Runs::default();
    for _ in 0..downloads {
        let started = Instant::now();
        bulk::download_whole(client, SocketAddr::new(SERVER, BULK_PORT), "cubic", bytes)?;
        times.add(started.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(times.median())
}

fn compare_bystanders(inline: &TwoSites, plan: &Plan) -> Result<Compared> {
    let control = TwoSites::build(Lab::new("bench")?, Profile::CLEAN, 0)?;
    control.client.sh(&format!("nft '{CONNTRACK_ALONE}'"))?;
    let mut connections = [connect_to_router(inline)?, connect_to_router(&control)?];

    let mut compared = Compared::default();
    for _ in 0..plan.runs {
        compared.add(nanoseconds_per_packet(&mut connections)?);
    }
    Ok(compared)
}

/// The router is the nearest host that is reached by the uplink.
fn connect_to_router(sites: &TwoSites) -> Result<BothEnds> {
    let listener = listen(&sites.london, LONDON_LAN)?;
    sites.client.run(|| BothEnds::open(&listener))
}

/// Returns the mean resident memory of the two agents.
pub(super) fn memory_mib(servers: &mut Servers) -> Result<f64> {
    Ok(resident_kib(&servers.processes())? as f64 / 1024.0 / 2.0)
}
