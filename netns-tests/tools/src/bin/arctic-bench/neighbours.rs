//! Measures what one download from a far site does to other people, who use the same line for a near server.
//!
//! ```text
//! client - london ==line== provider ==haul== tokyo - server
//! ```

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use arctic_links::{SharedLine, SharedLineOutcome};
use netns_tests::bulk;
use netns_tests::cluster::{Cluster, serve_with, wait_for_route};
use netns_tests::lab::{Host, Lab};
use netns_tests::topology::{Profile, SERVER_NET, TwoSites, at};
use netns_tests::vendor::Grant;
use netns_tests::wan::Wan;
use netns_tests::world::BULK_PORT;

use crate::laboratory::until_ready;
use crate::links::Link;
use crate::methods::Method;
use crate::plan::Plan;
use crate::rivals::{tune_tcp, wait_for_links};
use crate::verdicts::Verdicts;
use crate::{schedule, table};

const ANY: SocketAddr = at(IpAddr::V4(Ipv4Addr::UNSPECIFIED), BULK_PORT);
const NEAR: SocketAddr = at(IpAddr::V4(Ipv4Addr::new(10, 71, 9, 1)), BULK_PORT);
const PAGE_BYTES: u64 = 300_000;
const PAGES: u32 = 10;
const SECOND: Duration = Duration::from_secs(1);
/// How long each download runs before it is measured, and for how long the neighbour's is measured.
const SETTLED: Duration = Duration::from_secs(5);
const WINDOW: Duration = Duration::from_secs(7);
/// The far download's rate on the free line is that of these seconds, after which the neighbour's download starts.
const SECONDS_ALONE: Range<usize> = 3..7;
const NORMAL: &str = "normal";
const BACKGROUND: &str = "background";

#[derive(Clone, Copy)]
struct Download {
    method: Method,
    class: &'static str,
}

struct Figures {
    /// The rate of the far download beside the pages.
    mbps: f64,
    page: Duration,
    idle_page: Duration,
    contest: Contest,
}

/// What happens when a neighbour's download joins the far one, and ends again.
struct Contest {
    /// The rate of the far download before that.
    alone_mbps: f64,
    neighbour_mbps: f64,
    recovery_seconds: u64,
}

pub(crate) fn run(plan: &Plan, methods: Vec<Method>, verdicts: &mut Verdicts) {
    let offices = SharedLine::named();
    let with_classes = plan.transports().filter(|method| *method != Method::Arctic("tcp"));
    let downloads: Vec<_> = (methods.into_iter().map(|method| Download { method, class: NORMAL }))
        .chain(with_classes.map(|method| Download { method, class: BACKGROUND }))
        .collect();

    let jobs = Vec::from_iter(downloads.iter().flat_map(|download| offices.iter().map(|office| (*download, office))));
    let load = |(download, office): &(Download, &SharedLine)| download.method.load_at(line_mbps(office));
    let mut results =
        schedule::run(&jobs, plan.processors(), load, |(download, office)| measure(office, *download)).into_iter();

    println!(
        "These offices have their own lines. Each cell has the far download beside pages in Mbit/s, a page's time in ms,"
    );
    println!(
        "the percentage of the line that a neighbour's download gets, and the seconds until the far one has recovered.\n"
    );
    table::print_head(&offices.each_ref().map(|office| office.line.name.as_str()));
    for download in downloads {
        let name = download.method.name() + if download.class == BACKGROUND { ", background" } else { "" };
        let cells = offices.iter().zip(results.by_ref()).map(|(office, result)| {
            let what = format!("{name} on {}", office.line.name);
            let mut cell = "-".to_owned();
            verdicts.attempt(&what, |verdicts| {
                cell = judge(&what, office, download, &result?, verdicts);
                Ok(())
            });
            cell
        });
        table::print_row(&name, cells);
    }
}

/// Returns the payload that TCP can deliver on the line.
fn line_mbps(office: &SharedLine) -> f64 {
    office.payload_rate() * 8e-6
}

/// Checks the goals of a download that should give way, and returns its cell of the table.
fn judge(what: &str, office: &SharedLine, download: Download, figures: &Figures, verdicts: &mut Verdicts) -> String {
    let Contest { alone_mbps, neighbour_mbps, recovery_seconds } = figures.contest;
    let neighbour = neighbour_mbps / line_mbps(office);
    if matches!(download.method, Method::Arctic("kcp" | "auto")) {
        let goals = if download.class == BACKGROUND { office.in_background().goals() } else { office.goals() };
        let page = figures.page.div_duration_f64(figures.idle_page);
        verdicts.at_most(format!("{what}, a page's time to that on the idle line"), Some(page), goals.page);
        verdicts.at_least(format!("{what}, the neighbour's share"), Some(neighbour), goals.neighbour);
        verdicts.at_least(
            format!("{what}, share beside pages"),
            Some(figures.mbps / line_mbps(office)),
            goals.beside_pages,
        );
        verdicts.at_least(format!("{what}, share alone"), Some(alone_mbps / line_mbps(office)), goals.alone);
        let recovery = Some(recovery_seconds as f64);
        verdicts.at_most(format!("{what}, seconds until it has recovered"), recovery, goals.recovery_seconds as f64);
    }

    let longest = SharedLineOutcome::RECOVERY_MAX_SECONDS;
    let recovery = if recovery_seconds > longest { format!(">{longest}") } else { recovery_seconds.to_string() };
    format!("{:.1} · {} · {:.0} · {recovery}", figures.mbps, figures.page.as_millis(), 100.0 * neighbour)
}

