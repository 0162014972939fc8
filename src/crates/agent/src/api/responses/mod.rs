//! The responses of the API, each defined once for the agent that sends it and for the clients that read it.
//!
//! One `view!` definition generates two structs with the same field names:
//!
//! | struct | used by | fields |
//! |---|---|---|
//! | the view, such as [`ServiceView`] | a handler, and the OpenAPI document | the agent's own types |
//! | the response, such as [`Service`] | the CLI | plain strings, numbers and lists, and the JSON as it was received |
//!
//! Renaming a field therefore breaks the build of every client that reads it. Code that needs the name of a field, such
//! as a column of a table, gets it from [`key!`], which the compiler checks as well.
//!
//! A response may come from an older or a newer agent. A field that is missing or null reads as its default value. Ids
//! and enum values read as strings, so unknown ones are accepted. Unknown fields stay in `json`. Only a value of the
//! wrong JSON type is an error.

mod access;
mod cluster;
mod diagnostics;
mod hosts;
mod invitations;
mod peers;
mod perf;
mod read;
mod services;
mod sites;
mod uplinks;
mod usage;

pub use access::*;
pub use cluster::*;
pub use diagnostics::*;
pub use hosts::*;
pub use invitations::*;
pub use peers::*;
pub use perf::*;
pub use read::{Field, FromJson, Malformed, Response, json_key, read_field, read_object};
pub use services::*;
pub use sites::*;
pub use uplinks::*;
pub use usage::*;

use serde::Serialize;
use serde_json::{Value, json};

/// Returns the JSON key of an API response field, as in `key!(Service.name)`. It does not compile if the response has
/// no such field.
#[doc(hidden)]
#[macro_export]
macro_rules! response_key {
    ($response:ident . $field:ident) => {{
        let _ = ::std::mem::offset_of!($response, $field);
        $crate::api::responses::json_key(stringify!($field))
    }};
}
#[doc(inline)]
pub use response_key as key;

/// Serializes a view (the agent's struct for an API response) with its keys in alphabetical order, which is how most
/// API endpoints send them. A view that is serialized directly has its keys in the order of its definition.
pub(super) fn sorted(view: &impl Serialize) -> Value {
    json!(view)
}

/// Converts a view (the agent's struct for an API response) to the response type that a client would read from it.
pub(super) fn received<V: Serialize + Field>(view: &V) -> V::Read {
    FromJson::read(&sorted(view)).expect("a view serializes each field as the type that its response reads")
}

/// Expands to a response field's explicit JSON schema if it has one, and otherwise to the schema of its type.
macro_rules! schema_of {
    ($type:ty) => {
        <$type as $crate::api::schema::Schema>::schema()
    };
    ($type:ty, $schema:expr) => {
        $schema
    };
}

