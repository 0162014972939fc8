//! The invitation, which is a single token with which a new host joins a cluster (cluster.md §11).

use super::{ClusterId, ENDPOINTS_MAX, Endpoint, PublicKey, Rng};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use sha2::{Digest, Sha256};
use std::str::FromStr;
use zeroize::Zeroizing;

const PREFIX: &str = "inv_";
const FORM: u8 = 1;
/// The format version of an invitation for a restricted member.
const RESTRICTED_FORM: u8 = 2;
const CHECKSUM_BYTES: usize = 4;
/// The maximum number of characters that are parsed as one invitation. The limit is above the length of any valid
/// invitation, even one with the maximum number of endpoints.
const CODE_MAX_CHARS: usize = 8192;
const PIECES_MAX: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    #[error("the text is not an invitation; invitations begin with {PREFIX}")]
    Other,
    #[error("the invitation is incomplete or damaged")]
    Damaged,
    #[error("the invitation was created by a newer version of Arctic")]
    Newer,
}

/// The inviting peer's endpoints and public key, and the secret that proves that the bearer is invited. It does not
/// implement `Debug` because of the secret.
pub struct Invitation {
    pub cluster_id: ClusterId,
    /// The public key of the peer that created the invitation.
    pub public_key: PublicKey,
    pub secret: Zeroizing<[u8; 16]>,
    /// The endpoints of the inviting peer, in the order in which to try them.
    pub endpoints: Vec<Endpoint>,
    /// Whether the host joins as a restricted member. The inviting peer enforces that, whatever this field says.
    pub is_restricted: bool,
}

impl Invitation {
    pub fn mint(cluster_id: ClusterId, public_key: PublicKey, endpoints: Vec<Endpoint>, rng: &mut Rng) -> Self {
        Self { cluster_id, public_key, secret: Zeroizing::new(rng.bytes()), endpoints, is_restricted: false }
    }

    /// Returns the invitation as text, including its secret, so that it can be shown to the user once.
    pub fn reveal(&self) -> Zeroizing<String> {
        let endpoints: Vec<String> = self.endpoints.iter().map(Endpoint::to_string).collect();
        let mut bytes = Zeroizing::new(vec![if self.is_restricted { RESTRICTED_FORM } else { FORM }]);
        bytes.extend(self.cluster_id.to_bytes());
        bytes.extend(self.public_key.as_bytes());
        bytes.extend(self.secret.iter());
        bytes.extend(endpoints.join(",").as_bytes());
        let checksum = checksum(&bytes);
        bytes.extend(checksum);
        Zeroizing::new(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(&*bytes)))
    }
}

impl FromStr for Invitation {
    type Err = InvitationError;

    /// Finds an invitation in pasted text. Email and chat programs may break the invitation across lines, quote it and
    /// surround it with words, so the pieces that follow the prefix `inv_` are joined until the checksum matches.
    fn from_str(text: &str) -> Result<Self, InvitationError> {
        let (_, rest) = text.split_once(PREFIX).ok_or(InvitationError::Other)?;
        let pieces = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_');
        let mut code = Zeroizing::new(String::with_capacity(CODE_MAX_CHARS));
        for piece in pieces.filter(|piece| !piece.is_empty()).take(PIECES_MAX) {
            if code.len() + piece.len() > CODE_MAX_CHARS {
                break;
            }
            code.push_str(piece);
            match Self::decode(&code) {
                Err(InvitationError::Damaged) => {}
                outcome => return outcome,
            }
        }
        Err(InvitationError::Damaged)
    }
}

impl Invitation {
    fn decode(code: &str) -> Result<Self, InvitationError> {
        let bytes = Zeroizing::new(URL_SAFE_NO_PAD.decode(code).map_err(|_| InvitationError::Damaged)?);
        let (content, end) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(InvitationError::Damaged)?;
        if checksum(content) != *end {
            return Err(InvitationError::Damaged);
        }
        let (form, rest) = content.split_first().ok_or(InvitationError::Damaged)?;
        if ![FORM, RESTRICTED_FORM].contains(form) {
            return Err(InvitationError::Newer);
        }
        read(rest, *form == RESTRICTED_FORM).ok_or(InvitationError::Damaged)
    }
}

fn read(bytes: &[u8], is_restricted: bool) -> Option<Invitation> {
    let (cluster_id, rest) = bytes.split_first_chunk()?;
    let (public_key, rest) = rest.split_first_chunk()?;
    let (secret, rest) = rest.split_first_chunk()?;
    let endpoints = std::str::from_utf8(rest).ok()?.split(',').map(|text| text.parse().and_then(Endpoint::of_one_host));
    let endpoints: Vec<Endpoint> = endpoints.collect::<Result<_, _>>().ok()?;
    (endpoints.len() <= ENDPOINTS_MAX).then_some(Invitation {
        cluster_id: ClusterId::from_bytes(*cluster_id),
        public_key: PublicKey::from_bytes(*public_key).ok()?,
        secret: Zeroizing::new(*secret),
        is_restricted,
        endpoints,
    })
}

/// Returns the checksum that detects a truncated or mistyped invitation.
fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest: [u8; 32] = Sha256::digest(bytes).into();
    *digest.first_chunk().expect("32 bytes are more than 4")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{SigningKey, UnixTime};

    fn invitation() -> Invitation {
        let mut rng = Rng::from_seed([1; 32]);
        let cluster_id = ClusterId::mint(UnixTime::from_ms(9), &mut rng);
        let endpoints = ["10.0.0.1", "[fd00::1]:81"].map(|e| e.parse().unwrap()).to_vec();
        Invitation::mint(cluster_id, SigningKey::from_seed([2; 32]).public(), endpoints, &mut rng)
    }

    #[test]
    fn an_invitation_is_one_word_and_parses_back_to_its_fields() {
        let made = invitation();
        let text = made.reveal();
        assert!(text.starts_with("inv_") && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c)));
        let read: Invitation = format!(" {}\n", *text).parse().ok().unwrap();
        assert_eq!((read.cluster_id, read.public_key), (made.cluster_id, made.public_key));
        assert_eq!((&read.secret, &read.endpoints), (&made.secret, &made.endpoints));
    }

    #[test]
    fn a_truncated_or_altered_invitation_is_rejected_and_never_misread() {
        let text = invitation().reveal();
        let refusal = |text: &str| text.parse::<Invitation>().err();
        for at in "inv_".len()..text.len() {
            assert_eq!(refusal(&text[..at]), Some(InvitationError::Damaged), "{at}");
            let other = if text.as_bytes()[at] == b'A' { "B" } else { "A" };
            let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert_eq!(refusal(&changed), Some(InvitationError::Damaged), "{at}");
        }
        assert_eq!(refusal("sec_AAAA"), Some(InvitationError::Other));
        assert_eq!(refusal(""), Some(InvitationError::Other));
    }

    #[test]
    fn an_invitation_is_found_in_wrapped_or_quoted_text() {
        let text = invitation().reveal();
        let (head, tail) = text.split_at(45);
        for pasted in [
            format!("{head}\n{tail}"),
            format!("> {head}\r\n> {tail}\r\n"),
            format!("{head} {tail}"),
            format!("{head}\u{200b}{tail}."),
            format!("“{head}{tail}”"),
            format!("Type `arctic up --join {head}{tail}` as root. Thanks!"),
        ] {
            assert_eq!(pasted.parse::<Invitation>().map(|read| read.reveal()), Ok(text.clone()), "{pasted}");
        }
    }
}