fn measure(office: &SharedLine, Download { method, class }: Download) -> Result<Figures> {
    let (sites, provider, haul) = build(office)?;
    let _servers = [bulk::server(&sites.server, ANY)?, bulk::server(&provider, ANY)?];

    let (_cluster, _rivals);
    match method {
        Method::Arctic(transport) => {
            _cluster = Cluster::form_with(&sites, &Grant::default(), None)?;
            serve_with(&_cluster.operator, &["--transport", transport, "--class", class], &[SERVER_NET])?;
            wait_for_route(&sites.london, SERVER_NET)?;
        }
        Method::Rival(rival) => _rivals = rival.start(&sites, &Link::sustained(office.line.clone()))?,
        Method::Direct("bbr") => [&sites.client, &sites.server].into_iter().try_for_each(tune_tcp)?,
        Method::Direct(_) | Method::Shaper => {}
    }
    until_ready(|| bulk::download_whole(&sites.client, method.server(BULK_PORT), method.congestion(), 1))?;
    haul.set_link(&office.haul);

    run_traffic(&sites.client, method)
}

/// Returns the sites, the provider's router, which is also the near server, and the haul, which loses nothing yet.
fn build(office: &SharedLine) -> Result<(TwoSites, Host, Wan)> {
    let mut lab = Lab::new("bench")?;
    let [client, london, tokyo, server] = TwoSites::lans(&mut lab)?;
    let provider = lab.host("provider")?;
    provider.forward()?;

    let lossless = office.haul.clone().with(|both| both.loss = 0.0);
    let line = Wan::connect((&london, &["10.71.0.1/32"]), (&provider, &["10.71.9.1/32"]), office.line.down, 1)?;
    let haul = Wan::connect((&provider, &["10.71.9.2/32"]), (&tokyo, &["10.71.0.2/32"]), lossless.down, 2)?;
    line.set_link(&office.line);

    provider.sh("ip route add 10.71.0.1 dev wan-london && ip route add 10.71.1.0/24 dev wan-london")?;
    provider.sh("ip route add default dev wan-tokyo")?;
    for gateway in [&london, &tokyo] {
        gateway.sh("ip route add default dev wan-provider")?;
        gateway.sysctl("net/ipv4/tcp_congestion_control", "bbr")?;
        wait_for_links(gateway)?;
    }
    Ok((TwoSites { client, london, tokyo, server, wan: Some(line), profile: Profile::CONTINENT, lab }, provider, haul))
}

fn run_traffic(client: &Host, method: Method) -> Result<Figures> {
    let far = |from, until| bulk::download_between(client, method.server(BULK_PORT), method.congestion(), from, until);
    let idle_page = load_pages(client, Instant::now(), 3)?;
    // This comes before the pages, so that the far download has not yet given way when its rate alone is measured.
    let contest = run_contest(client, method)?;

    let from = Instant::now() + SETTLED;
    let (mbps, page) = together(|| far(from, from + SECOND * PAGES), || load_pages(client, from, PAGES))?;

    Ok(Figures { mbps, page, idle_page, contest })
}

fn run_contest(client: &Host, method: Method) -> Result<Contest> {
    let head_start = SECOND * SECONDS_ALONE.end as u32;
    let neighbour_ends = (head_start + SETTLED + WINDOW).as_secs();
    let seconds = (neighbour_ends + SharedLineOutcome::RECOVERY_MAX_SECONDS) as u32;

    let start = Instant::now();
    let far = || bulk::download_each_second(client, method.server(BULK_PORT), method.congestion(), start, seconds);
    let neighbour = || {
        // The head start is part of the measurement: the far download must have filled the line.
        thread::sleep(head_start);
        let from = start + head_start + SETTLED - bulk::OVERLAP;
        bulk::download_between(client, NEAR, "cubic", from, from + WINDOW)
    };
    let (rates, neighbour_mbps) = together(far, neighbour)?;

    let alone_mbps = rates[SECONDS_ALONE].iter().sum::<f64>() / SECONDS_ALONE.len() as f64;
    let recovery_seconds = SharedLineOutcome::recovery(alone_mbps, rates.into_iter().skip(neighbour_ends as usize));
    Ok(Contest { alone_mbps, neighbour_mbps, recovery_seconds })
}

fn together<F: Send, N>(far: impl FnOnce() -> Result<F> + Send, near: impl FnOnce() -> Result<N>) -> Result<(F, N)> {
    thread::scope(|scope| {
        let far = scope.spawn(far);
        let near = near()?;
        Ok((far.join().expect("a download does not panic")?, near))
    })
}

/// Starts a page every second, and returns the median of their times.
fn load_pages(client: &Host, from: Instant, pages: u32) -> Result<Duration> {
    let load = |start: Instant| {
        // The schedule is part of the measurement.
        thread::sleep(start.saturating_duration_since(Instant::now()));
        bulk::download_whole(client, NEAR, "cubic", PAGE_BYTES).map(|()| start.elapsed())
    };
    let mut times: Vec<Duration> = thread::scope(|scope| {
        let loading = Vec::from_iter((0..pages).map(|page| scope.spawn(move || load(from + SECOND * page))));
        loading.into_iter().map(|page| page.join().expect("a page does not panic")).collect::<Result<_>>()
    })?;
    times.sort();
    Ok(times[times.len() / 2])
}
