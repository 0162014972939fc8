//! The `network` reconciler, which manages the MACVLAN interfaces of services whose source is this peer
//! (dataplane.md §5).

use super::{
    desired::{Desired, Skipped, has_transparent_exit, lacks_feature},
    lease::Leases,
    probe::{ProbeRequest, ProbeResult, Probes},
    status::InterfaceFacts,
};
use arctic_core::{
    model::{CollectMap, Finding, Route, Service, ServiceId, interface_name},
    routing::{covers_among_others, network_of},
};
use arctic_host::kernel::{
    DefaultRoute, HostFacts, HostSetting, Interface, InterfaceChange, Kernel, KernelError, Link, MACVLAN, Mac,
};
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// The requirements for one service's interface on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InterfaceSpec {
    pub service: ServiceId,
    /// Whether the service interface should be up. It is kept but set down while the license is suspended or missing,
    /// or while another agent uses this peer's identity.
    pub up: bool,
    pub addresses: BTreeSet<IpNet>,
    /// Whether the service interface gets its address from DHCP.
    pub leases: bool,
}

impl InterfaceSpec {
    /// Returns a `pending` condition that says why the service interface is not ready: it does not exist yet, it is
    /// down, or it has no address yet. Returns `None` if the interface is ready.
    pub(super) fn shortfall(&self, worked: &InterfaceOutcome) -> Option<Skipped> {
        let (reason, message) = match worked.facts.get(&self.service) {
            None => ("NOT_CREATED", "the service's interface has not been created yet"),
            Some(_) if !self.up => (
                "NOT_CARRIED",
                "the service's interface is down, because the license is suspended or missing, or another \
                     agent uses this peer's identity",
            ),
            Some(facts) if facts.ipv4.is_some() || facts.ipv6.is_some() => return None,
            Some(_) if self.leases => {
                ("NO_ADDRESS", "the service's interface has no address yet; waiting for a DHCP lease")
            }
            Some(_) => (
                "NO_ADDRESS",
                "the service's interface has no address yet; checking that no other device uses the \
                     requested address",
            ),
        };
        Some(Skipped::pending(reason, message))
    }
}

/// One step of the plan that brings the service interfaces to their desired state. Steps run in order, and each
/// concerns one interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InterfaceStep {
    /// Removes the service interface with this name.
    Remove(String),
    Set(Interface),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct InterfacePlan {
    pub steps: Vec<InterfaceStep>,
    /// The service interfaces that the host should have after all steps of the plan have run.
    pub wanted: BTreeMap<ServiceId, Interface>,
    pub skipped: BTreeMap<ServiceId, Skipped>,
}

/// Returns the service interfaces that `desired` requires, and the services whose interface the license does not allow.
pub(crate) fn interface_specs(desired: &Desired) -> (Vec<InterfaceSpec>, BTreeMap<ServiceId, Skipped>) {
    let here = |s: &&Service| s.body.requires_interface && Some(s.body.source_peer_id) == desired.local;
    let here = desired.services.iter().filter(here);
    // Interfaces are kept while the license is suspended or missing.
    if desired.data_plane_runs && !desired.features.allows(MACVLAN) {
        let unlicensed = || lacks_feature("the license does not include the feature macvlan".to_owned());
        return (vec![], here.map(|service| (service.id, unlicensed())).collect_map());
    }
    let spec = |service: &Service| {
        let addresses = [service.body.desired_ipv4_cidr, service.body.desired_ipv6_cidr];
        let addresses: BTreeSet<IpNet> = addresses.into_iter().flatten().collect();
        let up = desired.data_plane_runs && !desired.contested;
        InterfaceSpec { service: service.id, up, leases: addresses.is_empty(), addresses }
    };
    (here.map(spec).collect(), BTreeMap::new())
}

/// Plans the steps that change the service interfaces of `host` to match `specs`. `parent` is the `PARENT_INTERFACE`
/// setting, and `default_link` is the index of the link that has the default route.
pub(crate) fn plan_interfaces(
    specs: &[InterfaceSpec],
    host: &HostFacts,
    default_link: Option<u32>,
    parent: Option<&str>,
) -> InterfacePlan {
    let mut plan = InterfacePlan::default();
    let mut taken: BTreeMap<IpNet, ServiceId> = BTreeMap::new();
    for spec in specs {
        match wanted(spec, host, default_link, parent, &taken) {
            Ok(interface) => {
                taken.extend(interface.addresses.iter().map(|net| (host_net(net), spec.service)));
                plan.wanted.insert(spec.service, interface);
            }
            Err(reason) => drop(plan.skipped.insert(spec.service, reason)),
        }
    }
    plan.steps = steps(&plan.wanted, host);
    plan
}

