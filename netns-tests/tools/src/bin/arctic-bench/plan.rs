//! The benchmark's command line, which selects the WAN profiles, rivals, transports and measurements.

use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use arctic_links::Office;
use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};

use crate::check::Check;
use crate::links::{Link, Subject, read_traces};
use crate::methods::{CONGESTIONS, Method, SHAPER, TRANSPORTS};
use crate::programs::Program;
use crate::rivals::Rival;
use crate::table;
use crate::wireguard::WireGuard;

const PANTHEON: &str = "pantheon";
const IMPAIRED: &str = "impaired";
const QUICK_PROFILE: &str = "lossy";
const QUICK_RIVALS: [Rival; 3] = [Rival::Haproxy, Rival::Hysteria, Rival::HysteriaBrutal];
const QUICK_MEASURES: [Measure; 4] = [Measure::One, Measure::Four, Measure::New, Measure::Loaded];
/// The methods that a long download compares unless others are named.
const SUSTAINED_METHODS: [Method; 5] = [
    Method::Direct("cubic"),
    Method::Direct("bbr"),
    Method::Rival(Rival::Hysteria),
    Method::Arctic("tcp"),
    Method::Arctic("auto"),
];
/// The rivals that can carry an office. All but the last are compared unless others are named.
const OFFICE_RIVALS: [(&str, Method); 4] = [
    ("cubic", Method::Direct("cubic")),
    (SHAPER, Method::Shaper),
    ("hysteria2", Method::Rival(Rival::Hysteria)),
    ("bbr", Method::Direct("bbr")),
];

