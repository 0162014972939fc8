//! Tells the sessions about this host's uplinks, and collects what their paths have measured.

use super::{Connection, Endpoint};
use arctic_core::model::{Mono, PeerId, SessionReport, Uplink};
use arctic_transport::{Role, noise::StaticKey};
use std::collections::BTreeMap;

impl Endpoint {
    /// Sets this host's uplinks, and the port on which it receives datagrams at their addresses.
    pub fn set_uplinks(&mut self, now: Mono, port: u16, uplinks: Vec<Uplink>) {
        for secured in self.connections.values_mut().filter_map(Connection::secured_mut) {
            secured.session.set_uplinks(now, port, &uplinks);
        }
        self.uplinks = (port, uplinks);
    }

    pub fn uplinks(&self) -> &[Uplink] {
        &self.uplinks.1
    }

    /// Describes the paths through this host's named uplinks, for each peer that has any.
    pub fn reports(&self, now: Mono) -> BTreeMap<PeerId, SessionReport> {
        let mut reports = BTreeMap::new();
        for connection in self.connections.values().filter(|c| !c.is_closing() && !self.is_upgraded(&c.key)) {
            if let Some(secured) = connection.secured().filter(|secured| secured.session.measures_uplinks()) {
                secured.session.report(now, &secured.routes, reports.entry(connection.peer).or_default());
            }
        }
        reports
    }

    /// Returns whether the preferred uplink of this host or of a peer is metered.
    pub fn prefers_metered(&self, key: &StaticKey) -> bool {
        let of_role = |role| self.connections.get(self.by_peer.get(&(*key, role))?)?.secured();
        [Role::Source, Role::Exit].into_iter().filter_map(of_role).any(|secured| secured.session.prefers_metered())
            || self.uplinks().iter().any(|uplink| uplink.is_preferred && uplink.is_metered)
    }

    /// Tests the uplinks that lead to a peer, so that the failure of one is noticed although no stream has data.
    pub fn probe_uplinks(&mut self, peer: PeerId) {
        let of_peer = self.connections.values_mut().filter(|connection| connection.peer == peer);
        of_peer.filter_map(Connection::secured_mut).for_each(|secured| secured.session.probe_paths());
    }

    /// Makes this endpoint behave like a release that supports only one path.
    #[cfg(test)]
    pub fn disable_multipath(&mut self) {
        self.identity.multipath = false;
    }
}
