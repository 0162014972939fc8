//! The request bodies. Unknown fields are rejected, and every error names its field (api.md §1).

mod access;
mod cluster;
mod host;
mod peers;
mod probes;
mod services;

pub use access::*;
pub use cluster::*;
pub use host::*;
pub use peers::*;
pub use probes::*;
pub use services::*;

use crate::{
    clip,
    json::{self, Fault, Malformed},
};
use arctic_cluster::license::{JsonError, parse_strict_json};
use arctic_core::model::{Code, Refused, Scope, nearest};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// A request body that is one JSON object.
pub struct Body(Value);

impl Body {
    pub fn parse(bytes: &[u8]) -> Result<Self, Refused> {
        if bytes.trim_ascii().is_empty() {
            return Err(invalid("the body is empty: expected a JSON object".to_owned()));
        }

        let kind = match parse_strict_json(bytes).map_err(|e| invalid(syntax_text(&e)))? {
            object @ Value::Object(_) => return Ok(Self(object)),
            Value::Null => "null",
            Value::Bool(_) => "a boolean",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::Array(_) => "a list",
        };
        Err(invalid(format!("the body is {kind}: expected a JSON object")))
    }

    /// Takes the parameters of a form, whose values are all strings.
    pub fn of_form(parameters: &[(String, String)]) -> Self {
        Self(parameters.iter().cloned().collect())
    }

    /// Returns whether the body has this field, even if it is null.
    pub fn has(&self, field: &str) -> bool {
        self.0.get(field).is_some()
    }

    /// Returns whether the body has this field with a value other than null.
    pub fn has_value(&self, field: &str) -> bool {
        !self.0[field].is_null()
    }

    /// Drops a field that the request does not use, so that its value is not validated.
    pub fn remove(&mut self, field: &str) {
        self.0.as_object_mut().and_then(|object| object.remove(field));
    }

    pub fn into_value(self) -> Value {
        self.0
    }

    /// Reads a request in which null means the same as an omitted field.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, Refused> {
        json::read(&self.0).map_err(|error| self.refusal(error))
    }

    /// Reads a request to change an object. Null clears a setting that can be cleared, and is otherwise rejected.
    pub fn read_change<T: DeserializeOwned>(&self) -> Result<T, Refused> {
        json::read_with_nulls(&self.0).map_err(|error| self.refusal(error))
    }

    fn refusal(&self, error: Malformed) -> Refused {
        let path = &error.path;
        let field = path.rsplit('.').next().unwrap_or_default();
        let value = self.0.pointer(&error.pointer);
        let is_null = value.is_some_and(Value::is_null) && !field.ends_with(']');

        match &error.fault {
            Fault::Missing(_) => missing(path),
            Fault::Unknown { name, known } => suggestion(invalid(format!("unknown field `{path}`")), name, known),
            _ if is_null => invalid(format!("field `{path}` cannot be null; omit the field to keep its current value")),
            Fault::Expected(_) => invalid(error.to_string()),
            Fault::Invalid(_) => invalid_value(field, value.and_then(Value::as_str), error.to_string()),
        }
    }
}

/// Returns the error for a value that breaks a rule of its field. Networks and transports have error codes of their own.
fn invalid_value(field: &str, value: Option<&str>, text: String) -> Refused {
    match field {
        "transport_type" => Refused::new(Code::InvalidTransport, text),
        "advertise" | "forget" | "networks" => Refused::new(Code::InvalidCidr, text),
        _ if field.ends_with("_cidr") => {
            Refused::new(Code::InvalidCidr, text).with_details(json!({"field": field, "value": value.map(clip)}))
        }
        "scopes" => invalid(text).with_hint(format!("valid scopes: {}", Scope::ALL.map(Scope::label).join(", "))),
        _ => invalid(text),
    }
}

/// Parses a body with [`Body::read`].
pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refused> {
    Body::parse(bytes)?.read()
}

/// Parses a body with [`Body::read_change`].
pub fn parse_change<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refused> {
    Body::parse(bytes)?.read_change()
}

pub fn missing(field: &str) -> Refused {
    Refused::new(Code::MissingField, format!("field `{field}` is missing"))
}

