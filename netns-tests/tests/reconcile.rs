//! Tests that the reconcilers apply, repair and remove rules on the real kernel.
//!
//! `scripts/bench --check drift` measures how long a repair takes.

use crate::support::{in_namespace, sh};
use arctic_core::{
    model::{DataPorts, Endpoint, PeerId, Rng, Route, Service, ServiceBody, ServiceId, SigningKey, UnixTime},
    routing::PeerPath,
};
use arctic_host::{
    env::SystemClock,
    kernel::{BoxFuture, Intercept, Kernel, MarkMask, Owned},
};
use arctic_linux::LinuxKernel;
use arctic_reconcile::{Change, Desired, EngineState, Pace, Reconcile, Settings, Source, Status};
use arctic_store::StoreError;
use netns_tests::world::DEADLINE;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

struct TestSource(watch::Receiver<Desired>);

impl Source for TestSource {
    fn desired(&mut self) -> Result<Desired, StoreError> {
        Ok(self.0.borrow_and_update().clone())
    }
    fn changed(&mut self) -> BoxFuture<'_, Change> {
        Box::pin(async {
            if self.0.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            Change::State
        })
    }
}

/// Returns a desired state with `count` services from this host to one peer, each with two routes.
fn desired(revision: u64, count: u64) -> Desired {
    let mut rng = Rng::from_seed([4; 32]);
    let at = UnixTime::from_secs(1);
    let (here, there) = (PeerId::mint(at, &mut rng), PeerId::mint(at, &mut rng));
    let key = SigningKey::from_seed([5; 32]);
    let path = PeerPath {
        public_key: key.public(),
        x25519_key: key.x25519_public(),
        endpoints: vec![Endpoint::new("192.0.2.2", 8080).expect("an endpoint")],
        data_ports: DataPorts::default(),
    };
    let mut service = |n: u64| {
        let route = |id, net: String| Route {
            id,
            source_cidr: None,
            dest_cidr: Some(net.parse().expect("a network")),
            priority: 100,
            version: 1,
            created_at: at,
            ports: Default::default(),
        };
        // The holds of private networks would outlast the stop.
        let routes =
            vec![route(1, format!("198.18.{}.{}/26", n / 4, n % 4 * 64)), route(2, format!("2001:db8:{n:x}::/48"))];
        let body = ServiceBody { routes, next_route_id: 3, ..ServiceBody::plain(&format!("s{n}"), here, there, at) };
        Service { id: ServiceId::mint(at, &mut rng), version: 1, body }
    };
    let services = (0..count).map(&mut service).collect();
    let peers = BTreeMap::from([(there, path)]);
    Desired { revision, peers, services, data_plane_runs: true, ..Desired::idle(Some(here)) }
}

async fn wait(status: &mut watch::Receiver<Status>, what: &str, good: impl Fn(&Status) -> bool) {
    let waited = tokio::time::timeout(DEADLINE, status.wait_for(good)).await;
    waited.unwrap_or_else(|_| panic!("timed out after {DEADLINE:?}: {what}")).expect("the loop runs");
}

// accepts: 002-44
#[test]
fn a_thousand_services_are_applied_repaired_and_removed() {
    in_namespace(|| async {
        let kernel = Arc::new(LinuxKernel::open().expect("netlink sockets open"));
        let (input, source) = watch::channel(desired(1, 0));
        // Without the periodic pass, only a notification from the kernel can start a repair.
        let pace = Pace { resync: Duration::from_secs(3600), ..Pace::default() };
        let settings = Settings { mask: MarkMask::default(), pace, ..Settings::default() };
        let mut status = settings.status.subscribe();
        let clock = Arc::new(SystemClock::new());
        let reconcile = Reconcile::new(kernel.clone(), clock, TestSource(source), settings);
        let intercept = Intercept {
            v4: Some("127.0.0.1:50001".parse().expect("an address")),
            v6: Some("[::1]:50002".parse().expect("an address")),
        };
        let stop = CancellationToken::new();
        let task = tokio::spawn(reconcile.run(watch::channel(EngineState::Ready(intercept)).1, stop.clone()));
        wait(&mut status, "the base state is applied", |s| s.applied_revision == 1).await;
        assert!(!sh("nft list table inet arctic").contains("tproxy"), "the base state captures nothing");

        let assert_repaired = async |status: &mut watch::Receiver<Status>, edit: &str| {
            let before = kernel.read_owned().await.expect("own state can be read");
            sh(edit);
            // The reconcilers publish their status after each repair.
            while kernel.read_owned().await.as_ref() != Ok(&before) {
                let published = tokio::time::timeout(DEADLINE, status.changed()).await;
                published.unwrap_or_else(|_| panic!("`{edit}` was not repaired")).expect("the loop runs");
            }
        };
        input.send_replace(desired(2, 1000));
        wait(&mut status, "1,000 services are applied", |s| s.applied_revision == 2).await;
        assert_eq!(sh("nft list table inet arctic | grep -o '/[12]\" : jump intercept_' | wc -l").trim(), "2000");
        assert_repaired(&mut status, "nft flush ruleset").await;

        input.send_replace(desired(3, 1));
        wait(&mut status, "999 services are removed", |s| s.applied_revision == 3).await;
        assert_eq!(
            sh("nft list ruleset | grep -c 'goto routed_tcp'").trim(),
            "2",
            "rules of deleted services are gone"
        );
        for edit in [
            "nft flush chain inet arctic tcp_output",
            "nft add rule inet arctic postrouting drop",
            "nft delete table inet arctic_iptun",
            "ip rule del pref 10000",
            "ip -6 rule del pref 10000",
            "ip route flush table 610",
            "ip -6 route flush table 610",
        ] {
            assert_repaired(&mut status, edit).await;
        }
        wait(&mut status, "repairs are counted", |s| s.firewall.drift_repairs > 0).await;
        stop.cancel();
        task.await.expect("the loop ends");
        assert_eq!(kernel.read_owned().await, Ok(Owned::default()));
    });
}
