//! Tests the capture rules with real packets. The client, the router (the agent's host) and the server each have their
//! own namespace.

use crate::support::{Namespace, sh};
use arctic_core::model::{Rng, ServiceId, UnixTime};
use arctic_host::kernel::{Capture, Intercept, Kernel, LIVENESS_TIMEOUT, MarkMask, PolicyRouting, Ruleset};
use arctic_linux::LinuxKernel;
use netns_tests::world::{DEADLINE, SHORT, eventually};
use serde_json::Value;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use std::{
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    sync::atomic::{AtomicBool, Ordering},
    sync::{Arc, mpsc},
    time::Duration,
};

const PORT: u16 = 7000;
const CLIENT: [&str; 2] = ["10.1.0.2", "fd01::2"];
const SERVER: [&str; 2] = ["10.2.0.2", "fd02::2"];
const ROUTER_TO_CLIENT: [&str; 2] = ["10.1.0.1", "fd01::1"];

struct Lab {
    client: Namespace,
    router: Namespace,
    server: Namespace,
    runtime: tokio::runtime::Runtime,
    kernel: LinuxKernel,
    listeners: [SocketAddr; 2],
    /// A channel that receives the original source and destination address of each connection that TProxy captured.
    captured: mpsc::Receiver<(SocketAddr, SocketAddr)>,
    stop: Arc<AtomicBool>,
}

impl Lab {
    fn new() -> Self {
        let (client, router, server) = (Namespace::new(), Namespace::new(), Namespace::new());
        router.sh(&format!(
            "ip link add c type veth peer name r netns {} && ip link add s type veth peer name r netns {} &&
             ip addr add 10.1.0.1/24 dev c && ip addr add 10.2.0.1/24 dev s &&
             ip addr add fd01::1/64 dev c nodad && ip addr add fd02::1/64 dev s nodad &&
             ip link set c up && ip link set s up &&
             sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1 &&
             sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.conf.default.rp_filter=1",
            client.id, server.id
        ));
        for (host, net) in [(&client, 1), (&server, 2)] {
            host.sh(&format!(
                "ip addr add 10.{net}.0.2/24 dev r && ip addr add fd0{net}::2/64 dev r nodad && ip link set r up &&
                 ip route add default via 10.{net}.0.1 && ip -6 route add default via fd0{net}::1"
            ));
        }
        serve(&server, PORT, "plain");
        let stop = Arc::new(AtomicBool::new(false));
        let (seen, captured) = mpsc::channel();
        let mask = MarkMask::default();
        let stopped = stop.clone();
        let listeners = router.run(move || {
            ["127.0.0.1:0", "[::1]:0"].map(|address| intercept(address, mask, seen.clone(), stopped.clone()))
        });
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let handle = runtime.handle().clone();
        let kernel = router.run(move || {
            let _runtime = handle.enter();
            LinuxKernel::open().expect("netlink sockets open")
        });
        Self { client, router, server, runtime, kernel, listeners, captured, stop }
    }