#[derive(Clone, Parser)]
#[command(
    about = "Compare Arctic with its rivals on long, lossy paths, emulated in network namespaces on this machine"
)]
pub(crate) struct Plan {
    /// WAN profiles to measure. `impaired` selects those from `jitter` to `rate-steps`, and `pantheon` six calibrated
    /// paths. Without a profile, a trace or generated links, all profiles except those six are measured
    #[arg(value_parser = profiles())]
    profiles: Vec<String>,
    /// Recorded links to measure. Each line of a file is one step: its length in ms, the rate in Mbit/s, the one-way
    /// delay in ms, and the loss in percent
    #[arg(long, value_name = "FILE", num_args = 1..)]
    trace: Vec<PathBuf>,
    /// Size of the queue of each recorded link, instead of 250 ms at its mean rate
    #[arg(long, value_name = "PACKETS", requires = "trace", value_parser = clap::value_parser!(u32).range(1..))]
    pub queue_packets: Option<u32>,
    /// Number of random links to measure
    #[arg(long, value_name = "N")]
    #[arg(group = "random")]
    pub generated: Option<u32>,
    /// Seed of the first random link, or of the faults; a fresh one by default
    #[arg(long, requires = "random", default_value_t = fresh_seed(), hide_default_value = true)]
    pub seed: u32,
    /// Length of a long download or of a call; 30 by default, and 40 for a download on a link whose rate changes
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub seconds: Option<u32>,
    /// Share of the processors that measurements may be expected to use when they run at the same time. With 0, they
    /// run one at a time
    #[arg(long, value_name = "PERCENT", default_value = "70")]
    load: u16,
    /// Rivals to compare with; all by default, and cubic, bbr and hysteria2 for a long download. cubic and bbr are
    /// direct connections. haproxy has no TLS and runs only on the `clean` profile, and shaper only with --office and
    /// --senders
    #[arg(long, value_name = "RIVAL", value_delimiter = ',', num_args = 1.., value_parser = rivals())]
    with: Vec<String>,
    /// Arctic transports to measure; all by default, and tcp and auto for a long download
    #[arg(long, value_delimiter = ',', num_args = 1.., value_parser = TRANSPORTS)]
    transports: Vec<String>,
    /// Measurements to run; all except `pause` by default. Goals that need other measurements are not reported
    #[arg(long, value_name = "MEASURE", value_delimiter = ',', num_args = 1..)]
    only: Vec<Measure>,
    /// Measure the main figures once on the `lossy` profile, against the three strongest rivals (about 3 minutes)
    #[arg(long)]
    pub quick: bool,
    /// How many times to measure each throughput. The tables show the median, minimum and maximum
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"))]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub runs: u32,
    /// Measure a call beside transfers and pages instead, with auto against cubic, shaper and hysteria2. --generated
    /// draws the traffic too, and --trace takes pairs of files, up and then down. Without either, all names are the default
    #[arg(long, value_name = "NAME", num_args = 0.., value_parser = offices())]
    #[arg(conflicts_with_all = ["profiles", "queue_packets", "only", "quick", "senders", "uplinks"])]
    pub office: Option<Vec<String>>,
    /// Measure this many peers that send through one bottleneck instead, alone and beside a call; 3, 6 and 20 by default
    #[arg(long, value_name = "N", num_args = 0.., value_parser = clap::value_parser!(u8).range(2..=50))]
    #[arg(conflicts_with_all = ["profiles", "trace", "generated", "only", "quick", "uplinks"])]
    pub senders: Option<Vec<u8>>,
    /// Measure real programs instead, with auto against plain routing with and without the link's loss; all by default.
    /// Without a profile or generated links, the link has 20 Mbit/s, an RTT of 160 ms and 1 % loss each way
    #[arg(long, value_name = "NAME", value_delimiter = ',', num_args = 0..)]
    #[arg(conflicts_with_all = ["trace", "with", "transports", "only", "quick", "load"])]
    #[arg(conflicts_with_all = ["office", "senders", "uplinks", "soak"])]
    pub programs: Option<Vec<Program>>,
    /// Score a voice call beside each program's download instead. With a VPN, the call runs inside it.
    #[arg(long, requires = "programs")]
    pub call: bool,
    /// Measure instead what the gateways spend on a transfer, a packet that no route matches (`bystander`) and a new
    /// connection, or what two servers spend on `up --inline` (`inline`); all cases by default
    #[arg(long, value_name = "CASE", num_args = 0.., value_parser = crate::cost::names())]
    #[arg(conflicts_with_all = ["profiles", "trace", "generated", "with", "transports", "only"])]
    #[arg(conflicts_with_all = ["office", "senders", "programs", "uplinks", "soak"])]
    pub cost: Option<Vec<String>>,
    /// The `arctic` program of an earlier release, with which `--cost connection` and `--cost early-acks-cost` compare this build
    #[arg(long, value_name = "PROGRAM", requires = "cost")]
    pub earlier: Option<PathBuf>,
    /// Count how often `arctic flows` names a planted bottleneck instead, on this many random links; 20 by default
    #[arg(long, value_name = "N", group = "random", num_args = 0..=1, default_missing_value = "20")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    #[arg(conflicts_with_all = ["profiles", "trace", "with", "transports", "only", "quick", "cost"])]
    #[arg(conflicts_with_all = ["office", "senders", "programs", "uplinks"])]
    pub waits: Option<u32>,
    /// Test the verdicts of `arctic flows` on real programs instead, by relieving each cause; all protocols by default.
    /// With --quick, each protocol runs at only one RTT for each transport
    #[arg(long, value_name = "PROTOCOL", value_delimiter = ',', num_args = 0..)]
    #[arg(conflicts_with_all = ["profiles", "trace", "random", "with", "transports", "only", "cost"])]
    #[arg(conflicts_with_all = ["office", "senders", "programs", "uplinks"])]
    pub interventions: Option<Vec<crate::jobs::Protocol>>,
    /// Measure scp, rsync, git, SMB and PostgreSQL instead, and what the programs' own remedies gain
    #[arg(long, conflicts_with = "interventions")]
    #[arg(conflicts_with_all = ["profiles", "trace", "random", "with", "transports", "only", "quick", "cost"])]
    #[arg(conflicts_with_all = ["office", "senders", "programs", "uplinks"])]
    pub jobs: bool,
    /// Measure idle fleets of this many sites instead; 10, 25 and 50 by default
    #[arg(long, value_name = "N", num_args = 0.., value_parser = clap::value_parser!(u8).range(10..=100), exclusive = true)]
    pub fleet: Option<Vec<u8>>,
    /// Check the traffic of six sites through this many random faults instead
    #[arg(long, value_name = "FAULTS", group = "random")]
    pub soak: Option<u32>,
    /// Measure a download, against Multipath TCP, and a call over several uplinks instead. Up to three recorded links
    /// are also measured together, for 60 seconds unless --seconds is given
    #[arg(long, value_name = "FILE", num_args = 0..=3)]
    pub uplinks: Option<Vec<PathBuf>>,
    /// Check Arctic's own performance claims instead of comparing it with rivals, and fail if one is missed; all groups
    /// by default
    #[arg(long, value_name = "GROUP", value_delimiter = ',', num_args = 0.., exclusive = true)]
    pub check: Option<Vec<Check>>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Measure {
    /// One long download with an echo beside it (impaired, recorded and generated links; others only if this is named)
    Sustained,
    /// Throughput and CPU cost of one flow
    One,
    /// Bytes sent on the WAN per byte delivered
    Wire,
    /// Throughput in the first second of a flow that follows an earlier flow
    First,
    /// Throughput of auto in the first second after both agents restart
    Restart,
    /// Throughput of auto in the first second after 10 idle minutes
    Pause,
    /// Total throughput of four parallel flows
    Four,
    /// Latency of new connections
    New,
    /// Latency of requests on open connections
    Kept,
    /// Latency of requests on open connections during four bulk downloads
    Loaded,
    /// All three latency measurements: `new`, `kept` and `loaded`
    Latency,
    /// Time that auto needs to fall back after UDP is blocked
    Blocked,
    /// Throughput and CPU cost of one flow through a relaying agent (`clean` profile)
    Relayed,
    /// Memory use of 10,000 idle flows (`clean` profile)
    Idle,
    /// Failures at 2,000 new connections per second (`clean` profile)
    Crowd,
    /// The highest rate of new connections from 32 clients (`clean` profile)
    Rate,
    /// Fairness towards a competing direct CUBIC flow (`shared` profile)
    Fair,
    /// Other people's pages and downloads beside a far download, on four office lines (`shared` profile)
    Neighbours,
    /// Fairness between two flows through Arctic (`shared` profile)
    Pair,
    /// Throughput of auto and tcp where UDP is throttled (`throttled` profile)
    Throttled,
    /// Time to download 100 MB (`uneven` profile)
    File,
    /// Peak UDP throughput and CPU cost of the IP tunnel (`tunnel` profile)
    Datagrams,
    /// Loss that remains after the IP tunnel's repair at 5 % packet loss (`tunnel` profile)
    Repair,
    /// Gaps and late packets of a call over uplinks that fail (--uplinks)
    Call,
}

impl Plan {
    pub(crate) fn of_one_run(&self) -> Plan {
        Plan { runs: 1, ..self.clone() }
    }

