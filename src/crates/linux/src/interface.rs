//! Interfaces of services: MACVLANs and their addresses over rtnetlink, and what the kernel does on them by itself.

use super::{
    announce,
    link::{self, IFF_UP, IFLA_ADDRESS, IFLA_IFALIAS, IFLA_IFNAME, IFLA_INFO_KIND, IFLA_LINK, IFLA_LINKINFO, IFLA_MTU},
    netlink::{CREATE_NEW, Netlink, Writer},
    route::address_family,
    sysctl,
};
use arctic_host::kernel::{Family, HostSetting, Interface, InterfaceChange, KernelError, Link, MACVLAN};
use ipnet::IpNet;
use libc::{
    IFA_ADDRESS, IFA_BROADCAST, IFA_F_NODAD, IFA_FLAGS, IFA_LOCAL, RTM_DELADDR, RTM_DELLINK, RTM_NEWADDR, RTM_NEWLINK,
    RTM_SETLINK,
};
use std::net::IpAddr;

const IFLA_INFO_DATA: u16 = 2;
const IFLA_MACVLAN_MODE: u16 = 1;
const MODE_BRIDGE: u32 = 4;

/// `kernel::Kernel::set_interface`.
pub fn set(netlink: &Netlink, wanted: &Interface) -> Result<InterfaceChange, KernelError> {
    let name = wanted.name();
    let mut found = find(netlink, &name)?;
    if let Some((index, link)) = &found {
        if !link.is_of(wanted.service) {
            return Err(KernelError::from_errno(format!("creating interface {name}"), libc::EEXIST));
        }
        if link.parent != wanted.carrier {
            delete(netlink, *index, &name)?;
            found = None;
        }
    }
    let is_new = found.is_none();
    if is_new {
        create(netlink, wanted)?;
        found = find(netlink, &name)?;
    }
    let (index, link) = found.ok_or_else(|| vanished(&name))?;
    adjust(netlink, index, &link, wanted)?;
    if wanted.up {
        let added = set_addresses(netlink, index, &name, wanted)?;
        announce::send(index, wanted.mac(), &added);
    }
    Ok(match is_new {
        true => InterfaceChange::Created,
        false if link.holds(wanted) => InterfaceChange::None,
        false => InterfaceChange::Changed,
    })
}

/// `kernel::Kernel::remove_interface`.
pub fn remove(netlink: &Netlink, name: &str) -> Result<(), KernelError> {
    match find(netlink, name)?.filter(|(_, link)| link.is_ours()) {
        Some((index, _)) => delete(netlink, index, name),
        None => Ok(()),
    }
}

fn find(netlink: &Netlink, name: &str) -> Result<Option<(u32, Link)>, KernelError> {
    Ok(link::read(netlink)?.links.into_iter().find(|(_, link)| link.name == name))
}

fn vanished(name: &str) -> KernelError {
    KernelError::from_errno(format!("setting interface {name}"), libc::ENODEV)
}

fn create(netlink: &Netlink, wanted: &Interface) -> Result<(), KernelError> {
    netlink.change(RTM_NEWLINK, CREATE_NEW, format!("creating interface {}", wanted.name()), |w| {
        link_header(w, 0, 0, 0);
        w.string(IFLA_IFNAME, &wanted.name());
        w.bytes(IFLA_ADDRESS, &wanted.mac().0);
        w.bytes(IFLA_LINK, &wanted.parent.to_ne_bytes());
        w.nested(IFLA_LINKINFO, |w| {
            w.string(IFLA_INFO_KIND, MACVLAN);
            w.nested(IFLA_INFO_DATA, |w| w.bytes(IFLA_MACVLAN_MODE, &MODE_BRIDGE.to_ne_bytes()));
        });
    })
}

/// Everything but addresses.
fn adjust(netlink: &Netlink, index: u32, link: &Link, wanted: &Interface) -> Result<(), KernelError> {
    let (name, alias) = (wanted.name(), wanted.alias());
    if link.alias.as_ref() != Some(&alias) {
        change(netlink, index, &name, "naming", |w| w.bytes(IFLA_IFALIAS, alias.as_bytes()))?;
    }
    if link.mac != Some(wanted.mac()) {
        change(netlink, index, &name, "giving its MAC to", |w| w.bytes(IFLA_ADDRESS, &wanted.mac().0))?;
    }
    if link.mtu != wanted.mtu {
        change(netlink, index, &name, "giving its MTU to", |w| w.bytes(IFLA_MTU, &wanted.mtu.to_ne_bytes()))?;
    }
    if link.up != wanted.up {
        if wanted.up {
            behave(&name)?;
        }
        let attempted = format!("setting interface {name} {}", if wanted.up { "up" } else { "down" });
        let flags = u32::from(wanted.up) * IFF_UP;
        netlink.change(RTM_SETLINK, 0, attempted, |w| link_header(w, index, flags, IFF_UP))?;
    }
    Ok(())
}

