//! What the engine needs to know about its host: the agent's fwmark and ports, the local addresses, and AES support.

use crate::platform::Platform;
use arctic_core::model::PeerId;
use arctic_linux::{is_delivered_locally, translated_destination};
use std::net::{IpAddr, SocketAddr};

pub(crate) struct Host {
    pub id: PeerId,
    pub platform: Platform,
    /// The fwmark of the agent's own sockets.
    pub own_mark: u32,
    /// The ports on which the agent itself listens.
    pub own_ports: Vec<u16>,
}

impl Host {
    /// Returns whether `dest` is one of the agent's own ports on any address of this host. Peers must not reach these
    /// ports through a service.
    pub(crate) fn forbids(&self, dest: SocketAddr) -> bool {
        self.own_ports.contains(&dest.port())
            && match &self.platform {
                Platform::Linux => is_local(dest.ip()),
                Platform::Simulated(host) => dest.ip() == host.address(),
            }
    }

    /// Returns whether destination NAT has led a connection to one of the agent's own ports under another address.
    pub(crate) fn forbids_after_nat(&self, server: &tokio::net::TcpStream, port: u16) -> bool {
        if !self.own_ports.contains(&port) {
            return false;
        }
        let (Ok(source), Ok(dest)) = (server.local_addr(), server.peer_addr()) else { return false };
        match translated_destination(source, dest) {
            Ok(real) => real != dest && self.forbids(real),
            // Allow the connection, because refusing would block every server that uses the same port number as the agent.
            Err(e) => {
                tracing::warn!(
                    "cannot tell whether NAT leads {dest} to this agent, so the connection is allowed ({e}); check that \
                     the kernel module nf_conntrack_netlink is available"
                );
                false
            }
        }
    }
}

/// Returns whether the kernel delivers packets for `ip` to this host. Also returns true if the kernel cannot be asked, so
/// that callers refuse the address.
pub(crate) fn is_local(ip: IpAddr) -> bool {
    is_delivered_locally(ip).unwrap_or_else(|e| {
        tracing::warn!("cannot look up the route to {ip}, so it is treated as a local address: {e}");
        true
    })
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
