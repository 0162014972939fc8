//! Tests that the IP tunnel for released peers interoperates with a stock WireGuard implementation, whichever side
//! initiates the handshake.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use arctic_core::{
    model::{
        DataPorts, Endpoint, PeerId, Rng, Route, Service, ServiceBody, ServiceId, SigningKey, Transport, UnixTime,
        X25519Public,
    },
    routing::{ForwardedService, Forwarding, PeerPath},
};
use arctic_dataplane::Engine;
use arctic_host::{
    env::{RunningEngines, TunnelState},
    kernel::{Capture, Intercept, Kernel, LIVENESS_REFRESH, PolicyRouting, Ruleset, Tunnel},
};
use arctic_linux::LinuxKernel;
use netns_tests::datagram::{DatagramService, ask_udp};
use netns_tests::lab::{Host, Lab, Process};
use netns_tests::probe::Feature;
use netns_tests::topology::at;
use netns_tests::world::{DEADLINE, wait};
use tokio::sync::{oneshot, watch};

const NEAR_WAN: &str = "10.71.0.1";
const STOCK_WAN: &str = "10.71.0.2";
/// The IPv4 and IPv6 addresses inside the tunnel, at the end that runs Arctic's IP tunnel engine.
const NEAR: [&str; 2] = ["10.87.0.1", "fd87::1"];
/// The IPv4 and IPv6 addresses inside the tunnel, at the end that runs `wireguard-go`.
const STOCK: [&str; 2] = ["10.88.0.2", "fd88::2"];
const NEAR_NETS: [&str; 2] = ["10.87.0.0/24", "fd87::/64"];
const STOCK_NETS: [&str; 2] = ["10.88.0.0/24", "fd88::/64"];

type Snapshot = watch::Sender<Arc<Forwarding>>;

/// A `wireguard-go` process whose only WireGuard peer is Arctic's IP tunnel engine. Dropping it ends the process.
struct Stock {
    _process: Process,
    key: X25519Public,
    name: String,
}

impl Stock {
    /// Starts `wireguard-go` with Arctic's IP tunnel engine as its only peer. The device name includes this process's
    /// id, because control sockets are named after the device and are visible in all network namespaces.
    fn start(host: &Host, lab: &Lab, number: u32, engine: X25519Public, endpoint: Option<&str>) -> Stock {
        let name = format!("wg{}-{number}", std::process::id());
        let private = lab.scratch().join(format!("{name}.key"));
        let key = host.sh(&format!("umask 077; wg genkey > {0}; wg pubkey < {0}", private.display())).unwrap();
        let mut command = host.command("wireguard-go");
        command.args(["-f", &name]).env("LOG_LEVEL", "error");
        command.stdin(std::process::Stdio::null()).stdout(std::process::Stdio::null());
        let process = host.spawn(command).unwrap();
        wait("wireguard-go starts", DEADLINE, || host.sh(&format!("wg show {name}")).map(drop));
        let engine = serde_json::to_value(engine).unwrap();
        let endpoint = endpoint.map(|e| format!("endpoint {e}:51840")).unwrap_or_default();
        host.sh(&format!(
            "set -e
             wg set {name} private-key {} listen-port 51840 peer {} allowed-ips 0.0.0.0/0,::/0 {endpoint}
             ip address add {}/24 dev {name}; ip -6 address add {}/64 dev {name} nodad; ip link set {name} up mtu 1420
             ip route add {} dev {name}; ip -6 route add {} dev {name}",
            private.display(),
            engine.as_str().unwrap(),
            STOCK[0],
            STOCK[1],
            NEAR_NETS[0],
            NEAR_NETS[1],
        ))
        .unwrap();
        Stock { _process: process, key: key.trim().parse().unwrap(), name }
    }

    fn handshakes(&self, host: &Host) -> bool {
        let listed = host.sh(&format!("wg show {} latest-handshakes", self.name)).unwrap();
        listed.split_whitespace().last().is_some_and(|at| at != "0")
    }
}

