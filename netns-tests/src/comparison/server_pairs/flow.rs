//! Sends one probe between the servers, and reports what its client sees.

use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::generator::Settings;
use super::network::Network;
use super::plan::{Address, NAMES, port};
use crate::comparison::client::{Client, Kind, Persistence, Reply, Request};
use crate::comparison::plan::{DualStack, Family};
use crate::comparison::sockets::require_md5;

/// The type of service that has the DSCP "expedited forwarding".
const TOS_EF: u32 = 0xb8;
/// What a first request has besides its padding: a name of five digits, its number, two spaces and a newline.
pub(crate) const REQUEST_BYTES: usize = 9;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Probe {
    pub kind: Kind,
    pub family: Family,
    pub from: Sender,
    pub to: Address,
    pub port: u16,
    pub padding_bytes: usize,
}

/// The program that sends a probe. The numbers are sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// A program of a server that leaves the choice of its address to the kernel.
    Server(usize),
    BoundToUplink(usize),
    BoundTo(usize, Address),
    Guest(usize),
    Stranger,
}

impl fmt::Display for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} from ", self.kind)?;
        match self.from {
            Sender::Server(side) => write!(f, "{}", NAMES[side])?,
            Sender::BoundToUplink(side) => write!(f, "{}, bound to its uplink,", NAMES[side])?,
            Sender::BoundTo(side, address) => write!(f, "{}, bound to {},", NAMES[side], address.ip(self.family))?,
            Sender::Guest(side) => write!(f, "the guest of {}", NAMES[side])?,
            Sender::Stranger => write!(f, "the stranger")?,
        }
        write!(f, " to {}", self.to.ip(self.family))?;
        if !matches!(self.kind, Kind::Ping | Kind::Raw(_)) {
            write!(f, " port {}", self.port)?;
        }
        if self.padding_bytes > 0 {
            write!(f, " with {} bytes", self.padding_bytes + REQUEST_BYTES)?;
        }
        Ok(())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The socket with this port on the host `by` received the request for the address `at`.
    Answered {
        by: String,
        port: u16,
        at: IpAddr,
        source: IpAddr,
        keeps_source_port: bool,
    },
    EchoReply,
    /// The connection attempt or the datagram got this error.
    Failed(String),
    OpenedThenReset,
    OpenedThenClosed,
    /// A rule dropped a packet.
    Dropped,
    OpenedThenDropped,
    /// Nothing happened until the deadline, and no rule accounts for that.
    Lost,
}

impl Outcome {
    pub(crate) fn is_answered(&self) -> bool {
        matches!(self, Outcome::Answered { .. })
    }
}

pub(crate) struct Flow<'a> {
    pub probe: Probe,
    pub source_port: u16,
    pub client: Client,
    network: &'a Network,
}

impl<'a> Flow<'a> {
    pub(crate) fn new(network: &'a Network, settings: &Settings, probe: Probe, source_port: u16) -> Result<Flow<'a>> {
        let Probe { kind, family, from, to, port, padding_bytes } = probe;
        let host = match from {
            Sender::Server(side) | Sender::BoundToUplink(side) | Sender::BoundTo(side, _) => {
                &network.sites[side].server
            }
            Sender::Guest(side) => network.sites[side].guest.as_ref().context("the server has no guest")?,
            Sender::Stranger => &network.stranger,
        };
        let server = SocketAddr::new(to.ip(family), port);
        let name = source_port.to_string();
        let client = Client::open(host, Request { kind, server, name, source_port, padding_bytes })?;

        let socket = &client.socket;
        match (port, family) {
            (port::WITH_DSCP, Family::V4) => socket.set_tos_v4(TOS_EF)?,
            (port::WITH_DSCP, Family::V6) => socket.set_tclass_v6(TOS_EF)?,
            (port::WITH_MD5, _) => require_md5(socket, family)?,
            _ => {}
        }
        if let Sender::BoundToUplink(side) = from {
            socket.bind_device(Some(settings.servers[side].uplink.as_bytes()))?;
        }

        let source = if let Sender::BoundTo(_, address) = from { address.ip(family) } else { family.any() };
        socket.bind(&SocketAddr::new(source, source_port).into()).with_context(|| format!("binding {probe}"))?;
        Ok(Flow { probe, source_port, client, network })
    }

    /// Sends a request, and waits until it has an outcome. The timeout may change meanwhile.
    pub(crate) fn ask(&mut self, persistence: Persistence, timeout: impl Fn() -> Duration) -> Result<Outcome> {
        let is_dropped = || -> Result<bool> {
            Ok(persistence == Persistence::UntilDropped && self.network.has_dropped(self.source_port)?)
        };
        Ok(match self.client.ask(persistence, |waited| Ok(is_dropped()? || waited >= timeout()))? {
            Reply::Response(_) if self.probe.kind == Kind::Ping => Outcome::EchoReply,
            Reply::Response(response) => self.parse(&response)?,
            Reply::Error(error) => match error.kind() {
                ErrorKind::ConnectionReset => Outcome::OpenedThenReset,
                ErrorKind::UnexpectedEof => Outcome::OpenedThenClosed,
                _ => Outcome::Failed(error.to_string()),
            },
            Reply::Silence if is_dropped()? => self.outcome_of_drop(),
            Reply::Silence => Outcome::Lost,
        })
    }

    pub(crate) fn outcome_of_drop(&self) -> Outcome {
        let has_opened = self.probe.kind == Kind::Tcp && self.client.is_connected();
        if has_opened { Outcome::OpenedThenDropped } else { Outcome::Dropped }
    }

    fn parse(&self, response: &str) -> Result<Outcome> {
        let [by, port, at, source, source_port] = response.split(' ').collect::<Vec<_>>()[..] else {
            bail!("{} got the malformed response {response:?}", self.probe);
        };
        Ok(Outcome::Answered {
            by: by.to_owned(),
            port: port.parse()?,
            at: at.parse()?,
            source: source.parse()?,
            keeps_source_port: source_port.parse() == Ok(self.source_port),
        })
    }
}
