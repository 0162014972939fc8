//! Resets the proxied connections that nothing can continue. All others outlast an outage, as they would without Arctic.

use crate::proxy::{ShortCuts, Source};
use arctic_core::{model::PeerId, routing::InlineTable};
use arctic_linux::{conntrack::Tuple, sockets};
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

#[derive(Clone)]
pub(super) struct Departures {
    pub source: Arc<Source>,
    pub short_cuts: Arc<ShortCuts>,
}

/// Returns whether one of a connection's addresses has left its server. It may have floated to another machine, which would
/// reset the connection on the wire.
fn is_withdrawn(table: &InlineTable, peer: PeerId, arriving: Tuple) -> bool {
    table.own.as_ref().is_some_and(|own| own.with_local(arriving.dest.ip()).is_none())
        || table.peers.get(&peer).is_some_and(|peer| !peer.addresses.contains(&arriving.source.ip()))
}

impl Departures {
    /// Runs while this process may get proxied connections or still has some, which can be long after a reload.
    pub async fn watch(self) {
        loop {
            let forwarding = self.source.forwarding.borrow().clone();
            let is_serving = forwarding.inline.own.is_some() && !self.source.lifecycle.phase().is_retired();
            if !is_serving && !self.short_cuts.has_proxied() {
                return;
            }

            self.short_cuts.abandon_withdrawn(|peer, arriving| is_withdrawn(&forwarding.inline, peer, arriving));
            let in_use = self.short_cuts.addresses_in_use().into_iter().filter(|(peer, _)| self.is_silent(*peer));
            JoinSet::from_iter(in_use.map(|(peer, address)| self.clone().check(peer, address))).join_all().await;
            sleep(INTERVAL).await;
        }
    }

    fn is_silent(&self, peer: PeerId) -> bool {
        let sessions = &self.source.protocols.sessions;
        // A draining process sends no challenges, so its session would not notice.
        if self.source.lifecycle.phase().is_retired() {
            sessions.watch(peer);
        }
        sessions.report(peer).is_some_and(|report| report.silent_for >= Some(SUSPECT_AFTER))
    }

    async fn check(self, peer: PeerId, address: IpAddr) {
        let was_gone = self.is_gone(peer, address).await;
        sleep(CONFIRM_AFTER).await;
        if was_gone && self.is_gone(peer, address).await && self.is_silent(peer) {
            self.short_cuts.abandon(peer, address);
        }
    }

    /// Returns whether the machine at an address refuses connections to the agent, and the agent accepts none elsewhere.
    async fn is_gone(&self, peer: PeerId, address: IpAddr) -> bool {
        let endpoints = self.source.forwarding.borrow().peers.get(&peer).map(|path| path.endpoints.clone());
        let Some(port) = endpoints.iter().flatten().next().map(|endpoint| endpoint.port()) else { return false };
        let refusal = self.connect((address, port).into()).await.err();
        if refusal.is_none_or(|e| e.kind() != io::ErrorKind::ConnectionRefused) {
            return false;
        }

        let others = endpoints.iter().flatten().filter_map(|endpoint| Some((endpoint.ip()?, endpoint.port())));
        for other in Vec::from_iter(others.filter(|other| *other != (address, port))) {
            if self.connect(other.into()).await.is_ok() {
                return false;
            }
        }
        true
    }

    async fn connect(&self, api: SocketAddr) -> io::Result<()> {
        let mark = self.source.protocols.sessions.sockets.mark;
        timeout(CONNECT_TIMEOUT, sockets::connect_wan(api, mark)).await?.map(drop)
    }
}
