//! Reads the desired state of this host from the store.

use super::{CaptureSetting, Desired, held, report::log, status::Reconciler};
use arctic_cluster::{license::Entitlement, membership::site_record};
use arctic_core::{
    model::{PeerId, ServiceId, TcpCapture},
    routing::{Onward, Paths, SiteMap, is_default_route, is_single_address},
    wire::record::SiteRecord,
};
use arctic_host::{
    env::CutOff,
    kernel::{BoxFuture, Capture},
};
use arctic_store::{Guards, Revision, Store, StoreError};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};
use tokio::sync::watch;

/// The reason why the reconcilers must run another pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// The desired state may have changed since it was last read. If it has not, the reconcilers write nothing to the kernel.
    State,
    /// A full reconciler pass was requested, whether or not the desired state has changed.
    Asked,
}

/// A provider of the desired state that the reconcilers apply.
pub trait Source: Send + 'static {
    fn desired(&mut self) -> Result<Desired, StoreError>;
    /// Waits until the desired state should be read again.
    fn changed(&mut self) -> BoxFuture<'_, Change>;
    /// Returns whether a target has gone down or come back since `known` was read. Unlike reading, this is cheap.
    fn has_other_paths_than(&self, _known: &Desired) -> bool {
        false
    }
    /// Returns which site each network belongs to, as far as the cluster's records tell.
    fn sites(&self) -> Result<SiteMap, StoreError> {
        Ok(SiteMap::default())
    }
    /// Returns the networks that this host offers if their servers are to see the real addresses of remote clients.
    fn keeps_addresses_in(&self) -> Result<Option<Vec<IpNet>>, StoreError> {
        Ok(None)
    }
    /// Returns how this host captures TCP, if that had been decided when the desired state was last read.
    fn tcp_capture(&self) -> Option<TcpCapture> {
        Some(TcpCapture::Input)
    }
    /// Returns the fwmarks that services had when the agent last ran.
    fn marks(&self) -> BTreeMap<u32, ServiceId> {
        BTreeMap::new()
    }
    fn keep_marks(&self, _marks: BTreeMap<u32, ServiceId>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }
}

/// A provider of the desired state that reads it from this host's store and license.
pub struct StoreSource {
    store: Store,
    local: watch::Receiver<Option<PeerId>>,
    revision: watch::Receiver<Revision>,
    entitlement: watch::Receiver<Option<Arc<Entitlement>>>,
    addresses: watch::Receiver<BTreeMap<String, BTreeSet<IpAddr>>>,
    paths: watch::Receiver<Paths>,
    cut_off: watch::Receiver<CutOff>,
    tcp_capture: Option<TcpCapture>,
    capture: Option<Arc<CaptureSetting>>,
    guards: Option<Guards>,
    saved_holds: Vec<Capture>,
}

impl StoreSource {
    /// Creates a provider of the desired state that reads the store. `local` holds this peer's id, and while it is
    /// `None` the desired state is empty. `addresses` holds the IP addresses to which the host names of peer endpoints
    /// resolve, and each update of those addresses triggers a full reconciler pass.
    pub fn new(
        store: Store,
        local: watch::Receiver<Option<PeerId>>,
        entitlement: watch::Receiver<Option<Arc<Entitlement>>>,
        addresses: watch::Receiver<BTreeMap<String, BTreeSet<IpAddr>>>,
        paths: watch::Receiver<Paths>,
    ) -> Self {
        let cut_off = watch::Sender::default().subscribe();
        Self {
            revision: store.revision(),
            store,
            local,
            entitlement,
            addresses,
            paths,
            cut_off,
            tcp_capture: None,
            capture: None,
            guards: None,
            saved_holds: vec![],
        }
    }

    /// Makes the capture mode apply from the moment of its decision, even if it cannot be saved.
    pub fn with_capture(self, capture: Arc<CaptureSetting>) -> Self {
        Self { capture: Some(capture), ..self }
    }

    /// Applies the guards that were saved before the database was lost, until this host is a cluster member again.
    pub fn with_guards(self, guards: Option<Guards>, saved_holds: Vec<Capture>) -> Self {
        Self { saved_holds: if guards.is_some() { saved_holds } else { vec![] }, guards, ..self }
    }

    /// Makes each service pass over its targets in `cut_off` while it has another that works.
    pub fn with_cut_off(self, cut_off: watch::Receiver<CutOff>) -> Self {
        Self { cut_off, ..self }
    }
}

