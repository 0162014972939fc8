//! What a change of membership means (cluster.md §2-4, §8): who is trusted, which cluster this is, what goes with a peer
//! that leaves. Decisions over a [`Ledger`], each to be run within one transaction; the node brings the bytes and the
//! clock, the store (or a ledger in memory) keeps the outcome. [`Member`] says which decision follows from what.
//!
//! What holds after each of them: a trusted peer is not revoked; the cluster id is the smallest ever met, and every other
//! one an alias; refusals come before the first write, so that a refused change has changed nothing.

mod accept;
mod approval;
mod attempts;
mod birth;
mod cluster;
mod confirm;
mod context;
mod credentials;
mod ledger;
mod member;
mod new_cluster;
mod past;
mod places;
mod reached;
mod removal;
#[cfg(test)]
mod tests;

pub use accept::{
    Acceptance, By, VOUCHER_CHECK_INTERVAL, accept, discovered, forget_unvouched, learn_own_endpoints, renew_vouchers,
};
pub use approval::{
    APPROVAL_LIFETIME, ModeChange, admission_mode, approve_key, end_approval, mode_change, set_admission_mode,
};
pub use attempts::{Attempts, JOINS_AT_ONCE_MAX, RENEWAL_PAUSE, RENEWAL_PAUSE_MAX};
pub use birth::{Birth, FirstWords, OwnSettings, publish_settings};
pub use cluster::{ClusterFacts, merge_records};
pub use confirm::{Kept, KeptService, PendingConfirm, Restored, keep_services, restore_services};
pub use context::{HandshakeContext, Own, handshake_context};
pub use credentials::{
    Credential, NewCredential, ROTATION_OVERLAP, issue_credential, retire_revoked_credentials, revoke_credential,
    revoked_clients, rotate_credential, shared_credential,
};
pub use ledger::{
    Author, IDENTITY_CONFLICT_HINT, IdentityConflict, Ledger, LedgerView, Origin, PeerRow, Put, read_service,
};
pub use member::{Member, Then, facts};
pub use new_cluster::{begin_anew, creator_of};
pub use past::{forget, resume_writing, trim_tombstones, write_anew};
pub use places::{Places, Whereabouts, follow_host};
pub use reached::{Detour, Reached};
pub use removal::{
    Departure, delete_service_of_departed, grounds, leave, peer_was_revoked, remove_peer, take_grounds, withdraw_trust,
};
