//! The first part of a pass, which reads the store, the engines and the kernel.

use super::Reconcile;
use crate::{
    Desired, Source,
    adaptation::{Surroundings, SurroundingsQuery, read_ways_out},
    capture::Situation,
    features::Needs,
    read_plain_routes, tcp_entry,
};
use arctic_core::{model::DeliveryMode, routing::SiteMap};
use arctic_host::{env::TunnelState, kernel::KernelError};
use arctic_store::StoreError;

impl<S: Source> Reconcile<S> {
    /// Reads the desired state and the site map. The map stays empty unless a policy, a restricted member, kept client addresses
    /// or a delivery needs it, so that hosts which do not use it run no pass when an address changes.
    pub(super) fn read_source(&mut self) -> Result<(Desired, SiteMap), StoreError> {
        let desired = self.source.desired()?;
        let keeping = self.source.keeps_addresses_in()?;
        let has_routes = desired.services.iter().any(|service| desired.is_source_of(service));
        let idle = keeping.iter().filter(|networks| networks.is_empty() && !has_routes).map(|_| {
            let cause = "this host keeps no client addresses, because it has no route back to any client";
            let fix = "Add a route to the clients. A gateway must instead both offer its network and accept routes.";
            arctic_core::model::Finding::new("route.return", cause, fix)
        });
        self.settings.findings.set("kept addresses", idle.collect());
        let needs_other_sites = desired.policy.is_some()
            || keeping.is_some()
            || desired.limits != Default::default()
            || desired.peers.keys().any(|peer| peer.is_restricted());
        let is_target = desired.services.iter().any(|service| !desired.is_source_of(service));
        if !needs_other_sites && !is_target && !self.must_ask_firewall() {
            return Ok((desired, SiteMap::default()));
        }
        let mut sites = if needs_other_sites { self.source.sites()? } else { SiteMap::default() };
        sites.limits = desired.limits.clone();
        sites.keeps_for_host = keeping.is_some();
        sites.keep_addresses_in(keeping.unwrap_or_default());
        self.addresses.iter().for_each(|address| sites.insert_address(*address));
        Ok((desired, sites))
    }

    /// Returns whether no reconciler pass is needed, because the last pass succeeded and the desired state has not
    /// changed since, apart from the store's revision. If so, also reports the new revision as applied. Most commits
    /// change only unrelated data, such as the status of peers.
    pub(super) fn is_settled(&mut self) -> bool {
        let Ok((now, sites)) = self.read_source() else { return false };
        let settled = &self.observed.desired;
        let revision = now.revision;
        let own_networks = &self.own_networks | &now.own_networks;
        let same = self.has_succeeded
            && Desired { revision: settled.revision, own_networks, ..now } == *settled
            && sites == self.observed.sites
            && self.source.tcp_capture() == self.observed.tcp_capture
            && self.must_ask_firewall() == self.observed.asks_firewall;
        if same {
            self.settings.status.send_modify(|s| s.applied_revision = revision);
        }
        same
    }

    /// Brings `self.observed` up to date. What cannot be read keeps its last value, so the pass can go on after an error.
    pub(super) async fn observe(&mut self, mut desired: Desired, sites: SiteMap) -> Result<(), KernelError> {
        desired.own_networks.extend(&self.own_networks);
        let host = self.observe_host(desired, sites).await;
        self.observe_engines();
        self.settle_modes().await;
        self.observed.guests = self.guests.settle(&*self.kernel, &self.observed, &self.reports.firewall).await;
        host.and(self.observe_features().await)
    }

    /// Reads what `desired` needs to know about the host, and only then makes it the observed state.
    pub(super) async fn observe_host(&mut self, desired: Desired, sites: SiteMap) -> Result<(), KernelError> {
        let kernel = &*self.kernel.clone();
        let query = SurroundingsQuery::of(&desired);
        let (before, host_before) = (self.observed.desired.clone(), self.observed.host.clone());

        match self.following_targets(Surroundings::read(kernel, &query)).await {
            Ok(found) => self.observed.surroundings = found,
            Err(e) => self.reports.firewall.warn(&e.to_string()),
        }
        if query.has_default_routes {
            self.observed.ways_out = read_ways_out(kernel, &self.observed.surroundings.routing, &desired).await;
        }
        let neighbours = self.following_targets(kernel.read_neighbours()).await;
        let neighbours = neighbours.map(|found| self.observed.neighbours = found);
        let host = self.following_targets(kernel.read_host()).await.map(|found| self.observed.host = found);

        let has_new_addresses = self.observed.host != host_before;
        self.route_changes.take_if(|_| has_new_addresses || !desired.has_narrow_routes());
        let routes = if desired.has_narrow_routes() { self.read_plain_routes().await.map(drop) } else { Ok(()) };

        let has_new_targets = self.observed.desired != before;
        self.observed.desired = if has_new_targets { desired.with_targets_of(&self.observed.desired) } else { desired };
        self.observed.sites = sites;
        neighbours.and(host).and(routes)
    }

