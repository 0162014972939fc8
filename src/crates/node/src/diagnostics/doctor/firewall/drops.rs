//! Reads the gauges, and words the drops that they and the probes have shown (operations.md §4).

use super::{
    DROP_CHECKS, Doctor,
    advice::fix_for_drop,
    ledger::{DroppedProbe, RuleChange},
};
use arctic_core::{
    model::{Check, DeliveryMode, Finding, Verdict},
    wire::ip::TCP,
};
use arctic_host::{
    env::Handshakes,
    kernel::{Blockage, FirewallObserver, ForeignChain, Gauge, KernelError, Leg},
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

const READ_INTERVAL: Duration = Duration::from_secs(2);
/// The least time between two readings, while a firewall loads its rules one by one.
const READ_PAUSE: Duration = Duration::from_millis(20);
/// A packet that is between two counters looks dropped, so a drop is reported only if it still shows this much later.
const CONFIRMED_AFTER: Duration = Duration::from_millis(20);

impl Doctor {
    /// Reads the gauges regularly and when the rules change, so that a drop can be told apart from those under earlier rules.
    pub(crate) async fn drive_gauges(self: Arc<Self>, stop: CancellationToken) {
        let Some(observer) = self.kernel.observer() else { return stop.cancelled().await };
        let mut changes = observer.firewall_changes();
        changes.mark_changed();
        while stop.run_until_cancelled(timeout(READ_INTERVAL, changes.changed())).await.is_some() {
            self.note_drops().await;
            sleep(READ_PAUSE).await;
        }
    }

    /// Reads the gauges now, and returns the last change of the firewall's rules. A probe does so before and after its way,
    /// because iptables-legacy announces no change.
    pub(crate) async fn note_drops(&self) -> Option<RuleChange> {
        let observer = self.kernel.observer()?;
        let mut ledger = self.drops.lock().await;
        match observer.read_gauges().await {
            Ok(reading) => ledger.record(reading, Instant::now()),
            Err(e) => tracing::debug!("cannot tell whether the host's firewall drops traffic: {e}"),
        }
        ledger.last_change
    }

    /// Records where a probe was dropped, unless no other program has a chain there.
    pub(crate) async fn note_dropped_probe(&self, protocol: u8, blockage: &Blockage) {
        if !blockage.chains.is_empty() {
            let mut ledger = self.drops.lock().await;
            ledger.record_probe(DroppedProbe { protocol, blockage: blockage.clone(), at: Instant::now() });
        }
    }

    /// Returns a warning if the host may have a firewall that the agent cannot see.
    pub async fn unseen_firewall_warning(&self) -> Option<String> {
        let cause = match self.kernel.observer()?.read_chains().await {
            Ok(chains) if chains.iter().all(|chain| !chain.is_presumed) => return None,
            Ok(_) => "the agent is not permitted to see whether this host uses iptables-legacy".to_owned(),
            Err(e) => e.to_string(),
        };
        Some(format!("{cause}; make sure that the firewall forwards to and from arctic-tun*"))
    }

    pub fn handshakes(&self) -> Option<Arc<Handshakes>> {
        self.engines.questions()?.handshakes()
    }

    /// Returns a result for each kind of traffic that the firewall was seen to drop.
    pub(super) async fn counted_checks(&self) -> Vec<Check> {
        let Some(observer) = self.kernel.observer() else { return vec![] };
        self.observed_drops(observer)
            .await
            .unwrap_or_else(|e| DROP_CHECKS.map(|id| Check::skipped(id, e.to_string())).into())
    }

    async fn observed_drops(&self, observer: &dyn FirewallObserver) -> Result<Vec<Check>, KernelError> {
        if !observer.can_count().await? {
            return Err(KernelError::new("counting drops", "the kernel lacks the module nft_counter or nft_objref"));
        }

        let mut ledger = self.drops.lock().await;
        ledger.record(observer.read_gauges().await?, Instant::now());
        if !ledger.blocked_gauges(Instant::now()).is_empty() {
            sleep(CONFIRMED_AFTER).await;
            ledger.record(observer.read_gauges().await?, Instant::now());
        }
        let mut gauges = ledger.blocked_gauges(Instant::now());
        let probes = ledger.dropped_probes(Instant::now());
        let last_change = ledger.last_change;
        drop(ledger);
        if gauges.is_empty() && probes.is_empty() {
            return Ok(vec![]);
        }

        // A probe names the place more exactly than a gauge.
        gauges.retain(|gauge| !probes.iter().any(|probe| explains(probe, *gauge)));
        let chains = observer.read_chains().await?;
        let check = |protocol, blockage: &Blockage| {
            let finding = self.describe_drop("the host's firewall", protocol, blockage, &chains);
            Some(Check::from(finding).as_bad_as(self.verdict_for(blockage.leg, last_change)?))
        };
        let counted = gauges.into_iter().filter_map(|gauge| check(gauge.protocol, &blockage_of(gauge, &chains)?));
        Ok(probes.iter().filter_map(|probe| check(probe.protocol, &probe.blockage)).chain(counted).collect())
    }

    /// Returns how bad a drop is, or `None` if the operator probably wants it.
    fn verdict_for(&self, leg: Leg, last_change: Option<RuleChange>) -> Option<Verdict> {
        let last_completed = self.handshakes().and_then(|handshakes| {
            let log = if leg.is_at_target() { &handshakes.with_servers } else { &handshakes.with_clients };
            log.last_completed()
        });
        let others_pass = last_completed > last_change.map(|change| change.latest);

        match leg {
            Leg::ToServer if self.filters_in_output() => (!others_pass).then_some(Verdict::Warn),
            _ if leg.is_detour() && !others_pass => Some(Verdict::Fail),
            _ => Some(Verdict::Warn),
        }
    }

    /// Returns whether the output rules are the ones that are meant to filter this host's connections to servers.
    fn filters_in_output(&self) -> bool {
        self.delivery_mode().is_ok_and(|mode| mode == DeliveryMode::Output)
    }

    /// Words a drop by `firewall`. `all` are the firewall's chains, of which those in other hooks may need a rule too.
    pub(crate) fn describe_drop(
        &self,
        firewall: &str,
        protocol: u8,
        blockage: &Blockage,
        all: &[ForeignChain],
    ) -> Finding {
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
        let shares_table = |other: &ForeignChain, blamed: &ForeignChain| {
            (other.family, &other.table, other.is_legacy) == (blamed.family, &blamed.table, blamed.is_legacy)
        };
        let others = all.iter().filter(|other| {
            other.hook != hook && !chains.contains(other) && chains.iter().any(|blamed| shares_table(other, blamed))
        });
        let fix = if leg == Leg::ToServer && self.filters_in_output() {
            "If this traffic should pass, accept its servers there. In the delivery mode output, those rules filter the TCP of other sites.".to_owned()
        } else {
            fix_for_drop(
                leg,
                hook,
                &prefer_known(chains.iter().chain(others).cloned().collect()),
                self.config.fwmark_mask,
            )
        };
        Finding::new(id, format!("{firewall} drops {what} {}", place_of(blockage)), fix)
    }
}

fn explains(probe: &DroppedProbe, gauge: Gauge) -> bool {
    probe.protocol == gauge.protocol
        && probe.blockage.leg.is_at_target() == gauge.leg().is_at_target()
        && gauge.hooks().contains(&probe.blockage.hook)
}

/// Returns the chains between the counters of a gauge, with the first of their hooks. If there are none, the packets were lost
/// for another reason, such as a missing route.
fn blockage_of(gauge: Gauge, all: &[ForeignChain]) -> Option<Blockage> {
    let in_hook = |&hook| all.iter().filter(move |chain| chain.hook == hook);
    let mut chains = prefer_known(gauge.hooks().iter().flat_map(in_hook).cloned().collect());

    // Where iptables has a filter table, its other tables hardly ever drop.
    let is_likely = |chain: &ForeignChain| chain.iptables().is_none() || chain.table == "filter";
    if chains.iter().any(|chain| chain.iptables().is_some() && is_likely(chain)) {
        chains.retain(is_likely);
    }
    Some(Blockage { leg: gauge.leg(), hook: chains.first()?.hook, chains })
}

/// Leaves out the presumed chains, unless there are no others.
pub(super) fn prefer_known(mut chains: Vec<ForeignChain>) -> Vec<ForeignChain> {
    if chains.iter().any(|chain| !chain.is_presumed) {
        chains.retain(|chain| !chain.is_presumed);
    }
    chains
}

fn place_of(Blockage { hook, chains, .. }: &Blockage) -> String {
    if chains.is_empty() {
        return format!("in the hook {hook}");
    }
    let in_hook = |chains: &[ForeignChain]| {
        let names = Vec::from_iter(chains.iter().map(ForeignChain::to_string));
        format!("in the hook {}, in {}", chains[0].hook, names.join(" or "))
    };
    Vec::from_iter(chains.chunk_by(|a, b| a.hook == b.hook).map(in_hook)).join(", or ")
}
