//! Measures the throughput and latency of one flow through two engines, and compares them with a direct connection and
//! with two plain TCP relays. Only the ratios are meaningful, because the client, both engines and the server share the
//! CPU.
//!
//! Run it with `cargo bench --bench relay`. The host needs a non-loopback IPv4 address, because a target peer never
//! connects to loopback. The traffic still stays on the host.

use arctic::{
    dataplane::Engine,
    env::EngineSetup,
    model::{
        DataPorts, Endpoint, PeerId, Rng, Route, Service, ServiceBody, ServiceId, SigningKey, Transport, UnixTime,
    },
    os::sockets,
    routing::{ForwardedService, Forwarding, PeerPath},
};
use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional_with_sizes},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::Instant,
};

const BULK_BYTES: u64 = 2 << 30;
const PIECE_BYTES: usize = 128 << 10;
const ROUNDS: usize = 3;
const EXCHANGES: usize = 2_000;
const NEW_FLOWS: usize = 200;
/// The number of idle flows in the memory measurement. Each flow uses six file descriptors.
const IDLE_FLOWS: usize = 150;

struct Side {
    id: PeerId,
    key: SigningKey,
    snapshot: watch::Sender<Arc<Forwarding>>,
    engine: Engine,
}

async fn side(seed: u8) -> Side {
    let id = PeerId::mint(UnixTime::from_ms(u64::from(seed)), &mut Rng::from_seed([seed; 32]));
    let key = SigningKey::from_seed([seed; 32]);
    let snapshot = watch::Sender::default();
    let config = EngineSetup {
        local: id,
        key: key.clone(),
        ports: DataPorts { tproxy: 0, kcp: 0, ..DataPorts::default() },
        own_mark: 0,
        forbidden_ports: vec![],
        findings: Default::default(),
        detours: Arc::new(()),
        known_paths: None,
        parity: true,
        usage: Arc::default(),
        retired: Arc::new(Vec::new),
    };
    let engine = Engine::start_unprivileged(config, snapshot.subscribe()).await.expect("an engine starts");
    Side { id, key, snapshot, engine }
}

fn path(side: &Side) -> PeerPath {
    PeerPath {
        public_key: side.key.public(),
        x25519_key: side.key.x25519_public(),
        endpoints: vec![Endpoint::new("127.0.0.1", 8080).expect("a valid endpoint")],
        data_ports: DataPorts { tproxy: side.engine.stream_port(), ..DataPorts::default() },
    }
}

/// Configures both engines with one service from `a` to `b` that covers every IPv4 destination.
fn publish(a: &Side, b: &Side) {
    let id = ServiceId::mint(UnixTime::from_ms(3), &mut Rng::from_seed([3; 32]));
    let all = "0.0.0.0/0".parse().ok();
    let now = UnixTime::from_ms(0);
    let body = ServiceBody {
        routes: vec![Route {
            id: 1,
            source_cidr: None,
            dest_cidr: all,
            priority: 100,
            version: 1,
            created_at: now,
            ports: Default::default(),
        }],
        next_route_id: 2,
        ..ServiceBody::plain("bench", a.id, b.id, now)
    };
    let forwarded = ForwardedService {
        source: a.id,
        target: b.id,
        other_targets: vec![],
        transport: Transport::Tcp,
        transparent: false,
        avoids_metered: false,
        limit_mbps: 0,
        mark: None,
        routes: vec![(None, all)],
        whole_interface: false,
        port_routes: Vec::new(),
    };
    let peers = BTreeMap::from([(a.id, path(a)), (b.id, path(b))]);
    let service = Service { id, version: 1, body };
    let snapshot = Arc::new(Forwarding::new(1, peers, BTreeMap::from([(id, forwarded)]), [&service]));
    a.snapshot.send_replace(snapshot.clone());
    b.snapshot.send_replace(snapshot);
}

/// Serves one connection according to its first byte: `u` reads an upload, `d` sends a download, and anything else
/// echoes.
async fn serve(mut stream: TcpStream) -> std::io::Result<()> {
    let mut buf = vec![0; PIECE_BYTES];
    match stream.read_u8().await? {
        b'u' => {
            while stream.read(&mut buf).await? > 0 {}
            stream.write_all(b"k").await?;
        }
        b'd' => {
            let mut left = BULK_BYTES;
            while left > 0 {
                stream.write_all(&buf).await?;
                left -= PIECE_BYTES as u64;
            }
        }
        _ => loop {
            match stream.read(&mut buf).await? {
                0 => break,
                n => stream.write_all(&buf[..n]).await?,
            }
        },
    }
    Ok(())
}

/// Starts a minimal TCP relay to `to`, and returns its address.
async fn plain_relay(to: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let addr = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                if let Ok(mut server) = TcpStream::connect(to).await {
                    let _ = client.set_nodelay(true);
                    let _ = server.set_nodelay(true);
                    let _ = copy_bidirectional_with_sizes(&mut client, &mut server, PIECE_BYTES, PIECE_BYTES).await;
                }
            });
        }
    });
    addr
}

#[derive(Clone)]
enum Setup {
    To(SocketAddr),
    Engine { a: Arc<Side>, entry: Arc<TcpListener>, dest: SocketAddr },
}

impl Setup {
    async fn connect(&self) -> TcpStream {
        match self {
            Self::To(addr) => TcpStream::connect(addr).await.expect("the server accepts the connection"),
            Self::Engine { a, entry, dest } => {
                let addr = entry.local_addr().expect("an address");
                let (client, accepted) = tokio::join!(TcpStream::connect(addr), entry.accept());
                let (captured, source) = accepted.expect("an accepted connection");
                a.engine.carry_captured(captured, source, *dest);
                client.expect("a connection")
            }
        }
    }
}

