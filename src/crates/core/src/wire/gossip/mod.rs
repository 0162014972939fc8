//! Gossip messages, which are JSON over peer-signed HTTP (cluster.md §6). Every list has a maximum length, and unknown
//! fields are ignored.

pub mod range;

pub use crate::model::ENDPOINTS_MAX;

use super::canonical::MAX_SAFE_INTEGER;
use super::record::{RECORD_MAX_BYTES, Record, kind};
use crate::model::{Endpoint, UnixTime, hex, json_words, words};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use range::{Part, Salt};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeOwned, Error as _},
};
use serde_json::Value;
use std::{fmt, sync::Arc};

/// The maximum size of a gossip request or response (api.md, limits).
pub const MESSAGE_MAX_BYTES: usize = 4 * 1024 * 1024;
/// The maximum number of record ranges (subsets of a registry, selected by hash prefix) in one gossip request that
/// compares a registry between two peers.
pub const ASKED_MAX_PARTS: usize = 1024;
/// The maximum number of record ranges (subsets of a registry, selected by hash prefix) that one gossip comparison
/// request may summarize by digests instead of listing their records. The limit bounds the response, in which each such
/// range may be split into sixteen.
pub const ASKED_MAX_BRANCHES: usize = 64;
/// The maximum number of record ranges (subsets of a registry, selected by hash prefix) in one response of a gossip
/// comparison. One range takes at most 0.4 KiB of JSON, so the response stays within the size limit of a gossip
/// message.
pub(crate) const ANSWER_MAX_PARTS: usize = 4096;
/// The total size of records, in bytes, at which a sender stops adding records to a gossip message. The last record may
/// take the message beyond this size.
pub const RECORDS_MAX_BYTES: usize = 1024 * 1024;
/// The maximum number of records in one gossip message.
pub const RECORDS_MAX_COUNT: usize = 4096;
/// The maximum number of bytes that one record takes in a gossip message in addition to its body: its key, version,
/// signature and JSON punctuation.
pub const ENVELOPE_MAX_BYTES: usize = 1024;
/// The highest version that a record may have.
pub const VERSION_MAX: u64 = MAX_SAFE_INTEGER;
/// The maximum number of times that a record in a gossip push is forwarded from peer to peer.
pub const PUSH_HOPS_MAX: u8 = 12;
const TEXT_MAX_BYTES: usize = 64;

const _: () = assert!(
    RECORDS_MAX_BYTES + RECORD_MAX_BYTES + ENVELOPE_MAX_BYTES + ANSWER_MAX_PARTS * 400 < MESSAGE_MAX_BYTES,
    "the largest response must fit within the API's size limit"
);

#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    #[error("gossip message of {bytes} bytes exceeds the limit of {MESSAGE_MAX_BYTES} bytes")]
    TooLarge { bytes: usize },
    #[error("cannot parse a gossip {op} message")]
    Json { op: &'static str, source: serde_json::Error },
    #[error("gossip message is malformed: {0}")]
    Malformed(#[from] Malformed),
}

/// The error for a gossip message that violates a size limit or an ordering rule. The text says which one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub &'static str);

words! {
    /// The three kinds of gossip exchange: a heartbeat, a comparison of a registry, and a push of new records.
    pub enum Op {
        Heartbeat, "heartbeat";
        Reconcile, "reconcile";
        Push, "push";
    }
}

impl Op {
    /// Returns the HTTP path to which this kind of gossip request is posted.
    pub fn path(self) -> &'static str {
        match self {
            Op::Heartbeat => "/v1/gossip/heartbeat",
            Op::Reconcile => "/v1/gossip/reconcile",
            Op::Push => "/v1/gossip/push",
        }
    }
}

/// A SHA-256 digest, which is base64 in JSON and hexadecimal in text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Digest(pub [u8; 32]);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&BASE64.encode(self.0))
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(d)?;
        let bytes = BASE64.decode(text.as_bytes()).map_err(|_| D::Error::custom("digest is not base64"))?;
        bytes.try_into().map(Self).map_err(|_| D::Error::custom("digest is not 32 bytes long"))
    }
}

