//! Sends one probe, and reports what its client sees.

use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, Socket, Type};

use super::network::Network;
use super::plan::{Address, Family, GATEWAY_WAN};
use super::sockets::{allow_fragments, forbid_fragments, report_all_errors};
use crate::deadline::{DEADLINE, SHORT};

/// How often a waiting probe looks into the log of dropped packets.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
const ICMP_HEADER_BYTES: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Tcp,
    Udp,
    UnfragmentedUdp,
    Ping,
}

#[derive(Debug, Clone, Copy)]
pub struct Probe {
    pub kind: Kind,
    pub family: Family,
    pub from: Address,
    pub to: Address,
    pub port: u16,
    pub padding_bytes: usize,
}

impl Probe {
    pub fn run(self, network: &Network) -> Result<Outcome> {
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
pub enum Outcome {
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
    pub fn is_answered_by(&self, host: &str) -> bool {
        matches!(self, Outcome::Answered { by, .. } if by == host)
    }
}

/// What a client does while its request has no response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Persistence {
    /// It retransmits until a rule has dropped any packet of its flow.
    UntilDropped,
    DespiteDrops,
    /// It waits, but does not retransmit a datagram.
    Once,
}

/// The client's socket of a probe, which can ask more than once.
pub struct Flow<'a> {
    pub probe: Probe,
    pub source_port: u16,
    pub network: &'a Network,
    socket: Socket,
    requests: u32,
    received: Vec<u8>,
}

impl<'a> Flow<'a> {
    pub fn new(network: &'a Network, probe: Probe) -> Result<Flow<'a>> {
        Flow::from_port(network, probe, network.unused_port()?)
    }

    pub fn from_port(network: &'a Network, probe: Probe, source_port: u16) -> Result<Flow<'a>> {
        let family = probe.family;
        let (kind, protocol) = match probe.kind {
            Kind::Tcp => (Type::STREAM, Protocol::TCP),
            Kind::Udp | Kind::UnfragmentedUdp => (Type::DGRAM, Protocol::UDP),
            Kind::Ping => (Type::DGRAM, family.select(Protocol::ICMPV4, Protocol::ICMPV6)),
        };
        let domain = family.select(Domain::IPV4, Domain::IPV6);
        let socket = network.host_of(probe.from).run(|| Socket::new(domain, kind.nonblocking(), Some(protocol)))?;
        match probe.kind {
            Kind::Tcp => {}
            Kind::Udp | Kind::Ping => allow_fragments(&socket, family)?,
            Kind::UnfragmentedUdp => forbid_fragments(&socket, family)?,
        }
        if probe.kind != Kind::Tcp {
            report_all_errors(&socket, family)?;
        }
        // The gateway's own programs leave the choice of their address to the kernel.
        let any = family.select(Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
        let source = if probe.from == GATEWAY_WAN { any } else { probe.from.ip(family) };
        socket.bind(&SocketAddr::new(source, source_port).into()).with_context(|| format!("binding {probe}"))?;
        Ok(Flow { probe, source_port, network, socket, requests: 0, received: vec![] })
    }

    /// Returns the name by which the server knows this flow.
    pub fn name(&self) -> String {
        SocketAddr::new(self.probe.from.ip(self.probe.family), self.source_port).to_string()
    }

    pub fn is_connected(&self) -> bool {
        self.socket.peer_addr().is_ok()
    }

    /// Sends a request, and waits until it has an outcome.
    pub fn ask(&mut self) -> Result<Outcome> {
        self.ask_within(DEADLINE)
    }

    pub fn ask_within(&mut self, timeout: Duration) -> Result<Outcome> {
        self.ask_with(Persistence::UntilDropped, timeout)
    }

    pub fn ask_with(&mut self, persistence: Persistence, timeout: Duration) -> Result<Outcome> {
        self.requests += 1;
        if self.requests == 1 {
            let server = SocketAddr::new(self.probe.to.ip(self.probe.family), self.probe.port);
            match self.socket.connect(&server.into()) {
                Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Ok(failure(&error)),
                _ => {}
            }
        }
        let request = format!("{} {} {}\n", self.name(), self.requests, "x".repeat(self.probe.padding_bytes));
        let echo_header: [u8; ICMP_HEADER_BYTES] = [self.probe.family.select(8, 128), 0, 0, 0, 0, 0, 0, 0];
        let message = [if self.probe.kind == Kind::Ping { &echo_header[..] } else { &[] }, request.as_bytes()].concat();
        let started = Instant::now();
        let (mut unsent, mut sent_at) = (&message[..], started);
        loop {
            if let Err(error) = self.send(&mut unsent).and_then(|()| self.receive()) {
                return Ok(failure(&error));
            }
            if let Some(outcome) = self.response_to(&request) {
                return Ok(outcome);
            }
            if persistence == Persistence::UntilDropped && self.network.has_dropped(self.source_port)? {
                return Ok(Outcome::Dropped);
            }
            if started.elapsed() >= timeout {
                return Ok(Outcome::Lost);
            }
            // Any tunnel may lose a datagram on a busy machine, so the client retransmits as a resolver does.
            if self.probe.kind != Kind::Tcp && persistence != Persistence::Once && sent_at.elapsed() >= SHORT {
                (unsent, sent_at) = (&message, Instant::now());
            }
            let events = if unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
            rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.socket, events)], Some(&POLL_INTERVAL)))?;
        }
    }

    /// Returns true if this line has arrived from the server.
    pub fn has_received(&mut self, line: &str) -> Result<bool> {
        self.receive()?;
        Ok(String::from_utf8_lossy(&self.received).contains(line))
    }

    fn send(&self, unsent: &mut &[u8]) -> io::Result<()> {
        // If an ICMP error arrives during `connect`, only this option shows it before the SYN is retransmitted.
        if !self.is_connected()
            && let Some(error) = self.socket.take_error()?
        {
            return Err(error);
        }
        while !unsent.is_empty() {
            match self.socket.send(unsent) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                sent => *unsent = &unsent[sent?..],
            }
        }
        Ok(())
    }

    fn receive(&mut self) -> io::Result<()> {
        let mut buffer = [0; 16 << 10];
        loop {
            match (&self.socket).read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                length => self.received.extend_from_slice(&buffer[..length?]),
            }
        }
    }

    fn response_to(&self, request: &str) -> Option<Outcome> {
        if self.probe.kind == Kind::Ping {
            return self.received.ends_with(request.as_bytes()).then_some(Outcome::EchoReply);
        }
        let mut lines = str::from_utf8(&self.received).ok()?.split_inclusive('\n');
        let (by, source) = lines.find_map(|line| line.strip_suffix(request))?.trim_end().split_once(' ')?;
        Some(Outcome::Answered { by: by.to_owned(), source: source.parse().ok()? })
    }
}

fn failure(error: &io::Error) -> Outcome {
    match error.kind() {
        ErrorKind::ConnectionReset => Outcome::OpenedThenReset,
        ErrorKind::UnexpectedEof => Outcome::OpenedThenClosed,
        _ => Outcome::Failed(error.to_string()),
    }
}
