//! How close the programs of two inline servers come to the ideal time of a download, and what that costs beside an earlier release.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process;
use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::bulk;
use netns_tests::lab::{Host, Lab, anonymous_kib, processor_time};
use netns_tests::servers::{PUBLISHED_PORT, Servers, add_container};
use netns_tests::topology::{CLIENT, Profile, SERVER, TwoSites};
use netns_tests::world::BULK_PORT;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::exchange::{BothEnds, listen};
use super::inline::{Compared, memory_mib};
use crate::figures::Runs;
use crate::plan::Plan;
use crate::table;
use crate::verdicts::Verdicts;

pub(crate) const TIMES: &str = "early-acks";
pub(crate) const COSTS: &str = "early-acks-cost";
const RATE_MBPS: u64 = 50;
const RTTS_MS: [u64; 3] = [30, 150, 600];
const LOSS: f64 = 0.005;
/// The size of each download on the clean and on the lossy line, and the most that its time may be of the ideal.
const CLEAN_DOWNLOADS: [(u64, f64); 2] = [(200_000, 1.15), (2_000_000, 1.15)];
const LOSSY_DOWNLOADS: [(u64, f64); 1] = [(20_000_000, 1.25)];
const WARM_UP_BYTES: u64 = 20_000_000;
/// The name of each sender, the algorithm that its socket begins with, and the one that it then uses. A socket that has begun with
/// BBR goes on pacing.
const SENDERS: [(&str, &str, &str); 3] =
    [("CUBIC", "reno", "cubic"), ("paced CUBIC", "bbr", "cubic"), ("BBR", "bbr", "bbr")];

const COSTED_BYTES: u64 = 1_000_000_000;
/// 0.7.0 proxies only the first 2,000 of a quick series of connections.
const NEW_CONNECTIONS: u32 = 500;
const IDLE_CONNECTIONS: usize = 15_000;
const IDLE_MEMORY: &str = "anonymous MiB of the larger agent beside 15,000 idle connections";
const IDLE_MIB_MAX: f64 = 50.0;

pub(crate) fn compare_times(plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    println!(
        "\n## {TIMES}\n\nThe time of a download over {RATE_MBPS} Mbit/s, to two RTTs plus its bytes at that rate."
    );
    table::print_head_of("download", &RTTS_MS.map(|rtt| format!("{rtt} ms")).each_ref().map(String::as_str));
    for (loss, downloads) in [(0.0, &CLEAN_DOWNLOADS[..]), (LOSS, &LOSSY_DOWNLOADS)] {
        // The lines are nearly idle for most of the time, so they can be measured together.
        let columns = std::thread::scope(|scope| {
            let measuring = RTTS_MS.map(|rtt| scope.spawn(move || measure_line(plan, rtt, loss, downloads)));
            measuring
                .map(|thread| thread.join().expect("a measurement does not panic"))
                .into_iter()
                .collect::<Result<Vec<_>>>()
        })?;

        for (row, Timed { name, ratio_max, .. }) in columns[0].iter().enumerate() {
            let cells = Vec::from_iter(columns.iter().map(|column| &column[row].ratios));
            table::print_row(name, cells.iter().copied().map(table::with_spread));
            verdicts.at_most(
                format!("{name}, to the ideal"),
                cells.iter().map(|runs| runs.median()).reduce(f64::max),
                *ratio_max,
            );
        }
    }
    Ok(())
}

struct Timed {
    name: String,
    ratios: Runs,
    ratio_max: f64,
}

/// A program that downloads, and the one that sends to it.
struct Parties<'a> {
    name: &'static str,
    client: &'a Host,
    sender: &'a Host,
    address: SocketAddr,
}

