//! Relays connections between two members (cluster.md §12). The relay only copies bytes, and the two ends authenticate
//! each other.

mod copy;
mod forgotten;

use super::{
    Reachability,
    shares::{Place, Shares},
    switched::Switched,
};
use crate::{
    process::lifecycle::Phase,
    state::{not_bootstrapped, peers},
};
use arctic_core::model::{AccountPurpose, Code, PeerId, Refused};
use copy::copy;
use forgotten::forgotten;
use std::{io, time::Duration};
use tokio::{io::split, time::sleep};

const RELAYED_MAX: usize = 4096;
/// The number of extra connections reserved for requests between agents, so that client flows cannot crowd those out.
const RESERVED_FOR_REQUESTS: usize = 1024;
/// How long the old process of a reload still relays channels, while their ends connect to the new one.
const CHANNELS_KEPT_FOR: Duration = Duration::from_secs(3);

/// Limits the connections that this host relays.
pub(crate) struct Relayed {
    shared: Shares,
    reserved: Shares,
}

/// What a connection to a peer is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Request,
    Flow,
}

impl Relayed {
    /// Reserves a slot for a relayed connection, or fails at the limit. The relay cannot verify the purpose that a member claims,
    /// so each member gets only a share of the slots reserved for requests too.
    pub(super) fn take(&self, purpose: Purpose, from: PeerId, to: Option<PeerId>) -> Result<Place, Refused> {
        let place = match self.shared.take(from, to) {
            None if purpose == Purpose::Request => self.reserved.take(from, to),
            place => place,
        };
        place.ok_or_else(|| {
            Refused::new(Code::RateLimited, "this relay has reached its connection limit for these peers")
        })
    }
}

impl Default for Relayed {
    fn default() -> Self {
        Self { shared: Shares::new(RELAYED_MAX), reserved: Shares::new(RESERVED_FOR_REQUESTS) }
    }
}

impl Reachability {
    /// Handles `POST /v1/gossip/relay`: connects to the peer `to`, and joins that connection to the caller's.
    pub async fn relay(&self, purpose: Purpose, from: PeerId, to: PeerId, switched: Switched) -> Result<(), Refused> {
        let own_id = self.local.identity().ok_or_else(not_bootstrapped)?.peer_id;
        let unreachable =
            |why: &str| Refused::new(Code::PeerUnreachable, format!("the relay cannot reach {to}: {why}"));
        if to == own_id || to == from {
            return Err(Refused::new(
                Code::InvalidRequest,
                "the destination of a relayed connection must be a peer other than the caller and the relay",
            ));
        }
        if !peers::is_trusted(&self.store, to) || !self.member.is_healthy(to) {
            return Err(unreachable("it is not a healthy member of the cluster"));
        }
        // Do not dial a host name for two restricted members. Its owner could point it at a host in the relay's own network.
        let is_named = || {
            self.links
                .get(to)
                .is_none_or(|link| link.read(|s| s.machine.endpoint().is_some_and(|at| at.ip().is_none())))
        };
        if from.is_restricted() && to.is_restricted() && is_named() {
            return Err(unreachable("a relay does not dial a host name for two restricted members"));
        }
        let permit = self.relayed.take(purpose, from, Some(to))?;
        let mut onward = self.connect_directly(to).await.map_err(|e| unreachable(&e.to_string()))?.stream;
        let (meter, engines) = (self.meter.clone(), self.engines.clone());
        let lost_target = forgotten(to, meter.net.watch_silence(&onward), engines.reached_by_successor.subscribe());
        meter.count_as(AccountPurpose::Relayed, to, &mut onward);
        // Only flows delay the exit of a draining process. A channel never ends by itself and is easily dialled again.
        let draining = (purpose == Purpose::Flow).then(|| self.engines.relayed_flows.token());
        let dismissed = self.dismissed(purpose, [from, to]);
        tokio::spawn(async move {
            let copying = async {
                let mut caller = switched.connection().await?;
                let lost_caller =
                    forgotten(from, meter.net.watch_silence(&caller.stream), engines.reached_by_successor.subscribe());
                meter.count_as(AccountPurpose::Relayed, from, &mut caller.stream);
                let ((from_caller, to_caller), (from_onward, to_onward)) = (split(caller), split(onward));
                let charge = |bytes, is_optional| engines.questions()?.charge_memory(bytes, is_optional);
                let both = async {
                    tokio::try_join!(biased; copy(from_caller, to_onward, charge), copy(from_onward, to_caller, charge))
                };
                tokio::select! {
                    biased;
                    copied = both => copied,
                    error = lost_caller => Err(error),
                    error = lost_target => Err(error),
                }
            };
            let copied = tokio::select! {
                biased;
                reason = dismissed => Err(io::Error::other(reason)),
                copied = copying => copied,
            };
            if let Err(e) = copied {
                tracing::debug!(%from, %to, error = %e, "a relayed connection ended");
            }
            drop((permit, draining));
        });
        Ok(())
    }

    /// Waits until this process should stop relaying a connection, and returns the reason.
    fn dismissed(&self, purpose: Purpose, ends: [PeerId; 2]) -> impl Future<Output = &'static str> + use<> {
        let (lifecycle, engines) = (self.lifecycle.clone(), self.engines.clone());
        async move {
            if purpose == Purpose::Request {
                // Close the channel soon after a reload. Its ends then redial it, and replace their idle connections too.
                lifecycle.wait_for(|phase| matches!(phase, Phase::Draining)).await;
                sleep(CHANNELS_KEPT_FOR).await;
                return "a reload has replaced this process";
            }
            // The table may not list a new member yet, so wait until it lists both ends, and then until it drops one.
            let mut table = engines.forwarding.subscribe();
            for are_listed in [true, false] {
                drop(table.wait_for(|table| ends.iter().all(|end| table.peers.contains_key(end)) == are_listed).await);
            }
            "one of its ends is no longer a peer of this host"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(relayed: &Relayed, purpose: Purpose, from: u8, to: Option<u8>) -> Vec<Place> {
        let peer = |n| PeerId::from_bytes([n; 16]);
        std::iter::from_fn(|| relayed.take(purpose, peer(from), to.map(peer)).ok()).collect()
    }

    #[test]
    fn flows_that_fill_a_relay_leave_room_for_requests() {
        let relayed = Relayed::default();
        let by_all = |purpose| (0..50).flat_map(|n| fill(&relayed, purpose, n, Some(n + 50))).collect::<Vec<_>>();
        let (flows, requests) = (by_all(Purpose::Flow), by_all(Purpose::Request));
        assert_eq!((flows.len(), requests.len()), (RELAYED_MAX, RESERVED_FOR_REQUESTS));
        drop((flows, requests));
        assert_eq!(fill(&relayed, Purpose::Flow, 0, Some(50)).len(), RELAYED_MAX / 2);
    }

    #[test]
    fn a_member_that_takes_all_it_can_leaves_flows_and_requests_to_the_others() {
        let relayed = Relayed::default();
        let ends = (1..20).flat_map(|n| [(0, Some(n)), (n, Some(0)), (0, None)]);
        let taken: Vec<_> = ends.flat_map(|(from, to)| fill(&relayed, Purpose::Request, from, to)).collect();
        assert_eq!(taken.len(), (RELAYED_MAX + RESERVED_FOR_REQUESTS) * 3 / 4);
        // Most of those connections lead to member 1.
        for (from, places) in [(1, [256, 64]), (3, [512, 128])] {
            let held = [Purpose::Flow, Purpose::Request].map(|purpose| fill(&relayed, purpose, from, Some(4)));
            assert_eq!(held.map(|held| held.len()), places);
        }
    }
}
