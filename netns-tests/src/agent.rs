//! Runs the real `arctic` binary on a lab host, either as an agent (`arctic agent run`) or as the CLI.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::de::DeserializeOwned;

use crate::deadline::DEADLINE;
use crate::lab::{Host, Process};
use crate::unit;
use crate::world::wait;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const LOG_TAIL_LINES: usize = 20;

/// Returns the path of the `arctic` binary: `ARCTIC_BIN` if it is set, or else the binary that cargo built next to the
/// running program.
pub fn arctic_binary() -> Result<PathBuf> {
    sibling_binary("ARCTIC_BIN", "arctic")
}

/// Returns the path of the `arctic-license` binary: `ARCTIC_LICENSE_BIN` if it is set, or else the binary next to the
/// running program.
pub fn license_binary() -> Result<PathBuf> {
    sibling_binary("ARCTIC_LICENSE_BIN", "arctic-license")
}

fn sibling_binary(variable: &str, name: &str) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(variable) {
        return fs::canonicalize(&path).with_context(|| format!("{variable}={}", path.display()));
    }
    let running = std::env::current_exe()?;
    // Tests run from target/<profile>/build/<package>/<hash>/out, and the demo runs from target/<profile>.
    let found = running.ancestors().skip(1).take(5).map(|directory| directory.join(name)).find(|path| path.is_file());
    found.with_context(|| format!("cannot find {name} next to {}; build it or set {variable}", running.display()))
}

/// The settings of one agent (operations.md §1). The agent writes all its files below `directory`.
#[derive(Clone)]
pub struct AgentSettings {
    pub directory: PathBuf,
    pub api_port: u16,
    /// Extra environment variables for the agent. They override those that the harness sets by default.
    pub environment: BTreeMap<String, String>,
    /// If set, the agent runs with a copy of its data directory on a small tmpfs, so that a test can make the disk full
    /// or read-only. The tmpfs exists only while the agent runs.
    pub disk: Option<SmallDisk>,
    /// A file that the agent sees as `/etc/hosts`.
    pub hosts: Option<PathBuf>,
    /// A file that the agent sees as `/etc/resolv.conf`.
    pub resolver: Option<PathBuf>,
    /// Makes `/proc/sys` read-only for the agent, as it is in most containers.
    pub read_only_sysctls: bool,
    /// The process id of a running agent that the new agent takes over from in a reload.
    pub replaces: Option<u32>,
    /// A program to run instead of [`arctic_binary`].
    pub program: Option<PathBuf>,
    /// The directory of the cgroup in which the agent starts.
    pub cgroup: Option<PathBuf>,
    /// Runs the agent as root, as on OpenWrt. Otherwise it has the user and the capabilities of its systemd unit.
    pub as_root: bool,
}

/// Whether a test agent's data directory has free space, is full or is read-only when the agent starts. The directory
/// is on a tmpfs of `SMALL_DISK_BYTES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SmallDisk {
    Roomy,
    Full,
    ReadOnly,
}

const SMALL_DISK_BYTES: u64 = 16 << 20;

impl AgentSettings {
    /// Returns the default settings of a test agent, with the API on port 8080 and all files in `<scratch>/<name>`.
    pub fn new(scratch: &Path, name: &str) -> AgentSettings {
        AgentSettings {
            directory: scratch.join(name),
            api_port: 8080,
            environment: BTreeMap::new(),
            disk: None,
            hosts: None,
            resolver: None,
            read_only_sysctls: false,
            replaces: None,
            program: None,
            cgroup: None,
            as_root: unit::is_root_the_only_user(),
        }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    pub fn recovery_token(&self) -> PathBuf {
        self.directory.join("recovery.token")
    }

    pub fn log(&self) -> PathBuf {
        self.directory.join("agent.log")
    }
}

/// A running agent. Dropping it kills and reaps the process.
pub struct Agent {
    host: Host,
    settings: AgentSettings,
    process: Process,
}

impl Agent {
    /// Starts the agent and waits until it responds to `/livez`. The agent appends to the log of any earlier run.
    pub fn start(host: &Host, settings: AgentSettings) -> Result<Agent> {
        let data_dir = settings.data_dir();
        fs::create_dir_all(&data_dir).with_context(|| format!("creating {}", data_dir.display()))?;
        if !settings.as_root {
            unit::prepare_files(&data_dir, &settings.recovery_token()).context("giving the agent its files")?;
        }
        host.set_token_path((!settings.as_root).then(|| settings.recovery_token()));

        let log = File::options().create(true).append(true).open(settings.log()).context("opening the agent's log")?;
        let mut command = agent_command(host, &settings)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = host.spawn(command)?;
        let mut agent = Agent { host: host.clone(), settings, process };
        agent.wait_until_live()?;
        Ok(agent)
    }

    /// Replaces the agent with a new process, and returns the old one.
    pub fn reload(&mut self) -> Result<Agent> {
        self.reload_with(self.settings.clone())
    }

