//! One reconciler pass, which reads the desired state, compiles it, applies it and reports the outcome.

use super::Reconcile;
use crate::reconcile::{
    Source,
    adaptation::Adapter,
    capture::Situation,
    conditions::{set_conditions, set_interface_conditions},
    desired::{Compiled, Desired, Skipped, compile},
    firewall::{Applied, FirewallStep, LOCK_CHANGED, POLICY_CHANGED, plan},
    iptun::{self, TunnelChange},
    neighbours,
    pace::Rewrite,
    status::{PEER_UNREACHABLE, Reconciler},
    tcp_entry, tcp_packets,
    tproxy::{EngineState, Published, publish},
};
use arctic_core::model::{Mono, TcpCapture};
use arctic_host::{
    env::TunnelState,
    kernel::{KernelError, Ruleset, TcpEntry},
};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{sync::watch, time::Instant};

/// How far a reconciler pass got.
struct Outcome {
    /// The desired state, if the kernel now has its nftables rules and policy routing.
    applied: Option<Desired>,
    /// Whether the rest of the pass has succeeded too.
    succeeded: bool,
}

impl<S: Source> Reconcile<S> {
    /// Runs one reconciler pass, which also repairs any drift, and returns the time at which the next pass is due.
    pub(super) async fn repairing_pass(
        &mut self,
        engines: &watch::Receiver<EngineState>,
        drift: Result<Option<&'static str>, KernelError>,
        rewrite: Rewrite,
    ) -> Instant {
        let engines = engines.borrow().clone();
        if let Err(e) = &drift {
            self.reports.firewall.debug(&e.to_string());
        }
        let Outcome { applied, succeeded } = self.pass(&engines, matches!(drift, Ok(None)), rewrite).await;
        // The new rules are applied to open flows even if another part of the pass has failed, such as a service interface.
        if let Some(desired) = &applied {
            if let Ok(Some(drift)) = drift {
                self.close_gap(drift).await;
            }
            self.follow_plain_flows(desired).await;
        }
        self.settled = applied.filter(|_| succeeded);
        let pace = self.settings.pace;
        self.failures_in_a_row = if succeeded { 0 } else { self.failures_in_a_row.saturating_add(1) };
        Instant::now() + if succeeded { pace.resync } else { pace.retry(self.failures_in_a_row) }
    }

