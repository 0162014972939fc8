//! Test servers and clients for UDP and raw IP. The servers run on plain threads.

use std::collections::BTreeSet;
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use socket2::{Domain, Protocol, SockRef, Socket, Type};

use crate::lab::Host;

/// The largest UDP payload over IPv4.
const DATAGRAM_MAX_BYTES: usize = 65_507;
/// How often a datagram server's thread checks whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const V4_HEADER_BYTES: usize = 20;
const SINK_BUFFER_BYTES: usize = 4 << 20;
/// The number of datagrams that a UDP sink (a server that only counts them) receives between two acknowledgements.
const ACKNOWLEDGED_EVERY: u64 = 32;
/// The most datagrams that the UDP throughput test sends ahead of the receiver's acknowledgements. At this limit the
/// sender waits, so that it does not overload the path.
const UNACKNOWLEDGED_MAX: u64 = 768;
/// If no acknowledgement arrives for this long, the sender counts the datagrams in flight as lost.
const LOST_AFTER: Duration = Duration::from_millis(20);

/// A datagram server that runs on its own thread until it is dropped.
pub struct DatagramService {
    stopping: Arc<AtomicBool>,
    asked: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl DatagramService {
    /// Starts a UDP server that echoes each datagram, prefixed with the sender's IP address and a space.
    pub fn udp_mirror(host: &Host, address: SocketAddr) -> Result<DatagramService> {
        Self::answering(host, address, |datagram, from| {
            let mut answer = format!("{from} ").into_bytes();
            answer.extend_from_slice(datagram);
            Some(answer)
        })
    }

    /// Starts a UDP server that calls `answer` with each datagram and its source address, and sends back the result if
    /// there is one.
    pub fn answering(
        host: &Host,
        address: SocketAddr,
        answer: impl Fn(&[u8], IpAddr) -> Option<Vec<u8>> + Send + 'static,
    ) -> Result<DatagramService> {
        let socket = host.run(|| UdpSocket::bind(address)).with_context(|| format!("binding {address} in {host}"))?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        Self::start(host, move |stopping, asked| {
            let mut buffer = vec![0; DATAGRAM_MAX_BYTES];
            while !stopping.load(Ordering::Acquire) {
                let Ok((n, from)) = socket.recv_from(&mut buffer) else { continue };
                asked.fetch_add(1, Ordering::AcqRel);
                if let Some(answer) = answer(&buffer[..n], from.ip().to_canonical()) {
                    let _ = socket.send_to(&answer, from);
                }
            }
        })
    }

    /// Starts a UDP server that counts and discards datagrams. It periodically sends the count, as 8 big-endian bytes,
    /// to the latest sender.
    pub fn udp_sink(host: &Host, address: SocketAddr) -> Result<DatagramService> {
        let socket = host.run(|| UdpSocket::bind(address)).with_context(|| format!("binding {address} in {host}"))?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        SockRef::from(&socket).set_recv_buffer_size(SINK_BUFFER_BYTES)?;
        Self::start(host, move |stopping, asked| {
            let mut buffer = vec![0; DATAGRAM_MAX_BYTES];
            while !stopping.load(Ordering::Acquire) {
                let Ok((_, from)) = socket.recv_from(&mut buffer) else { continue };
                let count = asked.fetch_add(1, Ordering::AcqRel) + 1;
                if count.is_multiple_of(ACKNOWLEDGED_EVERY) {
                    let _ = socket.send_to(&count.to_be_bytes(), from);
                }
            }
        })
    }

    /// Starts a server for an IPv4 protocol that has no ports. Like `udp_mirror`, it echoes each packet with the
    /// sender's address.
    pub fn raw_mirror(host: &Host, protocol: u8) -> Result<DatagramService> {
        let socket = host.run(|| raw(protocol)).with_context(|| format!("opening a raw socket in {host}"))?;
        Self::start(host, move |stopping, asked| {
            while !stopping.load(Ordering::Acquire) {
                let Ok((packet, from)) = receive(&socket) else { continue };
                asked.fetch_add(1, Ordering::AcqRel);
                let mut answer = format!("{} ", from.ip()).into_bytes();
                answer.extend_from_slice(packet.get(V4_HEADER_BYTES..).unwrap_or_default());
                let _ = socket.send_to(&answer, &from.into());
            }
        })
    }

    fn start(host: &Host, serve: impl FnOnce(&AtomicBool, &AtomicU64) + Send + 'static) -> Result<DatagramService> {
        let (stopping, asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stop_flag, counted) = (stopping.clone(), asked.clone());
        let thread = host.thread(move || serve(&stop_flag, &counted))?;
        Ok(DatagramService { stopping, asked, thread: Some(thread) })
    }

    /// Returns the number of datagrams that the server has received.
    pub fn asked(&self) -> u64 {
        self.asked.load(Ordering::Acquire)
    }
}

impl Drop for DatagramService {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Release);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            eprintln!("a datagram service panicked");
        }
    }
}

