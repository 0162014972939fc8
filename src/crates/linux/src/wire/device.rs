//! The device through which the agent reads the packets that leave one uplink, and writes those that arrive on it.
//!
//! It has the uplink's kind of header. Beside Ethernet it is a TAP device, so that packet captures, MACVLANs and rules about MAC
//! addresses see an ordinary frame from the next hop. Its type is IEEE 802, because network managers take what calls itself Ethernet.

use super::hops::{NextHop, pass_routers};
use crate::rtnl::link_named;
use crate::{failed, link, rtnl::Rtnl, sysctl, tun};
use arctic_host::kernel::{KernelError, Link, Mac, inline::DEVICE_NAME_START as NAME_START};
use rtnetlink::LinkUnspec;
use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut, Read, Write},
    task::{Context, Poll, ready},
};
use tokio::io::unix::AsyncFd;

/// The size of the `virtio_net_hdr` that precedes each packet.
pub(crate) const FRAME_HEADER_BYTES: usize = 10;
const ETHERNET_HEADER_BYTES: usize = 14;
const NEEDS_CHECKSUM: u8 = 1;
/// Where the `virtio_net_hdr` has the length of the headers and the start of the checksum. Both count the Ethernet header.
const OFFSET_FIELDS: [usize; 2] = [2, 6];
/// The largest MTU of a TAP device. The uplink has applied its own.
const MTU: u32 = 65_521;
const QUEUE_PACKETS: u32 = 4096;
/// The most bytes of an IPv4 header, which is more than the fixed header of IPv6 has.
const IP_HEADER_MAX_BYTES: usize = 60;
const V6_HEADER_BYTES: usize = 40;

pub(crate) struct Device {
    file: AsyncFd<File>,
    pub index: u32,
    /// The index of the uplink.
    pub uplink: u32,
    pub joins_datagrams: bool,
    /// The device's own address, if it is a TAP device. The kernel delivers only frames for that address.
    pub mac: Option<Mac>,
}

pub(crate) fn find_link(rtnl: &Rtnl, name: &str) -> Result<Option<(u32, Link)>, KernelError> {
    match rtnl.list("reading an interface", |handle| link_named(&handle, name)) {
        Err(e) if e.errno == Some(libc::ENODEV) => Ok(None),
        found => Ok(found?.first().and_then(link::parse_link)),
    }
}

fn name_beside(uplink: u32) -> String {
    format!("{NAME_START}{uplink}")
}

impl Device {
    /// Creates the device beside an uplink, or takes over the one that a reload has parked.
    pub(crate) fn create(rtnl: &Rtnl, uplink: u32, is_ethernet: bool) -> Result<Self, KernelError> {
        let name = name_beside(uplink);
        let attempted = format!("creating the device {name}");
        let kind = if is_ethernet { libc::IFF_TAP } else { libc::IFF_TUN };
        let open = || {
            let file = tun::open_clone_device()?;
            tun::attach_device(&file, &name, kind | libc::IFF_NO_PI | libc::IFF_VNET_HDR)?;
            tun::set_persistent(&file, false)?;
            // A parked device is up, and keeps its type.
            if is_ethernet && let Err(e) = tun::set_link_type(&file, libc::ARPHRD_IEEE802) {
                tracing::debug!("{name} keeps its type: {e}");
            }
            let joins_datagrams =
                tun::enable_offloads(&file, libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN)?;
            // SAFETY: the `File` keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
            Ok::<_, io::Error>((unsafe { AsyncFd::register(file) }?, joins_datagrams))
        };
        let (file, joins_datagrams) = open().map_err(|e| failed(&attempted, &e))?;

        sysctl::set_optional(&format!("net/ipv6/conf/{name}/disable_ipv6"), 1);
        let (index, _) = find_link(rtnl, &name)?.ok_or_else(|| KernelError::from_errno(&attempted, libc::ENODEV))?;
        // Setting the address keeps udev from choosing another one later.
        let [a, b, c, d] = uplink.to_be_bytes();
        let mac = is_ethernet.then_some(Mac([0x02, 0xac, a, b, c, d]));
        let mut sizes = LinkUnspec::new_with_ifindex(index).mtu(MTU).txqueuelen(QUEUE_PACKETS);
        if let Some(Mac(address)) = mac {
            sizes = sizes.address(address.to_vec());
        }
        let flags = LinkUnspec::new_with_ifindex(index).up().arp(false).multicast(false);
        for change in [sizes, flags] {
            rtnl.change(attempted.clone(), |handle| handle.link().set(change.build()).execute())?;
        }
        Ok(Self { file, index, uplink, joins_datagrams, mac })
    }

    /// Returns whether the device is still as it was created, and sets it up again if it is only down.
    pub(crate) fn check(&self, rtnl: &Rtnl) -> Result<bool, KernelError> {
        let found = find_link(rtnl, &name_beside(self.uplink))?;
        let Some((_, link)) = found.filter(|(index, _)| *index == self.index) else { return Ok(false) };
        if !link.up || link.mac.is_some_and(|mac| Some(mac) != self.mac) {
            let mut change = LinkUnspec::new_with_ifindex(self.index).up();
            if let Some(Mac(address)) = self.mac {
                change = change.address(address.to_vec());
            }
            rtnl.change(format!("setting up {}", link.name), |handle| handle.link().set(change.build()).execute())?;
        }
        Ok(true)
    }

