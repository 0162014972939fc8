//! Watches the flows that take plain routing although a route covers them (dataplane.md §7).
//!
//! A TCP connection that is older than its route stays on plain routing, unless the route fails closed. One that opened while
//! the rules were missing looks the same to the kernel. The agent therefore remembers the older connections whenever the routes
//! change, and ends all others after it has repaired the rules.

use arctic_core::{
    model::{CollectMap, Destination},
    routing::{CompiledRoute, Forwarding, overlap},
    wire::ip::TCP,
};
use arctic_host::kernel::{
    Family, Kernel, KernelError, OpenFlow, PeerSocket, Ruleset, TcpEntry, TrackedFlow, alias_network,
};
use arctic_store::allowed_to_block;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

/// The protocol, the client, the server, and their ports.
type FlowId = (u8, IpAddr, IpAddr, Option<(u16, u16)>);

fn id(flow: &TrackedFlow) -> FlowId {
    (flow.protocol, flow.source, flow.dest, flow.ports)
}

/// The rules that are in the kernel, with an index of their routes.
pub(super) struct Coverage {
    pub ruleset: Ruleset,
    /// The routes of the active services.
    pub carried: Arc<Forwarding>,
    /// The routes of the fail-closed services, active or not.
    pub guarded: Forwarding,
}

impl Coverage {
    /// Returns the route of an active service that would capture the flow now. If an exception might apply, there is none.
    fn capturing(&self, source: IpAddr, to: Destination) -> Option<&CompiledRoute> {
        let is_captured = match to.protocol {
            TCP => self.ruleset.intercept.of(Family::of(source)).is_some(),
            _ => self.ruleset.tunnel.is_some() && self.ruleset.entry != TcpEntry::ForwardOnlyTcp,
        };
        let route = self.carried.route_for(source, to, None).filter(|_| is_captured)?;
        (!self.ruleset.exceptions.may_exempt(&self.ruleset.captures, source, to)).then_some(route)
    }

    fn is_guarded(&self, flow: &TrackedFlow) -> bool {
        self.guarded.route_for(flow.source, destination(flow), None).is_some()
    }

    fn is_held(&self, flow: &TrackedFlow) -> bool {
        self.ruleset.holds.iter().any(|hold| hold.dest.is_some_and(|dest| dest.contains(&flow.dest)))
    }

    /// Returns whether a flow may be taking plain routing although one of Arctic's routes covers it.
    fn is_bypassed_by(&self, flow: &TrackedFlow) -> bool {
        let to = destination(flow);
        let is_to_peer = |port| self.ruleset.peers.contains(&PeerSocket { ip: to.ip, protocol: to.protocol, port });
        flow.mark & self.ruleset.mask.bits() == 0
            && (self.is_guarded(flow) || self.capturing(flow.source, to).is_some())
            && !to.port.is_some_and(is_to_peer)
            && !alias_network(Family::of(flow.source)).contains(&flow.source)
            && arctic_core::model::never_captured(flow.dest.into()).is_none()
    }

    /// Returns the connection mark with which the rules treat a flow as one of Arctic's. The proxy has no socket for such a
    /// TCP connection, so the client's next segment is answered with a reset.
    fn mark_for(&self, flow: &TrackedFlow) -> u32 {
        let route = self.capturing(flow.source, destination(flow)).filter(|_| flow.protocol == TCP);
        let number = route.and_then(|route| self.carried.services.get(&route.service)?.mark);
        number.map_or(self.ruleset.mask.carried(), |number| self.ruleset.mask.service(number))
    }
}

fn destination(flow: &TrackedFlow) -> Destination {
    Destination { ip: flow.dest, protocol: flow.protocol, port: flow.ports.map(|(_, port)| port) }
}

#[derive(Default)]
pub(super) struct PlainFlows {
    coverage: Option<Arc<Coverage>>,
    /// The TCP connections that were open on plain routing when the routes last changed.
    older: BTreeSet<FlowId>,
}

