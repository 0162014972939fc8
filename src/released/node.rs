//! The node and its API, whose signatures name released types, and the types of event of release 0.2.0.

use super::{config::Config, events::EventLog, firewall::Status, kernel::Env};
use arctic_agent::{
    api,
    node::{
        self as own,
        handover::{Handover, NewProcess},
        *,
    },
    store::{PeerRow, Store, StoreError},
};
use arctic_cluster::{
    handshake::WaitingHost,
    license::{Entitlement, LicenseDocument, TrustRoots},
};
use arctic_core::{
    model::{
        Check, Endpoint, Finding, Findings, Invitation, PeerId, Refused, Rng, Secret, ServiceId, Transport, UnixTime,
    },
    wire::{
        applied::{AppliedReply, AppliedRequest},
        detour::DatagramPort,
        gossip::Op,
        handshake::SessionId,
        lock::LockReply,
        perf::Perf,
        record::{Deactivation, Record, RecordKey},
        request::OnBehalf,
    },
};
use arctic_host::env::{BoxListener, Choice, Dialled, FlowFilter, Flows, Traffic};
use bytes::Bytes;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub const EVENT_TYPES: [&str; 26] = *own::EVENT_TYPES.first_chunk().unwrap();

/// Returns all types of event, including the later ones.
#[inline]
pub fn event_types() -> Vec<&'static str> {
    own::EVENT_TYPES.to_vec()
}

pub struct Api(api::Api);

impl Api {
    #[inline]
    pub fn new(node: Node, recovery: Option<RecoveryToken>) -> Self {
        Self(api::Api::new(node.own, recovery))
    }
    #[inline]
    pub async fn serve(self, listener: BoxListener, shutdown: CancellationToken) {
        self.0.serve(listener, shutdown).await
    }
}

#[derive(Clone)]
pub struct Node {
    own: own::Node,
    env: Env,
    config: Arc<Config>,
    events: Arc<EventLog>,
}

impl Node {
    pub async fn start(env: Env, config: Config, trust_roots: impl Into<TrustRoots>) -> Result<Self, StartError> {
        let own = own::Node::start(env.own(), config.own(), trust_roots).await?;
        let events = Arc::new(EventLog(own.events().clone()));
        Ok(Self { own, env, config: Arc::new(config), events })
    }
    #[inline]
    pub fn config(&self) -> &Config {
        &self.config
    }
    #[inline]
    pub fn env(&self) -> &Env {
        &self.env
    }
    #[inline]
    pub fn events(&self) -> &EventLog {
        &self.events
    }
    #[inline]
    pub fn reconcile_status(&self) -> Status {
        self.own.find_in_reconcile_status(Status::from_own)
    }
    pub fn find_in_reconcile_status<T>(&self, f: impl FnOnce(&Status) -> T) -> T {
        f(&self.reconcile_status())
    }
}

