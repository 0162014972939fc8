//! Intercepts the kernel's SYN-ACKs for captured connections. An nftables rule hands each SYN-ACK to the data plane,
//! which either forwards it to the client or resets the connection. The client therefore sees the same result as if it
//! had connected to the destination directly.

use super::{netlink::Netlink, nflog, nft, sockets};
use arctic_core::wire::ip::{self, ICMP, ICMP_V6, TCP, UDP, checksum};
use arctic_host::kernel::{ANSWERS_GROUP, DECLINING_PRIORITY, MarkMask, VOUCHING_PRIORITY};
use libc::NETLINK_NETFILTER;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
};
use tokio::io::unix::AsyncFd;

const HOP_LIMIT: u8 = 64;
const V4_HEADER_BYTES: u16 = 20;
const TCP_HEADER_BYTES: usize = 20;
pub(crate) const TCP_SYN: u8 = 0x02;
const TCP_RST: u8 = 0x04;
pub(crate) const TCP_ACK: u8 = 0x10;

/// A SYN-ACK from the kernel to a client that has been intercepted and not yet sent.
#[derive(Debug, Clone)]
pub struct SynAck {
    pub client: SocketAddr,
    pub dest: SocketAddr,
    /// The conntrack mark of the connection.
    pub mark: u32,
    segment: Vec<u8>,
}

/// What the rules pass to the proxy.
pub enum Passed {
    Answer(SynAck),
    /// A client's SYN, with the fwmark of its service. This precedes its SYN-ACK.
    Syn {
        client: SocketAddr,
        dest: SocketAddr,
        dscp: u8,
        mark: u32,
    },
}

impl Passed {
    fn parse(packet: &[u8], mark: u32) -> Option<Self> {
        const FLAGS_OFFSET: usize = 13;
        let ([client, dest], segment) = tcp_ends(packet)?;
        if segment[FLAGS_OFFSET] & TCP_ACK != 0 {
            return SynAck::parse(packet, mark).map(Self::Answer);
        }
        let class = if client.is_ipv4() { packet[1] } else { packet[0] << 4 | packet[1] >> 4 };
        Some(Self::Syn { client, dest, dscp: class >> 2, mark })
    }
}

impl SynAck {
    fn parse(packet: &[u8], mark: u32) -> Option<Self> {
        let ([dest, client], segment) = tcp_ends(packet)?;
        Some(Self { client, dest, mark, segment: segment.to_vec() })
    }

    #[cfg(any(test, feature = "test-support"))]
    pub fn between(client: SocketAddr, dest: SocketAddr) -> Self {
        Self { client, dest, mark: 0, segment: vec![0; TCP_HEADER_BYTES] }
    }

    /// Returns the SYN-ACK's sequence number. A retransmission has the same number, whereas a new attempt by the same
    /// client gets a different number.
    pub fn sequence_number(&self) -> [u8; 4] {
        [self.segment[4], self.segment[5], self.segment[6], self.segment[7]]
    }

    /// Returns the SYN-ACK's acknowledgement number. A reset must carry it for the client to accept the reset as the
    /// response to its SYN.
    fn acknowledged(&self) -> [u8; 4] {
        [self.segment[8], self.segment[9], self.segment[10], self.segment[11]]
    }
}

/// Returns the source and the destination of a TCP packet, and its segment.
pub(crate) fn tcp_ends(packet: &[u8]) -> Option<([SocketAddr; 2], &[u8])> {
    let address = |at: usize, length: usize| ip::address(packet.get(at..at + length)?);
    let (from, to, protocol, start) = match packet.first()? >> 4 {
        4 => (address(12, 4)?, address(16, 4)?, packet.get(9)?, usize::from(packet[0] & 0xf) * 4),
        6 => (address(8, 16)?, address(24, 16)?, packet.get(6)?, 40),
        _ => return None,
    };
    let segment = packet.get(start..).filter(|s| s.len() >= TCP_HEADER_BYTES && *protocol == TCP)?;
    let port = |at: usize| u16::from_be_bytes([segment[at], segment[at + 1]]);
    Some(([SocketAddr::new(from, port(0)), SocketAddr::new(to, port(2))], segment))
}

