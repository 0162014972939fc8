//! What the engines need to know about inline servers (sites.md §4).

use crate::{
    model::{DataPorts, Destination, Endpoint, InlineAddress, PeerId, Ports, ServiceId},
    wire::{
        inline::Flow,
        ip::{TCP, UDP},
    },
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// Returns the protocols and ports of a member's agent.
pub fn agent_ports(endpoints: &[Endpoint], data_ports: DataPorts) -> impl Iterator<Item = (u8, u16)> + '_ {
    let api = endpoints.iter().map(|endpoint| (TCP, endpoint.port()));
    api.chain([(TCP, data_ports.tproxy), (UDP, data_ports.iptun)])
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InlineTable {
    /// This host's part, if it is an inline server and its license allows that.
    pub own: Option<InlineHost>,
    pub peers: BTreeMap<PeerId, InlinePeer>,
    /// The services between inline servers. They capture nothing, and need none of a gateway's rules and settings.
    pub services: BTreeSet<ServiceId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InlineHost {
    pub addresses: Vec<InlineAddress>,
    pub short_cut: bool,
    pub carries_near: bool,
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
    pub carries_near: bool,
    /// Whether it was an inline peer of this host in 0.7.0. No other peer is believed that it cannot send probes.
    pub predates_upgrade: bool,
    /// The addresses that NAT maps to the peer.
    pub behind_nat: BTreeSet<IpAddr>,
    /// The operator's routes between the two servers, most preferred first.
    pub routes: Vec<InlineRoute>,
}

/// A route between two inline servers. It makes no tunnel, but gives its traffic to its service or to the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InlineRoute {
    pub service: ServiceId,
    /// Whether its clients are on this host.
    pub is_outgoing: bool,
    pub is_direct: bool,
    pub source: Option<IpNet>,
    pub dest: Option<IpNet>,
    pub ports: Ports,
}

impl InlineTable {
    /// Returns whether either server wants the traffic with a peer carried even where that gains no speed.
    pub fn carries_near(&self, peer: PeerId) -> bool {
        self.own.as_ref().is_some_and(|own| own.carries_near)
            || self.peers.get(&peer).is_some_and(|peer| peer.carries_near)
    }
}

impl InlineRoute {
    fn covers(&self, local: IpAddr, remote: IpAddr) -> bool {
        let (client, server) = if self.is_outgoing { (local, remote) } else { (remote, local) };
        self.source.is_none_or(|net| net.contains(&client)) && self.dest.is_none_or(|net| net.contains(&server))
    }

    fn matches(&self, Flow { protocol, local, remote }: Flow) -> bool {
        let server = if self.is_outgoing { remote } else { local };
        self.covers(local.ip(), remote.ip())
            && self.ports.matches(Destination { ip: server.ip(), protocol, port: Some(server.port()) })
    }
}

impl InlinePeer {
    /// Returns whether a direct route leaves a flow on the wire. The flow has the offered addresses.
    pub fn is_direct(&self, flow: Flow) -> bool {
        self.direct_route(flow).is_some()
    }

    pub fn direct_route(&self, flow: Flow) -> Option<&InlineRoute> {
        self.routes.iter().find(|route| route.matches(flow)).filter(|route| route.is_direct)
    }

    /// Returns whether direct routes leave all flows between two offered addresses on the wire.
    pub fn is_all_direct(&self, local: IpAddr, remote: IpAddr) -> bool {
        let mut covering = self.routes.iter().filter(|route| route.covers(local, remote));
        covering.find(|route| !route.is_direct || route.ports.is_any()).is_some_and(|route| route.is_direct)
    }

    /// Returns the service of a flow.
    pub fn service_of(&self, flow: Flow, has_local_client: bool) -> ServiceId {
        let mut routes = self.routes.iter().filter(|route| route.is_outgoing == has_local_client && !route.is_direct);
        let automatic = if has_local_client { self.outgoing } else { self.incoming };
        routes.find(|route| route.matches(flow)).map_or(automatic, |route| route.service)
    }
}

impl InlineHost {
    pub fn with_local(&self, local: IpAddr) -> Option<&InlineAddress> {
        self.addresses.iter().find(|address| address.local == local)
    }

    pub fn with_offered(&self, offered: IpAddr) -> Option<&InlineAddress> {
        self.addresses.iter().find(|address| address.offered == offered)
    }
}
