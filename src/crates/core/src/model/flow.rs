//! The attributes of flows that the data plane reports (api.md §5).

use super::{Transport, text::json_words};

json_words! {
    /// Whether a flow is open, has ended or was rejected.
    pub enum FlowState {
        Open, "open";
        Ended, "ended";
        Refused, "refused";
    }
}

json_words! {
    /// The transport or tunnel that carries a flow to the other peer.
    pub enum FlowCarrier {
        Tcp, "tcp";
        Kcp, "kcp";
        Tunnel, "tunnel";
    }
}

impl From<Transport> for FlowCarrier {
    fn from(transport: Transport) -> Self {
        match transport {
            // By the time that a flow is carried, `auto` has already been resolved to a transport.
            Transport::Tcp | Transport::Auto => Self::Tcp,
            Transport::Kcp => Self::Kcp,
        }
    }
}
