use super::{Entitlement, State};
use arctic_core::model::{Code, Refused};

/// Installs the renewed license of a vendor on every member, which ends every restriction.
pub const RENEWAL_COMMAND: &str = "arctic license update --license-file license.json --all";
/// Renews a self-made license on every member. It works in any directory of the host that has `license.key`.
pub const OWN_RENEWAL_COMMAND: &str =
    "arctic license create --renew --out - | arctic license update --license-file - --all";

/// What a request or message does, cut as the allow-lists of licensing.md §3 are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EndpointGroup {
    /// `/livez`, `/readyz`, `/v1/cluster/identity`.
    Probe,
    /// `/ui/`: its files alone; what they show has groups of its own.
    Dashboard,
    /// `/metrics`, `/v1/openapi.json`, `/.well-known/*`.
    Published,
    /// `POST /v1/oauth/token`.
    Token,
    /// `GET` and `PUT /v1/license`.
    License,
    /// `DELETE /v1/peers/self`.
    LeaveCluster,
    /// Every other `GET`, `routes/explain`, diag, `cluster/sync`, lock.
    Read,
    /// Creating or updating peers, services, routes: the block that no recovery token lifts.
    CreateOrUpdate,
    /// Deleting peers, services, routes; credentials and their rotation; `cluster/init`.
    Administer,
    /// Gossip between trusted peers.
    Gossip,
    /// A handshake with a peer that is already trusted.
    HandshakeKnownPeer,
    /// A handshake that would add a peer.
    HandshakeNewPeer,
    /// Anything without a row of its own.
    Unlisted,
}

impl EndpointGroup {
    pub const ALL: [EndpointGroup; 13] = [
        EndpointGroup::Probe,
        EndpointGroup::Dashboard,
        EndpointGroup::Published,
        EndpointGroup::Token,
        EndpointGroup::License,
        EndpointGroup::LeaveCluster,
        EndpointGroup::Read,
        EndpointGroup::CreateOrUpdate,
        EndpointGroup::Administer,
        EndpointGroup::Gossip,
        EndpointGroup::HandshakeKnownPeer,
        EndpointGroup::HandshakeNewPeer,
        EndpointGroup::Unlisted,
    ];

    /// The last state in which the group is served.
    fn served_until(self) -> State {
        match self {
            Self::Probe | Self::Dashboard | Self::Token | Self::License | Self::LeaveCluster => State::Suspended,
            Self::Published | Self::Read | Self::Gossip | Self::HandshakeKnownPeer => State::ReadOnly,
            Self::CreateOrUpdate | Self::Administer | Self::HandshakeNewPeer | Self::Unlisted => State::GracePeriod,
        }
    }

    /// Whether a valid recovery token opens the group in every state. Messages between peers carry none.
    fn opens_to_recovery(self) -> bool {
        !matches!(self, Self::CreateOrUpdate | Self::Gossip | Self::HandshakeKnownPeer | Self::HandshakeNewPeer)
    }
}

impl Entitlement {
    /// Whether a request of `group` is served in the present state. `recovery`: it carries a valid recovery token.
    pub fn check(&self, group: EndpointGroup, recovery: bool) -> Result<(), Refused> {
        if self.state <= group.served_until() || (recovery && group.opens_to_recovery()) {
            return Ok(());
        }
        let (state, since) = (self.state.spoken(), self.state_since);
        let text = match group {
            // These texts are fixed by the specification.
            EndpointGroup::HandshakeKnownPeer | EndpointGroup::HandshakeNewPeer => {
                format!("handshake failed: license {state}")
            }
            _ => format!("license {state} since {since}; renew it with `{RENEWAL_COMMAND}`"),
        };
        let code = if self.state == State::Suspended { Code::LicenseSuspended } else { Code::LicenseReadOnly };
        let hint = format!("the license has been {state} since {since}; renew it: {RENEWAL_COMMAND}");
        Err(Refused::new(code, text).with_hint(hint))
    }
}
