//! Flows, as the data planes tell of them (api.md §5).

use super::{Transport, text::json_words};

json_words! {
    /// How far a flow is.
    pub enum FlowState {
        Open, "open";
        Ended, "ended";
        Refused, "refused";
    }
}

json_words! {
    /// What carries a flow to the other peer.
    pub enum FlowCarrier {
        Tcp, "tcp";
        Kcp, "kcp";
        Tunnel, "tunnel";
    }
}

impl From<Transport> for FlowCarrier {
    fn from(transport: Transport) -> Self {
        match transport {
            // Who carries has chosen already.
            Transport::Tcp | Transport::Auto => Self::Tcp,
            Transport::Kcp => Self::Kcp,
        }
    }
}
