//! The messages between simulated nodes. Fast runs pass them as Rust values without serializing them. Other runs use
//! the real wire encoding, so that faults can corrupt the bytes.

use super::network::Damage;
use arctic_cluster::handshake;
use arctic_core::{
    model::{Code, PeerId, PublicKey, Refused, Signature, SigningKey, UnixTime},
    wire::{
        gossip::{self, Op},
        handshake::{ErrorBody, Finish, FinishResponse, Identity, Init, InitResponse, decode},
        record::Record,
        request::{HEADER_SIGNATURE, REVOCATIONS, SignedRequest},
    },
};

/// Whether a run passes messages between nodes as unserialized Rust values or as encoded bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Values,
    Bytes,
}

/// The HTTP headers that authenticate a request signed by a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Auth {
    pub sender: PeerId,
    pub timestamp: UnixTime,
    pub nonce: [u8; 16],
    pub signature: Signature,
}

impl Auth {
    /// Signs a peer's POST request to `path`. Runs that do not serialize their messages sign an empty body.
    pub fn sign(
        key: &SigningKey,
        sender: PeerId,
        target: PeerId,
        path: &str,
        body: &[u8],
        now: UnixTime,
        nonce: [u8; 16],
    ) -> Self {
        let request =
            SignedRequest { method: "POST", path, body, timestamp: now, nonce, sender, target, on_behalf: None };
        let headers = request.headers(key);
        let text = headers.iter().find(|(name, _)| *name == HEADER_SIGNATURE).map(|(_, value)| value.as_str());
        let signature = text.and_then(|t| t.parse().ok()).expect("a signed request has a signature");
        Self { sender, timestamp: now, nonce, signature }
    }

    pub fn verify(&self, key: &PublicKey, target: PeerId, path: &str, body: &[u8]) -> bool {
        let request = SignedRequest {
            method: "POST",
            path,
            body,
            timestamp: self.timestamp,
            nonce: self.nonce,
            sender: self.sender,
            target,
            on_behalf: None,
        };
        request.verify(key, &self.signature)
    }
}

/// The API operation that a request between peers is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerOp {
    Identity,
    Init,
    Finish,
    Gossip(Op),
}

