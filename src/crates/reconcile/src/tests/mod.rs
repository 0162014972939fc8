//! Tests that the firewall rules agree with the service routes, and that the reconciler loop behaves correctly when the
//! kernel fails.
//!
//! The loop runs on a paused clock, so every duration in these tests is virtual time.

mod exceptions;
mod exclusions;
mod leaks;
mod license;
mod neighbours;
mod network;
mod passes;
mod reactions;
mod stopping;
mod targets;

use super::*;
use crate::explain::{FirstPacket, explain};
use arctic_cluster::license::Features;
use arctic_core::{
    model::{
        DataPorts, Endpoint, Findings, PeerId, Rng, Route, Service, ServiceBody, ServiceId, SigningKey, Transport,
        UnixTime, lock,
    },
    routing::{Forwarding, PathState, Paths, PeerPath},
    wire::ip::{TCP, UDP},
};
use arctic_host::{
    env::{SystemClock, TunnelState},
    kernel::{
        Arrival, Capture, FakeKernel, Family, Fault, HostView, Intercept, Kernel, MarkMask, Operation, Packet,
        PolicyRouting, Ruleset, Verdict, classify,
    },
};
use arctic_store::StoreError;
use ipnet::IpNet;
use proptest::prelude::*;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

fn rng(seed: u8) -> Rng {
    Rng::from_seed([seed; 32])
}

fn peer_id(seed: u8) -> PeerId {
    PeerId::mint(UnixTime::from_secs(1), &mut rng(seed))
}

fn service_id(seed: u8) -> ServiceId {
    ServiceId::mint(UnixTime::from_secs(u64::from(seed)), &mut rng(seed))
}

fn path(host: &str) -> PeerPath {
    PeerPath {
        public_key: SigningKey::from_seed([1; 32]).public(),
        x25519_key: SigningKey::from_seed([2; 32]).x25519_public(),
        endpoints: vec![Endpoint::new(host, 8080).unwrap()],
        data_ports: DataPorts::default(),
    }
}

fn net(s: &str) -> Option<IpNet> {
    Some(s.parse().unwrap())
}

fn route(id: u32, source: Option<IpNet>, dest: Option<IpNet>, priority: u16) -> Route {
    Route {
        id,
        source_cidr: source,
        dest_cidr: dest,
        priority,
        version: 1,
        created_at: UnixTime::from_secs(1),
        ports: Default::default(),
    }
}

fn service(seed: u8, source: PeerId, target: PeerId, routes: Vec<Route>) -> Service {
    let body = ServiceBody {
        routes,
        next_route_id: 100,
        ..ServiceBody::plain(&format!("s{seed}"), source, target, UnixTime::from_secs(1))
    };
    Service { id: service_id(seed), version: 1, body }
}

const HERE: u8 = 1;
const THERE: u8 = 2;

fn desired(services: Vec<Service>) -> Desired {
    Desired {
        revision: 1,
        peers: BTreeMap::from([(peer_id(THERE), path("192.0.2.2"))]),
        services,
        data_plane_runs: true,
        features: Features::every(),
        ..Desired::idle(Some(peer_id(HERE)))
    }
}

fn outgoing(seed: u8, dest: &str) -> Service {
    service(seed, peer_id(HERE), peer_id(THERE), vec![route(1, None, net(dest), 100)])
}

fn listening() -> Intercept {
    Intercept { v4: Some("127.0.0.1:50001".parse().unwrap()), v6: Some("[::1]:50002".parse().unwrap()) }
}

fn compiled(desired: &Desired) -> Compiled {
    compile(desired, MarkMask::default(), listening(), &mut Marks::default())
}

/// Returns the rules that the reconcilers install on a fake kernel, which has no route of its own.
fn installed(desired: &Desired) -> Ruleset {
    let mut compiled = compiled(desired);
    crate::tcp_packets::complete(&mut compiled, desired, true);
    Ruleset {
        holds: crate::fallback::holds(desired, &Default::default()),
        carries_tcp_packets: compiled.forwarding.carries_tcp_packets,
        ..compiled.routes.on_bare_host()
    }
}

fn view() -> HostView {
    HostView { listener_v4: true, listener_v6: true, alive: true, ..HostView::default() }
}

fn packet(source: &str, dest: &str) -> Packet {
    Packet {
        arrival: Arrival::Local,
        source: source.parse().unwrap(),
        dest: dest.parse().unwrap(),
        protocol: TCP,
        dest_port: 443,
        mark: 0,
        reply: false,
        opening: true,
        connection_mark: Some(0),
        transparent_socket: false,
    }
}

// Addresses vary in only a few bits, so that networks often nest and tie.
fn any_ip(v4: bool) -> impl Strategy<Value = IpAddr> {
    (0u8..4, 0u8..4, 0u8..4).prop_map(move |(a, b, c)| match v4 {
        true => IpAddr::from([10, a, b, c]),
        false => IpAddr::from([0xfd00, a.into(), b.into(), 0, 0, 0, 0, c.into()]),
    })
}

