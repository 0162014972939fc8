//! The formats of single fields. `#[serde(with = "PeerName")]` on a field of a request selects both the check of its value
//! and its schema. A response has plain strings, and takes only the schema, with `#[schemars(with = "Id")]`.

use crate::{
    clip,
    json::names,
    requests::{GRANT, PENDING_ID_MAX_BYTES, PENDING_SERVICES_EXPECTED, PROTOCOLS},
};
use arctic_core::{
    model::{
        CidrError, ENDPOINTS_MAX, Endpoint, NAME_MAX_CHARS, OFFERS_MAX, PeerId, Ports, Scope, ScopeSet,
        TARGETS_PER_SERVICE_MAX, Transport, UnixTime, check_peer_name, check_service_name, parse_allowance,
        parse_host_cidr, parse_offer, parse_route_cidr,
    },
    routing::is_routable_host,
    wire::{
        ip::{TCP, UDP},
        lock::{PURPOSE_MAX_CHARS, is_purpose},
    },
};
use ipnet::IpNet;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{
    Deserialize, Deserializer, Serializer,
    de::{DeserializeOwned, Error, IntoDeserializer, Unexpected},
};
use serde_json::Value;
use std::{borrow::Cow, collections::BTreeSet, fmt::Display, marker::PhantomData, net::IpAddr, str::FromStr};

const ID_PATTERN: &str = "^[a-z]{3,4}_[0-9A-HJKMNP-TV-Z]{26}$";
const DESCRIPTION_MAX_BYTES: usize = 1024;
const INTERFACE_NAME_MAX_BYTES: usize = 15;
/// The most lines of a policy, including comments and blank lines.
const POLICY_LINES_MAX: usize = 20_000;
/// The most services that one pending change may name.
const PENDING_SERVICES_MAX: usize = 1000;

/// Implements a format. `schema` describes it, and `read` checks and converts what serde has read.
macro_rules! impl_format {
    ([$($generics:tt)*] $format:ty, schema $(($generator:ident))? { $($schema:tt)* }) => {
        impl<$($generics)*> JsonSchema for $format {
            fn inline_schema() -> bool {
                true
            }
            fn schema_name() -> Cow<'static, str> {
                std::any::type_name::<Self>().into()
            }
            fn json_schema(_generator: &mut SchemaGenerator) -> Schema {
                $(let $generator = _generator;)?
                json_schema!({ $($schema)* })
            }
        }
    };
    ($format:ident, $($rest:tt)*) => {
        impl_format!([] $format, $($rest)*);
    };
    ([$($generics:tt)*] $format:ty, read($raw:ident: $raw_type:ty) -> $value:ty $read:block $($schema:tt)*) => {
        impl_format!([$($generics)*] $format, $($schema)*);

        impl<$($generics)*> $format {
            /// Reads a field whose type is either the format's value or an `Option` of it.
            pub(crate) fn deserialize<'de, D: Deserializer<'de>, F: From<$value>>(from: D) -> Result<F, D::Error> {
                let read = |$raw: $raw_type| -> Result<$value, D::Error> { $read };
                read(Deserialize::deserialize(from)?).map(F::from)
            }

            #[allow(dead_code, reason = "schemars calls this only for the default of an optional field")]
            pub(crate) fn serialize<F, S: Serializer>(_: &Option<F>, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_none()
            }
        }
    };
}

/// Returns the error for a value that is not what `expected` describes.
fn not<E: Error>(expected: impl Display) -> E {
    E::invalid_value(Unexpected::Other("value"), &expected.to_string().as_str())
}

fn at_most<T, E: Error>(max: usize, list: Vec<T>) -> Result<Vec<T>, E> {
    if list.len() <= max { Ok(list) } else { Err(not(format!("a list of at most {max} entries"))) }
}

fn in_range<T: TryFrom<u64>, E: Error>(number: Option<u64>, min: u64, max: u64) -> Result<T, E> {
    let number = number.filter(|number| (min..=max).contains(number)).and_then(|number| number.try_into().ok());
    number.ok_or_else(|| not(format!("a whole number from {min} to {max}")))
}

fn network<E: Error>(text: Option<String>, parse: fn(&str) -> Result<IpNet, CidrError>) -> Result<Option<IpNet>, E> {
    text.as_deref().map(parse).transpose().map_err(E::custom)
}

