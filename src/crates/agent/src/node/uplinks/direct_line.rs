//! Finds a working uplink for plain routing while a service fails open. The routing table keeps using its preferred uplink even
//! if that is dead, and the sessions cannot test the uplinks while their peer is down, so this module probes them.

use super::Uplinks;
use arctic_core::model::{InterfaceId, OrderBy, lock};
use arctic_host::race;
use std::{io::ErrorKind, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(3);
/// How long an uplink is probed before the next one is tried in parallel. It leaves time for one SYN retransmit.
const HEAD_START: Duration = Duration::from_millis(1500);

impl Uplinks {
    pub(super) async fn choose_direct_line(self: &Arc<Self>) {
        let (mut exceptions, mut current) = (self.exceptions.clone(), None);
        while current.is_some() || exceptions.wait_for(|known| !known.failed.is_empty()).await.is_ok() {
            let usual = self.env.kernel.default_route().await.ok().flatten().map(|route| route.link);
            let avoids_metered =
                exceptions.borrow().failed.iter().any(|id| self.engines.forwarding.borrow().avoids_metered(*id));
            let mut uplinks = lock(&self.state).uplinks.clone();
            uplinks.retain(|uplink| uplink.state.is_usable() && !(avoids_metered && uplink.named.is_metered()));
            uplinks.order_by_key(|uplink| (uplink.cost(), Some(uplink.index()) != current.or(usual)));
            let lines = Vec::from_iter(uplinks.iter().map(|uplink| uplink.index()));
            let found = race::first(lines, HEAD_START, |line| self.clone().try_line(line)).await.and_then(Result::ok);
            // Changing the uplink ends the connections that use it, so the current one stays until another is known to work.
            current = found.or(current).filter(|_| !exceptions.borrow().failed.is_empty());
            if let Err(e) = self.env.kernel.set_direct_line(current).await {
                tracing::warn!("the routing table chooses the line for direct traffic: {e}");
            }
            sleep(INTERVAL).await;
        }
        std::future::pending().await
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
