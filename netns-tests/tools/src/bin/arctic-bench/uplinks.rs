//! `scripts/bench --uplinks` measures one download over several uplinks, through Arctic and with the kernel's Multipath TCP.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::thread;

use anyhow::{Context, Result};
use arctic_links::Link;
use netns_tests::bulk;
use netns_tests::lab::Lab;
use netns_tests::topology::{SERVER, at};
use netns_tests::uplinks::{self, Download, Family, TOKYO_PUBLIC, UPLINKS};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::wan::Wan;
use netns_tests::world::BULK_PORT;
use socket2::{Domain, Protocol, Socket, Type};

use crate::rivals::tune_tcp;

/// Pairs of constant links, each with its rate in Mbit/s and its RTT in ms.
const PAIRS: [[(f64, u64); 2]; 3] = [[(100.0, 20), (100.0, 20)], [(300.0, 20), (80.0, 60)], [(20.0, 60), (50.0, 600)]];
/// The seconds of a download over constant links that count.
const STEADY: std::ops::Range<f64> = 8.0..16.0;
/// The links of which the first fails, and the seconds at which it fails and returns.
pub(crate) const FAILING: [(f64, u64); 2] = [(50.0, 40), (20.0, 80)];
const CUT_AT: f64 = 5.0;
const HEALED_AT: f64 = 15.0;

#[derive(Clone, Copy)]
enum Method {
    Arctic,
    MultipathTcp,
}

pub(crate) fn run(recorded: &[Link], trace_seconds: f64) -> Result<()> {
    println!(
        "\n| Links | Arctic on each alone | Arctic | Of the sum | Of the better | Multipath TCP |\n|---|--:|--:|--:|--:|--:|"
    );
    for pair in PAIRS {
        compare(&pair.map(constant), STEADY)?;
    }
    if !recorded.is_empty() {
        compare(recorded, 0.0..trace_seconds)?;
    }
    let links = FAILING.map(constant);
    println!("\nThe first of {} drops everything for {} s:", names(&links), HEALED_AT - CUT_AT);
    println!("\n| Method | Before | Longest pause | During | In the fifth second after |\n|---|--:|--:|--:|--:|");
    for (name, method) in [("Arctic", Method::Arctic), ("Multipath TCP", Method::MultipathTcp)] {
        let download = measure(&links, method, |download, wans| {
            download.run_until(CUT_AT)?;
            wans[0].cut();
            download.run_until(HEALED_AT)?;
            wans[0].heal();
            download.run_until(HEALED_AT + 5.0)
        })?;
        let periods = [CUT_AT - 2.0..CUT_AT, CUT_AT..HEALED_AT, HEALED_AT + 4.0..HEALED_AT + 5.0];
        let ([before, during, after], pause) =
            (periods.map(|period| download.mbps(period)), download.longest_pause(CUT_AT));
        println!("| {name} | {before:.1} | {} ms | {during:.1} | {after:.1} |", pause.as_millis());
    }
    Ok(())
}

pub(crate) fn constant((mbps, rtt_ms): (f64, u64)) -> Link {
    Link::constant(&format!("{mbps} Mbit/s at {rtt_ms} ms"), mbps, rtt_ms)
}

pub(crate) fn names(links: &[Link]) -> String {
    links.iter().map(|link| link.name.as_str()).collect::<Vec<_>>().join(" and ")
}

fn compare(links: &[Link], seconds: std::ops::Range<f64>) -> Result<()> {
    let rate = |links: &[Link], method| {
        measure(links, method, |download, _| download.run_until(seconds.end))
            .map(|download| download.mbps(seconds.clone()))
    };
    let alone = links.chunks(1).map(|link| rate(link, Method::Arctic)).collect::<Result<Vec<_>>>()?;
    let (all, rival) = (rate(links, Method::Arctic)?, rate(links, Method::MultipathTcp)?);
    let (of_sum, of_better) = (all / alone.iter().sum::<f64>(), all / alone.iter().copied().fold(0.0, f64::max));
    let alone = alone.iter().map(|mbps| format!("{mbps:.1}")).collect::<Vec<_>>().join(", ");
    println!("| {} | {alone} | {all:.1} | {of_sum:.2} | {of_better:.2} | {rival:.1} |", names(links));
    Ok(())
}

/// Starts a download on new hosts, and lets `run` read it. The links have their real conditions from then on.
fn measure(links: &[Link], method: Method, run: impl Fn(&mut Download, &[Wan]) -> Result<()>) -> Result<Download> {
    let steady = Vec::from_iter(links.iter().map(|link| Link { trace: None, ..link.clone() }));
    let (sites, wans) = uplinks::build(Lab::new("bench")?, &steady, Family::V4)?;
    let record = |start: &dyn Fn() -> Result<Download>| {
        wans.iter().zip(links).for_each(|(wan, link)| wan.set_link(link));
        let mut download = start()?;
        run(&mut download, &wans)?;
        download.stop().map(|()| download)
    };
    if let Method::Arctic = method {
        let license = sites.lab.scratch().join("license.json");
        Vendor::find()?.issue(&Grant::default(), &license)?;
        let cluster = uplinks::form_cluster(&sites, &license)?;
        let _server = bulk::server(&sites.server, at(SERVER, BULK_PORT))?;
        uplinks::bond(&cluster.operator, links.len())?;
        return record(&|| Download::start(&sites.client, at(SERVER, BULK_PORT)));
    }
    for host in [&sites.london, &sites.tokyo] {
        tune_tcp(host)?;
        // Some kernels begin each network namespace with Multipath TCP off.
        host.sysctl("net/mptcp/enabled", "1").context("this kernel lacks Multipath TCP")?;
        host.ip("mptcp limits set subflows 4")?;
    }
    for (n, uplink) in (1..).zip(UPLINKS).take(links.len()) {
        sites.london.ip(&format!("mptcp endpoint add 192.168.{n}.2 dev {uplink} subflow"))?;
    }
    let socket = || Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::MPTCP));
    let (listener, address) = (sites.tokyo.run(socket)?, SocketAddr::new(TOKYO_PUBLIC.parse()?, BULK_PORT).into());
    listener.bind(&address)?;
    listener.listen(UPLINKS.len() as i32)?;
    let client = sites.london.run(socket)?;
    client.connect(&address)?;
    let server = listener.accept()?.0;
    thread::scope(|scope| {
        scope.spawn(|| while (&server).write_all(&[0; 1 << 16]).is_ok() {});
        let download = record(&|| Download::of(TcpStream::from(client.try_clone()?)));
        server.shutdown(std::net::Shutdown::Both).ok();
        download
    })
}
