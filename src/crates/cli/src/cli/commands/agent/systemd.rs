//! Controls and queries the agent's systemd service.

use crate::cli::errors::CliError;
use std::{io, path::Path, process::Command};

pub(crate) const SERVICE: &str = "arctic";
const LOG_LINES: &str = "5";

pub(crate) fn systemctl(arguments: &[&str]) -> Result<(), CliError> {
    let ran = Command::new("systemctl").args(arguments).output().map_err(|e| failed("systemctl", &e))?;
    if ran.status.success() {
        return Ok(());
    }
    let error = CliError::internal(format!("systemctl {} failed", arguments.join(" ")));
    Err(error.with_fact("reason", String::from_utf8_lossy(&ran.stderr).trim()))
}

/// If starting the agent failed, adds its last error from the journal to the error.
pub(crate) fn started(outcome: Result<(), CliError>) -> Result<(), CliError> {
    outcome.map_err(|e| {
        let log = Command::new("journalctl").args(["-u", SERVICE, "-n", LOG_LINES, "-o", "cat"]).output();
        let log = log.map(|out| String::from_utf8_lossy(&out.stdout).trim().to_owned()).unwrap_or_default();
        let last = log.lines().rfind(|line| line.starts_with("Error:")).map(str::to_owned).unwrap_or(log);
        e.with_fact("agent", last).with_hint("journalctl -u arctic")
    })
}

pub(crate) fn failed(file: impl AsRef<Path>, e: &io::Error) -> CliError {
    CliError::internal(format!("cannot access {}: {e}", file.as_ref().display()))
}

pub(crate) fn property(name: &str) -> Option<String> {
    let said = Command::new("systemctl").args(["show", "-P", name, SERVICE]).output().ok()?;
    Some(String::from_utf8_lossy(&said.stdout).trim().to_owned())
}
