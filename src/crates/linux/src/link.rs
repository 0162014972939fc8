//! Links and addresses of the host over rtnetlink.

use super::{
    netlink::{Message, NLM_F_DUMP, Netlink, attribute, text},
    route::ne32,
};
use arctic_core::wire::ip::address;
use arctic_host::kernel::{HostFacts, KernelError, Link, Mac};
use ipnet::IpNet;
use libc::{IFA_ADDRESS, IFA_LOCAL, RTM_GETADDR, RTM_GETLINK, RTM_NEWADDR, RTM_NEWLINK};
use std::{collections::BTreeSet, path::Path};

const LINK_HEADER_BYTES: usize = 16;
const ADDRESS_HEADER_BYTES: usize = 8;
pub const IFLA_ADDRESS: u16 = 1;
pub const IFLA_IFNAME: u16 = 3;
pub const IFLA_MTU: u16 = 4;
pub const IFLA_LINK: u16 = 5;
pub const IFLA_LINKINFO: u16 = 18;
pub const IFLA_IFALIAS: u16 = 20;
const IFLA_LINK_NETNSID: u16 = 37;
pub const IFLA_INFO_KIND: u16 = 1;
/// `ARPHRD_ETHER`, the type of links with MAC addresses.
const ETHERNET: [u8; 2] = 1u16.to_ne_bytes();
pub const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;

/// Every link with its addresses.
pub fn read(netlink: &Netlink) -> Result<HostFacts, KernelError> {
    let mut facts = HostFacts::default();
    for message in netlink.list(RTM_GETLINK, NLM_F_DUMP, "reading links", |w| w.raw(&[0; LINK_HEADER_BYTES]))? {
        facts.links.extend(parse_link(&message));
    }
    for (index, net) in addresses(netlink)? {
        if let Some(link) = facts.links.get_mut(&index) {
            link.addresses.insert(net);
        }
    }
    Ok(facts)
}

/// Every address, with the index of its link.
pub fn addresses(netlink: &Netlink) -> Result<impl Iterator<Item = (u32, IpNet)> + use<>, KernelError> {
    let listed = netlink.list(RTM_GETADDR, NLM_F_DUMP, "reading addresses", |w| w.raw(&[0; ADDRESS_HEADER_BYTES]))?;
    Ok(listed.into_iter().filter_map(|message| parse_address(&message)))
}

fn parse_link(message: &Message) -> Option<(u32, Link)> {
    let header = message.payload.get(..LINK_HEADER_BYTES)?;
    let attributes = message.payload.get(LINK_HEADER_BYTES..)?;
    let text_of = |kind| attribute(attributes, kind).map(text);
    let mac = attribute(attributes, IFLA_ADDRESS).and_then(|mac| mac.try_into().ok().map(Mac));
    let elsewhere = attribute(attributes, IFLA_LINK_NETNSID).is_some();
    let (name, flags) = (text_of(IFLA_IFNAME)?, ne32(&header[8..12])?);
    let link = Link {
        wireless: Path::new("/sys/class/net").join(&name).join("phy80211").exists(),
        name,
        alias: text_of(IFLA_IFALIAS),
        kind: attribute(attributes, IFLA_LINKINFO).and_then(|info| attribute(info, IFLA_INFO_KIND)).map(text),
        parent: attribute(attributes, IFLA_LINK).and_then(ne32).filter(|_| !elsewhere),
        mac: mac.filter(|_| header[2..4] == ETHERNET),
        up: flags & IFF_UP != 0,
        connected: flags & IFF_LOWER_UP != 0,
        mtu: attribute(attributes, IFLA_MTU).and_then(ne32).unwrap_or(0),
        addresses: BTreeSet::new(),
    };
    (message.kind == RTM_NEWLINK).then_some((ne32(&header[4..8])?, link))
}

fn parse_address(message: &Message) -> Option<(u32, IpNet)> {
    let header = message.payload.get(..ADDRESS_HEADER_BYTES)?;
    let attributes = message.payload.get(ADDRESS_HEADER_BYTES..)?;
    // On a point-to-point link IFA_ADDRESS is the other end.
    let ip = address(attribute(attributes, IFA_LOCAL).or_else(|| attribute(attributes, IFA_ADDRESS))?)?;
    (message.kind == RTM_NEWADDR).then_some((ne32(&header[4..8])?, IpNet::new(ip, header[1]).ok()?))
}
