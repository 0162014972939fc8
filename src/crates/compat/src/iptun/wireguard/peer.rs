//! The WireGuard state for one peer: its keypairs, pending handshakes and timers (§6).

use super::{
    cookie::CookieJar,
    handshake::{Identity, Initiated, Initiation, Instance, Timestamp, timestamp},
    message::{self, DATA, DATA_HEADER_BYTES, MessageId},
};
use arctic_core::model::{Mono, Rng};
use arctic_transport::{
    noise::{Keys, StaticKey},
    replay::Replay,
};
use std::{collections::VecDeque, time::Duration};

/// The protocol constants of §6.1 of the WireGuard paper. Rekey-After-Messages is omitted, because no keypair can carry
/// 2^60 messages in its lifetime.
const REKEY_AFTER: Duration = Duration::from_secs(120);
const REJECT_AFTER: Duration = Duration::from_secs(180);
const REJECT_AFTER_MESSAGES: u64 = u64::MAX - (1 << 13);
const REKEY_ATTEMPT_TIME: Duration = Duration::from_secs(90);
const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
const REKEY_JITTER_MS: u64 = 333;
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a peer with valid session keys responds to data, at least with a keepalive.
const ANSWER_TIMEOUT: Duration = KEEPALIVE_TIMEOUT.saturating_add(REKEY_TIMEOUT);
/// The key age at which even the responder of the last handshake renews keys that are in use. It cannot rely on the
/// other end, because both ends can be responders after simultaneous handshakes.
const REKEY_AT_THE_LATEST: Duration = REJECT_AFTER.saturating_sub(ANSWER_TIMEOUT);
/// The key age after which the end that initiated the last WireGuard handshake starts the next one proactively. The
/// responder waits longer, so that the same end initiates again, because a firewall may block initiations from the
/// other end.
const YOUNG_AT_INITIATOR: Duration = Duration::from_secs(90);
/// The limit on keypairs for one peer. It covers the current keypair, older ones with packets in flight, and
/// unconfirmed ones.
pub const KEYPAIRS_MAX: usize = 8;
/// The number of WireGuard handshake initiations kept pending, because a response may arrive after a search for a path
/// has sent further initiations.
const ATTEMPTS_MAX: usize = 8;
const ATTEMPT_LIFETIME: Duration = REKEY_TIMEOUT.saturating_mul(2);
/// The limit on unconfirmed keypairs. Initiations over a path that works in one direction only must not evict the
/// keypairs that are in use.
const UNCONFIRMED_MAX: usize = 5;

struct Keypair {
    index: u32,
    remote_index: u32,
    keys: Keys,
    since: Mono,
    is_initiator: bool,
    /// Whether this keypair may be used for sending. A responder waits for the initiator's first data message, because
    /// the initiation could be a replay.
    is_confirmed: bool,
    initiator: Option<Instance>,
    next_number: u64,
    replay: Replay,
}

impl Keypair {
    fn new(now: Mono, index: u32, remote_index: u32, keys: Keys, is_initiator: bool) -> Self {
        let replay = Replay::new();
        Self {
            index,
            remote_index,
            keys,
            since: now,
            is_initiator,
            is_confirmed: is_initiator,
            initiator: None,
            next_number: 0,
            replay,
        }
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

/// The schedule for retransmitting an initiation until a handshake completes.
struct Retries {
    until: Mono,
    next: Mono,
}

/// A WireGuard message that must be sent because a timer has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    Initiation,
    Keepalive,
}

/// A decrypted data message.
pub struct Opened<'a> {
    pub payload: &'a mut [u8],
    /// Whether this is the first message after a handshake that the peer initiated.
    pub confirms: bool,
    /// The instance that the peer's initiation named, if the peer initiated the handshake.
    pub initiator: Option<Instance>,
}

