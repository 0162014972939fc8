//! A lab host, which is a network namespace. Tests run code and commands inside it, and configure its network.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::process::CommandExt;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread;

use anyhow::{Context, Result, bail};
use rustix::process::{Signal, set_parent_process_death_signal};

use super::netns::{self, NetNs};
use super::process::Process;

/// A simulated machine in a test, implemented as a network namespace. Clones are cheap and refer to the same namespace.
#[derive(Clone)]
pub struct Host(Arc<Inner>);

struct Inner {
    name: String,
    namespace: NetNs,
    /// The file in which the agent that started last keeps its recovery token.
    token_path: Mutex<Option<PathBuf>>,
}

impl Host {
    /// Wraps an existing namespace as a host. Another process may have created the namespace.
    pub fn new(name: &str, namespace: NetNs) -> Host {
        Host(Arc::new(Inner { name: name.to_owned(), namespace, token_path: Mutex::default() }))
    }

    pub(crate) fn token_path(&self) -> Option<PathBuf> {
        self.0.token_path.lock().unwrap().clone()
    }

    pub(crate) fn set_token_path(&self, path: Option<PathBuf>) {
        *self.0.token_path.lock().unwrap() = path;
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn namespace(&self) -> &NetNs {
        &self.0.namespace
    }

    /// Runs `work` on a new thread in this test host's network namespace, waits for the result, and propagates any
    /// panic. Sockets that `work` opens stay in that namespace, even if another thread uses them later.
    pub fn run<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        thread::scope(|scope| {
            let inside = scope.spawn(|| {
                self.0.namespace.enter().expect("an open namespace can be entered");
                work()
            });
            inside.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Starts `work` on a new thread inside this host, and returns the handle for the caller to join.
    pub fn thread<R: Send + 'static>(
        &self,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> std::io::Result<thread::JoinHandle<R>> {
        let host = self.clone();
        thread::Builder::new().name(self.name().to_owned()).spawn(move || {
            host.0.namespace.enter().expect("an open namespace can be entered");
            work()
        })
    }

    /// Prepares a command that will run in this host's namespace and in its own process group. The kernel kills the
    /// process when the thread that spawned it ends, so use [`Host::spawn`] for anything that outlives the current
    /// statement.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        command.process_group(0);
        let host = self.clone();
        let parent = std::process::id();
        // SAFETY: the closure runs between fork and exec. It makes only system calls, and neither allocates nor takes a
        // lock.
        unsafe {
            command.pre_exec(move || {
                set_parent_process_death_signal(Some(Signal::KILL))?;
                if std::os::unix::process::parent_id() != parent {
                    return Err(std::io::ErrorKind::BrokenPipe.into()); // the parent died before the death signal was set
                }
                netns::enter(host.namespace().fd())
            });
        }
        command
    }

    /// Starts a command prepared by [`Host::command`]. The process is killed when the returned value is dropped or the
    /// calling process exits.
    pub fn spawn(&self, command: Command) -> Result<Process> {
        Process::spawn(command).with_context(|| format!("on {self}"))
    }

    /// Runs a shell command inside this host and returns its stdout. If the command fails, the error contains its
    /// stderr.
    pub fn sh(&self, line: &str) -> Result<String> {
        let mut command = self.command("sh");
        command.args(["-c", line]);
        checked_output(command).with_context(|| format!("on {self}: {line}"))
    }

    /// Runs `ip <arguments>` inside this host and returns its stdout.
    pub fn ip(&self, arguments: &str) -> Result<String> {
        let mut command = self.command("ip");
        command.args(arguments.split_whitespace());
        checked_output(command).with_context(|| format!("on {self}: ip {arguments}"))
    }

    /// Writes a sysctl of this namespace, for example `net/ipv4/ip_forward`.
    pub fn sysctl(&self, key: &str, value: &str) -> Result<()> {
        let path = format!("/proc/sys/{key}");
        self.run(|| std::fs::write(&path, value)).with_context(|| format!("on {self}: writing {value} to {path}"))
    }

    /// Enables IPv4 and IPv6 forwarding on this host.
    pub fn forward(&self) -> Result<()> {
        self.sysctl("net/ipv4/ip_forward", "1")?;
        self.sysctl("net/ipv6/conf/all/forwarding", "1")
    }

    /// Routes `destination` (CIDR or `default`) through the neighbour `gateway`.
    pub fn route(&self, destination: &str, gateway: &str) -> Result<()> {
        let family = if gateway.contains(':') { "-6" } else { "-4" };
        self.ip(&format!("{family} route add {destination} via {gateway}")).map(drop)
    }

    /// Assigns addresses to a device and brings it up.
    pub(crate) fn configure_device(&self, device: &str, addresses: &[&str]) -> Result<()> {
        // Disable duplicate address detection for the link-local address too. Its state would otherwise change while a
        // test compares the kernel's state.
        self.sysctl(&format!("net/ipv6/conf/{device}/accept_dad"), "0")?;
        for address in addresses {
            // Duplicate address detection would leave an IPv6 address unusable for a second.
            let nodad = if address.contains(':') { " nodad" } else { "" };
            self.ip(&format!("address add {address} dev {device}{nodad}"))?;
        }
        self.ip(&format!("link set {device} up")).map(drop)
    }

    /// Returns all kernel state that an agent may change, as text for comparison: nftables rules, policy rules, routes,
    /// addresses and links.
    pub fn kernel_state(&self) -> Result<String> {
        self.sh("set -e; nft list ruleset
             for family in -4 -6; do
                 ip $family rule | sort -n; ip $family route show table all | sed 's/ expires [^ ]*//'; ip $family -o address
             done
             ip -o link | sed 's/ state [^ ]*//'")
    }

    /// Returns an `nsenter` command with which a developer can open a shell in this test host's network namespace. The
    /// command works only while the current process is running.
    pub fn enter_hint(&self) -> String {
        format!("nsenter --net={}", self.namespace().path().display())
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

fn checked_output(mut command: Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        bail!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
