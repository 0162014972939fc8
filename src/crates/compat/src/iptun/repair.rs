//! Forward error correction for the IP tunnel on lossy paths (dataplane.md §3).
//!
//! Packets are sent unchanged. The receiver counts gaps in the message counters and reports the loss rate. The sender
//! then inserts parity over its recent packets, in proportion to that loss. Loss reports and parity are separate
//! messages inside the tunnel. Their first byte cannot start an IP packet, and they are sent only to peers that support
//! them.
//!
//! While parity causes congestion, the receiver reports a loss of zero, which stops the parity of any release. Receivers
//! of earlier releases never do that, so the sender has a slower [`Backoff`] of its own.

use super::{
    backoff::Backoff,
    wireguard::{KEYPAIRS_MAX, MessageId},
};
use arctic_core::model::Mono;
use arctic_transport::{
    iptun::parity::{COVERAGE, Parity, Solver, Window},
    recent::Recent,
};
use std::time::Duration;

const PARITY: u8 = 1;
const LOSS: u8 = 2;
/// How often the receiving end of the IP tunnel reports its packet loss rate to the sender, while there is loss.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// How long the sender keeps adding parity after the receiver's last report of packet loss.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);
/// The longest delay between sending a packet and sending the parity that covers it. This protects the tail of a burst
/// and isolated packets.
const PARITY_DELAY: Duration = Duration::from_millis(10);
const LOSS_UNIT: f64 = 65_535.0;
/// The safety factor in the IP tunnel's ratio of parity bytes to packet bytes, which is `2 * loss + PARITY_MARGIN *
/// sqrt(loss)`. The second term allows for random variation in the loss, and leaves a few packets in 10,000
/// unrecovered.
const PARITY_MARGIN: f64 = 0.57;
/// The highest ratio of parity bytes to packet bytes, however high the loss is.
const PARITY_RATIO_MAX: f64 = 0.5;
/// Above this many packets per second, no parity is sent. Such traffic loses packets to queue overflow, which parity
/// would make worse.
const RATE_MAX: f64 = 20_000.0;
/// The bytes of IPv4, UDP and WireGuard overhead on each data message. The sender adds them to a packet's length when
/// it computes how much parity to send.
const HEADERS_BYTES: usize = 60;
const PARITY_HEADERS_BYTES: usize = HEADERS_BYTES + 10;
/// Packets up to this size get separate parity. A parity message is as long as the longest packet that it covers, so
/// this keeps parity for a voice call cheap during a download.
const SMALL_MAX_BYTES: usize = 512;
/// The reordering threshold: a missing tunnel message counts as lost once this many later messages have arrived.
const REORDERED_MAX: u64 = 64;
/// The fewest recently lost messages that can signal a sudden rise in packet loss. The loss estimate restarts if this
/// many were lost at over three times the estimated rate.
const CHANGED_AT: f64 = 4.0;
/// The fewest messages over which a sudden rise in the loss rate is measured.
const CHANGED_AMONG: f64 = 64.0;
const LOSS_WINDOW: f64 = 128.0;
const LOSS_MEMORY: f64 = 2048.0;
/// The number of recently lost messages below which a path counts as loss-free.
const CLEAN_MAX_LOST: f64 = 2.0;
/// The number of WireGuard sessions per peer for which the receiver tracks which messages have arrived. It is twice the
/// number of keypairs that can be in use.
const SESSIONS_MAX: usize = 2 * KEYPAIRS_MAX;
/// The capacity of the set that remembers recovered packets, so that a late original is not delivered again. WireGuard
/// accepts a late message if it is among the last 8,192 of its keypair, so the set must hold that many for each
/// keypair. The capacity is double that need, because `Recent` guarantees to hold only half of its capacity.
const REPAIRED_MAX: usize = SESSIONS_MAX * 8192;
/// The number of sessions whose packets are kept for recovery: the current session and the previous one.
const SOLVED_SESSIONS: usize = 2;

