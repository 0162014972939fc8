//! Peer-signed HTTP requests (api.md §2). Four headers carry a signature over the method, path, body, time, nonce and
//! both peer IDs. For a forwarded request, it also covers the client and the reason for forwarding.

use super::nonces::NONCE_BYTES;
use super::sign::{Domain, Transcript};
use crate::model::{ClientId, PeerId, PublicKey, ScopeSet, Signature, SigningKey, UnixTime};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use sha2::{Digest, Sha256};
use std::time::Duration;

pub const HEADER_PEER: &str = "x-arctic-peer";
/// The JSON key, in the details of a 401 response, of the revocation records that removed the requesting peer from the
/// cluster. They tell that peer that it was removed.
pub const REVOCATIONS: &str = "revocations";
pub const HEADER_TIMESTAMP: &str = "x-arctic-timestamp";
pub const HEADER_NONCE: &str = "x-arctic-nonce";
pub const HEADER_SIGNATURE: &str = "x-arctic-signature";
pub const HEADER_ON_BEHALF: &str = "x-arctic-on-behalf";

/// The maximum difference between the timestamp of a peer-signed request and the receiver's clock. A request with more
/// clock skew is rejected.
pub const CLOCK_WINDOW: Duration = Duration::from_secs(60);
/// How long the nonce of a peer-signed request is remembered to detect replays. It is twice the allowed clock skew.
pub(crate) const NONCE_MEMORY: Duration = Duration::from_secs(120);
/// The suffix in the value of `X-Arctic-On-Behalf` that marks a proxied API request, whose peer the operator chose with
/// `--peer`.
const PROXIED: &str = "proxied";

/// A request was rejected because the sender's and the receiver's clocks are too far apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the clocks are too far apart: {sender} signed the request at {signed_at}, but this agent's clock reads \
         {now}, and the limit is {} s",
    CLOCK_WINDOW.as_secs()
)]
pub struct ClocksApart {
    pub sender: PeerId,
    pub signed_at: UnixTime,
    pub now: UnixTime,
}

/// Checks that a request that was signed at `signed_at` is within the allowed clock skew at `now`.
pub fn check_clock(sender: PeerId, signed_at: UnixTime, now: UnixTime) -> Result<(), ClocksApart> {
    let apart = now.saturating_since(signed_at).max(signed_at.saturating_since(now));
    if apart <= CLOCK_WINDOW { Ok(()) } else { Err(ClocksApart { sender, signed_at, now }) }
}

/// The API client on whose behalf a peer forwards a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OnBehalf {
    pub client_id: ClientId,
    pub scopes: ScopeSet,
    /// Whether the API request was forwarded because the operator chose the receiving peer with the header
    /// `X-Arctic-Target-Peer`. Otherwise it was forwarded because the receiving peer owns the object, such as a
    /// service, that the request concerns.
    pub proxied: bool,
}

impl OnBehalf {
    /// Formats the HTTP header value that names the client of a forwarded API request. It is `cli_…;scope,scope`,
    /// followed by `;proxied` if the operator chose the receiving peer.
    pub fn header(&self) -> String {
        let scopes = self.scopes.to_string().replace(' ', ",");
        let header = format!("{};{scopes}", self.client_id);
        if self.proxied { format!("{header};{PROXIED}") } else { header }
    }
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(';');
        let (client_id, scopes) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        let proxied = match (parts.next(), parts.next()) {
            (None, _) => false,
            (Some(PROXIED), None) => true,
            _ => return None,
        };
        Some(Self { client_id, scopes, proxied })
    }
}

/// The HTTP response header in which a peer that has handled a forwarded API write request tells the forwarding peer
/// which record it wrote, and in which version.
pub const HEADER_WRITTEN: &str = "x-arctic-written";

/// The kind, ID and version of the record that a peer wrote when it handled an API write request that another peer had
/// forwarded to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    pub kind: String,
    pub id: String,
    pub version: u64,
}

impl Written {
    /// Formats the HTTP header value that names the record written for a forwarded API request, as `kind/id;version`.
    pub fn header(&self) -> String {
        format!("{}/{};{}", self.kind, self.id, self.version)
    }
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once('/')?;
        let (id, version) = rest.rsplit_once(';')?;
        Some(Self { kind: kind.into(), id: id.into(), version: version.parse().ok()? })
    }
}