fn any_net(v4: bool) -> impl Strategy<Value = Option<IpNet>> {
    let lengths = if v4 { [0, 8, 15, 16, 24, 31, 32] } else { [0, 8, 31, 32, 48, 127, 128] };
    let net = (any_ip(v4), proptest::sample::select(lengths.to_vec()))
        .prop_map(|(ip, len)| IpNet::new(ip, len).unwrap().trunc());
    proptest::option::weighted(0.7, net)
}

fn any_route() -> impl Strategy<Value = Route> {
    any::<bool>()
        .prop_flat_map(|v4| (any_net(v4), any_net(v4), 0u16..3))
        .prop_filter("a route has a CIDR", |(source, dest, _)| source.is_some() || dest.is_some())
        .prop_map(|(source, dest, priority)| route(0, source, dest, priority))
}

fn any_services() -> impl Strategy<Value = Vec<Service>> {
    proptest::collection::vec(proptest::collection::vec(any_route(), 0..5), 0..6).prop_map(|services| {
        let numbered = |routes: Vec<Route>| (1..).zip(routes).map(|(id, r)| Route { id, ..r }).collect();
        let made = (10..).zip(services).map(|(seed, r)| service(seed, peer_id(HERE), peer_id(THERE), numbered(r)));
        made.collect()
    })
}

proptest! {
    #[test]
    fn firewall_and_engines_agree_on_every_packet(
        services in any_services(),
        pairs in proptest::collection::vec(
            any::<bool>().prop_flat_map(|v4| (any_ip(v4), any_ip(v4), any::<bool>(), any::<u32>())), 1..20),
        own in proptest::collection::btree_set(any::<bool>().prop_flat_map(any_net), 0..3),
    ) {
        let own_networks = own.into_iter().flatten().filter(|net| net.prefix_len() > 0).collect();
        let compiled = compiled(&Desired { own_networks, ..desired(services) });
        let mask = compiled.routes.mask;
        for (source, dest, local, noise) in pairs {
            let arrival = if local { Arrival::Local } else { Arrival::Entered { interface: "lan0".into() } };
            let mark = noise & !mask.bits();
            let packet = Packet { arrival, source, dest, mark, ..packet("10.0.0.1", "10.0.0.1") };
            let expected = match compiled.forwarding.select(source, dest, None) {
                Some(route) => Verdict::Captured {
                    mark: mark | mask.service(compiled.forwarding.services[&route.service].mark.unwrap()),
                    comment: format!("{}/{}", route.service, route.route.unwrap()),
                },
                None => Verdict::Plain,
            };
            let left_alone = Verdict::Excluded("do not capture traffic to a local network unless a route names that network".to_owned());
            let done = classify(&compiled.routes.on_bare_host().program(), &packet, &view());
            prop_assert_eq!(if done == left_alone { Verdict::Plain } else { done }, expected);
        }
    }

    #[test]
    fn every_step_of_a_plan_captures_only_by_old_or_new_rules(old in any_services(), new in any_services()) {
        let (old, new) = (compiled(&desired(old)).routes.on_bare_host(), compiled(&desired(new)).routes.on_bare_host());
        if let Some(common) = shrunk(&old, &new) {
            prop_assert!(common.captures.iter().all(|c| old.captures.contains(c)));
            let in_new = |c: &Capture| new.captures.contains(c);
            prop_assert!(common.captures.iter().all(in_new));
            prop_assert!(common.captures.len() < old.captures.len());
        }
        prop_assert_eq!(shrunk(&new, &new), None);
    }

    #[test]
    fn a_mark_stays_with_its_service_and_is_never_shared(
        steps in proptest::collection::vec(proptest::collection::btree_set(1u8..200, 0..40), 1..10),
    ) {
        let mask = MarkMask::default();
        let mut marks = Marks::default();
        let mut before: BTreeMap<ServiceId, u32> = BTreeMap::new();
        for step in steps {
            let services: BTreeSet<_> = step.into_iter().map(service_id).collect();
            marks.assign(mask, &services);
            let now: BTreeMap<_, _> = services.iter().map(|id| (*id, marks.of(*id).unwrap())).collect();
            prop_assert!(before.iter().all(|(id, mark)| now.get(id).is_none_or(|m| m == mark)));
            prop_assert_eq!(now.values().collect::<BTreeSet<_>>().len(), now.len());
            prop_assert!(now.values().all(|m| mask.services().contains(m)));
            before = now;
        }
    }
}

