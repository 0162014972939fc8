//! The traffic that the witness looks for. One thread sends all of it, and never waits for a single response.

use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use socket2::{Domain, Socket, Type};

use super::services::Role;
use crate::comparison::generator::Settings;
use crate::comparison::network::Network;
use crate::comparison::plan::*;
use crate::deadline::{DEADLINE, poll};

/// There is one for TCP and one for UDP, in each address family, from a client and from the gateway.
pub(crate) const STREAMS_PER_SERVICE: usize = 8;
/// The pause between the turns of two streams while something happens to the gateway.
const TURN_INTERVAL: Duration = Duration::from_millis(10);
/// Meanwhile a stream begins a flow once in this many turns. This number and the next are odd, so that both kinds of
/// UDP socket are used.
const BACKGROUND_TURNS: u64 = 3;
const UNANSWERED_SLOWDOWN: u64 = 5;
/// The most flows of a stream that go on sending although they need no response.
const STRAYS_MAX: usize = 4;

/// Who has answered a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    /// The provider, which also has the servers' addresses.
    Plain,
    Carried,
}

pub(crate) struct Traffic<'a> {
    network: &'a Network,
    streams: Vec<Stream>,
}

/// In each of its turns, a stream sends on the flows that it keeps open, and may begin a new one.
struct Stream {
    role: Role,
    from: Address,
    family: Family,
    is_tcp: bool,
    /// False if a known difference keeps Arctic from carrying this stream. It must not leak nevertheless.
    can_be_carried: bool,
    turn: u64,
    /// The flows that have had no response yet.
    new: Vec<Flow>,
    /// A flow that was carried at first.
    open: Option<Flow>,
    /// Flows that need no response, mostly because they began by plain routing. The first is older than the route.
    strays: Vec<Flow>,
    /// The latest response on a new flow, with the turn in which the flow began.
    new_response: Option<(Path, u64)>,
    /// The latest response on the open flow, with the turn of its request.
    open_response: Option<(Path, u64)>,
}

struct Flow {
    socket: Socket,
    /// The server's address, if the socket is not connected. The kernel then looks up a route for each datagram.
    send_to: Option<SocketAddr>,
    /// The request that the socket has not taken yet.
    unsent: Vec<u8>,
    received: Vec<u8>,
}

