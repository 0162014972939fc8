//! The receiver's side of the gate. It trusts the peer's agent in nothing that would open a flow.

use super::{Effect, Entry, Gate, Kept, PROOF_LASTS, REPLIES_FOR, Tcp, Way, is_within};
use crate::inline::{
    probe::{Kind, Subject},
    segment::RST,
};
use arctic_core::{
    model::Mono,
    wire::{
        inline::{Flow, Pin, Verdict},
        ip::TCP,
    },
};
use std::time::Duration;

/// How long the probe of a SYN lets the same SYN pass.
const OPENING_PROOF_LASTS: Duration = Duration::from_secs(10);
/// The sender hears after this time that its datagrams have no proof, which a new process of this host lacks.
const UNKNOWN_AFTER: Duration = Duration::from_millis(50);
/// It hears that again at this interval, in case the message is lost.
const UNKNOWN_INTERVAL: Duration = Duration::from_millis(250);
/// Nobody receives the probes during a reload, so a new process refuses none for this time.
const PROBES_LOST_FOR: Duration = Duration::from_secs(2);
const WAITING_MAX: Duration = Duration::from_secs(4);

pub(super) struct Waiting {
    pub packets: Kept,
    since: Mono,
    /// The hop limit with which the first packet has left its sender.
    hop_limit: u8,
    tells_at: Mono,
}

impl Entry {
    fn expects_replies(&self, now: Mono) -> bool {
        self.is_own && self.has_passed && self.way == Way::Session && is_within(self.sent_at, now, REPLIES_FOR)
    }

    fn is_proven(&self, now: Mono, flow: Flow) -> bool {
        let lasts = if flow.protocol == TCP { OPENING_PROOF_LASTS } else { PROOF_LASTS };
        is_within(self.proof.map(|(at, _)| at), now, lasts)
    }
}

impl Gate {
    /// Returns whether a packet of the session may be delivered now. If it only lacks its probe so far, `datagram` is kept.
    ///
    /// Only a SYN can open a connection, so the other segments need no entry, which a new process would lack.
    /// `is_unneeded` has the same meaning as in [`Gate::keep_connections`].
    pub fn handle_arriving(
        &mut self,
        now: Mono,
        subject: Subject,
        hop_limit: u8,
        datagram: &[u8],
        is_unneeded: impl FnOnce(Flow) -> bool,
    ) -> bool {
        let (flow, kind) = match subject {
            Subject::Own(flow, kind) => (flow, kind),
            Subject::Error(_) | Subject::LaterFragment => return true,
            Subject::Unfit => return false,
        };
        let needs_proof = matches!(kind, Kind::Opening(_) | Kind::Datagram);
        let unseen = if matches!(kind, Kind::Opening(_)) { Way::Wire } else { Way::Session };
        // The peer has adopted a connection, which the kernel here may still pin to the wire.
        let is_adopted = matches!(kind, Kind::Segment(flags) if flags & RST == 0) && !self.flows.contains_key(&flow);
        let is_kept = is_adopted && is_unneeded(flow);
        self.effects.extend(is_adopted.then_some(Effect::Pin(flow, if is_kept { Pin::Kept } else { Pin::Released })));
        let Some(entry) = Self::entry(&mut self.flows, now, flow, unseen) else { return !needs_proof };
        entry.is_kept |= is_kept;

        if !needs_proof {
            Self::accept_connection(entry, &mut self.kept_bytes, &mut self.effects);
            match kind {
                Kind::Segment(flags) => entry.tcp.follow(flags, false),
                Kind::Answering(opening) => {
                    entry.tcp.answered = Some(opening);
                    // The peer names the number of routers only when it changes, so a new process must ask for it.
                    let lacks_routers = !self.routers.contains_key(&flow.remote.ip());
                    self.effects.extend(lacks_routers.then_some(Effect::Tell(flow, Verdict::Wanted)));
                }
                Kind::Opening(_) | Kind::Datagram => {}
            }
            if entry.way == Way::Wire && entry.tcp.is_open {
                Self::keep_on_wire(now, entry, flow, &mut self.effects);
            }
            return true;
        }
        if kind == Kind::Datagram && entry.expects_replies(now) {
            entry.sent_at = Some(now);
            return true;
        }
        if entry.is_proven(now, flow) {
            self.admit(now, flow, hop_limit);
            return true;
        }

        let waiting = entry.waiting.get_or_insert_with(|| {
            self.timers.insert((now + UNKNOWN_AFTER, flow));
            Box::new(Waiting { packets: Kept::default(), since: now, hop_limit, tells_at: now + UNKNOWN_AFTER })
        });
        waiting.packets.push(datagram, &mut self.kept_bytes);
        false
    }

