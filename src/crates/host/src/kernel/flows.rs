//! Flows in the kernel's connection tracking table.

use std::net::IpAddr;

/// An entry of the connection tracking table. It pins the NAT binding of its flow for as long as packets keep it alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedFlow {
    pub protocol: u8,
    /// The source address of the flow's first packet, before source NAT.
    pub source: IpAddr,
    /// The destination address of the flow's first packet, after destination NAT. Routes are matched against this
    /// address.
    pub dest: IpAddr,
    /// Whether source NAT changes the sender's address.
    pub is_masqueraded: bool,
    pub mark: u32,
}

/// A predicate that selects the conntrack entries to delete. It runs on another thread, once for each entry of the
/// table.
pub type FlowFilter = Box<dyn Fn(&TrackedFlow) -> bool + Send>;
