//! Passes a client's TCP segment to the proxy's listener by loopback, after the host has forwarded it to the TUN device.

use super::{answers::Sender, sysctl};
use arctic_host::kernel::{MarkMask, REINJECTED_PRIORITY};
use std::{io, net::IpAddr};

pub struct Reinjector(Sender);

impl Reinjector {
    /// Opens raw sockets in the network namespace of the calling thread, which needs CAP_NET_RAW.
    pub fn open(mask: MarkMask) -> io::Result<Self> {
        Sender::open(mask.established(), REINJECTED_PRIORITY).map(Self)
    }

    /// Sends a whole IP packet whose destination is `dest`.
    pub fn send(&self, packet: &[u8], dest: IpAddr) -> io::Result<()> {
        self.0.send_packet(packet, dest)
    }
}

/// Returns whether this process has the permissions that forwarding and reinjecting SYNs need.
pub(crate) fn is_permitted() -> bool {
    let is_denied = |e: io::Error| e.kind() == io::ErrorKind::PermissionDenied;
    sysctl::can_turn_off_early_demux() && !Reinjector::open(MarkMask::default()).is_err_and(is_denied)
}
