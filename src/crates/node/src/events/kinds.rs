//! The types of event, and the data that each one carries (api.md §8).

use arctic_cluster::license::State;
use arctic_core::model::{
    ClientId, ClusterId, Degradation, PathHealth, PeerId, PeerStatus, ServiceId, Transport, UnixTime, UplinkRole,
};
use arctic_reconcile::Reconciler;
use serde::Serialize;

/// The most rules that one event names.
const REMOVED_RULES_MAX: usize = 32;

/// Defines [`NewEvent`] and [`EVENT_TYPES`] from one table.
macro_rules! events {
    ($($kind:literal => $variant:ident($data:ty),)*) => {
        /// All types of event that the agent's event log can contain.
        pub const EVENT_TYPES: &[&str] = &[$($kind),*];

        /// An event that has not been added to the event log yet. It serializes as its data alone.
        #[derive(Serialize)]
        #[serde(untagged)]
        pub enum NewEvent {
            $($variant($data),)*
        }

        impl NewEvent {
            pub fn kind(&self) -> &'static str {
                match self {
                    $(Self::$variant(_) => $kind,)*
                }
            }
        }
    };
}

// A new type goes at the end, because the released `EVENT_TYPES` is the start of this list.
events! {
    "peer.added" => PeerAdded(NamedPeer),
    "peer.removed" => PeerRemoved(NamedPeer),
    "peer.healthy" => PeerHealthy(HealthChange),
    "peer.unhealthy" => PeerUnhealthy(HealthChange),
    "peer.unreachable" => PeerUnreachable(HealthChange),
    "service.created" => ServiceCreated(NamedService),
    "service.updated" => ServiceUpdated(NamedService),
    "service.deleted" => ServiceDeleted(NamedService),
    "service.applied" => ServiceApplied(ServiceOutcome),
    "service.failed" => ServiceFailed(ServiceOutcome),
    "service.switched" => ServiceSwitched(TargetSwitch),
    "service.transport" => ServiceTransport(TransportSwitch),
    "route.changed" => RouteChanged(ChangedRoutes),
    "uplink.state" => UplinkState(UplinkChange),
    "uplink.switched" => UplinkSwitched(UplinkSwitch),
    "license.state" => LicenseState(LicenseChange),
    "credential.created" => CredentialCreated(NamedCredential),
    "credential.revoked" => CredentialRevoked(NamedCredential),
    "credential.rotated" => CredentialRotated(NamedCredential),
    "drift.repaired" => DriftRepaired(DriftRepair),
    "forwarding.enabled" => ForwardingEnabled(ForwardingSettings),
    "cluster.merged" => ClusterMerged(ClusterMerge),
    "cluster.locked" => ClusterLocked(LockChange),
    "cluster.unlocked" => ClusterUnlocked(LockChange),
    "agent.started" => AgentStarted(AgentVersion),
    "agent.stopping" => AgentStopping(AgentVersion),
    "path.changed" => PathChanged(ChangedPath),
    "problem.began" => ProblemBegan(HostProblem),
    "problem.ended" => ProblemEnded(HostProblem),
    "policy.changed" => PolicyChanged(PolicyChange),
    "policy.conflict" => PolicyConflict(ConflictingEdits),
    "change.reverted" => ChangeReverted(RevertedChange),
    "change.reapplied" => ChangeReapplied(ReappliedChange),
    "inline.carried" => InlineCarried(InlineChange),
    "inline.in_clear" => InlineInClear(InlineChange),
}

#[derive(Serialize)]
pub struct NamedPeer {
    pub peer_id: PeerId,
    pub name: String,
}

