//! Makes a packet arrive on an interface of this host, as if a client had sent it.
//!
//! No socket can do that. The packet is therefore written to a temporary TAP device, whose traffic control filter redirects it to
//! the interface's receive path. The interface itself is not changed. The constants come from `linux/pkt_cls.h`.

use super::{
    failed, link,
    netlink::{NLM_F_CREATE, Netlink, Writer},
    routing::host_routes,
    rtnl::{Rtnl, address_family, attribute},
    sysctl, tun,
};
use crate::rtnl::link_named;
use arctic_host::kernel::{Family, KernelError};
use libc::NETLINK_ROUTE;
use rtnetlink::{
    LinkUnspec,
    packet_route::{
        link::LinkMessage,
        neighbour::{NeighbourAddress, NeighbourAttribute},
    },
};
use std::{fs::File, io::Write, net::IpAddr};

const PREPARING: &str = "preparing to send a packet from a client's interface";
const NAME_START: &str = "arctic-test";
/// Stands in for a MAC address that is not known.
const LOCAL_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const INGRESS_HANDLE: u32 = 0xffff_0000;
const INGRESS_PARENT: u32 = 0xffff_fff1;
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const U32_SELECTOR: u16 = 5;
const U32_ACTIONS: u16 = 7;
const ACTION_STOLEN: u32 = 4;
const INGRESS_REDIRECT: u32 = 3;

/// The way from one client into this host. Dropping it deletes the TAP device with its filter.
pub(crate) struct Ingress {
    tap: File,
    /// The destination and the source of the Ethernet header.
    macs: Vec<u8>,
}

impl Ingress {
    /// Prepares the interface by which plain routing, which `mark` selects, leads to the client.
    pub(crate) fn open(client: IpAddr, mark: u32) -> Result<Self, KernelError> {
        let attempted = PREPARING;
        let rtnl = Rtnl::open_strict().map_err(|e| failed(attempted, &e))?;
        let hop = host_routes::next_hop(&rtnl, client, mark)?;
        let hop = hop.ok_or_else(|| KernelError::new(attempted, format!("this host has no route to {client}")))?;
        let sender_mac = neighbour_mac(&rtnl, hop.link, hop.gateway.unwrap_or(client))?.unwrap_or(LOCAL_MAC);
        Self::create(&rtnl, hop.link, sender_mac)
    }

    /// Prepares an interface for the packets of any client.
    pub(crate) fn open_on(link: u32) -> Result<Self, KernelError> {
        Self::create(&Rtnl::open_strict().map_err(|e| failed(PREPARING, &e))?, link, LOCAL_MAC)
    }

    fn create(rtnl: &Rtnl, link: u32, sender_mac: [u8; 6]) -> Result<Self, KernelError> {
        let attempted = PREPARING;
        let own_mac = link::read(rtnl)?.links.get(&link).and_then(|link| link.mac).map_or(LOCAL_MAC, |mac| mac.0);

        let tap = tun::open_clone_device().map_err(|e| failed(attempted, &e))?;
        let name = tun::attach_device(&tap, &format!("{NAME_START}%d"), libc::IFF_TAP | libc::IFF_NO_PI);
        let name = name.map_err(|e| failed(attempted, &e))?;
        sysctl::set_optional(&format!("net/ipv6/conf/{name}/disable_ipv6"), 1);
        let found = rtnl.list(attempted, |handle| link_named(&handle, &name))?.pop();
        let index = found.ok_or_else(|| KernelError::from_errno(attempted, libc::ENODEV))?.header.index;
        // The kernel takes the frame for this host's only if it is addressed to the TAP device too.
        let change = LinkUnspec::new_with_ifindex(index).address(own_mac.to_vec()).arp(false).up().build();
        rtnl.change(attempted.to_owned(), |handle| handle.link().set(change).execute())?;
        redirect(index, link)?;
        Ok(Self { tap, macs: [own_mac, sender_mac].concat() })
    }

    pub(crate) fn send(&self, packet: &[u8]) -> std::io::Result<()> {
        let is_v4 = packet.first().is_some_and(|byte| byte >> 4 == 4);
        let ether_type = if is_v4 { libc::ETH_P_IP } else { libc::ETH_P_IPV6 } as u16;
        (&self.tap).write(&[&self.macs, &ether_type.to_be_bytes()[..], packet].concat()).map(drop)
    }
}

/// Returns whether a link is such a TAP device, which concerns none of the reconcilers.
pub(crate) fn is_own_device(message: &LinkMessage) -> bool {
    link::parse_link(message).is_some_and(|(_, link)| link.name.starts_with(NAME_START))
}

fn neighbour_mac(rtnl: &Rtnl, link: u32, ip: IpAddr) -> Result<Option<[u8; 6]>, KernelError> {
    let family = address_family(Family::of(ip));
    let neighbours =
        rtnl.list("reading the neighbour table", |handle| handle.neighbour().dump().match_family(family).execute())?;
    let wanted = NeighbourAttribute::Destination(match ip {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    });
    let found = neighbours.iter().find(|entry| entry.header.ifindex == link && entry.attributes.contains(&wanted));
    Ok(found.and_then(|entry| attribute!(entry.attributes, NeighbourAttribute::LinkLayerAddress)?[..].try_into().ok()))
}

/// Does what `tc filter add dev FROM ingress u32 match u32 0 0 action mirred ingress redirect dev TO` does.
fn redirect(from: u32, to: u32) -> Result<(), KernelError> {
    let attempted = "redirecting a packet, which needs the kernel modules sch_ingress, cls_u32 and act_mirred";
    let netlink = Netlink::open(NETLINK_ROUTE).map_err(|e| failed(attempted, &e))?;
    let header =
        |w: &mut Writer, handle, parent, info| w.raw(&[0, from, handle, parent, info].map(u32::to_ne_bytes).concat());
    netlink.change(libc::RTM_NEWQDISC, NLM_F_CREATE, attempted.to_owned(), |w| {
        header(w, INGRESS_HANDLE, INGRESS_PARENT, 0);
        w.string(KIND, "ingress");
    })?;
    netlink.change(libc::RTM_NEWTFILTER, NLM_F_CREATE, attempted.to_owned(), |w| {
        header(w, 0, INGRESS_HANDLE, (1 << 16) | u32::from((libc::ETH_P_ALL as u16).to_be()));
        w.string(KIND, "u32");
        w.nested(OPTIONS, |w| {
            // A terminal selector with one key, whose mask is empty.
            w.bytes(U32_SELECTOR, &[&[1, 0, 1][..], &[0; 29]].concat());
            w.nested(U32_ACTIONS, |w| {
                w.nested(1, |w| {
                    w.string(KIND, "mirred");
                    let parameters = [0, 0, ACTION_STOLEN, 0, 0, INGRESS_REDIRECT, to].map(u32::to_ne_bytes).concat();
                    w.nested(OPTIONS, |w| w.bytes(2, &parameters));
                });
            });
        });
    })
}
