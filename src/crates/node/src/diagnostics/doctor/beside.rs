//! Advises a gateway that stands beside its site's router, which may be a stateful firewall.

use super::Doctor;
use arctic_core::{
    model::{Finding, shell_word},
    routing::{is_default_route, is_private},
};
use arctic_host::kernel::{DefaultRoute, KernelError};
use ipnet::IpNet;

pub(super) const ID: &str = "route.beside";
/// A routing table that no common program uses.
const DIRECT_TABLE: u32 = 171;

impl Doctor {
    /// Names the routes that send this host's packets for the LAN through the router, which then sees both directions of each
    /// connection. They are the two halves of the LAN, which win over its connected route without replacing it.
    pub(super) async fn beside_router(&self, offers: &[IpNet]) -> Result<Option<Finding>, KernelError> {
        let has_stalls = self.findings.all().iter().any(|finding| finding.id == "route.asymmetric");
        let Some(DefaultRoute { gateway: Some(router), link }) = self.kernel.default_route().await? else {
            return Ok(None);
        };
        let Some(link) = self.kernel.read_host().await?.links.remove(&link) else { return Ok(None) };
        let Some(own) = link.set_addresses().find(|own| own.contains(&router)) else { return Ok(None) };
        let lan = own.trunc();
        let is_offered = offers.iter().any(|offer| !is_default_route(*offer) && offer.contains(&lan));
        if !is_private(router) || !(is_offered || has_stalls) {
            return Ok(None);
        }

        let mut commands = vec![];
        for half in Vec::from_iter(lan.subnets(lan.prefix_len() + 1).into_iter().flatten()) {
            // The lowest and the highest address of the LAN are no hosts, so those in the middle stand for the halves.
            let host = if half.network() == lan.network() { half.broadcast() } else { half.network() };
            if self.kernel.next_hop(host).await?.is_some_and(|hop| hop.gateway.is_none()) {
                commands.push(format!("ip route add {half} via {router}"));
            }
        }
        let cause = format!(
            "this host sends straight to {lan}, so a stateful firewall at {router} would see only half of each connection, \
             and drop it"
        );
        // The LAN sends straight to this host's own address, so those replies must stay direct.
        let exemption = format!(
            "ip route add {lan} dev {} table {DIRECT_TABLE} && ip rule add from {} table {DIRECT_TABLE} priority 32000",
            shell_word(&link.name),
            own.addr()
        );
        let fix = format!(
            "{exemption} && {} # only if the LAN reaches this host through such a firewall",
            commands.join(" && ")
        );
        Ok((!commands.is_empty()).then(|| Finding::new(ID, cause, fix)))
    }
}
