//! The response types for errors, tokens, credentials, the bootstrap and the license.

use super::view;
use crate::api::schema::constant;
use arctic_cluster::license::State;
use arctic_core::model::{ClientId, ClusterId, Code, LicenseId, PeerId, PublicKey, RequestId, ScopeSet, UnixTime};
use serde_json::Value;

view! {
    /// The body of every error response.
    pub struct ErrorView => ErrorBody {
        error: String,
        code: Code,
        ;
        /// The error message, for OAuth 2.0 responses, in which `error` must be a fixed code
        error_description: String,
        hint: String,
        details: Value,
        request_id: RequestId,
    }

    pub struct TokenView => Token {
        access_token: String,
        token_type: &'static str = constant("Bearer"),
        /// Lifetime of the access token in seconds
        expires_in: u64,
        scope: String,
    }

    pub struct CredentialView => Credential {
        /// Unique id, which the client uses as its user name
        client_id: ClientId,
        /// Permissions that the credential grants
        scopes: ScopeSet,
        /// Free text that says what the credential is for
        description: String,
        /// Peer that issued the credential
        issuer_peer_id: PeerId,
        /// License under which the credential was issued
        license_id: LicenseId,
        /// Time when the credential was created
        created_at: UnixTime,
        /// Time when the credential was last used on this agent, since the agent started
        last_used_at: Option<UnixTime>,
    }

    pub struct CredentialListView => CredentialList {
        credentials: Vec<CredentialView>,
    }

    /// A newly created credential. In a dry run, it has neither an id nor a secret.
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

    /// The result of a bootstrap. In a dry run, only the fields that come from the license are set.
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
        /// The license document. Its signature is included only for the admin scope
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

    /// The current usage and the maximum of one license limit.
    pub struct UsageView => Usage {
        used: usize,
        max: u32,
    }
}
