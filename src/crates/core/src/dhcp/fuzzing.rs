//! The server's side of DHCP, for the fuzz target.

use super::{ServerMessage, frame, message};

/// Encodes a DHCP server's message.
pub fn encode(answer: &ServerMessage) -> Vec<u8> {
    message::encoded(answer)
}

/// Wraps an arbitrary payload in a valid Ethernet frame that is addressed from a DHCP server to its clients.
pub fn frame(server_mac: [u8; 6], message: &[u8]) -> Vec<u8> {
    frame::answered(server_mac, message)
}
