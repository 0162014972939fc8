//! The messages of the handshake (cluster.md §4). Unknown fields are ignored, and every list and byte string has a
//! maximum length.

pub use crate::model::ENDPOINTS_MAX;

use super::canonical;
use super::record::{Record, Voucher};
use super::sign::{Domain, Transcript};
use crate::model::{
    ClusterId, DEFAULT_API_PORT, Endpoint, LicenseId, PeerId, PublicKey, Signature, X25519Public, base64_bytes,
};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::{fmt, num::NonZeroU16, str::FromStr};

/// The only handshake protocol version. Nothing is negotiated, so nothing can be downgraded.
pub const PROTOCOL: u32 = 1;
/// The maximum size of a handshake request or response body (api.md §2).
pub const BODY_MAX_BYTES: usize = 64 * 1024;
/// The maximum size of the first handshake request, which also roughly bounds the memory that an unauthenticated caller
/// can make the responder use.
pub const INIT_MAX_BYTES: usize = 4 * 1024;
/// The maximum size of the encrypted part of a handshake message. Its base64 form and the other fields fit into
/// [`BODY_MAX_BYTES`].
pub const SEALED_MAX_BYTES: usize = 47 * 1024;
/// The maximum total text length of one list of endpoints in a handshake message.
pub(crate) const ENDPOINTS_TEXT_MAX_BYTES: usize = 768;
/// The maximum number of peers listed in the encrypted part of a handshake message. Their IDs fill about three quarters
/// of its size limit.
pub const MEMBERS_MAX: usize = 1024;
const VERSION_MAX_BYTES: usize = 32;

pub const IDENTITY_PATH: &str = "/v1/cluster/identity";
pub const INIT_PATH: &str = "/v1/handshake/init";
pub const FINISH_PATH: &str = "/v1/handshake/finish";

#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    #[error("message of {bytes} bytes exceeds the limit of {limit} bytes")]
    TooLarge { bytes: usize, limit: usize },
    #[error("the message is malformed")]
    Form(#[from] serde_json::Error),
    #[error("message field {0} exceeds its limit")]
    FieldTooLarge(&'static str),
    #[error("handshake protocol version {0} is not supported; this agent supports only version {PROTOCOL}")]
    Protocol(u32),
}

/// A JSON message between agents, with its own limits.
pub trait Message: DeserializeOwned {
    /// The maximum size of the encoded message, in bytes.
    const MAX_BYTES: usize = BODY_MAX_BYTES;

    /// Checks a message between agents against the limits on list lengths and field values that deserialization does
    /// not enforce. The total size is checked separately.
    fn check(&self) -> Result<(), MessageError> {
        Ok(())
    }
}

pub(super) fn bound(holds: bool, field: &'static str) -> Result<(), MessageError> {
    if holds { Ok(()) } else { Err(MessageError::FieldTooLarge(field)) }
}

/// Parses a message from another agent as JSON. The size is checked before anything is parsed.
pub fn decode<M: Message>(bytes: &[u8]) -> Result<M, MessageError> {
    if bytes.len() > M::MAX_BYTES {
        return Err(MessageError::TooLarge { bytes: bytes.len(), limit: M::MAX_BYTES });
    }
    let message: M = serde_json::from_slice(bytes)?;
    message.check()?;
    Ok(message)
}

base64_bytes!(
    /// A handshake challenge of 32 random bytes, which the other agent must include in what it signs so that its
    /// signature cannot be replayed.
    pub Challenge, 32);
base64_bytes!(
    /// The ID of an open handshake session at the responder.
    pub SessionId, 16);
base64_bytes!(
    /// The ID of an invitation, which is derived from the invitation's secret.
    pub InvitationId, 32);

/// The nonce and the ciphertext of an encrypted message part. In JSON it is base64.
#[derive(Clone, PartialEq, Eq)]
pub struct Sealed(pub Vec<u8>);

impl fmt::Debug for Sealed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sealed({} bytes)", self.0.len())
    }
}

impl Serialize for Sealed {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&BASE64.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Sealed {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let s = std::borrow::Cow::<str>::deserialize(d)?;
        BASE64.decode(s.as_bytes()).map(Self).map_err(|_| serde::de::Error::custom("expected base64"))
    }
}

