//! The two processes of a reload, connected by a socket pair.

use super::{
    Abandoned, Other, State,
    messages::{Request, Trusted, read_message},
    new_process::send_trust,
    old_process::{ABANDONED_AFTER, OldProcess},
};
use crate::{
    RunError,
    process::lifecycle::{Exit, Phase},
    tests::member_with_engines,
};
use arctic_core::{
    model::{DataPorts, PeerId, Rng, ServiceId, SigningKey, Transport, UnixTime, X25519Public, lock},
    routing::{ForwardedService, Forwarding, PeerPath},
};
use arctic_host::env::{BoxFuture, Detours, EngineSetup, Engines, InterceptPorts, RunningEngines};
use arctic_reconcile::Publisher;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncWriteExt, BufStream},
    net::UnixStream,
    sync::{Notify, watch},
    task::JoinHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

/// Fake engines that record the calls they receive.
#[derive(Clone, Default)]
struct RecordingEngines {
    calls: Arc<Mutex<Vec<&'static str>>>,
    detours: Arc<Mutex<Option<Arc<dyn Detours>>>>,
    started: Arc<Notify>,
    starting_takes: Option<Duration>,
    retiring_takes: Arc<Mutex<Option<Duration>>>,
}

impl RecordingEngines {
    fn record(&self, call: &'static str) -> BoxFuture<'static, ()> {
        lock(&self.calls).push(call);
        Box::pin(async {})
    }
}

impl Engines for RecordingEngines {
    fn start(
        &self,
        setup: EngineSetup,
        _forwarding: watch::Receiver<Arc<Forwarding>>,
    ) -> BoxFuture<'_, io::Result<Box<dyn RunningEngines>>> {
        *lock(&self.detours) = Some(setup.detours);
        self.started.notify_one();
        Box::pin(async {
            if let Some(delay) = self.starting_takes {
                tokio::time::sleep(delay).await;
            }
            Ok(Box::new(self.clone()) as Box<dyn RunningEngines>)
        })
    }
}

impl RunningEngines for RecordingEngines {
    fn intercept_ports(&self) -> InterceptPorts {
        InterceptPorts { v4: 1, v6: None }
    }
    fn retire(&self) -> BoxFuture<'_, ()> {
        let delay = *lock(&self.retiring_takes);
        Box::pin(async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            self.record("retire").await;
        })
    }
    fn finished(&self) -> BoxFuture<'_, ()> {
        self.record("drain")
    }
    fn finish_deliveries(&self) -> BoxFuture<'_, ()> {
        self.record("deliver")
    }
    fn shutdown(self: Box<Self>) -> BoxFuture<'static, ()> {
        self.record("shut down")
    }
}

/// A running node whose engines have started.
struct Agent {
    process: Arc<OldProcess>,
    engines: RecordingEngines,
    relayed_flows: tokio_util::task::TaskTracker,
    stop: CancellationToken,
    running: JoinHandle<Result<(), RunError>>,
    _dir: TempDir,
}

impl Agent {
    async fn start() -> Self {
        let (engines, stop) = (RecordingEngines::default(), CancellationToken::new());
        let (node, _dir) = member_with_engines(engines.clone()).await;
        let process = Arc::new(OldProcess::new(&node.inner.shared, &node.inner.predecessors, |_| {}));
        let relayed_flows = node.inner.shared.engines.relayed_flows.clone();
        let running = tokio::spawn(node.run(hold_port, stop.clone()));
        engines.started.notified().await;
        Self { process, engines, relayed_flows, stop, running, _dir }
    }

    fn connect(&self) -> Caller {
        let (here, there) = UnixStream::pair().unwrap();
        tokio::spawn(self.process.clone().answer(there));
        Caller(BufStream::new(here))
    }

    /// Asks the agent to hand over, and waits until its node has stopped.
    async fn retire(&mut self, caller: &mut Caller) {
        caller.send("retire").await;
        (&mut self.running).await.unwrap().unwrap();
        assert_eq!(self.process.phase(), Phase::ShuttingDown(Exit::Handover));
    }

    fn calls(&self) -> Vec<&'static str> {
        lock(&self.engines.calls).clone()
    }
}

/// A test client for the agent's control socket that writes the lines itself. The client has
/// no timeout, because the tests pause the clock and a timeout would then expire immediately.
struct Caller(BufStream<UnixStream>);

