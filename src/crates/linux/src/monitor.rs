//! Listens for kernel changes that other programs make. It reports only that something changed, and the reconcilers
//! then read the actual state. If Arctic's nftables tables were deleted, it restores them before it reports the change.

use super::{
    Sockets, ingress, lock,
    netlink::{Message, Netlink, messages},
    nft::{self, NFNLGRP_NFTABLES},
    routing::host_routes,
    routing::route::table_of,
    rtnl::Rtnl,
};
use arctic_host::kernel::{Hints, POLICY_TABLES};
use libc::NETLINK_NETFILTER;
use rtnetlink::{
    MulticastGroup,
    packet_core::{NetlinkMessage, NetlinkPayload},
    packet_route::{RouteNetlinkMessage, route::RouteProtocol},
};
use std::{
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};
use tokio::{
    io::unix::AsyncFd,
    sync::{oneshot, watch},
    task::JoinHandle,
};

/// The tasks that listen for kernel changes. Dropping the monitor stops them.
pub(crate) struct Monitor {
    hints: watch::Sender<Hints>,
    routes: watch::Sender<()>,
    /// The number of transactions in which other programs have changed their nftables rules.
    foreign_changes: watch::Sender<u64>,
    /// Like `foreign_changes`, but it also counts the changes of sets.
    foreign_commits: Arc<AtomicU64>,
    tasks: [JoinHandle<()>; 2],
}