/// Returns whether a message is parity or a loss report.
pub(super) fn is_repair_message(message: &[u8]) -> bool {
    matches!(message.first(), Some(&(PARITY | LOSS)))
}

/// Estimates the fraction of recent messages that were lost.
#[derive(Debug, Default)]
struct LossRate {
    messages: f64,
    lost: f64,
    window: f64,
    window_lost: f64,
}

impl LossRate {
    fn record(&mut self, messages: u64, lost: u64) {
        self.window += messages as f64;
        self.window_lost += lost as f64;
        let among = self.window.max(CHANGED_AMONG);
        if self.window_lost >= CHANGED_AT && self.window_lost / among > 3.0 * self.rate() {
            (self.messages, self.lost) = (among, self.window_lost);
            (self.window, self.window_lost) = (0.0, 0.0);
        } else if self.window >= LOSS_WINDOW {
            self.messages += self.window;
            self.lost += self.window_lost;
            (self.window, self.window_lost) = (0.0, 0.0);
        }
        if self.messages > LOSS_MEMORY {
            self.messages /= 2.0;
            self.lost /= 2.0;
        }
    }

    fn rate(&self) -> f64 {
        if self.lost < CLEAN_MAX_LOST { 0.0 } else { self.lost / self.messages }
    }
}

/// A bitmap of which recent messages of a session have arrived.
#[derive(Clone, Copy)]
struct Seen {
    newest: u64,
    /// Bit n is set if message `newest - n` has arrived.
    bits: u64,
}

impl Seen {
    /// Marks a message as arrived. Returns how many older messages have thereby passed the reordering threshold, and
    /// how many of those were lost.
    fn mark(&mut self, number: u64) -> Option<(u64, u64)> {
        if number <= self.newest {
            self.bits |= 1u64.checked_shl((self.newest - number).try_into().unwrap_or(u32::MAX)).unwrap_or(0);
            return None;
        }
        let passed = number - self.newest;
        self.newest = number;
        if passed < REORDERED_MAX {
            let gone = self.bits >> (REORDERED_MAX - passed);
            self.bits = self.bits << passed | 1;
            Some((passed, passed - u64::from(gone.count_ones())))
        } else {
            // A gap this long is an outage, which says nothing about the path's usual loss rate.
            self.bits = u64::MAX;
            None
        }
    }

    fn is_missing(self, number: u64) -> bool {
        number < self.newest && number + COVERAGE >= self.newest && self.bits >> (self.newest - number) & 1 == 0
    }
}

/// The receiver's error correction state for one WireGuard session.
struct Arrivals {
    session: u32,
    seen: Seen,
    solver: Solver,
}

/// The sender's state, which decides when to send parity.
#[derive(Default)]
struct Sender {
    latest: Option<MessageId>,
    /// The ratio of parity bytes to packet bytes that the sender aims for, based on the peer's last loss report.
    parity_ratio: f64,
    /// When the peer's last loss report expires, after which no more parity is sent.
    until: Mono,
    /// When the peer's last report of its packet loss rate arrived.
    last_report_at: Mono,
    /// The number of packets sent since the peer's last loss report, for detecting a rate that is too high for parity.
    packets: u64,
    flows: [SizeClass; 2],
    row: u8,
}

/// The sender's parity state for one size class. The IP tunnel computes parity separately for small and for large
/// packets.
#[derive(Default)]
struct SizeClass {
    window: Window,
    /// The bytes of parity that the sender still owes for the packets sent so far. A parity message is sent once this
    /// reaches the size of one.
    owed: f64,
    /// The send time of the oldest packet that no parity message covers yet.
    since: Option<Mono>,
}

impl SizeClass {
    fn next_bytes(&self) -> f64 {
        (self.window.longest() + PARITY_HEADERS_BYTES) as f64
    }
}