    /// Replaces the agent with a new process that has other settings, and returns the old one.
    pub fn reload_with(&mut self, settings: AgentSettings) -> Result<Agent> {
        let settings = AgentSettings { replaces: Some(self.process().pid()), ..settings };
        // All processes of an agent append to one log, which may show an earlier reload.
        let reloads = || self.log().map(|log| log.matches("draining: ").count());
        let before = reloads()?;
        let mut new = Agent::start(&self.host, settings)?;
        // A later start with these settings has nothing to take over.
        new.settings.replaces = None;
        wait("the old process is draining", DEADLINE, || {
            ensure!(reloads()? > before, "the log does not say so");
            Ok(())
        });
        Ok(std::mem::replace(self, new))
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn settings(&self) -> &AgentSettings {
        &self.settings
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Returns everything that the agent has logged so far.
    pub fn log(&self) -> Result<String> {
        let path = self.settings.log();
        fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))
    }

    /// Stops the agent with SIGTERM, as systemd does. Fails if the agent has not exited by the deadline.
    pub fn stop(mut self) -> Result<ExitStatus> {
        self.process.signal(rustix::process::Signal::TERM)?;
        match self.process.wait(DEADLINE)? {
            Some(status) => Ok(status),
            None => {
                bail!("the agent on {} was still running {DEADLINE:?} after SIGTERM\n{}", self.host, self.log_tail())
            }
        }
    }

    /// Kills the agent with SIGKILL.
    pub fn kill(mut self) -> Result<ExitStatus> {
        self.process.kill()
    }

