//! TCP segments that belong to no socket, for tests that must control each segment of a connection.

use std::io;
use std::net::SocketAddrV4;

use arctic_core::wire::ip::{TCP, checksum};
use socket2::{Domain, Protocol, Socket, Type};

use netns_tests::lab::Host;

/// The only flag that a segment has.
#[derive(Clone, Copy)]
pub(crate) enum Flag {
    Syn = 0x02,
    Ack = 0x10,
}

/// A segment without data, and the raw socket that sends it.
pub(crate) struct RawSegment {
    pub socket: Socket,
    bytes: Vec<u8>,
    to: SocketAddrV4,
}

impl RawSegment {
    /// The source need not be an address of the host.
    pub(crate) fn new(host: &Host, from: SocketAddrV4, to: SocketAddrV4, flag: Flag) -> io::Result<Self> {
        const IP_FIELDS: [u8; 12] = [0x45, 0, 0, 0, 0, 0, 0, 0, 64, TCP, 0, 0];
        let tcp_fields = [0, 0, 0, 1, 0, 0, 0, 1, 0x50, flag as u8, 0xff, 0xff, 0, 0, 0, 0];
        let addresses = [from.ip().octets(), to.ip().octets()].concat();
        let mut segment = [&from.port().to_be_bytes()[..], &to.port().to_be_bytes(), &tcp_fields].concat();
        let sum = checksum(&[&addresses[..], &[0, TCP, 0, segment.len() as u8], &segment].concat());
        segment[16..18].copy_from_slice(&sum.to_be_bytes());
        let bytes = [&IP_FIELDS[..], &addresses, &segment].concat();

        let socket = host.run(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::TCP)))?;
        socket.set_header_included_v4(true)?;
        Ok(Self { socket, bytes, to })
    }

    pub(crate) fn send(&self) -> io::Result<()> {
        self.socket.send_to(&self.bytes, &self.to.into()).map(drop)
    }
}
