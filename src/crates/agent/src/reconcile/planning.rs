//! Decides what a reconciler pass writes, and in which order (docs/internals/reconciliation.md). Nothing here does I/O.

use super::{
    adaptation::{self, Surroundings},
    desired::{Compiled, Desired, Marks, Skipped, compile},
    features::KernelFeatures,
    firewall::{self, FirewallStep},
    guests::ClientNetwork,
    iptun::{self, IpTunnel},
    neighbours,
    pace::Rewrite,
    status::Reconciler,
    tcp_entry, tcp_packets,
    tproxy::EngineState,
};
use arctic_core::{
    model::{Finding, TcpCapture},
    routing::SiteMap,
};
use arctic_host::{
    env::TunnelState,
    kernel::{Capture, HostFacts, MarkMask, Neighbours, PolicyRouting, Ruleset, TcpEntry, Tunnel},
};
use std::collections::BTreeSet;

/// Everything that a pass has read from the store, the engines and the kernel.
#[derive(Default)]
pub(super) struct Observed {
    pub desired: Desired,
    pub sites: SiteMap,
    pub mask: MarkMask,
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
    /// Lets the host choose the line for plain routing again.
    ReleaseDirectLine,
    AliasRoute,
}

impl Plan {
    pub fn new(observed: &Observed, previous: &Previous<'_>, rewrite: Rewrite) -> Self {
        let mut marks = previous.marks.clone();
        let mut compiled = compile_services(observed, &mut marks);
        let mut conflicts = neighbours::complete(&mut compiled, &observed.neighbours, observed.desired.local);

        let mut ruleset = describe_host(&mut compiled, observed, previous);
        let bypasses = adaptation::adapt(&mut ruleset, observed);
        conflicts.extend(neighbours::hidden_by_bridges(&mut compiled, &observed.host, ruleset.entry));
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
    compiled.ruleset.public_sources = arctic_core::routing::PublicSource::all(&compiled.forwarding).collect();
    compiled.ruleset.server_addresses = arctic_core::routing::ServerAddress::all(&compiled.forwarding).collect();
    compiled.forwarding.failed_open = desired.failed_open().map(|service| service.id).collect();
    compiled.forwarding.asks_firewall = observed.asks_firewall;

    if let EngineState::Failed(reason) = &observed.engines {
        without_engines(&mut compiled, reason);
    }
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

/// Completes the compiled routes with the capture mode, the kernel's features and what open connections still need.
fn describe_host(compiled: &mut Compiled, observed: &Observed, previous: &Previous<'_>) -> Ruleset {
    let capture = observed.tcp_capture.unwrap_or(TcpCapture::Forward);
    let mut ruleset = tcp_entry::rules_for(compiled, capture, &observed.tunnel, observed.device.clone());
    ruleset.engine_answers = observed.engine_answers && !ruleset.captures.is_empty();
    ruleset.tcp_as_packets.clone_from(&compiled.forwarding.tcp_as_packets);

    let features = &observed.features;
    ruleset.has_labels = features.has_labels;
    ruleset.can_replay = features.can_replay;
    ruleset.can_count = features.can_count == Some(true);
    ruleset.has_tftp_helper = features.has_tftp_helper == Some(true) && ruleset.tunnel.is_some();
    ruleset.delivery = features.delivery.filter(|_| tcp_entry::is_judging_target(compiled));

    let marks = ruleset.captures.iter().map(|capture| capture.mark);
    ruleset.highest_mark = marks.fold(previous.ruleset.map_or(0, |old| old.highest_mark), u32::max);
    ruleset.is_target = tcp_entry::is_target(compiled);
    if ruleset.tunnel.is_none() && compiled.forwarding.ip_tunnel {
        ruleset.lost_device = previous.tunnel.lost(None, &observed.tunnel);
    }
    ruleset
}

fn steps(new: &Ruleset, observed: &Observed, previous: &Previous<'_>, rewrite: Rewrite) -> Vec<Step> {
    let mut steps = vec![Step::SaveMarks, Step::IpForwarding];

    // The routing lock must know a new tunnel device before the nftables rules do, or a reply through that device could get
    // its flow offloaded with the plain route.
    if let Some(old) = previous.ruleset.filter(|old| new.tunnel.is_some() && old.tunnel != new.tunnel) {
        steps.push(Step::MoveLock(Box::new(Ruleset { tunnel: new.tunnel.clone(), ..old.clone() })));
    }

    for step in firewall::plan(previous.ruleset, new) {
        match step {
            FirewallStep::Shrink(kept) => {
                let held_back = previous.ruleset.map_or(vec![], |old| firewall::replaced_routes(old, &kept, new));
                steps.push(Step::Shrink { kept: Box::new(kept), held_back });
            }
            FirewallStep::Policy(policy) => steps.extend([Step::Engines, Step::Policy(policy)]),
            FirewallStep::Tables(_) if rewrite == Rewrite::IfChanged && previous.ruleset == Some(new) => {}
            FirewallStep::Tables(_) => steps.push(Step::Tables),
        }
    }
    steps.push(Step::Lock);

    if previous.awaits_tunnel_rules && observed.tunnel != TunnelState::Off {
        steps.push(Step::OpenTunnel);
    }
    if new.exceptions.failed.is_empty() || observed.desired.uplinks.is_empty() {
        steps.push(Step::ReleaseDirectLine);
    }
    steps.push(Step::AliasRoute);
    steps
}
