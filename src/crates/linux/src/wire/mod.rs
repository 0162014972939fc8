//! Puts the agent between the network stack and the uplinks of an inline server (docs/internals/inline.md).
//!
//! | Module | Job |
//! |---|---|
//! | `installed` | Keeps the nftables table, the filters and the devices in line with a plan. |
//! | `filter` | Writes the traffic control filters. |
//! | `device` | The TAP or TUN device beside each uplink. |
//! | `hops` | Remembers the interfaces and next hops of each pair of addresses. |
//! | `upgrade` | Removes what an agent of 0.7.0 has needed for its proxied connections. |

mod device;
mod filter;
mod foreign_routes;
mod hops;
mod installed;
mod upgrade;

pub use arctic_host::kernel::inline::DEVICE_NAME_START as NAME_START;
pub use installed::{check_support, remove_all};
pub(crate) use upgrade::RULE_PROTOCOL;

use crate::{
    netlink::{Netlink, messages},
    nflog::{Listener, Logged},
    nft::{self, NFNLGRP_NFTABLES},
    packet,
    routing::host_routes,
    rtnl::Rtnl,
};
use arctic_core::{
    model::{Finding, lock},
    wire::{
        inline::Flow,
        ip::{self, TcpEnds},
    },
};
use arctic_host::{
    env::BoxFuture,
    inline::{Wire, WirePlan},
    kernel::MarkMask,
};
use device::{Device, FRAME_HEADER_BYTES};
use foreign_routes::ForeignRoutes;
use hops::{Hops, Pair};
use installed::Installed;
use libc::NETLINK_NETFILTER;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
};
use tokio::{io::unix::AsyncFd, sync::watch};

/// How much the packets that the agent puts on the wire may take in the uplink's queue.
const RELEASED_MAX_BYTES: usize = 4 << 20;

pub struct LinuxWire {
    mask: MarkMask,
    installed: Mutex<Installed>,
    attached: Mutex<Attached>,
    /// The notifications about nftables, and the netlink port of this process's own changes.
    notifications: AsyncFd<Netlink>,
    own_port: u32,
    is_damaged: AtomicBool,
    routes: Rtnl,
    foreign_routes: ForeignRoutes,
    /// Reads the pins of connections. It has its own lock, so that no burst waits for a change of the table.
    pins: Mutex<Netlink>,
    probes: watch::Sender<Option<Arc<Listener>>>,
    releasing: socket2::Socket,
    hops: Mutex<Hops>,
}

/// What the packet path needs. It has its own lock, so that no packet waits for a netlink request.
#[derive(Default)]
struct Attached {
    devices: Vec<Arc<Device>>,
    by_address: BTreeMap<IpAddr, Arc<Device>>,
    reader: Option<Waker>,
}

