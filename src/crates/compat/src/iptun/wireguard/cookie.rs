//! The two MACs at the end of a WireGuard handshake message (§5.4.4, §5.4.7). mac1 proves that the sender knows the
//! receiver's public key. mac2 proves that the sender owns its address, and is required only while the receiver
//! is under load. A message that fails these checks costs no Diffie-Hellman operation.

use super::message::{self, COOKIE, COOKIE_NONCE};
use arctic_core::model::{Mono, Rng};
use arctic_transport::noise::StaticKey;
use blake2::{
    Blake2s256, Blake2sMac, Digest,
    digest::{Mac as _, consts::U16},
};
use chacha20poly1305::{
    KeyInit, XChaCha20Poly1305,
    aead::{Aead, Payload},
};
use std::{collections::VecDeque, net::SocketAddr, time::Duration};
use subtle::ConstantTimeEq;

pub const MAC_BYTES: usize = 16;
/// The number of sent handshake messages for which a cookie reply is accepted. A search for a path sends several within
/// one RTT.
const SENT_MAX: usize = 8;
/// The lifetime of a WireGuard cookie, and of the secret from which cookies are derived.
const COOKIE_AGE_MAX: Duration = Duration::from_secs(120);

type Mac = [u8; MAC_BYTES];

fn mac(key: &[u8], covered: &[u8]) -> Mac {
    let mac = <Blake2sMac<U16> as blake2::digest::Mac>::new_from_slice(key).expect("no key is longer than a digest");
    mac.chain_update(covered).finalize().into_bytes().into()
}

/// The keys for WireGuard's mac1 and cookie replies, which both ends derive from the static public key of a message's
/// receiver.
struct ReceiverKeys {
    mac1: [u8; 32],
    cookie: XChaCha20Poly1305,
}

impl ReceiverKeys {
    fn of(receiver: &StaticKey) -> Self {
        let key =
            |label: &[u8]| -> [u8; 32] { Blake2s256::new_with_prefix(label).chain_update(receiver).finalize().into() };
        Self { mac1: key(b"mac1----"), cookie: XChaCha20Poly1305::new(&key(b"cookie--").into()) }
    }
}

/// The WireGuard cookie state for the handshake messages that are sent to one peer.
pub(super) struct CookieJar {
    keys: ReceiverKeys,
    /// The mac1 of the last messages sent, newest first. A cookie reply is accepted only for one of them.
    sent: VecDeque<Mac>,
    cookie: Option<(Mac, Mono)>,
}

impl CookieJar {
    pub fn new(peer: &StaticKey) -> Self {
        Self { keys: ReceiverKeys::of(peer), sent: VecDeque::new(), cookie: None }
    }

    /// Appends mac1 and mac2 to a handshake message. mac2 is zero if there is no valid cookie.
    pub fn append_macs(&mut self, now: Mono, message: &mut Vec<u8>) {
        let mac1 = mac(&self.keys.mac1, message);
        self.sent.truncate(SENT_MAX - 1);
        self.sent.push_front(mac1);
        message.extend(mac1);
        let cookie = self.cookie.filter(|(_, since)| now - *since < COOKIE_AGE_MAX);
        message.extend(cookie.map(|(cookie, _)| mac(&cookie, message)).unwrap_or_default());
    }

    /// Stores the cookie from a cookie reply. Returns `None` if the reply fails authentication or is a replay.
    pub fn take(&mut self, now: Mono, datagram: &[u8]) -> Option<()> {
        let (nonce, msg) = (datagram.get(COOKIE_NONCE)?.try_into().ok()?, datagram.get(COOKIE_NONCE.end..)?);
        let open = |(at, aad): (usize, &Mac)| Some((at, self.keys.cookie.decrypt(nonce, Payload { msg, aad }).ok()?));
        let (at, cookie) = self.sent.iter().enumerate().find_map(open)?;
        self.sent.truncate(at);
        self.cookie = Some((cookie.try_into().ok()?, now));
        Some(())
    }
}

/// The WireGuard cookie state for checking received handshake messages, shared by all senders.
pub struct CookieChecker {
    keys: ReceiverKeys,
    secret: Option<([u8; 32], Mono)>,
}

/// Whether a WireGuard handshake message with a valid mac1 can be processed, or its sender must first prove its
/// address.
pub enum Checked {
    Passes,
    /// The sender of a WireGuard handshake message must prove its address first, and gets only the given cookie reply.
    Unproven(Vec<u8>),
}

impl CookieChecker {
    pub fn new(own: &StaticKey) -> Self {
        Self { keys: ReceiverKeys::of(own), secret: None }
    }

    /// Checks the MACs of a handshake message, and returns `None` if mac1 is invalid. `sender` is the message's sender
    /// index. `needs_cookie` is called only if mac1 is valid.
    pub fn check(
        &mut self,
        now: Mono,
        from: SocketAddr,
        sender: u32,
        datagram: &[u8],
        needs_cookie: impl FnOnce() -> bool,
        rng: &mut Rng,
    ) -> Option<Checked> {
        let (with_mac1, mac2) = datagram.split_last_chunk::<MAC_BYTES>()?;
        let (covered, mac1) = with_mac1.split_last_chunk::<MAC_BYTES>()?;
        if mac(&self.keys.mac1, covered).ct_ne(mac1).into() {
            return None;
        }
        if !needs_cookie() {
            return Some(Checked::Passes);
        }
        self.secret.take_if(|(_, since)| now - *since >= COOKIE_AGE_MAX);
        let (secret, _) = self.secret.get_or_insert_with(|| (rng.secret(), now));
        let cookie = mac(secret, from.to_string().as_bytes());
        if mac(&cookie, with_mac1).ct_eq(mac2).into() {
            return Some(Checked::Passes);
        }
        let (mut reply, nonce) = (vec![], rng.bytes::<24>());
        message::begin(COOKIE, sender, &mut reply);
        reply.extend(nonce);
        reply.extend(self.keys.cookie.encrypt(&nonce.into(), Payload { msg: &cookie, aad: mac1 }).ok()?);
        Some(Checked::Unproven(reply))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::hex;

    /// The expected values were computed from the WireGuard paper's formulas with Python's hashlib and libsodium.
    #[test]
    fn macs_and_cookies_match_the_paper_and_a_cookie_expires_after_120_s() {
        let mut jar = CookieJar::new(&[7; 32]);
        let macs = |jar: &mut CookieJar, ms| {
            let mut message = b"said".to_vec();
            jar.append_macs(Mono::from_ms(ms), &mut message);
            [hex(&message[4..20]), hex(&message[20..])]
        };
        let without = ["bdc13afb90c36eb8dc7873ec0a8ebff7", "00000000000000000000000000000000"];
        assert_eq!(macs(&mut jar, 0), without);
        let sealed =
            [0xbc09c6fd0ff614791dc3624db0d85510_u128, 0x1b8f41739a4981d615c3d966348b90d1].map(u128::to_be_bytes);
        jar.take(Mono::default(), &[&[COOKIE, 0, 0, 0, 0, 0, 0, 0][..], &[5; 24], sealed.as_flattened()].concat())
            .unwrap();
        assert_eq!(macs(&mut jar, 119_999), [without[0], "b77149099228a30a6ca985aa9ee470db"]);
        assert_eq!(macs(&mut jar, 120_000), without);
    }
}
