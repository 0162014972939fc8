//! Decides what a reconciler pass writes, and in which order (docs/internals/reconciliation.md). Nothing here does I/O.

use super::{
    adaptation::{self, Surroundings},
    desired::{Compiled, Desired, Marks, RouteSet, Skipped, compile},
    fallback,
    features::KernelFeatures,
    firewall,
    guests::ClientNetwork,
    inline,
    iptun::{self, IpTunnel},
    neighbours,
    pace::Rewrite,
    status::Reconciler,
    tcp_entry::{self, Entry},
    tcp_packets,
    tproxy::EngineState,
};
use arctic_core::{
    model::{Finding, TcpCapture},
    routing::{PlainRoutes, PublicSource, ServerAddress, SiteMap},
};
use arctic_host::{
    env::TunnelState,
    kernel::{
        Capture, ClosedUplink, Exceptions, HostFacts, MarkMask, Neighbours, PolicyRouting, Ruleset, TcpEntry, Tunnel,
    },
};
use std::collections::BTreeSet;

/// Everything that a pass has read from the store, the engines and the kernel.
#[derive(Default)]
pub(super) struct Observed {
    pub desired: Desired,
    pub sites: SiteMap,
    pub mask: MarkMask,
    pub follows_reload: bool,
    /// The capture mode, if it has been decided.
    pub tcp_capture: Option<TcpCapture>,
    /// Whether the delivery mode is `forward`.
    pub asks_firewall: bool,
    /// The networks that stay outside the routes for everything.
    pub guests: Vec<ClientNetwork>,
    pub engines: EngineState,
    pub engine_answers: bool,
    pub tunnel: TunnelState,
    pub device: Option<Tunnel>,
    pub host: HostFacts,
    pub neighbours: Neighbours,
    pub surroundings: Surroundings,
    /// The interfaces by which a host without a default route reaches its peers.
    pub ways_out: BTreeSet<u32>,
    pub features: KernelFeatures,
    pub plain_routes: PlainRoutes,
}

/// What the earlier passes have left.
pub(super) struct Previous<'a> {
    pub ruleset: Option<&'a Ruleset>,
    pub marks: &'a Marks,
    pub tunnel: &'a IpTunnel,
    /// Whether the IP tunnel is still closed, because the kernel has not had its rules yet.
    pub awaits_tunnel_rules: bool,
}

pub(super) struct Plan {
    pub compiled: Compiled,
    /// The rules to install.
    pub ruleset: Ruleset,
    pub marks: Marks,
    /// The conflicts with the kernel and with other software.
    pub conflicts: Vec<Finding>,
    /// The traffic that bypasses the routes.
    pub bypasses: Vec<Finding>,
    pub steps: Vec<Step>,
}

/// One write to the store, the kernel or the engines.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    SaveMarks,
    IpForwarding,
    /// Writes the previous routing lock with the tunnel's new device.
    MoveLock(Box<Ruleset>),
    /// Removes the obsolete routes, and drops the traffic of those that are being replaced.
    Shrink {
        kept: Box<Ruleset>,
        held_back: Vec<Capture>,
    },
    Engines,
    Policy(PolicyRouting),
    Tables,
    Lock,
    OpenTunnel,
    AliasRoute,
}

impl Plan {
    pub(crate) fn new(observed: &Observed, previous: &Previous<'_>, rewrite: Rewrite) -> Self {
        let mut marks = previous.marks.clone();
        let mut compiled = compile_services(observed, &mut marks);
        let mut conflicts = neighbours::complete(&mut compiled, &observed.neighbours, observed.desired.local);

        let entry = tcp_entry::choose(&mut compiled, observed);
        let (exceptions, bypasses) = adaptation::exceptions(&compiled.routes, observed);
        let ruleset = ruleset(&compiled, entry, exceptions, observed, previous);

        conflicts.extend(neighbours::hidden_by_bridges(&mut compiled, &observed.host, &ruleset));
        conflicts.extend(fallback::undeliverable_routes(&observed.desired, &ruleset.unrouted));
        conflicts.extend(observed.features.findings(ruleset.is_target));
        if ruleset.entry != TcpEntry::Input && !observed.features.can_forward_tcp {
            conflicts.push(tcp_entry::not_permitted());
        }

        let steps = steps(&ruleset, observed, previous, rewrite);
        Self { compiled, ruleset, marks, conflicts, bypasses, steps }
    }
}

/// Compiles the routes and the engines' configuration, and gives each new service a mark.
pub(super) fn compile_services(observed: &Observed, marks: &mut Marks) -> Compiled {
    let desired = &observed.desired;
    marks.avoid(observed.neighbours.marks(observed.mask));
    let mut compiled = compile(desired, observed.mask, observed.engines.intercept(), marks);

    let mut sites = observed.sites.clone();
    for (public, own) in &observed.surroundings.public_addresses {
        sites.insert_public_address(*public, *own);
    }
    compiled.forwarding.set_sites(sites);
    compiled.forwarding.failed_open = desired.failed_open().map(|service| service.id).collect();
    compiled.forwarding.asks_firewall = observed.asks_firewall;
    compiled.forwarding.unrouted = fallback::unrouted(desired, &compiled, &observed.plain_routes);

    if let EngineState::Failed(reason) = &observed.engines {
        without_engines(&mut compiled, reason);
    }
    inline::complete(&mut compiled, desired);
    iptun::complete(&mut compiled, desired, &observed.tunnel);
    tcp_packets::complete(&mut compiled, desired, observed.features.has_labels);
    compiled
}

