//! Tests the released `Ruleset` and `Kernel`, using only what release 0.5.0 exports.

use arctic::{
    env::SystemClock,
    kernel::*,
    model::{PeerId, Rng, ServiceId, UnixTime, hex},
    reconcile::{Change, Desired, EngineState, FirewallStep, Reconcile, Settings, Source, plan},
    store::StoreError,
    wire::canonical::digest,
};
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr, sync::Arc};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

fn network(rng: &mut Rng, family: Family) -> IpNet {
    let text = match family {
        Family::V4 => format!("{}.{}.0.1/{}", pick(rng, &[10, 10, 10, 224]), rng.below(4), pick(rng, &[0, 16, 16, 32])),
        Family::V6 => format!("{}:{}::1/{}", pick(rng, &["fd00", "fe80"]), rng.below(4), pick(rng, &[0, 32, 32, 128])),
    };
    text.parse::<IpNet>().unwrap().trunc()
}

fn networks(rng: &mut Rng) -> Vec<IpNet> {
    (0..rng.below(5) as usize).map(|n| network(rng, Family::BOTH[n % 2])).collect()
}

fn routes(rng: &mut Rng) -> Vec<Capture> {
    let mut routes = vec![];
    for id in 0..pick(rng, &[0, 0, 1, 3, 10, 40]) {
        let family = pick(rng, &Family::BOTH);
        let mark = pick(rng, &[0, 1, 2, 5]);
        routes.push(Capture {
            service: ServiceId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([mark; 32])),
            route: (id != 2).then_some(id),
            source: (rng.below(3) == 0).then(|| network(rng, family)),
            dest: (rng.below(4) != 0).then(|| network(rng, family)),
            ports: pick(rng, &["any", "any", "any", "any", "any", "443", "tcp/1-9,icmp", "udp"]).parse().unwrap(),
            interface: pick(rng, &[None, None, None, Some("svc_a"), Some("svc_b")]).map(str::to_owned),
            mark: mark.into(),
        });
    }
    routes.sort_by_key(|route| [route.source, route.dest].map(|net| net.map(|net| net.prefix_len())));
    routes
}

fn ruleset(rng: &mut Rng) -> Ruleset {
    let peer = |net: &IpNet, protocol| PeerSocket { ip: net.addr(), protocol, port: 8080 };
    Ruleset {
        mask: pick(rng, &[MarkMask::default(), MarkMask::new(0xff00).unwrap()]),
        intercept: Intercept {
            v4: pick(rng, &["127.0.0.1:1", "0.0.0.0:1", "none"]).parse().ok(),
            v6: pick(rng, &["[::1]:2", "[::]:2", "none"]).parse().ok(),
        },
        peers: networks(rng).iter().map(|net| peer(net, pick(rng, &[6, 17]))).collect(),
        captures: routes(rng),
        guards: routes(rng),
        own_networks: networks(rng).into_iter().collect(),
        tunnel: (rng.below(3) != 0).then(|| Tunnel { device: "arctic-tun0".into(), index: 7 }),
        place: 100,
        foreign_marks: [3].into(),
        bridged: Family::BOTH.into_iter().filter(|_| rng.below(3) == 0).collect(),
        lacks: Expression::ALL.into_iter().filter(|_| rng.below(8) == 0).collect(),
        is_v6_off: rng.below(4) == 0,
        engine_answers: rng.below(2) == 0,
    }
}

/// The digest comes from running this test on release 0.5.0. To find a difference, print the tables there and here.
#[test]
fn the_tables_of_a_ruleset_are_those_of_the_release() {
    let rng = &mut Rng::from_seed([1; 32]);
    let mut chained = String::new();
    for _ in 0..300 {
        let ruleset = ruleset(rng);
        let shape = Shape { list_max_rules: pick(rng, &[0, 3, 12]), tier_max_rules: pick(rng, &[0, 1, 4]) };
        let text = format!("{chained}{:?}{:?}", ruleset.tables(), ruleset.tables_in(shape));
        chained = hex(&digest(&text.into()).unwrap());
    }
    assert_eq!(chained, "177893a7c318393d2f3bdf9ad8f3863fc07dafc1a8917ed8d4a72d678f3aa099");
}

/// A program's own kernel, which has only the required methods.
#[derive(Default)]
struct OwnKernel {
    tables: watch::Sender<Option<Ruleset>>,
    policy: watch::Sender<PolicyRouting>,
    hints: watch::Sender<Hints>,
}

type Answer<'a, T> = BoxFuture<'a, Result<T, KernelError>>;

