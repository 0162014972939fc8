//! Checks the files, keys and flags that the README and the guide show, so that a reader can copy them.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail, ensure};
use arctic_core::model::{ClusterId, Endpoint, Invitation, PeerId, Policy, PolicyPeer, Rng, SigningKey, UnixTime};
use clap::Command;
use serde_json::Value;

use super::repository;
use crate::agent::{Cli, arctic_binary};
use crate::lab::Lab;

/// The beginnings of samples that belong to other programs.
const FOREIGN: [&str; 20] = [
    "- name: Connect the servers",
    "--allow-untrusted",
    "--arch",
    "--git",
    "--network host",
    "--path",
    "--set-priority",
    "--sysctl",
    "--zone",
    "ARCTIC_NICE=",
    "DEBIAN_",
    "FIREHOL_",
    "SO_",
    "garp_master_refresh",
    "global_defs",
    "nf_",
    "nft_",
    "scheme:",
    "scrape_configs:",
    "script_user",
];
/// The languages of commands, and of the files that the tests of their recipes give to the real programs.
const RUN_ELSEWHERE: [&str; 5] = ["", "sh", "console", "ini", "keepalived"];
const EXAMPLE_PEERS: [&str; 6] = ["london", "tokyo", "oslo", "lima", "router", "server"];
/// A compose file with a comment in each place where a key can stand.
const COMPOSE_FILE: &str = "version: v1
#top
peers:
  - name: london
    address: 203.0.113.10
    #peer
  - name: tokyo
    address: 203.0.113.20
services:
  - name: london-to-tokyo
    source_peer: london
    target_peer: tokyo
    #service
    routes:
      - dest_cidr: 0.0.0.0/0
        #route
";

pub struct Samples {
    cli: Cli,
    /// The product's source code and its specification.
    known_names: String,
    commands: Command,
    lab: Lab,
}

impl Samples {
    pub fn new() -> Result<Samples> {
        let mut lab = Lab::new("samples")?;
        let cli = Cli::new(&lab.host("reader")?, &lab.scratch().join("home"))?;
        let mut known_names = String::new();
        for folder in ["src/crates", "docs/spec"] {
            read_all(&repository().join(folder), &mut known_names)?;
        }
        Ok(Samples { cli, known_names, commands: arctic_cli::cli::command(), lab })
    }

    /// Returns what is wrong with the code blocks and code spans of a Markdown text.
    pub fn faults(&self, page: &str) -> Vec<String> {
        let mut results = vec![];
        for (at, part) in page.split("```").enumerate() {
            if at % 2 == 1 {
                let (language, text) = part.split_once('\n').unwrap_or((part, ""));
                results.push((text, self.check_block(language, text)));
            } else {
                results.extend(part.split('`').skip(1).step_by(2).map(|span| (span, self.check_span(span))));
            }
        }
        results.retain(|(text, _)| !FOREIGN.iter().any(|beginning| text.starts_with(beginning)));
        results.into_iter().filter_map(|(text, result)| Some(format!("`{text}`: {:#}", result.err()?))).collect()
    }

    fn check_block(&self, language: &str, text: &str) -> Result<()> {
        let settings = Vec::from_iter(text.lines().map(str::trim).filter(|line| is_setting(line)));
        match language {
            _ if RUN_ELSEWHERE.contains(&language) => Ok(()),
            "nft" => self.cli.host().sh(&format!("nft --check --file {}", self.file(text)?)).map(drop),
            "promql" => {
                let mut names = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                names.try_for_each(|name| self.check_span(name))
            }
            "text" | "yaml" if !settings.is_empty() => self.check_settings(&settings.join("\n")),
            "text" if text.lines().any(is_rule) => check_policy(text),
            "text" => Ok(()),
            "yaml" if text.starts_with("preferences:") => self.check_config(text),
            "yaml" => self.check_compose(text),
            _ => bail!("no test checks a block in the language {language}"),
        }
    }

    fn check_span(&self, span: &str) -> Result<()> {
        let is_name = |word: &str| word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let is_key = |word: &str| is_name(word) && !word.contains(char::is_uppercase);
        if is_setting(span) {
            self.check_settings(span)
        } else if is_rule(span) {
            check_policy(span)
        } else if span.split_once(": ").is_some_and(|(key, _)| is_key(key)) {
            let fits = |place: &&str| self.check_compose(&COMPOSE_FILE.replace(*place, span)).is_ok();
            ensure!(["#service", "#route", "#peer", "#top"].iter().any(fits), "compose accepts this key nowhere");
            Ok(())
        } else if let Some(flag) = span.strip_prefix("--").and_then(|rest| rest.split([' ', '=']).next()) {
            ensure!(flag == "help" || has_flag(&self.commands, flag), "no command has this flag");
            Ok(())
        } else {
            let is_identifier = is_name(span) && span.contains('_');
            // The agent adds this prefix to the names of its metrics.
            let name = span.strip_prefix("arctic_").unwrap_or(span);
            ensure!(!is_identifier || self.known_names.contains(name), "the product has no such name");
            Ok(())
        }
    }

