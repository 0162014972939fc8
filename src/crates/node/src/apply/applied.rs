//! Waits until the reconcilers of this agent or of a peer have applied a change (api.md §2, `?wait=applied`).

use crate::{
    reachability::{Reachability, peer_client::PeerRequest},
    state::{LocalPeer, Shared, SharedMember},
};
use arctic_cluster::{
    license::IP_TUNNEL,
    policy::{PolicyApplied, PolicyState},
};
use arctic_core::{
    model::{PeerId, Refused, ServiceId},
    wire::applied::{AppliedReply, AppliedRequest, PATH, Unapplied, WAIT_MAX_S},
};
use arctic_host::kernel::{HostSetting, Kernel};
use arctic_reconcile::{Condition, ConditionStatus, PEER_UNREACHABLE, Reconciler, Status};
use arctic_store::{Revision, Store};
use serde_json::json;
use std::{sync::Arc, time::Duration};
use tokio::{sync::watch, time::timeout};

/// The reasons for a failed service condition that a retry cannot fix.
const PERMANENT_REASONS: [&str; 4] =
    ["LICENSE_FEATURE_DISABLED", "MARKS_EXHAUSTED", "SAME_PEER", "TRANSPORT_UNAVAILABLE"];
/// The extra time that this agent allows for a peer's response, on top of the time that it asked the peer to wait for a
/// change to be applied.
const RESPONSE_MARGIN: Duration = Duration::from_secs(3);
/// How long the creation of a service waits for a target peer to report whether IP forwarding is enabled on its host.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reports which changes to services the reconcilers of this agent or of a peer have not applied yet.
pub struct ApplyProgress {
    kernel: Arc<dyn Kernel>,
    store: Store,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    status: Arc<watch::Sender<Status>>,
    reachability: Arc<Reachability>,
}

impl ApplyProgress {
    pub fn new(shared: &Shared, reachability: &Arc<Reachability>) -> Arc<Self> {
        Arc::new(Self {
            kernel: shared.env.kernel.clone(),
            store: shared.store.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            status: shared.status.clone(),
            reachability: reachability.clone(),
        })
    }

    /// Waits until this agent's reconcilers have applied a version of a service, or until the requested time is up.
    /// Returns what is still unapplied.
    pub async fn applied_here(&self, request: &AppliedRequest) -> AppliedReply {
        let within = Duration::from_millis(request.wait_ms).min(Duration::from_secs(WAIT_MAX_S));
        let is_source = self.is_source_of(request);
        let reply = self.wait_for_status(within, |status| unapplied(status, request, is_source)).await;
        AppliedReply { forwarding_to_turn_on: self.forwarding_to_turn_on().await, ..reply }
    }

    /// Returns a notice for the operator about each host on which a new service from this agent to `targets` will
    /// enable IP forwarding. Call this before the service is written, because the hosts then enable forwarding and no
    /// longer report it as off.
    pub async fn forwarding_notices(&self, targets: impl IntoIterator<Item = PeerId>) -> Vec<String> {
        let Some(own) = self.local.identity().map(|identity| identity.peer_id) else { return vec![] };
        let read = self.store.read::<_, Refused>(|v| Ok((v.trusted_peers()?, v.services()?)));
        let Ok((peers, services)) = read else { return vec![] };
        let ends: Vec<PeerId> = targets.into_iter().chain([own]).collect();
        // A host that already has a service already has IP forwarding enabled, so it needs no notice.
        let is_first = |peer| ends.contains(&peer) && !services.iter().any(|service| service.body.has_end(peer));
        let request = AppliedRequest { service: ServiceId::from_bytes([0; 16]), version: None, wait_ms: 0 };
        let mut notices = vec![];
        for peer in peers.iter().filter(|peer| is_first(peer.peer_id)) {
            let settings = if peer.peer_id == own {
                self.forwarding_to_turn_on().await
            } else if self.member.is_healthy(peer.peer_id) {
                let reply = timeout(NOTICE_TIMEOUT, self.applied_at(peer.peer_id, &request)).await;
                reply.unwrap_or_default().forwarding_to_turn_on
            } else {
                vec![]
            };
            if !settings.is_empty() {
                notices.push(format!(
                    "this service turns on IP forwarding on {} ({}). The neighbours on its uplinks cannot use that.",
                    peer.display_name(),
                    settings.join(", ")
                ));
            }
        }
        notices
    }

    async fn forwarding_to_turn_on(&self) -> Vec<String> {
        if !self.local.entitlement().is_some_and(|e| e.document.features().allows(IP_TUNNEL)) {
            return vec![];
        }
        let off = self.kernel.read_ip_forwarding().await.unwrap_or_default().off;
        off.into_iter().map(|family| HostSetting::forwarding(family).assignment()).collect()
    }

