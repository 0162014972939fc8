//! Invariant M1: whatever a restricted member signs, the traffic of the other members flows as before (sites.md §3).
//!
//! Hosts n1 and n2 are administrators, n3 is an honest branch, and n4 is stolen. Host n5 joins during the attack. Site n has
//! the network 10.n.0.0/16. Each seed draws the grants, the records of the thief, and restarts and partitions.

use crate::{
    Cluster, Operator, Options,
    cluster::derive,
    stolen::{Root, identity, now, parsed},
};
use arctic_core::{
    model::{ClientId, CustomerId, DataPorts, Destination, PeerId, Ports, Rng, Route, ServiceBody, ServiceId},
    routing::{KernelRoute, NextHop},
    wire::record::{Record, kind},
};
use arctic_host::kernel::Verdict;
use serde_json::{Value, json};
use std::{net::IpAddr, time::Duration};
use tokio::time::sleep;

const HOSTS: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
const THIEF: usize = 3;
const LATE: usize = 4;
const ROUNDS: usize = 8;
const SOON: Duration = Duration::from_secs(60);
/// The virtual time in which a record reaches every host and its rules.
const SPREAD: Duration = Duration::from_secs(3);
/// A server at each honest site, by the index of its host.
const SERVERS: [&str; 3] = ["10.1.0.9", "10.2.0.9", "10.3.0.9"];
/// A server that every host reaches by a route of its kernel, and one on the internet.
const PLAIN: [&str; 2] = ["10.50.0.9", "8.8.8.8"];
/// A server that n1 reaches by a fail-closed route through n2.
const GUARDED: &str = "10.60.0.9";

/// Runs one seed, and panics if the invariant is violated.
pub fn check(seed: u64) {
    let mut rng = Rng::from_seed(derive(seed, "containment", 0));
    let mut cluster = Cluster::new(&Options::new(seed, HOSTS.len()));
    form(&mut cluster, &mut rng);
    let member = |cluster: &Cluster, n: usize| Root::of(cluster.host(HOSTS[n]).data_dir(), seed);
    let ids: Vec<PeerId> = (0..LATE).map(|n| member(&cluster, n).id).collect();
    cluster.crash(HOSTS[THIEF]);
    for round in 0..ROUNDS {
        let (mut root, victim) = (member(&cluster, THIEF), member(&cluster, rng.below(3) as usize));
        root.rng = rng.fork();
        let host = HOSTS[rng.below(3) as usize];
        match rng.below(4) {
            _ if round == ROUNDS / 2 => cluster.heal(&["n1"], &["n2"]),
            0 => cluster.partition(&["n1"], &["n2"]),
            1 => {
                cluster.crash(host);
                cluster.restart(host);
            }
            _ => cluster.heal(&["n1"], &["n2"]),
        }
        let attack = |op: Operator| async move {
            op.eventually(host, "/v1/cluster/identity", SOON, |response| response.status == 200).await;
            let (mut seen, at) = (identity(&op, "n2").await, now());
            seen["customer_id"] = json!(CustomerId::mint(at, &mut root.rng));
            for record in claims(&mut root, &victim, &seen) {
                let key = record.key.clone();
                assert_eq!(root.push(&op, host, record).await.expect(200)["dropped"], 0, "{key:?} tests nothing");
            }
            let (client, service) = (ClientId::mint(at, &mut root.rng), ServiceId::mint(at, &mut root.rng));
            let mut forgeries = root.forgeries(&seen, &seen, client, service);
            let forgery = forgeries.swap_remove(root.rng.below(forgeries.len() as u64) as usize);
            assert_eq!(root.push(&op, host, forgery).await.expect(200)["dropped"], 1, "M1: a forgery was accepted");
            if round == ROUNDS / 2 {
                join(&op, LATE, "/v1/invitations", json!({})).await;
                sleep(SOON / 2).await;
            }
            sleep(SPREAD).await;
        };
        let honest = [0, 1, 2, LATE];
        cluster.act_while(attack, |cluster| honest.iter().for_each(|n| assert_nothing_gained(cluster, *n, &ids)));
        honest
            .iter()
            .filter(|n| **n != LATE || round >= ROUNDS / 2)
            .for_each(|n| assert_nothing_lost(&cluster, *n, &ids));
    }
}

fn form(cluster: &mut Cluster, rng: &mut Rng) {
    let next_hops = vec![NextHop { link: 2, gateway: None }];
    let inner = KernelRoute { network: parsed(&json!("10.50.0.0/24")), table: 254, metric: 0, next_hops };
    HOSTS.iter().for_each(|host| cluster.kernel(host).set_routes(vec![inner.clone()]));
    let (license, branches) = (cluster.license(1, 10), [2, THIEF].map(|n| (n, rng.below(3) == 0)));
    cluster.act(|op| async move {
        op.bootstrap("n1", &license).await;
        offer(&op, 0).await;
        join(&op, 1, "/v1/invitations", json!({})).await;
        for (n, has_grant) in branches {
            let path = if has_grant { "/v1/invitations/custom" } else { "/v1/invitations/restricted" };
            join(&op, n, path, json!({"restricted": true, "networks": [network_of(n)]})).await;
        }
        let service = json!({"target_peer_id": identity(&op, "n2").await["peer_id"], "fail_closed": true});
        let service: ServiceId = parsed(&op.post("n1", "/v1/services", service).await.expect(201)["id"]);
        let routes = json!({"routes": [{"dest_cidr": "10.60.0.0/24"}]});
        op.post("n1", &format!("/v1/services/{service}/routes"), routes).await.expect(201);
        for host in &HOSTS[..LATE] {
            op.eventually(host, "/v1/services", SOON, |response| response.body["services"][12].is_object()).await;
        }
    });
}

