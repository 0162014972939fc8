//! The sender's side of the gate, which tests each flow with probes and chooses its way.

use super::{Effect, Entry, Gate, Kept, Outlook, PROOF_LASTS, REPLIES_FOR, Standing, Tcp, Way, is_within};
use crate::{
    inline::{
        probe::{Kind, Subject, probe_of},
        segment::RST,
    },
    iptun::packet::{Header, Part},
};
use arctic_core::{
    model::Mono,
    wire::{
        inline::{Flow, Pin, Verdict},
        ip::TCP,
    },
};
use std::time::Duration;

/// The most probes of a second. A flow that gets none stays on the wire.
const PROBES_PER_SECOND: u32 = 10_000;
/// A test fails when the peer has missed this many repeated probes. They follow each other closely, so that it takes only two RTTs.
const REFUSALS_MAX: u8 = 5;
const TRY_INTERVAL: Duration = Duration::from_millis(40);
/// Further probes have this pause besides an RTT, because a verdict is lost, or the peer's agent is being reloaded.
const SLOW_TRY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a test waits for its verdicts, besides two RTTs.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A datagram flow is tested again after this time.
const RENEW_AFTER: Duration = Duration::from_secs(30);
/// The first pause between two tests of an open connection that should move to the wire. Each further one is twice as long.
const MOVE_PAUSE_MIN: Duration = Duration::from_secs(1);
const MOVE_DOUBLINGS_MAX: u8 = 7;

pub(super) struct Test {
    probe: Vec<u8>,
    repeats: u8,
    refusals: u8,
    refused_at: Option<Mono>,
    due_at: Mono,
    ends_at: Mono,
    round_trip: Duration,
    /// The frames that take the wire if the test fails. The peer drops those that have entered the session.
    pub copies: Kept,
}

/// A packet that leaves this host.
#[derive(Clone, Copy)]
pub struct Captured<'a> {
    /// The packet with the header of its offloads.
    pub frame: &'a [u8],
    pub packet: &'a [u8],
    pub header: &'a Header,
}

impl Gate {
    /// Chooses the way of a packet.
    pub fn handle_leaving(&mut self, now: Mono, subject: Subject, captured: Captured<'_>, outlook: Outlook) -> Way {
        let (flow, way) = match subject {
            _ if outlook.standing == Standing::Unavailable => return Way::Wire,
            Subject::Unfit => return Way::Wire,
            Subject::Error(flow) => {
                let is_carried = self.flows.get(&flow).is_none_or(|entry| entry.way == Way::Session);
                return if is_carried { Way::Session } else { Way::Wire };
            }
            Subject::LaterFragment => {
                let Some(entry) = self.fragmented.and_then(|flow| self.flows.get(&flow)) else { return Way::Wire };
                (self.fragmented, entry.way)
            }
            Subject::Own(flow, kind) => {
                let way = match kind {
                    Kind::Opening(seq) => self.open(now, flow, seq, captured, outlook),
                    Kind::Answering(_) => self.answer(now, flow),
                    Kind::Segment(flags) => return self.send_segment(now, flow, flags, captured, outlook),
                    Kind::Datagram => self.send_datagram(now, flow, captured, outlook),
                };
                if captured.header.part == Part::First {
                    self.fragmented = (way == Way::Session).then_some(flow);
                }
                (Some(flow), way)
            }
        };

        if way == Way::Session
            && let Some(entry) = flow.and_then(|flow| self.flows.get_mut(&flow))
            && !is_within(entry.passed_at, now, PROOF_LASTS - SILENCE_MAX)
            && let Some(test) = &mut entry.test
        {
            test.copies.push(captured.frame, &mut self.kept_bytes);
        }
        way
    }

    /// Notes a packet that is carried to a peer without probes, so that its flow stays carried when that peer is upgraded.
    pub fn follow_exempt(&mut self, now: Mono, subject: Subject) {
        let Subject::Own(flow, kind) = subject else { return };
        let Some(entry) = Self::entry(&mut self.flows, now, flow, Way::Session) else { return };
        entry.way = Way::Session;
        match kind {
            Kind::Opening(_) | Kind::Answering(_) => entry.tcp = Tcp::default(),
            Kind::Segment(flags) => entry.tcp.follow(flags, true),
            Kind::Datagram => {}
        }
    }