    pub(crate) fn print_preamble(&self, legend: &str) -> Result<()> {
        println!("{}; runs: {}\n\n{legend}", table::machine()?, self.runs);
        if let Some(count) = self.generated {
            println!("\nTo repeat the generated links, pass --generated {count} --seed {}.", self.seed);
        }
        Ok(())
    }

    fn seeds(&self) -> impl Iterator<Item = u64> {
        (u64::from(self.seed)..).take(self.generated.unwrap_or(0) as usize)
    }

    pub(crate) fn offices(&self) -> Result<Vec<Office>> {
        self.check_office_rivals()?;
        ensure!(self.trace.len().is_multiple_of(2), "an office needs a trace for each direction; pass --trace UP DOWN");
        let mut offices = Office::named();
        offices.retain(|office| self.office.iter().flatten().any(|name| *name == office.link.name));
        offices
            .extend(read_traces(&self.trace)?.chunks(2).map(|pair| Office::recorded(pair[0].clone(), pair[1].clone())));
        offices.extend(self.seeds().map(Office::generated));
        Ok(if offices.is_empty() { Office::named() } else { offices })
    }

    pub(crate) fn check_office_rivals(&self) -> Result<()> {
        let known = [&OFFICE_RIVALS.map(|(name, _)| name)[..], &["direct", "none"]].concat();
        for name in &self.with {
            ensure!(
                known.contains(&name.as_str()),
                "--office and --senders cannot measure {name}; choose from {}",
                known.join(", ")
            );
        }
        Ok(())
    }

    /// Returns the rivals, and then Arctic's transports.
    pub(crate) fn office_methods(&self) -> Vec<Method> {
        let is_chosen = |name| if self.with.is_empty() { name != "bbr" } else { self.is_with(name) };
        let rivals = OFFICE_RIVALS.into_iter().filter(|(name, _)| is_chosen(*name));
        rivals.map(|(_, method)| method).chain(self.office_transports()).collect()
    }

    pub(crate) fn office_transports(&self) -> impl Iterator<Item = Method> {
        self.transports().filter(|method| !self.transports.is_empty() || *method == Method::Arctic("auto"))
    }

