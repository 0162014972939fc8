//! The ranges in which two peers compare a registry by gossip (cluster.md §6). A range is the set of records whose path
//! in the registry's Merkle trie, a hash of the record's key, begins with given hex digits. It is summarized by short
//! salted digests. Each comparison uses a fresh salt, so nobody can prepare two states with colliding digests.

use super::{Malformed, VERSION_MAX, bound};
use crate::wire::record::{RecordHead, RecordKey};
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use sha2::{Digest as _, Sha256};
use std::fmt;

/// The number of children of an inner node in a registry's Merkle trie, one for each hex digit.
pub const FANOUT: usize = 16;
/// The maximum number of records in a leaf of a registry's Merkle trie. A leaf with more records is split into sixteen
/// children, by the next hex digit of the hash of each record's key.
pub const LEAF_MAX_RECORDS: usize = 16;
/// The number of hex digits in a record's complete path through the Merkle trie of its registry.
pub const PATH_DIGITS: usize = 32;
const PATH_BYTES: usize = PATH_DIGITS / 2;
const SHORT_BYTES: usize = 6;
const VERSION_BYTES: usize = 7;
const TAG_BYTES: usize = 3;
const HEAD_BYTES: usize = SHORT_BYTES + VERSION_BYTES + TAG_BYTES;

/// A record's position in the Merkle trie of its registry: the first 128 bits of the SHA-256 of its kind, ID and owner,
/// each preceded by its length (8 bytes, big-endian).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TriePath(pub [u8; PATH_BYTES]);

impl TriePath {
    pub fn of(key: &RecordKey) -> Self {
        let mut hasher = Sha256::new();
        for text in [key.kind.as_bytes(), key.id.as_bytes(), key.owner.to_string().as_bytes()] {
            hasher.update((text.len() as u64).to_be_bytes());
            hasher.update(text);
        }
        Self(clipped(hasher))
    }

    /// Returns the hex digit at position `depth`, counting from 0, of a record's path through the Merkle trie.
    pub fn digit(&self, depth: usize) -> usize {
        let byte = self.0[depth / 2];
        usize::from(if depth.is_multiple_of(2) { byte >> 4 } else { byte & 15 })
    }
}

/// A prefix of paths in a registry's Merkle trie, which identifies the range of records below it. In JSON it is a
/// string of hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix {
    /// The hex digits of a path prefix in the Merkle trie, padded with zeros.
    path: TriePath,
    digits: u8,
}

impl Prefix {
    /// The empty path prefix in the Merkle trie, which covers a whole registry.
    pub const ROOT: Prefix = Prefix { path: TriePath([0; PATH_BYTES]), digits: 0 };

    pub fn digits(&self) -> usize {
        usize::from(self.digits)
    }

    pub fn path(&self) -> &TriePath {
        &self.path
    }

    /// Appends a hex digit to a path prefix in the Merkle trie. Returns `None` if the prefix is already a complete path
    /// or the digit is above 15.
    pub fn child(&self, digit: usize) -> Option<Prefix> {
        let nibble = u8::try_from(digit).ok().filter(|d| *d < 16)?;
        let mut child = *self;
        let byte = child.path.0.get_mut(self.digits() / 2)?;
        *byte |= if self.digits().is_multiple_of(2) { nibble << 4 } else { nibble };
        child.digits += 1;
        Some(child)
    }

    pub fn holds(&self, path: &TriePath) -> bool {
        (0..self.digits()).all(|at| path.digit(at) == self.path.digit(at))
    }

    /// Returns whether the Merkle trie prefix `inner` begins with this prefix, so that its records are a subset of this
    /// prefix's records.
    pub fn contains(&self, inner: &Prefix) -> bool {
        self.digits <= inner.digits && self.holds(&inner.path)
    }

    fn parse(text: &str) -> Option<Self> {
        text.chars().try_fold(Self::ROOT, |prefix, c| {
            let digit = c.to_digit(16).filter(|_| !c.is_ascii_uppercase())?;
            prefix.child(digit as usize)
        })
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (0..self.digits()).try_for_each(|at| write!(f, "{:x}", self.path.digit(at)))
    }
}

impl fmt::Debug for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}*")
    }
}

/// A random salt for the short digests and IDs of one gossip comparison. Each comparison uses a new salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Salt(pub [u8; 8]);

impl Salt {
    /// Returns the short salted digest with which gossip compares one subtree of a registry's Merkle trie. It is zero
    /// for an empty subtree.
    pub fn short(&self, digest: &super::Digest) -> Short {
        if digest.0 == [0; 32] {
            return Short::default();
        }
        Short(clipped(Sha256::new_with_prefix(self.0).chain_update(digest.0)))
    }

    /// Returns the short salted ID with which a gossip comparison names the record at `path` in the Merkle trie.
    pub fn id(&self, path: &TriePath) -> Short {
        Short(clipped(Sha256::new_with_prefix(self.0).chain_update(path.0)))
    }

    pub fn head(&self, path: &TriePath, head: &RecordHead) -> ShortHead {
        let hasher = Sha256::new_with_prefix(self.0).chain_update(head.hash);
        ShortHead { id: self.id(path), version: head.version, tag: clipped(hasher) }
    }
}

fn clipped<const N: usize>(hasher: Sha256) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&hasher.finalize()[..N]);
    out
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Short(pub [u8; SHORT_BYTES]);

