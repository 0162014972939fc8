//! Carries the datagrams of other sessions inside the session with this peer. Their own congestion control governs them,
//! so they leave at once.

use super::Peer;
use crate::{
    packet::MTU_BYTES,
    session::{
        Note,
        message::{Message, RELAYING_BYTES},
        paths::Paths,
    },
};
use arctic_core::model::{Mono, Path, PeerId, TokenBucket};
use std::time::Duration;

/// The most datagrams that wait for one peer. Further ones are dropped, as a router would drop them.
const WAITING_MAX: usize = 2048;
/// A member may send freely for this long after the receiver has last sent something back.
const CONSENT_LASTS: Duration = Duration::from_secs(30);
/// Without that consent, a member may send one byte in this time, which is enough for handshakes.
const UNASKED_BYTE: Duration = Duration::from_micros(250);
/// How far a member without consent may run ahead of that rate.
const UNASKED_BURST: Duration = Duration::from_secs(8);

/// Keeps a member from flooding a peer through this host.
#[derive(Default)]
pub(super) struct Consent {
    until: Mono,
    unasked: TokenBucket,
}

impl Consent {
    pub(crate) fn renew(&mut self, now: Mono) {
        self.until = now + CONSENT_LASTS;
    }

    fn admits(&mut self, now: Mono, bytes: usize) -> bool {
        let has_credit = self.unasked.debt(now) <= UNASKED_BURST;
        if now >= self.until && has_credit {
            self.unasked.take(now, UNASKED_BYTE * (bytes + RELAYING_BYTES) as u32);
        }
        now < self.until || has_credit
    }
}

impl Peer {
    /// Asks this peer to pass a datagram on to another member.
    pub fn relay(&mut self, now: Mono, to: PeerId, dscp: u8, datagram: &[u8]) {
        let sealed = self.wrap(now, datagram, &Message::ToRelay { to, datagram });
        self.outbox.extend(sealed.map(|(path, sealed)| (path, dscp, sealed)));
    }

    /// Returns the bytes of other sessions that the peer has sent and received through this host since the last call.
    pub fn take_relayed_bytes(&mut self) -> [u64; 2] {
        std::mem::take(&mut self.relayed_bytes)
    }

    pub fn handle_note(&mut self, now: Mono, from: PeerId, note: Note) {
        match note {
            Note::Keep => self.keep(now),
            Note::Forward(datagram) => {
                if self.senders.entry(from).or_default().admits(now, datagram.len())
                    && let Some((path, sealed)) =
                        self.wrap(now, &datagram, &Message::FromRelay { from, datagram: &datagram })
                {
                    self.relayed_bytes[1] += datagram.len() as u64;
                    self.queue(path, sealed);
                }
            }
            Note::Observe { slot, spare } => {
                if let Some(session) = self.sessions.last_mut() {
                    session.with_paths(now, &mut self.facts, |paths, cx| paths.observe(cx, from, slot, spare));
                }
            }
            Note::Observed { spare, address } => {
                self.sessions.iter_mut().for_each(|session| session.paths.on_observed(spare, address));
            }
        }
    }

    fn wrap(&mut self, now: Mono, datagram: &[u8], message: &Message<'_>) -> Option<(Path, Vec<u8>)> {
        self.keep(now);
        let bytes = datagram.len() + RELAYING_BYTES;
        if bytes > MTU_BYTES || self.outbox.len() >= WAITING_MAX {
            return None;
        }
        let sealed = self.sessions.iter_mut().rev().find_map(|session| {
            let (path, mut sealed) = (session.with_paths(now, &mut self.facts, Paths::path_for_relaying)?, vec![]);
            sealed.reserve(bytes);
            session.seal(now, &mut sealed, |out| message.encode(out))?;
            Some((path, sealed))
        });
        if sealed.is_none() {
            self.watch(now);
        }
        sealed
    }
}
