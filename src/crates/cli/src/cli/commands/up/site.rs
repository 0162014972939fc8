//! Applies the flags of `arctic up` that describe the host's site.

use crate::cli::{
    args::UpArgs,
    client::given_options,
    commands::{access, sites},
    errors::CliError,
    session::CliSession,
};
use arctic_agent::api::responses::Site;
use arctic_core::{model::SiteSettings, routing::is_single_address};
use ipnet::IpNet;
use serde_json::json;

#[derive(Default)]
pub(super) struct Applied {
    /// The site, if any flag is about it.
    pub site: Option<Site>,
    pub is_changed: bool,
}

pub(super) async fn apply(session: &CliSession, args: &UpArgs, is_new: bool) -> Result<Applied, CliError> {
    let is_server = args.host_to_host.is_some();
    let accept_routes = (args.accept_routes || is_server).then_some(true);
    let options = given_options(json!({
        "fail_closed": args.fail_closed.given(),
        "keep_addresses": args.keep_addresses.given().or(is_server.then_some(true)),
        "advertise_interfaces": args.host_to_host,
    }));
    if args.advertise.is_empty() && accept_routes.is_none() && options == json!({}) {
        return Ok(Applied::default());
    }

    if is_server && args.join.is_some() {
        // The agent checks this host's addresses against the offers of the other servers.
        access::sync_cluster(session, None).await;
    }
    let own = session.own_peer().await?.id;
    let before = sites::list(session).await?.sites.into_iter().find(|site| site.peer_id == own).unwrap_or_default();
    let settings = SiteSettings { advertise: offers(args, &before, is_new), accept_routes };
    let site = sites::update(session, &settings, &options).await?;
    Ok(Applied { is_changed: sites::describe(&site) != sites::describe(&before), site: Some(site) })
}

/// Returns what the host is to offer besides the addresses of its interfaces, unless its offers stay as they are.
fn offers(args: &UpArgs, before: &Site, is_new: bool) -> Option<Vec<IpNet>> {
    if args.advertise.is_empty() && args.host_to_host.is_none() {
        return None;
    }

    // A host that has lost its database still has its offers, and withdrawing one would end the guards of other sites.
    let stays = |offer: &IpNet| is_new || args.advertise.is_empty() && !is_single_address(*offer);
    let earlier = before.advertise.iter().filter_map(|offer| offer.parse().ok()).filter(stays);
    let mut offers = args.advertise.clone();
    offers.extend(earlier.filter(|offer| !args.advertise.contains(offer)));
    if args.host_to_host.as_ref().is_some_and(Vec::is_empty) {
        offers.extend(args.public_address.iter().filter_map(|endpoint| endpoint.ip()).map(IpNet::from));
    }
    Some(offers)
}