fn measure_line(plan: &Plan, rtt_ms: u64, loss: f64, downloads: &[(u64, f64)]) -> Result<Vec<Timed>> {
    let rtt = Duration::from_millis(rtt_ms);
    let profile = Profile { name: TIMES, rtt, rate_mbps: Some(RATE_MBPS), loss, ..Profile::CONTINENT };
    let mut sites = TwoSites::build(Lab::new("bench")?, profile, 1)?;
    let container = add_container(&mut sites)?;
    let servers = Servers::start(sites, "--inline", None)?;
    let [london, tokyo] = [0, 1].map(|side| servers.host(side));
    let paths = [
        Parties { name: "own program", client: london, sender: tokyo, address: (SERVER, BULK_PORT).into() },
        Parties { name: "container", client: &container, sender: tokyo, address: (SERVER, BULK_PORT).into() },
        Parties { name: "published port", client: tokyo, sender: &container, address: (CLIENT, PUBLISHED_PORT).into() },
    ];

    let mut timed = vec![];
    for Parties { name, client, sender, address } in paths {
        for (place, (algorithm, first, then)) in SENDERS.into_iter().enumerate() {
            sender.sysctl("net/ipv4/tcp_congestion_control", first)?;
            let _server = bulk::server(sender, (Ipv4Addr::UNSPECIFIED, address.port()).into())?;
            if place == 0 {
                bulk::download_whole(client, address, then, WARM_UP_BYTES)?;
            }

            for &(bytes, ratio_max) in downloads {
                let ideal = 2.0 * rtt.as_secs_f64() + 8.0 * bytes as f64 / (RATE_MBPS as f64 * 1e6);
                let mut ratios = Runs::default();
                for _ in 0..plan.runs {
                    let started = Instant::now();
                    bulk::download_whole(client, address, then, bytes)?;
                    ratios.add(started.elapsed().as_secs_f64() / ideal);
                }
                let name = format!("{} kB with {} % loss, {name}, {algorithm}", bytes / 1000, 100.0 * loss);
                timed.push(Timed { name, ratios, ratio_max });
            }
        }
    }
    Ok(timed)
}

pub(crate) fn compare_costs(plan: &Plan, earlier: &Path, verdicts: &mut Verdicts) -> Result<()> {
    println!("\n## {COSTS}\n\nThe processor time covers both agents and both programs.");
    let start_both = |profile, has_offloads| -> Result<_> {
        let sites = || TwoSites::build_with(Lab::new("bench")?, profile, 1, has_offloads);
        Ok([
            Servers::start(sites()?, "--inline", None)?,
            Servers::start(sites()?, "--inline", Some(earlier.canonicalize()?))?,
        ])
    };
    let gigabit = |rtt_ms| Profile {
        name: COSTS,
        rtt: Duration::from_millis(rtt_ms),
        rate_mbps: Some(1000),
        loss: 0.0,
        ..Profile::CONTINENT
    };
    // The first link is the case `gigabit` of the gateways. On the second, the earlier release uses `tcp`.
    let (far_cost, _) = compare_downloads(&mut start_both(gigabit(20), false)?, plan)?;
    let (near_cost, _) = compare_downloads(&mut start_both(gigabit(2), true)?, plan)?;
    let mut pairs = start_both(Profile::CLEAN, true)?;
    let (cost, rate) = compare_downloads(&mut pairs, plan)?;
    let connections = compare_connections(&mut pairs, plan)?;

    table::print_head_of("figure", &["this build", "earlier release", "ratio"]);
    let rows = [
        ("CPU ms/GB at 1 Gbit/s and 20 ms, bare", &far_cost, Some(1.1)),
        ("CPU ms/GB at 1 Gbit/s and 2 ms, with offloads", &near_cost, Some(1.1)),
        ("CPU ms/GB on veth", &cost, Some(1.1)),
        ("Mbit/s on veth", &rate, None),
        ("CPU µs/connection", &connections, Some(0.7)),
    ];
    for (figure, compared, ratio_max) in rows {
        table::print_row(figure, [&compared.inline, &compared.control, &compared.ratios].map(table::with_spread));
        match ratio_max {
            Some(ratio_max) => verdicts.at_most(figure, Some(compared.ratios.median()), ratio_max),
            None => verdicts.at_least(figure, Some(compared.ratios.median()), 0.9),
        }
    }
    drop(pairs);

    let [own, control] = start_both(Profile::CLEAN, true)?.map(memory_when_idle);
    let [own, control] = [own?, control?];
    for (figure, [own, control]) in [
        (IDLE_MEMORY, [own.anonymous_mib, control.anonymous_mib]),
        ("resident MiB of the same, mean of both agents", [own.resident_mib, control.resident_mib]),
    ] {
        table::print_row(figure, [format!("{own:.1}"), format!("{control:.1}"), format!("{:.2}", own / control)]);
    }
    verdicts.at_most(IDLE_MEMORY, Some(own.anonymous_mib), IDLE_MIB_MAX);
    Ok(())
}