fn canonical_address(text: &str) -> Option<IpAddr> {
    text.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

fn is_pending_id(text: &str) -> bool {
    (1..=PENDING_ID_MAX_BYTES).contains(&text.len())
}

pub(crate) struct Flag;
impl_format! { Flag,
    read(flag: bool) -> bool { Ok(flag) }
    schema {"type": "boolean"}
}

pub(crate) struct Text;
impl_format! { Text,
    read(text: String) -> String { Ok(text) }
    schema {"type": "string"}
}

/// A string in the syntax of `T`.
pub(crate) struct Parsed<T>(PhantomData<T>);
impl_format! { [T: FromStr<Err: Display>] Parsed<T>,
    read(text: String) -> T { text.parse().map_err(Error::custom) }
    schema {"type": "string"}
}

/// One of the words of the enum `T`.
pub(crate) struct Word<T>(PhantomData<T>);
impl_format! { [T: DeserializeOwned] Word<T>,
    read(word: T) -> T { Ok(word) }
    schema {"type": "string", "enum": names::<T>()}
}

/// One of the words of the enum `T`, or null to clear the setting.
pub(crate) struct WordOrNull<T>(PhantomData<T>);
impl_format! { [T: DeserializeOwned] WordOrNull<T>,
    read(word: Option<T>) -> Option<T> { Ok(word) }
    schema {"anyOf": [{"type": "string", "enum": names::<T>()}, {"type": "null"}]}
}

pub(crate) struct Whole<T, const MIN: u64, const MAX: u64>(PhantomData<T>);
impl_format! { [T: TryFrom<u64>, const MIN: u64, const MAX: u64] Whole<T, MIN, MAX>,
    read(number: Value) -> T { in_range(number.as_u64(), MIN, MAX) }
    schema {"type": "integer", "minimum": MIN, "maximum": MAX}
}

/// A list of objects that is not empty.
pub(crate) struct Entries<T, const MAX: usize>(PhantomData<T>);
impl_format! { [T: DeserializeOwned + JsonSchema, const MAX: usize] Entries<T, MAX>,
    read(list: Vec<T>) -> Vec<T> {
        if (1..=MAX).contains(&list.len()) { Ok(list) } else { Err(not(format!("a list of 1 to {MAX} entries"))) }
    }
    schema(generator) {"type": "array", "items": T::json_schema(generator), "minItems": 1, "maxItems": MAX}
}

/// The id of an object. As a `String`, a malformed one passes, and is then reported as an object that does not exist.
pub(crate) struct Id<T = String>(PhantomData<T>);
impl_format! { [T: FromStr<Err: Display>] Id<T>,
    read(text: String) -> T { text.parse().map_err(Error::custom) }
    schema {"type": "string", "pattern": ID_PATTERN}
}

pub(crate) struct Time;
impl_format! { Time,
    read(text: String) -> UnixTime { text.parse().map_err(Error::custom) }
    schema {"type": "string", "format": "date-time"}
}

/// A query parameter that is true or false. One without a value counts as true.
pub(crate) struct QueryFlag;
impl_format! { QueryFlag,
    read(text: String) -> bool { if text.is_empty() { Ok(true) } else { text.parse().map_err(|_| not("true or false")) } }
    schema {"type": "boolean"}
}

/// A query parameter that is a number from 1 to `MAX`.
pub(crate) struct QueryCount<T, const MAX: u64>(PhantomData<T>);
impl_format! { [T: TryFrom<u64>, const MAX: u64] QueryCount<T, MAX>,
    read(text: String) -> T { in_range(text.parse().ok(), 1, MAX) }
    schema {"type": "integer", "minimum": 1, "maximum": MAX}
}

/// A query parameter that lists words of the enum `T`, separated by commas.
pub(crate) struct QueryWords<T>(PhantomData<T>);
impl_format! { [T: DeserializeOwned] QueryWords<T>,
    read(text: String) -> Vec<T> { text.split(',').map(|word| T::deserialize(word.into_deserializer())).collect() }
    schema {"type": "array", "minItems": 1, "items": {"enum": names::<T>()}}
}

pub(crate) struct ServiceName;
impl_format! { ServiceName,
    read(name: String) -> String { check_service_name(&name).map(|()| name).map_err(Error::custom) }
    schema {"type": "string", "pattern": format!("^[A-Za-z0-9._-]{{1,{NAME_MAX_CHARS}}}$")}
}

pub(crate) struct PeerName;
impl_format! { PeerName,
    read(name: String) -> String { check_peer_name(&name).map(|()| name).map_err(Error::custom) }
    schema {"type": "string", "minLength": 1, "maxLength": NAME_MAX_CHARS}
}

pub(crate) struct Description;
impl_format! { Description,
    read(text: String) -> String {
        let fits = text.len() <= DESCRIPTION_MAX_BYTES;
        if fits { Ok(text) } else { Err(not(format!("a string of at most {DESCRIPTION_MAX_BYTES} bytes"))) }
    }
    schema {"type": "string", "maxLength": DESCRIPTION_MAX_BYTES}
}

pub(crate) struct TransportName;
impl_format! { TransportName,
    read(text: String) -> Transport { text.parse().map_err(Error::custom) }
    schema {"type": "string", "enum": Transport::ALL}
}

pub(crate) struct InterfaceIpv4;
impl_format! { InterfaceIpv4,
    read(text: Option<String>) -> Option<IpNet> { network(text, |text| parse_host_cidr(text, true)) }
    schema {"type": ["string", "null"]}
}

pub(crate) struct InterfaceIpv6;
impl_format! { InterfaceIpv6,
    read(text: Option<String>) -> Option<IpNet> { network(text, |text| parse_host_cidr(text, false)) }
    schema {"type": ["string", "null"]}
}

pub(crate) struct RouteCidr;
impl_format! { RouteCidr,
    read(text: Option<String>) -> Option<IpNet> { network(text, parse_route_cidr) }
    schema {"type": ["string", "null"]}
}

/// The protocols and ports of a route. Null stands for all of them.
pub(crate) struct RoutePorts;
impl_format! { RoutePorts,
    read(text: Option<String>) -> Ports { text.map_or(Ok(Ports::ANY), |text| text.parse().map_err(Error::custom)) }
    schema {"type": ["string", "null"]}
}

/// Networks that a host offers. They are sorted, and duplicates are dropped.
pub(crate) struct Offers;
impl_format! { Offers,
    read(texts: Vec<String>) -> Vec<IpNet> {
        let mut networks = BTreeSet::new();
        for (number, text) in (1..).zip(at_most(OFFERS_MAX, texts)?) {
            networks.insert(parse_offer(&text).map_err(|e| Error::custom(format!("entry {number}: {e}")))?);
        }
        Ok(Vec::from_iter(networks))
    }
    schema {"type": "array", "items": {"type": "string"}, "maxItems": OFFERS_MAX}
}

pub(crate) struct Interfaces;
impl_format! { Interfaces,
    read(names: Vec<String>) -> Vec<String> { at_most(OFFERS_MAX, names) }
    schema {"type": "array", "items": {"type": "string"}, "maxItems": OFFERS_MAX}
}

/// The endpoints of a peer. They keep their order, and duplicates are dropped.
pub(crate) struct Endpoints;
impl_format! { Endpoints,
    read(texts: Vec<String>) -> Vec<Endpoint> {
        let mut endpoints = Vec::new();
        for text in at_most(ENDPOINTS_MAX, texts)? {
            let endpoint = Endpoint::of_peer(&text).map_err(Error::custom)?;
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        Ok(endpoints)
    }
    schema {"type": "array", "items": {"type": "string"}, "minItems": 1, "maxItems": ENDPOINTS_MAX}
}

pub(crate) struct Fallbacks;
impl_format! { Fallbacks,
    read(ids: Vec<String>) -> Vec<PeerId> {
        at_most(TARGETS_PER_SERVICE_MAX - 1, ids)?.iter().map(|id| id.parse().map_err(Error::custom)).collect()
    }
    schema {"type": "array", "items": {"type": "string", "pattern": ID_PATTERN}, "maxItems": TARGETS_PER_SERVICE_MAX - 1}
}

/// The scopes of a new credential, by their full or their short names.
pub(crate) struct Scopes;
impl_format! { Scopes,
    read(names: Vec<String>) -> ScopeSet {
        if names.is_empty() {
            return Err(not("a list of at least 1 scope"));
        }
        let scopes: Result<_, _> = at_most(Scope::ALL.len(), names)?.iter().map(|name| name.parse::<Scope>()).collect();
        scopes.map(ScopeSet).map_err(Error::custom)
    }
    schema {
        "type": "array",
        "items": {"type": "string", "enum": Scope::ALL.map(|scope| [scope.to_string(), scope.label().to_owned()]).concat()},
        "minItems": 1,
        "maxItems": Scope::ALL.len(),
    }
}

pub(crate) struct ScopeName;
impl_format! { ScopeName, schema {"type": "string", "enum": Scope::ALL} }

/// The handler checks the value, because RFC 6749 §5.2 has an error code of its own for other grant types.
pub(crate) struct GrantType;
impl_format! { GrantType,
    read(text: String) -> String { Ok(text) }
    schema {"const": GRANT}
}

/// A license document, whose content is validated later.
pub(crate) struct License;
impl_format! { License,
    read(document: Value) -> Value {
        if document.is_object() { Ok(document) } else { Err(not("a license document (the unchanged content of license.json)")) }
    }
    schema {"type": "object"}
}

pub(crate) struct LockPurpose;
impl_format! { LockPurpose,
    read(text: String) -> String {
        if is_purpose(&text) { Ok(text) } else { Err(not(format!("a string of 1 to {PURPOSE_MAX_CHARS} characters"))) }
    }
    schema {"type": "string", "minLength": 1, "maxLength": PURPOSE_MAX_CHARS, "pattern": "\\S"}
}

pub(crate) struct PendingServices;
impl_format! { PendingServices,
    read(names: Vec<String>) -> Vec<String> {
        let names = at_most(PENDING_SERVICES_MAX, names)?;
        if names.iter().all(|name| is_pending_id(name)) { Ok(names) } else { Err(not(PENDING_SERVICES_EXPECTED)) }
    }
    schema {"type": "array", "items": {"type": "string", "maxLength": PENDING_ID_MAX_BYTES}, "maxItems": PENDING_SERVICES_MAX}
}

pub(crate) struct PendingId;
impl_format! { PendingId,
    read(id: String) -> String {
        if is_pending_id(&id) { Ok(id) } else { Err(not("the id that another peer returned for the same pending change")) }
    }
    schema {"type": "string", "maxLength": PENDING_ID_MAX_BYTES}
}

pub(crate) struct PolicyLines;
impl_format! { PolicyLines,
    read(lines: Vec<String>) -> Vec<String> { at_most(POLICY_LINES_MAX, lines) }
    schema {"type": ["array", "null"], "items": {"type": "string"}, "maxItems": POLICY_LINES_MAX}
}

/// The bytes of an uplink's allowance, or `None` for unlimited.
pub(crate) struct Allowance;
impl_format! { Allowance,
    read(text: String) -> Option<u64> {
        let bytes = parse_allowance(&text).map_err(|_| not("a size such as \"20GB\", or \"0\" for unlimited"))?;
        Ok((bytes > 0).then_some(bytes))
    }
    schema {"type": "string"}
}

pub(crate) struct PacketAddress;
impl_format! { PacketAddress,
    read(text: String) -> IpAddr { canonical_address(&text).ok_or_else(|| not("an IP address")) }
    schema {"anyOf": [{"type": "string", "format": "ipv4"}, {"type": "string", "format": "ipv6"}]}
}

pub(crate) struct ClientAddress;
impl_format! { ClientAddress,
    read(text: String) -> IpAddr {
        canonical_address(&text).filter(|ip| is_routable_host(*ip)).ok_or_else(|| not("an IP address that a client can have"))
    }
    schema {"type": "string"}
}

/// A server's address. It needs a port, although other endpoints have a default port.
pub(crate) struct Server;
impl_format! { Server,
    read(text: String) -> Endpoint {
        let has_port = text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let server = Endpoint::typed(&text).ok().filter(|_| has_port);
        server.ok_or_else(|| not("HOST:PORT, with a port up to 65535 and an IPv6 address in brackets"))
    }
    schema {"type": "string"}
}

/// An IP protocol, by its name or its number.
pub(crate) struct Protocol;
impl_format! { Protocol,
    read(protocol: Value) -> u8 {
        let number = match protocol.as_str().map(|name| clip(name).to_ascii_lowercase()) {
            Some(name) => PROTOCOLS.iter().find(|(known, _)| *known == name).map(|(_, number)| *number).or(name.parse().ok()),
            None => protocol.as_u64().and_then(|number| number.try_into().ok()),
        };
        number.ok_or_else(|| not("tcp, udp, icmp, icmpv6 or a number from 0 to 255"))
    }
    schema {"anyOf": [
        {"type": "string", "enum": ["tcp", "udp", "icmp", "icmpv6"]},
        {"type": "integer", "minimum": 0, "maximum": u8::MAX},
    ]}
}

pub(crate) struct TcpOrUdp;
impl_format! { TcpOrUdp,
    read(name: String) -> u8 {
        match name.as_str() {
            "tcp" => Ok(TCP),
            "udp" => Ok(UDP),
            _ => Err(not("tcp or udp")),
        }
    }
    schema {"enum": ["tcp", "udp"]}
}

pub(crate) struct InterfaceName;
impl_format! { InterfaceName,
    read(name: String) -> String {
        let is_valid = (1..=INTERFACE_NAME_MAX_BYTES).contains(&name.len())
            && name.chars().all(|c| !c.is_control() && !c.is_whitespace() && c != '/');
        if is_valid { Ok(name) } else { Err(not("a valid interface name")) }
    }
    schema {"type": ["string", "null"], "minLength": 1, "maxLength": INTERFACE_NAME_MAX_BYTES}
}
