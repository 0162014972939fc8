//! Takes each received datagram to its peer, each sent datagram to its path, and each change of a path to its readers.

use super::{Sessions, test_calls::Line};
use crate::{TunnelRefusal, stats::Refusal};
use arctic_core::model::{LocalPort, Path, PathChange, PathHealth, PeerId, Way, lock};
use arctic_core::wire::{inline::is_plain_message, test_call::TestPacket};
use arctic_linux::datagram::Buffers;
use arctic_transport::session::{Addressee, Reject, Transmit, addressee};
use std::{net::SocketAddr, sync::Arc, time::Duration};

/// Path changes are logged at level `info` at most once per interval, after a burst of `LOG_BURST`. The rest go to `debug`.
const LOG_INTERVAL: Duration = Duration::from_secs(2);
const LOG_BURST: u32 = 120;

impl Sessions {
    /// Handles what one read of a UDP socket has returned, and returns the number of datagrams that belong to sessions.
    ///
    /// If all are from one peer, this task decrypts them. Otherwise each goes to its peer's task, so that they run in parallel.
    pub(super) fn receive_batch(self: &Arc<Self>, port: LocalPort, buffers: &mut Buffers) -> u32 {
        let path = |Way { remote, local }, uplink| Path::Udp { uplink, local, port, remote };
        let (mut count, mut first, mut is_mixed) = (0, None, false);
        for (way, uplink, _, datagram) in buffers.arrivals() {
            match addressee(datagram) {
                Some(to) => (count, is_mixed) = (count + 1, is_mixed || *first.get_or_insert(to) != to),
                None if TestPacket::is_one(datagram) => {
                    self.receive_test_packet(Line::Direct { port, uplink, way }, datagram)
                }
                None if is_plain_message(datagram) => self.receive_plain(way, datagram),
                None => {}
            }
        }
        let own = buffers.arrivals().filter(|(.., datagram)| addressee(datagram).is_some());
        let own = own.map(|(way, uplink, ecn, datagram)| ((path(way, uplink), ecn), &*datagram));
        match first {
            Some(Addressee::Peer(number)) if !is_mixed => match self.numbered(number) {
                Some(driver) => driver.receive_and_pass(self, own),
                None => own.for_each(|((arrival, _), datagram)| self.reject(arrival, datagram, Reject::Index)),
            },
            _ => own.for_each(|((arrival, ecn), datagram)| self.receive(arrival, ecn, None, datagram)),
        }
        count
    }

    pub(super) fn receive_plain(&self, way: Way, datagram: &[u8]) {
        self.callees.get().inspect(|callees| (callees.receive_plain)(way, datagram));
    }

    /// Sends a datagram from the main port by plain routing, outside any session. What cannot be sent counts as packet loss.
    pub(crate) fn send_plain(&self, remote: SocketAddr, datagram: &[u8]) {
        let path = Path::Udp { uplink: None, local: None, port: LocalPort::Main, remote };
        let Some(socket) = self.sockets.get(LocalPort::Main) else { return };
        if let Err(e) = socket.send(None, Way::to(remote), path.into(), datagram, datagram.len()) {
            tracing::trace!("cannot send a datagram to {remote}: {e}");
        }
    }

    /// Hands a datagram to its peer's task. `sender` is set for a relayed or TCP path, and the datagram must then be from that
    /// peer.
    pub(super) fn receive(&self, arrival: Path, ecn: u8, sender: Option<PeerId>, datagram: &[u8]) {
        let is_sender = |peer| sender.is_none_or(|sender| sender == peer);
        let handle = || match addressee(datagram).ok_or(Reject::Malformed)? {
            Addressee::Peer(number) => {
                let driver = self.numbered(number).filter(|driver| is_sender(driver.id));
                driver.map(|driver| driver.enqueue((arrival, ecn), datagram)).ok_or(Reject::Index)
            }
            Addressee::Responder => {
                let initiation = lock(&self.responder).read(self.now(), arrival, datagram)?;
                let driver = self.with_key(initiation.key()).filter(|driver| is_sender(driver.id));
                driver.ok_or(Reject::Handshake)?.tell(|peer, now| peer.handle_initiation(now, arrival, initiation))
            }
        };
        if let Err(reject) = handle() {
            self.reject(arrival, datagram, reject);
        }
    }

