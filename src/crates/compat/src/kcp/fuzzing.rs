//! Access to the private parts of the `kcp` handshake, for the fuzz targets.

use super::{
    handshake::{self, AES, INITIATION, Identity, RESPONSE},
    header,
};
use arctic_core::model::{Rng, SigningKey};
use arctic_transport::{
    multiplexer::PathId,
    noise::{Keys, StaticKey},
};
use snow::HandshakeState;

/// The space for the keys and tags that Noise adds to a payload.
const NOISE_OVERHEAD_BYTES: usize = 96;

/// A kcp peer for the fuzz target. It holds valid keys and authenticates whatever it is given.
pub struct Peer {
    identity: Identity,
    remote: StaticKey,
    rng: Rng,
    initiated: Option<HandshakeState>,
    /// The keys of the last kcp handshake, and the index by which the remote end knows them.
    keys: Option<(u32, Keys)>,
}

impl Peer {
    pub fn new(key: &SigningKey, remote: StaticKey, rng: Rng) -> Self {
        Self { identity: Identity::new(key.x25519_secret(), true), remote, rng, initiated: None, keys: None }
    }

    /// Appends the MAC that the remote end checks before it reads a kcp handshake message.
    pub fn with_mac(&self, mut message: Vec<u8>) -> Vec<u8> {
        handshake::seal_mac(&self.remote, &mut message);
        message
    }

    /// Builds an initiation with this encrypted payload. A valid payload is a 16-byte session ID and one byte of flags.
    pub fn initiation(&mut self, index: u32, payload: &[u8]) -> Option<Vec<u8>> {
        let builder = self.identity.builder(&mut self.rng);
        let mut state = builder.remote_public_key(&self.remote).ok()?.build_initiator().ok()?;
        let noise = write(&mut state, payload)?;
        self.initiated = Some(state);
        Some(self.with_mac([&[INITIATION, 0, 0, 0], &index.to_be_bytes(), &noise[..]].concat()))
    }

    /// Builds a kcp handshake response with the given flags, if the datagram is a handshake initiation.
    pub fn response(&mut self, initiation: &[u8], index: u32, flags: u8) -> Option<Vec<u8>> {
        let mut state = self.identity.builder(&mut self.rng).build_responder().ok()?;
        state.read_message(initiation.get(8..8 + handshake::NOISE_INITIATION_BYTES)?, &mut [0; 32]).ok()?;
        let (noise, remote_index) = (write(&mut state, &[flags])?, *initiation[4..].first_chunk()?);
        self.keys = Some((u32::from_be_bytes(remote_index), Keys::new(state, flags & AES != 0)?));
        Some(self.with_mac([&[RESPONSE, 0, 0, 0], &index.to_be_bytes(), &remote_index, &noise[..]].concat()))
    }

    /// Completes the handshake if the datagram is the response to the last initiation.
    pub fn take_response(&mut self, response: &[u8]) -> Option<()> {
        let (noise, mut flags) = (response.get(12..12 + handshake::NOISE_RESPONSE_BYTES)?, [0]);
        self.initiated.as_mut()?.read_message(noise, &mut flags).ok()?;
        let keys = Keys::new(self.initiated.take()?, flags[0] & AES != 0)?;
        self.keys = Some((u32::from_be_bytes(*response[4..].first_chunk()?), keys));
        Some(())
    }

    /// Builds a packet with this payload, encrypted with the keys of the last handshake.
    pub fn packet(&self, number: u64, payload: &[u8]) -> Option<Vec<u8>> {
        let ((index, keys), mut packet) = (self.keys.as_ref()?, vec![]);
        header::write(*index, PathId::BASE, number, payload.len(), &mut packet);
        keys.seal(number, payload, &mut packet);
        Some(packet)
    }
}

fn write(state: &mut HandshakeState, payload: &[u8]) -> Option<Vec<u8>> {
    let mut message = vec![0; payload.len() + NOISE_OVERHEAD_BYTES];
    let length = state.write_message(payload, &mut message).ok()?;
    message.truncate(length);
    Some(message)
}