impl PeerOp {
    pub fn name(self) -> &'static str {
        match self {
            PeerOp::Identity => "identity",
            PeerOp::Init => "init",
            PeerOp::Finish => "finish",
            PeerOp::Gossip(op) => op.text(),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum Body {
    None,
    Init(Box<Init>),
    Finish(Box<Finish>),
    Gossip(Box<gossip::Request>),
    Bytes(Vec<u8>),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Message {
    pub path: PeerOp,
    pub auth: Option<Auth>,
    pub body: Body,
}

impl Message {
    /// Builds the message for a handshake request in the given encoding.
    pub fn handshake(request: &handshake::Request, encoding: Encoding) -> Self {
        let (path, value) = match request {
            handshake::Request::Identity => return Self { path: PeerOp::Identity, auth: None, body: Body::None },
            handshake::Request::Init(init) => (PeerOp::Init, Body::Init(init.clone())),
            handshake::Request::Finish(finish) => (PeerOp::Finish, Body::Finish(finish.clone())),
        };
        let body = if encoding == Encoding::Bytes { Body::Bytes(request.body()) } else { value };
        Self { path, auth: None, body }
    }

    /// Returns the size of the message's body in bytes, or 0 if the run does not serialize its messages.
    pub fn size(&self) -> usize {
        if let Body::Bytes(bytes) = &self.body { bytes.len() } else { 0 }
    }

    /// Returns the message as it arrives after the network has corrupted it with `damage`, or `None` if none of it can
    /// be read.
    pub fn damaged(&self, damage: Damage) -> Option<Self> {
        let mut message = self.clone();
        match &mut message.body {
            Body::Bytes(bytes) => damage.apply(bytes),
            _ if damage == Damage::Reset => {}
            _ => return None,
        }
        Some(message)
    }

    pub fn body_bytes(&self) -> &[u8] {
        if let Body::Bytes(bytes) = &self.body { bytes } else { &[] }
    }

    pub fn as_init(&self) -> Result<Init, Refused> {
        match &self.body {
            Body::Init(init) => Ok((**init).clone()),
            Body::Bytes(bytes) => decode(bytes).map_err(|e| handshake::Refusal::from(e).into()),
            _ => Err(unreadable()),
        }
    }

    pub fn as_finish(&self) -> Result<Finish, Refused> {
        match &self.body {
            Body::Finish(finish) => Ok((**finish).clone()),
            Body::Bytes(bytes) => decode(bytes).map_err(|e| handshake::Refusal::from(e).into()),
            _ => Err(unreadable()),
        }
    }
}

pub(crate) fn unreadable() -> Refused {
    Refused::new(Code::InvalidRequest, "unreadable")
}

/// A peer's response to a request.
#[derive(Debug, Clone, PartialEq)]
pub enum PeerReply {
    Identity(Identity),
    Init(Box<InitResponse>),
    Finish(FinishResponse),
    Gossip(Box<gossip::Reply>),
    Refused { status: u16, body: ErrorBody },
    Bytes { status: u16, body: Vec<u8> },
}

impl PeerReply {
    pub fn refused(refused: &Refused) -> Self {
        let body = ErrorBody {
            error: refused.text.clone(),
            code: refused.code.text().into(),
            details: refused.details.clone(),
        };
        PeerReply::Refused { status: refused.code.http_status(), body }
    }

    /// Converts a peer's response to the given encoding: an unserialized Rust value, or wire bytes.
    pub fn encoded(self, encoding: Encoding) -> Self {
        if encoding == Encoding::Values {
            return self;
        }
        let (status, json) = match self {
            PeerReply::Identity(m) => (200, serde_json::to_vec(&m)),
            PeerReply::Init(m) => (200, serde_json::to_vec(&m)),
            PeerReply::Finish(m) => (200, serde_json::to_vec(&m)),
            PeerReply::Gossip(m) => (200, Ok(m.encode())),
            PeerReply::Refused { status, body } => (status, serde_json::to_vec(&body)),
            PeerReply::Bytes { status, body } => (status, Ok(body)),
        };
        PeerReply::Bytes { status, body: json.expect("messages have string keys and no fallible parts") }
    }

    pub fn size(&self) -> usize {
        if let PeerReply::Bytes { body, .. } = self { body.len() } else { 0 }
    }

    pub fn damaged(mut self, damage: Damage) -> Option<Self> {
        match &mut self {
            _ if damage == Damage::Reset => return None,
            PeerReply::Bytes { body, .. } => damage.apply(body),
            _ => return None,
        }
        Some(self)
    }

    pub fn status(&self) -> u16 {
        match self {
            PeerReply::Refused { status, .. } | PeerReply::Bytes { status, .. } => *status,
            _ => 200,
        }
    }

    /// Returns the error message if the response is a rejection.
    pub fn refusal_text(&self) -> Option<String> {
        match self {
            PeerReply::Refused { body, .. } => Some(body.error.clone()),
            PeerReply::Bytes { status, body } if *status != 200 => decode::<ErrorBody>(body).ok().map(|b| b.error),
            _ => None,
        }
    }

    /// Returns whether the response is a rejection with this error code.
    pub fn has_code(&self, code: Code) -> bool {
        match self {
            PeerReply::Refused { body, .. } => body.code == code.text(),
            PeerReply::Bytes { body, .. } => decode::<ErrorBody>(body).is_ok_and(|body| body.code == code.text()),
            _ => false,
        }
    }

    /// Interprets the response as the reply to a handshake request.
    pub fn to_handshake(&self, request: &handshake::Request) -> handshake::Reply {
        match self {
            PeerReply::Identity(m) => handshake::Reply::Identity(m.clone()),
            PeerReply::Init(m) => handshake::Reply::Init((**m).clone()),
            PeerReply::Finish(m) => handshake::Reply::Finish(m.clone()),
            PeerReply::Refused { body, .. } => handshake::Reply::Refused(body.clone()),
            PeerReply::Bytes { status, body } => handshake::Reply::decode(request, *status, body),
            PeerReply::Gossip(_) => handshake::Reply::Unreadable,
        }
    }

    /// Returns the revocation records with which a rejection explains why the caller is not trusted.
    pub fn revocations(&self) -> Option<Vec<Record>> {
        let parsed;
        let body = match self {
            PeerReply::Refused { body, .. } => Some(body),
            PeerReply::Bytes { body, .. } => {
                parsed = decode::<ErrorBody>(body).ok();
                parsed.as_ref()
            }
            _ => None,
        };
        let list = body.and_then(|b| b.details.as_ref()?.get(REVOCATIONS).cloned());
        list.and_then(|list| serde_json::from_value(list).ok())
    }

    pub fn to_identity(&self) -> Option<Identity> {
        match self {
            PeerReply::Identity(m) => Some(m.clone()),
            PeerReply::Bytes { status: 200, body } => decode(body).ok(),
            _ => None,
        }
    }

    pub fn into_gossip(self, op: Op) -> Option<gossip::Reply> {
        match self {
            PeerReply::Gossip(reply) => Some(*reply),
            PeerReply::Bytes { status: 200, body } => gossip::Reply::decode(op, &body).ok(),
            _ => None,
        }
    }
}
