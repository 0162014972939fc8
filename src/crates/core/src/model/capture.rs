//! The settings that say where the host's firewall judges the traffic of routes.

use super::text::json_words;

json_words! {
    /// The hook at which the host's firewall judges a client's new TCP connection (dataplane.md §7).
    pub enum TcpCapture {
        /// The SYN is forwarded to the IP tunnel's device, like a datagram.
        Forward, "forward";
        /// The SYN goes straight to the proxy, so no forward rule applies to it.
        Input, "input";
    }
}

json_words! {
    /// The hook at which a target peer's firewall judges a TCP connection that it delivers (dataplane.md §7).
    pub enum DeliveryMode {
        /// The forward and input rules judge TCP like a datagram from the tunnel, and see the client's real address.
        Forward, "forward";
        /// Only the output rules see TCP, as a connection of the agent. The other rules see only datagrams, from an alias
        /// address.
        Output, "output";
    }
}
