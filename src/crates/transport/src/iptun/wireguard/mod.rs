//! WireGuard's protocol as machines without I/O: time and randomness are arguments. Sections (§) are those of the paper,
//! "WireGuard: Next Generation Kernel Network Tunnel".
//!
//! `message` is the wire format, `handshake` gives keys, `cookie` has the macs behind handshake messages, and `peer` the keys
//! and timers for one peer.
//!
//! # Why not `gotatun` or `boringtun`
//!
//! Both read the clock and the system's randomness themselves, so that no simulation replays. `gotatun` asks for memory with
//! each packet, and `boringtun` tells only 1,024 numbers apart. Noise is `snow`'s and the ciphers are of libraries; that stock
//! WireGuard understands the rest is tested against wireguard-go.

mod cookie;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handshake;
mod message;
mod peer;

pub(super) use cookie::{Checked, CookieChecker, MAC_BYTES};
pub(super) use handshake::Identity;
pub(super) use message::{DATA_OVERHEAD_BYTES, Message, MessageId};
pub(super) use peer::{Due, KEYPAIRS_MAX, Peer};