pub struct Peer {
    pub key: StaticKey,
    cookies: CookieJar,
    /// The WireGuard session keypairs for one peer, oldest first.
    keypairs: VecDeque<Keypair>,
    attempts: VecDeque<Attempt>,
    retries: Option<Retries>,
    /// The timestamp in the peer's last accepted WireGuard handshake initiation. An initiation that is not newer is
    /// rejected as a replay.
    remote_timestamp: Timestamp,
    /// The timestamp in this end's last handshake initiation. The next one must be later, or the peer rejects it.
    own_timestamp: Duration,
    /// Whether a packet was sent or received with session keys that are near the end of their lifetime, so that a new
    /// handshake is due.
    wants_keys: bool,
    /// When this end sent the first data that the peer has not replied to. If the silence lasts too long, this end
    /// starts a new handshake.
    unanswered_since: Option<Mono>,
    /// When the first data arrived that this end has not replied to. After `KEEPALIVE_TIMEOUT`, it sends a keepalive.
    reply_due_since: Option<Mono>,
}

impl Peer {
    pub fn new(key: StaticKey) -> Self {
        Self {
            key,
            cookies: CookieJar::new(&key),
            keypairs: VecDeque::new(),
            attempts: VecDeque::new(),
            retries: None,
            remote_timestamp: Timestamp::default(),
            own_timestamp: Duration::ZERO,
            wants_keys: false,
            unanswered_since: None,
            reply_due_since: None,
        }
    }

    /// Returns whether a keypair or a pending handshake still uses the given local WireGuard session index.
    pub fn has_index(&self, index: u32) -> bool {
        self.keypairs.iter().any(|pair| pair.index == index)
            || self.attempts.iter().any(|attempt| attempt.index == index)
    }

    pub fn is_initiating(&self) -> bool {
        self.retries.is_some()
    }

    /// Returns whether there are WireGuard session keys for sending that will not need to be renewed soon.
    pub fn has_young_keys(&self, now: Mono) -> bool {
        let pair = self.current(now).map(|at| &self.keypairs[at]);
        pair.is_some_and(|pair| now - pair.since < if pair.is_initiator { YOUNG_AT_INITIATOR } else { REKEY_AFTER })
    }

    /// Returns the position of the keypair that is used for sending.
    fn current(&self, now: Mono) -> Option<usize> {
        self.keypairs.iter().rposition(|pair| pair.is_confirmed && pair.is_alive(now))
    }

    fn add(&mut self, now: Mono, keypair: Keypair) {
        let unconfirmed = || (0..self.keypairs.len()).filter(|at| !self.keypairs[*at].is_confirmed);
        if let Some(oldest) = unconfirmed().next().filter(|_| unconfirmed().count() >= UNCONFIRMED_MAX) {
            self.keypairs.remove(oldest);
        } else if self.keypairs.len() >= KEYPAIRS_MAX {
            self.keypairs.remove(usize::from(self.current(now) == Some(0)));
        }
        self.keypairs.push_back(keypair);
    }

    /// Records that an initiation is being sent which must be retransmitted until a handshake completes.
    pub fn schedule_retry(&mut self, now: Mono, rng: &mut Rng) {
        let next = now + REKEY_TIMEOUT + Duration::from_millis(rng.below(REKEY_JITTER_MS));
        self.retries.get_or_insert(Retries { until: now + REKEY_ATTEMPT_TIME, next }).next = next;
        (self.wants_keys, self.unanswered_since, self.reply_due_since) = (false, None, None);
    }

    /// Builds the next WireGuard handshake initiation. `index` is its local session index, which must be unused.
    pub fn initiate(
        &mut self,
        now: Mono,
        since_1970: Duration,
        own: &Identity,
        instance: Option<Instance>,
        index: u32,
        rng: &mut Rng,
    ) -> Option<Vec<u8>> {
        // The timestamp must increase even if the clock was set back.
        self.own_timestamp = since_1970.max(self.own_timestamp + Duration::from_millis(1));
        let (initiated, mut message) = own.initiate(&self.key, index, timestamp(self.own_timestamp, instance), rng)?;
        if self.attempts.len() >= ATTEMPTS_MAX {
            self.attempts.pop_front();
        }
        self.attempts.push_back(Attempt { index, initiated, at: now });
        self.cookies.append_macs(now, &mut message);
        Some(message)
    }

