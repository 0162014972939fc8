//! Lets the first packets of the flows that a server forwards arrive again after their trials (dataplane.md §4).

use crate::{
    platform::Platform,
    snapshots::{self, Snapshots},
};
use arctic_core::{
    model::{Finding, Findings},
    routing::ServerAddress,
};
use arctic_linux::replay::{Replayer, Trials};
use std::{convert::Infallible, fmt::Display, time::Duration};
use tokio::time::{sleep, timeout};

const FINDINGS: &str = "replay";
/// How long the TAP devices stay without a packet.
const IDLE_MAX: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Runs from the time when this host becomes a server.
pub(super) async fn serve(platform: &Platform, forwarding: &Snapshots, findings: &Findings) {
    if !platform.has_tcp_proxy() {
        return;
    }

    snapshots::until(forwarding, |forwarding| ServerAddress::all(forwarding).next().is_some()).await;
    loop {
        let Err(e) = replay_all(platform, findings).await;
        findings.set(FINDINGS, vec![failure(&e)]);
        sleep(RETRY_PAUSE).await;
    }
}

async fn replay_all(platform: &Platform, findings: &Findings) -> std::io::Result<Infallible> {
    let trials = Trials::open()?;
    findings.set(FINDINGS, vec![]);

    let mut replayer = Replayer::default();
    loop {
        let Ok(received) = timeout(IDLE_MAX, trials.receive()).await else {
            let idle = std::mem::take(&mut replayer);
            platform.blocking(move || drop(idle)).await;
            continue;
        };

        let packets = received?;
        let replaying = move || {
            let replayed = packets.iter().try_for_each(|tried| replayer.replay(tried));
            (replayer, replayed)
        };
        let replayed;
        (replayer, replayed) = platform.blocking(replaying).await;
        findings.set(FINDINGS, replayed.err().iter().map(failure).collect());
    }
}

fn failure(error: &impl Display) -> Finding {
    Finding::new(
        "kernel.feature",
        format!("the flows that this host forwards to other servers can lose their first packet: {error}"),
        "Check that the kernel has the modules nfnetlink_log, sch_ingress, cls_u32 and act_mirred.",
    )
}