/// The parts of an HTTP request between peers that the signature covers. `path` includes the query string.
#[derive(Debug, Clone)]
pub struct SignedRequest<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub body: &'a [u8],
    pub timestamp: UnixTime,
    pub nonce: [u8; NONCE_BYTES],
    pub sender: PeerId,
    pub target: PeerId,
    pub on_behalf: Option<&'a OnBehalf>,
}

impl SignedRequest<'_> {
    fn transcript(&self) -> Transcript {
        let transcript = Transcript::new(Domain::Request)
            .field(self.method)
            .field(self.path)
            .field(Sha256::digest(self.body))
            .integer(self.timestamp.as_ms())
            .field(self.nonce)
            .field(self.sender.to_string())
            .field(self.target.to_string());
        let Some(who) = self.on_behalf else { return transcript };
        let transcript = transcript.field(who.client_id.to_string()).field(who.scopes.to_string());
        if who.proxied { transcript.field(PROXIED) } else { transcript }
    }

    /// Signs an HTTP request to a peer, and returns the signature headers to send with it.
    pub fn headers(&self, key: &SigningKey) -> Vec<(&'static str, String)> {
        let mut headers = vec![
            (HEADER_PEER, self.sender.to_string()),
            (HEADER_TIMESTAMP, self.timestamp.as_ms().to_string()),
            (HEADER_NONCE, URL_SAFE_NO_PAD.encode(self.nonce)),
            (HEADER_SIGNATURE, self.transcript().sign(key).to_string()),
        ];
        headers.extend(self.on_behalf.map(|who| (HEADER_ON_BEHALF, who.header())));
        headers
    }

    pub fn verify(&self, key: &PublicKey, signature: &Signature) -> bool {
        self.transcript().verify(key, signature)
    }
}

pub fn parse_nonce(text: &str) -> Option<[u8; NONCE_BYTES]> {
    URL_SAFE_NO_PAD.decode(text).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Rng;

    #[test]
    fn the_written_header_round_trips() {
        let written = Written { kind: "service".into(), id: "svc_1".into(), version: 42 };
        assert_eq!(written.header(), "service/svc_1;42");
        assert_eq!(Written::parse(&written.header()), Some(written));
        for bad in ["", "service;42", "service/svc_1", "service/svc_1;-1", "service/svc_1;x"] {
            assert_eq!(Written::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_signature_covers_every_field() {
        let mut rng = Rng::from_seed([1; 32]);
        let now = UnixTime::from_ms(1_000_000);
        let (a, b) = (PeerId::mint(now, &mut rng), PeerId::mint(now, &mut rng));
        let who = OnBehalf { client_id: ClientId::mint(now, &mut rng), scopes: ScopeSet::admin(), proxied: false };
        let proxied = OnBehalf { proxied: true, ..who.clone() };
        for form in [&who, &proxied] {
            assert_eq!(OnBehalf::parse(&form.header()).as_ref(), Some(form));
            assert_eq!(OnBehalf::parse(&format!("{};other", form.header())), None);
        }
        let key = SigningKey::from_seed([2; 32]);
        let request = SignedRequest {
            method: "POST",
            path: "/v1/x?y=1",
            body: b"{}",
            timestamp: now,
            nonce: rng.bytes(),
            sender: a,
            target: b,
            on_behalf: Some(&who),
        };
        let headers = request.headers(&key);
        let signature = headers.iter().find(|h| h.0 == HEADER_SIGNATURE).unwrap().1.parse().unwrap();
        assert!(request.verify(&key.public(), &signature));
        let variants = [
            SignedRequest { method: "PUT", ..request.clone() },
            SignedRequest { path: "/v1/x", ..request.clone() },
            SignedRequest { body: b"", ..request.clone() },
            SignedRequest { timestamp: now.plus(Duration::from_millis(1)), ..request.clone() },
            SignedRequest { nonce: [0; 16], ..request.clone() },
            SignedRequest { sender: b, ..request.clone() },
            SignedRequest { target: a, ..request.clone() },
            SignedRequest { on_behalf: None, ..request.clone() },
            SignedRequest { on_behalf: Some(&proxied), ..request.clone() },
        ];
        assert!(variants.iter().all(|v| !v.verify(&key.public(), &signature)));
    }
}
