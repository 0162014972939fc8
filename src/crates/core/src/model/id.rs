//! IDs, which are prefixed ULIDs such as `peer_01H…` (spec README, glossary). Input may be a bare ULID, and output
//! always has the prefix.

use super::text::{as_text, clip};
use super::{Rng, UnixTime};
use sha2::{Digest, Sha256};
use std::{fmt, str::FromStr};
use ulid::Ulid;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {kind} id `{input}`: expected {prefix}_ followed by a ULID")]
pub struct IdError {
    pub kind: &'static str,
    pub prefix: &'static str,
    pub input: String,
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(Ulid);

        impl $name {
            pub const PREFIX: &'static str = $prefix;

            /// Creates an ID from a wall-clock time and 80 random bits.
            pub fn mint(now: UnixTime, rng: &mut Rng) -> Self {
                Self(Ulid::from_parts(now.as_ms(), rng.u128()))
            }

            /// Returns the ID in big-endian bytes, which sort in the same order as the text form.
            pub fn to_bytes(self) -> [u8; 16] {
                self.0.to_bytes()
            }

            pub fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(Ulid::from_bytes(bytes))
            }
        }

        impl FromStr for $name {
            type Err = IdError;
            fn from_str(s: &str) -> Result<Self, IdError> {
                parse_ulid(s, $prefix)
                    .map(Self)
                    .ok_or_else(|| IdError { kind: $kind, prefix: $prefix, input: clip(s) })
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}_{}", $prefix, self.0)
            }
        }

        as_text!($name);
    };
}

id!(
    /// The ID of a peer.
    PeerId,
    "peer",
    "peer"
);
id!(
    /// The ID of a cluster. When two clusters merge, the smaller ID is kept.
    ClusterId,
    "clu",
    "cluster"
);
id!(
    /// The ID of a service. Its first 15 characters are the name of the service's interface.
    ServiceId,
    "svc",
    "service"
);
id!(
    /// The ID of a client credential.
    ClientId,
    "cli",
    "client"
);
id!(
    /// The ID of one issued license document.
    LicenseId,
    "lic",
    "license"
);
id!(
    /// The ID of the customer to whom a license was issued. All peers of a cluster must have the same customer.
    CustomerId,
    "cust",
    "customer"
);
id!(
    /// The ID of one HTTP request.
    RequestId,
    "req",
    "request"
);

/// The first four of the ten random bytes in the id of a restricted member.
const RESTRICTED_MARK: [u8; 4] = *b"rstr";

impl PeerId {
    /// Returns whether this is the id of a restricted member (sites.md §3). The restriction is part of the id, so every
    /// agent that knows the member knows it too, and no record can lift it.
    pub fn is_restricted(self) -> bool {
        self.to_bytes()[6..10] == RESTRICTED_MARK
    }

    /// Returns the id of a restricted member that has this id's time and last six bytes.
    pub fn restricted(self) -> Self {
        let mut bytes = self.to_bytes();
        bytes[6..10].copy_from_slice(&RESTRICTED_MARK);
        Self::from_bytes(bytes)
    }
}

impl ServiceId {
    /// Returns this id in the form that `owner` may use. The ids of a restricted member's services end with a digest of
    /// its own id, so that it cannot publish a service under the id of another peer's.
    pub fn owned_by(self, owner: PeerId) -> Self {
        let mut bytes = self.to_bytes();
        if owner.is_restricted() {
            bytes[8..].copy_from_slice(&Sha256::digest(owner.to_bytes())[..8]);
        }
        Self::from_bytes(bytes)
    }
}

impl ClusterId {
    /// Returns this id with the highest possible time, so that any other cluster's id wins a merge.
    pub fn yielding(self) -> Self {
        let mut bytes = self.to_bytes();
        bytes[..6].fill(0xff);
        Self::from_bytes(bytes)
    }
}

fn parse_ulid(s: &str, prefix: &str) -> Option<Ulid> {
    let bare = match s.strip_prefix(prefix) {
        Some(rest) => rest.strip_prefix('_')?,
        None => s,
    };
    let upper = bare.len() == 26 && bare.bytes().all(|b| b.is_ascii_alphanumeric());
    // `Ulid` accepts any 26 Crockford characters, even if the first one overflows 128 bits.
    (upper && bare.as_bytes()[0] <= b'7').then(|| Ulid::from_string(bare).ok()).flatten()
}

/// Returns whether a name could be mistaken for an ID. Peers and services must not have such names (cli.md).
pub fn looks_like_id(s: &str) -> bool {
    let prefixes = ["peer_", "clu_", "svc_", "cli_", "sec_", "lic_", "cust_", "req_"];
    prefixes.iter().any(|p| s.to_ascii_lowercase().starts_with(p)) || parse_ulid(s, PeerId::PREFIX).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_and_a_prefixed_ulid_parse_to_the_same_id() {
        let mut rng = Rng::from_seed([7; 32]);
        let id = PeerId::mint(UnixTime::from_ms(1_700_000_000_000), &mut rng);
        let text = id.to_string();
        assert!(text.starts_with("peer_"));
        assert_eq!(text.parse::<PeerId>(), Ok(id));
        assert_eq!(text["peer_".len()..].parse::<PeerId>(), Ok(id));
        assert!(text.parse::<ServiceId>().is_err());
        assert!("peer_".parse::<PeerId>().is_err());
        assert!("peer_8ZZZZZZZZZZZZZZZZZZZZZZZZZ".parse::<PeerId>().is_err());
        assert!(looks_like_id(&text) && looks_like_id(&text["peer_".len()..]) && !looks_like_id("tokyo"));
    }
}
