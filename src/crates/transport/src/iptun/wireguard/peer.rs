//! What is known of one peer: its keys, handshakes on their way, and when new ones are due (§6).

use super::{
    cookie::CookieJar,
    handshake::{Identity, Initiated, Initiation, Timestamp, timestamp},
    message::{self, DATA, DATA_HEADER_BYTES, MessageId},
};
use crate::{
    noise::{Keys, StaticKey},
    replay::Replay,
};
use arctic_core::model::{Mono, Rng};
use std::{collections::VecDeque, time::Duration};

/// §6.1. No keys carry 2^60 messages in that time.
const REKEY_AFTER: Duration = Duration::from_secs(120);
const REJECT_AFTER: Duration = Duration::from_secs(180);
const REJECT_AFTER_MESSAGES: u64 = u64::MAX - (1 << 13);
const REKEY_ATTEMPT_TIME: Duration = Duration::from_secs(90);
const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
const REKEY_JITTER_MS: u64 = 333;
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// By then a peer that has the keys has answered data, if only by a keepalive.
const ANSWER_TIMEOUT: Duration = KEEPALIVE_TIMEOUT.saturating_add(REKEY_TIMEOUT);
/// Keys in use are renewed at this age by either end: after handshakes that crossed, both may be responders.
const REKEY_AT_THE_LATEST: Duration = REJECT_AFTER.saturating_sub(ANSWER_TIMEOUT);
/// Who began the last handshake begins the next one too: a firewall may let none in from the other end.
const YOUNG_AT_INITIATOR: Duration = Duration::from_secs(90);
/// Those in use, those under which packets may be on their way, and those of handshakes that nobody has confirmed.
pub const KEYPAIRS_MAX: usize = 8;
/// The response to an initiation may come after the next one has left.
const ATTEMPTS_MAX: usize = 2;

struct Keypair {
    index: u32,
    remote_index: u32,
    keys: Keys,
    since: Mono,
    is_initiator: bool,
    /// A responder sends only after the initiator has: a recorded initiation proves nothing.
    is_confirmed: bool,
    next_number: u64,
    replay: Replay,
}

impl Keypair {
    fn new(now: Mono, index: u32, remote_index: u32, keys: Keys, is_initiator: bool) -> Self {
        let replay = Replay::new();
        Self { index, remote_index, keys, since: now, is_initiator, is_confirmed: is_initiator, next_number: 0, replay }
    }

    fn is_alive(&self, now: Mono) -> bool {
        now - self.since < REJECT_AFTER
    }
}

struct Attempt {
    index: u32,
    initiated: Initiated,
    at: Mono,
}

/// Own initiations are repeated until there are new keys.
struct Retries {
    until: Mono,
    next: Mono,
}

/// What time asks to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    Initiation,
    Keepalive,
}

pub struct Peer {
    pub key: StaticKey,
    cookies: CookieJar,
    /// The oldest first.
    keypairs: VecDeque<Keypair>,
    attempts: VecDeque<Attempt>,
    retries: Option<Retries>,
    /// Of its last initiation, and of our last one.
    its_timestamp: Timestamp,
    own_timestamp: Duration,
    /// Keys were in use although they grow old.
    wants_keys: bool,
    /// Since when data has left and nothing come, and the other way round.
    unanswered_since: Option<Mono>,
    owes_since: Option<Mono>,
}

impl Peer {
    pub fn new(key: StaticKey) -> Self {
        Self {
            key,
            cookies: CookieJar::new(&key),
            keypairs: VecDeque::new(),
            attempts: VecDeque::new(),
            retries: None,
            its_timestamp: Timestamp::default(),
            own_timestamp: Duration::ZERO,
            wants_keys: false,
            unanswered_since: None,
            owes_since: None,
        }
    }

    /// Whether the peer may still send to this index.
    pub fn has_index(&self, index: u32) -> bool {
        self.keypairs.iter().any(|pair| pair.index == index)
            || self.attempts.iter().any(|attempt| attempt.index == index)
    }

    pub fn is_initiating(&self) -> bool {
        self.retries.is_some()
    }

    /// Whether data can leave, and will for a while without another handshake.
    pub fn has_young_keys(&self, now: Mono) -> bool {
        let pair = self.current(now).map(|at| &self.keypairs[at]);
        pair.is_some_and(|pair| now - pair.since < if pair.is_initiator { YOUNG_AT_INITIATOR } else { REKEY_AFTER })
    }

    /// The keys under which data leaves.
    fn current(&self, now: Mono) -> Option<usize> {
        self.keypairs.iter().rposition(|pair| pair.is_confirmed && pair.is_alive(now))
    }

    fn add(&mut self, now: Mono, keypair: Keypair) {
        if self.keypairs.len() >= KEYPAIRS_MAX {
            self.keypairs.remove(usize::from(self.current(now) == Some(0)));
        }
        self.keypairs.push_back(keypair);
    }

