//! The throughput and latency measurements that the benchmark runs for direct connections, Arctic and each rival.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use netns_tests::bulk::Throughput;
use netns_tests::lab::{processor_time, resident_kib};
use netns_tests::world::{BULK_PORT, DEADLINE};

use crate::figures::{Figure, Figures, Load};
use crate::laboratory::Laboratory;
use crate::latency;
use crate::links::Link;
use crate::methods::Method;
use crate::plan::{Measure, Plan};
use crate::rivals::Rival;
use crate::verdicts::Verdicts;

pub(crate) const ONE_FLOW_WINDOW: Duration = Duration::from_secs(8);
const SECOND: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(600);
const FLOWS: usize = 4;
/// The maximum size of the download that measures the WAN overhead (bytes sent per byte delivered).
const WHOLE_MAX_BYTES: u64 = 200_000_000;
/// The time that bulk flows need to reach their steady rate.
const SETTLED: Duration = Duration::from_secs(2);

type Step = fn(&mut Laboratory, &Plan, &mut Figures) -> Result<()>;
const STEPS: [(Measure, Step); 10] = [
    (Measure::One, one),
    (Measure::Wire, wire),
    (Measure::First, first),
    (Measure::Four, four),
    (Measure::New, new),
    (Measure::Kept, kept),
    (Measure::Loaded, loaded),
    (Measure::Pause, after_pause),
    (Measure::Restart, after_restart),
    (Measure::Blocked, without_udp),
];

/// Runs the throughput and latency measurements on one link for direct connections, Arctic's transports and the rival
/// programs.
///
/// On a plain veth pair, the results depend on the machine's speed, which varies from minute to minute, so the compared
/// programs take turns. On an emulated WAN, each program repeats a measurement without a break, so that its estimates
/// of the path do not go stale.
pub(crate) fn all(link: &Link, plan: &Plan, verdicts: &mut Verdicts) -> Vec<(Method, Figures)> {
    let methods = plan.methods(link);
    if link.is_clean() {
        return interleaved(link, &methods, plan.runs, &plan.of_one_run(), verdicts);
    }
    methods.chunks(1).flat_map(|alone| interleaved(link, alone, 1, plan, verdicts)).collect()
}

fn interleaved(
    link: &Link,
    methods: &[Method],
    rounds: u32,
    plan: &Plan,
    verdicts: &mut Verdicts,
) -> Vec<(Method, Figures)> {
    eprintln!("measuring {}", methods.iter().map(Method::name).collect::<Vec<_>>().join(", "));
    let is_asked = |measure, method| plan.has(measure) && applies(measure, link, method);
    let mut found: Vec<_> = methods.iter().map(|method| (*method, Figures::default())).collect();
    let mut measured = vec![];
    for (method, figures) in
        found.iter_mut().filter(|(method, _)| STEPS.iter().any(|(measure, _)| is_asked(*measure, *method)))
    {
        let mut built = None;
        verdicts
            .attempt(method.name(), |_| Laboratory::build(link, *method).map(|laboratory| built = Some(laboratory)));
        measured.extend(built.map(|laboratory| (laboratory, figures)));
    }
    for (measure, step) in STEPS {
        // This measurement blocks UDP permanently, so it can run only once.
        let rounds = if measure == Measure::Blocked { 1 } else { rounds };
        for _ in 0..rounds {
            for (laboratory, figures) in
                measured.iter_mut().filter(|(laboratory, _)| is_asked(measure, laboratory.method))
            {
                let what = format!("{}, {measure:?}", laboratory.method.name()).to_lowercase();
                verdicts.attempt(what, |_| step(laboratory, plan, figures).and(memory(laboratory, figures)));
            }
        }
    }
    found
}

fn memory(laboratory: &mut Laboratory, found: &mut Figures) -> Result<()> {
    if !matches!(laboratory.method, Method::Direct(_) | Method::Rival(Rival::PlainHaproxy)) {
        found.keep_max(Figure::MemoryMib, resident_kib(&laboratory.processes())? as f64 / 1024.0);
    }
    Ok(())
}

fn applies(measure: Measure, link: &Link, method: Method) -> bool {
    match measure {
        Measure::First | Measure::Restart | Measure::Pause if link.is_clean() => false,
        Measure::Restart | Measure::Pause | Measure::Blocked => method == Method::Arctic("auto"),
        Measure::New | Measure::Kept => true,
        _ => method != Method::Rival(Rival::PlainHaproxy),
    }
}

fn one(laboratory: &mut Laboratory, plan: &Plan, found: &mut Figures) -> Result<()> {
    let processes = laboratory.processes();
    for _ in 0..plan.runs {
        laboratory.wait_for_quiet()?;
        let before = processor_time(&processes)?;
        let flow = laboratory.download(ONE_FLOW_WINDOW)?;
        let spent = processor_time(&processes)? - before;
        found.add(Figure::One, flow.mbps);
        found.add(Figure::OneSecondHalf, flow.second_half_mbps);
        if !processes.is_empty() {
            found.add(Figure::SecondsPerGb, spent.as_secs_f64() / (flow.bytes as f64 / 1e9));
        }
    }
    Ok(())
}

/// Measures the bytes on the WAN per byte delivered. It uses a complete download, because data in flight when a client
/// closes early would count as overhead.
fn wire(laboratory: &mut Laboratory, _: &Plan, found: &mut Figures) -> Result<()> {
    let bytes = match found.median(Figure::One) {
        Some(mbps) => (mbps * 125_000.0 * ONE_FLOW_WINDOW.as_secs_f64()) as u64,
        None => laboratory.download(ONE_FLOW_WINDOW)?.bytes,
    };
    laboratory.wait_for_quiet()?;
    let (bytes, before) = (bytes.min(WHOLE_MAX_BYTES), laboratory.sent_on_wan()?);
    laboratory.download_whole(bytes)?;
    found.add(Figure::Wire, (laboratory.sent_on_wan()? - before) as f64 / bytes as f64);
    Ok(())
}

