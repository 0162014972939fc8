//! What a byte costs the gateways, beside HAProxy with TLS and a current wireguard-go.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use netns_tests::bulk;
use netns_tests::cgroup::ProcessorLimit;
use netns_tests::datagram::{DatagramService, stream};
use netns_tests::lab::{Process, processor_time, resident_kib};
use netns_tests::topology::{Profile, SERVER, at};
use netns_tests::world::BULK_PORT;

use crate::figures::{Figure, Figures};
use crate::laboratory::Laboratory;
use crate::links::{Link, Subject};
use crate::methods::Method;
use crate::plan::Plan;
use crate::rivals::Rival;
use crate::table::{self, Row, Side};
use crate::tunnel::wait_until_tunnelled;
use crate::verdicts::Verdicts;
use crate::wireguard::WireGuard;

/// The length of each transfer. The first is a warm-up, in which congestion control finds the rate and `auto` judges the
/// processor, so it counts only in its own column.
const WINDOW: Duration = Duration::from_secs(5);
const SINK: SocketAddr = at(SERVER, 5001);
const COLUMNS: [(&str, Figure); 5] = [
    ("first Mbit/s", Figure::FirstTransfer),
    ("Mbit/s", Figure::One),
    ("CPU s/GB", Figure::SecondsPerGb),
    ("wake-ups/MB", Figure::WakeUpsPerMb),
    ("memory MiB", Figure::MemoryMib),
];

#[derive(Clone, Copy, PartialEq)]
enum Carrier {
    Arctic(&'static str),
    Haproxy,
    WireGuard,
}

/// What Arctic's figure must be, as a ratio to the rival's.
enum Goal {
    CostAtMost(f64),
    RateAtLeast(f64),
}

pub(crate) struct Case {
    pub profile: Profile,
    has_offloads: bool,
    /// Whether the traffic is UDP in batches, as from a QUIC server, instead of one TCP download.
    is_udp: bool,
    /// The share of a core to which each gateway's programs are confined, in percent.
    confined_to: Option<u32>,
    /// Arctic, and the rival with which its goal compares it.
    carriers: [Carrier; 2],
    goal: Goal,
}

pub(crate) fn cases() -> [Case; 7] {
    use {Carrier::*, Goal::*};
    let veth = |name| Profile { name, ..Profile::CLEAN };
    let line = |name, mbps, ms| Profile { rate_mbps: Some(mbps), rtt: Duration::from_millis(ms), ..veth(name) };
    let case = |profile, transport, rival, goal| Case {
        profile,
        has_offloads: false,
        is_udp: false,
        confined_to: None,
        carriers: [Arctic(transport), rival],
        goal,
    };
    [
        case(line("home", 100, 30), "auto", Haproxy, CostAtMost(1.0)),
        case(line("gigabit", 1000, 20), "auto", Haproxy, CostAtMost(1.0)),
        Case { has_offloads: true, ..case(line("server", 10_000, 10), "auto", Haproxy, RateAtLeast(1.0)) },
        Case { has_offloads: true, ..case(veth("kcp"), "kcp", Haproxy, CostAtMost(1.0)) },
        Case { has_offloads: true, is_udp: true, ..case(veth("udp"), "tcp", WireGuard, RateAtLeast(2.0)) },
        case(veth("bare"), "tcp", Haproxy, RateAtLeast(1.0)),
        Case { confined_to: Some(20), ..case(line("router", 1000, 30), "auto", WireGuard, RateAtLeast(1.5)) },
    ]
}

pub(crate) fn compare(case: &Case, plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let mut link = Link { has_offloads: case.has_offloads, ..Link::new(case.profile, Subject::Flows) };
    link.description += if case.has_offloads { ", with offloads" } else { ", without offloads" };
    link.description += if case.is_udp { ", UDP in batches" } else { ", one TCP download" };
    link.description.extend(case.confined_to.map(|percent| format!(", {percent} % of a core for each gateway")));
    link.print_heading();
    let mut contenders =
        case.carriers.iter().map(|carrier| Contender::start(case, &link, *carrier)).collect::<Result<Vec<_>>>()?;
    // The runs take turns, so that other load on the machine affects both programs equally.
    for _ in 0..plan.runs {
        contenders.iter_mut().try_for_each(|contender| contender.measure(case))?;
    }
    let rows = Vec::from_iter(contenders.iter().map(Contender::row));
    table::print(&COLUMNS, &rows);
    let ratio = |figure| Some(rows[0].figures.median(figure)? / rows[1].figures.median(figure)?);
    let pair = format!("{} / {}", rows[0].name, rows[1].name);
    match case.goal {
        Goal::CostAtMost(most) => verdicts.at_most(format!("CPU cost of {pair}"), ratio(Figure::SecondsPerGb), most),
        Goal::RateAtLeast(least) => verdicts.at_least(format!("throughput of {pair}"), ratio(Figure::One), least),
    }
    Ok(())
}

struct Contender {
    carrier: Carrier,
    figures: Figures,
    processes: Vec<u32>,
    _tunnels: Vec<Process>,
    laboratory: Laboratory,
    _limits: Vec<ProcessorLimit>,
}

impl Contender {
    fn start(case: &Case, link: &Link, carrier: Carrier) -> Result<Contender> {
        let method = match carrier {
            Carrier::Arctic(transport) => Method::Arctic(transport),
            Carrier::Haproxy => Method::Rival(Rival::Haproxy),
            Carrier::WireGuard => Method::Direct("cubic"),
        };
        let mut laboratory = Laboratory::build(link, method)?;
        let sites = &laboratory.sites;
        if link.is_clean() && !case.has_offloads {
            for (gateway, device) in [(&sites.london, "to-tokyo"), (&sites.tokyo, "to-london")] {
                gateway.sh(&format!("ethtool -K {device} tx off sg off tso off gso off gro off"))?;
            }
        }
        let tunnels = if carrier == Carrier::WireGuard { WireGuard::SingBox.start(sites)? } else { vec![] };
        if carrier != Carrier::Haproxy {
            wait_until_tunnelled(sites)?;
        }
        let processes = Vec::from_iter(tunnels.iter().map(Process::pid).chain(laboratory.processes()));
        let confine = |percent| processes.iter().map(move |process| ProcessorLimit::confine(*process, percent));
        let limits = case.confined_to.into_iter().flat_map(confine).collect::<Result<_>>()?;
        let mut contender = Contender {
            carrier,
            figures: Figures::default(),
            processes,
            _tunnels: tunnels,
            laboratory,
            _limits: limits,
        };
        let first_mbps = contender.transfer(case)?;
        contender.figures.add(Figure::FirstTransfer, first_mbps);
        Ok(contender)
    }

