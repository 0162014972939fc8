//! The interfaces that an operator can name as uplinks.

use arctic_core::model::{Family, InterfaceId};
use arctic_host::{
    env::Env,
    kernel::{KernelError, LOOPBACK, LogicalInterface, UplinkFacts, device_of},
};
use arctic_reconcile::samples::TUNNEL_PREFIX;
use ipnet::IpNet;
use std::{collections::BTreeSet, net::IpAddr};

/// The most interfaces without a default route that an error lists.
const LISTED_MAX: usize = 12;

#[derive(Default, Clone)]
pub struct Interfaces {
    pub devices: Vec<UplinkFacts>,
    logical: Vec<LogicalInterface>,
}

impl Interfaces {
    /// Reads the devices and OpenWrt's names for them. While netifd does not respond, the names of `before` stay in use.
    pub(super) async fn read(env: &Env, before: Vec<LogicalInterface>) -> Result<Self, KernelError> {
        let logical = env.kernel.read_logical_interfaces().await;
        let logical = logical.inspect_err(|e| tracing::debug!("{e}")).unwrap_or(before);
        let mut devices = env.kernel.read_uplinks().await?;
        lend_addresses(&mut devices, |index| env.net.source_addresses(index));
        Ok(Self { devices, logical })
    }

    pub(super) fn logical(&self) -> &[LogicalInterface] {
        &self.logical
    }

    pub fn device(&self, name: &str) -> Option<&UplinkFacts> {
        device_of(name, &self.devices, &self.logical)
    }

    /// Returns the section of OpenWrt's `/etc/config/network` that configures the interface or device with this name.
    pub fn section(&self, name: &str) -> Option<&str> {
        let mut configured = self.logical.iter().filter(|interface| !interface.is_dynamic);
        let named = configured.clone().find(|interface| interface.name == name);
        let index = self.device(name).map(|facts| facts.index);
        let owns =
            |interface: &&LogicalInterface| self.device(&interface.name).is_some_and(|own| Some(own.index) == index);
        named.or_else(|| configured.find(owns)).map(|interface| interface.name.as_str())
    }

    pub(crate) fn is_logical(&self, name: &str) -> bool {
        self.logical.iter().any(|interface| interface.name == name)
    }

    /// Tells an operator which names would work.
    pub fn choices(&self) -> String {
        let is_own = |facts: &UplinkFacts| facts.link.is_ours() || facts.link.name.starts_with(TUNNEL_PREFIX);
        let is_candidate = |facts: &&UplinkFacts| facts.link.name != LOOPBACK && !is_own(facts);
        let (routed, others): (Vec<_>, Vec<_>) =
            self.devices.iter().filter(is_candidate).partition(|facts| !facts.default_routes.is_empty());
        let shown = |facts: &UplinkFacts| match (self.section(&facts.link.name), &facts.link.name) {
            (Some(section), device) if section != device => format!("{section} ({device})"),
            (_, device) => device.clone(),
        };
        let addressed = others.into_iter().filter(|facts| facts.link.set_addresses().next().is_some());
        let [routed, others] = [routed, addressed.take(LISTED_MAX).collect()]
            .map(|list| Vec::from_iter(list.into_iter().map(shown)).join(", "));
        let mut text = match routed.as_str() {
            "" => "no interface of this host has a default route".to_owned(),
            names => format!("these interfaces have a default route: {names}"),
        };
        text.extend((!others.is_empty()).then(|| format!("; these have only an address: {others}")));
        text
    }
}

/// Gives each point-to-point line without an address one of the host's other addresses as its source, as the kernel does for plain
/// routing. `chosen` returns the kernel's choice for a line. No two lines get the same address, because conntrack would take
/// their packets for one flow, and apply the NAT of one line to both.
fn lend_addresses(devices: &mut [UplinkFacts], chosen: impl Fn(InterfaceId) -> Vec<IpAddr>) {
    let mut taken: BTreeSet<IpAddr> = devices.iter().flat_map(UplinkFacts::sources).collect();
    let lenders = devices.iter().filter(|facts| facts.link.up && !facts.link.is_ours());
    let lenders = lenders.filter(|facts| !facts.link.name.starts_with(TUNNEL_PREFIX));
    // Only IPv4 lines have NAT, so only they can use an address that the kernel would not choose.
    let is_spare = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local());
    let spare: Vec<_> = lenders.flat_map(|facts| &facts.link.addresses).map(IpNet::addr).filter(is_spare).collect();
    for line in devices.iter_mut().filter(|facts| facts.link.mac.is_none()) {
        for family in line.default_routes.clone() {
            let is_of_family = |ip: &IpAddr| Family::of(*ip) == family;
            if line.sources().iter().any(is_of_family) {
                continue;
            }
            let mut offered = chosen(line.index).into_iter().chain(spare.iter().copied()).filter(is_of_family);
            line.link.addresses.extend(offered.find(|ip| taken.insert(*ip)).map(IpNet::from));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_host::kernel::{Link, Mac};

    #[test]
    fn a_line_without_an_address_borrows_one_that_no_other_line_uses() {
        let device = |is_ethernet: bool, is_line: bool, address: &str| UplinkFacts {
            link: Link {
                up: true,
                mac: is_ethernet.then_some(Mac([2; 6])),
                addresses: address.parse().into_iter().collect(),
                ..Link::default()
            },
            default_routes: is_line.then_some(Family::V4).into_iter().collect(),
            ..UplinkFacts::default()
        };
        let mut devices = [
            device(false, false, "127.0.0.1/8"),
            device(true, true, "100.64.1.2/24"),
            device(true, false, "192.168.1.1/24"),
            device(true, true, ""),
            device(false, true, ""),
            device(false, true, ""),
        ];
        lend_addresses(&mut devices, |_| vec![[100, 64, 1, 2].into()]);
        let sources = devices.map(|facts| facts.sources().iter().map(IpAddr::to_string).collect::<String>());
        assert_eq!(sources, ["", "100.64.1.2", "", "", "192.168.1.1", ""]);
    }
}
