//! Scenarios with hosts that restart, have disk failures, have several addresses, or are cloned.

use super::{
    super::{
        faults::{Fault, Kind},
        ledger::NoResult,
        workload::Work,
        world::World,
    },
    stage::{HOUR, RunConfig, Stage, agree, all_trust, held_of, id, services, trusts},
};
use arctic_cluster::handshake::{SESSIONS_PER_SOURCE_MAX, SourcePrefix};
use arctic_core::model::{Endpoint, PeerId};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

const SOON: Duration = Duration::from_secs(120);

/// Crashes and restarts random nodes 100 times, each time with one of two agent versions chosen at random. No node's
/// set of trusted peers may change.
pub(crate) fn restart_never_changes_membership(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, 5, |_| {});
    let all: Vec<usize> = (0..5).collect();
    let keys: BTreeMap<PeerId, _> = stage.world.nodes[0].disk.trusted_keys();
    for round in 0..100 {
        let n = stage.one_of(&all);
        stage.world.crash(n);
        stage.world.nodes[n].other_version = (stage.rng.below(2) == 0).then(|| "v0.7.0".to_owned());
        let down = Duration::from_millis(stage.rng.below(4000));
        stage.world.run_for(down);
        stage.world.start(n);
        if stage.rng.below(4) == 0 {
            let busy = stage.one_of(&all);
            stage.world.work_at(busy, Work::Update);
        }
        let up = Duration::from_millis(stage.rng.below(4000));
        stage.world.run_for(up);
        for n in &all {
            let same = stage.world.nodes[*n].disk.trusted_keys() == keys;
            stage.require("R4", same, || format!("restart {round} changed whom n{} trusts", n + 1));
        }
    }
    all.iter().for_each(|n| stage.world.start(*n));
    stage.converge();
    stage.world
}

/// A node's disk fills up, fails writes, and has a corrupted page. The node must keep carrying traffic, and must
/// recover the lost data from its peers.
pub(crate) fn bad_disk_degrades(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, 4, |_| {});
    let bad = stage.rng.below(4) as usize;
    let others: Vec<usize> = (0..4).filter(|n| *n != bad).collect();
    let Some(carried) = stage.serve(bad, others[0]) else { return stage.world };
    stage.converge();
    let tables = stage.world.nodes[bad].applied.clone();
    for (full, eio) in [(100, 0), (0, 100), (50, 50)] {
        stage.world.nodes[bad].disk_fault.no_space_percent = full;
        stage.world.nodes[bad].disk_fault.eio_percent = eio;
        let written: Result<(), NoResult> = stage.world.write(bad, |tx, own| {
            arctic_cluster::membership::Ledger::put_own(tx, own.author, "status", "s", &serde_json::json!(1))?;
            Ok(())
        });
        stage.require("D2", matches!(written, Err(NoResult::Disk(_))), || {
            format!("a failing disk accepted a write: {written:?}")
        });
        stage.busy(&others, 3, Duration::from_secs(20));
        stage.world.run_for(SOON);
        let node = &stage.world.nodes[bad];
        let (up, same) = (node.is_up(), node.applied == tables);
        stage.require("A5", up && same, || "a failing disk stopped the node or changed its ruleset".to_owned());
        let listed = services(&stage.world, bad).contains(&carried);
        stage.require("D1", listed, || "a failing disk lost a stored service".to_owned());
    }
    stage.world.nodes[bad].disk_fault = Default::default();
    let Some(of_other) = stage.serve(others[0], bad) else { return stage.world };
    stage.converge();

    // A corrupted page loses the whole database. The node keeps its identity, and its peers have the records.
    let at = stage.world.now + Duration::from_secs(1);
    let fault = Fault { at, lasts: Duration::from_secs(1), kind: Kind::FlippedPage, node: bad, amount: 0 };
    stage.world.plan_faults(vec![fault]);
    stage.world.run_for(Duration::from_secs(3));
    let set_aside = stage.world.checker.wiped.contains(&bad);
    stage.require("D3", set_aside, || "a damaged database was served".to_owned());
    stage.within(2 * SOON, "D3", "a lost database is rebuilt from the peers", |w| {
        services(w, bad).contains(&of_other) && others.iter().all(|n| trusts(w, *n, bad) && trusts(w, bad, *n))
    });
    stage.converge();
    let own = services(&stage.world, bad).contains(&carried);
    stage.require("D3", own, || "the node did not recover its own records from its peers".to_owned());
    stage.world
}