    fn open(&mut self, now: Mono, flow: Flow, seq: u32, captured: Captured<'_>, outlook: Outlook) -> Way {
        let Some(entry) = Self::entry(&mut self.flows, now, flow, Way::Wire) else { return Way::Wire };
        // A repeated SYN may have crossed its response. A new test would then find none, and blame the wire.
        let is_repeated = entry.tcp.opening == Some(seq) && (entry.test.is_some() || entry.way == Way::Wire);
        if entry.way != Way::Undecided && (is_repeated || entry.tcp.answered == Some(seq)) {
            return entry.way;
        }

        Self::end_test(entry, &mut self.kept_bytes);
        entry.tcp = Tcp { opening: Some(seq), ..Tcp::default() };
        (entry.is_own, entry.passed_at) = (true, None);
        let is_tested = outlook.standing == Standing::Carried
            && self.begin_test(now, flow, probe_of(captured.packet, captured.header), outlook.round_trip);
        self.set_way(flow, if is_tested { Way::Session } else { Way::Wire })
    }

    /// A SYN-ACK takes the way by which its SYN has come.
    fn answer(&mut self, now: Mono, flow: Flow) -> Way {
        let Some(entry) = Self::entry(&mut self.flows, now, flow, Way::Wire) else { return Way::Wire };
        if entry.tcp.is_closed() || entry.way == Way::Undecided {
            Self::end_test(entry, &mut self.kept_bytes);
            (entry.way, entry.tcp) = (Way::Wire, Tcp::default());
        }
        entry.tcp.has_answered = true;
        entry.way
    }

    fn send_segment(&mut self, now: Mono, flow: Flow, flags: u8, captured: Captured<'_>, outlook: Outlook) -> Way {
        let unseen = match outlook.standing {
            Standing::Carried if outlook.adopts || self.lacks_record => Way::Session,
            Standing::Carried => Way::Undecided,
            _ => Way::Wire,
        };
        // Without a record, the previous process has probably carried it. A reset may answer a stray segment.
        let is_adopted = !self.flows.contains_key(&flow) && !self.lacks_record && flags & RST == 0;
        let Some(entry) = Self::entry(&mut self.flows, now, flow, unseen) else {
            return if unseen == Way::Session { Way::Session } else { Way::Wire };
        };
        entry.tcp.is_exposed |= is_adopted;
        if entry.way == Way::Undecided {
            entry.tcp.follow(flags, true);
            return self.test_unseen(now, flow, captured, outlook);
        }

        // The peer has not answered the SYN, so somebody else has answered its probe.
        if Self::end_test(entry, &mut self.kept_bytes).is_some() {
            entry.way = Way::Wire;
            self.effects.push(Effect::Unproven(flow));
        }
        entry.tcp.follow(flags, true);

        if entry.way == Way::Wire {
            Self::keep_on_wire(now, entry, flow, &mut self.effects);
            return Way::Wire;
        }
        if outlook.standing == Standing::Carried || entry.tcp.is_closed() {
            (entry.tcp.has_passed, entry.tcp.moves_tried) = ([false; 2], 0);
            self.close_on_wire(now, flow, captured);
            return Way::Session;
        }

        let pause = MOVE_PAUSE_MIN * (1 << entry.tcp.moves_tried.min(MOVE_DOUBLINGS_MAX));
        if entry.tcp.moves_tried == 0 || !is_within(entry.tested_at, now, pause) {
            (entry.tested_at, entry.tcp.moves_tried) = (Some(now), entry.tcp.moves_tried.saturating_add(1));
            entry.tcp.is_exposed = true;
            self.send_probe(now, probe_of(captured.packet, captured.header));
        }
        Way::Session
    }

    /// Tells the kernel and the peer that a connection is on the wire, because one of its segments has reached the gate.
    pub(super) fn keep_on_wire(now: Mono, entry: &mut Entry, flow: Flow, effects: &mut Vec<Effect>) {
        if entry.tcp.has_finished == [false; 2] && !is_within(entry.tcp.pinned_at, now, SLOW_TRY_INTERVAL) {
            entry.tcp.pinned_at = Some(now);
            effects.extend([Effect::Pin(flow, Pin::Wire), Effect::Tell(flow, Verdict::OnWire)]);
        }
    }

    /// Keeps the segments of a connection until its probe shows whose it is. The peer's kernel would reset another machine's.
    fn test_unseen(&mut self, now: Mono, flow: Flow, captured: Captured<'_>, outlook: Outlook) -> Way {
        if self.flows[&flow].test.is_none() {
            self.begin_test(now, flow, probe_of(captured.packet, captured.header), outlook.round_trip);
        }
        let Some(test) = self.flows.get_mut(&flow).and_then(|entry| entry.test.as_mut()) else {
            return self.set_way(flow, Way::Wire);
        };
        test.copies.push(captured.frame, &mut self.kept_bytes);
        Way::Undecided
    }

