//! `scripts/demo call` makes a call on a full DSL line, with and without Arctic, and shows its delay over time.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use arctic_links::{CallQuality, Office};
use netns_tests::agent::Cli;
use netns_tests::lab::Lab;
use netns_tests::office::{Measured, OfficeSites};

use crate::{print_step, steps};

const WINDOW: Duration = Duration::from_secs(30);
const MS_PER_MARK: f64 = 12.0;
const MARKS_MAX: usize = 36;

pub(crate) fn run() -> Result<()> {
    let office =
        Office::named().into_iter().find(|office| office.link.name == "dsl").context("no office is named dsl")?;
    print_step("line", &office.link.to_string());
    print_step("traffic", "a voice call, one upload, two downloads and a web page every second");
    let build = |office: &Office| OfficeSites::build(Lab::new("demo")?, office, 1);
    let (idle, plain, arctic) = (build(&office.with_only_the_call())?, build(&office)?, build(&office)?);
    idle.route_plainly()?;
    plain.route_plainly()?;
    let (scratch, license) = (arctic.lab.scratch(), arctic.lab.scratch().join("license.json"));
    steps::create_license(&Cli::new(&arctic.london, &scratch.join("licensor"))?, &license)?;
    let _agents = arctic.start_arctic(&license, "auto")?;
    print_step("arctic", "one service with the transport auto; no rate is set, and the call is not marked");
    print_step("measuring", &format!("three copies of the line, for {} s", WINDOW.as_secs()));
    let [idle, plain, arctic] = thread::scope(|scope| {
        let runs = [&idle, &plain, &arctic].map(|sites| scope.spawn(|| sites.measure("cubic", Duration::ZERO, WINDOW)));
        runs.map(|run| run.join().expect("a measurement does not panic"))
    });
    let (idle, plain, arctic) = (idle?, plain?, arctic?);

    println!("\nThe call's median one-way delay in ms, in the worse direction\n");
    println!("{:6}{:width$}With Arctic", "", "Without Arctic", width = MARKS_MAX + 6);
    for second in 0..WINDOW.as_secs() as usize {
        let [plain, arctic] = [&plain, &arctic].map(|measured| bar(&office, measured, second));
        println!("{:>3} s {plain:width$}{arctic}", second + 1, width = MARKS_MAX + 6);
    }
    println!("\n{:16} Score   Added delay (median, p99)     Loss   Link used (up, down)", "");
    for (name, measured) in [("Idle line", &idle), ("Without Arctic", &plain), ("With Arctic", &arctic)] {
        let CallQuality { score, median_ms, p99_ms, loss } =
            CallQuality::compared(measured.quality(office.call), idle.quality(office.call));
        let [loss, up, down] = [loss, measured.shares[0], measured.shares[1]].map(|share| 100.0 * share);
        print_step(
            name,
            &format!("{score:5.1} {median_ms:16.0} ms {p99_ms:4.0} ms {loss:6.1} % {up:14.0} % {down:3.0} %"),
        );
    }
    println!("\nA score (MOS) of 4.4 is perfect, 4.0 is good, and under 3.1 nearly everybody is dissatisfied.");
    Ok(())
}

fn bar(office: &Office, measured: &Measured, second: usize) -> String {
    let packets = office.call.packets_within(Duration::from_secs(1));
    let ways = measured.call.iter().map(|way| office.call.judge(&way.delays_ms()[second * packets..][..packets]));
    let ms = ways.map(|way| way.median_ms).fold(0.0, f64::max);
    format!("{ms:3.0} {}", "#".repeat(MARKS_MAX.min((ms / MS_PER_MARK).round() as usize)))
}
