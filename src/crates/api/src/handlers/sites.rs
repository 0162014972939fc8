//! The networks that peers offer, how this agent accepts them, and the grants of restricted members (sites.md).

use super::{
    host_offers::HostOffers,
    inline::{self, InlineChange},
    policy::annotate_sites,
    services::with_notices,
};
use crate::{
    answer::{ApiAnswer, ApiResult, invalid, texts},
    request::Request,
    transaction,
};
use arctic_api_types::{
    requests::{self, SetGrant, UpdateSite},
    responses::{self, Site, SiteList},
};
use arctic_cluster::membership::{self, Grants, published_policy};
use arctic_core::{
    model::{Code, Refused, ServiceBody, SiteOptions, Transport},
    routing::{Offer, is_default_route, overlap},
    wire::record::{SiteBody, SiteRecord},
};
use arctic_reconcile::is_between_servers;
use arctic_store::{PeerRow, StoreError, View};
use ipnet::IpNet;

pub(crate) async fn list(r: Request) -> ApiResult {
    let mut sites: Vec<Site> = r.node().store().read::<_, StoreError>(|v| {
        let grants = membership::grants(v)?;
        v.trusted_peers()?.iter().map(|peer| described(v, peer, &grants)).collect()
    })?;
    let manual = manual_routes(&r)?;
    let manual_service =
        |network| manual.iter().find(|(routed, _)| overlap(*routed, network)).map(|(_, name)| name.clone());
    let offers = r.node().cluster().sites.offers().await?.into_iter().map(|seen| responses::Offer {
        manual_service: matches!(seen.status.text(), "ignored" | "declined")
            .then(|| manual_service(seen.offer.network))
            .flatten(),
        network: seen.offer.network.to_string(),
        peer_id: seen.offer.peer.to_string(),
        peer_name: seen.peer_name,
        status: seen.status.text().to_owned(),
        reason: seen.reason,
        inline: seen.inline.map(|traffic| traffic.to_response()),
    });
    annotate_sites(&r, &mut sites)?;
    ApiAnswer::ok(&SiteList { sites, offers: offers.collect() })
}

/// Returns the networks that this host's manual routes lead into Arctic, each with the name of its service. A default route
/// is left out, because it says nothing about any one offer. So is a route between inline servers, which captures nothing.
fn manual_routes(r: &Request) -> Result<Vec<(IpNet, String)>, Refused> {
    let own = r.identity()?.peer_id;
    let services = r.node().store().read(|v| v.capturing_services())?;
    let inline = r.node().store().read(|v| v.inline_table(own, &[]))?;
    let manual = services.iter().filter(|service| service.body.source_peer_id == own && !service.body.automatic);
    let routes = manual.flat_map(|service| {
        let routes = service.body.routes.iter().filter(|route| !is_between_servers(&inline, own, &service.body, route));
        let networks = routes.filter_map(|route| route.dest_cidr);
        networks.filter(|network| !is_default_route(*network)).map(|network| (network, service.body.name.clone()))
    });
    Ok(routes.collect())
}

pub(crate) async fn update(r: Request) -> ApiResult {
    let mut options: UpdateSite = requests::parse_change(&r.body)?;
    let author = r.identity()?;
    let requested = ServiceBody::plain("", author.peer_id, author.peer_id, r.now());
    r.entitlement()?.document.check_features_of(&changed(SiteOptions::default(), &options)?.applied_to(requested))?;
    let editable = r.node().cluster().upkeep.check_editable(|id| id == author.peer_id.to_string()).await;
    if options.forget.is_some() {
        // The offers are applied first, because the network to forget may have lost its route only a moment ago.
        r.node().cluster().sites.follow_offers().await?;
    }
    let mut notices = vec![];
    if let Some(names) = &options.advertise_interfaces {
        let offers = HostOffers::read(&r, names, options.advertise.take().unwrap_or_default()).await?;
        options.advertise = Some(offers.networks);
        notices.extend(offers.notices);
    }
    let inline = InlineChange::read(&r, &options).await?;
    let checks_inline = inline.turns_on() && !r.dry_run;
    let checks_routes = options.advertise_interfaces.is_some() && !r.dry_run;
    let sets_guard = options.fail_closed == Some(true) && !r.dry_run;
    let written = transaction::configure(&r, move |tx| -> Result<_, Refused> {
        tx.check_caught_up()?;
        let old = membership::site_record(&**tx, author.peer_id)?;
        let advertise = options.advertise.take().unwrap_or_else(|| old.site.advertise.clone());
        let site = SiteBody { advertise, accept_routes: options.accept_routes.unwrap_or(old.site.accept_routes) };
        let keep_addresses = options.keep_addresses.unwrap_or(old.keep_addresses);
        let mut new = SiteRecord { site, options: changed(old.options, &options)?, keep_addresses, ..old.clone() };
        inline.apply(&mut new);
        // The result of `check_editable` matters only if something changes, so that an operator who rebuilds a host can repeat
        // `arctic up` with the same settings.
        if new != old {
            editable?;
        }
        let mut held = tx.held_networks()?;
        for network in options.forget.unwrap_or_default() {
            let overlaps = |held: &Offer| overlap(network, held.network);
            let Some(held) = held.as_mut().filter(|held| held.iter().any(overlaps)) else {
                let text = format!("this host drops no network within {network} that has lost its route");
                return Err(Refused::new(Code::Conflict, text).with_hint("arctic sites list"));
            };
            *held = membership::held_outside(held, &[network]);
        }
        if held.is_some() {
            tx.set_held_networks(held.as_ref().filter(|_| options.fail_closed != Some(false)))?;
        }
        tx.put_site(&author, &new)?;

        // The offers limit what this host delivers, so a change of them can cut off a manual route.
        let has_new_offers = new.site.advertise != old.site.advertise;
        let refused = if has_new_offers { arctic_node::refused_routes(tx, author.peer_id)? } else { vec![] };
        let peer = tx.peer(author.peer_id)?.ok_or(StoreError::NotAMember)?;
        Ok((described(tx, &peer, &membership::grants(&**tx)?)?, refused))
    });
    let (site, refused) = written.await?;
    notices.extend(refused.iter().map(|finding| format!("{}; to allow it, run `{}`", finding.cause, finding.fix)));
    // The setting `fail_closed` takes effect through the automatic services, so they are updated before `guards.json` is saved.
    // If they cannot be written now, their driver reports that and tries again.
    if sets_guard && r.node().cluster().sites.follow_offers().await.is_ok() {
        r.node().cluster().sites.save_guards();
    }
    if checks_routes && r.node().cluster().sites.follow_offers().await.is_ok() {
        let own = r.identity()?.peer_id;
        let mut services = r.node().store().read(|v| v.services())?.to_vec();
        services.retain(|service| service.body.automatic && service.body.source_peer_id == own);
        notices.extend(super::route_check::warnings(&r, &services).await);
    }
    if checks_inline {
        notices.extend(inline::notices(&r).await?);
    }
    Ok(with_notices(respond(&r, site)?, notices))
}

