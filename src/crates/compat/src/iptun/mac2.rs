//! Handshakes with agents of version 0.1.0, which send no probes and use the mac2 field of WireGuard's
//! handshake messages instead. A receiver checks that field only after it has demanded a cookie (WireGuard whitepaper
//! §5.4.4). Nothing authenticates its other values, so they are never trusted from an agent that sends probes.

use super::wireguard::MAC_BYTES;

const NO_COOKIE: [u8; MAC_BYTES] = [0; MAC_BYTES];
/// The mac2 with which the second 0.1.0 release announces error correction.
const REPAIRS: [u8; MAC_BYTES] = *b"arctic repairs 1";
/// The mac2 of a response over a bridge from an agent that will look for a direct path again. Earlier agents stay on a
/// bridge for as long as it works, so they must be recognised before the first data message makes them roam to it.
const LEAVES_BRIDGES: [u8; MAC_BYTES] = *b"arctic returns 1";

pub(super) fn announce_repair(handshake: &mut [u8]) {
    fill(handshake, REPAIRS);
}

/// Returns whether a handshake message announces error correction, or `None` if its mac2 has another use.
pub(super) fn announces_repair(handshake: &[u8]) -> Option<bool> {
    match *handshake.last_chunk()? {
        REPAIRS => Some(true),
        NO_COOKIE => Some(false),
        _ => None,
    }
}

pub(super) fn promise_to_leave_bridge(response: &mut [u8]) {
    fill(response, LEAVES_BRIDGES);
}

pub(super) fn would_stay_on_bridge(response: &[u8]) -> bool {
    announces_repair(response).is_some()
}

fn fill(handshake: &mut [u8], text: [u8; MAC_BYTES]) {
    if let Some(mac2 @ &mut NO_COOKIE) = handshake.last_chunk_mut() {
        *mac2 = text;
    }
}
