use super::{
    Features, State,
    roots::{TrustRoots, key_id},
    state::state_at,
    strict_json::{self, JsonError},
};
use arctic_core::{
    model::{self, Code, CustomerId, EncodingError, LicenseId, PublicKey, Refused, Signature, SigningKey, UnixTime},
    wire::{
        canonical::{self, CanonicalError},
        sign::{Domain, Transcript},
    },
};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use std::str::FromStr;

/// The maximum size of a license document, in bytes (licensing.md §1).
pub const LICENSE_MAX_BYTES: usize = 64 * 1024;
const KEY_ID_HEX_CHARS: usize = 16;
const SIGNATURE: &str = "signature";
/// The field of a self-signed license that holds its owner's public key.
const OWNER_KEY: &str = "public_key";

/// The reason why a document is not a valid license. All variants have the API code `LICENSE_INVALID`.
#[derive(Debug, thiserror::Error)]
pub enum LicenseError {
    #[error("license is too large: it has {bytes} bytes, and the limit is {LICENSE_MAX_BYTES} bytes")]
    TooLarge { bytes: usize },
    #[error("license cannot be read as text")]
    Encoding(#[source] EncodingError),
    #[error("license cannot be read as JSON")]
    Json(#[source] serde_json::Error),
    #[error("license contains the JSON key `{key}` twice")]
    DuplicateKey { key: String },
    #[error("license cannot be converted to canonical JSON")]
    NotCanonical(#[source] CanonicalError),
    #[error("license is not a JSON object")]
    NotAnObject,
    #[error("license field `{0}` is missing")]
    MissingField(&'static str),
    #[error("license field `{field}` is not {expected}")]
    WrongType { field: &'static str, expected: &'static str },
    #[error("license field `{0}` must be at least 1")]
    LimitBelowOne(&'static str),
    #[error("license field `expires_at` ({expires_at}) is not after `issued_at` ({issued_at})")]
    ExpiresBeforeIssue { issued_at: UnixTime, expires_at: UnixTime },
    #[error("license {license_id} is signed by key {key_id}, which this build of Arctic does not trust")]
    UnknownKey { license_id: LicenseId, key_id: String },
    #[error("license {0} is self-signed, but this build of Arctic accepts only licenses from its vendor")]
    NotOfVendor(LicenseId),
    #[error(
        "license {0} was issued by a vendor, but this build of Arctic accepts only self-signed licenses; \
             create one with `arctic license create`"
    )]
    NotOfOwner(LicenseId),
    #[error("license {license_id} names customer {customer_id}, but its signing key belongs to a different customer")]
    ForeignCustomer { license_id: LicenseId, customer_id: CustomerId },
    #[error("license {license_id} has an invalid signature: it was modified, or it was not signed by key {key_id}")]
    BadSignature { license_id: LicenseId, key_id: String },
}

impl LicenseError {
    /// Returns the error and its causes as a single line.
    pub fn reason(&self) -> String {
        model::with_causes(self)
    }
}

impl From<LicenseError> for Refused {
    fn from(e: LicenseError) -> Self {
        Refused::new(Code::LicenseInvalid, e.reason())
    }
}

/// What a license grants.
#[derive(Debug, Clone, PartialEq)]
pub struct Terms {
    pub license_id: LicenseId,
    pub customer_id: CustomerId,
    pub customer_name: Option<String>,
    pub issued_at: UnixTime,
    pub expires_at: UnixTime,
    pub max_nodes: u32,
    pub max_services: u32,
    pub features: Features,
}

/// A well-formed license whose signature has not necessarily been checked; `verify` does that. The original document is
/// kept, including unknown fields, because the signature covers them (licensing.md §1).
#[derive(Debug, Clone, PartialEq)]
pub struct LicenseDocument {
    value: Value,
    terms: Terms,
    key_id: String,
    signature: Signature,
}

impl LicenseDocument {
    /// Parses the contents of a license file or request.
    pub fn parse(bytes: &[u8]) -> Result<Self, LicenseError> {
        if bytes.len() > LICENSE_MAX_BYTES {
            return Err(LicenseError::TooLarge { bytes: bytes.len() });
        }
        let value = strict_json::parse(bytes).map_err(|e| match e {
            JsonError::Encoding(source) => LicenseError::Encoding(source),
            JsonError::Syntax(source) => LicenseError::Json(source),
            JsonError::DuplicateKey(key) => LicenseError::DuplicateKey { key },
        })?;
        Self::from_value(&value)
    }

    /// Reads a license from a JSON value. The value must come from `parse_strict_json` or from Arctic's own
    /// serialization, because an ordinary parser silently drops duplicate keys.
    pub fn from_value(value: &Value) -> Result<Self, LicenseError> {
        let fields = Fields(value.as_object().ok_or(LicenseError::NotAnObject)?);
        let bytes = canonical::to_canonical(value).map_err(LicenseError::NotCanonical)?.len();
        if bytes > LICENSE_MAX_BYTES {
            return Err(LicenseError::TooLarge { bytes });
        }
        let terms = Terms {
            license_id: fields.id("license_id", "`lic_` followed by a ULID")?,
            customer_id: fields.id("customer_id", "`cust_` followed by a ULID")?,
            customer_name: fields.optional_text("customer_name")?,
            issued_at: fields.time("issued_at")?,
            expires_at: fields.time("expires_at")?,
            max_nodes: fields.limit("max_nodes")?,
            max_services: fields.limit("max_services")?,
            features: fields.features("features")?,
        };
        if terms.expires_at <= terms.issued_at {
            let Terms { issued_at, expires_at, .. } = terms;
            return Err(LicenseError::ExpiresBeforeIssue { issued_at, expires_at });
        }
        let key_id = fields.key_id("key_id")?;
        let signature = fields.text(SIGNATURE, "a base64-encoded signature of 64 bytes", |text| text.parse().ok())?;
        Ok(Self { value: value.clone(), terms, key_id, signature })
    }

    /// Creates a self-signed license for builds without vendor keys. The customer id is derived from `key`, so nobody
    /// else can create a license for that customer.
    pub fn certify(key: &SigningKey, terms: Terms) -> Result<Self, LicenseError> {
        let owner = key.public();
        let terms = Terms { customer_id: customer_of(&owner), ..terms };
        Self::issue_with_extra_fields(key, terms, Map::from_iter([(OWNER_KEY.to_owned(), json!(owner))]))
    }

    /// Signs a license with these terms. Vendors and tests use this.
    pub fn issue(key: &SigningKey, terms: Terms) -> Result<Self, LicenseError> {
        Self::issue_with_extra_fields(key, terms, Map::new())
    }

    /// Signs a license like `issue`, with extra fields that this version does not know. They must not repeat known
    /// fields.
    pub(crate) fn issue_with_extra_fields(
        key: &SigningKey,
        terms: Terms,
        extra: Map<String, Value>,
    ) -> Result<Self, LicenseError> {
        let mut value = extra;
        value.insert("license_id".into(), json!(terms.license_id));
        value.insert("customer_id".into(), json!(terms.customer_id));
        if let Some(name) = terms.customer_name {
            value.insert("customer_name".into(), json!(name));
        }
        value.insert("issued_at".into(), json!(terms.issued_at));
        value.insert("expires_at".into(), json!(terms.expires_at));
        value.insert("max_nodes".into(), json!(terms.max_nodes));
        value.insert("max_services".into(), json!(terms.max_services));
        value.insert("features".into(), json!(terms.features));
        value.insert("key_id".into(), json!(key_id(&key.public())));
        let signature = transcript(&value)?.sign(key);
        value.insert(SIGNATURE.into(), json!(signature));
        Self::from_value(&Value::Object(value))
    }

    /// Verifies the license's Ed25519 signature strictly against the keys that this build trusts. It needs no network
    /// access.
    pub fn verify(&self, roots: &TrustRoots) -> Result<(), LicenseError> {
        let key = self.issuer(roots)?;
        let is_signed = self.signed_message()?.verify(&key, &self.signature);
        let (license_id, key_id) = (self.license_id(), self.key_id.clone());
        if is_signed { Ok(()) } else { Err(LicenseError::BadSignature { license_id, key_id }) }
    }

    /// Returns the key that must have signed the license for this build to accept it.
    pub fn issuer(&self, roots: &TrustRoots) -> Result<PublicKey, LicenseError> {
        let license_id = self.license_id();
        let fields = self.value.as_object().ok_or(LicenseError::NotAnObject)?;
        match (roots.get(&self.key_id), fields.contains_key(OWNER_KEY)) {
            (Some(key), _) => Ok(*key),
            (None, true) if roots.is_open() => self.owner(&Fields(fields)),
            (None, false) if roots.is_open() => Err(LicenseError::NotOfOwner(license_id)),
            (None, true) => Err(LicenseError::NotOfVendor(license_id)),
            (None, false) => Err(LicenseError::UnknownKey { license_id, key_id: self.key_id.clone() }),
        }
    }

    /// Returns the message that the license's signature covers.
    pub(crate) fn signed_message(&self) -> Result<Transcript, LicenseError> {
        transcript(self.value.as_object().ok_or(LicenseError::NotAnObject)?)
    }

    /// Returns the public key that a self-signed license names as its signer, after checking that the license's key id
    /// and customer id are derived from that key.
    fn owner(&self, fields: &Fields<'_>) -> Result<PublicKey, LicenseError> {
        let (license_id, customer_id) = (self.license_id(), self.customer_id());
        let owner: PublicKey = fields.text(OWNER_KEY, "a base64-encoded Ed25519 key", |text| text.parse().ok())?;
        if key_id(&owner) != self.key_id {
            return Err(LicenseError::UnknownKey { license_id, key_id: self.key_id.clone() });
        }
        if customer_of(&owner) != customer_id {
            return Err(LicenseError::ForeignCustomer { license_id, customer_id });
        }
        Ok(owner)
    }

    /// Returns whether the license was signed by its owner with `arctic license create`, rather than by a vendor.
    pub fn is_self_made(&self) -> bool {
        self.owner_key().is_some()
    }

    /// Returns the public half of the key that can renew a self-signed license, or `None` for a vendor's license.
    pub fn owner_key(&self) -> Option<PublicKey> {
        self.owner(&Fields(self.value.as_object()?)).ok()
    }

    /// Returns the final state of the license if it is never renewed. The grace period of a self-signed license never
    /// ends, so that losing its key cannot stop a cluster (licensing.md §3).
    pub(crate) fn last_state(&self) -> State {
        if self.is_self_made() { State::GracePeriod } else { State::Suspended }
    }

    pub fn state_at(&self, at: UnixTime) -> State {
        state_at(self.expires_at(), at).min(self.last_state())
    }

    /// Returns the complete original license document.
    pub fn as_value(&self) -> &Value {
        &self.value
    }
    pub fn license_id(&self) -> LicenseId {
        self.terms.license_id
    }
    pub fn customer_id(&self) -> CustomerId {
        self.terms.customer_id
    }
    pub fn customer_name(&self) -> Option<&str> {
        self.terms.customer_name.as_deref()
    }
    pub fn issued_at(&self) -> UnixTime {
        self.terms.issued_at
    }
    pub fn expires_at(&self) -> UnixTime {
        self.terms.expires_at
    }
    pub fn max_nodes(&self) -> u32 {
        self.terms.max_nodes
    }
    pub fn max_services(&self) -> u32 {
        self.terms.max_services
    }
    pub fn features(&self) -> &Features {
        &self.terms.features
    }
    /// Returns the id of the key that the license names as its signer, as 16 lower-case hex digits.
    pub fn key_id(&self) -> &str {
        &self.key_id
    }
}

/// Derives the customer id of a self-signed license from its owner's key. Nobody can use this id without the key.
fn customer_of(owner: &PublicKey) -> CustomerId {
    let digest: [u8; 32] = Sha256::digest(owner.as_bytes()).into();
    let (_, id) = digest.split_last_chunk().expect("a 32-byte digest contains 16 bytes");
    CustomerId::from_bytes(*id)
}

/// Builds the message that a license's signature covers: `arctic/license/v1`, a zero byte, and the canonical JSON of
/// all fields except the signature.
fn transcript(fields: &Map<String, Value>) -> Result<Transcript, LicenseError> {
    let mut signed = fields.clone();
    signed.remove(SIGNATURE);
    let bytes = canonical::to_canonical(&Value::Object(signed)).map_err(LicenseError::NotCanonical)?;
    Ok(Transcript::new(Domain::License).rest(&bytes))
}

struct Fields<'a>(&'a Map<String, Value>);

impl Fields<'_> {
    fn get(&self, field: &'static str) -> Result<&Value, LicenseError> {
        self.0.get(field).ok_or(LicenseError::MissingField(field))
    }

    /// Parses a string field of a license with `read`. `expected` describes the valid format for the error message.
    fn text<T>(
        &self,
        field: &'static str,
        expected: &'static str,
        read: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, LicenseError> {
        self.get(field)?.as_str().and_then(read).ok_or(LicenseError::WrongType { field, expected })
    }

    fn optional_text(&self, field: &'static str) -> Result<Option<String>, LicenseError> {
        let is_given = self.0.contains_key(field);
        is_given.then(|| self.text(field, "a string", |text| Some(text.to_owned()))).transpose()
    }

    fn key_id(&self, field: &'static str) -> Result<String, LicenseError> {
        let is_hex = |text: &str| text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
        let is_one = |text: &&str| text.len() == KEY_ID_HEX_CHARS && is_hex(text);
        self.text(field, "16 lower-case hex digits", |text| Some(text).filter(is_one).map(str::to_owned))
    }

    /// Parses an id field of a license. Only the canonical spelling, with its prefix and in upper case, is accepted.
    fn id<T: FromStr + ToString>(&self, field: &'static str, expected: &'static str) -> Result<T, LicenseError> {
        self.text(field, expected, |text| text.parse::<T>().ok().filter(|id| id.to_string() == text))
    }

    fn time(&self, field: &'static str) -> Result<UnixTime, LicenseError> {
        self.text(field, "an RFC 3339 time", |text| text.parse().ok())
    }

    fn limit(&self, field: &'static str) -> Result<u32, LicenseError> {
        let number = self.get(field)?.as_i64();
        if number.is_some_and(|n| n < 1) {
            return Err(LicenseError::LimitBelowOne(field));
        }
        let expected = "an integer of up to 32 bits";
        number.and_then(|n| u32::try_from(n).ok()).ok_or(LicenseError::WrongType { field, expected })
    }

    fn features(&self, field: &'static str) -> Result<Features, LicenseError> {
        const WRONG: LicenseError = LicenseError::WrongType { field: "features", expected: "a list of strings" };
        let items = self.get(field)?.as_array().ok_or(WRONG)?;
        let names = items.iter().map(|v| v.as_str().ok_or(WRONG)).collect::<Result<Vec<_>, _>>()?;
        let expected = "a list of feature names, or a list that contains only `*`";
        Features::from_names(names).map_err(|_| LicenseError::WrongType { field, expected })
    }
}
