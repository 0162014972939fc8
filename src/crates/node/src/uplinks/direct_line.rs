//! Finds a working uplink for plain routing while a service fails open. The routing table keeps using its preferred uplink even
//! if that is dead, and the sessions cannot test the uplinks while their peer is down, so this module probes them.
//! No other code writes the route for that traffic, except to remove all of Arctic's policy routing.

use super::Uplinks;
use arctic_core::model::{InterfaceId, OrderBy, lock};
use arctic_host::race;
use std::{io::ErrorKind, sync::Arc, time::Duration};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(3);
/// How long an uplink is probed before the next one is tried in parallel. It leaves time for one SYN retransmit.
const HEAD_START: Duration = Duration::from_millis(1500);

impl Uplinks {
    /// Keeps the kernel's route for direct traffic up to date, until the agent stops or a new process takes the route over.
    pub(super) async fn drive_direct_line(self: &Arc<Self>, stop: &CancellationToken) {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.retiring.cancelled() => {}
            () = self.keep_direct_line() => {}
        }
    }

    async fn keep_direct_line(self: &Arc<Self>) {
        // An earlier process may have left a route, and only the first reconciler pass shows whether it is still needed.
        let _ = self.reconciled.clone().wait_for(|status| status.firewall.passes > 0).await;

        let mut current = None;
        loop {
            let is_needed = self.needs_direct_line();
            current = if is_needed {
                tokio::select! {
                    biased;
                    () = self.need_becomes(false) => continue,
                    // Changing the uplink ends the connections that use it, so the current one stays until another works.
                    found = self.find_line(current) => found.or(current),
                }
            } else {
                None
            };

            let written = self.env.kernel.set_direct_line(current).await;
            if let Err(e) = &written {
                tracing::warn!("cannot change the line for direct traffic: {e}");
            }

            let change = self.need_becomes(!is_needed);
            if is_needed || written.is_err() {
                let _ = timeout(INTERVAL, change).await;
            } else {
                change.await;
            }
        }
    }

    fn needs_direct_line(&self) -> bool {
        *self.has_uplinks.borrow() && !self.exceptions.borrow().failed.is_empty()
    }

    async fn need_becomes(&self, is_needed: bool) {
        let mut exceptions = self.exceptions.clone();
        let mut has_uplinks = self.has_uplinks.subscribe();
        while self.needs_direct_line() != is_needed {
            tokio::select! {
                biased;
                Ok(()) = exceptions.changed() => {}
                _ = has_uplinks.changed() => {}
            }
        }
    }

    /// Returns the cheapest uplink that works. Among equals, it prefers `current` or else the routing table's choice.
    async fn find_line(self: &Arc<Self>, current: Option<InterfaceId>) -> Option<InterfaceId> {
        let usual = self.env.kernel.default_route().await.ok().flatten().map(|route| route.link);
        let avoids_metered =
            self.exceptions.borrow().failed.iter().any(|id| self.engines.forwarding.borrow().avoids_metered(*id));

        let mut uplinks = lock(&self.state).uplinks.clone();
        uplinks.retain(|uplink| uplink.state.is_usable() && !(avoids_metered && uplink.named.is_metered()));
        uplinks.order_by_key(|uplink| (uplink.cost(), Some(uplink.index()) != current.or(usual)));

        let lines = Vec::from_iter(uplinks.iter().map(|uplink| uplink.index()));
        race::first(lines, HEAD_START, |line| self.clone().try_line(line)).await.and_then(Result::ok)
    }

    /// Succeeds if the uplink works: either a name server responds through it, or the target peer's host refuses a TCP
    /// connection, as it does while its agent is stopped.
    async fn try_line(self: Arc<Self>, line: InterfaceId) -> Result<InterfaceId, ()> {
        let forwarding = self.engines.forwarding.borrow().clone();
        let endpoint = self
            .exceptions
            .borrow()
            .failed
            .iter()
            .find_map(|id| forwarding.peers.get(&forwarding.services.get(id)?.target)?.endpoints.first());
        let is_refused = async { Some(self.env.net.connect_by(endpoint?, line).await.err()?.kind()) };
        tokio::select! {
            biased;
            Ok(Some(ErrorKind::ConnectionRefused)) = timeout(INTERVAL, is_refused) => Ok(line),
            true = self.env.net.reaches_name_server(line) => Ok(line),
            else => Err(()),
        }
    }
}