    /// The next initiation. `index` names nothing yet.
    pub fn initiate(
        &mut self,
        now: Mono,
        since_1970: Duration,
        own: &Identity,
        index: u32,
        rng: &mut Rng,
    ) -> Option<Vec<u8>> {
        let next = now + REKEY_TIMEOUT + Duration::from_millis(rng.below(REKEY_JITTER_MS));
        self.retries.get_or_insert(Retries { until: now + REKEY_ATTEMPT_TIME, next }).next = next;
        (self.wants_keys, self.unanswered_since, self.owes_since) = (false, None, None);
        // Also where the clock was set back.
        self.own_timestamp = since_1970.max(self.own_timestamp + Duration::from_nanos(1));
        let (initiated, mut message) = own.initiate(&self.key, index, timestamp(self.own_timestamp), rng)?;
        if self.attempts.len() >= ATTEMPTS_MAX {
            self.attempts.pop_front();
        }
        self.attempts.push_back(Attempt { index, initiated, at: now });
        self.cookies.append_macs(now, &mut message);
        Some(message)
    }

    /// The response; none to an initiation that is no later than the last one.
    pub fn respond(&mut self, now: Mono, initiation: Initiation, index: u32, remote_index: u32) -> Option<Vec<u8>> {
        if initiation.made <= self.its_timestamp {
            return None;
        }
        self.its_timestamp = initiation.made;
        let (keys, mut message) = initiation.respond(index, remote_index)?;
        self.add(now, Keypair::new(now, index, remote_index, keys, false));
        self.cookies.append_macs(now, &mut message);
        Some(message)
    }

    /// `None` unless it is the authentic response to an initiation that has none yet. The peer then waits for data.
    pub fn take_response(&mut self, now: Mono, index: u32, remote_index: u32, datagram: &[u8]) -> Option<()> {
        let at = self.attempts.iter().position(|attempt| attempt.index == index)?;
        self.attempts[at].initiated.read_response(datagram)?;
        let keys = self.attempts.remove(at)?.initiated.into_keys()?;
        self.add(now, Keypair::new(now, index, remote_index, keys, true));
        (self.retries, self.wants_keys, self.unanswered_since) = (None, false, None);
        Some(())
    }

    pub fn take_cookie(&mut self, now: Mono, datagram: &[u8]) -> Option<()> {
        self.cookies.take(now, datagram)
    }

    /// The message that [`Self::seal`] would make; none without keys.
    pub fn next_message(&self, now: Mono) -> Option<MessageId> {
        let pair = &self.keypairs[self.current(now)?];
        Some(MessageId { index: pair.remote_index, number: pair.next_number })
    }

    /// Appends a data message with the payload, and zeros behind that up to `padded` bytes; nothing without keys.
    pub fn seal(&mut self, now: Mono, payload: &[u8], padded: usize, out: &mut Vec<u8>) -> Option<MessageId> {
        let at = self.current(now)?;
        let pair = &mut self.keypairs[at];
        let id = MessageId { index: pair.remote_index, number: pair.next_number };
        pair.next_number += 1;
        message::begin(DATA, id.index, out);
        out.extend_from_slice(&id.number.to_le_bytes());
        let start = out.len();
        out.extend_from_slice(payload);
        out.resize(start + padded.max(payload.len()), 0);
        pair.keys.seal_from(start, id.number, out);
        self.wants_keys |= now - pair.since >= if pair.is_initiator { REKEY_AFTER } else { REKEY_AT_THE_LATEST };
        self.owes_since = None;
        if !payload.is_empty() {
            self.unanswered_since.get_or_insert(now);
        }
        Some(id)
    }

    /// The payload of a data message that is authentic and new.
    pub fn open<'a>(&mut self, now: Mono, id: MessageId, datagram: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let at = self.keypairs.iter().rposition(|pair| pair.index == id.index && pair.is_alive(now))?;
        let pair = &mut self.keypairs[at];
        if id.number >= REJECT_AFTER_MESSAGES || !pair.replay.is_fresh(id.number) {
            return None;
        }
        let payload = pair.keys.open_in_place(id.number, datagram.get_mut(DATA_HEADER_BYTES..)?)?;
        pair.replay.mark(id.number);
        let is_old = now - pair.since >= REKEY_AT_THE_LATEST;
        let is_new = !std::mem::replace(&mut pair.is_confirmed, true);
        if (is_old || is_new) && self.current(now) == Some(at) {
            self.wants_keys = is_old;
            self.retries.take_if(|_| is_new);
        }
        self.unanswered_since = None;
        if !payload.is_empty() {
            self.owes_since.get_or_insert(now);
        }
        Some(payload)
    }

    /// Forgets what is too old. To be called several times a second.
    pub fn tick(&mut self, now: Mono) -> Option<Due> {
        self.keypairs.retain(|pair| pair.is_alive(now));
        self.attempts.retain(|attempt| now - attempt.at < REKEY_TIMEOUT * ATTEMPTS_MAX as u32);
        self.retries.take_if(|retries| retries.next <= now && retries.until <= now);
        let initiates = match &self.retries {
            Some(retries) => retries.next <= now,
            None => self.wants_keys || self.unanswered_since.is_some_and(|since| now - since >= ANSWER_TIMEOUT),
        };
        if initiates {
            return Some(Due::Initiation);
        }
        self.owes_since.take_if(|since| now - *since >= KEEPALIVE_TIMEOUT).map(|_| Due::Keepalive)
    }
}
