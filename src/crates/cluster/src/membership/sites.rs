//! The networks that peers offer, and the automatic services with which an accepting host reaches them (sites.md §1).

use super::LedgerView;
use arctic_core::{
    model::{
        CollectMap, OFFERS_MAX, PeerId, Policy, Ports, ROUTES_PER_SERVICE_MAX, Route, Service, ServiceBody, ServiceId,
        SiteOptions, TARGETS_PER_SERVICE_MAX, UnixTime, default_priority,
    },
    routing::{Declined, Offer, OfferFacts},
    wire::record::{RecordKey, SiteBody, SiteRecord, kind},
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// How long a new service may take to reach the other hosts.
const CREATION_RACE: std::time::Duration = std::time::Duration::from_secs(30);

const _: () = assert!(OFFERS_MAX <= ROUTES_PER_SERVICE_MAX, "one service must hold the offers of its first target");

/// Returns what each trusted peer offers and whether it accepts offers. Peers that never said so are left out.
pub fn sites<L: LedgerView>(ledger: &L) -> Result<BTreeMap<PeerId, SiteBody>, L::Error> {
    let records = ledger.records_of(kind::SITE)?;
    if records.is_empty() {
        return Ok(BTreeMap::new());
    }
    let trusted: BTreeSet<PeerId> = ledger.trusted_peers()?.iter().map(|peer| peer.peer_id).collect();
    let own = records.iter().filter(|r| trusted.contains(&r.key.owner) && r.key.id == r.key.owner.to_string());
    let read = own.filter_map(|record| Some((record.key.owner, record.body_as::<SiteBody>().ok()?)));
    Ok(read.filter(|(_, site)| site.advertise.len() <= OFFERS_MAX).collect_map())
}

pub fn site_record<L: LedgerView>(ledger: &L, peer: PeerId) -> Result<SiteRecord, L::Error> {
    let key = RecordKey { kind: kind::SITE.into(), id: peer.to_string(), owner: peer };
    let record = ledger.record(&key)?.and_then(|record| record.body_as::<SiteRecord>().ok());
    Ok(record.filter(|record| record.site.advertise.len() <= OFFERS_MAX).unwrap_or_default())
}

pub(super) fn offers_of(sites: &BTreeMap<PeerId, SiteBody>) -> impl Iterator<Item = Offer> + '_ {
    sites.iter().flat_map(|(&peer, site)| site.advertise.iter().map(move |&network| Offer { network, peer }))
}

/// Returns the offers for which an automatic service has routes.
pub(super) fn routed_offers(Service { body, .. }: &Service) -> impl Iterator<Item = Offer> + '_ {
    networks_of(body).flat_map(|network| body.targets().map(move |peer| Offer { network, peer }))
}

/// Returns the offers of restricted members that each administrator has routes for.
pub fn routed_by_administrators(services: &[Service]) -> BTreeSet<(PeerId, Offer)> {
    let automatic = services.iter().filter(|s| s.body.automatic && !s.body.source_peer_id.is_restricted());
    let routed = automatic.flat_map(|s| routed_offers(s).map(|offer| (s.body.source_peer_id, offer)));
    routed.filter(|(_, offer)| offer.peer.is_restricted()).collect()
}

/// Returns the new automatic services of `host` that exceed the license's service limit, as happens when several hosts create
/// services at once. All hosts rank the services by id, so they agree on which ones are over the limit.
pub fn surplus_services(host: PeerId, services: &[Service], allowed: usize, now: UnixTime) -> Vec<ServiceId> {
    if services.len() <= allowed {
        return vec![];
    }
    let by_id = services.iter().map(|service| (service.id, &service.body)).collect_map();
    let is_new = |body: &ServiceBody| body.created_at <= now && now.saturating_since(body.created_at) < CREATION_RACE;
    let surplus = by_id.into_iter().skip(allowed);
    surplus
        .filter(|(_, body)| body.automatic && body.source_peer_id == host && is_new(body))
        .map(|(id, _)| id)
        .collect()
}

/// Returns the policy that a peer has published, which other hosts use to explain why that peer refuses traffic.
pub fn published_policy<L: LedgerView>(ledger: &L, peer: PeerId) -> Result<Option<Policy>, L::Error> {
    let key = RecordKey { kind: kind::POLICY.into(), id: peer.to_string(), owner: peer };
    Ok(ledger.record(&key)?.and_then(|record| record.body_as().ok()))
}

