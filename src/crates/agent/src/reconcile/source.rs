//! Reads the desired state of this host from the store.

use super::{CaptureSetting, Desired, adaptation::Wishes, held, report::log, status::Reconciler};
use crate::store::{Guards, Revision, Store, StoreError, has_session};
use arctic_cluster::license::Entitlement;
use arctic_core::{
    model::{PeerId, ServiceId, TcpCapture},
    routing::{ClassTable, DeliveryLimits, Onward, Paths, SiteMap, is_default_route},
};
use arctic_host::{env::CutOff, kernel::BoxFuture};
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
    /// The desired state may have changed since it was last read. If it has not, the reconcilers write nothing to the
    /// kernel.
    State,
    /// A full reconciler pass was requested, whether or not the desired state has changed.
    Asked,
}

/// A provider of the desired state that the reconcilers apply.
pub trait Source: Send + 'static {
    fn desired(&mut self) -> Result<Desired, StoreError>;
    /// Waits until the desired state should be read again.
    fn changed(&mut self) -> BoxFuture<'_, Change>;
    /// Returns which site each network belongs to, as far as the cluster's records tell.
    fn sites(&self) -> Result<SiteMap, StoreError> {
        Ok(SiteMap::default())
    }
    /// Returns what limits deliveries besides the policy in the last desired state.
    fn limits(&self) -> DeliveryLimits {
        DeliveryLimits::default()
    }
    /// Returns the networks that this host offers, if it keeps the addresses of their clients.
    fn keeps_addresses_in(&self) -> Result<Option<Vec<IpNet>>, StoreError> {
        Ok(None)
    }
    /// Returns the peers of the last desired state that have no session.
    fn released_peers(&self) -> BTreeSet<PeerId> {
        BTreeSet::new()
    }
    /// Returns the classes of the services in the last desired state.
    fn classes(&self) -> ClassTable {
        ClassTable::default()
    }
    #[doc(hidden)]
    fn wishes(&self) -> Wishes {
        Wishes::default()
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
    released_peers: BTreeSet<PeerId>,
    classes: ClassTable,
    wishes: Wishes,
    limits: DeliveryLimits,
    tcp_capture: Option<TcpCapture>,
    capture: Option<Arc<CaptureSetting>>,
    guards: Option<Guards>,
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
            released_peers: BTreeSet::new(),
            classes: ClassTable::default(),
            wishes: Wishes::default(),
            limits: DeliveryLimits::default(),
            tcp_capture: None,
            capture: None,
            guards: None,
        }
    }

    /// Makes the capture mode apply from the moment of its decision, even if it cannot be saved.
    pub(crate) fn with_capture(self, capture: Arc<CaptureSetting>) -> Self {
        Self { capture: Some(capture), ..self }
    }

    /// Keeps up the guards of a lost database until this host is a member again.
    pub(crate) fn with_guards(self, guards: Option<Guards>) -> Self {
        Self { guards, ..self }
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
                ..self.guards.as_ref().map_or(Desired::idle(None), held::without_database)
            });
        };
        let (services, rows, contested, policy, own_networks) = self.store.read(|v| {
            let mut services = Onward::concerning(local, &v.services()?);
            let options = v.service_options()?;
            self.wishes = Wishes::take(local, &mut services, &options);
            self.wishes.uplinks = v.uplinks()?.into_iter().map(|uplink| uplink.name).collect();
            // The kind of a route is only its source's claim.
            let endpoints = v.peer(local)?.map(|own| own.all_endpoints()).unwrap_or_default();
            self.wishes.public_addresses.retain(|ip| endpoints.iter().any(|endpoint| endpoint.ip() == Some(*ip)));
            self.classes = ClassTable::new(services.iter().filter(|s| s.body.has_end(local)), options);
            let (site, policy) = (v.own_site()?, v.policy_in_force(local)?);
            v.yield_to_wider_offers(local, &mut services, &paths)?;
            self.limits = v.delivery_limits(policy.as_ref())?;
            self.tcp_capture = v.tcp_capture()?;
            services.extend(held::service(local, &v.dropped_networks(local)?));
            Ok::<_, StoreError>((services, v.trusted_peers()?, v.is_contested()?, policy, site.left_out))
        })?;
        let released = rows.iter().filter(|row| row.peer_id != local && row.body.is_some() && !has_session(row));
        self.released_peers = released.map(|row| row.peer_id).collect();
        let said = Desired { services, paths, cut_off, own_networks, ..Desired::idle(Some(local)) }.with_peers(rows);
        Ok(Desired { revision, data_plane_runs, features, contested, addresses, policy: policy.map(Arc::new), ..said })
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

    fn sites(&self) -> Result<SiteMap, StoreError> {
        let Some(local) = *self.local.borrow() else { return Ok(SiteMap::default()) };
        self.store.read(|v| arctic_cluster::membership::site_map(v, local))
    }

    fn limits(&self) -> DeliveryLimits {
        self.limits.clone()
    }

    fn keeps_addresses_in(&self) -> Result<Option<Vec<IpNet>>, StoreError> {
        let Some(local) = *self.local.borrow() else { return Ok(None) };
        let record = self.store.read(|v| arctic_cluster::membership::site_record(v, local))?;
        let offered =
            record.site.advertise.into_iter().filter(|net| record.site.accept_routes && !is_default_route(*net));
        Ok(record.keep_addresses.then(|| offered.collect()))
    }

    fn released_peers(&self) -> BTreeSet<PeerId> {
        self.released_peers.clone()
    }

    fn classes(&self) -> ClassTable {
        self.classes.clone()
    }

    fn wishes(&self) -> Wishes {
        self.wishes.clone()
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

/// Waits for the next change of a watch. It never returns if the sender has been dropped.
pub(super) async fn change_of<T>(receiver: &mut watch::Receiver<T>) {
    if receiver.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
