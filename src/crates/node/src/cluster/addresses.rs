//! Announces a new address or API port of this host to its peers, so that they can still reach it. A change that
//! happened while the agent was stopped is announced at the next start (cluster.md §2).

use super::decisions::Decisions;
use crate::state::{LocalPeer, Shared};
use arctic_cluster::membership::{self, HostAddresses, Own};
use arctic_core::model::{Endpoint, UnixTime};
use arctic_host::{
    env::Net,
    kernel::{HostFacts, Kernel},
};
use arctic_store::{PeerRow, Store, StoreError, Tx};
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// How long the agent waits after a kernel notification before it reads the host's addresses again, because one address
/// change causes several notifications.
const COALESCE: Duration = Duration::from_millis(200);

/// The delay before another attempt to announce a new address, for example when there was no route to any peer.
const RETRY: Duration = Duration::from_secs(20);

/// Keeps the endpoints in this peer's record in line with the addresses of its host.
pub struct AddressTracker {
    net: Arc<dyn Net>,
    kernel: Arc<dyn Kernel>,
    store: Store,
    local: Arc<LocalPeer>,
    decisions: Arc<Decisions>,
}

impl AddressTracker {
    pub fn new(shared: &Shared, decisions: &Arc<Decisions>) -> Arc<Self> {
        Arc::new(Self {
            net: shared.env.net.clone(),
            kernel: shared.env.kernel.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            decisions: decisions.clone(),
        })
    }

    pub(crate) async fn drive_addresses(self: Arc<Self>, stop: CancellationToken) {
        let mut hints = self.kernel.changes();
        loop {
            let links = hints.borrow_and_update().links;
            let Some(is_announced) = stop.run_until_cancelled(self.follow_host(&[])).await else { return };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                has_ended = async { hints.wait_for(|now| now.links != links).await.is_err() } => if has_ended {
                    return stop.cancelled().await;
                },
                () = tokio::time::sleep(RETRY), if !is_announced => {}
            }
            tokio::time::sleep(COALESCE).await;
        }
    }

    /// Updates the endpoints in this peer's record from the host's current addresses, unless the setting
    /// `ADVERTISE_ENDPOINTS` fixes them. `others` are endpoints of agents that are not peers yet but must also be able
    /// to reach this host. Returns false if the update must be retried, for example because the kernel has no route to
    /// any peer.
    pub(crate) async fn follow_host(&self, others: &[Endpoint]) -> bool {
        let host = match self.kernel.read_host().await {
            Ok(host) => host,
            Err(e) => {
                tracing::debug!(error = %e, "cannot read the addresses of this host");
                return false;
            }
        };
        let told = self.publish_addresses(&host, others).await;
        told.inspect_err(|e| tracing::warn!(error = %e, "cannot announce the new address of this host to its peers"))
            .unwrap_or(false)
    }

    async fn publish_addresses(&self, host: &HostFacts, others: &[Endpoint]) -> Result<bool, StoreError> {
        let participant = self.local.participant()?;
        if self.local.own(&participant).endpoints_are_set {
            return Ok(true);
        }
        let own_id = participant.identity.peer_id;
        let (own, places) = self.store.read::<_, StoreError>(|v| Ok((v.peer(own_id)?, v.places()?)))?;
        let Some(own) = own else { return Ok(true) };
        let listed = own.all_endpoints();
        let mut host = HostAddresses {
            addresses: host.addresses().filter(|ip| is_advertisable(*ip)).collect(),
            api_port: self.local.own(&participant).api_port,
            towards_peers: vec![],
        };
        let mut is_announced = true;
        if places.has_moved(&listed, &host) {
            let peers = self.store.read(|v| v.trusted_peers())?;
            // Skip addresses that this host also has. Two hosts may each have a bridge with the same address, and
            // neither reaches the other through it.
            let elsewhere = |e: &Endpoint| e.ip().is_none_or(|ip| !host.addresses.contains(&ip));
            let peers = peers.iter().filter(|peer| peer.peer_id != own_id).map(PeerRow::all_endpoints);
            let peers: Vec<Vec<Endpoint>> = peers.chain([others.to_vec()]).filter(|known| !known.is_empty()).collect();
            for known in &peers {
                // A peer's first endpoint may use an address family that this host lacks.
                for endpoint in known.iter().filter(|endpoint| elsewhere(endpoint)) {
                    if let Some(ip) = self.net.own_address_towards(endpoint).await {
                        host.towards_peers.push(ip);
                        break;
                    }
                }
            }
            is_announced = peers.is_empty() || !host.towards_peers.is_empty();
        }
        let mut next = places.clone();
        let endpoints = next.follow(&listed, &host);
        if endpoints != listed {
            tracing::info!(old = ?listed, new = ?endpoints, "the address or API port of this host has changed; announcing it to the peers");
        } else if next == places {
            return Ok(is_announced);
        }
        let follow = move |tx: &Tx<'_>, own: Own<'_>, _: UnixTime| {
            tx.set_places(&membership::follow_host(tx, own, tx.places()?, &host)?)?;
            Ok::<_, StoreError>(vec![])
        };
        self.decisions.decide(follow).await?;
        Ok(is_announced)
    }
}

