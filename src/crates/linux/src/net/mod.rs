//! The control plane's TCP connections, on tokio sockets. The API port also accepts data plane connections from peers,
//! which are recognized by their TLS ClientHello.

mod client;
mod hello;
mod metered;

use super::{
    egress,
    listener::UplinkListener,
    names::{bypass_routes, look_up_by, look_up_uncached},
    sockets::{WAN_SEGMENT_BYTES, bind_everywhere, listen, local_addresses, tcp_socket, tune_wan},
};
use arctic_core::{
    model::{Endpoint, InterfaceId, PeerId, lock},
    routing::Egress,
    wire::ip::TCP,
};
use arctic_host::env::{BoxFuture, BoxListener, BoxStream, EgressWatch, Listener, Net, UsageMeter};
use arctic_host::race;
use hello::{Owner, poll_owner};
use ipnet::IpNet;
use socket2::SockRef;
use std::{
    any::Any,
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    sync::{mpsc, watch},
};

/// Documentation addresses, which stand for any host in the Internet when the kernel is asked for a route.
pub(crate) const FAR_AWAY: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))];

/// A data plane connection from a peer, with its remote address.
pub type EngineStream = (TcpStream, SocketAddr);

/// Creates sockets that carry the agent's own fwmark, so that no service's route ever captures them (dataplane.md §8).
pub struct TokioNet {
    own_mark: Option<u32>,
    engines: Option<mpsc::Sender<EngineStream>>,
    egress: watch::Sender<Egress>,
    /// The interface by which a connection last succeeded after a more preferred uplink had failed.
    fallback: Mutex<Option<InterfaceId>>,
}

impl TokioNet {
    /// Creates the socket factory of the control plane. `own_mark` is the fwmark of the agent's own sockets. Tests pass
    /// `None` for agents that share a host, which then need no privileges and may connect to local addresses.
    pub fn new(own_mark: Option<u32>) -> Self {
        own_mark.into_iter().for_each(bypass_routes);
        Self { own_mark, engines: None, egress: watch::Sender::default(), fallback: Mutex::default() }
    }

    /// Hands accepted connections that begin with the data plane's ClientHello to it through `engines`.
    pub fn with_engines(self, engines: mpsc::Sender<EngineStream>) -> Self {
        Self { engines: Some(engines), ..self }
    }

    fn bind(&self, addr: SocketAddr) -> io::Result<UplinkListener> {
        let (mark, has_engines) = (self.own_mark.unwrap_or(0), self.engines.is_some());
        let open = move |addr| {
            let socket = if has_engines { egress::wan_socket(addr, mark) } else { tcp_socket(addr, mark) }?;
            socket.set_tcp_mss(WAN_SEGMENT_BYTES).map(|()| socket)
        };
        let socket = open(addr)?;
        if addr.is_ipv6() {
            socket.set_only_v6(!addr.ip().is_unspecified())?;
        }
        Ok(UplinkListener::new(listen(socket, addr)?, self.egress(), open))
    }

    /// Returns the usable uplinks together with the one at `index`, which may have used up its allowance.
    fn egress_with(&self, index: InterfaceId) -> EgressWatch {
        let mut egress = self.egress.borrow().clone();
        if let Some(links) = egress.links.as_mut().filter(|links| links.iter().all(|link| link.index != index)) {
            let addresses = self.source_addresses(index);
            links.push(arctic_core::routing::EgressLink { index, addresses, has_best_ipv6_route: false });
        }
        watch::Sender::new(egress).subscribe()
    }

