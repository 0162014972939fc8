//! `arctic sites …` (sites.md §1).

use crate::cli::{
    args::{Globals, SitesCommand},
    client::{ApiRequest, Received, given_options, list_of},
    errors::CliError,
    output::{self, Column, Noun, View, cell_plain, visible},
    session::CliSession,
};
use arctic_api_types::responses::{Offer, Site, SiteList, key};
use arctic_core::{
    model::{PeerId, SiteSettings, shell_word},
    routing::is_default_route,
};
use ipnet::IpNet;
use serde_json::{Value, json};

const OFFER: Noun<Received<Offer>> = Noun::of_response(&[
    Column::new("NETWORK", key!(Offer.network), cell_plain),
    Column::new("PEER", key!(Offer.peer_name), cell_plain),
    Column::new("STATUS", key!(Offer.status), cell_status),
    Column::new("REASON", key!(Offer.reason), cell_reason),
    Column::wide("PEER-ID", key!(Offer.peer_id), cell_plain),
]);

/// An offer that this host does not take is no concern if a manual route carries its traffic.
fn cell_status(offer: &Received<Offer>, key: &'static str, view: &View) -> String {
    match &offer.inline {
        _ if offer.manual_service.is_some() => "manual".to_owned(),
        Some(traffic) if traffic.reason.is_some() => visible(&traffic.state),
        _ => cell_plain(offer, key, view),
    }
}

fn cell_reason(offer: &Received<Offer>, key: &'static str, view: &View) -> String {
    let Some(service) = &offer.manual_service else { return cell_plain(offer, key, view) };
    let route = format!("a route of service {service} leads into it");
    match offer.reason.as_ref().filter(|_| offer.status == "declined") {
        Some(reason) => format!("{route}; the offer itself is declined: {reason}"),
        None => route,
    }
}

pub(crate) async fn run(globals: &Globals, command: &SitesCommand) -> Result<(), CliError> {
    let mut options = json!({});
    if let SitesCommand::Update(args) = command {
        options = given_options(json!({
            "fail_closed": args.fail_closed.given(),
            "fail_open": args.fail_open.given(),
            "carry_near": args.carry_near.given(),
            "managed": args.managed.given(),
            "keep_addresses": args.keep_addresses.given(),
            "transport_type": args.transport,
            "bandwidth_limit_mbps": args.bandwidth_limit,
            "avoid_metered": args.avoid_metered.given(),
            "inline": args.inline.given(),
            "short_cut": args.short_cut.given(),
        }));
        args.class.given().into_iter().for_each(|class| options["class"] = json!(class));
        if options == json!({}) {
            return Err(CliError::usage("nothing to update").with_hint("arctic sites update --help"));
        }
    }
    let session = CliSession::open(globals).await?;
    let settings = match command {
        SitesCommand::List => {
            let empty = "No peer offers a network. Offer one with: arctic sites advertise NETWORK";
            return session.print_list(&OFFER, list_of!(list(&session).await?, SiteList.offers), empty);
        }
        SitesCommand::Get { member } => {
            let id = match member {
                Some(member) => session.peer_id("peer", member).await?,
                None => session.own_peer().await?.id,
            };
            let site = list_of!(list(&session).await?, SiteList.sites).into_iter().find(|site| site.peer_id == id);
            let site = site.ok_or_else(|| {
                CliError::not_found(format!("peer {id} is not a member")).with_hint("arctic peers list")
            })?;
            return print(&session, site);
        }
        SitesCommand::Forget(held) => {
            let request = ApiRequest::put("/v1/site", &json!({ "forget": held.networks }));
            return print(&session, session.write(request).await?);
        }
        SitesCommand::Advertise(more) => advertising([offered(&session).await?, more.networks.clone()].concat()),
        SitesCommand::Withdraw(gone) => {
            let offered = offered(&session).await?;
            if let Some(other) = gone.networks.iter().find(|network| !offered.contains(network)) {
                return Err(
                    CliError::not_found(format!("this agent does not offer {other}")).with_hint("arctic sites list")
                );
            }
            advertising(offered.into_iter().filter(|network| !gone.networks.contains(network)).collect())
        }
        SitesCommand::AcceptRoutes { enabled } => SiteSettings { advertise: None, accept_routes: Some(*enabled) },
        SitesCommand::Update(_) => SiteSettings::default(),
        SitesCommand::Grant { member, networks, clear } => {
            let path = format!("/v1/peers/{}/grant", session.peer_id_for_write("peer", member).await?);
            let request =
                if *clear { ApiRequest::delete(path) } else { ApiRequest::put(path, &json!({ "networks": networks })) };
            return print(&session, session.write(request).await?);
        }
    };
    let site = update(&session, &settings, &options).await?;
    if let SitesCommand::Advertise(more) = command {
        review_offers(&session, &site, &more.networks, None).await?;
    }
    print(&session, site)
}

fn print(session: &CliSession, site: Received<Site>) -> Result<(), CliError> {
    warn_of_grant(session, &site);
    session.print_result(&describe(&site), site.json)
}

pub(super) fn warn_of_grant(session: &CliSession, site: &Site) {
    if let Some(granted) = &site.granted {
        let parsed = |networks: &[String]| Vec::from_iter(networks.iter().filter_map(|net| net.parse::<IpNet>().ok()));
        let granted = parsed(granted);
        for network in parsed(&site.advertise).iter().filter(|offer| !granted.iter().any(|net| net.contains(*offer))) {
            session.log.warn(&format!(
                "{} offers {network} outside its grant, so the other hosts decline that offer",
                site.peer_name
            ));
        }
    }
}

