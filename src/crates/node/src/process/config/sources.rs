//! Parses the settings that list client addresses: `BOOTSTRAP_FROM`, `METRICS_FROM` and `PLAIN_HTTP_FROM`.

use arctic_core::routing::{is_private_or_link_local, is_site_private};
use ipnet::IpNet;
use std::{net::IpAddr, str::FromStr};

/// A set of client addresses, as in the settings `BOOTSTRAP_FROM` and `METRICS_FROM`. It is written as a
/// comma-separated list of addresses, networks and the words `private`, `any` and `none`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sources {
    any: bool,
    private: bool,
    networks: Vec<IpNet>,
}

impl Sources {
    pub(crate) const NONE: Self = Self { any: false, private: false, networks: Vec::new() };
    pub(crate) const PRIVATE: Self = Self { any: false, private: true, networks: Vec::new() };

    pub fn contains(&self, address: IpAddr) -> bool {
        // A dual-stack listener reports IPv4 clients as IPv4-mapped IPv6 addresses.
        let address = address.to_canonical();
        let is_private = address.is_loopback() || is_site_private(address);
        self.private && is_private || self.names(address)
    }

    /// Like [`Self::contains`], but `private` also covers link-local addresses, and 100.64.0.0/10, which VPNs use.
    pub(crate) fn contains_nearby(&self, address: IpAddr) -> bool {
        self.private && !is_public_address(address.to_canonical()) || self.names(address)
    }

    /// Returns whether the set contains the address even without the word `private`.
    pub fn names(&self, address: IpAddr) -> bool {
        self.any || self.networks.iter().any(|net| net.contains(&address.to_canonical()))
    }
}

/// Returns whether hosts on the Internet could reach the address.
pub fn is_public_address(address: IpAddr) -> bool {
    !address.is_loopback() && !is_private_or_link_local(address)
}

impl FromStr for Sources {
    type Err = String;

    fn from_str(list: &str) -> Result<Self, String> {
        let mut sources = Self::NONE;
        for item in list.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            match item.to_ascii_lowercase().as_str() {
                "none" => {}
                "private" => sources.private = true,
                "any" => sources.any = true,
                _ => {
                    let network = item.parse().or_else(|_| item.parse::<IpAddr>().map(IpNet::from));
                    let expected = "expected an IP address, a network such as 10.0.0.0/8, private, any or none";
                    sources.networks.push(network.map_err(|_| format!("`{item}` cannot be read: {expected}"))?);
                }
            }
        }
        Ok(sources)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contains(list: &str, address: &str) -> bool {
        list.parse::<Sources>().unwrap().contains(address.parse().unwrap())
    }

    #[test]
    fn private_means_loopback_and_the_ranges_of_rfc_1918_and_rfc_4193() {
        for address in ["127.0.0.1", "::1", "10.1.2.3", "172.31.0.1", "192.168.0.1", "fd00::1", "::ffff:10.0.0.1"] {
            assert!(contains("private", address), "{address}");
        }
        for address in ["172.32.0.1", "100.64.0.1", "169.254.0.1", "fe80::1", "2001:db8::1", "::ffff:192.0.2.1"] {
            assert!(!contains("private", address) && contains("any", address), "{address}");
        }
    }

    #[test]
    fn a_list_admits_only_what_it_names() {
        let list = "192.0.2.7, 2001:db8::/32";
        assert!(contains(list, "::ffff:192.0.2.7") && contains(list, "2001:db8::1"));
        assert!(!contains(list, "192.0.2.8") && !contains(list, "127.0.0.1") && !contains("none", "127.0.0.1"));
        assert!("private, prometheus".parse::<Sources>().unwrap_err().starts_with("`prometheus` cannot be read"));
    }
}
