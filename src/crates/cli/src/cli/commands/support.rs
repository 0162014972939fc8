//! `arctic support bundle` (cli.md §3): collects diagnostics about this host and its agent into one archive. Each part
//! is the output of one command, so the bundle still works if some commands fail, and it records how each part was
//! produced.

use super::agent::install::{settings_in_force, settings_shown};
use crate::cli::{
    args::{Globals, SupportCommand},
    client::{
        Auth,
        exchange::{is_of_this_host, mask_secrets},
    },
    errors::CliError,
    files,
    output::{amounts::bytes_text, lines},
    session::{CliSession, output_of, print_result},
};
use arctic_api_types::responses::{ErrorBody, key};
use arctic_core::model::UnixTime;
use arctic_host::env::{Clock, SystemClock};
use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    process::Command,
    time::timeout,
};

/// The timeout for each command whose output goes into the support bundle. A slower command is killed, and the bundle
/// records the timeout.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The size limit of one file in the support bundle. Only the end of longer output is kept.
const PART_MAX_BYTES: usize = 16 << 20;

/// The support bundle's files that come from the agent: each file name with the `arctic` command that produces it.
const OF_AGENT: &[(&str, &str)] = &[
    ("versions.json", "version -o json"),
    ("status.json", "status -o json"),
    ("doctor.json", "doctor -o json"),
    ("cluster.json", "cluster status -o json"),
    ("peers.json", "peers list -o json"),
    ("services.json", "services list -o json"),
    ("routes.json", "routes list -o json"),
    // Use the table format, because the JSON contains the license document, with which other hosts could join.
    ("license.txt", "license status -o table"),
    ("events.jsonl", "events -o jsonl"),
    ("audit.jsonl", "audit list --limit 10000 -o jsonl"),
    ("logs.jsonl", "logs -o jsonl"),
    ("metrics.txt", "api GET /metrics"),
    ("config.txt", "config view"),
];
/// The support bundle's files that can be collected only on the agent's host: the agent's kernel state, its systemd
/// service and its journal.
const OF_HOST: &[(&str, &str)] = &[
    ("host/kernel.txt", "uname -a"),
    ("host/system.txt", "cat /etc/os-release"),
    ("host/nft-arctic.txt", "nft -a list table inet arctic"),
    ("host/nft-arctic_iptun.txt", "nft -a list table inet arctic_iptun"),
    ("host/nft-fw4.txt", "nft -t list table inet fw4"),
    ("host/logread.txt", "logread -e arctic"),
    ("host/links.txt", "ip address show"),
    ("host/rules-v4.txt", "ip -4 rule show"),
    ("host/rules-v6.txt", "ip -6 rule show"),
    ("host/routes-v4.txt", "ip -4 route show table 610"),
    ("host/routes-v6.txt", "ip -6 route show table 610"),
    ("host/tunnel.txt", "ip -d -s link show type tun"),
    ("host/interfaces.txt", "ip -d -s link show type macvlan"),
    ("host/service.txt", "systemctl status arctic --no-pager --lines 0"),
    ("host/journal.txt", "journalctl -u arctic -n 20000 --no-pager -o cat"),
];
/// The event and audit files that are copied from the data directory if the agent cannot serve its events.
const HISTORY: [&str; 4] = ["events.jsonl.1", "events.jsonl", "audit.jsonl.1", "audit.jsonl"];

/// One file in the support bundle.
struct Part {
    name: String,
    /// The command or file that produced this part of the support bundle.
    source: String,
    text: Vec<u8>,
    /// Why this file of the support bundle is missing or incomplete. The string is empty if there was no problem.
    problem: String,
}

pub(crate) async fn run(globals: &Globals, command: &SupportCommand) -> Result<(), CliError> {
    let SupportCommand::Bundle { file } = command;
    let (view, log) = output_of(globals)?;
    let now = UnixTime::from_secs(SystemClock::new().unix().as_secs());
    let name = format!("arctic-support-{}", now.to_string().replace([':', '-'], ""));
    let file = file.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    if globals.dry_run {
        return print_result(&view, &format!("{} would be written", file.display()), json!({ "file": file }));
    }
    let failed = |e: io::Error| CliError::internal(format!("cannot write {}: {e}", file.display()));
    if files::is_stdio(&file) {
        files::refuse_terminal(&file, "a compressed archive")?;
        let parts = collect(globals).await.map_err(failed)?;
        write(io::stdout().lock(), &name, now, &parts).map_err(failed)?;
        log.hint(&contents(&parts));
    } else {
        let archive = File::options().write(true).create_new(true).mode(0o600).open(&file).map_err(failed)?;
        let made = collect(globals).await.and_then(|parts| write(archive, &name, now, &parts).map(|()| parts));
        let parts = made.map_err(|e| {
            drop(fs::remove_file(&file));
            failed(e)
        })?;
        let listed: Vec<Value> = parts.iter().map(Part::listed).collect();
        let text = format!("{}\nThe support bundle was saved to {}", contents(&parts), file.display());
        print_result(&view, &text, json!({ "file": file, "parts": listed }))?;
    }
    log.hint(
        "Nothing was uploaded. The bundle contains no secrets, but it does contain names, addresses and the \
         audit log, so review it before you share it",
    );
    Ok(())
}

