//! Updates each service's conditions after a reconciler pass.

use super::{
    desired::{Compiled, Desired, Skipped},
    network::{InterfaceOutcome, interface_specs},
    status::{Condition, ConditionStatus, Reconciler, Status},
};
use arctic_core::model::{ServiceId, UnixTime};

impl Condition {
    fn applied(reconciler: Reconciler, message: &str, observed_version: u64, at: UnixTime) -> Self {
        let (status, reason) = (ConditionStatus::Applied, "APPLIED".to_owned());
        Self { reconciler, status, reason, message: message.to_owned(), observed_version, at }
    }
}

/// Sets the `network` condition of each service from the outcome of reconciling the interfaces.
pub(super) fn set_interface_conditions(
    status: &mut Status,
    desired: &Desired,
    worked: &InterfaceOutcome,
    at: UnixTime,
) {
    let by = Reconciler::Network;
    let (specs, _) = interface_specs(desired);
    let left: Vec<ServiceId> = status.conditions.keys().copied().collect();
    for id in left {
        if !worked.skipped.contains_key(&id) && !specs.iter().any(|spec| spec.service == id) {
            status.drop_condition(id, by);
        }
    }
    for service in &desired.services {
        let said = match worked.skipped.get(&service.id) {
            Some(skipped) => Some(skipped.clone()),
            None => specs.iter().find(|spec| spec.service == service.id).and_then(|spec| spec.shortfall(worked)),
        };
        let about_it = worked.facts.contains_key(&service.id) || said.is_some();
        let applied = || Condition::applied(by, "the service's interface is set up", service.version, at);
        let condition = said.map_or_else(applied, |skipped| skipped.condition(by, service.version, at));
        if about_it {
            status.set_condition(service.id, condition);
        }
    }
}

/// Sets the `tproxy`, `iptun` and `firewall` conditions of each service. `intact` means that no drift has been detected
/// since the rules were last applied. In that case, a failed firewall update does not mark a service as failed if the
/// installed rules already cover its current version.
pub(super) fn set_conditions(
    status: &mut Status,
    compiled: &Compiled,
    firewall: Result<(), &str>,
    intact: bool,
    at: UnixTime,
) {
    status.conditions.retain(|id, _| compiled.versions.contains_key(id));
    for (&id, &version) in &compiled.versions {
        let skipped = |by| compiled.skipped.get(&(id, by)).map(|s| s.condition(by, version, at));
        let applied = |by, message| Condition::applied(by, message, version, at);
        let (by_proxy, by_tunnel) = match compiled.forwarding.tcp_as_packets.contains(&id) {
            true => ("this service does not use the TCP proxy", "the IP tunnel carries all of the service's traffic"),
            false => ("the TCP proxy carries this service", "the IP tunnel carries the service's non-TCP traffic"),
        };
        status.set_condition(id, skipped(Reconciler::Tproxy).unwrap_or_else(|| applied(Reconciler::Tproxy, by_proxy)));
        let tunnelled = compiled.tunnel.is_some() && compiled.forwarding.services.contains_key(&id);
        match skipped(Reconciler::Iptun) {
            Some(tunnel) => status.set_condition(id, tunnel),
            None if tunnelled => status.set_condition(id, applied(Reconciler::Iptun, by_tunnel)),
            None => status.drop_condition(id, Reconciler::Iptun),
        }
        if !compiled.outgoing.contains(&id) {
            continue;
        }
        let by = Reconciler::Firewall;
        let holds = |c: &Condition| c.observed_version == version && c.status == ConditionStatus::Applied;
        let condition = match (firewall, skipped(by)) {
            (_, Some(skipped)) => skipped,
            (Ok(()), None) => applied(by, "the service's firewall rules are installed"),
            // The last good rules are still installed, and they already cover this version of the service.
            (Err(_), None) if intact && status.condition(id, by).is_some_and(holds) => continue,
            (Err(reason), None) => Skipped::failed("KERNEL_REFUSED", reason).condition(by, version, at),
        };
        status.set_condition(id, condition);
    }
}
