//! A pair of TCP proxies built on the `tokio_kcp` library, which has no program of its own. The benchmark starts itself
//! again to run each end. Every TCP connection gets one KCP session, without encryption.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Result;
use clap::Parser;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_kcp::{KcpConfig, KcpListener, KcpNoDelayConfig, KcpStream};

/// The first command-line argument that makes `arctic-bench` run as a `tokio_kcp` proxy instead of as the benchmark.
pub(crate) const COMMAND: &str = "tokio-kcp-proxy";
/// The UDP socket buffer size of the `tokio_kcp` proxy. The benchmark gives kcptun the same size.
const SOCKET_BUFFER_BYTES: usize = 16 << 20;
const COPY_BUFFER_BYTES: usize = 64 << 10;
/// The idle time after which a proxy ends a KCP session. KCP has no close message, so silence is the only sign that a
/// session has finished.
const SESSION_EXPIRY: Duration = Duration::from_secs(3);

#[derive(Parser)]
pub(crate) struct Proxy {
    /// Accept KCP and connect by TCP, instead of the reverse
    #[arg(long)]
    server: bool,
    /// Send and receive window in packets
    window: u16,
    listen_port: u16,
    destination: SocketAddr,
}

impl Proxy {
    #[tokio::main]
    pub(crate) async fn run(self) -> Result<()> {
        let config = KcpConfig {
            nodelay: KcpNoDelayConfig::fastest(),
            wnd_size: (self.window, self.window),
            session_expire: SESSION_EXPIRY,
            stream: true,
            ..KcpConfig::default()
        };
        let destination = self.destination;
        if self.server {
            let mut listener = KcpListener::from_socket(config, udp_socket(self.listen_port).await?).await?;
            loop {
                let (kcp, _) = listener.accept().await?;
                tokio::spawn(async move { copy(TcpStream::connect(destination).await?, kcp).await });
            }
        }
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, self.listen_port)).await?;
        loop {
            let (tcp, _) = listener.accept().await?;
            let kcp = KcpStream::connect_with_socket(&config, udp_socket(0).await?, destination).await?;
            tokio::spawn(copy(tcp, kcp));
        }
    }
}

async fn udp_socket(port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_BYTES)?;
    SockRef::from(&socket).set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    Ok(socket)
}

async fn copy(mut tcp: TcpStream, mut kcp: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    tokio::io::copy_bidirectional_with_sizes(&mut tcp, &mut kcp, COPY_BUFFER_BYTES, COPY_BUFFER_BYTES).await.map(drop)
}