    fn ruleset(&self, dests: &[&str]) -> Ruleset {
        let service = ServiceId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([9; 32]));
        let [v4, v6] = self.listeners;
        let capture = |(route, dest): (u32, &&str)| Capture {
            service,
            route: Some(route),
            source: None,
            dest: Some(dest.parse().expect("a network")),
            interface: None,
            mark: 1 + route,
            ports: Default::default(),
        };
        Ruleset {
            intercept: Intercept { v4: as_v4(v4), v6: as_v6(v6) },
            captures: (1..).zip(dests).map(capture).collect(),
            ..Ruleset::default()
        }
    }

    fn apply(&self, dests: &[&str]) {
        let ruleset = self.ruleset(dests);
        let policy = PolicyRouting::needed_by(&ruleset);
        self.runtime.block_on(self.kernel.set_policy(&policy)).expect("the policy is accepted");
        self.runtime.block_on(self.kernel.replace_tables(&ruleset)).expect("the rules are accepted");
    }

    fn feed_liveness(&self) {
        self.runtime.block_on(self.kernel.feed_liveness()).expect("the liveness set is refreshed");
    }

    /// Returns the JSON listing of the nftables set `liveness`. The capture rules apply only while this set has
    /// elements, which expire unless the agent keeps refreshing them.
    fn liveness(&self) -> Value {
        let mut listed: Value = serde_json::from_str(&self.router.sh("nft -j list set inet arctic liveness")).unwrap();
        listed["nftables"][1]["set"].take()
    }

    /// Returns the source and destination of the next connection that the router's transparent listener accepted.
    fn captured(&self) -> Option<(SocketAddr, SocketAddr)> {
        self.captured.recv_timeout(DEADLINE).ok()
    }

    /// Closes the transparent listeners that accept captured connections, as a crash of the agent would.
    fn close_listeners(&self) {
        self.stop.store(true, Ordering::Relaxed);
        eventually("the listeners are closed", DEADLINE, || !self.router.sh("ss -Htln").contains("127.0.0.1:"));
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn as_v4(a: SocketAddr) -> Option<std::net::SocketAddrV4> {
    if let SocketAddr::V4(a) = a { Some(a) } else { None }
}

fn as_v6(a: SocketAddr) -> Option<std::net::SocketAddrV6> {
    if let SocketAddr::V6(a) = a { Some(a) } else { None }
}

/// Starts a transparent listener like that of Arctic's TCP proxy, whose sockets have the agent's own fwmark. Returns
/// its address.
fn intercept(
    address: &str,
    mask: MarkMask,
    seen: mpsc::Sender<(SocketAddr, SocketAddr)>,
    stop: Arc<AtomicBool>,
) -> SocketAddr {
    let address: SocketAddr = address.parse().expect("an address");
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP)).expect("a socket");
    set_transparent(&socket, address.ip());
    socket.set_mark(mask.own()).expect("SO_MARK");
    socket.bind(&SockAddr::from(address)).expect("bind");
    socket.listen(64).expect("listen");
    let listener: TcpListener = socket.into();
    let address = listener.local_addr().expect("bound");
    listener.set_nonblocking(true).expect("nonblocking");
    std::thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            match listener.accept() {
                Ok((stream, from)) => {
                    stream.set_nonblocking(false).expect("blocking");
                    let _ = seen.send((from, stream.local_addr().expect("connected")));
                    std::thread::spawn(move || talk(stream, "captured"));
                }
                Err(_) => std::thread::park_timeout(Duration::from_millis(2)),
            }
        }
    });
    address
}

fn set_transparent(socket: &Socket, ip: IpAddr) {
    let set = if ip.is_ipv4() { socket.set_ip_transparent_v4(true) } else { socket.set_ip_transparent_v6(true) };
    set.expect("IP_TRANSPARENT (root)");
}

/// Starts a server that responds with `word`. The server is listening when this function returns.
fn serve(host: &Namespace, port: u16, word: &'static str) {
    let listener = host.run(move || TcpListener::bind(("::", port))).expect("the port is free");
    host.spawn(move || answer(listener, word));
}

fn answer(listener: TcpListener, word: &'static str) {
    for stream in listener.incoming().flatten() {
        std::thread::spawn(move || talk(stream, word));
    }
}

/// Responds to every received byte with `word`, and closes the connection when it receives a `.`.
fn talk(mut stream: TcpStream, word: &str) {
    let mut byte = [0];
    while stream.read_exact(&mut byte).is_ok() && byte != *b"." {
        if stream.write_all(word.as_bytes()).is_err() {
            return;
        }
    }
}

/// Connects from this thread's namespace, and returns the word with which the server identifies itself.
fn responder(to: SocketAddr, mark: Option<u32>) -> io::Result<String> {
    ask(&mut connect(to, mark, DEADLINE)?)
}

fn connect(to: SocketAddr, mark: Option<u32>, within: Duration) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, Some(Protocol::TCP))?;
    if let Some(mark) = mark {
        socket.set_mark(mark)?;
    }
    socket.connect_timeout(&to.into(), within)?;
    let stream: TcpStream = socket.into();
    stream.set_read_timeout(Some(within))?;
    Ok(stream)
}

fn ask(stream: &mut TcpStream) -> io::Result<String> {
    stream.write_all(b"?")?;
    let mut answer = [0; 16];
    let n = stream.read(&mut answer)?;
    Ok(String::from_utf8_lossy(&answer[..n]).into_owned())
}

fn at(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse().expect("an address"), port)
}