json_words! {
    /// A part of the cluster state that gossip compares separately. Each kind of record belongs to exactly one
    /// registry.
    pub enum Registry {
        Peers, "peers";
        Services, "services";
        Credentials, "credentials";
        Revocations, "revocations";
        Cluster, "cluster";
    }
}

impl Registry {
    /// Returns the registry of a kind of record. Unknown kinds belong to `cluster`, and later versions must leave them
    /// there, or the digests of mixed versions would never agree.
    pub fn of(kind: &str) -> Registry {
        match kind {
            kind::PEER | kind::VOUCHER => Registry::Peers,
            kind::SERVICE | kind::STATUS => Registry::Services,
            kind::CREDENTIAL => Registry::Credentials,
            kind::REVOCATION | kind::READMISSION => Registry::Revocations,
            _ => Registry::Cluster,
        }
    }

    /// Returns the kind of record that is counted when a registry's size is reported, such as `service` for the
    /// registry of services. Other kinds of record in the registry, and tombstones, are not counted.
    pub fn main_kind(self) -> &'static str {
        match self {
            Registry::Peers => kind::PEER,
            Registry::Services => kind::SERVICE,
            Registry::Credentials => kind::CREDENTIAL,
            Registry::Revocations => kind::REVOCATION,
            Registry::Cluster => kind::CLUSTER,
        }
    }
}

/// The root digest of each registry's Merkle trie (cluster.md §6). Equal digests mean equal registries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    pub peers: Digest,
    pub services: Digest,
    pub credentials: Digest,
    pub revocations: Digest,
    pub cluster: Digest,
}

impl Digests {
    pub fn get(&self, registry: Registry) -> Digest {
        match registry {
            Registry::Peers => self.peers,
            Registry::Services => self.services,
            Registry::Credentials => self.credentials,
            Registry::Revocations => self.revocations,
            Registry::Cluster => self.cluster,
        }
    }

    pub fn set(&mut self, registry: Registry, digest: Digest) {
        match registry {
            Registry::Peers => self.peers = digest,
            Registry::Services => self.services = digest,
            Registry::Credentials => self.credentials = digest,
            Registry::Revocations => self.revocations = digest,
            Registry::Cluster => self.cluster = digest,
        }
    }

    pub fn differing(&self, other: &Digests) -> Vec<Registry> {
        Registry::ALL.into_iter().filter(|r| self.get(*r) != other.get(*r)).collect()
    }
}

/// The information that an agent reports about itself in a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// The random ID that the heartbeat's sender chose when it started. Peers use it to detect two running agents with
    /// the same identity (cluster.md §7).
    pub instance: String,
    /// How often the heartbeat's sender has started. A new instance ID with a higher count shows that the agent has
    /// restarted, and is not a second agent with the same identity.
    pub starts: u64,
    /// The wall-clock time of the heartbeat's sender. It is never used to order records or messages, because the clocks
    /// of peers may differ.
    pub time: UnixTime,
    /// The software version of the heartbeat's sender.
    pub version: String,
    pub endpoints: Vec<Endpoint>,
    /// The state of the sender's license, which is omitted while it is `valid`.
    #[serde(default = "usual_license_state", skip_serializing_if = "is_usual_license_state")]
    pub license_state: String,
}

/// A heartbeat, which is sent to trusted peers every 10 s to show that the sender is alive. It carries the digests of
/// the sender's registries. The response is the receiver's own heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    #[serde(flatten)]
    pub facts: Facts,
    pub digests: Digests,
    /// Whether this is the sender's last heartbeat before it shuts down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopping: bool,
}

const USUAL_LICENSE_STATE: &str = "valid";

fn usual_license_state() -> String {
    USUAL_LICENSE_STATE.to_owned()
}

