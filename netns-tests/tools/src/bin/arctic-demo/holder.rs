//! The demo's background process, called the holder, which owns the namespaces, the WAN, the agents and the server.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use netns_tests::agent::{Agent, AgentSettings};
use netns_tests::lab::Lab;
use netns_tests::service::TcpService;
use netns_tests::topology::{API_PORT, Profile, TwoSites};
use netns_tests::{bulk, content};
use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde::{Deserialize, Serialize};

/// The name of the file that the demo downloads from its HTTP server.
pub(crate) const FILE_NAME: &str = "report.bin";
pub(crate) const FILE_BYTES: usize = 4 * 1024 * 1024;
pub(crate) const FILE_SEED: u64 = 71;
pub(crate) const HTTP_PORT: u16 = 80;
pub(crate) const BULK_PORT: u16 = 5001;

/// The description of a running demo, which the demo's background process (the holder) sends to other demo commands as
/// one line of JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct Description {
    pub pid: u32,
    /// The name of the WAN's profile.
    pub profile: String,
    /// The demo's scratch directory, which is below the private `/run` of the demo's background process.
    pub scratch: PathBuf,
    pub hosts: BTreeMap<String, NamespaceRef>,
    pub logs: Vec<PathBuf>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct NamespaceRef {
    pub path: PathBuf,
    pub inode: u64,
}

/// Returns the address that the demo's background process listens on. It is an abstract Unix socket name, which
/// disappears with the process.
pub(crate) fn address() -> Result<SocketAddr> {
    Ok(SocketAddr::from_abstract_name("arctic-demo")?)
}

/// Returns true if the holder, the background process that owns a demo, is running.
pub(crate) fn is_up() -> Result<bool> {
    Ok(UnixStream::connect_addr(&address()?).is_ok())
}

struct Resources {
    agents: Vec<Agent>,
    _services: Vec<TcpService>,
    sites: TwoSites,
}

enum Call {
    End,
    Stay,
}

/// Runs the demo's background process: builds the hosts, the WAN and the agents, and prints their description on
/// stdout. It stops the demo when another command sends `down`, or when the parent command exits without having sent
/// `stay` on stdin.
pub(crate) fn run(profile: Profile, seed: u64) -> Result<()> {
    rustix::process::setsid().context("detaching from the terminal's session")?;
    let Ok(listener) = UnixListener::bind_addr(&address()?) else {
        bail!("a demo is already running; stop it with `scripts/demo down`")
    };
    make_private_run()?;

    let (calls, inbox) = channel();
    // From here on, the demo shuts down if the parent command exits, even while it is still being built.
    let parent_calls = calls.clone();
    thread::spawn(move || watch_parent(&parent_calls));
    let resources = build(profile, seed)?;
    let description = serde_json::to_string(&description(&resources))?;
    writeln!(std::io::stdout(), "{description}").context("sending the demo's description to the parent command")?;
    thread::spawn(move || receive(&listener, &description, &calls));

    loop {
        match inbox.recv()? {
            Call::End => break,
            Call::Stay => leave_terminal(resources.sites.lab.scratch())?,
        }
    }
    for agent in resources.agents {
        agent.stop()?;
    }
    Ok(())
}

fn build(profile: Profile, seed: u64) -> Result<Resources> {
    let sites = TwoSites::build(Lab::in_directory("demo", Path::new("/run"))?, profile, seed)?;
    let files = BTreeMap::from([(FILE_NAME.to_owned(), content::Content::bytes(FILE_SEED, FILE_BYTES))]);
    let anywhere = |port| std::net::SocketAddr::from((std::net::Ipv6Addr::UNSPECIFIED, port));
    let services = vec![
        TcpService::files(&sites.server, anywhere(HTTP_PORT), files)?,
        bulk::server(&sites.server, anywhere(BULK_PORT))?,
    ];
    let mut agents = Vec::new();
    for host in [&sites.london, &sites.tokyo] {
        let mut settings = AgentSettings::new(sites.lab.scratch(), host.name());
        settings.api_port = API_PORT;
        agents.push(Agent::start(host, settings)?);
    }
    Ok(Resources { agents, _services: services, sites })
}

fn description(resources: &Resources) -> Description {
    let namespace_ref =
        |host: &netns_tests::lab::Host| NamespaceRef { path: host.namespace().path(), inode: host.namespace().inode() };
    Description {
        pid: std::process::id(),
        profile: resources.sites.profile.name.to_owned(),
        scratch: resources.sites.lab.scratch().to_owned(),
        hosts: resources.sites.hosts().map(|host| (host.name().to_owned(), namespace_ref(host))).into(),
        logs: resources.agents.iter().map(|agent| agent.settings().log()).collect(),
    }
}

/// Mounts an empty, private `/run`. It disappears with the demo's last process, however that process ends.
fn make_private_run() -> Result<()> {
    // SAFETY: this affects only the mounts seen by this thread and the threads it starts later. It does not unshare the
    // descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.context("creating a mount namespace (needs root)")?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).context("making mounts private")?;
    mount("tmpfs", "/run", "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"mode=0755").context("mounting /run")?;
    Ok(())
}

/// Reads stdin, whose other end belongs to the command that started the demo. If that command exits without sending the
/// line `stay`, the demo's background process exits too.
fn watch_parent(calls: &Sender<Call>) {
    let stays = std::io::stdin().lines().map_while(Result::ok).any(|line| line == "stay");
    if calls.send(if stays { Call::Stay } else { Call::End }).is_err() {
        return;
    }
    if !stays {
        // Force the exit after a while, because building or stopping the demo may hang.
        thread::sleep(Duration::from_secs(30));
        std::process::exit(1);
    }
}

fn receive(listener: &UnixListener, description: &str, calls: &Sender<Call>) {
    for caller in listener.incoming().map_while(Result::ok) {
        let (description, calls) = (description.to_owned(), calls.clone());
        thread::spawn(move || -> std::io::Result<()> {
            writeln!(&caller, "{description}")?;
            let mut word = String::new();
            BufReader::new(&caller).read_line(&mut word)?;
            if word.trim() == "down" && calls.send(Call::End).is_ok() {
                // Keep the connection open until this process exits. The caller takes the end of the connection as
                // confirmation.
                loop {
                    thread::park();
                }
            }
            Ok(())
        });
    }
}

/// Redirects stdout and stderr to a log file, so that later output does not appear in the user's terminal.
fn leave_terminal(scratch: &Path) -> Result<()> {
    let log = File::create(scratch.join("holder.log"))?;
    rustix::stdio::dup2_stderr(&log)?;
    rustix::stdio::dup2_stdout(&log)?;
    Ok(())
}
