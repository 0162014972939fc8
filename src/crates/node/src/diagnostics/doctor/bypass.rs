//! Finds traffic that leaves this target peer unencrypted although this host has an Arctic route for its destination.

use super::Doctor;
use arctic_core::{
    model::{Check, Finding, Service},
    routing::bypasses,
};

const MAX_FINDINGS: usize = 10;

impl Doctor {
    /// Reports traffic that bypasses one of this host's Arctic routes. Such traffic arrives from another peer, and
    /// leaves this host by ordinary IP routing although the Arctic route covers its destination. `services` are all
    /// services in the cluster.
    pub(crate) async fn bypass_checks(&self, services: &[Service]) -> Vec<Check> {
        let Some(own) = self.local.identity().map(|identity| identity.peer_id) else { return vec![] };
        let attached = match self.kernel.read_host().await {
            Ok(host) => host.networks(),
            Err(e) => return vec![Check::skipped("route.bypassed", e.to_string())],
        };
        let services = &arctic_core::routing::Onward::concerning(own, services);
        let incoming = services.iter().filter(|service| service.body.targets().any(|target| target == own));
        incoming
            .flat_map(|service| bypasses(&service.body, own, services))
            .filter(|bypass| !attached.iter().any(|network| network.contains(&bypass.network)))
            .take(MAX_FINDINGS)
            .map(|bypass| Finding::new("route.bypassed", bypass.effect("this host"), bypass.advice("this host")).into())
            .collect()
    }
}
