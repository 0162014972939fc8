//! The TUN device of the IP tunnel, which is deleted when it is dropped. Each packet is preceded by a `virtio_net_hdr`.
//!
//! At a reload, the old process parks the device and the new one attaches to it. Its routes therefore stay, and no captured
//! packet takes plain routing meanwhile.

use super::{rtnl::Rtnl, sysctl};
use crate::rtnl::link_named;
use arctic_host::kernel::{Family, HostSetting, KernelError, alias_network};
use rtnetlink::{
    LinkUnspec,
    packet_route::{
        AddressFamily,
        address::AddressScope,
        link::{LinkFlags, LinkHeader},
    },
};
use std::{
    fs::File,
    io::{self, Read, Write},
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
};
use tokio::io::unix::AsyncFd;

/// The name pattern of the TUN device. The kernel replaces `%d` with the first free number.
const NAME_PATTERN: &str = "arctic-tun%d";
/// The prefix of the names of Arctic's TUN devices.
pub const NAME_START: &str = "arctic-tun";
/// The length of the device's queue of packets that wait to be read. The default of 500 holds only one burst.
const QUEUE_PACKETS: u32 = 4096;
const TUN_FLAGS: libc::c_int = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR;

/// A TUN device in the network namespace of the thread that created it.
pub struct Tun {
    file: AsyncFd<File>,
    /// The netlink socket for querying the device's state.
    rtnl: Rtnl,
    name: String,
    index: u32,
    joins_datagrams: bool,
}

impl Tun {
    /// Creates the TUN device, or takes over a parked one, and brings it up. It needs CAP_NET_ADMIN.
    pub fn create(mtu: u16) -> io::Result<Self> {
        let file = open_clone_device()?;
        let parked = sysctl::tunnel_devices().find_map(|name| attach_device(&file, &name, TUN_FLAGS).ok());
        let name = parked.map_or_else(|| attach_device(&file, NAME_PATTERN, TUN_FLAGS), Ok)?;
        set_persistent(&file, false)?;
        let rtnl = Rtnl::open_strict()?;
        let index = read_link(&rtnl, &name)?.index;
        set_up(&rtnl, index, &name, mtu)?;
        add_address(&rtnl, index)?;
        let joins_datagrams = enable_offloads(&file, 0)?;
        // SAFETY: the `File` keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
        let file = unsafe { AsyncFd::register(file) }?;
        Ok(Self { file, rtnl, name, index, joins_datagrams })
    }

