//! Adapts the rules to the host's own routing, its firewall and its uplinks (dataplane.md §8).

mod host_first;

pub(super) use host_first::read_ways_out;
pub use host_first::yields_to_endpoint;

use super::{
    Desired, RouteSet,
    guests::{self, ClientNetwork},
    planning::Observed,
    samples::Gateway,
    strangers,
};
use arctic_core::{
    model::{CollectMap, Finding, shell_word},
    routing::is_default_route,
};
use arctic_host::kernel::{
    Capture, Cause, ClosedUplink, Exceptions, Family, HostRouting, Kernel, KernelError, MarkMask, OuterPackets,
    PublicUplink, Selector, device_of,
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

impl Desired {
    pub(super) fn is_default(&self, capture: &Capture) -> bool {
        capture.route.is_some_and(|route| self.default_routes.contains(&(capture.service, route)))
    }

    /// Returns whether a direct route covers all of `source` towards every destination.
    pub(super) fn is_direct(&self, source: IpNet) -> bool {
        let everything = Family::of(source.addr()).everything();
        self.direct_routes.iter().any(|(direct, _)| {
            direct.ports.is_any()
                && direct.source.is_none_or(|net| net.contains(&source))
                && direct.dest.is_none_or(|net| net == everything)
        })
    }
}

/// The facts about the host that must be polled, because the kernel announces no changes. Only those that are needed are read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Surroundings {
    pub routing: HostRouting,
    pub client_networks: Vec<ClientNetwork>,
    pub outer_packets: Vec<OuterPackets>,
    pub balancer_mask: u32,
    pub uplinks: BTreeMap<String, Vec<IpAddr>>,
    pub public_addresses: BTreeMap<IpAddr, IpAddr>,
    pub has_flowtable: bool,
    pub has_rerouting_chain: bool,
    pub public_uplinks: Vec<PublicUplink>,
    pub closed_uplinks: Vec<ClosedUplink>,
    /// The families for which Arctic has turned forwarding on.
    pub forwarded: BTreeSet<Family>,
}

/// The parts of the desired state that decide which [`Surroundings`] matter.
#[derive(Default)]
pub(super) struct SurroundingsQuery {
    pub has_default_routes: bool,
    /// The networks that the host offers, if it has any service with a route.
    offers: Option<Vec<IpNet>>,
    uplinks: Vec<String>,
    public_addresses: BTreeSet<IpAddr>,
}

impl SurroundingsQuery {
    pub(crate) fn of(desired: &Desired) -> Self {
        let (uplinks, public_addresses) = (desired.uplinks.clone(), desired.public_addresses.clone());
        let offers = desired.is_routing().then(|| desired.limits.consent.offers().to_vec());
        Self { has_default_routes: !desired.default_routes.is_empty(), offers, uplinks, public_addresses }
    }
}

impl Surroundings {
    pub(crate) async fn read(kernel: &dyn Kernel, query: &SurroundingsQuery) -> Result<Self, KernelError> {
        let mut found = Self {
            has_flowtable: kernel.has_flowtable().await?,
            outer_packets: kernel.read_outer_packets().await?,
            ..Self::default()
        };
        let forwarding = kernel.read_ip_forwarding().await?;
        if query.offers.is_some() || !forwarding.turned_on.is_empty() {
            let gateway = Gateway::read(kernel, MarkMask::default()).await?;
            found.public_uplinks = strangers::public_uplinks(&gateway, query.offers.as_deref().unwrap_or_default());
            found.closed_uplinks = strangers::closed_uplinks(&gateway, &forwarding);
            found.forwarded = forwarding.turned_on;
            found.has_rerouting_chain = kernel.has_rerouting_chain().await?;
            if query.has_default_routes {
                found.routing = kernel.read_host_routing().await?;
                found.client_networks = guests::client_networks(&gateway);
            }
        }
        let rules = if query.uplinks.is_empty() { vec![] } else { kernel.read_neighbours().await?.rules };
        found.balancer_mask =
            rules.iter().find_map(|rule| host_first::mwan3_mask(rule.priority, rule.mark, rule.table)).unwrap_or(0);
        if rules.iter().any(|rule| rule.mark.0 != 0) {
            let devices = devices_of(kernel, &query.uplinks).await?;
            let named = kernel.read_host().await?.links.into_values().filter(|link| devices.contains(&link.name));
            found.uplinks = named
                .map(|link| (link.name.clone(), link.set_addresses().map(|net| net.addr()).collect()))
                .collect_map();
        }
        if !query.public_addresses.is_empty() {
            let (host, way_out) = (kernel.read_host().await?, kernel.default_route().await?);
            let link = way_out.and_then(|route| host.links.get(&route.link));
            let translated = query.public_addresses.iter().filter(|public| host.addresses().all(|own| own != **public));
            let behind = |public: &IpAddr| {
                link?.set_addresses().map(|net| net.addr()).find(|own| own.is_ipv4() == public.is_ipv4())
            };
            found.public_addresses = translated.filter_map(|public| Some((*public, behind(public)?))).collect_map();
        }
        Ok(found)
    }
}

