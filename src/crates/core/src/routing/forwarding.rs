//! The forwarding table, an immutable snapshot that the `tproxy` reconciler publishes and the engines read.

use super::{
    ClassTable, CompiledRoute, InlineTable, Onward, Owner, Precedence, SiteMap,
    index::{Entered, RouteIndex},
    is_default_route, is_routable_host,
    own::network_of,
    sort_routes,
};
use crate::{
    model::{
        DataPorts, Destination, Endpoint, PeerId, Policy, Ports, PublicKey, Service, ServiceId, Transport, X25519Public,
    },
    wire::stream::StreamRefusal,
};
use ipnet::IpNet;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The keys, endpoints and data ports of a trusted peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerPath {
    pub public_key: PublicKey,
    pub x25519_key: X25519Public,
    /// The peer's endpoints in order of preference. The ports of its data plane are in `data_ports`.
    pub endpoints: Vec<Endpoint>,
    pub data_ports: DataPorts,
}

/// An active service for which this agent is the source peer, the primary target peer or a fallback target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedService {
    pub source: PeerId,
    /// The target peer that the service currently uses for new flows.
    pub target: PeerId,
    /// The service's primary and fallback target peers, except the one that is currently used for new flows. Flows that
    /// are already open to these peers continue.
    pub other_targets: Vec<PeerId>,
    pub transport: Transport,
    pub transparent: bool,
    /// Whether the service's traffic stays off metered uplinks.
    pub avoids_metered: bool,
    /// The service's bandwidth limit in Mbit/s for each direction, or 0 for unlimited.
    pub limit_mbps: u32,
    /// The number that identifies the service in the fwmark of its captured packets, in the range of
    /// `MarkMask::services`. It is set only on the source peer, because only that peer captures packets for the
    /// service.
    pub mark: Option<u32>,
    /// The source and destination CIDR of each route that matches all protocols and ports.
    pub routes: Vec<(Option<IpNet>, Option<IpNet>)>,
    /// The routes that match only some protocols and ports.
    pub port_routes: Vec<(Option<IpNet>, Option<IpNet>, Ports)>,
    /// Whether the service has an interface but no routes, so that it carries all traffic that arrives on the interface.
    pub whole_interface: bool,
}

type Covered<'a> = (Option<IpNet>, Option<IpNet>, &'a Ports);

impl ForwardedService {
    pub fn targets(&self) -> impl Iterator<Item = PeerId> + '_ {
        std::iter::once(self.target).chain(self.other_targets.iter().copied())
    }

    /// Returns the source CIDR, the destination CIDR and the ports of every route.
    fn all_routes(&self) -> impl Iterator<Item = Covered<'_>> {
        static ANY: Ports = Ports::ANY;
        let plain = self.routes.iter().map(|(source, dest)| (*source, *dest, &ANY));
        plain.chain(self.port_routes.iter().map(|(source, dest, ports)| (*source, *dest, ports)))
    }
}

/// Everything that the engines need to forward traffic, as of one revision of the store.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Forwarding {
    pub revision: u64,
    /// The trusted peers that are not revoked. Streams and datagrams from anyone else are rejected.
    pub peers: BTreeMap<PeerId, PeerPath>,
    pub services: BTreeMap<ServiceId, ForwardedService>,
    /// Whether the IP tunnel is enabled to carry non-TCP traffic.
    pub ip_tunnel: bool,
    /// The host's directly attached networks that lie inside the wider destination prefix of a route. Traffic to such a
    /// network is not captured by that route, but only by a route for the network itself or for a subnet of it.
    pub own_networks: BTreeSet<IpNet>,
    /// The target peers that this agent, as a source peer, currently cannot reach.
    pub unreachable: BTreeSet<PeerId>,
    /// This peer's own routes, as used for chaining: traffic that arrives from another peer and matches one of them
    /// continues through that route's service.
    pub onward: Onward,
    /// The policy that limits what this host delivers, if it has one.
    pub policy: Option<Arc<Policy>>,
    pub classes: ClassTable,
    /// The services that currently fail open. Their routes for everything are used only if no other route matches, as in the
    /// kernel.
    pub failed_open: BTreeSet<ServiceId>,
    /// Whether the host's forward and input rules judge what it delivers, as they do in the delivery mode `forward`.
    pub asks_firewall: bool,
    /// Whether the IP tunnel can carry TCP. Otherwise it refuses all segments.
    pub carries_tcp_packets: bool,
    /// The services of the whole cluster that carry all of their TCP as packets.
    pub tcp_as_packets: BTreeSet<ServiceId>,
    /// The fwmark numbers of the services whose clients may get their SYN-ACK before the server has accepted the connection.
    pub answers_early: BTreeSet<u32>,
    /// The peers that run the previous release, which refuses a stream header with a flag that it does not know.
    pub earlier_peers: BTreeSet<PeerId>,
    /// The private networks that peers route to this host, and that its default route would send to its provider.
    pub unrouted: Vec<IpNet>,
    pub inline: InlineTable,
    /// The routes of the services whose source peer is this agent, most preferred first.
    routes: Vec<CompiledRoute>,
    index: RouteIndex,
    pub(super) sites: SiteMap,
}

