//! Resets the connections between peers that cannot go on, because an address or an uplink at one end is gone.
//!
//! The kernel cannot tell such a connection from one that waits out an outage, and would keep both for 15 minutes. A
//! connection counts as dead only if there is evidence that the peer is now reached in another way. Both ends
//! get that evidence from their session, because a reset would not arrive.

use super::TlsStream;
use arctic_core::model::{CollectMap, InterfaceId, Path, PathHealth, PathReport, PeerId, SessionReport, lock};
use arctic_host::env::UsageMeter;
use arctic_linux::{egress, sockets};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, OnceLock, Weak},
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
/// The number of retransmits or probes that must go unanswered within `SILENT_FOR`, unless the session has left the path too.
const UNANSWERED_MIN: u8 = 3;
/// The silence after which a connection that has just sent data gets a keepalive probe, and for how long it counts as such.
const PROBE_AFTER_DATA: Duration = Duration::from_secs(5);
const ACTIVE_FOR: Duration = Duration::from_secs(8);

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

/// The remote address and the uplink of a connection, and how it came about.
type Arrival = (IpAddr, Option<InterfaceId>, Origin);

struct Watched {
    tcp: Weak<TcpStream>,
    peer: PeerId,
    origin: Origin,
    local: IpAddr,
    remote: SocketAddr,
    uplink: Option<InterfaceId>,
    /// The session's path that corresponds to this connection: the one with the same uplink and remote address, or else the
    /// relayed path that the session preferred.
    twin: Option<PathReport>,
    /// Whether the session had replaced that path at the last check.
    is_left_behind: bool,
    /// Since when the host has lacked the local address while it had a route to the peer.
    replaced_since: Option<Instant>,
    /// When the peer was reached at another address, and how many segments were unanswered by then.
    suspected: Option<(Instant, u8)>,
    /// The bytes that the peer has acknowledged, and when they last grew, unless that was long ago.
    acknowledged_bytes: u64,
    active_at: Option<Instant>,
}

type ReadSession = Box<dyn Fn(PeerId) -> Option<SessionReport> + Send + Sync>;

/// All connections of the `tcp` transport, whether they are idle or carry a flow.
pub(crate) struct Connections {
    mark: u32,
    usage: Arc<UsageMeter>,
    /// The connections that have been opened since the last check.
    added: Mutex<Vec<Watched>>,
    watched: Mutex<Vec<Watched>>,
    pub(super) sessions: OnceLock<ReadSession>,
}

impl Connections {
    pub(crate) fn new(mark: u32, usage: Arc<UsageMeter>) -> Self {
        Self { mark, usage, added: Mutex::default(), watched: Mutex::default(), sessions: OnceLock::new() }
    }

    pub(super) fn session(&self, peer: PeerId) -> Option<SessionReport> {
        self.sessions.get()?(peer)
    }

    /// Begins to check a connection, and to count it as traffic with the peer.
    pub(crate) fn watch(&self, stream: &mut TlsStream, peer: PeerId, origin: Origin) {
        let tcp = stream.tcp().clone();
        // This fails only if the connection has failed, which the next read reports.
        let (Ok(local), Ok(remote)) = (tcp.local_addr(), tcp.peer_addr()) else { return };
        let (local, remote) = (local.ip().to_canonical(), SocketAddr::new(remote.ip().to_canonical(), remote.port()));
        stream.usage = Some(self.usage.register(sockets::usage_collector(tcp.clone(), remote.ip(), peer)));
        let mut watched = Watched {
            tcp: Arc::downgrade(&tcp),
            peer,
            origin,
            local,
            remote,
            uplink: egress::uplink_of(&tcp),
            twin: None,
            is_left_behind: false,
            replaced_since: None,
            suspected: None,
            acknowledged_bytes: sockets::acknowledged_bytes(&tcp).unwrap_or(0),
            active_at: None,
        };
        watched.compare_with(&self.session(peer).unwrap_or_default());
        lock(&self.added).push(watched);
    }

    /// Returns the peers that have connections, each with whether one of those has stalled.
    pub(crate) fn peers(&self) -> BTreeMap<PeerId, bool> {
        let mut peers = BTreeMap::new();
        for connection in lock(&self.watched).iter().chain(&*lock(&self.added)) {
            let Some(tcp) = connection.tcp.upgrade() else { continue };
            *peers.entry(connection.peer).or_default() |= sockets::unanswered(&tcp).is_ok_and(|count| count > 0);
        }
        peers
    }

    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let mut watched = lock(&self.watched);
            let (now, added) = (Instant::now(), std::mem::take(&mut *lock(&self.added)));
            let reached = added.iter().map(|new| (new.pool(), new.arrival())).collect_map();
            watched.extend(added);
            watched.retain(|connection: &Watched| connection.tcp.strong_count() > 0);
            self.check_local_addresses(now, &mut watched);
            let mut reports = BTreeMap::new();
            watched.retain_mut(|connection| {
                let report =
                    reports.entry(connection.peer).or_insert_with_key(|peer| self.session(*peer).unwrap_or_default());
                connection.check(now, reached.get(&connection.pool()), report)
            });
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
    /// Identifies the connection's pool by its peer, and by whether that peer opened the connection.
    fn pool(&self) -> (PeerId, bool) {
        (self.peer, self.origin == Origin::Accepted)
    }

