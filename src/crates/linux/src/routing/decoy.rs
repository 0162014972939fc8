//! The decoy device, which hides the routing lock from the reverse-path checks of firewalls.
//!
//! Such a check, like `fib saddr . iif oif` or `-m rpfilter`, looks up the route back to a packet's sender. If it found the dead
//! end, it would take every packet from a locked network for a forged one. It differs from the routing of a real packet in one
//! respect: it also uses routes whose device has no carrier.
//!
//! The best route to each locked network therefore leads to the decoy, which never has a carrier. Real packets pass over that
//! route and reach the dead end. A check finds it, but the lock's policy rules reject that result (`suppress_ifgroup`), so the
//! lookup continues with the host's own rules.

use crate::{netlink::Writer, rtnl::Rtnl, sysctl};
use arctic_host::kernel::{Family, KernelError};
use rtnetlink::{LinkUnspec, packet_core::DefaultNla, packet_route::link::LinkAttribute};
use std::sync::Once;

pub(crate) const NAME: &str = "arctic-rpf";
/// The interface group by which the policy rules recognize the decoy.
pub(crate) const GROUP: u32 = 613;

/// These numbers come from `linux/if_link.h` and `linux/ip.h`. The libc crate lacks them.
const IFLA_INET_CONF: u16 = 1;
const IPV4_DEVCONF_IGNORE_ROUTES_WITH_LINKDOWN: u16 = 29;
/// From this release of Linux on, the `fib` expression of nftables passes over IPv6 routes without a carrier.
const IPV6_FIB_NEEDS_CARRIER: [u32; 2] = [7, 1];

/// Makes real packets of one family pass over the decoy's routes, and returns whether they do. If not, such a route would open
/// the lock, and must not exist.
pub(crate) fn hide_from_packets(rtnl: &Rtnl, index: u32, family: Family) -> bool {
    let hidden = match family {
        Family::V4 => hide_from_ipv4(rtnl, index),
        Family::V6 if sysctl::read(&format!("net/ipv6/conf/{NAME}/disable_ipv6")) != Ok(0) => return false,
        Family::V6 => sysctl::set(&format!("net/ipv6/conf/{NAME}/ignore_routes_with_linkdown"), 1),
    };

    if let Err(error) = &hidden {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!(
                %error,
                ?family,
                "cannot hide the routing lock; a firewall's strict reverse-path check will drop packets from fail-closed networks"
            );
        });
    }
    hidden.is_ok()
}

/// Uses netlink, which also works in a container whose `/proc/sys` is read-only. IPv6 has no such request.
fn hide_from_ipv4(rtnl: &Rtnl, index: u32) -> Result<(), KernelError> {
    let key = format!("net/ipv4/conf/{NAME}/ignore_routes_with_linkdown");
    if sysctl::read(&key) == Ok(1) {
        return Ok(());
    }

    let mut settings = Writer::default();
    settings.nested(libc::AF_INET as u16, |w| {
        w.nested(IFLA_INET_CONF, |w| w.bytes(IPV4_DEVCONF_IGNORE_ROUTES_WITH_LINKDOWN, &1u32.to_ne_bytes()));
    });
    let attribute = LinkAttribute::Other(DefaultNla::new(libc::IFLA_AF_SPEC, settings.bytes));
    let request = LinkUnspec::new_with_ifindex(index).append_attribute(attribute).build();
    rtnl.change(format!("setting {key} to 1"), |handle| handle.link().set(request).execute())
}

/// Returns whether the IPv6 checks of nftables miss the decoy on this kernel.
pub(crate) fn is_missed_by_ipv6_checks() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|number| number.parse::<u32>().ok());
    numbers.ge(IPV6_FIB_NEEDS_CARRIER)
}
