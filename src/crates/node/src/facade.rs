//! The methods that the API, the CLI and the simulator call on a [`Node`]. Each method forwards to the component that
//! does the work, and is documented there. `src/released` needs the public ones. Code in this crate can also reach a
//! component directly, as in `node.cluster().sites`.

use super::{
    AddPeer, Added, AuditEntry, BootstrapRequest, Bootstrapped, Cluster, ClusterInit, ClusterView, Config, Diagnostics,
    EventLog, Examined, History, Identity, Invited, LockOptions, LockView, Node, PathPerf, PeerAnswer, PeerHealth,
    PeerRequest, PerfOptions, Plane, Reachability, Switched, SyncOutcome, UplinkStatus, reachability::relay::Purpose,
    state::peers,
};
use arctic_cluster::{
    handshake::WaitingHost,
    license::{Entitlement, LicenseDocument, TrustRoots},
};
use arctic_core::{
    model::{
        Check, Endpoint, Finding, Findings, Invitation, PeerId, Refused, Rng, Secret, ServiceId, TrafficClass,
        Transport, UnixTime,
    },
    wire::{
        applied::{AppliedReply, AppliedRequest},
        gossip::Op,
        handshake::SessionId,
        lock::LockReply,
        perf::Perf,
        record::{Deactivation, Record, RecordKey},
        request::OnBehalf,
    },
};
use arctic_host::env::{Choice, Dialled, Env, FlowFilter, Flows, Traffic};
use arctic_reconcile::Status;
use arctic_store::{PeerRow, Store, StoreError};
use bytes::Bytes;
use serde_json::Value;
use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{mpsc, watch};

/// Methods that access the agent's state and logs, and that query the engines.
impl Node {
    pub fn cluster(&self) -> &Cluster {
        &self.inner.cluster
    }

    pub fn diagnostics(&self) -> &Diagnostics {
        &self.inner.diagnostics
    }

    pub fn is_contested(&self) -> bool {
        peers::is_contested(self.store())
    }

    pub fn env(&self) -> &Env {
        &self.inner.shared.env
    }

    pub fn config(&self) -> &Config {
        &self.inner.shared.config
    }

    pub fn store(&self) -> &Store {
        &self.inner.shared.store
    }

    pub fn findings(&self) -> &Findings {
        &self.inner.shared.findings
    }

    pub fn reconcile_status(&self) -> Status {
        self.find_in_reconcile_status(Status::clone)
    }

    pub fn find_in_reconcile_status<T>(&self, f: impl FnOnce(&Status) -> T) -> T {
        f(&self.inner.shared.status.borrow())
    }

    pub fn audit_list(&self) -> &History<AuditEntry> {
        self.inner.shared.audit.history()
    }

    pub fn audit(&self, entry: AuditEntry) {
        self.inner.shared.audit.record(entry);
    }

    pub fn traffic(&self) -> Traffic {
        self.inner.shared.engines.traffic()
    }

    /// Returns the flows through this agent, including those that were rejected.
    pub fn flows(&self, filter: &FlowFilter) -> Flows {
        self.inner.shared.engines.questions().map(|engines| engines.flows(filter)).unwrap_or_default()
    }

    pub fn wait_observer(&self) -> Option<Arc<dyn arctic_host::env::Questions>> {
        self.inner.shared.engines.questions()
    }

    /// Returns, for each transport that has reached `peer`, the peer's address and port at which it did so.
    pub fn arrivals_of(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)> {
        self.inner.shared.engines.questions().map(|engines| engines.arrivals(peer)).unwrap_or_default()
    }

    pub fn choice_for(&self, target: PeerId) -> Option<Choice> {
        self.inner.shared.engines.choice_for(target)
    }

    /// Returns whether this host carries the TCP of a service as packets.
    pub fn carries_tcp_as_packets(&self, service: arctic_core::model::ServiceId) -> bool {
        self.inner.shared.engines.forwarding.borrow().tcp_as_packets.contains(&service)
    }

    pub fn exceptions(&self) -> arctic_host::kernel::Exceptions {
        self.inner.shared.exceptions.borrow().clone()
    }

    pub fn usage_record(&self) -> &super::usage::UsageRecord {
        &self.inner.shared.record
    }

    pub fn choice_for_class(&self, target: PeerId, class: TrafficClass) -> Option<Choice> {
        self.inner.shared.engines.questions()?.choice(target, class)
    }

    pub async fn dial_as_client(&self, client: SocketAddr, dest: SocketAddr) -> Option<Dialled> {
        self.inner.shared.engines.dial_as_client(client, dest).await
    }

    pub fn uplinks(&self) -> Vec<UplinkStatus> {
        self.inner.uplinks.statuses()
    }

