//! Reads an API type from parsed JSON.
//!
//! serde_json's own deserializer would accept a list in place of an object. Its errors are also plain text that quotes
//! the value, whereas the API needs the kind of the fault for its error code, and must not repeat a secret.

use crate::clip;
use serde::{
    Deserializer,
    de::{
        self, DeserializeOwned, Expected, IntoDeserializer, Unexpected, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::Value;
use serde_path_to_error::Segment;
use std::fmt;

/// What is wrong with a JSON value. It is displayed as the rest of a sentence that begins with the value's name.
#[derive(Debug)]
pub(crate) enum Fault {
    Missing(&'static str),
    Unknown {
        name: String,
        known: &'static [&'static str],
    },
    /// The value is not what this text describes, such as "a string".
    Expected(String),
    /// The value has the right type, but breaks the rule that this text states.
    Invalid(String),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(_) => write!(f, " is missing"),
            Self::Unknown { .. } => write!(f, " is unknown"),
            Self::Expected(expected) => write!(f, " must be {expected}"),
            Self::Invalid(rule) => write!(f, ": {rule}"),
        }
    }
}

impl std::error::Error for Fault {}

impl de::Error for Fault {
    fn custom<T: fmt::Display>(rule: T) -> Self {
        Self::Invalid(rule.to_string())
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        // serde describes what it expects in Rust's terms.
        let expected = expected.to_string();
        let in_json_terms = match expected.as_str() {
            "a boolean" => "true or false",
            "a sequence" => "a list",
            "f64" => "a number",
            "u16" | "u32" | "u64" | "usize" | "i64" => "a whole number in the allowed range",
            other if other == "a map" || other.starts_with("struct ") => "an object",
            other => other,
        };
        Self::Expected(in_json_terms.to_owned())
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }

    fn unknown_variant(_: &str, known: &'static [&'static str]) -> Self {
        Self::Expected(alternatives(known))
    }

    fn unknown_field(name: &str, known: &'static [&'static str]) -> Self {
        Self::Unknown { name: clip(name), known }
    }

    fn missing_field(name: &'static str) -> Self {
        Self::Missing(name)
    }
}

/// Joins words as in "a, b or c".
fn alternatives(words: &[&str]) -> String {
    match words.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => words.concat(),
    }
}

/// The error for JSON that does not fit its API type.
#[derive(Debug)]
pub struct Malformed {
    /// The path to the faulty field, such as `routes[1].priority`. It is empty for the body itself.
    pub(crate) path: String,
    /// The same path as a JSON pointer (RFC 6901).
    pub(crate) pointer: String,
    pub(crate) fault: Fault,
}

impl From<serde_path_to_error::Error<Fault>> for Malformed {
    fn from(error: serde_path_to_error::Error<Fault>) -> Self {
        let mut segments = Vec::from_iter(error.path().iter().cloned());
        let fault = error.into_inner();
        if let Fault::Missing(name) = fault {
            segments.push(Segment::Map { key: name.to_owned() });
        }

        let mut path = String::new();
        let mut pointer = String::new();
        for segment in segments {
            if let Segment::Seq { index } = segment {
                path += &format!("[{index}]");
                pointer += &format!("/{index}");
            } else if let Segment::Map { key } = segment {
                path += &format!("{}{}", if path.is_empty() { "" } else { "." }, clip(&key));
                pointer += &format!("/{key}");
            }
        }
        Self { path, pointer, fault }
    }
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.path.as_str() {
            "" => write!(f, "the body{}", self.fault),
            path => write!(f, "field `{path}`{}", self.fault),
        }
    }
}

impl std::error::Error for Malformed {}

/// Reads a `T`. A field that is null counts as omitted.
pub fn read<T: DeserializeOwned>(value: &Value) -> Result<T, Malformed> {
    Ok(serde_path_to_error::deserialize(Json { value, skips_nulls: true })?)
}

/// Reads a `T` in which null differs from an omitted field.
pub(crate) fn read_with_nulls<T: DeserializeOwned>(value: &Value) -> Result<T, Malformed> {
    Ok(serde_path_to_error::deserialize(Json { value, skips_nulls: false })?)
}

#[derive(Clone, Copy)]
struct Json<'a> {
    value: &'a Value,
    skips_nulls: bool,
}

impl<'de> Deserializer<'de> for Json<'de> {
    type Error = Fault;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        let inner = |value| Self { value, ..self };
        match self.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(flag) => visitor.visit_bool(*flag),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(whole), _) => visitor.visit_u64(whole),
                (None, Some(negative)) => visitor.visit_i64(negative),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or_default()),
            },
            Value::String(text) => visitor.visit_str(text),
            Value::Array(list) => visitor.visit_seq(SeqDeserializer::new(list.iter().map(inner))),
            Value::Object(map) => {
                visitor.visit_map(MapDeserializer::new(map.iter().map(|(key, value)| (key.as_str(), inner(value)))))
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Fault> {
        visitor.visit_map(MapDeserializer::new(self.fields(known)?.into_iter()))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Fault> {
        let word = self.value.as_str().ok_or_else(|| Fault::Expected(alternatives(known)))?;
        visitor.visit_enum(word.into_deserializer())
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct newtype_struct seq tuple
        tuple_struct map identifier ignored_any
    }
}

impl<'a> Json<'a> {
    /// Returns the fields of an object. An unknown one stays even if it is null, so that a request can reject it.
    fn fields(self, known: &[&str]) -> Result<Vec<(&'a str, Self)>, Fault> {
        let object = self.value.as_object().ok_or_else(|| Fault::Expected("an object".to_owned()))?;
        let mut fields = Vec::from_iter(object.iter().map(|(key, value)| (key.as_str(), Self { value, ..self })));
        fields.retain(|(key, field)| !(self.skips_nulls && field.value.is_null() && known.contains(key)));
        Ok(fields)
    }
}

impl<'de> IntoDeserializer<'de, Fault> for Json<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Returns the JSON keys of a struct, or the words of an enum, in the order of their definition.
pub fn names<T: DeserializeOwned>() -> &'static [&'static str] {
    match T::deserialize(NamesProbe) {
        Err(Fault::Unknown { known, .. }) => known,
        _ => &[],
    }
}

/// A deserializer that fails at once, with the names that a derived implementation has passed to it.
struct NamesProbe;

impl<'de> Deserializer<'de> for NamesProbe {
    type Error = Fault;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Fault> {
        Err(de::Error::unknown_field("", &[]))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        keys: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Fault> {
        Err(de::Error::unknown_field("", keys))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        words: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Fault> {
        Err(de::Error::unknown_field("", words))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct seq
        tuple tuple_struct map identifier ignored_any
    }
}
