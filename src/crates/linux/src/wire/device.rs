//! The device through which the agent reads the packets that leave one uplink, and writes those that arrive on it.
//!
//! It has the uplink's kind of header. Beside Ethernet it is a TAP device, so that packet captures, MACVLANs and rules about MAC
//! addresses see an ordinary frame from the next hop.

use super::addresses_of;
use crate::{failed, link, rtnl::Rtnl, sysctl, tun};
use arctic_core::{model::lock, wire::inline::CAPTURE_PROBE};
use arctic_host::kernel::{KernelError, Link, Mac};
use rtnetlink::LinkUnspec;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, IoSlice, IoSliceMut, Read, Write},
    net::IpAddr,
    sync::Mutex,
    task::{Context, Poll, ready},
};
use tokio::io::unix::AsyncFd;

/// The name continues with the index of the uplink, by which the next process of a reload finds the device.
pub const NAME_START: &str = "arctic-w";
/// The size of the `virtio_net_hdr` that precedes each packet.
pub(crate) const FRAME_HEADER_BYTES: usize = 10;
const ETHERNET_HEADER_BYTES: usize = 14;
const NEEDS_CHECKSUM: u8 = 1;
/// Where the `virtio_net_hdr` has the length of the headers and the start of the checksum. Both count the Ethernet header.
const OFFSET_FIELDS: [usize; 2] = [2, 6];
/// The largest MTU of a TAP device. The uplink has applied its own.
const MTU: u32 = 65_521;
const QUEUE_PACKETS: u32 = 4096;
/// The most next hops that are remembered. They are learned again within a second.
const NEXT_HOPS_MAX: usize = 4096;

pub(crate) struct Device {
    file: AsyncFd<File>,
    pub index: u32,
    /// The index of the uplink.
    pub uplink: u32,
    pub joins_datagrams: bool,
    /// The device's own address, if it is a TAP device. The kernel delivers only frames for that address.
    mac: Option<Mac>,
    /// The MAC address to which the host sends the packets for each peer.
    next_hops: Mutex<BTreeMap<IpAddr, Mac>>,
}

pub(crate) fn find_link(rtnl: &Rtnl, name: &str) -> Result<Option<(u32, Link)>, KernelError> {
    match rtnl.list("reading an interface", |handle| handle.link().get().match_name(name).execute()) {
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
        let mut sizes = LinkUnspec::new_with_index(index).mtu(MTU).txqueuelen(QUEUE_PACKETS);
        if let Some(Mac(address)) = mac {
            sizes = sizes.address(address.to_vec());
        }
        let flags = LinkUnspec::new_with_index(index).up().arp(false).multicast(false);
        for change in [sizes, flags] {
            rtnl.change(attempted.clone(), |handle| handle.link().set(change.build()).execute())?;
        }
        Ok(Self { file, index, uplink, joins_datagrams, mac, next_hops: Mutex::default() })
    }

    /// Returns whether the device is still as it was created, and sets it up again if it is only down.
    pub(crate) fn check(&self, rtnl: &Rtnl) -> Result<bool, KernelError> {
        let found = find_link(rtnl, &name_beside(self.uplink))?;
        let Some((_, link)) = found.filter(|(index, _)| *index == self.index) else { return Ok(false) };
        if !link.up || link.mac != self.mac {
            let mut change = LinkUnspec::new_with_index(self.index).up();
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

    pub(crate) fn poll_read(&self, cx: &mut Context<'_>, frame: &mut [u8]) -> Poll<usize> {
        loop {
            let Ok(mut guard) = ready!(self.file.poll_read_ready(cx)) else { return Poll::Pending };
            match self.read(frame) {
                Ok(length) => return Poll::Ready(length),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => guard.clear_ready(),
                // The device has been deleted. Its replacement wakes the reader.
                Err(_) => return Poll::Pending,
            }
        }
    }

    fn read(&self, frame: &mut [u8]) -> io::Result<usize> {
        if self.mac.is_none() {
            return self.file.get_ref().read(frame);
        }
        let (header, packet) = frame.split_at_mut(FRAME_HEADER_BYTES);
        let mut ethernet = [0; ETHERNET_HEADER_BYTES];
        let parts = &mut [IoSliceMut::new(header), IoSliceMut::new(&mut ethernet), IoSliceMut::new(packet)];
        let length = self.file.get_ref().read_vectored(parts)?;
        shift_offsets(header, -(ETHERNET_HEADER_BYTES as i16));

        let packet = &packet[..length.saturating_sub(FRAME_HEADER_BYTES + ETHERNET_HEADER_BYTES).min(packet.len())];
        if packet.ends_with(&CAPTURE_PROBE)
            && let Some((_, peer)) = addresses_of(packet)
        {
            let [a, b, c, d, e, f, ..] = ethernet;
            self.learn_next_hop(peer, Mac([a, b, c, d, e, f]));
        }
        Ok(FRAME_HEADER_BYTES + packet.len())
    }

    fn learn_next_hop(&self, peer: IpAddr, mac: Mac) {
        let mut next_hops = lock(&self.next_hops);
        if next_hops.len() >= NEXT_HOPS_MAX {
            next_hops.clear();
        }
        next_hops.insert(peer, mac);
    }

    /// Writes the two parts of a frame whose packet comes from `source`.
    pub(crate) fn write(&self, frame: &[u8], rest: &[u8], source: IpAddr) -> io::Result<()> {
        let Some(own) = self.mac else {
            return self.file.get_ref().write_vectored(&[frame, rest].map(IoSlice::new)).map(drop);
        };
        let (&(mut header), packet) =
            frame.split_first_chunk::<FRAME_HEADER_BYTES>().ok_or(io::ErrorKind::InvalidInput)?;
        shift_offsets(&mut header, ETHERNET_HEADER_BYTES as i16);

        let sender = lock(&self.next_hops).get(&source).copied().unwrap_or(own);
        let ether_type = (if source.is_ipv4() { libc::ETH_P_IP } else { libc::ETH_P_IPV6 } as u16).to_be_bytes();
        let parts = [&header[..], &own.0, &sender.0, &ether_type, packet, rest].map(IoSlice::new);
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
        rtnl.change(format!("deleting {}", link.name), |handle| handle.link().del(index).execute())?;
    }
    Ok(())
}