impl LinuxWire {
    /// Opens the netlink sockets, and changes nothing yet.
    pub fn open(mask: MarkMask) -> io::Result<Self> {
        let installed = Installed::open(mask)?;
        let notifications = Netlink::open_listening(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        let releasing = packet::for_next_hops()?;
        releasing.set_send_buffer_size(RELEASED_MAX_BYTES)?;
        Ok(Self {
            mask,
            own_port: installed.netfilter.port(),
            installed: Mutex::new(installed),
            attached: Mutex::default(),
            // SAFETY: the socket keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
            notifications: unsafe { AsyncFd::register(notifications) }?,
            is_damaged: AtomicBool::new(false),
            routes: Rtnl::open_strict()?,
            foreign_routes: ForeignRoutes::open()?,
            pins: Mutex::new(Netlink::open(NETLINK_NETFILTER)?),
            probes: watch::Sender::new(None),
            releasing,
            hops: Mutex::default(),
        })
    }

    /// Returns a probe if it has come by an inline interface, and notes which that is.
    fn read_probe(&self, logged: Logged<'_>) -> Option<Vec<u8>> {
        let (remote, local) = addresses_of(logged.packet)?;
        let is_inline = |link: &u32| lock(&self.attached).devices.iter().any(|device| device.uplink == *link);
        let uplink = logged.entered_by.filter(is_inline)?;
        lock(&self.hops).note_probe(Pair { remote, local }, uplink);
        Some(logged.packet.to_vec())
    }

    async fn wait_for_probe(&self) {
        let mut listeners = self.probes.subscribe();
        loop {
            let listener = listeners.borrow_and_update().clone();
            if let Some(listener) = listener
                && listener.arrived().await.is_ok()
            {
                return;
            }
            // `self` owns the sender, so the channel stays open.
            let _ = listeners.changed().await;
        }
    }

    fn attach(&self, next: Attached) {
        let previous = std::mem::replace(&mut *lock(&self.attached), next);
        previous.reader.into_iter().for_each(Waker::wake);
    }

    async fn wait_for_damage(&self) -> io::Result<()> {
        loop {
            let mut ready = self.notifications.readable().await?;
            let is_foreign_change = |datagram: &[u8]| {
                messages(datagram).any(|message| message.port != self.own_port && nft::inline::affects_table(&message))
            };
            match self.notifications.get_ref().receive() {
                Ok(None) => ready.clear_ready(),
                Ok(Some(datagram)) if !is_foreign_change(&datagram) => tokio::task::coop::consume_budget().await,
                // After an error, a notification about the table may have been lost.
                Ok(Some(_)) | Err(_) => return Ok(()),
            }
        }
    }
}

impl Wire for LinuxWire {
    fn apply(&self, plan: &WirePlan) -> Vec<Finding> {
        let mut installed = lock(&self.installed);
        let faults = installed.apply(plan, self.is_damaged.swap(false, Relaxed));

        self.probes.send_replace(installed.probes.clone());
        let devices = installed.devices();
        let device_of = |interface: &String| devices.get(interface).cloned();
        self.attach(Attached {
            devices: devices.values().cloned().collect(),
            by_address: plan.own.iter().filter_map(|own| Some((own.local, device_of(&own.interface)?))).collect(),
            reader: None,
        });
        faults
    }