/// Applies a request to the options. Only `kcp` can avoid metered uplinks, so `avoid_metered` changes `auto` to `kcp`.
fn changed(old: SiteOptions, request: &UpdateSite) -> Result<SiteOptions, Refused> {
    let avoid_metered = request.avoid_metered.unwrap_or(old.avoid_metered);
    let kept = if avoid_metered && old.transport_type == Transport::Auto { Transport::Kcp } else { old.transport_type };
    let transport_type = request.transport_type.unwrap_or(kept);
    if avoid_metered && transport_type != Transport::Kcp {
        return Err(invalid(format!("the transport {transport_type} cannot avoid metered uplinks"))
            .with_hint("add --transport kcp or --avoid-metered=false"));
    }
    if request.fail_closed == Some(true) && request.fail_open == Some(true) {
        return Err(invalid("a site cannot have both fail_closed and fail_open; give only one of them"));
    }
    Ok(SiteOptions {
        fail_closed: request.fail_closed.unwrap_or(old.fail_closed && request.fail_open != Some(true)),
        fail_open: request.fail_open.unwrap_or(old.fail_open && request.fail_closed != Some(true)),
        transport_type,
        bandwidth_limit_mbps: request.bandwidth_limit_mbps.unwrap_or(old.bandwidth_limit_mbps),
        class: request.class.unwrap_or(old.class),
        avoid_metered,
    })
}

fn respond(r: &Request, mut site: Site) -> ApiResult {
    annotate_sites(r, std::slice::from_mut(&mut site))?;
    ApiAnswer::ok(&site)
}

pub(crate) async fn set_grant(r: Request) -> ApiResult {
    write_grant(&r, Some(requests::parse_change::<SetGrant>(&r.body)?.networks)).await
}

pub(crate) async fn delete_grant(r: Request) -> ApiResult {
    write_grant(&r, None).await
}

async fn write_grant(r: &Request, networks: Option<Vec<IpNet>>) -> ApiResult {
    let (member, author, now) = (super::peers::find_other(r)?, r.identity()?, r.node().env().clock.unix());
    if !member.peer_id.is_restricted() {
        let text = format!("{} is an administrator, so it may offer any network", member.display_name());
        return Err(Refused::new(Code::Conflict, text)
            .with_hint("only a host that joined with `arctic peers invite --restricted` has a grant"));
    }
    let site = transaction::write(r, move |tx| -> Result<_, Refused> {
        tx.check_caught_up()?;
        membership::set_grant(tx, &author, member.public_key, networks, now)?;
        Ok(described(tx, &member, &membership::grants(&**tx)?)?)
    });
    respond(r, site.await?)
}

fn described(view: &View<'_>, peer: &PeerRow, grants: &Grants) -> Result<Site, StoreError> {
    let SiteRecord { site, options, keep_addresses, inline, .. } = membership::site_record(view, peer.peer_id)?;
    let policy = published_policy(view, peer.peer_id)?;

    Ok(Site {
        peer_id: peer.peer_id.to_string(),
        peer_name: peer.display_name(),
        advertise: texts(site.advertise),
        accept_routes: site.accept_routes,
        restricted: peer.peer_id.is_restricted(),
        policy: policy.map(|policy| policy.rules.iter().map(|rule| policy.text_of(rule)).collect()),
        fail_closed: options.fail_closed,
        keep_addresses,
        transport_type: options.transport_type.to_string(),
        bandwidth_limit_mbps: options.bandwidth_limit_mbps,
        class: options.class.map(|class| class.text().to_owned()),
        avoid_metered: options.avoid_metered,
        granted: grants.get(&peer.peer_id).map(texts),
        inline: inline.is_some(),
        inline_addresses: texts(inline.iter().flat_map(|inline| inline.offered()).map(IpNet::from)),
        carry_near: inline.as_ref().is_some_and(|inline| inline.carry_near).then_some(true),
        managed: inline.as_ref().is_some_and(|inline| inline.managed).then_some(true),
        fail_open: options.fail_open.then_some(true),
        short_cut: inline.is_some_and(|inline| inline.short_cut),
        policy_notes: None,
    })
}