fn is_usual_license_state(state: &str) -> bool {
    state == USUAL_LICENSE_STATE
}

impl Content for Heartbeat {
    fn check(&self) -> Result<(), Malformed> {
        let Facts { instance, version, endpoints, license_state, .. } = &self.facts;
        for text in [instance, version, license_state] {
            bound(text.len() <= TEXT_MAX_BYTES, "a text field of the heartbeat is too long")?;
        }
        bound(endpoints.len() <= ENDPOINTS_MAX, "too many endpoints")
    }

    fn instance(&self) -> Option<&str> {
        Some(&self.facts.instance)
    }
}

/// A gossip request that compares one registry between two peers. It lists the record ranges (subsets selected by hash
/// prefix) that may differ, and carries records that the receiver lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconcileRequest {
    pub registry: Registry,
    pub salt: Salt,
    /// The record ranges (subsets of a registry, selected by hash prefix) that a gossip request compares. They are
    /// sorted and do not overlap. The variant `Open`, which marks a range as unfinished, is not allowed in a request.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    #[serde(default, skip_serializing_if = "Records::is_empty")]
    pub records: Records,
}

impl Content for ReconcileRequest {
    fn check(&self) -> Result<(), Malformed> {
        bound(self.parts.len() <= ASKED_MAX_PARTS, "the comparison request has too many record ranges")?;
        let branches = self.parts.iter().filter(|part| matches!(part, Part::Branch(..))).count();
        bound(
            branches <= ASKED_MAX_BRANCHES,
            "the comparison request describes too many record ranges by their digests",
        )?;
        bound(
            !self.parts.iter().any(|part| matches!(part, Part::Open(_))),
            "the comparison request marks a record range as unfinished, which only a response may do",
        )?;
        self.parts.iter().try_for_each(Part::check)?;
        range::check_disjoint(&self.parts)?;
        self.records.check()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconcileReply {
    /// The record ranges (subsets of a registry, selected by hash prefix) in the response to a gossip comparison. They
    /// describe where the two peers differ, which records the responder wants, and which ranges did not fit into this
    /// response.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    /// The records in the response to a gossip comparison. These are the records that the requesting peer lacks or has
    /// in an older version.
    #[serde(default, skip_serializing_if = "Records::is_empty")]
    pub records: Records,
    /// The responder's digest of the whole registry in a gossip comparison. It is present only if the response
    /// completely covers every part of the registry that was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<Digest>,
}

impl Content for ReconcileReply {
    fn check(&self) -> Result<(), Malformed> {
        self.records.check()?;
        bound(self.parts.len() <= ANSWER_MAX_PARTS, "the comparison response has too many record ranges")?;
        self.parts.iter().try_for_each(Part::check)?;
        range::check_disjoint(&self.parts)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushRequest {
    /// The random ID that the sender of a gossip push chose when it started, which its heartbeats also carry. It is
    /// empty in the push with which a peer announces that it is leaving the cluster.
    #[serde(default)]
    pub instance: String,
    pub records: Records,
    /// How many more times the records in this gossip push may be forwarded. Unless this is 0, the receiver forwards
    /// those that were new to it, with the count reduced by one. Values above [`PUSH_HOPS_MAX`] are clamped.
    #[serde(default)]
    pub hops: u8,
    /// The registry digests of the sender of a gossip push, which already include the pushed records.
    pub digests: Digests,
}

impl Content for PushRequest {
    fn check(&self) -> Result<(), Malformed> {
        bound(self.instance.len() <= TEXT_MAX_BYTES, "the instance id is too long")?;
        self.records.check()
    }

    fn instance(&self) -> Option<&str> {
        Some(self.instance.as_str()).filter(|instance| !instance.is_empty())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushReply {
    /// The number of records in a gossip push that the receiver rejected.
    pub dropped: u32,
    /// The registry digests of the receiver of a gossip push, after it has merged the pushed records.
    pub digests: Digests,
}

impl Content for PushReply {}

/// The records in one gossip message. A record that cannot be parsed is skipped and counted, and the others are kept.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records {
    pub list: Vec<Arc<Record>>,
    pub unreadable: u32,
}

impl Records {
    /// Wraps records for a gossip message without copying them, because they are shared with the in-memory index of
    /// records.
    pub fn shared(list: Vec<Arc<Record>>) -> Self {
        Self { list, ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    fn check(&self) -> Result<(), Malformed> {
        bound(self.list.len() <= RECORDS_MAX_COUNT, "too many records")
    }
}

impl From<Vec<Record>> for Records {
    fn from(list: Vec<Record>) -> Self {
        Self::shared(list.into_iter().map(Arc::new).collect())
    }
}

impl Serialize for Records {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_seq(self.list.iter().map(Arc::as_ref))
    }
}

impl<'de> Deserialize<'de> for Records {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let list = Vec::<Value>::deserialize(d)?;
        let mut records = Records::default();
        for value in list {
            match Record::deserialize(value) {
                Ok(record) => records.list.push(Arc::new(record)),
                Err(_) => records.unreadable = records.unreadable.saturating_add(1),
            }
        }
        Ok(records)
    }
}

/// The body of a gossip request or response.
pub trait Content: Serialize + DeserializeOwned {
    /// Checks a gossip message against the limits on list lengths and field values that deserialization does not
    /// enforce.
    fn check(&self) -> Result<(), Malformed> {
        Ok(())
    }

    /// Returns the sender's instance ID, if the gossip message has one.
    fn instance(&self) -> Option<&str> {
        None
    }
}

/// A gossip request or response: a heartbeat, a comparison of a registry, or a push of new records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
#[expect(
    clippy::large_enum_variant,
    reason = "the other two variants are large too, but clippy cannot see the size of a type parameter"
)]
pub enum Exchange<Reconcile, Push> {
    Heartbeat(Heartbeat),
    Reconcile(Reconcile),
    Push(Push),
}

pub type Request = Exchange<ReconcileRequest, PushRequest>;
pub type Reply = Exchange<ReconcileReply, PushReply>;

impl<Reconcile: Content, Push: Content> Exchange<Reconcile, Push> {
    pub fn op(&self) -> Op {
        match self {
            Self::Heartbeat(_) => Op::Heartbeat,
            Self::Reconcile(_) => Op::Reconcile,
            Self::Push(_) => Op::Push,
        }
    }
    /// Encodes the gossip message as the body of an HTTP request or response.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("messages have string keys and no fallible parts")
    }
    pub fn decode(op: Op, bytes: &[u8]) -> Result<Self, GossipError> {
        if bytes.len() > MESSAGE_MAX_BYTES {
            return Err(GossipError::TooLarge { bytes: bytes.len() });
        }
        let read = match op {
            Op::Heartbeat => serde_json::from_slice(bytes).map(Self::Heartbeat),
            Op::Reconcile => serde_json::from_slice(bytes).map(Self::Reconcile),
            Op::Push => serde_json::from_slice(bytes).map(Self::Push),
        };
        let message = read.map_err(|source| GossipError::Json { op: op.text(), source })?;
        message.check()?;
        Ok(message)
    }
    pub fn instance(&self) -> Option<&str> {
        match self {
            Self::Heartbeat(m) => m.instance(),
            Self::Reconcile(m) => m.instance(),
            Self::Push(m) => m.instance(),
        }
    }
    pub fn check(&self) -> Result<(), Malformed> {
        match self {
            Self::Heartbeat(m) => m.check(),
            Self::Reconcile(m) => m.check(),
            Self::Push(m) => m.check(),
        }
    }
}

fn bound(holds: bool, what: &'static str) -> Result<(), Malformed> {
    if holds { Ok(()) } else { Err(Malformed(what)) }
}