    /// Ends the test of a connection that has turned out to be the peer's.
    pub(super) fn accept_connection(entry: &mut Entry, kept_bytes: &mut usize, effects: &mut Vec<Effect>) {
        let frames = Self::end_test(entry, kept_bytes).unwrap_or_default();
        if entry.way == Way::Undecided {
            entry.way = Way::Session;
            effects.extend(frames.into_iter().map(Effect::Carry));
        }
    }

    /// Returns whether a leaving datagram would count as the first of a flow that begins on this host.
    pub fn would_begin(&self, now: Mono, flow: Flow) -> bool {
        self.flows.get(&flow).is_none_or(|entry| !entry.is_own && !is_within(entry.received_at, now, REPLIES_FOR))
    }

    /// Leaves the replies to a flow on the wire, by which it has come. Their probes might reach a program on another machine
    /// behind the peer's NAT. If the flow is the peer's after all, that sends a probe, and both directions are carried.
    pub fn answer_on_wire(&mut self, now: Mono, flow: Flow) {
        let Some(entry) = Self::entry(&mut self.flows, now, flow, Way::Wire) else { return };
        (entry.way, entry.received_at) = (Way::Wire, Some(now));
        self.effects.push(Effect::Tell(flow, Verdict::Unknown));
    }

    fn send_datagram(&mut self, now: Mono, flow: Flow, captured: Captured<'_>, outlook: Outlook) -> Way {
        if outlook.standing != Standing::Carried {
            return Way::Wire;
        }
        let Some(entry) = Self::entry(&mut self.flows, now, flow, Way::Session) else { return Way::Wire };
        // The kernel may have taken a late reply for another machine's request, which would mislead the next process.
        if entry.passed_at.is_some() && std::mem::take(&mut entry.is_unknown_to_kernel) {
            self.effects.push(Effect::Pin(flow, Pin::Begun));
        }
        entry.sent_at = Some(now);
        let probe = entry.probe.get_or_insert_with(|| probe_of(captured.packet, captured.header).into());

        // As in conntrack, a flow keeps its direction until both ends have been silent.
        match is_within(entry.received_at, now, REPLIES_FOR) {
            true => entry.received_at = Some(now),
            false => entry.is_own = true,
        }
        if !(entry.is_own || entry.is_unknown_to_peer)
            || entry.test.is_some()
            || is_within(entry.tested_at, now, RENEW_AFTER)
        {
            return entry.way;
        }
        let (probe, way) = (probe.to_vec(), entry.way);
        if self.begin_test(now, flow, probe, outlook.round_trip) { way } else { self.set_way(flow, Way::Wire) }
    }

    fn set_way(&mut self, flow: Flow, way: Way) -> Way {
        self.flows.entry(flow).and_modify(|entry| entry.way = way);
        way
    }

    /// Returns whether the rate of the probes allows this one.
    pub(super) fn send_probe(&mut self, now: Mono, probe: Vec<u8>) -> bool {
        if now.saturating_since(self.probes.1) >= Duration::from_secs(1) {
            self.probes = (0, now);
        }
        let is_allowed = self.probes.0 < PROBES_PER_SECOND;
        self.probes.0 += u32::from(is_allowed);
        self.effects.extend(is_allowed.then_some(Effect::Probe(probe)));
        is_allowed
    }

    fn begin_test(&mut self, now: Mono, flow: Flow, probe: Vec<u8>, round_trip: Duration) -> bool {
        if !self.send_probe(now, probe.clone()) {
            self.effects.push(Effect::Unproven(flow));
            return false;
        }
        let Some(entry) = self.flows.get_mut(&flow) else { return false };

        let due_at = now + round_trip + round_trip / 4 + TRY_INTERVAL;
        // A flow that is on the wire loses nothing by a lost probe, so it gets only one.
        let is_on_wire = entry.way == Way::Wire && flow.protocol != TCP;
        let ends_at = if is_on_wire { due_at } else { now + 2 * round_trip + SILENCE_MAX };
        let copies = Kept::default();
        entry.test = Some(Box::new(Test {
            probe,
            repeats: 0,
            refusals: 0,
            refused_at: None,
            due_at,
            ends_at,
            round_trip,
            copies,
        }));
        (entry.tested_at, entry.is_missed) = (Some(now), false);
        self.timers.insert((due_at, flow));
        true
    }

    /// Returns the copies of the test that was under way.
    pub(super) fn end_test(entry: &mut Entry, kept_bytes: &mut usize) -> Option<Vec<Vec<u8>>> {
        entry.test.take().map(|test| test.copies.take(kept_bytes))
    }

