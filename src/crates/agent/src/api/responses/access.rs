//! Errors, tokens, credentials, the bootstrap and the license.

use super::view;
use crate::api::schema::constant;
use arctic_cluster::license::State;
use arctic_core::model::{ClientId, ClusterId, Code, LicenseId, PeerId, PublicKey, RequestId, ScopeSet, UnixTime};
use serde_json::Value;

view! {
    /// The body of every refusal.
    pub struct ErrorView => ErrorBody {
        error: String,
        code: Code,
        ;
        /// The message, where OAuth 2.0 requires a fixed word in `error`
        error_description: String,
        hint: String,
        details: Value,
        request_id: RequestId,
    }

    pub struct TokenView => Token {
        access_token: String,
        token_type: &'static str = constant("Bearer"),
        /// Lifetime in seconds
        expires_in: u64,
        scope: String,
    }

    pub struct CredentialView => Credential {
        /// Unique id, the user name of its client
        client_id: ClientId,
        /// What it permits
        scopes: ScopeSet,
        /// What it is for
        description: String,
        /// Peer that made it
        issuer_peer_id: PeerId,
        /// License under which it was made
        license_id: LicenseId,
        /// When it was made
        created_at: UnixTime,
        /// When the called agent saw it last, since its start
        last_used_at: Option<UnixTime>,
    }

    pub struct CredentialListView => CredentialList {
        credentials: Vec<CredentialView>,
    }

    /// A dry run has neither an id nor a secret.
    pub struct NewCredentialView => NewCredential {
        client_id: Option<ClientId>,
        client_secret: Option<String>,
        scopes: ScopeSet,
    }

    pub struct SharedCredentialView => SharedCredential {
        client_id: ClientId,
        version: u64,
        rotated_by: Option<String>,
        rotated_at: Option<UnixTime>,
    }

    pub struct RotatedCredentialView => RotatedCredential {
        client_id: ClientId,
        client_secret: Option<String>,
        version: u64,
        rotated_by: Option<String>,
        rotated_at: Option<UnixTime>,
        old_valid_until: UnixTime,
    }

    /// A dry run has only the fields that come from the license.
    pub struct BootstrappedView => Bootstrapped {
        peer_id: Option<PeerId>,
        peer_public_key: Option<PublicKey>,
        client_id: Option<ClientId>,
        client_secret: Option<String>,
        cluster_id: Option<ClusterId>,
        license_id: LicenseId,
        expires_at: UnixTime,
        max_nodes: u32,
        max_services: u32,
    }

    pub struct LicenseStateView => LicenseState {
        /// The license document as it was signed
        license: Value,
        state: State,
        state_since: UnixTime,
        effective_time: UnixTime,
        expires_at: UnixTime,
        grace_ends_at: UnixTime,
        read_only_ends_at: UnixTime,
        days_left: i64,
        clock_suspect: bool,
        nodes: UsageView,
        services: UsageView,
        features: Vec<String>,
        warnings: Vec<String>,
    }

    /// How much of a limit of the license is used.
    pub struct UsageView => Usage {
        used: usize,
        max: u32,
    }
}
