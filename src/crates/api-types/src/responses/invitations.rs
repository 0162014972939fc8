//! The response types for the invitations that an agent has created.

use crate::formats::*;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct Issued {
    /// Id of the invitation, which is not secret
    pub id: String,
    /// Whether it admits further hosts: valid, used or expired
    #[schemars(extend("enum" = ["valid", "used", "expired"]))]
    pub status: String,
    /// Whether its hosts become restricted members
    pub restricted: bool,
    /// Networks that its hosts may offer; null if it has no grant
    pub networks: Option<Vec<String>>,
    /// Number of hosts that it admits in all
    pub uses: usize,
    /// Number of hosts that have redeemed it
    pub used: usize,
    /// Members that have joined with it
    #[schemars(with = "Vec<Id>")]
    pub peer_ids: Vec<String>,
    /// Time of its creation
    #[schemars(with = "Time")]
    pub created_at: String,
    /// Time from which it admits nobody
    #[schemars(with = "Time")]
    pub expires_at: String,
}

#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct InvitationList {
    pub invitations: Vec<Issued>,
}
