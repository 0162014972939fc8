//! Checks that handshake sessions and signed requests cannot be replayed.

use super::super::world::World;
use arctic_cluster::handshake::SESSIONS_MAX;
use arctic_core::{
    model::PeerId,
    wire::handshake::{Init, InitResponse, SessionId},
};

impl World {
    /// Checks H2 at handshake step 1: a challenge opens at most one session, and the number of sessions is bounded.
    pub(in super::super) fn observe_session(
        &mut self,
        n: usize,
        init: &Init,
        response: Option<&InitResponse>,
        verifications: u64,
    ) {
        self.observe_opening(n, init, response, verifications);
        let Some(process) = self.nodes[n].process.as_ref() else { return };
        let (boot, open) = (process.boot, process.responder.open_sessions());
        if open > SESSIONS_MAX {
            self.violate("H2", format!("n{} holds {open} sessions open", n + 1));
        }
        if response.is_some() && !self.checker.challenges.insert((n, boot, init.challenge.0)) {
            self.violate("H2", format!("n{} accepts the same challenge twice", n + 1));
        }
    }

    /// Checks at the last step of a handshake that the handshake's session is used only once (invariant H2).
    pub(in super::super) fn observe_confirmed(&mut self, n: usize, session: &SessionId, peer: PeerId) {
        if !self.checker.sessions.insert((n, session.0)) {
            self.violate("H2", format!("n{} uses a session of {} twice", n + 1, self.peer_name(peer)));
        }
    }

    /// Checks that a process never generates the same nonce for two signed requests. A violation is reported as
    /// invariant C4.
    pub(in super::super) fn observe_minted(&mut self, n: usize, nonce: [u8; 16]) {
        let boot = self.nodes[n].boots;
        if !self.checker.minted.insert((n, boot, nonce)) {
            self.violate("C4", format!("n{} generates the same nonce twice", n + 1));
        }
    }

    /// Checks that a process never accepts two signed requests with the same nonce. A violation is reported as
    /// invariant C4.
    pub(in super::super) fn observe_nonce(&mut self, n: usize, sender: PeerId, nonce: [u8; 16]) {
        let boot = self.nodes[n].boots;
        if !self.checker.nonces.insert((n, boot, sender, nonce)) {
            self.violate("C4", format!("n{} accepts a signed request of {} twice", n + 1, self.peer_name(sender)));
        }
    }
}
