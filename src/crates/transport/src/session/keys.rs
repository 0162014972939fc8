//! The keys of one session, and its handshakes that are under way.

use super::{
    Reject,
    handshake::{self, Hello},
    header::Header,
};
use crate::noise::Keys;
use arctic_core::model::{Mono, Path};
use snow::HandshakeState;
use std::{collections::VecDeque, time::Duration};

/// The age at which keys expire. Nothing is sent or accepted with them afterwards.
const REJECT_AFTER: Duration = Duration::from_secs(180);
const RESPONSE_WITHIN: Duration = Duration::from_secs(10);
/// The limit on the handshakes that are under way in each direction. A search starts one for each candidate.
const HANDSHAKES_MAX: usize = 64;
/// The number of confirmed keys that are kept, for packets in flight and for handshakes that have crossed.
const PHASES_MAX: usize = 4;

/// The keys of one handshake.
pub(super) struct Phase {
    pub index: u32,
    pub keys: Keys,
    pub since: Mono,
    /// The peer's message.
    pub hello: Hello,
}

/// An initiation that waits for its response.
pub(super) struct Attempt {
    pub index: u32,
    pub state: Box<HandshakeState>,
    pub path: Path,
    pub at: Mono,
}

#[derive(Default)]
pub(super) struct KeyRing {
    /// The keys that the peer is known to have, newest first.
    confirmed: VecDeque<Phase>,
    /// The keys of handshakes that this end has responded to. They stay unconfirmed until a packet rules out a replay.
    offered: VecDeque<Phase>,
    attempts: VecDeque<Attempt>,
}

impl KeyRing {
    pub(crate) fn has(&self, index: u32) -> bool {
        self.confirmed.iter().chain(&self.offered).any(|phase| phase.index == index)
            || self.attempts.iter().any(|attempt| attempt.index == index)
    }

    /// Returns the keys with which to send.
    pub(crate) fn current(&self, now: Mono) -> Option<&Phase> {
        self.confirmed.front().filter(|phase| now - phase.since < REJECT_AFTER)
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        self.confirmed.retain(|phase| now - phase.since < REJECT_AFTER);
        self.offered.retain(|phase| now - phase.since < REJECT_AFTER);
        self.attempts.retain(|attempt| now - attempt.at < RESPONSE_WITHIN);
    }

    pub(crate) fn on_initiated(&mut self, attempt: Attempt) {
        self.attempts.push_front(attempt);
        self.attempts.truncate(HANDSHAKES_MAX);
    }

    pub(crate) fn on_responded(&mut self, phase: Phase) {
        self.offered.push_front(phase);
        self.offered.truncate(HANDSHAKES_MAX);
    }

    /// Reads a response, and returns its keys and the path of the initiation.
    pub(crate) fn finish(&mut self, now: Mono, index: u32, noise: &[u8], aes: bool) -> Result<(Phase, Path), Reject> {
        let at = self.attempts.iter().position(|attempt| attempt.index == index).ok_or(Reject::Index)?;
        let hello = handshake::read(&mut self.attempts[at].state, noise)?;
        let Attempt { state, path, .. } = self.attempts.remove(at).ok_or(Reject::Index)?;
        let keys = Keys::new(*state, aes && hello.aes).ok_or(Reject::Handshake)?;
        Ok((Phase { index, keys, since: now, hello }, path))
    }

    /// Starts to send with new keys, and gives up the handshakes that could lead to another session.
    pub(crate) fn confirm(&mut self, phase: Phase) {
        self.attempts = VecDeque::new();
        self.offered.retain(|other| other.hello.sender == phase.hello.sender);
        self.confirmed.push_front(phase);
        self.confirmed.truncate(PHASES_MAX);
    }

    /// Decrypts a packet into `out`. If it is the first with offered keys, removes and returns them for the caller to confirm.
    pub(crate) fn open(
        &mut self,
        now: Mono,
        header: Header,
        sealed: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Phase>, Reject> {
        let is_meant = |(_, phase): &(usize, &Phase)| phase.index == header.index && now - phase.since < REJECT_AFTER;
        let (at, phase) = self.confirmed.iter().chain(&self.offered).enumerate().find(is_meant).ok_or(Reject::Index)?;
        phase.keys.open(header.nonce(), sealed, out).ok_or(Reject::Seal)?;
        Ok(at.checked_sub(self.confirmed.len()).and_then(|at| self.offered.remove(at)))
    }
}

impl Phase {
    /// Appends a packet to `out`, whose payload `write` appends.
    pub(crate) fn seal(&self, kind: u8, number: u64, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        let header = Header { kind, index: self.hello.index, number };
        header.write(out);
        let start = out.len();
        write(out);
        self.keys.seal_from(start, header.nonce(), out);
    }
}
