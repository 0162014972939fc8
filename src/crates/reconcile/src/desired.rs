//! The desired state of this host, compiled from the cluster's records. Everything here is pure.

use super::{
    held,
    status::{Condition, ConditionStatus, PAUSED, Reconciler},
};
use arctic_cluster::license::{Features, IP_TUNNEL, KCP};
use arctic_core::{
    model::{
        CollectMap, DEFAULT_API_PORT, Destination, OLDEST_SUPPORTED, OptionsByService, PeerId, Policy, Route, RouteId,
        RouteKind, Service, ServiceId, Transport, UnixTime, is_older,
    },
    routing::{
        ClassTable, CompiledRoute, DeliveryLimits, ForwardedService, Forwarding, Inherited, InlineTable,
        NOTHING_AGREED, Onward, PathState, Paths, PeerPath, Proofs, choose, is_default_route, sort_routes,
    },
    wire::{
        ip::{TCP, UDP},
        stream::LONGER_HEADERS_SINCE,
    },
};
use arctic_host::env::CutOff;
use arctic_host::kernel::{Capture, Cause, Family, Intercept, MarkMask, PeerSocket, Ruleset, Selector, Tunnel};
use arctic_store::{Pause, PeerRow};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

/// The condition reason for a service whose traffic is still captured but cannot be delivered until its target peer responds.
pub const TARGET_UNREACHABLE: &str = "TARGET_UNREACHABLE";

/// The input of one reconciler pass: everything that determines the state of the kernel and the engines.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Desired {
    /// This peer's id, or `None` while the host is not in a cluster.
    pub local: Option<PeerId>,
    pub revision: u64,
    /// The other trusted peers whose records this agent has stored.
    pub peers: BTreeMap<PeerId, PeerPath>,
    /// The services, each with its active target peer in `target_peer_id` and its other targets as fallbacks. A source
    /// peer chooses the target whose path is in the best state (`paths`), and breaks a tie by the service's order of
    /// targets. A target peer always regards itself as the active target.
    pub services: Vec<Service>,
    /// Whether traffic may be carried, which is false while the license is suspended or missing.
    pub data_plane_runs: bool,
    /// The features that the license includes. The set is empty if there is no license.
    pub features: Features,
    /// Whether peers reject this host because another running agent uses the same identity (cluster.md §7).
    pub contested: bool,
    /// The peers to which this agent applies no bandwidth limits, because their QoS setting is off (dataplane.md §9).
    pub unshaped: BTreeSet<PeerId>,
    /// The resolved addresses of the host names in peer endpoints, as far as they are known.
    pub addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The local networks of this host that are exempt from a broad service route. For example, a route for 0.0.0.0/0
    /// contains the host's own LAN, but does not capture traffic to it (`network::own_networks`).
    pub own_networks: BTreeSet<IpNet>,
    /// The state of the path to each target peer of a service whose source is this peer.
    pub paths: Paths,
    pub cut_off: CutOff,
    /// The targets that have the virtual router address of a site with kept addresses, so that all replies return through them.
    pub masters: BTreeSet<(ServiceId, PeerId)>,
    /// The policy that limits what this host delivers, if it has one.
    pub policy: Option<Arc<Policy>>,
    pub limits: DeliveryLimits,
    pub classes: ClassTable,
    /// The direct routes of this host. They capture nothing, so `services` does not have them.
    pub direct_routes: Vec<(Selector, Cause)>,
    /// The routes of this host that yield to its own routing.
    pub default_routes: BTreeSet<(ServiceId, RouteId)>,
    /// The services of this host that fail open while no target responds.
    pub fail_open: BTreeSet<ServiceId>,
    /// The services of the whole cluster that carry TCP as packets.
    pub tcp_as_packets: BTreeSet<ServiceId>,
    pub answer_early: BTreeSet<ServiceId>,
    /// The services of the whole cluster that have the option `fail_open`.
    pub open_services: BTreeSet<ServiceId>,
    pub inherited: Inherited,
    pub proofs: Proofs,
    /// The holds that were in force when the database was lost.
    pub saved_holds: Vec<Capture>,
    pub earlier_peers: BTreeSet<PeerId>,
    /// The peers whose release is too old. Their routes still capture traffic, as for a target that is down.
    pub refused: BTreeSet<PeerId>,
    /// The public addresses of this host that other peers route to it.
    pub public_addresses: BTreeSet<IpAddr>,
    /// The interfaces that are named as uplinks.
    pub uplinks: Vec<String>,
    pub pause: Pause,
    pub inline: InlineTable,
}