/// The response to `GET /v1/cluster/identity`, in which an agent states its identity. The initiator of a handshake
/// requests it first (step 0), and the responder requests it when it calls the initiator back. Before the agent is
/// bootstrapped, the IDs and the key are empty strings in JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    #[serde(with = "empty_is_none")]
    pub peer_id: Option<PeerId>,
    #[serde(with = "empty_is_none")]
    pub public_key: Option<PublicKey>,
    #[serde(with = "empty_is_none")]
    pub license_id: Option<LicenseId>,
    #[serde(with = "empty_is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The software version as `vMAJOR.MINOR.PATCH`.
    pub version: String,
}

/// Serializes `None` as the empty string.
mod empty_is_none {
    use super::*;

    pub(crate) fn serialize<T: fmt::Display, S: Serializer>(value: &Option<T>, s: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => s.collect_str(value),
            None => s.serialize_str(""),
        }
    }

    pub(crate) fn deserialize<'de, T, D>(d: D) -> Result<Option<T>, D::Error>
    where
        T: FromStr,
        T::Err: fmt::Display,
        D: Deserializer<'de>,
    {
        let s = std::borrow::Cow::<str>::deserialize(d)?;
        if s.is_empty() { Ok(None) } else { s.parse().map(Some).map_err(serde::de::Error::custom) }
    }
}

/// Step 1 of the handshake, which is the body of `POST /v1/handshake/init`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Init {
    pub protocol: u32,
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    pub challenge: Challenge,
    pub ephemeral: X25519Public,
    pub license_id: LicenseId,
    pub cluster_id: ClusterId,
    /// The endpoints of the handshake's initiator, in order of preference. The list is empty if the initiator does not
    /// know them.
    pub endpoints: Vec<Endpoint>,
    /// The endpoints at which the initiator of a handshake tries to reach the responder, in order. They tell the
    /// responder how other hosts reach it.
    #[serde(default)]
    pub target_endpoints: Vec<Endpoint>,
    /// The API port of the handshake's initiator. If the initiator lists no endpoint, the responder calls back on this
    /// port at the IP address from which the initiator's request came.
    #[serde(default = "default_api_port")]
    pub api_port: NonZeroU16,
}

/// Returns the default API port, 8080.
pub fn default_api_port() -> NonZeroU16 {
    const { NonZeroU16::new(DEFAULT_API_PORT).expect("8080 is not 0") }
}

/// The responder's first handshake message, which is the response to the initiator's first request, [`Init`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitResponse {
    pub session: SessionId,
    pub peer_id: PeerId,
    pub public_key: PublicKey,
    pub challenge2: Challenge,
    pub ephemeral: X25519Public,
    pub license_id: LicenseId,
    pub cluster_id: ClusterId,
    pub signature: Signature,
}

/// Step 2 of the handshake, which is the body of `POST /v1/handshake/finish`. It contains an encrypted
/// [`InitiatorPart`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finish {
    pub session: SessionId,
    pub signature: Signature,
    pub sealed: Sealed,
}

/// The responder's final handshake message, which is the response to the initiator's second request, [`Finish`]. It
/// contains an encrypted [`ResponderPart`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishResponse {
    pub sealed: Sealed,
}

/// The encrypted part of the initiator's handshake message.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct InitiatorPart {
    /// The license document of the sender of a handshake message. The license's signature is secret. Unless the
    /// receiver is allowed to learn that secret (cluster.md §4), the sender replaces the signature with a proof that it
    /// knows the signature.
    pub license: Value,
    /// The peers that the sender of the handshake message trusts, including itself.
    pub members: Vec<PeerId>,
    /// The `peer` record that describes the sender of the handshake message.
    pub record: Record,
}

/// The encrypted part of the responder's handshake message.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ResponderPart {
    #[serde(flatten)]
    pub common: InitiatorPart,
    /// The voucher that the responder of a handshake signs for the initiator's key and endpoints, which introduces the
    /// initiator to other peers.
    pub voucher: Voucher,
}

