//! The data plane's UDP sockets, which send and receive datagrams in batches.

pub use arctic_core::model::Way;

use super::{egress, segmentation, sockets};
use arctic_core::model::InterfaceId;
use arctic_host::env::{EgressWatch, no_uplinks};
use quinn_udp::{BATCH_SIZE, RecvMeta, UdpSockRef, UdpSocketState};
use socket2::{MsgHdr, SockAddr, SockRef};
use std::{
    borrow::Borrow,
    future::pending,
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, SocketAddr, UdpSocket},
    os::fd::AsRawFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio::io::{Interest, unix::AsyncFd};

/// The size of one receive buffer. A GRO batch has up to 64 KiB. With buffers of exactly that size, single datagrams would all
/// compete for the same few sets of the processor's cache.
const BUFFER_BYTES: usize = (64 << 10) + 1600;

pub struct Datagrams {
    socket: Arc<UdpSocket>,
    /// The UDP socket's registration with the async runtime, or `None` while arriving datagrams wake no task. It covers
    /// only readability, because writability events would wake a thread after every sent datagram.
    watched: Option<AsyncFd<Arc<UdpSocket>>>,
    /// The state of the UDP library, used only to receive. If it sent too, one interface without GSO would disable GSO and ECN
    /// for all.
    state: UdpSocketState,
    egress: EgressWatch,
    bound: SocketAddr,
    allows_fragments: AtomicBool,
}

impl Datagrams {
    pub fn new(socket: UdpSocket) -> io::Result<Self> {
        let (state, bound) = (prepare(&socket)?, socket.local_addr()?);
        let mut datagrams = Self {
            socket: Arc::new(socket),
            watched: None,
            state,
            egress: no_uplinks(),
            bound,
            allows_fragments: true.into(),
        };
        datagrams.watch(true)?;
        Ok(datagrams)
    }

    /// Tells the socket this host's uplinks, from which it picks the source address for IPv6.
    pub fn with_egress(self, egress: EgressWatch) -> Self {
        Self { egress, ..self }
    }

    /// Sets whether arriving datagrams wake the receiving task, which is the default. If this is off, `readable` never
    /// completes and every `receive` makes a system call.
    pub fn watch(&mut self, watches: bool) -> io::Result<()> {
        if watches != self.watched.is_some() {
            self.watched = watches.then(|| register(self.socket.clone(), Interest::READABLE)).transpose()?;
        }
        Ok(())
    }

    pub fn port(&self) -> u16 {
        self.bound.port()
    }

    /// Lets the new agent process bind this UDP port during a reload, with [`sockets::wan_datagrams_after`]. This
    /// socket can still send afterwards.
    pub fn share_port(&self) -> io::Result<()> {
        SockRef::from(&self.socket).set_reuse_address(true)
    }

    /// Waits until there may be a datagram to receive.
    pub async fn readable(&self) -> io::Result<()> {
        match &self.watched {
            Some(watched) => watched.readable().await.map(drop),
            None => pending().await,
        }
    }

