//! A host whose address or port changes tells its peers the new one at once, or with its next start (cluster.md §2): those
//! who look for it find it again.

use super::decisions::Decisions;
use crate::{
    node::state::{LocalPeer, Shared},
    store::{PeerRow, Store, StoreError, Tx},
};
use arctic_cluster::membership::{self, Own, Whereabouts};
use arctic_core::model::{Endpoint, UnixTime};
use arctic_host::{
    env::Net,
    kernel::{HostFacts, Kernel},
};
use std::{net::IpAddr, sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// One change of an address is several to the kernel.
const COALESCE: Duration = Duration::from_millis(200);

/// Until it is tried again to tell the peers, as where no way led to them.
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

    pub async fn drive_addresses(self: Arc<Self>, stop: CancellationToken) {
        let mut hints = self.kernel.changes();
        loop {
            let links = hints.borrow_and_update().links;
            let Some(is_told) = stop.run_until_cancelled(self.follow_host(&[])).await else { return };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                has_ended = async { hints.wait_for(|now| now.links != links).await.is_err() } => if has_ended {
                    return stop.cancelled().await;
                },
                () = tokio::time::sleep(RETRY), if !is_told => {}
            }
            tokio::time::sleep(COALESCE).await;
        }
    }

    /// Brings the own record to where the host is now, also as seen from `others`, who are no peers yet. Whether that is
    /// done; it is not while no way leads to any of them.
    pub async fn follow_host(&self, others: &[Endpoint]) -> bool {
        let host = match self.kernel.read_host().await {
            Ok(host) => host,
            Err(e) => {
                tracing::debug!(error = %e, "cannot read the addresses of this host");
                return false;
            }
        };
        let told = self.tell_where(&host, others).await;
        told.inspect_err(|e| tracing::warn!(error = %e, "cannot announce the new address of this host to its peers"))
            .unwrap_or(false)
    }

    async fn tell_where(&self, host: &HostFacts, others: &[Endpoint]) -> Result<bool, StoreError> {
        let participant = self.local.participant()?;
        if self.local.own(&participant).endpoints_are_set {
            return Ok(true);
        }
        let own_id = participant.identity.peer_id;
        let (own, places) = self.store.read::<_, StoreError>(|v| Ok((v.peer(own_id)?, v.places()?)))?;
        let Some(own) = own else { return Ok(true) };
        let listed = own.all_endpoints();
        let mut host = Whereabouts {
            addresses: host.addresses().filter(|ip| is_for_others(*ip)).collect(),
            api_port: self.local.own(&participant).api_port,
            towards_peers: vec![],
        };
        let mut is_told = true;
        if places.has_moved(&listed, &host) {
            let peers = self.store.read(|v| v.trusted_peers())?;
            // Both hosts may have a bridge with the same address, by which neither reaches the other.
            let elsewhere = |e: &Endpoint| e.ip().is_none_or(|ip| !host.addresses.contains(&ip));
            let peers = peers.iter().filter(|peer| peer.peer_id != own_id).map(PeerRow::all_endpoints);
            let peers: Vec<Vec<Endpoint>> = peers.chain([others.to_vec()]).filter(|known| !known.is_empty()).collect();
            for known in &peers {
                // The first one may be of a family that this host does not have.
                for endpoint in known.iter().filter(|endpoint| elsewhere(endpoint)) {
                    if let Some(ip) = self.net.own_address_towards(endpoint).await {
                        host.towards_peers.push(ip);
                        break;
                    }
                }
            }
            is_told = peers.is_empty() || !host.towards_peers.is_empty();
        }
        let mut next = places.clone();
        let endpoints = next.follow(&listed, &host);
        if endpoints != listed {
            tracing::info!(old = ?listed, new = ?endpoints, "the address of this host has changed; announcing it to the peers");
        } else if next == places {
            return Ok(is_told);
        }
        let follow = move |tx: &Tx<'_>, own: Own<'_>, _: UnixTime| {
            tx.set_places(&membership::follow_host(tx, own, tx.places()?, &host)?)?;
            Ok::<_, StoreError>(vec![])
        };
        self.decisions.decide(follow).await?;
        Ok(is_told)
    }
}

