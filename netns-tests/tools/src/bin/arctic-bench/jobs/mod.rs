//! Runs the programs that people install Arctic for. `interventions` tests the verdicts on them, and `times` measures how long
//! they take. This file starts their servers and clients.

pub(crate) mod interventions;
pub(crate) mod times;
mod workloads;

use std::fs;
use std::net::IpAddr;

use anyhow::{Context, Result};
use clap::ValueEnum;
use netns_tests::deadline::{DEADLINE, poll};
use netns_tests::lab::{Host, Process};
use netns_tests::topology::TwoSites;

use crate::programs::shell::Shell;

/// The names that the clients' command lines use, besides `$SERVER`.
const PRELUDE: &str = r#"
    export FILES=$PWD/files SSH="ssh -F $PWD/ssh_config" PGHOST=$SERVER PGUSER=postgres
    export RSYNC_RSH="$SSH" GIT_SSH_COMMAND="$SSH"
    smb() { smbclient -s /dev/null -N "//$SERVER/files" -c "timeout 300; $1"; }
    calls() { /usr/bin/python3 calls.py "$@"; }
    curl2() { curl -fsS --http2-prior-knowledge "$@"; }
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Protocol {
    Ssh,
    Http2,
    Grpc,
    Smb,
    Postgres,
}

impl Protocol {
    /// Returns a command that succeeds on the server once it is ready.
    fn probe(self) -> String {
        let port = match self {
            Self::Ssh => 22,
            Self::Http2 => 80,
            Self::Grpc => 50051,
            Self::Smb => 445,
            Self::Postgres => return "pg_isready -h 127.0.0.1 -U postgres".to_owned(),
        };
        format!("ss -Htln sport = {port} | grep .")
    }
}

/// A running server, and the directory that it shares with its clients.
struct Server {
    shell: Shell,
    address: IpAddr,
    _process: Process,
}

impl Server {
    fn start(sites: &TwoSites, protocol: Protocol, address: IpAddr) -> Result<Server> {
        for host in [&sites.client, &sites.server] {
            host.sh("ip route change $(ip route show default) congctl cubic")?;
        }

        let shell = Shell::new(&sites.lab)?;
        fs::write(shell.directory.join("servers.sh"), include_str!("../../../../jobs/servers.sh"))?;
        fs::write(shell.directory.join("calls.py"), include_str!("../../../../jobs/calls.py"))?;
        shell.run(&sites.server, "mkdir files; truncate -s 1G files/endless; truncate -s 2000 files/small")?;

        // The PID namespace also ends the children that have left the server's process group.
        let name = format!("{protocol:?}").to_lowercase();
        let command = format!("exec unshare --mount --ipc --pid --fork --kill-child --mount-proc sh servers.sh {name}");
        let process = shell.spawn(&sites.server, &command)?;
        poll(DEADLINE, || sites.server.sh(&protocol.probe())).with_context(|| shell.last_message())?;
        Ok(Server { shell, address, _process: process })
    }

    fn spawn_client(&self, host: &Host, command: &str) -> Result<Process> {
        self.shell.spawn(host, &format!("export SERVER={}; {PRELUDE} exec >/dev/null; {command}", self.address))
    }
}
