//! Lets the wire decide which flows of inline servers may pass (docs/internals/inline.md).
//!
//! A flow's first packets enter the session at once, and its [probe](super::probe) takes the wire. The receiver's gate keeps
//! them until the probe is there. If it never arrives, the sender's gate puts its copies on the wire, where the flow then stays.
//!
//! `leaving` is the sender's side, and `arriving` the receiver's.

mod arriving;
mod clamping;
mod leaving;
#[cfg(test)]
mod tests;
mod withdrawal;

use super::segment::{FIN, RST};
use arctic_core::{
    model::Mono,
    wire::{
        inline::{Flow, Pin, Verdict},
        ip::{TCP, UDP},
    },
};
pub use leaving::Captured;
use leaving::Test;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

/// The most flows that are known. Further ones stay on the wire.
const FLOWS_MAX: usize = 1 << 17;
/// The most bytes that wait for a probe, in all and of one flow.
const KEPT_MAX_BYTES: usize = 8 << 20;
const FLOW_KEPT_MAX_BYTES: usize = 512 << 10;
/// How long the probe of a datagram flow lets it pass, so that a new rule of the provider applies within a minute.
const PROOF_LASTS: Duration = Duration::from_secs(55);
/// How long after its last packet a datagram flow may get replies, as in conntrack.
pub const REPLIES_FOR: Duration = Duration::from_secs(180);
/// How long an idle TCP connection is remembered. The shorter time applies once the table is three quarters full.
const IDLE_MAX: Duration = Duration::from_secs(5 * 24 * 3600);
const CROWDED_IDLE_MAX: Duration = Duration::from_secs(600);
/// The same for one that has not opened or is on the wire, which outlasts the pauses between SYNs, and for one that has closed.
const UNOPENED_MAX: Duration = Duration::from_secs(70);
const CLOSED_MAX: Duration = Duration::from_secs(10);
/// How often the driver must call [`Gate::keep_connections`].
pub const KEPT_RENEWAL: Duration = Duration::from_secs(60);

/// What the agents have agreed about a remote address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Carried,
    /// The wire is as fast. An open connection is carried until the wire has been shown to pass it.
    Unneeded,
    Unavailable,
}

/// What the gate must know about the peer of a leaving packet.
#[derive(Debug, Clone, Copy)]
pub struct Outlook {
    pub standing: Standing,
    /// Whether a connection that began unseen is surely the peer's. Behind NAT, it may be another machine's, and needs a test.
    pub adopts: bool,
    pub round_trip: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Session,
    Wire,
    /// The gate keeps the frames until a test has chosen one of the other ways.
    Undecided,
}

/// What the gate asks of its driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Put this IP packet on the wire.
    Probe(Vec<u8>),
    /// Put the packets of this frame on the wire.
    Release(Vec<u8>),
    /// Send this frame through the session.
    Carry(Vec<u8>),
    /// Handle this datagram of the session, which has waited for its probe.
    Deliver(Flow, Vec<u8>),
    Tell(Flow, Verdict),
    Pin(Flow, Pin),
    /// So many routers lie between this host and an address.
    Routers(IpAddr, u8),
    /// The flow has failed its test.
    Unproven(Flow),
}

#[derive(Default)]
pub struct Gate {
    flows: BTreeMap<Flow, Entry>,
    /// When something may be due for a flow.
    timers: BTreeSet<(Mono, Flow)>,
    kept_bytes: usize,
    /// The probes of the present second, and when that has begun.
    probes: (u32, Mono),
    routers: BTreeMap<IpAddr, u8>,
    /// The flow of the last first fragment that has left. The others follow it at once.
    fragmented: Option<Flow>,
    reloaded_at: Option<Mono>,
    /// Whether the previous process has left no record of its connections, so that any unseen one may be carried already.
    lacks_record: bool,
    pub effects: Vec<Effect>,
}

