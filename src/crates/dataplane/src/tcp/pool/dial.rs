//! Opens the connections of a pool, at the address and by the uplink that the session with the peer prefers.

use super::{DialError, Target, UNANSWERED_TIMEOUT};
use crate::{
    addresses::{HEAD_START, distinct, resolve_by},
    tcp::{Origin, TlsStream, tls},
};
use arctic_core::{
    model::{InterfaceId, Path, PathHealth, lock},
    routing::PeerPath,
};
use arctic_host::race::first;
use arctic_linux::{egress, net, ports, sockets};
use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

/// How often a refused connection is retried while the target peer may be reloading.
const RESTART_RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// The address and the uplink that a new connection tries first.
#[derive(Default)]
pub(super) struct Course {
    remote: Option<IpAddr>,
    uplink: Option<InterfaceId>,
    /// Counts the renewals of the pool, such as after a change of address. Older connections are not reused.
    pub generation: u64,
}

impl Target {
    /// Makes new connections use the address and uplink of the session's preferred path, or the host's preferred uplink if that
    /// path is not direct. A change replaces the pool's connections.
    pub(super) fn follow_session(&self) {
        let report = self.connections.session(self.peer).unwrap_or_default();
        let of_host = self.egress.borrow().links.iter().flatten().next().map(|link| link.index);
        let mut course = lock(&self.course);
        let (remote, uplink) = match report.preferred().map(|preferred| preferred.path) {
            Some(Path::Udp { remote, uplink, .. }) => (Some(remote.ip()), uplink),
            _ => (course.remote, of_host),
        };
        // The session moves to a backup uplink even for a short pause. Keep the TCP connections while the session's path over
        // their uplink is still up.
        let mut sound = report.paths.iter().filter(|known| known.health == PathHealth::Up);
        if uplink != of_host && course.uplink == of_host && sound.any(|known| matches!(known.path, Path::Udp { uplink, remote, .. } if uplink == of_host && Some(remote.ip()) == course.remote)) {
            return;
        }
        // Compare with the last working address only if uplinks are named. Otherwise the session's first path may use another
        // address than the existing connections, although the peer has not moved.
        let before = course.remote.or(self.last_good().map(|addr| addr.ip()).filter(|_| report.is_bonded));
        let has_moved = remote.zip(before).is_some_and(|(now, before)| now != before);
        let has_changed = has_moved || uplink != course.uplink;
        course.remote = remote;
        course.uplink = uplink;
        drop(course);
        if has_changed {
            lock(&self.last_good).take_if(|_| has_moved);
            self.renew();
        }
    }

    /// Keeps new flows off all present connections, and restarts the attempts that are in progress.
    pub(crate) fn renew(&self) {
        lock(&self.course).generation += 1;
        self.answered.store(true, Relaxed);
        self.path.send_modify(|_| ());
        self.discard_idle();
    }

    pub(super) async fn dial(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        if let Some(stream) = self.dial_known_detour().await {
            return Ok(stream);
        }
        // Keep checking for a relay or reverse connection while dialling. A new process learns only after a moment that the peer
        // is behind NAT, where its addresses would just time out.
        let late_detour = async {
            loop {
                sleep(HEAD_START).await;
                if self.detours.has_detour(self.peer) {
                    return self.dial_around().await;
                }
            }
        };
        let dialled = tokio::select! {
            biased;
            dialled = self.dial_addresses() => dialled,
            Some(stream) = late_detour => Ok(stream),
        };
        match dialled {
            Err(e @ (DialError::Connect { .. } | DialError::NoAddress)) => self.dial_around().await.ok_or(e),
            dialled => dialled,
        }
    }

    async fn dial_known_detour(&self) -> Option<TlsStream> {
        if self.detours.serves(self.peer) { self.dial_around().await } else { None }
    }

    /// Connects via a reverse connection or a relay.
    async fn dial_around(&self) -> Option<TlsStream> {
        let connected = within(2 * self.timing.peer_connect, self.detours.connect(self.peer)).await;
        let tcp = connected.and_then(net::tcp_of).ok()?;
        self.secure(tcp.peer_addr().ok()?, tcp, Origin::Detour).await.ok()
    }

    /// Connects to whichever address completes the TLS handshake first. A TCP handshake is not enough, because another
    /// program may listen at an address.
    async fn dial_addresses(self: &Arc<Self>) -> Result<TlsStream, DialError> {
        let mut path = self.path.subscribe();
        loop {
            let attempt = |addr| {
                let target = self.clone();
                async move { Ok((addr, target.connect(addr).await?)) }
            };
            let connecting = async { first(self.addresses().await, HEAD_START, attempt).await };
            tokio::select! {
                biased;
                connected = connecting => {
                    let (addr, stream) = connected.unwrap_or(Err(DialError::NoAddress))?;
                    *lock(&self.last_good) = Some((addr, None));
                    return Ok(stream);
                }
                Ok(()) = path.changed() => {}
            }
            if let Some(stream) = self.dial_known_detour().await {
                return Ok(stream);
            }
        }
    }