impl Source for StoreSource {
    fn desired(&mut self) -> Result<Desired, StoreError> {
        let revision = self.revision.borrow_and_update().0;
        let entitlement = self.entitlement.borrow_and_update().clone();
        let data_plane_runs = entitlement.as_ref().is_some_and(|e| e.data_plane_runs());
        let features = entitlement.map(|e| e.document.features().clone()).unwrap_or_default();
        let addresses = self.addresses.borrow_and_update().clone();
        let paths = self.paths.borrow_and_update().clone();
        let cut_off = self.cut_off.borrow_and_update().clone();
        let Some(local) = *self.local.borrow_and_update() else {
            return Ok(Desired {
                revision,
                saved_holds: self.saved_holds.clone(),
                ..self.guards.as_ref().map_or(Desired::idle(None), held::without_database)
            });
        };
        let mut desired =
            Desired { revision, data_plane_runs, features, addresses, paths, cut_off, ..Desired::idle(Some(local)) };
        let rows = self.store.read(|v| {
            desired.services = Onward::concerning(local, &v.services()?);
            desired.inline = v.inline_table(local, &desired.services)?;
            desired.pause = v.pause()?;
            desired.apply_options(local, v.service_options()?);
            let own = desired.services.iter().filter(|service| service.body.source_peer_id == local);
            for service in own.filter(|service| !service.body.fallback_peer_ids.is_empty()) {
                let sites =
                    service.body.targets().map(|target| site_record(v, target)).collect::<Result<Vec<_>, _>>()?;
                if follows_master(&sites) {
                    let masters = service.body.targets().zip(sites).filter(|(_, site)| site.is_master());
                    desired.masters.extend(masters.map(|(target, _)| (service.id, target)));
                }
            }
            desired.uplinks = v.uplinks()?.into_iter().map(|uplink| uplink.name).collect();
            let record = site_record(v, local)?;
            let offered = record.site.advertise.iter().filter(|net| record.keep_addresses && is_single_address(**net));
            desired.public_addresses.extend(offered.map(IpNet::addr));
            // Only the source peer claims that a route leads to a public address of this host, so an address is kept only if one
            // of this host's own endpoints has it.
            let endpoints = v.peer(local)?.map(|own| own.all_endpoints()).unwrap_or_default();
            desired.public_addresses.retain(|ip| endpoints.iter().any(|endpoint| endpoint.ip() == Some(*ip)));
            desired.own_networks = v.own_site()?.left_out;
            desired.policy = v.policy_in_force(local)?.map(Arc::new);
            v.yield_to_wider_offers(local, &mut desired.services, &desired.paths)?;
            desired.limits = v.delivery_limits(local, desired.policy.as_deref())?;
            (desired.inherited, desired.proofs) = (v.inherited(local)?, v.proofs()?);
            let rows = v.trusted_peers()?;
            let has_restricted = rows.iter().any(|row| row.peer_id.is_restricted());
            if desired.policy.is_some() || desired.limits.cluster_policy.is_some() || has_restricted {
                desired.limits.own_addresses.extend(endpoints.iter().filter_map(|endpoint| endpoint.ip()));
            }
            self.tcp_capture = v.tcp_capture()?;
            desired.services.extend(held::service(local, &v.dropped_networks(local)?));
            desired.contested = v.is_contested()?;
            Ok::<_, StoreError>(rows)
        })?;
        Ok(desired.with_peers(rows))
    }

    fn changed(&mut self) -> BoxFuture<'_, Change> {
        Box::pin(async move {
            tokio::select! {
                biased;
                () = change_of(&mut self.addresses) => Change::Asked,
                () = change_of(&mut self.local) => Change::State,
                () = change_of(&mut self.revision) => Change::State,
                () = change_of(&mut self.entitlement) => Change::State,
                () = change_of(&mut self.paths) => Change::State,
                () = change_of(&mut self.cut_off) => Change::State,
            }
        })
    }

    fn has_other_paths_than(&self, known: &Desired) -> bool {
        *self.paths.borrow() != known.paths || *self.cut_off.borrow() != known.cut_off
    }

    fn sites(&self) -> Result<SiteMap, StoreError> {
        let Some(local) = *self.local.borrow() else { return Ok(SiteMap::default()) };
        self.store.read(|v| arctic_cluster::membership::site_map(v, local))
    }

    fn keeps_addresses_in(&self) -> Result<Option<Vec<IpNet>>, StoreError> {
        let Some(local) = *self.local.borrow() else { return Ok(None) };
        let record = self.store.read(|v| site_record(v, local))?;
        let offered =
            record.site.advertise.into_iter().filter(|net| record.site.accept_routes && !is_default_route(*net));
        Ok(record.keep_addresses.then(|| offered.collect()))
    }

    fn tcp_capture(&self) -> Option<TcpCapture> {
        self.tcp_capture.or_else(|| self.capture.as_ref()?.unsaved())
    }

    fn marks(&self) -> BTreeMap<u32, ServiceId> {
        self.store.read(|v| v.marks()).unwrap_or_else(|e| {
            log!(
                warn,
                Reconciler::Firewall,
                format_args!("cannot read the saved fwmarks, so services will get new ones: {e}")
            );
            BTreeMap::new()
        })
    }

    fn keep_marks(&self, marks: BTreeMap<u32, ServiceId>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(self.store.write(move |tx| tx.set_marks(&marks)))
    }
}

/// Returns whether a service whose targets have these records must deliver through their master. A master stands only for its
/// own site, so it must not outrank a target elsewhere.
fn follows_master(targets: &[SiteRecord]) -> bool {
    let is_shared =
        |offer: &IpNet| !is_default_route(*offer) && targets.iter().all(|record| record.site.advertise.contains(offer));
    targets.iter().any(|record| record.keep_addresses && record.site.advertise.iter().any(is_shared))
}

/// Waits for the next change of a watch. It never returns if the sender has been dropped.
pub(super) async fn change_of<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offering(networks: &[&str]) -> SiteRecord {
        let mut record = SiteRecord { keep_addresses: true, ..SiteRecord::default() };
        record.site.advertise = networks.iter().map(|network| network.parse().unwrap()).collect();
        record
    }

    #[test]
    fn a_master_outranks_only_the_gateways_of_its_own_site() {
        let london = offering(&["10.71.1.0/24", "0.0.0.0/0"]);
        let tokyo = offering(&["10.71.2.0/24", "0.0.0.0/0"]);

        assert!(follows_master(&[london.clone(), london.clone()]));
        assert!(!follows_master(&[tokyo, london]));
    }
}
