//! Chained services, in which a target peer forwards incoming traffic into one of its own routes (dataplane.md §6).
//!
//! The target peer's route applies if it has no source CIDR and is at least as specific as the route that brought the
//! traffic. A more specific incoming route means that the network is at the target peer's site, just as an attached
//! network does. Prefix lengths therefore never decrease along a chain, and only routes for exactly the same network
//! could form a loop. Such loops are detected from the cluster's state.

use super::{CompiledRoute, Precedence};
use crate::model::{CollectMap, PeerId, Route, Service, ServiceBody};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// The routes that one peer can use for chaining, which means forwarding traffic from another peer through one of its
/// own services.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Onward {
    /// Maps the destination network of each route through which this peer can forward traffic from other peers to whether
    /// following the routes for that network from peer to peer would loop back to this peer.
    destinations: BTreeMap<IpNet, bool>,
    prefix_lengths: BTreeSet<u8>,
}

impl Onward {
    /// Collects the routes that `peer` can use to forward traffic from other peers. `own` are its usable outgoing
    /// services, and `cluster` are all services of the cluster.
    pub fn new<'a>(peer: PeerId, own: impl IntoIterator<Item = &'a Service>, cluster: &[Service]) -> Self {
        let own = Vec::from_iter(own);
        let routes = Vec::from_iter(own.iter().copied().flat_map(CompiledRoute::of));
        let precedence = Precedence::new(&routes);
        // If an operator's route overrides an automatic one, chaining must use the prefix length of the operator's route.
        let is_hidden = |net| precedence.hiding(net).any(|route| route.source.is_none_or(|all| all.prefix_len() == 0));
        let destinations = own.iter().flat_map(|Service { body, .. }| {
            open_destinations(body).filter(move |net| !(body.automatic && is_hidden(*net)))
        });
        let mut hops = destinations.map(|net| (net, vec![])).collect_map();
        // An administrator ignores the services of restricted members here, because one could fake a loop to stop the
        // chaining. If the loop is real, the restricted member detects it and breaks it.
        let counts = |body: &&ServiceBody| peer.is_restricted() || !body.source_peer_id.is_restricted();
        for body in cluster.iter().map(|service| &service.body).filter(counts) {
            for net in open_destinations(body) {
                hops.entry(net).and_modify(|found| found.push(body));
            }
        }
        Self {
            prefix_lengths: hops.keys().map(IpNet::prefix_len).collect(),
            destinations: hops.into_iter().map(|(net, hops)| (net, leads_back(peer, &hops))).collect_map(),
        }
    }

    /// Returns the services that matter to `peer`. An automatic service is left out unless `peer` is one of its ends, or it can
    /// forward the traffic of another service.
    pub fn concerning(peer: PeerId, cluster: &[Service]) -> Vec<Service> {
        let mut arrivals = BTreeSet::new();
        for Service { body, .. } in cluster {
            arrivals.extend(open_destinations(body).flat_map(|net| body.targets().map(move |target| (target, net))));
        }
        let continues =
            |body: &ServiceBody| open_destinations(body).any(|net| arrivals.contains(&(body.source_peer_id, net)));
        cluster
            .iter()
            .filter(|Service { body, .. }| !body.automatic || body.has_end(peer) || continues(body))
            .cloned()
            .collect()
    }

    /// Returns whether the whole network `dest` is covered by a route through which this peer can forward traffic from
    /// other peers. This is cheap enough to call for each packet.
    pub fn covers(&self, dest: IpNet) -> bool {
        self.longest_match(dest).is_some()
    }

    /// Returns whether this peer forwards another peer's traffic for `dest` through one of its own services.
    /// `arrived_by` is the destination prefix length of the route that brought the traffic to this peer.
    pub fn passes(&self, dest: IpNet, arrived_by: u8) -> bool {
        self.longest_match(dest).is_some_and(|(length, loops)| length > arrived_by || length == arrived_by && !loops)
    }

    fn longest_match(&self, dest: IpNet) -> Option<(u8, bool)> {
        self.prefix_lengths.range(..=dest.prefix_len()).rev().find_map(|length| {
            let net = IpNet::new(dest.addr(), *length).ok()?.trunc();
            Some((*length, *self.destinations.get(&net)?))
        })
    }
}

/// Returns the destination networks of a service's routes that match traffic from any source address. Only such routes
/// can forward traffic from other peers.
fn open_destinations(body: &ServiceBody) -> impl Iterator<Item = IpNet> {
    body.routes.iter().filter(|route| is_for_any_source(route)).filter_map(destination)
}

fn is_for_any_source(route: &Route) -> bool {
    route.source_cidr.is_none_or(|source| source.prefix_len() == 0)
}