    fn arrival(&self) -> Arrival {
        (self.remote.ip(), self.uplink, self.origin)
    }

    /// Records whether the session has abandoned this connection's path for a direct path, or for another relay if the
    /// connection is relayed.
    fn compare_with(&mut self, report: &SessionReport) {
        let working = || report.paths.iter().filter(|known| known.health != PathHealth::Down);
        let same = working().find(|known| {
            matches!(known.path, Path::Udp { uplink, remote, .. } if remote.ip() == self.remote.ip() && (uplink.is_none() || uplink == self.uplink))
        });
        let preferred = report.preferred().filter(|preferred| !preferred.path.is_tcp());
        let relayed = preferred.filter(|preferred| preferred.path.remote().is_none() && self.origin != Origin::Direct);
        self.twin = same.copied().or(self.twin).or(relayed.copied());
        self.is_left_behind = self.twin.zip(preferred).is_some_and(|(twin, now)| match twin.path {
            Path::Udp { .. } => same.is_none() && now.path.remote().is_some(),
            relay => now.path.remote().is_none() && working().all(|known| known.path != relay),
        });
    }

    /// Rebinds the connection if its uplink has a new interface. A PPP link gets one at each login, often with its old address.
    fn follow_interface(&mut self, tcp: &TcpStream, report: &SessionReport) {
        let Some(slot) = self.twin.and_then(|twin| twin.slot) else { return };
        let current = report.paths.iter().find(|known| known.slot == Some(slot) && known.health != PathHealth::Down);
        if let Some(Path::Udp { uplink: uplink @ Some(_), .. }) = current.map(|known| known.path)
            && uplink != self.uplink
            && egress::bind(tcp, uplink).is_ok()
        {
            self.uplink = uplink;
        }
    }

    /// Returns whether a new connection suggests that this one has lost its path. A detour around a direct path does
    /// not, because that path may only be in an outage.
    fn is_replaced_by(&self, &(remote, uplink, origin): &Arrival, report: &SessionReport) -> bool {
        (remote, uplink) != (self.remote.ip(), self.uplink)
            && match origin {
                Origin::Direct => true,
                Origin::Detour => self.origin == Origin::Detour,
                Origin::Accepted => report.preferred().is_some_and(|preferred| preferred.path.remote().is_some()),
            }
    }

    /// Resets the connection if it is dead, and returns whether it still has to be watched. `reached` is the newest
    /// connection that its pool has opened since the last check.
    fn check(&mut self, now: Instant, reached: Option<&Arrival>, report: &SessionReport) -> bool {
        let Some(tcp) = self.tcp.upgrade() else { return false };
        self.follow_interface(&tcp, report);
        self.probe_after_data(now, &tcp);
        let cause = if self.replaced_since.is_some_and(|since| now - since >= REPLACED_FOR) {
            "this host no longer has its source address"
        } else if self.has_peer_moved(now, &tcp, reached, report) {
            "the peer now responds only at another address or through another uplink"
        } else {
            return true;
        };
        tracing::debug!(peer = %self.peer, "reset the connection from {} to {}, because {cause}", self.local, self.remote);
        // This fails only if the connection has already failed.
        let _ = sockets::abandon(&tcp);
        false
    }

    /// Brings the first keepalive probe after a request forward. A firewall that has lost the connection, as masquerading does
    /// when its interface restarts, drops the response until this end sends again.
    ///
    /// Only the end that has dialled does so. That firewall may answer a probe of the other end with a reset.
    fn probe_after_data(&mut self, now: Instant, tcp: &TcpStream) {
        if self.origin != Origin::Direct {
            return;
        }
        let Some(bytes) = sockets::acknowledged_bytes(tcp).ok().filter(|_| self.suspected.is_none()) else { return };
        let is_over =
            |at: &mut Instant| now - *at >= ACTIVE_FOR && sockets::unanswered(tcp).is_ok_and(|count| count == 0);
        let silence = if std::mem::replace(&mut self.acknowledged_bytes, bytes) != bytes {
            self.active_at = Some(now);
            PROBE_AFTER_DATA
        } else if self.active_at.take_if(is_over).is_some() {
            sockets::KEEPALIVE
        } else {
            return;
        };
        // This fails only if the connection has failed, which the next read reports.
        let _ = sockets::set_keepalive_time(tcp, silence);
    }

