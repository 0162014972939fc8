//! The UDP sockets of the data planes, in batches.

pub use arctic_core::model::Way;

use super::sockets;
use quinn_udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::{
    borrow::Borrow,
    future::pending,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    task::coop::consume_budget,
};

/// The largest datagram, or train of datagrams.
const TRAIN_MAX_BYTES: usize = 65_535;

/// A bound UDP socket.
pub struct Datagrams {
    socket: Arc<UdpSocket>,
    /// Only for arrivals: the kernel would also tell of room, and wake a thread, whenever a datagram has left.
    watched: Option<AsyncFd<Arc<UdpSocket>>>,
    /// Replaced where the library has learned something wrong.
    state: RwLock<UdpSocketState>,
    bound: SocketAddr,
    allows_fragments: AtomicBool,
}

impl Datagrams {
    /// Of the IP tunnel. `mark` 0 = none.
    pub fn bind(port: u16, mark: u32) -> io::Result<Self> {
        Self::new(sockets::tunnel_datagrams(port, mark)?)
    }

    pub fn new(socket: UdpSocket) -> io::Result<Self> {
        let (state, bound) = (RwLock::new(prepare(&socket)?), socket.local_addr()?);
        let mut datagrams =
            Self { socket: Arc::new(socket), watched: None, state, bound, allows_fragments: true.into() };
        datagrams.watch(true)?;
        Ok(datagrams)
    }

    /// Whether arrivals wake anybody, as at first. If not, nothing is ever `readable`, and `receive` asks the kernel each time.
    pub fn watch(&mut self, watches: bool) -> io::Result<()> {
        if watches != self.watched.is_some() {
            self.watched = watches.then(|| register(self.socket.clone(), Interest::READABLE)).transpose()?;
        }
        Ok(())
    }

    pub fn port(&self) -> u16 {
        self.bound.port()
    }

    /// Lets another socket take the port over, by [`sockets::wan_datagrams_after`]; this one can still send.
    pub fn share_port(&self) -> io::Result<()> {
        SockRef::from(&self.socket).set_reuse_address(true)
    }

    /// Ready when there may be something to receive.
    pub async fn readable(&self) -> io::Result<()> {
        match &self.watched {
            Some(watched) => watched.readable().await.map(drop),
            None => pending().await,
        }
    }

