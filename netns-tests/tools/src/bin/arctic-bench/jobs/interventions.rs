//! `--interventions`: reads the verdict on a real job, and then relieves one possible cause after another.
//!
//! The line gets twice its rate, the path half of its RTT, and an end that the job has slowed twice its speed. No job says
//! which verdict it expects: a verdict is right if relieving its cause makes the job faster, and nothing else does.

use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use netns_tests::lab::{Lab, Process};
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, TwoSites};
use netns_tests::world::{World, metric, wait_for_metric};
use serde_json::Value;

use super::workloads::{self, Workload};
use super::{Protocol, Server};
use crate::plan::Plan;
use crate::verdicts::Verdicts;
use crate::{schedule, table};

const RTTS_MS: [u64; 3] = [30, 160, 600];
/// The rate of a slowed end in kB/s, and its time for a request in RTTs.
const SLOW_RATE: u64 = 120;
const SLOW_WORK_RTTS: u64 = 4;
/// How long a job runs before it is measured, and how many more RTTs its handshakes take.
const WARM_UP: Duration = Duration::from_secs(5);
const WARM_UP_RTTS: u32 = 20;
/// The RTTs that a transport gets to adapt to a changed link.
const ADAPTATION_RTTS: u32 = 12;
const MEASURED_FOR: Duration = Duration::from_secs(10);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// A job is faster if its rate grows by this factor. Halving a cause that takes half of the time gives 1.33.
const GAIN_MIN: f64 = 1.3;
/// The processors that one laboratory is expected to use.
const LOAD: f64 = 0.15;
const RIGHT_SHARE_MIN: f64 = 0.8;
const WRONG_SHARE_MAX: f64 = 0.05;

struct Setting {
    protocol: Protocol,
    rtt_ms: u64,
    transport: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rating {
    Right,
    Unsure,
    Wrong,
    /// Nothing has helped, so the limit was outside the experiment, as on a machine that is too busy.
    Void,
}

struct Trial {
    workload: Workload,
    flow: Value,
    /// The factor by which relieving each cause has raised the job's rate.
    gains: Vec<(&'static str, f64)>,
}

impl Trial {
    fn rating(&self) -> Rating {
        let helpful = Vec::from_iter(self.gains.iter().filter(|(_, gain)| *gain >= GAIN_MIN).map(|(cause, _)| *cause));
        match self.flow["waits_for"].as_str() {
            _ if helpful.is_empty() => Rating::Void,
            Some(cause) if helpful == [cause] => Rating::Right,
            // The program's window is the limit if only a shorter RTT helps.
            Some("unsure") if helpful == ["round_trips"] && self.flow["in_flight_bytes"].is_u64() => Rating::Right,
            Some("unsure") => Rating::Unsure,
            _ => Rating::Wrong,
        }
    }

    fn describe(&self) -> String {
        let direction = if self.workload.is_download { "download" } else { "upload" };
        let main = &self.flow["waits"][0];
        let gains = Vec::from_iter(self.gains.iter().map(|(cause, gain)| format!("{cause} {gain:.2}"))).join(", ");
        format!("{}, {direction}: {} {} %; gains: {gains}", self.workload.name, main["text"], main["percent"])
    }
}

/// Returns the number of measurements that failed.
pub(crate) fn run(chosen: &[Protocol], plan: &Plan) -> Result<usize> {
    let protocols = if chosen.is_empty() { Protocol::value_variants() } else { chosen };
    let mut settings = vec![];
    for (at, rtt_ms) in RTTS_MS.into_iter().enumerate().rev() {
        for &protocol in protocols {
            for (offset, transport) in ["kcp", "tcp"].into_iter().enumerate() {
                if !plan.quick || (protocol as usize + offset) % RTTS_MS.len() == at {
                    settings.push(Setting { protocol, rtt_ms, transport });
                }
            }
        }
    }

    println!("{}\n", table::machine()?);
    let results = schedule::run(&settings, plan.processors(), |_| LOAD, measure);

    let mut verdicts = Verdicts::default();
    let mut ratings = vec![];
    for (Setting { protocol, rtt_ms, transport }, result) in settings.into_iter().zip(results) {
        verdicts.attempt(format!("{protocol:?} at {rtt_ms} ms by {transport}"), |_| {
            ratings.extend(result?.into_iter().map(|rating| (protocol, rating)));
            Ok(())
        });
    }

    table::print_head_of("Protocol", &["Right", "Unsure", "Wrong", "Nothing helped"]);
    for &protocol in protocols {
        let count = |rating| ratings.iter().filter(|found| **found == (protocol, rating)).count().to_string();
        table::print_row(
            &format!("{protocol:?}"),
            [Rating::Right, Rating::Unsure, Rating::Wrong, Rating::Void].map(count),
        );
    }

    let share =
        |rating| Some(ratings.iter().filter(|(_, found)| *found == rating).count() as f64 / ratings.len() as f64);
    verdicts.at_least("share of right verdicts", share(Rating::Right), RIGHT_SHARE_MIN);
    verdicts.at_most("share of wrong verdicts", share(Rating::Wrong), WRONG_SHARE_MAX);
    verdicts.print();
    Ok(verdicts.failures)
}

fn measure(setting: &Setting) -> Result<Vec<Rating>> {
    let Setting { protocol, rtt_ms, transport } = *setting;
    let rtt = Duration::from_millis(rtt_ms);
    let workloads = workloads::of(protocol, rtt_ms);
    let profile = Profile { rtt, rate_mbps: Some(workloads[0].line_mbps), ..Profile::CLEAN };
    let world = World::on(TwoSites::build(Lab::new("verdicts")?, profile, 1)?);
    // A larger send buffer would take long to drain after an upload.
    world.sites.client.sysctl("net/ipv4/tcp_wmem", "4096 16384 262144")?;
    let server = Server::start(&world.sites, protocol, if transport == "kcp" { SERVER_DIRECT } else { SERVER })?;

    let mut ratings = vec![];
    for workload in workloads {
        let trial = Experiment { world: &world, server: &server, workload, rtt }.run().context(workload.name)?;
        println!("- {:?} at {rtt_ms} ms by {transport}: {}", trial.rating(), trial.describe());
        ratings.push(trial.rating());
    }
    Ok(ratings)
}

struct Experiment<'a> {
    world: &'a World,
    server: &'a Server,
    workload: Workload,
    rtt: Duration,
}

impl Experiment<'_> {
    fn run(&self) -> Result<Trial> {
        let mut job = self.start(1)?;
        let unrelieved = self.rate(&mut job)?;
        let flow = self.flow()?;

        let mut gains = vec![];
        for (cause, rate_factor, rtt) in [("path", 2, self.rtt), ("round_trips", 1, self.rtt / 2)] {
            self.set_link(rate_factor, rtt);
            thread::sleep(ADAPTATION_RTTS * self.rtt);
            gains.push((cause, self.rate(&mut job)? / unrelieved));
        }
        drop(job);

        if let Some(end) = self.workload.slowed {
            gains.push((end, self.rate(&mut self.start(2)?)? / unrelieved));
        }
        Ok(Trial { workload: self.workload, flow, gains })
    }