/// Returns a route's destination network. For a route with only a source CIDR, that is `0.0.0.0/0` or `::/0`, depending
/// on the address family of the source.
fn destination(route: &Route) -> Option<IpNet> {
    route.dest_cidr.or_else(|| Some(IpNet::new(route.source_cidr?.addr(), 0).ok()?.trunc()))
}

fn leads_back(start: PeerId, hops: &[&ServiceBody]) -> bool {
    let (mut reached, mut next) = (BTreeSet::new(), vec![start]);
    while let Some(peer) = next.pop() {
        let targets = hops.iter().filter(|hop| hop.source_peer_id == peer).flat_map(|hop| hop.targets());
        next.extend(targets.filter(|target| reached.insert(*target)));
    }
    reached.contains(&start)
}

/// A gap in a chain of services: a target peer has its own route for the destination of incoming traffic, but does not
/// forward the traffic through that route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bypass {
    pub exit: PeerId,
    /// The destination network that both the incoming service's route and the target peer's own route cover.
    pub network: IpNet,
    incoming: String,
    outgoing: String,
    cause: BypassCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BypassCause {
    WiderRoute,
    SourceRoute,
    Loop,
    Transparent,
}

impl Bypass {
    /// Returns a message that says what happens to the traffic that the target peer does not forward through its own
    /// route, and why.
    pub fn effect(&self, exit: &str) -> String {
        let Self { network, incoming, outgoing, cause, .. } = self;
        let why = match cause {
            BypassCause::WiderRoute => "the outgoing route is less specific than the incoming route",
            BypassCause::SourceRoute => "the outgoing route has a source CIDR",
            BypassCause::Loop => "the routes for that network form a loop",
            BypassCause::Transparent => {
                return format!(
                    "{exit} routes {network} into service {outgoing}, and rejects the TCP connections of \
                         service {incoming} to that network, because transparent connections cannot be forwarded \
                         into another service"
                );
            }
        };
        format!(
            "{exit} does not forward the traffic of service {incoming} for {network} into its service \
                 {outgoing}, because {why}; that traffic leaves {exit} unencrypted, by plain routing"
        )
    }

    /// Returns advice on how to make the target peer `exit` forward incoming traffic through one of its own services
    /// instead of by plain routing. The text begins with a condition, because no change is needed if the destination
    /// network is at that peer's own site.
    pub fn advice(&self, exit: &str) -> String {
        let Self { network, incoming, outgoing, cause, .. } = self;
        let action = match cause {
            BypassCause::WiderRoute | BypassCause::SourceRoute => {
                format!("give service {outgoing} a route that has the destination {network} and no source CIDR")
            }
            BypassCause::Loop => {
                format!("delete the route for {network} at the peer that should deliver the traffic to that network")
            }
            BypassCause::Transparent => {
                format!("replace service {incoming} with one that leads directly to the last peer in the chain")
            }
        };
        format!("If {network} is not at the site of {exit}, {action}.")
    }
}

/// Returns the cases in which the peer `exit`, a primary or fallback target of `service`, has its own route for the
/// service's traffic but does not forward the traffic through that route.
///
/// A route that leads back to the service's source peer is ignored, because two sites that send one wide prefix to each
/// other do not want their traffic to be sent back.
pub fn bypasses(service: &ServiceBody, exit: PeerId, cluster: &[Service]) -> BTreeSet<Bypass> {
    let of_exit = || cluster.iter().filter(|other| other.body.source_peer_id == exit);
    let onward = Onward::new(exit, of_exit(), cluster);
    let elsewhere = of_exit().filter(|other| other.body.targets().all(|target| target != service.source_peer_id));
    let mut found = BTreeSet::new();
    for (other, next) in elsewhere.flat_map(|other| other.body.routes.iter().map(move |route| (&other.body, route))) {
        for route in &service.routes {
            let Some((network, cause)) = judge(route, next, &onward, service.fully_transparent) else { continue };
            // This is no gap for an automatic service, because the target peer has offered the network as part of its own site.
            if service.automatic && cause == BypassCause::WiderRoute {
                continue;
            }
            found.insert(Bypass { exit, network, incoming: service.name.clone(), outgoing: other.name.clone(), cause });
        }
    }
    found
}

fn judge(incoming: &Route, outgoing: &Route, onward: &Onward, is_transparent: bool) -> Option<(IpNet, BypassCause)> {
    let (arrives_for, leaves_for) = (destination(incoming)?, destination(outgoing)?);
    let network = overlap(arrives_for, leaves_for)?;
    let shares_sources = match (incoming.source_cidr, outgoing.source_cidr) {
        (Some(one), Some(other)) => overlap(one, other).is_some(),
        // A route with only a source CIDR is meant for the target peer's own clients.
        _ => outgoing.dest_cidr.is_some(),
    };
    let cause = if onward.passes(network, arrives_for.prefix_len()) {
        is_transparent.then_some(BypassCause::Transparent)?
    } else if !is_for_any_source(outgoing) {
        shares_sources.then_some(BypassCause::SourceRoute)?
    } else if leaves_for == arrives_for {
        BypassCause::Loop
    } else {
        BypassCause::WiderRoute
    };
    Some((network, cause))
}

