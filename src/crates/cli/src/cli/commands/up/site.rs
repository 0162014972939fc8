//! Applies the flags of `arctic up` that describe the host's site.

use crate::cli::{
    args::UpArgs,
    client::given_options,
    commands::{access, sites},
    errors::CliError,
    session::CliSession,
};
use arctic_api_types::responses::Site;
use arctic_core::{model::SiteSettings, routing::is_single_address};
use ipnet::IpNet;
use serde_json::json;
use std::net::IpAddr;

const ABOUT_INLINE: &str = "\
Inline is for speed. Traffic with near servers stays on the wire by default, and whoever blocks Arctic's ports gets the rest \
in clear. To enforce encryption, use --host-to-host.";
const ABOUT_TUNNEL: &str = "\
A tunnel changes what the servers see:
  - The other server's packets arrive on arctic-tun*, so rules and programs that are bound to the uplink miss them.
  - While one agent is stopped, the servers cannot reach each other, not even by SSH.
Unless the traffic must fail closed, use --inline, which changes none of this.";

#[derive(Default)]
pub(super) struct Applied {
    /// The site, if any flag is about it.
    pub site: Option<Site>,
    pub is_changed: bool,
}

pub(super) async fn apply(session: &CliSession, args: &UpArgs, is_new: bool) -> Result<Applied, CliError> {
    let is_server = args.host_to_host.is_some();
    let accept_routes = (args.accept_routes || is_server).then_some(true);
    let public = Vec::from_iter(public_addresses(args).filter(|_| args.inline.is_some()));
    let mut options = given_options(json!({
        "fail_closed": args.fail_closed.given(),
        "fail_open": args.fail_open.given(),
        "managed": args.managed.given(),
        "keep_addresses": args.keep_addresses.given().or(is_server.then_some(true)),
        "advertise_interfaces": args.host_to_host,
        "inline_interfaces": args.inline,
        "carry_near": args.carry_near.given(),
        "public_address": public.first(),
        "public_addresses": (public.len() > 1).then(|| Vec::from_iter(public.iter().copied().map(ipnet::IpNet::from))),
    }));
    if args.advertise.is_empty() && accept_routes.is_none() && options == json!({}) {
        return Ok(Applied::default());
    }

    if args.server_flag().is_some() && args.join.is_some() {
        // The agent checks this host's addresses against the offers of the other servers.
        access::sync_cluster(session, None).await;
    }
    let own = session.own_peer().await?.id;
    let before =
        sites::list(session).await?.body.sites.into_iter().find(|site| site.peer_id == own).unwrap_or_default();
    // A new tunnel between servers fails closed, because its peers cannot reach it without their agents anyway.
    let has_tunnel = before.keep_addresses && before.accept_routes && !before.advertise.is_empty();
    if is_server && !has_tunnel && args.fail_closed.given().is_none() && args.fail_open.given() != Some(true) {
        options["fail_closed"] = json!(true);
    }
    let settings = SiteSettings { advertise: offers(args, &before, is_new), accept_routes };
    let site = sites::update(session, &settings, &options).await?;
    Ok(Applied { is_changed: sites::describe(&site) != sites::describe(&before), site: Some(site.body) })
}

/// Refuses flags that contradict each other, before anything is changed.
pub(super) fn check_flags(args: &UpArgs) -> Result<(), CliError> {
    if args.fail_closed.given() == Some(true) && args.fail_open.given() == Some(true) {
        return Err(CliError::usage("--fail-closed excludes --fail-open; give only one of them"));
    }
    if args.managed.given().is_some() && args.inline.is_none() {
        return Err(CliError::usage("--managed needs --inline, because administrators manage every other host anyway"));
    }
    if args.carry_near.given().is_some() && args.inline.is_none() {
        return Err(CliError::usage(
            "--carry-near needs --inline, because a route carries its traffic at any distance",
        ));
    }
    if args.inline.is_some() && args.fail_closed.given() == Some(true) {
        let text =
            "--inline excludes --fail-closed, because inline traffic travels in clear whenever Arctic cannot carry it";
        return Err(
            CliError::usage(text).with_hint("for a tunnel that can fail closed, use --host-to-host on both servers")
        );
    }
    Ok(())
}

/// Says what the chosen way between servers means for them.
pub(super) fn explain(session: &CliSession, args: &UpArgs) {
    let Some((_, interfaces)) = args.server_flag() else { return };
    session.log.hint(if args.inline.is_some() { ABOUT_INLINE } else { ABOUT_TUNNEL });
    for public in
        public_addresses(args).filter(|public| public.is_ipv4() && args.inline.is_none() && interfaces.is_empty())
    {
        session.log.warn(&format!(
            "all traffic for {public} now goes to this host; --public-address is wrong for an address with other machines or \
             port forwards behind it"
        ));
    }
}

fn public_addresses(args: &UpArgs) -> impl Iterator<Item = IpAddr> {
    args.public_address.iter().filter_map(|endpoint| endpoint.ip())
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
        offers.extend(public_addresses(args).map(IpNet::from));
    }
    Some(offers)
}