/// Extends the error about an unknown name, `given`, with a hint that lists the `known` names. If one of those is
/// spelled similarly, also appends `did you mean …?` to the error text.
pub fn suggestion(mut refused: Refused, given: &str, known: &[&str]) -> Refused {
    if let Some(name) = nearest(&clip(given), known.iter().copied()) {
        refused.text.push_str(&format!(" (did you mean `{name}`?)"));
    }
    if known.is_empty() { refused } else { refused.with_hint(format!("valid names: {}", known.join(", "))) }
}

fn invalid(text: String) -> Refused {
    Refused::new(Code::InvalidRequest, text)
}

fn syntax_text(e: &JsonError) -> String {
    match e {
        JsonError::Encoding(e) => format!("the request body cannot be decoded as text: {e}"),
        JsonError::Syntax(e) => format!("malformed JSON at line {} column {}", e.line(), e.column()),
        JsonError::DuplicateKey(key) => format!("field `{}` occurs twice", clip(key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal<T: DeserializeOwned>(body: &str) -> Refused {
        parse::<T>(body.as_bytes()).err().unwrap()
    }

    #[test]
    fn errors_name_the_field_or_position() {
        let text = |body: &str| refusal::<AddPeer>(body).text;
        assert_eq!(text(r#"{"nmae":1}"#), "unknown field `nmae` (did you mean `name`?)");
        assert_eq!(text(r#"{"zzz":null}"#), "unknown field `zzz`");
        assert_eq!(text("{\n \"name\": }"), "malformed JSON at line 2 column 10");
        assert_eq!(text("[]"), "the body is a list: expected a JSON object");
        assert_eq!(text(r#"{"name":1,"name":2}"#), "field `name` occurs twice");
        assert_eq!(text(""), "the body is empty: expected a JSON object");
        assert!(text(&"[".repeat(1_000_000)).starts_with("malformed JSON"));
        assert!(text(&format!(r#"{{"{}":1}}"#, "x".repeat(10_000))).len() < 100);
    }

    #[test]
    fn checks_the_type_and_range_of_values() {
        let text = |route: &str| refusal::<AddRoutes>(&format!(r#"{{"routes":[{{}},{route}]}}"#)).text;
        for bad in ["65536", "-1", "1.5", "\"5\""] {
            let expected = "field `routes[1].priority` must be a whole number from 0 to 65535";
            assert_eq!(text(&format!(r#"{{"priority":{bad}}}"#)), expected);
        }
        assert_eq!(text(r#"{"direct":"sec_1"}"#), "field `routes[1].direct` must be true or false");
        assert_eq!(text(r#"{"ports":5}"#), "field `routes[1].ports` must be a string");
        assert_eq!(text(r#"{"class":"x"}"#), "field `routes[1].class` must be realtime, normal or background");
        assert_eq!(text(r#"{"dest":1}"#), "unknown field `routes[1].dest`");
        assert_eq!(text("[]"), "field `routes[1]` must be an object");
        assert_eq!(text("null"), "field `routes[1]` must be an object");
    }

    #[test]
    fn missing_fields_networks_and_transports_have_codes_of_their_own() {
        let missing = refusal::<ReplaceServices>(r#"{"delete":[{"version":1}]}"#);
        assert_eq!((missing.code, missing.text.as_str()), (Code::MissingField, "field `delete[0].id` is missing"));

        let cidr = refusal::<AddRoutes>(r#"{"routes":[{"dest_cidr":"x"}]}"#);
        assert_eq!((cidr.code, cidr.details), (Code::InvalidCidr, Some(json!({"field": "dest_cidr", "value": "x"}))));

        let code = |body: &str| refusal::<UpdateSite>(body).code;
        assert_eq!(code(r#"{"advertise":["x"]}"#), Code::InvalidCidr);
        assert_eq!(code(r#"{"advertise":[1]}"#), Code::InvalidRequest);
        assert_eq!(code(r#"{"transport_type":"udp"}"#), Code::InvalidTransport);
        assert_eq!(code(r#"{"transport_type":1}"#), Code::InvalidRequest);
    }

    #[test]
    fn null_omits_a_field_of_a_new_object_and_clears_a_setting_in_a_change() {
        let new: RouteFields = parse(br#"{"priority":null,"class":null}"#).unwrap();
        assert_eq!((new.priority, new.class), (None, None));

        assert_eq!(parse_change::<RouteFields>(br#"{"class":null}"#).unwrap().class, Some(None));
        let refused = parse_change::<RouteFields>(br#"{"priority":null}"#).err().unwrap();
        assert_eq!(refused.text, "field `priority` cannot be null; omit the field to keep its current value");
    }
}
