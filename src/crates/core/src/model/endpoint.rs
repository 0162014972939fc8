//! Endpoints, which are the `host:port` addresses at which an agent can be reached.

use super::text::{as_text, clip};
use std::{fmt, net::IpAddr, str::FromStr};

/// The API port that is assumed if none is given (spec README).
pub const DEFAULT_API_PORT: u16 = 8080;
/// The maximum number of endpoints of one peer.
pub const ENDPOINTS_MAX: usize = 16;
const HOST_MAX_BYTES: usize = 253;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid endpoint `{input}`: {reason}")]
pub struct EndpointError {
    pub input: String,
    pub reason: &'static str,
}

/// A host name or address with a port. IPv6 addresses are written `[::1]:8080`; 4-in-6 addresses become IPv4.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    host: String,
    port: u16,
}

impl Endpoint {
    pub fn new(host: &str, port: u16) -> Result<Self, EndpointError> {
        let bad = |reason| EndpointError { input: clip(host), reason };
        if port == 0 {
            return Err(bad("the port must not be 0"));
        }
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(Self { host: ip.to_canonical().to_string(), port });
        }
        let label_ok = |l: &str| {
            !l.is_empty()
                && l.len() <= 63
                && !l.starts_with('-')
                && !l.ends_with('-')
                && l.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        };
        let name = host.strip_suffix('.').unwrap_or(host);
        if name.is_empty() || name.len() > HOST_MAX_BYTES || !name.split('.').all(label_ok) {
            return Err(bad("expected a host name or an IP address, optionally followed by :port"));
        }
        Ok(Self { host: name.to_ascii_lowercase(), port })
    }
    /// Parses an endpoint that a user typed, and rejects a mistyped IPv4 address such as `10.91.0`. `parse` accepts
    /// such text as a host name, because it must accept anything that an earlier release stored or gossips.
    pub fn typed(text: &str) -> Result<Self, EndpointError> {
        let endpoint: Self = text.parse()?;
        // No top-level domain is a number, and the resolver would read `10.91.0` as 10.91.0.0 and `010` as octal.
        let last = endpoint.host.rsplit('.').next().unwrap_or_default();
        let is_number = last.bytes().all(|b| b.is_ascii_digit())
            || last.strip_prefix("0x").is_some_and(|digits| digits.bytes().all(|b| b.is_ascii_hexdigit()));
        if is_number && endpoint.ip().is_none() {
            let reason = "an IPv4 address is four numbers from 0 to 255, without leading zeros";
            return Err(EndpointError { input: clip(text), reason });
        }
        Ok(endpoint)
    }
    /// Parses a new endpoint for a peer, which must be the address of a single host.
    pub fn of_peer(text: &str) -> Result<Self, EndpointError> {
        Self::typed(text)?.of_one_host()
    }
    /// Fails if the endpoint's address is unspecified, multicast or broadcast.
    pub(super) fn of_one_host(self) -> Result<Self, EndpointError> {
        let is_everybody = |ip: IpAddr| matches!(ip, IpAddr::V4(v4) if v4.is_broadcast());
        match self.ip() {
            Some(ip) if ip.is_unspecified() || ip.is_multicast() || is_everybody(ip) => {
                Err(EndpointError { input: self.to_string(), reason: "not the address of a host" })
            }
            _ => Ok(self),
        }
    }
    pub fn host(&self) -> &str {
        &self.host
    }
    pub fn port(&self) -> u16 {
        self.port
    }
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
    /// Returns the same host with another port, such as one of the peer's data ports.
    pub fn with_port(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port }
    }
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    /// Parses `HOST:PORT` or an `http://` or `https://` URL. A missing port means 8080 (api.md §4).
    fn from_str(s: &str) -> Result<Self, EndpointError> {
        let bad = |reason| EndpointError { input: clip(s), reason };
        let address = match s.split_once("://") {
            None => s,
            Some((scheme, rest)) if ["http", "https"].iter().any(|s| scheme.eq_ignore_ascii_case(s)) => rest,
            Some(_) => return Err(bad("write http:// or https://, or omit the scheme")),
        };
        let address = address.strip_suffix('/').unwrap_or(address);
        let port_of = |p: &str| p.parse::<u16>().map_err(|_| bad("the port is not a number from 1 to 65535"));
        if address.contains('%') {
            return Err(bad("an address with a % zone is valid on only one host"));
        }
        if let Some(rest) = address.strip_prefix('[') {
            let (host, tail) = rest.split_once(']').ok_or_else(|| bad("missing `]` after an IPv6 address"))?;
            let port = match tail.strip_prefix(':') {
                Some(p) => port_of(p)?,
                None if tail.is_empty() => DEFAULT_API_PORT,
                None => return Err(bad("expected :port after `]`")),
            };
            return match host.parse::<IpAddr>() {
                Ok(_) => Self::new(host, port),
                Err(_) => Err(bad("the text between the brackets is not an IPv6 address")),
            };
        }
        match address.rsplit_once(':') {
            Some((host, _)) if host.contains(':') => match Self::new(address, DEFAULT_API_PORT) {
                Ok(endpoint) if !may_hold_port(address) => Ok(endpoint),
                _ => Err(bad("write an IPv6 address as [address]:port, or [address] alone")),
            },
            Some((host, port)) => Self::new(host, port_of(port)?),
            None => Self::new(address, DEFAULT_API_PORT),
        }
    }
}

