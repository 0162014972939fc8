//! The protocols and destination ports that a route or a policy rule matches, written as `tcp/22,udp/5000-5100,icmp`.

use super::text::{as_text, clip};
use crate::wire::ip::{ICMP, ICMP_V6, TCP, UDP};
use std::{fmt, net::IpAddr, ops::RangeInclusive, str::FromStr};

/// The most entries that one list of protocols and ports may have.
pub(crate) const PORTS_MAX: usize = 32;

const PROTOCOL_NAMES: [(&str, u8); 3] = [("tcp", TCP), ("udp", UDP), ("icmp", ICMP)];
const COMMAS: &str = "separate the entries with commas, as in tcp/80,tcp/443";
const EVERY_PORT: (u16, u16) = (0, u16::MAX);

/// Where a packet is going.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Destination {
    pub ip: IpAddr,
    pub protocol: u8,
    /// The TCP or UDP port, or `None` if it is not known, as in an IP fragment other than the first.
    pub port: Option<u16>,
}

impl Destination {
    pub fn tcp(to: std::net::SocketAddr) -> Self {
        Self { ip: to.ip().to_canonical(), protocol: TCP, port: Some(to.port()) }
    }
}

/// A list of protocols and destination ports. The empty list matches all traffic. Entries are sorted and do not overlap,
/// so two lists that match the same traffic are equal.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ports(Vec<Entry>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// `ICMP` stands for ICMPv6 too.
    protocol: u8,
    first: u16,
    last: u16,
}

impl Entry {
    fn range(self) -> Option<RangeInclusive<u16>> {
        ((self.first, self.last) != EVERY_PORT).then_some(self.first..=self.last)
    }

    fn is_of(self, protocol: u8) -> bool {
        self.protocol == if protocol == ICMP_V6 { ICMP } else { protocol }
    }
}

impl Ports {
    pub const ANY: Self = Self(Vec::new());

    pub fn is_any(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the list matches. An unknown port matches only an entry for the whole protocol.
    pub fn matches(&self, to: Destination) -> bool {
        let has_port = |range: RangeInclusive<u16>| to.port.is_some_and(|port| range.contains(&port));
        self.is_any() || self.0.iter().any(|entry| entry.is_of(to.protocol) && entry.range().is_none_or(has_port))
    }

    /// Like [`Self::matches`], but an unknown port matches every entry for its protocol.
    pub fn may_match(&self, to: Destination) -> bool {
        self.matches(to) || (to.port.is_none() && self.0.iter().any(|entry| entry.is_of(to.protocol)))
    }

    /// Returns each IP protocol number with its range of ports, or with `None` if the whole protocol matches.
    pub fn entries(&self) -> impl Iterator<Item = (u8, Option<RangeInclusive<u16>>)> + '_ {
        let icmp_v6 = self.0.iter().any(|entry| entry.protocol == ICMP).then_some((ICMP_V6, None));
        self.0.iter().map(|entry| (entry.protocol, entry.range())).chain(icmp_v6)
    }

