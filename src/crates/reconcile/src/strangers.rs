//! Finds the uplinks whose neighbours must be kept from this host's routes and from its forwarding (dataplane.md §3, §8).

use super::samples::{Attachment, Gateway, Role};
use arctic_core::routing::{is_default_route, is_private, is_routable_host, is_single_address, overlap};
use arctic_host::kernel::{ClosedUplink, Family, IpForwarding, PublicUplink};
use ipnet::IpNet;

fn networks_of(link: &Attachment, family: Family) -> impl Iterator<Item = IpNet> {
    link.attached
        .iter()
        .copied()
        .filter(move |net| Family::of(net.addr()) == family && is_routable_host(net.broadcast()))
}

/// Returns the uplinks with a public address. `offers` are the networks that this host offers.
pub fn public_uplinks(gateway: &Gateway, offers: &[IpNet]) -> Vec<PublicUplink> {
    let is_offered = |net: IpNet| {
        offers.iter().any(|offer| !is_default_route(*offer) && !is_single_address(*offer) && overlap(*offer, net))
    };

    let mut found = vec![];
    for uplink in gateway.with_role(Role::Uplink) {
        let is_public = |family| networks_of(uplink, family).any(|net| !is_private(net.addr()));
        // A LAN has public IPv6 addresses too, so they count only if the host's clients are elsewhere.
        let faces_outside = is_public(Family::V4) || gateway.has_lan();

        for family in Family::BOTH.into_iter().filter(|family| faces_outside && is_public(*family)) {
            let clients =
                networks_of(uplink, family).filter(|net| is_private(net.addr()) || is_offered(*net)).collect();
            found.push(PublicUplink { name: uplink.id.1.clone(), family, clients });
        }
    }
    found
}

/// Returns the uplinks to close, for a host on which Arctic turns forwarding on or has done so.
pub(super) fn closed_uplinks(gateway: &Gateway, forwarding: &IpForwarding) -> Vec<ClosedUplink> {
    let mut closed = vec![];
    for &family in forwarding.off.union(&forwarding.turned_on) {
        // The software behind a later virtual interface would have turned forwarding on itself.
        let is_earlier = |link: &&Attachment| {
            link.role != Role::Virtual
                || forwarding.off.contains(&family)
                || forwarding.earlier_links.contains(&link.id.1)
        };
        let has_family = |link: &&Attachment| networks_of(link, family).next().is_some();

        for uplink in gateway.with_role(Role::Uplink).filter(has_family) {
            let others = gateway.attachments.iter().filter(|link| link.id != uplink.id && link.role != Role::Service);
            let towards = Vec::from_iter(others.filter(has_family).filter(is_earlier).map(|link| link.id.1.clone()));
            closed.extend((!towards.is_empty()).then(|| ClosedUplink { name: uplink.id.1.clone(), family, towards }));
        }
    }
    closed
}
