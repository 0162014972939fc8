//! Resets the proxied connections that nothing can continue. All others outlast an outage, as they would without Arctic.

use crate::proxy::{ShortCuts, Source};
use arctic_core::model::{Endpoint, PeerId};
use arctic_linux::sockets;
use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

const INTERVAL: Duration = Duration::from_millis(250);
/// After this silence, the peer's host is asked whether its agent is still there.
const SUSPECT_AFTER: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The agent's port is also closed for a moment during a reload, so it must refuse again after this time.
const CONFIRM_AFTER: Duration = Duration::from_secs(1);
const OFFER_WITHIN: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(super) struct Departures {
    pub source: Arc<Source>,
    pub short_cuts: Arc<ShortCuts>,
}

impl Departures {
    /// Runs while this process may get proxied connections or still has some, which can be long after a reload.
    pub(crate) async fn watch(self) {
        loop {
            let forwarding = self.source.forwarding.borrow().clone();
            let is_serving = forwarding.inline.own.is_some() && !self.source.lifecycle.phase().is_retired();
            if !is_serving && !self.short_cuts.has_proxied() {
                return;
            }

            let mut checks = JoinSet::new();
            for (peer, address) in self.short_cuts.addresses_in_use() {
                if forwarding.inline.peers.get(&peer).is_some_and(|peer| !peer.addresses.contains(&address)) {
                    checks.spawn(self.clone().check_address(peer, address));
                } else if self.is_silent(peer) {
                    checks.spawn(self.clone().check_agent(peer, address));
                }
            }
            checks.join_all().await;
            sleep(INTERVAL).await;
        }
    }

    fn is_silent(&self, peer: PeerId) -> bool {
        let sessions = &self.source.sessions;
        // A draining process sends no challenges, so its session would not notice.
        if self.source.lifecycle.phase().is_retired() {
            sessions.watch(peer);
        }
        sessions.report(peer).is_some_and(|report| report.silent_for >= Some(SUSPECT_AFTER))
    }

    /// Looks for a machine to which a withdrawn address has floated. On the wire, that one would reset the connections. While no
    /// machine has the address, it may still return.
    async fn check_address(self, peer: PeerId, address: IpAddr) {
        let Some(port) = self.endpoints(peer).first().map(Endpoint::port) else { return };
        let failure = self.connect((address, port).into()).await.err();
        // A peer whose interface has just come up again responds before its offer has arrived.
        sleep(if failure.is_none() { OFFER_WITHIN } else { CONFIRM_AFTER }).await;

        let inline = self.source.forwarding.borrow().inline.peers.get(&peer).cloned();
        let is_withdrawn = inline.is_some_and(|peer| !peer.addresses.contains(&address));
        if is_withdrawn && failure.is_none_or(|e| e.kind() == io::ErrorKind::ConnectionRefused) {
            self.short_cuts.abandon(peer, address);
        }
    }

    fn endpoints(&self, peer: PeerId) -> Vec<Endpoint> {
        self.source.forwarding.borrow().peers.get(&peer).map(|path| path.endpoints.clone()).unwrap_or_default()
    }

    async fn check_agent(self, peer: PeerId, address: IpAddr) {
        let was_gone = self.is_gone(peer, address).await;
        sleep(CONFIRM_AFTER).await;
        if was_gone && self.is_gone(peer, address).await && self.is_silent(peer) {
            self.short_cuts.abandon(peer, address);
        }
    }

    /// Returns whether the machine at an address refuses connections to the agent, and the agent accepts none elsewhere.
    async fn is_gone(&self, peer: PeerId, address: IpAddr) -> bool {
        let endpoints = self.endpoints(peer);
        let Some(port) = endpoints.first().map(Endpoint::port) else { return false };
        let refusal = self.connect((address, port).into()).await.err();
        if refusal.is_none_or(|e| e.kind() != io::ErrorKind::ConnectionRefused) {
            return false;
        }

        let others = endpoints.iter().filter_map(|endpoint| Some((endpoint.ip()?, endpoint.port())));
        for other in Vec::from_iter(others.filter(|other| *other != (address, port))) {
            if self.connect(other.into()).await.is_ok() {
                return false;
            }
        }
        true
    }

    async fn connect(&self, api: SocketAddr) -> io::Result<()> {
        let mark = self.source.sessions.sockets.mark;
        timeout(CONNECT_TIMEOUT, sockets::connect_wan(api, mark)).await?.map(drop)
    }
}
