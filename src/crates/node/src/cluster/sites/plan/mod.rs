//! Plans what this host does with the offers of others, and writes the result to the store.

use crate::state::Participant;
use arctic_cluster::{
    license::{EndpointGroup, IP_TUNNEL},
    membership::{self, AutomaticPlan, Barred, Grants, HostRouting, OfferState, PlanOptions, Verdicts},
};
use arctic_core::{
    model::{
        CollectMap, OFFERS_MAX, PeerId, Refused, Rng, Service, ServiceBody, ServiceOptions, ServiceRecord, UnixTime,
        is_inline_service,
    },
    routing::{
        HostNetworks, Offer, OfferFacts, OwnSite, is_default_route, is_part_of, is_private, is_single_address, overlap,
    },
    wire::record::{SiteBody, SiteRecord, kind},
};
use arctic_host::kernel::UplinkFacts;
use arctic_store::{Author, StoreError, Tx, View, default_service_name, mint_service_id};
use inline::InlineServices;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

mod inline;
#[cfg(test)]
mod tests;

pub use inline::addresses_for as inline_addresses_for;
pub(super) use inline::left_out;

/// What the kernel contributes to a plan.
#[derive(Default)]
pub(super) struct Host {
    pub attached: BTreeSet<IpNet>,
    pub addresses: Vec<(u32, IpNet)>,
    /// The addresses that the host's record lists for the other gateway of a pair, and for the sites that follow its master.
    pub shared: Vec<IpNet>,
    /// See [`SiteRecord::routed_addresses`].
    pub routed: Vec<SocketAddr>,
    /// The interfaces without a MAC address, such as those of VPNs.
    pub tunnels: BTreeSet<u32>,
    pub routing: HostRouting,
    /// The members whose next hops `routing` contains, so that their offers can be checked against the kernel's routes.
    pub judged: BTreeSet<PeerId>,
    /// The address at which each member has last proved its key.
    pub proven: BTreeMap<PeerId, Option<IpAddr>>,
    /// The interfaces with their default routes. They are read only on an inline server.
    pub links: Option<Vec<UplinkFacts>>,
    /// See [`arctic_host::inline::InlineStatus::pairings`].
    pub pairings: BTreeMap<IpAddr, IpAddr>,
}

/// What a plan writes besides services.
#[derive(Default, PartialEq)]
pub(super) struct SiteState {
    pub record: SiteRecord,
    pub site: OwnSite,
    /// The networks to hold, or `None` if the offers do not fail closed.
    pub held: Option<BTreeSet<Offer>>,
    /// The local networks that overlap the held ones. They are exempt for as long as they are local.
    pub exempt: Vec<IpNet>,
}

/// What the store contributes to a plan.
#[derive(Default)]
struct Stored<'a> {
    /// The `site` record of every member. A member that never wrote one has the default record.
    records: BTreeMap<PeerId, SiteRecord>,
    /// The members whose record this host lacks. It may still be on its way, so their offers do not count as withdrawn.
    silent: BTreeSet<PeerId>,
    was_downgraded: bool,
    grants: Grants,
    services: &'a [Service],
    /// The number of further services that the license allows.
    spare: usize,
    state: SiteState,
}

pub(super) struct Planned {
    pub services: AutomaticPlan,
    pub barred: BTreeMap<Offer, Barred>,
    pub state: SiteState,
    pub should_apply: bool,
}

