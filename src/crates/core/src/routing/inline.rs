//! What the engines need to know about inline servers (sites.md §4).

use crate::model::{InlineAddress, PeerId, ServiceId};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InlineTable {
    /// This host's part, if it is an inline server and its license allows that.
    pub own: Option<InlineHost>,
    pub peers: BTreeMap<PeerId, InlinePeer>,
    /// The services between inline servers. They have no routes, and need none of a gateway's rules and settings.
    pub services: BTreeSet<ServiceId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InlineHost {
    pub addresses: Vec<InlineAddress>,
    pub short_cut: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InlinePeer {
    /// The addresses that this host may take, once the peer has responded there.
    pub addresses: Vec<IpAddr>,
    /// The service of the flows that begin on this host.
    pub outgoing: ServiceId,
    /// The service of the flows that begin on the peer.
    pub incoming: ServiceId,
    pub is_paused: bool,
}

impl InlineHost {
    pub fn with_local(&self, local: IpAddr) -> Option<&InlineAddress> {
        self.addresses.iter().find(|address| address.local == local)
    }

    pub fn with_offered(&self, offered: IpAddr) -> Option<&InlineAddress> {
        self.addresses.iter().find(|address| address.offered == offered)
    }
}
