//! The `kcp` transport as released peers speak it: one session for each direction. The packets inside are
//! those of [`arctic_transport::multiplexer`].
//!
//! | module | job |
//! |---|---|
//! | `endpoint`, `connection` | All connections on one socket: key phases, paths and trust. |
//! | `handshake`, `header` | The wire format. |
//! | `bond`, `routes`, `announcement` | The paths between uplinks: which are used, their addresses and their numbers. |
//! | `dialler` | When and where the source peer sends handshakes, in order to rekey or to find a path. |
//! | `endpoint::succession` | Sessions that drain during a reload, or after their peer has been upgraded. |
//!
//! # Polling order
//!
//! This module does no I/O. Time and randomness are arguments, so the same code runs over simulated links. The driver
//! of an [`endpoint::Endpoint`] repeats these steps:
//!
//! 1. Pass in received datagrams ([`handle_datagram`](endpoint::Endpoint::handle_datagram)) and the current time
//!    ([`handle_timeout`](endpoint::Endpoint::handle_timeout)).
//! 2. Send datagrams from [`poll_transmit`](endpoint::Endpoint::poll_transmit) until it returns `None`.
//! 3. Handle events from [`poll_event`](endpoint::Endpoint::poll_event) until it returns `None`. The events name
//!    streams to read, write or accept via [`session`](endpoint::Endpoint::session).
//! 4. Sleep until [`poll_timeout`](endpoint::Endpoint::poll_timeout), or until a datagram arrives or a stream is read,
//!    written, opened or ended. Any of these can change the results of the polls.

mod announcement;
pub mod bond;
pub mod connection;
mod dialler;
pub mod endpoint;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod handshake;
mod header;
mod routes;
#[cfg(test)]
mod tests;

use arctic_transport::{Role, congestion::SavedRate, noise::StaticKey};
use std::{collections::BTreeMap, net::IpAddr, time::Duration};

/// The saved rate of the latest path to each peer, with the peer's IP address on that path. The key is the peer's key
/// and whether this end is the source peer or the target peer.
pub type KnownPaths = BTreeMap<(StaticKey, Role), (IpAddr, SavedRate)>;

/// The pause between the rounds of a kcp handshake, at first and for as long as flows are waiting.
const HANDSHAKE_RETRY: Duration = Duration::from_secs(1);
/// The longest pause between the rounds of a kcp handshake.
const HANDSHAKE_RETRY_MAX: Duration = Duration::from_secs(16);
/// The age of a kcp session's keys at which the source peer starts a handshake to renew them (dataplane.md §2).
const REKEY_AFTER: Duration = Duration::from_secs(120);
/// The age at which a kcp session's keys expire. Nothing is sent or accepted with them afterwards.
const REJECT_AFTER: Duration = Duration::from_secs(180);
/// The time without an acknowledgement after which a session is silent. The source peer then starts a handshake, to
/// find a path and to learn whether the target peer still has the session.
const UNANSWERED: Duration = Duration::from_secs(2);
/// A session that no service needs is closed after this long without a stream. The delay gives a flow that has already
/// chosen the session time to open its stream.
const UNNEEDED_AGE: Duration = Duration::from_secs(10);
/// The limit on inbound kcp handshakes, from all peers together, that await the initiator's first data packet.
const PENDING_MAX: usize = 1024;
/// The limit on one peer's inbound kcp handshakes that await its first data packet. A further one evicts the oldest.
const PENDING_MAX_PER_PEER: usize = 8;
/// How long an inbound kcp handshake waits for the initiator's first data packet before it is discarded.
const PENDING_AGE: Duration = Duration::from_secs(10);
/// The capacity of the set of ephemeral keys that detects replayed initiations. The set always holds at least the
/// newest half.
const EPHEMERALS_MAX: usize = 8192;
