//! `arctic sites …` (sites.md §1).

use super::{
    args::{Globals, SitesCommand},
    client::ApiCall,
    compat,
    errors::CliError,
    output::{self, Column, Noun, cell_plain},
    session::CliSession,
};
use arctic_agent::api::responses::{FromJson, Offer, OfferView, Site, SiteLimits, SiteList, key};
use arctic_core::model::SiteSettings;
use ipnet::IpNet;
use serde_json::json;

const OFFER: Noun<Offer> = Noun {
    keys: OfferView::KEYS,
    columns: &[
        Column::new("NETWORK", key!(Offer.network), cell_plain),
        Column::new("PEER", key!(Offer.peer_name), cell_plain),
        Column::new("STATUS", key!(Offer.status), cell_plain),
        Column::new("REASON", key!(Offer.reason), cell_plain),
        Column::wide("PEER-ID", key!(Offer.peer_id), cell_plain),
    ],
};

pub async fn run(globals: &Globals, command: &SitesCommand) -> Result<(), CliError> {
    let fail_closed = match command {
        SitesCommand::Update(flag) => Some(flag.given().ok_or_else(|| {
            CliError::usage("nothing to update").with_hint("add --fail-closed or --fail-closed=false")
        })?),
        _ => None,
    };
    let session = CliSession::open(globals).await?;
    let settings = match command {
        SitesCommand::List => {
            let empty = "No peer offers a network. Offer one with: arctic sites advertise NETWORK";
            return session.print_list(&OFFER, list(&session).await?.offers, empty);
        }
        SitesCommand::Get { member } => {
            let id = match member {
                Some(member) => session.peer_id("peer", member).await?,
                None => session.own_peer().await?.id,
            };
            let site = list(&session).await?.sites.into_iter().find(|site| site.peer_id == id);
            let site = site.ok_or_else(|| {
                CliError::not_found(format!("peer {id} is not a member")).with_hint("arctic peers list")
            })?;
            return print(&session, site);
        }
        SitesCommand::Forget(held) => {
            let call = ApiCall::put("/v1/site", &json!({ "forget": held.networks }));
            return print(&session, session.write(call).await.map_err(compat::explain_missing_site_limits)?);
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
            let call =
                if *clear { ApiCall::delete(path) } else { ApiCall::put(path, &json!({ "networks": networks })) };
            return print(&session, session.write(call).await.map_err(compat::explain_missing_site_limits)?);
        }
    };
    print(&session, update(&session, &settings, fail_closed).await?)
}

fn print(session: &CliSession, site: Site) -> Result<(), CliError> {
    if let Some(granted) = SiteLimits::from_json(&site.json).unwrap_or_default().granted {
        let parsed = |networks: &[String]| Vec::from_iter(networks.iter().filter_map(|net| net.parse::<IpNet>().ok()));
        let granted = parsed(&granted);
        for network in parsed(&site.advertise).iter().filter(|offer| !granted.iter().any(|net| net.contains(*offer))) {
            session.log.warn(&format!(
                "{} offers {network} outside its grant, so the other hosts decline that offer",
                site.peer_name
            ));
        }
    }
    session.print_result(&describe(&site), site.json)
}

fn advertising(networks: Vec<IpNet>) -> SiteSettings {
    SiteSettings { advertise: Some(networks), accept_routes: None }
}

pub(super) async fn list(session: &CliSession) -> Result<SiteList, CliError> {
    session.call(ApiCall::get("/v1/sites").no_failover()).await.map_err(compat::explain_missing_sites)
}

async fn offered(session: &CliSession) -> Result<Vec<IpNet>, CliError> {
    let (sites, own) = (list(session).await?.sites, session.own_peer().await?.id);
    let own = sites.into_iter().filter(|site| site.peer_id == own);
    Ok(own.flat_map(|site| site.advertise).filter_map(|network| network.parse().ok()).collect())
}

pub(super) async fn update(
    session: &CliSession,
    settings: &SiteSettings,
    fail_closed: Option<bool>,
) -> Result<Site, CliError> {
    let mut body = json!(settings);
    let Some(fail_closed) = fail_closed else {
        return session.write(ApiCall::put("/v1/site", &body)).await.map_err(compat::explain_missing_sites);
    };
    body[key!(SiteLimits.fail_closed)] = fail_closed.into();
    let site: Site =
        session.write(ApiCall::put("/v1/site", &body)).await.map_err(compat::explain_missing_site_limits)?;
    if fail_closed && !site.accept_routes {
        session.log.warn("--fail-closed has no effect until this host accepts routes; run: arctic sites accept-routes");
    }
    Ok(site)
}

pub(super) fn describe(site: &Site) -> String {
    let listed = |networks: &[String]| if networks.is_empty() { "nothing".to_owned() } else { networks.join(", ") };
    let yes_or_no = |flag| if flag { "yes" } else { "no" }.to_owned();
    let SiteLimits { fail_closed, granted, .. } = SiteLimits::from_json(&site.json).unwrap_or_default();
    let mut lines = vec![
        ("Peer", site.peer_name.clone()),
        ("Offers", listed(&site.advertise)),
        ("Accepts routes", yes_or_no(site.accept_routes)),
        ("Fails closed", yes_or_no(fail_closed)),
    ];
    lines.extend(granted.map(|networks| ("May offer", listed(&networks))));
    output::labelled(lines)
}
