//! Tests of the facade, with real sockets on loopback and a fake data plane.

use super::*;
use arctic_core::{
    model::{Endpoint, InterfaceId, SigningKey},
    routing::PeerPath,
};
use arctic_host::env::BoxFuture;
use arctic_transport::multiplexer::Progress;
use std::{
    fmt,
    future::poll_fn,
    net::{IpAddr, Ipv4Addr},
    task::Poll,
};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

const DEADLINE: Duration = Duration::from_secs(60);

struct Fake(mpsc::Sender<Stream>);

impl DataPlane for Fake {
    fn send(&self, _: Option<InterfaceId>, _: Way, _: &[u8], _: usize, _: bool) -> io::Result<()> {
        Ok(())
    }
    fn accept(&self, stream: Stream, _: PeerId) {
        assert!(self.0.try_send(stream).is_ok());
    }
    fn deliver(&self, _: Vec<Packet>) {}
    fn refuse(&self, _: Refused, _: fmt::Arguments<'_>) {}
    fn resolve(&self, _: Vec<Endpoint>) -> BoxFuture<'static, Vec<(IpAddr, u16)>> {
        Box::pin(async { vec![(Ipv4Addr::LOCALHOST.into(), 0)] })
    }
}

struct Host {
    id: PeerId,
    released: Released,
    snapshots: watch::Sender<Arc<Forwarding>>,
    accepted: mpsc::Receiver<Stream>,
}

impl Host {
    fn start(n: u8) -> Self {
        let engine = EngineSetup {
            local: PeerId::from_bytes([n; 16]),
            key: SigningKey::from_seed([n; 32]),
            ports: DataPorts { tproxy: 0, kcp: 0, iptun: 0 },
            own_mark: 0,
            forbidden_ports: vec![],
            findings: Default::default(),
            detours: Arc::new(()),
            usage: Arc::default(),
            known_paths: None,
            parity: true,
            retired: Arc::new(Vec::new),
        };
        let ((snapshots, forwarding), (accept, accepted)) = (watch::channel(Arc::default()), mpsc::channel(1));
        let (data_plane, budget) = (Arc::new(Fake(accept)), Budget::for_memory(1 << 30));
        let setup = Setup { forwarding, data_plane, budget, instance: Instance([n; 8]), aes: true, seed: [n; 32] };
        let released = Released::bind(&engine, vec![]).unwrap().start(&engine, setup);
        Self { id: engine.local, released, snapshots, accepted }
    }

    fn trust(&self, other: &Self, is_released: bool) {
        let Context { key, ports, .. } = &*other.released.context;
        let data_ports = DataPorts { iptun: ports.kcp, ..*ports };
        let path =
            PeerPath { public_key: key.public(), x25519_key: key.x25519_public(), endpoints: vec![], data_ports };
        let mut forwarding = Forwarding::new(1, [(other.id, path)].into(), BTreeMap::new(), []);
        forwarding.released_peers.extend(is_released.then_some(other.id));
        self.snapshots.send_replace(forwarding.into());
    }
}

fn write(stream: &Stream, byte: u8) {
    assert_eq!(
        stream.view().with(|multiplexer| multiplexer.write(stream.view().id(), &[byte])),
        Some(Progress::Moved(1))
    );
}

async fn read(stream: &Stream) -> Vec<u8> {
    let (view, mut got) = (stream.view(), vec![]);
    poll_fn(|cx| {
        match view.poll(cx, Interest::Read, |multiplexer, now| multiplexer.read(now, view.id(), 1, &mut got)) {
            Progress::Blocked => Poll::Pending,
            _ => Poll::Ready(()),
        }
    })
    .await;
    got
}

#[tokio::test]
async fn an_upgraded_peer_keeps_its_open_stream_and_gets_no_new_one() {
    let [source, mut target] = [1, 2].map(Host::start);
    let set_released = async |source: &Host, target: &Host, is_released| {
        source.trust(target, is_released);
        target.trust(source, is_released);
        // The runtime has one thread, on which the tasks now read the snapshots.
        tokio::task::yield_now().await;
    };
    let test = async {
        set_released(&source, &target, true).await;
        source.released.connect(target.id).await;
        let opened = source.released.open(target.id, DEADLINE).await.unwrap();
        write(&opened, 1);
        let accepted = target.accepted.recv().await.unwrap();
        assert_eq!(read(&accepted).await, [1]);
        assert!(source.released.exceeded_mtu(target.id, 9000).is_some());

        set_released(&source, &target, false).await;
        write(&accepted, 2);
        assert_eq!(read(&opened).await, [2]);
        assert_eq!(source.released.open(target.id, DEADLINE).await.err(), Some(OpenError::Unreachable));
        assert_eq!(source.released.exceeded_mtu(target.id, 9000), None, "the WireGuard session has ended");

        target.released.close().await;
        assert!(read(&opened).await.is_empty());
    };
    timeout(DEADLINE, test).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nothing_wakes_up_once_the_last_peer_has_been_upgraded() {
    let ([host, peer], metrics) = ([1, 2].map(Host::start), tokio::runtime::Handle::current().metrics());
    // The test's own timer wakes the runtime once for each level of the timer wheel.
    for (is_released, expected) in [(false, 0..8), (true, 2000..u64::MAX), (false, 0..8)] {
        host.trust(&peer, is_released);
        sleep(Duration::from_secs(60)).await;
        let before = metrics.worker_park_count(0);
        sleep(Duration::from_secs(600)).await;
        let wakeups = metrics.worker_park_count(0) - before;
        assert!(expected.contains(&wakeups), "{wakeups}");
    }
}