async fn collect(globals: &Globals) -> io::Result<Vec<Part>> {
    // If resolving the agent's name times out, assume that the agent runs on another host.
    let (is_here, has_credential) = timeout(LOOKUP_TIMEOUT, situation(globals)).await.unwrap_or((false, true));
    let host = if is_here { settings_in_force().ok() } else { None };
    // Root on the agent's host can use the recovery token if it has no credential.
    let recovery = host.as_ref().and_then(|host| fs::read_to_string(&host.recovery_token_path).ok());
    let mut parts = gather(globals, is_here, recovery.as_deref().filter(|_| !has_credential)).await?;
    if let Some(host) = &host {
        parts.push(settings());
        if parts.iter().any(|part| part.name == "events.jsonl" && !part.problem.is_empty()) {
            parts.extend(history(&host.data_dir));
        }
    }
    let known = [&recovery, &globals.token, &globals.recovery_token].into_iter().flatten();
    let known: Vec<&str> = known.map(|secret| secret.trim()).filter(|secret| !secret.is_empty()).collect();
    parts.iter_mut().for_each(|part| part.hide(&known));
    Ok(parts)
}

/// Returns two flags for the support bundle: whether the agent runs on this host, and whether the operator has a
/// credential. If no agent is configured, the agent is assumed to be local.
async fn situation(globals: &Globals) -> (bool, bool) {
    if globals.peer.is_some() {
        return (false, true);
    }
    let Ok(session) = CliSession::open(globals).await else { return (true, false) };
    let is_here = match session.client.agent() {
        Some(agent) => is_of_this_host(agent).await,
        None => true,
    };
    (is_here, !matches!(session.client.auth, Auth::Nobody))
}

/// Runs all commands of the support bundle concurrently and returns their output.
async fn gather(globals: &Globals, with_host: bool, recovery: Option<&str>) -> io::Result<Vec<Part>> {
    let own = std::env::current_exe()?;
    let mut tasks = Vec::new();
    for (name, line) in OF_AGENT {
        let mut command = Command::new(&own);
        command.args(line.split(' ')).args(["--timeout", "5s", "--no-input"]);
        pass_globals(globals, recovery, &mut command);
        tasks.push(tokio::spawn(capture(name, format!("arctic {line}"), command)));
    }
    for (name, line) in OF_HOST.iter().filter(|_| with_host) {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words);
        tasks.push(tokio::spawn(capture(name, (*line).to_owned(), command)));
    }
    let mut parts = Vec::new();
    for part in tasks {
        parts.push(part.await?);
    }
    Ok(parts)
}

/// Passes the choice of agent and the authentication on to a child `arctic` command. Secrets go into the environment,
/// which only this user can read.
fn pass_globals(globals: &Globals, recovery: Option<&str>, command: &mut Command) {
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.as_os_str().to_owned());
    let text = |text: &Option<String>| text.as_ref().map(OsString::from);
    let given = [
        ("ARCTIC_URL", text(&globals.url)),
        ("ARCTIC_CLUSTER", text(&globals.cluster)),
        ("ARCTIC_PEER", text(&globals.peer)),
        ("ARCTIC_CONFIG", path(&globals.config)),
        ("ARCTIC_TOKEN", text(&globals.token)),
        ("ARCTIC_RECOVERY_TOKEN", text(&globals.recovery_token).or(recovery.map(|token| token.trim().into()))),
    ];
    command.envs(given.into_iter().filter_map(|(name, value)| Some((name, value?))));
    for (flag, file) in [("--token-file", &globals.token_file), ("--recovery-token-file", &globals.recovery_token_file)]
    {
        if let Some(file) = file {
            command.arg(flag).arg(file);
        }
    }
}

