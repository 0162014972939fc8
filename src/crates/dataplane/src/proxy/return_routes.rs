//! Finds the servers whose replies to a client's own address do not come back through this host (dataplane.md §4).
//!
//! Such a server looks dead, except that it responds to this host's address.

use crate::snapshots::Snapshots;
use arctic_core::{
    model::{Finding, Findings, PeerId, lock},
    wire::stream::{StreamHeader, StreamRefusal},
};
use arctic_linux::sockets;
use std::{
    collections::BTreeMap,
    future::pending,
    io,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

/// How long a connection waits for its SYN-ACK before the server is probed. It covers the first retransmit of the SYN.
const PROBE_AFTER: Duration = Duration::from_millis(1500);
/// How long the connection still waits after the server has answered the probe. It covers one more SYN, for a server just waking
/// up.
const CONFIRM_AFTER: Duration = Duration::from_secs(2);
/// The most probes for clients at once, so that a scan of a network is not doubled.
const PROBES_MAX: usize = 16;
const REPORTED_MAX: usize = 10;
/// How long a server stays reported after the last connection that failed.
const REPORTED_FOR: Duration = Duration::from_secs(600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// For each source peer and server, the header of the first stream that got no reply and the time of the latest failure.
type Missing = BTreeMap<(PeerId, IpAddr), (StreamHeader, Instant)>;

pub(crate) struct ReturnRoutes {
    findings: Findings,
    probes: Semaphore,
    missing: Mutex<Missing>,
}

impl ReturnRoutes {
    pub(crate) fn new(findings: Findings) -> Arc<Self> {
        Arc::new(Self { findings, probes: Semaphore::new(PROBES_MAX), missing: Mutex::default() })
    }

    /// Probes a server from this host's address while a connection from a client's address waits for its SYN-ACK, and sets a
    /// finding if only the probe gets a response. It then refuses a test connection (client port 0), but leaves a real client
    /// waiting. It refuses both if the server's host is unreachable.
    pub(crate) async fn examine(&self, peer: PeerId, header: &StreamHeader, mark: u32) -> StreamRefusal {
        sleep(PROBE_AFTER).await;
        let (is_test, permit) = (header.source.port() == 0, self.probes.try_acquire());
        if !is_test && permit.is_err() {
            return pending().await;
        }
        let failure = sockets::connect_edge(0, header.dest, mark, drop).await.err().map(|e| e.kind());
        // If ARP fails, this host addresses its ICMP error to the client, so only the probe learns of it.
        if failure == Some(io::ErrorKind::HostUnreachable) {
            return StreamRefusal::Unreachable;
        }
        if matches!(failure, None | Some(io::ErrorKind::ConnectionRefused)) {
            sleep(CONFIRM_AFTER).await;
            let (mut missing, key, now) = (lock(&self.missing), (peer, header.dest.ip()), Instant::now());
            if missing.len() < REPORTED_MAX || missing.contains_key(&key) {
                missing.entry(key).or_insert((*header, now)).1 = now;
                self.report(&missing);
            }
            if is_test {
                return StreamRefusal::TransparentUnavailable;
            }
        }
        drop(permit);
        pending().await
    }

    /// Withdraws the finding about `server`, because it has responded to the address of a client of `peer`.
    pub(crate) fn confirm(&self, peer: PeerId, server: IpAddr) {
        let mut missing = lock(&self.missing);
        if missing.remove(&(peer, server)).is_some() {
            self.report(&missing);
        }
    }

    /// Withdraws the reports that are old, or whose clients no longer keep their addresses.
    pub(crate) async fn expire(self: Arc<Self>, mut snapshots: Snapshots) {
        loop {
            tokio::select! {
                biased;
                Ok(()) = snapshots.changed() => {}
                () = sleep(EXPIRY_INTERVAL) => {}
            }
            let (forwarding, mut missing) = (snapshots.borrow().clone(), lock(&self.missing));
            missing.retain(|(peer, server), (header, failed_at)| {
                let is_transparent = forwarding.services.get(&header.service).is_some_and(|s| s.transparent);
                let is_kept = is_transparent || forwarding.keeps_address(*peer, header.source.ip(), *server);
                is_kept && failed_at.elapsed() < REPORTED_FOR
            });
            self.report(&missing);
        }
    }

    fn report(&self, missing: &Missing) {
        let finding = |(header, _): &(StreamHeader, Instant)| {
            let (client, server) = (header.source.ip(), header.dest.ip());
            let cause = format!(
                "{server} responds to this host but not to the client {client}, so it has no return route through \
                 this host, or a firewall drops that client"
            );
            let fix = format!(
                "Check that {server}, or its router, sends the network of {client} to this host. In a cloud network, also \
                 turn off the source/destination check of this instance."
            );
            Finding::new("route.return", cause, fix)
        };
        self.findings.set("return routes", missing.values().map(finding).collect());
    }
}
