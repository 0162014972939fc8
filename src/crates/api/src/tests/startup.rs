//! Tests for the state that an agent finds at startup, and for the states in which it refuses to start.

use super::agent::{Agent, license, terms, vendor};
use arctic_cluster::license::{ClockSnapshot, TrustRoots};
use arctic_core::{
    model::{DataPorts, Endpoint, PeerId, Rng, SigningKey, UnixTime},
    routing::Forwarding,
};
use arctic_host::{
    env::{
        BoxFuture, BoxListener, BoxStream, Clock, EngineSetup, Engines, Env, Listener, Net, RunningEngines, SystemClock,
    },
    kernel::FakeKernel,
};
use arctic_node::{Config, Node};
use arctic_store::StoreError;
use std::{
    future::pending,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

// accepts: 003-07, 003-08
#[tokio::test]
async fn refuses_to_start_with_a_stored_license_that_fails_verification() {
    let agent = Agent::bootstrapped().await;
    let stored = license(terms(1));
    let (id, key) = (stored["license_id"].as_str().unwrap(), stored["key_id"].as_str().unwrap());
    let unknown = agent.refused_restart(&SigningKey::from_seed([43; 32])).await.to_string();
    for part in [id, key, "does not trust"] {
        assert_eq!(unknown.matches("does not trust").count(), 1, "{unknown}");
        assert!(unknown.contains(part), "{unknown}");
    }
    let mut changed = stored.clone();
    changed["max_nodes"] = serde_json::json!(100);
    let write = agent.node.store().write(move |tx| tx.set_license(&changed));
    write.await.map_err(|e: StoreError| e).unwrap();
    let forged = agent.refused_restart(&vendor()).await.to_string();
    assert!(forged.contains(id) && forged.contains(key) && forged.contains("signature"), "{forged}");
}

#[tokio::test]
async fn refuses_to_start_with_a_key_that_does_not_match_the_database() {
    let (agent, other) = (Agent::bootstrapped().await, Agent::new().await);
    arctic_node::mint_identity(other.data_dir(), agent.clock.unix(), &mut Rng::from_seed([9; 32])).unwrap();
    std::fs::copy(other.data_dir().join("peer.key"), agent.data_dir().join("peer.key")).unwrap();
    let text = agent.refused_restart(&vendor()).await.to_string();
    assert!(text.contains("peer.key"), "{text}");
}

#[tokio::test]
async fn changed_settings_are_published_in_the_peer_record_at_startup() {
    let agent = Agent::bootstrapped().await;
    let own = |agent: &Agent| {
        let id: PeerId = agent.node.identity().unwrap().peer_id;
        let (row, version) =
            agent.node.store().read::<_, StoreError>(|v| Ok((v.peer(id)?.unwrap(), v.own_version()?))).unwrap();
        (row.body.clone().unwrap(), row.all_endpoints(), version)
    };
    let (before, _, version) = own(&agent);
    let agent = agent.restarted(|_| {}).await;
    assert_eq!(own(&agent).2, version, "nothing is published if nothing changed");
    let elsewhere: Endpoint = "198.51.100.7:8080".parse().unwrap();
    let advertised = elsewhere.clone();
    let agent = agent
        .restarted(|c| {
            c.data_ports.tproxy = 61_001;
            c.advertise_endpoints = vec![advertised];
        })
        .await;
    let (after, endpoints, later) = own(&agent);
    assert_eq!(
        (after.data_ports.tproxy, &after.endpoints, endpoints),
        (61_001, &vec![elsewhere.clone()], vec![elsewhere])
    );
    assert_eq!((after.name, after.created_at), (before.name, before.created_at));
    assert!(later > version);
}

#[tokio::test]
async fn a_suspected_clock_jump_is_saved_immediately() {
    let agent = Agent::bootstrapped().await;
    let kept = || {
        let snapshot: Option<ClockSnapshot> = agent.node.store().read::<_, StoreError>(|v| v.license_clock()).unwrap();
        snapshot.unwrap()
    };
    let marked = |at: UnixTime| (at, None);
    let start = agent.clock.unix();
    agent.clock.advance(Duration::from_secs(60));
    agent.node.cluster().licensing.tick_license().await;
    assert_eq!((kept().mark, kept().lead), marked(start), "a normal tick within the hour writes nothing");
    agent.clock.jump(Duration::from_secs(3 * 86_400));
    agent.node.cluster().licensing.tick_license().await;
    assert!(kept().lead.is_some());
    assert!(agent.node.entitlement().unwrap().clock_suspect);
}

/// A fake host that records the order in which an agent opens its ports.
#[derive(Clone)]
struct Ports(mpsc::UnboundedSender<&'static str>);

impl Engines for Ports {
    fn reserve(&self, _ports: DataPorts, _own_mark: u32) -> io::Result<Box<dyn Send>> {
        self.0.send("tunnel").unwrap();
        Ok(Box::new(()))
    }
    fn start(
        &self,
        _setup: EngineSetup,
        _forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>> {
        Box::pin(pending())
    }
}

impl Net for Ports {
    fn listen(&self, _addr: SocketAddr) -> BoxFuture<'_, io::Result<BoxListener>> {
        Box::pin(async { Ok(Box::new(self.clone()) as BoxListener) })
    }
    fn resolve<'a>(&'a self, _host: &'a str) -> BoxFuture<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(pending())
    }
    fn connect<'a>(&'a self, _to: &'a Endpoint) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(pending())
    }
}

impl Listener for Ports {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, SocketAddr)>> {
        self.0.send("api").unwrap();
        Box::pin(pending())
    }
}

#[tokio::test]
async fn opens_the_tunnel_port_before_the_api_accepts_connections() {
    let (opened, mut opens) = mpsc::unbounded_channel();
    let (ports, dir) = (Arc::new(Ports(opened)), tempfile::tempdir().unwrap());
    let (kernel, clock) = (Arc::new(FakeKernel::default()), Arc::new(SystemClock::new()));
    let env = Env::new(ports.clone(), kernel, clock, ports, [1; 32]);
    let config = Config { data_dir: dir.path().to_owned(), ..Config::default() };
    let node = Node::start(env, config, TrustRoots::from_keys([vendor().public()])).await.unwrap();
    let stop = CancellationToken::new();
    let running = tokio::spawn(crate::run_agent(node, None, stop.clone()));
    assert_eq!([opens.recv().await.unwrap(), opens.recv().await.unwrap()], ["tunnel", "api"]);
    stop.cancel();
    running.await.unwrap().unwrap();
}
