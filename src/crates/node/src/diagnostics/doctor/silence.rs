//! Words the advice for a peer that does not respond (operations.md §4).

use super::{Doctor, clock_advice};
use crate::cluster::reinstalled::{reinstall_advice, successor_of};
use arctic_cluster::{license::RENEWAL_COMMAND, membership::PeerRow};
use arctic_core::{
    model::{Finding, PeerId, shell_word},
    routing::{CompiledRoute, is_single_address},
};

impl Doctor {
    /// Says how to bring `peer` back, and how to reach a server in the meantime.
    pub(super) fn silent_peer_advice(&self, peer: &PeerRow, peers: &[PeerRow]) -> String {
        if self.health.is_suspended(peer.peer_id) {
            return RENEWAL_COMMAND.to_owned();
        }

        if let Some(former) = self.former_identity(peer, peers) {
            return former.fix;
        }

        let remedy = self.remedy_for_silence(peer, peers);
        if !self.pause_would_reach(peer.peer_id) {
            return remedy;
        }
        format!(
            "{remedy} Until then, this host cannot connect to {}. To use plain routing, which is not encrypted, run \
             `arctic down` on this host, and later `arctic up`.",
            peer.display_name()
        )
    }

    /// Reports `peer` if it is silent because its host has joined again under a new identity.
    pub(super) fn former_identity(&self, peer: &PeerRow, peers: &[PeerRow]) -> Option<Finding> {
        let name = successor_of(peer, peers, |id| self.member.is_healthy(id))?.display_name();
        let cause = format!("{} does not respond, and seems to be a former identity of {name}", peer.peer_id);
        Some(Finding::new("member.replaced", cause, reinstall_advice(&name, peer.peer_id)))
    }

    /// Returns whether `peer` has announced its shutdown.
    pub(super) fn has_stopped(&self, peer: PeerId) -> bool {
        self.health.brief_health(peer).reason.as_deref() == Some("stopped")
    }

    fn remedy_for_silence(&self, peer: &PeerRow, peers: &[PeerRow]) -> String {
        let name = peer.display_name();
        if self.has_stopped(peer.peer_id) {
            return format!("Start the agent on {name}, which was shut down cleanly.");
        }
        if self.health.brief_health(peer.peer_id).reason.is_some() {
            return clock_advice(&name);
        }

        let anchor = self.health.missing_anchor(peer.peer_id);
        match peers.iter().find(|row| Some(row.peer_id) == anchor) {
            Some(anchor) => format!(
                "Check {} first. This host reaches {name} through that anchor, which does not respond either.",
                anchor.display_name()
            ),
            None => format!(
                "Check that {name} is up, that its agent is running, and that the network between the two hosts allows \
                 the API port. `arctic ping {}` tests every transport.",
                shell_word(&name)
            ),
        }
    }

    /// Returns whether this host routes an address that the server `peer` offers, as after `up --host-to-host`. A fail-closed
    /// service does not count, because it drops its traffic during a pause.
    fn pause_would_reach(&self, peer: PeerId) -> bool {
        let forwarding = self.engines.forwarding.borrow().clone();
        let leads_to_server = |route: &&CompiledRoute| {
            route.automatic && route.target == peer && route.dest.is_some_and(is_single_address)
        };
        let fails_open = |route: &CompiledRoute| matches!(self.store.read(|v| v.service(route.service)), Ok(Some(service)) if !service.body.fail_closed);
        forwarding.routes().iter().find(leads_to_server).is_some_and(fails_open)
    }
}
