//! Logs the outcome of a pass, and publishes it as the reconcilers' status.

use super::Reconcile;
use crate::{
    Effect, Source,
    conditions::set_conditions,
    desired::{Compiled, Skipped},
    firewall::Applied,
    iptun::TunnelChange,
    planning::Plan,
    status::{PEER_UNREACHABLE, Reconciler},
    tproxy::Published,
};
use arctic_core::model::{CollectMap, Mono};
use std::{collections::BTreeMap, sync::Arc};

impl<S: Source> Reconcile<S> {
    pub(super) fn took_ms(&self, started: Mono) -> u64 {
        u64::try_from(self.clock.mono().saturating_since(started).as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn report(
        &mut self,
        Plan { compiled, ruleset, .. }: &Plan,
        published: Option<Published>,
        done: &Applied,
        firewall_changed: bool,
        started: Mono,
    ) {
        let took = self.clock.mono().saturating_since(started).as_millis();
        let revision = compiled.forwarding.revision;
        if let Some(Published { added, changed, removed }) = published {
            let (services, peers) = (compiled.forwarding.services.len(), compiled.forwarding.peers.len());
            self.reports.tproxy.info(&format!(
                "applied engine and shaper config: {services} services (+{added} ~{changed} -{removed}), {peers} peers, \
                 in {took} ms, revision {revision}"
            ));
        }
        let text = format!(
            "applied {} capture routes, {} excluded peer ports, policy +{} -{} at priority {}, {} transactions, in {took} \
             ms, revision {revision}",
            ruleset.captures.len(),
            ruleset.peers.len(),
            done.policy.added.len(),
            done.policy.deleted.len(),
            ruleset.place,
            done.transactions,
        );
        if firewall_changed {
            self.reports.firewall.info(&text);
        } else {
            self.reports.firewall.debug(&text);
        }
        self.reports.firewall.skipped(skipped_by(compiled, Reconciler::Firewall));
        self.reports.tproxy.skipped(skipped_by(compiled, Reconciler::Tproxy));
    }

    pub(super) fn report_tunnel(&mut self, compiled: &Compiled, change: &Result<TunnelChange, String>, started: Mono) {
        let report = &mut self.reports.iptun;
        report.skipped(skipped_by(compiled, Reconciler::Iptun));
        report.degraded(messages(compiled, |_, skipped| skipped.reason == PEER_UNREACHABLE));
        let Ok(change @ (TunnelChange::Applied | TunnelChange::Repaired)) = change else { return };
        if *change == TunnelChange::Repaired {
            report.repaired("the IP tunnel's device was deleted");
        }
        let took = self.clock.mono().saturating_since(started).as_millis();
        let (services, peers) = (compiled.forwarding.services.len(), compiled.forwarding.peers.len());
        let revision = compiled.forwarding.revision;
        let device_text = match &compiled.tunnel {
            Some(tunnel) => format!("via {}", tunnel.device),
            None => "without a device".to_owned(),
        };
        report.info(&format!(
            "applied tunnel config: {services} services, {peers} peers, {device_text}, in {took} ms, revision {revision}"
        ));
    }

    /// Records and publishes the result of a reconciler pass. `took_ms` and `outcomes` are those of the `network`,
    /// `firewall`, `tproxy` and `iptun` reconcilers, in that order.
    pub(super) fn finish(
        &mut self,
        took_ms: [u64; 4],
        compiled: Option<&Compiled>,
        outcomes: [Result<(), &str>; 4],
        intact: bool,
    ) {
        let at = self.clock.unix();
        for ((report, outcome), took_ms) in self.reports.all().into_iter().zip(outcomes).zip(took_ms) {
            report.passed(outcome, at, took_ms);
        }
        let [network, firewall, ..] = outcomes;
        let (mask, marks) = (self.settings.mask, &self.marks);
        let applied = self.firewall.applied().map(Effect::of);
        self.publish(|status| {
            if let Some(applied) = applied.filter(|applied| *applied != *status.ruleset) {
                status.ruleset = Arc::new(applied);
            }
            let Some(compiled) = compiled else { return };
            set_conditions(status, compiled, firewall, intact, at);
            status.fwmarks =
                compiled.outgoing.iter().filter_map(|id| Some((*id, mask.service(marks.of(*id)?)))).collect_map();
            let carried = compiled.forwarding.services.iter().filter(|(id, _)| compiled.outgoing.contains(id));
            status.targets = carried.map(|(id, service)| (*id, service.target)).collect_map();
            if firewall.is_ok() && network.is_ok() {
                status.applied_revision = compiled.forwarding.revision;
            }
        });
    }
}

fn skipped_by(compiled: &Compiled, reconciler: Reconciler) -> BTreeMap<String, String> {
    messages(compiled, |by, skipped| by == reconciler && skipped.reason != PEER_UNREACHABLE)
}

fn messages(compiled: &Compiled, is_wanted: impl Fn(Reconciler, &Skipped) -> bool) -> BTreeMap<String, String> {
    let of = compiled.skipped.iter().filter(|((_, by), skipped)| is_wanted(*by, skipped));
    of.map(|((id, _), skipped)| (format!("service {id}"), skipped.message.clone())).collect_map()
}