/// Sends `payload` to a UDP mirror (a server that echoes it with the sender's address) and checks the echo. Returns the
/// source address that the mirror saw.
pub fn ask_udp(host: &Host, mirror: SocketAddr, payload: &[u8], within: Duration) -> Result<IpAddr> {
    host.run(|| {
        let any = if mirror.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any)?;
        socket.connect(mirror)?;
        socket.set_read_timeout(Some(within))?;
        socket.send(payload).context("sending")?;
        let mut buffer = vec![0; DATAGRAM_MAX_BYTES];
        let n = socket.recv(&mut buffer).context("receiving")?;
        seen_from(&buffer[..n], payload)
    })
    .with_context(|| format!("sending a datagram to {mirror} from {host}"))
}

/// The result of sending datagrams, as fast as the path allows, to a server that counts them.
#[derive(Debug, Clone, Copy)]
pub struct Streamed {
    /// The throughput of the UDP payload that arrived at the counting server.
    pub mbps: f64,
    pub lost_percent: f64,
}

/// Sends datagrams of `size` bytes to a sink (a UDP server that counts them) for the duration `lasts`. Each system call
/// sends `batch` datagrams, using `UDP_SEGMENT` if there are several. No other sender may use the sink.
pub fn stream(
    host: &Host,
    sink: &DatagramService,
    to: SocketAddr,
    size: u16,
    batch: u16,
    lasts: Duration,
) -> Result<Streamed> {
    host.run(|| {
        let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(to)?;
        socket.set_read_timeout(Some(LOST_AFTER))?;
        if batch > 1 {
            set_segment_bytes(&socket, size)?;
        }
        let data = vec![7; usize::from(size) * usize::from(batch)];
        let (before, began) = (sink.asked(), Instant::now());
        let (mut sent, mut acknowledged, mut lost, mut ack) = (0, 0, 0, [0; 8]);
        while began.elapsed() < lasts {
            if sent - acknowledged < UNACKNOWLEDGED_MAX {
                socket.send(&data).context("sending")?;
                sent += u64::from(batch);
                continue;
            }
            match socket.recv(&mut ack) {
                Ok(_) => acknowledged = (u64::from_be_bytes(ack) - before + lost).clamp(acknowledged, sent),
                // Lost datagrams are never acknowledged, so resynchronise with the sink's own count.
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    (acknowledged, lost) = (sent, sent.saturating_sub(sink.asked() - before))
                }
                Err(e) => return Err(e).context("receiving"),
            }
        }
        let took = began.elapsed().as_secs_f64();
        let arrived = sink.asked() - before;
        let mbps = arrived as f64 * f64::from(size) * 8.0 / took / 1e6;
        Ok(Streamed { mbps, lost_percent: 100.0 * (1.0 - arrived as f64 / sent as f64) })
    })
    .with_context(|| format!("streaming to {to} from {host}"))
}

