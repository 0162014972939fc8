//! Sends and receives raw Ethernet frames on one interface.

use arctic_host::kernel::{BoxFuture, Family, FramePort, Mac};
use socket2::{Domain, SockAddr, SockAddrStorage, SockFilter, Socket, Type};
use std::io::{self, Read};
use tokio::io::{Interest, unix::AsyncFd};

const ETHERTYPE_IPV4: u16 = 0x0800;
pub(crate) const ETHERTYPE_IPV6: u16 = 0x86dd;
pub(crate) const ETHERTYPE_ARP: u16 = 0x0806;
/// The size of the largest frame on a link with an MTU of 1,500 bytes.
const FRAME_MAX_BYTES: usize = 1514;

/// A BPF filter for IPv4 that accepts only unfragmented UDP datagrams to the DHCP client port. The kernel drops other
/// packets before copying them.
const TO_DHCP_CLIENT: [SockFilter; 9] = [
    step(0x30, 0, 0, 23),     // Load the protocol.
    step(0x15, 0, 6, 17),     // Require UDP.
    step(0x28, 0, 0, 20),     // Load the fragment flags and offset.
    step(0x45, 4, 0, 0x3fff), // Require an unfragmented packet.
    step(0xb1, 0, 0, 14),     // Load the length of the IP header.
    step(0x48, 0, 0, 16),     // Load the destination port.
    step(0x15, 0, 1, 68),     // Require the DHCP client port.
    step(0x06, 0, 0, u32::MAX),
    step(0x06, 0, 0, 0),
];

/// A BPF filter for IPv6 that accepts only neighbour advertisements.
const NEIGHBOUR_ADVERTISEMENTS: [SockFilter; 6] = [
    step(0x30, 0, 0, 20),  // Load the next header.
    step(0x15, 0, 3, 58),  // Require ICMPv6.
    step(0x30, 0, 0, 54),  // Load the ICMPv6 type.
    step(0x15, 0, 1, 136), // Require a neighbour advertisement.
    step(0x06, 0, 0, u32::MAX),
    step(0x06, 0, 0, 0),
];

const fn step(code: u16, jt: u8, jf: u8, k: u32) -> SockFilter {
    SockFilter::new(code, jt, jf, k)
}

/// Opens a send-only raw socket on one interface, for which no frames are queued. It needs CAP_NET_RAW.
pub(crate) fn sending(index: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)?;
    bind(&socket, index, 0)?;
    Ok(socket)
}

/// Opens a socket that sends IP packets to a next hop on any interface, past routing and netfilter.
pub(crate) fn for_next_hops() -> io::Result<Socket> {
    Socket::new(Domain::PACKET, Type::DGRAM.nonblocking().cloexec(), None)
}

/// `mac` is `None` on an interface without Ethernet.
pub(crate) fn send_to_next_hop(socket: &Socket, index: u32, mac: Option<Mac>, packet: &[u8]) -> io::Result<()> {
    let protocol = if packet.first().is_some_and(|first| first >> 4 == 4) { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 };
    socket.send_to(packet, &link_address(index, protocol, mac)?).map(drop)
}

fn bind(socket: &Socket, index: u32, protocol: u16) -> io::Result<()> {
    socket.bind(&link_address(index, protocol, None)?)
}

fn link_address(index: u32, protocol: u16, mac: Option<Mac>) -> io::Result<SockAddr> {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is a socket address type, and all zeros is a valid value of it.
    let address: &mut libc::sockaddr_ll = unsafe { storage.view_as() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = protocol.to_be();
    address.sll_ifindex = i32::try_from(index).map_err(io::Error::other)?;
    if let Some(Mac(mac)) = mac {
        address.sll_halen = mac.len() as u8;
        address.sll_addr[..mac.len()].copy_from_slice(&mac);
    }
    // SAFETY: the storage holds an address of this length, which was written above.
    Ok(unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) })
}

/// A raw socket on one interface that implements `kernel::FramePort`.
pub(crate) struct Port {
    socket: AsyncFd<Socket>,
}

impl Port {
    /// Opens a raw socket that receives the responses of DHCP servers.
    pub(crate) fn of_dhcp(index: u32) -> io::Result<Self> {
        Self::open(index, ETHERTYPE_IPV4, &TO_DHCP_CLIENT)
    }

    /// Opens a raw socket that receives ARP packets for IPv4, or neighbour advertisements for IPv6.
    pub(crate) fn of_neighbours(index: u32, family: Family) -> io::Result<Self> {
        match family {
            Family::V4 => Self::open(index, ETHERTYPE_ARP, &[step(0x06, 0, 0, u32::MAX)]),
            Family::V6 => Self::open(index, ETHERTYPE_IPV6, &NEIGHBOUR_ADVERTISEMENTS),
        }
    }

    fn open(index: u32, protocol: u16, filter: &[SockFilter]) -> io::Result<Self> {
        // The socket is bound to a protocol only after the filter is attached, so that no unwanted frame is queued.
        let socket = sending(index)?;
        socket.attach_filter(filter)?;
        bind(&socket, index, protocol)?;
        // SAFETY: a `Socket` keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
        Ok(Self { socket: unsafe { AsyncFd::register(socket) }? })
    }
}

impl FramePort for Port {
    fn send(&self, frame: &[u8]) -> io::Result<()> {
        self.socket.get_ref().send(frame).map(drop)
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        Box::pin(async move {
            loop {
                // The removal of the interface is signalled as an error, not as readable data.
                let mut ready = self.socket.ready(Interest::READABLE | Interest::ERROR).await?;
                let mut frame = vec![0; FRAME_MAX_BYTES];
                match self.socket.get_ref().read(&mut frame) {
                    Err(e) if e.kind() == io::ErrorKind::WouldBlock => ready.clear_ready(),
                    read => {
                        frame.truncate(read?);
                        return Ok(frame);
                    }
                }
            }
        })
    }
}
