//! The nftables tables that `Ruleset::tables` returned in release 0.5.0. The agent installs other rules, and shares no code
//! with these. `tests/public_kernel.rs` checks that they never change.

mod routes;
mod rules;

use arctic_host::kernel::{ChainKind, Family, Jump, Key, PeerSocket};
use ipnet::IpNet;
use std::net::SocketAddr;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub name: &'static str,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    pub name: String,
    pub elements: Elements,
}

impl Set {
    #[inline]
    pub fn new(name: &str, elements: Elements) -> Self {
        Self { name: name.to_owned(), elements }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Elements {
    Liveness,
    NotForwarded,
    PeersV4(Vec<PeerSocket>),
    PeersV6(Vec<PeerSocket>),
    Ports(Vec<u16>),
    Marks(Vec<u32>),
    Vouched(Family),
    Jumps { key: Key, jumps: Vec<Jump> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Prerouting,
    Input,
    Output,
    Postrouting,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: String,
    pub base: Option<Base>,
    pub rules: Vec<Rule>,
}

/// The type, hook and priority of a base chain. Its policy is to accept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Base {
    pub kind: ChainKind,
    pub hook: Hook,
    pub priority: i32,
}

/// An nftables rule, which applies its action if all matches succeed. The matches are evaluated in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub matches: Vec<Match>,
    pub action: Action,
    pub comment: String,
}

impl Rule {
    pub fn new<const N: usize>(matches: [Match; N], action: Action, comment: &str) -> Self {
        Self { matches: matches.into(), action, comment: comment.to_owned() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Match {
    Family(Family),
    Protocol(u8),
    ProtocolIsNot(u8),
    Mark { value: u32, mask: u32 },
    SocketMark { value: u32, mask: u32 },
    ConnectionMark { value: u32, mask: u32 },
    ConnectionMarkIsNot { value: u32, mask: u32 },
    Source(IpNet),
    SourceOutside(IpNet),
    Dest(IpNet),
    SourcePortBelow(u16),
    DestPort(u16),
    DestPortIsNot(u16),
    DestPortFrom(u16),
    DestPortTo(u16),
    DestPortIn(&'static str),
    DestNotForwarded,
    PeerSocket(Family),
    EnteredBy(String),
    EnteredByBridge,
    EnteredFromOutside,
    LeavesBy(String),
    NeighbourDiscovery,
    Reply,
    NotOpening,
    Answering,
    NotVouched(Family),
    Priority(u32),
    NotCaptured { mask: u32 },
    Captured { mask: u32 },
    Untracked,
    Invalid,
    MarkOfService { mask: u32 },
    Established,
    FirstSeen,
    TransparentSocket,
    Alive,
    NotAlive,
}

/// The action of an nftables rule. Every action ends the chain, except `MarkConnection` and `JumpBy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Accept,
    Drop,
    SetMark { value: u32, mask: u32 },
    Capture { value: u32, mask: u32 },
    MarkConnection { value: u32, mask: u32 },
    Intercept { to: SocketAddr, value: u32, mask: u32 },
    Masquerade,
    KeepSource(Family),
    HandOver { group: u16 },
    Vouch(Family),
    JumpBy { map: String, key: Key },
}
