//! Many connections that stay open and say nothing, and the memory that they take on their way.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::lab::{Process, resident_kib};
use crate::topology::{SERVER, TwoSites, at};

pub const FLOWS: usize = 10_000;
/// That open them side by side.
const CLIENTS: usize = 20;
const ADDRESS: SocketAddr = at(SERVER, 7001);
/// A connection that takes longer than this to open counts as refused.
const REFUSED_AFTER: Duration = Duration::from_secs(10);
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The argument of the process that has the server's end of the connections: no process may have all files.
const SERVE: &str = "serve-idle-flows";

/// To be called first in `main`: raises the limit of open files, and never returns in the copy of the program that
/// [`IdleFlows::open`] starts as its server.
pub fn prepare() -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: most, maximum: most })?;
    if std::env::args().any(|word| word == SERVE) { serve() } else { Ok(()) }
}

pub struct IdleFlows {
    /// Fewer than [`FLOWS`] where some were refused.
    pub open: Vec<TcpStream>,
    /// What each of the gateways' processes has grown by, a connection.
    pub each_kib: Vec<f64>,
    _server: Process,
}

impl IdleFlows {
    pub fn open(sites: &TwoSites, gateways: &[u32]) -> Result<IdleFlows> {
        let mut command = sites.server.command(std::env::current_exe()?);
        command.arg(SERVE).stdout(Stdio::piped());
        let mut server = sites.server.spawn(command)?;
        let ready = server.child().stdout.as_mut().context("what the server says")?.read(&mut [0])?;
        ensure!(ready == 1, "the server does not begin");

        let memory = || gateways.iter().map(|gateway| resident_kib(&[*gateway])).collect::<Result<Vec<_>>>();
        let before = memory()?;
        let open_some = || sites.client.run(|| (0..FLOWS / CLIENTS).map_while(|_| connect().ok()).collect::<Vec<_>>());
        let open: Vec<TcpStream> = thread::scope(|scope| {
            let clients: Vec<_> = (0..CLIENTS).map(|_| scope.spawn(open_some)).collect();
            clients.into_iter().flat_map(|client| client.join().expect("a client does not panic")).collect()
        });
        ensure!(!open.is_empty(), "{ADDRESS} takes no connection");
        thread::sleep(IDLE_AFTER);
        let grown = memory()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before));
        let each_kib = grown.map(|kib| kib as f64 / open.len() as f64).collect();
        Ok(IdleFlows { open, each_kib, _server: server })
    }
}

fn connect() -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&ADDRESS, REFUSED_AFTER)?;
    stream.set_read_timeout(Some(REFUSED_AFTER))?;
    // Who says nothing is taken for a check of the server's health, and waits for it.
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
