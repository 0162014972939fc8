//! Extracts the example commands from the documents and from `--help`, so that tests can run them.

use anyhow::{Context, Result, ensure};
use clap::Command;

use crate::agent::Cli;

/// The programs that an example command may start with. A line that starts with another word is taken to be a diagram,
/// file content or output.
const PROGRAMS: [&str; 23] = [
    "arctic",
    "arctic-license",
    "cargo",
    "curl",
    "firewall-cmd",
    "ip",
    "iptables",
    "journalctl",
    "jq",
    "mtr",
    "nc",
    "nft",
    "ping",
    "rm",
    "source",
    "ss",
    "ssh",
    "systemctl",
    "systemd-analyze",
    "traceroute",
    "dig",
    "nslookup",
    "tcpdump",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line {
    /// Where an example command appears in the documentation, such as `README.md:48` or `arctic peers add --help`.
    pub place: String,
    pub text: String,
}

fn is_typed(text: &str) -> bool {
    let first = text.split(' ').next().unwrap_or_default();
    first.starts_with("scripts/") || first.starts_with("SIM_SEED=") || PROGRAMS.contains(&first)
}

/// Splits a line such as `london# arctic status` into the host and the command.
pub(crate) fn split_prompt(line: &str) -> Option<(&str, &str)> {
    let (prompt, command) = line.trim_start().split_once(' ')?;
    let host = prompt.strip_suffix(['#', '$'])?;
    let is_host = !host.is_empty() && host.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    is_host.then(|| (host, command.trim_start()))
}

/// Returns the commands in a Markdown document's code spans and in its fenced blocks that are marked `sh`, `console` or
/// nothing. In a `console` block, a line without a prompt is output.
pub fn of_document(name: &str, text: &str) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut block: Option<&str> = None;
    for (number, line) in (1..).zip(text.lines()) {
        let mut found = |text: &str, words: usize| {
            let command = split_prompt(text).map_or(text, |(_, command)| command);
            let text = command.split(" # ").next().unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
            if is_typed(&text) && text.split(' ').count() >= words {
                lines.push(Line { place: format!("{name}:{number}"), text });
            }
        };
        match (line.trim_start().strip_prefix("```"), block) {
            (Some(language), None) => block = Some(language.trim()),
            (Some(_), Some(_)) => block = None,
            (None, Some("" | "sh")) => found(line, 1),
            (None, Some("console")) if split_prompt(line).is_some() => found(line, 1),
            (None, Some(_)) => {}
            (None, None) => {
                // A code span with a single word is a name and not a command.
                line.split('`').skip(1).step_by(2).for_each(|span| found(&span.replace("\\|", "|"), 2));
            }
        }
    }
    lines
}

/// Returns the examples that the real binary prints in the `--help` of every command.
pub fn of_help(cli: &Cli) -> Result<Vec<Line>> {
    let mut lines = Vec::new();
    walk(cli, &arctic_cli::cli::command(), &[], &mut lines)?;
    Ok(lines)
}

fn walk(cli: &Cli, command: &Command, words: &[&str], lines: &mut Vec<Line>) -> Result<()> {
    for inner in command.get_subcommands().filter(|c| !c.is_hide_set()) {
        let words = [words, &[inner.get_name()]].concat();
        let help = cli.ok(&[words.as_slice(), &["--help"]].concat())?;
        let place = format!("arctic {} --help", words.join(" "));
        if inner.has_subcommands() {
            walk(cli, inner, &words, lines)?;
            continue;
        }
        let (_, examples) = help.split_once("\nExamples:\n").with_context(|| format!("{place} has no examples"))?;
        let typed: Vec<&str> = examples.lines().map(str::trim).take_while(|l| !l.is_empty()).collect();
        ensure!(typed.iter().all(|l| is_typed(l)), "{place}: {typed:?}");
        lines.extend(typed.iter().map(|text| Line { place: place.clone(), text: (*text).to_owned() }));
    }
    Ok(())
}

/// Replaces every occurrence of `name` as a whole word in `text` with `value`.
pub fn with_word(text: &str, name: &str, value: &str) -> String {
    let is_part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    let mut out = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(name) {
        let (before, behind) = (&rest[..at], &rest[at + name.len()..]);
        let whole = !is_part(before.chars().next_back().or(out.chars().next_back())) && !is_part(behind.chars().next());
        out.push_str(before);
        out.push_str(if whole { value } else { name });
        rest = behind;
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_commands_only_from_shell_blocks_and_code_spans() {
        let text = "Run `arctic peers list` or `curl -s URL \\| jq .`, not `peers list`.\n```\nlondon# arctic status   # all\n\
                    a picture of arctic\n```\n```yaml\narctic status\n```\n`arctic`\n```console\n  arctic up\n```\n";
        let found: Vec<_> = of_document("doc", text).into_iter().map(|l| format!("{} {}", l.place, l.text)).collect();
        assert_eq!(found, ["doc:1 arctic peers list", "doc:1 curl -s URL | jq .", "doc:3 arctic status"]);
    }

    #[test]
    fn replaces_only_whole_words() {
        assert_eq!(with_word("N:8080 LON N", "N", "x"), "x:8080 LON x");
        assert_eq!(with_word("PEER_IP PEER", "PEER", "tokyo"), "PEER_IP tokyo");
    }
}
