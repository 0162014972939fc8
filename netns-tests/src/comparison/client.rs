//! The client's socket of a probe. It sends numbered requests, and waits for the line that repeats each.

use std::io::{self, ErrorKind, Read};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, Socket, Type};

use super::plan::Family;
use super::sockets::{allow_fragments, forbid_fragments, report_all_errors};
use crate::deadline::SHORT;
use crate::lab::Host;

/// How often a waiting client asks whether it should give up.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// Probes of a protocol without ports use these numbers, for which the kernel has no handler.
pub(crate) const RAW_PROTOCOLS: [u8; 4] = [251, 252, 253, 254];
/// Their requests begin with the flow's number, as two bytes, and this.
pub(crate) const RAW_REQUEST_TAG: &[u8] = b"?\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Tcp,
    Udp,
    UnfragmentedUdp,
    Ping,
    /// An IP protocol that has no ports.
    Raw(u8),
}

/// What a client does while its request has no response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Persistence {
    /// It retransmits until a rule has dropped any packet of its flow.
    UntilDropped,
    DespiteDrops,
    /// It waits, but does not retransmit a datagram.
    Once,
}

pub(crate) enum Reply {
    /// What the server has put before the request. It is empty for a ping.
    Response(String),
    Error(io::Error),
    /// The client has given up.
    Silence,
}

pub(crate) struct Request {
    pub kind: Kind,
    pub server: SocketAddr,
    /// The name by which the server knows the flow.
    pub name: String,
    /// The number by which a log of dropped packets knows the flow.
    pub source_port: u16,
    pub padding_bytes: usize,
}

pub(crate) struct Client {
    /// The owner binds it before the first request.
    pub socket: Socket,
    request: Request,
    requests: u32,
    received: Vec<u8>,
}

impl Client {
    pub(crate) fn open(host: &Host, request: Request) -> Result<Client> {
        let family = Family::of(request.server.ip());
        let (kind, protocol) = match request.kind {
            Kind::Tcp => (Type::STREAM, Protocol::TCP),
            Kind::Udp | Kind::UnfragmentedUdp => (Type::DGRAM, Protocol::UDP),
            Kind::Ping => (Type::DGRAM, family.select(Protocol::ICMPV4, Protocol::ICMPV6)),
            Kind::Raw(number) => (Type::RAW, i32::from(number).into()),
        };
        let domain = Domain::for_address(request.server);
        let socket = host.run(|| Socket::new(domain, kind.nonblocking(), Some(protocol)))?;

        match request.kind {
            Kind::Tcp => {}
            Kind::Udp | Kind::Ping | Kind::Raw(_) => allow_fragments(&socket, family)?,
            Kind::UnfragmentedUdp => forbid_fragments(&socket, family)?,
        }
        if request.kind != Kind::Tcp {
            report_all_errors(&socket, family)?;
        }
        Ok(Client { socket, request, requests: 0, received: vec![] })
    }

    pub(crate) fn name(&self) -> &str {
        &self.request.name
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.socket.peer_addr().is_ok()
    }

    /// Sends a request, and waits for its reply. `gives_up` is told how long the client has waited.
    pub(crate) fn ask(
        &mut self,
        persistence: Persistence,
        mut gives_up: impl FnMut(Duration) -> Result<bool>,
    ) -> Result<Reply> {
        self.requests += 1;
        if self.requests == 1 {
            match self.socket.connect(&self.request.server.into()) {
                Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Ok(Reply::Error(error)),
                _ => {}
            }
        }

        let line = format!("{} {} {}\n", self.name(), self.requests, "x".repeat(self.request.padding_bytes));
        let message = [&self.header(), line.as_bytes()].concat();
        // Any tunnel may lose a datagram on a busy machine, so the client retransmits as a resolver does.
        let retransmits = self.request.kind != Kind::Tcp && persistence != Persistence::Once;
        let started = Instant::now();
        let (mut unsent, mut sent_at) = (&message[..], started);
        loop {
            if let Err(error) = self.send(&mut unsent).and_then(|()| self.receive()) {
                return Ok(Reply::Error(error));
            }
            if let Some(response) = self.response_to(&line) {
                return Ok(Reply::Response(response));
            }
            if gives_up(started.elapsed())? {
                return Ok(Reply::Silence);
            }
            if retransmits && sent_at.elapsed() >= SHORT {
                (unsent, sent_at) = (&message, Instant::now());
            }
            let events = if unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
            rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&self.socket, events)], Some(&POLL_INTERVAL)))?;
        }
    }

    /// Returns true if this line has arrived from the server.
    pub(crate) fn has_received(&mut self, line: &str) -> Result<bool> {
        self.receive()?;
        Ok(String::from_utf8_lossy(&self.received).contains(line))
    }

    fn header(&self) -> Vec<u8> {
        match self.request.kind {
            Kind::Tcp | Kind::Udp | Kind::UnfragmentedUdp => vec![],
            Kind::Ping => vec![Family::of(self.request.server.ip()).select(8, 128), 0, 0, 0, 0, 0, 0, 0],
            Kind::Raw(_) => [&self.request.source_port.to_be_bytes(), RAW_REQUEST_TAG].concat(),
        }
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
                // The host itself has lost the datagram, which only a socket that reports all errors is told.
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => *unsent = &[],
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

    fn response_to(&self, request: &str) -> Option<String> {
        if self.request.kind == Kind::Ping {
            return self.received.ends_with(request.as_bytes()).then(String::new);
        }
        let received = String::from_utf8_lossy(&self.received);
        let response = received.split_inclusive('\n').find_map(|line| line.strip_suffix(request))?;
        Some(response.trim_end().to_owned())
    }
}