fn steps(wanted: &BTreeMap<ServiceId, Interface>, host: &HostFacts) -> Vec<InterfaceStep> {
    let is_wanted = |link: &Link| wanted.keys().any(|service| link.is_of(*service));
    let stale = host.links.values().filter(|link| link.is_ours() && !is_wanted(link));
    let missing = wanted.values().filter(|wanted| !host.links.values().any(|link| link.holds(wanted)));
    let removed = stale.map(|link| InterfaceStep::Remove(link.name.clone()));
    removed.chain(missing.cloned().map(InterfaceStep::Set)).collect()
}

/// Returns the address of `net` as a single-address network.
fn host_net(net: &IpNet) -> IpNet {
    IpNet::from(net.addr())
}

fn wanted(
    spec: &InterfaceSpec,
    host: &HostFacts,
    default_link: Option<u32>,
    parent: Option<&str>,
    taken: &BTreeMap<IpNet, ServiceId>,
) -> Result<Interface, Skipped> {
    let name = interface_name(spec.service);
    let foreign = |link: &&Link| link.name == name && !link.is_of(spec.service);
    if let Some(link) = host.links.values().find(foreign).filter(|link| !link.is_ours()) {
        let kind = link.kind.as_deref().unwrap_or("a device");
        return Err(Skipped::failed(
            "NAME_TAKEN",
            format!("another device ({kind}) is already named {name}; remove or rename that device"),
        ));
    }
    for net in &spec.addresses {
        let own = |link: &Link| link.is_ours() || link.is_of(spec.service);
        let holds = |link: &&Link| !own(link) && link.addresses.iter().any(|held| held.addr() == net.addr());
        if let Some(link) = host.links.values().find(holds) {
            let message = format!("{} is already assigned to interface {}", net.addr(), link.name);
            return Err(Skipped::failed("ADDRESS_IN_USE", message));
        }
        if let Some(other) = taken.get(&host_net(net)) {
            let message = format!("{} is already assigned to service {other}", net.addr());
            return Err(Skipped::failed("ADDRESS_IN_USE", message));
        }
    }
    let (parent, link) =
        choose_parent(spec, host, default_link, parent).map_err(|m| Skipped::failed("NO_PARENT", m))?;
    let (service, up, addresses) = (spec.service, spec.up, spec.addresses.clone());
    Ok(Interface { service, parent, carrier: link.carrier(parent), mtu: link.mtu, up, addresses })
}

fn choose_parent<'a>(
    spec: &InterfaceSpec,
    host: &'a HostFacts,
    default_link: Option<u32>,
    parent: Option<&str>,
) -> Result<(u32, &'a Link), String> {
    let ethernet = |link: &Link| link.mac.is_some() && !link.is_ours() && !link.is_of(spec.service);
    let suitable = |link: &Link| ethernet(link) && !link.wireless;
    let unfit = |link: &Link| match link.wireless {
        true => "is a Wi-Fi client, which receives frames only for its own MAC address",
        false => "cannot be the parent of a MACVLAN interface",
    };
    if let Some(name) = parent {
        let (index, link) = host
            .links
            .iter()
            .find(|(_, link)| link.name == name)
            .ok_or_else(|| format!("PARENT_INTERFACE={name} is not an interface of this host"))?;
        return if suitable(link) {
            Ok((*index, link))
        } else {
            Err(format!("PARENT_INTERFACE={name} names an interface that {}", unfit(link)))
        };
    }
    let within = |link: &Link, net: &IpNet| {
        let length = |held: &IpNet| held.contains(&net.addr()).then(|| held.prefix_len());
        link.set_addresses().filter_map(|held| length(&held)).max()
    };
    for net in &spec.addresses {
        let holding = host
            .links
            .iter()
            .filter(|(_, link)| suitable(link))
            .filter_map(|(index, link)| Some((within(link, net)?, std::cmp::Reverse(*index), link)));
        if let Some((_, index, link)) = holding.max_by_key(|(length, index, _)| (*length, *index)) {
            return Ok((index.0, link));
        }
    }
    let default = default_link.and_then(|index| Some((index, host.links.get(&index)?)));
    match default {
        Some((index, link)) if suitable(link) => Ok((index, link)),
        Some((_, link)) => Err(format!("{}, which has the default route, {}; {SET_IT}", link.name, unfit(link))),
        None => Err(format!(
            "no interface is on the same network as {}, and there is no default route; {SET_IT}",
            nets(spec)
        )),
    }
}

const SET_IT: &str = "set PARENT_INTERFACE to a suitable interface";