    /// Notes that a proven flow's packet is delivered. The first one after its probe shows how many routers lie on the way.
    fn admit(&mut self, now: Mono, flow: Flow, hop_limit: u8) {
        let Some(entry) = self.flows.get_mut(&flow) else { return };
        let is_first = entry.proof.is_some_and(|(at, _)| entry.received_at.is_none_or(|last| last < at));
        entry.received_at = Some(now);
        if !entry.is_own || flow.protocol == TCP {
            entry.way = Way::Session;
        }
        if flow.protocol == TCP {
            entry.tcp = Tcp { opening: entry.tcp.opening, ..Tcp::default() };
        }

        let Some(routers) = entry.proof.filter(|_| is_first).map(|(_, left)| hop_limit.saturating_sub(left)) else {
            return;
        };
        if self.routers.insert(flow.remote.ip(), routers) != Some(routers) {
            self.effects
                .extend([Effect::Routers(flow.remote.ip(), routers), Effect::Tell(flow, Verdict::Passed { routers })]);
        }
    }

    /// Handles a probe that has arrived by the wire.
    pub fn handle_probe(&mut self, now: Mono, subject: Subject, hop_limit: u8) {
        let Subject::Own(flow, kind) = subject else { return };
        // A withdrawal is meant only for the firewalls on its way.
        if matches!(kind, Kind::Segment(flags) if flags & RST != 0) {
            return;
        }
        if matches!(kind, Kind::Answering(_) | Kind::Segment(_)) {
            if let Some(entry) = self.flows.get_mut(&flow) {
                entry.tcp.has_passed[0] = true;
                Self::move_if_shown(entry, flow, &mut self.effects);
            }
            return self.effects.push(Effect::Tell(flow, Verdict::PassedInMidStream));
        }

        let unseen = if flow.protocol == TCP { Way::Wire } else { Way::Session };
        let Some(entry) = Self::entry(&mut self.flows, now, flow, unseen) else { return };
        entry.proof = Some((now, hop_limit));
        if let Some(waiting) = entry.waiting.take() {
            self.admit(now, flow, waiting.hop_limit);
            let packets = waiting.packets.take(&mut self.kept_bytes);
            self.effects.extend(packets.into_iter().map(|datagram| Effect::Deliver(flow, datagram)));
        }
        // The response to a SYN says enough.
        if flow.protocol != TCP {
            self.give_verdict(now, flow);
        }
    }

    /// Delivers the replies that have overtaken the verdict on their flow.
    pub(super) fn deliver_replies(&mut self, now: Mono, flow: Flow) {
        let entry = self.flows.get_mut(&flow).filter(|entry| flow.protocol != TCP && entry.expects_replies(now));
        let Some(waiting) = entry.and_then(|entry| entry.waiting.take()) else { return };
        let packets = waiting.packets.take(&mut self.kept_bytes);
        self.effects.extend(packets.into_iter().map(|datagram| Effect::Deliver(flow, datagram)));
    }

    pub(super) fn give_verdict(&mut self, now: Mono, flow: Flow) {
        // An older proof belongs to an earlier test.
        let proof = self.flows.get(&flow).and_then(|entry| entry.proof);
        let has_passed = is_within(proof.map(|(at, _)| at), now, OPENING_PROOF_LASTS);
        if !has_passed && is_within(self.reloaded_at, now, PROBES_LOST_FOR) {
            return;
        }
        let routers = self.routers.get(&flow.remote.ip()).copied().unwrap_or(0);
        self.effects.push(Effect::Tell(flow, if has_passed { Verdict::Passed { routers } } else { Verdict::Missing }));
    }

    pub(super) fn continue_waiting(&mut self, now: Mono, flow: Flow) {
        let Some(entry) = self.flows.get_mut(&flow) else { return };
        if let Some(overdue) = entry.waiting.take_if(|waiting| now >= waiting.since + WAITING_MAX) {
            overdue.packets.take(&mut self.kept_bytes);
        }

        let Some(waiting) = entry.waiting.as_mut().filter(|waiting| now >= waiting.tells_at) else { return };
        waiting.tells_at = now + UNKNOWN_INTERVAL;
        self.timers.insert((waiting.tells_at, flow));
        // The datagrams may be replies, which this host's own test is about to admit.
        let may_be_replies = entry.is_own && entry.test.is_some();
        self.effects.extend((flow.protocol != TCP && !may_be_replies).then_some(Effect::Tell(flow, Verdict::Unknown)));
    }
}
