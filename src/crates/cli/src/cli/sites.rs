//! `arctic sites …` (sites.md §1).

use super::{
    args::{Globals, SitesCommand},
    client::ApiCall,
    compat,
    errors::CliError,
    output::{self, Column, Noun, cell_plain},
    session::CliSession,
};
use arctic_agent::api::responses::{Offer, OfferView, Site, SiteList, key};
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
    let session = CliSession::open(globals).await?;
    let settings = match command {
        SitesCommand::List => {
            let empty = "No peer offers a network. Offer one with: arctic sites advertise NETWORK";
            return session.print_list(&OFFER, list(&session).await?.offers, empty);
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
    };
    let site = update(&session, &settings).await?;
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

pub(super) async fn update(session: &CliSession, settings: &SiteSettings) -> Result<Site, CliError> {
    session.write(ApiCall::put("/v1/site", &json!(settings))).await.map_err(compat::explain_missing_sites)
}

pub(super) fn describe(site: &Site) -> String {
    let offers = if site.advertise.is_empty() { "nothing".to_owned() } else { site.advertise.join(", ") };
    let accepts = if site.accept_routes { "yes" } else { "no" };
    output::labelled([("Peer", site.peer_name.clone()), ("Offers", offers), ("Accepts routes", accepts.to_owned())])
}
