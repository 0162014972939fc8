//! The dry run of `peers add`, which queries the agent to be added and changes nothing on either host.

use super::{AddPeer, Handshakes};
use arctic_cluster::handshake::{Event, Purpose, Reason, Refusal, Reply, Request};
use arctic_core::{
    model::{Endpoint, LicenseId, PeerId, PublicKey, Refused},
    wire::handshake::Identity,
};

/// The result of a dry run of `peers add`: the identity that the agent to be added reports, and warnings for the
/// operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Examined {
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    pub license_id: Option<LicenseId>,
    pub version: String,
    /// The endpoint at which the agent to be added responded during a dry run of `peers add`.
    pub endpoint: Endpoint,
    pub warnings: Vec<String>,
}

impl Handshakes {
    /// Performs a dry run of `peers add`. It runs only the first step of a handshake, which requests the other agent's
    /// identity, and fails if that identity already rules out adding the agent.
    pub async fn examine_peer(&self, request: &AddPeer) -> Result<Examined, Refused> {
        let mut rng = self.ids.fork_rng();
        let mut machine = self.initiator(self.target_of(request, Purpose::Look).await?)?;
        let mut found = None;
        while let Some(outgoing) = machine.poll_transmit().filter(|outgoing| outgoing.request == Request::Identity) {
            let reply = self.send_handshake_request(&outgoing, None).await;
            if let Ok(Reply::Identity(identity)) = &reply {
                found = Some((outgoing.endpoint, identity.clone()));
            }
            self.take_handshake_reply(&mut machine, reply, &mut rng)?;
        }
        if let Some(Event::Failed(failure)) = machine.poll_event() {
            return Err(Refused::from(&failure));
        }
        let examined = found.and_then(|(endpoint, identity)| self.examined(endpoint, identity));
        examined.ok_or_else(|| Refusal::from(Reason::NotBootstrapped).into())
    }

    fn examined(&self, endpoint: Endpoint, identity: Identity) -> Option<Examined> {
        let own_license = self.local.entitlement()?.document.license_id();
        let differs = identity.license_id.filter(|id| *id != own_license);
        let warning = |id| format!("the licenses differ: this agent has {own_license} and the peer has {id}");
        Some(Examined {
            peer_id: identity.peer_id?,
            public_key: identity.public_key?,
            license_id: identity.license_id,
            version: identity.version,
            endpoint,
            warnings: differs.map(warning).into_iter().collect(),
        })
    }
}