fn advertising(networks: Vec<IpNet>) -> SiteSettings {
    SiteSettings { advertise: Some(networks), accept_routes: None }
}

pub(super) async fn list(session: &CliSession) -> Result<Received<SiteList>, CliError> {
    session.send(ApiRequest::get("/v1/sites").no_failover()).await
}

pub(super) async fn offered(session: &CliSession) -> Result<Vec<IpNet>, CliError> {
    let (sites, own) = (list(session).await?.body.sites, session.own_peer().await?.id);
    let own = sites.into_iter().filter(|site| site.peer_id == own);
    Ok(own.flat_map(|site| site.advertise).filter_map(|network| network.parse().ok()).collect())
}

pub(super) async fn update(
    session: &CliSession,
    settings: &SiteSettings,
    options: &Value,
) -> Result<Received<Site>, CliError> {
    let mut body = json!(settings);
    options.as_object().into_iter().flatten().for_each(|(key, value)| body[key] = value.clone());
    let has_options = *options != json!({});
    let site: Received<Site> = session.write(ApiRequest::put("/v1/site", &body)).await?;
    // Without offers, `keep_addresses` still applies to the host itself.
    let needs_offers =
        |key: &String| key != key!(Site.inline) && (key != key!(Site.keep_addresses) || !site.advertise.is_empty());
    if options.as_object().is_some_and(|options| options.keys().any(needs_offers))
        && !site.accept_routes
        && !site.inline
    {
        session
            .log
            .warn("these options have no effect until this host accepts routes; run: arctic sites accept-routes");
    }
    if has_options && site.class.is_some() && site.transport_type == "tcp" {
        session.log.warn("a class has no effect on TCP connections while the transport is tcp; add --transport auto");
    }
    Ok(site)
}

/// Warns about new offers of the peer `own` that no host takes, or that another peer makes too.
pub(super) async fn review_offers(
    session: &CliSession,
    own: &Site,
    networks: &[IpNet],
    inviter: Option<PeerId>,
) -> Result<(), CliError> {
    let mut sites = if networks.is_empty() { vec![] } else { list(session).await?.body.sites };
    // A new member learns each peer's offers only after their handshake. A restricted one may not ask the inviter, whose
    // grant limits its offers.
    if let Some(inviter) = inviter.filter(|_| !own.restricted) {
        match session.send::<SiteList>(ApiRequest::get("/v1/sites").at(inviter)).await {
            Ok(known) => sites.extend(known.sites),
            // This is normal with a recovery token, and with an inviter that is internal.
            Err(e) => {
                session.log.debug(&format!("the inviter did not list its sites: {}", e.text));
                session.log.hint("To check that no other site offers the same networks, run: arctic sites list");
            }
        }
    }
    for network in networks {
        let twin =
            sites.iter().find(|site| site.peer_id != own.peer_id && site.advertise.contains(&network.to_string()));
        let warning = match twin {
            _ if is_default_route(*network) => format!(
                "no host takes the offer of {network}, because it is a default route or a large part of one; on a host \
                 that should use it, run: arctic routes add {network} --via {}",
                shell_word(&own.peer_name)
            ),
            Some(twin) if twin.restricted || own.restricted => {
                format!("{} offers {network} too, and a restricted member cannot share a network", twin.peer_name)
            }
            Some(twin) => format!(
                "{} offers {network} too, so the two hosts stand in for each other; if they are at different sites, \
                 run: arctic sites withdraw {network}",
                twin.peer_name
            ),
            None => continue,
        };
        session.log.warn(&warning);
    }
    Ok(())
}

pub(super) fn describe(site: &Site) -> String {
    let listed = |networks: &[String]| if networks.is_empty() { "nothing".to_owned() } else { networks.join(", ") };
    let yes_or_no = |flag| if flag { "yes" } else { "no" }.to_owned();
    let mut lines = vec![("Peer", site.peer_name.clone())];
    if site.inline {
        lines.extend([("Inline", listed(&site.inline_addresses)), ("Short cut", yes_or_no(site.short_cut))]);
    }
    if !site.inline || site.accept_routes || !site.advertise.is_empty() {
        lines.extend([
            ("Offers", listed(&site.advertise)),
            ("Accepts routes", yes_or_no(site.accept_routes)),
            ("Fails closed", yes_or_no(site.fail_closed)),
            ("Keeps addresses", yes_or_no(site.keep_addresses)),
        ]);
    }
    lines.extend(Some(("Transport", site.transport_type.clone())).filter(|(_, transport)| !transport.is_empty()));
    let limit = site.bandwidth_limit_mbps;
    lines.extend((limit > 0).then(|| ("Bandwidth limit", format!("{limit} Mbit/s for each site"))));
    lines.extend(site.class.clone().map(|class| ("Class", class)));
    lines.extend(site.fail_open.map(|is_on| ("Fails open", yes_or_no(is_on))));
    lines.extend(site.carry_near.map(|is_on| ("Carry near", yes_or_no(is_on))));
    lines.extend(site.managed.map(|is_on| ("Managed", yes_or_no(is_on))));
    lines.extend(site.avoid_metered.then(|| ("Avoids metered", yes_or_no(true))));
    lines.extend(site.granted.as_ref().map(|networks| ("May offer", listed(networks))));
    output::labelled(lines)
}