/// What a host does with another peer's offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferState {
    Taken,
    /// The host does not accept routes.
    Ignored,
    Declined(Declined),
    /// The offer needs another service, and the license allows none.
    NoService,
    /// The network already has as many targets as a service can have.
    NoTarget,
}

/// The changes that bring a host's automatic services in line with the offers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AutomaticPlan {
    pub offers: BTreeMap<Offer, OfferState>,
    /// The new services, which still need an id and a name.
    pub create: Vec<ServiceBody>,
    pub update: Vec<(ServiceId, ServiceBody)>,
    pub delete: Vec<ServiceId>,
}

impl AutomaticPlan {
    pub fn changes_nothing(&self) -> bool {
        self.create.is_empty() && self.update.is_empty() && self.delete.is_empty()
    }
}

/// Plans one service for each list of peers that offer the same networks. `attached` are the local networks of `host`, and
/// `spare_services` is the number of further services that the license allows.
pub fn plan_automatic_services(
    host: PeerId,
    sites: &BTreeMap<PeerId, SiteBody>,
    services: &[Service],
    attached: &BTreeSet<IpNet>,
    spare_services: usize,
    now: UnixTime,
) -> AutomaticPlan {
    PlanOptions::default().plan(host, sites, services, attached, spare_services, now)
}

#[derive(Debug, Clone, Default)]
pub struct PlanOptions {
    pub services: SiteOptions,
    pub facts: OfferFacts,
}

impl PlanOptions {
    /// Runs [`plan_automatic_services`] with these options.
    pub fn plan(
        &self,
        host: PeerId,
        sites: &BTreeMap<PeerId, SiteBody>,
        services: &[Service],
        attached: &BTreeSet<IpNet>,
        spare_services: usize,
        now: UnixTime,
    ) -> AutomaticPlan {
        let options = self.services;
        let mut unused: Vec<&Service> =
            services.iter().filter(|s| s.body.automatic && s.body.source_peer_id == host).collect();
        let mut plan = AutomaticPlan::default();
        let wanted = wanted_services(host, sites, &unused, attached, &self.facts, &mut plan.offers);

        let update = |service: &Service, targets: &[PeerId], networks: &BTreeSet<IpNet>| {
            let body = options.applied_to(with_routes(&service.body, targets, networks, now));
            (body != service.body).then_some((service.id, ServiceBody { updated_at: now, ..body }))
        };
        // A service is changed rather than replaced where that is possible, so that its flows continue.
        let mut others = Vec::new();
        for (targets, networks) in wanted {
            match unused.iter().position(|service| service.body.targets().eq(targets.iter().copied())) {
                Some(at) => plan.update.extend(update(unused.remove(at), &targets, &networks)),
                None => others.push((targets, networks)),
            }
        }
        others.retain(|(targets, networks)| {
            let at = unused.iter().position(|service| networks_of(&service.body).any(|net| networks.contains(&net)));
            at.map(|at| plan.update.extend(update(unused.remove(at), targets, networks))).is_none()
        });
        plan.delete = unused.iter().map(|service| service.id).collect();
        for (targets, networks) in others {
            if plan.create.len() < spare_services + plan.delete.len() {
                let plain = ServiceBody::plain("", host, targets[0], now);
                let new = options.applied_to(ServiceBody { automatic: true, ..plain });
                plan.create.push(with_routes(&new, &targets, &networks, now));
            } else {
                let offers =
                    networks.iter().flat_map(|&network| targets.iter().map(move |&peer| Offer { network, peer }));
                plan.offers.extend(offers.map(|offer| (offer, OfferState::NoService)));
            }
        }
        plan
    }
}

/// Returns the networks to route, keyed by their targets, and notes the state of each offer in `states`.
fn wanted_services(
    host: PeerId,
    sites: &BTreeMap<PeerId, SiteBody>,
    existing: &[&Service],
    attached: &BTreeSet<IpNet>,
    facts: &OfferFacts,
    states: &mut BTreeMap<Offer, OfferState>,
) -> BTreeMap<Vec<PeerId>, BTreeSet<IpNet>> {
    let (offers, taken) = (offers_of(sites), existing.iter().copied().flat_map(routed_offers));
    let accepts = sites.get(&host).is_some_and(|site| site.accept_routes);
    let mut targets = BTreeMap::<IpNet, Vec<PeerId>>::new();
    for (offer, declined) in facts.judge(Some(host), &offers.collect(), attached, &taken.collect()) {
        let state = match declined {
            _ if !accepts => OfferState::Ignored,
            Some(declined) => OfferState::Declined(declined),
            None if targets.get(&offer.network).is_some_and(|peers| peers.len() >= TARGETS_PER_SERVICE_MAX) => {
                OfferState::NoTarget
            }
            None => {
                targets.entry(offer.network).or_default().push(offer.peer);
                OfferState::Taken
            }
        };
        states.insert(offer, state);
    }
    let mut wanted = BTreeMap::<_, BTreeSet<IpNet>>::new();
    for (network, peers) in targets {
        wanted.entry(peers).or_default().insert(network);
    }
    wanted
}

