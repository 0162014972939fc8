//! The session that joins two peers, and carries their streams and IP packets (docs/internals/session.md).
//!
//! | Module | Job |
//! |---|---|
//! | `peer` | Everything about one peer: its session, the sessions that drain after a reload, and relaying. |
//! | `state` | One session, which joins the keys, the paths and the [`crate::multiplexer::Multiplexer`]. |
//! | `paths` | Finds, validates, watches and chooses the paths. |
//! | `facts` | What the host has said about itself and the peer. |
//! | `handshake`, `keys` | The Noise handshake, and the keys that it yields. |
//! | `limits` | Limits the rate of handshakes. |
//! | `header`, `message` | The wire format. |
//!
//! The driver hands each datagram to its [`addressee`]. It then calls [`Peer::handle_timeout`], empties
//! [`Peer::poll_transmit`] and [`Peer::poll_event`], and sleeps until [`Peer::poll_timeout`]. Peers share no state.

mod facts;
mod handshake;
mod header;
mod keys;
mod limits;
mod message;
mod paths;
mod peer;
mod state;

pub use facts::Remembered;
pub(crate) use handshake::Initiation;
pub use handshake::{Identity, Responder};
pub use header::{Addressee, addressee};
pub(crate) use limits::HandshakeLimits;
pub use peer::Peer;

use crate::multiplexer::{StreamEvent, Violation};
use arctic_core::model::{Path, PathChange, PeerId};
use std::{net::SocketAddr, time::Duration};

/// Identifies a session among those with one peer, and is never reused.
pub type Handle = u64;

/// How a datagram must be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transmit {
    pub path: Path,
    pub hop_limit: Option<u8>,
    /// The IP header's byte with the DSCP and the ECN field.
    pub tos: u8,
    /// Whether the datagram may be fragmented although it exceeds the base MTU, because relaying has made it longer.
    pub may_fragment: bool,
}

impl From<Path> for Transmit {
    fn from(path: Path) -> Self {
        Self { path, hop_limit: None, tos: 0, may_fragment: false }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    Established(Handle),
    /// The session has ended, and its streams are reset.
    Lost(Handle),
    Stream(Handle, StreamEvent),
    Path(PathChange),
    /// The peer has responded to [`Peer::echo`].
    Echo {
        token: u64,
        round_trip: Duration,
    },
    /// The driver must pass this to [`Peer::handle_note`] of another peer.
    Note {
        to: PeerId,
        note: Note,
    },
    /// This peer has relayed a datagram of another member.
    Relayed {
        from: PeerId,
        datagram: Vec<u8>,
    },
}

/// What one [`Peer`] tells another on the same host.
#[derive(Debug, PartialEq, Eq)]
pub enum Note {
    /// The receiving `Peer` must keep its session open, because its remote peer is needed as a relay.
    Keep,
    /// This host is the relay, and the receiving `Peer` must send the datagram on to its remote peer.
    Forward(Vec<u8>),
    /// The receiving `Peer` must ask its remote peer from which public address this spare port's packets arrive.
    Observe {
        slot: u8,
        spare: u64,
    },
    Observed {
        spare: u64,
        address: SocketAddr,
    },
}

/// The reason why a received datagram was dropped without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Reject {
    #[error("the datagram is not a valid packet")]
    Malformed,
    #[error("the handshake's MAC does not match this peer's key")]
    Mac,
    #[error("handshakes are arriving too fast")]
    Busy,
    #[error("the handshake is a replay")]
    Repeated,
    #[error("the handshake failed authentication or came from an untrusted peer")]
    Handshake,
    #[error("the packet belongs to no known session")]
    Index,
    #[error("the session belongs to another agent process")]
    Elsewhere,
    #[error("the packet is a duplicate or too old")]
    Replay,
    #[error("the packet failed authentication")]
    Seal,
    #[error("the packet arrived on an uplink that cannot be used")]
    Uplink,
    #[error("the peer violated the protocol: {0}")]
    Violation(#[from] Violation),
}