    /// Lets the device outlive this value, for the next process.
    pub fn park(&self) -> io::Result<Parked> {
        let parked = Parked { rtnl: Rtnl::open_strict()?, name: self.name.clone() };
        set_persistent(self.file.get_ref(), true).map(|()| parked)
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn index(&self) -> u32 {
        self.index
    }

    /// Returns whether one frame may hold several UDP datagrams of one flow (UDP segmentation offload), in either
    /// direction. Kernels before 6.2 do not support this.
    pub fn joins_datagrams(&self) -> bool {
        self.joins_datagrams
    }

    /// Checks the IP tunnel's TUN device. Fails if another program has removed the device, set it down or removed its
    /// address, because the kernel routes into the device are then gone. Turns its forwarding on again.
    pub fn check(&self) -> io::Result<()> {
        if !read_link(&self.rtnl, &self.name)?.flags.contains(LinkFlags::Up) {
            return Err(io::ErrorKind::NetworkDown.into());
        }
        let addresses = self.rtnl.list("reading the addresses of the tunnel device", |handle| {
            handle.address().dump().match_family(AddressFamily::Inet).match_ifindex(self.index).execute()
        });
        if addresses.map_err(os_error)?.is_empty() {
            return Err(io::Error::from_raw_os_error(libc::EADDRNOTAVAIL));
        }
        // Without this, the kernel would drop the packets for other hosts that come out of the tunnel.
        sysctl::set_optional(&format!("net/ipv4/conf/{}/forwarding", self.name), 1);
        Ok(())
    }

    /// Waits until there may be a frame to read from the TUN device.
    pub async fn readable(&self) -> io::Result<()> {
        self.file.readable().await.map(|mut guard| guard.retain_ready())
    }

    /// Reads one frame from the TUN device. Fails with `WouldBlock` if there is none, after which `readable` waits for
    /// the next.
    pub fn try_read(&self, frame: &mut [u8]) -> io::Result<usize> {
        self.file.try_io(tokio::io::Interest::READABLE, |mut file| file.read(frame))
    }

    /// Writes one frame to the TUN device. The kernel accepts or drops it immediately.
    pub fn write(&self, frame: &[u8]) -> io::Result<()> {
        self.file.get_ref().write(frame).map(drop)
    }
}

/// A device that waits for the next process. Dropping this value deletes the device, unless it has been taken over.
pub struct Parked {
    rtnl: Rtnl,
    name: String,
}

impl Parked {
    /// Returns whether a process uses this device, or has created another.
    pub fn has_successor(&self) -> bool {
        sysctl::tunnel_devices().any(|name| read_link(&self.rtnl, &name).is_ok_and(|link| is_attached(&link)))
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        remove_if_parked(&self.rtnl, &self.name);
    }
}

/// Deletes the device that an agent has left behind if it was killed during a reload.
pub(crate) fn remove_parked(rtnl: &Rtnl) {
    sysctl::tunnel_devices().for_each(|name| remove_if_parked(rtnl, &name));
}

fn remove_if_parked(rtnl: &Rtnl, name: &str) {
    if let Ok(link) = read_link(rtnl, name)
        && link.flags.contains(LinkFlags::Up)
        && !is_attached(&link)
        && let Err(e) =
            rtnl.change(format!("deleting {name}"), |handle| handle.link().del_ifindex(link.index).execute())
    {
        tracing::warn!("cannot delete an unused tunnel device: {e}");
    }
}

/// Returns whether a process has the TUN device open, which the device shows by its carrier.
fn is_attached(link: &LinkHeader) -> bool {
    link.flags.contains(LinkFlags::LowerUp)
}

/// Sets the `ARPHRD_` type of a device, which must be down.
pub(crate) fn set_link_type(file: &File, kind: u16) -> io::Result<()> {
    // SAFETY: TUNSETLINK takes an integer rather than a pointer, and the descriptor is open.
    let rc = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETLINK, libc::c_ulong::from(kind)) };
    if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub(crate) fn set_persistent(file: &File, is_persistent: bool) -> io::Result<()> {
    // Most kernels let every user attach to a persistent device that has no owner.
    let owner = libc::c_ulong::from(arctic_host::system::own_user());
    // SAFETY: TUNSETOWNER takes an integer rather than a pointer, and the descriptor is open.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOWNER, owner) } < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: TUNSETPERSIST takes an integer rather than a pointer, and the descriptor is open.
    let rc = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST, libc::c_ulong::from(is_persistent)) };
    if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Opens `/dev/net/tun` without creating a device yet.
pub fn open_clone_device() -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")
}

/// Enables checksum offload and, if it is allowed and supported, UDP segmentation offload. Frames from the kernel may then
/// lack a checksum or hold several datagrams. `further` are other kinds of segmentation. Returns whether that of UDP is enabled.
pub(crate) fn enable_offloads(file: &File, further: libc::c_uint) -> io::Result<bool> {
    let offer = |features: libc::c_uint| {
        // SAFETY: TUNSETOFFLOAD takes an integer rather than a pointer, and the descriptor is open.
        let rc = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD, libc::c_ulong::from(features)) };
        if rc < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    if !super::segmentation::is_allowed() {
        return offer(libc::TUN_F_CSUM).map(|()| false);
    }
    match offer(libc::TUN_F_CSUM | further | libc::TUN_F_USO4 | libc::TUN_F_USO6) {
        Ok(()) => Ok(true),
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => offer(libc::TUN_F_CSUM | further).map(|()| false),
        Err(e) => Err(e),
    }
}