fn says(word: &str) -> Option<String> {
    Some(word.to_owned())
}

// accepts: 001-22
#[test]
fn forwarded_and_local_tcp_is_captured_in_both_families() {
    let lab = Lab::new();
    for server in SERVER {
        let plain = lab.client.run(move || responder(at(server, PORT), None).ok());
        assert_eq!(plain, says("plain"), "before the rules, to {server}");
    }
    lab.apply(&["10.2.0.0/24", "fd02::/64"]);
    for (server, client) in SERVER.into_iter().zip(CLIENT) {
        let word = lab.client.run(move || responder(at(server, PORT), None).ok());
        assert_eq!(word, says("captured"), "forwarded to {server}");
        let (from, to) = lab.captured().expect("the listener accepted the connection");
        assert_eq!((from.ip(), to), (at(client, 0).ip(), at(server, PORT)));
    }
    for server in SERVER {
        let word = lab.router.run(move || responder(at(server, PORT), None).map_err(|e| e.to_string()));
        assert_eq!(word.as_deref(), Ok("captured"), "local to {server}");
        let (_, to) = lab.captured().expect("the listener accepted the connection");
        assert_eq!(to, at(server, PORT));
    }
    let own = MarkMask::default().own();
    for server in SERVER {
        let word = lab.router.run(move || responder(at(server, PORT), Some(own)).ok());
        assert_eq!(word, says("plain"), "a socket of the agent to {server}");
    }
    let unmatched = lab.server.run(|| connect(at(CLIENT[0], PORT), None, DEADLINE).map(drop).map_err(|e| e.kind()));
    assert_eq!(unmatched, Err(io::ErrorKind::ConnectionRefused), "the other direction is not captured");
}

#[test]
fn direct_connections_to_the_listener_are_dropped() {
    let lab = Lab::new();
    lab.apply(&["10.2.0.0/24", "fd02::/64"]);
    for listener in lab.listeners {
        let dialled = lab.router.run(move || connect(listener, None, SHORT).map(drop).map_err(|e| e.kind()));
        assert_eq!(dialled, Err(io::ErrorKind::TimedOut), "{listener}");
    }
}

#[test]
fn forwarded_traffic_falls_back_without_a_listener_and_all_traffic_on_expiry() {
    let lab = Lab::new();
    lab.apply(&["10.2.0.0/24", "fd02::/64"]);
    lab.close_listeners();
    for server in SERVER {
        let word = lab.client.run(move || responder(at(server, PORT), None).ok());
        assert_eq!(word, says("plain"), "the listener is gone: forwarded to {server}");
        lab.feed_liveness();
        let dialled = lab.router.run(move || connect(at(server, PORT), None, SHORT).map(drop).map_err(|e| e.kind()));
        assert_eq!(dialled, Err(io::ErrorKind::TimedOut), "local traffic waits until the liveness element expires");
    }
    assert_eq!(lab.liveness()["timeout"], 9, "traffic must fall back within 10 s of the agent's death");
    eventually("the liveness elements expire", DEADLINE, || lab.liveness()["elem"].is_null());
    for server in SERVER {
        let word = lab.router.run(move || responder(at(server, PORT), None).ok());
        assert_eq!(word, says("plain"), "liveness has expired: local to {server}");
    }
}

#[test]
fn refreshing_the_liveness_set_keeps_traffic_captured() {
    let lab = Lab::new();
    lab.apply(&["10.2.0.0/24"]);
    let seconds_left = || {
        let set = lab.liveness();
        [0, 1].map(|family| set["elem"][family]["elem"]["expires"].as_u64().unwrap_or(0))
    };
    eventually("a refresh extends both elements before they expire", DEADLINE, || {
        let before = seconds_left();
        if before.iter().any(|left| *left + 2 >= LIVENESS_TIMEOUT.as_secs()) {
            return false;
        }
        lab.feed_liveness();
        before.into_iter().zip(seconds_left()).all(|(before, after)| 0 < before && before < after)
    });
    let word = lab.client.run(|| responder(at(SERVER[0], PORT), None).ok());
    assert_eq!(word, says("captured"));
}

