//! The settings of an inline server, and the reasons why its traffic takes another way (sites.md §4).

use super::ServiceBody;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The most addresses that one inline server offers. Each peer tests each of them once a second.
pub const INLINE_ADDRESSES_MAX: usize = 32;

/// Returns whether a service joins two inline servers. Every other automatic service has a route.
pub fn is_inline_service(body: &ServiceBody) -> bool {
    body.automatic && body.routes.is_empty()
}

/// The part of a `site` record that makes a host an inline server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InlineSettings {
    /// The interfaces that the operator has named. An empty list stands for those with a default route.
    pub interfaces: Vec<String>,
    /// The address that 1:1 NAT maps to this host.
    pub public_address: Option<IpAddr>,
    /// Whether TCP connections may get early ACKs.
    pub short_cut: bool,
    /// Whether the cluster's administrators may change the server.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub managed: bool,
    /// The present addresses of the interfaces. The agent keeps them up to date.
    pub addresses: Vec<InlineAddress>,
}

impl Default for InlineSettings {
    fn default() -> Self {
        Self { interfaces: vec![], public_address: None, short_cut: true, managed: false, addresses: vec![] }
    }
}

impl InlineSettings {
    pub fn offered(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.addresses.iter().take(INLINE_ADDRESSES_MAX).map(|address| address.offered)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InlineAddress {
    /// The address by which other servers reach this one.
    pub offered: IpAddr,
    /// The address on the interface. It differs from `offered` behind 1:1 NAT.
    pub local: IpAddr,
    pub interface: String,
}

/// Why the traffic with an address of an inline server takes plain routing at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnWire {
    /// The first test of the address is under way.
    Starting,
    Paused,
    PeerPaused,
    PeerStopped,
    /// The peer has never responded at the address.
    Unproven,
    /// The peer has stopped responding at the address.
    Silent,
    /// The peer responds again, but has not yet done so for long enough.
    HoldDown,
    /// The session with the peer does not use UDP on one of the inline interfaces.
    NoDirectPath,
    /// This host's packets for the address do not reach the agent.
    NotCaptured,
    /// The peer takes none of this host's addresses in the same family.
    NotAccepted,
}

/// Why a TCP connection between inline servers gets no early ACKs. The discriminant is its code between the agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Doubt {
    TurnedOff = 1,
    Options = 3,
    Busy = 12,
    Older = 13,
    Far = 16,
    EarlierRelease = 17,
}

impl Doubt {
    pub(crate) fn from_code(code: u8) -> Option<Self> {
        let all = [Self::TurnedOff, Self::Options, Self::Busy, Self::Older, Self::Far, Self::EarlierRelease];
        all.into_iter().find(|doubt| *doubt as u8 == code)
    }

    /// Describes the reason as a clause that follows "because".
    pub fn describe(self) -> &'static str {
        match self {
            Self::TurnedOff => "the short cut is turned off",
            Self::Options => "its handshake has data, or it has options such as MD5, AO or MPTCP",
            Self::Busy => "an agent has no memory to spare, or is about to stop",
            Self::Older => "its handshake did not pass through both agents",
            Self::Far => "one of its ends is far from its server",
            Self::EarlierRelease => "the other server's agent is older than 0.8.0",
        }
    }
}