pub(super) fn plan(
    view: &View<'_>,
    participant: &Participant,
    host: &Host,
    now: UnixTime,
) -> Result<Planned, StoreError> {
    let (all, license, own) = (view.service_records()?, &participant.entitlement, participant.identity.peer_id);
    let allowed = license.document.max_services() as usize;
    let spare = license.check(EndpointGroup::CreateOrUpdate, false).map_or(0, |()| allowed.saturating_sub(all.len()));
    let surplus =
        if all.len() > allowed { membership::surplus_services(own, &view.services()?, allowed, now) } else { vec![] };
    // Of other hosts' services, only the routes of administrators to restricted members matter.
    let counts = |body: &ServiceBody| {
        body.source_peer_id == own
            || body.targets().any(|peer| peer.is_restricted()) && !body.source_peer_id.is_restricted()
    };
    let services =
        Vec::from_iter(all.iter().map(|s| &s.service).filter(|s| counts(&s.body) && !surplus.contains(&s.id)).cloned());
    let (inline_services, routed): (Vec<_>, Vec<_>) =
        services.iter().cloned().partition(|s| is_inline_service(&s.body));
    let (mut records, mut silent) = (BTreeMap::new(), BTreeSet::new());
    for member in view.trusted_peers()? {
        records.insert(member.peer_id, membership::site_record(view, member.peer_id)?);
        silent.extend(view.own_record(kind::SITE, member.peer_id)?.is_none().then_some(member.peer_id));
    }
    // Detect a downgrade to release 0.2.0, which rewrites the record without `fail_closed` but keeps the held networks.
    let was_downgraded = view.own_record(kind::SITE, own)?.is_some_and(|record| record.body["fail_closed"].is_null());
    let state = SiteState {
        record: membership::site_record(view, own)?,
        site: view.own_site()?,
        held: view.held_networks()?,
        exempt: view.exempt_from_hold()?,
    };
    let stored =
        Stored { records, silent, was_downgraded, grants: membership::grants(view)?, services: &routed, spare, state };
    let mut planned = stored.plan(own, host, now);
    let is_inline = stored.state.record.inline.is_some() && license.document.features().allows(IP_TUNNEL);
    let offers = if is_inline { view.inline_offers(own)? } else { Default::default() };
    let existing = Vec::from_iter(inline_services.into_iter().filter(|s| s.body.source_peer_id == own));
    let inline = InlineServices { own, offers: &offers, existing: &existing, options: stored.state.record.options };
    inline.add_to(&mut planned.services, spare, now);

    let AutomaticPlan { update, delete, .. } = &mut planned.services;
    delete.extend(surplus);
    for Service { id, body, .. } in services.iter().filter(|s| s.body.automatic && s.body.source_peer_id == own) {
        let is_written = delete.contains(id) || update.iter().any(|(updated, _)| updated == id);
        let options = ServiceOptions { lacks_proxy: false, ..membership::stored_options(view, own, *id)? };
        if !is_written && options != stored.state.record.options.for_services() {
            update.push((*id, ServiceBody { updated_at: now, ..body.clone() }));
        }
    }
    // Skip this plan if an offer has arrived from a member whose next hops were not read. Its record triggers another pass.
    let mut offering = stored.records.iter().filter(|(_, record)| !record.site.advertise.is_empty());
    let is_outdated = stored.state.record.site.accept_routes
        && offering.any(|(peer, _)| needs_routing(*peer, own, &stored.grants) && !host.judged.contains(peer));
    planned.should_apply = !is_outdated && (!planned.services.changes_nothing() || planned.state != stored.state);
    Ok(planned)
}

/// Returns the IPv4 `addresses` of the host `own` in the networks that both it and another member offer.
pub(super) fn addresses_in_shared_offers(
    own: PeerId,
    sites: &BTreeMap<PeerId, SiteBody>,
    addresses: &[(u32, IpNet)],
) -> Vec<IpNet> {
    let Some(site) = sites.get(&own) else { return vec![] };
    let is_shared = |offer: &&IpNet| sites.iter().any(|(peer, other)| *peer != own && other.advertise.contains(offer));
    let networks = site.advertise.iter().filter(|offer| offer.addr().is_ipv4() && !is_default_route(**offer));
    let shared = Vec::from_iter(networks.filter(is_shared));

    let addresses = addresses.iter().map(|(_, address)| *address);
    addresses.filter(|own| shared.iter().any(|offer| offer.contains(&own.addr()))).take(OFFERS_MAX).collect()
}

/// Returns the narrow networks that other peers route to the host `own`.
pub(super) fn routed_networks(view: &View<'_>, own: PeerId) -> Result<Vec<IpNet>, StoreError> {
    let services = view.capturing_services()?;
    let incoming = services.iter().filter(|service| service.body.targets().any(|target| target == own));
    let dests = incoming.flat_map(|service| &service.body.routes).filter_map(|route| route.dest_cidr);
    Ok(Vec::from_iter(BTreeSet::from_iter(dests.filter(|dest| !is_default_route(*dest)))))
}

/// Returns one private address of the host for each of `networks` that has any.
pub(super) fn addresses_in(networks: &[IpNet], addresses: &[(u32, IpNet)], port: u16) -> Vec<SocketAddr> {
    const LISTED_MAX: usize = 32;
    let private = Vec::from_iter(addresses.iter().map(|(_, address)| address.addr()).filter(|ip| is_private(*ip)));
    let found = networks.iter().filter_map(|network| private.iter().find(|ip| network.contains(*ip)));
    BTreeSet::from_iter(found).into_iter().take(LISTED_MAX).map(|ip| SocketAddr::new(*ip, port)).collect()
}

