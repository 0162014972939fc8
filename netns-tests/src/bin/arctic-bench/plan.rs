//! The command line, and what it asks for.

use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};

use crate::check::Check;
use crate::links::Link;
use crate::rivals::Rival;
use crate::ways::{CONGESTIONS, TRANSPORTS, Way};
use crate::wireguard::WireGuard;

const PANTHEON: &str = "pantheon";
const QUICK_PROFILE: &str = "lossy";
const QUICK_RIVALS: [Rival; 3] = [Rival::Haproxy, Rival::Hysteria, Rival::HysteriaBrutal];
const QUICK_MEASURES: [Measure; 4] = [Measure::One, Measure::Four, Measure::New, Measure::Loaded];

#[derive(Clone, Parser)]
#[command(about = "Arctic beside its rivals on long, lossy paths; in network namespaces of this machine")]
pub struct Plan {
    /// Kinds of WAN; by default all but the six that `pantheon` names
    #[arg(value_parser = profiles())]
    profiles: Vec<String>,
    /// Who runs beside Arctic, all by default; cubic and bbr are direct, haproxy has no TLS and runs on `clean` alone
    #[arg(long, value_name = "RIVAL", value_delimiter = ',', num_args = 1.., value_parser = rivals())]
    with: Vec<String>,
    /// Transports of Arctic, all by default
    #[arg(long, value_delimiter = ',', num_args = 1.., value_parser = TRANSPORTS)]
    transports: Vec<String>,
    /// What is measured, by default all but `pause`; goals without figures are left out
    #[arg(long, value_name = "MEASURE", value_delimiter = ',', num_args = 1..)]
    only: Vec<Measure>,
    /// 3 minutes: one short run of the main figures over `lossy`, beside the three strongest rivals
    #[arg(long)]
    quick: bool,
    /// Times that each throughput is measured; the median is shown, and the spread
    #[arg(long, default_value = "3", default_value_if("quick", "true", "1"))]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub runs: u32,
    /// Check Arctic's claims about real speed instead of comparing it with rivals, and fail if one is missed; all by default
    #[arg(long, value_name = "GROUP", value_delimiter = ',', num_args = 0.., exclusive = true)]
    pub check: Option<Vec<Check>>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub enum Measure {
    /// One flow, and its processor time (F1, F2, F8, F9, F12)
    One,
    /// Bytes on the WAN (F10)
    Wire,
    /// The first second of a flow that follows another one (F3)
    First,
    /// The same by auto after a restart of both agents (F3)
    Restart,
    /// The same by auto after 10 idle minutes (F3)
    Pause,
    /// Four flows (F2, F12)
    Four,
    /// New connections (F5, F9)
    New,
    /// Connections that are kept open (F9)
    Kept,
    /// The same beside four flows (F7)
    Loaded,
    /// new, kept and loaded
    Latency,
    /// auto once UDP is blocked (F12)
    Blocked,
    /// On clean: 10,000 idle flows (F11)
    Idle,
    /// On clean: 2,000 new connections a second (F11)
    Crowd,
    /// On shared: a flow beside a direct one by cubic (F6)
    Fair,
    /// On shared: two flows of Arctic (F6)
    Pair,
    /// On uneven: 100 MB (F4)
    File,
    /// On tunnel: as many datagrams as it takes (F8, F9)
    Datagrams,
    /// On tunnel: what stays lost of 5 %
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

    pub fn ways(&self, link: &Link) -> Vec<Way> {
        let direct = CONGESTIONS.into_iter().filter(|name| self.is_with(name)).map(Way::Direct);
        let rivals = Rival::ALL.into_iter().filter(|rival| self.is_with(rival.name()));
        let rivals = rivals.filter(|rival| *rival != Rival::PlainHaproxy || link.is_clean());
        direct.chain(rivals.map(Way::Rival)).chain(self.transports()).collect()
    }

    pub fn transports(&self) -> impl Iterator<Item = Way> {
        let chosen = |name: &&str| self.transports.is_empty() || self.transports.iter().any(|other| other == name);
        TRANSPORTS.into_iter().filter(chosen).map(Way::Arctic)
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
