use super::UsageMeter;
use arctic_core::{
    model::{Endpoint, InterfaceId, PeerId},
    routing::Egress,
};
use std::{
    any::Any,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader},
    sync::watch,
};

pub use crate::kernel::BoxFuture;

/// A watch on the usable uplinks of this host. Sockets that do not belong to a session choose their uplink from it.
pub type EgressWatch = watch::Receiver<Egress>;

/// Returns the watch for a host on which the operator has named no uplinks.
pub fn no_uplinks() -> EgressWatch {
    watch::Sender::default().subscribe()
}

/// A bidirectional connection of the control plane, such as a TCP connection to a peer's API.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {
    /// Converts the stream to `Any`, so that a caller that knows the concrete type can downcast it.
    fn into_any(self: Box<Self>) -> Box<dyn Any + Send>;
    fn as_any(&self) -> &dyn Any;
}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {
    fn into_any(self: Box<Self>) -> Box<dyn Any + Send> {
        self
    }
    fn as_any(&self) -> &dyn Any {
        self
    }
}
pub type BoxStream = Box<dyn Stream>;

/// A listening TCP socket of the control plane.
pub trait Listener: Send + 'static {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>>;
}
pub type BoxListener = Box<dyn Listener>;

/// The TCP and DNS operations that the control plane (the API, handshakes and gossip) needs. The data plane opens its
/// own sockets (`dataplane`).
pub trait Net: Send + Sync + 'static {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>>;
    /// Resolves a host name to all of its addresses.
    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>>;
    /// Resolves a host name without the cache, so it fails if the DNS servers do not respond even though an earlier
    /// result is known.
    fn resolve_uncached<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        self.resolve(host)
    }
    /// Returns the user whose socket on this host is connected from `client` to the port `server_port`, or `None` if that is unknown.
    fn user_of(&self, _client: SocketAddr, _server_port: u16) -> io::Result<Option<u32>> {
        Ok(None)
    }
    /// Returns the source address that this host would use to reach `to`. No packet is sent.
    fn own_address_towards<'a>(&'a self, _to: &'a Endpoint) -> BoxFuture<'a, Option<IpAddr>> {
        Box::pin(async { None })
    }
    /// Resolves the endpoint's host name once, and connects to the first address that responds. This host's own
    /// addresses, and unspecified, broadcast and multicast addresses, are skipped; if none remain, the error is
    /// `InvalidInput`. The caller sets the timeout.
    fn connect<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>>;
    /// Works like [`Self::connect`], but uses a socket with default options, as a baseline for measurements.
    fn connect_plainly<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        self.connect(to)
    }
    /// Connects to a server that the operator has named, such as a webhook. Unlike a peer, it may run on this host.
    fn connect_to_server<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        self.connect_plainly(to)
    }
    /// Opens a TCP connection, or sends datagrams until one is answered, as another program on this host would. The socket
    /// lacks the agent's fwmark, so an inline server carries its packets. The caller sets the timeout.
    fn try_as_client(&self, _protocol: u8, _client: SocketAddr, _dest: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
    /// Counts a TCP connection as traffic with `peer`, from its first packet until it is dropped. The stream can no
    /// longer be converted to its socket afterwards. Any other kind of stream is left alone.
    fn meter(&self, _stream: &mut BoxStream, _peer: PeerId, _meter: &Arc<UsageMeter>) {}
    /// Returns a function that tells for how long a TCP connection has had no acknowledgement, and how many retransmits and
    /// probes it has sent meanwhile. Call this method before [`Self::meter`], and call the returned function only while the
    /// stream exists.
    fn watch_silence(&self, _stream: &BoxStream) -> Box<dyn Fn() -> Option<(Duration, u8)> + Send> {
        Box::new(|| None)
    }
    /// Like [`Self::connect`], but only through one uplink. It fails if the endpoint is not reached by that uplink.
    fn connect_by<'a>(&'a self, _to: &'a Endpoint, _uplink: InterfaceId) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
    /// Returns the source address of each family that the kernel chooses on an uplink. No packet is sent.
    fn source_addresses(&self, _uplink: InterfaceId) -> Vec<IpAddr> {
        vec![]
    }
    /// Sets the uplinks by which connections and DNS queries leave.
    fn set_egress(&self, _egress: Egress) {}
    /// Returns a watch on what [`Self::set_egress`] sets.
    fn egress(&self) -> EgressWatch {
        no_uplinks()
    }
    /// Returns whether a name server in the Internet responds through an uplink.
    fn reaches_name_server(&self, _uplink: InterfaceId) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// Returns and clears the index of an interface through which a connection succeeded after failing on a more preferred
    /// uplink. That does not prove that the interface reaches the Internet, because a captive portal accepts connections too.
    fn take_fallback_uplink(&self) -> Option<u32> {
        None
    }
    /// Turns a connection that this agent opened into a reverse connection, on which this agent acts as the server.
    /// Waits until the remote peer sends its first bytes, and then returns the connection as if a listener had accepted
    /// it.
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