impl PlainFlows {
    /// Returns whether the last call of [`Self::follow`] was for these rules.
    pub(crate) fn follows(&self, ruleset: &Ruleset) -> bool {
        self.coverage.as_ref().is_some_and(|known| known.ruleset == *ruleset)
    }

    /// Records that new rules are installed. Of the open flows that bypass them, it takes datagram flows and fail-closed
    /// connections away from plain routing. The other TCP connections may stay there, and are remembered in `older`.
    pub(crate) async fn follow(&mut self, kernel: &dyn Kernel, coverage: Coverage) -> Result<(), KernelError> {
        let coverage = Arc::new(coverage);
        let before = self.coverage.clone();
        let rerouted = if before.is_none() { reroute_offloaded(kernel, &coverage).await } else { Ok(()) };
        let found = bypassing(kernel, &coverage).await?;
        let (reclaimed, older): (Vec<_>, Vec<_>) = (found.flows.into_iter().map(|open| open.flow))
            .partition(|flow| flow.protocol != TCP || coverage.is_guarded(flow));
        reclaim(kernel, &coverage, &reclaimed).await?;
        // A connection that the previous rules should have captured opened while they were damaged. It is kept out of `older`, so
        // that `end_escaped` still ends and counts it.
        let has_escaped = |flow: &TrackedFlow| {
            before.as_ref().is_some_and(|before| before.is_bypassed_by(flow)) && !self.older.contains(&id(flow))
        };
        self.older = older.iter().filter(|flow| !has_escaped(flow)).map(id).collect();
        self.coverage = Some(coverage);
        rerouted.and(found.own_sockets)
    }

    /// Ends or recaptures the flows that took plain routing while the rules were damaged, and returns how many TCP connections
    /// had left unencrypted. Fail-closed and held ones are not counted, because the drop rules or the routing lock stopped them.
    pub(crate) async fn end_escaped(&self, kernel: &dyn Kernel) -> Result<usize, KernelError> {
        let Some(coverage) = &self.coverage else { return Ok(0) };
        let rerouted = reroute_offloaded(kernel, coverage).await;
        let found = bypassing(kernel, coverage).await?;
        let mut escaped = Vec::from_iter(found.flows.into_iter().map(|open| open.flow));
        escaped.retain(|flow| !self.older.contains(&id(flow)));
        reclaim(kernel, coverage, &escaped).await?;
        rerouted.and(found.own_sockets)?;

        let was_stopped = |flow| coverage.is_guarded(flow) || coverage.is_held(flow);
        Ok(escaped.iter().filter(|flow| flow.protocol == TCP && !was_stopped(flow)).count())
    }
}

/// A firewall may have offloaded carried flows while the rules were missing, and thus with the plain route.
async fn reroute_offloaded(kernel: &dyn Kernel, coverage: &Coverage) -> Result<(), KernelError> {
    // The firewall's reload may just have added the flowtable, so the ruleset does not tell.
    if coverage.ruleset.captures.is_empty() || !kernel.has_flowtable().await? {
        return Ok(());
    }
    kernel.reroute_carried_flows(coverage.ruleset.mask).await
}

/// Returns the established TCP connections that take plain routing although a route of `carried` covers them.
pub async fn plain_connections(
    kernel: &dyn Kernel,
    ruleset: &Ruleset,
    carried: Arc<Forwarding>,
) -> Result<Vec<TrackedFlow>, KernelError> {
    let coverage = Coverage { ruleset: ruleset.clone(), carried, guarded: Forwarding::default() };
    let Bypassing { mut flows, own_sockets } = bypassing(kernel, &Arc::new(coverage)).await?;

    flows.retain(|open| open.flow.protocol == TCP && open.is_assured);
    if flows.is_empty() {
        own_sockets?;
    }
    Ok(flows.into_iter().map(|open| open.flow).collect())
}