fn gbits(bytes: u64, took: Duration) -> f64 {
    bytes as f64 * 8.0 / took.as_secs_f64() / 1e9
}

async fn upload(setup: &Setup) -> f64 {
    let (mut stream, piece, start) = (setup.connect().await, vec![0; PIECE_BYTES], Instant::now());
    stream.write_all(b"u").await.expect("sent");
    for _ in 0..BULK_BYTES / PIECE_BYTES as u64 {
        stream.write_all(&piece).await.expect("sent");
    }
    stream.shutdown().await.expect("closed");
    stream.read_u8().await.expect("all arrived");
    gbits(BULK_BYTES, start.elapsed())
}

async fn download(setup: &Setup) -> f64 {
    let (mut stream, mut buf, start) = (setup.connect().await, vec![0; PIECE_BYTES], Instant::now());
    stream.write_all(b"d").await.expect("sent");
    let mut got = 0;
    while got < BULK_BYTES {
        match stream.read(&mut buf).await.expect("read") {
            0 => panic!("ended after {got} bytes"),
            n => got += n as u64,
        }
    }
    gbits(got, start.elapsed())
}

async fn echo(stream: &mut TcpStream) -> Duration {
    let (start, mut hundred) = (Instant::now(), [b'e'; 100]);
    stream.write_all(&hundred).await.expect("sent");
    // The first byte selects the server's mode and is not echoed.
    stream.read_exact(&mut hundred[..99]).await.expect("echoed");
    start.elapsed()
}

fn median_us(mut all: Vec<Duration>) -> f64 {
    all.sort();
    all[all.len() / 2].as_secs_f64() * 1e6
}

async fn kept_open(setup: &Setup) -> f64 {
    let mut stream = setup.connect().await;
    stream.set_nodelay(true).expect("no delay");
    echo(&mut stream).await;
    let (mut all, mut hundred) = (vec![], [b'e'; 100]);
    for _ in 0..EXCHANGES {
        let start = Instant::now();
        stream.write_all(&hundred).await.expect("sent");
        stream.read_exact(&mut hundred).await.expect("echoed");
        all.push(start.elapsed());
    }
    median_us(all)
}

async fn new_flow(setup: &Setup) -> f64 {
    let mut all = vec![];
    for _ in 0..NEW_FLOWS {
        let start = Instant::now();
        echo(&mut setup.connect().await).await;
        all.push(start.elapsed());
        // Space the samples, so that each one finds an idle engine.
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    median_us(all)
}

fn resident_kib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse().ok())
}

/// Returns the memory of one idle flow in one engine, in KiB. Both engines run in this process, so its growth is
/// halved.
async fn idle_memory(setup: &Setup) -> Option<f64> {
    let before = resident_kib()?;
    let mut flows = vec![];
    for _ in 0..IDLE_FLOWS {
        let mut flow = setup.connect().await;
        echo(&mut flow).await;
        flows.push(flow);
    }
    Some((resident_kib()?.saturating_sub(before)) as f64 / 2.0 / IDLE_FLOWS as f64)
}

async fn best(mut runs: impl AsyncFnMut() -> f64) -> f64 {
    let mut best: f64 = 0.0;
    for _ in 0..ROUNDS {
        best = best.max(runs().await);
    }
    best
}

#[tokio::main]
async fn main() {
    let own = sockets::local_addresses().expect("addresses").into_iter().find(|ip| ip.is_ipv4() && !ip.is_loopback());
    let Some(own) = own else {
        eprintln!("this benchmark needs a non-loopback IPv4 address, because a target peer never connects to loopback");
        std::process::exit(1);
    };
    let listener = TcpListener::bind((own, 0)).await.expect("a free port");
    let server = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = stream.set_nodelay(true);
            tokio::spawn(serve(stream));
        }
    });
    let (a, b) = (Arc::new(side(1).await), side(2).await);
    publish(&a, &b);
    while !a.engine.is_warm(b.id) {
        // The pool has no event for this, so it is polled.
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let entry = Arc::new(TcpListener::bind("127.0.0.1:0").await.expect("a free port"));
    let relays = plain_relay(plain_relay(server).await).await;
    let setups = [
        ("direct", Setup::To(server)),
        ("two plain relays", Setup::To(relays)),
        ("two engines", Setup::Engine { a, entry, dest: server }),
    ];
    println!("{:<18}{:>10}{:>10}{:>14}{:>14}", "", "up Gbit/s", "down", "kept-open us", "new flow us");
    let mut rows = vec![];
    for (name, setup) in &setups {
        let row = [
            best(async || upload(setup).await).await,
            best(async || download(setup).await).await,
            kept_open(setup).await,
            new_flow(setup).await,
        ];
        println!("{name:<18}{:>10.2}{:>10.2}{:>14.0}{:>14.0}", row[0], row[1], row[2], row[3]);
        rows.push(row);
    }
    if let Some(kib) = idle_memory(&setups[2].1).await {
        println!("an idle flow uses {kib:.0} KiB in each engine, including the share of the server and the client");
    }
    for (what, against) in [("direct", 0), ("plain relays", 1)] {
        let ratio: Vec<String> = (0..4).map(|i| format!("{:.2}", rows[2][i] / rows[against][i])).collect();
        println!("engines / {what}: {}", ratio.join("  "));
    }
}
