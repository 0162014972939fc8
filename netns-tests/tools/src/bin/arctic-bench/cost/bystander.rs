//! What the rules of one route cost a bystander, which is a forwarded packet that no route matches.

use std::time::{Duration, Instant};

use anyhow::Result;
use netns_tests::topology::Profile;

use super::exchange::{BothEnds, listen};
use crate::figures::Runs;
use crate::laboratory::Laboratory;
use crate::links::{Link, Subject};
use crate::methods::Method;
use crate::plan::Plan;
use crate::table;
use crate::verdicts::Verdicts;

pub(crate) const NAME: &str = "bystander";
const RATIO_MAX: f64 = 1.3;
const TURNS_PER_RUN: usize = 2000;
/// Few enough that most turns end without an interruption.
const EXCHANGES_PER_TURN: u32 = 4;
/// The least that a gateway with a stateful firewall and NAT has.
pub(crate) const CONNTRACK_ALONE: &str = "table inet host {
    chain forward { type filter hook forward priority filter; ct state established,related accept; }
    chain postrouting { type nat hook postrouting priority srcnat; oifname ppp0 masquerade; }
}";

pub(crate) fn compare(plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let mut link = Link::new(Profile { name: NAME, ..Profile::CLEAN }, Subject::Flows);
    link.description += ", small TCP segments that no route matches";
    link.print_heading();

    let mut arctic = Laboratory::build(&link, Method::Arctic("tcp"))?;
    let mut control = Laboratory::build(&link, Method::Direct("cubic"))?;
    control.sites.london.sh(&format!("nft '{CONNTRACK_ALONE}'"))?;
    let mut connections = [connect_to_second_lan(&mut arctic)?, connect_to_second_lan(&mut control)?];

    let [mut arctic_ns, mut control_ns, mut ratios] = <[Runs; 3]>::default();
    for _ in 0..plan.runs {
        let [with_arctic, without] = nanoseconds_per_packet(&mut connections)?;
        arctic_ns.add(with_arctic);
        control_ns.add(without);
        ratios.add(with_arctic / without);
    }

    table::print_head_of("gateway", &["ns/packet"]);
    table::print_row("arctic", [table::with_spread(&arctic_ns)]);
    table::print_row("conntrack alone", [table::with_spread(&control_ns)]);
    table::print_row("*arctic / conntrack alone*", [table::with_spread(&ratios)]);
    verdicts.at_most("time of a bystander with arctic / conntrack alone", Some(ratios.median()), RATIO_MAX);
    Ok(())
}

/// Gives the client's gateway another LAN, so that the connection crosses only that gateway.
fn connect_to_second_lan(laboratory: &mut Laboratory) -> Result<BothEnds> {
    let sites = &mut laboratory.sites;
    let other = sites.lab.host("other")?;
    sites.lab.veth(&other, &sites.london, &["10.71.4.2/24"], &["10.71.4.1/24"])?;
    other.route("default", "10.71.4.1")?;

    let listener = listen(&other, "10.71.4.2".parse()?)?;
    sites.client.run(|| BothEnds::open(&listener))
}

/// Returns the lowest decile of each connection's turns, because other load on the machine can only lengthen a turn.
pub(crate) fn nanoseconds_per_packet(connections: &mut [BothEnds; 2]) -> Result<[f64; 2]> {
    let mut turns = [vec![], vec![]];
    for _ in 0..TURNS_PER_RUN {
        for (connection, times) in connections.iter_mut().zip(&mut turns) {
            // The first pass brings this gateway's state back into the processor's caches.
            time_per_packet(connection)?;
            times.push(time_per_packet(connection)?);
        }
    }
    Ok(turns.map(|mut times| times.select_nth_unstable(TURNS_PER_RUN / 10).1.as_nanos() as f64))
}

/// Linux forwards and delivers a packet on veth within the system call that sends it, so this is processor time.
fn time_per_packet(connection: &mut BothEnds) -> Result<Duration> {
    let started = Instant::now();
    (0..EXCHANGES_PER_TURN).try_for_each(|_| connection.exchange())?;
    Ok(started.elapsed() / (2 * EXCHANGES_PER_TURN))
}