    fn wait_until_live(&mut self) -> Result<()> {
        let address = SocketAddr::from(([127, 0, 0, 1], self.settings.api_port));
        let deadline = Instant::now() + DEADLINE;
        loop {
            if let Some(status) = self.process.ended()? {
                bail!("the agent on {} exited during startup: {status}\n{}", self.host, self.log_tail());
            }
            match http_get(&self.host, address, "/livez") {
                Ok((200, _)) => return Ok(()),
                Ok((status, body)) if Instant::now() >= deadline => {
                    bail!("the agent on {} responds to /livez with {status} {body}\n{}", self.host, self.log_tail())
                }
                Err(error) if Instant::now() >= deadline => {
                    return Err(error.context(format!(
                        "the agent on {} does not respond to /livez\n{}",
                        self.host,
                        self.log_tail()
                    )));
                }
                // The agent is still starting, so ask again shortly.
                Ok(_) | Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn log_tail(&self) -> String {
        let log = self.log().unwrap_or_else(|error| format!("{error:#}"));
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

/// Returns a command that prepares a mount namespace for the agent, and then becomes the agent.
fn agent_command(host: &Host, settings: &AgentSettings) -> Result<Command> {
    let mut command = host.command("unshare");
    let mut script = mounts(settings);
    let mut launcher = String::new();
    if !settings.as_root {
        unit::set_nice_limit(&mut command)?;
        script.extend([unit::OPEN_TUN_DEVICE.to_owned(), unit::share_kernel_lists()]);
        launcher = format!("\"$(command -v setpriv)\" {}", unit::setpriv_options()?);
    }

    script.extend(settings.cgroup.iter().map(|cgroup| format!("echo $$ >{}/cgroup.procs", quoted(cgroup))));
    let replace = settings.replaces.map(|pid| format!("--replace {pid}")).unwrap_or_default();
    script.push(format!("exec env -i PATH=\"$PATH\" \"$@\" {launcher} \"$0\" agent run {replace}"));

    let program = settings.program.clone().map_or_else(arctic_binary, Ok)?;
    command.args(["--mount", "sh", "-ec", &script.join("\n")]).arg(program).args(variables(settings));
    Ok(command)
}

/// Returns the agent's environment as arguments of `env`, of which a later one overrides an earlier one.
fn variables(settings: &AgentSettings) -> Vec<String> {
    let mut all = vec![
        format!("API_PORT={}", settings.api_port),
        format!("DATA_DIR={}", settings.data_dir().display()),
        format!("RECOVERY_TOKEN_PATH={}", settings.recovery_token().display()),
    ];
    all.extend(["LOG_FORMAT=json", "LOG_LEVEL=info", "RUST_BACKTRACE=1"].map(str::to_owned));
    all.extend(settings.environment.iter().map(|(name, value)| format!("{name}={value}")));
    all
}

/// Returns the shell commands for the mounts that the settings ask for. The mounts disappear when the agent exits.
fn mounts(settings: &AgentSettings) -> Vec<String> {
    let mut script = vec![];
    for (file, place) in [(&settings.hosts, "/etc/hosts"), (&settings.resolver, "/etc/resolv.conf")] {
        script.extend(file.iter().map(|file| format!("mount --bind {} {place}", quoted(file))));
    }
    if settings.read_only_sysctls {
        script.push("mount --bind /proc/sys /proc/sys; mount -o remount,ro,bind /proc/sys".to_owned());
    }

    if let Some(disk) = settings.disk {
        let data = quoted(&settings.data_dir());
        script.push(format!("mkdir -p {data}.disk; mount -t tmpfs -o size={SMALL_DISK_BYTES} none {data}.disk"));
        script.push(format!("cp -a {data}/. {data}.disk; mount --bind {data}.disk {data}"));
        match disk {
            SmallDisk::Roomy => {}
            SmallDisk::Full => script.push(format!("! cat /dev/zero >{data}/filler")),
            SmallDisk::ReadOnly => script.push(format!("mount -o remount,ro {data}.disk")),
        }
    }
    script
}

fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

/// Sends a plain HTTP/1.1 GET from inside a host, and returns the status and the body.
pub fn http_get(host: &Host, address: SocketAddr, path: &str) -> Result<(u16, String)> {
    host.run(|| {
        let mut stream = TcpStream::connect_timeout(&address, DEADLINE)?;
        stream.set_read_timeout(Some(DEADLINE))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok());
        let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
        status.zip(body).with_context(|| format!("{address}{path} sent a malformed response: {answer:?}"))
    })
    .with_context(|| format!("GET http://{address}{path} on {host}"))
}

/// Runs the real `arctic` CLI on a test host. Each `Cli` is given a home directory, which holds the configuration and
/// credentials of one simulated operator.
#[derive(Clone)]
pub struct Cli {
    host: Host,
    home: PathBuf,
    shown: bool,
    program: Option<PathBuf>,
}

/// The exit code and output of a CLI command.
#[derive(Debug, Clone)]
pub struct CliOutput {
    pub command: String,
    /// The exit code, or 128 plus the signal number if the command was killed.
    pub exit: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Cli {
    /// Creates a CLI that uses `home` as HOME, and keeps its configuration and cache below it.
    pub fn new(host: &Host, home: &Path) -> Result<Cli> {
        fs::create_dir_all(home).with_context(|| format!("creating {}", home.display()))?;
        Ok(Cli { host: host.clone(), home: home.to_owned(), shown: false, program: None })
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Makes the CLI run `program`, if one is given, instead of [`arctic_binary`].
    pub fn with_program(self, program: Option<PathBuf>) -> Cli {
        Cli { program, ..self }
    }

    /// Makes the CLI print each command before running it.
    pub fn shown(self) -> Cli {
        Cli { shown: true, ..self }
    }

    pub fn hidden(self) -> Cli {
        Cli { shown: false, ..self }
    }

    /// Returns the environment variables that point the `arctic` CLI to the home directory, configuration and cache of
    /// this simulated operator. The CLI does not ask an agent of another user for its token's path, so a variable stands in for
    /// the settings file.
    pub fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        let mut variables = vec![
            ("HOME", self.home.clone()),
            ("XDG_CONFIG_HOME", self.home.join(".config")),
            ("XDG_CACHE_HOME", self.home.join(".cache")),
        ];
        variables.extend(self.host.token_path().map(|path| ("RECOVERY_TOKEN_PATH", path)));
        variables
    }

    /// Prepares `arctic <arguments>` to run on the host, without starting it.
    pub fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = self.host.command(self.program.clone().map_or_else(arctic_binary, Ok)?);
        command.args(arguments).stdin(Stdio::null()).env_clear().envs(self.environment());
        command.env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("RUST_BACKTRACE", "1");
        Ok(command)
    }

    /// Runs `arctic <arguments>` and waits for it to exit.
    pub fn run(&self, arguments: &[&str]) -> Result<CliOutput> {
        let mut command = self.command(arguments)?;
        let shown = format!("arctic {}", arguments.join(" "));
        if self.shown {
            println!("{} $ {shown}", self.host);
        }
        let output = command.output().with_context(|| format!("running arctic on {}", self.host))?;
        let exit = output.status.code().or(output.status.signal().map(|signal| 128 + signal)).unwrap_or(-1);
        Ok(CliOutput {
            command: shown,
            exit,
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs a command that must succeed, and returns its stdout.
    pub fn ok(&self, arguments: &[&str]) -> Result<String> {
        self.run(arguments)?.ok()
    }

    /// Runs a command that must succeed with `-j`, and parses its JSON output.
    pub fn json<T: DeserializeOwned>(&self, arguments: &[&str]) -> Result<T> {
        let output = self.run(&[arguments, &["-j"]].concat())?;
        let command = output.command.clone();
        let stdout = output.ok()?;
        serde_json::from_str(&stdout).with_context(|| format!("{command} printed {stdout}"))
    }
}

impl CliOutput {
    /// Returns stdout if the exit code is 0, or else an error that contains all the command's output.
    pub fn ok(self) -> Result<String> {
        ensure!(self.exit == 0, "{}: exit {}\n{}{}", self.command, self.exit, self.stdout, self.stderr);
        Ok(self.stdout)
    }
}
