//! The server that probes ask. A request is one line that begins with the name of its flow. The response is the name of
//! the server's host, the client's address as the server sees it, and the request.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::JoinHandle;

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, poll};

use super::plan::{Address, DualStack, FAMILIES, port};
use super::sockets::allow_fragments;
use crate::lab::Host;
use crate::service::TcpService;

pub(crate) struct Server {
    state: Arc<State>,
    stop: UnixStream,
    udp: Option<JoinHandle<io::Result<()>>>,
    _tcp: Vec<TcpService>,
}

struct State {
    name: String,
    /// Where the first request of each flow came from.
    clients: Mutex<BTreeMap<String, Client>>,
}

enum Client {
    Tcp(Weak<TcpStream>),
    Udp(Arc<UdpSocket>, SocketAddr),
}

impl Server {
    pub(crate) fn start(host: &Host, addresses: &[Address]) -> Result<Server> {
        let state = Arc::new(State { name: host.name().to_owned(), clients: Mutex::default() });
        let (mut tcp, mut sockets) = (vec![], vec![]);
        for port in port::SERVED {
            let state = state.clone();
            tcp.push(TcpService::start(host, (Ipv6Addr::UNSPECIFIED, port).into(), move |s| state.serve_tcp(s))?);
            for family in FAMILIES {
                for address in addresses {
                    let socket = host.run(|| UdpSocket::bind((address.ip(family), port)))?;
                    allow_fragments(&socket, family)?;
                    sockets.push(Arc::new(socket));
                }
            }
        }
        let ((stop, stopped), serving) = (UnixStream::pair()?, state.clone());
        let udp = Some(host.thread(move || serving.serve_udp(&sockets, &stopped))?);
        Ok(Server { state, stop, udp, _tcp: tcp })
    }

    /// Returns the source of a UDP flow, if one of its datagrams has arrived.
    pub(crate) fn source_of(&self, flow: &str) -> Option<SocketAddr> {
        match self.state.clients().get(flow)? {
            Client::Udp(_, source) => Some(*source),
            Client::Tcp(_) => None,
        }
    }

    /// Sends a line to where the first request of a flow came from.
    pub(crate) fn push(&self, flow: &str, line: &str) -> Result<()> {
        match self.state.clients().get(flow).with_context(|| format!("{flow} has not reached the server"))? {
            Client::Tcp(stream) => {
                (&*stream.upgrade().context("the connection has ended")?).write_all(line.as_bytes())?
            }
            Client::Udp(socket, source) => socket.send_to(line.as_bytes(), source).map(drop)?,
        }
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.shutdown(Shutdown::Both).expect("a socket pair can be shut down");
        if let Some(Ok(Err(error))) = self.udp.take().map(JoinHandle::join) {
            eprintln!("the UDP server on {} failed: {error}", self.state.name);
        }
    }
}

impl State {
    fn clients(&self) -> MutexGuard<'_, BTreeMap<String, Client>> {
        self.clients.lock().expect("the mutex is not poisoned")
    }

    fn respond(&self, request: &str, source: SocketAddr, client: Client) -> String {
        self.clients().entry(request.split(' ').next().unwrap_or_default().to_owned()).or_insert(client);
        format!("{} {} {request}\n", self.name, source.ip().to_canonical())
    }

    fn serve_tcp(&self, mut stream: &TcpStream) -> io::Result<()> {
        let shared = Arc::new(stream.try_clone()?);
        for request in BufReader::new(stream).lines() {
            let response = self.respond(&request?, stream.peer_addr()?, Client::Tcp(Arc::downgrade(&shared)));
            stream.write_all(response.as_bytes())?;
        }
        Ok(())
    }

    fn serve_udp(&self, sockets: &[Arc<UdpSocket>], stopped: &UnixStream) -> io::Result<()> {
        let mut polled: Vec<_> = sockets.iter().map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        polled.push(PollFd::new(stopped, PollFlags::IN));
        let mut buffer = vec![0; usize::from(u16::MAX)];
        while polled[sockets.len()].revents().is_empty() {
            rustix::io::retry_on_intr(|| poll(&mut polled, None))?;
            for (socket, _) in sockets.iter().zip(&polled).filter(|(_, polled)| !polled.revents().is_empty()) {
                let (length, source) = socket.recv_from(&mut buffer)?;
                let request = String::from_utf8_lossy(&buffer[..length]);
                let response =
                    self.respond(request.trim_end_matches('\n'), source, Client::Udp(socket.clone(), source));
                match socket.send_to(response.as_bytes(), source) {
                    // A rule of this host has dropped the response, which the client sees as a loss.
                    Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                    sent => _ = sent?,
                }
            }
        }
        Ok(())
    }
}