impl Forwarding {
    /// Returns whether this host and a peer tell each other about throttled UDP. Inline servers without `carry_near` need not,
    /// because the finding of either one moves their traffic to the wire.
    pub fn shares_throttle_with(&self, peer: PeerId) -> bool {
        self.inline.peers.contains_key(&peer) && self.inline.carries_near(peer) && !self.earlier_peers.contains(&peer)
    }

    pub fn avoids_metered(&self, service: ServiceId) -> bool {
        self.services.get(&service).is_some_and(|service| service.avoids_metered)
    }

    /// Builds a forwarding table. `outgoing` are the active services whose source peer is this agent.
    pub fn new<'a>(
        revision: u64,
        peers: BTreeMap<PeerId, PeerPath>,
        services: BTreeMap<ServiceId, ForwardedService>,
        outgoing: impl IntoIterator<Item = &'a Service>,
    ) -> Self {
        Self {
            revision,
            peers,
            services,
            ..Self::with_routes(outgoing.into_iter().flat_map(CompiledRoute::of).collect())
        }
    }

    /// Builds a forwarding table that has only routes.
    pub fn with_routes(mut routes: Vec<CompiledRoute>) -> Self {
        sort_routes(&mut routes);
        Self { ip_tunnel: true, index: RouteIndex::new(&routes), routes, ..Self::default() }
    }

    /// Returns the routes of outgoing services, most preferred first.
    pub fn routes(&self) -> &[CompiledRoute] {
        &self.routes
    }

    /// Returns the trusted peers that are the primary target or a fallback target of a service whose source peer is `local`.
    pub fn targets_of(&self, local: PeerId) -> BTreeSet<PeerId> {
        let outgoing = self.services.values().filter(|s| s.source == local);
        // A member that is refused for its release is missing from `peers`, and always unreachable.
        let is_trusted = |target: &PeerId| self.peers.contains_key(target) || self.unreachable.contains(target);
        outgoing.flat_map(ForwardedService::targets).filter(is_trusted).collect()
    }

    /// Returns whether any route applies only to packets that arrive on a service interface.
    pub fn has_interfaces(&self) -> bool {
        // Routes that are bound to an interface sort first.
        self.routes.first().is_some_and(|route| route.interface.is_some())
    }

    /// Returns the most preferred route that matches a packet (dataplane.md §6).
    pub fn route_for(&self, source: IpAddr, to: Destination, interface: Option<&str>) -> Option<&CompiledRoute> {
        self.first(source, to.ip, Entered::By(interface), |ports| ports.matches(to))
    }

    /// Returns the most preferred route for a packet that arrived on some service interface, when the caller does not
    /// know which interface. Only routes that are bound to a service interface are considered.
    pub fn route_of_interfaces_for(&self, source: IpAddr, to: Destination) -> Option<&CompiledRoute> {
        self.first(source, to.ip, Entered::Unknown, |ports| ports.matches(to))
    }

    /// Like [`Self::route_for`], but considers only the routes that match all protocols and ports.
    pub fn select(&self, source: IpAddr, dest: IpAddr, interface: Option<&str>) -> Option<&CompiledRoute> {
        self.first(source, dest, Entered::By(interface), Ports::is_any)
    }

    fn first(
        &self,
        source: IpAddr,
        dest: IpAddr,
        entered: Entered<'_>,
        fits: impl Fn(&Ports) -> bool,
    ) -> Option<&CompiledRoute> {
        let (source, dest) = (source.to_canonical(), dest.to_canonical());
        let dest_min = network_of(&self.own_networks, dest).map(|own| own.prefix_len());
        let has_failed = |route: &CompiledRoute| {
            self.failed_open.contains(&route.service) && route.dest.is_none_or(is_default_route)
        };
        let find = |skips_failed: bool| {
            let counts = |at: usize| fits(&self.routes[at].ports) && !(skips_failed && has_failed(&self.routes[at]));
            self.routes.get(self.index.first(source, dest, entered, dest_min, counts)?)
        };
        find(false).map(|best| if has_failed(best) { find(true).unwrap_or(best) } else { best })
    }

    /// Sets the map of which site each network belongs to, after adding each route's destination as a network of its target
    /// peers.
    pub fn set_sites(&mut self, mut sites: SiteMap) {
        let precedence = Precedence::new(&self.routes);
        let locates =
            |route: &CompiledRoute| route.ports.is_any() && route.dest.is_some_and(|net| !is_default_route(net));
        for route in &self.routes {
            let Some((network, service)) = route.dest.zip(self.services.get(&route.service)) else { continue };
            // Skip an automatic route that an operator's route overrides, because the operator's route says where the network is.
            if !(route.automatic && precedence.hiding(network).any(locates)) {
                service.targets().for_each(|target| sites.insert(network, Owner::Peer(target)));
            }
        }
        self.sites = sites;
    }

    /// Returns whether this target peer forwards traffic that arrives from the peer `from` for `dest` into one of its
    /// own services (chaining), instead of delivering the traffic to the destination itself.
    pub fn passes_on(&self, from: PeerId, dest: IpAddr) -> bool {
        let dest = dest.to_canonical();
        if !self.onward.covers(dest.into()) {
            return false;
        }
        let incoming =
            self.services.values().filter(|service| service.source == from).flat_map(ForwardedService::all_routes);
        let named = incoming.filter_map(|(_, net, _)| net.filter(|net| net.contains(&dest)));
        let arrived_by = named.chain(network_of(&self.own_networks, dest)).map(|net| net.prefix_len()).max();
        self.onward.passes(dest.into(), arrived_by.unwrap_or(0))
    }

    /// Returns whether this host delivers a new flow of the peer `from` with the client's own address (dataplane.md §4).
    pub fn keeps_address(&self, from: PeerId, client: IpAddr, server: IpAddr) -> bool {
        (self.sites.keeps_addresses_for(server) || self.is_client_of_host(from, client, server))
            && client.is_ipv4() == server.is_ipv4()
            && is_routable_host(client)
            && (self.sites.is_at_another_site(client) || self.is_visitor(from, client, server))
            && (!from.is_restricted() || self.sites.belongs_to(from, client))
            && self.routes_back(from, client, server)
            && !self.passes_on(from, server)
    }

    /// Returns whether the replies of `server` to `client` would return to `peer`. Both the best accepted offer for `client` and
    /// the route that wins must have `peer` among their targets, unless `client` is an Internet host that is reached through
    /// `peer`. A server on this host needs no offer.
    pub fn routes_back(&self, peer: PeerId, client: IpAddr, server: IpAddr) -> bool {
        let dest_min = network_of(&self.own_networks, client).map(|own| own.prefix_len());
        let offer = self.index.first(server, client, Entered::By(None), dest_min, |at| self.routes[at].automatic);
        let leads_back = |route: &CompiledRoute| {
            self.services.get(&route.service).is_some_and(|service| service.targets().any(|target| target == peer))
        };

        let is_at_peer = match offer {
            Some(at) => leads_back(&self.routes[at]),
            None => self.is_client_of_host(peer, client, server),
        };
        is_at_peer && self.select(server, client, None).is_some_and(leads_back) || self.is_visitor(peer, client, server)
    }

    /// Returns whether `server` is this host, and the most specific route or offer for `client` names `peer`. Other servers
    /// may have no return route for a network that nobody has offered.
    fn is_client_of_host(&self, peer: PeerId, client: IpAddr, server: IpAddr) -> bool {
        self.sites.keeps_addresses_for_host(server) && self.sites.is_at_site_of(peer, client)
    }

    /// Returns whether `client` is in the Internet, and `peer` is an administrator through which `server` reaches it.
    fn is_visitor(&self, peer: PeerId, client: IpAddr, server: IpAddr) -> bool {
        let leads_there = |route: &CompiledRoute| route.target == peer && self.classes.is_default(route);
        !peer.is_restricted()
            && !super::is_private(client)
            && self.select(server, client, None).is_some_and(leads_there)
    }

    /// Checks whether this target peer may connect to `dest` for a stream of `service` from peer `from` (dataplane.md §1).
    /// The policies also see the address of the `client`.
    pub fn check_exit(
        &self,
        from: PeerId,
        service: ServiceId,
        client: Option<IpAddr>,
        dest: SocketAddr,
    ) -> Result<(), StreamRefusal> {
        let to = Destination::tcp(dest);
        let dest = to.ip;
        let known = self.services.get(&service).ok_or(StreamRefusal::UnknownService)?;
        if known.source != from {
            return Err(StreamRefusal::NotTheSource);
        }
        if !is_routable_host(dest) {
            return Err(StreamRefusal::ForbiddenDestination);
        }
        let covers = |(_, net, ports): Covered<'_>| net.is_none_or(|n| n.contains(&dest)) && ports.matches(to);
        if known.whole_interface || known.all_routes().any(covers) {
            let refusal = |why: super::Withheld| {
                if why.is_by_policy() { StreamRefusal::Policy } else { StreamRefusal::Unreachable }
            };
            self.check_delivery(from, client, to).map_err(refusal)
        } else {
            Err(StreamRefusal::OutsideRoutes)
        }
    }

    /// Checks whether this target peer may use the client's address `source` as the source address of its connection to
    /// `dest`, as transparent mode requires (dataplane.md §4). A service that is not transparent never uses the
    /// client's address, so any address passes, but a stream that requests transparent mode is rejected.
    pub fn check_source(
        &self,
        service: ServiceId,
        transparent: bool,
        source: IpAddr,
        dest: IpAddr,
    ) -> Result<(), StreamRefusal> {
        let known = self.services.get(&service).ok_or(StreamRefusal::UnknownService)?;
        if transparent && !known.transparent {
            return Err(StreamRefusal::TransparentUnavailable);
        }
        let (source, dest) = (source.to_canonical(), dest.to_canonical());
        let covers = |net: Option<IpNet>, ip| net.is_none_or(|n| n.contains(&ip));
        let routed = known.whole_interface || known.all_routes().any(|(s, d, _)| covers(s, source) && covers(d, dest));
        let is_its_own = !known.source.is_restricted() || self.sites.belongs_to(known.source, source);
        let fit = source.is_ipv4() == dest.is_ipv4() && is_routable_host(source) && routed && is_its_own;
        if !known.transparent || fit { Ok(()) } else { Err(StreamRefusal::ForbiddenSource) }
    }
    /// Returns the service of an IP tunnel packet that peer `from` sent to the target peer `local`. That is the service
    /// with the most specific route that covers the packet's source and destination (dataplane.md §3).
    pub fn tunnel_service(
        &self,
        from: PeerId,
        local: PeerId,
        source: IpAddr,
        to: Destination,
    ) -> Result<ServiceId, StreamRefusal> {
        let between = || self.services.iter().filter(|(_, s)| s.source == from && s.target == local);
        if between().next().is_none() {
            return Err(StreamRefusal::UnknownService);
        }
        if !is_routable_host(to.ip) {
            return Err(StreamRefusal::ForbiddenDestination);
        }
        let covers = |(s, d, ports): &Covered<'_>| {
            s.is_none_or(|n| n.contains(&source)) && d.is_none_or(|n| n.contains(&to.ip)) && ports.may_match(to)
        };
        // A service with an interface and no routes is used only if no route matches.
        let best = |s: &ForwardedService| s.all_routes().filter(covers).map(specificity).max();
        let covering = between().filter_map(|(id, s)| Some((best(s)?, Reverse(*id)))).max();
        let whole = || between().find(|(_, s)| s.whole_interface).map(|(id, _)| *id);
        covering.map(|(_, Reverse(id))| id).or_else(whole).ok_or(StreamRefusal::OutsideRoutes)
    }
}

