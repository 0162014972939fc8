//! Flows in the kernel's connection tracking table.

use std::net::IpAddr;

/// An entry of the kernel's connection tracking table. While packets keep the entry alive, the kernel keeps applying
/// the NAT decision that it made for the flow's first packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedFlow {
    pub protocol: u8,
    /// The source address of the flow's first packet, before source NAT.
    pub source: IpAddr,
    /// The destination address of the flow's first packet, after destination NAT. Arctic matches the routes of services
    /// against this address.
    pub dest: IpAddr,
    /// The source port and the destination port, if the protocol has ports.
    pub ports: Option<(u16, u16)>,
    /// Whether source NAT changes the sender's address.
    pub is_masqueraded: bool,
    pub mark: u32,
    /// Whether its labels show a connection of the proxy.
    pub is_proxied: bool,
}

/// A predicate that selects the conntrack entries to delete. It runs on another thread, once for each entry of the
/// table.
pub type FlowFilter = Box<dyn Fn(&TrackedFlow) -> bool + Send>;

/// Returns the connection mark that a tracked flow should get, or `None` to leave the flow alone.
pub type NewMark = Box<dyn Fn(&TrackedFlow) -> Option<u32> + Send>;

/// A tracked flow, in the direction from its client to its server.
pub struct OpenFlow {
    pub flow: TrackedFlow,
    /// Whether conntrack has missed the flow's beginning and takes the server for the client. The rules then exempt the client's
    /// packets as replies.
    pub is_reversed: bool,
    /// Whether both ends have sent packets. For TCP, that means that the handshake is complete.
    pub is_assured: bool,
}
