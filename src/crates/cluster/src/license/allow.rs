use super::{Entitlement, State};
use arctic_core::model::{Code, Refused};

/// The command that installs a vendor's renewed license on every peer, which lifts all restrictions.
pub const RENEWAL_COMMAND: &str = "arctic license update --license-file license.json --all";
/// The command that renews a self-signed license on every peer. It works in any directory on the host that has
/// `license.key`.
pub const OWN_RENEWAL_COMMAND: &str =
    "arctic license create --renew --out - | arctic license update --license-file - --all";

/// A group of API requests that are allowed or blocked together in each license state. Each group is one row of the
/// tables in licensing.md §3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EndpointGroup {
    /// The API endpoints for health and identity: `/livez`, `/readyz` and `/v1/cluster/identity`.
    Probe,
    /// The requests for the dashboard's static files under `/ui/`, which are served in every license state. The API
    /// requests that the dashboard makes belong to other groups.
    Dashboard,
    /// The requests for `/metrics`, `/v1/openapi.json` and `/.well-known/*`.
    Published,
    /// Requesting an access token with `POST /v1/oauth/token`.
    Token,
    /// Reading or replacing the license with `GET` or `PUT /v1/license`.
    License,
    /// Leaving the cluster with `DELETE /v1/peers/self`.
    LeaveCluster,
    /// The API requests that a read-only license still allows: `routes/explain`, diagnostics, `cluster/sync`, the
    /// cluster lock, and every `GET` that belongs to no other group.
    Read,
    /// Requests that create or update peers, services and routes. If the license state blocks them, even the recovery
    /// token does not override that.
    CreateOrUpdate,
    /// The administrative API requests, which a read-only license blocks unless they carry the recovery token: deleting
    /// peers, services and routes, managing and rotating credentials, and `cluster/init`.
    Administer,
    /// Gossip between trusted peers.
    Gossip,
    /// A handshake with a peer that is already trusted.
    HandshakeKnownPeer,
    /// A handshake that would add a peer.
    HandshakeNewPeer,
    /// Any API request that belongs to none of the other groups for license checks.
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

    /// Returns the most restricted license state in which this group of API requests is still served.
    fn served_until(self) -> State {
        match self {
            Self::Probe | Self::Dashboard | Self::Token | Self::License | Self::LeaveCluster => State::Suspended,
            Self::Published | Self::Read | Self::Gossip | Self::HandshakeKnownPeer => State::ReadOnly,
            Self::CreateOrUpdate | Self::Administer | Self::HandshakeNewPeer | Self::Unlisted => State::GracePeriod,
        }
    }

    /// Returns whether a valid recovery token allows requests of this group whatever the license state is. Messages
    /// between peers never carry a recovery token.
    fn opens_to_recovery(self) -> bool {
        !matches!(self, Self::CreateOrUpdate | Self::Gossip | Self::HandshakeKnownPeer | Self::HandshakeNewPeer)
    }
}

impl Entitlement {
    /// Rejects an API request of `group` unless the current license state allows it. `recovery` is true if the request
    /// carries a valid recovery token.
    pub fn check(&self, group: EndpointGroup, recovery: bool) -> Result<(), Refused> {
        if self.state <= group.served_until() || (recovery && group.opens_to_recovery()) {
            return Ok(());
        }
        let (state, since) = (self.state.spoken(), self.state_since);
        let text = match group {
            // The source documents fix these texts.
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
