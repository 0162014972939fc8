//! Decides which of the drops that gauges and probes have shown are reported (operations.md §4).
//!
//! A drop on one of the proxy's detours is always reported, because a plain tunnel would not have it. Any other drop may be what
//! the operator wants, so it is reported only while nothing of its kind has passed under the present rules.

use arctic_host::kernel::{Blockage, Gauge, GaugeReading, Leg};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

pub(crate) const REPORTED_FOR: Duration = Duration::from_secs(300);

/// What has passed and what has been dropped since another program last changed its rules.
#[derive(Default)]
pub(crate) struct DropLedger {
    last_reading: Option<(GaugeReading, Instant)>,
    pub(super) last_change: Option<RuleChange>,
    tallies: BTreeMap<Gauge, Tally>,
    /// The latest dropped probe of each leg and protocol.
    probes: BTreeMap<(Leg, u8), DroppedProbe>,
}

/// The times of the two readings between which another program has changed its rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RuleChange {
    pub earliest: Instant,
    pub latest: Instant,
}

#[derive(Default)]
struct Tally {
    last_pass: Option<Instant>,
    last_drop: Option<Instant>,
}

#[derive(Clone)]
pub(super) struct DroppedProbe {
    pub protocol: u8,
    pub blockage: Blockage,
    pub at: Instant,
}

impl Tally {
    fn is_blocked(&self, now: Instant) -> bool {
        self.last_pass.is_none() && self.last_drop.is_some_and(|at| now - at < REPORTED_FOR)
    }
}

impl DropLedger {
    /// Records a reading. The first one is only a baseline, because the counters may be older than this process.
    pub(super) fn record(&mut self, reading: GaugeReading, now: Instant) {
        let Some((earlier, read_at)) = self.last_reading.replace((reading.clone(), now)) else { return };
        let has_new_rules = earlier.firewall_version != reading.firewall_version;
        if has_new_rules {
            self.last_change = Some(RuleChange { earliest: read_at, latest: now });
            self.probes.clear();
        }

        for gauge in Gauge::all() {
            let tally = self.tallies.entry(gauge).or_default();
            let [has_entered, has_left] = gauge.has_counted(&earlier.counts, &reading.counts);
            if has_new_rules {
                // What has passed may have done so under the old rules. Likewise, drops that went on until the change are put
                // down to the old rules, which it was probably meant to fix.
                let is_new_drop = has_entered && !has_left && !tally.is_blocked(now);
                *tally = Tally { last_pass: None, last_drop: is_new_drop.then_some(now) };
            } else if has_left {
                tally.last_pass = Some(now);
            } else if has_entered {
                tally.last_drop = Some(now);
            }
        }
    }

    pub(super) fn record_probe(&mut self, probe: DroppedProbe) {
        self.probes.insert((probe.blockage.leg, probe.protocol), probe);
    }

    /// Returns the gauges that packets have entered lately, and that none has left.
    pub(super) fn blocked_gauges(&self, now: Instant) -> Vec<Gauge> {
        self.tallies.iter().filter(|(_, tally)| tally.is_blocked(now)).map(|(gauge, _)| *gauge).collect()
    }

    pub(super) fn dropped_probes(&self, now: Instant) -> Vec<DroppedProbe> {
        let is_reported = |probe: &&DroppedProbe| now - probe.at < REPORTED_FOR && !self.looks_deliberate(probe);
        self.probes.values().filter(is_reported).cloned().collect()
    }

    fn looks_deliberate(&self, probe: &DroppedProbe) -> bool {
        let leg = probe.blockage.leg;
        let last_pass = self.tallies.get(&Gauge::last_for(leg, probe.protocol)).and_then(|tally| tally.last_pass);
        match leg {
            _ if leg.is_detour() => false,
            Leg::ToProxy | Leg::IntoTunnel | Leg::OutOfTunnel => last_pass.is_some(),
            // The first packet of the probe itself has passed the gauge.
            _ => last_pass > Some(probe.at),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::wire::ip::TCP;
    use arctic_host::kernel::Hook;

    /// Returns a reading with the given numbers of SYNs that have entered and left a source peer's gauge.
    fn reading(firewall_version: u64, packets: [u64; 2]) -> GaugeReading {
        let counters = Gauge::last_for(Leg::IntoTunnel, TCP).counters();
        GaugeReading { counts: counters.into_iter().zip(packets).collect(), firewall_version }
    }

    #[test]
    fn a_drop_that_a_plain_tunnel_would_have_too_is_reported_only_while_nothing_passes() {
        let mut ledger = DropLedger::default();
        let now = Instant::now();
        for (step, version, packets, is_reported) in [
            ("the drops of an earlier process", 0, [5, 0], false),
            ("clients pass", 0, [9, 4], false),
            ("one client is dropped", 0, [10, 4], false),
            ("the rules change", 1, [12, 5], false),
            ("a drop under the new rules", 1, [13, 5], true),
            ("the counters start again", 1, [0, 0], true),
            ("a client passes", 1, [1, 1], false),
            ("a change and a drop at once", 2, [2, 1], true),
            ("a drop just before the fix", 3, [3, 1], false),
        ] {
            ledger.record(reading(version, packets), now);
            assert_eq!(ledger.blocked_gauges(now).len(), usize::from(is_reported), "{step}");
            assert_eq!(ledger.blocked_gauges(now + REPORTED_FOR), []);
        }
    }

    #[test]
    fn a_drop_on_a_detour_is_reported_until_the_rules_change_even_if_clients_pass() {
        let mut ledger = DropLedger::default();
        let at = Instant::now();
        let legs = |ledger: &DropLedger, now| {
            Vec::from_iter(ledger.dropped_probes(now).iter().map(|probe| probe.blockage.leg))
        };
        ledger.record(reading(0, [0, 0]), at);
        for leg in [Leg::Loopback, Leg::IntoTunnel] {
            let blockage = Blockage { leg, hook: Hook::Postrouting, chains: vec![] };
            ledger.record_probe(DroppedProbe { protocol: TCP, blockage, at });
        }
        assert_eq!(legs(&ledger, at), [Leg::Loopback, Leg::IntoTunnel]);

        ledger.record(reading(0, [1, 1]), at);
        assert_eq!(legs(&ledger, at), [Leg::Loopback]);
        assert_eq!(legs(&ledger, at + REPORTED_FOR), []);

        ledger.record(reading(1, [1, 1]), at);
        assert_eq!(legs(&ledger, at), []);
    }
}