/// What the kernel would do by itself on a second interface in a network: answer for the addresses of the first one,
/// drop what the main table expects there, take router advertisements into the main table.
fn behave(name: &str) -> Result<(), KernelError> {
    let link = || name.to_owned();
    let settings = [
        HostSetting::LooseReversePath { link: link() },
        HostSetting::OwnArpOnly { link: link() },
        HostSetting::OwnSourceOnly { link: link() },
    ];
    sysctl::need(&settings.map(|setting| (setting.clone(), setting.value())))?;
    for key in ["accept_ra", "autoconf"] {
        sysctl::prefer(&format!("net/ipv6/conf/{name}/{key}"), 0);
    }
    Ok(())
}

fn change(
    netlink: &Netlink,
    index: u32,
    name: &str,
    doing: &str,
    body: impl FnOnce(&mut Writer),
) -> Result<(), KernelError> {
    netlink.change(RTM_SETLINK, 0, format!("{doing} interface {name}"), |w| {
        link_header(w, index, 0, 0);
        body(w);
    })
}

fn delete(netlink: &Netlink, index: u32, name: &str) -> Result<(), KernelError> {
    match netlink.change(RTM_DELLINK, 0, format!("removing interface {name}"), |w| link_header(w, index, 0, 0)) {
        Err(e) if e.errno == Some(libc::ENODEV) => Ok(()),
        other => other,
    }
}

fn link_header(w: &mut Writer, index: u32, flags: u32, changes: u32) {
    w.raw(&[0; 4]);
    w.raw(&index.to_ne_bytes());
    w.raw(&flags.to_ne_bytes());
    w.raw(&changes.to_ne_bytes());
}

/// Makes the addresses exactly the wanted ones; those that were added. Deletion comes first: with the first address of a
/// network the kernel deletes the others in it.
fn set_addresses(netlink: &Netlink, index: u32, name: &str, wanted: &Interface) -> Result<Vec<IpAddr>, KernelError> {
    let present = || Ok(find(netlink, name)?.ok_or_else(|| vanished(name))?.1);
    let link = present()?;
    let surplus: Vec<IpNet> = link.set_addresses().filter(|net| !wanted.addresses.contains(net)).collect();
    for net in &surplus {
        match write_address(netlink, RTM_DELADDR, 0, index, *net) {
            Err(e) if e.errno == Some(libc::EADDRNOTAVAIL) => {}
            other => other?,
        }
    }
    let link = if surplus.is_empty() { link } else { present()? };
    let missing = wanted.addresses.iter().filter(|net| !link.addresses.contains(net));
    missing.map(|net| write_address(netlink, RTM_NEWADDR, CREATE_NEW, index, *net).map(|()| net.addr())).collect()
}

fn write_address(netlink: &Netlink, kind: u16, flags: u16, index: u32, net: IpNet) -> Result<(), KernelError> {
    let doing = if kind == RTM_NEWADDR { "giving" } else { "taking" };
    netlink.change(kind, flags, format!("{doing} address {net}"), |w| {
        w.raw(&[address_family(Family::of(net.addr())), net.prefix_len(), 0, 0]);
        w.raw(&index.to_ne_bytes());
        match net {
            IpNet::V4(v4) => {
                w.bytes(IFA_LOCAL, &v4.addr().octets());
                w.bytes(IFA_ADDRESS, &v4.addr().octets());
                if v4.prefix_len() < 31 {
                    w.bytes(IFA_BROADCAST, &v4.broadcast().octets());
                }
            }
            IpNet::V6(v6) => {
                w.bytes(IFA_LOCAL, &v6.addr().octets());
                w.bytes(IFA_ADDRESS, &v6.addr().octets());
                // Usable at once: a second of duplicate address detection would hold back its announcement.
                w.bytes(IFA_FLAGS, &IFA_F_NODAD.to_ne_bytes());
            }
        }
    })
}