#[test]
fn replacing_the_tables_leaves_no_gap_and_breaks_no_flow() {
    let lab = Lab::new();
    lab.apply(&["10.2.0.0/24", "fd02::/64"]);
    let stream = lab.client.run(|| connect(at(SERVER[0], PORT), None, DEADLINE)).expect("connected");
    let local = lab.router.run(|| connect(at(SERVER[1], PORT), None, DEADLINE)).expect("connected");
    let stop = Arc::new(AtomicBool::new(false));
    let (stopped, (report, answers)) = (stop.clone(), mpsc::channel());
    lab.client.spawn(move || {
        let ask = || responder(at(SERVER[0], PORT), None).unwrap_or_else(|e| e.to_string());
        while !stopped.load(Ordering::Relaxed) && report.send(ask()).is_ok() {}
    });
    for n in 0..100 {
        // Waiting for a response in each round interleaves the client's connections with the replacements.
        assert_eq!(answers.recv_timeout(DEADLINE).as_deref(), Ok("captured"), "round {n}");
        // Alternate between two sets of routes that both cover the server.
        lab.apply(if n % 2 == 0 { &["10.2.0.0/16", "fd02::/48"] } else { &["10.2.0.0/24", "fd02::/64"] });
        lab.feed_liveness();
    }
    stop.store(true, Ordering::Relaxed);
    let answers: Vec<String> = answers.iter().collect();
    assert!(answers.iter().all(|a| a == "captured"), "{answers:?}");
    for mut flow in [stream, local] {
        assert_eq!(ask(&mut flow).ok(), says("captured"));
    }
}

/// Sends a few requests on each connection, and asserts that the expected server still responds.
fn assert_still_served(flows: &mut [(TcpStream, &str)], what: &str) {
    for _ in 0..3 {
        for (flow, word) in flows.iter_mut() {
            let peer = flow.peer_addr();
            assert_eq!(ask(flow).map_err(|e| e.to_string()).as_deref(), Ok(*word), "{what}: {peer:?}");
        }
    }
}

#[test]
fn existing_connections_stay_uncaptured_and_captured_ones_stay_captured() {
    let lab = Lab::new();
    // These flows open before any table exists, and so before conntrack is active in the namespace. It first sees them
    // midstream.
    let mut flows = vec![];
    let open = |host: &Namespace, to: [&'static str; 2]| {
        to.map(|ip| host.run(move || connect(at(ip, PORT), None, DEADLINE)).unwrap_or_else(|e| panic!("{ip}: {e}")))
    };
    serve(&lab.router, 22, "shell");
    let mut sessions = ROUTER_TO_CLIENT
        .map(|ip| (lab.client.run(move || connect(at(ip, 22), None, DEADLINE)).expect("connected"), "shell"));
    for host in [&lab.client, &lab.router] {
        flows.extend(open(host, SERVER).map(|flow| (flow, "plain")));
    }
    // Apply the base tables of an agent without services.
    lab.apply(&[]);
    assert_still_served(&mut flows, "base tables");
    for host in [&lab.client, &lab.router] {
        flows.extend(open(host, SERVER).map(|flow| (flow, "plain")));
    }
    assert_still_served(&mut flows[4..], "opened under the base tables");
    lab.apply(&["10.0.0.0/8", "fd00::/8"]);
    assert_still_served(&mut flows, "a route covers the flow");
    assert_still_served(&mut sessions, "a route covers the client of a session");
    for host in [&lab.client, &lab.router] {
        flows.extend(open(host, SERVER).map(|flow| (flow, "captured")));
    }
    assert_still_served(&mut flows, "new flows are captured");
    for dests in [&["10.2.0.0/16", "fd02::/48"], &["10.0.0.0/8", "fd00::/8"]] {
        lab.apply(dests);
        assert_still_served(&mut flows, "tables were replaced");
    }
}