/// Defines the agent's struct for an API response (the view) and the client's struct for it as `pub struct View =>
/// Response { fields }`.
///
/// A field may give its own schema after `=`. The fields after `+` are always sent, but an earlier release lacks them, so
/// the schema does not require them and `KEYS` does not list them. The fields after `;` are optional: they are left out
/// when they are `None`.
macro_rules! view {
    ($($(#[$meta:meta])* pub struct $view:ident => $response:ident {
        $($(#[doc = $about:literal])? $field:ident: $type:ty $(= $schema:expr)?,)*
        $(+ $($(#[doc = $later_about:literal])? $later:ident: $later_type:ty $(= $later_schema:expr)?,)*)?
        $(; $($(#[doc = $more_about:literal])? $more:ident: $more_type:ty $(= $more_schema:expr)?,)*)?
    })*) => {$(
        $(#[$meta])*
        #[derive(serde::Serialize)]
        pub struct $view {
            $(pub(in crate::api) $field: $type,)*
            $($(pub(in crate::api) $later: $later_type,)*)?
            $($(#[serde(skip_serializing_if = "Option::is_none")] pub(in crate::api) $more: Option<$more_type>,)*)?
        }

        #[doc = concat!("A [`", stringify!($view), "`] as a client has received it.")]
        #[derive(Clone, Default)]
        pub struct $response {
            /// The whole JSON object as it was received, including the fields that this version does not know.
            pub json: serde_json::Value,
            $($(#[doc = $about])? pub $field: <$type as super::Field>::Read,)*
            $($($(#[doc = $later_about])? pub $later: <$later_type as super::Field>::Read,)*)?
            $($($(#[doc = $more_about])? pub $more: Option<<$more_type as super::Field>::Read>,)*)?
        }

        impl $view {
            /// The JSON keys of the response fields that are required, in the order of their definition.
            pub const KEYS: &'static [&'static str] = &[$(super::json_key(stringify!($field))),*];
            /// The description of each field, for `arctic explain`.
            pub const ABOUT: &'static [(&'static str, &'static str)] = &[
                $($((stringify!($field), $about),)?)*
                $($($((stringify!($later), $later_about),)?)*)?
                $($($((stringify!($more), $more_about),)?)*)?
            ];
        }

        impl $crate::api::schema::Schema for $view {
            fn schema() -> serde_json::Value {
                use $crate::api::schema::{and_maybe, answer};
                let always = [$((super::json_key(stringify!($field)), super::schema_of!($type $(, $schema)?))),*];
                let optional = [
                    $($((stringify!($later), super::schema_of!($later_type $(, $later_schema)?)),)*)?
                    $($((stringify!($more), super::schema_of!($more_type $(, $more_schema)?)),)*)?
                ];
                and_maybe(answer(always), optional)
            }
        }

        impl super::Field for $view {
            type Read = $response;
        }

        impl super::FromJson for $response {
            fn from_json(json: &serde_json::Value) -> Result<Self, super::Malformed> {
                let object = super::read_object(json)?;
                Ok(Self {
                    $($field: super::read_field(object, stringify!($field))?,)*
                    $($($later: super::read_field(object, stringify!($later))?,)*)?
                    $($($more: super::read_field(object, stringify!($more))?,)*)?
                    json: json.clone(),
                })
            }
        }

        impl super::Response for $response {
            fn json(&self) -> &serde_json::Value {
                &self.json
            }
            fn json_mut(&mut self) -> &mut serde_json::Value {
                &mut self.json
            }
        }
    )*};
}

use {schema_of, view};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_null_fields_read_as_defaults() {
        let service = Service::read(&json!({"name": "video", "fail_closed": null})).unwrap();
        assert_eq!((service.name.as_str(), service.id.as_str(), service.version), ("video", "", 0));
        assert!(!service.fail_closed && service.conditions.is_empty());
        assert!(service.traffic.is_none() && service.routes.is_none());
        assert!(service.has(key!(Service.name)) && !service.has(key!(Service.fail_closed)));
        assert!(ServiceList::read(&Value::Null).unwrap().services.is_empty());
    }

    #[test]
    fn unknown_fields_and_enum_values_are_kept() {
        let sent = json!({"transport_type": "quic", "colour": "blue", "routes": [{"id": 7, "weight": 3}]});
        let service = Service::read(&sent).unwrap();
        assert_eq!((service.transport_type.as_str(), &service.json), ("quic", &sent));
        let route = &service.routes.unwrap()[0];
        assert_eq!((route.id, &route.json["weight"]), (7, &json!(3)));
    }

    #[test]
    fn a_value_of_the_wrong_type_is_reported_with_its_path() {
        let error = |json: Value| ServiceList::read(&json).err().unwrap().to_string();
        assert_eq!(error(json!([])), "the body is not an object");
        assert_eq!(error(json!({"services": {}})), "field `services` is not a list");
        assert_eq!(error(json!({"services": [{}, {"name": 5}]})), "field `services[1].name` is not a string");
        assert_eq!(
            error(json!({"services": [{"routes": [{"priority": 65_536}]}]})),
            "field `services[0].routes[0].priority` is not a whole number in the allowed range"
        );
        let status = ClusterStatus::read(&json!({"registries": {"peers": true}}));
        assert_eq!(status.err().unwrap().to_string(), "field `registries.peers` is not an object");
    }

    #[test]
    fn a_field_that_an_earlier_release_lacks_is_sent_but_not_required() {
        let view = CheckListView { checks: vec![], advice: vec![] };
        assert_eq!(sorted(&view), json!({"checks": [], "advice": []}));
        assert_eq!(CheckListView::KEYS, ["checks"]);
        assert!(CheckList::read(&json!({"checks": []})).unwrap().advice.is_empty());
    }

    #[test]
    fn a_field_that_is_named_like_a_keyword_has_a_plain_key() {
        assert_eq!((key!(Event.r#type), EventView::KEYS), ("type", &["id", "at", "type"][..]));
        assert_eq!(Event::read(&json!({"type": "peer.added"})).unwrap().r#type, "peer.added");
    }
}
