//! Finds the addresses that a server offers for `up --host-to-host` (sites.md §1).

use crate::{
    answer::{clip, invalid},
    request::Request,
};
use arctic_cluster::membership;
use arctic_core::{
    model::{Code, Endpoint, OFFERS_MAX, Refused},
    routing::{is_private, is_routable_host, is_single_address},
};
use arctic_host::kernel::{LOOPBACK, UplinkFacts};
use arctic_reconcile::samples::TUNNEL_PREFIX;
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr, time::Duration};
use tokio::time::{Instant, timeout_at};

/// How long a host that has just joined waits for the first offer of another.
const OFFERS_WITHIN: Duration = Duration::from_secs(3);

pub(super) struct HostOffers {
    pub networks: Vec<IpNet>,
    pub notices: Vec<String>,
}

impl HostOffers {
    /// Adds the addresses of the interfaces `names` to `given`. No names stand for the interfaces with a default route.
    pub(crate) async fn read(r: &Request, names: &[String], given: Vec<IpNet>) -> Result<Self, Refused> {
        let links = offerable_links(r).await?;
        let chosen = choose(&links, names, "--host-to-host")?;
        wait_for_offers(r).await?;
        check_vpn(r, &links, &chosen).await?;

        let mut own = BTreeSet::from_iter(chosen.iter().copied().flat_map(addresses));
        let mut notices = inline_peer_notices(r)?;
        if let Some(private) = own.first().copied().filter(|ip| names.is_empty() && ip.is_ipv4() && is_private(*ip)) {
            match public_addresses(r, &links, &given)?.into_iter().find(IpAddr::is_ipv4) {
                // The other server's network may use the same private address.
                Some(public) => own = own.into_iter().map(|ip| if ip == private { public } else { ip }).collect(),
                None => notices.push(private_address_notice(private)),
            }
        }

        let networks = BTreeSet::from_iter(own.into_iter().map(IpNet::from).chain(given));
        if networks.len() > OFFERS_MAX {
            return Err(invalid(format!("a host can offer at most {OFFERS_MAX} networks and addresses")));
        }
        Ok(Self { networks: Vec::from_iter(networks), notices })
    }
}

/// Returns the interfaces that `--host-to-host` must name to make these offers. It needs no names for those with a default route.
pub(super) async fn named_interfaces(r: &Request, offers: &[IpNet]) -> Result<Vec<String>, Refused> {
    let mut links = offerable_links(r).await?;
    links.retain(|facts| addresses(facts).any(|ip| offers.contains(&ip.into())));
    if links.iter().all(|facts| !facts.default_routes.is_empty()) {
        return Ok(vec![]);
    }
    Ok(links.into_iter().map(|facts| facts.link.name).collect())
}

/// Names the servers to which a tunnel does not lead, because they are inline.
fn inline_peer_notices(r: &Request) -> Result<Vec<String>, Refused> {
    let own = r.identity()?.peer_id;
    let (members, offers) = r.node().store().read::<_, Refused>(|v| Ok((v.trusted_peers()?, v.inline_offers(own)?)))?;
    let names =
        members.iter().filter(|member| offers.peers.contains_key(&member.peer_id)).map(|member| member.display_name());
    Ok(Vec::from_iter(names.map(|name| {
        format!(
            "{name} is inline, so traffic with it travels in clear until you run `arctic up --host-to-host` there too"
        )
    })))
}

/// Returns the interfaces that have an address which a server could offer.
pub(super) async fn offerable_links(r: &Request) -> Result<Vec<UplinkFacts>, Refused> {
    let mut links = r.node().env().kernel.read_uplinks().await.map_err(Refused::internal)?;
    links.retain(|facts| !facts.link.name.starts_with(TUNNEL_PREFIX) && addresses(facts).next().is_some());
    Ok(links)
}

pub(super) fn private_address_notice(private: IpAddr) -> String {
    format!(
        "this host offers its private address {private}; if other servers reach it through 1:1 NAT, repeat the command with \
         --public-address and its public IP address"
    )
}

/// The checks of the VPN and the firewalls need the other servers' offers, which may still be on their way after a join.
pub(super) async fn wait_for_offers(r: &Request) -> Result<(), Refused> {
    let own = r.identity()?.peer_id;
    let store = r.node().store();
    let mut revision = store.revision();
    let deadline = Instant::now() + OFFERS_WITHIN;

    loop {
        let members = store.read(|v| v.trusted_peers())?;
        let is_alone = members.len() <= 1;
        let mut has_offers = false;
        for member in members.iter().filter(|member| member.peer_id != own) {
            let record = store.read(|v| membership::site_record(v, member.peer_id))?;
            has_offers |= !record.site.advertise.is_empty() || record.inline.is_some();
        }
        if is_alone || has_offers || !matches!(timeout_at(deadline, revision.changed()).await, Ok(Ok(()))) {
            return Ok(());
        }
    }
}