fn overlap(one: IpNet, other: IpNet) -> Option<IpNet> {
    one.contains(&other).then_some(other).or(other.contains(&one).then_some(one))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Rng, ServiceId, UnixTime};
    use proptest::{prelude::*, test_runner::RngSeed};

    fn peer(n: u8) -> PeerId {
        PeerId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([n; 32]))
    }

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    fn service(from: u8, to: u8, source: Option<&str>, dest: &str) -> Service {
        let now = UnixTime::from_secs(1);
        let (source_cidr, dest_cidr) = (source.map(net), Some(net(dest)));
        let route = Route {
            id: 1,
            source_cidr,
            dest_cidr,
            priority: 100,
            version: 1,
            created_at: now,
            ports: Default::default(),
        };
        let body = ServiceBody {
            routes: vec![route],
            ..ServiceBody::plain(&format!("{from}-{to}"), peer(from), peer(to), now)
        };
        Service { id: ServiceId::mint(now, &mut Rng::from_seed([from; 32])), version: 1, body }
    }

    fn onward(at: PeerId, cluster: &[Service]) -> Onward {
        Onward::new(at, cluster.iter().filter(|service| service.body.source_peer_id == at), cluster)
    }

    /// Returns why the traffic of the first service bypasses the routes of its target peer.
    fn causes(cluster: &[Service]) -> Vec<BypassCause> {
        let first = &cluster[0].body;
        bypasses(first, first.target_peer_id, cluster).into_iter().map(|bypass| bypass.cause).collect()
    }

    #[test]
    fn a_hub_forwards_traffic_and_a_spoke_with_a_summary_route_does_not_send_it_back() {
        let cluster =
            [service(1, 0, None, "10.0.0.0/8"), service(0, 2, None, "10.2.0.0/24"), service(2, 0, None, "10.0.0.0/8")];
        let server = net("10.2.0.9/32");
        assert!(onward(peer(0), &cluster).passes(server, 8));
        assert!(!onward(peer(2), &cluster).passes(server, 24));
        assert_eq!((causes(&cluster), causes(&cluster[1..])), (vec![], vec![]));
    }

    #[test]
    fn traffic_that_bypasses_a_route_of_its_target_peer_is_reported_with_the_cause() {
        let spoke = service(1, 0, None, "10.2.0.0/24");
        let beside = |others: &[Service]| causes(&[std::slice::from_ref(&spoke), others].concat());
        assert_eq!(beside(&[service(0, 2, None, "10.2.0.0/24")]), []);
        assert_eq!(beside(&[service(0, 2, None, "10.3.0.0/24")]), []);
        assert_eq!(beside(&[service(0, 2, None, "10.0.0.0/8")]), [BypassCause::WiderRoute]);
        assert_eq!(beside(&[service(0, 2, None, "10.0.0.0/8"), service(0, 2, None, "10.2.0.0/24")]), []);
        assert_eq!(beside(&[service(0, 2, Some("10.1.0.0/16"), "10.2.0.0/24")]), [BypassCause::SourceRoute]);
        assert_eq!(
            beside(&[service(0, 2, None, "10.2.0.0/24"), service(2, 1, None, "10.2.0.0/24")]),
            [BypassCause::Loop]
        );
        let mut transparent = spoke.clone();
        transparent.body.fully_transparent = true;
        assert_eq!(causes(&[transparent, service(0, 2, None, "10.2.0.0/24")]), [BypassCause::Transparent]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(82), ..ProptestConfig::default() })]
        #[test]
        fn no_set_of_routes_makes_traffic_loop(routes in prop::collection::vec((0u8..4, 1u8..4, 0usize..3), 1..10)) {
            let nets = ["0.0.0.0/0", "10.0.0.0/8", "10.2.0.0/24"];
            let cluster: Vec<Service> = routes.iter().map(|(from, by, n)| service(*from, (from + by) % 4, None, nets[*n])).collect();
            let length = |service: &Service| service.body.routes[0].dest_cidr.unwrap().prefix_len();
            for first in &cluster {
                let (mut hop, mut count) = (first, 0);
                while onward(hop.body.target_peer_id, &cluster).passes(net("10.2.0.9/32"), length(hop)) {
                    let own = cluster.iter().filter(|next| next.body.source_peer_id == hop.body.target_peer_id);
                    hop = own.max_by_key(|next| length(next)).unwrap();
                    count += 1;
                    prop_assert!(count <= 4, "{routes:?}");
                }
            }
        }
    }
}
