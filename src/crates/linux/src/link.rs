//! Reads the links and addresses of the host.

use super::rtnl::{Rtnl, attribute, opaque};
use arctic_host::kernel::{HostFacts, KernelError, Link, Mac};
use ipnet::IpNet;
use libc::{IFLA_IFALIAS, IFLA_IFNAME};
use rtnetlink::packet_route::{
    address::{AddressAttribute, AddressMessage},
    link::{LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage},
};
use std::{collections::BTreeSet, path::Path};

pub(crate) fn read(rtnl: &Rtnl) -> Result<HostFacts, KernelError> {
    let mut facts = HostFacts::default();
    let links = rtnl.list("reading links", |handle| handle.link().dump().execute())?;
    facts.links.extend(links.iter().filter_map(parse_link));
    for (index, net) in addresses(rtnl)? {
        if let Some(link) = facts.links.get_mut(&index) {
            link.addresses.insert(net);
        }
    }
    Ok(facts)
}

/// Returns every address of the host with the index of its link.
pub(crate) fn addresses(rtnl: &Rtnl) -> Result<impl Iterator<Item = (u32, IpNet)> + use<>, KernelError> {
    let listed = rtnl.list("reading addresses", |handle| handle.address().dump().execute())?;
    Ok(listed.into_iter().filter_map(|message| parse_address(&message)))
}

pub(crate) fn parse_link(message: &LinkMessage) -> Option<(u32, Link)> {
    let LinkMessage { header, attributes, .. } = message;
    let lossy = |kind| {
        attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::Other(other) => opaque::text(other, kind),
            _ => None,
        })
    };
    let name = attribute!(attributes, LinkAttribute::IfName).cloned().or_else(|| lossy(IFLA_IFNAME))?;
    let mac = attribute!(attributes, LinkAttribute::Address).and_then(|mac| mac[..].try_into().ok().map(Mac));
    let kind = attribute!(attributes, LinkAttribute::LinkInfo).and_then(|info| attribute!(info, LinkInfo::Kind));
    let has_parent_in_other_namespace = attribute!(attributes, LinkAttribute::LinkNetNsId).is_some();
    let link = Link {
        wireless: Path::new("/sys/class/net").join(&name).join("phy80211").exists(),
        name,
        alias: attribute!(attributes, LinkAttribute::IfAlias).cloned().or_else(|| lossy(IFLA_IFALIAS)),
        kind: kind.map(ToString::to_string),
        parent: attribute!(attributes, LinkAttribute::Link).copied().filter(|_| !has_parent_in_other_namespace),
        mac: mac.filter(|_| header.link_layer_type == LinkLayerType::Ether),
        up: header.flags.contains(LinkFlags::Up),
        connected: header.flags.contains(LinkFlags::LowerUp),
        mtu: attribute!(attributes, LinkAttribute::Mtu).copied().unwrap_or(0),
        addresses: BTreeSet::new(),
    };
    Some((header.index, link))
}

fn parse_address(message: &AddressMessage) -> Option<(u32, IpNet)> {
    let AddressMessage { header, attributes, .. } = message;
    // On a point-to-point link, IFA_ADDRESS is the address of the remote end.
    let local = attribute!(attributes, AddressAttribute::Local);
    let ip = local.or_else(|| attribute!(attributes, AddressAttribute::Address))?;
    Some((header.index, IpNet::new(*ip, header.prefix_len).ok()?))
}