/// One result of reading from the nflog queue of intercepted SYN-ACKs.
pub enum Received {
    Answers(Vec<Passed>),
    Empty,
    /// The nflog queue overflowed, and the kernel discarded some intercepted SYN-ACKs.
    Overflow,
}

/// Returns the id of another process that is bound to the nflog group for SYN-ACKs. The kernel allows only one listener
/// per group. If the agent may not read the list of listeners, only the error of [`SynAckQueue::open`] tells of one.
pub fn other_listener() -> Option<u32> {
    let listeners = fs::read_to_string("/proc/thread-self/net/netfilter/nfnetlink_log").ok()?;
    let other = |line: &str| {
        let columns: Vec<u32> = line.split_whitespace().take(2).flat_map(str::parse::<u32>).collect();
        match columns[..] {
            [group, process] if group == u32::from(ANSWERS_GROUP) && process != std::process::id() => Some(process),
            _ => None,
        }
    };
    listeners.lines().find_map(other)
}

/// The sockets that receive intercepted SYN-ACKs and respond to clients. They need CAP_NET_ADMIN, CAP_NET_RAW, and a
/// kernel with nft_log and nfnetlink_log.
pub struct SynAckQueue {
    netlink: AsyncFd<Netlink>,
    to_clients: Sender,
    vouching: Sender,
    declining: Sender,
    to_listener: Sender,
}

impl SynAckQueue {
    /// Opens the sockets that receive and forward intercepted SYN-ACKs, in the network namespace of the calling thread.
    pub fn open(mask: MarkMask) -> io::Result<Self> {
        let netlink = Netlink::open(NETLINK_NETFILTER)?;
        nft::check_handing_over(&netlink).map_err(io::Error::other)?;
        // The check above has needed CAP_NET_ADMIN too, so a refusal means that the group is taken.
        nflog::bind(&netlink, ANSWERS_GROUP).map_err(|e| match e.kind() {
            kind @ io::ErrorKind::PermissionDenied => {
                io::Error::new(kind, format!("another process is already listening on nflog group {ANSWERS_GROUP}"))
            }
            _ => e,
        })?;
        Ok(Self {
            // SAFETY: a `Netlink` keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns
            // it.
            netlink: unsafe { AsyncFd::register(netlink) }?,
            to_clients: Sender::open(mask.own(), 0)?,
            vouching: Sender::open(mask.own(), VOUCHING_PRIORITY)?,
            declining: Sender::open(mask.established(), DECLINING_PRIORITY)?,
            to_listener: Sender::open(mask.established(), 0)?,
        })
    }

    /// Reads the next intercepted SYN-ACKs without blocking.
    pub fn try_receive(&self) -> io::Result<Received> {
        match self.netlink.get_ref().receive() {
            Ok(Some(datagram)) => Ok(Received::Answers(nflog::parse_packets(&datagram, |logged| {
                Passed::parse(logged.packet, logged.mark)
            }))),
            Ok(None) => Ok(Received::Empty),
            Err(e) if e.raw_os_error() == Some(libc::ENOBUFS) => Ok(Received::Overflow),
            Err(e) => Err(e),
        }
    }

    /// Waits until new SYN-ACKs arrive. The caller must then read until the queue is empty. This method is cancel-safe.
    pub async fn arrival(&self) -> io::Result<()> {
        self.netlink.readable().await.map(|mut ready| ready.clear_ready())
    }

    /// Forwards the SYN-ACK to the client, which completes the client's connection.
    pub fn pass_on(&self, answer: &SynAck) -> io::Result<()> {
        self.to_clients.send(answer.dest, answer.client, answer.segment.clone())
    }

    /// Forwards an intercepted SYN-ACK to the client, and puts its destination on the SYN-ACK fast path: for the
    /// duration `VOUCHED_FOR`, further clients of that destination get their SYN-ACK directly from the kernel.
    pub fn vouch(&self, answer: &SynAck) -> io::Result<()> {
        self.vouching.send(answer.dest, answer.client, answer.segment.clone())
    }

