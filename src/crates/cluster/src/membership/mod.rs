//! Membership decisions (cluster.md §2-4, §8): which peers are trusted, which cluster this is, and what is deleted when
//! a peer leaves.
//!
//! Each decision runs in one transaction of a [`Ledger`]. The agent supplies the messages and the time, and the store
//! (or a ledger in memory) keeps the result. [`Member`] maps each input to its decision.
//!
//! These invariants hold after every decision:
//!
//! - No trusted peer is revoked.
//! - The cluster id is the smallest id ever seen, and every other id is an alias.
//! - All checks come before the first write, so a rejected change has no effect.

mod accept;
mod addresses;
mod approval;
mod attempts;
mod bootstrap;
mod cluster;
mod confirm;
mod containment;
mod context;
mod credentials;
mod grants;
mod held;
mod ledger;
mod member;
mod new_cluster;
mod options;
mod own_records;
mod pacing;
mod reached;
mod readmission;
mod removal;
mod sites;
#[cfg(test)]
mod tests;

pub(crate) use accept::forget_unvouched;
pub use accept::{
    Acceptance, By, VOUCHER_CHECK_INTERVAL, accept, describe_self, discovered, learn_own_endpoints, renew_vouchers,
};
pub use addresses::{AddressHistory, HostAddresses, follow_host};
#[cfg(test)]
pub(crate) use approval::APPROVAL_LIFETIME;
pub use approval::{
    ModeChange, admission_mode, approve_key, approve_restricted_key, end_approval, has_restricted_members, mode_change,
    set_admission_mode,
};
pub(crate) use attempts::Attempts;
pub use attempts::{JOINS_AT_ONCE_MAX, RENEWAL_PAUSE_MAX};
pub use bootstrap::{BootstrapNames, BootstrapRecords, OwnSettings, publish_settings};
pub use cluster::{ClusterFacts, merge_records};
pub use confirm::{Kept, KeptService, PendingConfirm, created_services, keep_services, restore_service};
pub use containment::{Barred, HostRouting, barred_offers, offerers, site_map};
pub use context::{HandshakeContext, Own, handshake_context};
pub(crate) use credentials::retire_revoked_credentials;
pub use credentials::{
    Credential, NewCredential, ROTATION_OVERLAP, issue_credential, revoke_credential, revoked_clients,
    rotate_credential, shared_credential,
};
pub use grants::{Grants, grants, grants_to_copy, set_grant};
pub use held::{Verdicts, held_outside, protected_offers};
pub use ledger::{
    Author, IDENTITY_CONFLICT_HINT, IdentityConflict, Ledger, LedgerView, Origin, PeerRow, Put, read_service,
};
pub use member::{FollowUp, Member, facts};
pub use new_cluster::{creator_of, start_new_cluster};
pub use options::{read_options, stored_options, with_options, write_service};
pub use own_records::{drop_removed_targets, forget, resume_writing};
pub(crate) use own_records::{rewrite_record, trim_tombstones};
pub use reached::{Detour, Reached};
pub use readmission::{readmit, readmitted_by, removals_in_force};
pub use removal::{Departure, delete_service_of_departed, grounds, leave, remove_peer, withdraw_trust};
pub(crate) use removal::{peer_was_revoked, take_grounds};
pub use sites::{
    AutomaticPlan, OfferState, PlanOptions, plan_automatic_services, published_policy, routed_by_administrators,
    site_record, sites, surplus_services,
};