impl Desired {
    /// Returns a desired state with no peers and no services.
    pub fn idle(local: Option<PeerId>) -> Self {
        Self { local, ..Self::default() }
    }

    /// Builds the desired state of the peer `local` from the stored services and trusted peers.
    pub fn from_rows(local: PeerId, services: Vec<Service>, trusted: Vec<PeerRow>, paths: Paths) -> Self {
        Self { services, paths, ..Self::idle(Some(local)) }.with_peers(trusted)
    }

    /// Returns whether this host is the service's source peer. That is always true of a host that is in no cluster, because its
    /// only services are its own fail-closed ones from `guards.json`.
    pub(super) fn is_source_of(&self, service: &Service) -> bool {
        self.local.is_none_or(|local| service.body.source_peer_id == local)
    }

    /// Records the services' options in the desired state, and moves the direct routes from `services` to `direct_routes`.
    pub(super) fn apply_options(&mut self, local: PeerId, options: OptionsByService) {
        super::inline::note_routes(self, local, &options);
        for Service { id, body, .. } in &mut self.services {
            let Some(options) = options.get(id) else { continue };
            let may_go_direct = body.source_peer_id == local && !body.fail_closed;
            self.fail_open.extend((may_go_direct && options.fail_open).then_some(*id));
            self.open_services.extend(options.fail_open.then_some(*id));
            self.answer_early.extend(options.answer_early.then_some(*id));
            self.tcp_as_packets.extend((options.tcp_as_packets || options.lacks_proxy).then_some(*id));
            for route in &body.routes {
                match options.kinds.get(&route.id) {
                    Some(RouteKind::Direct) if may_go_direct => {
                        let (source, dest, ports) = (route.source_cidr, route.dest_cidr, route.ports.clone());
                        let selector = Selector { source, dest, ports, ..Selector::default() };
                        self.direct_routes.push((selector, Cause::DirectRoute(*id, route.id)));
                    }
                    Some(RouteKind::Default) if may_go_direct => _ = self.default_routes.insert((*id, route.id)),
                    Some(RouteKind::Peer) if body.target_peer_id == local => {
                        self.public_addresses.extend(route.dest_cidr.map(|net| net.addr()))
                    }
                    _ => {}
                }
            }
            options.remove_direct_routes(body);
        }
        self.classes = ClassTable::new(self.services.iter().filter(|s| s.body.has_end(local)), options);
        super::inline::withdraw_routes(self, local);
    }

    /// Returns whether this host has a service other than those between inline servers.
    pub(super) fn is_routing(&self) -> bool {
        let is_own = |service: &&Service| self.local.is_some_and(|local| service.body.has_end(local));
        self.services.iter().filter(is_own).any(|service| !self.inline.services.contains(&service.id))
    }

    /// Returns whether this host has agreed to deliver anything that a peer routes to it.
    fn may_deliver_for(&self, peer: PeerId) -> bool {
        self.limits.has_widening_policy(self.policy.as_deref()) || self.limits.consent.covers_anything_of(peer)
    }

    /// Returns the services that fail open at the moment.
    pub(super) fn failed_open(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().filter(|service| {
            self.fail_open.contains(&service.id)
                && !self.pause.covers(service.id)
                && self.paths.get(&service.body.target_peer_id) == Some(&PathState::Down)
                && service.body.routes.iter().any(|route| route.dest_cidr.is_none_or(is_default_route))
        })
    }

