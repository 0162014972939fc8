//! What the engine needs to know about its host: the agent's fwmark and ports, the local addresses, and AES support.

use arctic_core::model::PeerId;
use arctic_linux::sockets;
use std::net::{IpAddr, SocketAddr};

pub(crate) struct Host {
    pub id: PeerId,
    /// The fwmark of the agent's own sockets.
    pub own_mark: u32,
    /// The ports on which the agent itself listens.
    pub own_ports: Vec<u16>,
}

impl Host {
    /// Returns whether `dest` is one of the agent's own ports on any address of this host. Peers must not reach these
    /// ports through a service.
    pub fn forbids(&self, dest: SocketAddr) -> bool {
        self.own_ports.contains(&dest.port()) && is_local(dest.ip())
    }
}

/// Returns whether `ip` is an address of this host. Also returns true if the host's addresses cannot be listed, so that
/// callers refuse the address.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    match sockets::local_addresses() {
        Ok(local) => local.contains(&ip.to_canonical()),
        Err(e) => {
            tracing::warn!("cannot list this host's addresses, so {ip} is treated as a local address: {e}");
            true
        }
    }
}

/// Returns whether the CPU has AES instructions.
pub(crate) fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}
