//! Decides which networks stay outside a route for everything (docs/internals/reconciliation.md).
//!
//! A guest is a network that the firewall lets out by an uplink, but not into the tunnel, when the route is added. Afterwards the
//! firewall can end that exemption, but never begin one.

mod list;
mod probe;
mod watcher;

use super::{
    Desired,
    planning::Observed,
    report::Report,
    samples::{Gateway, NETWORKS_MAX, Role, Traffic, passing, stranger},
    source::change_of,
};
use arctic_core::{
    model::{Finding, Findings, TcpCapture},
    routing::is_default_route,
};
use arctic_host::kernel::{Capture, Family, Kernel, KernelError, MarkMask, Ruleset, Selector, TcpEntry};
use arctic_store::{GuestList, Store};
use ipnet::IpNet;
use probe::{Access, Subject};
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::timeout};

/// How long a pass waits for the disk. If the list is not saved by then, the next pass saves it.
const SAVED_WITHIN: Duration = Duration::from_secs(1);

/// A network of clients, and the interface behind which it lies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClientNetwork {
    pub interface: String,
    pub network: IpNet,
}

pub(super) fn client_networks(gateway: &Gateway) -> Vec<ClientNetwork> {
    let mut found = vec![];
    for attachment in gateway.with_role(Role::Lan).chain(gateway.with_role(Role::Virtual)) {
        let networks = attachment.networks.iter().take(NETWORKS_MAX).filter(|network| !gateway.is_own(**network));
        found.extend(networks.map(|&network| ClientNetwork { interface: attachment.id.1.clone(), network }));
    }
    found
}

impl ClientNetwork {
    /// Returns the active route for everything that covers this network, unless a direct route exempts it.
    pub(crate) fn default_route<'a>(&self, desired: &Desired, routes: &'a [Capture]) -> Option<&'a Capture> {
        let covers = |route: &&Capture| {
            desired.is_default(route)
                && route.source.or(route.dest).is_some_and(|source| source.contains(&self.network))
        };
        routes.iter().find(covers).filter(|_| !desired.is_direct(self.network))
    }

    pub(crate) fn selector(&self) -> Selector {
        Selector { source: Some(self.network), interface: Some(self.interface.clone()), ..Selector::default() }
    }

    pub(crate) fn exempt_finding(&self) -> Finding {
        self.finding(&format!("the Internet traffic of {} bypasses Arctic", self.network))
    }

    /// Findings are sorted by their text, so this one comes before those about exempt guests, for which `status` may lack room.
    fn blocked_finding(&self) -> Finding {
        self.finding(&format!("all Internet traffic of {} is blocked", self.network))
    }

    fn finding(&self, effect: &str) -> Finding {
        let Self { interface, network } = self;
        let cause = format!("{effect}, because the firewall does not let {interface} into the tunnel");
        // The command comes first, so that `status` does not wrap it.
        let fix = format!(
            "Run `arctic routes add --source-cidr {network} --direct` if this network is meant to bypass Arctic, unencrypted. \
             Otherwise allow forwarding from {interface} to arctic-tun*, and its established connections in the input \
             chain. On OpenWrt, add a `config forwarding` with `option dest 'arctic'` to /etc/config/firewall."
        );
        Finding::new("route.firewall", cause, fix)
    }
}

pub(super) struct Guests {
    store: Option<Store>,
    /// The list in force, once it has been read from the store.
    list: Option<GuestList>,
    is_saved: bool,
    /// The networks that the watcher probes.
    subjects: watch::Sender<Vec<Subject>>,
    /// The guests that the watcher has found admitted since the last pass.
    admitted: watch::Sender<Vec<ClientNetwork>>,
    admissions: watch::Receiver<Vec<ClientNetwork>>,
}

impl Guests {
    pub(crate) fn new(store: Option<Store>) -> Self {
        let (admitted, admissions) = watch::channel(vec![]);
        Self { store, list: None, is_saved: true, subjects: watch::Sender::default(), admitted, admissions }
    }

    /// Returns the task that probes the firewall after it has changed.
    pub(crate) fn task(&self, kernel: Arc<dyn Kernel>, findings: Findings) -> impl Future<Output = ()> + use<> {
        watcher::run(kernel, self.subjects.subscribe(), self.admitted.clone(), findings)
    }

    /// Waits until the firewall has admitted a guest. This is cancel-safe.
    pub(crate) async fn joined(&mut self) {
        change_of(&mut self.admissions).await;
    }

    /// Decides the guests of new routes, removes those that have joined, and returns the networks that are exempt now.
    pub(crate) async fn settle(
        &mut self,
        kernel: &dyn Kernel,
        observed: &Observed,
        report: &Report,
    ) -> Vec<ClientNetwork> {
        if self.list.is_none() {
            let stored = self.store.as_ref().map_or(Ok(GuestList::default()), |store| store.read(|v| v.guests()));
            self.list =
                stored.inspect_err(|e| report.warn(&format!("cannot read which guest networks are exempt: {e}"))).ok();
        }
        let Some(mut list) = self.list.clone().filter(|_| observed.desired.local.is_some()) else { return vec![] };
        let networks = &observed.surroundings.client_networks;

        self.admitted.send_if_modified(|admitted| {
            for guest in admitted.drain(..) {
                report.info(&format!("the firewall now lets {} on {} into the tunnel", guest.network, guest.interface));
                list::admit(&mut list, &guest, networks);
            }
            false
        });

        let sources = sources_of_default_routes(&observed.desired);
        if sources != list.decided {
            let mut undecided = networks.clone();
            undecided.retain(|client| {
                list::covers(&sources, client.network) && !list::covers(&list.decided, client.network)
            });
            let closed = closed_networks(kernel, observed, undecided, report).await;
            list::decide(&mut list, sources, networks, &closed);
        }

        let exempt = networks.iter().filter(|client| list::exempts(&list, client)).cloned().collect();
        self.save(list, report).await;
        exempt
    }

