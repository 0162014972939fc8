//! Puts the agent between the network stack and the uplinks of an inline server (docs/internals/inline.md).
//!
//! | Module | Job |
//! |---|---|
//! | `installed` | Keeps the nftables table, the filters and the devices in line with a plan. |
//! | `filter` | Writes the traffic control filters. |
//! | `device` | The TAP or TUN device beside each uplink. |
//! | `upgrade` | Removes what an agent of 0.7.0 has needed for its proxied connections. |

mod device;
mod filter;
mod installed;
mod upgrade;

pub use device::NAME_START;
pub use installed::{check_support, remove_all};
pub(crate) use upgrade::RULE_PROTOCOL;

use crate::{
    netlink::{Netlink, messages},
    nft::{self, NFNLGRP_NFTABLES},
    routing::host_routes,
    rtnl::Rtnl,
};
use arctic_core::{
    model::{Finding, lock},
    wire::ip::{self, TcpEnds},
};
use arctic_host::{
    env::BoxFuture,
    inline::{Wire, WirePlan},
    kernel::MarkMask,
};
use device::{Device, FRAME_HEADER_BYTES};
use installed::Installed;
use netlink_sys::protocols::NETLINK_NETFILTER;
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
use tokio::io::unix::AsyncFd;

pub struct LinuxWire {
    mask: MarkMask,
    installed: Mutex<Installed>,
    attached: Mutex<Attached>,
    /// The notifications about nftables, and the netlink port of this process's own changes.
    notifications: AsyncFd<Netlink>,
    own_port: u32,
    is_damaged: AtomicBool,
    routes: Rtnl,
    /// Reads the pins of connections. It has its own lock, so that no burst waits for a change of the table.
    pins: Mutex<Netlink>,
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
        Ok(Self {
            mask,
            own_port: installed.netfilter.port(),
            installed: Mutex::new(installed),
            attached: Mutex::default(),
            // SAFETY: the socket keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
            notifications: unsafe { AsyncFd::register(notifications) }?,
            is_damaged: AtomicBool::new(false),
            routes: Rtnl::open_strict()?,
            pins: Mutex::new(Netlink::open(NETLINK_NETFILTER)?),
        })
    }

    fn attach(&self, next: Attached) {
        let previous = std::mem::replace(&mut *lock(&self.attached), next);
        previous.reader.into_iter().for_each(Waker::wake);
    }

    async fn wait_for_damage(&self) -> io::Result<()> {
        loop {
            let mut ready = self.notifications.readable().await?;
            let is_foreign_change = |datagram: &[u8]| {
                messages(datagram).any(|message| message.port != self.own_port && nft::inline::is_about_table(&message))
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
            if self.wait_for_damage().await.is_err() {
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

    fn held(&self) -> BTreeSet<TcpEnds> {
        nft::inline::read_held(&lock(&self.pins)).unwrap_or_else(|e| {
            tracing::warn!("cannot find out whether an earlier agent has lost the data of connections: {e}");
            BTreeSet::new()
        })
    }

    fn is_held(&self, ends: TcpEnds) -> bool {
        nft::inline::is_held(&lock(&self.pins), ends).inspect_err(|e| tracing::debug!("{e}")) == Ok(true)
    }

    fn leads_to(&self, address: IpAddr) -> bool {
        let hop = host_routes::next_hop(&self.routes, address, self.mask.own()).ok().flatten();
        hop.is_some_and(|hop| lock(&self.attached).devices.iter().any(|device| device.uplink == hop.link))
    }

    fn poll_read(&self, cx: &mut Context<'_>, frame: &mut [u8]) -> Poll<usize> {
        let mut attached = lock(&self.attached);
        for place in 0..attached.devices.len() {
            if let Poll::Ready(length) = attached.devices[place].poll_read(cx, frame) {
                // The devices take turns.
                attached.devices.rotate_left(place + 1);
                return Poll::Ready(length);
            }
        }
        attached.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn write(&self, frame: &[u8], rest: &[u8]) -> io::Result<()> {
        let ends = frame.get(FRAME_HEADER_BYTES..).and_then(addresses_of);
        let (source, dest) = ends.ok_or(io::ErrorKind::InvalidInput)?;
        let device = lock(&self.attached).by_address.get(&dest).cloned();
        device.ok_or(io::ErrorKind::AddrNotAvailable)?.write(frame, rest, source)
    }

    fn joins_datagrams(&self) -> bool {
        lock(&self.attached).devices.iter().all(|device| device.joins_datagrams)
    }

    fn park(&self) {
        lock(&self.installed).park();
        self.attach(Attached::default());
    }

    fn has_successor(&self) -> bool {
        device::is_any_in_use(&self.routes)
    }

    fn remove(&self) {
        self.attach(Attached::default());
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