struct Entry {
    way: Way,
    /// Whether the flow began on this host. Its packets are then no replies.
    is_own: bool,
    /// Whether a new process of the peer has asked for a probe. That gives the peer's datagrams no right to pass as replies.
    is_unknown_to_peer: bool,
    /// Whether the peer has said of a probe of the last test that it is missing.
    is_missed: bool,
    /// Whether the kernel may have [`Pin::Kept`] for the connection.
    is_kept: bool,
    /// Whether the kernel may have lost its record that the flow has begun on this host.
    is_unknown_to_kernel: bool,
    used_at: Mono,
    /// When a datagram has last left or got a reply, and when one of the peer's flow has last arrived or been answered.
    sent_at: Option<Mono>,
    received_at: Option<Mono>,
    /// Whether the wire has passed this host's probe, and no later test has failed. Only then do replies need none.
    has_passed: bool,
    /// This host's probe of a datagram flow.
    probe: Option<Box<[u8]>>,
    test: Option<Box<Test>>,
    /// When this host's last test began, and when one last succeeded.
    tested_at: Option<Mono>,
    passed_at: Option<Mono>,
    /// When the peer's probe last arrived, and with which hop limit.
    proof: Option<(Mono, u8)>,
    wire_mss: Option<clamping::WireMss>,
    waiting: Option<Box<arriving::Waiting>>,
    tcp: Tcp,
}

/// The part of an entry that only TCP uses.
#[derive(Default)]
struct Tcp {
    /// The sequence number of this host's SYN.
    opening: Option<u32>,
    /// That of the last SYN which has been answered through the session.
    answered: Option<u32>,
    has_answered: bool,
    is_open: bool,
    /// Whether the remote and the local end have finished.
    has_finished: [bool; 2],
    /// Whether the wire has passed a segment in mid-stream, from the peer and to it.
    has_passed: [bool; 2],
    moves_tried: u8,
    /// When the connection was last pinned to the wire.
    pinned_at: Option<Mono>,
    /// Whether the wire may have seen a part of the connection, and must therefore learn of its end.
    is_exposed: bool,
}

fn is_within(time: Option<Mono>, now: Mono, limit: Duration) -> bool {
    time.is_some_and(|time| now.saturating_since(time) < limit)
}

impl Tcp {
    fn follow(&mut self, flags: u8, is_leaving: bool) {
        // A peer can make up any number of segments, so they count only where this host has taken part.
        self.is_open |= is_leaving || self.has_answered;
        self.has_finished[usize::from(is_leaving)] |= flags & FIN != 0;
        if flags & RST != 0 {
            self.has_finished = [true; 2];
        }
    }

    fn is_closed(&self) -> bool {
        self.has_finished == [true; 2]
    }
}

impl Entry {
    fn new(now: Mono, way: Way) -> Self {
        Self {
            way,
            is_own: false,
            is_unknown_to_peer: false,
            is_missed: false,
            is_kept: false,
            is_unknown_to_kernel: false,
            used_at: now,
            sent_at: None,
            received_at: None,
            has_passed: false,
            probe: None,
            test: None,
            tested_at: None,
            passed_at: None,
            proof: None,
            wire_mss: None,
            waiting: None,
            tcp: Tcp::default(),
        }
    }

    fn kept_bytes(&self) -> usize {
        self.test.as_ref().map_or(0, |test| test.copies.bytes)
            + self.waiting.as_ref().map_or(0, |kept| kept.packets.bytes)
    }
}

/// Packets that wait for the result of a probe.
#[derive(Default)]
struct Kept {
    packets: Vec<Vec<u8>>,
    bytes: usize,
}

impl Kept {
    /// Keeps a packet if there is room. `total` counts the bytes of all flows.
    fn push(&mut self, packet: &[u8], total: &mut usize) {
        if self.bytes + packet.len() <= FLOW_KEPT_MAX_BYTES && *total + packet.len() <= KEPT_MAX_BYTES {
            self.bytes += packet.len();
            *total += packet.len();
            self.packets.push(packet.to_vec());
        }
    }

    fn take(self, total: &mut usize) -> Vec<Vec<u8>> {
        *total -= self.bytes;
        self.packets
    }
}

