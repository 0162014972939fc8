//! Counts the engine's traffic and its refusals by reason, for metrics and status.

use super::{
    flows::FlowTable,
    meter::SAMPLE_INTERVAL,
    refusal::{Refusal, Refusals},
    service::ServiceCounters,
};
use crate::platform::Platform;
use arctic_core::{
    model::{CollectMap, POLICY_RULES_MAX, PeerId, ServiceId, lock},
    routing::{Forwarding, Withheld},
};
use arctic_host::env::{FlowEnds, Handshakes, ObservedFlow, Traffic};
use arctic_waits::WaitTimes;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex},
};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// The traffic and refusal counters of one engine.
#[derive(Default)]
pub struct Counters {
    services: Mutex<BTreeMap<ServiceId, Arc<ServiceCounters>>>,
    pub(crate) flows: Arc<FlowTable>,
    pub(crate) handshakes: Arc<Handshakes>,
    /// The counts of refused connections and packets that belong to no known service.
    other: Refusals,
    /// The flows that this host's policy has refused, by the text of the rule.
    denied: Mutex<BTreeMap<String, u64>>,
}

impl Counters {
    pub(crate) fn on(platform: Platform) -> Self {
        Self { flows: Arc::new(FlowTable::on(platform)), ..Self::default() }
    }

    pub fn services(&self) -> Traffic {
        self.lock().iter().map(|(id, counters)| (*id, counters.traffic())).collect_map()
    }

    /// Returns the number of flows that policies have refused, by the text of the rule.
    pub fn denied(&self) -> BTreeMap<String, u64> {
        lock(&self.denied).clone()
    }

    /// Records a flow that this host refuses to deliver in the flow table, and counts it under the policy rule that denied it, if
    /// any.
    pub(crate) fn deny(&self, ends: FlowEnds, forwarding: &Forwarding, why: Withheld) {
        let (rule, reason) = forwarding.explain_withheld(why);
        self.flows.refuse(ends, reason.into());
        let Some(rule) = rule else { return };
        let mut denied = lock(&self.denied);
        // Clear the map to bound its size. It can grow this large only with rules of policies that have since been replaced.
        if denied.len() > 2 * POLICY_RULES_MAX {
            denied.clear();
        }
        *denied.entry(rule).or_default() += 1;
    }

    pub fn refused(&self) -> BTreeMap<&'static str, u64> {
        self.other.counts(false)
    }

    /// Returns a service's traffic counters. Call this only for known services, so that the number of stored counters
    /// stays bounded.
    pub(crate) fn service(&self, id: ServiceId) -> Arc<ServiceCounters> {
        self.lock().entry(id).or_default().clone()
    }

    /// Drops the counters of removed services that have no flows left.
    pub(crate) fn prune(&self, forwarding: &Forwarding) {
        self.lock().retain(|id, c| forwarding.services.contains_key(id) || Arc::strong_count(c) > 1);
    }

    pub(crate) fn refuse(&self, refusal: Refusal, detail: fmt::Arguments<'_>) {
        if self.other.add(refusal, Instant::now()) {
            tracing::warn!(reason = refusal.label(), "refused: {refusal}: {detail}");
        }
    }

    /// Counts a refusal that also occurs in normal operation, and therefore logs it at level `info` instead of as a warning.
    pub(crate) fn refuse_quietly(&self, refusal: Refusal, detail: fmt::Arguments<'_>) {
        if self.other.add(refusal, Instant::now()) {
            tracing::info!(reason = refusal.label(), "refused a host that is not a known member: {refusal} {detail}");
        }
    }

    pub(crate) fn refuse_service(&self, id: ServiceId, peer: PeerId, refusal: Refusal, detail: fmt::Arguments<'_>) {
        if self.service(id).refused.add(refusal, Instant::now()) {
            tracing::warn!(service = %id, peer = %peer, reason = refusal.label(), "flow refused: {refusal}: {detail}");
        }
    }

    /// Samples the byte counters periodically, so that they can report rates. It never returns.
    pub(crate) async fn sample_rates(&self) {
        let mut due = interval(SAMPLE_INTERVAL);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            due.tick().await;
            let now = Instant::now();
            self.lock().values().for_each(|service| service.meter.sample(now));
            self.flows.sample(now);
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<ServiceId, Arc<ServiceCounters>>> {
        lock(&self.services)
    }

    pub(crate) fn observed_flows(&self, is_wanted: &dyn Fn(&FlowEnds) -> bool) -> Vec<ObservedFlow> {
        self.flows.observe(is_wanted, Instant::now())
    }

    pub(crate) fn waits_by_service(&self) -> BTreeMap<ServiceId, WaitTimes> {
        self.lock().iter().map(|(id, counters)| (*id, *lock(&counters.waits))).collect_map()
    }
}
