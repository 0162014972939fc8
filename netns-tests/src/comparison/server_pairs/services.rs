//! The programs that a server or a guest runs. A request is one line that begins with the name of its flow. The response
//! is the host's name, the socket's port, the local address, the client's address, and the request.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};

use anyhow::Result;
use rustix::event::{PollFd, PollFlags, poll};
use socket2::{Domain, Protocol, Socket, Type};

use super::generator::Server;
use super::plan::{Address, IN_VXLAN, port};
use crate::comparison::client::{RAW_PROTOCOLS, RAW_REQUEST_TAG};
use crate::comparison::plan::{DualStack, FAMILIES, Family};
use crate::comparison::sockets::{allow_fragments, require_md5};
use crate::lab::Host;

const BACKLOG: i32 = 256;
const IPV4_HEADER_BYTES: usize = 20;

pub(crate) struct Services {
    state: Arc<State>,
    stop: UnixStream,
    thread: Option<JoinHandle<io::Result<()>>>,
}

struct State {
    name: String,
    accepted: AtomicUsize,
    /// The names of the flows whose connections were reset.
    reset: Mutex<BTreeSet<String>>,
}

enum Service {
    Tcp(TcpListener),
    Udp(UdpSocket),
    /// A raw socket, which needs only the calls of a datagram socket.
    Raw(UdpSocket),
}

impl Services {
    pub(crate) fn of_server(host: &Host, server: &Server) -> Result<Services> {
        Services::start(host, host.run(|| sockets_of_server(server))?)
    }

    pub(crate) fn of_guest(host: &Host, address: Address) -> Result<Services> {
        let open = |family| -> io::Result<_> {
            let udp = bind_datagrams(SocketAddr::new(address.ip(family), port::OPEN), None)?;
            Ok([Service::Tcp(listen(family, port::OPEN, None)?), Service::Udp(udp)])
        };
        let services = host.run(|| FAMILIES.into_iter().map(open).collect::<io::Result<Vec<_>>>())?;
        Services::start(host, services.into_iter().flatten().collect())
    }

    fn start(host: &Host, services: Vec<Service>) -> Result<Services> {
        let state = State { name: host.name().to_owned(), accepted: AtomicUsize::new(0), reset: Mutex::default() };
        let state = Arc::new(state);
        let (stop, stopped) = UnixStream::pair()?;
        let serving = state.clone();
        let thread = host.thread(move || serving.serve(&services, &stopped))?;
        Ok(Services { state, stop, thread: Some(thread) })
    }

    /// Returns how many connections were accepted since the last call.
    pub(crate) fn take_accepted(&self) -> usize {
        self.state.accepted.swap(0, Ordering::SeqCst)
    }

    pub(crate) fn has_seen_reset(&self, flow: &str) -> bool {
        self.state.reset.lock().expect("the mutex is not poisoned").contains(flow)
    }
}

impl Drop for Services {
    fn drop(&mut self) {
        self.stop.shutdown(Shutdown::Write).expect("a socket pair can be shut down");
        if let Some(Ok(Err(error))) = self.thread.take().map(JoinHandle::join) {
            eprintln!("the services on {} failed: {error}", self.state.name);
        }
    }
}

fn sockets_of_server(server: &Server) -> io::Result<Vec<Service>> {
    let mut addresses = server.uplink_addresses();
    addresses.extend([server.later_address(), IN_VXLAN[server.side]]);

    let mut all = vec![];
    for family in FAMILIES {
        for port in port::SERVED {
            let is_dual_stack =
                server.has_dual_stack_listeners && ![port::WITH_MD5, port::BOUND_TO_LOOPBACK].contains(&port);
            let device = (port == port::BOUND_TO_UPLINK).then_some(server.uplink);
            match (is_dual_stack, family) {
                (true, Family::V4) => {}
                (true, Family::V6) => all.push(Service::Tcp(listen_with(tcp_socket(family)?, family, port, device)?)),
                (false, _) => all.push(Service::Tcp(listen(family, port, device)?)),
            }

            for address in addresses.iter().filter(|_| port != port::BOUND_TO_LOOPBACK) {
                all.push(Service::Udp(bind_datagrams(SocketAddr::new(address.ip(family), port), device)?));
            }
        }

        for number in RAW_PROTOCOLS {
            let local = SocketAddr::new(server.own.ip(family), 0);
            let socket = Socket::new(Domain::for_address(local), Type::RAW, Some(i32::from(number).into()))?;
            socket.bind(&local.into())?;
            socket.set_nonblocking(true)?;
            all.push(Service::Raw(socket.into()));
        }
    }
    Ok(all)
}

fn tcp_socket(family: Family) -> io::Result<Socket> {
    Socket::new(family.select(Domain::IPV4, Domain::IPV6), Type::STREAM.nonblocking(), Some(Protocol::TCP))
}

/// Listens for one family only.
fn listen(family: Family, port: u16, device: Option<&str>) -> io::Result<TcpListener> {
    let socket = tcp_socket(family)?;
    if family == Family::V6 {
        socket.set_only_v6(true)?;
    }
    listen_with(socket, family, port, device)
}