fn first(laboratory: &mut Laboratory, plan: &Plan, found: &mut Figures) -> Result<()> {
    // Every run of this measurement must follow an earlier flow. Before the first run, the download in `wire` provides
    // that flow.
    if !plan.has(Measure::Wire) {
        wire(laboratory, plan, found)?;
    }
    for _ in 0..plan.runs {
        found.add(Figure::FirstSecond, first_second(laboratory)?);
    }
    Ok(())
}

fn four(laboratory: &mut Laboratory, plan: &Plan, found: &mut Figures) -> Result<()> {
    for _ in 0..plan.runs {
        laboratory.wait_for_quiet()?;
        let flows = at_once(laboratory, plan.four_flows_window())?;
        found.add(Figure::Four, flows.iter().map(|flow| flow.mbps).sum());
        found.add(Figure::FourSecondHalf, flows.iter().map(|flow| flow.second_half_mbps).sum());
    }
    Ok(())
}

fn new(laboratory: &mut Laboratory, plan: &Plan, found: &mut Figures) -> Result<()> {
    let (client, echo, window) = (laboratory.client(), laboratory.echo(), plan.latency_window());
    laboratory.wait_for_quiet()?;
    for rate in laboratory.link.arrivals() {
        found.add_latency(Load::New(rate), latency::new_connections(client, echo, window, SECOND / rate));
    }
    Ok(())
}

fn kept(laboratory: &mut Laboratory, plan: &Plan, found: &mut Figures) -> Result<()> {
    let (client, echo, count) = (laboratory.client(), laboratory.echo(), laboratory.link.kept_connections());
    laboratory.wait_for_quiet()?;
    found.add_latency(Load::Kept, latency::kept_open(client, echo, count, plan.latency_window(), Duration::ZERO));
    Ok(())
}

fn loaded(laboratory: &mut Laboratory, plan: &Plan, found: &mut Figures) -> Result<()> {
    let (client, echo, count) = (laboratory.client(), laboratory.echo(), laboratory.link.kept_connections());
    laboratory.wait_for_quiet()?;
    thread::scope(|scope| {
        let asked = scope.spawn(|| latency::kept_open(client, echo, count, plan.latency_window(), SETTLED));
        at_once(laboratory, SETTLED + plan.latency_window() + SECOND)?;
        found.add_latency(Load::BesideBulk, asked.join().expect("a client does not panic"));
        Ok(())
    })
}

fn after_pause(laboratory: &mut Laboratory, _: &Plan, found: &mut Figures) -> Result<()> {
    laboratory.download(ONE_FLOW_WINDOW)?;
    // The idle time is what this measurement is about.
    thread::sleep(PAUSE);
    found.add(Figure::AfterPause, first_second(laboratory)?);
    Ok(())
}

fn after_restart(laboratory: &mut Laboratory, plan: &Plan, found: &mut Figures) -> Result<()> {
    for _ in 0..plan.runs {
        laboratory.download(ONE_FLOW_WINDOW)?;
        laboratory.wait_for_quiet()?;
        laboratory.restart_agents()?;
        found.add(Figure::AfterRestart, first_second(laboratory)?);
    }
    Ok(())
}

/// Blocks UDP on the path permanently, and measures how long a new connection then waits for its response.
fn without_udp(laboratory: &mut Laboratory, _: &Plan, found: &mut Figures) -> Result<()> {
    laboratory.download(SETTLED + SECOND)?;
    laboratory.drop_udp("")?;
    let answered = latency::once(laboratory.client(), laboratory.echo());
    found.add(Figure::WithoutUdpSeconds, answered.map_or(f64::INFINITY, |time| time.as_secs_f64()));
    Ok(())
}

fn at_once(laboratory: &Laboratory, window: Duration) -> Result<Vec<Throughput>> {
    thread::scope(|scope| {
        let flows: Vec<_> = (0..FLOWS).map(|_| scope.spawn(|| laboratory.download(window))).collect();
        flows.into_iter().map(|flow| flow.join().expect("a download does not panic")).collect()
    })
}

/// Starts a download, and returns its Mbit/s during the second after the first byte.
fn first_second(laboratory: &Laboratory) -> Result<f64> {
    let server = laboratory.method.server(BULK_PORT);
    let whole = laboratory.link.bytes_within(2 * SECOND).context("the link has no rate limit")?;
    laboratory.wait_for_quiet()?;
    laboratory.client().run(|| {
        let mut stream = TcpStream::connect_timeout(&server, DEADLINE)?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(format!("send {} 1 {whole}\n", laboratory.method.congestion()).as_bytes())?;
        let mut buffer = vec![0; 256 << 10];
        ensure!(stream.read(&mut buffer)? > 0, "{server} closed the connection");
        let (start, mut bytes) = (Instant::now(), 0);
        loop {
            let read = stream.read(&mut buffer)?;
            if read == 0 || start.elapsed() > SECOND {
                break;
            }
            bytes += read as u64;
        }
        // Finish the download, unless that would take long, so that the next run also follows a complete download.
        if bytes > whole / 10 {
            io::copy(&mut stream, &mut io::sink())?;
        }
        Ok(bytes as f64 * 8e-6)
    })
}
