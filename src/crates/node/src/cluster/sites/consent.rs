//! Tells operators about routes to which a host has not agreed (sites.md §2, §4).

use super::Sites;
use arctic_cluster::membership::{published_policy, site_record, stored_options};
use arctic_core::{
    model::{Family, Finding, PeerId, Policy, Ports, Route, RouteKind, Service, same_name, shell_word},
    routing::{Consent, InlineTable, internet, is_default_route, overlap},
};
use arctic_reconcile::is_between_servers;
use arctic_store::{StoreError, View};
use ipnet::IpNet;
use std::collections::BTreeSet;

const ALLOW: &str = "arctic policy allow";
/// The most refused routes of one service that are named.
const NAMED_MAX: usize = 8;

/// Traffic that an `allow` rule could name.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Allowance {
    /// No peer stands for all of them.
    from: Option<PeerId>,
    /// No network stands for the Internet.
    to: Option<IpNet>,
    ports: Ports,
}

impl Allowance {
    fn for_all(to: IpNet) -> Self {
        Self { from: None, to: Some(to).filter(|to| !is_default_route(*to)), ports: Ports::ANY }
    }

    /// A restricted member gets only the Internet from a route for everything.
    fn of_route(from: PeerId, to: IpNet, ports: Ports) -> Self {
        Self { from: Some(from), to: Some(to).filter(|to| !(is_default_route(*to) && from.is_restricted())), ports }
    }

    /// Returns whether an `allow` rule of a policy may match a part of this traffic.
    fn is_partly_in(&self, policy: &Policy, targets_host: bool) -> bool {
        let networks = if self.to.is_some() { self.to.as_slice() } else { internet() };
        policy.rules.iter().filter(|rule| rule.allows).any(|rule| {
            let names_sender = self.from.is_none_or(|from| rule.from.is_empty() || rule.from.contains(&from));
            let mut named = rule.to.iter().filter(|to| !targets_host || rule.applies_to_host(to));
            let names_dest = rule.to.is_empty() || named.any(|to| networks.iter().any(|net| overlap(*to, *net)));
            (names_sender || policy.source_networks(rule).next().is_some()) && names_dest
        })
    }
}

/// A part of a rule, such as `to 10.1.0.0/24`.
#[derive(PartialEq, Eq)]
struct Clause {
    keyword: &'static str,
    value: String,
}

/// A route of which its target would deliver nothing.
struct RefusedRoute {
    dest: IpNet,
    /// The command that allows it on the target, and takes nothing from other routes.
    fix: String,
}

/// Returns a warning for each target of a service that would deliver nothing of one of its routes.
pub fn consent_warnings(view: &View<'_>, service: &Service) -> Result<Vec<String>, StoreError> {
    let mut warnings = vec![];
    for target in service.body.targets() {
        let consent = Consent::of(target, &site_record(view, target)?);
        let Some(RefusedRoute { dest, fix }) = refused_routes_of(view, service, target, &consent)?.into_iter().next()
        else {
            continue;
        };

        // Only the target knows which of its other routes are older than its upgrade, and so must be kept.
        let services = view.capturing_services()?;
        let others = services.iter().filter(|other| other.body.targets().any(|peer| peer == target));
        let mut routes = others.flat_map(|other| other.body.routes.iter().map(move |route| (other, route)));
        let may_have_inherited = published_policy(view, target)?.is_none()
            && routes.any(|(other, route)| {
                let is_unexplained = |to| to != dest && !consent.covers_part_of(other.body.source_peer_id, to);
                !other.body.automatic && dest_of(route).is_some_and(is_unexplained)
            });
        let fix = if may_have_inherited { "arctic doctor" } else { &fix };

        let name = name_of(view, target)?;
        warnings.push(format!("{name} has not agreed to deliver traffic for {dest}; run `{fix}` as root there"));
    }
    Ok(warnings)
}

fn dest_of(route: &Route) -> Option<IpNet> {
    route.dest_cidr.or(route.source_cidr.map(|source| Family::of(source.addr()).everything()))
}

