//! The bodies of the requests that explain, test or measure a path.

use crate::formats::*;
use arctic_core::{
    model::Endpoint,
    wire::perf::{MBPS_MAX, SECONDS_MAX},
};
use schemars::JsonSchema;
use serde::Deserialize;
use std::net::IpAddr;

/// The IP protocols that the API calls by name.
pub const PROTOCOLS: [(&str, u8); 4] = [("icmp", 1), ("tcp", 6), ("udp", 17), ("icmpv6", 58)];

type Seconds = Whole<u32, 1, { SECONDS_MAX as u64 }>;
type Mbps = Whole<u32, 1, { MBPS_MAX as u64 }>;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Packet {
    #[serde(with = "PacketAddress")]
    pub src: IpAddr,
    #[serde(with = "PacketAddress")]
    pub dst: IpAddr,
    #[serde(with = "Protocol")]
    pub proto: u8,
    #[schemars(with = "Option<u16>")]
    #[serde(default, with = "Whole::<u16, 0, 65535>")]
    pub dport: Option<u16>,
    #[serde(default, with = "InterfaceName")]
    pub iface: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "Test")]
pub struct TestConnection {
    #[serde(with = "Server")]
    pub dest: Endpoint,
    #[serde(default, with = "ClientAddress")]
    pub src: Option<IpAddr>,
    #[serde(default, with = "TcpOrUdp")]
    pub protocol: Option<u8>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MeasurePeer {
    #[serde(default, with = "Flag")]
    pub compare: Option<bool>,
    #[serde(default, with = "Flag")]
    pub reverse: Option<bool>,
    #[serde(default, with = "Seconds")]
    pub seconds: Option<u32>,
    #[serde(default, with = "Mbps")]
    pub max_mbps: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MeasureCall {
    #[serde(default, with = "Seconds")]
    pub seconds: Option<u32>,
    #[serde(default, with = "Mbps")]
    pub max_mbps: Option<u32>,
}
