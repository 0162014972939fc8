//! The bodies of the requests for tokens, credentials, the bootstrap and the license.

use crate::formats::*;
use arctic_core::model::{Endpoint, Invitation, ScopeSet};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

/// The only OAuth grant type that an agent supports.
pub const GRANT: &str = "client_credentials";

/// The form with which a client requests a token (RFC 6749 §4.4.2). Unknown parameters are ignored.
#[derive(Deserialize, JsonSchema)]
#[schemars(rename = "TokenRequest")]
pub struct TokenForm {
    #[serde(with = "GrantType")]
    pub grant_type: String,
    #[serde(default, with = "Text")]
    pub client_id: Option<String>,
    #[serde(default, with = "Text")]
    pub client_secret: Option<String>,
    #[serde(default, with = "Text")]
    pub scope: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateCredential {
    #[serde(default, with = "Scopes")]
    pub scopes: Option<ScopeSet>,
    #[serde(default, with = "Description")]
    pub description: Option<String>,
}

/// Either a license document as the whole body, or an object with the fields below that contains `license` or `invitation`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct Bootstrap {
    #[serde(default, with = "License")]
    pub license: Option<Value>,
    #[serde(default, with = "PeerName")]
    pub name: Option<String>,
    #[serde(default, with = "Description")]
    pub description: Option<String>,
    #[serde(default, with = "Endpoints")]
    pub endpoints: Option<Vec<Endpoint>>,
    #[serde(default, with = "Parsed::<Invitation>")]
    pub invitation: Option<Invitation>,
}

/// A license document, either as the whole body or in the `license` field.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct UpdateLicense {
    #[serde(default, with = "License")]
    pub license: Option<Value>,
}
