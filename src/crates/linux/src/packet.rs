//! Whole Ethernet frames on one link.

use arctic_host::kernel::{BoxFuture, Family, FramePort};
use socket2::{Domain, SockAddr, SockAddrStorage, SockFilter, Socket, Type};
use std::io::{self, Read};
use tokio::io::{Interest, unix::AsyncFd};

const ETHERTYPE_IPV4: u16 = 0x0800;
pub const ETHERTYPE_IPV6: u16 = 0x86dd;
pub const ETHERTYPE_ARP: u16 = 0x0806;
/// The longest frame of a link with an MTU of 1,500.
const FRAME_MAX_BYTES: usize = 1514;

/// Of IPv4 packets, whole datagrams of UDP to the port of DHCP clients: all else is dropped before it is copied.
const TO_DHCP_CLIENT: [SockFilter; 9] = [
    step(0x30, 0, 0, 23),     // the protocol
    step(0x15, 0, 6, 17),     // is UDP
    step(0x28, 0, 0, 20),     // the place of the fragment
    step(0x45, 4, 0, 0x3fff), // is that of a whole
    step(0xb1, 0, 0, 14),     // the length of the IP header
    step(0x48, 0, 0, 16),     // the destination port behind it
    step(0x15, 0, 1, 68),     // is the client's
    step(0x06, 0, 0, u32::MAX),
    step(0x06, 0, 0, 0),
];

/// Of IPv6 packets, those that tell whose an address is.
const NEIGHBOUR_ADVERTISEMENTS: [SockFilter; 6] = [
    step(0x30, 0, 0, 20),  // the next header
    step(0x15, 0, 3, 58),  // is ICMPv6
    step(0x30, 0, 0, 54),  // the type
    step(0x15, 0, 1, 136), // is an advertisement
    step(0x06, 0, 0, u32::MAX),
    step(0x06, 0, 0, 0),
];

const fn step(code: u16, jt: u8, jf: u8, k: u32) -> SockFilter {
    SockFilter::new(code, jt, jf, k)
}

/// A raw socket of one link that only sends: no frame is queued for it. Needs CAP_NET_RAW.
pub fn sending(index: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking().cloexec(), None)?;
    bind(&socket, index, 0)?;
    Ok(socket)
}

fn bind(socket: &Socket, index: u32, protocol: u16) -> io::Result<()> {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: this is a kind of socket address, and all bytes zero are one.
    let address: &mut libc::sockaddr_ll = unsafe { storage.view_as() };
    (address.sll_family, address.sll_protocol) = (libc::AF_PACKET as u16, protocol.to_be());
    address.sll_ifindex = i32::try_from(index).map_err(io::Error::other)?;
    // SAFETY: the storage holds an address of this length, which was written above.
    socket.bind(&unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) })
}

/// `kernel::FramePort` on a link.
pub struct Port {
    socket: AsyncFd<Socket>,
}

impl Port {
    /// Hears servers of DHCP.
    pub fn of_dhcp(index: u32) -> io::Result<Self> {
        Self::open(index, ETHERTYPE_IPV4, &TO_DHCP_CLIENT)
    }

    /// Hears who has an address of this family.
    pub fn of_neighbours(index: u32, family: Family) -> io::Result<Self> {
        match family {
            Family::V4 => Self::open(index, ETHERTYPE_ARP, &[step(0x06, 0, 0, u32::MAX)]),
            Family::V6 => Self::open(index, ETHERTYPE_IPV6, &NEIGHBOUR_ADVERTISEMENTS),
        }
    }

    fn open(index: u32, protocol: u16, filter: &[SockFilter]) -> io::Result<Self> {
        // Bound to no protocol until the filter is there, so that nothing else is queued.
        let socket = sending(index)?;
        socket.attach_filter(filter)?;
        bind(&socket, index, protocol)?;
        // SAFETY: a `Socket` keeps one descriptor open from its opening until it is dropped, and always returns it.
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
                // A link that goes away is an error, and no byte to read.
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
