//! What the reconciler loop does so that another program's change leaves no traffic unencrypted.

use super::Reconcile;
use crate::{Desired, Source, bindings, describe_escaped, firewall::Drift, pace::Rewrite, plain_flows::Coverage};
use arctic_core::routing::{CompiledRoute, Forwarding};
use arctic_host::kernel::{KernelError, PolicyRouting, Ruleset};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// How long after a repair a server may still respond to what left in the gap. A delayed ACK takes up to 200 ms.
const LATE_PACKETS_WITHIN: Duration = Duration::from_millis(300);

/// A repair that awaits its second search for escaped connections.
pub(super) struct Gap {
    pub due: Instant,
    drift: Drift,
    /// How many connections the first search has ended.
    ended: usize,
}

/// A search for escaped connections that must be repeated.
pub(super) struct FailedSearch {
    pub due: Instant,
    failures: u32,
}

impl<S: Source> Reconcile<S> {
    /// Ends the connections that took plain routing until the rules were repaired, and reports the repair of `drift`.
    pub(super) async fn close_gap(&mut self, drift: Drift) {
        // A datagram flow that began while the rules were damaged is captured again, but may still have a NAT binding to delete.
        self.has_stale_bindings = true;
        let ended = self.end_escaped().await;
        // Conntrack stops while the ruleset is empty, so it does not know the connections that opened meanwhile. If a server's
        // packet arrives next, conntrack takes the client's packets for replies, which no rule captures. A second search finds
        // the entries of the packets that were still under way.
        match drift {
            Drift::TablesDeleted | Drift::TablesChanged => {
                self.gaps.push_back(Gap { due: Instant::now() + LATE_PACKETS_WITHIN, drift, ended })
            }
            Drift::PolicyChanged | Drift::LockChanged => self.report_repair(drift, ended),
        }
    }

    /// Makes the second search for the oldest repair that awaits one, and reports that repair.
    pub(super) async fn finish_gap(&mut self) {
        let Some(gap) = self.gaps.pop_front() else { return };
        let late = self.end_escaped().await;
        self.report_repair(gap.drift, gap.ended + late);
    }

    fn report_repair(&mut self, drift: Drift, ended: usize) {
        let text = match ended {
            0 => drift.to_string(),
            _ => format!("{drift}; {}", describe_escaped(ended as u64)),
        };
        self.reports.firewall.repaired(&text);
        // The count changes while the status is locked, so that a reader sees it together with its repair.
        self.publish(|_| _ = self.escaped.fetch_add(ended as u64, Ordering::Relaxed));
    }

    /// Returns how many escaped connections it has ended. After an error, the search is due again.
    pub(super) async fn end_escaped(&mut self) -> usize {
        let failures = self.failed_search.take().map_or(0, |search| search.failures);
        self.plain_flows.end_escaped(&*self.kernel).await.unwrap_or_else(|e| {
            if failures == 0 {
                let text = format!("connections that opened meanwhile stay unencrypted until a search succeeds ({e})");
                self.reports.firewall.warn(&text);
            }
            let failures = failures.saturating_add(1);
            self.failed_search =
                Some(FailedSearch { due: Instant::now() + self.settings.pace.retry(failures), failures });
            0
        })
    }

    pub(super) async fn repeat_search(&mut self) {
        let ended = self.end_escaped().await as u64;
        if ended > 0 {
            self.reports.firewall.warn(&describe_escaped(ended));
            self.publish(|_| _ = self.escaped.fetch_add(ended, Ordering::Relaxed));
        }
    }

    /// Applies a change of the rules to the flows that were already open. After an error, the next pass tries again.
    pub(super) async fn follow_plain_flows(&mut self) {
        let desired = &self.observed.desired;
        let Some(ruleset) = self.firewall.applied() else { return };
        if self.plain_flows.follows(ruleset) {
            return;
        }
        let fail_closed = desired.services.iter().filter(|s| s.body.fail_closed && desired.is_source_of(s));
        let mut guarded = Forwarding::with_routes(fail_closed.flat_map(CompiledRoute::of).collect());
        guarded.own_networks.clone_from(&ruleset.own_networks);
        let carried = self.settings.forwarding.borrow().clone();
        let coverage = Coverage { ruleset: ruleset.clone(), carried, guarded };
        if let Err(e) = self.plain_flows.follow(&*self.kernel, coverage).await {
            self.reports.firewall.warn(&format!(
                "flows that were already open may stay unencrypted ({e}); check that the kernel modules \
                 nf_conntrack_netlink and tcp_diag are available"
            ));
        }
    }

    /// Runs at a stop, and returns whether the store may have a fail-closed or a held route. If so, it first applies any pending change,
    /// because such a route protects traffic after the stop only if its rules are already in the kernel.
    pub(super) async fn apply_last_guards(&mut self) -> bool {
        let is_guarded = |desired: Desired| {
            let may_hold = desired.has_narrow_routes() || !desired.saved_holds.is_empty();
            may_hold || desired.services.iter().any(|s| s.body.fail_closed && desired.is_source_of(s))
        };
        let may_have_guards = self.source.desired().map_or(true, is_guarded);
        // A process that has written no rules yet must write them too, to tell the guards from an earlier agent's other rules.
        let owns_rules = !self.settings.hands_over.is_cancelled();
        if may_have_guards && owns_rules && (!self.is_settled() || self.has_new_plain_routes().await) {
            self.repairing_pass(Ok(None), Rewrite::Always).await;
        }
        may_have_guards
    }

    /// Deletes the conntrack entries of the IP tunnel's flows at a stop, so that plain routing can give them its own NAT.
    ///
    /// No server's datagram may arrive after its entry is deleted. It would start a flow on plain routing, and the next agent
    /// would exempt the client's datagrams as its replies. The tunnel therefore closes first. The policy rules go next, while the
    /// nftables rules still drop what they capture, so that no datagram takes plain routing with its old entry.
    pub(super) async fn release_tunnel_flows(&mut self) -> Result<(), KernelError> {
        self.settings.forwarding.send_modify(|forwarding| Arc::make_mut(forwarding).ip_tunnel = false);
        let unrouted = match self.settings.clear_on_stop {
            true => self.kernel.set_policy(&PolicyRouting::default()).await.map(drop),
            false => Ok(()),
        };
        self.delete_flows(bindings::bound_to_tunnel(self.settings.mask)).await;
        unrouted
    }

    /// Repairs the routing lock, and updates the source addresses and MTUs copied from plain routing. Returns false on error.
    pub(super) async fn hold_routing_lock(&mut self) -> bool {
        let is_needed = |ruleset: &&Ruleset| ruleset.has_lock() || ruleset.tunnel.is_some();
        let Some(ruleset) = self.firewall.applied().filter(is_needed).cloned() else { return true };
        let held = self.firewall.lock_routing(&*self.kernel, &ruleset).await;
        if held == Ok(true) {
            self.reports.firewall.repaired(&Drift::LockChanged.to_string());
            self.publish(|_| {});
        }
        held.inspect_err(|e| self.reports.firewall.debug(&e.to_string())).is_ok()
    }
}
