//! The bodies of the requests that change how one host carries traffic.

use super::services::Bandwidth;
use crate::formats::*;
use arctic_core::model::{DeliveryMode, TcpCapture, TrafficClass, Transport, UplinkRole};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::IpAddr;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PutUplink {
    #[serde(default, with = "Word::<UplinkRole>")]
    pub role: Option<UplinkRole>,
    #[serde(default, with = "Flag")]
    pub metered: Option<bool>,
    #[serde(default, with = "Allowance")]
    pub allowance: Option<Option<u64>>,
    #[serde(default, with = "Whole::<u8, 1, 31>")]
    pub renewal_day: Option<u8>,
}

/// A request needs at least one of these fields.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetCaptureMode {
    #[serde(default, with = "Word::<TcpCapture>")]
    pub mode: Option<TcpCapture>,
    #[serde(default, with = "Word::<DeliveryMode>")]
    pub delivery: Option<DeliveryMode>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetPause {
    pub paused: bool,
    #[serde(default, with = "Text")]
    pub service_id: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateSite {
    #[serde(default, with = "Offers")]
    pub advertise: Option<Vec<IpNet>>,
    #[serde(default, with = "Flag")]
    pub accept_routes: Option<bool>,
    #[serde(default, with = "Flag")]
    pub keep_addresses: Option<bool>,
    #[serde(default, with = "TransportName")]
    pub transport_type: Option<Transport>,
    #[serde(default, with = "Bandwidth")]
    pub bandwidth_limit_mbps: Option<u32>,
    #[serde(default, with = "WordOrNull::<TrafficClass>")]
    pub class: Option<Option<TrafficClass>>,
    #[serde(default, with = "Flag")]
    pub avoid_metered: Option<bool>,
    #[serde(default, with = "Flag")]
    pub fail_closed: Option<bool>,
    #[serde(default, with = "Offers")]
    pub forget: Option<Vec<IpNet>>,
    #[serde(default, with = "Interfaces")]
    pub advertise_interfaces: Option<Vec<String>>,
    #[serde(default, with = "Flag")]
    pub inline: Option<bool>,
    #[serde(default, with = "Interfaces")]
    pub inline_interfaces: Option<Vec<String>>,
    #[serde(default, with = "Parsed::<IpAddr>")]
    pub public_address: Option<IpAddr>,
    #[serde(default, with = "Offers")]
    pub public_addresses: Option<Vec<IpNet>>,
    #[serde(default, with = "Flag")]
    pub carry_near: Option<bool>,
    #[serde(default, with = "Flag")]
    pub short_cut: Option<bool>,
    #[serde(default, with = "Flag")]
    pub managed: Option<bool>,
    #[serde(default, with = "Flag")]
    pub fail_open: Option<bool>,
}