    pub(super) fn with_peers(self, trusted: Vec<PeerRow>) -> Self {
        let (local, mut desired) = (self.local, self);
        for row in trusted.into_iter().filter(|row| Some(row.peer_id) != local) {
            desired.refused.extend(row.is_too_old().then_some(row.peer_id));
            if !row.qos_enabled {
                desired.unshaped.insert(row.peer_id);
            }
            let endpoints = row.all_endpoints();
            let Some(body) = row.body else { continue };
            desired.earlier_peers.extend(is_older(&body.version, LONGER_HEADERS_SINCE).then_some(row.peer_id));
            let path = PeerPath {
                public_key: row.public_key,
                x25519_key: body.x25519_key,
                endpoints,
                data_ports: body.data_ports,
            };
            desired.peers.insert(row.peer_id, path);
        }
        desired.with_active_targets()
    }

    /// Reorders the targets of each service so that the active target peer comes first.
    pub(super) fn with_active_targets(mut self) -> Self {
        for service in self.services.iter_mut().filter(|s| !s.body.fallback_peer_ids.is_empty()) {
            let target = if Some(service.body.source_peer_id) == self.local {
                let trusted = service.body.targets().filter(|target| self.peers.contains_key(target));
                let delivers = |target: &PeerId| {
                    !self.cut_off.contains(&(service.id, *target)) && self.paths.get(target) != Some(&PathState::Down)
                };
                // The hold-down after an outage does not apply to a master, because no other gateway would get the replies.
                let masters = Vec::from_iter(trusted.clone().filter(|target| {
                    self.masters.contains(&(service.id, *target)) && self.paths.get(target) != Some(&PathState::Down)
                }));
                let master = masters.first().copied().filter(|_| masters.len() == 1);
                master
                    .or_else(|| choose(trusted.clone().filter(delivers), &self.paths))
                    .or_else(|| choose(trusted, &self.paths))
            } else {
                service.body.targets().find(|target| Some(*target) == self.local)
            };
            if let Some(target) = target {
                service.body.lead_to(target);
            }
        }
        self
    }
}

/// The fwmarks of the services whose source is this peer. A service keeps its mark, even across agent restarts, unless
/// another program starts to use that mark or the mark no longer fits `FWMARK_MASK`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Marks {
    by_service: BTreeMap<ServiceId, u32>,
    avoided: BTreeSet<u32>,
}

impl Marks {
    /// Restores a saved assignment of fwmarks to services.
    pub(super) fn given(by_mark: BTreeMap<u32, ServiceId>) -> Self {
        Self { by_service: by_mark.into_iter().map(|(mark, id)| (id, mark)).collect_map(), avoided: BTreeSet::new() }
    }

    /// Returns the assignment of fwmarks to services, keyed by mark, so that the saved form cannot give one mark to two services.
    pub(super) fn by_mark(&self) -> BTreeMap<u32, ServiceId> {
        self.by_service.iter().map(|(id, mark)| (*mark, *id)).collect_map()
    }

    /// Sets the fwmarks that other programs' rules match, so that `assign` does not give them to services.
    pub fn avoid(&mut self, marks: BTreeSet<u32>) {
        self.avoided = marks;
    }

    /// Frees the fwmarks of deleted services, and gives each new service the smallest free mark, if one is left.
    ///
    /// If another program's rule has started to match a service's mark, the service gets a new mark so that the rule
    /// does not take its packets. The new mark must be higher than the old one, which open connections still carry.
    /// Arctic's rules treat a connection as captured only if its mark does not exceed the highest mark in use.
    pub(crate) fn assign(&mut self, mask: MarkMask, services: &BTreeSet<ServiceId>) {
        self.by_service.retain(|id, mark| services.contains(id) && mask.services().contains(mark));
        let mut taken: BTreeSet<u32> = self.by_service.values().copied().collect();
        for mark in self.by_service.values_mut().filter(|mark| self.avoided.contains(mark)) {
            let is_free = |next: &u32| next > mark && !taken.contains(next) && !self.avoided.contains(next);
            if let Some(next) = mask.services().find(is_free) {
                taken.insert(next);
                *mark = next;
            }
        }
        let mut free = mask.services().filter(|mark| !taken.contains(mark) && !self.avoided.contains(mark));
        for id in services {
            if !self.by_service.contains_key(id) {
                let Some(mark) = free.next() else { return };
                self.by_service.insert(*id, mark);
            }
        }
    }