impl Monitor {
    /// Starts listening for netlink notifications about kernel changes. Notifications caused by `sockets` are the
    /// agent's own changes and are ignored.
    pub(crate) fn start(sockets: &Arc<Mutex<Sockets>>) -> io::Result<Self> {
        let (netfilter_port, route_port) = {
            let sockets = lock(sockets);
            (sockets.netfilter.port(), sockets.route.port())
        };
        let hints = watch::Sender::new(Hints::default());
        let netfilter = Netlink::open_listening(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        let route = Rtnl::open_listening(&[
            MulticastGroup::Link,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv4Route,
            MulticastGroup::Ipv4Rule,
            MulticastGroup::Ipv6Ifaddr,
            MulticastGroup::Ipv6Route,
            MulticastGroup::Ipv6Rule,
        ])?;
        // SAFETY: both sockets keep the same descriptor open until they are dropped, and `as_raw_fd` always returns it.
        let (netfilter, route) = unsafe { (AsyncFd::register(netfilter)?, AsyncFd::register(route)?) };
        let routes = watch::Sender::new(());
        let foreign_changes = watch::Sender::new(0);
        let foreign_commits = Arc::new(AtomicU64::new(0));
        let tasks = [
            tokio::spawn(watch_tables(
                netfilter,
                netfilter_port,
                hints.clone(),
                foreign_changes.clone(),
                foreign_commits.clone(),
                sockets.clone(),
            )),
            tokio::spawn(watch_routing(route, route_port, hints.clone(), routes.clone())),
        ];
        Ok(Self { hints, routes, foreign_changes, foreign_commits, tasks })
    }

    pub(crate) fn route_changes(&self) -> watch::Receiver<()> {
        self.routes.subscribe()
    }

    pub(crate) fn foreign_changes(&self) -> watch::Receiver<u64> {
        self.foreign_changes.subscribe()
    }

    pub(crate) fn foreign_commits(&self) -> u64 {
        self.foreign_commits.load(Ordering::Relaxed)
    }

    pub(crate) fn hints(&self) -> watch::Receiver<Hints> {
        self.hints.subscribe()
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

async fn watch_tables(
    netlink: AsyncFd<Netlink>,
    own_port: u32,
    hints: watch::Sender<Hints>,
    foreign_changes: watch::Sender<u64>,
    foreign_commits: Arc<AtomicU64>,
    sockets: Arc<Mutex<Sockets>>,
) {
    // True while the tables have been restored but the queued notifications predate the restore.
    let mut is_late = false;
    loop {
        // The loading of a block list can keep this socket readable for a long time.
        tokio::task::coop::consume_budget().await;
        let Ok(mut ready) = netlink.readable().await else { return };
        match netlink.get_ref().receive() {
            Ok(Some(datagram)) => {
                // Each datagram describes one transaction.
                if messages(&datagram).next().is_some_and(|first| first.port == own_port) {
                    is_late = false;
                    continue;
                }
                let messages: Vec<_> = messages(&datagram).collect();
                if messages.iter().any(nft::changes_foreign_rules) {
                    foreign_changes.send_modify(|count| *count += 1);
                }
                if messages.iter().any(|message| nft::changes_foreign_rules(message) || changes_elements(message)) {
                    foreign_commits.fetch_add(1, Ordering::Relaxed);
                }
                let is_gone = !is_late && messages.iter().any(nft::is_deletion_of_our_table);
                let put_back = is_gone && put_back(sockets.clone()).await;
                is_late |= put_back;
                hints.send_if_modified(|h| {
                    h.put_back += u64::from(put_back);
                    messages.iter().fold(put_back, |noted, m| note_table(m, h) | noted)
                });
            }
            Ok(None) => ready.clear_ready(),
            Err(_) => {
                is_late = false;
                foreign_commits.fetch_add(1, Ordering::Relaxed);
                foreign_changes.send_modify(|count| *count += 1);
                hints.send_modify(note_loss);
            }
        }
    }
}

async fn watch_routing(rtnl: AsyncFd<Rtnl>, own_port: u32, hints: watch::Sender<Hints>, routes: watch::Sender<()>) {
    while let Ok(mut ready) = rtnl.readable().await {
        match rtnl.get_ref().notifications() {
            Ok(Some(messages)) => {
                let foreign = messages.iter().filter(|message| message.header.port_number != own_port);
                hints.send_if_modified(|h| foreign.fold(false, |noted, m| note_routing(m, h) | noted));
                routes.send_if_modified(|()| messages.iter().any(changes_host_routes));
                // A routing daemon can keep this socket readable for a long time.
                tokio::task::yield_now().await;
            }
            Ok(None) => ready.clear_ready(),
            Err(_) => {
                hints.send_modify(note_loss);
                routes.send_replace(());
            }
        }
    }
}

/// Restores both of Arctic's nftables tables as they were last written, and returns whether that succeeded.
///
/// This is urgent. Without the tables, packets of captured connections reach their real destinations, which do not know
/// those connections and reset them.
async fn put_back(sockets: Arc<Mutex<Sockets>>) -> bool {
    let (done, put_back) = oneshot::channel();
    // A separate thread is used so that its raised priority ends with it.
    thread::spawn(move || {
        // Some containers may not raise the priority. Restoring then takes longer, up to seconds on a busy host,
        // because the kernel walks all tracked connections.
        let _ = rustix::process::setpriority_process(None, -20);
        let sockets = lock(&sockets);
        done.send(sockets.tables.put_back(&sockets.netfilter))
    });
    put_back.await.unwrap_or(false)
}

/// Marks every part of the kernel state as possibly changed, after netlink notifications were lost (`ENOBUFS`).
fn note_loss(hints: &mut Hints) {
    hints.tables += 1;
    hints.policy += 1;
    hints.links += 1;
}

fn changes_elements(message: &Message) -> bool {
    [libc::NFT_MSG_NEWSETELEM, libc::NFT_MSG_DELSETELEM].contains(&i32::from(message.kind & 0xff))
}

/// Counts an nftables notification if it concerns Arctic's tables, and returns whether it does.
fn note_table(message: &Message, hints: &mut Hints) -> bool {
    let noted = nft::concerns_us(message);
    hints.tables += u64::from(noted);
    noted
}

/// Returns whether a notification may mean that the host's routes have changed. Changes of links and addresses count, because the
/// kernel deletes their IPv4 routes without a notification.
fn changes_host_routes(message: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    use RouteNetlinkMessage::{DelAddress, DelLink, DelRoute, NewLink, NewRoute};
    match &message.payload {
        NetlinkPayload::InnerMessage(NewRoute(route) | DelRoute(route)) => {
            route.header.protocol == RouteProtocol::Kernel || host_routes::parse(route).is_some()
        }
        NetlinkPayload::InnerMessage(NewLink(_) | DelLink(_) | DelAddress(_)) => true,
        _ => false,
    }
}

/// Counts an rtnetlink notification as a change if it concerns policy rules, Arctic's routing tables, links or
/// addresses, and returns whether it does.
fn note_routing(message: &NetlinkMessage<RouteNetlinkMessage>, hints: &mut Hints) -> bool {
    use RouteNetlinkMessage::{DelAddress, DelLink, DelRoute, DelRule, NewAddress, NewLink, NewRoute, NewRule};
    let NetlinkPayload::InnerMessage(change) = &message.payload else { return false };
    match change {
        NewRule(_) | DelRule(_) => hints.policy += 1,
        NewRoute(route) | DelRoute(route) if table_of(route).is_some_and(|t| POLICY_TABLES.contains(&t)) => {
            hints.policy += 1;
        }
        NewLink(link) | DelLink(link) if ingress::is_own_device(link) => return false,
        NewLink(_) | DelLink(_) | NewAddress(_) | DelAddress(_) => hints.links += 1,
        _ => return false,
    }
    true
}
