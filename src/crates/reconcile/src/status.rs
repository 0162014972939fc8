//! The status of the reconcilers, for `/readyz`, service conditions and metrics.

use super::Effect;
use arctic_core::model::{OrderBy, PeerId, ServiceId, UnixTime, json_words};
use arctic_host::kernel::{IpForwarding, Mac};
use ipnet::IpNet;
use serde::Serialize;
use std::{collections::BTreeMap, sync::Arc};

json_words! {
    /// The reconcilers, in the order in which they start.
    pub enum Reconciler {
        Network, "network";
        Firewall, "firewall";
        Tproxy, "tproxy";
        Iptun, "iptun";
    }
}

impl Reconciler {
    /// Returns the value of the `component` field in this reconciler's log lines (operations.md §2).
    pub const fn component(self) -> &'static str {
        match self {
            Reconciler::Network => "netmgr",
            Reconciler::Firewall => "fwmgr",
            Reconciler::Tproxy => "tproxymgr",
            Reconciler::Iptun => "iptunmgr",
        }
    }
}

json_words! {
    pub enum ConditionStatus {
        Applied, "applied";
        Pending, "pending";
        Failed, "failed";
    }
}

/// The status of one service in one reconciler (api.md §5).
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Condition {
    pub reconciler: Reconciler,
    pub status: ConditionStatus,
    /// The machine-readable reason for a service's condition, such as `APPLIED` or `TRANSPORT_UNAVAILABLE`.
    pub reason: String,
    pub message: String,
    /// The version of the service that this condition describes.
    pub observed_version: u64,
    /// The time at which this condition last changed.
    pub at: UnixTime,
}

/// The condition reason for a peer that does not respond.
pub const PEER_UNREACHABLE: &str = "PEER_UNREACHABLE";

/// The condition reason for a service that an operator has paused.
pub const PAUSED: &str = "PAUSED";

impl Condition {
    /// Returns whether this condition shows that this host has applied the service. `PEER_UNREACHABLE` counts as
    /// applied, because it means only that the peer at the service's other end does not respond. So does a pause, which is
    /// what the operator has asked for.
    pub fn is_applied(&self) -> bool {
        self.status == ConditionStatus::Applied || [PEER_UNREACHABLE, PAUSED].contains(&self.reason.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReconcilerStatus {
    /// The time of a reconciler's last successful pass, or `None` if no pass has succeeded yet.
    pub last_success: Option<UnixTime>,
    /// The reason why a reconciler's last pass failed, or `None` if it succeeded.
    pub failure: Option<String>,
    pub passes: u64,
    pub failures: u64,
    pub drift_repairs: u64,
    pub last_pass_ms: u64,
}

/// The actual state of a service's interface in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceFacts {
    pub mac: Mac,
    pub up: bool,
    /// The service interface's first IPv4 address.
    pub ipv4: Option<IpNet>,
    pub ipv6: Option<IpNet>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    pub network: ReconcilerStatus,
    pub firewall: ReconcilerStatus,
    pub tproxy: ReconcilerStatus,
    pub iptun: ReconcilerStatus,
    /// The conditions of each service for which this peer is the source or the target.
    pub conditions: BTreeMap<ServiceId, Vec<Condition>>,
    /// The existing interfaces of the services whose source is this peer.
    pub interfaces: BTreeMap<ServiceId, InterfaceFacts>,
    /// The fwmarks of the services whose source is this peer, shifted into the bits of `FWMARK_MASK`.
    pub fwmarks: BTreeMap<ServiceId, u32>,
    /// The active target peer of each service whose source is this peer.
    pub targets: BTreeMap<ServiceId, PeerId>,
    /// The newest store revision that the `network` and `firewall` reconcilers have both applied successfully. A peer
    /// update with `?wait=applied` waits for this number to reach the revision of its change.
    pub applied_revision: u64,
    /// What the rules that are currently installed capture.
    pub ruleset: Arc<Effect>,
    /// The host's IP forwarding settings after the last reconciler pass.
    pub ip_forwarding: IpForwarding,
}

impl Status {
    /// Returns the status of each reconciler, in the order in which they start.
    pub fn reconcilers(&self) -> [(Reconciler, &ReconcilerStatus); 4] {
        [
            (Reconciler::Network, &self.network),
            (Reconciler::Firewall, &self.firewall),
            (Reconciler::Tproxy, &self.tproxy),
            (Reconciler::Iptun, &self.iptun),
        ]
    }

    /// Adds or replaces a service's condition. An unchanged condition keeps its timestamp.
    pub(super) fn set_condition(&mut self, service: ServiceId, new: Condition) {
        let conditions = self.conditions.entry(service).or_default();
        let Some(old) = conditions.iter_mut().find(|c| c.reconciler == new.reconciler) else {
            conditions.push(new);
            conditions.order_by_key(|c| c.reconciler);
            return;
        };
        if (Condition { at: old.at, ..new.clone() }) != *old {
            *old = new;
        }
    }

    /// Removes the condition that one reconciler had set for a service.
    pub(super) fn drop_condition(&mut self, service: ServiceId, reconciler: Reconciler) {
        if let Some(conditions) = self.conditions.get_mut(&service) {
            conditions.retain(|c| c.reconciler != reconciler);
        }
    }

    pub fn condition(&self, service: ServiceId, reconciler: Reconciler) -> Option<&Condition> {
        self.conditions.get(&service)?.iter().find(|c| c.reconciler == reconciler)
    }
}