    fn damaged(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let is_device = |index| lock(&self.attached).devices.iter().any(|device| device.index == index);
            let result = tokio::select! {
                biased;
                result = self.wait_for_damage() => result,
                result = self.foreign_routes.keep_deleting(is_device) => result,
            };
            if result.is_err() {
                // The runtime is shutting down.
                std::future::pending::<()>().await;
            }
            self.is_damaged.store(true, Relaxed);
        })
    }

    fn inherited(&self) -> BTreeSet<IpAddr> {
        nft::inline::read_taken(&lock(&self.installed).netfilter).unwrap_or_else(|e| {
            tracing::warn!("traffic takes plain routing until the inline peers have responded to the new process: {e}");
            BTreeSet::new()
        })
    }

    fn inherited_flows(&self) -> Option<BTreeSet<Flow>> {
        nft::inline::read_flows(&lock(&self.pins)).inspect_err(|e| tracing::debug!("{e}")).unwrap_or_default()
    }

    fn used(&self) -> BTreeSet<IpAddr> {
        nft::inline::read_used(&lock(&self.pins)).inspect_err(|e| tracing::debug!("{e}")).unwrap_or_default()
    }

    fn held(&self) -> BTreeSet<TcpEnds> {
        nft::inline::read_held(&lock(&self.pins)).unwrap_or_else(|e| {
            tracing::warn!("cannot find out whether an earlier agent has lost the data of connections: {e}");
            BTreeSet::new()
        })
    }

    fn is_held(&self, ends: TcpEnds) -> bool {
        nft::inline::is_held(&lock(&self.pins), ends).inspect_err(|e| tracing::debug!("{e}")) == Ok(true)
    }

    fn has_arrived(&self, flow: Flow) -> bool {
        nft::inline::has_arrived(&lock(&self.pins), flow).inspect_err(|e| tracing::debug!("{e}")) == Ok(true)
    }

    fn leads_to(&self, address: IpAddr) -> bool {
        let hop = host_routes::next_hop(&self.routes, address, self.mask.own()).ok().flatten();
        hop.is_some_and(|hop| lock(&self.attached).devices.iter().any(|device| device.uplink == hop.link))
    }

    fn poll_read(&self, cx: &mut Context<'_>, frame: &mut [u8]) -> Poll<usize> {
        let mut attached = lock(&self.attached);
        for place in 0..attached.devices.len() {
            if let Poll::Ready((length, hop)) = attached.devices[place].poll_read(cx, frame) {
                if let Some((local, remote)) = frame.get(FRAME_HEADER_BYTES..length).and_then(addresses_of) {
                    lock(&self.hops).note_leaving(Pair { remote, local }, hop);
                }
                // The devices take turns.
                attached.devices.rotate_left(place + 1);
                return Poll::Ready(length);
            }
        }
        attached.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn release(&self, packet: &[u8]) -> io::Result<()> {
        let (local, remote) = addresses_of(packet).ok_or(io::ErrorKind::InvalidInput)?;
        let hop = lock(&self.hops).next_hop(Pair { remote, local }).ok_or(io::ErrorKind::HostUnreachable)?;
        packet::send_to_next_hop(&self.releasing, hop.uplink, hop.mac, packet)
    }

    fn probe_arrived(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.wait_for_probe())
    }

    fn take_probe(&self) -> Option<Vec<u8>> {
        let listener = self.probes.borrow().clone()?;
        let taken = listener.take(|logged| self.read_probe(logged));
        taken.inspect_err(|e| tracing::warn!("cannot receive the probes of the inline peers: {e}")).ok()?
    }

    fn set_routers(&self, remote: IpAddr, routers: u8) {
        lock(&self.hops).routers.insert(remote, routers);
    }

    fn write(&self, frame: &[u8], rest: &[u8]) -> io::Result<()> {
        let ends = frame.get(FRAME_HEADER_BYTES..).and_then(addresses_of);
        let pair = ends.map(|(remote, local)| Pair { remote, local }).ok_or(io::ErrorKind::InvalidInput)?;
        let hops = lock(&self.hops);
        let (uplink, next_hop) = (hops.arrival(pair), hops.next_hop(pair));
        let routers = hops.routers.get(&pair.remote).copied().unwrap_or(0);
        drop(hops);

        let attached = lock(&self.attached);
        let learned = attached.devices.iter().find(|device| Some(device.uplink) == uplink);
        let device =
            learned.or(attached.by_address.get(&pair.local)).cloned().ok_or(io::ErrorKind::AddrNotAvailable)?;
        drop(attached);

        let sender = next_hop.filter(|hop| hop.uplink == device.uplink).and_then(|hop| hop.mac);
        device.write(frame, rest, sender, routers)
    }

    fn joins_datagrams(&self) -> bool {
        lock(&self.attached).devices.iter().all(|device| device.joins_datagrams)
    }

    fn park(&self) {
        self.probes.send_replace(None);
        lock(&self.installed).park();
        self.attach(Attached::default());
    }

    fn has_successor(&self) -> bool {
        device::is_any_in_use(&self.routes)
    }

    fn remove(&self) {
        self.attach(Attached::default());
        self.probes.send_replace(None);
        lock(&self.installed).forget();
        if let Err(e) = remove_all() {
            tracing::warn!("cannot remove the inline rules and filters, which stay without effect: {e}");
        }
    }
}

/// Returns the source and the destination of an IP packet.
fn addresses_of(packet: &[u8]) -> Option<(IpAddr, IpAddr)> {
    let both = if packet.first()? >> 4 == 4 { packet.get(12..20)? } else { packet.get(8..40)? };
    let (source, dest) = both.split_at(both.len() / 2);
    ip::address(source).zip(ip::address(dest))
}