// Each of these methods only calls the product's method of the same name.
#[rustfmt::skip]
impl Node {
    #[inline] pub fn is_contested(&self) -> bool { self.own.is_contested() }
    #[inline] pub fn store(&self) -> &Store { self.own.store() }
    #[inline] pub fn findings(&self) -> &Findings { self.own.findings() }
    #[inline] pub fn audit_list(&self) -> &History<AuditEntry> { self.own.audit_list() }
    #[inline] pub fn audit(&self, entry: AuditEntry) { self.own.audit(entry) }
    #[inline] pub fn traffic(&self) -> Traffic { self.own.traffic() }
    #[inline] pub fn flows(&self, filter: &FlowFilter) -> Flows { self.own.flows(filter) }
    #[inline] pub fn arrivals_of(&self, peer: PeerId) -> Vec<(Transport, SocketAddr)> { self.own.arrivals_of(peer) }
    #[inline] pub fn choice_for(&self, target: PeerId) -> Option<Choice> { self.own.choice_for(target) }
    #[inline] pub async fn dial_as_client(&self, client: SocketAddr, dest: SocketAddr) -> Option<Dialled>
        { self.own.dial_as_client(client, dest).await }
    #[inline] pub fn fork_rng(&self) -> Rng { self.own.fork_rng() }
    #[inline] pub fn trust_roots(&self) -> &TrustRoots { self.own.trust_roots() }
    #[inline] pub fn start_id(&self) -> &str { self.own.start_id() }
    #[inline] pub fn identity(&self) -> Option<Arc<Identity>> { self.own.identity() }
    #[inline] pub fn entitlement(&self) -> Option<Arc<Entitlement>> { self.own.entitlement() }
    #[inline] pub fn entitlement_watch(&self) -> watch::Receiver<Option<Arc<Entitlement>>>
        { self.own.entitlement_watch() }
    #[inline] pub async fn call_peer(&self, peer: PeerId, request: &PeerRequest, who: Option<&OnBehalf>)
        -> Result<PeerAnswer, Refused> { self.own.call_peer(peer, request, who).await }
    #[inline] pub async fn open_stream(&self, peer: PeerId, request: &PeerRequest, who: &OnBehalf)
        -> Result<(PeerAnswer, mpsc::Receiver<Bytes>), Refused> { self.own.open_stream(peer, request, who).await }
    #[inline] pub async fn relay(&self, from: PeerId, to: PeerId, switched: impl Into<Switched>) -> Result<(), Refused>
        { self.own.relay(from, to, switched).await }
    #[inline] pub async fn relay_call(&self, from: PeerId, to: PeerId, switched: impl Into<Switched>)
        -> Result<(), Refused> { self.own.relay_call(from, to, switched).await }
    #[inline] pub fn take_datagrams(&self, from: PeerId, port: DatagramPort, switched: impl Into<Switched>)
        -> Result<(), Refused> { self.own.take_datagrams(from, port, switched) }
    #[inline] pub fn hold_reverse(&self, peer: PeerId, switched: impl Into<Switched>)
        { self.own.hold_reverse(peer, switched) }
    #[inline] pub fn must_call_back(&self, peer: PeerId) -> bool { self.own.must_call_back(peer) }
    #[inline] pub async fn leave_cluster(&self) -> Result<Deactivation, Refused> { self.own.leave_cluster().await }
    #[inline] pub async fn license_by(&self, invitation: &Invitation) -> Result<Value, Refused>
        { self.own.license_by(invitation).await }
    #[inline] pub async fn bootstrap(&self, request: BootstrapRequest) -> Result<Bootstrapped, Refused>
        { self.own.bootstrap(request).await }
    #[inline] pub fn check_bootstrap(&self, request: &BootstrapRequest) -> Result<LicenseDocument, Refused>
        { self.own.check_bootstrap(request) }
    #[inline] pub async fn init_cluster(&self, force: bool, dry_run: bool) -> Result<ClusterInit, Refused>
        { self.own.init_cluster(force, dry_run).await }
    #[inline] pub async fn update_license(&self, document: &Value, dry_run: bool) -> Result<Arc<Entitlement>, Refused>
        { self.own.update_license(document, dry_run).await }
    #[inline] pub async fn invite(&self, called_at: Option<Endpoint>) -> Result<Invited, Refused>
        { self.own.invite(called_at).await }
    #[inline] pub async fn invite_restricted(&self, called_at: Option<Endpoint>) -> Result<Invited, Refused>
        { self.own.invite_restricted(called_at).await }
    #[inline] pub fn check_restrictions_enforced(&self) -> Result<(), Refused>
        { self.own.check_restrictions_enforced() }
    #[inline] pub async fn offers(&self) -> Result<Vec<SeenOffer>, Refused> { self.own.offers().await }
    #[inline] pub fn policy_refusals(&self) -> BTreeMap<String, u64> { self.own.policy_refusals() }
    #[inline] pub fn peer_id(&self) -> Option<PeerId> { self.own.peer_id() }
    #[inline] pub async fn present(&self, invitation: &Invitation) -> Result<(), Refused>
        { self.own.present(invitation).await }
    #[inline] pub async fn redeem(&self, body: &[u8]) -> Result<Value, Refused> { self.own.redeem(body).await }
    #[inline] pub async fn add_peer(&self, request: AddPeer) -> Result<Added, Refused>
        { self.own.add_peer(request).await }
    #[inline] pub async fn add_peer_with(&self, request: AddPeer, may_reveal_license: bool) -> Result<Added, Refused>
        { self.own.add_peer_with(request, may_reveal_license).await }
    #[inline] pub async fn handshake_init(&self, source: IpAddr, body: &[u8]) -> Result<Value, Refused>
        { self.own.handshake_init(source, body).await }
    #[inline] pub async fn handshake_finish(&self, source: IpAddr, body: &[u8]) -> Result<Value, Refused>
        { self.own.handshake_finish(source, body).await }
    #[inline] pub async fn examine_peer(&self, request: &AddPeer) -> Result<Examined, Refused>
        { self.own.examine_peer(request).await }
    #[inline] pub fn hold_call_back(&self, session: SessionId, switched: impl Into<Switched>) -> Result<(), Refused>
        { self.own.hold_call_back(session, switched) }
    #[inline] pub fn waiting_hosts(&self) -> Result<Vec<(WaitingHost, bool)>, StoreError> { self.own.waiting_hosts() }
    #[inline] pub async fn approve_host(&self, host: &WaitingHost) -> Result<Result<(), Refused>, Refused>
        { self.own.approve_host(host).await }
    #[inline] pub async fn reject_host(&self, host: &WaitingHost) -> Result<(), Refused>
        { self.own.reject_host(host).await }
    #[inline] pub async fn remove_peer(&self, peer: PeerId) -> Result<(), Refused> { self.own.remove_peer(peer).await }
    #[inline] pub fn tell_of_tombstone(&self, tombstone: &Record) -> Result<(), Refused>
        { self.own.tell_of_tombstone(tombstone) }
    #[inline] pub async fn gossip_message(&self, from: PeerId, op: Op, body: &[u8]) -> Result<Vec<u8>, Refused>
        { self.own.gossip_message(from, op, body).await }
    #[inline] pub fn tell_who_waits(&self, peer: PeerId, key: &RecordKey) -> Result<(), StoreError>
        { self.own.tell_who_waits(peer, key) }
    #[inline] pub async fn sync(&self) -> SyncOutcome { self.own.sync().await }
    #[inline] pub fn peer_health(&self, peer: PeerId) -> PeerHealth { self.own.peer_health(peer) }
    #[inline] pub fn cluster_view(&self) -> ClusterView { self.own.cluster_view() }
    #[inline] pub fn note_clock(&self, peer: PeerId, signed_at: UnixTime, now: UnixTime)
        { self.own.note_clock(peer, signed_at, now) }
    #[inline] pub fn lock_view(&self) -> Result<Option<LockView>, Refused> { self.own.lock_view() }
    #[inline] pub fn check_lock(&self, token: Option<&Secret>) -> Result<(), Refused> { self.own.check_lock(token) }
    #[inline] pub async fn take_lock(&self, options: LockOptions) -> Result<(LockView, Secret), Refused>
        { self.own.take_lock(options).await }
    #[inline] pub async fn renew_lock(&self, token: &Secret, ttl_s: Option<u32>) -> Result<LockView, Refused>
        { self.own.renew_lock(token, ttl_s).await }
    #[inline] pub async fn clear_lock(&self, view: &LockView) -> Result<(), Refused> { self.own.clear_lock(view).await }
    #[inline] pub fn lock_message(&self, from: PeerId, body: &[u8]) -> Result<LockReply, Refused>
        { self.own.lock_message(from, body) }
    #[inline] pub async fn applied_here(&self, request: &AppliedRequest) -> AppliedReply
        { self.own.applied_here(request).await }
    #[inline] pub async fn forwarding_notices(&self, targets: impl IntoIterator<Item = PeerId>) -> Vec<String>
        { self.own.forwarding_notices(targets).await }
    #[inline] pub async fn applied_all_here(&self, within: Duration) -> AppliedReply
        { self.own.applied_all_here(within).await }
    #[inline] pub async fn applied_at(&self, peer: PeerId, request: &AppliedRequest) -> AppliedReply
        { self.own.applied_at(peer, request).await }
    #[inline] pub async fn examine(&self, seen: Vec<Finding>) -> Result<Vec<Check>, Refused>
        { self.own.examine(seen).await }
    #[inline] pub fn member_findings(&self, peers: &[PeerRow]) -> Result<Vec<Finding>, Refused>
        { self.own.member_findings(peers) }
    #[inline] pub async fn firewall_against(&self, service: ServiceId, client: IpAddr, dest: SocketAddr)
        -> Option<Finding> { self.own.firewall_against(service, client, dest).await }
    #[inline] pub async fn serve_perf(&self, from: PeerId, asked: Perf, switched: impl Into<Switched>)
        -> Result<(), Refused> { self.own.serve_perf(from, asked, switched).await }
    #[inline] pub async fn perf(&self, peer: PeerId, options: PerfOptions) -> Result<PathPerf, Refused>
        { self.own.perf(peer, options).await }
    #[inline] pub async fn ping(&self, peer: PeerId, count: u32) -> [Plane; 4] { self.own.ping(peer, count).await }
    #[inline] pub fn start_handover(&self, takeover: Option<NewProcess>) -> Handover
        { self.own.start_handover(takeover) }
    #[inline] pub async fn run(self, recovery: Option<RecoveryToken>, stop: CancellationToken) -> Result<(), RunError>
        { self.own.run(recovery, stop).await }
}