#[derive(Serialize)]
pub struct HealthChange {
    pub peer_id: PeerId,
    pub name: String,
    pub status: PeerStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[derive(Serialize)]
pub struct NamedService {
    pub service_id: ServiceId,
    pub name: String,
    pub source_peer_id: PeerId,
    pub source_peer_name: Option<String>,
    pub target_peer_id: PeerId,
    pub target_peer_name: Option<String>,
    pub version: u64,
}

#[derive(Serialize)]
pub struct ServiceOutcome {
    #[serde(flatten)]
    pub service: NamedService,
    /// The reconciler that has failed, or null if all have applied the service.
    pub reconciler: Option<Reconciler>,
    pub reason: String,
    pub message: String,
}

#[derive(Serialize)]
pub struct TargetSwitch {
    #[serde(flatten)]
    pub service: NamedService,
    pub current_target_peer_id: PeerId,
    pub current_target_peer_name: Option<String>,
}

#[derive(Serialize)]
pub struct TransportSwitch {
    #[serde(flatten)]
    pub service: NamedService,
    pub effective_transport: Transport,
    pub reason: String,
}

#[derive(Serialize)]
pub struct ChangedRoutes {
    pub service_id: ServiceId,
    pub name: String,
    pub version: u64,
    /// The number of routes that the service has now.
    pub routes: usize,
}

#[derive(Serialize)]
pub struct UplinkChange {
    pub name: String,
    pub state: &'static str,
    pub degradation: Option<Degradation>,
    pub reason: Option<String>,
}

#[derive(Serialize)]
pub struct UplinkSwitch {
    pub from: Option<String>,
    pub to: Option<String>,
    /// The role of the uplink `to`.
    pub role: Option<UplinkRole>,
}

#[derive(Serialize)]
pub struct LicenseChange {
    pub state: State,
    pub since: UnixTime,
}

#[derive(Serialize)]
pub struct NamedCredential {
    pub client_id: ClientId,
    pub description: String,
    pub issuer_peer_id: PeerId,
    pub issuer_peer_name: Option<String>,
}

/// Only a repair of the firewall has the optional fields.
#[derive(Serialize)]
pub struct DriftRepair {
    pub reconciler: Reconciler,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_connections: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

#[derive(Serialize)]
pub struct ForwardingSettings {
    /// The sysctl assignments, separated by spaces.
    pub settings: String,
}

#[derive(Serialize)]
pub struct ClusterMerge {
    pub cluster_id: Option<ClusterId>,
    pub alias: ClusterId,
}

#[derive(Serialize)]
pub struct LockChange {
    pub lock: LockHolder,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct LockHolder {
    pub holder_peer: PeerId,
    pub holder_name: String,
    pub client_id: Option<ClientId>,
    pub purpose: String,
    pub acquired_at: UnixTime,
}

#[derive(Serialize)]
pub struct AgentVersion {
    pub version: &'static str,
}

#[derive(Serialize)]
pub struct ChangedPath {
    pub peer_id: PeerId,
    pub name: String,
    pub path: String,
    pub uplink: Option<String>,
    pub state: PathHealth,
    pub preferred: bool,
    pub reason: &'static str,
    pub skipped: u32,
}

#[derive(Serialize)]
pub struct HostProblem {
    pub peer_id: PeerId,
    pub name: String,
    pub check: String,
    pub severity: &'static str,
    pub reason: String,
}

#[derive(Serialize)]
pub struct PolicyChange {
    /// This is `host` or `cluster`.
    pub policy: &'static str,
    pub change: String,
    pub actor: String,
    pub author_peer_id: PeerId,
    pub author_peer_name: Option<String>,
    #[serde(flatten)]
    pub removed: Option<RemovedRules>,
}

#[derive(Serialize)]
pub struct RemovedRules {
    removed_rule_count: usize,
    removed_rules: Vec<String>,
}

impl RemovedRules {
    /// Counts the rules and keeps the first ones. Returns `None` if there are no rules.
    pub fn of(mut rules: Vec<String>) -> Option<Self> {
        let count = rules.len();
        rules.truncate(REMOVED_RULES_MAX);
        (count > 0).then_some(Self { removed_rule_count: count, removed_rules: rules })
    }
}

#[derive(Serialize)]
pub struct ConflictingEdits {
    pub peers: Vec<String>,
    pub left_out: Vec<String>,
}

#[derive(Serialize)]
pub struct RevertedChange {
    pub change: String,
    pub restored: Vec<String>,
    pub reason: String,
}

#[derive(Serialize)]
pub struct ReappliedChange {
    pub change: String,
    pub objects: Vec<String>,
}

#[derive(Serialize)]
pub struct InlineChange {
    pub peer_id: PeerId,
    pub name: String,
    pub addresses: Vec<std::net::IpAddr>,
    /// Why the traffic is in clear.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_policy_change_names_removed_rules_only_if_there_are_any() {
        let author = PeerId::from_bytes([1; 16]);
        let data = |removed: usize| {
            json!(NewEvent::PolicyChanged(PolicyChange {
                policy: "host",
                change: "cleared".to_owned(),
                actor: "root".to_owned(),
                author_peer_id: author,
                author_peer_name: None,
                removed: RemovedRules::of(vec!["allow".to_owned(); removed]),
            }))
        };

        let mut expected = json!({
            "policy": "host", "change": "cleared", "actor": "root", "author_peer_id": author, "author_peer_name": null,
        });
        assert_eq!(data(0), expected);

        expected["removed_rule_count"] = json!(40);
        expected["removed_rules"] = json!(vec!["allow"; 32]);
        assert_eq!(data(40), expected);
    }
}