fn nets(spec: &InterfaceSpec) -> String {
    let nets: Vec<String> = spec.addresses.iter().map(IpNet::to_string).collect();
    if nets.is_empty() { "the service".to_owned() } else { nets.join(" or ") }
}

/// The outcome of one reconciliation of the service interfaces.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct InterfaceOutcome {
    /// One log line for each change that the `network` reconciler made.
    pub lines: Vec<String>,
    /// The service interfaces that were restored after something else had changed them.
    pub repaired: Vec<String>,
    pub skipped: BTreeMap<ServiceId, Skipped>,
    pub facts: BTreeMap<ServiceId, InterfaceFacts>,
    /// The local networks of this host that are exempt from a broad service route. For example, a route for 0.0.0.0/0
    /// contains the host's own LAN, but does not capture traffic to it.
    pub own_networks: BTreeSet<IpNet>,
    pub addresses: BTreeSet<IpNet>,
    pub findings: Vec<Finding>,
    /// The first error that the kernel returned while the service interfaces were reconciled.
    pub failure: Option<String>,
}

/// The service interfaces that this agent last applied.
#[derive(Debug, Default)]
pub(crate) struct Network {
    applied: BTreeMap<ServiceId, Interface>,
}

impl Network {
    /// Brings the service interfaces to their desired state. A kernel error for one interface does not block the
    /// others.
    pub(crate) async fn work(
        &mut self,
        kernel: &dyn Kernel,
        leases: &mut Leases,
        probes: &mut Probes,
        desired: &Desired,
        parent: Option<&str>,
    ) -> Result<InterfaceOutcome, KernelError> {
        let (mut specs, unlicensed) = interface_specs(desired);
        for spec in specs.iter_mut().filter(|spec| spec.leases) {
            spec.addresses.extend(leases.address_of(spec.service));
        }
        let host = kernel.read_host().await?;
        // Look up the default route only if it is needed, because a host can have a very large routing table.
        let default_route = match !specs.is_empty() || takes_everything(desired) {
            true => kernel.default_route().await?,
            false => None,
        };
        let mut plan = plan_interfaces(&specs, &host, default_route.map(|route| route.link), parent);
        let mut worked = InterfaceOutcome { skipped: unlicensed, ..InterfaceOutcome::default() };
        worked.addresses = addresses(&host);
        worked.own_networks = own_networks(desired, &host, default_route.and_then(|route| route.gateway));
        worked.skipped.extend(std::mem::take(&mut plan.skipped));
        let requests = requests(&plan, &host, default_route);
        let probe_results = requests.iter().map(|(id, request)| (*id, probes.result(*id, request))).collect_map();
        hold_back(&mut plan, &host, &probe_results);
        let leasing = |spec: &&InterfaceSpec| spec.leases && spec.up && plan.wanted.contains_key(&spec.service);
        let leasing: BTreeSet<ServiceId> = specs.iter().filter(leasing).map(|spec| spec.service).collect();
        leases.keep(&leasing).await;
        for step in &plan.steps {
            self.apply(kernel, step, &plan.wanted, &mut worked).await;
        }
        self.applied.retain(|service, _| plan.wanted.contains_key(service));
        leases.begin(&leasing);
        probes.ask(requests.into_iter().filter(|(id, _)| !worked.skipped.contains_key(id)).collect_map());
        let settings = needed_settings(desired, &plan.wanted, &host);
        for (service, interface) in plan.wanted {
            if !worked.skipped.contains_key(&service) {
                self.applied.insert(service, interface);
            }
        }
        match kernel.set_host_settings(&settings).await {
            Ok(change) => {
                worked.lines.extend(change.set.into_iter().map(|text| format!("set {text}")));
                worked.lines.extend(change.restored.into_iter().map(|text| format!("restored {text}")));
            }
            Err(e) => worked.failure = worked.failure.take().or(Some(e.to_string())),
        }
        let host = if plan.steps.is_empty() { host } else { kernel.read_host().await? };
        worked.facts = self.applied.keys().filter_map(|id| Some((*id, facts(*id, &host)?))).collect_map();
        for (service, probe_result) in probe_results {
            for (address, _) in probe_result.held.iter().filter(|_| leasing.contains(&service)) {
                leases.decline(service, *address);
            }
            if let Some((obstacle, finding)) = obstacle(service, &probe_result, &self.applied, &host) {
                worked.skipped.entry(service).or_insert(obstacle);
                worked.findings.extend(finding);
            }
        }
        Ok(worked)
    }

