//! Finds plain HTTP and `/metrics` that are open to everyone on a public address.

use super::Doctor;
use crate::{Config, is_public_address};
use arctic_cluster::membership::PeerRow;
use arctic_core::model::{ApiAccess, Check, Family, Finding, alias_network};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const ID: &str = "api.exposed";

impl Doctor {
    pub(crate) async fn exposure_check(&self, peers: &[PeerRow]) -> Option<Check> {
        let host = match self.kernel.read_host().await {
            Ok(host) => host,
            Err(e) => return Some(Check::skipped(ID, e.to_string())),
        };
        // A public address that NAT maps to this host appears only among the endpoints of its record.
        let own = self.local.identity().and_then(|own| peers.iter().find(|peer| peer.peer_id == own.peer_id));
        // A recorded endpoint may be a router that forwards no port, so it counts only if the operator set it or a peer has
        // connected from outside.
        let is_forwarded =
            peers.len() == 1 || !self.config.advertise_endpoints.is_empty() || self.health.is_dialled_from_outside();
        let mapped = own.filter(|_| is_forwarded).map(PeerRow::all_endpoints).unwrap_or_default();
        let bind = self.config.api_bind.ip();
        let listens_on = |ip: &IpAddr| *ip == bind || bind.is_unspecified() && (bind.is_ipv6() || ip.is_ipv4());
        let mapped = mapped.iter().filter_map(|endpoint| endpoint.ip()).filter(|_| !bind.is_loopback());
        host.addresses().filter(listens_on).chain(mapped).find_map(|ip| exposure(&self.config, ip)).map(Check::from)
    }
}

/// Reports what any client may use at `address`, if that address is public.
fn exposure(config: &Config, address: IpAddr) -> Option<Finding> {
    // Test with the unspecified address, which a setting admits only if it admits every address of that family.
    let anyone: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let is_http_open = config.api_access == ApiAccess::Public && config.may_use_plain_http(anyone);
    let (open, setting) = match (is_http_open, config.may_read_metrics(anyone)) {
        (true, true) => ("log in over plain HTTP, and read /metrics without a token", "PLAIN_HTTP_FROM"),
        (true, false) => ("log in over plain HTTP", "PLAIN_HTTP_FROM"),
        (false, true) => ("read /metrics without a token", "METRICS_FROM"),
        (false, false) => return None,
    };
    let cause = format!("the API listens on the public address {address}, where any client may {open}");
    let fix = format!("Set {setting}=private for this agent and reload it. Peers and HTTPS clients keep working.");
    // The IP tunnel's device has an address in the alias network, which no other host can reach.
    let is_alias = alias_network(Family::V4).contains(&address);
    (is_public_address(address) && !is_alias).then(|| Finding::new(ID, cause, fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fix(settings: &[(&str, &str)], address: &str) -> Option<String> {
        let get = |name: &str| settings.iter().find(|(set, _)| *set == name).map(|(_, value)| (*value).to_owned());
        exposure(&Config::read(get).unwrap(), address.parse().unwrap()).map(|finding| finding.fix)
    }

    #[test]
    fn only_what_is_open_to_everyone_on_a_public_address_is_reported() {
        for address in ["127.0.0.1", "10.0.0.1", "100.64.0.1", "169.254.0.1", "251.97.0.0", "::1", "fd00::1", "fe80::1"]
        {
            assert_eq!(fix(&[], address), None, "{address}");
        }
        for address in ["203.0.113.1", "2001:db8::1"] {
            assert!(fix(&[], address).unwrap().contains("PLAIN_HTTP_FROM=private"));
            assert_eq!(fix(&[("PLAIN_HTTP_FROM", "private, 198.51.100.7")], address), None);
            assert_eq!(fix(&[("API_ACCESS", "internal")], address), None);
            let metrics_only = [("PLAIN_HTTP_FROM", "private"), ("METRICS_FROM", "any")];
            assert!(fix(&metrics_only, address).unwrap().contains("METRICS_FROM=private"));
        }
    }
}
