//! Passes this host's uplinks to the kcp sessions, which bond them and measure them.

use super::{sessions::Kcp, shared::Shared};
use crate::engine::context::Context;
use arctic_core::{
    model::{Mono, PathChange, PathReport, PeerId, SessionReport, Uplink},
    routing::Forwarding,
};
use arctic_transport::noise::StaticKey;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

/// The number of peers through which a host without services tests its uplinks.
const WITNESSES_MAX: usize = 2;
/// The shortest interval between two looks at which uplink each session prefers.
const REVIEW_INTERVAL: Duration = Duration::from_millis(20);

impl Kcp {
    pub fn set_uplinks(&self, uplinks: Vec<Uplink>) {
        self.shared.run(|state| {
            if state.endpoint.uplinks().is_empty() {
                self.needs_sessions.notify_one();
            }
            state.endpoint.set_uplinks(self.shared.now(), self.context.ports.kcp, uplinks);
        });
    }

    pub fn reports(&self) -> BTreeMap<PeerId, SessionReport> {
        self.shared.lock().endpoint.reports(self.shared.now())
    }

    pub fn prefers_metered(&self, peer: &StaticKey) -> bool {
        self.shared.lock().endpoint.prefers_metered(peer)
    }

    pub fn probe_uplinks(&self, peer: PeerId) {
        self.shared.run(|state| state.endpoint.probe_uplinks(peer));
    }

    /// Returns the peers that need a session because its paths show which of this host's uplinks work.
    pub(super) fn witnesses(&self, snapshot: &Forwarding) -> BTreeSet<PeerId> {
        if self.shared.lock().endpoint.uplinks().is_empty() {
            return BTreeSet::new();
        }
        if !snapshot.services.is_empty() {
            return self.context.partners(snapshot);
        }
        let mut peers: Vec<_> = snapshot.released_peers.iter().copied().collect();
        // A restricted member chooses its own id, and must not win this role with a low one.
        peers.sort_by_key(|peer| peer.is_restricted());
        peers.into_iter().take(WITNESSES_MAX).collect()
    }
}

/// The uplink that each session was last seen to prefer.
#[derive(Default)]
pub(super) struct Preferences {
    slots: BTreeMap<PeerId, Option<u8>>,
    reviewed_at: Mono,
}

impl Preferences {
    /// Tells the control plane about the sessions that now prefer another uplink.
    pub fn review(&mut self, shared: &Shared, context: &Context) {
        let now = shared.now();
        if now - self.reviewed_at < REVIEW_INTERVAL {
            return;
        }
        self.reviewed_at = now;
        let reports = shared.lock().endpoint.reports(now);
        self.slots.retain(|peer, _| reports.contains_key(peer));
        for (peer, report) in reports {
            if let Some(&PathReport { path, slot, health, .. }) = report.preferred()
                && self.slots.insert(peer, slot) != Some(slot)
            {
                let reason = "it is the best path that works";
                context.detours.on_path_change(PathChange { peer, path, slot, health, is_preferred: true, reason });
            }
        }
    }
}