impl Caller {
    async fn send(&mut self, word: &str) {
        self.0.write_all(format!("\"{word}\"\n").as_bytes()).await.unwrap();
        self.0.flush().await.unwrap();
    }

    async fn answer(&mut self) -> Value {
        read_message(&mut self.0).await.unwrap()
    }

    async fn call(&mut self, word: &str) -> Value {
        self.send(word).await;
        self.answer().await
    }
}

fn peer() -> PeerId {
    PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]))
}

#[tokio::test(start_paused = true)]
async fn the_old_engines_drain_once_the_new_process_serves() {
    for will_reach in [true, false] {
        let mut agent = Agent::start().await;
        let mut successor = agent.connect();
        let state = successor.call("state").await;
        assert_eq!((&state["retired_before"], &state["running"]["is_retired"]), (&json!([]), &json!(false)));
        if will_reach {
            assert_eq!(successor.call("will_reach").await, Value::Null);
        }
        agent.retire(&mut successor).await;
        let (outcome, ()) = tokio::join!(agent.process.drain(agent.stop.clone()), async {
            assert_eq!(successor.answer().await, Value::Null);
            assert_eq!(successor.call("state").await["running"]["is_retired"], true);
            assert_eq!((agent.process.phase(), agent.calls()), (Phase::AwaitingSuccessor, vec!["retire"]));
            assert_eq!(successor.call("serves").await, Value::Null);
        });
        assert_eq!((outcome, agent.calls()), (Ok(()), vec!["retire", "drain", "shut down"]));
    }
}

#[tokio::test(start_paused = true)]
async fn both_processes_wait_for_engines_that_are_slow_to_retire() {
    let mut agent = Agent::start().await;
    *lock(&agent.engines.retiring_takes) = Some(Duration::from_secs(25));
    let mut successor = Other(agent.connect().0);
    let old = async {
        (&mut agent.running).await.unwrap().unwrap();
        agent.process.drain(agent.stop.clone()).await
    };
    let (outcome, ()) = tokio::join!(old, async move {
        successor.retire().await.unwrap();
        Caller(successor.0).call("serves").await;
    });
    assert_eq!((outcome, agent.calls()), (Ok(()), vec!["retire", "drain", "shut down"]));
}

#[tokio::test(start_paused = true)]
async fn the_old_process_stays_until_the_flows_that_it_relays_have_ended() {
    let mut agent = Agent::start().await;
    let mut successor = agent.connect();
    agent.retire(&mut successor).await;
    let flow = agent.relayed_flows.token();
    let draining = async { (agent.process.drain(agent.stop.clone()).await, agent.relayed_flows.len()) };
    let (outcome, ()) = tokio::join!(draining, async {
        successor.answer().await;
        successor.call("serves").await;
        tokio::time::sleep(10 * ABANDONED_AFTER).await;
        drop(flow);
    });
    assert_eq!(outcome, (Ok(()), 0));
}

#[tokio::test(start_paused = true)]
async fn the_old_process_abandons_the_reload_when_the_new_process_disconnects() {
    let mut agent = Agent::start().await;
    let mut successor = agent.connect();
    agent.retire(&mut successor).await;
    let (outcome, disconnected) = tokio::join!(agent.process.drain(agent.stop.clone()), async move {
        successor.answer().await;
        tokio::time::sleep(10 * ABANDONED_AFTER).await;
        drop(successor);
        Instant::now()
    });
    assert_eq!((outcome, agent.calls()), (Err(Abandoned), vec!["retire", "shut down"]));
    assert!(disconnected.elapsed() >= ABANDONED_AFTER);
}

#[tokio::test(start_paused = true)]
async fn draining_engines_do_not_keep_the_node_alive() {
    let mut agent = Agent::start().await;
    let detours = lock(&agent.engines.detours).clone().unwrap();
    let error = async || detours.connect(peer()).await.err().unwrap().kind();
    assert_ne!(error().await, io::ErrorKind::NotConnected);
    let mut successor = agent.connect();
    agent.retire(&mut successor).await;
    assert_eq!(error().await, io::ErrorKind::NotConnected);
}

#[tokio::test(start_paused = true)]
async fn a_stopped_agent_delivers_its_data_and_does_not_drain() {
    let mut agent = Agent::start().await;
    agent.stop.cancel();
    (&mut agent.running).await.unwrap().unwrap();
    assert_eq!((agent.process.phase(), agent.calls()), (Phase::ShuttingDown(Exit::Stop), vec!["deliver", "shut down"]));
}

