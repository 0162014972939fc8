//! The sockets with which `arctic test` acts like any other program on an inline server.

use arctic_host::race::plain_socket;
use std::{io, net::SocketAddr, time::Duration};
use tokio::{io::Interest, net::UdpSocket, time::timeout};

const DATAGRAM: &[u8] = b"arctic test";
const DATAGRAMS: u32 = 3;
const DATAGRAM_INTERVAL: Duration = Duration::from_secs(1);

/// Opens a TCP connection, and closes it again.
pub(super) async fn connect(from: SocketAddr, dest: SocketAddr) -> io::Result<()> {
    let socket = plain_socket(dest)?;
    socket.set_reuseaddr(true)?;
    socket.bind(from)?;
    socket.connect(dest).await.map(drop)
}

/// Sends datagrams until a response or an ICMP error arrives.
pub(super) async fn exchange(from: SocketAddr, dest: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind(from).await?;
    socket.connect(dest).await?;

    for _ in 0..DATAGRAMS {
        socket.send(DATAGRAM).await?;
        if let Ok(ready) = timeout(DATAGRAM_INTERVAL, socket.ready(Interest::READABLE | Interest::ERROR)).await {
            ready?;
            return socket.take_error()?.map_or(Ok(()), Err);
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}