    pub fn of(&self, id: ServiceId) -> Option<u32> {
        self.by_service.get(&id).copied()
    }
}

/// The part of a [`Ruleset`] that follows from the services alone. `planning.rs` adds what depends on the host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RouteSet {
    pub mask: MarkMask,
    pub intercept: Intercept,
    pub peers: BTreeSet<PeerSocket>,
    pub captures: Vec<Capture>,
    pub guards: Vec<Capture>,
    pub own_networks: BTreeSet<IpNet>,
}

impl RouteSet {
    /// Returns the rules for a host that has no tunnel, no optional feature and no other network software.
    pub fn on_bare_host(&self) -> Ruleset {
        let Self { mask, intercept, peers, captures, guards, own_networks } = self.clone();
        Ruleset { mask, intercept, peers, captures, guards, own_networks, ..Ruleset::default() }
    }
}

/// The routes and the engines' configuration, and the problems of each service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Compiled {
    pub routes: RouteSet,
    /// The device of the IP tunnel, if that carries the datagrams of a service.
    pub tunnel: Option<Tunnel>,
    pub forwarding: Forwarding,
    /// The version of each service from which these rules and this engine configuration were built. Only services whose
    /// source peer or target peer is this agent are listed.
    pub versions: BTreeMap<ServiceId, u64>,
    /// The services whose source is this peer. Only they have capture rules on this host.
    pub outgoing: BTreeSet<ServiceId>,
    /// The reason why a service, or part of it, is not applied, keyed by the service and the reconciler that skips it.
    pub skipped: BTreeMap<(ServiceId, Reconciler), Skipped>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skipped {
    pub status: ConditionStatus,
    pub reason: &'static str,
    pub message: String,
}

impl Skipped {
    pub(super) fn failed(reason: &'static str, message: impl Into<String>) -> Self {
        Self { status: ConditionStatus::Failed, reason, message: message.into() }
    }
    pub(super) fn pending(reason: &'static str, message: impl Into<String>) -> Self {
        Self { status: ConditionStatus::Pending, reason, message: message.into() }
    }

    pub(super) fn condition(&self, reconciler: Reconciler, version: u64, at: UnixTime) -> Condition {
        Condition {
            reconciler,
            status: self.status,
            reason: self.reason.to_owned(),
            message: self.message.clone(),
            observed_version: version,
            at,
        }
    }
}