#[tokio::test(start_paused = true)]
async fn a_stop_straight_after_a_reload_lets_the_engines_start_for_the_draining_process() {
    // No process has this ID, so the agent does not wait for it to exit.
    let draining = vec![u32::MAX];
    for (predecessors, seconds, calls) in
        [(draining.clone(), 1, vec!["deliver", "shut down"]), (draining, 60, vec![]), (vec![], 1, vec![])]
    {
        let engines = RecordingEngines { starting_takes: Some(Duration::from_secs(seconds)), ..Default::default() };
        let ((node, _dir), stop) = (member_with_engines(engines.clone()).await, CancellationToken::new());
        node.inner.predecessors.set(&predecessors);
        let running = tokio::spawn(node.run(hold_port, stop.clone()));
        engines.started.notified().await;
        stop.cancel();
        running.await.unwrap().unwrap();
        assert_eq!(*lock(&engines.calls), calls, "{predecessors:?} and a start of {seconds} s");
    }
}

#[test]
fn the_messages_match_those_of_the_previous_release() {
    let trusts = Request::Trusts(Trusted::of(&Forwarding::default()));
    assert_eq!(
        json!([Request::State, Request::Retire, Request::WillReach, Request::Reach, Request::Serves, trusts]),
        json!(["state", "retire", "will_reach", "reach", "serves", {"trusts": {"peers": {}, "services": [], "limits": {}}}])
    );
    let running = json!({
        "api_bind": "0.0.0.0:8080", "data_ports": DataPorts::default(), "recovery_token_path": "/run/token",
        "is_member": true, "is_retired": false,
    });
    let sent = json!({
        "serves": true, "ending": 2, "of_systemd": {"WATCHDOG_USEC": "1"}, "retired_before": [7], "running": running,
        "knows_routing_lock": true,
    });
    assert_eq!(json!(serde_json::from_value::<State>(sent.clone()).unwrap()), sent);
}

#[test]
fn a_draining_agent_applies_the_limits_that_it_is_sent_and_keeps_the_others() {
    let service = ServiceId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([2; 32]));
    let with_limit = |limit_mbps| {
        let forwarded = ForwardedService {
            source: peer(),
            target: peer(),
            other_targets: vec![],
            transport: Transport::Tcp,
            transparent: false,
            avoids_metered: false,
            limit_mbps,
            mark: None,
            routes: vec![],
            whole_interface: false,
            port_routes: Vec::new(),
        };
        Forwarding::new(1, BTreeMap::new(), BTreeMap::from([(service, forwarded)]), &[])
    };
    let mut retired = with_limit(100);
    let mut limit_after = |message: Value| {
        serde_json::from_value::<Trusted>(message).unwrap().restrict(&mut retired);
        retired.services[&service].limit_mbps
    };
    assert_eq!(limit_after(json!(Trusted::of(&with_limit(20)))), 20);
    assert_eq!(limit_after(json!({"peers": {}, "services": [service]})), 20);
    assert_eq!(limit_after(json!(Trusted::of(&with_limit(0)))), 0);
}

#[tokio::test]
async fn a_draining_agent_is_not_sent_the_empty_table_from_before_the_first_pass() {
    let (here, there) = UnixStream::pair().unwrap();
    let publisher = Publisher::default();
    tokio::spawn(send_trust(Other(BufStream::new(here)), publisher.clone()));
    tokio::task::yield_now().await;
    let path = PeerPath {
        public_key: SigningKey::from_seed([1; 32]).public(),
        x25519_key: X25519Public([1; 32]),
        endpoints: vec![],
        data_ports: DataPorts::default(),
    };
    let forwarding = Forwarding::new(1, BTreeMap::from([(peer(), path)]), BTreeMap::new(), &[]);
    let trusted = Trusted::of(&forwarding);
    publisher.send_replace(Arc::new(forwarding));
    let first = read_message::<Request>(&mut BufStream::new(there)).await.unwrap();
    assert!(matches!(first, Request::Trusts(sent) if sent == trusted));
}

/// Keeps the API's port open as its server would.
async fn hold_port(_listener: arctic_host::env::BoxListener, until: CancellationToken) {
    until.cancelled().await;
}