fn refused_routes_of(
    view: &View<'_>,
    Service { body, .. }: &Service,
    target: PeerId,
    consent: &Consent,
) -> Result<Vec<RefusedRoute>, StoreError> {
    let own_policy = published_policy(view, target)?;
    let cluster_policy = view.cluster_policy()?;
    let has_policy = own_policy.is_some() || cluster_policy.is_some() && !consent.obeys_only_root;
    let relayed = relayed_networks(view, target, consent)?;
    let inline = view.inline_settings(target)?.unwrap_or_default();

    let mut refused = vec![];
    for dest in body.routes.iter().filter_map(dest_of) {
        let wanted = Allowance::of_route(body.source_peer_id, dest, Ports::ANY);
        let targets_host = inline.offered().any(|own| dest == IpNet::from(own));
        let is_refused_by =
            |policy: &Option<Policy>| policy.as_ref().is_some_and(|policy| !wanted.is_partly_in(policy, targets_host));
        let is_agreed =
            || consent.covers_part_of(body.source_peer_id, dest) || relayed.iter().any(|offer| overlap(*offer, dest));

        let fix = if is_refused_by(&own_policy) {
            adding(ALLOW, &rules_for(view, &[wanted])?)
        } else if is_refused_by(&cluster_policy) {
            adding(&format!("{ALLOW} --cluster-wide"), &rules_for(view, &[wanted])?)
        } else if !has_policy && !is_agreed() {
            // A first policy replaces the default, so it begins with what the host delivers today.
            creating(&rules_for(view, &[delivered_today(view, target, consent)?, vec![wanted]].concat())?)
        } else {
            continue;
        };
        refused.push(RefusedRoute { dest, fix });
        if refused.len() == NAMED_MAX {
            break;
        }
    }
    Ok(refused)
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

/// Returns what a host without a policy offers, and what else it delivers of the routes that lead to it.
fn delivered_today(view: &View<'_>, host: PeerId, consent: &Consent) -> Result<Vec<Allowance>, StoreError> {
    let mut delivered = Vec::from_iter(consent.offers().iter().copied().map(Allowance::for_all));
    let relayed = relayed_networks(view, host, consent)?;

    for Service { body, .. } in view.capturing_services()?.iter() {
        let from = body.source_peer_id;
        for route in body.routes.iter().filter(|_| body.targets().any(|target| target == host)) {
            let dests = dest_of(route).map_or(Family::BOTH.map(Family::everything).to_vec(), |dest| vec![dest]);
            for dest in dests {
                let ports = route.ports.clone();
                let is_offered =
                    consent.offers().iter().any(|offer| !is_default_route(*offer) && offer.contains(&dest));
                if !is_offered && consent.covers_all_of(from, dest) {
                    delivered.push(Allowance { from: Some(from), to: Some(dest), ports });
                } else if consent.covers_public_part_of(dest) {
                    delivered.push(Allowance { from: Some(from), to: None, ports });
                }

                // A rule that names a restricted member would newly let it through to another site.
                for offer in
                    relayed.iter().filter(|offer| overlap(**offer, dest) && !is_offered && !from.is_restricted())
                {
                    let part = if offer.contains(&dest) { dest } else { *offer };
                    delivered.push(Allowance::of_route(from, part, route.ports.clone()));
                }
            }
        }
    }
    Ok(delivered)
}

/// Returns a warning if this host's first policy leaves out traffic that it has delivered so far.
pub fn first_policy_warning(view: &View<'_>, own: PeerId, policy: &Policy) -> Result<Option<String>, StoreError> {
    let consent = Consent::of(own, &site_record(view, own)?);
    let consent = consent.with_inherited(own, &view.capturing_services()?, &view.inherited(own)?);
    let mut lost = delivered_today(view, own, &consent)?;
    lost.retain(|allowance| !allowance.is_partly_in(policy, false));
    if lost.is_empty() {
        return Ok(None);
    }

    let warning = "a policy replaces this host's offers and earlier routes as the list of what it delivers";
    Ok(Some(format!("{warning}; to keep them, run `{}`", adding(ALLOW, &rules_for(view, &lost)?))))
}

/// Returns the clauses of one rule for each sender and list of ports.
fn rules_for(view: &View<'_>, allowances: &[Allowance]) -> Result<Vec<Vec<Clause>>, StoreError> {
    let mut rules = vec![];
    for Allowance { from, ports, .. } in allowances {
        let alike = allowances.iter().filter(|other| other.from == *from && other.ports == *ports);
        let networks = BTreeSet::from_iter(alike.map(|allowance| allowance.to));
        let words = Vec::from_iter(networks.iter().map(|to| to.map_or("internet".to_owned(), |to| to.to_string())));

        let mut rule = vec![];
        if let Some(peer) = from {
            rule.push(Clause { keyword: "from", value: word_for(view, *peer)? });
        }
        rule.push(Clause { keyword: "to", value: words.join(",") });
        rule.extend((!ports.is_any()).then(|| Clause { keyword: "ports", value: ports.to_string() }));
        if !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    Ok(rules)
}

/// Returns a word that means a peer on every host, and needs no quotes. That is its own name if possible, or else its id.
fn word_for(view: &View<'_>, peer: PeerId) -> Result<String, StoreError> {
    let peers = view.trusted_peers()?;
    let names = || peers.iter().filter_map(|row| Some((row.peer_id, &row.body.as_ref()?.name)));
    let is_usable = |name: &&String| {
        let is_word = name.starts_with(char::is_alphabetic)
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        is_word && !same_name(name, "any") && names().filter(|(_, other)| same_name(name, other)).count() == 1
    };
    let own = names().find(|(id, _)| *id == peer).map(|(_, name)| name);
    Ok(own.filter(is_usable).cloned().unwrap_or_else(|| peer.to_string()))
}

/// Returns the command line that adds rules to a policy. `command` is `policy allow` with its flags.
fn adding(command: &str, rules: &[Vec<Clause>]) -> String {
    let add = |rule: &Vec<Clause>| {
        let flags = String::from_iter(rule.iter().map(|Clause { keyword, value }| format!(" --{keyword} {value}")));
        format!("{command}{flags}")
    };
    Vec::from_iter(rules.iter().map(add)).join(" && ")
}

/// Returns the command that creates a policy. It sets all rules at once, because each alone would reset the others' connections.
fn creating(rules: &[Vec<Clause>]) -> String {
    if rules.len() == 1 {
        return adding(ALLOW, rules);
    }
    let line = |rule: &Vec<Clause>| {
        let clauses = String::from_iter(rule.iter().map(|Clause { keyword, value }| format!(" {keyword} {value}")));
        format!(" 'allow{clauses}'")
    };
    format!(r"printf '%s\n'{} | arctic policy set -", String::from_iter(rules.iter().map(line)))
}

/// Names the routes to this host that carry nothing, because it has not agreed to them.
pub fn refused_routes(view: &View<'_>, own: PeerId) -> Result<Vec<Finding>, StoreError> {
    let limits = view.delivery_limits(own, None)?;
    let has_policy = limits.has_widening_policy(view.policy(own)?.as_ref());
    // Otherwise the service itself has the condition `NOT_AGREED`.
    let is_incoming = |Service { body, .. }: &&Service| {
        !body.automatic
            && body.targets().any(|target| target == own)
            && (has_policy || limits.consent.covers_anything_of(body.source_peer_id))
    };
    let inline = view.inline_table(own, &[])?;
    // The source peer shows the cause too, so it names this host.
    let host = name_of(view, own)?;

    let mut findings = vec![];
    for whole in view.capturing_services()?.iter().filter(is_incoming) {
        // No policy applies to inline traffic.
        let mut service = whole.clone();
        service.body.routes.retain(|route| !is_between_servers(&inline, own, &whole.body, route));

        let mut refused = refused_routes_of(view, &service, own, &limits.consent)?;
        if refused.is_empty() && service.body.target_peer_id == own {
            service.body.routes = parts_for_server(view, &inline, &service)?;
            refused = refused_routes_of(view, &service, own, &limits.consent)?;
        }

        let name = &service.body.name;
        for RefusedRoute { dest, fix } in refused {
            let cause = format!("service {name} routes {dest} to {host}, which has not agreed to deliver there");
            findings.push(Finding::new("route.refused", cause, fix));
        }
    }
    Ok(findings)
}

/// Returns the parts of an inline peer's routes that lead to this server itself. Their refusal cuts the two servers off from
/// each other, even if the rest is delivered. A route that yields is left out, because only its source knows what it spares.
fn parts_for_server(view: &View<'_>, inline: &InlineTable, service: &Service) -> Result<Vec<Route>, StoreError> {
    let Service { id, body, .. } = service;
    if !inline.peers.contains_key(&body.source_peer_id) || body.requires_interface {
        return Ok(vec![]);
    }
    let options = stored_options(view, body.source_peer_id, *id)?;
    let yields = |route: &Route| options.is(route.id, RouteKind::Default) && !body.fail_closed;
    let routes = Vec::from_iter(body.routes.iter().filter(|route| !yields(route)));
    let direct = if body.fail_closed { vec![] } else { direct_networks(view, body.source_peer_id)? };

    let parts = inline.own.iter().flat_map(|own| &own.addresses).filter_map(|own| {
        let overrides = |direct: &IpNet, dest: IpNet| direct.contains(&own.offered) && dest.contains(direct);
        let takes = |dest: IpNet| dest.contains(&own.offered) && !direct.iter().any(|net| overrides(net, dest));
        let route = *routes.iter().find(|route| route.dest_cidr.is_some_and(takes))?;
        Some(Route { dest_cidr: Some(own.offered.into()), ..route.clone() })
    });
    Ok(parts.collect())
}

/// Returns the destinations of those direct routes of a peer that apply to all clients and ports.
fn direct_networks(view: &View<'_>, peer: PeerId) -> Result<Vec<IpNet>, StoreError> {
    let mut networks = vec![];
    for service in view.service_records()?.iter().filter(|service| service.body.source_peer_id == peer) {
        let direct = service.body.routes.iter().filter(|route| service.options.is(route.id, RouteKind::Direct));
        let for_all = direct.filter(|route| route.source_cidr.is_none() && route.ports.is_any());
        networks.extend(for_all.filter_map(|route| route.dest_cidr));
    }
    Ok(networks)
}

fn name_of(view: &View<'_>, peer: PeerId) -> Result<String, StoreError> {
    Ok(view.peer(peer)?.map_or_else(|| peer.to_string(), |row| row.display_name()))
}

impl Sites {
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
