//! The fields of request bodies. Each is defined once with its type and limits, for both parsing and the OpenAPI
//! document.

use super::{
    fields::{Fields, Rule, boolean, not, number, string, strings},
    schema::{Schema, flag, list, nullable, one_of, text, text_of, whole},
};
use arctic_cluster::handshake::{INVITATION_LIFETIME_MAX, INVITATION_USES_MAX};
use arctic_core::model::{
    BANDWIDTH_MAX_MBPS, CidrError, Code, ENDPOINTS_MAX, Endpoint, NAME_MAX_CHARS, NameError, OFFERS_MAX, PeerId,
    PeerSettings, Ports, PublicKey, Refused, RouteSettings, Scope, ScopeSet, ServiceSettings, SiteSettings,
    TARGETS_PER_SERVICE_MAX, TrafficClass, Transport, check_peer_name, check_service_name, parse_host_cidr,
    parse_offer, parse_route_cidr,
};
use ipnet::IpNet;
use serde_json::{Map, Value, json};
use std::{collections::BTreeSet, fmt::Display, net::IpAddr};

/// The maximum length of the description in a bootstrap request or a credential.
pub(super) const DESCRIPTION_MAX_BYTES: usize = 1024;

impl<T> Rule<T> {
    const fn new(read: fn(&Value) -> Result<T, Refused>, schema: fn() -> Value) -> Self {
        Self { read, schema, is_nullable: false }
    }
}

fn broken(code: Code, rule: impl Display) -> Refused {
    Refused::new(code, format!(": {rule}"))
}

fn name(value: &Value, check: fn(&str) -> Result<(), NameError>) -> Result<String, Refused> {
    let name = string(value)?;
    check(name).map_err(|e| broken(Code::InvalidRequest, e))?;
    Ok(name.to_owned())
}

const fn cidr(read: fn(&Value) -> Result<Option<IpNet>, Refused>) -> Rule<Option<IpNet>> {
    Rule { read, schema: || nullable(text()), is_nullable: true }
}

fn network(value: &Value, parse: impl Fn(&str) -> Result<IpNet, CidrError>) -> Result<Option<IpNet>, Refused> {
    if value.is_null() {
        return Ok(None);
    }
    parse(string(value)?).map(Some).map_err(|e| broken(Code::InvalidCidr, e))
}

fn from_one_to<const MAX: u64>() -> Rule<u64> {
    Rule::new(
        |v| v.as_u64().filter(|n| (1..=MAX).contains(n)).ok_or_else(|| not(&format!("a whole number from 1 to {MAX}"))),
        || whole(1, MAX),
    )
}

const TEXT: Rule<String> = Rule::new(|v| string(v).map(str::to_owned), text);
const FLAG: Rule<bool> = Rule::new(boolean, flag);
const SERVICE_NAME: Rule<String> = Rule::new(
    |v| name(v, check_service_name),
    || json!({"type": "string", "pattern": format!("^[A-Za-z0-9._-]{{1,{NAME_MAX_CHARS}}}$")}),
);
const PEER_NAME: Rule<String> =
    Rule::new(|v| name(v, check_peer_name), || json!({"type": "string", "minLength": 1, "maxLength": NAME_MAX_CHARS}));
const PUBLIC_KEY: Rule<PublicKey> =
    Rule::new(|v| string(v)?.parse().map_err(|e| broken(Code::InvalidRequest, e)), PublicKey::schema);
const TRANSPORT: Rule<Transport> =
    Rule::new(|v| string(v)?.parse().map_err(|e| broken(Code::InvalidTransport, e)), Transport::schema);