    /// Returns the throughput in Mbit/s.
    fn transfer(&self, case: &Case) -> Result<f64> {
        let (laboratory, client) = (&self.laboratory, self.laboratory.client());
        if case.is_udp {
            let sink = DatagramService::udp_sink(&laboratory.sites.server, SINK)?;
            return Ok(stream(client, &sink, SINK, 1200, 32, WINDOW)?.mbps);
        }
        let server =
            if self.carrier == Carrier::Haproxy { laboratory.method.server(BULK_PORT) } else { at(SERVER, BULK_PORT) };
        Ok(bulk::download(client, server, "cubic", WINDOW)?.mbps)
    }

    fn measure(&mut self, case: &Case) -> Result<()> {
        self.laboratory.wait_for_quiet()?;
        let before = (processor_time(&self.processes)?, wake_ups(&self.processes)?);
        let mbps = self.transfer(case)?;
        let (spent, woken) =
            (processor_time(&self.processes)? - before.0, wake_ups(&self.processes)?.saturating_sub(before.1));
        let megabytes = mbps / 8.0 * WINDOW.as_secs_f64();
        self.figures.add(Figure::One, mbps);
        self.figures.add(Figure::SecondsPerGb, spent.as_secs_f64() * 1e3 / megabytes);
        self.figures.add(Figure::WakeUpsPerMb, woken as f64 / megabytes);
        self.figures.keep_max(Figure::MemoryMib, resident_kib(&self.processes)? as f64 / 1024.0);
        Ok(())
    }

    fn row(&self) -> Row<'_> {
        let (name, side) = match self.carrier {
            Carrier::Arctic(_) => (self.laboratory.method.name(), Side::Arctic),
            Carrier::Haproxy => (self.laboratory.method.name(), Side::Rival),
            Carrier::WireGuard => (WireGuard::SingBox.name().to_owned(), Side::Rival),
        };
        Row { name, side, figures: &self.figures }
    }
}

/// Returns how often the present threads of these processes have gone to sleep.
fn wake_ups(processes: &[u32]) -> Result<u64> {
    let mut count = 0;
    for process in processes {
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            // A thread may end while the others are read.
            let Ok(status) = fs::read_to_string(thread?.path().join("status")) else { continue };
            let switches = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            count += switches.context("a thread's status file has no context switches")?.trim().parse::<u64>()?;
        }
    }
    Ok(count)
}
