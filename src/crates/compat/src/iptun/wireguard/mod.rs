//! The WireGuard protocol as state machines without I/O: time and randomness are arguments. Section numbers (§) refer
//! to the paper "WireGuard: Next Generation Kernel Network Tunnel".
//!
//! `message` is the wire format, `handshake` derives keys, `cookie` handles the MACs of handshake messages, `load`
//! limits their rate, and `peer` holds the keys and timers for one peer.
//!
//! # Why not `gotatun` or `boringtun`
//!
//! Both read the system's clock and randomness themselves, so a simulation could not be replayed. `gotatun` allocates
//! for each packet, and the replay window of `boringtun` has only 1,024 entries. Noise comes from `snow` and the
//! ciphers come from libraries. Compatibility with standard WireGuard is tested against wireguard-go.

mod cookie;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod handshake;
mod load;
mod message;
mod peer;

pub(super) use cookie::{Checked, CookieChecker, MAC_BYTES};
pub(super) use handshake::{Identity, Initiation, Instance};
pub(super) use load::Load;
pub(super) use message::{DATA_OVERHEAD_BYTES, Message, MessageId};
pub(super) use peer::{Due, KEYPAIRS_MAX, Opened, Peer};
