//! The response types for errors, tokens, credentials, the bootstrap and the license.

use crate::formats::*;
use arctic_cluster::license::State;
use arctic_core::model::Code;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The body of every error response.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default, rename = "Error")]
pub struct ErrorBody {
    pub error: String,
    #[schemars(with = "Word<Code>")]
    pub code: String,
    /// The error message, for OAuth 2.0 responses, in which `error` must be a fixed code
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub error_description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub hint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Value", extend("type" = "object"))]
    pub details: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub request_id: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Token {
    pub access_token: String,
    #[schemars(extend("const" = "Bearer"))]
    pub token_type: String,
    /// Lifetime of the access token in seconds
    pub expires_in: u64,
    pub scope: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Credential {
    /// Unique id, which the client uses as its user name
    #[schemars(with = "Id")]
    pub client_id: String,
    /// Permissions that the credential grants
    #[schemars(with = "Vec<ScopeName>")]
    pub scopes: Vec<String>,
    /// Free text that says what the credential is for
    pub description: String,
    /// Peer that issued the credential
    #[schemars(with = "Id")]
    pub issuer_peer_id: String,
    /// License under which the credential was issued
    #[schemars(with = "Id")]
    pub license_id: String,
    /// Time when the credential was created
    #[schemars(with = "Time")]
    pub created_at: String,
    /// Time when the credential was last used on this agent, since the agent started
    #[schemars(with = "Option<Time>")]
    pub last_used_at: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct CredentialList {
    pub credentials: Vec<Credential>,
}

/// A newly created credential. In a dry run, it has neither an id nor a secret.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct NewCredential {
    #[schemars(with = "Option<Id>")]
    pub client_id: Option<String>,
    pub client_secret: Option<String>,
    #[schemars(with = "Vec<ScopeName>")]
    pub scopes: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct SharedCredential {
    #[schemars(with = "Id")]
    pub client_id: String,
    pub version: u64,
    pub rotated_by: Option<String>,
    #[schemars(with = "Option<Time>")]
    pub rotated_at: Option<String>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct RotatedCredential {
    #[schemars(with = "Id")]
    pub client_id: String,
    pub client_secret: Option<String>,
    pub version: u64,
    pub rotated_by: Option<String>,
    #[schemars(with = "Option<Time>")]
    pub rotated_at: Option<String>,
    #[schemars(with = "Time")]
    pub old_valid_until: String,
}

/// The result of a bootstrap. In a dry run, only the fields that come from the license are set.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Bootstrapped {
    #[schemars(with = "Option<Id>")]
    pub peer_id: Option<String>,
    pub peer_public_key: Option<String>,
    #[schemars(with = "Option<Id>")]
    pub client_id: Option<String>,
    pub client_secret: Option<String>,
    #[schemars(with = "Option<Id>")]
    pub cluster_id: Option<String>,
    #[schemars(with = "Id")]
    pub license_id: String,
    #[schemars(with = "Time")]
    pub expires_at: String,
    pub max_nodes: u32,
    pub max_services: u32,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct LicenseState {
    /// The license document. Its signature is included only for the admin scope
    #[schemars(extend("type" = "object"))]
    pub license: Value,
    #[schemars(with = "Word<State>")]
    pub state: String,
    #[schemars(with = "Time")]
    pub state_since: String,
    #[schemars(with = "Time")]
    pub effective_time: String,
    #[schemars(with = "Time")]
    pub expires_at: String,
    #[schemars(with = "Time")]
    pub grace_ends_at: String,
    #[schemars(with = "Time")]
    pub read_only_ends_at: String,
    pub days_left: i64,
    pub clock_suspect: bool,
    pub nodes: Usage,
    pub services: Usage,
    pub features: Vec<String>,
    pub warnings: Vec<String>,
}

/// The current usage and the maximum of one license limit.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Usage {
    pub used: usize,
    pub max: u32,
}

/// The result of a deletion.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Deleted {
    #[schemars(extend("const" = true))]
    pub deleted: bool,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct OpenidConfiguration {
    #[schemars(with = "Id")]
    pub issuer: String,
    pub token_endpoint: String,
    pub jwks_uri: String,
    pub grant_types_supported: Vec<String>,
    #[schemars(with = "Vec<ScopeName>")]
    pub scopes_supported: Vec<String>,
    pub id_token_signing_alg_values_supported: Vec<String>,
    pub token_endpoint_auth_methods_supported: Vec<String>,
}

/// The OAuth 2.0 authorization server metadata (RFC 8414).
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct AuthorizationServer {
    pub issuer: String,
    pub token_endpoint: String,
    pub jwks_uri: String,
    pub response_types_supported: Vec<String>,
    pub grant_types_supported: Vec<String>,
    #[schemars(with = "Vec<ScopeName>")]
    pub scopes_supported: Vec<String>,
    pub token_endpoint_auth_methods_supported: Vec<String>,
}

/// A JSON Web Key Set (RFC 7517).
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Keys {
    pub keys: Vec<WebKey>,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct WebKey {
    #[schemars(extend("const" = "OKP"))]
    pub kty: String,
    #[schemars(extend("const" = "Ed25519"))]
    pub crv: String,
    pub x: String,
    #[schemars(with = "Id")]
    pub kid: String,
    #[schemars(extend("const" = "sig"))]
    pub r#use: String,
    #[schemars(extend("const" = "EdDSA"))]
    pub alg: String,
}
