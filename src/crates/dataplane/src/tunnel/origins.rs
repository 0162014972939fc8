//! Asks the kernel where a TCP segment from the device comes from, if the gate cannot tell.

use crate::platform::Platform;
use arctic_linux::conntrack::MarkReader;
use arctic_transport::{iptun::gate::tcp::Origins, recent::Recent};
use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

const PROXIED_MAX: usize = 8192;

pub(super) struct HostOrigins {
    platform: Platform,
    /// The addresses of this host, if they were needed since the last call of [`Self::forget_addresses`].
    addresses: Option<BTreeSet<IpAddr>>,
    conntrack: MarkReader,
    /// The client and the server of the connections that were last found to be the proxy's.
    proxied: Recent<(SocketAddr, SocketAddr)>,
}

impl HostOrigins {
    pub(crate) fn new(platform: Platform) -> Self {
        Self { platform, addresses: None, conntrack: MarkReader::default(), proxied: Recent::new(PROXIED_MAX) }
    }

    pub(crate) fn forget_addresses(&mut self) {
        self.addresses = None;
    }
}

impl Origins for HostOrigins {
    fn is_own_address(&mut self, source: IpAddr) -> bool {
        let read = || {
            self.platform.local_addresses().unwrap_or_else(|e| {
                tracing::warn!(
                    "cannot read the addresses of this host, so TCP packets for other peers may be reset: {e}"
                );
                BTreeSet::new()
            })
        };
        self.addresses.get_or_insert_with(read).contains(&source)
    }

    fn avoids_proxy(&mut self, client: SocketAddr, server: SocketAddr, is_opening: bool) -> bool {
        let ends = (client, server);
        if !self.platform.has_tcp_proxy() || !is_opening && self.proxied.contains(&ends) {
            return false;
        }

        // An untracked connection has no entry, and any other that avoids the proxy has the label.
        let is_proxied = self.conntrack.lacks_packets_label(server, client).unwrap_or_else(|e| {
            tracing::debug!("a segment from {client} to {server} is taken for one of the proxy: {e}");
            true
        });
        if is_proxied {
            self.proxied.insert(ends)
        } else {
            self.proxied.remove(&ends)
        }
        !is_proxied
    }

    fn is_proxied(&mut self, client: SocketAddr, server: SocketAddr) -> bool {
        self.platform.has_tcp_proxy()
            && self.conntrack.lacks_packets_label(server, client).unwrap_or_else(|e| {
                tracing::debug!(
                    "a segment from {client} to {server} is taken for one that is carried as a packet: {e}"
                );
                false
            })
    }
}
