//! Adapts the rules to the host's own routing, its firewall and its uplinks (dataplane.md §8).

mod host_first;

use super::{
    Desired, Reconciler,
    report::log,
    samples::{Gateway, NETWORKS_MAX, Role, Traffic, passing, stranger},
};
use arctic_core::{
    model::{Finding, TcpCapture, shell_word},
    routing::is_default_route,
};
use arctic_host::kernel::{
    Capture, Cause, Exceptions, Family, HostRouting, Kernel, KernelError, OuterPackets, Ruleset, Selector, TcpEntry,
    device_of,
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

impl Desired {
    fn is_default(&self, capture: &Capture) -> bool {
        capture.route.is_some_and(|route| self.default_routes.contains(&(capture.service, route)))
    }

    /// Returns whether a direct route covers all of `source` towards every destination.
    fn is_direct(&self, source: IpNet) -> bool {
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
    routing: HostRouting,
    outer_packets: Vec<OuterPackets>,
    balancer_mask: u32,
    uplinks: BTreeMap<String, Vec<IpAddr>>,
    pub public_addresses: BTreeMap<IpAddr, IpAddr>,
    has_flowtable: bool,
    has_labels: bool,
    can_count: bool,
}

/// The parts of the desired state that decide which [`Surroundings`] matter.
#[derive(Default)]
pub(super) struct SurroundingsQuery {
    pub has_default_routes: bool,
    uplinks: Vec<String>,
    public_addresses: BTreeSet<IpAddr>,
}

impl SurroundingsQuery {
    pub fn of(desired: &Desired) -> Self {
        let (uplinks, public_addresses) = (desired.uplinks.clone(), desired.public_addresses.clone());
        Self { has_default_routes: !desired.default_routes.is_empty(), uplinks, public_addresses }
    }
}

impl Surroundings {
    pub async fn read(kernel: &dyn Kernel, query: &SurroundingsQuery) -> Result<Self, KernelError> {
        let mut found = Self {
            has_flowtable: kernel.has_flowtable().await?,
            has_labels: kernel.has_connection_labels().await?,
            outer_packets: kernel.read_outer_packets().await?,
            ..Self::default()
        };
        if let Some(observer) = kernel.observer() {
            found.can_count = observer.can_count().await?;
        }
        if query.has_default_routes {
            found.routing = kernel.read_host_routing().await?;
        }
        let rules = if query.uplinks.is_empty() { vec![] } else { kernel.read_neighbours().await?.rules };
        found.balancer_mask =
            rules.iter().find_map(|rule| host_first::mwan3_mask(rule.priority, rule.mark, rule.table)).unwrap_or(0);
        if rules.iter().any(|rule| rule.mark.0 != 0) {
            let devices = devices_of(kernel, &query.uplinks).await?;
            let named = kernel.read_host().await?.links.into_values().filter(|link| devices.contains(&link.name));
            found.uplinks =
                named.map(|link| (link.name.clone(), link.set_addresses().map(|net| net.addr()).collect())).collect();
        }
        if !query.public_addresses.is_empty() {
            let (host, way_out) = (kernel.read_host().await?, kernel.default_route().await?);
            let link = way_out.and_then(|route| host.links.get(&route.link));
            let translated = query.public_addresses.iter().filter(|public| host.addresses().all(|own| own != **public));
            let behind = |public: &IpAddr| {
                link?.set_addresses().map(|net| net.addr()).find(|own| own.is_ipv4() == public.is_ipv4())
            };
            found.public_addresses = translated.filter_map(|public| Some((*public, behind(public)?))).collect();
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

pub(super) struct Adapter<'a> {
    pub kernel: &'a dyn Kernel,
    pub desired: &'a Desired,
    pub surroundings: &'a Surroundings,
    pub ruleset: &'a Ruleset,
}

impl Adapter<'_> {
    /// Returns the adapted ruleset, and a finding for each kind of traffic that bypasses the routes without the operator's wish.
    pub async fn adapt(&self) -> (Ruleset, Vec<Finding>) {
        let Surroundings { routing, outer_packets, balancer_mask, uplinks, public_addresses, .. } =
            self.surroundings.clone();
        let mut findings = vec![];
        let mut exceptions = Exceptions {
            list: self.desired.direct_routes.clone(),
            defaults: self.desired.default_routes.clone(),
            ..Exceptions::default()
        };
        exceptions.fail_closed = self.ruleset.guards.iter().map(|guard| guard.service).collect();
        for service in self.desired.failed_open() {
            exceptions.failed.insert(service.id);
            let cause = format!(
                "no target of service {} responds, so new connections to the Internet bypass Arctic",
                service.body.name
            );
            findings.push(Finding::new(
                "route.fail_open",
                cause,
                "Check the target's agent. New connections return to it once it responds.",
            ));
        }
        exceptions.list.extend(exceptions.failed.first().map(|_| (Selector::default(), Cause::TargetDown)));
        if !self.desired.default_routes.is_empty() {
            exceptions.list.extend(host_first::exceptions(self.kernel, &routing, self.desired).await);
            findings.extend(Family::BOTH.into_iter().filter_map(|family| self.bypassing(family)));
            match self.closed_networks().await {
                Ok(closed) => {
                    for (interface, network) in closed {
                        findings.push(closed_interface(&interface, network));
                        let selector =
                            Selector { source: Some(network), interface: Some(interface), ..Selector::default() };
                        exceptions.list.push((selector, Cause::Firewall));
                    }
                }
                Err(e) => {
                    log!(warn, Reconciler::Firewall, "cannot tell whether the firewall lets every network into the tunnel", error = %e)
                }
            }
        }
        let has_tftp_helper = self.ruleset.tunnel.is_some() && self.kernel.has_tftp_helper().await;
        let balancer_mask = balancer_mask & !self.ruleset.mask.bits();
        let ruleset = Ruleset {
            exceptions,
            outer_packets,
            balancer_mask,
            uplinks,
            public_addresses,
            has_tftp_helper,
            has_flowtable: self.surroundings.has_flowtable,
            has_labels: self.surroundings.has_labels,
            can_count: self.surroundings.can_count,
            ..self.ruleset.clone()
        };
        (ruleset, findings)
    }

    /// Returns a finding if the host has Internet access in an address family for which it has no route for everything.
    fn bypassing(&self, family: Family) -> Option<Finding> {
        let (everything, captures) = (family.everything(), &self.ruleset.captures);
        let covers = |c: &Capture| {
            c.dest.is_none_or(is_default_route) && c.dest.or(c.source).is_some_and(|net| everything.contains(&net))
        };
        let is_online = self
            .surroundings
            .routing
            .routes
            .iter()
            .any(|route| route.network == everything && route.next_hop.is_some());
        if !is_online || captures.iter().any(covers) || self.desired.is_direct(everything) {
            return None;
        }
        let other = captures.iter().find(|capture| self.desired.is_default(capture) && capture.ports.is_any())?;
        let name = &self.desired.services.iter().find(|service| service.id == other.service)?.body.name;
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

    /// Returns the networks that the firewall lets out by an uplink but not into the tunnel, with their interfaces.
    async fn closed_networks(&self) -> Result<Vec<(String, IpNet)>, KernelError> {
        let gateway = Gateway::read(self.kernel, self.ruleset.mask).await?;
        let mode = if self.ruleset.entry == TcpEntry::Input { TcpCapture::Input } else { TcpCapture::Forward };
        let (mut networks, mut flows) = (vec![], vec![]);
        for attachment in gateway.with_role(Role::Lan).chain(gateway.with_role(Role::Virtual)) {
            for network in attachment.networks.iter().copied().take(NETWORKS_MAX) {
                let (traffic, from) =
                    (Traffic::between(network, stranger(Family::of(network.addr()))), vec![attachment.id.clone()]);
                let covers = |c: &Capture| {
                    self.desired.is_default(c)
                        && c.dest.is_some_and(|net| net.contains(&traffic.dest))
                        && c.source.is_none_or(|net| net.contains(&network))
                };
                if self.ruleset.captures.iter().any(covers)
                    && !self.desired.is_direct(network)
                    && !gateway.is_own(network)
                {
                    networks.push((attachment.id.1.clone(), network));
                    flows
                        .extend([gateway.connection(&traffic, &from, mode), gateway.plain_connection(&traffic, &from)]);
                }
            }
        }
        flows.iter_mut().flatten().for_each(|need| need.sample.any_port = true);
        let passes = passing(self.kernel, &flows).await?;
        Ok(networks
            .into_iter()
            .zip(passes.chunks(2))
            .filter(|(_, passes)| *passes == [false, true])
            .map(|(closed, _)| closed)
            .collect())
    }
}

fn closed_interface(interface: &str, network: IpNet) -> Finding {
    Finding::new(
        "route.firewall",
        format!(
            "the Internet traffic of {network} bypasses Arctic, because the firewall does not let {interface} into the tunnel"
        ),
        format!(
            "Allow forwarding from {interface} to arctic-tun*. On OpenWrt, add a `config forwarding` with `option dest \
             'arctic'` to /etc/config/firewall. If this is intended, run `arctic routes add --source-cidr {network} --direct`."
        ),
    )
}
