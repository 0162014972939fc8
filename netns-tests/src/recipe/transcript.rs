//! Compares the output that a page of the guide shows with what its commands print.
//!
//! Ids, figures and line breaks may differ, and a line `…` on the page stands for any number of lines. With `UPDATE_GUIDE=1`,
//! output that differs in the first attempt is written into the page instead.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::{Way, repository};
use crate::deadline::{DEADLINE, poll};
use crate::lines::split_prompt;

const OMISSION: &str = "…";
/// The commands that change nothing. They are repeated until they print what the page shows, because the cluster may still be
/// applying the command before them.
const OBSERVING: [&str; 12] =
    ["-brief", "doctor", "explain", "flows", "get", "health", "list", "perf", "ping", "status", "test", "usage"];
/// How long an observing command is repeated before an update takes its output as final.
const SETTLING: Duration = Duration::from_secs(8);
const UNITS: [&str; 12] = ["%", "ms", "s", "ago", "B", "kB", "MB", "GB", "bit/s", "kbit/s", "Mbit/s", "Gbit/s"];
const FIGURE: &str = "<figure>";
const EPHEMERAL_PORTS_FROM: u16 = 32768;
/// How many characters of an invitation a page shows.
const INVITATION_SHOWN: usize = 24;

/// A command in a `console` block.
struct Step {
    host: String,
    command: String,
    /// The indexes of the page's lines that show the output.
    output: Range<usize>,
}

/// Runs the commands in the sections of a page whose headings are chosen, and checks their output.
pub(crate) fn follow(way: &mut Way, page: &str, is_chosen: impl Fn(&str) -> bool) -> Result<()> {
    let path = repository().join("docs/guide").join(page);
    let is_update = std::env::var_os("UPDATE_GUIDE").is_some() && way.is_first_attempt();
    for index in 0.. {
        // An update moves the later lines, so the page is read again for each step.
        let text = fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
        let mut lines = Vec::from_iter(text.lines());
        let Some(step) = steps(&lines, &is_chosen).into_iter().nth(index) else {
            ensure!(index > 0, "the chosen sections of {page} have no commands");
            break;
        };
        let shown = lines[step.output.clone()].join("\n");
        let printed = run(way, &step, &shown, is_update)
            .with_context(|| format!("{page}:{}: {}# {}", step.output.start, step.host, step.command))?;
        if !agrees(&shown, &printed) {
            let printed = Vec::from_iter(printed.trim_end().lines().map(for_page));
            lines.splice(step.output, printed.iter().map(String::as_str)).for_each(drop);
            fs::write(&path, lines.join("\n") + "\n")?;
        }
    }
    Ok(())
}

fn run(way: &mut Way, step: &Step, shown: &str, is_update: bool) -> Result<String> {
    let is_observing = step.command.split(' ').take(3).any(|word| OBSERVING.contains(&word));
    let may_repeat = is_observing || step.command.starts_with("curl ");
    let started = Instant::now();
    poll(if may_repeat { DEADLINE } else { Duration::ZERO }, || {
        let printed = way.type_in(&step.host, &step.command)?;
        let is_final = is_update && (!is_observing || started.elapsed() >= SETTLING);
        ensure!(
            is_final || agrees(shown, &printed),
            "the page shows:\n{shown}\n\nbut the command prints:\n{printed}\nUPDATE_GUIDE=1 writes that into the page"
        );
        Ok(printed)
    })
}

fn steps(lines: &[&str], is_chosen: impl Fn(&str) -> bool) -> Vec<Step> {
    let (mut steps, mut is_followed, mut is_console) = (Vec::<Step>::new(), false, false);
    for (at, line) in lines.iter().enumerate() {
        if line.starts_with("```") {
            is_console = is_followed && *line == "```console";
        } else if !is_console {
            is_followed = line.strip_prefix("## ").map_or(is_followed, &is_chosen);
        } else if let Some((host, command)) = split_prompt(line) {
            let command = command.split(" # ").next().unwrap_or_default().trim_end();
            steps.push(Step { host: host.to_owned(), command: command.to_owned(), output: at + 1..at + 1 });
        } else if let Some(step) = steps.last_mut() {
            step.output.end = at + 1;
        }
    }
    steps
}