struct Bypassing {
    flows: Vec<OpenFlow>,
    /// If this is an error, the host's own TCP connections are missing from `flows`.
    own_sockets: Result<(), KernelError>,
}

/// Returns the open flows that this host sends or forwards by plain routing although one of Arctic's routes covers them.
async fn bypassing(kernel: &dyn Kernel, coverage: &Arc<Coverage>) -> Result<Bypassing, KernelError> {
    let ruleset = &coverage.ruleset;
    if ruleset.captures.is_empty() && ruleset.guards.is_empty() {
        return Ok(Bypassing { flows: vec![], own_sockets: Ok(()) });
    }
    let shared = coverage.clone();
    let mut flows = kernel.read_flows(Box::new(move |flow| shared.is_bypassed_by(flow))).await?;
    // A datagram flow can bypass the rules only if it is offloaded or looks like a reply, so all others are skipped.
    flows.retain(|open| open.flow.protocol == TCP || open.is_reversed || coverage.ruleset.has_flowtable);
    if flows.is_empty() {
        return Ok(Bypassing { flows: vec![], own_sockets: Ok(()) });
    }
    let host = kernel.read_host().await?;
    let own: BTreeSet<IpAddr> = host.addresses().collect();
    let has_own = flows.iter().any(|open| own.contains(&open.flow.source));
    let sockets = if has_own { kernel.read_routed_sockets(ruleset.mask).await } else { Ok(BTreeSet::new()) };
    // With br_netfilter, conntrack also lists flows that only cross a bridge, which are no leaks. The rules mark them, except in
    // the capture mode `input`, which captures no TCP from a bridge. In that mode they are recognised here by their source.
    let has_bridges = host.links.values().any(|link| link.is_bridge() && !link.name.starts_with("arctic-"));
    let routed = host.links.values().filter(|link| !link.is_bridge()).flat_map(|link| link.set_addresses());
    let routed: Vec<IpNet> = routed.collect();
    let may_be_bridged = |flow: &TrackedFlow| {
        let is_behind_router = routed.iter().any(|network| overlap(*network, flow.source.into()));
        coverage.ruleset.entry == TcpEntry::Input
            && has_bridges
            && ruleset.bridged.contains(&Family::of(flow.source))
            && !flow.is_masqueraded
            && !is_behind_router
    };
    flows.retain(|OpenFlow { flow, is_reversed, .. }| match flow.ports {
        _ if own.contains(&flow.dest) => false,
        _ if !own.contains(&flow.source) => !may_be_bridged(flow) || coverage.is_guarded(flow),
        Some((port, _)) if flow.protocol == TCP => {
            sockets.as_ref().is_ok_and(|sockets| sockets.contains(&SocketAddr::new(flow.source, port)))
        }
        // This host's own datagrams are never offloaded, so they bypass the rules only if conntrack takes them for replies.
        _ => *is_reversed,
    });
    Ok(Bypassing { flows, own_sockets: sockets.map(drop) })
}

async fn reclaim(kernel: &dyn Kernel, coverage: &Coverage, flows: &[TrackedFlow]) -> Result<(), KernelError> {
    if flows.is_empty() {
        return Ok(());
    }
    let marks: BTreeMap<FlowId, u32> =
        allowed_to_block(|| flows.iter().map(|flow| (id(flow), coverage.mark_for(flow))).collect_map());
    kernel.reclaim_flows(coverage.ruleset.mask, Box::new(move |flow| marks.get(&id(flow)).copied())).await
}

/// Says in a log line or an event that `count` connections were ended.
pub fn describe_escaped(count: u64) -> String {
    if count == 0 {
        // A count of 0 does not prove that nothing escaped, because conntrack tracks no packets while no table needs it. The
        // rules reset such an untracked connection at its next segment.
        return "any connection that opened unencrypted in the meantime is ended".to_owned();
    }
    let connections = if count == 1 { "connection" } else { "connections" };
    format!("ended {count} {connections} that had opened unencrypted in the meantime")
}