#[test]
fn services_beyond_the_available_marks_get_none() {
    let mask = MarkMask::new(0xff).unwrap();
    let services: BTreeSet<_> = (1..=200).map(service_id).collect();
    let mut marks = Marks::default();
    marks.assign(mask, &services);
    let given = services.iter().filter(|id| marks.of(**id).is_some()).count();
    assert_eq!(given, 125);
}

#[test]
fn a_service_that_cannot_be_carried_has_a_reason_and_no_rules() {
    let kcp = |mut s: Service| {
        s.body.transport_type = Transport::Kcp;
        (s.body.requires_interface, s.body.fully_transparent) = (true, true);
        s
    };
    let stranger = service(12, peer_id(HERE), peer_id(9), vec![route(1, None, net("10.3.0.0/16"), 1)]);
    let services = vec![outgoing(10, "10.1.0.0/16"), kcp(outgoing(11, "10.2.0.0/16")), stranger];
    let now = compiled(&desired(services.clone()));
    let reason = |c: &Compiled, seed| c.skipped.get(&(service_id(seed), Reconciler::Firewall)).map(|s| s.reason);
    assert_eq!(reason(&now, 10), None);
    assert_eq!(reason(&now, 11), Some("TRANSPORT_UNAVAILABLE"));
    assert_eq!(reason(&now, 12), Some("PEER_UNKNOWN"));
    assert_eq!(now.routes.captures.len(), 1);
    assert_eq!(now.forwarding.services.len(), 1);

    let contested = compiled(&Desired { contested: true, ..desired(services.clone()) });
    assert_eq!(reason(&contested, 10), Some("IDENTITY_CONFLICT"));
    assert!(contested.routes.captures.is_empty() && contested.forwarding.services.is_empty());
    let suspended = compiled(&Desired { data_plane_runs: false, ..desired(services) });
    assert_eq!(reason(&suspended, 10), Some("LICENSE_SUSPENDED"));
    assert!(suspended.routes.captures.is_empty() && suspended.forwarding.services.is_empty());
    let base = Ruleset { captures: vec![], ..suspended.routes.on_bare_host() };
    assert_eq!(suspended.routes.on_bare_host().program(), base.program());
}

#[test]
fn a_service_with_an_unreachable_target_reports_it_and_keeps_its_rules() {
    let input = desired(vec![outgoing(10, "10.1.0.0/16"), service(11, peer_id(THERE), peer_id(HERE), vec![])]);
    let works = compiled(&input);
    let silent = compiled(&Desired { paths: Paths::from([(peer_id(THERE), PathState::Down)]), ..input });
    let actual: Vec<_> = silent.skipped.iter().map(|((id, by), skipped)| (*id, *by, skipped.reason)).collect();
    assert_eq!(actual, [(service_id(10), Reconciler::Tproxy, TARGET_UNREACHABLE)]);
    let mut expected = works.forwarding;
    expected.unreachable.insert(peer_id(THERE));
    assert_eq!((silent.routes, silent.forwarding), (works.routes, expected));
}

#[test]
fn a_refused_target_gets_no_traffic_keeps_its_rules_and_is_watched_as_unreachable() {
    let input = desired(vec![outgoing(10, "10.0.0.0/8")]);
    let works = compiled(&input);
    let refused = compiled(&Desired { refused: [peer_id(THERE)].into(), ..input });

    assert_eq!(Vec::from_iter(refused.skipped.values().map(|skipped| skipped.reason)), ["TARGET_TOO_OLD"]);
    assert_eq!(refused.routes, works.routes);
    assert!(!refused.forwarding.peers.contains_key(&peer_id(THERE)));
    assert!(refused.forwarding.unreachable.contains(&peer_id(THERE)));
    assert_eq!(refused.forwarding.targets_of(peer_id(HERE)), [peer_id(THERE)].into());
}

#[test]
fn the_target_captures_nothing_and_unshaped_peers_have_no_limit() {
    let mut incoming = service(10, peer_id(THERE), peer_id(HERE), vec![route(1, None, net("10.0.0.0/8"), 1)]);
    incoming.body.bandwidth_limit_mbps = 5;
    let mut limited = outgoing(11, "10.0.0.0/8");
    limited.body.bandwidth_limit_mbps = 7;
    let mut input = desired(vec![incoming, limited]);
    let limits = |c: &Compiled| c.forwarding.services.values().map(|s| s.limit_mbps).collect::<Vec<_>>();
    let shaped = compiled(&input);
    assert_eq!(shaped.routes.captures.iter().map(|c| c.service).collect::<Vec<_>>(), [service_id(11)]);
    assert_eq!(limits(&shaped), [5, 7]);
    input.unshaped.insert(peer_id(THERE));
    assert_eq!(limits(&compiled(&input)), [5, 0]);
}

// Tests of the reconciler loop.

type KeptMarks = Arc<Mutex<BTreeMap<u32, ServiceId>>>;

