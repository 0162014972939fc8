//! Collects the schemas of the OpenAPI document, and adds what their structs cannot say.

use crate::endpoint::{Parameters, SchemaOf, named};
use arctic_api_types::{
    responses::{Applied, Notices, Peer, ScrapeTarget, ServiceList, key},
    schema,
};
use arctic_node::EVENT_TYPES;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// The responses to which `?wait=applied` adds the fields of [`Applied`].
const WITH_APPLIED: [&str; 8] =
    ["Peer", "CaptureMode", "Service", "ReplacedServices", "Policy", "Route", "AddedRoutes", "Pause"];
/// The responses to which a write may add [`Notices`].
const WITH_NOTICES: [&str; 7] = ["Service", "ReplacedServices", "Policy", "Route", "AddedRoutes", "Pause", "Site"];

pub(super) struct Schemas {
    requests: SchemaGenerator,
    responses: SchemaGenerator,
}

impl Schemas {
    pub(crate) fn new() -> Self {
        Self { requests: schema::for_requests(), responses: schema::for_responses() }
    }

    pub(crate) fn of_request(&mut self, schema: SchemaOf) -> Schema {
        schema(&mut self.requests)
    }

    pub(crate) fn of_response(&mut self, schema: SchemaOf) -> Schema {
        schema(&mut self.responses)
    }

    /// Returns an OpenAPI parameter object for each query parameter.
    pub(crate) fn of_query(&mut self, query: Parameters) -> Vec<Value> {
        if query.names.is_empty() {
            return vec![];
        }

        let mut all = (query.schema)(&mut self.requests);
        for transform in self.requests.transforms_mut() {
            transform.transform(&mut all);
        }

        let parameter = |name: &&str| {
            let mut schema = all.as_value()["properties"][name].clone();
            let description = schema.as_object_mut().and_then(|schema| schema.remove("description"));
            if *name == "type" {
                schema["items"] = json!({"enum": event_patterns()});
            }
            json!({"name": name, "in": "query", "schema": schema, "description": description, "required": false, "explode": false})
        };
        query.names.iter().map(parameter).collect()
    }

    /// Returns every schema that the document refers to, by its name.
    pub(crate) fn into_components(mut self) -> Map<String, Value> {
        self.add_optional_fields::<Applied>(&WITH_APPLIED);
        self.add_optional_fields::<Notices>(&WITH_NOTICES);

        let mut components = self.requests.take_definitions(true);
        components.extend(self.responses.take_definitions(true));
        components
    }

    fn add_optional_fields<T: JsonSchema>(&mut self, responses: &[&str]) {
        let more = T::json_schema(&mut self.responses).to_value();
        for (key, field) in more["properties"].as_object().into_iter().flatten() {
            for name in responses {
                self.responses.definitions_mut()[*name]["properties"][key] = field.clone();
            }
        }
    }
}

fn event_patterns() -> Vec<String> {
    let families = EVENT_TYPES.iter().filter_map(|kind| Some(format!("{}.*", kind.split_once('.')?.0)));
    let mut all: Vec<String> =
        families.chain(EVENT_TYPES.iter().copied().map(str::to_owned)).chain(["*".to_owned()]).collect();
    all.dedup();
    all
}

/// Returns the schema of a peer without the fields that describe its session.
pub(crate) fn added_peer(generator: &mut SchemaGenerator) -> Schema {
    let of_session = [
        key!(Peer.queue_delay_ms),
        key!(Peer.session_path),
        key!(Peer.session_relay),
        key!(Peer.uplink),
        key!(Peer.congestion_mode),
        key!(Peer.congestion_reason),
        key!(Peer.giving_way),
        key!(Peer.window_bytes),
        key!(Peer.pacing_bps),
    ];

    let mut schema = Peer::json_schema(generator);
    if let Some(Value::Object(properties)) = schema.get_mut("properties") {
        properties.retain(|name, _| !of_session.contains(&name.as_str()));
    }
    named(generator, "AddedPeer", schema)
}

pub(crate) fn replaced_services(generator: &mut SchemaGenerator) -> Schema {
    let schema = ServiceList::json_schema(generator);
    named(generator, "ReplacedServices", schema)
}

pub(crate) fn scrape_targets(generator: &mut SchemaGenerator) -> Schema {
    let schema = Vec::<ScrapeTarget>::json_schema(generator);
    named(generator, "ScrapeTargets", schema)
}