fn networks_of(body: &ServiceBody) -> impl Iterator<Item = IpNet> + '_ {
    body.routes.iter().filter_map(|route| route.dest_cidr)
}

/// Returns `old` with these targets, and with one route for each network. New routes have version 0 until they are stored.
fn with_routes(old: &ServiceBody, targets: &[PeerId], networks: &BTreeSet<IpNet>, now: UnixTime) -> ServiceBody {
    let mut body = ServiceBody { target_peer_id: targets[0], fallback_peer_ids: targets[1..].to_vec(), ..old.clone() };
    body.routes.retain(|route| route.dest_cidr.is_some_and(|net| networks.contains(&net)));
    for network in networks.difference(&networks_of(old).collect()) {
        let (id, dest_cidr, priority) = (body.next_route_id, Some(*network), default_priority());
        body.routes.push(Route {
            id,
            source_cidr: None,
            dest_cidr,
            ports: Ports::ANY,
            priority,
            version: 0,
            created_at: now,
        });
        body.next_route_id = id.wrapping_add(1);
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u8) -> PeerId {
        PeerId::from_bytes([n; 16])
    }

    /// Plans for peer 0, carries out the plan on `services`, and checks that a second plan would change nothing.
    fn follow(services: &mut Vec<Service>, offers: &[(u8, &str)], spare: usize) -> AutomaticPlan {
        let mut sites = BTreeMap::from([(peer(0), SiteBody { advertise: vec![], accept_routes: true })]);
        for (n, network) in offers {
            sites.entry(peer(*n)).or_default().advertise.push(network.parse().unwrap());
        }
        let plan_for = |services: &[Service], spare| {
            plan_automatic_services(peer(0), &sites, services, &BTreeSet::new(), spare, UnixTime::from_secs(1))
        };
        let plan = plan_for(services, spare);
        services.retain(|service| !plan.delete.contains(&service.id));
        for (id, body) in &plan.update {
            services.iter_mut().find(|service| service.id == *id).unwrap().body = body.clone();
        }
        for body in plan.create.iter().cloned() {
            services.push(Service { id: ServiceId::from_bytes(body.target_peer_id.to_bytes()), version: 1, body });
        }
        assert!(plan_for(services, 0).changes_nothing());
        plan
    }

    #[test]
    fn a_second_host_of_a_network_becomes_the_second_target_of_the_same_service() {
        let mut services = vec![];
        follow(&mut services, &[(1, "10.0.1.0/24")], 9);
        let id = services[0].id;
        for (offers, targets) in
            [(&[(2, "10.0.1.0/24"), (1, "10.0.1.0/24")][..], &[1, 2][..]), (&[(2, "10.0.1.0/24")], &[2])]
        {
            follow(&mut services, offers, 9);
            assert_eq!((services.len(), services[0].id), (1, id));
            assert!(services[0].body.targets().eq(targets.iter().map(|n| peer(*n))));
        }
        assert_eq!(follow(&mut services, &[], 9).delete, [id]);
    }

    #[test]
    fn of_services_that_raced_for_the_last_place_the_later_one_gives_way_while_it_is_new() {
        let mut services = vec![];
        follow(&mut services, &[(1, "10.0.1.0/24"), (2, "10.0.2.0/24")], 2);
        assert_eq!(surplus_services(peer(0), &services, 1, UnixTime::from_secs(2)), [services[1].id]);
        assert_eq!(surplus_services(peer(0), &services, 1, UnixTime::from_secs(60)), []);
    }

    #[test]
    fn an_offer_beyond_the_license_is_reported_and_takes_the_next_free_place() {
        let mut services = vec![];
        let plan = follow(&mut services, &[(1, "10.0.1.0/24"), (1, "fd00:1::/64"), (2, "10.0.2.0/24")], 1);
        assert!(plan.offers.values().eq(&[OfferState::Taken, OfferState::NoService, OfferState::Taken]));
        follow(&mut services, &[(2, "10.0.2.0/24")], 0);
        assert_eq!((services.len(), services[0].body.target_peer_id), (1, peer(2)));
    }
}
