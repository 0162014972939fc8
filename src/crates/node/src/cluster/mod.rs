//! Drives the state machines of `arctic_cluster`: membership, handshakes, gossip, the license and the cluster lock.

pub(crate) mod addresses;
pub(crate) mod decisions;
pub(crate) mod gossip;
pub(crate) mod invite;
pub(crate) mod join;
pub(crate) mod licensing;
pub(crate) mod lock;
pub(crate) mod membership;
pub(crate) mod reinstalled;
mod router_claims;
pub(crate) mod sites;
pub(crate) mod upkeep;
pub(crate) mod view;

use super::{reachability::Reachability, state::Shared};
use addresses::AddressTracker;
use decisions::Decisions;
use gossip::GossipDriver;
use invite::Invites;
use join::Handshakes;
use licensing::Licensing;
use lock::ClusterLock;
use membership::Membership;
use std::sync::Arc;
use upkeep::StoreUpkeep;
use view::HealthView;

/// The components that run the cluster protocols. Each depends only on components that are listed before it.
pub struct Cluster {
    pub health: Arc<HealthView>,
    pub licensing: Arc<Licensing>,
    pub upkeep: Arc<StoreUpkeep>,
    pub decisions: Arc<Decisions>,
    pub addresses: Arc<AddressTracker>,
    pub invites: Arc<Invites>,
    pub handshakes: Arc<Handshakes>,
    pub gossip: Arc<GossipDriver>,
    pub cluster_lock: Arc<ClusterLock>,
    pub membership: Arc<Membership>,
    pub sites: Arc<sites::Sites>,
}

impl Cluster {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Self {
        let health = HealthView::new(shared, reachability);
        let licensing = Licensing::new(shared);
        let upkeep = StoreUpkeep::new(shared);
        let decisions = Decisions::new(shared);
        let addresses = AddressTracker::new(shared, &decisions);
        let invites = Invites::new(shared, &decisions);
        let handshakes = Handshakes::new(shared, reachability, &decisions, &addresses);
        let gossip = GossipDriver::new(shared, reachability, &health, &upkeep, &decisions, &handshakes);
        let cluster_lock = ClusterLock::new(shared, reachability, &gossip);
        let membership =
            Membership::new(shared, reachability, &licensing, &upkeep, &handshakes, &gossip, &cluster_lock);
        let sites = sites::Sites::new(shared, reachability);
        Self {
            sites,
            health,
            licensing,
            upkeep,
            decisions,
            addresses,
            invites,
            handshakes,
            gossip,
            cluster_lock,
            membership,
        }
    }
}