    fn check_compose(&self, text: &str) -> Result<()> {
        self.cli.ok(&["compose", "validate", &self.file(text)?]).map(drop)
    }

    /// The CLI keeps the keys that it does not know, so each preference is also set by its name.
    fn check_config(&self, text: &str) -> Result<()> {
        let file = self.file(text)?;
        self.cli.ok(&["config", "view", "--config", &file])?;
        for (key, value) in text.lines().filter_map(|line| line.trim().split_once(": ")) {
            self.cli.ok(&["config", "set", key, value, "--config", &file])?;
        }
        Ok(())
    }

    /// Lets `arctic agent check` read the lines as `/etc/arctic/agent.env`, in a mount namespace of its own.
    fn check_settings(&self, lines: &str) -> Result<()> {
        let mut rng = Rng::from_seed([1; 32]);
        let (cluster, key) = (ClusterId::mint(UnixTime::from_ms(1), &mut rng), SigningKey::from_seed([1; 32]).public());
        let endpoint = Endpoint::new("203.0.113.10", 8080).map_err(|e| anyhow!("{e}"))?;
        let invitation = Invitation::mint(cluster, key, vec![endpoint], &mut rng).reveal();
        let file = self.file(&lines.replace("INVITATION", &invitation))?;
        let script =
            "mount -t tmpfs none /etc && mkdir /etc/arctic && cp \"$1\" /etc/arctic/agent.env && \"$0\" agent check -j";
        let mut command = self.cli.host().command("unshare");
        let output = command.args(["--mount", "sh", "-c", script]).arg(arctic_binary()?).arg(file).output()?;
        let checks: Vec<Value> = serde_json::from_slice(&output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
        let failed = checks.iter().filter(|check| check["check"] == "settings" && check["ok"] == false);
        let mut faults = Vec::from_iter(failed.filter_map(|check| check["text"].as_str()));
        // The reader supplies the files that a setting names.
        faults.retain(|text| !text.contains("cannot read the file"));
        ensure!(faults.is_empty(), "{}", faults.join("; "));
        Ok(())
    }

    fn file(&self, text: &str) -> Result<String> {
        let (_, path) = tempfile::NamedTempFile::new_in(self.lab.scratch())?.keep()?;
        fs::write(&path, text)?;
        Ok(path.display().to_string())
    }
}

fn is_setting(line: &str) -> bool {
    line.split_once('=')
        .is_some_and(|(name, _)| !name.is_empty() && name.chars().all(|c| c.is_ascii_uppercase() || c == '_'))
}

fn is_rule(line: &str) -> bool {
    line.starts_with("allow ") || line.starts_with("deny ")
}

fn check_policy(text: &str) -> Result<()> {
    let find = |name: &str| -> Result<(PeerId, PolicyPeer), String> {
        let n = EXAMPLE_PEERS.iter().position(|peer| *peer == name).ok_or(format!("no example has the peer {name}"))?;
        let seed = [n as u8; 32];
        let peer = PolicyPeer { name: name.to_owned(), public_key: SigningKey::from_seed(seed).public() };
        Ok((PeerId::mint(UnixTime::from_ms(1), &mut Rng::from_seed(seed)), peer))
    };
    Policy::parse(text.lines(), &find).map(drop).map_err(|e| anyhow!("line {}: {}", e.line, e.problem))
}

fn has_flag(command: &Command, flag: &str) -> bool {
    let is_flag = |argument: &clap::Arg| {
        argument.get_long() == Some(flag) || argument.get_all_aliases().is_some_and(|aliases| aliases.contains(&flag))
    };
    command.get_arguments().any(is_flag) || command.get_subcommands().any(|inner| has_flag(inner, flag))
}

fn read_all(path: &Path, text: &mut String) -> Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| read_all(&entry?.path(), text));
    }
    if path.extension().is_some_and(|extension| extension == "rs" || extension == "md") {
        text.push_str(&fs::read_to_string(path)?);
    }
    Ok(())
}