/// Captures a command's output until it exits or times out.
async fn capture(name: &str, source: String, mut command: Command) -> Part {
    let (mut text, mut errors) = (Vec::new(), Vec::new());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let running = async {
        let mut child = command.spawn()?;
        let (out, err) = child.stdout.take().zip(child.stderr.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        tokio::try_join!(read_end(out, &mut text), read_end(err, &mut errors))?;
        child.wait().await
    };
    let ended = timeout(COMMAND_TIMEOUT, running).await;
    let said = error_line(&String::from_utf8_lossy(&errors));
    let problem = match ended {
        Err(_) => format!("timed out after {} s", COMMAND_TIMEOUT.as_secs()),
        Ok(Err(e)) => e.to_string(),
        Ok(Ok(status)) if status.success() => String::new(),
        Ok(Ok(status)) if said.is_empty() => status.to_string(),
        Ok(Ok(_)) => said,
    };
    truncate_start(&mut text);
    Part { name: name.to_owned(), source, text, problem }
}

/// Reads a command's output from `from` into `text`. To bound memory use, drops the oldest lines whenever `text`
/// exceeds twice [`PART_MAX_BYTES`].
async fn read_end(mut from: impl AsyncRead + Unpin, text: &mut Vec<u8>) -> io::Result<()> {
    while from.read_buf(text).await? > 0 {
        if text.len() > 2 * PART_MAX_BYTES {
            truncate_start(text);
        }
    }
    Ok(())
}

/// Removes whole lines from the start of `text` until it fits in [`PART_MAX_BYTES`].
fn truncate_start(text: &mut Vec<u8>) {
    let skipped = text.len().saturating_sub(PART_MAX_BYTES);
    if skipped > 0 {
        let rest_of_line = text[skipped..].iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        text.drain(..skipped + rest_of_line);
    }
}

/// Extracts a one-line error message from a command's stderr.
fn error_line(errors: &str) -> String {
    let object: Option<Value> = errors.lines().find_map(|line| serde_json::from_str(line).ok());
    let text = object.as_ref().and_then(|object| object[key!(ErrorBody.error)].as_str());
    text.or(errors.lines().next()).unwrap_or_default().trim_start_matches("Error: ").to_owned()
}

/// Returns the agent's settings file for the support bundle, without the lines that are not agent settings.
fn settings() -> Part {
    let (text, problem) = match settings_shown() {
        Ok(text) => (text, String::new()),
        Err(e) => (String::new(), e.text),
    };
    Part {
        name: "host/settings.txt".to_owned(),
        source: "the agent's settings file".to_owned(),
        text: text.into(),
        problem,
    }
}

fn history(data_dir: &Path) -> impl Iterator<Item = Part> {
    HISTORY.iter().filter_map(|name| {
        let path = data_dir.join(name);
        let text = fs::read(&path).ok()?;
        Some(Part { name: format!("host/{name}"), source: path.display().to_string(), text, problem: String::new() })
    })
}

impl Part {
    fn listed(&self) -> Value {
        json!({"name": self.name, "source": self.source, "bytes": self.text.len(), "trouble": self.problem})
    }

    /// Masks the `known` secrets and anything that looks like a secret. This is a precaution, because no file of the
    /// support bundle should contain a secret.
    fn hide(&mut self, known: &[&str]) {
        let hidden = |text: &str| known.iter().fold(mask_secrets(text), |text, secret| text.replace(secret, "***"));
        self.text = hidden(&String::from_utf8_lossy(&self.text)).into();
        self.problem = hidden(&self.problem);
    }
}

/// Formats the support bundle's table of contents, with one line per file.
fn contents(parts: &[Part]) -> String {
    let row = |part: &Part| {
        let size = if part.text.is_empty() { "empty".to_owned() } else { bytes_text(part.text.len() as u64) };
        vec![part.name.clone(), size, part.source.clone(), part.problem.clone()]
    };
    lines(&["FILE", "SIZE", "SOURCE", "PROBLEM"], &parts.iter().map(row).collect::<Vec<_>>())
}

fn write(archive: impl Write, name: &str, now: UnixTime, parts: &[Part]) -> io::Result<()> {
    let mut tar = tar::Builder::new(GzEncoder::new(archive, Compression::default()));
    let contents = contents(parts);
    let files = parts.iter().map(|part| (part.name.as_str(), part.text.as_slice()));
    for (file, text) in std::iter::once(("contents.txt", contents.as_bytes())).chain(files) {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.as_secs());
        tar.append_data(&mut header, format!("{name}/{file}"), text)?;
    }
    tar.into_inner()?.finish()?.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reduces_errors_to_one_line_and_masks_secrets() {
        let object = "a notice\n{\"code\":\"CONFIG_INVALID\",\"error\":\"no current cluster set\"}\n";
        assert_eq!(error_line(object), "no current cluster set");
        assert_eq!(error_line("Error: not found\n  hint: look\n"), "not found");
        assert_eq!(error_line(""), "");
        let text = b"client_secret: sec_abc-1, known, plain".to_vec();
        let mut part = Part { name: "x".into(), source: "x".into(), text, problem: "known".into() };
        part.hide(&["known"]);
        assert_eq!(String::from_utf8(part.text).unwrap(), "client_secret: sec_***, ***, plain");
        assert_eq!(part.problem, "***");
    }

    #[tokio::test]
    async fn keeps_only_the_last_whole_lines_of_oversized_output() {
        let line = "x".repeat(1000) + "\n";
        let printed = line.repeat(3 * PART_MAX_BYTES / line.len()) + "last\n";
        let mut text = Vec::new();
        read_end(printed.as_bytes(), &mut text).await.unwrap();
        assert!(text.len() <= 2 * PART_MAX_BYTES, "{}", text.len());
        truncate_start(&mut text);
        assert!((PART_MAX_BYTES - line.len()..=PART_MAX_BYTES).contains(&text.len()), "{}", text.len());
        assert!(text.starts_with(line.as_bytes()) && text.ends_with(b"\nlast\n"));
    }
}
