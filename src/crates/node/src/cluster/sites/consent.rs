//! Tells operators about routes to which a host has not agreed (sites.md §2, §4).

use super::Sites;
use arctic_cluster::membership::{published_policy, site_record};
use arctic_core::{
    model::{Family, Finding, PeerId, Policy, Route, Service, shell_word},
    routing::{Consent, is_default_route, overlap},
};
use arctic_store::{StoreError, View};
use ipnet::IpNet;

/// Returns a warning for each target of a service that would deliver nothing of one of its routes.
pub fn consent_warnings(view: &View<'_>, service: &Service) -> Result<Vec<String>, StoreError> {
    let mut warnings = vec![];
    for target in service.body.targets() {
        let consent = Consent::of(target, &site_record(view, target)?);
        let Some(refused) = refused_network(view, service, target, &consent)? else { continue };

        let name = view.peer(target)?.map_or_else(|| target.to_string(), |row| row.display_name());
        let command = allowing([refused].into_iter().chain(consent.networks()));
        warnings.push(format!("{name} has not agreed to deliver traffic for {refused}; run `{command}` as root there"));
    }
    Ok(warnings)
}

/// Returns the destination of a route of which `target` would deliver nothing, unless a policy decides that.
fn refused_network(
    view: &View<'_>,
    Service { body, .. }: &Service,
    target: PeerId,
    consent: &Consent,
) -> Result<Option<IpNet>, StoreError> {
    let follows_cluster = !consent.obeys_only_root && view.cluster_policy()?.is_some();
    if follows_cluster || published_policy(view, target)?.is_some() {
        return Ok(None);
    }

    let relayed = relayed_networks(view, target, consent)?;
    let is_refused = |dest: &IpNet| {
        !consent.covers_part_of(body.source_peer_id, *dest) && !relayed.iter().any(|offer| overlap(*offer, *dest))
    };
    let dest_of =
        |route: &Route| route.dest_cidr.or(route.source_cidr.map(|source| Family::of(source.addr()).everything()));
    Ok(body.routes.iter().filter_map(dest_of).find(is_refused))
}

/// Returns the networks of other sites, to which `host` passes traffic on.
fn relayed_networks(view: &View<'_>, host: PeerId, consent: &Consent) -> Result<Vec<IpNet>, StoreError> {
    let mut offers = vec![];
    for peer in view.trusted_peers()?.iter().filter(|peer| peer.peer_id != host && consent.may_relay()) {
        offers
            .extend(site_record(view, peer.peer_id)?.site.advertise.into_iter().filter(|net| !is_default_route(*net)));
    }
    Ok(offers)
}

/// Returns a warning if this host's first policy leaves out networks to which it has delivered so far.
pub fn first_policy_warning(view: &View<'_>, own: PeerId, policy: &Policy) -> Result<Option<String>, StoreError> {
    let consent = Consent::of(own, &site_record(view, own)?);
    let mut lost = consent.with_inherited(own, &view.capturing_services()?, &view.inherited(own)?).networks();
    let allowing_rules = || policy.rules.iter().filter(|rule| rule.allows);
    lost.retain(|network| {
        !allowing_rules().any(|rule| rule.to.is_empty() || rule.to.iter().any(|to| overlap(*to, *network)))
    });

    let warning = "a policy replaces this host's offers and earlier routes as the list of what it delivers";
    Ok((!lost.is_empty()).then(|| format!("{warning}; to keep them, run `{}`", allowing(lost.into_iter()))))
}

fn allowing(networks: impl Iterator<Item = IpNet>) -> String {
    format!("arctic policy allow --to {}", Vec::from_iter(networks.map(|network| network.to_string())).join(","))
}

impl Sites {
    /// Names the routes to this host that carry nothing, because it has not agreed to them.
    pub(super) fn refused_routes(&self, own: PeerId) -> Result<Vec<Finding>, StoreError> {
        self.store.read(|view| {
            let consent = view.delivery_limits(own, None)?.consent;
            // Otherwise the service itself has the condition `NOT_AGREED`.
            let is_incoming = |Service { body, .. }: &&Service| {
                !body.automatic
                    && body.targets().any(|target| target == own)
                    && consent.covers_anything_of(body.source_peer_id)
            };

            let mut findings = vec![];
            for service in view.capturing_services()?.iter().filter(is_incoming) {
                let Some(refused) = refused_network(view, service, own, &consent)? else { continue };
                let cause = format!(
                    "service {} routes {refused} to this host, which has not agreed to deliver there",
                    service.body.name
                );
                findings.push(Finding::new(
                    "route.refused",
                    cause,
                    allowing([refused].into_iter().chain(consent.networks())),
                ));
            }
            Ok(findings)
        })
    }

    /// Names the routes that other members made before this inline server began to obey only its own root.
    pub(super) fn foreign_routes(&self, own: PeerId) -> Result<Vec<Finding>, StoreError> {
        self.store.read(|view| {
            if !site_record(view, own)?.obeys_only_root() {
                return Ok(vec![]);
            }
            let (inherited, has_policy) = (view.inherited(own)?, view.policy(own)?.is_some());
            let own_clients = view.credentials_at(Some(own))?.into_iter().filter(|(owner, _)| *owner == own);
            let own_actors = Vec::from_iter(own_clients.map(|(_, body)| body.client_id.to_string()));

            let mut findings = vec![];
            for service in view.capturing_services()?.iter().filter(|service| !service.body.automatic) {
                let Some((dest, _)) = inherited.routes_of(service).next() else { continue };
                let (name, dest) = (&service.body.name, dest.map_or("everything".to_owned(), |dest| dest.to_string()));
                let (cause, keep) = match service.body.source_peer_id == own {
                    true if self.was_written_by_another(service, &own_actors) => (
                        format!("another member has made service {name}, which takes this server's traffic for {dest}"),
                        "delete it and add its routes again on this server",
                    ),
                    false if !has_policy => (
                        format!("another member reaches {dest} through this server, by its service {name}"),
                        "allow its networks with `arctic policy allow --to NETWORK`",
                    ),
                    _ => continue,
                };
                let fix = format!(
                    "If you want this route, {keep}. Otherwise run `arctic services delete {}`.",
                    shell_word(name)
                );
                findings.push(Finding::new("route.foreign", cause, fix));
            }
            Ok(findings)
        })
    }

    fn was_written_by_another(&self, service: &Service, own_actors: &[String]) -> bool {
        let id = service.id.to_string();
        self.audit.history().kept().iter().map(|kept| &kept.entry).any(|entry| {
            let is_own = entry.actor == "recovery" || own_actors.contains(&entry.actor);
            entry.object.contains(&id) && entry.result == "ok" && !is_own
        })
    }
}