impl Sender {
    fn on_report(&mut self, now: Mono, loss: f64, backoff: &mut Backoff) {
        if loss == 0.0 {
            backoff.defer_to_peer();
        } else {
            // After a time without reports, most of the packets were sent before the loss began.
            let packets = if now < self.until { self.packets as f64 } else { 0.0 };
            backoff.record(now, packets, packets * loss);
        }
        let is_fast = self.packets as f64 > RATE_MAX * (now - self.last_report_at).as_secs_f64();
        self.parity_ratio = if is_fast || backoff.is_paused() {
            0.0
        } else {
            (2.0 * loss + PARITY_MARGIN * loss.sqrt()).min(PARITY_RATIO_MAX)
        };
        (self.until, self.last_report_at, self.packets) = (now + REPORT_LIFETIME, now, 0);
    }

    fn sum(&mut self, flow: usize, now: Mono) -> Option<Vec<u8>> {
        let (latest, flow) = (self.latest?, &mut self.flows[flow]);
        flow.owed = (flow.owed - flow.next_bytes()).max(0.0);
        flow.since = None;
        if now >= self.until {
            return None;
        }
        self.row = self.row.wrapping_add(1);
        let parity = flow.window.sum(self.row, latest.number)?;
        let mut message = vec![PARITY];
        parity.encode_to(&mut message);
        Some(message)
    }
}

/// The IP tunnel's forward error correction state for one peer. It is kept even if a handshake shows that the peer no
/// longer supports error correction, because messages from before that handshake may still arrive.
pub(super) struct Repair {
    pub peer_supports: bool,
    sender: Sender,
    /// Pauses the parity that this end sends.
    pub outbound: Backoff,
    /// Pauses the parity that the peer sends.
    pub inbound: Backoff,
    /// The receiver's error correction state for each WireGuard session, newest first.
    arrivals: Vec<Arrivals>,
    loss: LossRate,
    reported_at: Option<Mono>,
    /// Whether the last report asked for a pause. A change is reported at once.
    reported_pause: bool,
    /// The IDs of the packets that were recovered from parity, so that an original that was merely late can be dropped
    /// as a duplicate.
    repaired: Recent<MessageId>,
}

impl Default for Repair {
    fn default() -> Self {
        Self {
            peer_supports: false,
            sender: Sender::default(),
            outbound: Backoff::for_sender(),
            inbound: Backoff::for_receiver(),
            arrivals: vec![],
            loss: LossRate::default(),
            reported_at: None,
            reported_pause: false,
            repaired: Recent::new(REPAIRED_MAX),
        }
    }
}

impl Repair {
    /// Records that `packet` was sent in the given message. Returns the parity message to send next, if one is due.
    pub fn sent(&mut self, now: Mono, message_id: MessageId, packet: &[u8]) -> Option<Vec<u8>> {
        let sender = &mut self.sender;
        sender.packets += 1;
        if !self.peer_supports || now >= sender.until || sender.parity_ratio == 0.0 {
            return None;
        }
        if sender.latest.is_none_or(|latest| latest.index != message_id.index) {
            sender.flows = Default::default();
        }
        sender.latest = Some(message_id);
        let at = usize::from(packet.len() > SMALL_MAX_BYTES);
        let flow = &mut sender.flows[at];
        flow.window.push(now, message_id.number, packet);
        flow.since.get_or_insert(now);
        flow.owed += sender.parity_ratio * (packet.len() + HEADERS_BYTES) as f64;
        if flow.owed >= flow.next_bytes() { sender.sum(at, now) } else { None }
    }

    /// Returns whether parity may be sent with this message ID, which must belong to the same session as the covered
    /// packets.
    pub fn goes_with(&mut self, message_id: MessageId) -> bool {
        let is_same = self.sender.latest.is_some_and(|latest| latest.index == message_id.index);
        if is_same {
            self.sender.latest = Some(message_id);
        }
        is_same
    }

    /// Returns when [`Self::due`] will have parity to send, unless another packet triggers the parity first.
    pub fn deadline(&self) -> Option<Mono> {
        self.sender.flows.iter().filter_map(|flow| flow.since).min().map(|since| since + PARITY_DELAY)
    }