    /// Makes the rules carry the client's retransmitted SYN as a packet, and its next connections to that server too.
    pub fn decline(&self, answer: &SynAck) -> io::Result<()> {
        // The segment has another port, so that the client's conntrack entry stays. The rules drop it, which makes the call fail.
        let client = SocketAddr::new(answer.client.ip(), 0);
        let _ = self.declining.send(client, answer.dest, segment(client, answer.dest, [0; 4], [0; 4], TCP_SYN));
        self.discard(answer)
    }

    /// Rejects the connection of an intercepted SYN-ACK. The client gets a reset as if the port were closed, and the
    /// kernel gets a reset that discards the half-open connection.
    pub fn deny(&self, answer: &SynAck) -> io::Result<()> {
        self.discard(answer)?;
        let closed = segment(answer.dest, answer.client, [0; 4], answer.acknowledged(), TCP_RST | TCP_ACK);
        self.to_clients.send(answer.dest, answer.client, closed)
    }

    /// Like [`Self::deny`], but the client gets the ICMP error for an unreachable host. A reset would suggest that the host is
    /// up.
    pub fn deny_as_unreachable(&self, answer: &SynAck) -> io::Result<()> {
        self.discard(answer)?;
        let (client, dest) = (answer.client.ip(), answer.dest.ip());
        let number = u32::from_be_bytes(answer.acknowledged()).wrapping_sub(1).to_be_bytes();
        let syn = packet(client, dest, TCP, segment(answer.client, answer.dest, number, [0; 4], TCP_SYN))?;
        let (protocol, type_and_code) = if client.is_ipv4() { (ICMP, [3, 1]) } else { (ICMP_V6, [1, 3]) };
        let error = [&type_and_code[..], &[0; 6], &syn].concat();
        self.to_clients.send_packet(&packet(dest, client, protocol, error)?, client)
    }

    /// Resets the half-open connection. This precedes the response to the client, which might otherwise reconnect too soon.
    fn discard(&self, answer: &SynAck) -> io::Result<()> {
        let reset = segment(answer.client, answer.dest, answer.acknowledged(), [0; 4], TCP_RST);
        self.to_listener.send(answer.client, answer.dest, reset)
    }

    /// Leaves the nflog group to another process. The SYN-ACKs that were received can still be answered.
    pub fn stop_listening(&self) -> io::Result<()> {
        nflog::unbind(self.netlink.get_ref(), ANSWERS_GROUP)
    }
}

/// Builds a TCP segment without data or options.
fn segment(from: SocketAddr, to: SocketAddr, number: [u8; 4], acknowledged: [u8; 4], flags: u8) -> Vec<u8> {
    let ports = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    [&ports[..], &number, &acknowledged, &[(TCP_HEADER_BYTES as u8 / 4) << 4, flags], &[0; 6]].concat()
}

/// Raw sockets that send complete IP packets from any source address.
pub(crate) struct Sender {
    v4: Socket,
    /// The IPv6 socket, or `None` if IPv6 is disabled.
    v6: Option<Socket>,
}

impl Sender {
    pub(crate) fn open(mark: u32, priority: u32) -> io::Result<Self> {
        let open = |domain| {
            let socket =
                Socket::new(domain, Type::RAW.nonblocking().cloexec(), Some(Protocol::from(libc::IPPROTO_RAW)))?;
            socket.set_mark(mark)?;
            sockets::set_priority(&socket, priority)?;
            Ok::<_, io::Error>(socket)
        };
        Ok(Self { v4: open(Domain::IPV4)?, v6: open(Domain::IPV6).ok() })
    }

    fn send(&self, from: SocketAddr, to: SocketAddr, segment: Vec<u8>) -> io::Result<()> {
        self.send_packet(&packet(from.ip(), to.ip(), TCP, segment)?, to.ip())
    }

    pub(crate) fn send_packet(&self, packet: &[u8], to: IpAddr) -> io::Result<()> {
        let socket = if to.is_ipv4() { &self.v4 } else { self.v6.as_ref().ok_or(io::ErrorKind::Unsupported)? };
        // The port must be zero, because a raw socket interprets it as a protocol number.
        socket.send_to(packet, &SockAddr::from(SocketAddr::new(to, 0))).map(drop)
    }
}

