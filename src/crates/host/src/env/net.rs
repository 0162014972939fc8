use arctic_core::model::Endpoint;
use std::{
    any::Any,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};

pub use crate::kernel::BoxFuture;

/// A connected control-plane stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// For who knows what it is made of.
    fn into_any(self: Box<Self>) -> Box<dyn Any + Send>;
}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {
    fn into_any(self: Box<Self>) -> Box<dyn Any + Send> {
        self
    }
}
pub type BoxStream = Box<dyn Stream>;

/// A bound TCP port of the control plane.
pub trait Listener: Send + 'static {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>>;
}
pub type BoxListener = Box<dyn Listener>;

/// TCP of the control plane: API, handshake, gossip. The data planes own their sockets (`dataplane`).
pub trait Net: Send + Sync + 'static {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>>;
    /// Every address of a host name.
    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>>;
    /// Asks the name servers, and fails if they do not answer even though an earlier answer is known.
    fn resolve_uncached<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        self.resolve(host)
    }
    /// Under which address this host calls another one; no packet leaves.
    fn own_address_towards<'a>(&'a self, _to: &'a Endpoint) -> BoxFuture<'a, Option<IpAddr>> {
        Box::pin(async { None })
    }
    /// Resolves once and connects to the first address that answers. Addresses of this host, and those of no host, are
    /// not called; if there are no others the error is `InvalidInput`. The caller bounds the time.
    fn connect<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>>;
    /// The same by a socket as applications of this host have it, to compare with.
    fn connect_plainly<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        self.connect(to)
    }
    /// Waits until the other end of a connection that this host has begun speaks first. From then on it is as one that was
    /// accepted.
    fn turn_around(&self, stream: BoxStream) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            let mut stream = BufReader::new(stream);
            if stream.fill_buf().await?.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok((Box::new(stream) as BoxStream, (Ipv4Addr::UNSPECIFIED, 0).into()))
        })
    }
}