const HOST_IPV4: Rule<Option<IpNet>> = cidr(|v| network(v, |text| parse_host_cidr(text, true)));
const HOST_IPV6: Rule<Option<IpNet>> = cidr(|v| network(v, |text| parse_host_cidr(text, false)));
const ROUTE_CIDR: Rule<Option<IpNet>> = cidr(|v| network(v, parse_route_cidr));
const PORTS: Rule<Ports> = Rule {
    read: |v| {
        if v.is_null() { Ok(Ports::ANY) } else { string(v)?.parse().map_err(|e| broken(Code::InvalidRequest, e)) }
    },
    schema: || nullable(text()),
    is_nullable: true,
};
const CLASS: Rule<Option<TrafficClass>> = Rule {
    read: |v| {
        let class = v.as_str().and_then(TrafficClass::from_text);
        if class.is_some() || v.is_null() { Ok(class) } else { Err(not("realtime, normal, background or null")) }
    },
    schema: || nullable(one_of(TrafficClass::ALL.map(TrafficClass::text))),
    is_nullable: true,
};
const OFFERS: Rule<Vec<IpNet>> = Rule::new(
    |v| {
        let read = |(index, text)| {
            parse_offer(text).map_err(|e| broken(Code::InvalidCidr, format!("entry {}: {e}", index + 1)))
        };
        let networks: Result<BTreeSet<IpNet>, Refused> =
            strings(v, OFFERS_MAX)?.into_iter().enumerate().map(read).collect();
        networks.map(Vec::from_iter)
    },
    || json!({"type": "array", "items": text(), "maxItems": OFFERS_MAX}),
);
const INTERFACES: Rule<Vec<String>> = Rule::new(
    |v| Ok(strings(v, OFFERS_MAX)?.into_iter().map(str::to_owned).collect()),
    || json!({"type": "array", "items": text(), "maxItems": OFFERS_MAX}),
);
const ADDRESS: Rule<IpAddr> = Rule::new(|v| string(v)?.parse().map_err(|_| not("an IP address")), text);
const BANDWIDTH: Rule<u32> =
    Rule::new(|v| number(v, BANDWIDTH_MAX_MBPS.into()), || whole(0, BANDWIDTH_MAX_MBPS.into()));
const PRIORITY: Rule<u16> = Rule::new(|v| number(v, u16::MAX.into()), u16::schema);
const ENDPOINTS: Rule<Vec<Endpoint>> = Rule::new(
    |v| {
        let mut list = Vec::new();
        for text in strings(v, ENDPOINTS_MAX)? {
            let endpoint = Endpoint::of_peer(text).map_err(|e| broken(Code::InvalidRequest, e))?;
            if !list.contains(&endpoint) {
                list.push(endpoint);
            }
        }
        Ok(list)
    },
    || json!({"type": "array", "items": text(), "minItems": 1, "maxItems": ENDPOINTS_MAX}),
);
const FALLBACKS: Rule<Vec<PeerId>> = Rule::new(
    |v| {
        let ids = strings(v, TARGETS_PER_SERVICE_MAX - 1)?.into_iter().map(str::parse);
        ids.collect::<Result<_, arctic_core::model::IdError>>().map_err(|e| broken(Code::InvalidRequest, e))
    },
    || json!({"type": "array", "items": PeerId::schema(), "maxItems": TARGETS_PER_SERVICE_MAX - 1}),
);
const DESCRIPTION: Rule<String> = Rule::new(
    |v| match string(v)? {
        text if text.len() > DESCRIPTION_MAX_BYTES => {
            Err(not(&format!("a string of at most {DESCRIPTION_MAX_BYTES} bytes")))
        }
        text => Ok(text.to_owned()),
    },
    || text_of(DESCRIPTION_MAX_BYTES),
);
const SCOPES: Rule<ScopeSet> = Rule::new(
    |v| {
        let names = strings(v, Scope::ALL.len())?;
        if names.is_empty() {
            return Err(not("a list of at least 1 scope"));
        }
        let scopes = names.into_iter().map(str::parse).collect::<Result<_, arctic_core::model::UnknownScope>>();
        scopes.map(ScopeSet).map_err(|e| {
            let known = Scope::ALL.map(Scope::label).join(", ");
            broken(Code::InvalidRequest, e).with_hint(format!("valid scopes: {known}"))
        })
    },
    || {
        let names: Vec<String> = Scope::ALL.iter().flat_map(|s| [s.to_string(), s.label().to_owned()]).collect();
        let mut scopes = list(json!({"type": "string", "enum": names}));
        (scopes["minItems"], scopes["maxItems"]) = (json!(1), json!(Scope::ALL.len()));
        scopes
    },
);

/// A set of fields that a request body may contain.
pub(super) trait Settable: Sized {
    const KEYS: &'static [&'static str];
    const REQUIRED: &'static [&'static str];
    fn read(fields: &Fields) -> Result<Self, Refused>;
    fn properties() -> Map<String, Value>;

    /// Parses a body that has only these fields, and in which `null` means the same as an omitted field.
    fn parse(body: &[u8]) -> Result<Self, Refused> {
        Self::read(&Fields::parse(body)?.only(Self::KEYS)?.without_nulls())
    }
}

/// Expands to the type, the value or the entry in `REQUIRED` of a field, which is optional unless it is `#[required]`.
macro_rules! presence {
    (required type $type:ty) => { $type };
    (type $type:ty) => { Option<$type> };
    (required read $fields:ident, $key:expr, $rule:expr) => {
        $fields.read($key, &$rule)?.ok_or_else(|| $fields.missing($key))?
    };
    (read $fields:ident, $key:expr, $rule:expr) => { $fields.read($key, &$rule)? };
    (required key $field:ident) => { stringify!($field) };
}

