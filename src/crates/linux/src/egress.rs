//! Makes the agent's sockets to its peers leave by the host's uplinks (docs/internals/uplinks.md).
//!
//! A source address alone does not choose an interface. A datagram therefore names the interface in its packet
//! information, and a TCP socket is bound to it. Neither needs a policy rule or a routing table.

use arctic_core::{model::lock, routing::Egress};
use arctic_host::race;
use socket2::{MsgHdr, SockAddr, SockRef};
use std::{
    io::{self, IoSlice},
    net::{IpAddr, SocketAddr, UdpSocket},
    num::NonZeroU32,
    os::fd::AsFd,
    sync::{Mutex, PoisonError, RwLock},
    time::Duration,
};

/// How long a connection is tried by one uplink before the next is tried too. It outlasts one retransmitted SYN.
const HEAD_START: Duration = Duration::from_millis(1500);

/// Like the kernel's routing table, this applies to every socket of the process.
static EGRESS: RwLock<Egress> = RwLock::new(Egress { links: None, elsewhere: Vec::new() });
/// The interface by which a connection last succeeded after a more preferred uplink had failed.
static FALLBACK: Mutex<Option<u32>> = Mutex::new(None);

pub(crate) fn set(egress: Egress) {
    *EGRESS.write().unwrap_or_else(PoisonError::into_inner) = egress;
}

pub(crate) fn take_fallback() -> Option<u32> {
    lock(&FALLBACK).take()
}

fn read<T>(f: impl FnOnce(&Egress) -> T) -> T {
    f(&EGRESS.read().unwrap_or_else(PoisonError::into_inner))
}

fn no_uplink() -> io::Error {
    io::Error::new(
        io::ErrorKind::NetworkUnreachable,
        "none of this host's uplinks can be used; see `arctic uplinks list`",
    )
}

/// Returns whether packets to `remote` leave by an uplink.
pub fn applies_to(remote: IpAddr) -> bool {
    read(|egress| egress.exits(remote, None).is_some())
}

/// Returns the interface and the source address for a datagram, or `None` if the routing table decides.
pub(crate) fn exit(remote: IpAddr, local: Option<IpAddr>) -> io::Result<Option<(u32, IpAddr)>> {
    read(|egress| egress.exits(remote, local).map(|mut exits| exits.next().ok_or_else(no_uplink)).transpose())
}

/// Connects by the first uplink that works. `attempt` passes its argument to [`bind`].
pub(crate) async fn connect<T, F>(remote: IpAddr, attempt: impl Fn(Option<(u32, IpAddr)>) -> F) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
{
    let Some(exits) = read(|egress| egress.exits(remote, None).map(Vec::from_iter)) else { return attempt(None).await };
    let preferred = exits.first().copied();
    let by = move |exit| {
        let connecting = attempt(Some(exit));
        async move { connecting.await.map(|connected| (exit, connected)) }
    };
    let (exit, connected) = race::first(exits, HEAD_START, by).await.unwrap_or_else(|| Err(no_uplink()))?;
    if Some(exit) != preferred {
        *lock(&FALLBACK) = Some(exit.0);
    }
    Ok(connected)
}

/// Binds a socket to an uplink's interface.
pub(crate) fn bind(socket: &impl AsFd, exit: Option<(u32, IpAddr)>) -> io::Result<()> {
    match exit {
        Some((index, IpAddr::V4(_))) => SockRef::from(socket).bind_device_by_index_v4(NonZeroU32::new(index)),
        Some((index, IpAddr::V6(_))) => SockRef::from(socket).bind_device_by_index_v6(NonZeroU32::new(index)),
        None => Ok(()),
    }
}

/// Sends datagrams of `size` bytes each through an interface. The UDP library cannot name one.
pub(crate) fn send(
    socket: &UdpSocket,
    (index, source): (u32, IpAddr),
    remote: SocketAddr,
    ecn: u8,
    datagrams: &[u8],
    size: usize,
) -> io::Result<()> {
    let (mut control, index, ecn) = (Vec::with_capacity(96), index.to_ne_bytes(), i32::from(ecn).to_ne_bytes());
    match source {
        IpAddr::V4(ip) => {
            put_control(&mut control, libc::IPPROTO_IP, libc::IP_PKTINFO, &[&index, &ip.octets(), &[0; 4]]);
            put_control(&mut control, libc::IPPROTO_IP, libc::IP_TOS, &[&ecn]);
        }
        IpAddr::V6(ip) => {
            put_control(&mut control, libc::IPPROTO_IPV6, libc::IPV6_PKTINFO, &[&ip.octets(), &index]);
            put_control(&mut control, libc::IPPROTO_IPV6, libc::IPV6_TCLASS, &[&ecn]);
        }
    }
    let (remote, unsegmented) = (SockAddr::from(remote), control.len());
    let send = |bytes: &[u8], control: &[u8]| {
        let buffers = [IoSlice::new(bytes)];
        let message = MsgHdr::new().with_addr(&remote).with_buffers(&buffers).with_control(control);
        SockRef::from(socket).sendmsg(&message, 0).map(drop)
    };
    if datagrams.len() <= size {
        return send(datagrams, &control);
    }
    put_control(&mut control, libc::SOL_UDP, libc::UDP_SEGMENT, &[&(size as u16).to_ne_bytes()]);
    match send(datagrams, &control) {
        // This interface does not support GSO, or not with this segment size. Another uplink may.
        Err(e) if matches!(e.raw_os_error(), Some(libc::EIO | libc::EINVAL | libc::EMSGSIZE)) => {
            datagrams.chunks(size).try_for_each(|datagram| send(datagram, &control[..unsegmented]))
        }
        sent => sent,
    }
}

/// Appends a control message, which is `length: usize, level: i32, kind: i32, data`, padded to the word size.
fn put_control(out: &mut Vec<u8>, level: i32, kind: i32, data: &[&[u8]]) {
    let length = size_of::<usize>() + 8 + data.iter().map(|part| part.len()).sum::<usize>();
    out.extend(length.to_ne_bytes());
    out.extend([level, kind].into_iter().flat_map(i32::to_ne_bytes));
    data.iter().for_each(|part| out.extend_from_slice(part));
    out.resize(out.len().next_multiple_of(size_of::<usize>()), 0);
}