fn without_engines(compiled: &mut Compiled, reason: &str) {
    for id in compiled.versions.keys() {
        let skipped = || Skipped::failed("ENGINE_UNAVAILABLE", reason);
        compiled.skipped.entry((*id, Reconciler::Tproxy)).or_insert_with(skipped);
    }
}

/// Joins the routes with everything that the rules must know about the host.
fn ruleset(
    compiled: &Compiled,
    entry: Entry,
    exceptions: Exceptions,
    observed: &Observed,
    previous: &Previous<'_>,
) -> Ruleset {
    let Compiled { forwarding, .. } = compiled;
    let RouteSet { mask, intercept, peers, captures, guards, own_networks } = compiled.routes.clone();
    let Observed { neighbours, surroundings, features, .. } = observed;
    let marks = captures.iter().map(|capture| capture.mark);
    let may_have_lost_device = entry.device.is_none() && forwarding.ip_tunnel;
    let holds = fallback::holds(&observed.desired, &observed.plain_routes);
    let has_gateway_service =
        observed.desired.services.iter().any(|service| !forwarding.inline.services.contains(&service.id));
    let needs_forwarding = entry.device.is_some() || may_have_lost_device;
    let is_closed = |uplink: &&ClosedUplink| needs_forwarding || surroundings.forwarded.contains(&uplink.family);

    Ruleset {
        place: neighbours::place_for(mask, !guards.is_empty() || !holds.is_empty(), neighbours),
        foreign_marks: neighbours.marks(mask),
        bridged: neighbours.bridged.clone(),
        lacks: neighbours.lacks.clone(),
        is_v6_off: neighbours.is_v6_off,

        outer_packets: surroundings.outer_packets.clone(),
        balancer_mask: surroundings.balancer_mask & !mask.bits(),
        uplinks: surroundings.uplinks.clone(),
        public_addresses: surroundings.public_addresses.clone(),
        has_flowtable: surroundings.has_flowtable,
        has_rerouting_chain: surroundings.has_rerouting_chain,
        public_uplinks: surroundings.public_uplinks.clone(),
        closed_uplinks: surroundings.closed_uplinks.iter().filter(is_closed).cloned().collect(),
        unheld: fallback::unheld(&observed.desired, &holds),

        has_labels: features.has_labels,
        can_count: features.can_count == Some(true),
        can_replay: features.can_replay,
        has_tftp_helper: features.has_tftp_helper == Some(true) && entry.device.is_some(),
        delivery: features.delivery.filter(|_| tcp_entry::is_judging_target(compiled)),
        can_log: observed.engine_answers,
        engine_answers: observed.engine_answers && !captures.is_empty(),
        answers_early: !forwarding.answers_early.is_empty(),

        is_target: tcp_entry::is_target(compiled),
        is_inline: forwarding.inline.own.is_some(),
        may_have_proxied: observed.follows_reload
            || has_gateway_service
            || previous.ruleset.is_some_and(|old| old.may_have_proxied),
        carries_tcp_packets: forwarding.carries_tcp_packets,
        unrouted: forwarding.unrouted.clone(),
        tcp_as_packets: forwarding.tcp_as_packets.clone(),
        public_sources: PublicSource::all(forwarding).collect(),
        server_addresses: ServerAddress::all(forwarding).collect(),

        highest_mark: marks.fold(previous.ruleset.map_or(0, |old| old.highest_mark), u32::max),
        lost_device: previous.tunnel.lost(None, &observed.tunnel).filter(|_| may_have_lost_device),
        entry: entry.tcp,
        tunnel: entry.device,

        mask,
        intercept,
        peers,
        captures,
        guards,
        holds,
        own_networks,
        exceptions,
    }
}

fn steps(new: &Ruleset, observed: &Observed, previous: &Previous<'_>, rewrite: Rewrite) -> Vec<Step> {
    let mut steps = vec![Step::SaveMarks, Step::IpForwarding];

    // The routing lock must know a new tunnel device before the nftables rules do, or a reply through that device could get
    // its flow offloaded with the plain route.
    if let Some(old) = previous.ruleset.filter(|old| new.tunnel.is_some() && old.tunnel != new.tunnel) {
        steps.push(Step::MoveLock(Box::new(Ruleset { tunnel: new.tunnel.clone(), ..old.clone() })));
    }

    if let Some(old) = previous.ruleset
        && let Some(kept) = firewall::shrunk(old, new)
    {
        let held_back = firewall::replaced_routes(old, &kept, new);
        steps.push(Step::Shrink { kept: Box::new(kept), held_back });
    }
    steps.extend([Step::Engines, Step::Policy(PolicyRouting::needed_by(new))]);
    if rewrite == Rewrite::Always || previous.ruleset != Some(new) {
        steps.push(Step::Tables);
    }
    steps.push(Step::Lock);

    if previous.awaits_tunnel_rules && observed.tunnel != TunnelState::Off {
        steps.push(Step::OpenTunnel);
    }
    steps.push(Step::AliasRoute);
    steps
}