macro_rules! settable {
    ($name:ident { $($(#[$need:ident])? $field:ident = $rule:expr,)* }) => {
        impl Settable for $name {
            const KEYS: &'static [&'static str] = &[$(stringify!($field)),*];
            const REQUIRED: &'static [&'static str] = &[$($(presence!($need key $field),)?)*];

            fn read(fields: &Fields) -> Result<Self, Refused> {
                Ok(Self { $($field: presence!($($need)? read fields, stringify!($field), $rule),)* })
            }
            fn properties() -> Map<String, Value> {
                Map::from_iter([$((stringify!($field).to_owned(), ($rule.schema)())),*])
            }
        }
    };
}

macro_rules! request {
    ($(#[$meta:meta])* struct $name:ident { $($(#[$need:ident])? $field:ident: $type:ty = $rule:expr,)* }) => {
        $(#[$meta])*
        pub(in crate::api) struct $name { $(pub(in crate::api) $field: presence!($($need)? type $type),)* }

        settable!($name { $($(#[$need])? $field = $rule,)* });
    };
}

// These modules use the macros above.
pub(super) mod cluster;
pub(super) mod host;
pub(super) mod lists;
pub(super) mod probes;
pub(super) mod token;

settable!(ServiceSettings {
    name = SERVICE_NAME,
    fallback_peer_ids = FALLBACKS,
    transport_type = TRANSPORT,
    requires_interface = FLAG,
    desired_ipv4_cidr = HOST_IPV4,
    desired_ipv6_cidr = HOST_IPV6,
    bandwidth_limit_mbps = BANDWIDTH,
    fully_transparent = FLAG,
    fail_closed = FLAG,
    avoid_metered = FLAG,
    class = CLASS,
    fail_open = FLAG,
    tcp_as_packets = FLAG,
});
settable!(RouteSettings {
    source_cidr = ROUTE_CIDR,
    dest_cidr = ROUTE_CIDR,
    ports = PORTS,
    priority = PRIORITY,
    class = CLASS,
    direct = FLAG,
    yields = FLAG,
});

settable!(SiteSettings {
    advertise = OFFERS,
    accept_routes = FLAG,
});
settable!(PeerSettings {
    name = PEER_NAME,
    qos_enabled = FLAG,
});

request! {
    /// The source peer and the target peer of a new service.
    struct ServiceEnds {
        #[required] target_peer_id: String = TEXT,
        source_peer_id: String = TEXT,
    }
}
request! {
    /// Further fields of a site.
    struct SiteRequest {
        keep_addresses: bool = FLAG,
        transport_type: Transport = TRANSPORT,
        bandwidth_limit_mbps: u32 = BANDWIDTH,
        class: Option<TrafficClass> = CLASS,
        avoid_metered: bool = FLAG,
        fail_closed: bool = FLAG,
        forget: Vec<IpNet> = OFFERS,
        advertise_interfaces: Vec<String> = INTERFACES,
        inline: bool = FLAG,
        inline_interfaces: Vec<String> = INTERFACES,
        public_address: IpAddr = ADDRESS,
        short_cut: bool = FLAG,
    }
}
request! {
    struct InvitationRequest {
        restricted: bool = FLAG,
        networks: Vec<IpNet> = OFFERS,
        uses: u64 = from_one_to::<{ INVITATION_USES_MAX as u64 }>(),
        valid_for_s: u64 = from_one_to::<{ INVITATION_LIFETIME_MAX.as_secs() }>(),
    }
}
request! {
    struct GrantRequest {
        #[required] networks: Vec<IpNet> = OFFERS,
    }
}
request! {
    struct AddPeerRequest {
        endpoints: Vec<Endpoint> = ENDPOINTS,
        address: String = TEXT,
        name: String = PEER_NAME,
        public_key: PublicKey = PUBLIC_KEY,
    }
}
request! {
    struct OwnPeerRequest {
        name: String = PEER_NAME,
        endpoints: Vec<Endpoint> = ENDPOINTS,
    }
}
request! {
    struct CredentialRequest {
        scopes: ScopeSet = SCOPES,
        description: String = DESCRIPTION,
    }
}

/// Returns the schema of a body that allows only `fields`, and must contain those in `required`.
pub(super) fn closed_object(required: &[&str], fields: impl IntoIterator<Item = (impl Into<String>, Value)>) -> Value {
    let properties = Value::from_iter(fields);
    json!({"type": "object", "required": required, "properties": properties, "additionalProperties": false})
}

pub(super) fn schema_of<T: Settable>() -> Value {
    closed_object(T::REQUIRED, T::properties())
}
