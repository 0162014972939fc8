//! The settings that a peer publishes, and its status as this agent sees it.

use super::text::{json_words, settings};
use serde::{Deserialize, Serialize};

json_words! {
    /// Who may call a peer's management API, as opposed to the API endpoints that agents use among themselves
    /// (cluster.md §10).
    #[derive(Default)]
    pub enum ApiAccess {
        #[default]
        Public, "public";
        Internal, "internal";
    }
}

/// The ports of the data plane, which are published in the signed peer record (operations.md §1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPorts {
    /// The TCP port of the `tcp` transport, which uses TLS.
    pub tproxy: u16,
    /// The UDP port of the `kcp` transport.
    pub kcp: u16,
    /// The UDP port of the IP tunnel.
    pub iptun: u16,
}

impl Default for DataPorts {
    fn default() -> Self {
        Self { tproxy: 61000, kcp: 61000, iptun: 51840 }
    }
}

json_words! {
    /// The state of this agent's relationship with a peer (cluster.md §4).
    pub enum PeerStatus {
        Discovered, "discovered";
        Handshaking, "handshaking";
        Healthy, "healthy";
        Unhealthy, "unhealthy";
        Unreachable, "unreachable";
    }
}

settings! {
    /// The settings of a peer that an operator can change on this agent. They are stored locally and are not gossiped.
    pub struct PeerSettings {
        name: String,
        qos_enabled: bool,
    }
}