#[test]
fn a_connection_that_reuses_the_port_of_a_closed_one_is_captured() {
    let lab = Lab::new();
    lab.apply(&["10.2.0.0/24", "fd02::/64"]);
    // A server on the same port of the router itself must not get the connection.
    serve(&lab.router, PORT, "router");
    for (client, server) in CLIENT.into_iter().zip(SERVER) {
        for round in 0..3 {
            let word = lab.client.run(move || {
                let socket = Socket::new(Domain::for_address(at(client, 0)), Type::STREAM, Some(Protocol::TCP))?;
                socket.set_reuse_address(true)?;
                socket.bind(&at(client, 40_000).into())?;
                socket.connect_timeout(&at(server, PORT).into(), DEADLINE)?;
                let mut stream = TcpStream::from(socket);
                let word = ask(&mut stream)?;
                // The router's end closes first, and so enters TIME-WAIT.
                stream.write_all(b".")?;
                stream.read_to_end(&mut vec![])?;
                io::Result::Ok(word)
            });
            assert_eq!(word.map_err(|e| e.to_string()).as_deref(), Ok("captured"), "{server}, round {round}");
            // The client's kernel refuses to reuse the port until the old socket is gone.
            let left = || lab.client.sh("ss -Htan sport = :40000");
            eventually("the client's end is gone", DEADLINE, || left().is_empty());
        }
    }
}

#[test]
fn traffic_with_foreign_fwmarks_is_not_captured() {
    let lab = Lab::new();
    lab.apply(&["192.0.2.0/24", "2001:db8::/32"]);
    // These packet and connection marks have bits inside the agent's mask, but none is the fwmark of a service.
    let foreign = [0x6d6f_6c65, 0x1000_0000, 0x8040_0000, 0x0040_0000];
    for mark in foreign {
        lab.router.sh(&format!(
            "nft 'add table inet others; flush table inet others;
             add chain inet others early {{ type filter hook prerouting priority -300; }};
             add chain inet others late {{ type filter hook prerouting priority -100; }};
             add rule inet others early iifname \"c\" meta mark set {mark};
             add rule inet others late iifname \"c\" ct mark set {mark}'"
        ));
        for server in SERVER {
            let word = lab.client.run(move || {
                let mut stream = connect(at(server, PORT), None, DEADLINE)?;
                (0..3).map(|_| ask(&mut stream)).collect::<io::Result<Vec<_>>>()
            });
            assert_eq!(word.map_err(|e| e.to_string()), Ok(vec!["plain".to_owned(); 3]), "{mark:#x}, forwarded");
            let word = lab.router.run(move || responder(at(server, PORT), Some(mark)).map_err(|e| e.to_string()));
            assert_eq!(word.as_deref(), Ok("plain"), "{mark:#x}, from a socket of the router");
        }
    }
}

/// The rulesets of this file are those for a kernel without conntrack labels.
#[test]
fn without_labels_connections_stay_captured_while_a_firewall_overwrites_their_marks() {
    let lab = Lab::new();
    lab.apply(&["10.2.0.0/24", "fd02::/64"]);
    assert!(!lab.router.sh("nft list ruleset").contains("ct label"));

    let mut flows = vec![];
    for hook in ["prerouting", "input", "output", "postrouting"] {
        let chain = format!("type filter hook {hook} priority 300; meta mark set 0x10; ct mark set 0x10");
        lab.router.sh(&format!("nft 'table inet others {{ chain {hook} {{ {chain}; }}; }}'"));
        lab.feed_liveness();

        for ip in SERVER {
            flows.push((lab.client.run(move || connect(at(ip, PORT), None, DEADLINE)).expect("connected"), "captured"));
        }
        assert_still_served(&mut flows, hook);
    }
}

#[test]
fn untracked_traffic_is_not_captured() {
    let lab = Lab::new();
    lab.router.sh(&format!(
        "nft 'add table inet others;
         add chain inet others in {{ type filter hook prerouting priority -300; }};
         add chain inet others out {{ type filter hook output priority -300; }};
         add rule inet others in tcp dport {{ 22, {PORT} }} notrack; add rule inet others in tcp sport {PORT} notrack;
         add rule inet others out tcp sport 22 notrack'"
    ));
    serve(&lab.router, 22, "shell");
    lab.apply(&[]);
    let mut flows: Vec<_> = SERVER.into_iter().map(|ip| (at(ip, PORT), "plain")).collect();
    flows.extend(ROUTER_TO_CLIENT.map(|ip| (at(ip, 22), "shell")));
    let open = |to| lab.client.run(move || connect(to, None, DEADLINE)).expect("connected");
    let mut flows: Vec<_> = flows.into_iter().map(|(to, word)| (open(to), word)).collect();
    lab.apply(&["10.0.0.0/8", "fd00::/8"]);
    flows.extend(ROUTER_TO_CLIENT.map(|ip| (open(at(ip, 22)), "shell")));
    flows.extend(SERVER.map(|ip| (open(at(ip, PORT)), "plain")));
    assert_still_served(&mut flows, "a route covers the flow");
}