/// Returns as many of `endpoints` as fit into a handshake message, in order and without duplicates.
pub fn bounded_endpoints(endpoints: &[Endpoint]) -> Vec<Endpoint> {
    let mut kept: Vec<Endpoint> = Vec::new();
    for endpoint in endpoints {
        if !kept.contains(endpoint) {
            kept.push(endpoint.clone());
            if check_endpoints("endpoints", &kept).is_err() {
                kept.pop();
                break;
            }
        }
    }
    kept
}

fn check_endpoints(name: &'static str, endpoints: &[Endpoint]) -> Result<(), MessageError> {
    let text: usize = endpoints.iter().map(|e| e.host().len() + ":65535".len()).sum();
    bound(endpoints.len() <= ENDPOINTS_MAX && text <= ENDPOINTS_TEXT_MAX_BYTES, name)
}

impl Message for Identity {
    const MAX_BYTES: usize = INIT_MAX_BYTES;

    fn check(&self) -> Result<(), MessageError> {
        bound(self.version.len() <= VERSION_MAX_BYTES, "version")
    }
}

impl Message for Init {
    const MAX_BYTES: usize = INIT_MAX_BYTES;

    fn check(&self) -> Result<(), MessageError> {
        if self.protocol != PROTOCOL {
            return Err(MessageError::Protocol(self.protocol));
        }
        check_endpoints("endpoints", &self.endpoints)?;
        check_endpoints("target_endpoints", &self.target_endpoints)
    }
}

impl Message for InitResponse {
    const MAX_BYTES: usize = INIT_MAX_BYTES;
}

impl Message for Finish {
    fn check(&self) -> Result<(), MessageError> {
        self.sealed.check()
    }
}

impl Message for FinishResponse {
    fn check(&self) -> Result<(), MessageError> {
        self.sealed.check()
    }
}

impl Sealed {
    pub(super) fn check(&self) -> Result<(), MessageError> {
        bound(self.0.len() <= SEALED_MAX_BYTES, "sealed")
    }
}

impl Message for InitiatorPart {
    const MAX_BYTES: usize = SEALED_MAX_BYTES;

    fn check(&self) -> Result<(), MessageError> {
        bound(self.members.len() <= MEMBERS_MAX, "members")
    }
}

impl Message for ResponderPart {
    const MAX_BYTES: usize = SEALED_MAX_BYTES;

    fn check(&self) -> Result<(), MessageError> {
        self.common.check()?;
        check_endpoints("subject_endpoints", &self.voucher.subject_endpoints)
    }
}

/// Returns the handshake transcript that the responder signs. It excludes `response.signature`.
pub fn responder_transcript(init: &Init, response: &InitResponse) -> Transcript {
    transcript(Domain::HandshakeResponder, response.license_id, init, response)
}

/// Returns the handshake transcript that the initiator signs.
pub fn initiator_transcript(init: &Init, response: &InitResponse) -> Transcript {
    transcript(Domain::HandshakeInitiator, init.license_id, init, response)
}

fn transcript(domain: Domain, license_id: LicenseId, init: &Init, response: &InitResponse) -> Transcript {
    Transcript::new(domain)
        .field(init.challenge.0)
        .field(response.challenge2.0)
        .field(init.peer_id.to_string())
        .field(response.peer_id.to_string())
        .field(license_id.to_string())
        .field(init.public_key.as_bytes())
        .field(response.public_key.as_bytes())
        .field(init.ephemeral.as_bytes())
        .field(response.ephemeral.as_bytes())
}

/// Returns the transcript that a responder signs to reject the handshake that the request `init` began. It covers that
/// whole request, so the rejection is valid for no other handshake.
pub fn refusal_transcript(init: &Init, error: &str) -> Transcript {
    Transcript::new(Domain::HandshakeRefusal).field(canonical_bytes(init)).field(error)
}

/// Returns the transcript that an agent signs to reject a gossip `request` because another agent also uses the identity
/// of the peer `refused` (cluster.md §7).
pub fn conflict_transcript(refused: PeerId, request: &[u8]) -> Transcript {
    Transcript::new(Domain::IdentityConflict).field(refused.to_string()).field(Sha256::digest(request))
}