    /// Receives what there is, at most one batch. `WouldBlock` when there is nothing.
    pub fn receive(&self, buffers: &mut Buffers) -> io::Result<()> {
        buffers.filled = 0;
        let mut receive = || {
            let mut slices = buffers.bytes.chunks_exact_mut(TRAIN_MAX_BYTES).map(IoSliceMut::new);
            let mut slices: [IoSliceMut<'_>; BATCH_SIZE] =
                std::array::from_fn(|_| slices.next().unwrap_or_else(|| IoSliceMut::new(&mut [])));
            buffers.filled = self.state().recv(UdpSockRef::from(&self.socket), &mut slices, &mut buffers.metas)?;
            // Less than a batch was all, and the kernel need not be asked again.
            if buffers.filled == BATCH_SIZE { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
        };
        let received = match &self.watched {
            Some(watched) => watched.try_io(Interest::READABLE, |_| receive()),
            None => receive(),
        };
        if buffers.filled > 0 { Ok(()) } else { received }
    }

    /// For what is sent from now on. At first they are allowed.
    pub fn allow_fragments(&self, allowed: bool) -> io::Result<()> {
        if self.allows_fragments.load(Relaxed) != allowed {
            sockets::allow_fragments(&self.socket, allowed)?;
            self.allows_fragments.store(allowed, Relaxed);
        }
        Ok(())
    }

    /// How many datagrams of one size `send` takes at once.
    pub fn train_max(&self) -> usize {
        self.state().max_gso_segments()
    }

    /// Sends datagrams of `size` bytes each, the last of which may be shorter, waiting for room. `AddrNotAvailable` where the
    /// host has lost the address that they were to leave from.
    pub async fn send(&self, way: Way, datagrams: &[u8], size: usize) -> io::Result<()> {
        let remote = match way.remote {
            SocketAddr::V4(v4) if self.bound.is_ipv6() => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            other => other,
        };
        let transmit = Transmit {
            destination: remote,
            ecn: None,
            contents: datagrams,
            segment_size: (datagrams.len() > size).then_some(size),
            src_ip: way.local,
        };
        let send = || self.state().try_send(UdpSockRef::from(&self.socket), &transmit);
        consume_budget().await;
        let sent = match send() {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                register(self.socket.try_clone()?, Interest::WRITABLE)?.async_io(Interest::WRITABLE, |_| send()).await
            }
            sent => sent,
        };
        match sent {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput && way.local.is_some_and(|ip| self.forgives(ip)) => {
                Err(io::ErrorKind::AddrNotAvailable.into())
            }
            sent => sent,
        }
    }

    fn state(&self) -> RwLockReadGuard<'_, UdpSocketState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// The library takes any such error for a device that cannot cut trains, and sends none any more. It also comes of a
    /// source address that the host has lost, or does not use yet, which says nothing of the device. Whether it is that.
    fn forgives(&self, local: IpAddr) -> bool {
        // Where `ip_nonlocal_bind` is set, it binds to any address.
        let is_lost = UdpSocket::bind((local, 0)).is_err_and(|e| e.kind() == io::ErrorKind::AddrNotAvailable)
            || sockets::local_addresses().is_ok_and(|addresses| !addresses.contains(&local));
        if is_lost {
            self.try_trains_again();
        }
        is_lost
    }

    /// After a train was refused for a cause that passes.
    pub fn try_trains_again(&self) {
        if let Ok(anew) = prepare(&self.socket) {
            *self.state.write().unwrap_or_else(PoisonError::into_inner) = anew;
            self.allows_fragments.store(true, Relaxed);
        }
    }
}

fn register<S: AsRawFd + Borrow<UdpSocket>>(socket: S, interest: Interest) -> io::Result<AsyncFd<S>> {
    // SAFETY: a `UdpSocket` keeps one descriptor open until it is dropped, and always returns it.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

/// Sets the options that the library needs, but for those that forbid fragments: a path too narrow for a datagram, whose
/// errors may be dropped on the way, is to be no black hole.
fn prepare(socket: &UdpSocket) -> io::Result<UdpSocketState> {
    let state = UdpSocketState::new(UdpSockRef::from(socket))?;
    sockets::allow_fragments(socket, true)?;
    Ok(state)
}

/// The largest packet on the way to an address, as far as the kernel knows it. `mark` 0 = none.
pub fn path_mtu(remote: SocketAddr, mark: u32) -> io::Result<u32> {
    let socket = Socket::new(Domain::for_address(remote), Type::DGRAM.cloexec(), Some(Protocol::UDP))?;
    if mark != 0 {
        socket.set_mark(mark)?;
    }
    socket.connect(&remote.into())?;
    let (level, option) =
        if remote.is_ipv4() { (libc::IPPROTO_IP, libc::IP_MTU) } else { (libc::IPPROTO_IPV6, libc::IPV6_MTU) };
    sockets::read_option(&socket, level, option).map(|([mtu], _)| mtu)
}

/// Space for one batch, and what came last.
pub struct Buffers {
    bytes: Box<[u8]>,
    metas: [RecvMeta; BATCH_SIZE],
    filled: usize,
}

impl Default for Buffers {
    fn default() -> Self {
        let bytes = vec![0; BATCH_SIZE * TRAIN_MAX_BYTES].into();
        Self { bytes, metas: [RecvMeta::default(); BATCH_SIZE], filled: 0 }
    }
}

impl Buffers {
    pub fn datagrams(&mut self) -> impl Iterator<Item = (Way, &mut [u8])> {
        let filled = self.metas[..self.filled].iter().zip(self.bytes.chunks_exact_mut(TRAIN_MAX_BYTES));
        filled.flat_map(|(meta, buffer)| {
            let remote = SocketAddr::new(meta.addr.ip().to_canonical(), meta.addr.port());
            let way = Way { remote, local: meta.dst_ip.map(|ip| ip.to_canonical()) };
            buffer[..meta.len].chunks_mut(meta.stride.max(1)).map(move |datagram| (way, datagram))
        })
    }
}
