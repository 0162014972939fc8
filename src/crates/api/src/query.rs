//! Parses `application/x-www-form-urlencoded` data: query strings and the body of the token request.

use super::answer::invalid;
use arctic_api_types::{queries, requests::suggestion};
use arctic_core::model::Refused;
use serde::de::DeserializeOwned;

/// The decoded parameters of a query string or form body, in their original order. The keys are unique.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    pub(super) fn parse(text: &str) -> Result<Self, Refused> {
        let mut pairs: Vec<(String, String)> = Vec::new();
        for part in text.split('&').filter(|p| !p.is_empty()) {
            let (key, value) = part.split_once('=').unwrap_or((part, ""));
            let decoded = |t| {
                decode(t).ok_or_else(|| invalid("a parameter has malformed percent-encoding or is not valid UTF-8"))
            };
            let (key, value) = (decoded(key)?, decoded(value)?);
            if pairs.iter().any(|(k, _)| *k == key) {
                return Err(invalid(format!("parameter `{}` occurs twice", super::answer::clip(&key))));
            }
            pairs.push((key, value));
        }
        Ok(Self(pairs))
    }

    pub(super) fn pairs(&self) -> &[(String, String)] {
        &self.0
    }

    /// Reads the parameters that `T` has.
    pub(super) fn read<T: DeserializeOwned>(&self) -> Result<T, Refused> {
        queries::read(&self.0)
    }

    /// Rejects any query or form parameter that is not in `known`.
    pub(super) fn only(&self, known: &[&str]) -> Result<(), Refused> {
        match self.0.iter().find(|(k, _)| !known.contains(&k.as_str())) {
            Some((key, _)) => {
                Err(suggestion(invalid(format!("unknown parameter `{}`", super::answer::clip(key))), key, known))
            }
            None => Ok(()),
        }
    }
}

fn decode(text: &str) -> Option<String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(b) = bytes.next() {
        out.push(match b {
            b'+' => b' ',
            b'%' => {
                let digit = |b: u8| char::from(b).to_digit(16);
                let (high, low) = (digit(bytes.next()?)?, digit(bytes.next()?)?);
                u8::try_from(high * 16 + low).ok()?
            }
            other => other,
        });
    }
    String::from_utf8(out).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn decodes_forms_and_rejects_duplicate_or_malformed_parameters() {
        let q = Query::parse("a=1%202+3&b=%C3%A9&c").unwrap();
        assert_eq!(Vec::from_iter(q.pairs().iter().map(|(_, value)| value)), ["1 2 3", "é", ""]);
        assert_eq!(Query::parse("dry_run").unwrap().read::<queries::DryRun>().unwrap().dry_run, Some(true));
        assert!(Query::parse("a=1&a=2").is_err() && Query::parse("a=%f").is_err() && Query::parse("a=%ff").is_err());
        let refused = q.only(&["a", "b", "d"]).unwrap_err();
        assert!(refused.text.contains("unknown parameter `c`"));
    }

    proptest! {
        #[test]
        fn the_parser_never_panics(text in ".{0,64}") {
            let _either = Query::parse(&text);
        }
    }
}
