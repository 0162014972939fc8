//! Gives the demo's commands access to a running demo. They open its hosts' network namespaces through the file
//! descriptors of the demo's background process (the holder).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use netns_tests::agent::{Cli, arctic_binary};
use netns_tests::lab::{Host, NetNs};
use netns_tests::topology::Profile;
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::holder::{self, Description};
use crate::print_step;

/// How long `scripts/demo down` waits for the demo to stop. It allows 20 s for each of the two agents, which stop one
/// after the other, and 10 s for the remaining cleanup.
const DOWN_WITHIN: Duration = Duration::from_secs(50);
const LOG_TAIL_LINES: usize = 15;

pub(crate) struct World {
    description: Description,
    hosts: BTreeMap<String, Host>,
    /// The demo's background process (the holder), or `None` if another command started the demo. By default, a demo
    /// ends when the command that started it exits.
    holder: Option<Child>,
}

impl World {
    /// Starts the demo's background process (the holder), and waits until the demo is running.
    pub(crate) fn make(profile: Profile, seed: u64) -> Result<World> {
        let mut holder = Command::new(std::env::current_exe()?)
            .args(["hold", "--profile", profile.name, "--seed", &seed.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        BufReader::new(holder.stdout.take().context("the holder process has no stdout")?).read_line(&mut line)?;
        if line.is_empty() {
            bail!("the demo failed to start ({})", holder.wait()?);
        }
        let world = World::enter(serde_json::from_str(&line)?, Some(holder))?;
        print_step("Hosts", "client --- london ======= WAN ======= tokyo --- server");
        print_step("WAN", &profile.to_string());
        Ok(world)
    }

    pub(crate) fn find() -> Result<World> {
        World::find_if_up()?.context("no demo is running; start one with `scripts/demo up`")
    }

    pub(crate) fn find_if_up() -> Result<Option<World>> {
        let Ok(connection) = UnixStream::connect_addr(&holder::address()?) else { return Ok(None) };
        let mut line = String::new();
        BufReader::new(&connection).read_line(&mut line)?;

        let description: Description = serde_json::from_str(&line)?;
        enter_user_namespace(description.pid).context("entering the demo; run this as the user who started it")?;
        World::enter(description, None).map(Some)
    }

    pub(crate) fn host(&self, name: &str) -> Result<&Host> {
        let names = || self.hosts.keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        self.hosts.get(name).with_context(|| format!("the demo has no host named {name}; its hosts are {}", names()))
    }

    pub(crate) fn has_profile(&self, profile: Profile) -> bool {
        self.description.profile == profile.name
    }

    /// Returns a path in the demo's private scratch directory.
    pub(crate) fn scratch(&self, name: &str) -> PathBuf {
        self.description.scratch.join(name)
    }

    /// Returns a CLI that runs on `host`. All hosts share one CLI configuration.
    pub(crate) fn operator(&self, host: &str) -> Result<Cli> {
        Cli::new(self.host(host)?, &self.scratch("operator"))
    }

    /// Keeps the demo running after this command exits.
    pub(crate) fn stay(&mut self) -> Result<()> {
        let holder = self.holder.as_mut().context("only the command that started the demo can keep it running")?;
        writeln!(holder.stdin.as_ref().context("the holder process has no stdin")?, "stay")?;
        Ok(())
    }

    /// Stops the demo and verifies that all its processes are gone.
    pub(crate) fn down(&mut self) -> Result<()> {
        let connection =
            UnixStream::connect_addr(&holder::address()?).context("connecting to the demo's holder process")?;
        connection.set_read_timeout(Some(DOWN_WITHIN))?;
        writeln!(&connection, "down")?;
        connection.shutdown(Shutdown::Write)?;
        let ended = BufReader::new(&connection).lines().all(|line| line.is_ok());
        if let Some(holder) = &mut self.holder {
            if !ended {
                holder.kill()?;
            }
            holder.wait()?;
        }
        ensure!(
            ended || self.holder.is_some(),
            "the demo's holder process (pid {}) did not exit within {DOWN_WITHIN:?}",
            self.description.pid
        );
        self.verify_gone()?;
        println!("The demo has removed its hosts and files. To explore, run `scripts/demo up`.");
        Ok(())
    }

    /// Replaces this process with a shell, or with `command`, on one of the demo's hosts.
    pub(crate) fn shell(&self, host: &str, command: &[String]) -> Result<()> {
        self.host(host)?.namespace().enter()?;
        let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
        let (program, arguments) = match command {
            [] => (shell.as_str(), &[][..]),
            [program, arguments @ ..] => (program.as_str(), arguments),
        };
        let binaries = arctic_binary()?.parent().context("the arctic binary has no parent directory")?.to_owned();
        let path = std::env::join_paths(
            [binaries].into_iter().chain(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())),
        )?;
        let error = Command::new(program)
            .args(arguments)
            .envs(self.operator(host)?.environment())
            .env("PATH", path)
            .env("PS1", format!("[{host}] \\w # "))
            .exec();
        Err(error).with_context(|| format!("running {program}"))
    }

    /// Prints the last lines of the agents' logs on stderr.
    pub(crate) fn print_log_tails(&self) {
        for path in &self.description.logs {
            let log = fs::read_to_string(path).unwrap_or_else(|error| error.to_string());
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("--- {}", path.display());
            for line in &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..] {
                eprintln!("{line}");
            }
        }
    }

    /// Opens every demo host's network namespace, and moves this process into the mount namespace of the demo's
    /// background process, which has the demo's files.
    fn enter(description: Description, holder: Option<Child>) -> Result<World> {
        let mut hosts = BTreeMap::new();
        for (name, namespace_ref) in &description.hosts {
            let namespace = NetNs::open(&namespace_ref.path).with_context(|| format!("opening {name}"))?;
            hosts.insert(name.clone(), Host::new(name, namespace));
        }
        let working = std::env::current_dir()?;
        let mounts =
            File::open(format!("/proc/{}/ns/mnt", description.pid)).context("opening the demo's mount namespace")?;
        // SAFETY: this call only stops sharing the working directory with other threads, which are ending. Entering a
        // mount namespace requires that.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        move_into_link_name_space(mounts.as_fd(), Some(LinkNameSpaceType::Mount))
            .context("entering the demo's mount namespace")?;
        if std::env::set_current_dir(&working).is_err() {
            eprintln!("{} is not visible inside the demo, so the working directory is /", working.display());
        }
        Ok(World { description, hosts, holder })
    }

    fn verify_gone(&mut self) -> Result<()> {
        let inodes: Vec<u64> = self.description.hosts.values().map(|namespace_ref| namespace_ref.inode).collect();
        let deadline = Instant::now() + Duration::from_secs(5);
        loop {
            let left: Vec<i32> = self.hosts.values().flat_map(|host| host.namespace().processes()).collect();
            if left.is_empty() && !holder::is_up()? {
                self.hosts.clear();
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "processes {left:?} are still running in the namespaces {inodes:?}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Joins the user namespace of a demo that was started without privileges. This process must have only one thread.
fn enter_user_namespace(holder_pid: u32) -> Result<()> {
    let own = Path::new("/proc/self/ns/user");
    let holders = format!("/proc/{holder_pid}/ns/user");
    if own.exists() && fs::read_link(own)? != fs::read_link(&holders)? {
        move_into_link_name_space(File::open(holders)?.as_fd(), Some(LinkNameSpaceType::User))?;
        ensure!(rustix::process::geteuid().is_root(), "the demo belongs to another user");
    }
    Ok(())
}