    pub(super) fn continue_test(&mut self, now: Mono, flow: Flow) {
        let test = self.flows.get_mut(&flow).and_then(|entry| entry.test.as_mut());
        let Some(test) = test.filter(|test| test.due_at <= now) else { return };
        if now >= test.ends_at {
            return self.fail(flow);
        }

        test.repeats = test.repeats.saturating_add(1);
        test.due_at =
            now + if test.repeats < REFUSALS_MAX { TRY_INTERVAL } else { test.round_trip + SLOW_TRY_INTERVAL };
        self.timers.insert((test.due_at, flow));
        let probe = test.probe.clone();
        self.send_probe(now, probe);
        self.effects.push(Effect::Tell(flow, Verdict::Wanted));
    }

    fn fail(&mut self, flow: Flow) {
        let Some(entry) = self.flows.get_mut(&flow) else { return };
        let Some(copies) = Self::end_test(entry, &mut self.kept_bytes) else { return };
        (entry.way, entry.passed_at, entry.has_passed) = (Way::Wire, None, false);
        self.effects.extend(copies.into_iter().map(Effect::Release));
        self.effects.push(Effect::Unproven(flow));
    }

    /// Gives the wire the flows that are being tested with the addresses that `is_lost` names, until those return.
    pub fn abandon_tests(&mut self, is_lost: impl Fn(std::net::IpAddr) -> bool) {
        let tested = Vec::from_iter(self.timers.iter().map(|(_, flow)| *flow).filter(|flow| is_lost(flow.remote.ip())));
        for flow in tested {
            self.fail(flow);
            // The wire has not refused it, so it is tested again as soon as the address returns.
            if flow.protocol != TCP
                && let Some(entry) = self.flows.get_mut(&flow)
            {
                (entry.way, entry.tested_at) = (Way::Session, None);
            }
        }

        // Without its entry, such a connection is treated like any other that begins during the outage.
        self.flows.retain(|flow, entry| {
            let is_untested = flow.protocol == TCP && entry.way == Way::Wire && !entry.tcp.is_open && !entry.is_missed;
            let is_forgotten = is_untested && is_lost(flow.remote.ip());
            if is_forgotten {
                self.kept_bytes -= entry.kept_bytes();
            }
            !is_forgotten
        });
    }

    /// Handles what the peer says about a flow. `round_trip` is that of the session.
    pub fn handle_verdict(&mut self, now: Mono, flow: Flow, verdict: Verdict, round_trip: Duration) {
        if verdict == Verdict::Wanted {
            return self.give_verdict(now, flow);
        }
        let Some(entry) = self.flows.get_mut(&flow) else { return };
        match verdict {
            Verdict::Passed { routers } => {
                self.routers.insert(flow.remote.ip(), routers);
                self.effects.push(Effect::Routers(flow.remote.ip(), routers));
                if entry.test.is_some() {
                    Self::accept_connection(entry, &mut self.kept_bytes, &mut self.effects);
                    (entry.way, entry.passed_at, entry.has_passed) = (Way::Session, Some(now), true);
                    self.deliver_replies(now, flow);
                }
            }
            Verdict::PassedInMidStream if entry.way == Way::Undecided => {
                Self::accept_connection(entry, &mut self.kept_bytes, &mut self.effects);
            }
            Verdict::PassedInMidStream if entry.tcp.moves_tried > 0 => {
                entry.tcp.has_passed[1] = true;
                Self::move_if_shown(entry, flow, &mut self.effects);
            }
            Verdict::Missing => {
                // Questions that have waited for a new session get their verdicts all at once, which count as one.
                let test = entry.test.as_mut().filter(|test| !is_within(test.refused_at, now, TRY_INTERVAL / 4));
                let Some(test) = test else { return };
                (test.refusals, test.refused_at) = (test.refusals + 1, Some(now));
                entry.is_missed = true;
                if test.refusals >= REFUSALS_MAX {
                    self.fail(flow);
                }
            }
            Verdict::Unknown if entry.test.is_none() && (entry.way == Way::Session || !entry.is_own) => {
                let Some(probe) = entry.probe.as_deref().map(<[u8]>::to_vec) else { return };
                (entry.is_unknown_to_peer, entry.passed_at) = (true, None);
                self.begin_test(now, flow, probe, round_trip);
            }
            Verdict::OnWire if entry.way == Way::Undecided => self.fail(flow),
            Verdict::OnWire if flow.protocol == TCP && entry.way == Way::Session => {
                entry.way = Way::Wire;
                self.effects.push(Effect::Pin(flow, Pin::Wire));
            }
            _ => {}
        }
    }

    /// A firewall that sees only one direction would soon find it invalid, so both must have passed.
    pub(super) fn move_if_shown(entry: &mut Entry, flow: Flow, effects: &mut Vec<Effect>) {
        if entry.tcp.has_passed == [true; 2] && entry.way == Way::Session {
            entry.way = Way::Wire;
            effects.push(Effect::Pin(flow, Pin::Wire));
        }
    }
}
