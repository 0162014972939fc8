//! Sends one probe, and reports what its client sees.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result};

use super::client::{Client, Kind, Persistence, Reply, Request};
use super::network::Network;
use super::plan::{Address, DualStack, Family, GATEWAY_WAN};
use crate::deadline::{DEADLINE, SHORT};

#[derive(Debug, Clone, Copy)]
pub(crate) struct Probe {
    pub kind: Kind,
    pub family: Family,
    pub from: Address,
    pub to: Address,
    pub port: u16,
    pub padding_bytes: usize,
}

impl Probe {
    pub(crate) fn run(self, network: &Network) -> Result<Outcome> {
        Flow::new(network, self)?.ask()
    }
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} from {} to {}", self.kind, self.from.ip(self.family), self.to.ip(self.family))?;
        if self.kind != Kind::Ping {
            write!(f, " port {}", self.port)?;
        }
        if self.padding_bytes > 0 {
            write!(f, " with {} bytes", self.padding_bytes)?;
        }
        Ok(())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The server on the host `by` received the request from the address `source`.
    Answered {
        by: String,
        source: IpAddr,
    },
    EchoReply,
    /// The client with this address received what the server sent unasked.
    ReceivedBy(IpAddr),
    /// The connection attempt or the datagram got this error.
    Failed(String),
    Opened,
    OpenedThenReset,
    OpenedThenClosed,
    /// A rule or the reverse-path filter dropped a packet.
    Dropped,
    /// Nothing happened until the deadline, and no rule accounts for that.
    Lost,
}

impl Outcome {
    pub(crate) fn is_answered_by(&self, host: &str) -> bool {
        matches!(self, Outcome::Answered { by, .. } if by == host)
    }
}

/// The client's socket of a probe, which can ask more than once.
pub(crate) struct Flow<'a> {
    pub probe: Probe,
    pub source_port: u16,
    pub network: &'a Network,
    client: Client,
}

impl<'a> Flow<'a> {
    pub(crate) fn new(network: &'a Network, probe: Probe) -> Result<Flow<'a>> {
        Flow::from_port(network, probe, network.unused_port()?)
    }

    pub(crate) fn from_port(network: &'a Network, probe: Probe, source_port: u16) -> Result<Flow<'a>> {
        let Probe { kind, family, from, to, port, padding_bytes } = probe;
        let name = SocketAddr::new(from.ip(family), source_port).to_string();
        let request = Request { kind, server: SocketAddr::new(to.ip(family), port), name, source_port, padding_bytes };
        let client = Client::open(network.host_of(from), request)?;

        // A process that another thread has just forked may still hold the last socket with this port.
        client.socket.set_reuse_address(kind == Kind::Tcp)?;
        // The gateway's own programs leave the choice of their address to the kernel.
        let source = if from == GATEWAY_WAN { family.any() } else { from.ip(family) };
        client.socket.bind(&SocketAddr::new(source, source_port).into()).with_context(|| format!("binding {probe}"))?;
        Ok(Flow { probe, source_port, network, client })
    }

    /// Returns the name by which the server knows this flow.
    pub(crate) fn name(&self) -> String {
        self.client.name().to_owned()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.client.is_connected()
    }

    /// Sends a request, and waits until it has an outcome.
    pub(crate) fn ask(&mut self) -> Result<Outcome> {
        self.ask_within(DEADLINE)
    }

    pub(crate) fn ask_within(&mut self, timeout: Duration) -> Result<Outcome> {
        self.ask_with(Persistence::UntilDropped, timeout)
    }

    pub(crate) fn ask_with(&mut self, persistence: Persistence, timeout: Duration) -> Result<Outcome> {
        let is_dropped = || -> Result<bool> {
            Ok(persistence == Persistence::UntilDropped && self.network.has_dropped(self.source_port)?)
        };
        Ok(match self.client.ask(persistence, |waited| Ok(is_dropped()? || waited >= timeout))? {
            Reply::Response(_) if self.probe.kind == Kind::Ping => Outcome::EchoReply,
            Reply::Response(response) => {
                let (by, source) = response.split_once(' ').context("a response names no source")?;
                Outcome::Answered { by: by.to_owned(), source: source.parse()? }
            }
            Reply::Error(error) => failure(&error),
            Reply::Silence if is_dropped()? => Outcome::Dropped,
            Reply::Silence => Outcome::Lost,
        })
    }

    /// Returns what has become of a connection whose first SYN was dropped.
    pub(crate) fn outcome_of_retransmits(&mut self) -> Result<Outcome> {
        if !self.is_connected() {
            return self.ask();
        }
        let outcome = self.ask_with(Persistence::DespiteDrops, SHORT)?;
        Ok(if outcome == Outcome::Lost { Outcome::Opened } else { outcome })
    }

    /// Returns true if this line has arrived from the server.
    pub(crate) fn has_received(&mut self, line: &str) -> Result<bool> {
        self.client.has_received(line)
    }
}

fn failure(error: &io::Error) -> Outcome {
    match error.kind() {
        ErrorKind::ConnectionReset => Outcome::OpenedThenReset,
        ErrorKind::UnexpectedEof => Outcome::OpenedThenClosed,
        _ => Outcome::Failed(error.to_string()),
    }
}
