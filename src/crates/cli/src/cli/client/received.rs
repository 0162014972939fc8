//! Keeps a response's JSON beside its struct. The CLI prints that JSON, so the fields of a newer agent are not lost.

use arctic_api_types::{
    json::{self, Malformed},
    schema::required_keys,
};
use schemars::JsonSchema;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::ops::{Deref, DerefMut};

/// A response, or an object in one, together with the JSON from which it was read.
#[derive(Clone, Default)]
pub(crate) struct Received<T> {
    pub body: T,
    pub json: Value,
}

impl<T> Received<T> {
    /// Returns the objects of the list at `key`, each with its own JSON. Use it through [`list_of!`].
    pub(crate) fn into_list<U>(mut self, key: &str, field: fn(T) -> Vec<U>) -> Vec<Received<U>> {
        let objects = self.json.get_mut(key).and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
        field(self.body).into_iter().zip(objects).map(|(body, json)| Received { body, json }).collect()
    }
}

/// Takes a list out of a received response, as in `list_of!(response, PeerList.peers)`.
macro_rules! list_of {
    ($received:expr, $response:ident . $field:ident) => {
        $crate::cli::client::Received::<$response>::into_list(
            $received,
            arctic_api_types::responses::key!($response.$field),
            |response| response.$field,
        )
    };
}
pub(crate) use list_of;

/// Lets the CLI show an object that it has made itself like one of an agent.
impl<T: Serialize> From<T> for Received<T> {
    fn from(body: T) -> Self {
        Self { json: serde_json::json!(body), body }
    }
}

impl<T> Deref for Received<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.body
    }
}

impl<T> DerefMut for Received<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.body
    }
}

/// A type as which a response can be read: its struct, or that struct as [`Received`].
pub(crate) trait ResponseBody: Sized {
    /// Reads a response. Null, which stands for an empty body, gives the default.
    fn read(json: &Value) -> Result<Self, Malformed>;
}

impl<T: DeserializeOwned + Default> ResponseBody for T {
    fn read(json: &Value) -> Result<Self, Malformed> {
        if json.is_null() { Ok(Self::default()) } else { json::read(json) }
    }
}

impl<T: DeserializeOwned + Default> ResponseBody for Received<T> {
    fn read(json: &Value) -> Result<Self, Malformed> {
        Ok(Self { body: T::read(json)?, json: json.clone() })
    }
}

/// An object that the CLI can print.
pub(crate) trait Printable {
    /// Returns the JSON keys that every such object has, in display order.
    fn keys() -> Vec<&'static str>;
    fn json(&self) -> &Value;
    fn json_mut(&mut self) -> &mut Value;
}

impl<T: JsonSchema + DeserializeOwned> Printable for Received<T> {
    fn keys() -> Vec<&'static str> {
        required_keys::<T>()
    }
    fn json(&self) -> &Value {
        &self.json
    }
    fn json_mut(&mut self) -> &mut Value {
        &mut self.json
    }
}

impl Printable for Value {
    fn keys() -> Vec<&'static str> {
        vec![]
    }
    fn json(&self) -> &Value {
        self
    }
    fn json_mut(&mut self) -> &mut Value {
        self
    }
}
