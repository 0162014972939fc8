//! Runs a connection through a [`World`] with a known bottleneck, against which the verdict of `arctic flows` is checked.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;
use socket2::SockRef;

use crate::agent::Cli;
use crate::cgroup::ProcessorLimit;
use crate::topology::{SERVER, SERVER_DIRECT};
use crate::transfer::{Transfer, connect};
use crate::world::World;

/// How long the server of a chatty protocol works on each request.
pub const SERVER_TIME: Duration = Duration::from_millis(2);
/// The sizes of the two messages that make up one exchange of a chatty protocol.
const MESSAGE_BYTES: [usize; 2] = [1000, 50];
/// A slow application moves its data in steps of this length.
const STEP: Duration = Duration::from_millis(20);
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Bottleneck {
    /// The client reads or writes at this rate in Mbit/s.
    Client(f64),
    Server(f64),
    /// Nothing but the WAN holds the transfer back.
    Path,
    /// The service is limited to this rate in Mbit/s.
    Limit(u32),
    /// The agent gets this percentage of one core.
    SourceProcessor(u32),
    TargetProcessor(u32),
    /// The client and the server exchange small messages in turn.
    RoundTrips,
}

impl Bottleneck {
    /// Returns the right value of the key `waits_for`.
    pub fn verdict(self) -> &'static str {
        match self {
            Self::Client(_) => "client",
            Self::Server(_) => "server",
            Self::Path => "path",
            Self::Limit(_) => "limit",
            Self::SourceProcessor(_) => "source_processor",
            Self::TargetProcessor(_) => "target_processor",
            Self::RoundTrips => "round_trips",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Case {
    pub bottleneck: Bottleneck,
    pub is_download: bool,
    pub is_kcp: bool,
}

/// A running connection. Dropping it resets the connection.
pub struct Planted {
    /// The client's address and port.
    pub client: String,
    pub started: Instant,
    sockets: [Arc<TcpStream>; 2],
    threads: Vec<JoinHandle<io::Result<()>>>,
    is_stopped: Arc<AtomicBool>,
    _confined: Option<ProcessorLimit>,
}

impl Case {
    /// Sets the bandwidth limit of the case's service, which stays until the next case, and opens the connection.
    pub fn plant(self, world: &mut World) -> Result<Planted> {
        let (service, server) = if self.is_kcp { (&world.kcp, SERVER_DIRECT) } else { (&world.tcp, SERVER) };
        let limit = if let Bottleneck::Limit(mbps) = self.bottleneck { mbps } else { 0 };
        let shown: Value = world.cluster.operator.json(&["services", "get", service])?;
        if shown["bandwidth_limit_mbps"] != limit {
            let update = ["services", "update", service, "--bandwidth-limit", &limit.to_string(), "--wait"];
            world.cluster.operator.ok(&update)?;
        }
        let Transfer { sender, reader, .. } = connect(world, server, self.is_download);
        let client = if self.is_download { &reader } else { &sender }.local_addr()?.to_string();
        let confined = match self.bottleneck {
            Bottleneck::SourceProcessor(percent) => Some((world.cluster.london.process().pid(), percent)),
            Bottleneck::TargetProcessor(percent) => Some((world.cluster.tokyo.process().pid(), percent)),
            _ => None,
        };
        let mut planted = Planted {
            client,
            started: Instant::now(),
            sockets: [sender, reader].map(Arc::new),
            threads: vec![],
            is_stopped: Arc::default(),
            _confined: confined.map(|(process, percent)| ProcessorLimit::confine(process, percent)).transpose()?,
        };
        for (socket, is_sender) in planted.sockets.clone().into_iter().zip([true, false]) {
            socket.set_nodelay(true)?;
            SockRef::from(&*socket).set_linger(Some(Duration::ZERO))?;
            let is_stopped = planted.is_stopped.clone();
            planted.threads.push(thread::spawn(move || self.serve(&socket, is_sender, &is_stopped)));
        }
        Ok(planted)
    }

    /// Plays the application at one end of the connection.
    fn serve(self, mut socket: &TcpStream, is_sender: bool, is_stopped: &AtomicBool) -> io::Result<()> {
        let is_server = is_sender == self.is_download;
        let mbps = match self.bottleneck {
            Bottleneck::Client(mbps) if !is_server => Some(mbps),
            Bottleneck::Server(mbps) if is_server => Some(mbps),
            _ => None,
        };
        if mbps.is_some() {
            // The kernel would otherwise absorb many seconds of a slow reader's data.
            SockRef::from(socket).set_recv_buffer_size(BUFFER_BYTES)?;
        }
        let step_bytes = mbps.map_or(BUFFER_BYTES, |mbps| (mbps * 125e3 * STEP.as_secs_f64()).ceil() as usize);
        let (mut data, messages) =
            (vec![7; step_bytes], [!is_sender, is_sender].map(|is| MESSAGE_BYTES[usize::from(is)]));
        while !is_stopped.load(Relaxed) {
            if self.bottleneck == Bottleneck::RoundTrips {
                let [written, read] = messages;
                if is_server {
                    socket.read_exact(&mut data[..read])?;
                    // This delay is the server's response time, which the verdict must report.
                    thread::sleep(SERVER_TIME);
                }
                socket.write_all(&data[..written])?;
                if !is_server {
                    socket.read_exact(&mut data[..read])?;
                }
            } else if is_sender {
                socket.write_all(&data)?;
            } else {
                socket.read_exact(&mut data)?;
            }
            if mbps.is_some() {
                // This delay limits the application's rate, which is the planted bottleneck.
                thread::sleep(STEP);
            }
        }
        Ok(())
    }
}

impl Drop for Planted {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
        // The threads then fail, which is how they stop while they are blocked.
        self.sockets.iter().for_each(|socket| drop(socket.shutdown(Shutdown::Both)));
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Returns the flow of a client, as the agent `peer` explains it.
pub fn explained(operator: &Cli, client: &str, peer: &str) -> Result<Value> {
    let asking = || format!("asking {peer} about {client}");
    let flows: Vec<Value> = operator.json(&["flows", "--peer", peer]).with_context(asking)?;

    // A datagram flow may have the same address and port.
    let is_wanted = |flow: &Value| flow["client"] == client && flow["protocol"] == "tcp";
    flows.into_iter().find(is_wanted).with_context(asking)
}
