//! Decides how each packet travels, from its flow's behaviour and its class.

use super::{
    BRIEF_WAIT, DELAY_MAX, Datagrams, WAIT_MAX,
    behaviour::{Kind, Order, Sending, Verdict},
    exchanges::{exchange_of, is_rtp, is_tcp, is_wireguard, plain_size},
    flows::{self, FlowKey, Marks},
};
use crate::{
    iptun::packet::{Header, Part, tos_of},
    multiplexer::{space::Spaces, uplink_load::Direction},
};
use arctic_core::model::{Mono, TrafficClass};
use std::time::Duration;

/// The most pieces that a call inside WireGuard may overtake. Older kernels have a replay window of 2,048 packets.
const OVERTAKEN_MAX: usize = 1500;
/// A datagram may wait this much longer than `WAIT_MAX` for the session's first path.
const FIRST_PATH_WAIT: Duration = Duration::from_secs(2);
/// The RTT by which a flow is judged while it has no path.
const UNKNOWN_RTT: Duration = Duration::from_secs(1);

/// A packet as its sender hands it over.
#[derive(Clone, Copy)]
pub(super) struct Offer<'a> {
    pub packet: &'a [u8],
    pub header: Option<&'a Header>,
    pub flow: u64,
    pub avoids_metered: bool,
    pub class: TrafficClass,
}

#[derive(Clone, Copy)]
pub(super) struct Handling {
    pub key: FlowKey,
    pub class: TrafficClass,
    pub kind: Kind,
    pub marks: Marks,
    /// Whether the packet shows that the path needs short queues.
    pub has_call: bool,
}

impl Datagrams {
    /// Later fragments follow the first, because they have no ports, and a short one would look like speech.
    pub(super) fn classify(&mut self, now: Mono, spaces: &Spaces, offer: Offer<'_>) -> Handling {
        let fragment = offer.header.and_then(|header| Some((header.datagram_id(offer.packet)?, header.part)));
        if let Some((_, first)) = self.fragmented.filter(|(id, _)| fragment == Some((*id, Part::Later))) {
            return first;
        }
        let handling = self.judge(now, spaces, offer);
        if let Some((id, Part::First)) = fragment {
            self.fragmented = Some((id, handling));
        }
        handling
    }

    fn judge(&mut self, now: Mono, spaces: &Spaces, offer: Offer<'_>) -> Handling {
        let Offer { packet, header, flow: id, avoids_metered, class } = offer;
        let known = self.flows.all.get(&flows::key(id, avoids_metered));
        let space = known.and_then(|flow| spaces.get(flow.path?)).or_else(|| spaces.first_choice(avoids_metered));
        let sending = Sending {
            bytes: plain_size(packet, header),
            rtt: space.map_or(UNKNOWN_RTT, |space| space.congestion.rtt.min()),
            has_backlog: known.is_some_and(|flow| flow.waited(now) > BRIEF_WAIT)
                || space.is_some_and(|space| space.datagram_queue.load.has_queue),
            is_tcp: is_tcp(packet, header),
            allows_overtaking: is_wireguard(packet, header),
        };
        let exchange = exchange_of(packet, header);
        let behaviour = self.exchanges.entry(now, exchange);
        let mut verdict = behaviour.on_sent(now, sending);
        let overtakes = verdict.overtakes && self.sequences.span() <= OVERTAKEN_MAX;
        let id = if overtakes { !id } else { id };
        if overtakes {
            (verdict.kind, verdict.order) = (Kind::Call, None);
        }
        let is_busy = verdict.kind != Kind::Messages;
        // Keep a packet with a DSCP in its flow's order. In IPsec, overtaking would push a download out of the replay window.
        let is_urgent = class == TrafficClass::Realtime && !(tos_of(packet) >> 2 != 0 && self.sequences.has(id));
        verdict.kind = match (class, verdict.kind) {
            (TrafficClass::Realtime, Kind::Messages) => Kind::Call,
            (TrafficClass::Realtime, Kind::New | Kind::Download | Kind::Mixed) if is_urgent => Kind::Stream,
            (TrafficClass::Background, Kind::Messages | Kind::Call) => Kind::Stream,
            (_, kind) => kind,
        };
        let is_light = known.is_none_or(|flow| flow.allowance.is_left(now));
        verdict.order.take_if(|_| is_urgent || (verdict.kind == Kind::Call && is_light));
        if !overtakes {
            behaviour.on_treated(now, verdict.kind);
        }
        let is_steady = (behaviour.is_steady(now) || overtakes)
            && class != TrafficClass::Background
            && verdict.kind != Kind::Download;
        let wait = match space.filter(|space| space.timeouts == 0) {
            Some(_) if is_steady => 2 * DELAY_MAX,
            // The packet would be stale when the outage ends.
            None if is_steady => BRIEF_WAIT,
            _ if spaces.all.iter().any(|space| space.is_measured) => WAIT_MAX,
            _ => WAIT_MAX + FIRST_PATH_WAIT,
        };
        // A real-time DSCP counts as a call only in a busy flow, so that occasional packets like NTP's do not slow transfers.
        let has_call = match class {
            TrafficClass::Realtime => is_busy,
            TrafficClass::Normal => verdict.has_call(behaviour.is_media(Direction::Out, is_rtp(packet, header))),
            TrafficClass::Background => false,
        };
        let ordered_in = self.order_for(id, verdict).map(|order| (id, order));
        let marks = Marks { exchange, ordered_in, expires: now + wait };
        Handling { key: flows::key(id, avoids_metered), class, kind: verdict.kind, marks, has_call }
    }

    /// Returns the order that a packet gets, as far as the memory allows.
    fn order_for(&self, flow: u64, verdict: Verdict) -> Option<Order> {
        verdict.order.filter(|_| !self.inbox.resequencer.is_short && self.sequences.admits(flow))
    }
}