    pub async fn read_interfaces(&self) -> Result<super::Interfaces, arctic_host::kernel::KernelError> {
        self.inner.uplinks.read_interfaces().await
    }

    pub async fn reload_uplinks(&self) {
        self.inner.uplinks.reload().await;
    }

    pub fn postpone_uplinks(&self) {
        self.inner.uplinks.postpone();
    }

    pub fn events(&self) -> &Arc<EventLog> {
        self.inner.shared.events.log()
    }

    pub fn fork_rng(&self) -> Rng {
        self.inner.shared.ids.fork_rng()
    }

    pub fn trust_roots(&self) -> &TrustRoots {
        self.inner.shared.local.trust_roots()
    }

    pub fn start_id(&self) -> &str {
        self.inner.shared.local.start_id()
    }

    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.inner.shared.local.identity()
    }

    pub fn entitlement(&self) -> Option<Arc<Entitlement>> {
        self.inner.shared.local.entitlement()
    }

    pub fn entitlement_watch(&self) -> watch::Receiver<Option<Arc<Entitlement>>> {
        self.inner.shared.local.entitlement_watch()
    }
}

/// Methods for requests to peers, reverse connections and relayed connections.
impl Node {
    pub fn reachability(&self) -> &Reachability {
        &self.inner.reachability
    }

    pub async fn call_peer(
        &self,
        peer: PeerId,
        request: &PeerRequest,
        who: Option<&OnBehalf>,
    ) -> Result<PeerAnswer, Refused> {
        self.inner.reachability.send_request(peer, request, who).await
    }

    pub async fn open_stream(
        &self,
        peer: PeerId,
        request: &PeerRequest,
        who: &OnBehalf,
    ) -> Result<(PeerAnswer, mpsc::Receiver<Bytes>), Refused> {
        self.inner.reachability.open_stream(peer, request, who).await
    }

    pub async fn relay(&self, from: PeerId, to: PeerId, switched: impl Into<Switched>) -> Result<(), Refused> {
        self.inner.reachability.relay(Purpose::Flow, from, to, switched.into()).await
    }

    pub async fn relay_call(&self, from: PeerId, to: PeerId, switched: impl Into<Switched>) -> Result<(), Refused> {
        self.inner.reachability.relay(Purpose::Request, from, to, switched.into()).await
    }
}

/// Methods for joining and leaving a cluster, and for renewing its license.
impl Node {
    pub async fn leave_cluster(&self) -> Result<Deactivation, Refused> {
        self.inner.cluster.membership.leave_cluster().await
    }

    pub async fn license_by(&self, invitation: &Invitation) -> Result<Value, Refused> {
        self.inner.cluster.membership.license_by(invitation).await
    }

    pub async fn bootstrap(&self, request: BootstrapRequest) -> Result<Bootstrapped, Refused> {
        self.inner.cluster.membership.bootstrap(request).await
    }

    pub fn check_bootstrap(&self, request: &BootstrapRequest) -> Result<LicenseDocument, Refused> {
        self.inner.cluster.membership.check_bootstrap(request)
    }

    pub async fn init_cluster(&self, force: bool, dry_run: bool) -> Result<ClusterInit, Refused> {
        self.inner.cluster.membership.init_cluster(force, dry_run).await
    }

    pub async fn update_license(&self, document: &Value, dry_run: bool) -> Result<Arc<Entitlement>, Refused> {
        self.inner.cluster.licensing.update_license(document, dry_run).await
    }
}

/// Methods for creating and redeeming invitations.
impl Node {
    pub async fn invite(&self, called_at: Option<Endpoint>) -> Result<Invited, Refused> {
        Ok(self.invite_on(called_at, false, Default::default()).await?.0)
    }

    /// Creates an invitation for a restricted member. That host will learn the license, so the admission mode becomes
    /// `approval`, and every reachable peer is told so first.
    pub async fn invite_restricted(&self, called_at: Option<Endpoint>) -> Result<Invited, Refused> {
        Ok(self.invite_on(called_at, true, Default::default()).await?.0)
    }

    /// Creates an invitation of either kind, and also returns its short id.
    pub async fn invite_on(
        &self,
        called_at: Option<Endpoint>,
        is_restricted: bool,
        terms: arctic_cluster::handshake::InvitationTerms,
    ) -> Result<(Invited, String), Refused> {
        let invited = self.inner.cluster.invites.invite(called_at, is_restricted, terms).await?;
        if is_restricted {
            self.sync().await;
        }
        Ok(invited)
    }

    /// Returns every offer in the cluster, with what this agent does about it.
    pub async fn offers(&self) -> Result<Vec<super::SeenOffer>, Refused> {
        self.inner.cluster.sites.offers().await
    }