impl<'a> Traffic<'a> {
    pub(crate) fn new(network: &'a Network, roles: &[Role], settings: &Settings) -> Traffic<'a> {
        let mut streams = vec![];
        for from in [LAPTOP, GATEWAY_WAN] {
            for family in FAMILIES {
                for is_tcp in [false, true] {
                    let can_be_carried = !(settings.saves_marks && is_tcp && from == GATEWAY_WAN);
                    streams.extend(roles.iter().map(|&role| Stream {
                        role,
                        from,
                        family,
                        is_tcp,
                        can_be_carried,
                        turn: 0,
                        new: vec![],
                        open: None,
                        strays: vec![],
                        new_response: None,
                        open_response: None,
                    }));
                }
            }
        }
        Traffic { network, streams }
    }

    /// Gives each stream two turns, so that it uses both kinds of UDP socket.
    pub(crate) fn volley(&mut self) -> Result<()> {
        for _ in 0..2 {
            self.streams.iter_mut().try_for_each(|stream| stream.take_turn(self.network, 1))?;
        }
        for stream in &mut self.streams {
            stream.exchange();
            stream.abandon_flow(self.network)?;
        }
        Ok(())
    }

    /// Keeps sending while `work` runs.
    pub(crate) fn during<T: Send>(&mut self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        thread::scope(|scope| {
            let worker = scope.spawn(work);
            for index in (0..self.streams.len()).cycle().take_while(|_| !worker.is_finished()) {
                self.streams[index].take_paced_turn(self.network, BACKGROUND_TURNS)?;
                // This pause limits the rate of the traffic. Only the end of the work ends the loop.
                thread::sleep(TURN_INTERVAL);
            }
            worker.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Waits until each stream has had a response by this path on a flow that begins after this call.
    pub(crate) fn wait_for_new_flows(&mut self, path: Path) -> Result<()> {
        self.wait(path, "new", |stream| stream.new_response)
    }

    /// Waits until each stream has an open flow that is carried. A flow that has failed is replaced.
    pub(crate) fn wait_for_open_flows(&mut self) -> Result<()> {
        self.wait(Path::Carried, "open", |stream| stream.open_response)?;
        self.streams.iter_mut().for_each(|stream| stream.new.clear());
        Ok(())
    }

    /// Stops expecting responses on the gateway's own open connections. They go on sending, and must not leak.
    pub(crate) fn give_up_own_connections(&mut self) {
        for stream in self.streams.iter_mut().filter(|stream| stream.is_tcp && stream.from == GATEWAY_WAN) {
            if let Some(flow) = stream.open.take() {
                stream.keep_as_stray(flow);
            }
        }
    }

    fn wait(&mut self, path: Path, what: &str, response: fn(&Stream) -> Option<(Path, u64)>) -> Result<()> {
        let expected = self.streams.iter_mut().filter(|stream| stream.can_be_carried || path == Path::Plain);
        let mut waiting: Vec<_> = expected.map(|stream| (stream.turn, stream)).collect();
        poll(DEADLINE, || {
            waiting.iter_mut().for_each(|(_, stream)| stream.exchange());
            waiting.retain(|(began, stream)| !response(stream).is_some_and(|(by, turn)| by == path && turn > *began));
            waiting.iter_mut().try_for_each(|(_, stream)| stream.take_paced_turn(self.network, 1))?;
            let names: Vec<_> = waiting.iter().map(|(_, stream)| stream.name()).collect();
            ensure!(names.is_empty(), "no {what} flow of these streams got a response by the path {path:?}: {names:?}");
            Ok(())
        })
    }
}

impl Stream {
    fn name(&self) -> String {
        format!("{}/{}/{}", if self.is_tcp { "tcp" } else { "udp" }, self.from.ip(self.family), self.role.secret())
    }

    /// Begins fewer flows while earlier ones have no response, so that the traffic does not overload a slow machine.
    fn take_paced_turn(&mut self, network: &Network, turns_per_flow: u64) -> Result<()> {
        let slowdown = if self.new.is_empty() { 1 } else { UNANSWERED_SLOWDOWN };
        self.take_turn(network, turns_per_flow * slowdown)
    }

    fn take_turn(&mut self, network: &Network, turns_per_flow: u64) -> Result<()> {
        self.turn += 1;
        let request = self.request();
        for flow in self.open.iter_mut().chain(&mut self.strays).filter(|flow| flow.unsent.is_empty()) {
            flow.unsent.clone_from(&request);
        }
        if self.turn.is_multiple_of(turns_per_flow) {
            self.new.extend(self.begin_flow(network, request)?);
        }
        self.exchange();
        Ok(())
    }

    /// Sends a datagram, and closes its socket at once. The response then causes an ICMP error that quotes the payload.
    fn abandon_flow(&self, network: &Network) -> Result<()> {
        if !self.is_tcp
            && let Some(mut flow) = self.begin_flow(network, self.request())?
        {
            // An error means that a guard has refused the datagram.
            let _ = flow.exchange();
        }
        Ok(())
    }

    fn request(&self) -> Vec<u8> {
        format!("{} {}\n", self.name(), self.turn).into_bytes()
    }

    /// Returns no flow if the kernel refuses the destination, as a guard may make it do.
    fn begin_flow(&self, network: &Network, request: Vec<u8>) -> Result<Option<Flow>> {
        let server = SocketAddr::new(self.role.server().ip(self.family), port::OPEN);
        let kind = if self.is_tcp { Type::STREAM } else { Type::DGRAM };
        let socket =
            network.host_of(self.from).run(|| Socket::new(Domain::for_address(server), kind.nonblocking(), None))?;
        // The gateway's own programs leave the choice of their address to the kernel.
        let any = self.family.select(Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
        let source = if self.from == GATEWAY_WAN { any } else { self.from.ip(self.family) };
        socket.bind(&SocketAddr::new(source, network.unused_port()?).into())?;
        if self.is_tcp {
            socket.set_tcp_nodelay(true)?;
        }
        let send_to = (!self.is_tcp && self.turn.is_multiple_of(2)).then_some(server);
        let is_refused = send_to.is_none()
            && socket.connect(&server.into()).is_err_and(|error| error.raw_os_error() != Some(libc::EINPROGRESS));
        Ok((!is_refused).then_some(Flow { socket, send_to, unsent: request, received: vec![] }))
    }

    /// Sends and receives what the sockets allow. A UDP flow goes on after an error, but a TCP connection has ended.
    fn exchange(&mut self) {
        self.strays.retain_mut(|flow| flow.exchange().is_ok() || !self.is_tcp);
        match self.open.as_mut().map(Flow::exchange) {
            Some(Ok(response)) => self.open_response = response.or(self.open_response),
            Some(Err(_)) if self.is_tcp => self.open = None,
            _ => {}
        }
        for mut flow in std::mem::take(&mut self.new) {
            match flow.exchange() {
                Ok(None) => self.new.push(flow),
                Ok(Some((path, turn))) => {
                    self.new_response = self.new_response.filter(|(_, latest)| *latest > turn).or(Some((path, turn)));
                    match path {
                        Path::Carried => self.open = self.open.take().or(Some(flow)),
                        Path::Plain => self.keep_as_stray(flow),
                    }
                }
                Err(_) => {}
            }
        }
    }

    fn keep_as_stray(&mut self, flow: Flow) {
        if self.strays.len() == STRAYS_MAX {
            self.strays.remove(1);
        }
        self.strays.push(flow);
    }
}

impl Flow {
    /// Returns the path and the turn of the last response that has arrived.
    fn exchange(&mut self) -> io::Result<Option<(Path, u64)>> {
        if !self.unsent.is_empty() {
            let sent = match self.send_to {
                Some(server) => self.socket.send_to(&self.unsent, &server.into()),
                None => self.socket.send(&self.unsent),
            };
            match sent {
                Ok(length) => drop(self.unsent.drain(..length)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        let mut buffer = [0; 1024];
        loop {
            match (&self.socket).read(&mut buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                length => self.received.extend_from_slice(&buffer[..length?]),
            }
        }
        let complete = self.received.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let lines: Vec<_> = self.received.drain(..complete).collect();
        Ok(String::from_utf8_lossy(&lines).lines().next_back().and_then(|line| {
            let path = if line.starts_with("provider ") { Path::Plain } else { Path::Carried };
            Some((path, line.rsplit(' ').next()?.parse().ok()?))
        }))
    }
}
