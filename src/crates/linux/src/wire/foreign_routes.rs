//! Deletes the IPv4 routes that another program adds by an inline device, because they lead nowhere.
//!
//! A TAP device is of the type Ethernet for a moment after its creation. ConnMan remembers that, and adds a default route once DHCP
//! has failed.

use crate::netlink::{Message, Netlink, attribute, messages};
use libc::NETLINK_ROUTE;
use std::io;
use tokio::io::unix::AsyncFd;

/// The size of `rtmsg`, and the place of the route's type in it.
const ROUTE_HEADER_BYTES: usize = 12;
const TYPE_OFFSET: usize = 7;

pub(super) struct ForeignRoutes {
    notifications: AsyncFd<Netlink>,
    changes: Netlink,
}

/// Returns the interface of a route that has been added.
fn interface_of(message: &Message) -> Option<u32> {
    let (header, attributes) = message.payload.split_first_chunk::<ROUTE_HEADER_BYTES>()?;
    let is_new = message.kind == libc::RTM_NEWROUTE && header[TYPE_OFFSET] == libc::RTN_UNICAST;
    let index = attribute(attributes, libc::RTA_OIF).filter(|_| is_new)?;
    Some(u32::from_ne_bytes(index.try_into().ok()?))
}

impl ForeignRoutes {
    pub(super) fn open() -> io::Result<Self> {
        let notifications = Netlink::open_listening(NETLINK_ROUTE, &[libc::RTNLGRP_IPV4_ROUTE])?;
        // SAFETY: the socket keeps the same descriptor open until it is dropped, and `as_raw_fd` always returns it.
        let notifications = unsafe { AsyncFd::register(notifications) }?;
        Ok(Self { notifications, changes: Netlink::open(NETLINK_ROUTE)? })
    }

    /// Deletes each new route whose interface `is_device` names. It returns only when the runtime shuts down.
    pub(super) async fn keep_deleting(&self, is_device: impl Fn(u32) -> bool) -> io::Result<()> {
        loop {
            let mut ready = self.notifications.readable().await?;
            match self.notifications.get_ref().receive() {
                Ok(None) => ready.clear_ready(),
                Ok(Some(datagram)) => {
                    let foreign = messages(&datagram).filter(|route| interface_of(route).is_some_and(&is_device));
                    foreign.for_each(|route| self.delete(&route));
                }
                Err(e) => tracing::debug!("notifications about routes have been lost: {e}"),
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn delete(&self, route: &Message) {
        let attempted = "deleting another program's route by an inline device";
        match self.changes.change(libc::RTM_DELROUTE, 0, attempted.to_owned(), |w| w.raw(&route.payload)) {
            Ok(()) => tracing::info!("deleted a route that another program had added by an inline device"),
            Err(e) => tracing::debug!("{e}"),
        }
    }
}