#[test]
fn foreign_state_is_never_touched() {
    let lab = Lab::new();
    lab.router.sh("nft -f - <<'NFT'
         table inet filter { chain input { type filter hook input priority 0; tcp dport 22 counter accept; }; }
         table ip nat { chain post { type nat hook postrouting priority 100; oifname \"s\" masquerade; }; }
         table inet arctics { set x { type ipv4_addr; elements = { 1.2.3.4 }; }; }
NFT
         ip rule add pref 10050 fwmark 0x7 lookup 615
         ip route add 10.9.0.0/24 via 10.2.0.2 table 615
         ip route add 10.8.0.0/24 via 10.2.0.2 proto 97
         ip rule add pref 5000 from 10.7.0.0/16 lookup 97 protocol 97");
    let state = || {
        sh("nft list ruleset | sed '/^table inet arctic {/,/^}/d; /^table inet arctic_iptun {/,/^}/d'
            ip rule; ip -6 rule; ip route show table all; ip -6 route show table all; ip -d link | grep -v qdisc")
    };
    let before = lab.router.run(state);
    lab.apply(&["10.2.0.0/24", "fd02::/64"]);
    let during = lab.router.run(state);
    assert_ne!(before, during, "our rules and routes are there");
    assert!(before.lines().all(|line| during.contains(line)));
    lab.runtime.block_on(lab.kernel.remove_tables()).expect("removed");
    lab.runtime.block_on(lab.kernel.set_policy(&PolicyRouting::default())).expect("removed");
    assert_eq!(lab.router.run(state), before);
}

#[test]
fn foreign_changes_cause_a_hint_and_show_in_the_state() {
    let lab = Lab::new();
    lab.apply(&["10.2.0.0/24"]);
    let expected = lab.kernel.fingerprint(&lab.ruleset(&["10.2.0.0/24"]));
    let owned = || lab.runtime.block_on(lab.kernel.read_owned()).expect("own state can be read");
    assert_eq!(owned().tables, Some(expected));
    let changes = lab.kernel.changes();
    // Waits until the hints that the test's own writes caused have stopped.
    let settled = || {
        let mut last = *changes.borrow();
        eventually("no more hints", DEADLINE, || {
            std::thread::park_timeout(Duration::from_millis(100));
            std::mem::replace(&mut last, *changes.borrow()) == last
        });
        last
    };
    let edits = [
        "nft flush chain inet arctic tcp_prerouting",
        "nft delete chain inet arctic postrouting",
        "nft add rule inet arctic_iptun ip_output accept",
    ];
    for edit in edits {
        lab.apply(&["10.2.0.0/24"]);
        let before = settled();
        lab.router.sh(edit);
        assert_ne!(owned().tables, Some(expected), "{edit}");
        eventually(edit, DEADLINE, || changes.borrow().tables > before.tables);
    }
    for deletion in ["nft delete table inet arctic_iptun", "nft flush ruleset"] {
        lab.apply(&["10.2.0.0/24"]);
        let before = settled();
        lab.router.sh(deletion);
        eventually(deletion, DEADLINE, || changes.borrow().put_back > before.put_back);
        assert_eq!(owned().tables, Some(expected), "{deletion}");
    }
    for edit in ["ip rule del pref 10000", "ip -6 rule del pref 10000", "ip route flush table 610"] {
        lab.apply(&["10.2.0.0/24"]);
        let (whole, before) = (owned().policy, settled());
        lab.router.sh(edit);
        assert_ne!(owned().policy, whole, "{edit}");
        eventually(edit, DEADLINE, || changes.borrow().policy > before.policy);
    }
    for edit in [
        "ip link add more type veth peer name more-far",
        "ip link set more up",
        "ip address add 10.3.0.1/24 dev more",
        "ip address del 10.3.0.1/24 dev more",
        "ip link del more",
    ] {
        let before = settled();
        lab.router.sh(edit);
        eventually(edit, DEADLINE, || changes.borrow().links > before.links);
    }
}
