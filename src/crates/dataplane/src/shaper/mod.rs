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

/// What a bandwidth limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Limited {
    Service(ServiceId),
    /// All that an inline server sends to its peers together.
    Server,
}

/// The rate limiters of all services that have carried traffic.
pub(crate) struct Shaper {
    local: PeerId,
    forwarding: Snapshots,
    lifecycle: Lifecycle,
    limiters: Mutex<BTreeMap<Limited, RateLimiters>>,
}

impl Shaper {
    pub(crate) fn new(local: PeerId, forwarding: Snapshots, lifecycle: Lifecycle) -> Self {
        Self { local, forwarding, lifecycle, limiters: Mutex::default() }
    }

    /// Returns the two rate limiters of a service, and creates them if necessary.
    pub(crate) fn limiters(&self, service: ServiceId) -> RateLimiters {
        self.limiters_of(Limited::Service(service))
    }

    /// Returns the rate limiters of an inline server, of which only `to_target` is used.
    pub(crate) fn limiters_of_server(&self) -> RateLimiters {
        self.limiters_of(Limited::Server)
    }

    fn limiters_of(&self, limited: Limited) -> RateLimiters {
        let mut all = self.all();
        if self.lifecycle.phase().is_retired() && !all.contains_key(&limited) {
            return self.open(limited);
        }
        all.entry(limited).or_insert_with(|| self.open(limited)).clone()
    }

    /// Drops the shaper's own references to all rate limiters during a reload, so that each limiter's task ends with
    /// the last flow that uses it.
    pub(crate) fn forget(&self) {
        self.all().clear();
    }

    /// Releases the rate limiters of removed services.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        self.all().retain(|limited, _| match limited {
            Limited::Service(id) => forwarding.services.contains_key(id),
            Limited::Server => forwarding.inline.own.is_some(),
        });
    }

    fn open(&self, limited: Limited) -> RateLimiters {
        let ended = CancellationToken::new();
        let forwarding = self.forwarding.borrow().clone();
        let limit_mbps = limit_of(&forwarding, limited);
        let is_source = matches!(limited, Limited::Service(id) if forwarding.services.get(&id).is_some_and(|s| s.source == self.local));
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
                let limit = limit_of(&snapshot, limited);
                limiters.iter().for_each(|limiter| limiter.set_limit(limit));
                ready(())
            };
            snapshots::for_each(forwarding, over.cancelled(), keep).await;
        });
        RateLimiters { to_target, to_source, driven: Arc::new(ended.drop_guard()) }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<Limited, RateLimiters>> {
        lock(&self.limiters)
    }
}

fn limit_of(forwarding: &Forwarding, limited: Limited) -> u32 {
    match limited {
        Limited::Service(id) => forwarding.services.get(&id).map_or(0, |s| s.limit_mbps),
        Limited::Server => forwarding
            .inline
            .peers
            .values()
            .map(|peer| limit_of(forwarding, Limited::Service(peer.outgoing)))
            .max()
            .unwrap_or(0),
    }
}