    /// Receives at most one batch of waiting datagrams. Fails with `WouldBlock` if there are none.
    pub fn receive(&self, buffers: &mut Buffers) -> io::Result<()> {
        buffers.filled = 0;
        let mut receive = || {
            let mut slices = buffers.bytes.as_chunks_mut::<BUFFER_BYTES>().0.iter_mut().map(|b| IoSliceMut::new(b));
            let mut slices: [IoSliceMut<'_>; BATCH_SIZE] =
                std::array::from_fn(|_| slices.next().unwrap_or_else(|| IoSliceMut::new(&mut [])));
            buffers.filled = self.state.recv(UdpSockRef::from(&self.socket), &mut slices, &mut buffers.metas)?;
            // A partial batch means that the queue is empty, which saves another system call.
            if buffers.filled == BATCH_SIZE { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
        };
        let received = match &self.watched {
            Some(watched) => watched.try_io(Interest::READABLE, |_| receive()),
            None => receive(),
        };
        if buffers.filled > 0 { Ok(()) } else { received }
    }

    /// Sets whether datagrams sent from now on may be fragmented. Fragmentation is allowed initially.
    pub fn allow_fragments(&self, allowed: bool) -> io::Result<()> {
        if self.allows_fragments.load(Relaxed) != allowed {
            sockets::allow_fragments(&self.socket, allowed)?;
            self.allows_fragments.store(allowed, Relaxed);
        }
        Ok(())
    }

    /// Sets the hop limit of the datagrams that are sent from now on. `None` restores the default.
    pub fn set_hop_limit(&self, hops: Option<u8>) -> io::Result<()> {
        sockets::set_hop_limit(&self.socket, hops)
    }

    /// Returns how many datagrams of equal size `send` accepts in one GSO batch.
    pub fn train_max(&self) -> usize {
        self.state.max_gso_segments()
    }

    /// Returns how many datagrams have found the socket's receive buffer full. The number wraps around.
    pub fn dropped(&self) -> io::Result<u32> {
        // `SK_MEMINFO_DROPS` is the ninth value.
        let ([.., dropped], _): ([u32; 9], _) =
            sockets::read_option(&*self.socket, libc::SOL_SOCKET, libc::SO_MEMINFO)?;
        Ok(dropped)
    }

    fn source_for(&self, uplink: Option<InterfaceId>, way: Way) -> Option<IpAddr> {
        let (Some(index), IpAddr::V6(remote)) = (uplink, way.remote.ip().to_canonical()) else { return way.local };
        // Name an IPv6 source address only if the uplink has the best IPv6 route. Given a source, Linux heeds the interface only
        // among the routes with the lowest metric. Without one, it overlooks the routes that have a source prefix.
        let egress = self.egress.borrow();
        let link = egress.links.iter().flatten().find(|link| link.index == index && link.has_best_ipv6_route)?;
        way.local.or_else(|| link.addresses.iter().copied().find(|ip| ip.is_ipv6() && !remote.is_unique_local()))
    }

    /// Sends datagrams of `size` bytes each, the last of which may be shorter, with `tos` as the DSCP and the ECN bits. Without
    /// an `uplink`, the routing table decides.
    ///
    /// Fails with `WouldBlock` if the buffer is full, and with `AddrNotAvailable` if the host no longer has the source address.
    pub fn send(
        &self,
        uplink: Option<InterfaceId>,
        way: Way,
        tos: u8,
        datagrams: &[u8],
        size: usize,
    ) -> io::Result<()> {
        let remote = SockAddr::from(match way.remote {
            SocketAddr::V4(v4) if self.bound.is_ipv6() => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
            other => other,
        });
        let source = self.source_for(uplink, way);
        let mut control = egress::control_messages(way.remote.ip().to_canonical(), uplink, source, tos);
        let send = |bytes: &[u8], control: &[u8]| {
            let buffers = [IoSlice::new(bytes)];
            let message = MsgHdr::new().with_addr(&remote).with_buffers(&buffers).with_control(control);
            match SockRef::from(&self.socket).sendmsg(&message, 0) {
                Err(e)
                    if e.kind() == io::ErrorKind::InvalidInput
                        && bytes.len() <= size
                        && source.is_some_and(is_lost) =>
                {
                    Err(io::ErrorKind::AddrNotAvailable.into())
                }
                sent => sent.map(drop),
            }
        };
        if datagrams.len() <= size || size == 0 {
            return send(datagrams, &control);
        }
        let unsegmented = control.len();
        egress::put_control(&mut control, libc::SOL_UDP, libc::UDP_SEGMENT, &[&(size as u16).to_ne_bytes()]);
        if segmentation::is_allowed() {
            match send(datagrams, &control) {
                // This interface does not support GSO, or not at this size. GSO stays on for others.
                Err(e) if matches!(e.raw_os_error(), Some(libc::EIO | libc::EINVAL | libc::EMSGSIZE)) => {}
                sent => return sent,
            }
        }
        datagrams.chunks(size).try_for_each(|datagram| send(datagram, &control[..unsegmented]))
    }
}

/// Returns whether a source address is gone, or is not usable yet.
fn is_lost(local: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, binding succeeds for any address, so the address list is checked too.
    UdpSocket::bind((local, 0)).is_err_and(|e| e.kind() == io::ErrorKind::AddrNotAvailable)
        || sockets::local_addresses().is_ok_and(|addresses| !addresses.contains(&local))
}

fn register<S: AsRawFd + Borrow<UdpSocket>>(socket: S, interest: Interest) -> io::Result<AsyncFd<S>> {
    // SAFETY: a `UdpSocket` keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

/// Sets the socket options that the UDP library needs, but allows fragmentation. Otherwise a path with a small MTU that
/// drops ICMP errors would be a black hole.
fn prepare(socket: &UdpSocket) -> io::Result<UdpSocketState> {
    let state = UdpSocketState::new(UdpSockRef::from(socket))?;
    sockets::allow_fragments(socket, true)?;
    // The library asks for timestamps. While any socket does, Linux reads the clock for every packet of the host.
    sockets::disable_timestamps(socket)?;
    Ok(state)
}

/// Returns the path MTU to `remote` as far as the kernel knows it. `mark` is the fwmark for the route lookup, where 0
/// means no mark.
pub fn path_mtu(remote: SocketAddr, mark: u32) -> io::Result<u32> {
    let socket = egress::udp_socket_to(remote, mark, None)?;
    let (level, option) =
        if remote.is_ipv4() { (libc::IPPROTO_IP, libc::IP_MTU) } else { (libc::IPPROTO_IPV6, libc::IPV6_MTU) };
    sockets::read_option(&socket, level, option).map(|([mtu], _)| mtu)
}

/// The buffers into which one batch of UDP datagrams is received. They hold the datagrams until the next call.
pub struct Buffers {
    bytes: Box<[u8]>,
    metas: [RecvMeta; BATCH_SIZE],
    filled: usize,
}

impl Default for Buffers {
    fn default() -> Self {
        let bytes = vec![0; BATCH_SIZE * BUFFER_BYTES].into();
        Self { bytes, metas: [RecvMeta::default(); BATCH_SIZE], filled: 0 }
    }
}

impl Buffers {
    /// Returns whether the last call of [`Datagrams::receive`] has left no datagram waiting.
    pub fn has_emptied_socket(&self) -> bool {
        self.filled < BATCH_SIZE
    }

    /// Returns each datagram with its addresses, its interface and its ECN bits.
    pub fn arrivals(&mut self) -> impl Iterator<Item = (Way, Option<InterfaceId>, u8, &mut [u8])> {
        let filled = self.metas[..self.filled].iter().zip(self.bytes.as_chunks_mut::<BUFFER_BYTES>().0);
        filled.flat_map(|(meta, buffer)| {
            let remote = SocketAddr::new(meta.addr.ip().to_canonical(), meta.addr.port());
            let way = Way { remote, local: meta.dst_ip.map(|ip| ip.to_canonical()) };
            let (interface, ecn) = (meta.interface_index, meta.ecn.map_or(0, |ecn| ecn as u8));
            buffer[..meta.len].chunks_mut(meta.stride.max(1)).map(move |datagram| (way, interface, ecn, datagram))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // accepts: 118-5
    #[test]
    fn a_socket_does_not_make_the_host_take_timestamps() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        prepare(&socket).unwrap();
        let ([is_on], _): ([u32; 1], _) =
            sockets::read_option(&socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS).unwrap();
        assert_eq!(is_on, 0);
    }
}