/// Returns the processor time of some work, with that of the agents, and the time that it has taken.
fn spend(servers: &mut Servers, work: impl FnOnce(&Servers) -> Result<()>) -> Result<[Duration; 2]> {
    let processes = [&servers.processes()[..], &[process::id()]].concat();
    let (before, started) = (processor_time(&processes)?, Instant::now());
    work(servers)?;
    Ok([processor_time(&processes)? - before, started.elapsed()])
}

/// Returns the processor time and the rate of a download.
fn compare_downloads(pairs: &mut [Servers; 2], plan: &Plan) -> Result<(Compared, Compared)> {
    let download = |servers: &mut Servers, bytes| {
        servers.host(1).sysctl("net/ipv4/tcp_congestion_control", "reno")?;
        let _server = bulk::server(servers.host(1), (Ipv4Addr::UNSPECIFIED, BULK_PORT).into())?;
        spend(servers, |servers| bulk::download_whole(servers.host(0), (SERVER, BULK_PORT).into(), "cubic", bytes))
    };
    pairs.iter_mut().try_for_each(|servers| download(servers, COSTED_BYTES / 2).map(drop))?;

    let (mut cost, mut rate) = <(Compared, Compared)>::default();
    for _ in 0..plan.runs {
        let both = [download(&mut pairs[0], COSTED_BYTES)?, download(&mut pairs[1], COSTED_BYTES)?];
        cost.add(both.map(|[spent, _]| spent.as_secs_f64() * 1000.0));
        rate.add(both.map(|[_, taken]| 8.0 * COSTED_BYTES as f64 / taken.as_secs_f64() / 1e6));
    }
    Ok((cost, rate))
}

fn compare_connections(pairs: &mut [Servers; 2], plan: &Plan) -> Result<Compared> {
    let microseconds = |servers: &mut Servers| -> Result<f64> {
        let listener = listen(servers.host(1), SERVER)?;
        let open = || (0..NEW_CONNECTIONS).try_for_each(|_| BothEnds::open(&listener)?.close());
        let [spent, _] = spend(servers, |servers| servers.host(0).run(open))?;
        Ok((spent / NEW_CONNECTIONS).as_secs_f64() * 1e6)
    };

    let mut compared = Compared::default();
    for _ in 0..plan.runs {
        compared.add([microseconds(&mut pairs[0])?, microseconds(&mut pairs[1])?]);
    }
    Ok(compared)
}

struct Memory {
    anonymous_mib: f64,
    resident_mib: f64,
}

fn memory_when_idle(mut servers: Servers) -> Result<Memory> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;

    // The server's ends stay in its listener's queue, because this process might not get enough files for them too.
    servers.host(1).sysctl("net/core/somaxconn", &IDLE_CONNECTIONS.to_string())?;
    let listener = listen(servers.host(1), SERVER)?;
    rustix::net::listen(&listener, IDLE_CONNECTIONS.try_into()?)?;
    let address = listener.local_addr()?;
    let open = || (0..IDLE_CONNECTIONS).map(|_| TcpStream::connect(address)).collect::<Result<Vec<_>, _>>();
    let _connections = servers.host(0).run(open)?;

    let [client, server] = servers.processes().map(anonymous_kib);
    Ok(Memory { anonymous_mib: client?.max(server?) as f64 / 1024.0, resident_mib: memory_mib(&mut servers)? })
}