    fn has_peer_moved(
        &mut self,
        now: Instant,
        tcp: &TcpStream,
        reached: Option<&Arrival>,
        report: &SessionReport,
    ) -> bool {
        let was_left_behind = self.is_left_behind;
        self.compare_with(report);
        let Some((since, unanswered_before)) = self.suspected else {
            // A path may have failed only for UDP. So test the connection once when the session leaves its path, and later only
            // if it stalls.
            let is_doubtful =
                self.is_left_behind && (!was_left_behind || sockets::unanswered(tcp).is_ok_and(|count| count > 0));
            if is_doubtful || reached.is_some_and(|new| self.is_replaced_by(new, report)) {
                // Make an idle connection send keepalive probes now, so that it shows whether the peer still responds on it.
                self.suspected = sockets::probe_soon(tcp).and(sockets::unanswered(tcp)).ok().map(|count| (now, count));
            }
            return false;
        };
        let unanswered = sockets::unanswered(tcp).unwrap_or(0);
        let is_outage = was_left_behind && !self.is_left_behind;
        if is_outage || unanswered == 0 || sockets::last_acknowledged(tcp).is_ok_and(|ago| ago <= now - since) {
            self.suspected = None;
            let _ = sockets::set_wan_keepalive(tcp);
            return false;
        }
        now - since >= SILENT_FOR
            && (self.is_left_behind || unanswered.saturating_sub(unanswered_before) >= UNANSWERED_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::LocalPort;

    const PEER: [u8; 4] = [192, 0, 2, 1];

    fn udp(uplink: InterfaceId, remote: [u8; 4]) -> Path {
        Path::Udp { uplink: Some(uplink), local: None, port: LocalPort::Main, remote: (remote, 51840).into() }
    }

    /// Returns a connection with `PEER` by uplink 1.
    fn watched(origin: Origin) -> Watched {
        Watched {
            tcp: Weak::new(),
            peer: PeerId::from_bytes([1; 16]),
            origin,
            local: [10, 0, 0, 1].into(),
            remote: (PEER, 4000).into(),
            uplink: Some(1),
            twin: None,
            is_left_behind: false,
            replaced_since: None,
            suspected: None,
            acknowledged_bytes: 0,
            active_at: None,
        }
    }

    /// Returns the verdict on an accepted connection, after the session's working paths have changed.
    fn is_left_behind(before: Path, after: &[Path]) -> bool {
        let mut connection = watched(Origin::Accepted);
        for paths in [&[before], after] {
            let up = |&path| PathReport {
                path,
                slot: None,
                health: PathHealth::Up,
                degradation: None,
                is_active: true,
                is_metered: false,
                round_trip: Duration::ZERO,
                min_round_trip: Duration::ZERO,
                mtu: 1200,
            };
            connection.compare_with(&SessionReport { paths: paths.iter().map(up).collect(), ..Default::default() });
        }
        connection.is_left_behind
    }

    #[tokio::test]
    async fn only_the_end_that_has_dialled_probes_soon_after_its_data() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let usual = sockets::KEEPALIVE;
        for (origin, silence) in
            [(Origin::Direct, PROBE_AFTER_DATA), (Origin::Accepted, usual), (Origin::Detour, usual)]
        {
            // The acknowledged SYN counts as data.
            let tcp = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            sockets::set_wan_keepalive(&tcp).unwrap();
            let keepalive = || socket2::SockRef::from(&tcp).tcp_keepalive_time().unwrap();
            let (mut connection, now) = (watched(origin), Instant::now());

            connection.probe_after_data(now, &tcp);
            assert_eq!(keepalive(), silence, "{origin:?}");
            connection.probe_after_data(now + ACTIVE_FOR, &tcp);
            assert_eq!(keepalive(), usual, "{origin:?}");
        }
    }

    #[test]
    fn a_connection_is_left_behind_by_a_failover_but_not_by_an_outage() {
        let (own, relay) = (udp(1, PEER), |n| Path::Relayed { relay: PeerId::from_bytes([n; 16]) });
        assert!(is_left_behind(own, &[udp(2, PEER)]));
        assert!(is_left_behind(own, &[udp(1, [192, 0, 2, 2])]));
        assert!(is_left_behind(relay(2), &[relay(3)]));
        for after in [&[][..], &[udp(2, PEER), own], &[relay(2)], &[Path::Tcp { connection: 0 }]] {
            assert!(!is_left_behind(own, after), "{after:?}");
        }
        assert!(!is_left_behind(relay(2), &[udp(1, [192, 0, 2, 2])]));
    }
}
