//! Keeps the tunnel's aliases and flows consistent with conntrack, whose entries outlive the process. It restores them at the
//! start, lets aliases expire, and saves both at the end.

use super::{
    packets::Packets,
    saved::{FILE_NAME, Saved, alias_of, exclusive_use},
};
use crate::session::Sessions;
use arctic_core::{
    model::{CollectMap, Finding, Findings, PeerId, lock},
    wire::ip::TCP,
};
use arctic_host::{
    env::EngineSetup,
    kernel::{KernelError, MarkMask},
};
use arctic_linux::conntrack::Entry;
use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{task::yield_now, time::sleep};

/// How often the peers that have run out of aliases are reported, and how often idle aliases expire while there are such peers.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How often idle aliases expire while no peer has run out, and the flows of idle TCP connections are renewed. This is rare,
/// because it lists the whole conntrack table.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The number of flows that are renewed at a time.
const RENEWAL_BATCH: usize = 256;

pub(crate) struct Tracking {
    sessions: Arc<Sessions>,
    file: Option<PathBuf>,
    mask: Option<MarkMask>,
    findings: Findings,
    /// Why the last listing of conntrack failed.
    failure: Option<KernelError>,
}

impl Tracking {
    pub(crate) fn new(config: &EngineSetup, sessions: Arc<Sessions>) -> Self {
        let file = config.known_paths.as_ref().map(|paths| paths.with_file_name(FILE_NAME));
        // The agent's own mark has all bits of Arctic's fwmark mask set, so it can serve as that mask.
        Self { sessions, file, mask: MarkMask::new(config.own_mark), findings: config.findings.clone(), failure: None }
    }

    /// Takes over from the previous process. Call this before the gate sees a packet.
    pub(super) async fn restore(&mut self, packets: &Mutex<Packets>) {
        let file = self.file.clone();
        let saved =
            self.sessions.platform.blocking(move || file.map_or(Ok(Saved::default()), |file| Saved::take(&file))).await;
        let saved = saved.unwrap_or_else(|e| {
            tracing::warn!("cannot load {FILE_NAME}, so open UDP flows resume only when their clients send: {e}");
            Saved::default()
        });
        let (now, listed) = (self.sessions.now(), self.list().await);
        let (entries, mut packets) = (listed.as_deref().unwrap_or_default(), lock(packets));
        let ([high, low, ..], mut tables) = (self.sessions.instance.0, packets.tables());
        let flows = saved.flows(entries, self.sessions.platform.unix());
        tables.inherit(&saved.aliases(entries), flows, u16::from_be_bytes([high, low]), now);
        if listed.is_some() {
            tables.handle_conntrack(&entries.iter().filter_map(alias_of).collect(), now);
        }
        let unowned = entries.iter().filter(|entry| tables.owner(entry.original.source.ip()).is_none());
        packets.occupied = unowned.filter_map(|entry| Some((exclusive_use(entry)?, *entry))).collect_map();
    }

    /// Lets aliases expire and reports problems. It never returns.
    pub(super) async fn maintain(&mut self, packets: &Mutex<Packets>) {
        let mut listed_at = self.sessions.now();
        loop {
            sleep(REPORT_INTERVAL).await;
            let now = self.sessions.now();
            let refused = lock(packets).tables().refused_peers(now);
            let is_due = !refused.is_empty() || now - listed_at >= EXPIRY_INTERVAL;
            let carries_tcp = lock(packets).tables().carries_tcp();
            if is_due && (self.failure.is_some() || carries_tcp || lock(packets).tables().has_idle_aliases(now)) {
                listed_at = now;
                if let Some(mut entries) = self.list().await {
                    let tracked = entries.iter().filter_map(alias_of).collect();
                    lock(packets).tables().handle_conntrack(&tracked, now);
                    entries.retain(|entry| entry.protocol == TCP);
                    let connections = Saved::default().flows(&entries, self.sessions.platform.unix());
                    // The lock is released between batches, because every packet needs it.
                    for batch in connections.chunks(RENEWAL_BATCH) {
                        lock(packets).tables().keep_open(batch, self.sessions.now());
                        yield_now().await;
                    }
                }
            }
            let failure = self.failure.iter().filter(|_| lock(packets).tables().owners().next().is_some());
            self.findings.set("aliases", refused.into_iter().map(used_up).chain(failure.map(unreadable)).collect());
        }
    }

    /// Leaves the aliases and flows to the next process. Call this after the gate has seen its last packet.
    pub(super) async fn save(mut self, packets: &Mutex<Packets>) {
        let aliases: Vec<_> = lock(packets).tables().owners().collect();
        let flows = lock(packets).tables().recent_flows(self.sessions.now());
        let Some(file) = self.file.take().filter(|_| !aliases.is_empty() || !flows.is_empty()) else { return };
        let entries = if aliases.is_empty() { None } else { self.list().await };
        if let Some(e) = self.failure.as_ref().filter(|_| !aliases.is_empty()) {
            tracing::warn!(
                "cannot read the connection tracking table, so the flows of other peers may get new ports: {e}"
            );
        }
        let saved = Saved::new(aliases, &flows, &entries.unwrap_or_default(), self.sessions.platform.unix());
        if let Err(e) = self.sessions.platform.blocking(move || saved.write(&file)).await {
            tracing::warn!("cannot save {FILE_NAME}, so open UDP flows will resume only when their clients send: {e}");
        }
    }

    /// Returns the conntrack entries of the tunnel's flows.
    async fn list(&mut self) -> Option<Vec<Entry>> {
        let is_of_tunnel = |entry: &Entry| entry.is_carried || alias_of(entry).is_some();
        let listed = self.sessions.platform.list_flows(self.mask, is_of_tunnel).await;
        self.failure = listed.as_ref().err().cloned();
        listed.ok()
    }
}

fn used_up(peer: PeerId) -> Finding {
    let cause = format!(
        "the peer {peer} has used up its share of this host's client aliases, so UDP and ICMP from its new clients were \
         dropped in the last 5 minutes"
    );
    let fix = "Run `arctic flows` on that peer, and look for a host that sends from many source addresses.";
    Finding::new("tunnel.aliases", cause, fix)
}

fn unreadable(error: &KernelError) -> Finding {
    let cause = format!(
        "the agent cannot read the connection tracking table ({error}), so a new client of the IP tunnel could receive \
         the datagrams of an earlier one"
    );
    Finding::new("tunnel.aliases", cause, "Install and load the kernel module nf_conntrack_netlink.")
}
