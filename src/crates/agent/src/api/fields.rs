//! Parses JSON bodies field by field, so that every error names its field. Unknown fields are rejected with 400
//! (api.md).

use super::answer::{clip, invalid};
use arctic_cluster::license::{JsonError, parse_strict_json};
use arctic_core::model::{Code, Refused, nearest, whole_number};
use serde_json::{Map, Value, json};

/// The parser and the JSON schema of one field in a request body. The parser's error text is a fragment such as " must
/// be a string", which is appended to the field's name.
pub(super) struct Rule<T: 'static> {
    pub(super) read: fn(&Value) -> Result<T, Refused>,
    pub(super) schema: fn() -> Value,
    /// Whether a client may send `null` for this JSON field in order to clear its value.
    pub(super) is_nullable: bool,
}

pub(super) fn not(expected: &str) -> Refused {
    invalid(format!(" must be {expected}"))
}

pub(super) fn string(value: &Value) -> Result<&str, Refused> {
    value.as_str().ok_or_else(|| not("a string"))
}

pub(super) fn boolean(value: &Value) -> Result<bool, Refused> {
    value.as_bool().ok_or_else(|| not("true or false"))
}

pub(super) fn number<T: TryFrom<u64>>(value: &Value, max: u64) -> Result<T, Refused> {
    let number = value.as_u64().filter(|n| *n <= max).and_then(|n| T::try_from(n).ok());
    number.ok_or_else(|| not(&whole_number(max)))
}

pub(super) fn strings(value: &Value, max: usize) -> Result<Vec<&str>, Refused> {
    let texts: Option<Vec<&str>> = value.as_array().and_then(|a| a.iter().map(Value::as_str).collect());
    let texts = texts.ok_or_else(|| not("a list of strings"))?;
    if texts.len() > max { Err(not(&format!("a list of at most {max} entries"))) } else { Ok(texts) }
}

/// One JSON object in a request body.
pub(super) struct Fields {
    map: Map<String, Value>,
    /// The prefix for field names in errors, such as `routes[3].`. It is empty for the top-level object.
    path: String,
}

impl Fields {
    /// Parses a request body that must be one JSON object. Unknown fields are rejected later, by `only`.
    pub(super) fn parse(body: &[u8]) -> Result<Self, Refused> {
        if body.trim_ascii().is_empty() {
            return Err(invalid("the body is empty: expected a JSON object"));
        }
        let value = parse_strict_json(body).map_err(|e| invalid(syntax_text(&e)))?;
        Self::of(value, String::new())
    }

    /// Takes the parameters of a form, whose values are all strings.
    pub(super) fn from_texts(pairs: Vec<(String, String)>) -> Self {
        Self { map: pairs.into_iter().map(|(key, text)| (key, Value::String(text))).collect(), path: String::new() }
    }

    fn of(value: Value, path: String) -> Result<Self, Refused> {
        match value {
            Value::Object(map) => Ok(Self { map, path }),
            other => {
                let place = if path.is_empty() { "the body" } else { path.trim_end_matches('.') };
                Err(invalid(format!("{place} is {}: expected a JSON object", kind_of(&other))))
            }
        }
    }

    pub(super) fn has(&self, field: &str) -> bool {
        self.map.contains_key(field)
    }

    pub(super) fn into_value(self) -> Value {
        Value::Object(self.map)
    }

    pub(super) fn only(self, known: &[&str]) -> Result<Self, Refused> {
        match self.map.keys().find(|k| !known.contains(&k.as_str())) {
            Some(key) => {
                let refused = invalid(format!("unknown field `{}{}`", self.path, clip(key)));
                Err(suggestion(refused, key, known))
            }
            None => Ok(self),
        }
    }

    /// Drops the `null` fields of a request body. When an object is created, `null` means the same as an omitted field.
    pub(super) fn without_nulls(mut self) -> Self {
        self.map.retain(|_, value| !value.is_null());
        self
    }

    /// Parses a JSON field with the parser in `rule`. `null` is rejected unless the rule allows it, because a client
    /// must omit a field to leave it unchanged.
    pub(super) fn read<T>(&self, field: &str, rule: &Rule<T>) -> Result<Option<T>, Refused> {
        let Some(value) = self.map.get(field) else { return Ok(None) };
        if value.is_null() && !rule.is_nullable {
            return Err(self.about(field, invalid(" cannot be null; omit the field to keep its current value")));
        }
        (rule.read)(value).map(Some).map_err(|refused| match (refused.code, value.as_str()) {
            (Code::InvalidCidr, Some(text)) => {
                self.about(field, refused).with_details(json!({"field": field, "value": clip(text)}))
            }
            _ => self.about(field, refused),
        })
    }

