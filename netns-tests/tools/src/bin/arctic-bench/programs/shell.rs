//! Starts the programs of one measurement, with one working directory and one log.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use netns_tests::deadline::DEADLINE;
use netns_tests::lab::{Host, Lab, Process};

use crate::laboratory::until_ready;

pub(crate) struct Shell {
    pub directory: PathBuf,
}

impl Shell {
    pub(crate) fn new(lab: &Lab) -> Result<Shell> {
        let directory = lab.scratch().join("programs");
        fs::create_dir(&directory)?;
        Ok(Shell { directory })
    }

    /// The script sees neither the user's proxy nor the user's configuration files.
    pub(crate) fn spawn(&self, host: &Host, script: &str) -> Result<Process> {
        let log = File::options().create(true).append(true).open(self.directory.join("log"))?;
        let mut command = host.command("sh");
        command.args(["-ec", script]).current_dir(&self.directory);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("HOME", &self.directory);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        host.spawn(command)
    }

    pub(crate) fn run(&self, host: &Host, script: &str) -> Result<()> {
        let status = self.spawn(host, script)?.wait(DEADLINE)?;
        ensure!(status.is_some_and(|status| status.success()), "`{script}` failed: {}", self.last_message());
        Ok(())
    }

    /// Starts a server, and waits until it has opened its UDP port.
    pub(crate) fn serve(&self, host: &Host, port: u16, command: &str) -> Result<Process> {
        let server = self.spawn(host, &format!("exec {command}"))?;
        until_ready(|| host.sh(&format!("ss -Huln sport = {port} | grep ."))).with_context(|| self.last_message())?;
        Ok(server)
    }

    pub(crate) fn last_message(&self) -> String {
        let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
        log.lines().last().unwrap_or("the log is empty").to_owned()
    }
}