fn network_of(n: usize) -> String {
    format!("10.{}.0.0/16", n + 1)
}

async fn join(op: &Operator, n: usize, path: &str, body: Value) {
    let invited = op.post("n1", path, body).await.expect(201);
    op.join(HOSTS[n], &parsed::<String>(&invited["invitation"])).await.expect(201);
    offer(op, n).await;
}

async fn offer(op: &Operator, n: usize) {
    op.put(HOSTS[n], "/v1/site", json!({"advertise": [network_of(n)], "accept_routes": true})).await.expect(200);
}

/// Draws records that the thief may write, and that claim the addresses, the name and the key of others.
fn claims(root: &mut Root, victim: &Root, identity: &Value) -> [Record; 3] {
    let (at, rng) = (now(), &mut root.rng);
    let wanted = || SERVERS.into_iter().chain(PLAIN).chain([GUARDED]);
    let mut networks = || -> Vec<_> {
        let around = |ip: &str| {
            ipnet::IpNet::new(ip.parse().ok()?, *[0, 8, 15, 16, 16, 24, 32].get(rng.below(10) as usize)?).ok()
        };
        wanted().filter_map(around).map(|network| network.trunc()).collect()
    };
    let site = json!({"advertise": networks(), "accept_routes": true});
    let route = |(id, network)| Route {
        id,
        source_cidr: None,
        dest_cidr: Some(network),
        ports: Ports::ANY,
        priority: 100,
        version: 1,
        created_at: at,
    };
    let service = ServiceBody {
        routes: (1..).zip(networks()).map(route).collect(),
        fully_transparent: rng.below(2) == 0,
        requires_interface: true,
        automatic: rng.below(2) == 0,
        ..ServiceBody::plain("auto-n1-to-n2", root.id, victim.id, at)
    };
    let peer = json!({
        "name": HOSTS[rng.below(4) as usize],
        "public_key": root.key.public(),
        "x25519_key": if rng.below(2) == 0 { victim.key.x25519_public() } else { root.key.x25519_public() },
        "endpoints": wanted().chain(["n2"]).map(|host| format!("{host}:443")).collect::<Vec<_>>(),
        "data_ports": DataPorts::default(),
        "api_access": "public",
        "version": arctic_core::model::VERSION,
        "license_id": identity["license_id"],
        "created_at": at,
    });
    let id = ServiceId::mint(at, rng).owned_by(root.id);
    [
        root.sign(kind::SITE, root.id, site),
        root.sign(kind::SERVICE, id, json!(service)),
        root.sign(kind::PEER, root.id, peer),
    ]
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// Checks what must hold on host `n` at every moment.
fn assert_nothing_gained(cluster: &Cluster, n: usize, ids: &[PeerId]) {
    let (host, thief) = (HOSTS[n], ids[THIEF]);
    let forwarding = cluster.host(host).forwarding();
    for server in SERVERS.into_iter().chain(PLAIN).chain((n == 0).then_some(GUARDED)).map(ip) {
        let routes = forwarding.routes().iter().filter(|route| route.dest.is_some_and(|dest| dest.contains(&server)));
        let mut targets = routes.flat_map(|route| forwarding.services[&route.service].targets());
        assert!(targets.all(|target| target != thief), "M1: {host} routes {server} to the thief");
        for (id, service) in forwarding.services.iter().filter(|(_, s)| s.source == thief && s.transparent) {
            let mut destinations = service.routes.iter().filter_map(|(_, dest)| *dest);
            let is_refused = destinations.all(|dest| forwarding.check_source(*id, true, server, dest.addr()).is_err());
            assert!(is_refused, "M1: {host} lets the thief appear as {server}");
        }
        let is_passed_on = forwarding.select(server, server, None).is_some()
            && forwarding.check_policy(thief, Destination::tcp((server, 443).into())).is_ok();
        assert!(!is_passed_on, "M1: {host} delivers the thief's traffic to {server} as its own");
    }
}

/// Checks that host `n` reaches the other honest sites, once it has had time to start.
fn assert_nothing_lost(cluster: &Cluster, n: usize, ids: &[PeerId]) {
    let (host, forwarding) = (HOSTS[n], cluster.host(HOSTS[n]).forwarding());
    let others = SERVERS.into_iter().enumerate().filter(|(site, _)| *site != n);
    for (site, server) in others.chain((n == 0).then_some((1, GUARDED))) {
        let target = forwarding.select(ip(server), ip(server), None).map(|route| route.target);
        assert_eq!(target, Some(ids[site]), "M1: {host} has lost its route to {server}");
        assert!(cluster.captures(host, server), "M1: {host} sends the traffic for {server} in clear");
    }
    for server in PLAIN {
        assert_eq!(cluster.verdict(host, server), Verdict::Plain, "M1: {host} treats {server} differently");
    }
}
