//! The desired state of release 0.4.0, and its sources. A source reports the later fields through methods of its own.

use super::{
    conversions,
    firewall::{Compiled, Settings, Status},
    kernel::{Kernel, own_kernel},
    ruleset::Ruleset,
};
use arctic_agent::{
    reconcile::{self as own, Change, EngineState, InterfaceSpec, Marks, Skipped},
    store::{PeerRow, Store, StoreError},
};
use arctic_cluster::license::{Entitlement, Features};
use arctic_core::{
    model::{PeerId, Policy, Service, ServiceId, TcpCapture},
    routing::{ClassTable, DeliveryLimits, Forwarding, Paths, PeerPath, SiteMap},
};
use arctic_host::{
    env::{Clock, CutOff},
    kernel::{BoxFuture, Intercept, MarkMask},
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Desired {
    pub local: Option<PeerId>,
    pub revision: u64,
    pub peers: BTreeMap<PeerId, PeerPath>,
    pub services: Vec<Service>,
    pub data_plane_runs: bool,
    pub features: Features,
    pub contested: bool,
    pub unshaped: BTreeSet<PeerId>,
    pub addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    pub own_networks: BTreeSet<IpNet>,
    pub paths: Paths,
    pub cut_off: CutOff,
    pub policy: Option<Arc<Policy>>,
    pub earlier_peers: BTreeSet<PeerId>,
}

conversions! {
    Desired [local revision peers services data_plane_runs features contested unshaped addresses own_networks paths
        cut_off policy earlier_peers]
}

impl Desired {
    #[inline]
    pub fn idle(local: Option<PeerId>) -> Self {
        Self::from_own(&own::Desired::idle(local))
    }
    #[inline]
    pub fn from_rows(local: PeerId, services: Vec<Service>, trusted: Vec<PeerRow>, paths: Paths) -> Self {
        Self::from_own(&own::Desired::from_rows(local, services, trusted, paths))
    }
}

#[inline]
pub fn compile(desired: &Desired, mask: MarkMask, intercept: Intercept, marks: &mut Marks) -> Compiled {
    let own::Compiled { routes, forwarding, versions, outgoing, skipped, .. } =
        own::compile(&desired.joined_with(Default::default()), mask, intercept, marks);
    Compiled { ruleset: Ruleset::from_own(&routes.on_bare_host()), forwarding, versions, outgoing, skipped }
}

#[inline]
pub fn interface_specs(desired: &Desired) -> (Vec<InterfaceSpec>, BTreeMap<ServiceId, Skipped>) {
    own::interface_specs(&desired.joined_with(Default::default()))
}

/// Carries the fields that [`Desired`] lacks, such as the direct routes, from a [`StoreSource`] to the reconcilers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Wishes(own::Desired);

pub trait Source: Send + 'static {
    fn desired(&mut self) -> Result<Desired, StoreError>;
    fn changed(&mut self) -> BoxFuture<'_, Change>;
    fn sites(&self) -> Result<SiteMap, StoreError> {
        Ok(SiteMap::default())
    }
    fn limits(&self) -> DeliveryLimits {
        self.wishes().0.limits
    }
    fn keeps_addresses_in(&self) -> Result<Option<Vec<IpNet>>, StoreError> {
        Ok(None)
    }
    fn released_peers(&self) -> BTreeSet<PeerId> {
        self.wishes().0.released_peers
    }
    fn classes(&self) -> ClassTable {
        self.wishes().0.classes
    }
    #[doc(hidden)]
    fn wishes(&self) -> Wishes {
        Wishes::default()
    }
    fn tcp_capture(&self) -> Option<TcpCapture> {
        Some(TcpCapture::Input)
    }
    fn marks(&self) -> BTreeMap<u32, ServiceId> {
        BTreeMap::new()
    }
    fn keep_marks(&self, _marks: BTreeMap<u32, ServiceId>) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }
}