    pub fn policy_refusals(&self) -> std::collections::BTreeMap<String, u64> {
        self.inner.shared.engines.questions().map(|engines| engines.policy_refusals()).unwrap_or_default()
    }

    pub fn peer_id(&self) -> Option<PeerId> {
        self.identity().map(|identity| identity.peer_id)
    }

    /// Redeems an invitation although this agent has its license already, so that the inviting peer lets it in.
    pub async fn present(&self, invitation: &Invitation) -> Result<(), Refused> {
        let own = self.inner.shared.local.participant()?.identity;
        self.inner.cluster.membership.make_way_for(own.peer_id, invitation).await?;
        self.inner.cluster.membership.redeem_as(&own, invitation).await.map(drop)
    }

    pub async fn redeem(&self, body: &[u8]) -> Result<Value, Refused> {
        self.inner.cluster.invites.redeem(body).await
    }
}

/// Methods for adding and removing peers, and for approving hosts that ask to join.
impl Node {
    pub async fn add_peer(&self, request: AddPeer) -> Result<Added, Refused> {
        self.inner.cluster.membership.note_inviter(&request.endpoints);
        let added = self.inner.cluster.handshakes.add_peer(request).await;
        added.inspect(|_| self.inner.cluster.membership.end_join())
    }

    pub async fn handshake_init(&self, source: IpAddr, body: &[u8]) -> Result<Value, Refused> {
        self.inner.cluster.handshakes.handshake_init(source, body).await
    }

    pub async fn handshake_finish(&self, source: IpAddr, body: &[u8]) -> Result<Value, Refused> {
        self.inner.cluster.handshakes.handshake_finish(source, body).await
    }

    pub async fn examine_peer(&self, request: &AddPeer) -> Result<Examined, Refused> {
        self.inner.cluster.handshakes.examine_peer(request).await
    }

    pub fn hold_call_back(&self, session: SessionId, switched: impl Into<Switched>) -> Result<(), Refused> {
        self.inner.cluster.handshakes.hold_call_back(session, switched.into())
    }

    pub fn waiting_hosts(&self) -> Result<Vec<(WaitingHost, bool)>, StoreError> {
        self.inner.cluster.handshakes.waiting_hosts()
    }

    pub async fn approve_host(&self, host: &WaitingHost) -> Result<Result<(), Refused>, Refused> {
        self.inner.cluster.handshakes.approve_host(host).await
    }

    pub async fn reject_host(&self, host: &WaitingHost) -> Result<(), Refused> {
        self.inner.cluster.handshakes.reject_host(host).await
    }

    pub async fn remove_peer(&self, peer: PeerId) -> Result<(), Refused> {
        self.inner.cluster.decisions.remove_peer(peer).await
    }

    pub fn tell_of_tombstone(&self, tombstone: &Record) -> Result<(), Refused> {
        self.inner.cluster.decisions.tell_of_tombstone(tombstone)
    }
}

/// Methods for gossip with other peers.
impl Node {
    pub async fn gossip_message(&self, from: PeerId, op: Op, body: &[u8]) -> Result<Vec<u8>, Refused> {
        self.inner.cluster.gossip.gossip_message(from, op, body).await
    }

    pub fn tell_who_waits(&self, peer: PeerId, key: &RecordKey) -> Result<(), StoreError> {
        self.inner.cluster.gossip.tell_who_waits(peer, key)
    }

    pub async fn sync(&self) -> SyncOutcome {
        self.sync_with_optional(|_| false).await
    }

    /// Like [`Self::sync`], but waits only briefly for an optional peer that stays silent.
    pub async fn sync_with_optional(&self, is_optional: impl Fn(PeerId) -> bool) -> SyncOutcome {
        self.inner.apply.applier.reconcile_now();
        self.inner.cluster.gossip.sync(is_optional).await
    }
}

/// Methods that report the health of the peers.
impl Node {
    pub fn peer_health(&self, peer: PeerId) -> PeerHealth {
        self.inner.cluster.health.peer_health(peer)
    }

    /// Returns the address at which a peer has proved its key, for a request that came inside the session or a relay.
    pub fn address_of(&self, peer: PeerId) -> Option<IpAddr> {
        let of_session = || Some(self.session(peer)?.preferred()?.path.remote()?.ip());
        of_session()
            .or_else(|| self.reachability().proven_addresses().borrow().get(&peer).copied()?)
            .map(|ip| ip.to_canonical())
    }

    pub fn session(&self, peer: PeerId) -> Option<arctic_core::model::SessionReport> {
        self.inner.shared.engines.questions()?.session(peer)
    }

    pub fn reports(&self) -> &super::Reports {
        &self.inner.reports
    }

    pub fn notifier(&self) -> &super::Notifier {
        &self.inner.notifier
    }

    pub fn cluster_view(&self) -> ClusterView {
        self.inner.cluster.health.cluster_view()
    }