fn addresses(facts: &UplinkFacts) -> impl Iterator<Item = IpAddr> {
    facts.link.set_addresses().map(|net| net.addr()).filter(|ip| is_routable_host(*ip))
}

/// Returns the named interfaces, or else those with a default route. `flag` is the option that has named them.
pub(super) fn choose<'a>(
    links: &'a [UplinkFacts],
    names: &[String],
    flag: &str,
) -> Result<Vec<&'a UplinkFacts>, Refused> {
    let refusal = |text: String| {
        let known = Vec::from_iter(links.iter().map(|facts| facts.link.name.as_str())).join(", ");
        invalid(text).with_hint(format!("repeat the command with {flag}=INTERFACE, and one of: {known}"))
    };
    if let Some(name) = names.iter().find(|name| links.iter().all(|facts| facts.link.name != **name)) {
        return Err(refusal(format!("this host has no interface `{}` with an address", clip(name))));
    }

    let is_chosen =
        |facts: &&UplinkFacts| names.contains(&facts.link.name) || names.is_empty() && !facts.default_routes.is_empty();
    let chosen = Vec::from_iter(links.iter().filter(is_chosen));
    if chosen.is_empty() {
        Err(refusal("no interface of this host has a default route".to_owned()))
    } else {
        Ok(chosen)
    }
}

/// Returns the addresses that NAT maps to this host. Only the operator can tell that, because an endpoint which peers have
/// merely seen may be shared with other machines.
pub(super) fn public_addresses(r: &Request, links: &[UplinkFacts], given: &[IpNet]) -> Result<Vec<IpAddr>, Refused> {
    let own = r.identity()?.peer_id;
    let store = r.node().store();
    let endpoints = store.read(|v| v.peer(own))?.map(|row| row.all_endpoints()).unwrap_or_default();
    let record = store.read(|v| membership::site_record(v, own))?;
    let inline = Vec::from_iter(record.inline.iter().flat_map(|inline| inline.public_addresses()).map(IpNet::from));

    // An earlier private offer is an address that an interface has had.
    let earlier = record.site.advertise.iter().filter(|offer| !is_private(offer.addr())).chain(&inline);
    let named = given.iter().chain(earlier).filter(|offer| is_single_address(**offer)).map(IpNet::addr);
    let announced = named.filter(|ip| endpoints.iter().any(|endpoint| endpoint.ip() == Some(*ip)));
    let candidates = announced.chain(r.node().config().advertise_endpoints.iter().filter_map(Endpoint::ip));
    let mut seen = BTreeSet::from_iter(links.iter().flat_map(addresses));
    Ok(candidates.filter(|ip| seen.insert(*ip)).collect())
}

pub(super) fn is_vpn(facts: &UplinkFacts) -> bool {
    facts.link.mac.is_none() && facts.default_routes.is_empty() && facts.link.name != LOOPBACK
}

/// Refuses addresses outside a VPN through which this host reaches a peer. Arctic would capture the VPN's own packets, and each
/// would then wait for the other.
async fn check_vpn(r: &Request, links: &[UplinkFacts], chosen: &[&UplinkFacts]) -> Result<(), Refused> {
    let node = r.node();
    let link_to =
        async |ip| node.env().kernel.next_hop(ip).await.map(|hop| hop.map(|hop| hop.link)).map_err(Refused::internal);

    for peer in node.store().read(|v| v.trusted_peers())?.iter() {
        let Some(address) = node.address_of(peer.peer_id) else { continue };
        let way = link_to(address).await?;
        let Some(vpn) = links.iter().filter(|facts| is_vpn(facts)).find(|facts| Some(facts.index) == way) else {
            continue;
        };

        let mut is_inside = chosen.iter().all(|facts| facts.default_routes.is_empty());
        for offer in node.store().read(|v| membership::site_record(v, peer.peer_id))?.site.advertise {
            is_inside &= !is_single_address(offer) || is_private(offer.addr()) || link_to(offer.addr()).await? == way;
        }
        if !is_inside {
            let name = peer.display_name();
            let vpn = &vpn.link.name;
            let text =
                format!("Arctic reaches {name} through {vpn}, so it cannot carry the addresses on which that VPN runs");
            let hint = format!("run `arctic up --host-to-host={vpn}` on {name}, and then on this host");
            return Err(Refused::new(Code::Conflict, text).with_hint(hint));
        }
    }
    Ok(())
}
