//! Plans what this host does with the offers of others, and writes the result to the store.

use crate::{
    node::state::Participant,
    store::{Author, StoreError, Tx, View, default_service_name, mint_service_id},
};
use arctic_cluster::{
    license::EndpointGroup,
    membership::{self, AutomaticPlan, Barred, Grants, HostRouting, PlanOptions, Verdicts},
};
use arctic_core::{
    model::{PeerId, Refused, Rng, ServiceBody, UnixTime},
    routing::{Offer, overlap},
    wire::record::{SiteRecord, kind},
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};

/// What the kernel contributes to a plan.
pub(super) struct Host {
    pub attached: BTreeSet<IpNet>,
    pub routing: HostRouting,
    /// The members for which `routing` was read.
    pub judged: BTreeSet<PeerId>,
}

pub(super) struct Planned {
    pub services: AutomaticPlan,
    pub barred: BTreeMap<Offer, Barred>,
    /// The networks to hold, or `None` if the offers do not fail closed.
    pub held: Option<BTreeSet<Offer>>,
    /// The attached networks that overlap the held ones. They are exempt for as long as they are attached.
    pub exempt: Vec<IpNet>,
    pub should_apply: bool,
}

pub(super) fn plan(
    view: &View<'_>,
    participant: &Participant,
    host: &Host,
    now: UnixTime,
) -> Result<Planned, StoreError> {
    let (services, license, own) = (view.services()?, &participant.entitlement, participant.identity.peer_id);
    let allowed = license.check(EndpointGroup::CreateOrUpdate, false).map_or(0, |()| license.document.max_services());
    let spare = (allowed as usize).saturating_sub(services.len());
    let (mut sites, grants, record) =
        (membership::sites(view)?, membership::grants(view)?, membership::site_record(view, own)?);
    let (accepts, was_held) = (record.site.accept_routes, view.held_networks()?);
    // Release 0.2.0 drops the option from the record when it writes that, but it leaves the held networks alone.
    let fail_closed = record.fail_closed || was_held.is_some();
    // A record that has arrived since the kernel was read causes another pass.
    let is_outdated =
        accepts && sites.keys().any(|peer| needs_routing(*peer, own, &grants) && !host.judged.contains(peer));
    view.trusted_peers()?.iter().for_each(|member| _ = sites.entry(member.peer_id).or_default());

    let (mut protected, mut barred) = Default::default();
    if accepts && fail_closed {
        protected = membership::protected_offers(own, &was_held.clone().unwrap_or_default(), &services);
    }
    if accepts {
        barred = membership::barred_offers(own, &sites, &grants, &services, &protected, &host.routing);
    }
    let mut admitted = sites.clone();
    for (&peer, site) in &mut admitted {
        site.advertise.retain(|&network| !barred.contains_key(&Offer { network, peer }));
    }
    let options = PlanOptions { fail_closed, granted: grants.keys().copied().collect() };
    let services = options.plan(own, &admitted, &services, &host.attached, spare, now);

    let verdicts = Verdicts {
        sites: &sites,
        grants: &grants,
        states: &services.offers,
        barred: &barred,
        own: record.site.advertise.clone(),
        routing: &host.routing,
    };
    let held = fail_closed.then(|| verdicts.held(&protected));
    let is_held = |network: &IpNet| held.iter().flatten().any(|held| overlap(held.network, *network));
    let exempt: Vec<IpNet> = host.attached.iter().copied().filter(is_held).collect();
    let has_changes = !services.changes_nothing()
        || held != was_held
        || exempt != view.exempt_from_hold()?
        || fail_closed != record.fail_closed;
    Ok(Planned { services, barred, held, exempt, should_apply: has_changes && !is_outdated })
}

/// Returns whether the host `own` compares the offers of `peer` with its kernel's routes.
pub(super) fn needs_routing(peer: PeerId, own: PeerId, grants: &Grants) -> bool {
    peer.is_restricted() && peer != own && !grants.contains_key(&peer)
}

impl Planned {
    pub fn apply(self, tx: &Tx<'_>, author: &Author, now: UnixTime, rng: &mut Rng) -> Result<(), Refused> {
        if !self.should_apply {
            return Ok(());
        }
        if self.exempt != tx.exempt_from_hold()? {
            tx.set_exempt_from_hold(&self.exempt)?;
        }
        if let Some(held) = &self.held {
            tx.set_held_networks(Some(held))?;
            let record = membership::site_record(&**tx, author.peer_id)?;
            if !record.fail_closed {
                tx.put_own(
                    author,
                    kind::SITE,
                    &author.peer_id.to_string(),
                    &SiteRecord { fail_closed: true, ..record },
                )?;
            }
        }
        write_services(tx, author, self.services, now, rng)
    }
}

fn write_services(
    tx: &Tx<'_>,
    author: &Author,
    plan: AutomaticPlan,
    now: UnixTime,
    rng: &mut Rng,
) -> Result<(), Refused> {
    let put = |id, mut body: ServiceBody| {
        let version = tx.own_version()? + 1;
        body.routes.iter_mut().filter(|route| route.version == 0).for_each(|route| route.version = version);
        tx.put_service(author, id, &body)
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
