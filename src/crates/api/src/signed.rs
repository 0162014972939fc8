//! Verifies peer-signed requests (api.md §2). The sender must be trusted, its timestamp must be close to this agent's
//! clock, its nonce must be new, and the signature must be made for this agent.

use super::{
    answer::{RETRY_AFTER_S, unauthorized},
    slots::Slots,
};
use arctic_core::{
    model::{Code, Mono, PeerId, PublicKey, Refused, Signature, UnixTime},
    wire::{
        nonces::{NonceMemory, NonceRefusal},
        request::{
            HEADER_NONCE, HEADER_ON_BEHALF, HEADER_PEER, HEADER_SIGNATURE, HEADER_TIMESTAMP, OnBehalf, SignedRequest,
            parse_nonce,
        },
    },
};
use hyper::HeaderMap;
use serde_json::json;
use std::net::IpAddr;

/// The maximum number of large peer-signed request bodies that are read at the same time. A signature can be verified
/// only after the whole body is read, so this limits the memory that unverified senders can use.
pub(super) const UNPROVEN_BODIES_MAX: usize = 16;
const SMALL_BODY_BYTES: u64 = 64 * 1024;

/// The nonces of earlier peer-signed requests, which are kept to detect replays. Requests that a peer makes for its
/// clients are tracked separately, so that a busy client cannot fill the nonce table and get the peer's own requests
/// rejected.
#[derive(Debug, Default)]
pub(super) struct Nonces {
    own: NonceMemory,
    on_behalf: NonceMemory,
}

/// Reads a request body whose peer signature is not verified yet. Peer ids are public, so anyone can claim to be a
/// peer. A large body therefore needs one of the `slots`, which limits the memory that such senders can use.
pub(super) async fn read_unproven<T>(
    slots: &Slots,
    source: IpAddr,
    declared_bytes: Option<u64>,
    reading: impl Future<Output = Result<T, Refused>>,
) -> Result<T, Refused> {
    if declared_bytes.is_some_and(|bytes| bytes <= SMALL_BODY_BYTES) {
        return reading.await;
    }
    let crowded = || {
        Refused::new(Code::RateLimited, "too many large requests are arriving at the same time; try again in 1 s")
            .with_details(json!({ RETRY_AFTER_S: 1 }))
    };
    slots.take(source).ok_or_else(crowded)?.run(reading).await.ok_or_else(crowded)?
}

/// The headers in which a peer says who makes an API request, parsed but not yet verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Claim {
    pub(super) sender: PeerId,
    pub(super) on_behalf: Option<OnBehalf>,
    pub(super) timestamp: UnixTime,
}

/// The headers that prove a [`Claim`] in plain HTTP. On a channel, the TLS handshake has already proved the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Signed {
    pub(super) claim: Claim,
    nonce: [u8; 16],
    signature: Signature,
}

