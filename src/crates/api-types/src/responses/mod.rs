//! The response bodies. The agent sends these structs and the CLI reads them, so renaming a field breaks the build of
//! both. Code that needs the name of a field, such as a column of a table, gets it from [`key!`].
//!
//! A response may come from an older or a newer agent. A field that is missing or null therefore reads as its default,
//! and unknown fields are ignored. Ids, times and enum values are strings, so that a client accepts values that it does
//! not know, and their `schemars` attributes say what they hold. Only a value of the wrong JSON type is an error.

mod access;
mod cluster;
mod diagnostics;
mod hosts;
mod invitations;
mod peers;
mod perf;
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
pub use services::*;
pub use sites::*;
pub use uplinks::*;
pub use usage::*;

/// Returns the JSON key of an API response field, as in `key!(Service.name)`. It does not compile if the response has
/// no such field.
#[doc(hidden)]
#[macro_export]
macro_rules! response_key {
    ($response:ident . $field:ident) => {{
        let _ = ::std::mem::offset_of!($response, $field);
        $crate::responses::json_key(stringify!($field))
    }};
}
#[doc(inline)]
pub use response_key as key;

/// Returns the JSON key for a field name. The two differ only for a raw identifier such as `r#type`.
#[doc(hidden)]
pub const fn json_key(identifier: &'static str) -> &'static str {
    match identifier.as_bytes() {
        [b'r', b'#', ..] => identifier.split_at(2).1,
        _ => identifier,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{json::read, schema::required_keys};
    use serde_json::{Value, json};

    #[test]
    fn missing_and_null_fields_read_as_defaults() {
        let service: Service = read(&json!({"name": "video", "fail_closed": null})).unwrap();
        assert_eq!((service.name.as_str(), service.id.as_str(), service.version), ("video", "", 0));
        assert!(!service.fail_closed && service.conditions.is_empty());
        assert!(service.traffic.is_none() && service.routes.is_none());
    }

    #[test]
    fn unknown_fields_and_enum_values_are_accepted() {
        let sent = json!({"transport_type": "quic", "colour": "blue", "routes": [{"id": 7, "weight": 3}]});
        let service: Service = read(&sent).unwrap();
        assert_eq!((service.transport_type.as_str(), service.routes.unwrap()[0].id), ("quic", 7));
    }

    #[test]
    fn a_value_of_the_wrong_type_is_reported_with_its_path() {
        let error = |json: Value| read::<ServiceList>(&json).err().unwrap().to_string();
        assert_eq!(error(json!([])), "the body must be an object");
        assert_eq!(error(json!({"services": {}})), "field `services` must be a list");
        assert_eq!(error(json!({"services": [{}, {"name": 5}]})), "field `services[1].name` must be a string");
        assert_eq!(
            error(json!({"services": [{"routes": [{"priority": 65_536}]}]})),
            "field `services[0].routes[0].priority` must be a whole number in the allowed range"
        );
        let status = read::<ClusterStatus>(&json!({"registries": {"peers": true}}));
        assert_eq!(status.err().unwrap().to_string(), "field `registries.peers` must be an object");
    }

    #[test]
    fn a_field_that_may_be_null_is_required_unless_it_is_then_left_out() {
        assert_eq!(json!(NewInvitation::default()), json!({"invitation": null, "expires_at": null}));
        assert_eq!(required_keys::<NewInvitation>(), ["invitation", "expires_at"]);
    }

    #[test]
    fn a_field_that_is_named_like_a_keyword_has_a_plain_key() {
        assert_eq!((key!(Event.r#type), required_keys::<Event>()), ("type", vec!["id", "at", "type"]));
        assert_eq!(read::<Event>(&json!({"type": "peer.added"})).unwrap().r#type, "peer.added");
    }
}