/// Shortens the invitation in a line of output.
fn for_page(line: &str) -> String {
    match line.find("inv_").and_then(|at| line.get(..at + INVITATION_SHOWN)) {
        Some(beginning) => format!("{beginning}{OMISSION}"),
        None => line.trim_end().to_owned(),
    }
}

fn agrees(shown: &str, printed: &str) -> bool {
    matches(&words(shown), &words(printed))
}

fn matches(shown: &[String], printed: &[String]) -> bool {
    match shown.split_first() {
        None => printed.is_empty(),
        Some((first, rest)) if first == OMISSION => (0..=printed.len()).any(|at| matches(rest, &printed[at..])),
        Some((first, rest)) => printed.first() == Some(first) && matches(rest, &printed[1..]),
    }
}

/// Returns the words of some output, with placeholders for those that change from run to run.
fn words(output: &str) -> Vec<String> {
    let mut words = Vec::<String>::new();
    // A star marks the uplink that has measured best.
    for word in output.split_whitespace().filter(|word| *word != "*") {
        let bare = word.trim_matches(['(', ')', ',', '.', ':', ';']);
        let masked = masked(bare).unwrap_or_else(|| word.to_owned());
        let follows_figure = words.last().is_some_and(|last| last == FIGURE);
        if !(follows_figure && (masked == FIGURE || UNITS.contains(&bare))) {
            words.push(masked);
        }
    }
    words
}

fn masked(word: &str) -> Option<String> {
    if let Ok(address) = word.parse::<SocketAddr>() {
        return (address.port() >= EPHEMERAL_PORTS_FROM).then(|| format!("{}:<port>", address.ip()));
    }
    if word.split(['/', ',']).next().is_some_and(|address| address.parse::<IpAddr>().is_ok()) {
        return None;
    }
    let is_random = |rest: &str| rest.contains(|c: char| c.is_ascii_digit() || c.is_ascii_uppercase());
    match word.split_once('_') {
        Some((kind, rest)) if kind.chars().all(|c| c.is_ascii_lowercase()) && is_random(rest) => {
            Some(format!("{kind}_<id>"))
        }
        _ if word.starts_with(|c: char| c.is_ascii_digit()) || ["-", "now"].contains(&word) => Some(FIGURE.to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ids_figures_and_line_breaks_may_differ() {
        let shown = "tokyo  peer_01AB  10.71.1.2:40000  10.71.2.10:443  950 kbit/s\n  healthy";
        let printed = "tokyo peer_01XY 10.71.1.2:51234 10.71.2.10:443 1.2 Mbit/s healthy\n";
        assert!(agrees(shown, printed));
        for (right, wrong) in
            [("healthy", "unhealthy"), ("2.10", "2.11"), (":443", ":80"), ("peer_", "svc_"), ("\n", " x")]
        {
            assert!(!agrees(shown, &printed.replace(right, wrong)), "{wrong}");
        }
    }

    #[test]
    fn an_omission_stands_for_any_lines() {
        assert!(agrees("first\n…\nlast", "first\nsecond\nthird\nlast"));
        assert!(!agrees("first\n…\nlast", "first\nsecond"));
    }

    #[test]
    fn a_step_has_the_lines_up_to_the_next_prompt() {
        let page = "## 1. Yes\n```console\na# one  # why\nx\ny\nb$ two\n```\n## No\n```console\na# three\n```";
        let found = steps(&Vec::from_iter(page.lines()), |heading| heading.starts_with('1'));
        let found = Vec::from_iter(found.iter().map(|step| (&*step.host, &*step.command, step.output.clone())));
        assert_eq!(found, [("a", "one", 3..5), ("b", "two", 6..6)]);
    }
}