    pub(crate) fn office_window(&self) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(30).into())
    }

    pub(crate) fn links(&self) -> Result<Vec<Link>> {
        ensure!(
            !self.with.iter().any(|name| name == SHAPER),
            "the shaper runs only beside a call; add --office or --senders"
        );
        ensure!(!self.only.contains(&Measure::Call), "--only call is a measurement of uplinks; add --uplinks");
        let mut links: Vec<Link> = self.profiles.iter().flat_map(|name| named(name)).collect();
        for file in &self.trace {
            links.push(Link::recorded(file, self.queue_packets).with_context(|| format!("{}", file.display()))?);
        }
        links.extend(self.seeds().map(if self.programs.is_some() {
            Link::generated_for_programs
        } else {
            Link::generated
        }));
        Ok(match links[..] {
            [] if self.programs.is_some() => vec![Link::for_programs()],
            [] if self.quick => named(QUICK_PROFILE),
            [] => Link::usual().into_iter().chain(Link::impaired()).collect(),
            _ => links,
        })
    }

    /// Returns a copy of the link for each run. The runs differ in their random losses and delays.
    pub(crate) fn seeded(&self, link: &Link) -> impl Iterator<Item = Link> {
        (1..=self.runs).map(|run| Link { seed: run.into(), ..link.clone() })
    }

    /// Returns how many processors the measurements that run at the same time may keep busy.
    pub(crate) fn processors(&self) -> f64 {
        std::thread::available_parallelism().map_or(1, usize::from) as f64 * f64::from(self.load) / 100.0
    }

    pub(crate) fn is_sustained_on(&self, link: &Link) -> bool {
        match link.subject {
            Subject::Sustained => self.only.is_empty() || self.only.contains(&Measure::Sustained),
            _ => self.only.contains(&Measure::Sustained) && !link.is_clean(),
        }
    }

    pub(crate) fn is_only_sustained(&self) -> bool {
        self.only == [Measure::Sustained]
    }

    pub(crate) fn sustained_methods(&self) -> Vec<Method> {
        let is_named = |method: &Method| match method {
            Method::Arctic(_) => !self.transports.is_empty(),
            _ => !self.with.is_empty(),
        };
        self.wan_methods().filter(|method| is_named(method) || SUSTAINED_METHODS.contains(method)).collect()
    }

    pub(crate) fn sustained_window(&self, link: &Link) -> Duration {
        Duration::from_secs(self.seconds.unwrap_or(if link.emulated.trace.is_some() { 40 } else { 30 }).into())
    }

    pub(crate) fn methods(&self, link: &Link) -> Vec<Method> {
        if link.is_clean() { self.chosen_methods().collect() } else { self.wan_methods().collect() }
    }

    fn wan_methods(&self) -> impl Iterator<Item = Method> {
        self.chosen_methods().filter(|method| *method != Method::Rival(Rival::PlainHaproxy))
    }

    fn chosen_methods(&self) -> impl Iterator<Item = Method> {
        let direct = CONGESTIONS.into_iter().filter(|name| self.is_with(name)).map(Method::Direct);
        let rivals = Rival::ALL.into_iter().filter(|rival| self.is_with(rival.name()));
        direct.chain(rivals.map(Method::Rival)).chain(self.transports())
    }

    pub(crate) fn transports(&self) -> impl Iterator<Item = Method> {
        let chosen = |name: &&str| self.transports.is_empty() || self.transports.iter().any(|other| other == name);
        TRANSPORTS.into_iter().filter(chosen).map(Method::Arctic)
    }

    pub(crate) fn is_with(&self, name: &str) -> bool {
        match &self.with[..] {
            [] => !self.quick || QUICK_RIVALS.map(Rival::name).contains(&name),
            names => names.iter().any(|other| other == name || other == "direct" && CONGESTIONS.contains(&name)),
        }
    }

    pub(crate) fn has(&self, measure: Measure) -> bool {
        let is_latency = matches!(measure, Measure::New | Measure::Kept | Measure::Loaded);
        match &self.only[..] {
            [] if self.quick => QUICK_MEASURES.contains(&measure),
            [] => measure != Measure::Pause,
            only => only.contains(&measure) || is_latency && only.contains(&Measure::Latency),
        }
    }

    pub(crate) fn four_flows_window(&self) -> Duration {
        Duration::from_secs(if self.quick { 5 } else { 8 })
    }

    pub(crate) fn latency_window(&self) -> Duration {
        Duration::from_secs(if self.quick { 2 } else { 5 })
    }
}

fn fresh_seed() -> u32 {
    RandomState::new().hash_one(()) as u32
}

fn all_links() -> impl Iterator<Item = Link> {
    Link::usual().into_iter().chain(Link::impaired()).chain(Link::pantheon())
}

fn named(name: &str) -> Vec<Link> {
    match name {
        PANTHEON => Link::pantheon(),
        IMPAIRED => Link::impaired(),
        _ => all_links().filter(|link| link.name() == name).collect(),
    }
}

fn profiles() -> PossibleValuesParser {
    // The parser keeps its values for the life of the process.
    all_links().map(|link| &*link.emulated.name.leak()).chain([IMPAIRED, PANTHEON]).into()
}

fn offices() -> PossibleValuesParser {
    Office::named().into_iter().map(|office| &*office.link.name.leak()).into()
}

fn rivals() -> PossibleValuesParser {
    [&["none", "direct", SHAPER][..], &CONGESTIONS, &Rival::ALL.map(Rival::name), &WireGuard::ALL.map(WireGuard::name)]
        .concat()
        .into()
}