    async fn save(&mut self, list: GuestList, report: &Report) {
        self.is_saved &= self.list.replace(list.clone()).as_ref() == Some(&list);
        let Some(store) = self.store.as_ref().filter(|_| !self.is_saved) else { return };
        match timeout(SAVED_WITHIN, store.write(move |tx| tx.set_guests(&list))).await {
            Ok(Ok(())) => self.is_saved = true,
            Ok(Err(e)) => report.warn(&format!("cannot save the guest networks yet: {e}")),
            Err(_) => report.debug("the guest networks are not saved yet, because the disk write timed out"),
        }
    }

    /// Tells the watcher which networks the installed routes for everything cover.
    pub(crate) fn follow(&self, observed: &Observed, ruleset: &Ruleset) {
        let subject = |client: &ClientNetwork| {
            let route = client.default_route(&observed.desired, &ruleset.captures)?;
            let is_as_packets = ruleset.tcp_as_packets.contains(&route.service);
            let device = match ruleset.entry {
                TcpEntry::Input if !is_as_packets => None,
                _ => Some(ruleset.tunnel.as_ref()?.device.clone()),
            };
            let is_client = |ip: &_| observed.host.addresses().all(|own| own != *ip);
            // The first address of an IPv6 network is the anycast address of its routers.
            let sender = client.network.hosts().skip(1).chain(client.network.hosts()).find(is_client)?;
            Some(Subject {
                client: client.clone(),
                is_guest: observed.guests.contains(client),
                sender,
                mask: ruleset.mask,
                service: route.mark,
                device,
                is_as_packets,
            })
        };
        let subjects = observed.surroundings.client_networks.iter().filter_map(subject).collect();
        self.subjects.send_if_modified(|known| std::mem::replace(known, subjects) != *known);
    }
}

/// Returns the clients that the routes for everything cover. Inactive routes count, so that a pause decides nothing again.
fn sources_of_default_routes(desired: &Desired) -> Vec<IpNet> {
    let mut sources = vec![];
    for service in &desired.services {
        let defaults =
            service.body.routes.iter().filter(|route| desired.default_routes.contains(&(service.id, route.id)));
        sources.extend(
            defaults.filter_map(|route| route.source_cidr.or(route.dest_cidr.filter(|dest| is_default_route(*dest)))),
        );
    }
    IpNet::aggregate(&sources)
}

/// Returns the networks that the firewall lets out by an uplink but not into the tunnel. After an error there are none, and no
/// second attempt follows, because that could exempt a network that has been carried meanwhile.
async fn closed_networks(
    kernel: &dyn Kernel,
    observed: &Observed,
    networks: Vec<ClientNetwork>,
    report: &Report,
) -> Vec<ClientNetwork> {
    if networks.is_empty() {
        return networks;
    }
    let desired = &observed.desired;
    let has_proxy = desired.default_routes.iter().any(|(service, _)| !desired.tcp_as_packets.contains(service));
    let proxy = has_proxy.then(|| observed.tcp_capture.unwrap_or(TcpCapture::Forward));
    let questions = Vec::from_iter(networks.iter().map(|client| Question { client: client.clone(), proxy }));
    let access = predict(kernel, observed.mask, &questions, true).await.unwrap_or_else(|e| {
        report.warn(&format!("cannot read the firewall, so no guest network is exempt from the new route: {e}"));
        vec![]
    });

    let closed = networks.into_iter().zip(access).filter(|(_, access)| *access == Access::OnlyUplink);
    closed.map(|(client, _)| client).collect()
}

/// A network whose access is in question.
struct Question {
    client: ClientNetwork,
    /// How its TCP reaches the proxy, unless that travels as packets.
    proxy: Option<TcpCapture>,
}

/// Works out from the firewall's rules where each network may go. Unlike a probe, this needs neither the tunnel nor its rules.
async fn predict(
    kernel: &dyn Kernel,
    mask: MarkMask,
    questions: &[Question],
    reads_sets: bool,
) -> Result<Vec<Access>, KernelError> {
    let gateway = Gateway::read(kernel, mask).await?;
    let mut flows = vec![];
    for Question { client: ClientNetwork { interface, network }, proxy } in questions {
        let traffic = Traffic {
            interface: Some(interface.clone()),
            ..Traffic::between(*network, stranger(Family::of(network.addr())))
        };
        let from = gateway.clients_of(&traffic).unwrap_or_default();
        let carried = match proxy {
            Some(mode) => gateway.connection(&traffic, &from, *mode),
            None => gateway.connection_as_packets(&traffic, &from),
        };
        flows.extend([carried, gateway.plain_connection(&traffic, &from)]);
    }
    for need in flows.iter_mut().flatten() {
        need.sample.any_port = true;
        need.sample.reads_sets = reads_sets;
    }

    let passes = passing(kernel, &flows).await?;
    Ok(passes.as_chunks().0.iter().map(|&[tunnel, uplink]| Access::of(tunnel, uplink)).collect())
}
