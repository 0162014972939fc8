//! Bandwidth limits (dataplane.md §9). Each direction of a service has a rate limiter: a token bucket with fair
//! queueing between its flows, whichever transport they use. The source peer enforces both directions. It delays the
//! data that it sends, and it reads slowly so that the target peer must send slowly. For streams, the target peer also
//! limits its own send rate.

mod fair;
mod rate_limiter;
#[cfg(test)]
mod tests;

pub(crate) use fair::FlowId;
pub(crate) use rate_limiter::{RateLimiter, SendQuota};

use crate::{
    lifecycle::Lifecycle,
    snapshots::{self, Snapshots},
};
use arctic_core::{
    model::{PeerId, ServiceId, lock},
    routing::Forwarding,
};
use std::{
    collections::BTreeMap,
    future::ready,
    sync::{Arc, Mutex, MutexGuard},
};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The rate limiters for the two directions of one service. Their tasks run as long as a clone of this value or
/// a flow that uses them exists.
#[derive(Clone)]
pub(crate) struct RateLimiters {
    pub to_target: Arc<RateLimiter>,
    pub to_source: Arc<RateLimiter>,
    driven: Arc<DropGuard>,
}

impl RateLimiters {
    /// Creates the send quota of a new stream, in the direction of the target peer.
    pub(crate) fn quota_to_target(&self) -> SendQuota {
        SendQuota::new(self.to_target.clone(), Some(self.driven.clone()))
    }

    pub(crate) fn quota_to_source(&self) -> SendQuota {
        SendQuota::new(self.to_source.clone(), Some(self.driven.clone()))
    }
}

/// The rate limiters of all services that have carried traffic.
pub(crate) struct Shaper {
    local: PeerId,
    forwarding: Snapshots,
    lifecycle: Lifecycle,
    limiters: Mutex<BTreeMap<ServiceId, RateLimiters>>,
}

impl Shaper {
    pub(crate) fn new(local: PeerId, forwarding: Snapshots, lifecycle: Lifecycle) -> Self {
        Self { local, forwarding, lifecycle, limiters: Mutex::default() }
    }

    /// Returns the two rate limiters of a service, and creates them if necessary.
    pub(crate) fn limiters(&self, service: ServiceId) -> RateLimiters {
        let mut all = self.all();
        if self.lifecycle.phase().is_retired() && !all.contains_key(&service) {
            return self.open(service);
        }
        all.entry(service).or_insert_with(|| self.open(service)).clone()
    }

    /// Drops the shaper's own references to all rate limiters during a reload, so that each limiter's task ends with
    /// the last flow that uses it.
    pub(crate) fn forget(&self) {
        self.all().clear();
    }

    /// Releases the rate limiters of removed services.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        self.all().retain(|id, _| forwarding.services.contains_key(id));
    }

    fn open(&self, service: ServiceId) -> RateLimiters {
        let ended = CancellationToken::new();
        let forwarding = self.forwarding.borrow().clone();
        let limit_mbps = limit_of(&forwarding, service);
        let is_source = forwarding.services.get(&service).is_some_and(|s| s.source == self.local);
        let backstop = if is_source { rate_limiter::WITH_HEADROOM } else { rate_limiter::EXACT };
        let [to_target, to_source] = [rate_limiter::EXACT, backstop].map(|bytes_per_mbit| {
            let limiter = RateLimiter::new(limit_mbps, bytes_per_mbit);
            let (driven, ended) = (limiter.clone(), ended.clone());
            self.lifecycle.spawn_flow(async move {
                ended.run_until_cancelled(driven.drive()).await;
            });
            limiter
        });
        let (limiters, forwarding, over) =
            ([to_target.clone(), to_source.clone()], self.forwarding.clone(), ended.clone());
        // This also runs in a draining engine, so that its flows follow changes of the limit.
        self.lifecycle.spawn_flow(async move {
            let keep = |snapshot: Arc<Forwarding>| {
                let limit = limit_of(&snapshot, service);
                limiters.iter().for_each(|limiter| limiter.set_limit(limit));
                ready(())
            };
            snapshots::for_each(forwarding, over.cancelled(), keep).await;
        });
        RateLimiters { to_target, to_source, driven: Arc::new(ended.drop_guard()) }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<ServiceId, RateLimiters>> {
        lock(&self.limiters)
    }
}

fn limit_of(forwarding: &Forwarding, service: ServiceId) -> u32 {
    forwarding.services.get(&service).map_or(0, |s| s.limit_mbps)
}