    pub fn note_clock(&self, peer: PeerId, signed_at: UnixTime, now: UnixTime) {
        self.inner.cluster.health.note_clock(peer, signed_at, now);
    }
}

/// Methods for the cluster lock.
impl Node {
    pub fn lock_view(&self) -> Result<Option<LockView>, Refused> {
        self.inner.cluster.cluster_lock.lock_view()
    }

    pub fn check_lock(&self, token: Option<&Secret>) -> Result<(), Refused> {
        self.inner.cluster.cluster_lock.check_lock(token)
    }

    pub async fn take_lock(&self, options: LockOptions) -> Result<(LockView, Secret), Refused> {
        self.inner.cluster.cluster_lock.take_lock(options).await
    }

    pub async fn renew_lock(&self, token: &Secret, ttl_s: Option<u32>) -> Result<LockView, Refused> {
        self.inner.cluster.cluster_lock.renew_lock(token, ttl_s).await
    }

    pub async fn clear_lock(&self, view: &LockView) -> Result<(), Refused> {
        self.inner.cluster.cluster_lock.clear_lock(view).await
    }

    pub fn lock_message(&self, from: PeerId, body: &[u8]) -> Result<LockReply, Refused> {
        self.inner.cluster.cluster_lock.lock_message(from, body)
    }
}

/// Methods that wait until the reconcilers have applied a change.
impl Node {
    pub async fn applied_here(&self, request: &AppliedRequest) -> AppliedReply {
        self.inner.apply.progress.applied_here(request).await
    }

    pub async fn forwarding_notices(&self, targets: impl IntoIterator<Item = PeerId>) -> Vec<String> {
        self.inner.apply.progress.forwarding_notices(targets).await
    }

    pub async fn applied_all_here(&self, within: Duration) -> AppliedReply {
        self.inner.apply.progress.applied_all_here(within).await
    }

    pub async fn policy_applied(&self, peer: PeerId, request: arctic_cluster::policy::PolicyApplied) -> AppliedReply {
        self.inner.apply.progress.policy_applied(peer, request).await
    }

    pub async fn applied_at(&self, peer: PeerId, request: &AppliedRequest) -> AppliedReply {
        self.inner.apply.progress.applied_at(peer, request).await
    }
}

/// The diagnostics behind `arctic doctor`, `arctic perf` and `arctic ping`.
impl Node {
    pub async fn examine(&self, seen: Vec<Finding>) -> Result<Vec<Check>, Refused> {
        self.probes().probe_stalls(super::diagnostics::doctor::Occasion::Command).await;
        let mut checks = self.inner.diagnostics.doctor.examine(seen).await?;
        checks.extend(self.inner.cluster.sites.checks().await?);
        checks.extend(self.inner.cluster.membership.join_check()?);
        Ok(arctic_core::model::examined(checks))
    }

    pub fn member_findings(&self, peers: &[PeerRow]) -> Result<Vec<Finding>, Refused> {
        self.inner.diagnostics.doctor.member_findings(peers)
    }

    pub async fn firewall_against(&self, service: ServiceId, client: IpAddr, dest: SocketAddr) -> Option<Finding> {
        self.probes().firewall_against(service, client, dest).await
    }

    pub fn probes(&self) -> &std::sync::Arc<super::diagnostics::probe::ProbeRunner> {
        &self.inner.diagnostics.probes
    }

    pub fn doctor(&self) -> &super::diagnostics::doctor::Doctor {
        &self.inner.diagnostics.doctor
    }

    pub async fn serve_perf(&self, from: PeerId, asked: Perf, switched: impl Into<Switched>) -> Result<(), Refused> {
        self.inner.diagnostics.perf.serve_perf(from, asked, switched.into()).await
    }

    pub async fn perf(&self, peer: PeerId, options: PerfOptions) -> Result<PathPerf, Refused> {
        self.inner.diagnostics.perf.perf(peer, options).await
    }

    pub async fn probe_others(&self) -> Result<Vec<Finding>, StoreError> {
        let peers = self.store().read(|v| v.trusted_peers())?;
        let asking = self.inner.cluster.health.ask_silent_peers(peers.iter().map(|peer| peer.peer_id));
        let (silent, ()) = tokio::join!(self.inner.diagnostics.liveness.probe_others(peers.clone()), asking);
        Ok(silent.iter().map(|peer| self.inner.diagnostics.doctor.silence_of(peer)).collect())
    }

    pub async fn probe_targets(&self) {
        self.inner.diagnostics.liveness.probe_targets().await;
    }

    pub async fn ping(&self, peer: PeerId, count: u32) -> [Plane; 4] {
        self.inner.diagnostics.pinger.ping(peer, count).await
    }
}