/// Replaces OpenWrt's logical names with those of their devices. While netifd does not respond, the names stay as they are.
async fn devices_of(kernel: &dyn Kernel, uplinks: &[String]) -> Result<Vec<String>, KernelError> {
    let logical = kernel.read_logical_interfaces().await.unwrap_or_default();
    if logical.is_empty() {
        return Ok(uplinks.to_vec());
    }
    let devices = kernel.read_uplinks().await?;
    Ok(uplinks.iter().filter_map(|name| Some(device_of(name, &devices, &logical)?.link.name.clone())).collect())
}

/// Returns the exceptions to the routes, and a finding for each kind of traffic that bypasses them without the operator's wish.
pub(super) fn exceptions(routes: &RouteSet, observed: &Observed) -> (Exceptions, Vec<Finding>) {
    let Observed { desired, surroundings, .. } = observed;
    let mut exceptions = Exceptions {
        list: desired.direct_routes.clone(),
        defaults: desired.default_routes.clone(),
        failed: desired.failed_open().map(|service| service.id).collect(),
        fail_closed: routes.guards.iter().map(|guard| guard.service).collect(),
    };
    exceptions.list.extend(exceptions.failed.first().map(|_| (Selector::default(), Cause::TargetDown)));
    let mut findings = Vec::from_iter(desired.failed_open().map(|service| failed_open(&service.body.name)));

    if !desired.default_routes.is_empty() {
        exceptions.list.extend(host_first::exceptions(&surroundings.routing, &observed.ways_out, desired));
        for family in Family::BOTH {
            findings.extend(bypassing(desired, &surroundings.routing, &routes.captures, family));
        }
    }
    for guest in observed.guests.iter().filter(|guest| guest.default_route(desired, &routes.captures).is_some()) {
        exceptions.list.push((guest.selector(), Cause::Firewall));
        findings.push(guest.exempt_finding());
    }

    (exceptions, findings)
}

fn failed_open(service: &str) -> Finding {
    Finding::new(
        "route.fail_open",
        format!("no target of service {service} responds, so new connections to the Internet bypass Arctic"),
        "Check the target's agent. New connections return to it once it responds.",
    )
}

/// Returns a finding if the host has Internet access in an address family for which it has no route for everything.
fn bypassing(desired: &Desired, routing: &HostRouting, captures: &[Capture], family: Family) -> Option<Finding> {
    let everything = family.everything();
    let covers = |c: &Capture| {
        c.dest.is_none_or(is_default_route) && c.dest.or(c.source).is_some_and(|net| everything.contains(&net))
    };
    let is_online = routing.routes.iter().any(|route| route.network == everything && route.next_hop.is_some());
    if !is_online || captures.iter().any(covers) || desired.is_direct(everything) {
        return None;
    }
    let other = captures.iter().find(|capture| desired.is_default(capture) && capture.ports.is_any())?;
    let name = &desired.services.iter().find(|service| service.id == other.service)?.body.name;
    let cause = format!(
        "{} bypasses service {name}, whose route for everything covers only the other address family",
        family.name()
    );
    Some(Finding::new(
        "route.family",
        cause,
        format!(
            "Run `arctic routes add {everything} --service {}`. If this is intended, add --direct.",
            shell_word(name)
        ),
    ))
}