impl Gate {
    /// Returns the entry of a flow, and makes one with `way` if there is none. Returns `None` if there are too many.
    fn entry(flows: &mut BTreeMap<Flow, Entry>, now: Mono, flow: Flow, way: Way) -> Option<&mut Entry> {
        let entry = match flows.len() < FLOWS_MAX {
            true => flows.entry(flow).or_insert_with(|| Entry::new(now, way)),
            false => flows.get_mut(&flow)?,
        };
        entry.used_at = now;
        Some(entry)
    }

    /// Notes that this process has replaced another, which has been carrying `flows` if it has left a record of them.
    pub fn follow_reload(&mut self, now: Mono, flows: Option<&BTreeSet<Flow>>) {
        (self.reloaded_at, self.lacks_record) = (Some(now), flows.is_none());
        flows.into_iter().flatten().for_each(|flow| self.inherit(now, *flow));
    }

    /// Notes that another program has changed the table, which may have lost its sets.
    pub fn follow_damage(&mut self) {
        self.expose(|_| true);
        for (flow, entry) in &mut self.flows {
            entry.is_unknown_to_kernel = flow.protocol == UDP && entry.is_own;
        }
    }

    /// Goes on carrying a flow of the previous process of a reload, and lets its replies pass.
    fn inherit(&mut self, now: Mono, flow: Flow) {
        if let Some(entry) = Self::entry(&mut self.flows, now, flow, Way::Session) {
            (entry.is_own, entry.has_passed, entry.sent_at) = (true, true, Some(now));
            entry.tcp.is_open = flow.protocol == TCP;
            entry.is_kept = flow.protocol == TCP;
        }
    }

    /// Returns the way of a known flow, and whether a test that may change it is under way.
    pub fn way_of(&self, flow: Flow) -> Option<(Way, bool)> {
        self.flows.get(&flow).map(|entry| (entry.way, entry.test.is_some()))
    }

    /// Returns whether a flow is on the wire because its probes do not reach a peer that responds.
    pub fn is_blocked(&self, flow: Flow) -> bool {
        self.flows.get(&flow).is_some_and(|entry| entry.way == Way::Wire && entry.is_missed)
    }

    pub fn poll_timeout(&self) -> Option<Mono> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub fn handle_timeout(&mut self, now: Mono) {
        while self.poll_timeout().is_some_and(|at| at <= now)
            && let Some((_, flow)) = self.timers.pop_first()
        {
            self.continue_test(now, flow);
            self.continue_waiting(now, flow);
        }
    }

    /// Pins the carried connections that `is_unneeded` names, so that the kernel goes on capturing them.
    pub fn keep_connections(&mut self, is_unneeded: impl Fn(Flow) -> bool) {
        for (flow, entry) in &mut self.flows {
            if flow.protocol == TCP && entry.way == Way::Session && !entry.tcp.is_closed() && is_unneeded(*flow) {
                entry.is_kept = true;
                self.effects.push(Effect::Pin(*flow, Pin::Kept));
            }
        }
    }

    /// Forgets the flows that have ended, or have been idle for too long.
    pub fn expire(&mut self, now: Mono) {
        let idle_max = if self.flows.len() > FLOWS_MAX / 4 * 3 { CROWDED_IDLE_MAX } else { IDLE_MAX };
        self.flows.retain(|flow, entry| {
            let limit = match flow.protocol {
                TCP if entry.tcp.is_closed() => CLOSED_MAX,
                TCP if entry.tcp.is_open && entry.way == Way::Session => idle_max,
                TCP => UNOPENED_MAX,
                _ if idle_max == CROWDED_IDLE_MAX => CLOSED_MAX,
                _ => REPLIES_FOR,
            };
            let stays = now.saturating_since(entry.used_at) < limit;
            if !stays {
                self.kept_bytes -= entry.kept_bytes();
                self.effects
                    .extend((entry.is_kept && entry.tcp.is_closed()).then_some(Effect::Pin(*flow, Pin::Released)));
            }
            stays
        });
    }
}