fn nothing<T: Default>() -> Answer<'static, T> {
    Box::pin(async { Ok(T::default()) })
}

#[rustfmt::skip]
impl Kernel for OwnKernel {
    fn replace_tables(&self, ruleset: &Ruleset) -> Answer<'_, ()> {
        self.tables.send_replace(Some(ruleset.clone()));
        nothing()
    }
    fn remove_tables(&self) -> Answer<'_, ()> {
        self.tables.send_replace(None);
        nothing()
    }
    fn set_policy(&self, policy: &PolicyRouting) -> Answer<'_, PolicyChange> {
        self.policy.send_replace(policy.clone());
        nothing()
    }
    fn read_owned(&self) -> Answer<'_, Owned> {
        let tables = self.tables.borrow().as_ref().map(|ruleset| self.fingerprint(ruleset));
        Box::pin(std::future::ready(Ok(Owned { tables, policy: self.policy.borrow().items.clone() })))
    }
    fn fingerprint(&self, ruleset: &Ruleset) -> Fingerprint { Fingerprint(digest(&format!("{ruleset:?}").into()).unwrap()) }
    fn changes(&self) -> watch::Receiver<Hints> { self.hints.subscribe() }
    fn feed_liveness(&self) -> Answer<'_, ()> { nothing() }
    fn set_forwarding(&self, _: bool) -> Answer<'_, bool> { nothing() }
    fn set_interface(&self, _: &Interface) -> Answer<'_, InterfaceChange> { panic!("no service has an interface") }
    fn frame_port(&self, _: &str) -> Answer<'_, Box<dyn FramePort>> { panic!("no service has an interface") }
    fn remove_interface(&self, _: &str) -> Answer<'_, ()> { nothing() }
    fn default_route(&self) -> Answer<'_, Option<DefaultRoute>> { nothing() }
    fn who_has(&self, _: &str, _: IpAddr) -> Answer<'_, Option<Mac>> { nothing() }
    fn set_host_settings(&self, _: &BTreeSet<HostSetting>) -> Answer<'_, SettingsChange> { nothing() }
    fn hold_host_settings(&self) -> Answer<'_, SettingsChange> { nothing() }
    fn read_neighbours(&self) -> Answer<'_, Neighbours> { nothing() }
    fn read_host(&self) -> Answer<'_, HostFacts> { nothing() }
}

struct NoServices;

impl Source for NoServices {
    fn desired(&mut self) -> Result<Desired, StoreError> {
        let local = PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]));
        Ok(Desired { revision: 7, data_plane_runs: true, ..Desired::idle(Some(local)) })
    }
    fn changed(&mut self) -> BoxFuture<'_, Change> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test]
async fn the_reconcilers_drive_the_kernel_of_a_program_and_publish_their_status() {
    let kernel = Arc::new(OwnKernel::default());
    let settings = Settings { clear_on_stop: false, ..Settings::default() };
    let mut status = settings.status.subscribe();
    let intercept = Intercept { v4: "127.0.0.1:1".parse().ok(), v6: None };
    let engines = watch::Sender::new(EngineState::Ready(intercept));
    let stop = CancellationToken::new();
    let reconcile = Reconcile::new(kernel.clone(), Arc::new(SystemClock::new()), NoServices, settings);
    let running = tokio::spawn(reconcile.run(engines.subscribe(), stop.clone()));

    let applied = status.wait_for(|status| status.applied_revision == 7).await.unwrap().ruleset.clone();
    assert_eq!(applied.intercept, intercept);
    assert_eq!(kernel.tables.borrow().as_ref(), Some(&*applied));
    let steps = [FirewallStep::Policy(kernel.policy.borrow().clone()), FirewallStep::Tables((*applied).clone())];
    assert_eq!(plan(None, &applied), steps);

    stop.cancel();
    running.await.unwrap();
    arctic::node::clear_kernel_state(&*kernel, applied.mask).await.unwrap();
    assert_eq!(kernel.read_owned().await, Ok(Owned::default()));
}

#[test]
fn the_hidden_methods_can_be_called_without_naming_their_types() {
    let kernel: &dyn Kernel = &OwnKernel::default();
    let ruleset = Ruleset::default();
    assert_eq!(ruleset.adapted(&Default::default()).map(|table| table.name), [TABLE_TCP, TABLE_TUNNEL]);
    assert_eq!(ruleset.program(Default::default()), ruleset.program_in(Default::default(), Shape::default()));
    assert_eq!(kernel.fingerprint_for(&ruleset, &Default::default()), kernel.fingerprint(&ruleset));
    assert!(kernel.leak_control().map(|control| control.has_flowtable()).is_none());
}