    /// Waits for at most the duration `within` until this agent's reconcilers have applied the current revision of the store.
    pub async fn applied_all_here(&self, within: Duration) -> AppliedReply {
        self.store.announce();
        let Revision(wanted) = *self.store.revision().borrow();
        let late = |status: &Status| {
            let done = status.applied_revision >= wanted;
            (!done).then(|| {
                pending(Some(Reconciler::Firewall), "OLD_REVISION", "the latest change has not been applied yet")
            })
        };
        self.wait_for_status(within, |status| late(status).into_iter().collect()).await
    }

    /// Asks `peer` to wait until it has applied a version of a service, and returns what the peer has not applied.
    pub async fn applied_at(&self, peer: PeerId, request: &AppliedRequest) -> AppliedReply {
        self.ask(peer, json!(request), request.wait_ms).await
    }

    /// Waits until `peer`, which may be this agent, enforces the requested version of the cluster's policy.
    pub async fn policy_applied(&self, peer: PeerId, request: PolicyApplied) -> AppliedReply {
        if self.local.identity().is_none_or(|own| own.peer_id != peer) {
            return self.ask(peer, json!(request), request.wait_ms).await;
        }
        let within = Duration::from_millis(request.wait_ms).min(Duration::from_secs(WAIT_MAX_S));
        let state = || self.store.read(|v| v.policy_state()).ok();
        let (edit, intent) = request.edit;
        let has_arrived = |state: PolicyState| state.has_seen(edit);
        let applied = async {
            let mut revision = self.store.revision();
            while !state().is_some_and(has_arrived) {
                revision.changed().await.ok()?;
            }
            let (mut reply, policy) = (self.applied_all_here(within).await, state()?.policy());
            reply.waiting_for.extend((!intent.is_met_by(policy.as_ref())).then(overridden));
            Some(reply)
        };
        let waiting_for = vec![pending(None, "OLD_REVISION", "the policy is not in force yet")];
        timeout(within, applied).await.ok().flatten().unwrap_or(AppliedReply { waiting_for, ..AppliedReply::default() })
    }

    async fn ask(&self, peer: PeerId, request: serde_json::Value, wait_ms: u64) -> AppliedReply {
        let answer_timeout = Duration::from_millis(wait_ms) + RESPONSE_MARGIN;
        let outgoing = PeerRequest { answer_timeout, ..PeerRequest::post(PATH, request.to_string()) };
        let silent = |why: String| AppliedReply {
            waiting_for: vec![pending(None, PEER_UNREACHABLE, &why)],
            ..AppliedReply::default()
        };
        match self.reachability.send_request(peer, &outgoing, None).await {
            Ok(answer) if answer.status == 200 => serde_json::from_slice(&answer.body)
                .unwrap_or_else(|e| silent(format!("the peer sent a malformed response: {e}"))),
            Ok(answer) => silent(format!("the peer responded with HTTP status {}", answer.status)),
            Err(Refused { text, .. }) => silent(text),
        }
    }

    fn is_source_of(&self, request: &AppliedRequest) -> bool {
        let service = self.store.read(|v| v.service(request.service));
        let own = self.local.identity().map(|i| i.peer_id);
        service.ok().flatten().is_some_and(|s| Some(s.body.source_peer_id) == own)
    }

    /// Waits for the reconcilers until `find_unapplied` reports no unapplied change or a permanent failure, or until
    /// the timeout `within` has passed.
    async fn wait_for_status(
        &self,
        within: Duration,
        find_unapplied: impl Fn(&Status) -> Vec<Unapplied>,
    ) -> AppliedReply {
        let mut status = self.status.subscribe();
        // Ignore a timeout, because the latest reconciler status is evaluated below either way.
        let is_settled = |now: &Status| {
            let left = find_unapplied(now);
            left.is_empty() || left.iter().any(failed_permanently)
        };
        drop(timeout(within, status.wait_for(is_settled)).await);
        let waiting_for = find_unapplied(&status.borrow());
        AppliedReply { waiting_for, ..AppliedReply::default() }
    }
}

/// Returns whether a reconciler's failure to apply a service is permanent, so that a retry cannot help. Only a change
/// to the service, the license or the host fixes such a failure.
fn failed_permanently(unapplied: &Unapplied) -> bool {
    unapplied.status == "failed" && PERMANENT_REASONS.contains(&unapplied.reason.as_str())
}

/// Returns the reasons why this host has not applied a service yet, or has not removed it if the request names no
/// version. Every peer of the service needs the TCP proxy, and the source peer also needs its firewall rules.
fn unapplied(status: &Status, request: &AppliedRequest, is_source: bool) -> Vec<Unapplied> {
    let conditions = status.conditions.get(&request.service).map_or(&[][..], Vec::as_slice);
    let Some(version) = request.version else {
        let left = |c: &Condition| pending(Some(c.reconciler), "STILL_APPLIED", "the service has not been removed yet");
        return conditions.iter().map(left).collect();
    };
    let needed =
        [Reconciler::Firewall, Reconciler::Tproxy].into_iter().filter(|r| is_source || *r != Reconciler::Firewall);
    let unseen = needed.filter(|r| !conditions.iter().any(|c| c.reconciler == *r));
    let unseen = unseen.map(|r| pending(Some(r), "NOT_SEEN", "the reconciler has not processed the service yet"));
    unseen.chain(conditions.iter().filter_map(|c| unapplied_condition(c, version))).collect()
}

