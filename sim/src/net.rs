use crate::{StreamFaults, wire::Counted};
use arctic_core::model::{Endpoint, PeerId};
use arctic_host::env::{BoxFuture, BoxListener, BoxStream, Listener, Net, UsageMeter};
use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};
use turmoil::net::{TcpListener, TcpStream};

/// The bytes that a host has sent to each peer, with estimated headers.
pub type SentBytes = Mutex<BTreeMap<PeerId, Arc<AtomicU64>>>;

/// The simulated network as one host sees it. `faults` affects the connections that the host opens, and `names` affects
/// its DNS lookups.
#[derive(Default)]
pub struct SimNet {
    pub faults: Arc<StreamFaults>,
    pub names: Arc<Names>,
    pub blocked: Arc<BlockedAddresses>,
    pub sent: Arc<SentBytes>,
}

/// The addresses to which a host cannot open connections. Its connection attempts are silently dropped.
#[derive(Default)]
pub struct BlockedAddresses(Mutex<BTreeSet<IpAddr>>);

impl BlockedAddresses {
    pub fn add(&self, address: IpAddr) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(address);
    }

    async fn meet(&self, address: IpAddr) {
        if self.0.lock().unwrap_or_else(PoisonError::into_inner).contains(&address) {
            std::future::pending().await
        }
    }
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

    fn resolve<'a>(&self, host: &'a str) -> io::Result<Cow<'a, str>> {
        let bad = self.bad.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if bad.is_some() {
            self.asked.fetch_add(1, Ordering::Relaxed);
        }
        match bad {
            None => Ok(host.into()),
            Some(BadNames::LeadTo(other)) => Ok(other.into()),
            Some(BadNames::Unknown) => Err(io::Error::new(io::ErrorKind::NotFound, format!("no such host: {host}"))),
        }
    }
}

impl Net for SimNet {
    fn meter(&self, stream: &mut BoxStream, peer: PeerId, _: &Arc<UsageMeter>) {
        let sent = self.sent.lock().unwrap_or_else(PoisonError::into_inner).entry(peer).or_default().clone();
        let inner = std::mem::replace(stream, Box::new(tokio::io::empty()));
        *stream = Box::new(Counted { inner, sent });
    }

    fn listen(&self, addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>> {
        Box::pin(async move {
            let addr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), addr.port());
            Ok(Box::new(SimListener(TcpListener::bind(addr).await?)) as BoxListener)
        })
    }

    fn resolve<'a>(&'a self, host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async move { Ok(vec![turmoil::lookup(&*self.names.resolve(host)?)]) })
    }

    fn connect<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(async move {
            let host = if to.ip().is_some() { to.host().into() } else { self.names.resolve(to.host())? };
            self.blocked.meet(turmoil::lookup(&*host)).await;
            let stream = TcpStream::connect((&*host, to.port())).await?;
            Ok(StreamFaults::meet(&self.faults, stream))
        })
    }
}

struct SimListener(TcpListener);

impl Listener for SimListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        Box::pin(async {
            let (stream, from) = self.0.accept().await?;
            Ok((Box::new(stream) as BoxStream, from))
        })
    }
}
