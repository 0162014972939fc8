//! Checks how long a new connection waits for its first response on a lossy or blocked path.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use netns_tests::topology::{Profile, SERVER, SERVER_DIRECT, at};
use netns_tests::world::{DEADLINE, ECHO_PORT, World, wait};
use serde_json::Value;

use super::{both, in_parallel, millis, one_service, update};
use crate::latency;
use crate::verdicts::Verdicts;

const LONG: Profile = Profile { name: "long", rtt: Duration::from_millis(100), rate_mbps: Some(100), ..Profile::CLEAN };

// accepts: 001-31, 002-14
pub(crate) fn new_connections(verdicts: &mut Verdicts) -> Result<()> {
    let world = one_service(LONG, &["--transport", "kcp"])?;
    let wan = world.sites.wan.as_ref().context("the link has no WAN emulator")?;
    wan.change(|conditions| conditions.loss = 0.1);
    let (kcp, [_, direct_p90]) = both(|| percentiles(&world, SERVER), || percentiles(&world, SERVER_DIRECT))?;
    update(&world, &["--transport", "tcp"])?;
    // These flows fill the connection pool.
    percentiles(&world, SERVER)?;
    for (transport, [p50, p90]) in [("kcp", kcp), ("tcp", percentiles(&world, SERVER)?)] {
        let claim = format!("{transport}: a new connection at 100 ms and 10 % loss");
        verdicts.at_most(format!("{claim}, median ms"), Some(p50), 1.2 * millis(LONG.rtt));
        verdicts.at_least(format!("{claim}, p90 of direct TCP / p90 through Arctic"), Some(direct_p90 / p90), 1.5);
    }
    Ok(())
}

/// Opens 72 connections, and returns the median and 90th percentile of the time from `connect()` to the first response,
/// in ms.
fn percentiles(world: &World, server: IpAddr) -> Result<[f64; 2]> {
    let once = || match latency::once(&world.sites.client, at(server, ECHO_PORT)) {
        // The kernel doubles its retransmission timeout after each consecutive loss, so a direct connection may time
        // out.
        Err(_) if server == SERVER_DIRECT => Ok(latency::REQUEST_TIMEOUT),
        took => took,
    };
    let mut times = in_parallel(6, || (0..12).map(|_| once()).collect::<Result<Vec<_>>>())?.concat();
    times.sort();
    Ok([50, 90].map(|percent| millis(times[times.len() * percent / 100])))
}

pub(crate) fn fallback(verdicts: &mut Verdicts) -> Result<()> {
    let world = one_service(Profile { loss: 0.0, ..Profile::SATELLITE }, &["--transport", "auto"])?;
    wait("the service uses kcp", DEADLINE, || {
        let service: Value = world.cluster.operator.json(&["services", "get", &world.tcp])?;
        ensure!(service["effective_transport"] == "kcp", "{service}");
        Ok(())
    });
    let ask = || latency::once(&world.sites.client, at(SERVER, ECHO_PORT));
    ask()?;
    let chain = "chain input { type filter hook input priority 0; udp dport { 51840, 61000 } drop; }";
    world.sites.tokyo.sh(&format!("nft 'table inet closed {{ {chain}; }}'"))?;
    // The time limit allows for one failed round trip over UDP, a short wait to confirm the failure, and one round trip
    // over TCP.
    verdicts.at_most(
        "time to the first response after UDP is blocked on a 600 ms path, ms",
        Some(millis(ask()?)),
        2000.0,
    );
    Ok(())
}
