//! `scripts/bench --programs` measures real programs by plain routing, through Arctic, and on the same link without loss.

pub(crate) mod downloads;
pub(crate) mod shell;
mod video;

use std::thread;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::figures::Runs;
use crate::laboratory::Laboratory;
use crate::links::Link;
use crate::methods::Method;
use crate::plan::Plan;
use crate::table;
use crate::tunnel::wait_until_tunnelled;
use crate::verdicts::Verdicts;

const LEGEND: &str = "\
A download shows the seconds for 30 MB. A time above the limit of --seconds is projected from what had arrived by then.
With --call, it shows the score of a voice call beside it, from 1 to 4.4.
A video of 4 Mbit/s runs beside one upload, and shows the percentage of its frames that are damaged or missing.
A cell shows the median of the runs, then the minimum and maximum.";
const COLUMNS: [&str; 3] = ["plain routing", "arctic auto", "plain routing without loss"];
const PLAIN: Method = Method::Direct("cubic");

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum Program {
    /// curl from Caddy, by HTTP/1.1
    Https,
    /// curl from Caddy, by HTTP/2
    Http2,
    /// ngtcp2's client from its server, by HTTP/3
    Ngtcp2,
    /// ngtcp2's client from Caddy, by HTTP/3
    QuicGo,
    /// HTTPS inside wireguard-go
    Wireguard,
    /// HTTPS inside OpenVPN over UDP
    Openvpn,
    /// Live video from FFmpeg to FFmpeg, by RTP
    Rtp,
    /// The same video by SRT
    Srt,
}

impl Program {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no program is hidden").get_name().to_owned()
    }

    fn is_video(self) -> bool {
        matches!(self, Program::Rtp | Program::Srt)
    }
}

/// Returns the number of measurements that failed.
pub(crate) fn run(chosen: &[Program], plan: &Plan) -> Result<usize> {
    let (links, mut failures) = (plan.links()?, 0);
    plan.print_preamble(LEGEND)?;
    for link in links {
        link.print_heading();
        table::print_head_of("program", &COLUMNS);
        let mut verdicts = Verdicts::default();
        for &program in if chosen.is_empty() { Program::value_variants() } else { chosen } {
            verdicts.attempt(program.name(), |verdicts| compare(program, &link, plan, verdicts));
        }
        verdicts.print();
        failures += verdicts.failures;
    }
    Ok(failures)
}

fn compare(program: Program, link: &Link, plan: &Plan, verdicts: &mut Verdicts) -> Result<()> {
    let (name, mut runs) = (program.name(), COLUMNS.map(|_| Runs::default()));
    let mut sent = Runs::default();
    for link in plan.seeded(link) {
        let emulated = link.emulated.clone().with(|way| (way.loss, way.burst) = (0.0, None));
        let lossless = Link { emulated, ..link.clone() };
        // All three run at once, so that other load on the machine affects them equally.
        let found = thread::scope(|scope| {
            [(&link, PLAIN), (&link, Method::Arctic("auto")), (&lossless, PLAIN)]
                .map(|(link, method)| scope.spawn(move || measure(program, link, method, plan)))
                .map(|running| running.join().expect("a measurement does not panic"))
        });
        for ((runs, found), column) in runs.iter_mut().zip(found).zip(COLUMNS) {
            let (figure, wan_bytes) = found.context(column)?;
            runs.add(figure);
            if column == COLUMNS[1] {
                sent.add(wan_bytes as f64 / downloads::FILE_BYTES as f64);
            }
        }
    }
    table::print_row(&name, runs.iter().map(table::with_spread));
    let [plain, arctic, lossless] = runs.map(|runs| runs.median());
    if program.is_video() {
        verdicts.at_most(format!("damaged frames of {name}, against plain routing, %"), Some(arctic), plain.max(1.0));
    } else if plan.call {
        verdicts.at_least(format!("score of a call beside {name}, against plain routing"), Some(arctic), plain - 0.1);
    } else {
        if plan.generated.is_none() && arctic < plan.sustained_window(link).as_secs_f64() {
            verdicts.at_most(format!("bytes on the link for each byte of {name}"), Some(sent.median()), 1.3);
        }
        verdicts.at_most(format!("time of {name}, arctic / plain routing"), Some(arctic / plain), 1.15);
        let bound = if plan.generated.is_some() { 2.0 } else { 1.5 };
        verdicts.at_most(format!("time of {name}, arctic / without loss"), Some(arctic / lossless), bound);
    }
    Ok(())
}

/// Returns the program's figure, and the bytes that the server's gateway has sent.
fn measure(program: Program, link: &Link, method: Method, plan: &Plan) -> Result<(f64, u64)> {
    let laboratory = Laboratory::build(link, method)?;
    if method != PLAIN {
        wait_until_tunnelled(&laboratory.sites)?;
    }
    let figure = if program.is_video() {
        video::damaged_percent(program, &laboratory.sites)
    } else if plan.call {
        downloads::call_score(program, &laboratory.sites)
    } else {
        downloads::seconds(program, &laboratory.sites, plan.sustained_window(link))
    };
    Ok((figure?, laboratory.sent_on_wan()?))
}
