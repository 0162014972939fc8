//! Finds a working uplink over TCP while no session has a path through any, because UDP is blocked.
//! Only a peer that authenticates itself counts, because a captive portal accepts every connection.

use super::{
    READ_INTERVAL, Uplinks,
    preference::{Trial, Trials},
};
use arctic_core::model::{Endpoint, OrderBy, PeerId, lock};
use arctic_host::race;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

/// How long an uplink is tried alone, beyond the two RTTs of the handshakes. It outlasts one retransmitted SYN.
const HEAD_START: Duration = Duration::from_millis(1200);
const ENDPOINT_HEAD_START: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(4);
const ENDPOINTS_MAX: usize = 8;
/// How long a channel stays on another uplink than the preferred one before it is dialled again.
const REDIAL_AFTER: Duration = Duration::from_secs(60);

impl Uplinks {
    pub(super) async fn run_trials(self: &Arc<Self>) {
        let (mut trials, mut redial_at, mut turn) = (Trials::default(), None, 0);
        loop {
            sleep(READ_INTERVAL).await;
            let (now, has_failed) = (self.env.clock.mono(), self.env.net.take_fallback_uplink().is_some());
            redial_at = redial_at.or(has_failed.then_some(now + REDIAL_AFTER));
            if redial_at.take_if(|at| *at <= now).is_some() {
                self.reachability.links.redial_all();
            }
            let overdue = lock(&self.state).silent_peers.clone();
            let Some(trial) = trials.poll(now, overdue.clone(), has_failed) else { continue };
            if lock(&self.state).uplinks.iter().any(|uplink| uplink.preferred_by > 0) {
                if trial == Trial::All {
                    self.alert_sessions();
                }
                trials.on_success();
            } else if let Some(slot) = self.try_uplinks(trial, self.probe_targets(&overdue, turn)).await {
                trials.on_success();
                self.apply(&mut lock(&self.state), Some(slot));
            } else {
                turn += 1;
            }
        }
    }

    /// Returns the endpoints to try. Each failed trial advances `turn`, which rotates the list, because any peer may be down.
    fn probe_targets(&self, overdue: &BTreeSet<PeerId>, turn: usize) -> Vec<(PeerId, Endpoint)> {
        let rows = self.store.read(|v| v.trusted_peers()).unwrap_or_default();
        let mut all: Vec<_> =
            rows.iter().flat_map(|row| row.all_endpoints().into_iter().map(|at| (row.peer_id, at))).collect();
        let skipped = (turn * ENDPOINTS_MAX).checked_rem(all.len()).unwrap_or(0);
        all.rotate_left(skipped);
        all.sort_by_cached_key(|(peer, at)| {
            overdue.contains(peer) || self.reachability.view(*peer).endpoint.as_ref() != Some(at)
        });
        all.truncate(ENDPOINTS_MAX);
        all
    }

    /// Returns the slot of the first uplink through which a peer authenticates itself.
    async fn try_uplinks(self: &Arc<Self>, trial: Trial, probe_targets: Vec<(PeerId, Endpoint)>) -> Option<u8> {
        let mut uplinks = lock(&self.state).uplinks.clone();
        uplinks.retain(|uplink| uplink.state.is_usable());
        let current = uplinks.iter().find(|uplink| uplink.is_preferred).filter(|_| uplinks.len() > 1)?.cost();
        uplinks.retain(|uplink| trial == Trial::All || uplink.cost() < current);
        uplinks.order_by_key(|uplink| (uplink.cost(), !uplink.is_preferred));
        let uplinks: Vec<_> = uplinks.iter().map(|uplink| (uplink.named.slot, uplink.index())).collect();
        let round_trip = probe_targets.iter().find_map(|(peer, _)| self.reachability.view(*peer).round_trip);
        let attempt = |(slot, index)| {
            let this = self.clone();
            let ask = move |(peer, endpoint): (PeerId, Endpoint)| {
                let this = this.clone();
                async move {
                    let stream = this.env.net.connect_by(&endpoint, index).await.map_err(drop)?;
                    this.reachability.prove(peer, stream).await.then_some(slot).ok_or(())
                }
            };
            let asking = timeout(TIMEOUT, race::first(probe_targets.clone(), ENDPOINT_HEAD_START, ask));
            async { asking.await.ok().flatten().unwrap_or(Err(())) }
        };
        race::first(uplinks, HEAD_START + 2 * round_trip.unwrap_or_default(), attempt).await?.ok()
    }
}