/// Returns whether an IPv6 address could also be read as a shorter address followed by a port, as in `fd90::3:8080`.
fn may_hold_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, last)| {
        last.len() == 4 && last.bytes().all(|b| b.is_ascii_digit()) && host.parse::<IpAddr>().is_ok()
    })
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

as_text!(Endpoint);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_port_is_8080_and_both_address_families_are_parsed() {
        let text = |s: &str| s.parse::<Endpoint>().map(|e| e.to_string());
        assert_eq!(text("tokyo").unwrap(), "tokyo:8080");
        assert_eq!(text("10.0.0.1:99").unwrap(), "10.0.0.1:99");
        assert_eq!(text("::1").unwrap(), "[::1]:8080");
        assert_eq!(text("[fd00::1]:81").unwrap(), "[fd00::1]:81");
        assert_eq!(text("[::ffff:10.0.0.1]:81").unwrap(), "10.0.0.1:81");
        for bad in ["", "a:b", "a:0", "a:70000", "x/y", "[::1", "[x]:1", "a b", "-a"] {
            assert!(text(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_http_url_is_accepted_and_other_urls_are_rejected() {
        let text = |s: &str| s.parse::<Endpoint>().map(|e| e.to_string()).map_err(|e| e.reason);
        assert_eq!(text("http://10.0.0.1:99/"), Ok("10.0.0.1:99".to_owned()));
        assert_eq!(text("HTTP://[fd00::1]"), Ok("[fd00::1]:8080".to_owned()));
        assert_eq!(text("https://x"), Ok("x:8080".to_owned()));
        assert_eq!(text("ftp://x"), Err("write http:// or https://, or omit the scheme"));
        assert!(text("http://x/v1").is_err() && text("http://").is_err());
    }

    #[test]
    fn an_ipv6_address_whose_end_may_be_a_port_needs_brackets() {
        let reason = |s: &str| s.parse::<Endpoint>().map_err(|e| e.reason);
        let brackets = Err("write an IPv6 address as [address]:port, or [address] alone");
        for unclear in ["fd90::3:8080", "http://fd90::1:9090", "fd90::3:18080"] {
            assert_eq!(reason(unclear), brackets, "{unclear}");
        }
        for clear in ["fd90::8080", "fd90::10:1", "1:2:3:4:5:6:7:8080"] {
            assert_eq!(reason(clear).map(|e| (e.host, e.port)), Ok((clear.to_owned(), DEFAULT_API_PORT)));
        }
        assert!(reason("fe80::1%eth0").is_err());
    }

    #[test]
    fn a_peer_endpoint_must_be_the_address_of_a_single_host() {
        for bad in ["0.0.0.0:1", "[::]:1", "224.0.0.1:1", "[ff02::1]:1", "255.255.255.255:1", "[::ffff:0.0.0.0]:1"] {
            assert_eq!(Endpoint::of_peer(bad).unwrap_err().reason, "not the address of a host", "{bad}");
        }
        assert!(Endpoint::of_peer("tokyo").is_ok());
    }

    #[test]
    fn a_mistyped_ipv4_address_is_rejected_as_input_but_still_loads_from_storage() {
        for mistyped in ["10.91.0", "10.91.0.300:81", "010.091.000.001", "10.0.0.1.5", "8080", "10.0.0.0x1"] {
            assert!(Endpoint::of_peer(mistyped).unwrap_err().reason.contains("four numbers"), "{mistyped}");
            assert!(serde_json::from_value::<Endpoint>(mistyped.into()).is_ok(), "{mistyped}");
        }
        for good in ["10.91.0.1", "10.91.0.1.example", "3com", "node-1", "0xide", "[::1]:81", "fd00::1"] {
            assert!(Endpoint::of_peer(good).is_ok(), "{good}");
        }
    }
}
