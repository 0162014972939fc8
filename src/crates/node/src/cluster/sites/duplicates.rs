//! Tells a pair of gateways from two sites that use the same subnet (sites.md §1).

use super::Sites;
use arctic_cluster::membership::site_record;
use arctic_core::{
    model::{Check, Finding, PeerId, Refused},
    routing::{is_default_route, is_single_address},
};
use arctic_host::kernel::KernelError;
use ipnet::IpNet;

const ID: &str = "site.duplicate";
/// The most peers that are looked for, because each missing one takes a second.
const PEERS_MAX: usize = 3;

impl Sites {
    /// Reports the members that offer one of this host's networks, but are not attached to it.
    pub(super) async fn duplicate_checks(&self, own: PeerId) -> Result<Vec<Check>, Refused> {
        let mut offers = self.store.read(|v| site_record(v, own))?.site.advertise;
        offers.retain(|offer| !is_default_route(*offer));
        let sites = self.store.read(|v| arctic_cluster::membership::sites(v))?;
        let others = sites.iter().filter(|(peer, _)| **peer != own && self.member.is_healthy(**peer));
        let twins =
            others.filter_map(|(peer, site)| Some((*peer, *offers.iter().find(|net| site.advertise.contains(net))?)));

        let mut checks = vec![];
        for (peer, network) in Vec::from_iter(twins.take(PEERS_MAX)) {
            let addresses = self.store.read(|v| site_record(v, peer))?.addresses;
            match self.is_elsewhere(network, &addresses).await {
                Ok(true) => checks.push(finding(&crate::state::peers::name_of(&self.store, peer), network).into()),
                Ok(false) => {}
                Err(e) => checks.push(Check::skipped(ID, e.to_string())),
            }
        }
        Ok(checks)
    }

    /// Returns whether a peer with these `addresses` should be this host's neighbour in `network`, and does not respond to ARP.
    async fn is_elsewhere(&self, network: IpNet, addresses: &[IpNet]) -> Result<bool, KernelError> {
        let host = self.env.kernel.read_host().await?;
        for link in host.links.values().filter(|link| link.connected && link.mac.is_some()) {
            let is_on_link = |theirs: &&IpNet| {
                network.contains(&theirs.addr())
                    && !is_single_address(**theirs)
                    && link.set_addresses().any(|own| own.trunc() == theirs.trunc())
            };
            let expected = Vec::from_iter(addresses.iter().filter(is_on_link).map(IpNet::addr));
            match expected.iter().find(|ip| host.addresses().all(|own| own != **ip)) {
                Some(ip) => return Ok(self.env.kernel.who_has(&link.name, *ip).await?.is_none()),
                None if expected.is_empty() => {}
                None => return Ok(true),
            }
        }
        Ok(false)
    }
}

fn finding(peer: &str, network: IpNet) -> Finding {
    let cause = format!(
        "{peer} offers {network} too, but is not in this host's LAN, so the two sites cannot reach each other, and others \
         reach only one of them"
    );
    Finding::new(
        ID,
        cause,
        "Renumber one site, or map each to a range of its own. If the two are a pair, check the LAN between them.",
    )
}
