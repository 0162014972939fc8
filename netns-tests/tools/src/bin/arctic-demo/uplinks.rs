//! `scripts/demo uplinks` downloads over two unequal uplinks, cuts one in the middle, and shows the rate over time.

use std::fmt::Write;
use std::path::Path;

use anyhow::Result;
use arctic_links::Link;
use netns_tests::agent::Cli;
use netns_tests::bulk;
use netns_tests::lab::Lab;
use netns_tests::topology::{SERVER, at};
use netns_tests::uplinks::{self, Download, Family, UPLINKS};
use netns_tests::world::BULK_PORT;

use crate::{print_step, steps};

/// The rate of each uplink in Mbit/s, and its RTT in ms.
const LINKS: [(f64, u64); 2] = [(50.0, 40), (20.0, 80)];
/// The seconds at which the first uplink fails, at which it returns, and at which the download ends.
const CUT_AT: u32 = 8;
const HEALED_AT: u32 = 16;
const END: u32 = 24;

pub(crate) fn run(chart: Option<&Path>) -> Result<()> {
    let links = LINKS.map(|(mbps, rtt_ms)| Link::constant("uplink", mbps, rtt_ms));
    let (sites, wans) = uplinks::build(Lab::new("demo")?, &links, Family::V4)?;
    for (name, (mbps, rtt_ms)) in UPLINKS.into_iter().zip(LINKS) {
        print_step(name, &format!("{mbps} Mbit/s, {rtt_ms} ms RTT, behind NAT"));
    }
    let (scratch, license) = (sites.lab.scratch(), sites.lab.scratch().join("license.json"));
    steps::create_license(&Cli::new(&sites.tokyo, &scratch.join("licensor"))?, &license)?;
    let cluster = uplinks::form_cluster(&sites, &license)?;
    let _server = bulk::server(&sites.server, at(SERVER, BULK_PORT))?;
    uplinks::bond(&cluster.operator.clone().shown(), links.len())?;

    println!("\nOne TCP download from the server to the client, in Mbit/s");
    let mut download = Download::start(&sites.client, at(SERVER, BULK_PORT))?;
    for second in 1..=END {
        download.run_until(second.into())?;
        let mbps = download.mbps(f64::from(second - 1)..second.into());
        println!("{second:>3} s {mbps:>5.1} {}", "#".repeat(mbps.round() as usize));
        if second == CUT_AT {
            wans[0].cut();
            println!("      {} now drops everything, and its carrier stays up", UPLINKS[0]);
        } else if second == HEALED_AT {
            wans[0].heal();
            println!("      {} works again", UPLINKS[0]);
        }
    }
    download.stop()?;
    println!(
        "\nThe connection stayed open. Its longest pause was {} ms.\n",
        download.longest_pause(CUT_AT.into()).as_millis()
    );
    print!("{}", cluster.operator.shown().ok(&["uplinks", "list"])?);
    chart.map_or(Ok(()), |file| Ok(std::fs::write(file, svg(&download)?)?))
}

fn svg(download: &Download) -> Result<String> {
    let (x, y) = (|second: f64| 60.0 + 30.0 * second, |mbps: f64| 290.0 - 2.5 * mbps);
    let title = format!("One TCP download over uplinks of {} and {} Mbit/s", LINKS[0].0, LINKS[1].0);
    let (cut, healed) = (x(CUT_AT.into()), x(HEALED_AT.into()));
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 820 330" font-family="system-ui, sans-serif" font-size="16" fill="#1b2730" role="img">
<title>{title}</title>
<rect width="820" height="330" fill="#f6f8fa"/>
<text x="24" y="34" font-size="21" font-weight="600">{title}</text>
<rect x="{cut}" y="56" width="{}" height="234" fill="#e8edf1"/>
<text x="{}" y="78" text-anchor="middle">The faster uplink is cut</text>
"##,
        healed - cut,
        f64::midpoint(cut, healed)
    );
    for (mbps, y) in [0.0, 20.0, 40.0, 60.0, 80.0].map(|mbps| (mbps, y(mbps))) {
        writeln!(
            svg,
            r##"<path d="M60 {y}H780" stroke="#cfd8df"/><text x="50" y="{}" text-anchor="end">{mbps}</text>"##,
            y + 5.0
        )?;
    }
    for second in (0..=END).step_by(4) {
        writeln!(svg, r#"<text x="{}" y="314" text-anchor="middle">{second} s</text>"#, x(second.into()))?;
    }
    let point = |start: f64| format!("{:.0},{:.0}", x(start + 0.25), y(download.mbps(start..start + 0.5)));
    let points = (0..2 * END).map(|half| point(f64::from(half) / 2.0)).collect::<Vec<_>>().join(" ");
    writeln!(svg, r##"<polyline points="{points}" fill="none" stroke="#0b5c78" stroke-width="3"/>"##)?;
    Ok(svg + "</svg>\n")
}
