//! Generates docs/reference/cli.md from the command tree, and checks that the committed page is current.

use super::{command, global_options_help, help::GROUPS};
use clap::Command;
use std::{env, fs, path::Path};

const UPDATE: &str = "UPDATE_REFERENCE=1 cargo test -p arctic-cli reference";
const COLUMNS: usize = 100;

fn fenced(text: &str) -> String {
    let lines: Vec<&str> = text.trim_end().lines().map(str::trim_end).collect();
    format!("```text\n{}\n```\n", lines.join("\n"))
}

/// Returns the sections of the CLI reference page for a command and its visible subcommands.
fn sections(command: &mut Command) -> String {
    let name = command.get_bin_name().unwrap().to_owned();
    if command.has_subcommands() {
        let about = command.get_about().unwrap().to_string();
        let below: String = command.get_subcommands_mut().filter(|c| !c.is_hide_set()).map(sections).collect();
        return format!("\n### {name}\n\n{about}.\n{below}");
    }
    // The long form has the same description, but spends three lines on each option.
    let about = command.get_long_about().or(command.get_about()).unwrap().clone();
    let help = command.clone().about(about).term_width(COLUMNS).render_help().to_string();
    let (without_hint, _) = help.trim_end().rsplit_once("\n\n").unwrap();
    let lines: Vec<&str> = without_hint.lines().filter(|line| !line.trim_start().starts_with("-h, --help")).collect();
    let level = "#".repeat(name.split(' ').count().min(3) + 1);
    format!("\n{level} {name}\n\n{}", fenced(&lines.join("\n").replace("\nOptions:\n\n", "\n")))
}

fn page() -> String {
    let mut root = command();
    root.build();
    let mut index = String::new();
    let mut body = String::new();
    for (heading, names) in GROUPS {
        let links: Vec<String> = names.iter().map(|name| format!("[{name}](#arctic-{name})")).collect();
        index += &format!("| {heading} | {} |\n", links.join(", "));
        body += &format!("\n## {heading}\n");
        body.extend(names.iter().map(|name| sections(root.find_subcommand_mut(name).unwrap())));
    }
    let options = fenced(&global_options_help(command().term_width(COLUMNS)));
    format!(
        "# CLI reference\n\n<!-- This page is generated from the command tree: {UPDATE} -->\n\n\
         This page lists every command with its options and examples. The [CLI specification](../spec/cli.md) defines\n\
         the output formats, exit codes and config file.\n\n\
         | Task | Commands |\n|---|---|\n{index}\n## Global options\n\n{options}{body}"
    )
}

#[test]
fn the_reference_matches_the_command_tree() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/cli.md");
    if env::var_os("UPDATE_REFERENCE").is_some() {
        fs::write(&path, page()).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == page(), "docs/reference/cli.md is out of date. Run: {UPDATE}");
}