    async fn apply(
        &mut self,
        kernel: &dyn Kernel,
        step: &InterfaceStep,
        wanted: &BTreeMap<ServiceId, Interface>,
        worked: &mut InterfaceOutcome,
    ) {
        match step {
            InterfaceStep::Remove(name) => match kernel.remove_interface(name).await {
                Ok(()) => worked.lines.push(format!("removed interface {name}")),
                Err(e) => worked.failure = worked.failure.take().or(Some(e.to_string())),
            },
            InterfaceStep::Set(interface) => match kernel.set_interface(interface).await {
                Ok(change) => {
                    let text = describe(interface, change);
                    let before = self.applied.get(&interface.service);
                    if before.is_some() && before == wanted.get(&interface.service) {
                        worked.repaired.push(text.clone());
                    }
                    worked.lines.push(text);
                }
                Err(e) => {
                    worked.skipped.insert(interface.service, Skipped::failed("KERNEL_REFUSED", e.to_string()));
                    worked.failure = worked.failure.take().or(Some(e.to_string()));
                }
            },
        }
    }

    /// Removes every interface that Arctic owns and restores the host settings (`ON_STOP=clear`).
    pub(crate) async fn clear(
        &mut self,
        kernel: &dyn Kernel,
        leases: &mut Leases,
        probes: &mut Probes,
    ) -> Result<(), KernelError> {
        self.applied.clear();
        probes.ask(BTreeMap::new());
        leases.keep(&BTreeSet::new()).await;
        let removed = remove_interfaces(kernel).await;
        removed.and(kernel.set_host_settings(&BTreeSet::new()).await.map(drop))
    }
}

/// Returns whether any service whose source is this peer has a route for all destinations. Such a route also covers
/// this host's default gateway, which must then be looked up and exempted.
fn takes_everything(desired: &Desired) -> bool {
    own_routes(desired).any(|route| route.dest_cidr.is_none_or(|dest| dest.prefix_len() == 0))
}

fn own_routes(desired: &Desired) -> impl Iterator<Item = &Route> {
    desired.services.iter().filter(|s| desired.is_source_of(s)).flat_map(|s| &s.body.routes)
}

/// Returns the local networks of this host that must be exempt from a broad service route. For example, a route for
/// 0.0.0.0/0 contains the host's own LAN, but must not capture traffic to it. A default gateway outside all local
/// networks counts as a local network of one address.
fn own_networks(desired: &Desired, host: &HostFacts, gateway: Option<IpAddr>) -> BTreeSet<IpNet> {
    let mut networks = host.networks();
    networks.extend(gateway.filter(|ip| network_of(&networks, *ip).is_none()).map(IpNet::from));
    let covered = |net: &IpNet| own_routes(desired).any(|r| covers_among_others(r.source_cidr, r.dest_cidr, *net));
    networks.into_iter().filter(covered).collect()
}

/// Returns the addresses of the host's interfaces, each with the length of its network's prefix.
pub(super) fn addresses(host: &HostFacts) -> BTreeSet<IpNet> {
    host.links.values().flat_map(|link| link.set_addresses()).collect()
}

/// Builds a request to probe for address conflicts for each service interface that should be up.
fn requests(
    plan: &InterfacePlan,
    host: &HostFacts,
    default_route: Option<DefaultRoute>,
) -> BTreeMap<ServiceId, ProbeRequest> {
    let request = |wanted: &Interface| {
        let parent = host.links.get(&wanted.parent)?.name.clone();
        let gateway = default_route.filter(|route| route.link == wanted.parent).and_then(|route| route.gateway);
        let addresses = wanted.addresses.iter().map(IpNet::addr).collect();
        Some(ProbeRequest { interface: wanted.name(), parent, addresses, gateway })
    };
    let up = plan.wanted.iter().filter(|(_, wanted)| wanted.up);
    up.filter_map(|(service, wanted)| Some((*service, request(wanted)?))).collect_map()
}

/// Removes from the plan every address of a service interface that a conflict probe has not yet found to be free. An
/// address that the interface already has is kept, unless the probe found another device that uses it.
fn hold_back(plan: &mut InterfacePlan, host: &HostFacts, probe_results: &BTreeMap<ServiceId, ProbeResult>) {
    for (service, wanted) in plan.wanted.iter_mut().filter(|(_, wanted)| wanted.up) {
        let link = host.links.values().find(|link| link.is_of(*service) && link.parent == wanted.carrier);
        let probe_result = probe_results.get(service);
        wanted.addresses.retain(|net| {
            let held = probe_result.is_some_and(|probe_result| probe_result.held.contains_key(&net.addr()));
            let free = probe_result.is_some_and(|probe_result| probe_result.free.contains(&net.addr()));
            free || !held && link.is_some_and(|link| link.addresses.contains(net))
        });
    }
    plan.steps = steps(&plan.wanted, host);
}