pub(super) fn is_signed(headers: &HeaderMap) -> bool {
    headers.contains_key(HEADER_SIGNATURE)
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, Refused> {
    let mut values = headers.get_all(name).iter();
    let value = values.next().and_then(|v| v.to_str().ok()).filter(|_| values.next().is_none());
    value.ok_or_else(|| unauthorized(format!("header {name} is missing, repeated or not ASCII text")))
}

fn bad(name: &str) -> Refused {
    unauthorized(format!("header {name} is malformed"))
}

impl Claim {
    pub(super) fn read(headers: &HeaderMap) -> Result<Self, Refused> {
        let text = |name| text(headers, name);
        let on_behalf = match headers.contains_key(HEADER_ON_BEHALF) {
            true => Some(OnBehalf::parse(text(HEADER_ON_BEHALF)?).ok_or_else(|| bad(HEADER_ON_BEHALF))?),
            false => None,
        };
        let timestamp_ms: u64 = text(HEADER_TIMESTAMP)?.parse().map_err(|_| bad(HEADER_TIMESTAMP))?;
        Ok(Self {
            sender: text(HEADER_PEER)?.parse().map_err(|_| bad(HEADER_PEER))?,
            on_behalf,
            timestamp: UnixTime::from_ms(timestamp_ms),
        })
    }
}

impl Signed {
    pub(super) fn read(headers: &HeaderMap) -> Result<Self, Refused> {
        let text = |name| text(headers, name);
        Ok(Self {
            claim: Claim::read(headers)?,
            nonce: parse_nonce(text(HEADER_NONCE)?).ok_or_else(|| bad(HEADER_NONCE))?,
            signature: text(HEADER_SIGNATURE)?.parse().map_err(|_| bad(HEADER_SIGNATURE))?,
        })
    }

    /// Verifies that the request was signed with `key` and that the signature names `target` as the receiving peer.
    /// `path` is the URL path including the query string.
    pub(super) fn check_signature(
        &self,
        (method, path, body): (&str, &str, &[u8]),
        target: PeerId,
        key: &PublicKey,
    ) -> Result<(), Refused> {
        let request = SignedRequest {
            method,
            path,
            body,
            timestamp: self.claim.timestamp,
            nonce: self.nonce,
            sender: self.claim.sender,
            target,
            on_behalf: self.claim.on_behalf.as_ref(),
        };
        if request.verify(key, &self.signature) {
            Ok(())
        } else {
            Err(unauthorized(format!(
                "the signature does not match the request, or the request was signed for a peer other than {target}"
            )))
        }
    }

    /// Rejects a peer-signed request whose nonce has been used before. The caller must have verified the signature
    /// first.
    pub(super) fn check_nonce(&self, nonces: &mut Nonces, now: Mono) -> Result<(), Refused> {
        let memory = if self.claim.on_behalf.is_some() { &mut nonces.on_behalf } else { &mut nonces.own };
        memory.take_signed(self.claim.sender, self.nonce, self.claim.timestamp, now).map_err(|refusal| match refusal {
            NonceRefusal::Seen => unauthorized(refusal.to_string()),
            NonceRefusal::TooMany => super::answer::rate_limited("signed requests", 1),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::{
        model::{ClientId, Rng, ScopeSet, SigningKey},
        wire::request::check_clock,
    };
    use std::time::Duration;

    fn headers(list: &[(&'static str, String)]) -> HeaderMap {
        list.iter().map(|(k, v)| (hyper::header::HeaderName::from_static(k), v.parse().unwrap())).collect()
    }

    #[test]
    fn a_signed_request_is_accepted_once_by_its_target_within_the_time_window() {
        let (now, mut rng) = (UnixTime::from_secs(1_800_000_000), Rng::from_seed([1; 32]));
        let (a, b) = (PeerId::mint(now, &mut rng), PeerId::mint(now, &mut rng));
        let key = SigningKey::from_seed([2; 32]);
        let who = OnBehalf { client_id: ClientId::mint(now, &mut rng), scopes: ScopeSet::admin(), proxied: false };
        let request = SignedRequest {
            method: "POST",
            path: "/v1/services?x=1",
            body: b"{}",
            timestamp: now,
            nonce: rng.bytes(),
            sender: a,
            target: b,
            on_behalf: Some(&who),
        };
        let list = request.headers(&key);
        let signed = Signed::read(&headers(&list)).unwrap();
        let claim = &signed.claim;
        assert_eq!((claim.sender, claim.on_behalf.clone()), (a, Some(who.clone())));
        let parts = ("POST", "/v1/services?x=1", &b"{}"[..]);
        assert!(signed.check_signature(parts, b, &key.public()).is_ok());
        assert!(signed.check_signature(parts, a, &key.public()).is_err());
        assert!(signed.check_signature(("POST", "/v1/services", b"{}"), b, &key.public()).is_err());
        let edge = Duration::from_secs(60);
        let clock = |now| check_clock(claim.sender, claim.timestamp, now);
        assert!(clock(now.plus(edge)).is_ok() && clock(now.minus(edge)).is_ok());
        let late = now.plus(edge + Duration::from_millis(1));
        let text = clock(late).unwrap_err().to_string();
        assert!(text.contains(&now.to_string()) && text.contains(&late.to_string()), "{text}");

        let mut memory = Nonces::default();
        assert!(signed.check_nonce(&mut memory, Mono::from_ms(0)).is_ok());
        assert!(signed.check_nonce(&mut memory, Mono::from_ms(120_000)).is_err());
        for missing in 0..4 {
            let mut some = list.clone();
            some.remove(missing);
            assert!(Signed::read(&headers(&some)).is_err());
        }
    }
}