/// Defines the methods that both traits have as calls of the source in the field `source`.
macro_rules! common_methods {
    ($trait:path) => {
        #[inline]
        fn changed(&mut self) -> BoxFuture<'_, Change> {
            <_ as $trait>::changed(&mut self.source)
        }
        #[inline]
        fn sites(&self) -> Result<SiteMap, StoreError> {
            <_ as $trait>::sites(&self.source)
        }
        #[inline]
        fn keeps_addresses_in(&self) -> Result<Option<Vec<IpNet>>, StoreError> {
            <_ as $trait>::keeps_addresses_in(&self.source)
        }
        #[inline]
        fn tcp_capture(&self) -> Option<TcpCapture> {
            <_ as $trait>::tcp_capture(&self.source)
        }
        #[inline]
        fn marks(&self) -> BTreeMap<u32, ServiceId> {
            <_ as $trait>::marks(&self.source)
        }
        #[inline]
        fn keep_marks(&self, marks: BTreeMap<u32, ServiceId>) -> BoxFuture<'_, Result<(), StoreError>> {
            <_ as $trait>::keep_marks(&self.source, marks)
        }
    };
}

/// A released source in the role of the product's.
struct Adapted<S> {
    source: S,
}

impl<S: Source> own::Source for Adapted<S> {
    fn desired(&mut self) -> Result<own::Desired, StoreError> {
        let source = &mut self.source;
        let desired = source.desired()?.joined_with(source.wishes().0);
        Ok(own::Desired {
            limits: source.limits(),
            released_peers: source.released_peers(),
            classes: source.classes(),
            ..desired
        })
    }
    common_methods!(Source);
}

pub struct StoreSource {
    source: own::StoreSource,
    wishes: Wishes,
}

impl StoreSource {
    #[inline]
    pub fn new(
        store: Store,
        local: watch::Receiver<Option<PeerId>>,
        entitlement: watch::Receiver<Option<Arc<Entitlement>>>,
        addresses: watch::Receiver<BTreeMap<String, BTreeSet<IpAddr>>>,
        paths: watch::Receiver<Paths>,
    ) -> Self {
        Self { source: own::StoreSource::new(store, local, entitlement, addresses, paths), wishes: Wishes::default() }
    }
    #[inline]
    pub fn with_cut_off(self, cut_off: watch::Receiver<CutOff>) -> Self {
        Self { source: self.source.with_cut_off(cut_off), ..self }
    }
}

impl Source for StoreSource {
    #[inline]
    fn desired(&mut self) -> Result<Desired, StoreError> {
        let whole = own::Source::desired(&mut self.source)?;
        let desired = Desired::from_own(&whole);
        self.wishes = Wishes(Desired::idle(None).joined_with(whole));
        Ok(desired)
    }
    #[inline]
    fn wishes(&self) -> Wishes {
        self.wishes.clone()
    }
    common_methods!(own::Source);
}

pub struct Reconcile<S> {
    own: own::Reconcile<Adapted<S>>,
    own_status: watch::Receiver<own::Status>,
    status: Arc<watch::Sender<Status>>,
}

impl<S: Source> Reconcile<S> {
    pub fn new(kernel: Arc<dyn Kernel>, clock: Arc<dyn Clock>, source: S, settings: Settings) -> Self {
        let own_settings = settings.joined_with(Default::default());
        let own_status = own_settings.status.subscribe();
        let own = own::Reconcile::new(own_kernel(kernel), clock, Adapted { source }, own_settings);
        Self { own, own_status, status: settings.status }
    }
    pub fn forwarding(&self) -> watch::Receiver<Arc<Forwarding>> {
        self.own.forwarding()
    }
    pub async fn run(self, engines: watch::Receiver<EngineState>, stop: CancellationToken) {
        let Self { own, mut own_status, status } = self;
        let mut running = std::pin::pin!(own.run(engines, stop));
        let mut has_ended = false;
        while !has_ended {
            tokio::select! {
                biased;
                Ok(()) = own_status.changed() => {}
                () = &mut running => has_ended = true,
            }
            status.send_replace(Status::from_own(&own_status.borrow_and_update()));
        }
    }
}
