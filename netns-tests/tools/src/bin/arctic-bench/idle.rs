//! Opens many idle connections, and measures how much memory they use on the gateways.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::lab::{Process, resident_kib};
use netns_tests::topology::{SERVER, TwoSites, at};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub(crate) const FLOWS: usize = 10_000;
/// The number of threads that open connections in parallel.
const CLIENTS: usize = 20;
const ADDRESS: SocketAddr = at(SERVER, 7001);
/// A connection that takes longer than this to open counts as refused.
const REFUSED_AFTER: Duration = Duration::from_secs(10);
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The command-line argument that makes the benchmark program run as the server for idle connections. The server is a
/// separate process, because both ends of all connections would exceed one process's limit of open files.
const SERVE: &str = "serve-idle-flows";

/// Raises the process's limit of open files. The program must call this first in `main`, because [`IdleFlows::open`]
/// starts the benchmark's executable again as a server. In that second process, this function runs the server and never
/// returns.
pub(crate) fn prepare() -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most })?;
    if std::env::args().any(|word| word == SERVE) { serve() } else { Ok(()) }
}

pub(crate) struct IdleFlows {
    /// The idle connections that the benchmark holds open. There are fewer than [`FLOWS`] if some were refused.
    pub open: Vec<TcpStream>,
    /// How much the resident memory of each gateway process grew when the idle connections were opened, in KiB per
    /// connection.
    pub each_kib: Vec<f64>,
    _server: Process,
}

impl IdleFlows {
    pub(crate) fn open(sites: &TwoSites, gateways: &[u32]) -> Result<IdleFlows> {
        let mut command = sites.server.command(std::env::current_exe()?);
        command.arg(SERVE).stdout(Stdio::piped());
        let mut server = sites.server.spawn(command)?;
        let ready = server.child().stdout.as_mut().context("the server has no stdout")?.read(&mut [0])?;
        ensure!(ready == 1, "the server failed to start");

        let memory = || gateways.iter().map(|gateway| resident_kib(&[*gateway])).collect::<Result<Vec<_>>>();
        let before = memory()?;
        let open_some = || sites.client.run(|| (0..FLOWS / CLIENTS).map_while(|_| connect().ok()).collect::<Vec<_>>());
        let open: Vec<TcpStream> = thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(open_some)).collect();
            clients.into_iter().flat_map(|client| client.join().expect("a client does not panic")).collect()
        });
        ensure!(!open.is_empty(), "{ADDRESS} accepted no connection");
        thread::sleep(IDLE_AFTER);
        let grown = memory()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before));
        let each_kib = grown.map(|kib| kib as f64 / open.len() as f64).collect();
        Ok(IdleFlows { open, each_kib, _server: server })
    }
}

fn connect() -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&ADDRESS, REFUSED_AFTER)?;
    stream.set_read_timeout(Some(REFUSED_AFTER))?;
    // Send a byte, because the agent treats a silent client as a health check and makes it wait for the server.
    stream.write_all(b"?")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}

fn serve() -> Result<()> {
    let listener = TcpListener::bind(ADDRESS)?;
    println!("ready");
    let mut open = vec![];
    loop {
        let (mut stream, _) = listener.accept()?;
        stream.write_all(b"!")?;
        open.push(stream);
    }
}