    /// Reads the kernel's routes if they have changed, and returns whether that matters.
    async fn read_plain_routes(&mut self) -> Result<bool, KernelError> {
        if self.route_changes.as_ref().is_some_and(|changes| !changes.has_changed().unwrap_or(false)) {
            return Ok(false);
        }

        let (kernel, changes) = (self.kernel.clone(), self.kernel.route_changes());
        let found = self.following_targets(read_plain_routes(&*kernel)).await?;
        self.route_changes = Some(changes);
        Ok(std::mem::replace(&mut self.observed.plain_routes, found) != self.observed.plain_routes)
    }

    /// The caller must run a pass if this returns true.
    pub(super) async fn has_new_plain_routes(&mut self) -> bool {
        self.observed.desired.has_narrow_routes() && self.read_plain_routes().await.unwrap_or(false)
    }

    fn observe_engines(&mut self) {
        let observed = &mut self.observed;
        observed.engines = self.engines.borrow().clone();
        observed.engine_answers = *self.settings.engine_answers.borrow();
        observed.tunnel = self.settings.tunnel.borrow_and_update().clone();
        self.was_tunnel_ready = match observed.tunnel {
            TunnelState::Off => false,
            TunnelState::Ready { .. } => true,
            TunnelState::Failed(_) => self.was_tunnel_ready,
        };
        observed.device = tcp_entry::device(&observed.host, &observed.tunnel, self.was_tunnel_ready);
    }

    /// Reads the capture and delivery modes, and chooses them first if the store has none.
    async fn settle_modes(&mut self) {
        if let Some(capture) = &self.capture {
            let host = Situation {
                kernel: &*self.kernel,
                mask: self.settings.mask,
                desired: &self.observed.desired,
                tunnel: &self.observed.tunnel,
                has_device: self.observed.device.is_some(),
                was_member: self.settings.awaits_engines,
            };
            capture.settle(host, &self.reports.firewall).await;
        }
        self.observed.tcp_capture = self.source.tcp_capture();
        self.observed.asks_firewall = self.must_ask_firewall();
    }

    pub(super) async fn observe_features(&mut self) -> Result<(), KernelError> {
        let desired = &self.observed.desired;
        let is_source = desired.services.iter().any(|service| desired.is_source_of(service));
        let is_target =
            desired.services.iter().any(|service| service.body.targets().any(|peer| Some(peer) == desired.local));

        let needs = Needs {
            tunnel: self.observed.device.is_some() && (is_source || is_target),
            delivery: self.observed.asks_firewall && is_target,
            replay: self.observed.sites.keeps_for_host && is_source,
        };
        self.observed.features.update(&*self.kernel, &self.observed.neighbours.lacks, needs).await
    }

    /// Returns whether the delivery mode is `forward`. If the store cannot be read, the last value holds.
    pub(super) fn must_ask_firewall(&self) -> bool {
        let mode = self.capture.as_ref().map_or(Ok(None), |setting| setting.delivery());
        mode.map_or(self.observed.asks_firewall, |mode| mode == Some(DeliveryMode::Forward))
    }

    /// Returns whether the rules still suit the facts about the host that must be polled.
    pub(super) async fn fits(&mut self) -> bool {
        let kernel = self.kernel.clone();
        let query = SurroundingsQuery::of(&self.observed.desired);
        let surroundings = self.following_targets(Surroundings::read(&*kernel, &query)).await;
        if surroundings.is_ok_and(|found| found != self.observed.surroundings) || self.has_new_plain_routes().await {
            return false;
        }
        let fits = self.firewall.fits(&*self.kernel).await;
        fits.inspect_err(|e| self.reports.firewall.debug(&e.to_string())).unwrap_or(true)
    }
}