fn unapplied_condition(condition: &Condition, version: u64) -> Option<Unapplied> {
    let by_license = condition.reconciler == Reconciler::Iptun && condition.reason == "LICENSE_FEATURE_DISABLED";
    if by_license {
        return None;
    }
    if condition.observed_version < version {
        return Some(pending(
            Some(condition.reconciler),
            "OLD_VERSION",
            "an earlier version of the service is still in effect",
        ));
    }
    if condition.is_applied() {
        return None;
    }
    let status = if condition.status == ConditionStatus::Failed { "failed" } else { "pending" };
    Some(Unapplied {
        reconciler: Some(condition.reconciler.text().to_owned()),
        status: status.to_owned(),
        reason: condition.reason.clone(),
        message: condition.message.clone(),
    })
}

pub fn overridden() -> Unapplied {
    Unapplied {
        status: "failed".to_owned(),
        ..pending(None, "POLICY_CONFLICT", "another change has overridden this one")
    }
}

fn pending(reconciler: Option<Reconciler>, reason: &str, message: &str) -> Unapplied {
    Unapplied {
        reconciler: reconciler.map(|reconciler| reconciler.text().to_owned()),
        status: "pending".to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::{Rng, ServiceId, UnixTime};
    use std::collections::BTreeMap;

    fn condition(reconciler: Reconciler, status: ConditionStatus, reason: &str, observed_version: u64) -> Condition {
        let at = UnixTime::from_secs(1);
        Condition { reconciler, status, reason: reason.into(), message: String::new(), observed_version, at }
    }

    #[test]
    fn a_service_is_applied_when_every_local_reconciler_has_applied_its_version() {
        let service = ServiceId::mint(UnixTime::from_secs(1), &mut Rng::from_seed([1; 32]));
        let status = |conditions: Vec<Condition>| Status {
            conditions: BTreeMap::from([(service, conditions)]),
            ..Status::default()
        };
        let request = AppliedRequest { service, version: Some(7), wait_ms: 0 };
        let reasons = |status: &Status, request, is_source| {
            unapplied(status, request, is_source).into_iter().map(|u| u.reason).collect::<Vec<_>>()
        };
        use ConditionStatus::{Applied, Failed};
        use Reconciler::{Firewall, Iptun, Tproxy};
        assert_eq!(reasons(&Status::default(), &request, true), ["NOT_SEEN", "NOT_SEEN"]);
        assert_eq!(reasons(&Status::default(), &request, false), ["NOT_SEEN"]);
        let tproxy = condition(Tproxy, Applied, "APPLIED", 7);
        assert_eq!(reasons(&status(vec![tproxy.clone()]), &request, true), ["NOT_SEEN"]);
        assert!(reasons(&status(vec![tproxy.clone()]), &request, false).is_empty());
        let old = condition(Firewall, Applied, "APPLIED", 6);
        assert_eq!(reasons(&status(vec![old, tproxy.clone()]), &request, true), ["OLD_VERSION"]);
        let failed = condition(Firewall, Failed, "KERNEL_REFUSED", 8);
        assert_eq!(reasons(&status(vec![failed, tproxy.clone()]), &request, true), ["KERNEL_REFUSED"]);
        let unlicensed = condition(Iptun, Failed, "LICENSE_FEATURE_DISABLED", 7);
        let all = status(vec![condition(Firewall, Applied, "APPLIED", 7), tproxy, unlicensed]);
        assert!(reasons(&all, &request, true).is_empty());
        let unheard = condition(Iptun, Failed, "PEER_UNREACHABLE", 7);
        let all =
            status(vec![condition(Firewall, Applied, "APPLIED", 7), condition(Tproxy, Applied, "APPLIED", 7), unheard]);
        assert!(
            reasons(&all, &request, true).is_empty(),
            "an unreachable peer does not prevent the service from being applied locally"
        );
        let lasting = |reason, version| {
            let failed = status(vec![condition(Firewall, Failed, reason, version)]);
            unapplied(&failed, &request, true).iter().any(failed_permanently)
        };
        assert!(lasting("TRANSPORT_UNAVAILABLE", 7), "a retry cannot fix this failure");
        assert!(!lasting("TRANSPORT_UNAVAILABLE", 6), "the failure belongs to an earlier version");
        assert!(!lasting("KERNEL_REFUSED", 7), "a retry may succeed");
        let gone = AppliedRequest { version: None, ..request };
        assert_eq!(reasons(&all, &gone, true), ["STILL_APPLIED"; 3]);
        assert!(reasons(&Status::default(), &gone, true).is_empty());
    }
}
