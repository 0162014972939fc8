//! Follows the kernel's routes and the next hops towards restricted members, by which offers are judged.

use arctic_cluster::membership::HostRouting;
use arctic_core::{
    model::{PeerId, lock},
    routing::{KernelRoute, NextHop},
};
use arctic_host::kernel::{Kernel, KernelError};
use arctic_store::allowed_to_block;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, OnceLock},
};
use tokio::sync::watch;

/// The limit on the next hops that are remembered for one member.
const NEXT_HOPS_MAX: usize = 16;
const TABLE_MAIN: u32 = 254;

pub(super) struct RoutingWatch {
    kernel: Arc<dyn Kernel>,
    pub proven: watch::Receiver<BTreeMap<PeerId, Option<IpAddr>>>,
    /// The routes as they were last read, and a watch that shows whether they have changed since.
    routes: Mutex<Option<(Vec<KernelRoute>, watch::Receiver<()>)>>,
    first_routes: OnceLock<BTreeSet<KernelRoute>>,
    /// All next hops seen towards each member. Earlier ones are kept, so that an uplink failover does not end its routes.
    towards: Mutex<BTreeMap<PeerId, BTreeSet<NextHop>>>,
}

impl RoutingWatch {
    pub(crate) fn new(kernel: Arc<dyn Kernel>, proven: watch::Receiver<BTreeMap<PeerId, Option<IpAddr>>>) -> Self {
        Self { kernel, proven, routes: Mutex::default(), first_routes: OnceLock::new(), towards: Mutex::default() }
    }

    /// Returns the kernel's routes, and the next hops towards `members`.
    pub(crate) async fn read(
        &self,
        members: &BTreeSet<PeerId>,
        attached: &BTreeSet<IpNet>,
    ) -> Result<HostRouting, KernelError> {
        lock(&self.towards).retain(|member, _| members.contains(member));
        let mut routes = self.routes().await?;
        // A host may have hundreds of thousands of routes, and the data plane must not wait for them.
        let new_routes = allowed_to_block(|| {
            routes.retain(|route| !attached.contains(&route.network));
            let first = self.first_routes.get_or_init(|| routes.iter().cloned().collect());
            routes.iter().filter(|route| !first.contains(route)).cloned().collect()
        });
        let proven = self.proven.borrow().clone();
        // Ignore administrators' addresses. A member that connects through an administrator's relay or service arrives from one.
        let borrowed: BTreeSet<IpAddr> =
            proven.iter().filter(|(peer, _)| !peer.is_restricted()).filter_map(|(_, at)| *at).collect();
        for (member, address) in proven.iter().filter(|(peer, _)| members.contains(peer)) {
            let Some(address) = address.filter(|at| !borrowed.contains(at)) else { continue };
            let hops = self.next_hops(address).await?;
            if hops.is_empty() {
                continue;
            }
            let mut towards = lock(&self.towards);
            let known = towards.entry(*member).or_default();
            if known.len() >= NEXT_HOPS_MAX {
                known.clear();
            }
            known.extend(hops);
        }
        Ok(HostRouting {
            default_hops: default_hops(&routes),
            routes,
            new_routes,
            towards: lock(&self.towards).clone(),
        })
    }

    async fn routes(&self) -> Result<Vec<KernelRoute>, KernelError> {
        let known = lock(&self.routes).clone();
        if let Some((routes, _)) = known.filter(|(_, changes)| !changes.has_changed().unwrap_or(false)) {
            return Ok(routes);
        }
        let changes = self.kernel.route_changes();
        let routes = self.kernel.read_routes().await?;
        *lock(&self.routes) = Some((routes.clone(), changes));
        Ok(routes)
    }

    /// Returns the next hops towards a member. A member on an attached network has no gateway, but a route may name it
    /// as the gateway, so both forms are returned.
    async fn next_hops(&self, address: IpAddr) -> Result<Vec<NextHop>, KernelError> {
        let hop = self.kernel.next_hop(address).await?;
        Ok(hop.into_iter().flat_map(|hop| [hop, NextHop { gateway: hop.gateway.or(Some(address)), ..hop }]).collect())
    }
}

fn default_hops(routes: &[KernelRoute]) -> BTreeSet<NextHop> {
    let defaults = routes.iter().filter(|route| route.table == TABLE_MAIN && route.network.prefix_len() == 0);
    let best = |is_v4| {
        defaults.clone().filter(|route| route.network.addr().is_ipv4() == is_v4).min_by_key(|route| route.metric)
    };
    [true, false].into_iter().filter_map(best).flat_map(|route| route.next_hops.clone()).collect()
}
