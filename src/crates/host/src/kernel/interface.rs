//! The desired and the actual state of a service's MACVLAN interface (dataplane.md §5).

use arctic_core::model::{ServiceId, interface_name};
use ipnet::IpNet;
use sha2::{Digest, Sha256};
use std::{collections::BTreeSet, fmt, net::IpAddr};

/// The prefix of the interface alias (`ip link ... alias`) that identifies the links that Arctic creates.
const ALIAS_PREFIX: &str = "arctic:";
/// The `IFLA_INFO_KIND` of the links that Arctic creates.
pub const MACVLAN: &str = "macvlan";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Derives a service's MAC from its ID. The MAC is locally administered, unicast, and the same each time that the
    /// interface is created.
    pub fn of_service(service: ServiceId) -> Self {
        let digest = Sha256::new().chain_update(b"arctic/mac/v1").chain_update(service.to_bytes()).finalize();
        let mut bytes = [0; 6];
        bytes.copy_from_slice(&digest[..6]);
        bytes[0] = bytes[0] & !0x01 | 0x02;
        Self(bytes)
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The desired state of a service's interface, which is a MACVLAN in bridge mode on `parent`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    pub service: ServiceId,
    /// The index of the link on which the MACVLAN is created.
    pub parent: u32,
    /// The index that the kernel is expected to report as the MACVLAN's parent. It differs from `parent` if that link
    /// is itself a MACVLAN, because the kernel then attaches the new link to the underlying one; see `Link::carrier`.
    pub carrier: Option<u32>,
    /// The MTU of a service interface, which is that of its parent link.
    pub mtu: u32,
    pub up: bool,
    /// The interface's addresses with their prefix lengths, excluding the kernel's own link-local IPv6 addresses. They
    /// are ignored while the interface is down.
    pub addresses: BTreeSet<IpNet>,
}

impl Interface {
    pub fn name(&self) -> String {
        interface_name(self.service)
    }
    pub fn mac(&self) -> Mac {
        Mac::of_service(self.service)
    }
    pub fn alias(&self) -> String {
        format!("{ALIAS_PREFIX}{}", self.service)
    }
}

/// What `set_interface` had to do to bring a service's interface into the desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum InterfaceChange {
    #[default]
    None,
    Changed,
    /// The MACVLAN was created, because it did not exist or was attached to the wrong parent link.
    Created,
}

/// The default route of the main routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultRoute {
    /// The index of the default route's outgoing interface.
    pub link: u32,
    pub gateway: Option<IpAddr>,
}

/// A network interface of the host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Link {
    pub name: String,
    /// The link's alias, which is `arctic:<service id>` on links that Arctic created.
    pub alias: Option<String>,
    /// The link type, such as `macvlan` or `veth`. Hardware and loopback links have none.
    pub kind: Option<String>,
    /// The index of the link on which this link is stacked, such as the parent of a MACVLAN. It is `None` if there is
    /// no such link in this network namespace.
    pub parent: Option<u32>,
    /// The MAC address, which only Ethernet links have.
    pub mac: Option<Mac>,
    /// Whether the link is a Wi-Fi interface. An access point delivers frames to only one MAC address per client, so a
    /// MACVLAN on such a link would receive nothing.
    pub wireless: bool,
    pub up: bool,
    /// Whether the link is operationally up, which means that its cable or underlying link has a signal.
    pub connected: bool,
    pub mtu: u32,
    pub addresses: BTreeSet<IpNet>,
}

impl Link {
    pub fn is_bridge(&self) -> bool {
        self.kind.as_deref() == Some("bridge")
    }

    /// Returns whether Arctic created this link for any service.
    pub fn is_ours(&self) -> bool {
        self.kind.as_deref() == Some(MACVLAN) && self.alias.as_deref().is_some_and(|a| a.starts_with(ALIAS_PREFIX))
    }

    /// Returns whether Arctic created this link for `service`. If the alias has not been written yet or was removed,
    /// the link is recognized by its MAC.
    pub fn is_of(&self, service: ServiceId) -> bool {
        let alias = self.alias.as_deref();
        let named = alias == Some(&*format!("{ALIAS_PREFIX}{service}"));
        let unnamed = alias.is_none() && self.mac == Some(Mac::of_service(service));
        self.kind.as_deref() == Some(MACVLAN) && self.name == interface_name(service) && (named || unnamed)
    }

    /// Returns the index that the kernel would report as the parent of a MACVLAN created on this link. That is `index`,
    /// this link's own index, unless this link is itself a MACVLAN. In that case it is the underlying link, or `None`
    /// if the underlying link is in another network namespace.
    pub fn carrier(&self, index: u32) -> Option<u32> {
        if self.kind.as_deref() == Some(MACVLAN) { self.parent } else { Some(index) }
    }

    /// Returns the link's addresses, except the link-local IPv6 addresses that the kernel assigns automatically.
    pub fn set_addresses(&self) -> impl Iterator<Item = IpNet> + '_ {
        let automatic = |net: &IpNet| matches!(net, IpNet::V6(v6) if v6.addr().is_unicast_link_local());
        self.addresses.iter().copied().filter(move |net| !automatic(net))
    }

    /// Returns whether this link already matches `wanted`, the desired state of a service interface.
    pub fn holds(&self, wanted: &Interface) -> bool {
        self.is_of(wanted.service)
            && self.alias.is_some()
            && (self.parent, self.mac, self.up, self.mtu) == (wanted.carrier, Some(wanted.mac()), wanted.up, wanted.mtu)
            && (!wanted.up || self.set_addresses().eq(wanted.addresses.iter().copied()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, UnixTime};

    #[test]
    fn a_service_mac_is_local_unicast_and_stable() {
        let mut rng = Rng::from_seed([1; 32]);
        let mut seen = BTreeSet::new();
        for n in 0..200 {
            let service = ServiceId::mint(UnixTime::from_ms(n), &mut rng);
            let mac = Mac::of_service(service);
            assert_eq!((mac.0[0] & 0x03, mac), (0x02, Mac::of_service(service)));
            seen.insert(mac);
        }
        assert_eq!(seen.len(), 200);
        assert_eq!(Mac([2, 0, 0xab, 0, 1, 0xff]).to_string(), "02:00:ab:00:01:ff");
    }
}
