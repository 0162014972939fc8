//! The requests that upgrade an HTTP connection to a reverse connection or a relayed connection (cluster.md §12).

use super::handshake::{Message, SessionId};
use crate::model::PeerId;
use serde::{Deserialize, Serialize};

/// The HTTP path that opens a reverse connection before the two agents trust each other, so that the responder of a
/// handshake can send its identity request to the initiator.
pub const HANDSHAKE_REVERSE_PATH: &str = "/v1/handshake/reverse";
/// The HTTP path that asks the receiving agent to relay the connection to another peer.
pub const RELAY_PATH: &str = "/v1/gossip/relay";
/// An HTTP header in a request to relay a connection. It says that the connection will carry an API request between two
/// agents rather than a client's flow.
pub const HEADER_FOR_CALL: &str = "x-arctic-for-call";
/// The byte with which an agent signals that it is ready to receive, right after an HTTP connection between two agents
/// has been upgraded to a raw connection. The other agent sends its data only after this byte.
pub const READY: u8 = b'\n';

const MESSAGE_MAX_BYTES: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandshakeReverse {
    pub session: SessionId,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relay {
    pub peer_id: PeerId,
}

impl Message for HandshakeReverse {
    const MAX_BYTES: usize = MESSAGE_MAX_BYTES;
}

impl Message for Relay {
    const MAX_BYTES: usize = MESSAGE_MAX_BYTES;
}
