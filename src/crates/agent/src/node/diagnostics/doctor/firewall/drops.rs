//! Notices from the kernel's counters that the host's firewall drops the traffic of real clients (operations.md §4).
//!
//! A drop on one of the proxy's detours is always reported, because a plain tunnel would not have it. Any other drop may be what
//! the operator wants, so it is reported only while nothing of its kind has passed under the present rules.

use super::{DROP_CHECKS, Doctor, advice::fix_for_drop};
use arctic_core::{
    model::{Check, DeliveryMode, Finding, Mono, Verdict, lock},
    wire::ip::TCP,
};
use arctic_host::kernel::{Blockage, FirewallObserver, ForeignChain, Gauge, GaugeReading, Hook, KernelError, Leg};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const READ_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two readings, while a firewall loads its rules one by one.
const READ_PAUSE: Duration = Duration::from_millis(20);
/// A packet that is inside a hook looks dropped, so a drop counts only if it still shows this much later.
const CONFIRMED_AFTER: Duration = Duration::from_millis(20);
const REPORTED_FOR: Duration = Duration::from_secs(300);

/// What the gauges have counted since another program last changed its rules.
#[derive(Default)]
pub struct DropLedger {
    table: u64,
    firewall_version: u64,
    tallies: BTreeMap<Gauge, Tally>,
}

#[derive(Default)]
struct Tally {
    /// The highest numbers of dropped and of passed packets that the present table has shown.
    dropped: u64,
    passed: u64,
    has_passed: bool,
    last_drop: Option<Mono>,
}

fn dropped(gauge: Gauge, reading: &GaugeReading) -> u64 {
    gauge.read(&reading.counts).map_or(0, |[entered, left]| entered.saturating_sub(left))
}

impl DropLedger {
    fn has_new_drops(&self, reading: &GaugeReading) -> bool {
        let known =
            |gauge| self.tallies.get(&gauge).filter(|_| self.table == reading.table).map_or(0, |tally| tally.dropped);
        Gauge::all().any(|gauge| dropped(gauge, reading) > known(gauge))
    }

    /// Records a reading. Only the drops that the `later` reading of the same table shows too are counted.
    fn record(&mut self, reading: &GaugeReading, later: &GaugeReading, now: Mono) {
        if reading.table < self.table {
            return;
        }
        let is_new_table = std::mem::replace(&mut self.table, reading.table) != reading.table;
        let has_new_rules =
            std::mem::replace(&mut self.firewall_version, reading.firewall_version) != reading.firewall_version;
        for gauge in Gauge::all() {
            let tally = self.tallies.entry(gauge).or_default();
            if is_new_table {
                (tally.dropped, tally.passed) = (0, 0);
            }
            let passed = gauge.read(&reading.counts).map_or(0, |[_, left]| left);
            // What has passed since the last reading may have done so under the old rules.
            let is_passing = passed > tally.passed;
            tally.has_passed = !has_new_rules && (tally.has_passed || is_passing);
            // Likewise, drops that went on until the change are put down to the old rules, which it was probably meant to fix.
            let was_dropping = tally.last_drop.take_if(|_| has_new_rules).is_some_and(|at| now - at < REPORTED_FOR);
            let dropped = dropped(gauge, reading).min(dropped(gauge, later));
            let is_in_doubt = was_dropping || has_new_rules && is_passing && !gauge.leg.is_detour();
            if dropped > tally.dropped && !is_in_doubt {
                tally.last_drop = Some(now);
            }
            (tally.dropped, tally.passed) = (tally.dropped.max(dropped), tally.passed.max(passed));
        }
    }

    fn reported(&self, now: Mono) -> Vec<(Gauge, Verdict)> {
        let has_passed = |gauge| self.tallies.get(&gauge).is_some_and(|tally| tally.has_passed);
        let recent = self.tallies.iter().filter(|(_, tally)| tally.last_drop.is_some_and(|at| now - at < REPORTED_FOR));
        let verdict = |(&gauge, tally): (&Gauge, &Tally)| match (gauge.leg.is_detour(), tally.has_passed) {
            (true, false) => Some((gauge, Verdict::Fail)),
            (true, true) => Some((gauge, Verdict::Warn)),
            (false, true) => None,
            // A gateway that forwards for other sites may well close its own ports to them.
            (false, false) if gauge.hook == Hook::Input && has_passed(Gauge { hook: Hook::Forward, ..gauge }) => None,
            (false, false) => Some((gauge, Verdict::Warn)),
        };
        recent.filter_map(verdict).collect()
    }
}

