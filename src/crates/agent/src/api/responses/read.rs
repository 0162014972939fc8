//! Reads API responses from JSON. The rules are described in the parent module.

use crate::reconcile::{ConditionStatus, Reconciler};
use arctic_cluster::license::State;
use arctic_core::{
    model::{
        ApiAccess, ClientId, ClusterId, Code, Endpoint, FlowCarrier, FlowState, LicenseId, PeerId, PeerStatus,
        PublicKey, RequestId, ScopeSet, ServiceId, ServiceState, Transport, UnixTime, Verdict,
    },
    wire::record::AdmissionMode,
};
use ipnet::IpNet;
use serde_json::{Map, Value};
use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
};

/// The error for a response that contains a value of the wrong JSON type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Malformed {
    /// The path to the JSON value that has the wrong type, such as `.services[1].name`. It is empty for the body
    /// itself.
    path: String,
    expected: &'static str,
}

impl Malformed {
    fn expected(expected: &'static str) -> Self {
        Self { path: String::new(), expected }
    }

    fn inside(self, step: fmt::Arguments<'_>) -> Self {
        Self { path: format!("{step}{}", self.path), ..self }
    }
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.trim_start_matches('.') {
            "" => write!(f, "the body is not {}", self.expected),
            path => write!(f, "field `{path}` is not {}", self.expected),
        }
    }
}

impl std::error::Error for Malformed {}

/// A type that can be read from JSON: a response or the value of one of its fields.
pub trait FromJson: Default {
    /// Reads a JSON value of an API response that is not null.
    fn from_json(json: &Value) -> Result<Self, Malformed>;

    /// Reads a JSON value of an API response, and returns the type's default if it is null.
    fn read(json: &Value) -> Result<Self, Malformed> {
        if json.is_null() { Ok(Self::default()) } else { Self::from_json(json) }
    }
}

/// A response object that keeps the JSON from which it was read.
pub trait Response: FromJson {
    fn json(&self) -> &Value;
    fn json_mut(&mut self) -> &mut Value;

    /// Returns whether the agent's response contains a value for `key`. Use it for fields whose default could be
    /// mistaken for a real value.
    fn has(&self, key: &str) -> bool {
        !self.json()[key].is_null()
    }
}

/// A type that can be a field of a view, which is the agent's struct for an API response.
pub trait Field {
    /// The type of the corresponding field in the client's response struct.
    type Read: FromJson;
}

/// Returns the JSON key for a field name. The two differ only for a raw identifier such as `r#type`.
pub const fn json_key(identifier: &'static str) -> &'static str {
    match identifier.as_bytes() {
        [b'r', b'#', ..] => identifier.split_at(2).1,
        _ => identifier,
    }
}

pub fn read_object(json: &Value) -> Result<&Map<String, Value>, Malformed> {
    json.as_object().ok_or(Malformed::expected("an object"))
}

pub fn read_field<T: FromJson>(object: &Map<String, Value>, identifier: &'static str) -> Result<T, Malformed> {
    let key = json_key(identifier);
    T::read(object.get(key).unwrap_or(&Value::Null)).map_err(|e| e.inside(format_args!(".{key}")))
}

/// Implements `Field` for types that a client reads as the same type that the agent sent.
macro_rules! primitives {
    ($($($type:ty),+: $expected:literal = $read:expr;)*) => {$($(
        impl FromJson for $type {
            fn from_json(json: &Value) -> Result<Self, Malformed> {
                let read: fn(&Value) -> Option<Self> = $read;
                read(json).ok_or(Malformed::expected($expected))
            }
        }
        impl Field for $type {
            type Read = Self;
        }
    )+)*};
}

primitives! {
    bool: "true or false" = Value::as_bool;
    String: "a string" = |json| json.as_str().map(str::to_owned);
    f64: "a number" = Value::as_f64;
    u16, u32, u64, usize, i64: "a whole number in the allowed range" = |json| json.as_number()?.as_i128()?.try_into().ok();
}

/// Implements `Field` for types that a client reads as strings, so that it accepts the enum values and ids of other
/// releases.
macro_rules! strings {
    ($($type:ty),* $(,)?) => { $(impl Field for $type { type Read = String; })* };
}

strings! {
    &'static str, IpAddr, IpNet, SocketAddr, Endpoint, PublicKey, UnixTime,
    ClientId, ClusterId, LicenseId, PeerId, RequestId, ServiceId,
    AdmissionMode, ApiAccess, Code, ConditionStatus, FlowCarrier, FlowState, PeerStatus, Reconciler, ServiceState, State,
    Transport, Verdict,
}

impl Field for ScopeSet {
    type Read = Vec<String>;
}

impl Field for Value {
    type Read = Self;
}
impl FromJson for Value {
    fn from_json(json: &Value) -> Result<Self, Malformed> {
        Ok(json.clone())
    }
}
impl Response for Value {
    fn json(&self) -> &Value {
        self
    }
    fn json_mut(&mut self) -> &mut Value {
        self
    }
}

impl<T: Field> Field for Option<T> {
    type Read = Option<T::Read>;
}
impl<T: FromJson> FromJson for Option<T> {
    fn from_json(json: &Value) -> Result<Self, Malformed> {
        T::from_json(json).map(Some)
    }
}

impl<T: Field> Field for Vec<T> {
    type Read = Vec<T::Read>;
}
impl<T: FromJson> FromJson for Vec<T> {
    fn from_json(json: &Value) -> Result<Self, Malformed> {
        let mut items = Vec::new();
        for (index, item) in json.as_array().ok_or(Malformed::expected("a list"))?.iter().enumerate() {
            items.push(T::read(item).map_err(|e| e.inside(format_args!("[{index}]")))?);
        }
        Ok(items)
    }
}

impl<T: Field> Field for BTreeMap<String, T> {
    type Read = BTreeMap<String, T::Read>;
}
impl<T: FromJson> FromJson for BTreeMap<String, T> {
    fn from_json(json: &Value) -> Result<Self, Malformed> {
        let mut items = BTreeMap::new();
        for (key, item) in read_object(json)? {
            items.insert(key.clone(), T::read(item).map_err(|e| e.inside(format_args!(".{key}")))?);
        }
        Ok(items)
    }
}
