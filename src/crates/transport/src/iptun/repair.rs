//! Lost datagrams come back by parity, where a path loses some (dataplane.md §3).
//!
//! Packets go as they always do. Who receives them counts the numbers that are missing and tells the sender how many get
//! lost; the sender then sends sums of its last packets between them, as many as that loss asks for. Both are messages of
//! their own inside the tunnel, which begin like no IP packet, and go only to peers that know them.

use super::{
    parity::{Parity, REACH, Solver, Window},
    wireguard::{KEYPAIRS_MAX, MessageId},
};
use crate::recent::Recent;
use arctic_core::model::Mono;
use std::time::Duration;

const PARITY: u8 = 1;
const LOSS: u8 = 2;
/// How often a peer is told of its loss, and for how long it goes by that.
const TELL_INTERVAL: Duration = Duration::from_millis(250);
const TOLD_FOR: Duration = Duration::from_secs(2);
/// The last packets of a burst, and those that come one by one, have their sum after this time.
const SUM_DELAY: Duration = Duration::from_millis(10);
const LOSS_UNIT: f64 = 65_535.0;
/// Bytes of sums for each byte of packets: twice what gets lost, and so much times its root, for chance. A few packets in
/// 10,000 stay lost then.
const SPARE: f64 = 0.57;
/// However many get lost.
const SUMS_MAX: f64 = 0.5;
/// Whoever sends more packets a second has none: they get lost where queues overflow, which parity would only fill.
const RATE_MAX: f64 = 20_000.0;
/// Around each message, with IPv4; and of a sum.
const HEADERS_BYTES: usize = 60;
const SUM_HEADERS_BYTES: usize = HEADERS_BYTES + 10;
/// Sums are as long as the longest packet in them: smaller ones have their own, so that a call costs little beside a
/// download.
const SMALL_MAX_BYTES: usize = 512;
/// A message is lost when so many later ones have arrived.
const REORDERED_MAX: u64 = 64;
/// So many lost ones among the last few say that the loss has changed.
const CHANGED_AT: f64 = 4.0;
const CHANGED_AMONG: f64 = 64.0;
const LOSS_WINDOW: f64 = 128.0;
const LOSS_MEMORY: f64 = 2048.0;
/// A path that lost no more than this lately is a clean one.
const CLEAN_MAX_LOST: f64 = 2.0;
/// The protocol takes late messages among the last 8,192 of each of its keys. Twice that, since only half is certain.
const SESSIONS_MAX: usize = 2 * KEYPAIRS_MAX;
const REPAIRED_MAX: usize = SESSIONS_MAX * 8192;
/// Sessions whose packets are kept: the one in use, and the one before.
const SOLVED_SESSIONS: usize = 2;

/// How many of the last messages got lost.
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

/// Which of the last messages of a session arrived.
#[derive(Clone, Copy)]
struct Seen {
    newest: u64,
    /// The newest one is the lowest bit.
    bits: u64,
}

impl Seen {
    fn mark(&mut self, number: u64, loss: &mut LossRate) {
        if number <= self.newest {
            self.bits |= 1u64.checked_shl((self.newest - number).try_into().unwrap_or(u32::MAX)).unwrap_or(0);
            return;
        }
        let passed = number - self.newest;
        self.newest = number;
        if passed < REORDERED_MAX {
            let gone = self.bits >> (REORDERED_MAX - passed);
            loss.record(passed, passed - u64::from(gone.count_ones()));
            self.bits = self.bits << passed | 1;
        } else {
            // The path was gone for a while, which says nothing of how it is.
            self.bits = u64::MAX;
        }
    }

    fn is_missing(self, number: u64) -> bool {
        number < self.newest && number + REACH >= self.newest && self.bits >> (self.newest - number) & 1 == 0
    }
}

/// Of one session.
struct Arrivals {
    session: u32,
    seen: Seen,
    solver: Solver,
}

/// The sender's side.
#[derive(Default)]
struct Sender {
    latest: Option<MessageId>,
    /// Bytes of sums for each byte, as the peer's words ask for, and until when they count.
    sums: f64,
    until: Mono,
    /// When it was told last, and packets since.
    told_at: Mono,
    packets: u64,
    flows: [SizeClass; 2],
    row: u8,
}

/// Packets of about one size.
#[derive(Default)]
struct SizeClass {
    window: Window,
    /// Bytes of sums that the packets have asked for.
    owed: f64,
    /// When the first packet left that is in no sum yet.
    since: Option<Mono>,
}

impl SizeClass {
    fn next_bytes(&self) -> f64 {
        (self.window.longest() + SUM_HEADERS_BYTES) as f64
    }
}