    /// Prefixes a parse error with the name of the JSON field that caused it.
    fn about(&self, field: &str, refused: Refused) -> Refused {
        Refused { text: format!("field `{}{field}`{}", self.path, refused.text), ..refused }
    }

    pub(super) fn missing(&self, field: &str) -> Refused {
        Refused::new(Code::MissingField, format!("field `{}{field}` is missing", self.path))
    }

    pub(super) fn wrong(&self, field: &str, expected: &str) -> Refused {
        self.about(field, not(expected))
    }

    /// Drops a field that the request does not use, so that its value is not validated.
    pub(super) fn without(mut self, field: &str) -> Self {
        self.map.remove(field);
        self
    }

    /// Checks that each entry of the `list` in `field` is an object, and makes its errors name its position.
    pub(super) fn entries(&self, field: &str, list: Vec<Value>) -> Result<Vec<Fields>, Refused> {
        let entry = |(i, value)| Self::of(value, format!("{}{field}[{i}].", self.path));
        list.into_iter().enumerate().map(entry).collect()
    }
}

fn syntax_text(e: &JsonError) -> String {
    match e {
        JsonError::Encoding(e) => format!("the request body cannot be decoded as text: {e}"),
        JsonError::Syntax(e) => {
            format!("malformed JSON at line {} column {}", e.line(), e.column())
        }
        JsonError::DuplicateKey(key) => format!("field `{}` occurs twice", clip(key)),
    }
}

fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

/// Extends the error about an unknown name, `given`, with a hint that lists the `known` names. If one of those is
/// spelled similarly, also appends `did you mean …?` to the error text.
pub(super) fn suggestion(mut refused: Refused, given: &str, known: &[&str]) -> Refused {
    if let Some(name) = nearest(&clip(given), known.iter().copied()) {
        refused.text.push_str(&format!(" (did you mean `{name}`?)"));
    }
    if known.is_empty() { refused } else { refused.with_hint(format!("valid names: {}", known.join(", "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(body: &str) -> String {
        Fields::parse(body.as_bytes()).and_then(|f| f.only(&["name", "endpoints"])).err().unwrap().text
    }

    #[test]
    fn errors_name_the_field_or_position() {
        assert_eq!(text(r#"{"nmae":1}"#), "unknown field `nmae` (did you mean `name`?)");
        assert_eq!(text(r#"{"zzz":1}"#), "unknown field `zzz`");
        assert_eq!(text("{\n \"name\": }"), "malformed JSON at line 2 column 10");
        assert_eq!(text("[]"), "the body is a list: expected a JSON object");
        assert_eq!(text(r#"{"name":1,"name":2}"#), "field `name` occurs twice");
        assert_eq!(text(""), "the body is empty: expected a JSON object");
        assert!(text(&"[".repeat(1_000_000)).starts_with("malformed JSON"));
    }

    #[test]
    fn checks_the_type_and_range_of_values() {
        let up_to_five = Rule { read: |v| number::<u64>(v, 5), schema: Value::default, is_nullable: false };
        let f = Fields::parse(br#"{"a":5,"b":6,"c":null,"n":-1,"s":"x"}"#).unwrap().without_nulls();
        assert_eq!(f.read("a", &up_to_five), Ok(Some(5)));
        assert_eq!(f.read("b", &up_to_five).unwrap_err().text, "field `b` must be a whole number from 0 to 5");
        assert!(f.read("n", &up_to_five).is_err() && f.read("s", &up_to_five).is_err());
        assert!(string(&json!(5)).is_err() && boolean(&json!("x")).is_err());
        assert_eq!(f.read("c", &up_to_five), Ok(None));
        assert_eq!(f.missing("zz").code, Code::MissingField);

        let inner = f.entries("d", vec![json!({"e": "x"})]).unwrap().remove(0);
        assert_eq!(inner.read("e", &up_to_five).unwrap_err().text, "field `d[0].e` must be a whole number from 0 to 5");
    }
}
