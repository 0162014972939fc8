//! Measures the peak UDP throughput and the CPU cost of the IP tunnel and its rivals, from the client to the server.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use netns_tests::datagram::{DatagramService, ask_udp, stream};
use netns_tests::lab::{Process, processor_time, resident_kib};
use netns_tests::topology::{SERVER, TOKYO_LAN, TwoSites, at};
use netns_tests::world::{DNS, SHORT};

use crate::figures::{Figure, Figures};
use crate::laboratory::{Laboratory, until_ready};
use crate::links::Link;
use crate::methods::{CONGESTIONS, Method};
use crate::plan::{Measure, Plan};
use crate::table::{self, Row, Side};
use crate::verdicts::Verdicts;
use crate::wireguard::WireGuard;

/// The Arctic service through which the IP tunnel is measured. Its transport does not matter, because datagrams always
/// use the IP tunnel.
pub(crate) const ARCTIC: Method = Method::Arctic("tcp");
const DIRECT: Method = Method::Direct("cubic");
const SINK: SocketAddr = at(SERVER, 5001);
const DATAGRAM_BYTES: u16 = 1200;
/// The numbers of datagrams that the sender passes per system call: one, or a GSO batch as QUIC servers send.
const BATCH_SIZES: [u16; 2] = [1, 32];
const WINDOW: Duration = Duration::from_secs(5);
const COLUMNS: [(&str, Figure); 5] = [
    ("Mbit/s, 1 datagram per syscall", Figure::Datagrams(BATCH_SIZES[0])),
    ("CPU s/GB", Figure::DatagramSecondsPerGb(BATCH_SIZES[0])),
    ("Mbit/s, 32 datagrams per syscall", Figure::Datagrams(BATCH_SIZES[1])),
    ("CPU s/GB", Figure::DatagramSecondsPerGb(BATCH_SIZES[1])),
    ("memory MiB", Figure::MemoryMib),
];

pub(crate) fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    if plan.has(Measure::Datagrams) {
        verdicts.attempt("datagrams", |verdicts| compare(link, plan, verdicts));
    }
}

pub(crate) fn wait_until_tunnelled(sites: &TwoSites) -> Result<()> {
    let _mirror = DatagramService::udp_mirror(&sites.server, at(SERVER, DNS))?;
    until_ready(|| {
        ensure!(
            ask_udp(&sites.client, at(SERVER, DNS), b"?", SHORT)? == TOKYO_LAN,
            "datagrams do not go through the tunnel"
        );
        Ok(())
    })
}

fn compare(link: &Link, plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let mut contenders = vec![];
    if CONGESTIONS.iter().any(|name| plan.is_with(name)) {
        contenders.push(Contender::new("direct", Side::Ceiling, vec![], Laboratory::build(link, DIRECT)?)?);
    }
    for rival in WireGuard::ALL.into_iter().filter(|rival| plan.is_with(rival.name())) {
        let laboratory = Laboratory::build(link, DIRECT)?;
        contenders.push(Contender::new(rival.name(), Side::Rival, rival.start(&laboratory.sites)?, laboratory)?);
    }
    contenders.push(Contender::new("arctic", Side::Arctic, vec![], Laboratory::build(link, ARCTIC)?)?);
    for batch in BATCH_SIZES {
        // Interleave the runs, so that other load on the machine affects all methods equally.
        for _ in 0..plan.runs {
            contenders.iter_mut().try_for_each(|contender| contender.measure(batch))?;
        }
    }

    let rows: Vec<Row> = contenders.iter().map(Contender::row).collect();
    table::print(&COLUMNS, &rows);
    let against = |figure| {
        let (rival, best) = table::best_rival(&rows, figure)?;
        Some((rival, rows.last()?.figures.median(figure)? / best))
    };
    for batch in BATCH_SIZES {
        if let Some((rival, cost)) = against(Figure::DatagramSecondsPerGb(batch)) {
            verdicts.at_most(format!("CPU cost of the IP tunnel / {rival}, {batch} per syscall"), Some(cost), 0.8);
        }
        if let Some((rival, speed)) = against(Figure::Datagrams(batch)) {
            verdicts.at_least(
                format!("peak throughput of the IP tunnel / {rival}, {batch} per syscall"),
                Some(speed),
                1.5,
            );
        }
    }
    Ok(())
}

struct Contender {
    name: &'static str,
    side: Side,
    figures: Figures,
    rivals: Vec<Process>,
    laboratory: Laboratory,
}

impl Contender {
    fn new(name: &'static str, side: Side, rivals: Vec<Process>, laboratory: Laboratory) -> Result<Contender> {
        let contender = Contender { name, side, figures: Figures::default(), rivals, laboratory };
        if side != Side::Ceiling {
            wait_until_tunnelled(&contender.laboratory.sites).map_err(|error| error.context(name))?;
        }
        Ok(contender)
    }

    fn measure(&mut self, batch: u16) -> Result<()> {
        let gateways: Vec<u32> = self.rivals.iter().map(Process::pid).chain(self.laboratory.processes()).collect();
        self.laboratory.wait_for_quiet()?;
        let sink = DatagramService::udp_sink(&self.laboratory.sites.server, SINK)?;
        let before = processor_time(&gateways)?;
        let mbps = stream(self.laboratory.client(), &sink, SINK, DATAGRAM_BYTES, batch, WINDOW)?.mbps;
        let spent = processor_time(&gateways)? - before;
        self.figures.add(Figure::Datagrams(batch), mbps);
        if !gateways.is_empty() {
            self.figures.add(Figure::DatagramSecondsPerGb(batch), spent.div_duration_f64(WINDOW) / (mbps / 8e3));
            self.figures.keep_max(Figure::MemoryMib, resident_kib(&gateways)? as f64 / 1024.0);
        }
        Ok(())
    }

    fn row(&self) -> Row<'_> {
        Row { name: self.name.to_owned(), side: self.side, figures: &self.figures }
    }
}
