//! Challenges that need no state. A token holds its time and a MAC of the address to which it was sent, so its echo
//! proves that the other end has received there just now. No flood can displace a challenge that is under way.

use arctic_core::model::{Mono, Rng};
use aws_lc_rs::hmac;
use std::{net::SocketAddr, time::Duration};

const LIFETIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token(pub [u8; 8]);

pub(super) struct Tokens(hmac::Key);

fn wrapping_ms(at: Mono) -> u32 {
    at.since_start().as_millis() as u32
}

impl Tokens {
    pub fn new(rng: &mut Rng) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, &rng.secret()))
    }

    pub fn issue(&self, now: Mono, to: SocketAddr) -> Token {
        let time = now.since_start().as_millis();
        let mac = hmac::sign(&self.0, format!("{time} {to}").as_bytes());
        let mut token = [0; 8];
        token[..4].copy_from_slice(&wrapping_ms(now).to_be_bytes());
        token[4..].copy_from_slice(&mac.as_ref()[..4]);
        Token(token)
    }

    /// Returns when a token was issued, if that was recently and for this address.
    pub fn verify(&self, now: Mono, token: Token, from: SocketAddr) -> Option<Mono> {
        let age = wrapping_ms(now).wrapping_sub(u32::from_be_bytes(*token.0.first_chunk()?));
        let age = Some(Duration::from_millis(age.into())).filter(|age| *age <= LIFETIME)?;
        let issued = Mono::from_ms(now.since_start().checked_sub(age)?.as_millis() as u64);
        (self.issue(issued, from) == token).then_some(issued)
    }
}