/// One host is reachable by an IPv4 address, by the IPv4-mapped form of that address, and by two spellings of an IPv6
/// address. It must count as a single peer.
pub(crate) fn dual_stack_identity_is_one(config: RunConfig) -> World {
    let mut stage = Stage::empty(config, 3, |_| {});
    let dual = stage.rng.below(3) as usize;
    let v4 = stage.world.nodes[dual].address;
    let IpAddr::V4(plain) = v4 else { return stage.world };
    let spelled: Vec<String> = vec![
        v4.to_string(),
        format!("[{}]", plain.to_ipv6_mapped()),
        "[2001:db8::17]".to_owned(),
        "[2001:DB8:0:0::17]".to_owned(),
    ];
    let endpoints: Vec<Endpoint> = spelled.iter().filter_map(|host| format!("{host}:8080").parse().ok()).collect();
    stage.require("H1", endpoints.len() == spelled.len(), || {
        format!("an address cannot be parsed as an endpoint: {spelled:?}")
    });
    for endpoint in &endpoints {
        stage.world.network.name_host(endpoint.host(), dual);
    }
    stage.world.nodes[dual].endpoints.clone_from(&endpoints);
    (0..3).for_each(|n| drop(stage.world.bootstrap(n)));
    for from in (0..3).filter(|n| *n != dual) {
        // Add the host by several spellings at once, as an impatient operator would.
        let (one, other) = (stage.rng.below(4) as usize, stage.rng.below(4) as usize);
        stage.world.add_at(from, vec![endpoints[one].clone()]);
        stage.world.add_at(from, vec![endpoints[other].clone()]);
        stage.world.run_for(Duration::from_secs(3));
        stage.world.add_at(from, vec![endpoints[(one + 1) % 4].clone()]);
        stage.world.run_for(Duration::from_secs(3));
    }
    stage.converge();
    for n in 0..3 {
        let count = stage.world.nodes[n].disk.trusted_keys().len();
        stage.require("H1", count == 3, || format!("n{} knows {count} peers of 3", n + 1));
    }
    // A different spelling of an address must not get its own per-source limit.
    let one = SourcePrefix::from(v4) == SourcePrefix::from(IpAddr::V6(plain.to_ipv6_mapped()));
    let near: IpAddr = "2001:db8::18".parse().expect("an address");
    let far: IpAddr = "2001:db8:0:1::17".parse().expect("an address");
    let v6: IpAddr = "2001:db8::17".parse().expect("an address");
    let grouped =
        SourcePrefix::from(v6) == SourcePrefix::from(near) && SourcePrefix::from(v6) != SourcePrefix::from(far);
    stage.require("H2", one && grouped, || "one source has several budgets".to_owned());
    let sources = (0..20).map(|n| if n % 2 == 0 { v4 } else { IpAddr::V6(plain.to_ipv6_mapped()) });
    let opened = stage.world.open_sessions_from((dual + 1) % 3, sources);
    stage.require("H2", opened <= SESSIONS_PER_SOURCE_MAX, || {
        format!("one host holds {opened} sessions by using two spellings of its address")
    });
    stage.world
}

/// Runs a clone of a host, with the same disk and key, at the same time as the original. The peers must report the
/// duplicate identity, and the two copies must not keep raising their record versions to override each other.
pub(crate) fn cloned_disk_is_reported(config: RunConfig) -> World {
    let mut stage = Stage::founded(config, 4, |_| {});
    let original = stage.rng.below(4) as usize;
    let others: Vec<usize> = (0..4).filter(|n| *n != original).collect();
    stage.serve(original, others[0]);
    stage.converge();
    let copy = stage.world.nodes.len();
    stage.world.clone_node(original);
    let twin = id(&stage.world, original);
    stage.within(SOON, "C4", "the other peers report two copies of the identity", |w| {
        others.iter().all(|n| {
            let view = w.nodes[*n].member().and_then(|m| m.gossip.peer_view(twin));
            view.is_some_and(|v| v.has_two_copies)
        })
    });
    stage.within(SOON, "C4", "one of the copies reports that its peers reject it", |w| {
        [original, copy].iter().any(|n| w.nodes[*n].disk.read(|s| s.facts.contested))
    });
    let start = stage.world.nodes[original].disk.read(|s| s.facts.own_version);
    for _ in 0..6 {
        stage.world.work_at(original, Work::Update);
        stage.world.work_at(copy, Work::Update);
        stage.world.run_for(Duration::from_secs(30));
    }
    for n in [original, copy] {
        let versions = stage.world.nodes[n].disk.read(|s| s.facts.own_version) - start;
        stage.require("C4", versions < 100, || {
            format!("the copies outbid each other: {versions} versions for six writes")
        });
    }
    stage.require("G1", agree(&stage.world, &others), || "two copies keep the others from agreeing".to_owned());
    stage.world.crash(copy);
    stage.world.run_for(HOUR / 6);
    stage.converge();
    let kept = others.iter().all(|n| !held_of(&stage.world, *n, twin).is_empty());
    stage.require("C4", kept && all_trust(&stage.world, &[0, 1, 2, 3]), || {
        "the original lost its records or its membership when the clone stopped".to_owned()
    });
    stage.world
}