impl Stored<'_> {
    fn plan(&self, own: PeerId, host: &Host, now: UnixTime) -> Planned {
        let (Self { grants, services, state: old, .. }, routing) = (self, &host.routing);
        let mut record = old.record.clone();
        record.options.fail_closed |= self.was_downgraded && old.held.is_some();
        let (accepts, fail_closed) = (record.site.accept_routes, record.options.fail_closed);
        let offers = Vec::from_iter(record.site.advertise.iter().copied().filter(|offer| !is_default_route(*offer)));
        let HostRouting { routes, default_hops, .. } = routing;
        let networks = HostNetworks { offers: &offers, addresses: &host.addresses, routes, default_hops };
        record.inside = self.members_inside(host, &networks);
        record.addresses.clone_from(&host.shared);
        record.routed_addresses.clone_from(&host.routed);
        if let Some((settings, links)) = record.inline.as_mut().zip(host.links.as_ref()) {
            settings.addresses = inline::addresses_for(settings, links, &host.pairings);
        }
        let mut site = networks.survey(&old.site.used);

        let mut sites = self.records.iter().map(|(peer, record)| (*peer, record.site.clone())).collect_map();
        for (peer, site) in sites.iter_mut().filter(|(peer, _)| record.inline.is_some() && **peer != own) {
            site.advertise.retain(|offer| !self.records[peer].tunnel_server_offers().contains(offer));
        }
        let (mut protected, mut barred) = Default::default();
        if accepts && fail_closed {
            protected = membership::protected_offers(own, &old.held.clone().unwrap_or_default(), services);
        }
        if accepts {
            barred = membership::barred_offers(own, &sites, grants, services, &protected, routing);
        }
        let mut admitted = sites.clone();
        for (&peer, site) in &mut admitted {
            site.advertise.retain(|&network| !barred.contains_key(&Offer { network, peer }));
        }
        let facts = OfferFacts {
            grants: grants.clone(),
            routed_by: membership::routed_by_administrators(services),
            same_site: self.offers_at_same_site(own, &record, &admitted, &networks),
            uplinks: networks.uplinks(),
            unused: site.unused(),
            neighbours: self.neighbours(own, host),
        };
        let options = PlanOptions { services: record.options, facts };
        let services = options.plan(own, &admitted, services, &host.attached, self.spare, now);

        // Ignore offers from restricted members without a grant, which must not divert traffic from the route to another site.
        let same_site = options.facts.same_site.iter().filter(|offer| !needs_routing(offer.peer, own, grants));
        let offered_here = Vec::from_iter(same_site.map(|offer| offer.network).chain(offers.iter().copied()));
        let taken = services.offers.iter().filter(|(_, state)| **state == OfferState::Taken);
        let taken = BTreeSet::from_iter(taken.map(|(offer, _)| offer.network));
        let behind = networks.behind_own_routers(&protected.iter().map(|o| o.network).chain(taken.clone()).collect());
        let is_covered = |local: &&IpNet| taken.iter().any(|wider| is_part_of(**local, *wider));
        let uplinks = options.facts.uplinks.iter().filter(|uplink| taken.iter().any(|inner| uplink.contains(inner)));
        site.left_out = offered_here.iter().chain(&behind).chain(uplinks).filter(is_covered).copied().collect();
        site.standby = taken.iter().copied().filter(|offer| !fail_closed && networks.can_stand_in(*offer)).collect();

        sites.retain(|peer, _| !self.silent.contains(peer));
        let verdicts =
            Verdicts { sites: &sites, grants, states: &services.offers, barred: &barred, own: offered_here, routing };
        let held = fail_closed.then(|| verdicts.held(&protected));
        let is_held = |network: &IpNet| held.iter().flatten().any(|held| overlap(held.network, *network));
        let exempt = host.attached.iter().copied().chain(behind).filter(is_held).collect();
        Planned { services, barred, state: SiteState { record, site, held, exempt }, should_apply: true }
    }

    /// Returns the addresses that other servers offer in a network in which this server offers its own. A private network on
    /// Ethernet counts only once the peer has connected from there, because another site may use the same numbers.
    fn neighbours(&self, own: PeerId, host: &Host) -> BTreeSet<Offer> {
        let record = &self.state.record;
        let is_offered =
            |address: &IpNet| record.keep_addresses && record.site.advertise.contains(&address.addr().into());
        let is_taken = |offer: Offer| {
            let mut bodies = self.services.iter().map(|s| &s.body).filter(|b| b.automatic && b.source_peer_id == own);
            bodies
                .any(|b| b.target_peer_id == offer.peer && b.routes.iter().any(|r| r.dest_cidr == Some(offer.network)))
        };

        let mut found = BTreeSet::new();
        for (link, attached) in host.addresses.iter().filter(|(_, address)| is_offered(address)) {
            let is_on_link = |ip: IpAddr| host.addresses.iter().any(|(other, net)| other == link && net.contains(&ip));
            for (&peer, other) in &self.records {
                let proven: Option<IpAddr> = host.proven.get(&peer).copied().flatten();
                let is_here =
                    host.tunnels.contains(link) || !is_private(attached.addr()) || proven.is_some_and(is_on_link);
                let inside =
                    other.site.advertise.iter().filter(|net| is_single_address(**net) && attached.contains(*net));
                found
                    .extend(inside.map(|&network| Offer { network, peer }).filter(|offer| is_here || is_taken(*offer)));
            }
        }
        found
    }

    /// Returns the members at the site of this gateway, with their addresses. A member stays listed until it connects from
    /// elsewhere, so that an outage or a connection in the other address family changes nothing.
    fn members_inside(&self, host: &Host, networks: &HostNetworks<'_>) -> BTreeMap<PeerId, IpAddr> {
        let offers = self.records.values().flat_map(|record| record.site.advertise.iter().copied());
        let remote = offers.filter(|offer| !is_single_address(*offer) && !networks.offers.contains(offer));
        let is_inside = networks.is_gateway_of(&remote.collect());
        let address = |member: &PeerId| {
            let (known, seen) =
                (self.state.record.inside.get(member).copied(), host.proven.get(member).copied().flatten());
            let stays = known.filter(|known| seen.is_none_or(|seen| seen.is_ipv4() != known.is_ipv4()));
            Some((*member, stays.or(seen).filter(|ip| is_inside(*ip))?))
        };
        self.records.keys().filter_map(address).collect_map()
    }

    /// Returns the offers made at this host's own site: those of its gateways and, on a gateway, the addresses of its machines.
    fn offers_at_same_site(
        &self,
        own: PeerId,
        record: &SiteRecord,
        admitted: &BTreeMap<PeerId, SiteBody>,
        networks: &HostNetworks<'_>,
    ) -> BTreeSet<Offer> {
        let mut offers = BTreeSet::new();
        for (&peer, SiteBody { advertise, .. }) in admitted {
            let offered =
                advertise.iter().filter(|net| !is_default_route(**net)).map(|&network| Offer { network, peer });
            let is_here = |ip: &IpAddr| networks.is_machine_at(*ip) && offered.clone().any(|o| o.network.contains(ip));
            // When failing closed, ignore a peer's claim to be this host's gateway, which would let traffic leave unencrypted.
            let is_gateway = !record.options.fail_closed && self.records[&peer].inside.get(&own).is_some_and(is_here);
            let address = record.inside.get(&peer).map(|ip| IpNet::from(*ip));
            offers.extend(offered.filter(|offer| is_gateway || Some(offer.network) == address));
        }
        offers
    }
}

