//! One reconciler pass, which observes the host, plans, applies the plan and reports the outcome.

use super::Reconcile;
use crate::{
    Desired, Source,
    conditions::set_interface_conditions,
    firewall::{Applied, Drift},
    iptun::TunnelChange,
    pace::Rewrite,
    planning::{Plan, Previous, Step},
    tproxy::{EngineState, Published, publish},
};
use arctic_core::{model::CollectMap, routing::Forwarding};
use arctic_host::{
    env::TunnelState,
    kernel::{KernelError, Ruleset},
};
use arctic_store::allowed_to_block;
use std::time::Duration;
use tokio::time::{Instant, timeout};

const MARKS_KEPT_WITHIN: Duration = Duration::from_secs(1);

/// What has become of the steps of a plan.
struct Outcome {
    /// The result of writing the tables and the policy routing.
    rules: Result<(), KernelError>,
    /// The result of writing the routing lock and the other routes.
    routes: Result<(), KernelError>,
    tunnel: Result<TunnelChange, String>,
    written: Applied,
    published: Option<Published>,
    has_repaired_lock: bool,
    tproxy_ms: u64,
    iptun_ms: u64,
}

impl<S: Source> Reconcile<S> {
    /// Runs one reconciler pass, which also repairs any drift, and returns the time at which the next pass is due.
    pub(super) async fn repairing_pass(
        &mut self,
        drift: Result<Option<Drift>, KernelError>,
        rewrite: Rewrite,
    ) -> Instant {
        if let Err(e) = &drift {
            self.reports.firewall.debug(&e.to_string());
        }
        let intact = drift == Ok(None);
        let has_rules = self.pass(intact, if intact { rewrite } else { Rewrite::Always }).await;

        // The new rules are applied to open flows even if another part of the pass has failed, such as a service interface.
        if has_rules {
            match drift {
                Ok(Some(drift)) => self.close_gap(drift).await,
                Ok(None) => {}
                // The pass may have repaired damage that could not be read.
                Err(_) => _ = self.end_escaped().await,
            }
            self.follow_plain_flows().await;
        }

        let pace = self.settings.pace;
        self.failures_in_a_row = if self.has_succeeded { 0 } else { self.failures_in_a_row.saturating_add(1) };
        Instant::now() + if self.has_succeeded { pace.resync } else { pace.retry(self.failures_in_a_row) }
    }

    /// Runs one pass, and returns whether the kernel now has the desired tables and policy routing. `intact` means that the
    /// kernel is not known to differ from the last applied state.
    async fn pass(&mut self, intact: bool, rewrite: Rewrite) -> bool {
        let started = self.clock.mono();
        self.has_succeeded = false;
        let (desired, sites) = match self.read_source() {
            Ok(read) => read,
            Err(e) => {
                let reason = format!("cannot read the database: {e}");
                self.finish([self.took_ms(started); 4], None, [Err(reason.as_str()); 4], intact);
                self.renew_for_applied_rules();
                return false;
            }
        };
        self.publish_targets(&desired);
        let network = self.work_on_interfaces(&desired).await;
        let network_ms = self.took_ms(started);
        let inspected = self.observe(desired, sites).await;

        let before = self.firewall.applied().cloned();
        let previous = Previous {
            ruleset: before.as_ref(),
            marks: &self.marks,
            tunnel: &self.tunnel,
            awaits_tunnel_rules: self.awaits_tunnel_rules,
        };
        // The time that planning takes grows with the host's routes, and the data plane must not wait for it.
        let plan = allowed_to_block(|| Plan::new(&self.observed, &previous, rewrite));

        let outcome = self.apply(&plan).await;
        self.note_repairs(&outcome, before.as_ref(), intact).await;
        self.note_new_rules(&plan, before.as_ref()).await;
        self.end_unneeded_forwarding().await;

        let has_rules = outcome.rules.is_ok();
        let written = outcome.rules.and(outcome.routes);
        let has_changed = before.as_ref() != Some(&plan.ruleset) || !outcome.written.policy.is_empty();
        self.report(&plan, outcome.published, &outcome.written, has_changed && written.is_ok(), started);
        self.report_tunnel(&plan.compiled, &outcome.tunnel, started);

        let firewall = inspected.and(written).map_err(|e| e.to_string());
        self.has_succeeded = firewall.is_ok() && network.is_ok();
        let tproxy =
            if let EngineState::Failed(reason) = &self.observed.engines { Err(reason.clone()) } else { Ok(()) };
        let device = if let TunnelState::Failed(reason) = &self.observed.tunnel { Err(reason.clone()) } else { Ok(()) };
        let results = [network, firewall, tproxy, outcome.tunnel.and(device)];
        let results = results.each_ref().map(|result| result.as_ref().copied().map_err(String::as_str));
        let firewall_ms = self.took_ms(started).saturating_sub(network_ms + outcome.tproxy_ms + outcome.iptun_ms);
        self.finish(
            [network_ms, firewall_ms, outcome.tproxy_ms, outcome.iptun_ms],
            Some(&plan.compiled),
            results,
            intact,
        );
        has_rules
    }

