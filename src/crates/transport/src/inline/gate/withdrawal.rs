//! Makes the firewalls on the wire forget the probe of a SYN.
//!
//! A stateful one waits for the response to that SYN, and finds the connection's other segments invalid meanwhile.

use super::{Gate, Way, is_within};
use crate::inline::probe::withdrawal_of;
use arctic_core::{model::Mono, wire::inline::Flow};
use std::time::Duration;

/// How long a firewall may remember a SYN without a response. Linux does so for 120 s.
const SYN_REMEMBERED_FOR: Duration = Duration::from_secs(180);
const TOGETHER: Duration = Duration::from_millis(20);

impl Gate {
    /// Notes that this process has replaced another, whose connections may be young.
    pub fn follow_reload(&mut self, now: Mono) {
        self.reloaded_at = Some(now);
    }

    /// Withdraws a probe that has just arrived, before it is handled. One withdrawal serves all that arrive together, and NAT would
    /// let a second one through untranslated.
    pub fn withdraw_probe(&mut self, now: Mono, flow: Flow) {
        if is_within(self.flows.get(&flow).and_then(|entry| entry.proof).map(|(at, _)| at), now, TOGETHER) {
            return;
        }
        withdrawal_of(flow, 0).into_iter().for_each(|withdrawal| _ = self.send_probe(now, withdrawal));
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
