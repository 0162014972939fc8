//! The form with which an OAuth client requests a token (RFC 6749 §4.4.2).

use super::{Settable, TEXT};
use crate::api::{
    answer::invalid,
    fields::{Fields, Rule},
    query::Query,
    schema::constant,
};
use arctic_core::model::Refused;
use serde_json::{Map, Value};

/// The only grant type that an agent supports.
pub(in crate::api) const GRANT: &str = "client_credentials";

/// The handler checks the value, because RFC 6749 §5.2 has an error code of its own for other grant types.
const GRANT_TYPE: Rule<String> = Rule::new(TEXT.read, || constant(GRANT));

request! {
    struct TokenRequest {
        #[required] grant_type: String = GRANT_TYPE,
        client_id: String = TEXT,
        client_secret: String = TEXT,
        scope: String = TEXT,
    }
}

impl TokenRequest {
    /// Parses a form. Unknown parameters are ignored, as RFC 6749 §3.2 requires.
    pub(in crate::api) fn parse_form(body: &[u8]) -> Result<Self, Refused> {
        let text = std::str::from_utf8(body).map_err(|_| invalid("the form body is not valid UTF-8"))?;
        Self::read(&Fields::from_texts(Query::parse(text)?.into_pairs()))
    }
}
