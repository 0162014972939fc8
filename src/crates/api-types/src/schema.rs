//! Derives JSON Schema 2020-12 from the API types, for the OpenAPI document and for the CLI's descriptions of fields.

use crate::json::names;
use schemars::{
    JsonSchema, Schema, SchemaGenerator,
    generate::{Contract, SchemaSettings},
    transform::RecursiveTransform,
};
use serde::de::DeserializeOwned;

/// Returns a generator for request bodies and queries.
pub fn for_requests() -> SchemaGenerator {
    generator(Contract::Deserialize)
}

/// Returns a generator for responses. Their schemas require every field that an agent always sends.
pub fn for_responses() -> SchemaGenerator {
    generator(Contract::Serialize)
}

fn generator(contract: Contract) -> SchemaGenerator {
    let mut settings = SchemaSettings::draft2020_12().with_transform(RecursiveTransform(remove_rust_details));
    settings.definitions_path = "/components/schemas".into();
    settings.contract = contract;
    settings.into_generator()
}

/// Removes the width of a Rust number, which the API does not promise, and the default `None` of an optional field.
fn remove_rust_details(schema: &mut Schema) {
    let format = schema.get("format").and_then(|format| format.as_str()).unwrap_or_default();
    if ["uint", "int", "double"].iter().any(|number| format.starts_with(number)) {
        schema.remove("format");
    }
    schema.remove("default");
}

/// Returns the keys that every response of the type `T` has, in the order of their definition.
pub fn required_keys<T: JsonSchema + DeserializeOwned>() -> Vec<&'static str> {
    let schema = T::json_schema(&mut for_responses());
    let required = schema.get("required").and_then(|keys| keys.as_array()).cloned().unwrap_or_default();
    names::<T>().iter().copied().filter(|key| required.iter().any(|other| other == key)).collect()
}

/// Returns the key and the description of each documented field of a response, in the order of their definition.
pub fn descriptions<T: JsonSchema + DeserializeOwned>() -> Vec<(&'static str, String)> {
    let schema = T::json_schema(&mut for_responses()).to_value();
    let described = |key: &&'static str| Some((*key, schema["properties"][key]["description"].as_str()?.to_owned()));
    names::<T>().iter().filter_map(described).collect()
}
