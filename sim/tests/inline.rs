//! Tests of inline servers through whole nodes, with a fake wire.

use arctic_core::{model::Mono, wire::ip::TcpEnds};
use arctic_transport::inline::{
    early_acks::model::{Behaviour, ModelEnd, Sent, State},
    segment::Seq,
};
use hyper::Method;
use serde_json::json;
use sim::{Cluster, Options, SegmentFate, arriving_segment, twin_run};
use std::time::Duration;

const SEEDS: std::ops::Range<u64> = 1..3;
const SECOND: Duration = Duration::from_secs(1);
const SERVERS: [&str; 3] = ["n1", "n2", "n3"];
const BOTH_WAYS: [(&str, &str); 2] = [("n1", "n2"), ("n2", "n1")];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Carried,
    OnWire,
    Lost,
}

fn form(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(&Options::new(seed, SERVERS.len()));
    SERVERS.iter().for_each(|host| cluster.host(host).add_uplink(&[]));
    let license = cluster.license(1, 10);
    cluster.act(|op| async move {
        op.bootstrap("n1", &license).await;
        for host in &SERVERS[1..] {
            let invited = op.post("n1", "/v1/invitations", json!({})).await.expect(201);
            op.join(host, invited["invitation"].as_str().unwrap()).await.expect(201);
        }
        for host in SERVERS {
            op.put(host, "/v1/site", json!({"inline": true, "managed": true, "carry_near": true})).await.expect(200);
        }
    });
    cluster.run_for(15 * SECOND);
    cluster
}

/// Makes a program of one server send a packet to another, and checks that it arrives unchanged if it arrives at all.
fn fate(cluster: &mut Cluster, (from, to): (&str, &str)) -> Fate {
    let Some(sent) = cluster.host(from).send_from_uplink(cluster.host(to).address()) else { return Fate::OnWire };
    for _ in 0..6 {
        cluster.run_for(SECOND / 2);
        if cluster.host(to).take_uplink_arrivals().contains(&sent) {
            return Fate::Carried;
        }
        if cluster.host(from).take_released().contains(&sent) {
            return Fate::OnWire;
        }
    }
    Fate::Lost
}

fn fates(cluster: &mut Cluster) -> [Fate; 2] {
    BOTH_WAYS.map(|way| fate(cluster, way))
}

// accepts: 116-1
#[test]
fn packets_between_three_servers_arrive_unchanged_also_through_reloads() {
    twin_run("packets_between_three_servers_arrive_unchanged_also_through_reloads", SEEDS, |seed| {
        let mut cluster = form(seed);
        for reloaded in SERVERS {
            for way in [("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n3", "n1"), ("n2", "n3"), ("n3", "n2")] {
                assert_eq!(fate(&mut cluster, way), Fate::Carried, "{way:?} before the reload of {reloaded}");
            }
            cluster.reload(reloaded);
            cluster.run_for(2 * SECOND);
        }
    });
}

// accepts: 116-3
#[test]
fn both_directions_take_the_wire_within_five_seconds_and_return_after_a_hold_down() {
    twin_run("both_directions_take_the_wire_within_five_seconds_and_return_after_a_hold_down", SEEDS, |seed| {
        let mut cluster = form(seed);
        cluster.block_udp("n2", true);
        cluster.run_for(5 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::OnWire; 2]);
        assert_eq!(fate(&mut cluster, ("n1", "n3")), Fate::Carried);

        cluster.block_udp("n2", false);
        cluster.run_for(5 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::OnWire; 2]);
        cluster.run_for(30 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::Carried; 2]);

        cluster.crash("n2");
        cluster.run_for(5 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::OnWire; 2]);
        cluster.restart("n2");
        cluster.run_for(30 * SECOND);
        assert_eq!(fates(&mut cluster), [Fate::Carried; 2]);
    });
}

