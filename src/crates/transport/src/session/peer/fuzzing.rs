//! Lets a fuzz target send what a member with the right keys could.

use super::Peer;
use crate::session::{handshake::mac, message::Message};
use arctic_core::model::Mono;

impl Peer {
    /// Encrypts any bytes as a message of the current session.
    ///
    /// # Panics
    /// Panics if they are a message that does not survive a round trip.
    pub fn seal_any(&mut self, now: Mono, payload: &[u8]) -> Option<Vec<u8>> {
        let (mut encoded, mut datagram) = (vec![], vec![]);
        if let Some(message) = Message::decode(payload) {
            message.encode(&mut encoded);
            assert_eq!(Message::decode(&encoded), Some(message));
        }
        self.sessions.last_mut()?.seal(now, &mut datagram, |out| out.extend_from_slice(payload))?;
        Some(datagram)
    }

    /// Appends the MAC of a handshake message to any bytes.
    pub fn with_mac(&self, message: &[u8]) -> Vec<u8> {
        [message, &mac(&self.facts.key, message)].concat()
    }
}