impl Drop for Stock {
    fn drop(&mut self) {
        // A killed `wireguard-go` leaves its control socket behind.
        let _ = std::fs::remove_file(format!("/var/run/wireguard/{}.sock", self.name));
    }
}

struct Near {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Near {
    /// Starts Arctic's IP tunnel engine, and installs the kernel rules that an agent's reconcilers would write.
    fn start(host: &Host, id: PeerId, key: SigningKey, service: ServiceId, snapshot: &Snapshot) -> Near {
        let (forwarding, (stop, mut stopped)) = (snapshot.subscribe(), oneshot::channel::<()>());
        let thread = host.thread(move || {
            // The runtime has a single thread, because only this thread is in the namespace.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let engine = Engine::start(crate::support::engine_setup(id, key), forwarding).await.unwrap();
                let kernel = LinuxKernel::open().unwrap();
                let mut tunnel = engine.tunnel();
                let ready = tunnel.wait_for(|t| matches!(t, TunnelState::Ready { .. })).await.unwrap().clone();
                let TunnelState::Ready { device, index, .. } = ready else { unreachable!() };
                let intercept = engine.intercept_ports();
                let captures = STOCK_NETS.map(|net| Capture {
                    service,
                    route: Some(1),
                    source: None,
                    dest: Some(net.parse().unwrap()),
                    interface: None,
                    mark: 1,
                    ports: Default::default(),
                });
                let ruleset = Ruleset {
                    intercept: Intercept {
                        v4: Some(format!("127.0.0.1:{}", intercept.v4).parse().unwrap()),
                        v6: intercept.v6.map(|port| format!("[::1]:{port}").parse().unwrap()),
                    },
                    captures: captures.into(),
                    tunnel: Some(Tunnel { device, index }),
                    ..Ruleset::default()
                };
                kernel.set_policy(&PolicyRouting::needed_by(&ruleset)).await.unwrap();
                kernel.replace_tables(&ruleset).await.unwrap();
                let mut refresh = tokio::time::interval(LIVENESS_REFRESH);
                loop {
                    tokio::select! {
                        biased;
                        _ = &mut stopped => break,
                        _ = refresh.tick() => kernel.feed_liveness().await.unwrap(),
                    }
                }
                engine.shutdown().await;
            });
        });
        Near { stop: Some(stop), thread: Some(thread.unwrap()) }
    }
}

impl Drop for Near {
    fn drop(&mut self) {
        drop(self.stop.take());
        let _ = self.thread.take().unwrap().join();
    }
}

/// Returns the IP tunnel engine's forwarding state: one peer with the given key and endpoint, and one service in each
/// direction.
fn forwarding(
    ids: [PeerId; 2],
    key: X25519Public,
    endpoint: &str,
    services: &[ServiceId; 2],
    revision: u64,
) -> Forwarding {
    let now = UnixTime::from_ms(1);
    let path = PeerPath {
        public_key: SigningKey::from_seed([9; 32]).public(),
        x25519_key: key,
        endpoints: vec![Endpoint::new(endpoint, 8080).unwrap()],
        data_ports: DataPorts::default(),
    };
    let forwarded = |source, target, nets: [&str; 2]| ForwardedService {
        source,
        target,
        other_targets: vec![],
        transport: Transport::Tcp,
        transparent: false,
        avoids_metered: false,
        limit_mbps: 0,
        mark: Some(1),
        routes: nets.map(|net| (None, Some(net.parse().unwrap()))).into(),
        whole_interface: false,
        port_routes: Vec::new(),
    };
    let routes = (1..).zip(STOCK_NETS).map(|(id, net)| Route {
        id,
        source_cidr: None,
        dest_cidr: Some(net.parse().unwrap()),
        priority: 100,
        version: 1,
        created_at: now,
        ports: Default::default(),
    });
    let body = ServiceBody { routes: routes.collect(), ..ServiceBody::plain("out", ids[0], ids[1], now) };
    let outgoing = Service { id: services[0], version: 1, body };
    let all = BTreeMap::from([
        (services[0], forwarded(ids[0], ids[1], STOCK_NETS)),
        (services[1], forwarded(ids[1], ids[0], NEAR_NETS)),
    ]);
    let mut forwarding = Forwarding::new(revision, BTreeMap::from([(ids[1], path)]), all, [&outgoing]);
    forwarding.released_peers.insert(ids[1]);
    forwarding
}