// accepts: 127-5
#[test]
fn a_fallback_peer_that_would_turn_a_route_to_a_server_into_a_tunnel_is_refused() {
    twin_run("a_fallback_peer_that_would_turn_a_route_to_a_server_into_a_tunnel_is_refused", SEEDS, |seed| {
        let mut cluster = form(seed);
        let target = cluster.host("n2").clone();
        let server = format!("{}/32", target.address());
        cluster.act(|op| async move {
            for host in ["n2", "n3"] {
                op.put(host, "/v1/site", json!({"managed": false})).await.expect(200);
            }
        });
        cluster.run_for(5 * SECOND);

        cluster.act(|op| async move {
            let peers = op.get("n1", "/v1/peers").await.expect(200);
            let id = |name| &peers["peers"].as_array().unwrap().iter().find(|peer| peer["name"] == name).unwrap()["id"];
            let service = op.post("n1", "/v1/services", json!({"target_peer_id": id("n2")})).await.expect(201);
            let path = format!("/v1/services/{}", service["id"].as_str().unwrap());
            op.post("n1", &format!("{path}/routes"), json!({"routes": [{"dest_cidr": server}]})).await.expect(201);

            let refusal = op.put("n1", &path, json!({"fallback_peer_ids": [id("n3")]})).await.expect(409);
            assert!(refusal.to_string().contains("no fallback peer"), "{refusal}");

            // After a failover, the fallback peer would have to deliver the server's traffic.
            let policy = json!({"rules": [format!("allow to {server}")]});
            op.as_root(&target, Method::PUT, "/v1/policy", policy).await.expect(200);
            // In this much virtual time, gossip brings the policy to n1.
            tokio::time::sleep(5 * SECOND).await;
            let refusal = op.put("n1", &path, json!({"fallback_peer_ids": [id("n3")]})).await.expect(409);
            assert!(refusal.to_string().contains("n3 has not agreed"), "{refusal}");
        });
        assert_eq!(fates(&mut cluster), [Fate::Carried; 2]);
    });
}

// accepts: 127-5
#[test]
fn a_direct_route_stays_in_force_when_its_service_gets_a_fallback_peer() {
    twin_run("a_direct_route_stays_in_force_when_its_service_gets_a_fallback_peer", SEEDS, |seed| {
        let mut cluster = form(seed);
        let route = json!({"dest_cidr": format!("{}/32", cluster.host("n2").address()), "direct": true});
        cluster.act(|op| async move {
            let peers = op.get("n1", "/v1/peers").await.expect(200);
            let id = |name| &peers["peers"].as_array().unwrap().iter().find(|peer| peer["name"] == name).unwrap()["id"];
            let service = op.post("n1", "/v1/services", json!({"target_peer_id": id("n2")})).await.expect(201);
            let path = format!("/v1/services/{}", service["id"].as_str().unwrap());
            op.post("n1", &format!("{path}/routes"), json!({"routes": [route]})).await.expect(201);
            op.put("n1", &path, json!({"fallback_peer_ids": [id("n3")]})).await.expect(200);
        });
        cluster.run_for(5 * SECOND);

        assert_eq!(fate(&mut cluster, ("n1", "n2")), Fate::OnWire);
        assert_eq!(fate(&mut cluster, ("n1", "n3")), Fate::Carried);
    });
}

// accepts: 116-4
#[test]
fn a_member_cannot_claim_the_address_of_another_machine() {
    twin_run("a_member_cannot_claim_the_address_of_another_machine", SEEDS, |seed| {
        let mut cluster = form(seed);
        cluster.act(|op| async move { _ = op.put("n2", "/v1/site", json!({"inline": false})).await.expect(200) });
        cluster.host("n3").add_uplink(&[cluster.host("n2").address()]);
        cluster.act(|op| async move { _ = op.put("n3", "/v1/site", json!({"inline": true})).await.expect(200) });
        cluster.run_for(30 * SECOND);

        let claimed = cluster.host("n2").address();
        assert!(cluster.host("n1").forwarding().inline.peers.values().any(|peer| peer.addresses.contains(&claimed)));
        assert_eq!(fate(&mut cluster, ("n1", "n2")), Fate::OnWire);
        assert_eq!(fate(&mut cluster, ("n1", "n3")), Fate::Carried);
    });
}

/// A TCP connection from a program on n1 to one on n2.
struct Transfer {
    ends: [ModelEnd; 2],
    now: Mono,
    /// The bytes that each program reads in a step.
    reads: usize,
    on_wire: [Vec<Sent>; 2],
}

impl Transfer {
    const STEP: Duration = Duration::from_millis(10);