    /// Lets the device outlive this value, for the next process.
    pub(crate) fn park(&self) -> io::Result<()> {
        tun::set_persistent(self.file.get_ref(), true)
    }

    /// Returns the length of a frame, and where the kernel would have sent it.
    pub(super) fn poll_read(&self, cx: &mut Context<'_>, frame: &mut [u8]) -> Poll<(usize, NextHop)> {
        loop {
            let Ok(mut guard) = ready!(self.file.poll_read_ready(cx)) else { return Poll::Pending };
            match self.read(frame) {
                Ok((length, mac)) => return Poll::Ready((length, NextHop { uplink: self.uplink, mac })),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => guard.clear_ready(),
                // The device has been deleted. Its replacement wakes the reader.
                Err(_) => return Poll::Pending,
            }
        }
    }

    fn read(&self, frame: &mut [u8]) -> io::Result<(usize, Option<Mac>)> {
        if self.mac.is_none() {
            return Ok((self.file.get_ref().read(frame)?, None));
        }
        let (header, packet) = frame.split_at_mut(FRAME_HEADER_BYTES);
        let mut ethernet = [0; ETHERNET_HEADER_BYTES];
        let parts = &mut [IoSliceMut::new(header), IoSliceMut::new(&mut ethernet), IoSliceMut::new(packet)];
        let length = self.file.get_ref().read_vectored(parts)?;
        shift_offsets(header, -(ETHERNET_HEADER_BYTES as i16));

        let packet_bytes = length.saturating_sub(FRAME_HEADER_BYTES + ETHERNET_HEADER_BYTES).min(packet.len());
        let [a, b, c, d, e, f, ..] = ethernet;
        Ok((FRAME_HEADER_BYTES + packet_bytes, Some(Mac([a, b, c, d, e, f]))))
    }

    /// Writes the two parts of a frame, as if it had passed `routers`, of which the last has the address `sender`.
    pub(crate) fn write(&self, frame: &[u8], rest: &[u8], sender: Option<Mac>, routers: u8) -> io::Result<()> {
        let (&(mut header), packet) =
            frame.split_first_chunk::<FRAME_HEADER_BYTES>().ok_or(io::ErrorKind::InvalidInput)?;
        let first = *packet.first().ok_or(io::ErrorKind::InvalidInput)?;
        let is_v4 = first >> 4 == 4;
        let ip_bytes = if is_v4 { usize::from(first & 0x0f) * 4 } else { V6_HEADER_BYTES };
        let (original, payload) = packet.split_at_checked(ip_bytes).ok_or(io::ErrorKind::InvalidInput)?;
        let ip_header = &mut [0; IP_HEADER_MAX_BYTES][..ip_bytes];
        ip_header.copy_from_slice(original);
        if routers > 0 {
            pass_routers(ip_header, routers);
        }

        let Some(own) = self.mac else {
            return self
                .file
                .get_ref()
                .write_vectored(&[&header[..], ip_header, payload, rest].map(IoSlice::new))
                .map(drop);
        };
        shift_offsets(&mut header, ETHERNET_HEADER_BYTES as i16);
        let ether_type = (if is_v4 { libc::ETH_P_IP } else { libc::ETH_P_IPV6 } as u16).to_be_bytes();
        let sender = sender.unwrap_or(own);
        let parts = [&header[..], &own.0, &sender.0, &ether_type, ip_header, payload, rest].map(IoSlice::new);
        self.file.get_ref().write_vectored(&parts).map(drop)
    }
}

fn shift_offsets(header: &mut [u8], by: i16) {
    if header[0] & NEEDS_CHECKSUM == 0 {
        return;
    }
    for at in OFFSET_FIELDS {
        let offset = u16::from_ne_bytes([header[at], header[at + 1]]).saturating_add_signed(by);
        header[at..at + 2].copy_from_slice(&offset.to_ne_bytes());
    }
}

fn list(rtnl: &Rtnl) -> Result<Vec<(u32, Link)>, KernelError> {
    let is_ours = |link: &Link| link.name.starts_with(NAME_START) && link.kind.as_deref() == Some("tun");
    Ok(link::read(rtnl)?.links.into_iter().filter(|(_, link)| is_ours(link)).collect())
}

/// Returns whether a process has one of the devices open, which the device shows by its carrier.
pub(crate) fn is_any_in_use(rtnl: &Rtnl) -> bool {
    list(rtnl).is_ok_and(|devices| devices.iter().any(|(_, link)| link.connected))
}

pub(crate) fn remove_parked(rtnl: &Rtnl) -> Result<(), KernelError> {
    for (index, link) in list(rtnl)?.into_iter().filter(|(_, link)| !link.connected) {
        rtnl.change(format!("deleting {}", link.name), |handle| handle.link().del_ifindex(index).execute())?;
    }
    Ok(())
}
