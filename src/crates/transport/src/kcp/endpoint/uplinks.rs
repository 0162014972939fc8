//! Tells the sessions about this host's uplinks, and collects what their paths have measured.

use super::{Connection, Endpoint};
use arctic_core::model::{Mono, UPLINKS_MAX, Uplink, UplinkPaths};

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

    /// Returns the figures of each uplink, by slot.
    pub fn measure_uplinks(&self, now: Mono) -> [UplinkPaths; UPLINKS_MAX] {
        let mut uplinks = Default::default();
        for secured in self.connections.values().filter_map(Connection::secured) {
            secured.session.measure_uplinks(now, &mut uplinks);
        }
        uplinks
    }

    /// Tests the uplinks that are in use, so that the failure of one is noticed although no stream has data.
    pub fn probe_uplinks(&mut self) {
        self.connections.values_mut().filter_map(Connection::secured_mut).for_each(|s| s.session.probe_paths());
    }

    /// Makes this endpoint behave like a release that supports only one path.
    #[cfg(test)]
    pub fn disable_multipath(&mut self) {
        self.identity.multipath = false;
    }
}