    /// Returns whether an initiation's timestamp is not newer than that of the peer's last initiation.
    pub fn is_replay(&self, initiation: &Initiation) -> bool {
        initiation.made <= self.remote_timestamp
    }

    /// Builds the response to an initiation, unless it is a replay.
    pub fn respond(&mut self, now: Mono, initiation: Initiation, index: u32, remote_index: u32) -> Option<Vec<u8>> {
        if self.is_replay(&initiation) {
            return None;
        }
        self.remote_timestamp = initiation.made;
        let initiator = initiation.instance();
        let (keys, mut message) = initiation.respond(index, remote_index)?;
        self.add(now, Keypair { initiator, ..Keypair::new(now, index, remote_index, keys, false) });
        self.cookies.append_macs(now, &mut message);
        Some(message)
    }

    /// Completes a WireGuard handshake that this end initiated. The caller must then send a data message, which
    /// confirms the new keys to the peer. Returns `None` unless the datagram is an authentic response to a pending
    /// initiation.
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

    /// Returns the ID of the next message that [`Self::seal`] will build, or `None` if there are no keys.
    pub fn next_message(&self, now: Mono) -> Option<MessageId> {
        let pair = &self.keypairs[self.current(now)?];
        Some(MessageId { index: pair.remote_index, number: pair.next_number })
    }

    /// Appends an encrypted data message whose payload is padded with zeros to `padded` bytes. Does nothing if there
    /// are no keys.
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
        self.reply_due_since = None;
        if !payload.is_empty() {
            self.unanswered_since.get_or_insert(now);
        }
        Some(id)
    }

    /// Decrypts a data message in place and returns its payload, unless it fails authentication or is a replay.
    pub fn open<'a>(&mut self, now: Mono, id: MessageId, datagram: &'a mut [u8]) -> Option<Opened<'a>> {
        let at = self.keypairs.iter().rposition(|pair| pair.index == id.index && pair.is_alive(now))?;
        let pair = &mut self.keypairs[at];
        if id.number >= REJECT_AFTER_MESSAGES || !pair.replay.is_fresh(id.number) {
            return None;
        }
        let payload = pair.keys.open_in_place(id.number, datagram.get_mut(DATA_HEADER_BYTES..)?)?;
        pair.replay.mark(id.number);
        let is_old = now - pair.since >= REKEY_AT_THE_LATEST;
        let is_new = !std::mem::replace(&mut pair.is_confirmed, true);
        let initiator = pair.initiator;
        if (is_old || is_new) && self.current(now) == Some(at) {
            self.wants_keys = is_old;
            self.retries.take_if(|_| is_new);
        }
        self.unanswered_since = None;
        if !payload.is_empty() {
            self.reply_due_since.get_or_insert(now);
        }
        Some(Opened { payload, confirms: is_new, initiator })
    }

    /// Drops expired keypairs and handshakes, and returns the message that is due, if any. Call this several times per
    /// second.
    pub fn tick(&mut self, now: Mono) -> Option<Due> {
        self.keypairs.retain(|pair| pair.is_alive(now));
        self.attempts.retain(|attempt| now - attempt.at < ATTEMPT_LIFETIME);
        self.retries.take_if(|retries| retries.next <= now && retries.until <= now);
        let initiates = match &self.retries {
            Some(retries) => retries.next <= now,
            None => self.wants_keys || self.unanswered_since.is_some_and(|since| now - since >= ANSWER_TIMEOUT),
        };
        if initiates {
            return Some(Due::Initiation);
        }
        self.reply_due_since.take_if(|since| now - *since >= KEEPALIVE_TIMEOUT).map(|_| Due::Keepalive)
    }
}