impl Doctor {
    /// Reads the gauges regularly and when the rules change, so that a drop can be told apart from those under earlier rules.
    pub async fn drive_gauges(self: Arc<Self>, stop: CancellationToken) {
        let Some(control) = self.kernel.leak_control() else { return stop.cancelled().await };
        let mut changes = control.observer().firewall_changes();
        while stop.run_until_cancelled(timeout(READ_INTERVAL, changes.changed())).await.is_some() {
            self.note_drops().await;
            sleep(READ_PAUSE).await;
        }
    }

    /// Reads the gauges now. A probe does so before and after its way, because iptables-legacy announces no change of its rules.
    pub async fn note_drops(&self) {
        if let Some(control) = self.kernel.leak_control()
            && let Err(e) = self.read_gauges(control.observer()).await
        {
            tracing::debug!("cannot tell whether the host's firewall drops traffic: {e}");
        }
    }

    async fn read_gauges(&self, observer: &dyn FirewallObserver) -> Result<(), KernelError> {
        let reading = observer.read_gauges().await?;
        let mut later = None;
        if lock(&self.drops).has_new_drops(&reading) {
            sleep(CONFIRMED_AFTER).await;
            later = Some(observer.read_gauges().await?).filter(|later| later.table == reading.table);
        }
        lock(&self.drops).record(&reading, later.as_ref().unwrap_or(&reading), self.clock.mono());
        Ok(())
    }

    /// Returns a result for each kind of traffic that the firewall was seen to drop. Only on a target peer are the agent's
    /// connections those of clients.
    pub(super) async fn counted_checks(&self, is_target: bool) -> Vec<Check> {
        let Some(observer) = self.kernel.leak_control().map(|control| control.observer()) else { return vec![] };
        let checking = async {
            if !observer.can_count().await? {
                return Err(KernelError::new(
                    "counting drops",
                    "the kernel lacks the module nft_counter or nft_objref",
                ));
            }
            self.read_gauges(observer).await?;
            let mut reported = lock(&self.drops).reported(self.clock.mono());
            reported.retain_mut(|(gauge, verdict)| match gauge.leg {
                Leg::ToServer | Leg::ReplyFromServer if !is_target => false,
                Leg::ToServer if self.filters_in_output() => std::mem::replace(verdict, Verdict::Warn) == Verdict::Fail,
                _ => true,
            });
            let mut chains = if reported.is_empty() { vec![] } else { observer.read_chains().await? };
            // Where iptables has a filter table, its other tables hardly ever drop.
            let has_filter_table = |hook| matches!(hook, Hook::Input | Hook::Forward | Hook::Output);
            chains
                .retain(|chain| chain.iptables().is_none() || chain.table == "filter" || !has_filter_table(chain.hook));
            let check = |(Gauge { leg, hook, protocol }, verdict)| {
                let blockage =
                    Blockage { leg, hook, chains: chains.iter().filter(|c| c.hook == hook).cloned().collect() };
                let finding = self.describe_drop("the host's firewall", protocol, &blockage, &chains);
                Check::from(finding).as_bad_as(verdict)
            };
            Ok(reported.into_iter().map(check).collect())
        };
        checking.await.unwrap_or_else(|e| DROP_CHECKS.map(|id| Check::skipped(id, e.to_string())).into())
    }

    /// Returns whether the output rules are the ones that are meant to filter this host's connections to servers.
    fn filters_in_output(&self) -> bool {
        self.delivery_mode().is_ok_and(|mode| mode == DeliveryMode::Output)
    }