/// Returns the SHA-256 of the canonical JSON of the first handshake request followed by that of its response. Fields
/// that this release does not know are not included.
pub fn exchange_digest(init: &Init, response: &InitResponse) -> [u8; 32] {
    Sha256::new_with_prefix(canonical_bytes(init)).chain_update(canonical_bytes(response)).finalize().into()
}

fn canonical_bytes(message: &impl Serialize) -> Vec<u8> {
    let value = serde_json::to_value(message).expect("messages of strings and small integers serialize");
    canonical::to_canonical(&value).expect("messages of strings and small integers have a canonical form")
}

/// The API's error body (api.md §1), in which handshake rejections are sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    pub error: String,
    pub code: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Value>,
}

/// The JSON key, in the `details` of an error response, under which the rejecting agent puts its signature of the
/// rejection, so that the caller can tell that the rejection is not forged.
pub const REFUSAL_SIGNATURE: &str = "signature";

impl ErrorBody {
    /// Returns whether this error carries a valid signature of `transcript` by `key`.
    pub fn is_signed(&self, transcript: &Transcript, key: &PublicKey) -> bool {
        let signature =
            self.details.as_ref().and_then(|details| details.get(REFUSAL_SIGNATURE)?.as_str()?.parse().ok());
        signature.is_some_and(|signature| transcript.verify(key, &signature))
    }
}

