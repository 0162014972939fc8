//! Listens for changes that others make. It only says that something changed; what, is read again. Tables that are gone
//! are put back before anyone is told.

use super::{
    Sockets, lock,
    netlink::{Message, Netlink, messages},
    nft::{self, NFNLGRP_NFTABLES},
    route::table_of,
};
use arctic_host::kernel::{Hints, POLICY_TABLES};
use libc::{
    RTM_DELROUTE, RTM_DELRULE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWROUTE, RTM_NEWRULE, RTNLGRP_IPV4_IFADDR,
    RTNLGRP_IPV4_ROUTE, RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_IFADDR, RTNLGRP_IPV6_ROUTE, RTNLGRP_IPV6_RULE, RTNLGRP_LINK,
};
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use std::{
    io,
    sync::{Arc, Mutex},
    thread,
};
use tokio::{
    io::unix::AsyncFd,
    sync::{oneshot, watch},
    task::JoinHandle,
};

/// Dropping it ends the listening.
pub struct Monitor {
    hints: watch::Sender<Hints>,
    tasks: [JoinHandle<()>; 2],
}

impl Monitor {
    /// Notifications caused by these sockets are our own and are ignored.
    pub fn start(sockets: &Arc<Mutex<Sockets>>) -> io::Result<Self> {
        let (netfilter_port, route_port) = {
            let sockets = lock(sockets);
            (sockets.netfilter.port(), sockets.route.port())
        };
        let hints = watch::Sender::new(Hints::default());
        let netfilter = register(Netlink::open_listening(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?)?;
        let groups = [
            RTNLGRP_LINK,
            RTNLGRP_IPV4_IFADDR,
            RTNLGRP_IPV4_ROUTE,
            RTNLGRP_IPV4_RULE,
            RTNLGRP_IPV6_IFADDR,
            RTNLGRP_IPV6_ROUTE,
            RTNLGRP_IPV6_RULE,
        ];
        let route = register(Netlink::open_listening(NETLINK_ROUTE, &groups)?)?;
        let tasks = [
            tokio::spawn(listen(netfilter, netfilter_port, hints.clone(), note_table, sockets.clone())),
            tokio::spawn(listen(route, route_port, hints.clone(), note_routing, sockets.clone())),
        ];
        Ok(Self { hints, tasks })
    }

    pub fn hints(&self) -> watch::Receiver<Hints> {
        self.hints.subscribe()
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

fn register(netlink: Netlink) -> io::Result<AsyncFd<Netlink>> {
    // SAFETY: a `Netlink` keeps one descriptor open from its opening until it is dropped, and always returns it.
    Ok(unsafe { AsyncFd::register(netlink) }?)
}

/// Whether the message is a hint; counts it if so.
type Note = fn(&Message, &mut Hints) -> bool;

async fn listen(
    netlink: AsyncFd<Netlink>,
    own_port: u32,
    hints: watch::Sender<Hints>,
    note: Note,
    sockets: Arc<Mutex<Sockets>>,
) {
    // The tables were written again, and what is heard is from before that.
    let mut is_late = false;
    loop {
        let Ok(mut ready) = netlink.readable().await else { return };
        match netlink.get_ref().receive() {
            Ok(Some(datagram)) => {
                // A datagram is about one transaction.
                if messages(&datagram).next().is_some_and(|first| first.port == own_port) {
                    is_late = false;
                    continue;
                }
                let messages: Vec<_> = messages(&datagram).collect();
                let is_gone = !is_late && messages.iter().any(nft::is_deletion_of_our_table);
                let put_back = is_gone && put_back(sockets.clone()).await;
                is_late |= put_back;
                hints.send_if_modified(|h| {
                    h.put_back += u64::from(put_back);
                    messages.iter().fold(put_back, |noted, m| note(m, h) | noted)
                });
            }
            Ok(None) => ready.clear_ready(),
            // ENOBUFS: notifications were lost, so anything may have changed.
            Err(_) => {
                is_late = false;
                hints.send_modify(|h| {
                    h.tables += 1;
                    h.policy += 1;
                    h.links += 1;
                });
            }
        }
    }
}

/// At once: until then the packets of captured connections go to destinations that know nothing of them, and whose resets
/// end those of this host. Whether both tables are as they were written last.
async fn put_back(sockets: Arc<Mutex<Sockets>>) -> bool {
    let (done, put_back) = oneshot::channel();
    // A thread of its own, whose priority ends with it.
    thread::spawn(move || {
        // Refused to some containers, and then the tables take longer: the kernel goes through all that it tracks, up to
        // seconds beside busy programs.
        let _ = rustix::process::setpriority_process(None, -20);
        let sockets = lock(&sockets);
        done.send(sockets.tables.put_back(&sockets.netfilter))
    });
    put_back.await.unwrap_or(false)
}

fn note_table(message: &Message, hints: &mut Hints) -> bool {
    let noted = nft::concerns_us(message);
    hints.tables += u64::from(noted);
    noted
}

fn note_routing(message: &Message, hints: &mut Hints) -> bool {
    match message.kind {
        RTM_NEWRULE | RTM_DELRULE => hints.policy += 1,
        RTM_NEWROUTE | RTM_DELROUTE if table_of(message).is_some_and(|t| POLICY_TABLES.contains(&t)) => {
            hints.policy += 1;
        }
        // New and deleted ones.
        kind if [RTM_NEWLINK, RTM_NEWADDR].contains(&(kind & !1)) => hints.links += 1,
        _ => return false,
    }
    true
}
