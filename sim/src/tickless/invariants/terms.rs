//! Checks each node's license state, the time that the node uses for license checks, and their effect on the data
//! plane.

use super::super::world::World;
use crate::sometimes;
use arctic_cluster::license::{EndpointGroup, State};
use arctic_core::model::{Code, UnixTime};
use arctic_reconcile::Compiled;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Returns the license state at the time `at`. This is an independent implementation of licensing.md §3.
fn state_by_spec(expires_at: UnixTime, at: UnixTime) -> State {
    let (e, t) = (expires_at.as_ms(), at.as_ms());
    if t + 30 * DAY_MS < e {
        State::Valid
    } else if t < e {
        State::Warning
    } else if t < e + 14 * DAY_MS {
        State::GracePeriod
    } else if t < e + 44 * DAY_MS {
        State::ReadOnly
    } else {
        State::Suspended
    }
}

/// Returns whether a license state permits a group of API operations. This implements the allow-lists of
/// licensing.md §3 independently of the product, so that the two can be compared.
pub(super) fn is_served_by_spec(state: State, group: EndpointGroup, has_recovery_token: bool) -> bool {
    use EndpointGroup::*;
    let writes = matches!(group, CreateOrUpdate | HandshakeNewPeer);
    let by_token = has_recovery_token && !writes && !matches!(group, Gossip | HandshakeKnownPeer);
    match state {
        State::Valid | State::Warning | State::GracePeriod => true,
        State::ReadOnly => by_token || !writes && !matches!(group, Administer | Unlisted),
        State::Suspended => by_token || matches!(group, Probe | Dashboard | Token | License | LeaveCluster),
    }
}

impl World {
    /// Checks that node `n` permits exactly the API operations that the specification allows in its license state, with
    /// and without a recovery token (invariant L5).
    fn check_allow_list(&mut self, n: usize) {
        let Some(member) = self.nodes[n].member() else { return };
        let (entitlement, state) = (&member.entitlement, member.entitlement.state);
        let code = if state == State::Suspended { Code::LicenseSuspended } else { Code::LicenseReadOnly };
        let asked = EndpointGroup::ALL.into_iter().flat_map(|group| [(group, false), (group, true)]);
        let wrong = asked.into_iter().find(|(group, token)| match entitlement.check(*group, *token) {
            Ok(()) => !is_served_by_spec(state, *group, *token),
            Err(refusal) => is_served_by_spec(state, *group, *token) || refusal.code != code,
        });
        if let Some((group, token)) = wrong {
            let what = format!(
                "n{} in license state {state} decides wrongly about {group:?} (recovery token: {token})",
                n + 1
            );
            self.violate("L5", what);
        }
    }

    /// Checks L5 after an operator's request: the request succeeded only if the license state permits it.
    pub(in super::super) fn observe_work(&mut self, n: usize, group: EndpointGroup, state: State, is_done: bool) {
        if is_done && !is_served_by_spec(state, group, false) {
            self.violate("L5", format!("n{} does {group:?} for an operator while its license is {state}", n + 1));
        }
    }

    /// Checks after each periodic license evaluation that the license state follows from the expiry date (L1), that
    /// setting the clock back does not extend the license (L2), and that a forward jump of the clock alone does not
    /// suspend it (L3).
    pub(in super::super) fn check_license(&mut self, n: usize) {
        let now = self.now;
        let node = &self.nodes[n];
        let wall = node.clock.unix(now);
        let boot = node.boots;
        let Some(member) = node.member() else { return };
        let clock = &member.license_clock;
        let (state, mark, suspect) = (member.entitlement.state, clock.mark(), clock.is_suspect());
        let expires_at = member.license.expires_at();
        let time = wall.max(mark);
        let by_spec = state_by_spec(expires_at, time);
        let worst = state_by_spec(expires_at, mark).max(State::ReadOnly);
        let expected = if suspect { by_spec.min(worst) } else { by_spec };
        let mut wrong = Vec::new();
        if member.entitlement.effective_time != time {
            wrong.push((
                "L2",
                format!("uses {} as its effective time instead of {time}", member.entitlement.effective_time),
            ));
        }
        if state != expected {
            let invariant = if suspect { "L3" } else { "L1" };
            wrong.push((invariant, format!("is {state} at {time}, expires {expires_at}, expected {expected}")));
        }
        if let Some((at_boot, before)) = self.checker.marks.insert(n, (boot, mark))
            && at_boot == boot
            && mark < before
        {
            wrong.push(("L2", format!("moved its high-water mark back from {before} to {mark}")));
        }
        for (invariant, what) in wrong {
            self.violate(invariant, format!("n{} {what}", n + 1));
        }
        self.check_allow_list(n);
    }

    /// Checks invariants L4 and K1 after a reconciler pass. The node's kernel must capture the traffic that its
    /// services select, or no traffic if its license is suspended.
    pub(in super::super) fn check_plan(&mut self, n: usize, compiled: &Compiled) {
        let node = &self.nodes[n];
        let Some(member) = node.member() else { return };
        let runs = member.entitlement.state < State::Suspended;
        let (applied, captures) = (node.applied.clone(), compiled.routes.captures.len());
        let tables = node.kernel.tables();
        sometimes!(captures > 0, "a service captures traffic");
        if !runs && captures > 0 {
            self.violate("L4", format!("n{} is suspended and captures {captures} routes", n + 1));
        }
        if runs && compiled.skipped.values().any(|s| s.reason == "LICENSE_SUSPENDED") {
            self.violate("L4", format!("n{} stops services that its license permits", n + 1));
        }
        let ruleset = compiled.routes.on_bare_host();
        if applied.as_ref() != Some(&ruleset) || tables != Some(ruleset.program().to_vec()) {
            self.violate("K1", format!("n{} applied a different ruleset than it compiled", n + 1));
        }
    }
}
