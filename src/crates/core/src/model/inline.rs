//! The settings of an inline server, and the reasons why its traffic takes another way (sites.md §4).

use super::{ServiceBody, json_words};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The most addresses that one inline server offers.
pub const INLINE_ADDRESSES_MAX: usize = 512;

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
    /// The first address that 1:1 NAT maps to this host, and the others.
    pub public_address: Option<IpAddr>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub further_public_addresses: Vec<IpAddr>,
    /// Whether traffic is carried even where that gains no speed. A server that was inline in 0.7.0 has always done so.
    #[serde(default = "as_in_0_7_0")]
    pub carry_near: bool,
    /// Whether TCP connections may get early ACKs.
    pub short_cut: bool,
    /// Whether the cluster's administrators may change the server.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub managed: bool,
    /// The present addresses of the interfaces. The agent keeps them up to date.
    pub addresses: Vec<InlineAddress>,
}

fn as_in_0_7_0() -> bool {
    true
}

impl Default for InlineSettings {
    fn default() -> Self {
        Self {
            interfaces: vec![],
            public_address: None,
            further_public_addresses: vec![],
            carry_near: false,
            short_cut: true,
            managed: false,
            addresses: vec![],
        }
    }
}

impl InlineSettings {
    pub fn public_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.public_address.iter().chain(&self.further_public_addresses).copied()
    }

    pub fn set_public_addresses(&mut self, addresses: &[IpAddr]) {
        self.public_address = addresses.first().copied();
        self.further_public_addresses = addresses.iter().skip(1).copied().collect();
    }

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

json_words! {
    /// Whether the traffic with another inline server is carried. In every other state, it takes the wire in clear.
    pub enum InlineState {
        Carried, "carried";
        /// The servers are still setting it up.
        Starting, "starting";
        /// The wire is the better way, or the operator has chosen it.
        Bypassed, "bypassed";
        Paused, "paused";
        Failed, "failed";
    }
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
    /// The peer runs 0.7.0, which cannot show that the wire passes a flow.
    PeerTooOld,
    /// The path drops packets of the size that a session needs.
    SmallMtu,
    /// The peer is near, and the path loses nothing.
    Near,
    /// TCP gets much more of the path than UDP does.
    Throttled,
    /// A direct route covers the address.
    Direct,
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