    async fn dial(&self, to: &Endpoint, is_plain: bool, only: Option<InterfaceId>) -> io::Result<BoxStream> {
        let usable = only.map_or_else(|| self.egress(), |uplink| self.egress_with(uplink));
        let found = look_up_by(to.host(), &usable).await?;
        let local = if self.own_mark.is_some() { local_addresses()? } else { BTreeSet::new() };
        let others: Vec<IpAddr> = found.iter().copied().filter(|ip| leads_to_another_host(*ip, &local)).collect();
        if let (Some(ip), true) = (found.first(), others.is_empty()) {
            let text = format!("{ip} is not the address of another host");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        let (mark, has_engines) = (self.own_mark, self.engines.is_some());
        let open = move |addr: SocketAddr, uplink| {
            let socket = race::plain_socket(addr)?;
            let options = SockRef::from(&socket);
            mark.map_or(Ok(()), |mark| options.set_mark(mark))?;
            egress::bind_towards(&socket, addr, mark.unwrap_or(0), uplink)?;
            if is_plain {
                return Ok(socket);
            }
            if has_engines {
                // This connection may become a reverse connection that carries service traffic.
                tune_wan(&options)?;
            }
            options.set_tcp_mss(WAN_SEGMENT_BYTES)?;
            io::Result::Ok(socket)
        };
        let uplinks_to = |addr: SocketAddr| {
            let mut uplinks = usable.borrow().interfaces_to(addr.ip());
            uplinks.retain(|uplink| only.is_none() || *uplink == only);
            uplinks
        };
        let attempt = |addr| {
            let by = move |uplink| async move { open(addr, uplink)?.connect(addr).await };
            let racing = race::first(uplinks_to(addr), egress::HEAD_START, by);
            async { racing.await.unwrap_or_else(|| Err(egress::no_uplink())) }
        };
        let stream = race::connect_by(others, to.port(), attempt).await?;
        let uplink = egress::uplink_of(&stream);
        if uplink.is_some() && uplinks_to(stream.peer_addr()?).first() != Some(&uplink) {
            *lock(&self.fallback) = uplink;
        }
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }
}

impl Net for TokioNet {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>> {
        Box::pin(async move {
            let bound = match addr.ip() {
                IpAddr::V6(Ipv6Addr::UNSPECIFIED) => bind_everywhere(addr.port(), |addr| self.bind(addr)),
                _ => self.bind(addr),
            };
            Ok(Box::new(TokioListener { tcp: bound?, engines: self.engines.clone() }) as BoxListener)
        })
    }

    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async { look_up_by(host, &self.egress()).await })
    }

    fn resolve_uncached<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async { look_up_uncached(host, &self.egress()).await })
    }

    fn user_of(&self, client: SocketAddr, server_port: u16) -> io::Result<Option<u32>> {
        crate::host_sockets::user_of(client, server_port)
    }

    fn own_address_towards<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, Option<IpAddr>> {
        Box::pin(async {
            let ip = self.resolve(to.host()).await.ok()?.into_iter().next()?;
            egress::source_towards((ip, to.port()).into(), self.own_mark.unwrap_or(0), None)
        })
    }

    fn connect<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(self.dial(to, false, None))
    }

    fn connect_plainly<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(self.dial(to, true, None))
    }

    fn connect_to_server<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(async {
            let (found, local) = (self.resolve(to.host()).await?, local_addresses()?);
            if found.iter().any(|ip| leads_to_another_host(*ip, &local)) {
                return self.dial(to, true, None).await;
            }
            let attempt = |addr| async move { race::plain_socket(addr)?.connect(addr).await };
            Ok(Box::new(race::connect_by(found, to.port(), attempt).await?) as BoxStream)
        })
    }

    fn try_as_client(&self, protocol: u8, from: SocketAddr, dest: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        if protocol == TCP { Box::pin(client::connect(from, dest)) } else { Box::pin(client::exchange(from, dest)) }
    }

    fn meter(&self, stream: &mut BoxStream, peer: PeerId, meter: &Arc<UsageMeter>) {
        metered::wrap(stream, peer, meter);
    }

    fn watch_silence(&self, stream: &BoxStream) -> Box<dyn Fn() -> Option<(std::time::Duration, u8)> + Send> {
        let socket = metered::socket_of(stream).map(std::os::fd::AsRawFd::as_raw_fd);
        Box::new(move || crate::sockets::silence(&socket?).ok())
    }

    fn set_egress(&self, egress: Egress) {
        let egress = Egress { elsewhere: IpNet::aggregate(&egress.elsewhere), ..egress };
        self.egress.send_replace(egress);
    }

    fn egress(&self) -> EgressWatch {
        self.egress.subscribe()
    }

    fn connect_by<'a>(&'a self, to: &'a Endpoint, uplink: InterfaceId) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(self.dial(to, false, Some(uplink)))
    }

    fn source_addresses(&self, uplink: InterfaceId) -> Vec<IpAddr> {
        let source = |ip| egress::source_towards(SocketAddr::new(ip, 9), self.own_mark.unwrap_or(0), Some(uplink));
        FAR_AWAY.into_iter().filter_map(source).collect()
    }

    fn reaches_name_server(&self, uplink: InterfaceId) -> BoxFuture<'_, bool> {
        Box::pin(super::dns::responds(self.own_mark.unwrap_or(0), uplink))
    }

    fn take_fallback_uplink(&self) -> Option<u32> {
        lock(&self.fallback).take()
    }

    fn turn_around(&self, stream: BoxStream) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            let tcp = tcp_of(stream)?;
            let from = tcp.peer_addr()?;
            if tcp.peek(&mut [0]).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let accepted = Accepted { tcp: Some(tcp), from, engines: self.engines.clone() };
            Ok((Box::new(accepted) as BoxStream, from))
        })
    }
}

/// Returns the TCP socket behind an outgoing or accepted stream.
pub fn tcp_of(stream: BoxStream) -> io::Result<TcpStream> {
    tcp_of_any(stream.into_any())
}

/// Returns the TCP socket behind a stream that the caller has already converted to `Any`.
pub fn tcp_of_any(stream: Box<dyn Any + Send>) -> io::Result<TcpStream> {
    let tcp = match stream.downcast::<TcpStream>() {
        Ok(tcp) => Some(*tcp),
        Err(other) => other.downcast::<Accepted>().ok().and_then(|accepted| accepted.tcp),
    };
    tcp.ok_or_else(|| io::Error::new(io::ErrorKind::Unsupported, "the stream is not backed by a TCP socket"))
}

