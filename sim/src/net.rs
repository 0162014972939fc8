use crate::{
    SimHost, StreamFaults,
    engines::inside_tcp::{Accepted, ToEngine},
    wire::Counted,
};
use arctic_core::{
    model::{Endpoint, InterfaceId, lock},
    routing::Egress,
};
use arctic_host::env::{BoxFuture, BoxListener, BoxStream, Listener, Net};
use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};
use tokio::io::{AsyncBufReadExt, BufReader};
use turmoil::net::{TcpListener, TcpStream};

/// The interface that leads to the other hosts. Whatever is sent through another one is lost.
pub(crate) const LINE: InterfaceId = 2;

/// TCP and DNS as one agent process sees them.
#[derive(Clone)]
pub(crate) struct SimNet {
    pub host: SimHost,
    pub engine: ToEngine,
}

/// The wrong response that a host's DNS server gives for every name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BadNames {
    Unknown,
    /// A wrong DNS response in which every name resolves to the given host.
    LeadTo(String),
}

/// The DNS server of one host, which can be made to respond wrongly.
#[derive(Default)]
pub struct Names {
    bad: Mutex<Option<BadNames>>,
    asked: AtomicU64,
}

impl Names {
    /// Makes this DNS server give a wrong response to every lookup. `None` restores correct responses.
    pub fn set(&self, bad: Option<BadNames>) {
        *self.bad.lock().unwrap_or_else(PoisonError::into_inner) = bad;
    }

    /// Returns the number of lookups that got a wrong response.
    pub fn misled(&self) -> u64 {
        self.asked.load(Ordering::Relaxed)
    }

    pub(crate) fn look_up(&self, host: &str) -> io::Result<IpAddr> {
        if let Ok(ip) = host.parse() {
            return Ok(ip);
        }
        let bad = self.bad.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if bad.is_some() {
            self.asked.fetch_add(1, Ordering::Relaxed);
        }
        match bad {
            None => Ok(turmoil::lookup(host)),
            Some(BadNames::LeadTo(other)) => Ok(turmoil::lookup(other)),
            Some(BadNames::Unknown) => Err(io::Error::new(io::ErrorKind::NotFound, format!("no such host: {host}"))),
        }
    }
}

impl SimNet {
    fn counted(&self, stream: BoxStream, remote: IpAddr) -> BoxStream {
        Counted::boxed(stream, lock(&self.host.network).link(self.host.address, remote).tcp_bytes.clone())
    }

    fn accepted(&self, stream: BoxStream) -> Box<Accepted> {
        Box::new(Accepted { stream: BufReader::new(stream), engine: Some(self.engine.clone()) })
    }
}

impl Net for SimNet {
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>> {
        Box::pin(async move {
            let addr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), addr.port());
            Ok(Box::new(SimListener(TcpListener::bind(addr).await?, self.clone())) as BoxListener)
        })
    }

    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move { Ok(vec![self.host.names.look_up(host)?]) })
    }

    fn connect<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        match self.host.avoids_line.load(Ordering::Relaxed) {
            true => Box::pin(std::future::pending()),
            false => self.connect_by(to, LINE),
        }
    }

    fn set_egress(&self, egress: Egress) {
        let avoids_line = egress.links.is_some_and(|links| links.iter().all(|link| link.index != LINE));
        self.host.avoids_line.store(avoids_line, Ordering::Relaxed);
    }

    fn connect_by<'a>(&'a self, to: &'a Endpoint, uplink: InterfaceId) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(async move {
            let remote = self.host.names.look_up(to.host())?;
            if uplink != LINE || !lock(&self.host.network).admits_connection(self.host.address, remote) {
                return std::future::pending().await;
            }
            let stream = TcpStream::connect((remote, to.port())).await?;
            Ok(self.counted(StreamFaults::meet(&self.host.streams, stream), remote))
        })
    }

    fn turn_around(&self, stream: BoxStream) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            let mut accepted = self.accepted(stream);
            if accepted.stream.fill_buf().await?.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            Ok((accepted as BoxStream, (Ipv4Addr::UNSPECIFIED, 0).into()))
        })
    }
}

struct SimListener(TcpListener, SimNet);

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            let (stream, from) = self.0.accept().await?;
            Ok((self.1.accepted(self.1.counted(Box::new(stream), from.ip())) as BoxStream, from))
        })
    }
}
