//! Calls after which the connection itself serves another purpose (cluster.md §12), and their messages.

use super::handshake::{Message, SessionId};
use crate::model::PeerId;
use serde::{Deserialize, Serialize};

/// The called agent makes its calls to the caller by this connection.
pub const REVERSE_PATH: &str = "/v1/gossip/reverse";
/// The same before the two trust each other: for the call back of a handshake.
pub const HANDSHAKE_REVERSE_PATH: &str = "/v1/handshake/reverse";
/// The connection leads on to another member.
pub const RELAY_PATH: &str = "/v1/gossip/relay";
/// The connection carries datagrams for a data plane of the called agent, and its answers.
pub const DATAGRAMS_PATH: &str = "/v1/gossip/datagrams";
/// In answers to a peer whose endpoints do not answer: it is to open connections to this agent.
pub const HEADER_CALL_BACK: &str = "x-arctic-call-back";
/// In a request to a relay: the connection is for a call between agents, and not for a client's flow.
pub const HEADER_FOR_CALL: &str = "x-arctic-for-call";
/// Behind the switch the other end begins, after this byte.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DatagramPort {
    Iptun,
    Kcp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Datagrams {
    pub port: DatagramPort,
}

impl Message for HandshakeReverse {
    const MAX_BYTES: usize = MESSAGE_MAX_BYTES;
}

impl Message for Relay {
    const MAX_BYTES: usize = MESSAGE_MAX_BYTES;
}

impl Message for Datagrams {
    const MAX_BYTES: usize = MESSAGE_MAX_BYTES;
}
