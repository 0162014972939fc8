//! Makes the stateful firewalls on the wire forget a connection of which they have seen only a part.
//!
//! After the probe of a SYN, such a firewall waits for the response, and finds the connection's other segments invalid meanwhile. After
//! a part of the middle, it waits for the end, and may refuse the next connection with the same ports for days.

use super::{Captured, Gate, Way, is_within};
use crate::inline::{
    probe::{Kind, Subject, closing_of, withdrawal_of},
    segment::FIN,
};
use arctic_core::{model::Mono, wire::inline::Flow};
use std::{net::IpAddr, time::Duration};

/// How long a firewall may remember a SYN without a response. Linux does so for 120 s.
const SYN_REMEMBERED_FOR: Duration = Duration::from_secs(180);

impl Gate {
    /// Withdraws all probes of a flow that have arrived so far. A later one has passed NAT after this, and needs its own withdrawal.
    pub fn withdraw_probe(&mut self, now: Mono, flow: Flow) {
        withdrawal_of(flow, 0).into_iter().for_each(|withdrawal| _ = self.send_probe(now, withdrawal));
    }

    /// Notes that the connections with the selected addresses may have taken the wire for a while.
    pub fn expose(&mut self, is_selected: impl Fn(IpAddr) -> bool) {
        let selected = self.flows.iter_mut().filter(|(flow, _)| is_selected(flow.remote.ip()));
        selected.for_each(|(_, entry)| entry.tcp.is_exposed = true);
    }

    /// Follows a leaving segment of a burst, whose way the gate does not choose.
    pub fn follow_held(&mut self, now: Mono, subject: Subject, captured: Captured<'_>) {
        let Subject::Own(flow, Kind::Segment(flags)) = subject else { return };
        let Some(entry) = self.flows.get_mut(&flow) else { return };
        // The burst decides whether a reset counts.
        entry.tcp.follow(flags & FIN, true);
        entry.used_at = now;
        self.close_on_wire(now, flow, captured);
    }

    /// Follows a FIN or a reset that has arrived in a burst's stream.
    pub fn follow_fed(&mut self, now: Mono, flow: Flow, flags: u8) {
        let Some(entry) = self.flows.get_mut(&flow) else { return };
        entry.tcp.follow(flags, false);
        entry.used_at = now;
    }

    /// Shows the wire the end of a carried connection, if this segment is its last and the wire has seen a part of it.
    pub(super) fn close_on_wire(&mut self, now: Mono, flow: Flow, last: Captured<'_>) {
        let Some(tcp) = self.flows.get_mut(&flow).map(|entry| &mut entry.tcp) else { return };
        if tcp.is_closed() && std::mem::take(&mut tcp.is_exposed) {
            closing_of(last.packet, last.header).into_iter().for_each(|probe| _ = self.send_probe(now, probe));
        }
    }

    /// Prepares the wire for the young connections that `is_selected` names. Both ends do so, because either
    /// agent may have failed.
    pub fn withdraw_probes(&mut self, now: Mono, is_selected: impl Fn(Flow) -> bool) {
        let mut withdrawals = vec![];
        for (flow, entry) in self.flows.iter().filter(|(flow, _)| is_selected(**flow)) {
            let probed_at =
                entry.tcp.opening.and(entry.tested_at).or(entry.proof.map(|(at, _)| at)).or(self.reloaded_at);
            let is_carried = entry.way == Way::Session && entry.tcp.is_open && !entry.tcp.is_closed();
            if is_carried && is_within(probed_at, now, SYN_REMEMBERED_FOR) {
                withdrawals.extend(withdrawal_of(*flow, entry.tcp.opening.unwrap_or(0)));
            }
        }
        withdrawals.into_iter().for_each(|withdrawal| _ = self.send_probe(now, withdrawal));
    }
}
