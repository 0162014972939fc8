//! Resets the connections between peers that can never work again, because an address at one end is gone.
//!
//! The kernel cannot tell such a connection from one that waits out an outage, and would keep both for 15 minutes. A
//! connection counts as stranded only if there is evidence that the peer is now reached in another way.

use super::TlsStream;
use arctic_core::model::{PeerId, lock};
use arctic_host::env::UsageMeter;
use arctic_linux::sockets;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a connection's local address must have been replaced. A DHCP client may remove an address briefly.
const REPLACED_FOR: Duration = Duration::from_secs(3);
/// How long a connection must stay silent after its peer has been reached at another address.
const SILENT_FOR: Duration = Duration::from_secs(8);
/// The number of retransmits or probes that must go unanswered in that time.
const UNANSWERED_MIN: u8 = 3;

/// How a connection to a peer came about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// This agent dialled one of the peer's addresses.
    Direct,
    /// This agent took a reverse connection or went via a relay.
    Detour,
    /// The peer opened the connection, so its remote address may be that of a relay.
    Accepted,
}

struct Watched {
    tcp: Weak<TcpStream>,
    is_abandoned: Arc<AtomicBool>,
    peer: PeerId,
    origin: Origin,
    local: IpAddr,
    remote: SocketAddr,
    /// Since when the host has lacked the local address while it had a route to the peer.
    replaced_since: Option<Instant>,
    /// When the peer was reached at another address, and how many segments were unanswered by then.
    suspected: Option<(Instant, u8)>,
}

/// All connections of the `tcp` transport, whether they are idle or carry a flow.
pub(crate) struct Connections {
    mark: u32,
    usage: Arc<UsageMeter>,
    /// The connections that have been opened since the last check.
    added: Mutex<Vec<Watched>>,
}

impl Connections {
    pub fn new(mark: u32, usage: Arc<UsageMeter>) -> Self {
        Self { mark, usage, added: Mutex::default() }
    }

    /// Begins to check a connection, and to count it as traffic with the peer.
    pub fn watch(&self, stream: &mut TlsStream, peer: PeerId, origin: Origin) {
        let tcp = stream.tcp().clone();
        // This fails only if the connection has failed, which the next read reports.
        let (Ok(local), Ok(remote)) = (tcp.local_addr(), tcp.peer_addr()) else { return };
        let (local, remote) = (local.ip().to_canonical(), SocketAddr::new(remote.ip().to_canonical(), remote.port()));
        stream.usage = Some(self.usage.register(sockets::usage_collector(tcp.clone(), remote.ip(), peer)));
        let tcp = Arc::downgrade(&tcp);
        lock(&self.added).push(Watched {
            tcp,
            is_abandoned: stream.is_abandoned.clone(),
            peer,
            origin,
            local,
            remote,
            replaced_since: None,
            suspected: None,
        });
    }

    pub async fn run(self: Arc<Self>) {
        let mut watched = vec![];
        loop {
            sleep(CHECK_INTERVAL).await;
            let (now, added) = (Instant::now(), std::mem::take(&mut *lock(&self.added)));
            let dialled = added.iter().filter(|new| new.origin != Origin::Accepted);
            let reached = dialled.map(|new| (new.peer, (new.remote.ip(), new.origin))).collect();
            watched.extend(added);
            watched.retain(|connection: &Watched| connection.tcp.strong_count() > 0);
            self.check_local_addresses(now, &mut watched);
            watched.retain_mut(|connection| connection.check(now, &reached));
        }
    }

    /// Notes the connections whose local address has been replaced. A host that has no route to the peer is in an
    /// outage instead, and may get its address back.
    fn check_local_addresses(&self, now: Instant, watched: &mut [Watched]) {
        if watched.is_empty() {
            return;
        }
        let addresses = match sockets::local_addresses() {
            Ok(addresses) => addresses,
            Err(e) => return tracing::debug!("cannot list this host's addresses to check its connections: {e}"),
        };
        let mut has_route = BTreeMap::new();
        for Watched { local, remote, replaced_since, .. } in watched {
            let is_replaced = !addresses.contains(local)
                && !local.is_loopback()
                && *has_route.entry(remote.ip()).or_insert_with(|| sockets::has_route(*remote, self.mark));
            *replaced_since = is_replaced.then(|| replaced_since.unwrap_or(now));
        }
    }
}

impl Watched {
    /// Resets the connection if it is stranded, and returns whether it still has to be watched. `reached` tells where
    /// peers have been dialled since the last check.
    fn check(&mut self, now: Instant, reached: &BTreeMap<PeerId, (IpAddr, Origin)>) -> bool {
        let Some(tcp) = self.tcp.upgrade() else { return false };
        let cause = if self.replaced_since.is_some_and(|since| now - since >= REPLACED_FOR) {
            "this host no longer has its source address"
        } else if self.has_peer_moved(now, &tcp, reached.get(&self.peer)) {
            "the peer now responds only at another address"
        } else {
            return true;
        };
        tracing::debug!(peer = %self.peer, "reset the connection from {} to {}, because {cause}", self.local, self.remote);
        self.is_abandoned.store(true, SeqCst);
        // This fails only if the connection has already failed.
        let _ = sockets::abandon(&tcp);
        false
    }

    fn has_peer_moved(&mut self, now: Instant, tcp: &TcpStream, reached: Option<&(IpAddr, Origin)>) -> bool {
        let Some((since, unanswered_before)) = self.suspected else {
            if reached.is_some_and(|(at, by)| *at != self.remote.ip() && replaces(*by, self.origin)) {
                // An idle connection sends its next keepalive probe at once.
                self.suspected = sockets::probe_soon(tcp).and(sockets::unanswered(tcp)).ok().map(|count| (now, count));
            }
            return false;
        };
        let unanswered = sockets::unanswered(tcp).unwrap_or(0);
        if unanswered == 0 || sockets::last_acknowledged(tcp).is_ok_and(|ago| ago <= now - since) {
            self.suspected = None;
            let _ = sockets::set_wan_keepalive(tcp);
            return false;
        }
        now - since >= SILENT_FOR && unanswered.saturating_sub(unanswered_before) >= UNANSWERED_MIN
    }
}

/// Returns whether a new connection to another address suggests that an older one has lost its address. A detour around
/// a direct path does not, because that path may only be in an outage.
fn replaces(new: Origin, old: Origin) -> bool {
    matches!((new, old), (Origin::Direct, Origin::Direct | Origin::Detour) | (Origin::Detour, Origin::Detour))
}
