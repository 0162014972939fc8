//! The bodies of the requests about peers, invitations and grants.

use crate::formats::*;
use arctic_cluster::handshake::{INVITATION_LIFETIME_MAX, INVITATION_USES_MAX};
use arctic_core::model::{Endpoint, Invitation, PublicKey};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;

type InvitationUses = Whole<usize, 1, { INVITATION_USES_MAX as u64 }>;
type InvitationSeconds = Whole<u64, 1, { INVITATION_LIFETIME_MAX.as_secs() }>;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("anyOf" = [{"required": ["endpoints"]}, {"required": ["address"]}]))]
pub struct AddPeer {
    #[serde(default, with = "Endpoints")]
    pub endpoints: Option<Vec<Endpoint>>,
    #[serde(default, with = "Text")]
    pub address: Option<String>,
    #[serde(default, with = "PeerName")]
    pub name: Option<String>,
    #[serde(default, with = "Parsed::<PublicKey>")]
    pub public_key: Option<PublicKey>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdatePeer {
    #[serde(default, with = "PeerName")]
    pub name: Option<String>,
    #[serde(default, with = "Flag")]
    pub qos_enabled: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateSelf {
    #[serde(default, with = "PeerName")]
    pub name: Option<String>,
    #[serde(default, with = "Endpoints")]
    pub endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CustomInvitation {
    #[serde(default, with = "Flag")]
    pub restricted: Option<bool>,
    #[serde(default, with = "Offers")]
    pub networks: Option<Vec<IpNet>>,
    #[serde(default, with = "InvitationUses")]
    pub uses: Option<usize>,
    #[serde(default, with = "InvitationSeconds")]
    pub valid_for_s: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PresentInvitation {
    #[serde(with = "Parsed::<Invitation>")]
    pub invitation: Invitation,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetGrant {
    #[serde(with = "Offers")]
    pub networks: Vec<IpNet>,
}
