//! The handshake (cluster.md §3, §4), in which two agents prove their keys and licenses to each other and establish
//! trust. It has two state machines without I/O: one [`Responder`] per agent, and one [`Initiator`] for each handshake
//! that the agent starts. Time and randomness are arguments.
//!
//! A handshake from an unlicensed host costs an agent at most one signature verification, because a license that
//! differs from the agent's own is checked before any other signature. Such a handshake also occupies one of 64
//! sessions, of at most 4 KiB, for at most 30 s.

mod admission;
mod failure;
mod initiator;
mod invitations;
mod responder;
mod seal;
mod sessions;
mod voucher;
mod waiting;

#[cfg(test)]
mod tests;

pub use admission::{Ground, KnownPeers, LicenseCheck, Local, PeerLicense};
pub(crate) use admission::{is_let_in, judge_again};
pub use failure::{Direction, Failure, Reason, Refusal};
pub use initiator::{
    ANSWER_TIMEOUT, CONNECT_TIMEOUT, Event, HandshakeRequest, Initiator, Purpose, Reply, Request, Target,
};
#[cfg(feature = "fuzzing")]
pub use invitations::fuzzing;
pub use invitations::{
    Asking, INVITATION_LIFETIME, INVITATION_LIFETIME_MAX, INVITATION_USES_MAX, InvitationBook, InvitationTerms,
    Inviter, IssuedInvitation,
};
pub use responder::{PendingReverse, REVERSE_BUDGET, ReverseAnswer};
#[cfg(test)]
pub(crate) use sessions::RESERVED_SESSIONS;
pub use sessions::{Responder, SESSION_LIFETIME, SESSIONS_MAX, SESSIONS_PER_SOURCE_MAX, SourcePrefix};
pub(crate) use voucher::issue as issue_voucher;
pub use voucher::{VOUCHER_LIFETIME, accept_voucher};
pub use waiting::WaitingHost;
pub(crate) use waiting::WaitingHosts;

use arctic_core::model::{ClusterId, Endpoint, LicenseId, PeerId, PublicKey};
use arctic_core::wire::record::{Record, Voucher};

/// This agent's identity, license and known peers, against which the other side of a handshake is checked.
#[derive(Clone, Copy)]
pub struct Here<'a> {
    pub local: &'a Local,
    pub held: &'a KnownPeers,
    pub licenses: &'a dyn LicenseCheck,
}

/// The data to store about a peer that has proved its key and its license.
#[derive(Debug, Clone, PartialEq)]
pub struct Accepted {
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    /// The peer's endpoints in order of preference. They are the peer's own list or, if it has none, the endpoints at
    /// which it was found. If an operator reported that the peer has moved, the new endpoint comes first.
    pub endpoints: Vec<Endpoint>,
    /// The peer's verified `peer` record.
    pub record: Record,
    /// The peers that the other side of the handshake says it trusts, including itself. The list is unverified: each
    /// entry still needs its own voucher and handshake.
    pub members: Vec<PeerId>,
    pub license_id: LicenseId,
    /// The node limit of the peer's license.
    pub max_nodes: u32,
    /// Whether the two agents have different licenses that were issued to the same customer. This causes a warning in
    /// the log and in the API response.
    pub license_differs: bool,
    /// The id of the peer's cluster. When a handshake merges two clusters, the smaller id becomes the id of both
    /// (cluster.md §3).
    pub cluster_id: ClusterId,
    /// The voucher that the handshake's responder issued for the initiator. This agent can be in either role.
    pub voucher: Voucher,
    /// The endpoints at which the peer reaches this agent. An agent that knows none of its own endpoints learns them
    /// from this list.
    pub own_endpoints: Vec<Endpoint>,
    /// Whether an operator is readmitting a revoked peer. If so, the caller must write a `readmission` record.
    pub readmitted: bool,
}
