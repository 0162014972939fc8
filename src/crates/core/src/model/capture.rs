//! The setting that says how the TCP connections of clients enter the proxy.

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