struct TestSource(watch::Receiver<Result<Desired, String>>, KeptMarks);

impl Source for TestSource {
    fn desired(&mut self) -> Result<Desired, StoreError> {
        let broken = |what: &String| StoreError::Corrupt { what: "record", text: what.clone() };
        self.0.borrow_and_update().as_ref().cloned().map_err(broken)
    }
    fn changed(&mut self) -> arctic_host::kernel::BoxFuture<'_, Change> {
        Box::pin(async {
            if self.0.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            Change::State
        })
    }
    fn has_other_paths_than(&self, known: &Desired) -> bool {
        self.0.borrow().as_ref().is_ok_and(|desired| desired.paths != known.paths)
    }
    fn marks(&self) -> BTreeMap<u32, ServiceId> {
        lock(&self.1).clone()
    }
    fn keep_marks(
        &self,
        marks: BTreeMap<u32, ServiceId>,
    ) -> arctic_host::kernel::BoxFuture<'_, Result<(), StoreError>> {
        *lock(&self.1) = marks;
        Box::pin(async { Ok(()) })
    }
}

struct Running {
    kernel: Arc<FakeKernel>,
    findings: Findings,
    input: watch::Sender<Result<Desired, String>>,
    engines: watch::Sender<EngineState>,
    forwarding: watch::Receiver<Arc<Forwarding>>,
    status: watch::Receiver<Status>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl Running {
    fn start(first: Desired, resync: Duration, clear_on_stop: bool) -> Self {
        Self::start_with(first, resync, clear_on_stop, KeptMarks::default())
    }

    fn start_with(first: Desired, resync: Duration, clear_on_stop: bool, marks: KeptMarks) -> Self {
        let pace = Pace {
            rest_longest: Duration::from_millis(20),
            coalesce: Duration::from_millis(5),
            links: Duration::from_millis(20),
            resync,
            liveness: Duration::from_millis(30),
            retry_first: Duration::from_millis(20),
            retry_longest: Duration::from_millis(100),
        };
        Self::at_pace(first, pace, clear_on_stop, marks)
    }

    fn at_pace(first: Desired, pace: Pace, clear_on_stop: bool, marks: KeptMarks) -> Self {
        let kernel = Arc::new(FakeKernel::new());
        let (input, source) = watch::channel(Ok(first));
        let findings = Findings::default();
        let settings = Settings { clear_on_stop, pace, findings: findings.clone(), ..Settings::default() };
        let status = settings.status.subscribe();
        let reconcile =
            Reconcile::new(kernel.clone(), Arc::new(SystemClock::new()), TestSource(source, marks), settings);
        let forwarding = reconcile.forwarding();
        let (engines, engine_state) = watch::channel(EngineState::Ready(listening()));
        let stop = CancellationToken::new();
        let task = tokio::spawn(reconcile.run(engine_state, stop.clone()));
        Self { kernel, findings, input, engines, forwarding, status, stop, task }
    }

    fn new(first: Desired) -> Self {
        Self::start(first, Duration::from_secs(60), true)
    }

    async fn wait(&mut self, what: &str, good: impl Fn(&Status) -> bool) {
        let waited = timeout(Duration::from_secs(5), self.status.wait_for(good)).await;
        waited.unwrap_or_else(|_| panic!("timed out waiting for: {what}")).expect("the loop is still running");
    }

    async fn in_sync(&mut self, with: &Desired) {
        let revision = with.revision;
        self.wait("in sync", |s| s.applied_revision == revision && is_ready(&s.firewall)).await;
        let ruleset = installed(with);
        let owned = self.kernel.read_owned().await.unwrap();
        assert_eq!(owned.tables, Some(self.fingerprint(&ruleset)));
        assert_eq!(owned.policy, PolicyRouting::needed_by(&ruleset).items);
    }

    /// Returns the fingerprint of compiled routes on this host, whose rules also keep the marks of removed services.
    fn fingerprint(&self, compiled: &Ruleset) -> arctic_host::kernel::Fingerprint {
        let highest_mark = self.status.borrow().ruleset.highest_mark;
        self.kernel.fingerprint(&Ruleset { has_labels: true, highest_mark, ..compiled.clone() })
    }

    fn set(&self, desired: &Desired) {
        drop(self.input.send_replace(Ok(desired.clone())));
    }

    fn reason(&self, seed: u8, reconciler: Reconciler) -> Option<(ConditionStatus, String, u64)> {
        let status = self.status.borrow();
        status.condition(service_id(seed), reconciler).map(|c| (c.status, c.reason.clone(), c.observed_version))
    }
}

fn is_ready(status: &ReconcilerStatus) -> bool {
    status.last_success.is_some() && status.failure.is_none()
}

fn at_revision(revision: u64, services: Vec<Service>) -> Desired {
    Desired { revision, ..desired(services) }
}
