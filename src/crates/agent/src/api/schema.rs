//! Describes types as JSON Schema 2020-12 for the OpenAPI document.

use arctic_cluster::license::State;
use arctic_core::{
    model::{
        ApiAccess, ClientId, ClusterId, Code, Endpoint, FlowCarrier, FlowState, LicenseId, PeerId, PeerStatus,
        PublicKey, RequestId, Scope, ScopeSet, ServiceId, ServiceState, Transport, UnixTime,
    },
    wire::record::AdmissionMode,
};
use ipnet::IpNet;
use serde_json::{Value, json};
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

pub trait Schema {
    fn schema() -> Value;
}

/// Builds an array of name and schema pairs.
macro_rules! fields {
    ($($name:ident: $schema:expr),* $(,)?) => { [$((stringify!($name), $schema)),*] };
}
pub(super) use fields;

macro_rules! schemas {
    ($($type:ty = $schema:expr,)*) => { $(impl Schema for $type { fn schema() -> Value { $schema } })* };
}

schemas! {
    bool = flag(),
    str = text(),
    String = text(),
    u16 = whole(0, u16::MAX.into()),
    u32 = count(),
    u64 = count(),
    usize = count(),
    f64 = json!({"type": "number"}),
    i64 = json!({"type": "integer"}),
    Value = json!({"type": "object"}),
    IpAddr = text(),
    IpNet = text(),
    SocketAddr = text(),
    Endpoint = text(),
    PublicKey = text(),
    UnixTime = at(),
    ClientId = id(),
    ClusterId = id(),
    LicenseId = id(),
    PeerId = id(),
    ServiceId = id(),
    RequestId = text(),
    AdmissionMode = one_of(AdmissionMode::ALL.map(AdmissionMode::text)),
    Code = one_of(Code::ALL.iter().map(|code| code.text())),
    ApiAccess = one_of(ApiAccess::ALL.map(ApiAccess::text)),
    PeerStatus = one_of(PeerStatus::ALL.map(PeerStatus::text)),
    ServiceState = one_of(ServiceState::ALL.map(ServiceState::text)),
    FlowCarrier = one_of(FlowCarrier::ALL.map(FlowCarrier::text)),
    FlowState = one_of(FlowState::ALL.map(FlowState::text)),
    State = one_of(State::ALL.map(State::text)),
    Transport = one_of(Transport::ALL.map(Transport::text)),
    ScopeSet = list(json!({"type": "string", "enum": Scope::ALL})),
}

impl<T: Schema + ?Sized> Schema for &T {
    fn schema() -> Value {
        T::schema()
    }
}
impl<T: Schema> Schema for Option<T> {
    fn schema() -> Value {
        nullable(T::schema())
    }
}
impl<T: Schema> Schema for BTreeMap<String, T> {
    fn schema() -> Value {
        json!({"type": "object", "additionalProperties": T::schema()})
    }
}
impl<T: Schema> Schema for Vec<T> {
    fn schema() -> Value {
        list(T::schema())
    }
}

pub(super) fn text() -> Value {
    json!({"type": "string"})
}
pub(super) fn text_of(max: usize) -> Value {
    json!({"type": "string", "maxLength": max})
}
pub(super) fn id() -> Value {
    json!({"type": "string", "pattern": "^[a-z]{3,4}_[0-9A-HJKMNP-TV-Z]{26}$"})
}
pub(super) fn at() -> Value {
    json!({"type": "string", "format": "date-time"})
}
pub(super) fn flag() -> Value {
    json!({"type": "boolean"})
}
pub(super) fn whole(min: u64, max: u64) -> Value {
    json!({"type": "integer", "minimum": min, "maximum": max})
}
pub(super) fn count() -> Value {
    json!({"type": "integer", "minimum": 0})
}
pub(super) fn list(items: Value) -> Value {
    json!({"type": "array", "items": items})
}
pub(super) fn nullable(schema: Value) -> Value {
    json!({"anyOf": [schema, {"type": "null"}]})
}
pub(super) fn one_of(words: impl IntoIterator<Item = &'static str>) -> Value {
    json!({"type": "string", "enum": words.into_iter().collect::<Vec<_>>()})
}
pub(super) fn constant(value: impl Into<Value>) -> Value {
    json!({ "const": value.into() })
}
pub(super) fn refer(schema: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{schema}") })
}

/// Returns the schema of a response in which all of `fields` are required. Later versions may add more fields.
pub(super) fn answer<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let required: Vec<&str> = fields.iter().map(|(name, _)| *name).collect();
    json!({"type": "object", "required": required, "properties": Value::from_iter(fields)})
}

/// Adds optional fields to the schema of a response.
pub(super) fn and_maybe<const N: usize>(mut schema: Value, fields: [(&str, Value); N]) -> Value {
    for (name, field) in fields {
        schema["properties"][name] = field;
    }
    schema
}