    /// Carries out the steps in order. A failure of the rules skips only the later rules. The engines must still stop trusting a
    /// revoked peer, and the routing lock works without the tables.
    async fn apply(&mut self, Plan { compiled, ruleset, marks, steps, .. }: &Plan) -> Outcome {
        let kernel = &*self.kernel.clone();
        let mut outcome = Outcome {
            rules: Ok(()),
            routes: Ok(()),
            tunnel: Ok(TunnelChange::Unchanged),
            written: Applied::default(),
            published: None,
            has_repaired_lock: false,
            tproxy_ms: 0,
            iptun_ms: 0,
        };

        for step in steps {
            let started = self.clock.mono();
            match step {
                Step::Policy(_) | Step::Tables if outcome.rules.is_err() => {}
                Step::SaveMarks => {
                    self.marks.clone_from(marks);
                    self.keep_marks().await;
                }
                Step::IpForwarding => {
                    outcome.tunnel =
                        self.tunnel.apply(kernel, ruleset.tunnel.as_ref(), &self.observed.tunnel, ruleset.entry).await;
                    outcome.iptun_ms = self.took_ms(started);
                }
                // The step `Lock` reports an error that lasts.
                Step::MoveLock(moved) => _ = self.firewall.lock_routing(kernel, moved).await,
                Step::Shrink { kept, held_back } => {
                    outcome.rules = self.firewall.write_tables(kernel, kept, held_back).await;
                    outcome.written.transactions += u32::from(outcome.rules.is_ok());
                }
                Step::Engines => {
                    outcome.published = self.configure_engines(compiled.forwarding.clone());
                    outcome.tproxy_ms = self.took_ms(started);
                }
                Step::Policy(policy) => {
                    outcome.rules = kernel.set_policy(policy).await.map(|change| outcome.written.policy = change)
                }
                Step::Tables => {
                    outcome.rules = self.firewall.write_tables(kernel, ruleset, &[]).await;
                    outcome.written.transactions += u32::from(outcome.rules.is_ok());
                    self.renew_for_applied_rules();
                }
                Step::Lock if outcome.rules.is_err() && self.observed.features.refuses_rules() => {
                    outcome.routes = self.firewall.lock_routing(kernel, &ruleset.failing_closed()).await.map(drop);
                }
                Step::Lock => {
                    let locked = self.firewall.lock_routing(kernel, ruleset).await;
                    outcome.routes = locked.map(|is_repair| outcome.has_repaired_lock = is_repair);
                }
                Step::OpenTunnel => {
                    self.awaits_tunnel_rules = false;
                    self.configure_engines(compiled.forwarding.clone());
                }
                Step::AliasRoute => {
                    outcome.routes = outcome.routes.and(kernel.route_aliases(ruleset.tunnel.is_some()).await)
                }
            }
        }
        outcome
    }

