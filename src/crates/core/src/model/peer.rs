//! The settings that a peer publishes, and its status as this agent sees it.

use super::text::{json_words, settings};
use serde::{Deserialize, Serialize};

json_words! {
    /// Whether remote operators may use a peer's management API (`public`) or are rejected (`internal`). The HTTP
    /// routes that agents use among themselves stay open in both cases (cluster.md §10).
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
    /// A UDP port on which nothing listens. It is sent because version 0.7.0 cannot parse the record without it.
    #[serde(default)]
    pub kcp: u16,
    /// The UDP port of the sessions, which carry the `kcp` transport and the IP tunnel.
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
    /// The settings that an operator can change for a peer: its name, and whether bandwidth limits apply to traffic
    /// with it. This agent stores them locally and does not gossip them.
    pub struct PeerSettings {
        name: String,
        qos_enabled: bool,
    }
}

settings! {
    /// The networks that a host offers to the cluster, and whether it accepts the offers of others (sites.md §1).
    pub struct SiteSettings {
        advertise: Vec<ipnet::IpNet>,
        accept_routes: bool,
    }
}