    /// Connects by whichever uplink completes the TLS handshake first. An uplink behind a captive portal never completes it.
    async fn connect(self: &Arc<Self>, addr: SocketAddr) -> Result<TlsStream, DialError> {
        let (mut uplinks, preferred) = (self.egress.borrow().interfaces_to(addr.ip()), lock(&self.course).uplink);
        if let [only] = uplinks[..] {
            return self.connect_by(addr, only).await;
        }
        uplinks.sort_by_key(|uplink| *uplink != preferred);
        let attempt = |(rank, uplink)| {
            let target = self.clone();
            async move {
                let mut stream = target.connect_by(addr, uplink).await?;
                // Do not reuse a connection over a less preferred uplink, or one lost handshake would keep later flows there.
                stream.generation.take_if(|_| rank > 0);
                Ok(stream)
            }
        };
        let head_start = egress::HEAD_START + 2 * lock(&self.ready).round_trip.unwrap_or_default();
        let connected = first(uplinks.into_iter().enumerate(), head_start, attempt).await;
        connected.unwrap_or_else(|| Err(DialError::Connect { addr, source: egress::no_uplink() }))
    }

    async fn connect_by(&self, addr: SocketAddr, uplink: Option<InterfaceId>) -> Result<TlsStream, DialError> {
        loop {
            match within(self.timing.peer_connect, egress::connect_wan(addr, self.mark, uplink)).await {
                Ok(tcp) => return self.secure(addr, tcp, Origin::Direct).await,
                Err(e) if e.kind() == io::ErrorKind::ConnectionRefused && self.may_be_replaced(addr) => {
                    sleep(RESTART_RETRY_INTERVAL).await;
                }
                Err(source) if ports::are_exhausted(&source) => return Err(DialError::NoPort { addr }),
                Err(source) => return Err(DialError::Connect { addr, source }),
            }
        }
    }

    /// Returns whether a refused connection may be due to a reload or restart, during which the last working address
    /// briefly has no listener.
    fn may_be_replaced(&self, addr: SocketAddr) -> bool {
        let mut last_good = lock(&self.last_good);
        let Some((_, refuses_since)) = last_good.as_mut().filter(|(good, _)| *good == addr) else { return false };
        refuses_since.get_or_insert_with(Instant::now).elapsed() < self.timing.replacement
    }

    /// Returns the addresses to try: the last one that worked, then each endpoint at the stream port, then each
    /// endpoint at the API port, which also accepts streams. The session's address counts as the first endpoint.
    async fn addresses(&self) -> Vec<SocketAddr> {
        let PeerPath { endpoints, data_ports, .. } = &self.path.borrow().clone();
        let mut found = resolve_by(endpoints, &self.egress).await;
        if let Some(preferred) = lock(&self.course).remote {
            // Add the session's address only if the peer has endpoints. Otherwise it is that of a NAT, which accepts no
            // connections.
            found.extend(endpoints.first().map(|endpoint| (preferred, endpoint.port())));
            found.sort_by_key(|(ip, _)| *ip != preferred);
        }
        let own = found.iter().map(|(ip, _)| SocketAddr::new(*ip, data_ports.tproxy));
        distinct(self.last_good().into_iter().chain(own).chain(found.iter().copied().map(SocketAddr::from)))
    }

    async fn secure(&self, addr: SocketAddr, mut tcp: TcpStream, origin: Origin) -> Result<TlsStream, DialError> {
        let generation = lock(&self.course).generation;
        let handshake = async {
            sockets::set_user_timeout(&tcp, Some(UNANSWERED_TIMEOUT))?;
            tls::connect(self.tls.clone(), &mut tcp).await
        };
        let secured = within(self.timing.handshake, handshake).await;
        let secured = secured.map_err(|source| DialError::Handshake { addr, source })?;
        // From now on, dropping the socket resets it, unless the stream ends cleanly.
        sockets::set_reset_on_drop(&tcp, true).map_err(|source| DialError::Connect { addr, source })?;
        let mut stream = TlsStream::new(tcp, secured);
        stream.generation = Some(generation);
        self.connections.watch(&mut stream, self.peer, origin);
        if let Ok(Some(round_trip)) = sockets::shortest_round_trip(stream.tcp()) {
            lock(&self.ready).round_trip = Some(round_trip);
        }
        Ok(stream)
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
