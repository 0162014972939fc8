//! The bodies that contain lists of objects. [`Fields::entries`] makes each entry ready for its own type.

use super::{ServiceEnds, Settable, TEXT, closed_object, schema_of};
use crate::api::{
    fields::{Fields, Rule, not, number, string},
    schema::{count, id},
};
use arctic_core::model::{ROUTES_PER_SERVICE_MAX, Refused, RouteSettings, ServiceSettings};
use serde_json::{Map, Value, json};

/// The most services that one request may delete, and the most that it may create.
const SERVICES_MAX: usize = 2048;
/// The field that a replacement has once for all of its new services.
const SOURCE: &str = "source_peer_id";

fn several<const MAX: usize>(value: &Value) -> Result<Vec<Value>, Refused> {
    let list = value.as_array().ok_or_else(|| not("a list"))?;
    if (1..=MAX).contains(&list.len()) { Ok(list.clone()) } else { Err(not(&format!("a list of 1 to {MAX} entries"))) }
}

fn list_of(items: &Value, max: usize) -> Value {
    json!({"type": "array", "items": items, "minItems": 1, "maxItems": max})
}

/// Returns the fields of a new service in a replacement.
pub(in crate::api) fn new_service_keys() -> Vec<&'static str> {
    let mut keys = [ServiceEnds::KEYS, ServiceSettings::KEYS, RoutesRequest::KEYS].concat();
    keys.retain(|key| *key != SOURCE);
    keys
}

fn new_service_schema() -> Value {
    let all = [ServiceSettings::properties(), ServiceEnds::properties(), RoutesRequest::properties()];
    closed_object(ServiceEnds::REQUIRED, all.into_iter().flatten().filter(|(key, _)| key != SOURCE))
}

const ROUTES: Rule<Vec<Value>> =
    Rule::new(several::<ROUTES_PER_SERVICE_MAX>, || list_of(&schema_of::<RouteSettings>(), ROUTES_PER_SERVICE_MAX));
const OLD_SERVICES: Rule<Vec<Value>> =
    Rule::new(several::<SERVICES_MAX>, || list_of(&schema_of::<OldService>(), SERVICES_MAX));
const NEW_SERVICES: Rule<Vec<Value>> =
    Rule::new(several::<SERVICES_MAX>, || list_of(&new_service_schema(), SERVICES_MAX));
/// A malformed id passes, because it is reported as a service that does not exist.
const SERVICE_ID: Rule<String> = Rule::new(|v| string(v).map(str::to_owned), id);
const VERSION: Rule<u64> = Rule::new(|v| number(v, u64::MAX), count);

request! {
    struct RoutesRequest {
        #[required] routes: Vec<Value> = ROUTES,
    }
}
request! {
    struct ReplaceRequest {
        source_peer_id: String = TEXT,
        #[required] delete: Vec<Value> = OLD_SERVICES,
        #[required] create: Vec<Value> = NEW_SERVICES,
    }
}
request! {
    /// A service that a replacement deletes, with the version that it must still have.
    struct OldService {
        #[required] id: String = SERVICE_ID,
        version: u64 = VERSION,
    }
}
