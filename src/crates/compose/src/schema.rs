//! Generates the JSON Schema (2020-12) of a compose file for editors, from the same field table that the reader uses.

use super::fields::{Field, Kind, Table};
use arctic_core::model::{BANDWIDTH_MAX_MBPS, ENDPOINTS_MAX, NAME_MAX_CHARS, TARGETS_PER_SERVICE_MAX};
use serde_json::{Map, Value, json};

const VARIABLE: &str = r"\$\{[A-Za-z_][A-Za-z0-9_]*\}";

pub fn schema() -> Value {
    let definitions: Map<String, Value> =
        Table::ALL.into_iter().filter(|t| *t != Table::Root).map(|t| (t.key().to_owned(), object(t))).collect();
    let mut root = object(Table::Root);
    root["$schema"] = json!("https://json-schema.org/draft/2020-12/schema");
    root["title"] = json!("Arctic compose file");
    root["$defs"] = Value::Object(definitions);
    root["patternProperties"] = json!({"^x-": true});
    root
}

fn object(table: Table) -> Value {
    let properties: Map<String, Value> = table.fields().iter().map(|f| (f.name.to_owned(), property(f))).collect();
    let required: Vec<&str> = table.fields().iter().filter(|f| f.required).map(|f| f.name).collect();
    let mut object = json!({"type": "object", "additionalProperties": false, "properties": properties});
    if !required.is_empty() {
        object["required"] = json!(required);
    }
    match table {
        Table::Peer => object["anyOf"] = json!([{"required": ["endpoints"]}, {"required": ["address"]}]),
        Table::Route => object["anyOf"] = json!([{"required": ["source_cidr"]}, {"required": ["dest_cidr"]}]),
        _ => {}
    }
    object
}

fn property(field: &Field) -> Value {
    let text = |pattern: &str| json!({"type": "string", "pattern": format!("^({pattern})$|{VARIABLE}")});
    let mut property = match field.kind {
        Kind::Version => json!({"const": "v1"}),
        Kind::Text if field.name == super::options::CLASS => text("realtime|normal|background"),
        Kind::Text => json!({"type": "string", "minLength": 1}),
        Kind::Name => json!({"type": "string", "minLength": 1, "maxLength": NAME_MAX_CHARS}),
        Kind::Names => {
            let name = json!({"type": "string", "minLength": 1, "maxLength": NAME_MAX_CHARS});
            json!({"anyOf": [name, {"type": "array", "minItems": 1, "maxItems": TARGETS_PER_SERVICE_MAX, "items": name}]})
        }
        Kind::Endpoints => json!({"type": "array", "minItems": 1, "maxItems": ENDPOINTS_MAX,
            "items": {"type": "string", "minLength": 1}}),
        Kind::Texts => json!({"type": "array", "items": {"type": "string", "minLength": 1}}),
        Kind::Flag => json!({"type": "boolean"}),
        Kind::Access => text("public|internal"),
        Kind::Transport => text("tcp|kcp|auto"),
        Kind::Role => text("primary|overflow|backup"),
        Kind::Day => json!({"type": "integer", "minimum": 1, "maximum": 31}),
        Kind::Cidr4 => text(r"[0-9.]+/[0-9]{1,2}"),
        Kind::Cidr => text(r"[0-9A-Fa-f:.]+/[0-9]{1,3}"),
        Kind::Rate => json!({"type": "integer", "minimum": 0, "maximum": BANDWIDTH_MAX_MBPS}),
        Kind::Priority => json!({"type": "integer", "minimum": 0, "maximum": u16::MAX}),
        Kind::One(table) => json!({"$ref": format!("#/$defs/{}", table.key())}),
        Kind::Many(Table::Peer) => json!({"type": "array", "minItems": 1, "items": {"$ref": "#/$defs/peer"}}),
        Kind::Many(table) => json!({"type": "array", "items": {"$ref": format!("#/$defs/{}", table.key())}}),
    };
    property["description"] = json!(field.about);
    property
}