/// Returns the condition to report if the probe of a service interface found an address conflict, found that the
/// network allows only one MAC address, or could not run. The first two cases also give a `doctor` finding.
fn obstacle(
    service: ServiceId,
    probe_result: &ProbeResult,
    applied: &BTreeMap<ServiceId, Interface>,
    host: &HostFacts,
) -> Option<(Skipped, Option<Finding>)> {
    let parent = &host.links.get(&applied.get(&service)?.parent)?.name;
    let found = |reason, id, cause: String, fix: String| {
        (Skipped::failed(reason, cause.clone()), Some(Finding::new(id, format!("service {service}: {cause}"), fix)))
    };
    if let Some((address, mac)) = probe_result.held.first_key_value() {
        let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
        let cause = format!("{address} is already used by the device {mac} on the network of {parent}");
        let fix = format!("arctic services update {service} --desired-{family} ADDRESS/LENGTH");
        return Some(found("ADDRESS_IN_USE", "address.in_use", cause, fix));
    }
    if let Some(gateway) = probe_result.one_mac {
        let cause = format!(
            "the network of {parent} allows only one MAC address: {gateway} responds to {parent} but not to \
                 the service's interface"
        );
        let fix = format!(
            "Check that the network of {parent} allows several MAC addresses (VMware: forged transmits, Hyper-V: MAC \
             address spoofing). If it cannot, as in most clouds, use a service without an interface."
        );
        return Some(found("ONE_MAC_ONLY", "network.one_mac", cause, fix));
    }
    let unknown =
        |e: &KernelError| format!("cannot check yet whether another device uses the interface's address: {e}");
    probe_result.failure.as_ref().map(|e| (Skipped::pending("NO_ADDRESS", unknown(e)), None))
}

/// Returns the sysctl settings that this host needs for the service interfaces in `wanted`, for capturing and carrying
/// traffic, and for acting as the target peer of a fully transparent service.
fn needed_settings(
    desired: &Desired,
    wanted: &BTreeMap<ServiceId, Interface>,
    host: &HostFacts,
) -> BTreeSet<HostSetting> {
    let parents = wanted.values().filter(|interface| interface.up).filter_map(|i| host.links.get(&i.parent));
    let mut needed: BTreeSet<_> = parents.map(|link| HostSetting::OwnArpOnly { link: link.name.clone() }).collect();
    if has_transparent_exit(desired) {
        let foreign = host.links.values().filter(|link| link.up && link.name != "lo" && !link.is_ours());
        needed.extend(foreign.map(|link| HostSetting::LooseReversePath { link: link.name.clone() }));
        needed.insert(HostSetting::Forwarding);
    }
    let captures = |s: &Service| Some(s.body.source_peer_id) == desired.local;
    if has_transparent_exit(desired) || desired.data_plane_runs && desired.services.iter().any(captures) {
        needed.insert(HostSetting::UnmarkedReversePath);
    }
    let carries = |s: &Service| captures(s) || Some(s.body.target_peer_id) == desired.local;
    if desired.data_plane_runs && desired.services.iter().any(carries) {
        needed.extend([HostSetting::FewerSacks, HostSetting::PromptSacks, HostSetting::LargeSendBuffers]);
    }
    needed
}

/// Removes every interface that Arctic owns.
pub async fn remove_interfaces(kernel: &dyn Kernel) -> Result<(), KernelError> {
    let host = kernel.read_host().await?;
    let mut result = Ok(());
    for link in host.links.values().filter(|link| link.is_ours()) {
        result = result.and(kernel.remove_interface(&link.name).await);
    }
    result
}

fn describe(interface: &Interface, change: InterfaceChange) -> String {
    let verb = if change == InterfaceChange::Created { "created" } else { "changed" };
    let addresses: Vec<String> = interface.addresses.iter().map(IpNet::to_string).collect();
    let state = if interface.up { "up" } else { "down" };
    let with = if addresses.is_empty() { "no address".to_owned() } else { addresses.join(", ") };
    format!(
        "{verb} interface {} of service {}: {state}, {with}, MAC {}, parent interface index {}",
        interface.name(),
        interface.service,
        interface.mac(),
        interface.parent,
    )
}

fn facts(service: ServiceId, host: &HostFacts) -> Option<InterfaceFacts> {
    let link = host.links.values().find(|link| link.is_of(service))?;
    let first = |v4: bool| link.set_addresses().find(|net| net.addr().is_ipv4() == v4);
    Some(InterfaceFacts { mac: Mac::of_service(service), up: link.up, ipv4: first(true), ipv6: first(false) })
}
