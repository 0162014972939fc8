//! Lets an operator approve or reject hosts that ask to join, and writes an audit entry for each join (cluster.md §13).

use super::{AddPeer, Handshakes};
use crate::{events::audit::AuditEntry, state::peers};
use arctic_cluster::{
    handshake::{Ground, WaitingHost},
    membership,
};
use arctic_core::model::{Code, PeerId, Refused, RequestId};
use arctic_store::StoreError;
use std::sync::Arc;

impl Handshakes {
    /// Returns the hosts that asked to join the cluster and are waiting to be admitted. Each comes with a flag that
    /// says whether an operator has approved the host in the meantime.
    pub fn waiting_hosts(&self) -> Result<Vec<(WaitingHost, bool)>, StoreError> {
        let context = self.handshake_context(&self.local.participant()?)?;
        let hosts = self.responder().waiting.list(self.clock.mono());
        let with_approval = |host: WaitingHost| match context.held.ground_for(&host.peer_id, &host.public_key) {
            // A new peer can begin a handshake before its voucher has arrived. Such a peer needs no approval.
            Some(Ground::Voucher) => None,
            _ if context.held.is_revoked(&host.peer_id, &host.public_key) => None,
            ground => Some((host, ground.is_some())),
        };
        Ok(hosts.into_iter().filter_map(with_approval).collect())
    }

    /// Approves a host that is waiting to join the cluster, and starts a handshake with it. The outer `Result` says
    /// whether the approval was stored. If the handshake fails and the host has not joined, the inner `Result` holds
    /// the error, and the approval remains valid.
    pub async fn approve_host(self: &Arc<Self>, host: &WaitingHost) -> Result<Result<(), Refused>, Refused> {
        let key = host.public_key;
        self.decisions
            .decide(move |tx, own, now| membership::approve_key(tx, own.author, key, false, now).map(|()| vec![]))
            .await?;
        self.responder().waiting.set_rejected(host.peer_id, false);
        let request = AddPeer { endpoints: host.endpoints.clone(), name: None, public_key: Some(key) };
        // The host proved that it has the license when it asked to join, so it may be sent the license.
        let added = self.add_peer(request).await;
        Ok(if peers::is_trusted(&self.store, host.peer_id) { Ok(()) } else { added.map(drop) })
    }

    /// Rejects a host that is waiting to join the cluster, and withdraws any earlier approval of the host. Fails if the
    /// host has already joined.
    pub async fn reject_host(&self, host: &WaitingHost) -> Result<(), Refused> {
        let (peer, key) = (host.peer_id, host.public_key);
        self.decisions
            .decide(move |tx, own, _| {
                if tx.peer(peer)?.is_some_and(|row| row.trusted) {
                    let refused = Refused::new(
                        Code::Conflict,
                        format!("cannot reject host {peer} because it has already joined the cluster"),
                    );
                    return Err(refused.with_hint(format!("arctic peers delete {peer}")));
                }
                membership::end_approval(tx, own.author, key)?;
                Ok(vec![])
            })
            .await?;
        self.responder().waiting.set_rejected(peer, true);
        Ok(())
    }

    /// Records in the audit log that `peer` became a trusted peer of this agent. `source` is the remote address of the
    /// handshake.
    pub(crate) fn audit_join(&self, peer: PeerId, ground: Ground, source: String) {
        let name = self.store.read(|v| v.peer(peer)).ok().flatten().map(|row| row.display_name());
        let time = self.clock.unix();
        self.audit.record(AuditEntry {
            time,
            actor: peer.to_string(),
            actor_name: name.clone(),
            source,
            verb: ground.text().to_owned(),
            action: None,
            peer_name: None,
            object: format!("/v1/peers/{peer}"),
            object_name: name,
            result: "ok".to_owned(),
            request_id: RequestId::mint(time, &mut self.ids.fork_rng()),
        });
    }
}
