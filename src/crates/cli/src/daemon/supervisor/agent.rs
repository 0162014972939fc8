//! One agent process under the supervisor.

use super::{WATCHDOG_TIMEOUT, log::Log};
use crate::daemon::settings_file::{self, SettingsFile, all_settings};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    thread,
    time::Duration,
};
use tokio::{
    net::UnixDatagram,
    process::{Child, Command},
    sync::watch,
    time::timeout,
};

/// How long the last lines of an agent may take to reach the log.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

/// Dropping an agent kills its process.
pub(crate) struct Agent {
    process: Child,
    notifications: UnixDatagram,
    socket: PathBuf,
    /// The error that the process printed last. The channel closes at the end of its output.
    error: watch::Receiver<Option<String>>,
}

pub(crate) enum Heard {
    State,
    /// The agent has exited without an error.
    Exit,
}

impl Agent {
    /// Starts `agent run` with the settings that the file has now.
    pub(crate) fn spawn(program: &Path, replaces: Option<&Agent>, socket: PathBuf, log: Log) -> io::Result<Self> {
        let settings = SettingsFile::read();
        let settings = settings.map_err(|e| io::Error::other(format!("cannot read {}: {e}", settings_file::PATH)))?;
        let mut command = Command::new(program);
        command.args(["agent", "run"]).current_dir("/").stdin(Stdio::null()).kill_on_drop(true);
        command.args(replaces.and_then(|old| old.process.id()).map(|pid| format!("--replace={pid}")));
        // Commands find the agent's settings in the file, so a variable of the init system must not count.
        for (name, ..) in all_settings() {
            command.env_remove(name);
        }
        command.envs(settings.iter().flat_map(SettingsFile::variables)).env_remove("WATCHDOG_PID");
        let notifications = UnixDatagram::bind(&socket)?;
        command.env("NOTIFY_SOCKET", &socket).env("WATCHDOG_USEC", WATCHDOG_TIMEOUT.as_micros().to_string());
        let (output, writer) = io::pipe()?;
        // This makes the agent begin each line with its priority.
        let pipe = rustix::fs::fstat(&writer)?;
        command.env("JOURNAL_STREAM", format!("{}:{}", pipe.st_dev, pipe.st_ino));
        let process = command.stdout(writer.try_clone()?).stderr(writer).spawn();
        let process = process.map_err(|e| io::Error::other(format!("cannot run {}: {e}", program.display())))?;
        let (pid, (last_error, error)) = (process.id().unwrap_or_default(), watch::channel(None));
        thread::spawn(move || log.forward(pid, output, |error| drop(last_error.send(Some(error.to_owned())))));
        Ok(Self { process, notifications, socket, error })
    }

    /// Waits for a notification of sd_notify(3), and kills the process if it does not come in time.
    pub(crate) async fn wait_for(&mut self, state: &str, within: Duration) -> io::Result<Heard> {
        let notified = async {
            let mut message = [0; 64];
            loop {
                let length = self.notifications.recv(&mut message).await?;
                if message[..length].trim_ascii_end() == state.as_bytes() {
                    return Ok(Heard::State);
                }
            }
        };
        tokio::select! {
            biased;
            _ = self.process.wait() => self.exited().await.map(|()| Heard::Exit),
            heard = timeout(within, notified) => heard.unwrap_or_else(|_| {
                self.signal(Signal::KILL);
                Err(io::Error::other(format!("the agent did not respond for {} s, and was killed", within.as_secs())))
            }),
        }
    }

    /// Discards the notifications of a draining agent, which would block on a full socket.
    pub(crate) fn ignore_notifications(&self) {
        while self.notifications.try_recv(&mut []).is_ok() {}
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.process.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            // A child that has not been waited for always exists.
            let _ = kill_process(pid, signal);
        }
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        !matches!(self.process.try_wait(), Ok(None))
    }

    /// Waits for the end of the process, and returns its error if it has failed.
    pub(crate) async fn exited(&mut self) -> io::Result<()> {
        let status = self.process.wait().await?;
        drop(timeout(LOG_TIMEOUT, self.error.wait_for(|_| false)).await);
        let error = self.error.borrow().clone().unwrap_or_else(|| format!("the agent has exited ({status})"));
        if status.success() { Ok(()) } else { Err(io::Error::other(error)) }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // The next supervisor removes whatever is left.
        drop(fs::remove_file(&self.socket));
    }
}
