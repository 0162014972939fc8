//! An unambiguous JSON parser. It rejects duplicate keys, because different parsers resolve them differently.

use arctic_core::model::{EncodingError, clip, decode};
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};
use std::{cell::RefCell, fmt};

#[derive(Debug, thiserror::Error)]
pub enum JsonError {
    #[error(transparent)]
    Encoding(#[from] EncodingError),
    #[error("not valid JSON")]
    Syntax(#[source] serde_json::Error),
    #[error("key `{0}` occurs twice in one object")]
    DuplicateKey(String),
}

/// Parses one JSON value without trailing data. The caller must limit the input size; serde_json limits nesting to 128
/// levels.
pub fn parse(text: &[u8]) -> Result<Value, JsonError> {
    let text = decode(text)?;
    let duplicate = RefCell::new(None);
    let mut deserializer = serde_json::Deserializer::from_str(&text);
    let parsed = Strict(&duplicate).deserialize(&mut deserializer).and_then(|v| deserializer.end().map(|()| v));
    match (parsed, duplicate.into_inner()) {
        (_, Some(key)) => Err(JsonError::DuplicateKey(key)),
        (parsed, None) => parsed.map_err(JsonError::Syntax),
    }
}

#[derive(Clone, Copy)]
struct Strict<'a>(&'a RefCell<Option<String>>);

impl<'de> DeserializeSeed<'de> for Strict<'_> {
    type Value = Value;
    fn deserialize<D: Deserializer<'de>>(self, d: D) -> Result<Value, D::Error> {
        d.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Strict<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }
    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
    fn visit_bool<E>(self, b: bool) -> Result<Value, E> {
        Ok(Value::Bool(b))
    }
    fn visit_u64<E>(self, n: u64) -> Result<Value, E> {
        Ok(Value::Number(n.into()))
    }
    fn visit_i64<E>(self, n: i64) -> Result<Value, E> {
        Ok(Value::Number(n.into()))
    }
    fn visit_f64<E: serde::de::Error>(self, n: f64) -> Result<Value, E> {
        Number::from_f64(n).map(Value::Number).ok_or_else(|| E::custom("number out of range"))
    }
    fn visit_str<E>(self, s: &str) -> Result<Value, E> {
        Ok(Value::String(s.to_owned()))
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element_seed(self)? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if map.contains_key(&key) {
                *self.0.borrow_mut() = Some(clip(&key));
                return Err(A::Error::custom("duplicate key"));
            }
            let value = entries.next_value_seed(self)?;
            map.insert(key, value);
        }
        Ok(Value::Object(map))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn rejects_a_duplicate_key_at_any_depth_and_in_any_spelling() {
        for text in [r#"{"a":1,"a":1}"#, r#"{"x":[{"b":{"a":1,"c":2,"a":3}}]}"#, r#"{"a":1,"\u0061":2}"#] {
            assert!(matches!(parse(text.as_bytes()), Err(JsonError::DuplicateKey(k)) if k == "a"), "{text}");
        }
        assert_eq!(parse(br#"{"a":{"a":[1,null,true,"x"]}}"#).unwrap(), json!({"a":{"a":[1,null,true,"x"]}}));
        assert!(matches!(parse(b"{} {}"), Err(JsonError::Syntax(_))));
        assert_eq!(parse("\u{feff}[]".as_bytes()).unwrap(), json!([]));
        assert!(matches!(parse(b"[\"\xFC\"]"), Err(JsonError::Encoding(_))));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics_and_agrees_with_serde_json_on_success(text in r#"[\[\]{}:,"abu0-9.eE\-\\ ]{0,24}|\PC*"#) {
            if let Ok(value) = parse(text.as_bytes()) {
                prop_assert_eq!(value, serde_json::from_str::<Value>(&text).unwrap());
            }
        }
    }
}
