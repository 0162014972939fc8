//! F8 and F9 of the IP tunnel: as many datagrams from client to server as each way takes.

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
use crate::plan::{Measure, Plan};
use crate::table::{self, Row, Side};
use crate::verdicts::Verdicts;
use crate::ways::{CONGESTIONS, Way};
use crate::wireguard::WireGuard;

/// Datagrams take the tunnel whatever the transport is.
pub const ARCTIC: Way = Way::Arctic("tcp");
const DIRECT: Way = Way::Direct("cubic");
const SINK: SocketAddr = at(SERVER, 5001);
const DATAGRAM_BYTES: u16 = 1200;
/// How a sender gives datagrams to its kernel: one by one, or many at once as QUIC servers do.
const TRAINS: [u16; 2] = [1, 32];
const WINDOW: Duration = Duration::from_secs(5);
const COLUMNS: [(&str, Figure); 5] = [
    ("one datagram a call", Figure::Datagrams(TRAINS[0])),
    ("s/GB", Figure::DatagramSecondsPerGb(TRAINS[0])),
    ("32 a call", Figure::Datagrams(TRAINS[1])),
    ("s/GB", Figure::DatagramSecondsPerGb(TRAINS[1])),
    ("MiB", Figure::MemoryMib),
];

pub fn run(link: &Link, plan: &Plan, verdicts: &mut Verdicts) {
    if plan.has(Measure::Datagrams) {
        verdicts.attempt("datagrams", |verdicts| compare(link, plan, verdicts));
    }
}

pub fn wait_until_tunnelled(sites: &TwoSites) -> Result<()> {
    let _mirror = DatagramService::udp_mirror(&sites.server, at(SERVER, DNS))?;
    until_ready(|| {
        ensure!(ask_udp(&sites.client, at(SERVER, DNS), b"?", SHORT)? == TOKYO_LAN, "datagrams take no tunnel");
        Ok(())
    })
}

fn compare(link: &Link, plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let mut carriers = vec![];
    if CONGESTIONS.iter().any(|name| plan.is_with(name)) {
        carriers.push(Carrier::new("direct", Side::Ceiling, vec![], Laboratory::build(link, DIRECT)?)?);
    }
    for rival in WireGuard::ALL.into_iter().filter(|rival| plan.is_with(rival.name())) {
        let laboratory = Laboratory::build(link, DIRECT)?;
        carriers.push(Carrier::new(rival.name(), Side::Rival, rival.start(&laboratory.sites)?, laboratory)?);
    }
    carriers.push(Carrier::new("arctic", Side::Arctic, vec![], Laboratory::build(link, ARCTIC)?)?);
    for train in TRAINS {
        // In turns, so that what else the machine does is spread over all.
        for _ in 0..plan.runs {
            carriers.iter_mut().try_for_each(|carrier| carrier.measure(train))?;
        }
    }

    let rows: Vec<Row> = carriers.iter().map(Carrier::row).collect();
    table::print(&COLUMNS, &rows);
    let against = |figure| {
        let (rival, best) = table::best_rival(&rows, figure)?;
        Some((rival, rows.last()?.figures.median(figure)? / best))
    };
    for train in TRAINS {
        if let Some((rival, cost)) = against(Figure::DatagramSecondsPerGb(train)) {
            verdicts.at_most(format!("F8 tunnel / {rival}, {train} a call, processor"), Some(cost), 0.8);
        }
        if let Some((rival, speed)) = against(Figure::Datagrams(train)) {
            verdicts.at_least(format!("F9 tunnel / {rival}, {train} a call"), Some(speed), 1.5);
        }
    }
    Ok(())
}

struct Carrier {
    name: &'static str,
    side: Side,
    figures: Figures,
    rivals: Vec<Process>,
    laboratory: Laboratory,
}

impl Carrier {
    fn new(name: &'static str, side: Side, rivals: Vec<Process>, laboratory: Laboratory) -> Result<Carrier> {
        let carrier = Carrier { name, side, figures: Figures::default(), rivals, laboratory };
        if side != Side::Ceiling {
            wait_until_tunnelled(&carrier.laboratory.sites).map_err(|error| error.context(name))?;
        }
        Ok(carrier)
    }

    fn measure(&mut self, train: u16) -> Result<()> {
        let gateways: Vec<u32> = self.rivals.iter().map(Process::pid).chain(self.laboratory.processes()).collect();
        self.laboratory.wait_for_quiet()?;
        let sink = DatagramService::udp_sink(&self.laboratory.sites.server, SINK)?;
        let before = processor_time(&gateways)?;
        let mbps = stream(self.laboratory.client(), &sink, SINK, DATAGRAM_BYTES, train, WINDOW)?.mbps;
        let spent = processor_time(&gateways)? - before;
        self.figures.add(Figure::Datagrams(train), mbps);
        if !gateways.is_empty() {
            self.figures.add(Figure::DatagramSecondsPerGb(train), spent.div_duration_f64(WINDOW) / (mbps / 8e3));
            self.figures.keep_most(Figure::MemoryMib, resident_kib(&gateways)? as f64 / 1024.0);
        }
        Ok(())
    }

    fn row(&self) -> Row<'_> {
        Row { name: self.name.to_owned(), side: self.side, figures: &self.figures }
    }
}