impl Message for ErrorBody {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Rng, SigningKey, UnixTime};
    use proptest::prelude::*;
    use serde_json::json;

    fn init() -> Init {
        let mut rng = Rng::from_seed([1; 32]);
        let t = UnixTime::from_ms(1);
        Init {
            protocol: PROTOCOL,
            peer_id: PeerId::mint(t, &mut rng),
            public_key: SigningKey::from_seed([2; 32]).public(),
            challenge: Challenge(rng.bytes()),
            ephemeral: X25519Public(rng.bytes()),
            license_id: LicenseId::mint(t, &mut rng),
            cluster_id: ClusterId::mint(t, &mut rng),
            endpoints: vec!["n1".parse().unwrap()],
            target_endpoints: vec!["n2:81".parse().unwrap()],
            api_port: default_api_port(),
        }
    }

    #[test]
    fn unknown_fields_are_ignored_and_known_ones_bounded() {
        let mut value = serde_json::to_value(init()).unwrap();
        value["later"] = json!({"x": [1, 2]});
        assert_eq!(decode::<Init>(value.to_string().as_bytes()).unwrap(), init());

        value["endpoints"] = json!(vec!["n1:1"; ENDPOINTS_MAX + 1]);
        assert!(matches!(decode::<Init>(value.to_string().as_bytes()), Err(MessageError::FieldTooLarge("endpoints"))));
        value["endpoints"] = json!([]);
        for bad in [json!(0), json!(65_536), json!(-1), json!("8080")] {
            value["api_port"] = bad;
            assert!(matches!(decode::<Init>(value.to_string().as_bytes()), Err(MessageError::Form(_))));
        }
        value.as_object_mut().unwrap().remove("api_port");
        assert_eq!(decode::<Init>(value.to_string().as_bytes()).unwrap().api_port.get(), 8080);
        value["protocol"] = json!(2);
        assert!(matches!(decode::<Init>(value.to_string().as_bytes()), Err(MessageError::Protocol(2))));
        value["pad"] = json!("x".repeat(INIT_MAX_BYTES));
        assert!(matches!(decode::<Init>(value.to_string().as_bytes()), Err(MessageError::TooLarge { .. })));
        assert!(decode::<Init>(br#"{"protocol":1,"protocol":1}"#).is_err());
    }

    // accepts: 001-54
    #[test]
    fn an_identity_has_the_five_fields_and_empty_strings_before_bootstrap() {
        let none =
            Identity { peer_id: None, public_key: None, license_id: None, cluster_id: None, version: "v1.4.0".into() };
        let text = serde_json::to_string(&none).unwrap();
        assert_eq!(text, r#"{"peer_id":"","public_key":"","license_id":"","cluster_id":"","version":"v1.4.0"}"#);
        assert_eq!(decode::<Identity>(text.as_bytes()).unwrap(), none);
        let i = init();
        let full = Identity {
            peer_id: Some(i.peer_id),
            public_key: Some(i.public_key),
            license_id: Some(i.license_id),
            cluster_id: Some(i.cluster_id),
            version: "v1.4.0".into(),
        };
        let value = serde_json::to_value(&full).unwrap();
        assert!(value["peer_id"].as_str().unwrap().starts_with("peer_"));
        assert!(value["license_id"].as_str().unwrap().starts_with("lic_"));
        assert!(value["cluster_id"].as_str().unwrap().starts_with("clu_"));
        assert_eq!(serde_json::from_value::<Identity>(value).unwrap(), full);
    }

    // accepts: 001-34
    #[test]
    fn both_signatures_cover_every_field_of_the_table() {
        let init = init();
        let mut rng = Rng::from_seed([5; 32]);
        let (t, key) = (UnixTime::from_ms(9), SigningKey::from_seed([6; 32]));
        let response = InitResponse {
            session: SessionId(rng.bytes()),
            peer_id: PeerId::mint(t, &mut rng),
            public_key: key.public(),
            challenge2: Challenge(rng.bytes()),
            ephemeral: X25519Public(rng.bytes()),
            license_id: LicenseId::mint(t, &mut rng),
            cluster_id: init.cluster_id,
            signature: Signature([0; 64]),
        };
        let by_responder = responder_transcript(&init, &response).sign(&key);
        let by_initiator = initiator_transcript(&init, &response).sign(&key);
        assert!(!initiator_transcript(&init, &response).verify(&key.public(), &by_responder));
        assert!(!responder_transcript(&init, &response).verify(&key.public(), &by_initiator));

        let other = Rng::from_seed([7; 32]);
        // Each edit is paired with whether the responder's and the initiator's signature cover the field.
        type Edit = fn(&mut Init, &mut InitResponse, &mut Rng);
        let edits: [(Edit, (bool, bool)); 10] = [
            (|i, _, r| i.challenge = Challenge(r.bytes()), (true, true)),
            (|_, a, r| a.challenge2 = Challenge(r.bytes()), (true, true)),
            (|i, _, r| i.peer_id = PeerId::mint(UnixTime::default(), r), (true, true)),
            (|_, a, r| a.peer_id = PeerId::mint(UnixTime::default(), r), (true, true)),
            (|i, _, r| i.public_key = SigningKey::from_seed(r.bytes()).public(), (true, true)),
            (|_, a, r| a.public_key = SigningKey::from_seed(r.bytes()).public(), (true, true)),
            (|i, _, r| i.ephemeral = X25519Public(r.bytes()), (true, true)),
            (|_, a, r| a.ephemeral = X25519Public(r.bytes()), (true, true)),
            (|_, a, r| a.license_id = LicenseId::mint(UnixTime::default(), r), (true, false)),
            (|i, _, r| i.license_id = LicenseId::mint(UnixTime::default(), r), (false, true)),
        ];
        for (n, (edit, covered)) in edits.into_iter().enumerate() {
            let (mut i, mut a) = (init.clone(), response.clone());
            edit(&mut i, &mut a, &mut other.clone());
            let refused = |t: Transcript, signature| !t.verify(&key.public(), signature);
            let found = (
                refused(responder_transcript(&i, &a), &by_responder),
                refused(initiator_transcript(&i, &a), &by_initiator),
            );
            assert_eq!(found, covered, "edit {n}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(512))]
        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            let _ = decode::<Identity>(&bytes);
            let _ = decode::<Init>(&bytes);
            let _ = decode::<InitResponse>(&bytes);
            let _ = decode::<Finish>(&bytes);
            let _ = decode::<FinishResponse>(&bytes);
            let _ = decode::<InitiatorPart>(&bytes);
            let _ = decode::<ResponderPart>(&bytes);
            let _ = decode::<ErrorBody>(&bytes);
        }

        #[test]
        fn damaged_messages_never_panic(at in 0usize..2000, byte in any::<u8>(), cut in 0usize..2000) {
            let mut text = serde_json::to_vec(&init()).unwrap();
            let at = at % text.len();
            text[at] = byte;
            let _ = decode::<Init>(&text);
            text.truncate(cut);
            let _ = decode::<Init>(&text);
        }
    }
}