fn listen_with(socket: Socket, family: Family, port: u16, device: Option<&str>) -> io::Result<TcpListener> {
    let mut address = family.any();
    match port {
        port::TRANSPARENT_PROXY => socket.set_ip_transparent_v4(true)?,
        port::WITH_MD5 => require_md5(&socket, family)?,
        port::BOUND_TO_LOOPBACK => address = family.select(Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }

    socket.bind_device(device.map(str::as_bytes))?;
    socket.bind(&SocketAddr::new(address, port).into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Each address has its own socket, so that a response comes from the address that was asked. It need not exist yet.
fn bind_datagrams(local: SocketAddr, device: Option<&str>) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM.nonblocking(), Some(Protocol::UDP))?;
    allow_fragments(&socket, Family::of(local.ip()))?;
    socket.set_freebind_v4(true)?;
    socket.bind_device(device.map(str::as_bytes))?;
    socket.bind(&local.into())?;
    Ok(socket.into())
}

impl Service {
    fn poll_fd(&self) -> PollFd<'_> {
        let fd = match self {
            Service::Tcp(listener) => listener.as_fd(),
            Service::Udp(socket) | Service::Raw(socket) => socket.as_fd(),
        };
        PollFd::from_borrowed_fd(fd, PollFlags::IN)
    }
}

impl State {
    fn serve(&self, services: &[Service], stopped: &UnixStream) -> io::Result<()> {
        let mut polled: Vec<_> = services.iter().map(Service::poll_fd).collect();
        polled.push(PollFd::new(stopped, PollFlags::IN));
        let mut buffer = vec![0; usize::from(u16::MAX)];

        thread::scope(|scope| {
            let mut connections = Connections(vec![]);
            while polled[services.len()].revents().is_empty() {
                rustix::io::retry_on_intr(|| poll(&mut polled, None))?;
                for (service, _) in services.iter().zip(&polled).filter(|(_, polled)| !polled.revents().is_empty()) {
                    // An error concerns one client, whose probe then lacks its response.
                    let _ = match service {
                        Service::Udp(socket) => self.serve_udp(socket, &mut buffer),
                        Service::Raw(socket) => self.serve_raw(socket, &mut buffer),
                        Service::Tcp(listener) => listener.accept().map(|(stream, client)| {
                            self.accepted.fetch_add(1, Ordering::SeqCst);
                            let stream = Arc::new(stream);
                            connections.0.push(Arc::downgrade(&stream));
                            scope.spawn(move || self.serve_tcp(listener, &stream, client));
                        }),
                    };
                }
            }
            Ok(())
        })
    }

    fn response(&self, port: u16, local: IpAddr, client: SocketAddr, request: &str) -> String {
        let (local, source) = (local.to_canonical(), client.ip().to_canonical());
        format!("{} {port} {local} {source} {} {}\n", self.name, client.port(), request.trim_end_matches('\n'))
    }

    fn serve_tcp(&self, listener: &TcpListener, mut stream: &TcpStream, client: SocketAddr) {
        let mut flow = String::new();
        let served = BufReader::new(stream).lines().try_for_each(|request| {
            let request = request?;
            flow = request.split(' ').next().unwrap_or_default().to_owned();
            let response = self.response(listener.local_addr()?.port(), stream.local_addr()?.ip(), client, &request);
            stream.write_all(response.as_bytes())
        });

        if served.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset) {
            self.reset.lock().expect("the mutex is not poisoned").insert(flow);
        }
    }

    fn serve_udp(&self, socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<()> {
        let (length, client) = socket.recv_from(buffer)?;
        let local = socket.local_addr()?;
        let response = self.response(local.port(), local.ip(), client, &String::from_utf8_lossy(&buffer[..length]));
        socket.send_to(response.as_bytes(), client).map(drop)
    }

    /// The socket also receives the responses to this host's own requests, which lack the tag.
    fn serve_raw(&self, socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<()> {
        let (length, client) = socket.recv_from(buffer)?;
        let header_bytes = if client.is_ipv4() { IPV4_HEADER_BYTES } else { 0 };
        let (number, rest) = buffer[header_bytes..length].split_first_chunk::<2>().ok_or(ErrorKind::InvalidData)?;
        let Some(request) = rest.strip_prefix(RAW_REQUEST_TAG) else { return Ok(()) };

        let flow = SocketAddr::new(client.ip(), u16::from_be_bytes(*number));
        let response = self.response(0, socket.local_addr()?.ip(), flow, &String::from_utf8_lossy(request));
        socket.send_to(&[number, b"!\n", response.as_bytes()].concat(), client).map(drop)
    }
}

/// Dropping this ends the threads of the connections that are still open.
struct Connections(Vec<Weak<TcpStream>>);

impl Drop for Connections {
    fn drop(&mut self) {
        for stream in self.0.iter().filter_map(Weak::upgrade) {
            // This fails only if the connection has already ended.
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