    /// Builds and returns the parity messages for packets that have waited too long for parity, and clears their
    /// timers.
    pub fn due(&mut self, now: Mono) -> Vec<Vec<u8>> {
        let is_due = |flow: &SizeClass| flow.since.is_some_and(|since| since + PARITY_DELAY <= now);
        let due: Vec<usize> = (0..self.sender.flows.len()).filter(|at| is_due(&self.sender.flows[*at])).collect();
        due.into_iter().filter_map(|at| self.sender.sum(at, now)).collect()
    }

    /// Handles a decrypted message, and returns whether it is an IP packet to deliver. Appends recovered packets to
    /// `solved`, with trailing zero padding.
    pub fn arrived(&mut self, now: Mono, message_id: MessageId, message: &[u8], solved: &mut Vec<Vec<u8>>) -> bool {
        let MessageId { index: session, number } = message_id;
        let at = self.arrivals.iter().position(|a| a.session == session).unwrap_or_else(|| {
            let seen = Seen { newest: number, bits: u64::MAX };
            self.arrivals.insert(0, Arrivals { session, seen, solver: Solver::default() });
            self.arrivals.iter_mut().skip(SOLVED_SESSIONS).for_each(|old| old.solver = Solver::default());
            self.arrivals.truncate(SESSIONS_MAX);
            0
        });
        let Arrivals { seen, solver, .. } = &mut self.arrivals[at];
        if let Some((messages, lost)) = seen.mark(number) {
            self.loss.record(messages, lost);
            self.inbound.record(now, messages as f64, lost as f64);
        }
        if self.repaired.contains(&message_id) {
            return false;
        }
        let found = match message.split_first() {
            None => return false,
            Some((&PARITY, rest)) if self.peer_supports => {
                if self.inbound.is_paused() {
                    // The pause has not taken effect yet, and the loss that parity caused must not count as the path's.
                    self.inbound.restart_round(now);
                    self.loss = LossRate::default();
                }
                solver.forget(seen.newest);
                let parity = Parity::decode(number, rest);
                parity.map(|parity| solver.parity(&parity, |n| seen.is_missing(n))).unwrap_or_default()
            }
            Some((&LOSS, &[high, low])) if self.peer_supports => {
                self.sender.on_report(now, f64::from(u16::from_be_bytes([high, low])) / LOSS_UNIT, &mut self.outbound);
                return false;
            }
            // The peer sends parity only after a loss report, so packets are stored only then.
            Some(_) if self.reported_at.is_some_and(|at| now - at < 2 * REPORT_LIFETIME) => {
                solver.forget(seen.newest);
                solver.arrived(number, message)
            }
            Some(_) => return true,
        };
        for (number, packet) in found {
            let message_id = MessageId { index: session, number };
            if seen.is_missing(number) && !self.repaired.contains(&message_id) {
                self.repaired.insert(message_id);
                solved.push(packet);
            }
        }
        message[0] != PARITY || !self.peer_supports
    }

    /// Keeps the `count` messages before `message_id` from counting as lost.
    pub fn excuse(&mut self, message_id: MessageId, count: u16) {
        if let Some(arrivals) = self.arrivals.iter_mut().find(|a| a.session == message_id.index) {
            let first = message_id.number.saturating_sub(REORDERED_MAX.min(count.into()));
            (first..message_id.number).for_each(|number| _ = arrivals.seen.mark(number));
        }
    }

    /// Builds the report of the measured packet loss rate to send to the peer, if one is due. Call this after receiving
    /// a packet.
    pub fn report(&mut self, now: Mono) -> Option<[u8; 3]> {
        let is_paused = self.inbound.is_paused();
        let rate = if is_paused { 0.0 } else { self.loss.rate() };
        let is_due = is_paused != self.reported_pause || self.reported_at.is_none_or(|at| now - at >= REPORT_INTERVAL);
        if !self.peer_supports || !is_due || (rate == 0.0 && !is_paused) {
            return None;
        }
        (self.reported_at, self.reported_pause) = (Some(now), is_paused);
        let [high, low] = ((rate * LOSS_UNIT) as u16).to_be_bytes();
        Some([LOSS, high, low])
    }
}