/// Compiles the desired state into routes and engine configuration. The function is pure except that it updates `marks`.
pub fn compile(desired: &Desired, mask: MarkMask, intercept: Intercept, marks: &mut Marks) -> Compiled {
    let local = |peer| Some(peer) == desired.local;
    let ours = |s: &&Service| local(s.body.source_peer_id) || local(s.body.target_peer_id);
    let involved: Vec<&Service> = desired.services.iter().filter(ours).filter(|s| s.id != held::id()).collect();
    let outgoing: BTreeSet<_> = involved.iter().filter(|s| local(s.body.source_peer_id)).map(|s| s.id).collect();
    marks.assign(mask, &outgoing);

    let mut skipped = BTreeMap::new();
    let mut carried = vec![];
    for service in &involved {
        let is_outgoing = outgoing.contains(&service.id);
        let unmarked = || {
            let lacks_mark = is_outgoing && marks.of(service.id).is_none();
            lacks_mark
                .then(|| Skipped::failed("MARKS_EXHAUSTED", "FWMARK_MASK has no free fwmark left for this service"))
        };
        match obstacle(desired, service).or_else(unmarked) {
            Some(reason) => {
                if is_outgoing {
                    skipped.insert((service.id, Reconciler::Firewall), reason.clone());
                }
                skipped.insert((service.id, Reconciler::Tproxy), reason);
            }
            None => carried.push(*service),
        }
    }
    for service in carried.iter().filter(|s| outgoing.contains(&s.id)) {
        if desired.refused.contains(&service.body.target_peer_id) {
            let message = format!("the target peer runs a release before {OLDEST_SUPPORTED}, and must be upgraded");
            skipped.insert((service.id, Reconciler::Tproxy), Skipped::failed("TARGET_TOO_OLD", message));
        } else if desired.paths.get(&service.body.target_peer_id) == Some(&PathState::Down) {
            let is_only = service.body.fallback_peer_ids.is_empty();
            let message =
                if is_only { "the target peer is not responding" } else { "none of the target peers is responding" };
            let down = Skipped::failed(TARGET_UNREACHABLE, message);
            skipped.insert((service.id, Reconciler::Tproxy), down);
        }
    }
    if !desired.features.allows(IP_TUNNEL) {
        let tcp_only =
            || lacks_feature(format!("the license does not include the feature {IP_TUNNEL}, so only TCP is carried"));
        let without = carried.iter().filter(|s| outgoing.contains(&s.id));
        skipped.extend(without.map(|s| ((s.id, Reconciler::Iptun), tcp_only())));
    }
    let entries = carried.iter().map(|s| (s.id, forwarded(desired, s, marks))).collect_map();
    // The engines keep a paused service that does not fail closed, so that its open connections can finish. Only its routes go.
    carried.retain(|service| {
        let Some(paused) = pause_of(desired, service) else { return true };
        let reconcilers = [Reconciler::Firewall, Reconciler::Tproxy, Reconciler::Iptun];
        skipped.extend(reconcilers.map(|by| ((service.id, by), paused.clone())));
        false
    });
    let sources = carried.iter().filter(|s| outgoing.contains(&s.id)).copied();
    let mut forwarding = Forwarding::new(desired.revision, desired.peers.clone(), entries, sources);
    forwarding.own_networks.clone_from(&desired.own_networks);
    forwarding.policy.clone_from(&desired.policy);
    forwarding.answers_early = desired.answer_early.iter().filter_map(|id| marks.of(*id)).collect();
    forwarding.earlier_peers.clone_from(&desired.earlier_peers);
    let is_down =
        |target: &PeerId| desired.refused.contains(target) || desired.paths.get(target) == Some(&PathState::Down);
    let targets = desired.local.map(|local| forwarding.targets_of(local)).unwrap_or_default();
    forwarding.unreachable = targets.into_iter().filter(is_down).collect();
    forwarding.peers.retain(|peer, _| !desired.refused.contains(peer));
    let guarded = || desired.services.iter().filter(|s| s.body.fail_closed && desired.is_source_of(s));
    if let Some(local) = desired.local.filter(|_| carried.iter().any(|s| !outgoing.contains(&s.id))) {
        // Include inactive fail-closed services, so that incoming traffic that matches their routes is dropped instead
        // of routed normally.
        let own = carried.iter().copied().filter(|s| outgoing.contains(&s.id)).chain(guarded());
        forwarding.onward = Onward::new(local, own, &desired.services);
    }
    let captures: Vec<_> = forwarding.routes().iter().filter_map(|route| capture(route, marks)).collect();
    for (id, reason) in without_listener(&captures, intercept) {
        skipped.insert((id, Reconciler::Firewall), reason);
    }
    let own_networks = desired.own_networks.clone();
    let inactive = guarded().filter(|s| !forwarding.services.contains_key(&s.id));
    let captures = with_blocking_routes(&forwarding, inactive, marks).unwrap_or(captures);
    let guards = guards(guarded());
    forwarding.classes.clone_from(&desired.classes);
    Compiled {
        routes: RouteSet { mask, intercept, peers: peer_sockets(desired, &guards), captures, guards, own_networks },
        tunnel: None,
        forwarding,
        versions: involved.iter().map(|s| (s.id, s.version)).collect_map(),
        outgoing,
        skipped,
    }
}