    /// Both ends send this much and close.
    fn open(bytes: usize) -> Self {
        let behaviour = Behaviour {
            initial_seq: Seq(u32::MAX - 50_000),
            buffer_bytes: 30_000,
            window_scale: 0,
            congestion_window: 10_000,
            segment_bytes: 4000,
        };
        let mut ends = [ModelEnd::connect(Mono::default(), behaviour), ModelEnd::listen(behaviour)];
        for end in &mut ends {
            end.written = bytes;
            end.is_closed = true;
        }
        Self { ends, now: Mono::default(), reads: 0, on_wire: [vec![], vec![]] }
    }

    fn run_until(&mut self, cluster: &mut Cluster, limit: Duration, is_done: fn(&ModelEnd) -> bool) -> bool {
        let deadline = self.now + limit;
        while !self.ends.iter().all(is_done) && self.now < deadline {
            (0..2).for_each(|at| self.step(cluster, at));
            cluster.run_for(Self::STEP);
            self.now = self.now + Self::STEP;
        }
        self.ends.iter().all(is_done)
    }

    fn step(&mut self, cluster: &Cluster, at: usize) {
        let [local, remote] = [at, 1 - at].map(|end| (cluster.host(SERVERS[end]).address(), 7000 + end as u16).into());
        let (host, ends, end) = (cluster.host(SERVERS[at]), TcpEnds { local, remote }, &mut self.ends[at]);

        let carried = host.take_uplink_arrivals().into_iter().filter_map(|frame| Some(arriving_segment(&frame)?.1));
        let by_wire = self.on_wire[at].drain(..).filter(|_| host.admits_from_wire(ends));
        carried.chain(by_wire).for_each(|sent| end.handle(self.now, &sent.segment()));
        end.read_up_to(self.now, self.reads);

        let released = host.take_released().into_iter().filter_map(|frame| Some(arriving_segment(&frame)?.1));
        self.on_wire[1 - at].extend(released);
        while let Some(sent) = end.poll(self.now) {
            if host.send_segment(ends, &sent) == SegmentFate::OnWire {
                self.on_wire[1 - at].push(sent);
            }
        }
    }

    /// Returns a transfer of which each agent holds most, because neither program reads.
    fn stalled(cluster: &mut Cluster) -> Self {
        let mut transfer = Self::open(100_000);
        assert!(transfer.run_until(cluster, 5 * SECOND, |end| end.acknowledged == end.written));
        assert!(transfer.ends.iter().all(|end| end.received <= 30_000));
        transfer
    }
}

// accepts: 126-3, 126-5
#[test]
fn a_busy_connection_outlasts_every_way_out_of_inline() {
    twin_run("a_busy_connection_outlasts_every_way_out_of_inline", SEEDS, |seed| {
        let ways_out: [fn(&mut Cluster); 3] = [
            |cluster| {
                cluster
                    .act(|op| async move { _ = op.put("n2", "/v1/site", json!({"inline": false})).await.expect(200) })
            },
            |cluster| cluster.block_udp("n2", true),
            |cluster| cluster.reload("n1"),
        ];
        for way_out in ways_out {
            let mut cluster = form(seed);
            let mut transfer = Transfer::stalled(&mut cluster);
            way_out(&mut cluster);
            transfer.reads = 100;
            assert!(
                transfer.run_until(&mut cluster, 60 * SECOND, |end| end.has_read_all() && end.is_fin_acknowledged())
            );
            assert!(transfer.ends.iter().all(|end| end.read == 100_000));
        }
    });
}

// accepts: 126-4, 126-5
#[test]
fn after_a_crash_no_cut_transfer_looks_complete_and_both_ends_get_a_reset() {
    twin_run("after_a_crash_no_cut_transfer_looks_complete_and_both_ends_get_a_reset", SEEDS, |seed| {
        let mut cluster = form(seed);
        let mut transfer = Transfer::stalled(&mut cluster);
        cluster.crash("n1");
        transfer.reads = usize::MAX;
        assert!(!transfer.run_until(&mut cluster, 20 * SECOND, |end| end.state == State::Reset));

        cluster.restart("n1");
        assert!(transfer.run_until(&mut cluster, 10 * SECOND, |end| end.state == State::Reset));
        // The stream may have brought everything to n2 before the crash.
        assert!(transfer.ends.iter().all(|end| !end.has_fin || end.received == end.written));
        assert!(!transfer.ends[0].has_fin);
    });
}