/// Returns whether `ip` is a unicast address of another host. Endpoints come from operators and other agents, and
/// neither may make this agent connect to its own host (security.md row 17).
fn leads_to_another_host(ip: IpAddr, local: &BTreeSet<IpAddr>) -> bool {
    let ip = ip.to_canonical();
    let is_broadcast = matches!(ip, IpAddr::V4(v4) if v4.is_broadcast());
    let is_no_host = ip.is_unspecified() || ip.is_multicast() || is_broadcast;
    // The whole loopback network is local, although the interface lists only one of its addresses.
    let is_own = local.contains(&ip) || (!local.is_empty() && ip.is_loopback());
    !is_no_host && !is_own
}

struct TokioListener {
    tcp: UplinkListener,
    engines: Option<mpsc::Sender<EngineStream>>,
}

impl Listener for TokioListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            let (stream, from) = self.tcp.accept().await?;
            stream.set_nodelay(true)?;
            let accepted = Accepted { tcp: Some(stream), from, engines: self.engines.clone() };
            Ok((Box::new(accepted) as BoxStream, from))
        })
    }
}

/// A connection accepted on the API port. If it begins with the data plane's ClientHello, it is handed to the data
/// plane and the API sees end of file.
struct Accepted {
    tcp: Option<TcpStream>,
    from: SocketAddr,
    /// The channel that hands a connection from the API port to the data plane. It is set to `None` once the
    /// connection's first bytes have shown who serves it.
    engines: Option<mpsc::Sender<EngineStream>>,
}

impl Accepted {
    fn tcp(&mut self) -> io::Result<Pin<&mut TcpStream>> {
        self.tcp.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { tcp, from, engines } = &mut *self;
        if let (Some(stream), Some(_)) = (tcp.as_ref(), engines.as_ref()) {
            let owner = ready!(poll_owner(stream, cx))?;
            if let (Some(engines), Owner::DataPlane) = (engines.take(), owner) {
                // The connection is closed if the data plane is not running or its queue is full.
                let _ = tcp.take().map(|stream| engines.try_send((stream, *from)));
            }
        }
        match tcp {
            Some(tcp) => Pin::new(tcp).poll_read(cx, into),
            None => Poll::Ready(Ok(())),
        }
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.tcp()?.poll_write(cx, data)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.tcp()?.poll_write_vectored(cx, data)
    }
    fn is_write_vectored(&self) -> bool {
        true
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp()?.poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.tcp() {
            Ok(tcp) => tcp.poll_shutdown(cx),
            Err(_) => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_that_does_not_resolve_is_not_found() {
        let nowhere = Endpoint::new("nowhere.invalid", 8080).unwrap();
        let refused = TokioNet::new(None).connect(&nowhere).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::NotFound);
    }

    /// Checks which addresses count as another host's, including their IPv4-mapped forms, so that no endpoint can make
    /// the agent connect to its own host (security.md row 17).
    #[test]
    fn connects_only_to_addresses_of_other_hosts() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let local = BTreeSet::from(["127.0.0.1", "::1", "10.1.0.5", "10.1.0.6", "fd00::5", "fe80::5"].map(ip));
        let refused = [
            "127.0.0.1",
            "127.0.0.2",
            "127.255.255.254",
            "::1",
            "10.1.0.5",
            "10.1.0.6",
            "fd00::5",
            "fe80::5",
            "::ffff:127.0.0.1",
            "::ffff:10.1.0.5",
            "0.0.0.0",
            "::",
            "::ffff:0.0.0.0",
            "255.255.255.255",
            "::ffff:255.255.255.255",
            "224.0.0.1",
            "224.0.0.251",
            "239.255.255.250",
            "::ffff:224.0.0.1",
            "ff02::1",
            "ff02::fb",
            "ff05::2",
            "ff0e::1",
        ];
        for text in refused {
            assert!(!leads_to_another_host(ip(text), &local), "{text}");
        }
        for text in
            ["10.1.0.7", "192.168.0.1", "203.0.113.9", "fd00::6", "2001:db8::1", "::ffff:10.1.0.7", "100.64.0.1"]
        {
            assert!(leads_to_another_host(ip(text), &local), "{text}");
        }
        let shared = BTreeSet::new();
        assert!(leads_to_another_host(ip("127.0.0.1"), &shared) && !leads_to_another_host(ip("0.0.0.0"), &shared));
    }

    #[tokio::test]
    async fn rejects_an_address_of_no_other_host_before_sending_a_packet() {
        let refused = TokioNet::new(None).connect(&Endpoint::new("0.0.0.0", 8080).unwrap()).await.err().unwrap();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidInput);
    }
}