fn set_up(rtnl: &Rtnl, index: u32, name: &str, mtu: u16) -> io::Result<()> {
    // The device gets no IPv6 address and solicits no routers. IPv6 is enabled on it even if new interfaces default to
    // off.
    for (key, value) in [("disable_ipv6", 0), ("addr_gen_mode", 1), ("accept_ra", 0), ("router_solicitations", 0)] {
        sysctl::set_optional(&format!("net/ipv6/conf/{name}/{key}"), value);
    }
    let forwards = sysctl::set(&format!("net/ipv4/conf/{name}/forwarding"), 1);
    forwards.map_err(|e| io::Error::other(sysctl::with_container_hint(e, &[&HostSetting::Forwarding])))?;
    // Replies leave the tunnel from sources that the main table routes elsewhere. The kernel applies the higher
    // `rp_filter` value of the device and of `all`, so a strict host needs the loose value here.
    let all = sysctl::read("net/ipv4/conf/all/rp_filter").map_err(io::Error::other)?;
    let loose = HostSetting::LooseReversePath { link: name.to_owned() };
    let value = if all == 0 { 0 } else { loose.value() };
    sysctl::require(&[(loose, value)]).map_err(io::Error::other)?;
    // The queue length is set first, because some qdiscs take their limit from it when the link comes up.
    let sizes = LinkUnspec::new_with_ifindex(index).mtu(mtu.into()).txqueuelen(QUEUE_PACKETS);
    let flags = LinkUnspec::new_with_ifindex(index).up().arp(false).multicast(false);
    [sizes, flags].into_iter().try_for_each(|change| {
        let attempted = format!("setting up tunnel device {name}");
        rtnl.change(attempted, |handle| handle.link().set(change.build()).execute()).map_err(os_error)
    })
}

/// Gives the TUN device an IPv4 address. It takes the first address of the reserved network from which remote clients
/// get their alias addresses, because no client is given that one.
///
/// If `rp_filter` is enabled on any interface, the kernel applies a strict reverse path check to packets from a device
/// without an IPv4 address (`fib_validate_source`). Replies from the tunnel would fail that check.
fn add_address(rtnl: &Rtnl, index: u32) -> io::Result<()> {
    let added = rtnl.change("adding the address of the tunnel device".to_owned(), |handle| {
        let mut request = handle.address().replace_ip(index, alias_network(Family::V4).network(), 32);
        // With host scope, the address is never chosen as the source of packets that leave by the device.
        request.message_mut().header.scope = AddressScope::Host;
        request.execute()
    });
    added.map_err(os_error)
}

fn read_link(rtnl: &Rtnl, name: &str) -> io::Result<LinkHeader> {
    let found = rtnl.list("reading the tunnel device", |handle| link_named(&handle, name));
    let link = found.map_err(os_error)?.pop().ok_or_else(|| io::Error::from_raw_os_error(libc::ENODEV))?;
    Ok(link.header)
}

/// Converts a `KernelError` into an I/O error. It keeps the error number, from which callers tell what went wrong.
fn os_error(error: KernelError) -> io::Error {
    error.errno.map_or_else(|| io::Error::other(error), io::Error::from_raw_os_error)
}

/// Returns an empty ioctl request about the interface with this name.
pub(crate) fn request_for(name: &str) -> libc::ifreq {
    // SAFETY: all-zero is a valid ifreq.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        // `c_char` is signed on amd64 and unsigned on arm64.
        *to = libc::c_char::from_ne_bytes(from.to_ne_bytes());
    }
    request
}

/// Attaches `file` to a new or parked device, and returns its name. Netlink cannot create TUN devices.
pub(crate) fn attach_device(file: &File, name: &str, flags: libc::c_int) -> io::Result<String> {
    let mut request = request_for(name);
    request.ifr_ifru.ifru_flags = flags as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which outlives the call; the descriptor is open.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let name = request.ifr_name.iter().map(|c| u8::from_ne_bytes(c.to_ne_bytes())).take_while(|c| *c != 0).collect();
    String::from_utf8(name).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}