    /// Runs one reconciler pass. `intact` means that the kernel is not known to differ from the last applied state.
    async fn pass(&mut self, engines: &EngineState, intact: bool, rewrite: Rewrite) -> Outcome {
        let started = self.clock.mono();
        self.settled = None;
        let (mut desired, sites) = match self.read_source() {
            Ok(read) => read,
            Err(e) => {
                let reason = format!("cannot read the database: {e}");
                self.finish([self.took_ms(started); 4], None, [Err(reason.as_str()); 4], intact);
                return Outcome { applied: None, succeeded: false };
            }
        };
        let network = self.work_on_interfaces(&desired).await;
        let network_ms = self.took_ms(started);
        let neighbours = self.kernel.read_neighbours().await;
        self.marks.avoid(neighbours.as_ref().map(|found| found.marks(self.settings.mask)).unwrap_or_default());
        desired.own_networks.extend(&self.own_networks);
        let mut compiled = compile(&desired, self.settings.mask, engines.intercept(), &mut self.marks);
        self.look_around(&desired).await;
        compiled.forwarding.set_sites(self.with_public_addresses(sites.clone()));
        compiled.forwarding.failed_open = desired.failed_open().map(|service| service.id).collect();
        self.sites = sites;
        self.keep_marks().await;
        if let EngineState::Failed(reason) = engines {
            without_engines(&mut compiled, reason);
        }
        let tunnel_state = self.settings.tunnel.borrow_and_update().clone();
        self.was_tunnel_ready = match tunnel_state {
            TunnelState::Off => false,
            TunnelState::Ready { .. } => true,
            TunnelState::Failed(_) => self.was_tunnel_ready,
        };
        let device = tcp_entry::device(&*self.kernel, &tunnel_state, self.was_tunnel_ready).await;
        if let Some(capture) = &self.capture {
            let (mask, was_member) = (self.settings.mask, self.settings.awaits_engines);
            let host = Situation {
                kernel: &*self.kernel,
                mask,
                desired: &desired,
                tunnel: &tunnel_state,
                has_device: device.is_some(),
                was_member,
            };
            capture.settle(host, &self.reports.firewall).await;
        }
        iptun::complete(&mut compiled, &desired, &tunnel_state);
        let labels = tcp_packets::complete(&mut compiled, &desired, &*self.kernel).await;
        let findings = neighbours.map(|found| neighbours::complete(&mut compiled, &found, desired.local));
        compiled.ruleset.engine_answers =
            !compiled.ruleset.captures.is_empty() && *self.settings.engine_answers.borrow();
        self.tcp_capture = self.source.tcp_capture();
        self.asks_firewall = self.must_ask_firewall();
        compiled.forwarding.asks_firewall = self.asks_firewall;
        let capture = self.tcp_capture.unwrap_or(TcpCapture::Forward);
        let ruleset = tcp_entry::rules_for(&mut compiled, capture, &tunnel_state, device);
        let entry = ruleset.entry;
        let bridges = neighbours::check_bridges(&mut compiled, &*self.kernel, entry).await;
        let is_hindered = entry != TcpEntry::Input && !self.kernel.can_forward_tcp().await;
        let mut inspected = findings.and_then(|mut findings| {
            findings.extend(bridges?.into_iter().chain(is_hindered.then(tcp_entry::not_permitted)));
            self.settings.findings.set("firewall", findings);
            Ok(())
        });
        let adapter =
            Adapter { kernel: &*self.kernel, desired: &desired, surroundings: &self.surroundings, ruleset: &ruleset };
        let last = self.firewall.applied().cloned().unwrap_or_default();
        let (mut ruleset, bypasses) = adapter.adapt().await;
        self.settings.findings.set("exceptions", bypasses);
        ruleset.tcp_as_packets.clone_from(&compiled.forwarding.tcp_as_packets);
        ruleset.has_had_tcp_packets = last.has_had_tcp_packets || !ruleset.tcp_as_packets.is_empty();
        inspected = inspected.and(labels);
        if tcp_entry::is_judging_target(&compiled) {
            let support = self.kernel.delivery_support().await;
            ruleset.delivery = support.clone().ok().or(last.delivery);
            inspected = inspected.and(support.map(drop));
        }

        let tunnel_started = self.clock.mono();
        let tunnel = self.tunnel.apply(&*self.kernel, ruleset.tunnel.as_ref(), &tunnel_state, entry).await;
        let marks = ruleset.captures.iter().map(|capture| capture.mark);
        ruleset.highest_mark = marks.fold(last.highest_mark, u32::max);
        ruleset.lost_device = self.tunnel.lost().filter(|_| compiled.forwarding.ip_tunnel).cloned();
        if let Ok(ip_forwarding) = self.kernel.read_ip_forwarding().await {
            self.settings.status.send_if_modified(|status| {
                std::mem::replace(&mut status.ip_forwarding, ip_forwarding.clone()) != ip_forwarding
            });
        }
        let iptun_ms = self.took_ms(tunnel_started);
        let opens_tunnel = self.awaits_tunnel_rules && std::mem::take(&mut compiled.forwarding.ip_tunnel);
        let update_engines = |this: &Self| {
            let started = this.clock.mono();
            (publish(&this.settings.forwarding, &compiled.forwarding), this.took_ms(started))
        };
        let before = self.firewall.applied().cloned();
        let mut done = Applied::default();
        let mut published = None;
        let mut outcome = Ok(());
        let is_same = before.as_ref() == Some(&ruleset);
        let there = rewrite == Rewrite::IfChanged && intact && is_same;
        // The routing lock must know a new tunnel device before the nftables rules do, or a reply through that device could get
        // its flow offloaded with the plain route. An error is ignored, because the lock is written again below.
        if let Some(before) =
            before.as_ref().filter(|before| ruleset.tunnel.is_some() && before.tunnel != ruleset.tunnel)
        {
            let moved = Ruleset { tunnel: ruleset.tunnel.clone(), ..before.clone() };
            _ = self.firewall.lock_routing(&*self.kernel, &moved).await;
        }
        for step in plan(before.as_ref(), &ruleset) {
            if there && matches!(step, FirewallStep::Tables(_)) {
                continue;
            }
            // Update the engines after the obsolete captures are removed and before the new rules are installed.
            if !matches!(step, FirewallStep::Shrink(_)) && published.is_none() {
                published = Some(update_engines(self));
            }
            outcome = self.firewall.apply(&*self.kernel, step, &ruleset, &mut done).await;
            if outcome.is_err() {
                break;
            }
        }
        let has_rules = outcome.is_ok();
        // The routing lock works without the nftables tables, so it is written even if writing them failed.
        let locked = self.firewall.lock_routing(&*self.kernel, &ruleset).await;
        if locked == Ok(true) && intact {
            self.reports.firewall.repaired(LOCK_CHANGED);
        }
        outcome = outcome.and(locked.map(drop));
        // Update the engines even if a firewall step failed, so that they stop trusting a revoked peer.
        let (published, tproxy_ms) = published.unwrap_or_else(|| update_engines(self));
        if self.awaits_tunnel_rules && tunnel_state != TunnelState::Off {
            (self.awaits_tunnel_rules, compiled.forwarding.ip_tunnel) = (false, opens_tunnel);
            publish(&self.settings.forwarding, &compiled.forwarding);
        }
        // Drift that was known before the pass is reported by the caller.
        let trusted = before.as_ref().filter(|_| intact && self.failures_in_a_row == 0);
        if trusted.is_some_and(|before| done.repaired_policy_of(before)) {
            self.close_gap(POLICY_CHANGED).await;
        }
        if done.transactions > 0 {
            self.overwrote_at = trusted.map(|_| Instant::now());
        }
        let applied = &self.firewall.applied().unwrap_or(&last).exceptions;
        self.has_stale_bindings |=
            self.exceptions.send_if_modified(|known| std::mem::replace(known, applied.clone()) != *known);
        if ruleset.exceptions.failed.is_empty() || desired.uplinks.is_empty() {
            outcome = outcome.and(self.kernel.set_direct_line(None).await);
        }
        outcome = outcome.and(self.kernel.route_aliases(ruleset.tunnel.is_some()).await);
        self.has_stale_bindings |= before.is_none() || self.changes_datagrams(&compiled);
        let changed = !is_same || !done.policy.is_empty();
        self.report(&compiled, published, &done, changed && outcome.is_ok(), started);
        let firewall = inspected.and(outcome).map_err(|e| e.to_string());
        self.report_tunnel(&compiled, &tunnel, started);
        let succeeded = firewall.is_ok() && network.is_ok();
        let tproxy = if let EngineState::Failed(reason) = engines { Err(reason.clone()) } else { Ok(()) };
        let device = if let TunnelState::Failed(reason) = tunnel_state { Err(reason) } else { Ok(()) };
        let outcomes = [network, firewall, tproxy, tunnel.map(drop).and(device)];
        let outcomes = outcomes.each_ref().map(|outcome| outcome.as_ref().copied().map_err(String::as_str));
        let firewall_ms = self.took_ms(started).saturating_sub(network_ms + tproxy_ms + iptun_ms);
        self.finish([network_ms, firewall_ms, tproxy_ms, iptun_ms], Some(&compiled), outcomes, intact);
        Outcome { applied: has_rules.then_some(desired), succeeded }
    }

