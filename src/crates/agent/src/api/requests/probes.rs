//! The bodies of the requests that explain, test or measure a path.

use super::{FLAG, Settable};
use crate::api::{
    answer::clip,
    fields::{Fields, Rule, not, number, string},
    schema::{Schema, nullable, one_of, text, whole},
};
use arctic_core::{
    model::{Endpoint, Refused},
    routing::is_routable_host,
    wire::{
        ip::{TCP, UDP},
        perf::{MBPS_MAX, SECONDS_MAX},
    },
};
use serde_json::{Map, Value, json};
use std::net::IpAddr;

const INTERFACE_NAME_MAX_BYTES: usize = 15;
pub(in crate::api) const PROTOCOLS: [(&str, u8); 4] = [("icmp", 1), ("tcp", 6), ("udp", 17), ("icmpv6", 58)];

fn address(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

fn protocol(value: &Value) -> Result<u8, Refused> {
    let named = |name: &str| {
        let name = clip(name).to_ascii_lowercase();
        PROTOCOLS.iter().find(|(known, _)| *known == name).map(|(_, n)| *n).or_else(|| name.parse().ok())
    };
    let number = match value {
        Value::String(name) => named(name),
        other => other.as_u64().and_then(|n| u8::try_from(n).ok()),
    };
    number.ok_or_else(|| not("tcp, udp, icmp, icmpv6 or a number from 0 to 255"))
}

fn interface(value: &Value) -> Result<String, Refused> {
    let name = string(value)?;
    let is_valid = (1..=INTERFACE_NAME_MAX_BYTES).contains(&name.len())
        && name.chars().all(|c| !c.is_control() && !c.is_whitespace() && c != '/');
    if is_valid { Ok(name.to_owned()) } else { Err(not("a valid interface name")) }
}

/// The port is required here, although other endpoints have a default port.
fn server(value: &Value) -> Result<Endpoint, Refused> {
    let text = string(value)?;
    let has_port = text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let server = Endpoint::typed(text).ok().filter(|_| has_port);
    server.ok_or_else(|| not("HOST:PORT, with a port up to 65535 and an IPv6 address in brackets"))
}

const fn positive<const MAX: u32>() -> Rule<u32> {
    Rule::new(
        |v| match number(v, MAX.into())? {
            0 => Err(not(&format!("a whole number from 1 to {MAX}"))),
            given => Ok(given),
        },
        || whole(1, MAX.into()),
    )
}

const ADDRESS: Rule<IpAddr> = Rule::new(
    |v| address(string(v)?).ok_or_else(|| not("an IP address")),
    || json!({"anyOf": [{"type": "string", "format": "ipv4"}, {"type": "string", "format": "ipv6"}]}),
);
const PROTOCOL: Rule<u8> =
    Rule::new(protocol, || json!({"anyOf": [one_of(["tcp", "udp", "icmp", "icmpv6"]), whole(0, u8::MAX.into())]}));
const PORT: Rule<u16> = Rule::new(|v| number(v, u16::MAX.into()), Option::<u16>::schema);
const INTERFACE: Rule<String> =
    Rule::new(interface, || nullable(json!({"type": "string", "minLength": 1, "maxLength": INTERFACE_NAME_MAX_BYTES})));
const SERVER: Rule<Endpoint> = Rule::new(server, text);
const CLIENT: Rule<IpAddr> = Rule::new(
    |v| {
        address(string(v)?)
            .filter(|ip| is_routable_host(*ip))
            .ok_or_else(|| not("an IP address that a client can have"))
    },
    text,
);
const TCP_OR_UDP: Rule<u8> = Rule::new(
    |v| match string(v)? {
        "tcp" => Ok(TCP),
        "udp" => Ok(UDP),
        _ => Err(not("tcp or udp")),
    },
    || json!({"enum": ["tcp", "udp"]}),
);
const SECONDS: Rule<u32> = positive::<SECONDS_MAX>();
const MBPS: Rule<u32> = positive::<MBPS_MAX>();

request! {
    struct PacketRequest {
        #[required] src: IpAddr = ADDRESS,
        #[required] dst: IpAddr = ADDRESS,
        #[required] proto: u8 = PROTOCOL,
        dport: u16 = PORT,
        iface: String = INTERFACE,
    }
}
request! {
    struct TestRequest {
        #[required] dest: Endpoint = SERVER,
        src: IpAddr = CLIENT,
        protocol: u8 = TCP_OR_UDP,
    }
}
request! {
    struct PerfRequest {
        compare: bool = FLAG,
        reverse: bool = FLAG,
        seconds: u32 = SECONDS,
        max_mbps: u32 = MBPS,
    }
}
request! {
    struct CallRequest {
        seconds: u32 = SECONDS,
        max_mbps: u32 = MBPS,
    }
}