fn is_advertisable(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        AddPeer, Config, Node,
        tests::{bootstrap, start},
    };
    use arctic_core::model::{Code, PeerId, Rng, SigningKey};
    use arctic_host::{
        env::{BoxFuture, BoxListener, BoxStream, Net},
        kernel::{FakeKernel, Link},
    };
    use std::{io, net::SocketAddr, path::Path};

    /// A fake network for a host that has the given IP address. With `None`, the host has no address and no route to
    /// anywhere.
    struct From(Option<IpAddr>);

    impl Net for From {
        fn listen(&self, _addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>> {
            Box::pin(async { Err(io::ErrorKind::AddrInUse.into()) })
        }
        fn resolve<'a>(&'a self, _host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
            Box::pin(async { Err(io::ErrorKind::NotFound.into()) })
        }
        fn connect<'a>(&'a self, _to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
            Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
        }
        fn own_address_towards<'a>(&'a self, to: &'a Endpoint) -> BoxFuture<'a, Option<IpAddr>> {
            Box::pin(async { self.0.filter(|own| to.ip().is_none_or(|ip| ip.is_ipv4() == own.is_ipv4())) })
        }
    }

    async fn boot(data_dir: &Path, address: &str, port: u16) -> Node {
        boot_with(From(address.parse().ok()), data_dir, address, port).await
    }

    async fn boot_with(net: From, data_dir: &Path, address: &str, port: u16) -> Node {
        let api_bind = ([0, 0, 0, 0], port).into();
        start(net, host(address), Config { data_dir: data_dir.to_owned(), api_bind, ..Config::default() }).await
    }

    fn host(address: &str) -> FakeKernel {
        let kernel = FakeKernel::default();
        let addresses = [format!("{address}/24").parse().unwrap()].into();
        kernel.set_link(2, Some(Link { name: "eth0".into(), up: true, mtu: 1500, addresses, ..Link::default() }));
        kernel
    }

    /// Makes the agent check its host's addresses, and returns the endpoints in its peer record.
    async fn listed(node: Node) -> Vec<String> {
        let own = node.identity().unwrap().peer_id;
        assert!(node.inner.cluster.addresses.follow_host(&[]).await);
        let row = node.store().read(|v| v.peer(own)).unwrap().unwrap();
        let listed = row.body.as_ref().unwrap().endpoints.clone();
        assert_eq!(row.all_endpoints(), listed);
        listed.iter().map(Endpoint::to_string).collect()
    }

    async fn meet_a_peer(node: &Node, told: &[&str]) {
        let (now, key) = (node.env().clock.unix(), SigningKey::from_seed([5; 32]).public());
        let peer = PeerId::mint(now, &mut Rng::from_seed([5; 32]));
        let row = PeerRow::trusted(peer, key, ["[2001:db8::9]", "10.0.0.9"].map(|e| e.parse().unwrap()).to_vec(), now);
        let told: Vec<Endpoint> = told.iter().map(|endpoint| endpoint.parse().unwrap()).collect();
        let meet = move |tx: &Tx<'_>, own: Own<'_>, _: UnixTime| {
            tx.put_peer(&row)?;
            membership::learn_own_endpoints(tx, own, &told, true)?;
            Ok::<_, StoreError>(vec![])
        };
        node.inner.cluster.decisions.decide(meet).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_at_a_new_address_updates_the_peer_record() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec![]).await;
        let others = ["203.0.113.5:8080", "london.example:8080"];
        assert_eq!(listed(node.clone()).await, [""; 0]);
        meet_a_peer(&node, &["10.0.0.1:8080", others[0], others[1]]).await;
        drop(node);
        // A router's public address and a host name never belonged to an interface of the host, so they stay listed.
        for (address, port, own) in [
            ("10.0.0.1", 8080, "10.0.0.1:8080"),
            ("10.0.0.2", 8080, "10.0.0.2:8080"),
            ("10.0.0.2", 9090, "10.0.0.2:9090"),
            ("10.0.0.3", 9091, "10.0.0.3:9091"),
            ("10.0.0.1", 9091, "10.0.0.1:9091"),
        ] {
            let listed = listed(boot(dir.path(), address, port).await).await;
            assert_eq!(listed[..3], [own, others[0], others[1]], "earlier addresses come after these: {listed:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_set_by_an_operator_stays_listed_after_the_new_address() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["10.0.0.1".parse().unwrap()]).await;
        meet_a_peer(&node, &[]).await;
        assert_eq!(listed(node).await, ["10.0.0.1:8080"]);
        for _ in 0..2 {
            let listed = listed(boot(dir.path(), "10.0.0.2", 8080).await).await;
            assert_eq!(listed, ["10.0.0.2:8080", "10.0.0.1:8080"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_address_takes_the_place_of_the_old_one_and_two_old_ones_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["203.0.113.5".parse().unwrap(), "10.0.0.1".parse().unwrap()]).await;
        meet_a_peer(&node, &[]).await;
        assert_eq!(listed(node).await, ["203.0.113.5:8080", "10.0.0.1:8080"]);
        for last in 2..8 {
            let listed = listed(boot(dir.path(), &format!("10.0.0.{last}"), 8080).await).await;
            let lost = (1..last).rev().take(2).map(|old| format!("10.0.0.{old}:8080"));
            let here = ["203.0.113.5:8080".to_owned(), format!("10.0.0.{last}:8080")];
            assert_eq!(listed, here.into_iter().chain(lost).collect::<Vec<_>>());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_address_is_not_announced_while_there_is_no_route_to_a_peer() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["10.0.0.1".parse().unwrap()]).await;
        meet_a_peer(&node, &[]).await;
        assert_eq!(listed(node).await, ["10.0.0.1:8080"]);
        let node = boot_with(From(None), dir.path(), "10.0.0.2", 8080).await;
        assert!(!node.inner.cluster.addresses.follow_host(&[]).await, "the announcement must be retried");
        drop(node);
        assert_eq!(listed(boot(dir.path(), "10.0.0.2", 8080).await).await, ["10.0.0.2:8080", "10.0.0.1:8080"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_host_without_peers_presents_its_new_address_to_its_first_peer() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["10.0.0.1".parse().unwrap()]).await;
        assert_eq!(listed(node).await, ["10.0.0.1:8080"]);
        let node = boot(dir.path(), "10.0.0.2", 8080).await;
        assert_eq!(listed(node.clone()).await, ["10.0.0.1:8080"], "there is no peer to announce the address to");
        let request =
            |endpoint: &str| AddPeer { endpoints: vec![endpoint.parse().unwrap()], name: None, public_key: None };
        // Nothing responds in this test. The host's old address is dialled too, because it may belong to another host
        // now.
        for other in ["10.0.0.9", "10.0.0.1"] {
            let refused = node.add_peer(request(other)).await.unwrap_err();
            assert_eq!(refused.code, Code::HandshakeFailed, "{refused:?}");
        }
        assert_eq!(listed(node).await, ["10.0.0.2:8080", "10.0.0.1:8080"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_configured_endpoint_stays_the_only_one_when_the_host_address_changes() {
        let dir = tempfile::tempdir().unwrap();
        for address in ["10.0.0.1", "10.0.0.2"] {
            let advertise_endpoints = vec!["10.0.0.1:8080".parse().unwrap()];
            let config = Config { data_dir: dir.path().to_owned(), advertise_endpoints, ..Config::default() };
            let node = start(From(address.parse().ok()), host(address), config).await;
            if node.identity().is_none() {
                bootstrap(&node, vec![]).await;
                meet_a_peer(&node, &[]).await;
            }
            assert_eq!(listed(node).await, ["10.0.0.1:8080"], "at {address}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_host_that_is_known_by_name_also_announces_a_new_port() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["london.example".parse().unwrap()]).await;
        meet_a_peer(&node, &[]).await;
        assert_eq!(listed(node).await, ["london.example:8080"]);
        let listed = listed(boot(dir.path(), "10.0.0.1", 9090).await).await;
        assert_eq!(listed, ["london.example:8080", "10.0.0.1:9090"]);
    }
}
