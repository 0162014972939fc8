//! The part of `PUT /v1/site` that makes a host an inline server, or ends that (sites.md §4).

use super::host_offers::{choose, is_vpn, offerable_links, private_address_notice, public_addresses, wait_for_offers};
use crate::{answer::invalid, request::Request};
use arctic_api_types::requests::UpdateSite;
use arctic_cluster::membership;
use arctic_core::{
    model::{Finding, InlineSettings, Refused},
    routing::{is_private, is_single_address},
    wire::record::SiteRecord,
};
use arctic_host::kernel::{LOOPBACK, UplinkFacts};
use arctic_node::inline_addresses_for;
use ipnet::IpNet;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// What a request does to the host's inline settings.
pub(super) enum InlineChange {
    TurnOff,
    Update {
        short_cut: Option<bool>,
        managed: Option<bool>,
        carry_near: Option<bool>,
    },
    /// The new settings, and all of the host's own addresses.
    TurnOn(InlineSettings, BTreeSet<IpAddr>),
}

impl InlineChange {
    pub(crate) async fn read(r: &Request, request: &UpdateSite) -> Result<Self, Refused> {
        let own = r.identity()?.peer_id;
        let old = r.node().store().read(|v| v.inline_settings(own))?;
        let turns_on = request.inline.unwrap_or(request.inline_interfaces.is_some());
        let turns_off = request.inline == Some(false) || request.advertise_interfaces.is_some();
        let UpdateSite { short_cut, managed, carry_near, .. } = *request;
        match (turns_on, turns_off) {
            (true, true) => {
                Err(invalid("a server is either inline or has a tunnel, so give only --inline or --host-to-host"))
            }
            (true, false) => Self::turn_on(r, request, old.unwrap_or_default()).await,
            (false, true) => Ok(Self::TurnOff),
            (false, false) if old.is_none() && short_cut.is_some() => {
                Err(invalid("only an inline server has a short cut").with_hint("arctic up --inline"))
            }
            (false, false) if old.is_none() && carry_near.is_some() => {
                Err(invalid("--carry-near applies only to an inline server")
                    .with_hint("arctic up --inline --carry-near"))
            }
            (false, false) if old.is_none() && managed.is_some() => Err(invalid(
                "--managed applies only to an inline server; administrators manage every other host anyway",
            )),
            (false, false) => Ok(Self::Update { short_cut, managed, carry_near }),
        }
    }

    async fn turn_on(r: &Request, request: &UpdateSite, old: InlineSettings) -> Result<Self, Refused> {
        let links = offerable_links(r).await?;
        let interfaces = request.inline_interfaces.clone().unwrap_or(old.interfaces.clone());
        check_one_layer(&choose(&links, &interfaces, "--inline")?)?;
        wait_for_offers(r).await?;

        let given = request
            .public_address
            .map(IpNet::from)
            .into_iter()
            .chain(request.public_addresses.iter().flatten().copied());
        let mut settings = InlineSettings {
            interfaces,
            carry_near: request.carry_near.unwrap_or(old.carry_near),
            short_cut: request.short_cut.unwrap_or(old.short_cut),
            managed: request.managed.unwrap_or(old.managed),
            ..old
        };
        settings.set_public_addresses(&public_addresses(r, &links, &Vec::from_iter(given))?);
        settings.addresses = inline_addresses_for(&settings, &links, &BTreeMap::new());

        let on_links = links.iter().flat_map(|facts| facts.link.set_addresses()).map(|network| network.addr());
        let own_addresses = on_links.chain(settings.public_addresses()).collect();
        Ok(Self::TurnOn(settings, own_addresses))
    }

    pub(crate) fn turns_on(&self) -> bool {
        matches!(self, Self::TurnOn(..))
    }

    /// Changes a record. A server that becomes inline withdraws what `--host-to-host` has offered.
    pub(crate) fn apply(self, record: &mut SiteRecord) {
        match self {
            Self::TurnOff => record.inline = None,
            Self::Update { short_cut, managed, carry_near } => {
                if let Some(settings) = &mut record.inline {
                    settings.short_cut = short_cut.unwrap_or(settings.short_cut);
                    settings.carry_near = carry_near.unwrap_or(settings.carry_near);
                    settings.managed = managed.unwrap_or(settings.managed);
                }
            }
            Self::TurnOn(settings, own_addresses) => {
                let had_offers = !record.site.advertise.is_empty();
                record
                    .site
                    .advertise
                    .retain(|offer| !is_single_address(*offer) || !own_addresses.contains(&offer.addr()));
                if had_offers && record.site.advertise.is_empty() {
                    // Accepted offers would let another member route this server's traffic.
                    (record.keep_addresses, record.site.accept_routes, record.options.fail_closed) =
                        (false, false, false);
                }
                record.inline = Some(settings);
            }
        }
    }
}

/// Refuses a VPN together with an interface on which it may run. The session could take the VPN, whose packets it would carry.
fn check_one_layer(chosen: &[&UplinkFacts]) -> Result<(), Refused> {
    let uplinks = || chosen.iter().filter(|facts| facts.link.name != LOOPBACK);
    let find = |wanted: bool| uplinks().find(|facts| is_vpn(facts) == wanted).map(|facts| &facts.link.name);
    let Some((vpn, other)) = find(true).zip(find(false)) else { return Ok(()) };
    let refusal =
        invalid(format!("Arctic cannot be inline on both the VPN {vpn} and {other}, on which that VPN may run"));
    Err(refusal.with_hint(format!("name only {other}, which covers the VPN's packets too, or only {vpn}")))
}

/// Returns what the operator of a server that has just been made inline must know.
pub(super) async fn notices(r: &Request) -> Result<Vec<String>, Refused> {
    let sites = &r.node().cluster().sites;
    sites.follow_offers().await?;
    let problems = sites.inline_problems().await?;
    let mut notices =
        Vec::from_iter(problems.iter().map(|found| format!("{}. {}", found.cause, Finding::labelled(&found.fix))));

    let own = r.identity()?.peer_id;
    // A host that has just joined knows the settings of its inviter, but those of the other members may still be under way.
    let has_inline_peer = !r.node().store().read(|v| v.inline_offers(own))?.peers.is_empty();
    for member in r.node().store().read(|v| v.trusted_peers())? {
        let record = r.node().store().read(|v| membership::site_record(v, member.peer_id))?;
        let name = member.display_name();
        match record.inline {
            None if record.site.advertise.is_empty() && !has_inline_peer => notices.push(format!(
                "{name} is not inline, so traffic with it stays on the wire. If it is a server, run `arctic up --inline` there, \
                 which needs version 0.7.0 or later."
            )),
            Some(settings) if member.peer_id == own && settings.interfaces.is_empty() && settings.public_address.is_none() => {
                let private = settings.offered().filter(IpAddr::is_ipv4).map(|ip| is_private(ip).then_some(ip));
                notices.extend(private.collect::<Option<Vec<_>>>().and_then(|all| all.first().copied()).map(private_address_notice));
            }
            _ => {}
        }
    }
    Ok(notices)
}