    /// Returns how many pairs of a protocol and a port match, so that a narrower list has a smaller number.
    pub fn width(&self) -> u32 {
        if self.is_any() { u32::MAX } else { self.0.iter().map(|entry| u32::from(entry.last - entry.first) + 1).sum() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid ports `{entry}`: {problem}")]
pub struct PortsError {
    /// The number of characters before the invalid entry.
    pub offset: usize,
    entry: String,
    problem: &'static str,
}

impl FromStr for Ports {
    type Err = PortsError;

    fn from_str(text: &str) -> Result<Self, PortsError> {
        if text.trim().eq_ignore_ascii_case("any") {
            return Ok(Self::ANY);
        }
        let (mut entries, mut offset) = (Vec::new(), 0);
        for (index, entry) in text.split(',').enumerate() {
            let read = if index < PORTS_MAX { parse_entry(entry.trim()) } else { Err("a list has at most 32 entries") };
            entries.extend(read.map_err(|problem| PortsError { offset, entry: clip(entry.trim()), problem })?);
            offset += entry.chars().count() + 1;
        }
        entries.sort();
        entries.dedup_by(|next, kept| {
            let joins = next.protocol == kept.protocol && next.first <= kept.last.saturating_add(1);
            kept.last = if joins { kept.last.max(next.last) } else { kept.last };
            joins
        });
        match entries.len() {
            ..=PORTS_MAX => Ok(Self(entries)),
            _ => Err(PortsError {
                offset: 0,
                entry: clip(text),
                problem: "a list has at most 32 entries, and a port without a protocol counts twice",
            }),
        }
    }
}

fn parse_entry(text: &str) -> Result<Vec<Entry>, &'static str> {
    const FORMS: &str =
        "write tcp/443, udp/5000-5100, 53 for both TCP and UDP, a protocol alone such as icmp, or ip/47";
    let text = text.to_ascii_lowercase();
    if text.matches('/').count() > 1 || text.contains(';') {
        return Err(COMMAS);
    }
    let named = |name: &str| PROTOCOL_NAMES.iter().find(|(known, _)| *known == name).map(|(_, number)| *number);
    let (protocols, (first, last)) = match text.split_once('/') {
        Some(("ip", number)) => {
            let number = number.parse().map_err(|_| "an IP protocol number is from 0 to 255")?;
            (vec![if number == ICMP_V6 { ICMP } else { number }], EVERY_PORT)
        }
        // Also accept `443/tcp`, because Docker and /etc/services put the protocol last.
        Some((name @ ("tcp" | "udp"), range) | (range, name @ ("tcp" | "udp"))) => {
            (named(name).into_iter().collect(), parse_range(range)?)
        }
        Some(_) => return Err(FORMS),
        None if text.starts_with(|c: char| c.is_ascii_digit()) => (vec![TCP, UDP], parse_range(&text)?),
        None => (vec![named(&text).ok_or(FORMS)?], EVERY_PORT),
    };
    Ok(protocols.into_iter().map(|protocol| Entry { protocol, first, last }).collect())
}

fn parse_range(text: &str) -> Result<(u16, u16), &'static str> {
    // Refuse a colon, which is ambiguous: it means a range in iptables and a port mapping in Docker.
    if text.contains(':') || text.contains("..") {
        return Err("write a range with a hyphen, as in tcp/5000-5100");
    }
    let port = |text: &str| match text.trim() {
        several if several.contains(char::is_whitespace) => Err(COMMAS),
        one => one.parse().ok().filter(|port| *port > 0).ok_or("a port is a number from 1 to 65535"),
    };
    // Accept dashes too, because word processors turn a hyphen into a dash.
    let (first, last) = text.split_once(['-', '\u{2011}', '–', '—']).unwrap_or((text, text));
    let (first, last) = (port(first)?, port(last)?);
    if first <= last { Ok((first, last)) } else { Err("a range begins with its lower port") }
}

/// The protocol and the port of a server, written as `tcp/5432` or `icmp`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port(Entry);

impl Port {
    /// Only TCP and UDP keep their `number`, which is 0 if it is not known, as in a later fragment.
    pub fn new(protocol: u8, number: u16) -> Self {
        let has_number = number != 0 && matches!(protocol, TCP | UDP);
        let (first, last) = if has_number { (number, number) } else { EVERY_PORT };
        Self(Entry { protocol: if protocol == ICMP_V6 { ICMP } else { protocol }, first, last })
    }
}

impl FromStr for Port {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match parse_entry(text)?[..] {
            [entry] => Ok(Self(entry)),
            _ => Err("a port needs its protocol, as in tcp/443"),
        }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ports(vec![self.0]).fmt(f)
    }
}

as_text!(Port);

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_any() {
            return f.write_str("any");
        }
        for (index, entry) in self.0.iter().enumerate() {
            f.write_str(if index == 0 { "" } else { "," })?;
            match PROTOCOL_NAMES.iter().find(|(_, number)| *number == entry.protocol) {
                Some((name, _)) => f.write_str(name)?,
                None => write!(f, "ip/{}", entry.protocol)?,
            }
            match entry.range() {
                None => {}
                Some(_) if entry.first == entry.last => write!(f, "/{}", entry.first)?,
                Some(_) => write!(f, "/{}-{}", entry.first, entry.last)?,
            }
        }
        Ok(())
    }
}

as_text!(Ports);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_separators_are_read_or_named() {
        for range in ["tcp/8000 - 8100", "tcp/8000–8100"] {
            assert_eq!(range.parse::<Ports>(), "tcp/8000-8100".parse());
        }
        for (text, cause) in
            [("tcp/80 tcp/443", "commas"), ("80 443", "commas"), ("80;443", "commas"), ("tcp/80:90", "hyphen")]
        {
            assert!(text.parse::<Ports>().unwrap_err().to_string().contains(cause), "{text}");
        }
    }

    #[test]
    fn lists_that_match_the_same_traffic_are_written_in_the_same_way() {
        for (typed, written) in [
            ("TCP/22", "tcp/22"),
            ("443/tcp, 53", "tcp/53,tcp/443,udp/53"),
            ("tcp/10-20,tcp/21,tcp/15", "tcp/10-21"),
            ("udp/53,udp", "udp"),
            ("ip/58,ip/47,icmp", "icmp,ip/47"),
            ("any", "any"),
        ] {
            let ports: Ports = typed.parse().unwrap();
            assert_eq!((ports.to_string(), written.parse()), (written.to_owned(), Ok(ports)));
        }
    }

    #[test]
    fn an_invalid_entry_is_refused_with_its_position() {
        for entry in ["", "tcp/", "tcp/0", "tcp/65536", "udp/9-8", "icmp/8", "ssh", "ip/256", "tcp/1-2-3"] {
            assert_eq!(format!("tcp/22,{entry}").parse::<Ports>().unwrap_err().offset, 7, "{entry}");
        }
    }

    #[test]
    fn an_unknown_port_may_match_a_range_but_is_not_certain_to() {
        let ports: Ports = "udp/53,icmp".parse().unwrap();
        let to = |protocol, port| Destination { ip: [10, 0, 0, 1].into(), protocol, port };
        let both = |to| (ports.matches(to), ports.may_match(to));
        assert_eq!(both(to(UDP, Some(53))), (true, true));
        assert_eq!(both(to(UDP, Some(54))), (false, false));
        assert_eq!(both(to(UDP, None)), (false, true));
        assert_eq!(both(to(TCP, None)), (false, false));
        assert_eq!(both(to(ICMP_V6, None)), (true, true));
    }
}