/// Returns whether the host `own` compares the offers of `peer` with its kernel's routes.
pub(super) fn needs_routing(peer: PeerId, own: PeerId, grants: &Grants) -> bool {
    peer.is_restricted() && peer != own && !grants.contains_key(&peer)
}

impl Planned {
    pub(crate) fn apply(self, tx: &Tx<'_>, author: &Author, now: UnixTime, rng: &mut Rng) -> Result<(), Refused> {
        if !self.should_apply {
            return Ok(());
        }
        let SiteState { record, site, held, exempt } = self.state;
        tx.set_exempt_from_hold(&exempt)?;
        tx.set_held_networks(held.as_ref())?;
        tx.set_own_site(&site)?;
        // Do not write a record that was recovered from peers, because that could replace a newer version on another peer.
        if !tx.recovered(author.peer_id)?.contains(&author.peer_id.to_string()) {
            tx.put_site(author, &record)?;
        }
        write_services(tx, author, self.services, &record.options.for_services(), now, rng)
    }
}

fn write_services(
    tx: &Tx<'_>,
    author: &Author,
    plan: AutomaticPlan,
    of_site: &ServiceOptions,
    now: UnixTime,
    rng: &mut Rng,
) -> Result<(), Refused> {
    let put = |id, mut body: ServiceBody| {
        let version = tx.own_version()? + 1;
        body.routes.iter_mut().filter(|route| route.version == 0).for_each(|route| route.version = version);
        let lacks_proxy = membership::stored_options(tx, author.peer_id, id)?.lacks_proxy;
        let options = ServiceOptions { lacks_proxy, ..of_site.clone() };
        tx.put_service_record(author, ServiceRecord::new(id, body, options)).map(|record| record.service)
    };
    plan.delete.iter().try_for_each(|id| tx.delete_service(author, *id))?;
    let (mut services, peers) = (tx.services()?.to_vec(), tx.trusted_peers()?);
    for (id, mut body) in plan.update {
        if services.iter().any(|old| old.id == id && old.body.target_peer_id != body.target_peer_id) {
            body.name = default_service_name(&body, &peers, &services);
        }
        services.push(put(id, body)?);
    }
    for body in plan.create {
        let name = default_service_name(&body, &peers, &services);
        let id = mint_service_id(&services, author.peer_id, now, rng)?;
        services.push(put(id, ServiceBody { name, ..body })?);
    }
    Ok(())
}
