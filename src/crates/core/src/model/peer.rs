//! What a peer says of itself and what we know of it.

use super::text::{json_words, settings};
use serde::{Deserialize, Serialize};

json_words! {
    /// Who may call the operator endpoints of a peer (cluster.md §10).
    #[derive(Default)]
    pub enum ApiAccess {
        #[default]
        Public, "public";
        Internal, "internal";
    }
}

/// Ports of the data planes, published in the signed peer record (operations.md §1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPorts {
    /// TLS over TCP.
    pub tproxy: u16,
    /// KCP over UDP.
    pub kcp: u16,
    /// IP tunnel over UDP.
    pub iptun: u16,
}

impl Default for DataPorts {
    fn default() -> Self {
        Self { tproxy: 61000, kcp: 61000, iptun: 51840 }
    }
}

json_words! {
    /// cluster.md §4.
    pub enum PeerStatus {
        Discovered, "discovered";
        Handshaking, "handshaking";
        Healthy, "healthy";
        Unhealthy, "unhealthy";
        Unreachable, "unreachable";
    }
}

settings! {
    /// What one agent may change in its view of a peer.
    pub struct PeerSettings {
        name: String,
        qos_enabled: bool,
    }
}
