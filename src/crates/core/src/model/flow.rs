//! The attributes of flows that the data plane reports (api.md §5).

use super::{Transport, text::json_words};
use crate::wire::ip::{TCP, UDP};
use std::net::{IpAddr, SocketAddr};

json_words! {
    /// Whether a flow is open, has ended or was rejected.
    pub enum FlowState {
        Open, "open";
        Ended, "ended";
        Refused, "refused";
    }
}

json_words! {
    /// The transport or tunnel that carries a flow to the other peer.
    pub enum FlowCarrier {
        Tcp, "tcp";
        Kcp, "kcp";
        Tunnel, "tunnel";
    }
}

impl From<Transport> for FlowCarrier {
    fn from(transport: Transport) -> Self {
        match transport {
            // By the time that a flow is carried, `auto` has already been resolved to a transport.
            Transport::Tcp | Transport::Auto => Self::Tcp,
            Transport::Kcp => Self::Kcp,
        }
    }
}

/// How a session treats a flow of the IP tunnel, in the direction that gets the most protection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Treatment {
    Messages,
    Call,
    Stream,
    Download,
}

impl Treatment {
    pub fn text(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Call => "call",
            Self::Stream => "stream",
            Self::Download => "download",
        }
    }
}

/// A hash of a flow's addresses, protocol and ports, which is the same for both directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExchangeId(pub u32);

impl ExchangeId {
    /// The ports count only for TCP and UDP.
    pub fn new(protocol: u8, ends: [SocketAddr; 2]) -> Self {
        let [first, second] = ends.map(|end| {
            let port = if [TCP, UDP].contains(&protocol) { end.port() } else { 0 };
            let ip = match end.ip() {
                IpAddr::V4(ip) => ip.to_bits().into(),
                IpAddr::V6(ip) => mix((ip.to_bits() >> 64) as u64) ^ ip.to_bits() as u64,
            };
            mix(mix(ip) ^ (u64::from(port) << 8) ^ u64::from(protocol))
        });
        Self(first.wrapping_add(second) as u32)
    }

    /// Returns the ID of datagrams that are no IP packets, and share a token instead.
    pub fn of_token(token: u64) -> Self {
        Self(mix(token) as u32)
    }
}

fn mix(value: u64) -> u64 {
    let product = value.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    product ^ (product >> 32)
}
