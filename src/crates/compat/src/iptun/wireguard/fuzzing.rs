//! A WireGuard peer for the fuzz target. It holds valid keys and authenticates whatever it is given.

use super::{
    cookie::{Checked, CookieChecker, CookieJar},
    handshake::{Identity, Initiated},
    message::{self, DATA, Message},
};
use arctic_core::model::{Mono, Rng, SigningKey};
use arctic_transport::noise::{Keys, StaticKey};
use std::net::SocketAddr;

pub struct WireGuardPeer {
    identity: Identity,
    remote: StaticKey,
    rng: Rng,
    jar: CookieJar,
    checker: CookieChecker,
    initiated: Option<Initiated>,
    /// The keys of the last handshake, and the index by which the remote end knows them.
    keys: Option<(u32, Keys)>,
}

impl WireGuardPeer {
    pub fn new(key: &SigningKey, remote: StaticKey, rng: Rng) -> Self {
        let (jar, checker) = (CookieJar::new(&remote), CookieChecker::new(&key.x25519_public().0));
        Self { identity: Identity::new(key.x25519_secret()), remote, rng, jar, checker, initiated: None, keys: None }
    }

    /// Appends the two MACs of a handshake message.
    pub fn with_macs(&mut self, now: Mono, mut message: Vec<u8>) -> Vec<u8> {
        self.jar.append_macs(now, &mut message);
        message
    }

    /// Builds a WireGuard handshake initiation without its MACs.
    pub fn initiation(&mut self, index: u32, timestamp: [u8; 12]) -> Option<Vec<u8>> {
        let (initiated, message) = self.identity.initiate(&self.remote, index, timestamp, &mut self.rng)?;
        self.initiated = Some(initiated);
        Some(message)
    }

    /// Builds a WireGuard handshake response without its MACs, if the datagram is an initiation.
    pub fn response(&mut self, initiation: &[u8], index: u32) -> Option<Vec<u8>> {
        let Message::Initiation { sender } = Message::read(initiation)? else { return None };
        let (keys, message) = self.identity.read_initiation(initiation, &mut self.rng)?.respond(index, sender)?;
        self.keys = Some((sender, keys));
        Some(message)
    }

    /// Builds the cookie reply that an overloaded peer sends instead of a response.
    pub fn cookie(&mut self, now: Mono, from: SocketAddr, initiation: &[u8]) -> Option<Vec<u8>> {
        let Message::Initiation { sender } = Message::read(initiation)? else { return None };
        match self.checker.check(now, from, sender, initiation, || true, &mut self.rng)? {
            Checked::Unproven(cookie) => Some(cookie),
            Checked::Passes => None,
        }
    }

    /// Processes a response to the last WireGuard handshake initiation, or a cookie reply.
    pub fn take_answer(&mut self, now: Mono, datagram: &[u8]) -> Option<()> {
        match Message::read(datagram)? {
            Message::Response { sender, .. } => {
                self.initiated.as_mut()?.read_response(datagram)?;
                self.keys = Some((sender, self.initiated.take()?.into_keys()?));
                Some(())
            }
            Message::Cookie { .. } => self.jar.take(now, datagram),
            Message::Initiation { .. } | Message::Data(_) => None,
        }
    }

    /// Builds a data message with this counter and payload, encrypted with the keys of the last handshake.
    pub fn data(&self, number: u64, payload: &[u8]) -> Option<Vec<u8>> {
        let ((index, keys), mut datagram) = (self.keys.as_ref()?, vec![]);
        message::begin(DATA, *index, &mut datagram);
        datagram.extend(number.to_le_bytes());
        keys.seal(number, payload, &mut datagram);
        Some(datagram)
    }
}
