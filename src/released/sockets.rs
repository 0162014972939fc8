//! The released form of a socket function that now takes further options.

use std::{io, net::SocketAddr};
use tokio::net::TcpStream;

/// Connects from the target peer to a server, on behalf of a client with the source port `client_port`. `begun` is
/// called with the local address as soon as the SYN has been sent, and its result is returned with the connection.
pub async fn connect_edge<T>(
    client_port: u16,
    dest: SocketAddr,
    mark: u32,
    begun: impl Fn(SocketAddr) -> T,
) -> io::Result<(TcpStream, T)> {
    arctic_linux::sockets::connect_edge(client_port, dest, mark, begun).await
}