    fn set_link(&self, rate_factor: u64, rtt: Duration) {
        let profile = Profile { rtt, rate_mbps: Some(rate_factor * self.workload.line_mbps), ..Profile::CLEAN };
        self.world.sites.wan.iter().for_each(|wan| wan.change(|conditions| *conditions = profile.conditions()));
    }

    /// Starts the job on the unchanged link. Its slowed end works at `speed` times the usual.
    fn start(&self, speed: u64) -> Result<Process> {
        self.set_link(1, self.rtt);

        // What the previous job has left in the buffers would share the line with this one.
        let sites = &self.world.sites;
        wait_for_metric("the previous job has ended", 0, || {
            [&sites.london, &sites.tokyo].into_iter().map(|host| metric(host, "arctic_service_connections{", &[])).sum()
        });

        let work_ms = SLOW_WORK_RTTS * self.rtt.as_millis() as u64 / speed;
        let command = format!("RATE={} WORK={work_ms}; {}", SLOW_RATE * speed, self.workload.command);
        let job = self.server.spawn_client(&sites.client, &command)?;
        thread::sleep(WARM_UP + WARM_UP_RTTS * self.rtt);
        Ok(job)
    }

    /// Returns the bytes per second that reach the receiving host. A line of best fit is not misled by where a burst falls.
    fn rate(&self, job: &mut Process) -> Result<f64> {
        let sites = &self.world.sites;
        let receiver = if self.workload.is_download { &sites.client } else { &sites.server };
        let samples = receiver.run(|| -> Result<_> {
            let began = Instant::now();
            let mut samples = vec![];
            while began.elapsed() < MEASURED_FOR {
                samples.push((began.elapsed().as_secs_f64(), received_bytes()?));
                thread::sleep(SAMPLE_INTERVAL);
            }
            Ok(samples)
        })?;
        ensure!(job.ended()?.is_none(), "the job has ended: {}", self.server.shell.last_message());

        let middle = samples.iter().map(|(time, _)| time).sum::<f64>() / samples.len() as f64;
        let covariance: f64 = samples.iter().map(|(time, bytes)| (time - middle) * bytes).sum();
        Ok(covariance / samples.iter().map(|(time, _)| (time - middle).powi(2)).sum::<f64>())
    }

    fn flow(&self) -> Result<Value> {
        let newest: Vec<Value> = self.world.cluster.operator.json(&["flows", "--state", "open"])?;
        newest.into_iter().find(|flow| flow["protocol"] == "tcp").context("Arctic does not carry the job")
    }
}

/// Returns the bytes that the host of this thread has received from its gateway.
fn received_bytes() -> Result<f64> {
    let devices = fs::read_to_string("/proc/thread-self/net/dev")?;
    let line = devices.lines().find(|line| line.trim_start().starts_with("to-"));
    Ok(line.and_then(|line| line.split_whitespace().nth(1)).context("the host has no link to a gateway")?.parse()?)
}