fn ping(host: &Host, from: &str, to: &str) {
    host.sh(&format!("ping -c 3 -i 0.2 -W 60 -I {from} {to}")).unwrap();
}

/// Checks that ICMP and UDP cross the tunnel in both directions, over IPv4 and IPv6.
fn everything_crosses(near: &Host, stock: &Host) {
    for family in [0, 1] {
        ping(stock, STOCK[family], NEAR[family]);
        ping(near, NEAR[family], STOCK[family]);
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let text = [7; 4000];
        ask_udp(stock, at(ip(NEAR[family]), 53), &text, DEADLINE).unwrap();
    }
}

// accepts: 001-13
#[test]
fn interoperates_with_stock_wireguard_as_initiator_and_as_responder() {
    require!([Feature::Root, Feature::Veth, Feature::Tun, Feature::NftTproxy, Feature::NftSocket]);
    let mut lab = Lab::new("interop").unwrap();
    let (near, stock) = (lab.host("near").unwrap(), lab.host("stock").unwrap());
    near.sh("command -v wireguard-go && command -v wg").expect("wireguard-go and wg: run scripts/setup");
    lab.veth(&near, &stock, &[&format!("{NEAR_WAN}/30")], &[&format!("{STOCK_WAN}/30")]).unwrap();
    near.ip(&format!("address add {}/32 dev lo", NEAR[0])).unwrap();
    near.ip(&format!("address add {}/128 dev lo nodad", NEAR[1])).unwrap();
    // Packets need a default route before policy rules can redirect them.
    near.route("default", STOCK_WAN).unwrap();
    near.ip(&format!("-6 route add default dev to-{stock}")).unwrap();
    near.forward().unwrap();
    let _mirrors = NEAR.map(|ip| DatagramService::udp_mirror(&near, at(ip.parse().unwrap(), 53)).unwrap());

    let mut rng = Rng::from_seed([4; 32]);
    let now = UnixTime::from_ms(1);
    let ids: [PeerId; 2] = std::array::from_fn(|_| PeerId::mint(now, &mut rng));
    let services: [ServiceId; 2] = std::array::from_fn(|_| ServiceId::mint(now, &mut rng));
    let key = SigningKey::from_seed([1; 32]);
    let own = key.x25519_public();

    // The engine has no usable address for the other end, so `wireguard-go` must initiate the handshake.
    let first = Stock::start(&stock, &lab, 1, own, Some(NEAR_WAN));
    let snapshot = Snapshot::new(Arc::new(forwarding(ids, first.key, "127.0.0.1", &services, 1)));
    let _near = Near::start(&near, ids[0], key, services[0], &snapshot);
    let find_rules = format!("nft list table inet arctic_iptun | grep -q {}", STOCK_NETS[0]);
    wait("the rules are installed", DEADLINE, || near.sh(&find_rules).map(drop));
    everything_crosses(&near, &stock);
    assert!(first.handshakes(&stock));
    drop(first);

    // The new `wireguard-go` has a new key and no address for the engine, so the engine must initiate the handshake.
    let second = Stock::start(&stock, &lab, 2, own, None);
    assert!(!second.handshakes(&stock));
    snapshot.send_replace(Arc::new(forwarding(ids, second.key, STOCK_WAN, &services, 2)));
    // Packets are lost until the engine has read the new key.
    let one_ping = format!("ping -c 1 -W 1 -I {} {}", NEAR[0], STOCK[0]);
    wait("the engine begins a handshake", DEADLINE, || near.sh(&one_ping).map(drop));
    everything_crosses(&near, &stock);
    assert!(second.handshakes(&stock));
}
