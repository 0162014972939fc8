//! Parses CIDRs that users enter, and rejects invalid ones with the error messages that api.md §6 specifies.

use super::text::clip;
use ipnet::IpNet;
use std::net::IpAddr;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CidrError {
    #[error("invalid CIDR notation: `{input}` has no prefix length (did you mean {input}/{full}?)")]
    NoSlash { input: String, full: u8 },
    #[error("invalid CIDR notation: `{input}` has host bits set (did you mean {network}?)")]
    HostBits { input: String, network: IpNet },
    #[error("invalid CIDR notation: `{input}` is not ADDRESS/PREFIX")]
    Malformed { input: String },
    #[error("{net} is not an {family} address")]
    OtherFamily { net: IpNet, family: &'static str },
    #[error("{net} is not the address of a host")]
    NoHost { net: IpNet },
    #[error("{net} is {what}, so no route can lead to it")]
    NotRoutable { net: IpNet, what: &'static str },
}

fn parse(input: &str) -> Result<IpNet, CidrError> {
    if let Ok(ip) = input.parse::<IpAddr>() {
        return Err(CidrError::NoSlash { input: clip(input), full: if ip.is_ipv4() { 32 } else { 128 } });
    }
    input.parse::<IpNet>().map_err(|_| CidrError::Malformed { input: clip(input) })
}

/// Parses the network of a route, which must have a prefix length and no host bits. `0.0.0.0/0` is allowed.
pub fn parse_route_cidr(input: &str) -> Result<IpNet, CidrError> {
    let net = parse(input)?;
    if net.trunc() == net { Ok(net) } else { Err(CidrError::HostBits { input: net.to_string(), network: net.trunc() }) }
}

/// The most networks that one host may offer.
pub const OFFERS_MAX: usize = 256;

/// Parses a network that a host offers to the cluster.
pub fn parse_offer(input: &str) -> Result<IpNet, CidrError> {
    let net = parse_route_cidr(input)?;
    never_captured(net).map_or(Ok(net), |what| Err(CidrError::NotRoutable { net, what }))
}

/// Parses an interface address with its prefix length, such as `192.168.100.10/24`. It must be IPv4 if `v4` is set, and
/// IPv6 otherwise.
pub fn parse_host_cidr(input: &str, v4: bool) -> Result<IpNet, CidrError> {
    let net = parse(input)?;
    let ip = net.addr();
    if ip.is_ipv4() != v4 {
        return Err(CidrError::OtherFamily { net, family: if v4 { "IPv4" } else { "IPv6" } });
    }
    let point_to_point = net.prefix_len() + 1 >= net.max_prefix_len();
    let names_no_host = !point_to_point && (ip == net.network() || (v4 && ip == net.broadcast()));
    if names_no_host || ip.is_unspecified() || ip.is_multicast() || ip.is_loopback() {
        return Err(CidrError::NoHost { net });
    }
    Ok(net)
}

/// Returns the destinations that are never captured, whatever a route says, each with a description (dataplane.md §8).
pub fn special_networks() -> impl Iterator<Item = (IpNet, &'static str)> {
    let net = |ip: [u8; 4], len| IpNet::new_assert(IpAddr::from(ip), len);
    let net6 = |first: u16, last: u16, len| IpNet::new_assert(IpAddr::from([first, 0, 0, 0, 0, 0, 0, last]), len);
    [
        (net([127, 0, 0, 0], 8), "loopback"),
        (net([169, 254, 0, 0], 16), "link-local"),
        (net([224, 0, 0, 0], 4), "multicast"),
        (net([255, 255, 255, 255], 32), "broadcast"),
        (net6(0, 1, 128), "loopback"),
        (net6(0xfe80, 0, 10), "link-local"),
        (net6(0xff00, 0, 8), "multicast"),
    ]
    .into_iter()
}

/// Returns a description of the destination network `dest`, such as "loopback", if routes can never capture its
/// traffic.
pub fn never_captured(dest: IpNet) -> Option<&'static str> {
    let mapped = IpNet::new_assert(IpAddr::from([0, 0, 0, 0, 0, 0xffff, 0, 0]), 96);
    let special = special_networks().chain([(mapped, "an IPv4-mapped IPv6 network")]);
    special.into_iter().find(|(net, _)| net.contains(&dest)).map(|(_, what)| what)
}

#[cfg(test)]
mod tests {
    use super::*;

    // accepts: 002-45, 002-46
    #[test]
    fn host_bits_or_a_missing_prefix_are_rejected_with_a_suggestion() {
        let err = |s: &str| parse_route_cidr(s).unwrap_err().to_string();
        assert_eq!(
            err("10.1.2.3/8"),
            "invalid CIDR notation: `10.1.2.3/8` has host bits set (did you mean 10.0.0.0/8?)"
        );
        assert_eq!(
            err("10.0.0.0"),
            "invalid CIDR notation: `10.0.0.0` has no prefix length (did you mean 10.0.0.0/32?)"
        );
        assert_eq!(err("10.0.0.0/33"), "invalid CIDR notation: `10.0.0.0/33` is not ADDRESS/PREFIX");
        assert!(parse_route_cidr("0.0.0.0/0").is_ok() && parse_route_cidr("fd00::/8").is_ok());
    }

    #[test]
    fn an_interface_needs_a_host_address_of_the_right_family() {
        for good in ["192.168.100.10/24", "192.168.77.0/31", "192.168.77.10/32", "10.0.0.1/0"] {
            assert!(parse_host_cidr(good, true).is_ok(), "{good}");
        }
        assert!(parse_host_cidr("fd90::5/64", false).is_ok());
        for bad in ["192.168.77.0/24", "192.168.77.255/24", "0.0.0.0/0", "127.0.0.1/8", "224.0.0.5/24"] {
            let error = parse_host_cidr(bad, true).unwrap_err().to_string();
            assert_eq!(error, format!("{bad} is not the address of a host"));
        }
        for bad in ["fd90::/64", "::1/128", "::/0", "ff02::1/64"] {
            assert!(matches!(parse_host_cidr(bad, false), Err(CidrError::NoHost { .. })), "{bad}");
        }
        assert_eq!(never_captured("127.0.0.0/8".parse().unwrap()), Some("loopback"));
        assert!(never_captured("::ffff:10.0.0.0/104".parse().unwrap()).is_some());
        assert!(never_captured("0.0.0.0/0".parse().unwrap()).is_none());
        assert_eq!(parse_host_cidr("fd90::5/64", true).unwrap_err().to_string(), "fd90::5/64 is not an IPv4 address");
    }
}