/// Builds the IP packet for a payload, and computes the checksums. The payload must be TCP or UDP, or have its checksum where an
/// ICMP message has it.
pub fn packet(from: IpAddr, to: IpAddr, protocol: u8, mut payload: Vec<u8>) -> io::Result<Vec<u8>> {
    let length = u16::try_from(payload.len()).map_err(io::Error::other)?;
    let addresses = [ip::octets(from), ip::octets(to)].concat();
    let pseudo_header =
        if protocol == ICMP { vec![] } else { [&addresses[..], &[0, protocol], &length.to_be_bytes()].concat() };
    let field = match protocol {
        TCP => 16..18,
        UDP => 6..8,
        _ => 2..4,
    };
    payload[field.clone()].fill(0);
    let sum = checksum(&[&pseudo_header[..], &payload].concat());
    payload[field].copy_from_slice(&sum.to_be_bytes());
    let header = match (from, to) {
        (IpAddr::V4(_), IpAddr::V4(_)) => {
            let [high, low] = length.saturating_add(V4_HEADER_BYTES).to_be_bytes();
            let mut header = [&[0x45, 0, high, low, 0, 0, 0x40, 0, HOP_LIMIT, protocol, 0, 0][..], &addresses].concat();
            let sum = checksum(&header);
            header[10..12].copy_from_slice(&sum.to_be_bytes());
            header
        }
        (IpAddr::V6(_), IpAddr::V6(_)) => {
            [&[0x60, 0, 0, 0][..], &length.to_be_bytes(), &[protocol, HOP_LIMIT], &addresses].concat()
        }
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    Ok([header, payload].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, sample::Index, test_runner::RngSeed};

    #[test]
    fn parses_both_ends_of_the_connection_from_a_syn_ack() {
        let segment = segment("[fd02::9]:80".parse().unwrap(), "[fd01::2]:4000".parse().unwrap(), [1; 4], [2; 4], 0x12);
        let ends = ["fd02::9", "fd01::2"].map(|ip| ip.parse::<std::net::Ipv6Addr>().unwrap().octets()).concat();
        let packet = [&[0x60, 0, 0, 0, 0, 20, TCP, 64][..], &ends, &segment].concat();
        let answer = SynAck::parse(&packet, 7).unwrap();
        assert_eq!((answer.dest, answer.client), ("[fd02::9]:80".parse().unwrap(), "[fd01::2]:4000".parse().unwrap()));
        assert_eq!((answer.mark, answer.acknowledged()), (7, [2; 4]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn parsing_never_panics(
            (dest, client) in prop_oneof![
                any::<([u8; 4], [u8; 4])>().prop_map(|(a, b)| (IpAddr::from(a), IpAddr::from(b))),
                any::<([u8; 16], [u8; 16])>().prop_map(|(a, b)| (IpAddr::from(a), IpAddr::from(b))),
            ],
            (sequence, acknowledged) in any::<([u8; 4], [u8; 4])>(),
            damage in proptest::collection::vec(any::<(Index, u8)>(), 0..4),
        ) {
            let (dest, client) = (SocketAddr::new(dest, 80), SocketAddr::new(client, 4000));
            let segment = segment(dest, client, sequence, acknowledged, TCP_SYN | TCP_ACK);
            let mut bytes = packet(dest.ip(), client.ip(), TCP, segment).unwrap();
            let read = |bytes: &[u8]| {
                SynAck::parse(bytes, 0).map(|it| (it.dest, it.client, it.sequence_number(), it.acknowledged()))
            };
            prop_assert_eq!(read(&bytes), Some((dest, client, sequence, acknowledged)));
            prop_assert!((0..bytes.len()).all(|len| read(&bytes[..len]).is_none()));
            for (at, byte) in damage {
                *at.get_mut(&mut bytes) = byte;
            }
            // The first byte holds the version and the header's length, on which all offsets depend.
            for first in 0..=u8::MAX {
                bytes[0] = first;
                prop_assert!(read(&bytes).is_none() || [4, 6].contains(&(first >> 4)));
            }
        }
    }
}