    async fn end_unneeded_forwarding(&mut self) {
        let is_unneeded = !self.observed.surroundings.forwarded.is_empty() && !self.observed.desired.is_routing();
        if is_unneeded && let Err(e) = self.kernel.end_forwarding().await {
            self.reports.iptun.warn(&e.to_string());
        }
    }

    pub(super) fn configure_engines(&self, mut forwarding: Forwarding) -> Option<Published> {
        forwarding.ip_tunnel &= !self.awaits_tunnel_rules;
        publish(&self.settings.forwarding, &forwarding)
    }

    /// Lets the previous process's rules expire if this one could not replace them, because they name listeners that are gone.
    fn renew_for_applied_rules(&self) {
        self.liveness.set_needed(self.firewall.applied().is_some());
    }

    /// Saves the services' fwmarks in the store before the firewall rules use them, so that each service has the same
    /// mark after a restart. If the write fails or times out, the reconciler pass continues anyway.
    async fn keep_marks(&mut self) {
        let marks = self.marks.by_mark();
        if marks == self.kept_marks {
            return;
        }
        match timeout(MARKS_KEPT_WITHIN, self.source.keep_marks(marks.clone())).await {
            Ok(Ok(())) => self.kept_marks = marks,
            Ok(Err(e)) => self.reports.firewall.debug(&format!("cannot save the fwmarks of services: {e}")),
            Err(_) => self
                .reports
                .firewall
                .debug("the fwmarks of services are not saved yet, because the disk write timed out"),
        }
    }

    /// Handles the drift that the writes have revealed. Drift that was known before the pass is left to the caller.
    async fn note_repairs(&mut self, outcome: &Outcome, before: Option<&Ruleset>, intact: bool) {
        if outcome.has_repaired_lock && intact {
            self.reports.firewall.repaired(&Drift::LockChanged.to_string());
        }

        let trusted = before.filter(|_| intact && self.failures_in_a_row == 0);
        if trusted.is_some_and(|before| outcome.written.repaired_policy_of(before)) {
            self.close_gap(Drift::PolicyChanged).await;
        }
        if outcome.written.transactions > 0 {
            self.overwrote_at = trusted.map(|_| Instant::now());
        }
    }

    /// Tells the rest of the agent what the kernel has now.
    async fn note_new_rules(&mut self, plan: &Plan, before: Option<&Ruleset>) {
        self.renew_for_applied_rules();
        self.settings.findings.set("firewall", plan.conflicts.clone());
        self.settings.findings.set("exceptions", plan.bypasses.clone());
        if let Ok(ip_forwarding) = self.kernel.read_ip_forwarding().await {
            self.settings.status.send_if_modified(|status| {
                std::mem::replace(&mut status.ip_forwarding, ip_forwarding.clone()) != ip_forwarding
            });
        }

        let Some(new) = self.firewall.applied() else { return };
        self.guests.follow(&self.observed, new);
        if !before.is_some_and(|old| captures_same_datagrams(old, new)) {
            self.has_stale_bindings = true;
            self.exceptions.send_if_modified(|known| std::mem::replace(known, new.exceptions.clone()) != *known);
        }
    }

    /// Reconciles only the service interfaces after a link change, and returns whether that succeeded.
    pub(super) async fn check_links(&mut self) -> bool {
        let started = self.clock.mono();
        let desired = self.observed.desired.clone();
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
        report.skipped(worked.skipped.iter().map(|(id, s)| (format!("service {id}"), s.message.clone())).collect_map());
        let at = self.clock.unix();
        self.publish(|status| {
            set_interface_conditions(status, desired, &worked, at);
            status.interfaces = worked.facts.clone();
        });
        worked.failure.map_or(Ok(()), Err)
    }
}

fn captures_same_datagrams(old: &Ruleset, new: &Ruleset) -> bool {
    old.captures == new.captures
        && old.tunnel == new.tunnel
        && old.entry == new.entry
        && old.own_networks == new.own_networks
        && old.exceptions == new.exceptions
}
