//! Manages the MACVLAN interfaces of services, with their addresses and sysctl settings.

use super::{
    announce, link,
    rtnl::{Rtnl, address_family},
    sysctl,
};
use arctic_host::kernel::{Family, HostSetting, Interface, InterfaceChange, KernelError, Link};
use ipnet::IpNet;
use rtnetlink::{
    LinkMacVlan, LinkMessageBuilder, LinkUnspec,
    packet_route::{
        address::{AddressAttribute, AddressFlags, AddressMessage},
        link::MacVlanMode,
    },
};
use std::net::IpAddr;

/// Creates or updates a service's interface. This implements `kernel::Kernel::set_interface`.
pub(crate) fn set(rtnl: &Rtnl, wanted: &Interface) -> Result<InterfaceChange, KernelError> {
    let name = wanted.name();
    let mut found = find(rtnl, &name)?;
    if let Some((index, link)) = &found {
        if !link.is_of(wanted.service) {
            return Err(KernelError::from_errno(format!("creating interface {name}"), libc::EEXIST));
        }
        if link.parent != wanted.carrier {
            delete(rtnl, *index, &name)?;
            found = None;
        }
    }
    let is_new = found.is_none();
    if is_new {
        create(rtnl, wanted)?;
        found = find(rtnl, &name)?;
    }
    let (index, link) = found.ok_or_else(|| vanished(&name))?;
    adjust(rtnl, index, &link, wanted)?;
    if wanted.up {
        let added = set_addresses(rtnl, index, &name, wanted)?;
        announce::send(index, wanted.mac(), &added);
    }
    Ok(match is_new {
        true => InterfaceChange::Created,
        false if link.holds(wanted) => InterfaceChange::None,
        false => InterfaceChange::Changed,
    })
}

/// Deletes an interface if Arctic created it. This implements `kernel::Kernel::remove_interface`.
pub(crate) fn remove(rtnl: &Rtnl, name: &str) -> Result<(), KernelError> {
    match find(rtnl, name)?.filter(|(_, link)| link.is_ours()) {
        Some((index, _)) => delete(rtnl, index, name),
        None => Ok(()),
    }
}

fn find(rtnl: &Rtnl, name: &str) -> Result<Option<(u32, Link)>, KernelError> {
    Ok(link::read(rtnl)?.links.into_iter().find(|(_, link)| link.name == name))
}

fn vanished(name: &str) -> KernelError {
    KernelError::from_errno(format!("configuring interface {name}"), libc::ENODEV)
}

fn create(rtnl: &Rtnl, wanted: &Interface) -> Result<(), KernelError> {
    let name = wanted.name();
    let link = LinkMacVlan::new(&name, wanted.parent, MacVlanMode::Bridge).address(wanted.mac().0.to_vec()).build();
    rtnl.change(format!("creating interface {name}"), |handle| handle.link().add(link).execute())
}

/// Sets the interface's alias, MAC address, MTU and up state, but not its IP addresses.
fn adjust(rtnl: &Rtnl, index: u32, link: &Link, wanted: &Interface) -> Result<(), KernelError> {
    let (name, alias) = (wanted.name(), wanted.alias());
    let this = || LinkUnspec::new_with_ifindex(index);
    let set = |attempted: String, change: LinkMessageBuilder<LinkUnspec>| {
        rtnl.change(attempted, |handle| handle.link().set(change.build()).execute())
    };
    if link.alias.as_ref() != Some(&alias) {
        set(format!("setting the alias of interface {name}"), this().alias(alias))?;
    }
    if link.mac != Some(wanted.mac()) {
        set(format!("setting the MAC address of interface {name}"), this().address(wanted.mac().0.to_vec()))?;
    }
    if link.mtu != wanted.mtu {
        set(format!("setting the MTU of interface {name}"), this().mtu(wanted.mtu))?;
    }
    if link.up != wanted.up {
        if wanted.up {
            apply_sysctls(&name)?;
            set(format!("setting interface {name} up"), this().up())?;
        } else {
            set(format!("setting interface {name} down"), this().down())?;
        }
    }
    Ok(())
}

/// Disables the kernel defaults that are harmful on a second interface in one network: responding to ARP for the first
/// interface's addresses, strict reverse path filtering, and adding routes from router advertisements to the main
/// table.
fn apply_sysctls(name: &str) -> Result<(), KernelError> {
    let link = || name.to_owned();
    let settings = [
        HostSetting::LooseReversePath { link: link() },
        HostSetting::OwnArpOnly { link: link() },
        HostSetting::OwnSourceOnly { link: link() },
    ];
    sysctl::require(&settings.map(|setting| (setting.clone(), setting.value())))?;
    for key in ["accept_ra", "autoconf"] {
        sysctl::set_optional(&format!("net/ipv6/conf/{name}/{key}"), 0);
    }
    Ok(())
}

fn delete(rtnl: &Rtnl, index: u32, name: &str) -> Result<(), KernelError> {
    match rtnl.change(format!("removing interface {name}"), |handle| handle.link().del_ifindex(index).execute()) {
        Err(e) if e.errno == Some(libc::ENODEV) => Ok(()),
        other => other,
    }
}

/// Makes the interface's addresses match the wanted addresses, and returns those that were added. Deletions come first,
/// because deleting the primary address of a subnet also deletes its secondary addresses.
fn set_addresses(rtnl: &Rtnl, index: u32, name: &str, wanted: &Interface) -> Result<Vec<IpAddr>, KernelError> {
    let present = || Ok(find(rtnl, name)?.ok_or_else(|| vanished(name))?.1);
    let link = present()?;
    let surplus: Vec<IpNet> = link.set_addresses().filter(|net| !wanted.addresses.contains(net)).collect();
    for net in &surplus {
        match delete_address(rtnl, index, *net) {
            Err(e) if e.errno == Some(libc::EADDRNOTAVAIL) => {}
            other => other?,
        }
    }
    let link = if surplus.is_empty() { link } else { present()? };
    let missing = wanted.addresses.iter().filter(|net| !link.addresses.contains(net));
    missing.map(|net| add_address(rtnl, index, *net).map(|()| net.addr())).collect()
}

fn add_address(rtnl: &Rtnl, index: u32, net: IpNet) -> Result<(), KernelError> {
    rtnl.change(format!("adding address {net}"), |handle| {
        let mut request = handle.address().add_ip(index, net.addr(), net.prefix_len());
        if net.addr().is_ipv6() {
            // Duplicate address detection is skipped, because it would delay the address and its announcement by a
            // second.
            request.message_mut().attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
        }
        request.execute()
    })
}

fn delete_address(rtnl: &Rtnl, index: u32, net: IpNet) -> Result<(), KernelError> {
    // `AddressMessageBuilder` omits a multicast address, and the kernel would then delete the link's first address.
    let mut message = AddressMessage::default();
    message.header.family = address_family(Family::of(net.addr()));
    message.header.prefix_len = net.prefix_len();
    message.header.index = index;
    message.attributes = vec![AddressAttribute::Local(net.addr()), AddressAttribute::Address(net.addr())];
    rtnl.change(format!("removing address {net}"), |handle| handle.address().del(message).execute())
}
