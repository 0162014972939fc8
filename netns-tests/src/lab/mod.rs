//! A lab is a set of named hosts, each a network namespace, connected by veth pairs.

mod capture;
mod host;
mod netns;
mod process;

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::fs::Mode;
use rustix::process::{Pid, Signal, kill_process, umask};
use tempfile::TempDir;

pub use capture::{Capture, contains, ipv4_packets};
pub(crate) use capture::{listen, lost};
pub use host::Host;
pub use netns::NetNs;
pub use process::{Process, anonymous_kib, processor_time, resident_kib};

/// The maximum length of a host name. Interfaces are named `to-<host>` and `wan-<host>`, and Linux allows 15 bytes for
/// an interface name.
pub const MAX_HOST_NAME_BYTES: usize = 11;
const EXIT_GRACE: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Owns the hosts and the scratch directory of one test.
///
/// Dropping a lab kills every process that still runs in its namespaces, and removes the scratch directory. If the test
/// panics or `NETNS_KEEP=1` is set, the directory is kept and its path is printed on stderr.
pub struct Lab {
    name: String,
    hosts: Vec<Host>,
    scratch: Option<TempDir>,
}

impl Lab {
    /// Creates a lab whose scratch directory is in `TMPDIR`, or in `/tmp` if the agents' user cannot enter that.
    pub fn new(name: &str) -> Result<Lab> {
        let preferred = std::env::temp_dir().canonicalize().context("finding the directory for temporary files")?;
        let is_open = |directory: &Path| directory.metadata().is_ok_and(|found| found.mode() & libc::S_IXOTH != 0);
        Lab::in_directory(name, if preferred.ancestors().all(is_open) { &preferred } else { Path::new("/tmp") })
    }

    /// Creates a lab whose scratch directory is inside `parent`.
    pub fn in_directory(name: &str, parent: &Path) -> Result<Lab> {
        // The agents run as another user, and must be able to read the files that a test writes for them.
        umask(Mode::WGRP | Mode::WOTH);

        let scratch = tempfile::Builder::new()
            .prefix(&format!("arctic-{name}-"))
            .tempdir_in(parent)
            .with_context(|| format!("creating a scratch directory in {}", parent.display()))?;
        Ok(Lab { name: name.to_owned(), hosts: Vec::new(), scratch: Some(scratch) })
    }

    /// Returns the scratch directory for one test's logs, packet captures and databases.
    pub fn scratch(&self) -> &Path {
        self.scratch.as_ref().expect("present until drop").path()
    }

    /// Adds a host, which is a new network namespace that has only `lo`, already up.
    pub fn host(&mut self, name: &str) -> Result<Host> {
        ensure!(name.len() <= MAX_HOST_NAME_BYTES, "host name {name:?} is longer than {MAX_HOST_NAME_BYTES} bytes");
        ensure!(self.hosts.iter().all(|host| host.name() != name), "host {name:?} already exists");
        let namespace =
            NetNs::create().with_context(|| format!("creating a network namespace for {name} (needs root)"))?;
        let host = Host::new(name, namespace);
        host.ip("link set lo up")?;
        self.hosts.push(host.clone());
        Ok(host)
    }

    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Connects two hosts with a veth pair. Host `a` gets the device `to-<b>` with `addresses_a`, and host `b` gets
    /// `to-<a>` with `addresses_b`. The addresses are IPv4 or IPv6 CIDRs.
    pub fn veth(&self, a: &Host, b: &Host, addresses_a: &[&str], addresses_b: &[&str]) -> Result<()> {
        let (device_a, device_b) = (format!("to-{b}"), format!("to-{a}"));
        let far = b.namespace().path();
        a.ip(&format!("link add {device_a} type veth peer name {device_b} netns {}", far.display()))?;
        a.configure_device(&device_a, addresses_a)?;
        b.configure_device(&device_b, addresses_b)
    }
}

impl Lab {
    /// Waits briefly for the processes in the test's network namespaces to exit, because a process that was just killed
    /// may not be gone yet.
    fn wait_for_processes(&self) {
        let deadline = Instant::now() + EXIT_GRACE;
        while Instant::now() < deadline && self.hosts.iter().any(|host| !host.namespace().processes().is_empty()) {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.wait_for_processes();
        for host in &self.hosts {
            for pid in host.namespace().processes() {
                eprintln!("lab {}: killing process {pid}, which was still running in {host}", self.name);
                if let Some(pid) = Pid::from_raw(pid) {
                    // An error means that the process has already exited.
                    let _ = kill_process(pid, Signal::KILL);
                }
            }
        }
        assert!(
            std::thread::panicking() || null_is_a_device(),
            "lab {}: a process removed this machine's /dev/null, which is no longer a device",
            self.name
        );
        let keep = std::thread::panicking() || std::env::var_os("NETNS_KEEP").is_some_and(|value| value == "1");
        if let Some(scratch) = self.scratch.take().filter(|_| keep) {
            eprintln!("lab {}: scratch directory kept: {}", self.name, scratch.keep().display());
        }
    }
}

/// Returns true if `/dev/null` is still a device. A program that runs as root and is told to write there may unlink it
/// first, which breaks everything else on the machine.
fn null_is_a_device() -> bool {
    std::fs::metadata("/dev/null").is_ok_and(|null| null.file_type().is_char_device())
}
