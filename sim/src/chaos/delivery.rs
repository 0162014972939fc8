//! The clients' traffic in harness B. A reply reaches only the client that asked (P1), which every step of a cluster
//! checks, and each route carries traffic once the faults have ended (P2).

use super::CONVERGENCE_BOUND;
use crate::{
    Cluster, Nat, Options,
    cluster::derive,
    stolen::{identity, parsed},
};
use arctic_core::model::{PeerId, Rng};
use serde_json::json;
use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

/// The server to which the services of [`form`] lead.
pub const SERVER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 1));
const HOSTS: [&str; 3] = ["n1", "n2", "n3"];
const CLIENTS: u64 = 3;
const ROUNDS: usize = 8;
const SECOND: Duration = Duration::from_secs(1);

/// Forms a cluster of the public host n1 and the hosts n2 and n3 behind `nats`. The other two get a service to `target`.
pub fn form(seed: u64, nats: [Nat; 2], target: &'static str) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, HOSTS.len()));
    HOSTS[1..].iter().zip(nats).for_each(|(host, nat)| cluster.set_nat(host, nat));
    let (license, sources) = (cluster.license(1, 10), move || HOSTS.into_iter().filter(move |host| *host != target));
    cluster.act(|op| async move {
        op.bootstrap("n1", &license).await;
        for host in &HOSTS[1..] {
            let invited = op.post("n1", "/v1/invitations", json!({})).await.expect(201);
            op.join(host, &parsed::<String>(&invited["invitation"])).await.expect(201);
        }
        let id: PeerId = parsed(&identity(&op, target).await["peer_id"]);
        for host in sources() {
            op.eventually(host, &format!("/v1/peers/{id}"), CONVERGENCE_BOUND, |peer| peer.body["status"] == "healthy")
                .await;
            let made = op.post(host, "/v1/services", json!({"target_peer_id": id})).await.expect(201);
            let path = format!("/v1/services/{}/routes", parsed::<String>(&made["id"]));
            op.post(host, &path, json!({"routes": [{"dest_cidr": format!("{SERVER}/32")}]})).await.expect(201);
        }
    });
    assert_served(&mut cluster, sources().map(|host| (host, SERVER)));
    cluster
}

/// Runs one seed, which draws the NATs, the target peer, and reloads, crashes and outages during the clients' traffic.
pub fn check(seed: u64) {
    let mut rng = Rng::from_seed(derive(seed, "delivery", 0));
    let nats = [(); 2].map(|()| [Nat::None, Nat::KeepsPort, Nat::Firewalled, Nat::Random][rng.below(4) as usize]);
    let target = HOSTS[rng.below(3) as usize];
    let mut cluster = form(seed, nats, target);
    for _ in 0..ROUNDS {
        let host = if rng.below(2) == 0 { target } else { HOSTS[rng.below(3) as usize] };
        match rng.below(6) {
            0 => {
                cluster.crash(host);
                cluster.restart(host);
            }
            1 => cluster.block_udp(host, true),
            2 => cluster.partition(&["n2"], &["n3"]),
            _ => cluster.reload(host),
        }
        for _ in 0..10 + rng.below(100) {
            send_any(&cluster, &mut rng);
            cluster.run_for(SECOND / 20);
        }
    }
    cluster.heal(&["n2"], &["n3"]);
    HOSTS.iter().for_each(|host| cluster.block_udp(host, false));
    assert_served(&mut cluster, HOSTS.into_iter().filter(|host| *host != target).map(|host| (host, SERVER)));
}

/// Makes a random client send along a random route of its host, if that has any.
pub(super) fn send_any(cluster: &Cluster, rng: &mut Rng) {
    let hosts = cluster.names();
    let host = &hosts[rng.below(hosts.len() as u64) as usize];
    let servers = servers_of(cluster, host);
    if let Some((server, _)) = servers.get(rng.below(servers.len() as u64) as usize) {
        cluster.host(host).send(1 + rng.below(CLIENTS) as u8, *server);
    }
}

/// Returns a server and the target peer for each route of a host.
pub(super) fn servers_of(cluster: &Cluster, host: &str) -> Vec<(IpAddr, PeerId)> {
    let forwarding = cluster.host(host).forwarding();
    forwarding.routes().iter().filter_map(|route| Some((route.dest?.hosts().next()?, route.target))).collect()
}

/// Makes a client of each host ask its server once a second, and panics unless all get a reply in time.
pub fn assert_served<'a>(cluster: &mut Cluster, routes: impl IntoIterator<Item = (&'a str, IpAddr)>) {
    let (mut waiting, deadline) = (Vec::from_iter(routes), cluster.elapsed() + CONVERGENCE_BOUND);
    while !waiting.is_empty() {
        assert!(cluster.elapsed() < deadline, "P2: these hosts get no reply from these servers: {waiting:?}");
        let sent: Vec<_> =
            waiting.iter().map(|&(host, server)| (host, server, cluster.host(host).send(1, server))).collect();
        cluster.run_for(SECOND);
        let unanswered = sent.into_iter().filter(|(host, _, request)| cluster.host(host).replies(*request) == 0);
        waiting = unanswered.map(|(host, server, _)| (host, server)).collect();
    }
}
