//! Passes a client's TCP segment to the proxy's listener by loopback, after the host has forwarded it to the TUN device.

use super::{
    conntrack,
    netlink::Netlink,
    synack::{Sender, SynAck},
    sysctl,
};
use arctic_host::kernel::{KernelError, MarkMask, REINJECTED_PRIORITY};
use libc::NETLINK_NETFILTER;
use std::{io, net::IpAddr};

pub struct Reinjector {
    sender: Sender,
    conntrack: Netlink,
}

impl Reinjector {
    /// Opens raw sockets in the network namespace of the calling thread, which needs CAP_NET_RAW.
    pub fn open(mask: MarkMask) -> io::Result<Self> {
        Ok(Self {
            sender: Sender::open(mask.established(), REINJECTED_PRIORITY)?,
            conntrack: Netlink::open(NETLINK_NETFILTER)?,
        })
    }

    /// Sends a whole IP packet whose destination is `dest`.
    pub fn send(&self, packet: &[u8], dest: IpAddr) -> io::Result<()> {
        self.sender.send_packet(packet, dest)
    }

    /// Turns off conntrack's sequence checks for the connection of a discarded SYN-ACK, so that a later SYN-ACK with another
    /// sequence number passes. Conntrack allows that only after a SYN, and does not see reinjected SYNs. The socket still checks
    /// each segment.
    pub fn allow_another(&self, answer: &SynAck) -> Result<(), KernelError> {
        conntrack::skip_window_checks(&self.conntrack, answer.dest, answer.client)
    }
}

/// Returns whether this process has the permissions that forwarding and reinjecting SYNs need.
pub(crate) fn is_permitted() -> bool {
    let is_denied = |e: io::Error| e.kind() == io::ErrorKind::PermissionDenied;
    sysctl::can_turn_off_early_demux() && !Reinjector::open(MarkMask::default()).is_err_and(is_denied)
}