fn is_for_others(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => !v4.is_loopback() && !v4.is_link_local(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{
        AddPeer, Config, Node,
        tests::{bootstrap, start},
    };
    use arctic_core::model::{Code, PeerId, Rng, SigningKey};
    use arctic_host::{
        env::{BoxFuture, BoxListener, BoxStream, Net},
        kernel::{FakeKernel, Link},
    };
    use std::{io, net::SocketAddr, path::Path};

    /// The network of a host with one address; without any, no way leads anywhere.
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

    /// What the record of the agent lists once it has looked at its host.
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
    async fn after_a_start_elsewhere_the_record_says_where_the_host_is_now() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec![]).await;
        let others = ["203.0.113.5:8080", "london.example:8080"];
        assert_eq!(listed(node.clone()).await, [""; 0]);
        meet_a_peer(&node, &["10.0.0.1:8080", others[0], others[1]]).await;
        drop(node);
        // Never the host's own: the outer address of a router, and a name.
        for (address, port, own) in [
            ("10.0.0.1", 8080, "10.0.0.1:8080"),
            ("10.0.0.2", 8080, "10.0.0.2:8080"),
            ("10.0.0.2", 9090, "10.0.0.2:9090"),
            ("10.0.0.3", 9091, "10.0.0.3:9091"),
            ("10.0.0.1", 9091, "10.0.0.1:9091"),
        ] {
            let listed = listed(boot(dir.path(), address, port).await).await;
            assert_eq!(listed[..3], [own, others[0], others[1]], "and behind them where it was: {listed:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_that_an_operator_gave_stays_behind_the_new_one() {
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
    async fn the_new_address_stands_where_the_old_one_did_and_few_old_ones_are_kept() {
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
    async fn while_no_way_leads_to_a_peer_it_is_not_told() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["10.0.0.1".parse().unwrap()]).await;
        meet_a_peer(&node, &[]).await;
        assert_eq!(listed(node).await, ["10.0.0.1:8080"]);
        let node = boot_with(From(None), dir.path(), "10.0.0.2", 8080).await;
        assert!(!node.inner.cluster.addresses.follow_host(&[]).await, "is to be tried again");
        drop(node);
        assert_eq!(listed(boot(dir.path(), "10.0.0.2", 8080).await).await, ["10.0.0.2:8080", "10.0.0.1:8080"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_host_without_peers_presents_its_new_address_to_the_first_one() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["10.0.0.1".parse().unwrap()]).await;
        assert_eq!(listed(node).await, ["10.0.0.1:8080"]);
        let node = boot(dir.path(), "10.0.0.2", 8080).await;
        assert_eq!(listed(node.clone()).await, ["10.0.0.1:8080"], "nobody is there to be told");
        let wish =
            |endpoint: &str| AddPeer { endpoints: vec![endpoint.parse().unwrap()], name: None, public_key: None };
        // Nobody answers here, not even where this host was: that is another's now.
        for other in ["10.0.0.9", "10.0.0.1"] {
            let refused = node.add_peer(wish(other)).await.unwrap_err();
            assert_eq!(refused.code, Code::HandshakeFailed, "{refused:?}");
        }
        assert_eq!(listed(node).await, ["10.0.0.2:8080", "10.0.0.1:8080"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_configured_address_stays_alone_when_it_moves_to_another_host() {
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
    async fn a_host_that_others_know_by_a_name_tells_its_new_port_too() {
        let dir = tempfile::tempdir().unwrap();
        let node = boot(dir.path(), "10.0.0.1", 8080).await;
        bootstrap(&node, vec!["london.example".parse().unwrap()]).await;
        meet_a_peer(&node, &[]).await;
        assert_eq!(listed(node).await, ["london.example:8080"]);
        let listed = listed(boot(dir.path(), "10.0.0.1", 9090).await).await;
        assert_eq!(listed, ["london.example:8080", "10.0.0.1:9090"]);
    }
}