    /// Returns whether `compiled` captures different non-TCP traffic than the rules of the last pass.
    fn changes_datagrams(&self, compiled: &Compiled) -> bool {
        let (old, new) = (self.settings.status.borrow().ruleset.clone(), &compiled.ruleset);
        (&old.captures, &old.tunnel, &old.own_networks) != (&new.captures, &new.tunnel, &new.own_networks)
    }

    /// Reconciles only the service interfaces after a link change, and returns whether that succeeded.
    pub(super) async fn check_links(&mut self) -> bool {
        let started = self.clock.mono();
        let Some(desired) = self.settled.clone() else { return true };
        let outcome = self.work_on_interfaces(&desired).await;
        let (at, took_ms) = (self.clock.unix(), self.took_ms(started));
        self.reports.network.passed(outcome.as_ref().copied().map_err(String::as_str), at, took_ms);
        self.publish(|_| {});
        outcome.is_ok()
    }

    async fn work_on_interfaces(&mut self, desired: &Desired) -> Result<(), String> {
        // Restore the settings before applying new ones, so that changes by other programs are reported as drift.
        self.hold_settings().await;
        let parent = self.settings.parent_interface.clone();
        let (leases, probes) = (&mut self.leases, &mut self.probes);
        let worked = self.network.work(&*self.kernel, leases, probes, desired, parent.as_deref()).await;
        let mut worked = worked.map_err(|e| e.to_string())?;
        self.addresses = std::mem::take(&mut worked.addresses);
        self.own_networks = std::mem::take(&mut worked.own_networks);
        self.settings.findings.set("network", std::mem::take(&mut worked.findings));
        let report = &mut self.reports.network;
        worked.lines.iter().for_each(|line| report.info(line));
        worked.repaired.iter().for_each(|what| report.repaired(what));
        report.skipped(worked.skipped.iter().map(|(id, s)| (format!("service {id}"), s.message.clone())).collect());
        let at = self.clock.unix();
        self.publish(|status| {
            set_interface_conditions(status, desired, &worked, at);
            status.interfaces = worked.facts.clone();
        });
        worked.failure.map_or(Ok(()), Err)
    }