/// Returns a sort key that orders routes of different services by specificity: by which CIDRs they have, then by source
/// prefix length, then by destination prefix length, then by their ports (dataplane.md §6).
fn specificity((source, dest, ports): Covered<'_>) -> impl Ord + use<> {
    let length = |net: Option<IpNet>| net.map(|n| n.prefix_len());
    (source.is_some() && dest.is_some(), source.is_some(), length(source), length(dest), Reverse(ports.width()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Rng, UnixTime};

    fn forwarding(transparent: bool) -> (Forwarding, ServiceId) {
        let (at, mut rng) = (UnixTime::from_secs(1), Rng::from_seed([1; 32]));
        let (source, target, id) =
            (PeerId::mint(at, &mut rng), PeerId::mint(at, &mut rng), ServiceId::mint(at, &mut rng));
        let net = |s: &str| Some(s.parse().unwrap());
        let service = ForwardedService {
            source,
            target,
            other_targets: vec![],
            transport: Transport::Tcp,
            transparent,
            avoids_metered: false,
            limit_mbps: 0,
            mark: None,
            routes: vec![(net("10.1.0.0/16"), net("10.2.0.0/16")), (None, net("fd02::/16"))],
            whole_interface: false,
            port_routes: Vec::new(),
        };
        (Forwarding::new(1, BTreeMap::new(), BTreeMap::from([(id, service)]), []), id)
    }

    #[test]
    fn a_manual_route_keeps_only_its_own_peers_clients_and_only_for_the_host_itself() {
        let (model, service) = forwarding(false);
        let ForwardedService { source: other, target, .. } = model.services[&service];
        let route = |dest: &str| CompiledRoute {
            service,
            target,
            route: Some(1),
            interface: None,
            source: None,
            dest: dest.parse().ok(),
            ports: Ports::ANY,
            priority: 100,
            automatic: false,
        };
        let mut sites = SiteMap::default();
        sites.keeps_for_host = true;
        sites.insert_address("10.9.0.1/24".parse().unwrap());
        sites.insert("10.4.0.0/16".parse().unwrap(), Owner::Peer(other));
        let mut forwarding = Forwarding::with_routes(vec![route("10.0.0.0/8"), route("0.0.0.0/0")]);
        forwarding.services = model.services;
        forwarding.set_sites(sites);

        let keeps = |from, client: &str, server: &str| {
            forwarding.keeps_address(from, client.parse().unwrap(), server.parse().unwrap())
        };
        assert!(keeps(target, "10.1.0.2", "10.9.0.1"));
        assert!(!keeps(target, "10.1.0.2", "10.9.0.2"), "another server may have no return route");
        assert!(!keeps(other, "10.1.0.2", "10.9.0.1"));
        for client in ["10.4.0.2", "10.9.0.7", "192.0.2.1"] {
            assert!(!keeps(target, client, "10.9.0.1") && !keeps(other, client, "10.9.0.1"), "{client}");
        }
    }

    #[test]
    fn only_a_transparent_service_connects_from_the_address_of_its_clients() {
        let check = |transparent, asked, source: &str, dest: &str| {
            let (forwarding, id) = forwarding(transparent);
            forwarding.check_source(id, asked, source.parse().unwrap(), dest.parse().unwrap())
        };
        assert_eq!(check(true, true, "10.1.0.9", "10.2.0.1"), Ok(()));
        assert_eq!(check(true, true, "fd01::9", "fd02::1"), Ok(()));
        assert_eq!(check(false, false, "127.0.0.1", "10.2.0.1"), Ok(()), "the target peer's own address is used");
        assert_eq!(check(false, true, "10.1.0.9", "10.2.0.1"), Err(StreamRefusal::TransparentUnavailable));
        for (source, dest) in [
            ("10.9.0.9", "10.2.0.1"),
            ("fd01::9", "10.2.0.1"),
            ("::1", "fd02::1"),
            ("fe80::1", "fd02::1"),
            ("ff02::1", "fd02::1"),
            ("::", "fd02::1"),
        ] {
            for asked in [true, false] {
                assert_eq!(check(true, asked, source, dest), Err(StreamRefusal::ForbiddenSource), "{source}");
            }
        }
    }
}