/// Returns whether this peer is the target peer of a fully transparent service that can carry traffic. If so, this host
/// connects to destinations with the clients' IP addresses as its source address (dataplane.md §4).
pub(super) fn has_transparent_exit(desired: &Desired) -> bool {
    let here = |s: &&Service| s.body.fully_transparent && Some(s.body.target_peer_id) == desired.local;
    desired.services.iter().filter(here).any(|s| obstacle(desired, s).is_none())
}

/// Returns the reason why none of a service's traffic can be carried, if there is one.
fn obstacle(desired: &Desired, service: &Service) -> Option<Skipped> {
    let body = &service.body;
    let is_outgoing = Some(body.source_peer_id) == desired.local;
    let other = if is_outgoing { body.target_peer_id } else { body.source_peer_id };
    if !desired.data_plane_runs {
        return Some(Skipped::pending(
            "LICENSE_SUSPENDED",
            "the license is suspended or missing, so no traffic is carried",
        ));
    }
    if body.fail_closed
        && let Some(paused) = pause_of(desired, service)
    {
        return Some(paused);
    }
    if desired.contested {
        return Some(Skipped::pending(
            "IDENTITY_CONFLICT",
            "another running agent uses the same identity as this peer",
        ));
    }
    if let Some(feature) = desired.features.missing_for(body) {
        return Some(lacks_feature(format!("the license does not include the feature {feature}")));
    }
    if body.transport_type == Transport::Kcp && body.fully_transparent {
        return Some(Skipped::failed("TRANSPORT_UNAVAILABLE", "a fully transparent service needs the tcp transport"));
    }
    if body.fully_transparent && !body.requires_interface {
        return Some(Skipped::failed(
            "TRANSPARENT_UNAVAILABLE",
            "a fully transparent service needs its own interface and the tcp transport",
        ));
    }
    if !is_outgoing && !desired.inline.services.contains(&service.id) && !desired.may_deliver_for(other) {
        return Some(Skipped::failed("NOT_AGREED", format!("the target peer {NOTHING_AGREED}")));
    }
    if Some(other) == desired.local {
        return Some(Skipped::failed("SAME_PEER", "this peer is both the source and the target of the service"));
    }
    if !desired.peers.contains_key(&other) {
        return Some(Skipped::pending(
            "PEER_UNKNOWN",
            format!("{other} is not a trusted peer, or its record has not reached this agent yet"),
        ));
    }
    None
}

/// Returns the condition of a service that is paused on this host.
fn pause_of(desired: &Desired, Service { id, body, .. }: &Service) -> Option<Skipped> {
    let command = if desired.pause.host { "up".to_owned() } else { format!("services resume {}", body.name) };
    let is_paused = Some(body.source_peer_id) == desired.local && desired.pause.covers(*id);
    is_paused.then(|| Skipped::pending(PAUSED, format!("the service is paused until `arctic {command}`")))
}

pub(super) fn lacks_feature(message: String) -> Skipped {
    Skipped::failed("LICENSE_FEATURE_DISABLED", message)
}

fn forwarded(desired: &Desired, service: &Service, marks: &Marks) -> ForwardedService {
    let body = &service.body;
    let (plain, narrow): (Vec<&Route>, Vec<&Route>) = body.routes.iter().partition(|route| route.ports.is_any());
    ForwardedService {
        source: body.source_peer_id,
        target: body.target_peer_id,
        other_targets: body.fallback_peer_ids.clone(),
        transport: match body.transport_type {
            Transport::Auto if body.fully_transparent || !desired.features.allows(KCP) => Transport::Tcp,
            transport => transport,
        },
        transparent: body.fully_transparent,
        avoids_metered: body.avoid_metered,
        limit_mbps: body.limit_towards(!desired.unshaped.contains(&body.target_peer_id)),
        mark: marks.of(service.id),
        routes: plain.iter().map(|r| (r.source_cidr, r.dest_cidr)).collect(),
        port_routes: narrow.iter().map(|r| (r.source_cidr, r.dest_cidr, r.ports.clone())).collect(),
        whole_interface: body.requires_interface && body.routes.is_empty(),
    }
}