    fn took_ms(&self, started: Mono) -> u64 {
        u64::try_from(self.clock.mono().saturating_since(started).as_millis()).unwrap_or(u64::MAX)
    }

    fn report(
        &mut self,
        compiled: &Compiled,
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
            compiled.ruleset.captures.len(),
            compiled.ruleset.peers.len(),
            done.policy.added.len(),
            done.policy.deleted.len(),
            compiled.ruleset.place,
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

    fn report_tunnel(&mut self, compiled: &Compiled, change: &Result<TunnelChange, String>, started: Mono) {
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
        let device_text = match &compiled.ruleset.tunnel {
            Some(tunnel) => format!("via {}", tunnel.device),
            None => "without a device".to_owned(),
        };
        report.info(&format!(
            "applied tunnel config: {services} services, {peers} peers, {device_text}, in {took} ms, revision {revision}"
        ));
    }

    /// Records and publishes the result of a reconciler pass. `took_ms` and `outcomes` are those of the `network`,
    /// `firewall`, `tproxy` and `iptun` reconcilers, in that order.
    fn finish(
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
        let applied = self.firewall.applied().map(tcp_entry::effect_of);
        self.publish(|status| {
            if let Some(applied) = applied.filter(|applied| *applied != *status.ruleset) {
                status.ruleset = Arc::new(applied);
            }
            let Some(compiled) = compiled else { return };
            set_conditions(status, compiled, firewall, intact, at);
            status.fwmarks =
                compiled.outgoing.iter().filter_map(|id| Some((*id, mask.service(marks.of(*id)?)))).collect();
            let carried = compiled.forwarding.services.iter().filter(|(id, _)| compiled.outgoing.contains(id));
            status.targets = carried.map(|(id, service)| (*id, service.target)).collect();
            if firewall.is_ok() && network.is_ok() {
                status.applied_revision = compiled.forwarding.revision;
            }
        });
    }
}

fn without_engines(compiled: &mut Compiled, reason: &str) {
    for id in compiled.versions.keys() {
        let skipped = || Skipped::failed("ENGINE_UNAVAILABLE", reason);
        compiled.skipped.entry((*id, Reconciler::Tproxy)).or_insert_with(skipped);
    }
}

fn skipped_by(compiled: &Compiled, reconciler: Reconciler) -> BTreeMap<String, String> {
    messages(compiled, |by, skipped| by == reconciler && skipped.reason != PEER_UNREACHABLE)
}

fn messages(compiled: &Compiled, is_wanted: impl Fn(Reconciler, &Skipped) -> bool) -> BTreeMap<String, String> {
    let of = compiled.skipped.iter().filter(|((_, by), skipped)| is_wanted(*by, skipped));
    of.map(|((id, _), skipped)| (format!("service {id}"), skipped.message.clone())).collect()
}