    /// Words a drop by `firewall`. `all` are the firewall's chains, of which those in other hooks may need a rule too.
    pub fn describe_drop(&self, firewall: &str, protocol: u8, blockage: &Blockage, all: &[ForeignChain]) -> Finding {
        let Blockage { leg, hook, ref chains } = *blockage;
        let flows = if protocol == TCP { "TCP connections" } else { "UDP datagrams" };
        let (id, what) = match leg {
            Leg::ToProxy => ("fw.input_drop", "TCP connections on their way to the proxy".to_owned()),
            Leg::Loopback => ("fw.input_drop", "TCP connections that reach the proxy by loopback".to_owned()),
            Leg::Established => {
                ("fw.input_drop", "the segments that clients send to the proxy after their SYN".to_owned())
            }
            Leg::ReplyToClient => ("fw.input_drop", "the proxy's replies to clients".to_owned()),
            Leg::IntoTunnel => ("fw.forward_drop", format!("{flows} on their way into the tunnel")),
            Leg::Rejudged => ("fw.forward_drop", "established TCP connections on their way into the tunnel".to_owned()),
            Leg::OutOfTunnel => ("fw.forward_drop", format!("{flows} that come out of the tunnel")),
            Leg::ReplyFromTunnel => {
                ("fw.forward_drop", format!("the replies to {flows} as they come out of the tunnel"))
            }
            Leg::ReplyIntoTunnel => ("fw.forward_drop", format!("the replies to {flows} on their way into the tunnel")),
            Leg::ToServer => ("fw.forward_drop", "the agent's TCP connections to servers".to_owned()),
            Leg::ReplyFromServer => ("fw.forward_drop", "the replies to the agent's TCP connections".to_owned()),
        };
        let named = Vec::from_iter(chains.iter().map(ForeignChain::to_string)).join(" or ");
        let place = if named.is_empty() { String::new() } else { format!(", in {named}") };
        let shares_table = |other: &ForeignChain, blamed: &ForeignChain| {
            (other.family, &other.table, other.is_legacy) == (blamed.family, &blamed.table, blamed.is_legacy)
        };
        let others =
            all.iter().filter(|other| other.hook != hook && chains.iter().any(|blamed| shares_table(other, blamed)));
        let fix = if leg == Leg::ToServer && self.filters_in_output() {
            "If this traffic should pass, accept its servers there. In the delivery mode output, those rules filter the TCP of other sites.".to_owned()
        } else {
            fix_for_drop(leg, hook, &Vec::from_iter(chains.iter().chain(others).cloned()), self.config.fwmark_mask)
        };
        Finding::new(id, format!("{firewall} drops {what} in the hook {hook}{place}"), fix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records the given numbers of packets that have entered and left a gauge, and returns the gauge's verdict.
    fn verdict_after(
        ledger: &mut DropLedger,
        leg: Leg,
        (table, firewall_version): (u64, u64),
        packets: [u64; 2],
    ) -> Option<Verdict> {
        let gauge = Gauge::all().find(|gauge| gauge.leg == leg).unwrap();
        let reading =
            GaugeReading { counts: gauge.counters().into_iter().zip(packets).collect(), table, firewall_version };
        ledger.record(&reading, &reading, Mono::default());
        assert_eq!(ledger.reported(Mono::default() + REPORTED_FOR), []);
        ledger.reported(Mono::default()).pop().map(|(_, verdict)| verdict)
    }

    #[test]
    fn a_drop_that_a_plain_tunnel_would_have_too_is_reported_only_while_nothing_passes() {
        let ledger = &mut DropLedger::default();
        let steps = [((1, 0), [9, 9]), ((1, 0), [10, 9]), ((1, 1), [12, 10]), ((1, 1), [13, 10]), ((1, 1), [14, 11])];
        let verdicts = steps.map(|(versions, packets)| verdict_after(ledger, Leg::IntoTunnel, versions, packets));
        assert_eq!(verdicts, [None, None, None, Some(Verdict::Warn), None]);
    }

    #[test]
    fn a_drop_on_a_detour_is_reported_until_the_rules_change_and_outlasts_a_new_table() {
        let ledger = &mut DropLedger::default();
        let steps = [((1, 0), [5, 0]), ((2, 0), [0, 0]), ((2, 0), [1, 1]), ((2, 1), [2, 1]), ((3, 1), [1, 0])];
        let verdicts = steps.map(|(versions, packets)| verdict_after(ledger, Leg::ToServer, versions, packets));
        assert_eq!(
            verdicts,
            [Some(Verdict::Fail), Some(Verdict::Fail), Some(Verdict::Warn), None, Some(Verdict::Fail)]
        );
    }
}