pub(super) fn capture(route: &CompiledRoute, marks: &Marks) -> Option<Capture> {
    Some(marked(route, marks.of(route.service)?))
}

/// Returns the captures of the active routes, merged in order with the routes of the `inactive` fail-closed services, or `None`
/// if either kind is missing. An inactive route after the last active one is left out, because no route could take its traffic.
fn with_blocking_routes<'a>(
    active: &Forwarding,
    inactive: impl Iterator<Item = &'a Service>,
    marks: &Marks,
) -> Option<Vec<Capture>> {
    let mut routes: Vec<_> = inactive.flat_map(CompiledRoute::of).collect();
    routes.first()?;
    routes.extend_from_slice(active.routes());
    sort_routes(&mut routes);
    let mark = |route: &CompiledRoute| marks.of(route.service).filter(|_| active.services.contains_key(&route.service));
    let last = routes.iter().rposition(|route| mark(route).is_some())?;
    Some(routes[..=last].iter().map(|route| marked(route, mark(route).unwrap_or(0))).collect())
}

fn guards<'a>(services: impl Iterator<Item = &'a Service>) -> Vec<Capture> {
    let mut routes: Vec<_> = services.flat_map(CompiledRoute::of).collect();
    sort_routes(&mut routes);
    routes.iter().map(|route| marked(route, 0)).collect()
}

pub(super) fn marked(route: &CompiledRoute, mark: u32) -> Capture {
    Capture {
        service: route.service,
        route: route.route,
        source: route.source,
        dest: route.dest,
        ports: route.ports.clone(),
        interface: route.interface.clone(),
        mark,
    }
}

/// Finds the services that have a route in an address family for which the TCP proxy has no listener.
pub(super) fn without_listener(captures: &[Capture], intercept: Intercept) -> BTreeMap<ServiceId, Skipped> {
    let no_listener = |family| intercept.of(family).is_none();
    let mut found = BTreeMap::new();
    for capture in captures {
        let family = capture.source.or(capture.dest).map(|net| Family::of(net.addr()));
        let name = match family {
            Some(f) if no_listener(f) => f.name(),
            None if Family::BOTH.into_iter().all(no_listener) => "IPv4 or IPv6",
            _ => continue,
        };
        let message = format!("the TCP proxy has no listener for {name}, so route {capture} captures nothing");
        found.entry(capture.service).or_insert_with(|| Skipped::failed("ENGINE_UNAVAILABLE", message));
    }
    found
}

/// Returns the IP address, protocol and port of every API and data plane listener of the other peers, as far as their
/// addresses are known. Traffic to these listeners is never captured (dataplane.md §8).
///
/// A peer can claim any endpoint, and could so exempt traffic from encryption. The endpoints of restricted members are therefore
/// ignored, as are those inside a network that a fail-closed route names. The agent's own sockets are exempt by their fwmark.
fn peer_sockets(desired: &Desired, guards: &[Capture]) -> BTreeSet<PeerSocket> {
    let mut sockets = BTreeSet::new();
    for (_, path) in desired.peers.iter().filter(|(peer, _)| !peer.is_restricted()) {
        for endpoint in &path.endpoints {
            let named = desired.addresses.get(endpoint.host()).into_iter().flatten().copied();
            let ports = path.data_ports;
            for ip in endpoint.ip().into_iter().chain(named) {
                let tcp = [DEFAULT_API_PORT, endpoint.port(), ports.tproxy].map(|port| (TCP, port));
                let all = tcp.into_iter().chain([(UDP, ports.iptun)]);
                sockets.extend(all.map(|(protocol, port)| PeerSocket { ip, protocol, port }));
            }
        }
    }
    sockets.retain(|&PeerSocket { ip, protocol, port }| {
        let to = Destination { ip, protocol, port: Some(port) };
        let names = |net: IpNet| net.contains(&ip) && !is_default_route(net);
        !guards.iter().any(|guard| guard.dest.is_some_and(names) && guard.ports.matches(to))
    });
    sockets
}
