//! The benchmark's command line, which selects the WAN profiles, rivals, transports and measurements.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};

use crate::check::Check;
use crate::links::Link;
use crate::methods::{CONGESTIONS, Method, TRANSPORTS};
use crate::rivals::Rival;
use crate::wireguard::WireGuard;

const PANTHEON: &str = "pantheon";
const QUICK_PROFILE: &str = "lossy";
const QUICK_RIVALS: [Rival; 3] = [Rival::Haproxy, Rival::Hysteria, Rival::HysteriaBrutal];
const QUICK_MEASURES: [Measure; 4] = [Measure::One, Measure::Four, Measure::New, Measure::Loaded];

#[derive(Clone, Parser)]
#[command(
    about = "Compare Arctic with its rivals on long, lossy paths, emulated in network namespaces on this machine"
)]
pub struct Plan {
    /// WAN profiles to measure. The default is all except the six calibrated paths that `pantheon` selects
    #[arg(value_parser = profiles())]
    profiles: Vec<String>,
    /// Rivals to compare with; all by default. cubic and bbr are direct connections. haproxy has no TLS and runs only
    /// on the `clean` profile
    #[arg(long, value_name = "RIVAL", value_delimiter = ',', num_args = 1.., value_parser = rivals())]
    with: Vec<String>,
    /// Arctic transports to measure; all by default
    #[arg(long, value_delimiter = ',', num_args = 1.., value_parser = TRANSPORTS)]
    transports: Vec<String>,
    /// Measurements to run; all except `pause` by default. Goals that need other measurements are not reported
    #[arg(long, value_name = "MEASURE", value_delimiter = ',', num_args = 1..)]
    only: Vec<Measure>,
    /// Measure the main figures once on the `lossy` profile, against the three strongest rivals (about 3 minutes)
    #[arg(long)]
    quick: bool,
    /// How many times to measure each throughput. The tables show the median, minimum and maximum
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"))]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub runs: u32,
    /// Check Arctic's own performance claims instead of comparing it with rivals, and fail if one is missed; all groups
    /// by default
    #[arg(long, value_name = "GROUP", value_delimiter = ',', num_args = 0.., exclusive = true)]
    pub check: Option<Vec<Check>>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum Measure {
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
    /// Memory use of 10,000 idle flows (`clean` profile)
    Idle,
    /// Failures at 2,000 new connections per second (`clean` profile)
    Crowd,
    /// Fairness towards a competing direct CUBIC flow (`shared` profile)
    Fair,
    /// Fairness between two flows through Arctic (`shared` profile)
    Pair,
    /// Time to download 100 MB (`uneven` profile)
    File,
    /// Peak UDP throughput and CPU cost of the IP tunnel (`tunnel` profile)
    Datagrams,
    /// Loss that remains after the IP tunnel's repair at 5 % packet loss (`tunnel` profile)
    Repair,
}

impl Plan {
    pub fn of_one_run(&self) -> Plan {
        Plan { runs: 1, ..self.clone() }
    }

    pub fn links(&self) -> Vec<Link> {
        match &self.profiles[..] {
            [] if self.quick => named(QUICK_PROFILE),
            [] => Link::usual(),
            names => names.iter().flat_map(|name| named(name)).collect(),
        }
    }

    pub fn methods(&self, link: &Link) -> Vec<Method> {
        let direct = CONGESTIONS.into_iter().filter(|name| self.is_with(name)).map(Method::Direct);
        let rivals = Rival::ALL.into_iter().filter(|rival| self.is_with(rival.name()));
        let rivals = rivals.filter(|rival| *rival != Rival::PlainHaproxy || link.is_clean());
        direct.chain(rivals.map(Method::Rival)).chain(self.transports()).collect()
    }

    pub fn transports(&self) -> impl Iterator<Item = Method> {
        let chosen = |name: &&str| self.transports.is_empty() || self.transports.iter().any(|other| other == name);
        TRANSPORTS.into_iter().filter(chosen).map(Method::Arctic)
    }

    pub fn is_with(&self, name: &str) -> bool {
        match &self.with[..] {
            [] => !self.quick || QUICK_RIVALS.map(Rival::name).contains(&name),
            names => names.iter().any(|other| other == name || other == "direct" && CONGESTIONS.contains(&name)),
        }
    }

    pub fn has(&self, measure: Measure) -> bool {
        let is_latency = matches!(measure, Measure::New | Measure::Kept | Measure::Loaded);
        match &self.only[..] {
            [] if self.quick => QUICK_MEASURES.contains(&measure),
            [] => measure != Measure::Pause,
            only => only.contains(&measure) || is_latency && only.contains(&Measure::Latency),
        }
    }

    pub fn four_flows_window(&self) -> Duration {
        Duration::from_secs(if self.quick { 5 } else { 8 })
    }

    pub fn latency_window(&self) -> Duration {
        Duration::from_secs(if self.quick { 2 } else { 5 })
    }
}

fn all_links() -> impl Iterator<Item = Link> {
    Link::usual().into_iter().chain(Link::pantheon())
}

fn named(name: &str) -> Vec<Link> {
    if name == PANTHEON { Link::pantheon() } else { all_links().filter(|link| link.name == name).collect() }
}

fn profiles() -> PossibleValuesParser {
    all_links().map(|link| link.name).chain([PANTHEON]).into()
}

fn rivals() -> PossibleValuesParser {
    [&["none", "direct"][..], &CONGESTIONS, &Rival::ALL.map(Rival::name), &WireGuard::ALL.map(WireGuard::name)]
        .concat()
        .into()
}
