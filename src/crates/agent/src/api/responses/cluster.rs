//! The response types for health checks, cluster status, the cluster lock, pending changes, the audit log and events.

use super::{Field, view};
use crate::api::schema::{constant, list, nullable, one_of, refer};
use arctic_cluster::license::State;
use arctic_core::{
    model::{ClientId, ClusterId, Endpoint, PeerId, PeerStatus, RequestId, UnixTime},
    wire::record::AdmissionMode,
};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

view! {
    /// The response of `/livez`. The order of its fields is part of the compatibility contract.
    pub struct LivenessView => Liveness {
        status: &'static str = one_of(["ok", "fail"]),
        timestamp: UnixTime,
    }

    /// The response of `/readyz`. The order of its fields is part of the compatibility contract.
    pub struct ReadinessView => Readiness {
        status: &'static str = one_of(["ok", "fail"]),
        timestamp: UnixTime,
        checks: Vec<ReadinessCheckView>,
    }

    pub struct ReadinessCheckView => ReadinessCheck {
        name: &'static str,
        status: &'static str = one_of(["ok", "fail"]),
        message: String,
    }

    /// An agent's public identity. Ids that do not exist yet are empty strings.
    pub struct IdentityView => Identity {
        peer_id: String,
        public_key: String,
        license_id: String,
        cluster_id: String,
        version: &'static str,
        /// The commit that the agent was built from, or `development` or `unknown`.
        build: &'static str,
        /// Whether the agent serves HTTPS on its API port. Agents of release 0.1.0 omit this field.
        tls: bool,
    }

    pub struct ClusterStatusView => ClusterStatus {
        cluster_id: ClusterId,
        aliases: Vec<ClusterId>,
        local_peer_id: PeerId,
        converged: bool,
        registries: BTreeMap<String, RegistryView>,
        peers: Vec<PeerSummaryView>,
        license_state: State,
        admission_mode: AdmissionMode,
        lock: Option<ClusterLockView> = nullable(refer("Lock")),
        warnings: Vec<String>,
        findings: Vec<FindingView>,
    }

    pub struct RegistryView => Registry {
        count: usize,
        digest: String,
    }

    pub struct PeerSummaryView => PeerSummary {
        id: PeerId,
        name: String,
        status: PeerStatus,
        reason: Option<String>,
        last_seen: Option<UnixTime>,
        endpoint: Option<Endpoint>,
        rtt_ms: Option<f64>,
        version: Option<String>,
        /// The digest that the peer last reported for each registry
        registries: BTreeMap<String, String>,
    }

    pub struct FindingView => Finding {
        id: &'static str,
        cause: String,
        fix: String,
    }

    pub struct SyncedView => Synced {
        triggered: bool = constant(true),
        peers: usize,
        reached: usize,
    }

    pub struct ClusterInitView => ClusterInit {
        cluster_id: ClusterId,
        created_by: Option<PeerId>,
        oldest_peer_id: PeerId,
        was_created: bool,
        message: String,
    }

    pub struct ClusterLockView => ClusterLock {
        holder_peer: PeerId,
        holder_name: Option<String>,
        client_id: Option<ClientId>,
        purpose: String,
        acquired_at: UnixTime,
        ttl_s: u32,
        expires_at: UnixTime,
        ;
        /// The cluster lock's token, which is sent only to the holder and is null in a dry run
        token: Option<String>,
    }

    pub struct LockStateView => LockState {
        lock: Option<ClusterLockView> = nullable(refer("Lock")),
    }

    pub struct ClearedLockView => ClearedLock {
        cleared: Option<ClusterLockView> = nullable(refer("Lock")),
    }

    /// A change to services that their source peer reverts at a deadline unless it is confirmed.
    pub struct PendingChangeView => PendingChange {
        id: String,
        peer_id: PeerId,
        client_id: Option<ClientId>,
        services: Vec<String>,
        created_at: UnixTime,
        deadline: UnixTime,
    }

    pub struct NewPendingChangeView => NewPendingChange {
        pending: PendingChangeView = refer("PendingConfirm"),
    }

    pub struct PendingListView => PendingList {
        pending: Vec<PendingChange> = list(refer("PendingConfirm")),
        unreached: Vec<PeerId>,
    }

    pub struct ConfirmedView => Confirmed {
        confirmed: Vec<PendingChange> = list(refer("PendingConfirm")),
        unreached: Vec<PeerId>,
    }

    pub struct AuditEntryView => AuditEntry {
        time: UnixTime,
        actor: String,
        actor_name: Option<String>,
        source: String,
        verb: String,
        object: String,
        object_name: Option<String>,
        result: String,
        request_id: RequestId,
    }

    pub struct AuditListView => AuditList {
        entries: Vec<AuditEntryView>,
    }

    /// The fields that every event has. The other fields depend on its type.
    pub struct EventView => Event {
        id: String,
        at: UnixTime,
        r#type: String,
    }
}

// An agent collects the pending changes of the other peers, and passes them on exactly as it received them.
impl Field for PendingChange {
    type Read = Self;
}

impl Serialize for PendingChange {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}