fn set_segment_bytes(socket: &UdpSocket, bytes: u16) -> io::Result<()> {
    let value = libc::c_int::from(bytes);
    // SAFETY: the descriptor is open, `value` outlives the call, and the length passed is its size.
    let rc = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_UDP,
            libc::UDP_SEGMENT,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sends `data` in one system call as a GSO batch of `size`-byte datagrams, the last of which may be shorter. Checks
/// that the UDP test server echoes each datagram.
pub fn echo_batch(host: &Host, mirror: SocketAddr, data: &[u8], size: u16, within: Duration) -> Result<()> {
    host.run(|| {
        let socket = UdpSocket::bind(if mirror.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect(mirror)?;
        socket.set_read_timeout(Some(within))?;
        set_segment_bytes(&socket, size)?;
        socket.send(data).context("sending")?;
        let mut expected: BTreeSet<&[u8]> = data.chunks(usize::from(size)).collect();
        let mut buffer = vec![0; DATAGRAM_MAX_BYTES];
        while !expected.is_empty() {
            let n = socket.recv(&mut buffer).with_context(|| format!("{} datagrams are missing", expected.len()))?;
            let space = buffer[..n].iter().position(|b| *b == b' ').context("the response has no address")?;
            ensure!(expected.remove(&buffer[space + 1..n]), "received a datagram that was not sent, or a duplicate");
        }
        Ok(())
    })
    .with_context(|| format!("sending a GSO batch to {mirror} from {host}"))
}

/// Sends a raw IP packet to a mirror (a server that echoes it with the sender's address) and checks the echo. Returns
/// the source address that the mirror saw.
pub fn ask_raw(host: &Host, mirror: IpAddr, protocol: u8, payload: &[u8], within: Duration) -> Result<IpAddr> {
    host.run(|| {
        let socket = raw(protocol)?;
        socket.connect(&SocketAddr::new(mirror, 0).into())?;
        socket.set_read_timeout(Some(within))?;
        socket.send(payload).context("sending")?;
        let (packet, _) = receive(&socket).context("receiving")?;
        seen_from(packet.get(V4_HEADER_BYTES..).unwrap_or_default(), payload)
    })
    .with_context(|| format!("sending IP protocol {protocol} to {mirror} from {host}"))
}

/// An IPv4 packet that contains a UDP datagram.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UdpPacket {
    packet: Vec<u8>,
}

impl UdpPacket {
    const UDP: u8 = 17;
    const UDP_HEADER_BYTES: usize = 8;

    /// Parses an IPv4 packet. Returns `None` if it is a fragment or is not UDP.
    pub fn parse(packet: &[u8]) -> Option<UdpPacket> {
        let len = usize::from(u16::from_be_bytes([*packet.get(2)?, *packet.get(3)?]));
        let packet = packet.get(..len)?.to_vec();
        let whole = packet[6] & 0x3f == 0 && packet[7] == 0;
        (packet[9] == Self::UDP && whole && len >= V4_HEADER_BYTES + Self::UDP_HEADER_BYTES)
            .then_some(UdpPacket { packet })
    }

    fn udp(&self) -> &[u8] {
        &self.packet[usize::from(self.packet[0] & 15) * 4..]
    }

    pub fn source(&self) -> SocketAddr {
        let [a, b, c, d] = [12, 13, 14, 15].map(|at: usize| self.packet[at]);
        (std::net::Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([self.udp()[0], self.udp()[1]])).into()
    }

    pub fn dest(&self) -> SocketAddr {
        let [a, b, c, d] = [16, 17, 18, 19].map(|at: usize| self.packet[at]);
        (std::net::Ipv4Addr::new(a, b, c, d), u16::from_be_bytes([self.udp()[2], self.udp()[3]])).into()
    }

    pub fn payload(&self) -> &[u8] {
        &self.udp()[Self::UDP_HEADER_BYTES..]
    }

    /// Replays the captured IPv4 packet on a raw socket, with its original source address.
    pub fn send_again(&self, socket: &Socket) -> io::Result<()> {
        let mut packet = self.packet.clone();
        // With checksum offload, a captured checksum may be incomplete. Zero means no checksum, which UDP over IPv4
        // allows.
        let checksum = packet.len() - self.udp().len() + 6;
        packet[checksum..checksum + 2].fill(0);
        socket.send_to(&packet, &SocketAddr::new(self.dest().ip(), 0).into()).map(drop)
    }
}

/// Opens a raw socket on a host for sending complete IPv4 packets.
pub fn packet_sender(host: &Host) -> Result<Socket> {
    const IPPROTO_RAW: u8 = 255;
    host.run(|| raw(IPPROTO_RAW)).with_context(|| format!("opening a raw socket in {host}"))
}

fn seen_from(answer: &[u8], payload: &[u8]) -> Result<IpAddr> {
    let space = answer.iter().position(|b| *b == b' ').context("the response has no address")?;
    ensure!(&answer[space + 1..] == payload, "the echoed payload differs from the one that was sent");
    Ok(std::str::from_utf8(&answer[..space])?.parse()?)
}

fn raw(protocol: u8) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(i32::from(protocol))))?;
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    Ok(socket)
}

fn receive(socket: &Socket) -> io::Result<(Vec<u8>, SocketAddr)> {
    let mut buffer = [MaybeUninit::<u8>::uninit(); 2048];
    let (n, from) = socket.recv_from(&mut buffer)?;
    // SAFETY: the kernel has written the first `n` bytes.
    let packet = buffer[..n].iter().map(|b| unsafe { b.assume_init() }).collect();
    Ok((packet, from.as_socket().ok_or(io::ErrorKind::InvalidData)?))
}