impl Sender {
    fn on_report(&mut self, now: Mono, loss: f64) {
        let is_fast = self.packets as f64 > RATE_MAX * (now - self.told_at).as_secs_f64();
        self.sums = if is_fast { 0.0 } else { (2.0 * loss + SPARE * loss.sqrt()).min(SUMS_MAX) };
        (self.until, self.told_at, self.packets) = (now + TOLD_FOR, now, 0);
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

/// Of one peer. It stays when a handshake says that the peer knows this no more, for what is still on its way.
pub(super) struct Repair {
    pub peer_knows: bool,
    sender: Sender,
    /// The latest session first.
    arrivals: Vec<Arrivals>,
    loss: LossRate,
    reported_at: Option<Mono>,
    /// Packets that were solved: the lost ones may only be late.
    repaired: Recent<MessageId>,
}

impl Default for Repair {
    fn default() -> Self {
        Self {
            peer_knows: false,
            sender: Sender::default(),
            arrivals: vec![],
            loss: LossRate::default(),
            reported_at: None,
            repaired: Recent::new(REPAIRED_MAX),
        }
    }
}

impl Repair {
    /// A packet was sent as this message. The sum that is to follow it.
    pub fn sent(&mut self, now: Mono, place: MessageId, packet: &[u8]) -> Option<Vec<u8>> {
        let sender = &mut self.sender;
        sender.packets += 1;
        if !self.peer_knows || now >= sender.until || sender.sums == 0.0 {
            return None;
        }
        if sender.latest.is_none_or(|latest| latest.index != place.index) {
            sender.flows = Default::default();
        }
        sender.latest = Some(place);
        let at = usize::from(packet.len() > SMALL_MAX_BYTES);
        let flow = &mut sender.flows[at];
        flow.window.push(now, place.number, packet);
        flow.since.get_or_insert(now);
        flow.owed += sender.sums * (packet.len() + HEADERS_BYTES) as f64;
        if flow.owed >= flow.next_bytes() { sender.sum(at, now) } else { None }
    }

    /// Whether a sum is of use in the message that has this place.
    pub fn goes_with(&mut self, place: MessageId) -> bool {
        let is_same = self.sender.latest.is_some_and(|latest| latest.index == place.index);
        if is_same {
            self.sender.latest = Some(place);
        }
        is_same
    }

    /// When [`Self::due`] has something to say, if nothing is sent before.
    pub fn deadline(&self) -> Option<Mono> {
        self.sender.flows.iter().filter_map(|flow| flow.since).min().map(|since| since + SUM_DELAY)
    }

    /// Sums whose time has come.
    pub fn due(&mut self, now: Mono) -> Vec<Vec<u8>> {
        let is_due = |flow: &SizeClass| flow.since.is_some_and(|since| since + SUM_DELAY <= now);
        let due: Vec<usize> = (0..self.sender.flows.len()).filter(|at| is_due(&self.sender.flows[*at])).collect();
        due.into_iter().filter_map(|at| self.sender.sum(at, now)).collect()
    }

    /// Takes a message. Whether it is a packet that is to be delivered; `solved` gets lost ones, with zeros behind them.
    pub fn arrived(&mut self, now: Mono, place: MessageId, message: &[u8], solved: &mut Vec<Vec<u8>>) -> bool {
        let MessageId { index: session, number } = place;
        let at = self.arrivals.iter().position(|a| a.session == session).unwrap_or_else(|| {
            let seen = Seen { newest: number, bits: u64::MAX };
            self.arrivals.insert(0, Arrivals { session, seen, solver: Solver::default() });
            self.arrivals.iter_mut().skip(SOLVED_SESSIONS).for_each(|old| old.solver = Solver::default());
            self.arrivals.truncate(SESSIONS_MAX);
            0
        });
        let Arrivals { seen, solver, .. } = &mut self.arrivals[at];
        seen.mark(number, &mut self.loss);
        if self.repaired.contains(&place) {
            return false;
        }
        let found = match message.split_first() {
            None => return false,
            Some((&PARITY, rest)) if self.peer_knows => {
                solver.forget(seen.newest);
                let parity = Parity::decode(number, rest);
                parity.map(|parity| solver.parity(&parity, |n| seen.is_missing(n))).unwrap_or_default()
            }
            Some((&LOSS, &[high, low])) if self.peer_knows => {
                self.sender.on_report(now, f64::from(u16::from_be_bytes([high, low])) / LOSS_UNIT);
                return false;
            }
            // Sums come only after the peer was told of a loss.
            Some(_) if self.reported_at.is_some_and(|at| now - at < 2 * TOLD_FOR) => {
                solver.forget(seen.newest);
                solver.arrived(number, message)
            }
            Some(_) => return true,
        };
        for (number, packet) in found {
            let place = MessageId { index: session, number };
            if seen.is_missing(number) && !self.repaired.contains(&place) {
                self.repaired.insert(place);
                solved.push(packet);
            }
        }
        message[0] != PARITY || !self.peer_knows
    }

    /// What the peer is to be told of its loss. To be asked when a packet has arrived.
    pub fn report(&mut self, now: Mono) -> Option<[u8; 3]> {
        let rate = self.loss.rate();
        if !self.peer_knows || rate == 0.0 || self.reported_at.is_some_and(|at| now - at < TELL_INTERVAL) {
            return None;
        }
        self.reported_at = Some(now);
        let [high, low] = ((rate * LOSS_UNIT) as u16).to_be_bytes();
        Some([LOSS, high, low])
    }
}