/// The summary of one record in a gossip comparison: its short ID, its version and a short hash of its content. The
/// hash reveals two different bodies with the same version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShortHead {
    pub id: Short,
    pub version: u64,
    pub tag: [u8; TAG_BYTES],
}

/// What a gossip comparison message says about one range of records, which is a subtree of the registry's Merkle trie.
/// In JSON it is a string: `b` prefix `:` 16 short digests, `l` prefix `:` record summaries, `o` prefix, or `w` prefix
/// `:` short IDs. The binary parts are base64.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    /// The digests of the sixteen children of one node in a registry's Merkle trie.
    Branch(Prefix, Box<[Short; FANOUT]>),
    /// A summary (ID, version and content hash) of each record that the sender has in one subtree of a registry's
    /// Merkle trie.
    Leaf(Prefix, Vec<ShortHead>),
    /// The gossip response had no room to cover this subtree of the registry's Merkle trie completely, so the
    /// requesting peer must request it again.
    Open(Prefix),
    /// The short salted IDs of the records, in one subtree of a registry's Merkle trie, that the sender of a gossip
    /// comparison message asks the other peer to send.
    Wants(Prefix, Vec<Short>),
}

impl Part {
    pub fn prefix(&self) -> &Prefix {
        match self {
            Part::Branch(prefix, _) | Part::Leaf(prefix, _) | Part::Open(prefix) | Part::Wants(prefix, _) => prefix,
        }
    }

    pub(super) fn check(&self) -> Result<(), Malformed> {
        match self {
            Part::Leaf(_, heads) => {
                bound(heads.len() <= LEAF_MAX_RECORDS, "a range lists too many records")?;
                bound(heads.iter().all(|h| h.version <= VERSION_MAX), "a record version is too high")
            }
            Part::Wants(_, ids) => {
                bound(ids.len() <= LEAF_MAX_RECORDS, "too many records are requested from one range")
            }
            Part::Branch(..) | Part::Open(_) => Ok(()),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let kind = text.chars().next().filter(char::is_ascii)?;
        let (prefix, data) = text[1..].split_once(':').unwrap_or((&text[1..], ""));
        let prefix = Prefix::parse(prefix)?;
        let data = BASE64.decode(data).ok()?;
        let shorts = || Vec::from_iter(data.as_chunks::<SHORT_BYTES>().0.iter().copied().map(Short));
        match kind {
            'b' if data.len() == FANOUT * SHORT_BYTES => Some(Part::Branch(prefix, shorts().try_into().ok()?)),
            'l' if data.len().is_multiple_of(HEAD_BYTES) => {
                let heads = data.as_chunks::<HEAD_BYTES>().0.iter().map(read_head);
                Some(Part::Leaf(prefix, heads.collect::<Option<_>>()?))
            }
            'w' if data.len().is_multiple_of(SHORT_BYTES) => Some(Part::Wants(prefix, shorts())),
            'o' if data.is_empty() => Some(Part::Open(prefix)),
            _ => None,
        }
    }
}

fn read_head(bytes: &[u8; HEAD_BYTES]) -> Option<ShortHead> {
    let (id, rest) = bytes.split_at_checked(SHORT_BYTES)?;
    let (version, tag) = rest.split_at_checked(VERSION_BYTES)?;
    let version = version.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    Some(ShortHead { id: Short(id.try_into().ok()?), version, tag: tag.try_into().ok()? })
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, data): (char, Vec<u8>) = match self {
            Part::Branch(_, all) => ('b', all.iter().flat_map(|short| short.0).collect()),
            Part::Leaf(_, heads) => ('l', heads.iter().flat_map(write_head).collect()),
            Part::Wants(_, ids) => ('w', ids.iter().flat_map(|id| id.0).collect()),
            Part::Open(prefix) => return write!(f, "o{prefix}"),
        };
        write!(f, "{kind}{}:{}", self.prefix(), BASE64.encode(data))
    }
}

fn write_head(head: &ShortHead) -> [u8; HEAD_BYTES] {
    let mut out = [0; HEAD_BYTES];
    out[..SHORT_BYTES].copy_from_slice(&head.id.0);
    out[SHORT_BYTES..SHORT_BYTES + VERSION_BYTES].copy_from_slice(&head.version.to_be_bytes()[8 - VERSION_BYTES..]);
    out[SHORT_BYTES + VERSION_BYTES..].copy_from_slice(&head.tag);
    out
}

impl Serialize for Part {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Part {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(d)?;
        Part::parse(&text).ok_or_else(|| D::Error::custom("not a valid record range of a gossip comparison"))
    }
}

impl Serialize for Salt {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&BASE64.encode(self.0))
    }
}

impl<'de> Deserialize<'de> for Salt {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<str>::deserialize(d)?;
        let bytes = BASE64.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| D::Error::custom("salt is not 8 bytes in base64"))
    }
}

/// Checks that the record ranges (subtrees of the Merkle trie) in a gossip comparison message are sorted and that none
/// contains another, so that no record is in two of them.
pub(super) fn check_disjoint(parts: &[Part]) -> Result<(), Malformed> {
    let apart = |pair: &[Part]| pair[0].prefix() < pair[1].prefix() && !pair[0].prefix().contains(pair[1].prefix());
    bound(parts.windows(2).all(apart), "the record ranges of the comparison are not sorted, or they overlap")
}