    pub(super) fn reject(&self, arrival: Path, datagram: &[u8], reject: Reject) {
        let may_be_elsewhere = matches!(reject, Reject::Index | Reject::Seal | Reject::Elsewhere | Reject::Replay);
        if may_be_elsewhere && lock(&self.processes).pass_to_predecessors(arrival, datagram) {
            return;
        }
        let refusal = match reject {
            // Do not warn, because a new member's first handshake often arrives before this host has learned of that member.
            Reject::Handshake => {
                return self.counters.refuse_quietly(Refusal::Handshake, format_args!("over {arrival}"));
            }
            Reject::Busy => Refusal::Busy,
            Reject::Violation(_) => Refusal::Protocol,
            Reject::Seal | Reject::Replay | Reject::Mac => Refusal::Tunnel(TunnelRefusal::NotAuthentic),
            _ => return tracing::trace!("dropped a datagram on the path over {arrival}: {reject}"),
        };
        self.counters.refuse(refusal, format_args!("on the path over {arrival}: {reject}"));
    }

    /// Sends datagrams of `size` bytes each, the last of which may be shorter. It never waits, and what cannot be sent
    /// counts as packet loss.
    pub(super) fn send(self: &Arc<Self>, to: PeerId, transmit: Transmit, datagrams: &[u8], size: usize) {
        // A draining process opens no sockets or connections, and its relays now talk to the new process. So it asks the new
        // process to send what it cannot send itself.
        let is_delegated = || lock(&self.processes).pass_to_successor(to, transmit, datagrams.chunks(size));
        match transmit.path {
            Path::Udp { uplink, local, port, remote } => {
                let socket =
                    self.sockets.get(port).or_else(|| if is_delegated() { None } else { self.open_spare(port) });
                let way = Way { remote, local };
                lock(&self.meters).count_sent(uplink, remote, datagrams.len(), size);
                if let Some(Err(e)) = socket.map(|socket| socket.send(uplink, way, transmit, datagrams, size)) {
                    tracing::trace!("cannot send datagrams to {remote}: {e}");
                    if e.raw_os_error() == Some(libc::EMSGSIZE) {
                        self.existing(to).inspect(|driver| driver.handle_too_big(size));
                    }
                }
            }
            Path::Relayed { relay } => {
                if let Some(relay) = self.existing(relay).filter(|_| !is_delegated()) {
                    relay.tell(|relay, now| {
                        datagrams.chunks(size).for_each(|datagram| relay.relay(now, to, transmit.tos >> 2, datagram))
                    });
                }
            }
            Path::Tcp { connection } => {
                let known = self.connections.get(to, connection);
                if let Some(connection) =
                    known.or_else(|| if is_delegated() { None } else { self.dial(to, connection) })
                {
                    connection.send(datagrams.chunks(size));
                }
            }
        }
    }

    fn may_log(&self) -> bool {
        let (mut bucket, now) = (lock(&self.log_bucket), self.now());
        let has_credit = bucket.debt(now) <= LOG_BURST * LOG_INTERVAL;
        bucket.take(now, LOG_INTERVAL * u32::from(has_credit));
        has_credit
    }

    pub(super) fn announce(&self, change: PathChange) {
        let PathChange { peer, path, slot, health, is_preferred, reason } = change;
        let role = if is_preferred { "preferred path" } else { "path" };
        if self.may_log() {
            tracing::info!(%peer, uplink_slot = slot, "the {role} over {path} is {health}, because {reason}");
        } else {
            tracing::debug!(%peer, uplink_slot = slot, "the {role} over {path} is {health}, because {reason}");
        }
        if let Some(remote) = path.remote().filter(|_| health <= PathHealth::Degraded) {
            lock(&self.responder).add_proven(remote.ip());
            self.saved.learned.notify_one();
        }
        if !self.lifecycle.phase().is_retired() {
            self.callees
                .get()
                .and_then(|callees| callees.pools.upgrade())
                .inspect(|pools| pools.on_path_change(change));
            self.detours.on_path_change(change);
        }
    }
}
