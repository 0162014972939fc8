//! The API endpoint table, from which the router, the request checks and the OpenAPI document are all built.

use super::{
    answer::{ApiAnswer, ApiResult},
    applied, audit,
    endpoint::{
        Access::{self, Client, Login, Public, PublicUnlessInternal, Scoped, ScopedOrForwarded, WriterOrForwarded},
        Content::{Json, Nothing, Text},
        Endpoint,
        Failover::{Always, Never, UnlessLocal, WithSourcePeer},
        GOSSIP_BODY_MAX_BYTES, JOINING_BODY_MAX_BYTES, LONG_DEADLINE, WAITING_DEADLINE, anything, of, parameters,
    },
    handlers::{
        bootstrap, capture, cluster, confirm, connectivity, credentials, events, explain, flows, gossip, health, hosts,
        invitations, license, lock, logs, metrics, notifications, oauth, pause,
        peers::{self, approval},
        perf, policy, replace, route_check, routes, services, sites, test_connection, tokens, ui, uplinks, usage,
    },
    openapi,
    rate::RateClass,
    request::{Handler, Request},
};
use arctic_api_types::{queries, requests::*, responses::*};
use arctic_cluster::license::EndpointGroup;
use arctic_core::{
    model::{
        Code::{
            self, AlreadyBootstrapped, AlreadyExists, ApiAccessInternal, CannotRevokeCurrent, ClusterLocked, Conflict,
            Forbidden, HandshakeFailed, IdentityConflict, InvalidCidr, InvalidTransport, LicenseExpired,
            LicenseFeatureDisabled, LicenseInvalid, LicenseMismatch, NodeLimitExceeded, NotFound, PeerUnreachable,
            ServiceLimitExceeded, TokenExpired,
        },
        Scope::{Admin, CredentialsRead, CredentialsWrite, PeersRead, PeersWrite, ServicesRead, ServicesWrite},
    },
    wire::{
        detour::{HANDSHAKE_REVERSE_PATH, RELAY_PATH},
        invitation::REDEEM_PATH,
        perf::PERF_PATH,
    },
};
use arctic_node::{Notifier, Reports, flows::reports, probe::WATCH_PATH};
use hyper::Method;

const HANDSHAKE_CODES: &[Code] =
    &[HandshakeFailed, LicenseMismatch, LicenseInvalid, NodeLimitExceeded, AlreadyExists, Forbidden, IdentityConflict];
const GOSSIP_CODES: &[Code] = &[IdentityConflict, Conflict];

/// Builds the API endpoint table. Each row starts with what the router and the checks need: method, path, license group
/// (licensing.md §3), access rule and handler. Next come the OpenAPI operation id, summary and responses, and last any
/// fields that differ from the defaults.
macro_rules! table {
    ($($tag:literal {$(
        $method:ident $path:expr, $group:ident, $access:expr, $handler:path;
        $id:ident $summary:literal [$($status:literal $content:expr),*] $($field:ident: $value:expr),*;
    )*})*) => {
        vec![$($((Endpoint {
            id: stringify!($id),
            tag: $tag,
            summary: $summary,
            answers: &[$(($status, $content)),*],
            $($field: $value,)*
            ..Endpoint::new(Method::$method, $path, EndpointGroup::$group, $access)
        }, |r| Box::pin($handler(r))),)*)*]
    };
}

pub(super) fn endpoints() -> Vec<Endpoint> {
    rows().into_iter().map(|(endpoint, _)| endpoint).collect()
}

/// Handles `GET /v1/openapi.json` by generating the document from the API endpoint table.
async fn document(r: Request) -> ApiResult {
    r.query.only(&[])?;
    ApiAnswer::ok(&openapi::document(&endpoints()))
}

/// Returns every API endpoint together with its handler.
pub(super) fn rows() -> Vec<(Endpoint, Handler)> {
    let dry = parameters::<queries::DryRun>();
    let wait = parameters::<queries::Wait>();
    table! {
        "health" {
            GET "/livez", Probe, Public, health::live;
                livez "Check whether the agent process is alive."
                [200 Json(of::<Liveness>), 503 Json(of::<Liveness>)] before_bootstrap: true;
            GET "/readyz", Probe, Public, health::ready;
                readyz "Check whether the agent is ready, with the result of each readiness check."
                [200 Json(of::<Readiness>), 503 Json(of::<Readiness>)]
                before_bootstrap: true, query: parameters::<queries::Readiness>();
            GET "/metrics", Published, PublicUnlessInternal, metrics::scrape;
                metrics "Get metrics in the Prometheus text format." [200 Text(&["text/plain"])]
                before_bootstrap: true, codes: &[TokenExpired];
            GET "/metrics/targets", Published, PublicUnlessInternal, metrics::cluster::targets;
                listScrapeTargets "List every member as a target for Prometheus's HTTP service discovery."
                [200 Json(openapi::scrape_targets)] is_cluster_wide: true, codes: &[TokenExpired];
            GET "/metrics/peers/{id}", Published, PublicUnlessInternal, metrics::cluster::scrape_peer;
                peerMetrics "Get the metrics of any member through this agent." [200 Text(&["text/plain"])]
                is_cluster_wide: true, codes: &[TokenExpired, NotFound, PeerUnreachable];
            GET "/v1/openapi.json", Published, Public, document;
                openapi "Get this OpenAPI document." [200 Json(anything)] before_bootstrap: true;
        }
        "dashboard" {
            GET "/", Dashboard, Public, ui::find;
                getRoot "Redirect to the dashboard." [308 Nothing] before_bootstrap: true;
            GET "/ui", Dashboard, Public, ui::find;
                findDashboard "Redirect to the dashboard." [308 Nothing] before_bootstrap: true;
            GET "/ui/", Dashboard, Public, ui::serve;
                getDashboard "Get the dashboard's HTML page." [200 Text(&["text/html"]), 304 Nothing]
                before_bootstrap: true;
            GET "/ui/{file}", Dashboard, Public, ui::serve;
                getDashboardFile "Get a script, style sheet or image of the dashboard."
                [200 Text(&["text/html", "text/css", "text/javascript", "image/svg+xml"]), 304 Nothing]
                before_bootstrap: true, codes: &[NotFound];
        }
        "cluster" {
            GET "/v1/cluster/identity", Probe, Public, cluster::identity;
                getIdentity "Get this agent's identity. Ids that do not exist yet are empty." [200 Json(of::<Identity>)]
                before_bootstrap: true;
            POST "/v1/bootstrap", Unlisted, Public, bootstrap::bootstrap;
                bootstrap "Bootstrap this agent as a new cluster. The secret of its first credential is returned only once."
                [200 Json(of::<Bootstrapped>), 201 Json(of::<Bootstrapped>)]
                before_bootstrap: true, rate: Some(RateClass::Bootstrap), query: dry, request: Some(of::<Bootstrap>),
                body_max_bytes: JOINING_BODY_MAX_BYTES,
                codes: &[AlreadyBootstrapped, LicenseInvalid, LicenseExpired, Forbidden, HandshakeFailed,
                    NodeLimitExceeded, PeerUnreachable];
            GET "/v1/cluster/status", Read, Scoped(PeersRead), cluster::status;
                getClusterStatus "Get the cluster status as this agent sees it." [200 Json(of::<ClusterStatus>)];
            GET "/v1/cluster/hosts", Read, Scoped(PeersRead), hosts::list;
                listHosts "List the problems and the uplinks of every member, without contacting any." [200 Json(of::<HostList>)];
            GET "/v1/history", Read, Scoped(PeersRead), peers::total_history;
                getHistory "Get this agent's traffic with all peers over the last 24 hours." [200 Json(of::<PeerHistory>)];
            GET "/v1/doctor", Read, Scoped(PeersRead), cluster::doctor;
                runDoctor "Check this host, its peers and its services for problems, and suggest fixes."
                [200 Json(of::<CheckList>)];
            POST "/v1/cluster/sync", Read, Scoped(Admin), cluster::sync;
                syncCluster "Sync with every peer now, and run the reconcilers." [200 Json(of::<Synced>)]
                body_max_bytes: JOINING_BODY_MAX_BYTES, deadline: LONG_DEADLINE, cancel_on_disconnect: true,
                failover: Always;
            POST "/v1/cluster/init", Administer, Scoped(Admin), cluster::init;
                initCluster "Get the cluster id or, with force, create a new cluster that contains only this agent."
                [200 Json(of::<ClusterInit>)] query: dry, request: Some(of::<InitCluster>),
                is_cluster_wide: true;
            GET "/v1/cluster/lock", Read, Scoped(PeersRead), lock::get;
                getLock "Get the current holder of the cluster lock." [200 Json(of::<LockState>)];
            // This handler can be cancelled, because it releases the lock itself if the client has gone.
            POST "/v1/cluster/lock", Read, WriterOrForwarded, lock::take;
                takeLock "Acquire the cluster lock, or renew it with its lock token."
                [200 Json(of::<LockState>), 201 Json(of::<LockState>)]
                cancel_on_disconnect: true, query: dry, request: Some(of::<TakeLock>),
                codes: &[ClusterLocked, IdentityConflict],
                is_cluster_wide: true;
            DELETE "/v1/cluster/lock", Read, WriterOrForwarded, lock::clear;
                clearLock "Release the cluster lock. With force, release it even if someone else holds it."
                [200 Json(of::<ClearedLock>)]
                query: parameters::<queries::ClearLock>(), codes: &[ClusterLocked, IdentityConflict],
                is_cluster_wide: true;
            GET "/v1/cluster/pending-confirm", Read, ScopedOrForwarded(Admin), confirm::get;
                getPendingConfirm "List the changes to services that will be reverted unless they are confirmed."
                [200 Json(of::<PendingList>)]
                query: parameters::<queries::PendingChanges>();
            POST "/v1/cluster/pending-confirm", Administer, ScopedOrForwarded(Admin), confirm::begin;
                beginPendingConfirm
                "Save the current state of this agent's services. Later changes to them are reverted unless \
                     they are confirmed in time."
                [201 Json(of::<NewPendingChange>)] query: dry, request: Some(of::<BeginConfirm>), codes: &[IdentityConflict];
            DELETE "/v1/cluster/pending-confirm", Read, ScopedOrForwarded(Admin), confirm::confirm;
                confirm "Confirm pending changes to services so that they are not reverted."
                [200 Json(of::<Confirmed>)] query: parameters::<queries::Confirm>(),
                failover: UnlessLocal;
            GET "/v1/events", Read, Scoped(PeersRead), events::listen;
                listenToEvents "Stream this agent's events as server-sent events." [200 Text(&["text/event-stream"])]
                streams: true, query: parameters::<queries::Events>();
            GET "/v1/logs", Read, Scoped(Admin), logs::listen;
                listenToLogs "Stream this agent's log as server-sent events." [200 Text(&["text/event-stream"])]
                streams: true, query: parameters::<queries::Logs>();
            GET "/v1/audit", Read, Scoped(Admin), audit::list;
                listAudit "List this agent's audit log of who changed what, newest first."
                [200 Json(of::<AuditList>)] query: parameters::<queries::Audit>();
        }
        "credentials" {
            POST "/v1/oauth/token", Token, Login, oauth::token;
                getToken "Exchange client credentials for an access token (RFC 6749 §4.4)." [200 Json(of::<Token>)]
                rate: Some(RateClass::Token), request: Some(of::<TokenForm>), body_max_bytes: JOINING_BODY_MAX_BYTES,
                codes: &[ApiAccessInternal], failover: Always;
            // The group `License` lets a user sign out despite the cluster lock or the license's state.
            DELETE "/v1/oauth/tokens/{id}", License, Client, tokens::revoke;
                revokeToken "Revoke an access token of the caller's credential by its jti claim, on every healthy peer."
                [200 Json(of::<Deleted>)] query: dry, codes: &[Code::RateLimited], failover: Always;
            GET "/.well-known/openid-configuration", Published, Public, oauth::configuration;
                getOpenidConfiguration "Get the OpenID discovery document, which locates the token endpoint and the signing keys."
                [200 Json(of::<OpenidConfiguration>)];
            GET "/.well-known/oauth-authorization-server", Published, Public, oauth::server;
                getAuthorizationServer "Get the OAuth 2.0 authorization server metadata (RFC 8414)."
                [200 Json(of::<AuthorizationServer>)];
            GET "/.well-known/jwks.json", Published, Public, oauth::keys;
                getKeys "List the public keys that verify access tokens, one for each trusted peer." [200 Json(of::<Keys>)];
            GET "/v1/credentials", Read, Scoped(CredentialsRead), credentials::list;
                listCredentials "List all credentials, without their secrets." [200 Json(of::<CredentialList>)];
            POST "/v1/credentials", Administer, Scoped(CredentialsWrite), credentials::create;
                createCredential "Create a credential. Its secret is returned only once." [201 Json(of::<NewCredential>)]
                query: dry, request: Some(of::<CreateCredential>);
            DELETE "/v1/credentials/{cid}", Administer, ScopedOrForwarded(CredentialsWrite), credentials::revoke;
                revokeCredential "Revoke a credential. Its access tokens stop working on each peer as soon as that peer \
                     learns of the revocation." [200 Json(of::<Deleted>)]
                query: dry, codes: &[CannotRevokeCurrent], failover: Always;
            GET "/v1/cluster/credentials", Read, Scoped(Admin), credentials::shared;
                getSharedCredential "Get the cluster's shared credential, without its secret."
                [200 Json(of::<SharedCredential>)];
            POST "/v1/cluster/credentials/rotate", Administer, ScopedOrForwarded(CredentialsWrite), credentials::rotate;
                rotateSharedCredential
                "Rotate the secret of the shared credential. The old secret stays valid for 24 hours."
                [200 Json(of::<RotatedCredential>)] query: dry, body_max_bytes: JOINING_BODY_MAX_BYTES, failover: Always,
                is_cluster_wide: true;
        }
        "between peers" {
            POST "/v1/handshake/init", HandshakeKnownPeer, Public, gossip::handshake_init;
                handshakeInit "Start a handshake between two peers." [200 Json(anything)]
                rate: Some(RateClass::Handshake), codes: HANDSHAKE_CODES;
            POST "/v1/handshake/finish", HandshakeKnownPeer, Public, gossip::handshake_finish;
                handshakeFinish "Finish a handshake between two peers." [200 Json(anything)]
                rate: Some(RateClass::Handshake), codes: HANDSHAKE_CODES;
            POST HANDSHAKE_REVERSE_PATH, HandshakeKnownPeer, Public, gossip::handshake_reverse;
                handshakeReverse "Provide a reverse connection for the callback of a handshake." [101 Nothing]
                rate: Some(RateClass::Handshake), codes: HANDSHAKE_CODES;
            POST REDEEM_PATH, HandshakeNewPeer, Public, invitations::redeem;
                redeemInvitation "Redeem an invitation for the cluster's license, which is encrypted for the invited host."
                [200 Json(anything)]
                rate: Some(RateClass::Handshake), codes: &[Forbidden, HandshakeFailed, NodeLimitExceeded];
            POST "/v1/gossip/heartbeat", Gossip, Access::Peer, gossip::heartbeat;
                gossipHeartbeat "Exchange heartbeats, which include a digest of each group of cluster records."
                [200 Json(anything)]
                body_max_bytes: GOSSIP_BODY_MAX_BYTES, codes: GOSSIP_CODES;
            POST "/v1/gossip/reconcile", Gossip, Access::Peer, gossip::reconcile;
                gossipReconcile "Run one step of the gossip exchange in which two peers compare their cluster records."
                [200 Json(anything)]
                body_max_bytes: GOSSIP_BODY_MAX_BYTES, codes: GOSSIP_CODES;
            POST "/v1/gossip/push", Gossip, Access::Peer, gossip::push;
                gossipPush "Push new or changed cluster records to this agent." [200 Json(anything)]
                body_max_bytes: GOSSIP_BODY_MAX_BYTES, codes: GOSSIP_CODES;
            POST RELAY_PATH, Gossip, Access::Peer, gossip::relay;
                gossipRelay "Relay this connection to another peer." [101 Nothing] codes: &[PeerUnreachable];
            POST PERF_PATH, Gossip, Access::Peer, perf::serve_peer;
                gossipPerf "Upgrade this connection to run a throughput test." [101 Nothing] codes: &[Conflict];
            POST arctic_cluster::gossip::Roster::PATH, Gossip, Access::Peer, gossip::roster;
                gossipRoster "List the peers from which this agent gets heartbeats." [200 Json(anything)]
                codes: GOSSIP_CODES;
            POST Reports::PATH, Gossip, Access::Peer, hosts::serve_peer;
                gossipReport "Report the caller's problems and uplinks to an administrator." [204 Nothing]
                is_cluster_wide: true;
            POST Notifier::PATH, Gossip, Access::Peer, notifications::serve_peer;
                gossipNotifications "Tell another administrator the webhooks and what was posted to them." [204 Nothing]
                body_max_bytes: GOSSIP_BODY_MAX_BYTES, is_cluster_wide: true;
            POST "/v1/gossip/lock", Gossip, Access::Peer, lock::serve_peer;
                gossipLock "Claim the cluster lock for the calling peer, or withdraw such a claim."
                [200 Json(anything)] codes: GOSSIP_CODES;
            POST "/v1/gossip/applied", Gossip, Access::Peer, applied::serve_peer;
                gossipApplied "Wait until this agent's reconcilers have applied a service." [200 Json(anything)]
                deadline: WAITING_DEADLINE, cancel_on_disconnect: true;
            POST reports::PATH, Gossip, Access::Peer, flows::serve_peer;
                gossipFlows "Report what the calling peer's flows wait for at this agent." [200 Json(anything)]
                cancel_on_disconnect: true;
            POST route_check::PATH, Gossip, Access::Peer, route_check::serve_peer;
                gossipRouteCheck "List the rules that this host's firewall lacks for the calling peer's new routes."
                [200 Json(anything)] codes: &[Conflict];
            POST WATCH_PATH, Gossip, Access::Peer, test_connection::serve_peer;
                gossipWatch "Watch what this host's firewall does to the calling peer's test connection." [200 Json(anything)]
                cancel_on_disconnect: true;
        }
        "peers" {
            GET "/v1/peers", Read, Scoped(PeersRead), peers::list;
                listPeers "List all known peers." [200 Json(of::<PeerList>)] query: parameters::<queries::Peers>();
            POST "/v1/peers", CreateOrUpdate, Scoped(PeersWrite), peers::add;
                addPeer "Add another agent to the cluster. Responds once the handshake has succeeded or every \
                     attempt has failed."
                [201 Json(openapi::added_peer)]
                deadline: LONG_DEADLINE, query: dry, request: Some(of::<AddPeer>), codes: HANDSHAKE_CODES;
            POST "/v1/invitations", CreateOrUpdate, Scoped(Admin), invitations::create;
                createInvitation "Create an invitation that lets one host join the cluster within an hour."
                [201 Json(of::<NewInvitation>)] query: dry, body_max_bytes: JOINING_BODY_MAX_BYTES, codes: &[Conflict],
                is_cluster_wide: true;
            POST "/v1/invitations/restricted", CreateOrUpdate, Scoped(Admin), invitations::create_restricted;
                createRestrictedInvitation
                "Create an invitation for a host that manages only itself, and set the admission mode to approval."
                [201 Json(of::<NewInvitation>)] query: dry, body_max_bytes: JOINING_BODY_MAX_BYTES, codes: &[Conflict],
                deadline: LONG_DEADLINE, is_cluster_wide: true;
            POST "/v1/invitations/custom", CreateOrUpdate, Scoped(Admin), invitations::create_custom;
                createCustomInvitation "Create an invitation with a grant, for several hosts or for another length of time."
                [201 Json(of::<NewInvitation>)] query: dry, request: Some(of::<CustomInvitation>), codes: &[Conflict, InvalidCidr],
                deadline: LONG_DEADLINE, is_cluster_wide: true;
            GET "/v1/invitations", Read, Scoped(Admin), invitations::list;
                listInvitations "List the invitations that this agent has created." [200 Json(of::<InvitationList>)]
                failover: Never;
            // The group `Read` lets an operator revoke a leaked invitation despite the cluster lock or a read-only license.
            DELETE "/v1/invitations/{id}", Read, Scoped(Admin), invitations::revoke;
                revokeInvitation "Revoke an invitation that this agent has created." [204 Nothing] query: dry;
            GET "/v1/peers/{id}", Read, Scoped(PeersRead), peers::get;
                getPeer "Get one peer." [200 Json(of::<Peer>)];
            GET "/v1/peers/{id}/history", Read, Scoped(PeersRead), peers::history;
                getPeerHistory "Get the RTT, the loss and the traffic of a peer over the last 24 hours."
                [200 Json(of::<PeerHistory>)];
            GET "/v1/peers/{id}/ping", Read, Scoped(PeersRead), connectivity::ping;
                pingPeer "Ping a peer over the API, TCP, kcp and the IP tunnel." [200 Json(of::<Ping>)]
                deadline: LONG_DEADLINE, query: parameters::<queries::Ping>();
            POST "/v1/peers/{id}/perf", Read, Scoped(Admin), perf::measure;
                measurePeer "Measure the throughput to a peer through Arctic and, with compare, also over a direct connection." [200 Json(of::<Perf>)]
                is_read_only: true, cancel_on_disconnect: true, deadline: LONG_DEADLINE, request: Some(of::<MeasurePeer>),
                codes: &[Conflict];
            POST "/v1/peers/{id}/perf/call", Read, Scoped(Admin), perf::call::measure;
                measureCall "Measure a call to a peer on the idle and on the loaded link, with and without Arctic." [200 Json(of::<CallPerf>)]
                is_read_only: true, cancel_on_disconnect: true, deadline: LONG_DEADLINE, request: Some(of::<MeasureCall>),
                codes: &[Conflict];
            PUT "/v1/peers/{id}", CreateOrUpdate, Scoped(PeersWrite), peers::update;
                updatePeer
                "Change this agent's name for a peer, or whether bandwidth limits apply to traffic to that \
                     peer. Omitted fields are unchanged."
                [200 Json(of::<Peer>)] query: wait, request: Some(of::<UpdatePeer>);
            PUT "/v1/peers/self", CreateOrUpdate, Scoped(Admin), peers::update_self;
                updateSelf "Change the name or the endpoints that this agent announces. Omitted fields are unchanged."
                [200 Json(openapi::added_peer)] query: dry, request: Some(of::<UpdateSelf>), codes: &[Conflict];
            POST "/v1/peers/self/invitation", CreateOrUpdate, Scoped(Admin), invitations::present;
                presentInvitation "Redeem another agent's invitation, so that it lets this bootstrapped agent join or return."
                [204 Nothing] deadline: LONG_DEADLINE, query: dry, request: Some(of::<PresentInvitation>), codes: HANDSHAKE_CODES;
            DELETE "/v1/peers/self", LeaveCluster, Scoped(Admin), peers::remove_self;
                removeSelf "Remove this agent from its cluster and stop it." [200 Json(of::<Departure>)] query: dry;
            DELETE "/v1/peers/{id}", Administer, Scoped(PeersWrite), peers::delete;
                deletePeer "Remove a peer and its services, and set the admission mode to approval."
                [204 Nothing] query: dry, failover: Always,
                is_cluster_wide: true;
            GET "/v1/admission", Read, Scoped(PeersRead), approval::get_mode;
                getAdmission "Get the cluster's admission mode and the peers that cannot enforce it."
                [200 Json(of::<Admission>)];
            PUT "/v1/admission", Administer, Scoped(Admin), approval::set_mode;
                setAdmission "Set the cluster's admission mode." [200 Json(of::<Admission>)]
                query: dry, request: Some(of::<SetAdmission>),
                is_cluster_wide: true;
            GET "/v1/admission/hosts", Read, Scoped(PeersRead), approval::list;
                listWaitingHosts "List the hosts that contacted this agent and need approval to join."
                [200 Json(of::<WaitingHostList>)];
            POST "/v1/admission/hosts/{id}/approve", CreateOrUpdate, Scoped(PeersWrite), approval::approve;
                approveHost "Approve a waiting host, and add it immediately if it is reachable."
                [200 Json(of::<WaitingHost>)] deadline: LONG_DEADLINE, query: dry, body_max_bytes: JOINING_BODY_MAX_BYTES,
                is_cluster_wide: true;
            POST "/v1/admission/hosts/{id}/reject", Administer, Scoped(PeersWrite), approval::reject;
                rejectHost "Reject a waiting host." [200 Json(of::<WaitingHost>)]
                query: dry, body_max_bytes: JOINING_BODY_MAX_BYTES,
                is_cluster_wide: true;
        }
        "notifications" {
            GET "/v1/notifications", Read, Scoped(Admin), notifications::list;
                listWebhooks "List the webhooks, without their secrets." [200 Json(of::<WebhookList>)] is_cluster_wide: true;
            POST "/v1/notifications", Administer, Scoped(Admin), notifications::add;
                addWebhook "Add a webhook, to which the cluster posts when a problem begins or ends." [201 Json(of::<Webhook>)]
                query: dry, request: Some(of::<AddWebhook>), is_cluster_wide: true;
            DELETE "/v1/notifications/{id}", Administer, Scoped(Admin), notifications::delete;
                deleteWebhook "Delete a webhook." [200 Json(of::<Deleted>)] query: dry, is_cluster_wide: true;
            POST "/v1/notifications/{id}/test", Read, Scoped(Admin), notifications::test;
                testWebhook "Post a test message from this agent." [200 Json(of::<Webhook>)]
                query: dry, body_max_bytes: JOINING_BODY_MAX_BYTES, is_cluster_wide: true;
        }
        "capture" {
            GET "/v1/capture", Read, Scoped(PeersRead), capture::get;
                getCaptureMode "Get how this host captures and delivers TCP, and the rules that its firewall lacks."
                [200 Json(of::<CaptureMode>)] failover: Never;
            PUT "/v1/capture", Administer, Scoped(Admin), capture::put;
                setCaptureMode "Set how this host captures or delivers TCP." [200 Json(of::<CaptureMode>)]
                query: wait, request: Some(of::<SetCaptureMode>);
        }
        "pause" {
            GET "/v1/pause", Read, Scoped(ServicesRead), pause::get;
                getPause "Get what is paused on this host." [200 Json(of::<Pause>)] failover: Never;
            PUT "/v1/pause", Administer, Scoped(ServicesWrite), pause::put;
                setPause "Pause or resume all routes of this host, or one of its services." [200 Json(of::<Pause>)]
                query: wait, request: Some(of::<SetPause>);
        }
        "uplinks" {
            GET "/v1/uplinks", Read, Scoped(PeersRead), uplinks::list;
                listUplinks "List this host's uplinks with their state and figures." [200 Json(of::<UplinkList>)];
            PUT "/v1/uplinks/{name}", CreateOrUpdate, Scoped(PeersWrite), uplinks::put;
                putUplink "Name an interface of this host as an uplink, or change an uplink. Omitted fields are unchanged."
                [200 Json(of::<Uplink>), 201 Json(of::<Uplink>)] query: dry, request: Some(of::<PutUplink>);
            DELETE "/v1/uplinks/{name}", Administer, Scoped(PeersWrite), uplinks::delete;
                deleteUplink "Stop using an interface as an uplink." [200 Json(of::<Deleted>)] query: dry;
        }
        "services" {
            GET "/v1/services", Read, Scoped(ServicesRead), services::list;
                listServices "List all services." [200 Json(of::<ServiceList>)]
                query: parameters::<queries::Services>();
            POST "/v1/services", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), services::create;
                createService "Create a service from a source peer to a target peer." [201 Json(of::<Service>)]
                query: wait, request: Some(of::<CreateService>),
                codes: &[InvalidCidr, InvalidTransport, AlreadyExists, ServiceLimitExceeded, LicenseFeatureDisabled],
                failover: WithSourcePeer;
            POST "/v1/services/replace", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), replace::replace;
                replaceServices "Delete and create services of one source peer in one transaction."
                [200 Json(openapi::replaced_services)] query: wait, request: Some(of::<ReplaceServices>), failover: WithSourcePeer,
                codes: &[InvalidCidr, InvalidTransport, AlreadyExists, Conflict, ServiceLimitExceeded, LicenseFeatureDisabled];
            GET "/v1/services/{sid}", Read, Scoped(ServicesRead), services::get;
                getService "Get one service with its routes." [200 Json(of::<Service>)];
            PUT "/v1/services/{sid}", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), services::update;
                updateService "Update a service. Omitted fields are unchanged." [200 Json(of::<Service>)]
                is_versioned: true, query: wait, request: Some(of::<UpdateService>),
                codes: &[InvalidCidr, InvalidTransport, AlreadyExists, LicenseFeatureDisabled], failover: Always;
            DELETE "/v1/services/{sid}", Administer, ScopedOrForwarded(ServicesWrite), services::delete;
                deleteService "Delete a service with its routes, firewall rules and interface."
                [200 Json(of::<Applied>), 204 Nothing] is_versioned: true, query: wait, failover: Always;
            GET "/v1/flows", Read, Scoped(ServicesRead), flows::list;
                listFlows
                "List the flows through this agent, including refused ones, most recently changed first."
                [200 Json(of::<FlowList>)] query: parameters::<queries::Flows>();
            GET "/v1/usage", Read, Scoped(ServicesRead), usage::get;
                getUsage "Get the bytes of the last 35 days by client, destination, peer, uplink, hour or day."
                [200 Json(of::<UsageReport>)] failover: Never, query: parameters::<queries::Usage>();
            GET "/v1/traffic", Read, Scoped(ServicesRead), flows::traffic;
                listTraffic "Get this agent's traffic counters for each service." [200 Json(of::<TrafficList>)];
        }
        "routes" {
            GET "/v1/services/{sid}/routes", Read, Scoped(ServicesRead), routes::list;
                listRoutes "List the routes of a service in evaluation order." [200 Json(of::<RouteList>)];
            POST "/v1/services/{sid}/routes", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), routes::add;
                addRoutes "Add routes to a service. If any route is invalid, none is added." [201 Json(of::<AddedRoutes>)]
                query: wait, request: Some(of::<AddRoutes>), codes: &[InvalidCidr, AlreadyExists], failover: Always;
            PUT "/v1/services/{sid}/routes/{rid}", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), routes::update;
                updateRoute "Update a route. Omitted fields are unchanged, and null clears a CIDR." [200 Json(of::<Route>)]
                is_versioned: true, query: wait, request: Some(of::<RouteFields>), codes: &[InvalidCidr, AlreadyExists],
                failover: Always;
            DELETE "/v1/services/{sid}/routes/{rid}", Administer, ScopedOrForwarded(ServicesWrite), routes::delete;
                deleteRoute "Delete a route." [200 Json(of::<Applied>), 204 Nothing] is_versioned: true, query: wait,
                failover: Always;
            POST "/v1/routes/explain", Read, Scoped(ServicesRead), explain::explain_route;
                explainRoute "Explain which of this agent's services would capture a packet, and why the other routes \
                     would not."
                [200 Json(of::<Explanation>)] is_read_only: true, cancel_on_disconnect: true, request: Some(of::<Packet>),
                failover: Always;
            // This needs the admin scope because it makes the target peer open a connection for the caller.
            POST "/v1/test", Read, Scoped(Admin), test_connection::test;
                testConnection "Open a test connection as a client would, and report where it is refused, if anywhere."
                [200 Json(of::<ConnectionTest>)]
                is_read_only: true, cancel_on_disconnect: true, request: Some(of::<TestConnection>), deadline: LONG_DEADLINE;
        }
        "sites" {
            GET "/v1/sites", Read, Scoped(ServicesRead), sites::list;
                listSites "List what each peer offers, and what this agent does with those offers." [200 Json(of::<SiteList>)]
                failover: Never;
            PUT "/v1/site", CreateOrUpdate, Scoped(ServicesWrite), sites::update;
                updateSite "Set the networks that this agent offers, or how it accepts offers. Omitted fields are unchanged."
                [200 Json(of::<Site>)] query: dry, request: Some(of::<UpdateSite>), codes: &[Conflict, InvalidCidr];
            PUT "/v1/peers/{id}/grant", CreateOrUpdate, Scoped(Admin), sites::set_grant;
                setGrant "Set the networks that a restricted member may offer."
                [200 Json(of::<Site>)] query: dry, request: Some(of::<SetGrant>), codes: &[Conflict, InvalidCidr],
                is_cluster_wide: true;
            DELETE "/v1/peers/{id}/grant", CreateOrUpdate, Scoped(Admin), sites::delete_grant;
                deleteGrant "Remove a restricted member's grant, so that each host judges its offers by its own routes."
                [200 Json(of::<Site>)] query: dry, codes: &[Conflict], is_cluster_wide: true;
            GET "/v1/policy", Read, Scoped(ServicesRead), policy::get;
                getPolicy "Get the policy that limits what this agent delivers." [200 Json(of::<Policy>)] failover: Never;
            // The group `License` lets root block access to its host despite the cluster lock or the license's state.
            PUT "/v1/policy", License, Scoped(Admin), policy::put;
                setPolicy "Change or remove this agent's policy. This needs the recovery token of its host."
                [200 Json(of::<Policy>)] query: wait, request: Some(of::<SetPolicy>), needs_root: true, is_versioned: true,
                codes: &[Conflict, NotFound, IdentityConflict];
            GET "/v1/cluster/policy", Read, Scoped(ServicesRead), policy::get_of_cluster;
                getClusterPolicy "Get the policy that every agent enforces besides its own." [200 Json(of::<Policy>)];
            PUT "/v1/cluster/policy", Administer, Scoped(Admin), policy::put_of_cluster;
                setClusterPolicy "Change or remove the policy that every agent enforces besides its own."
                [200 Json(of::<Policy>)] query: wait, request: Some(of::<SetPolicy>), codes: &[Conflict, NotFound, IdentityConflict],
                is_cluster_wide: true, is_versioned: true;
        }
        "license" {
            GET "/v1/license", License, Client, license::get;
                getLicense "Get the license, its state and its usage. The signature is included only for the admin scope."
                [200 Json(of::<LicenseState>)];
            PUT "/v1/license", License, Scoped(Admin), license::put;
                updateLicense "Replace the license with another for the same customer. It takes effect immediately."
                [200 Json(of::<LicenseState>)]
                query: dry, request: Some(of::<UpdateLicense>),
                codes: &[LicenseInvalid, LicenseExpired, LicenseMismatch, IdentityConflict];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_endpoint_has_a_license_group_limits_and_authentication() {
        let all = endpoints();
        let names: BTreeSet<_> = all.iter().map(|e| (e.method.to_string(), e.path)).collect();
        assert_eq!(names.len(), all.len(), "no endpoint is listed twice");
        for e in &all {
            let name = format!("{} {}", e.method, e.path);
            let unlisted = e.group == EndpointGroup::Unlisted;
            assert_eq!(unlisted, e.path == "/v1/bootstrap", "{name} has a row in licensing.md §3");
            assert!(
                e.body_max_bytes <= GOSSIP_BODY_MAX_BYTES && e.deadline <= LONG_DEADLINE || e.access == Access::Peer,
                "{name}"
            );
            let writes = e.method != Method::GET;
            let open = matches!(e.access, Public | PublicUnlessInternal | Login);
            assert!(!(writes && open) || e.rate.is_some(), "{name} is public but has no rate limit");
            if let Scoped(scope) | ScopedOrForwarded(scope) = e.access {
                let read_scope = matches!(scope, PeersRead | ServicesRead | CredentialsRead);
                let fits = if e.is_write() { !read_scope } else { read_scope || scope == Admin };
                assert!(fits, "{name} requires a suitable scope");
            }
            assert!(!(e.is_blocked_by_lock() && e.cancel_on_disconnect), "{name} runs to completion");
            assert_eq!(e.access == Access::Peer, e.path.starts_with("/v1/gossip/"), "{name}");
            let first = ["/livez", "/readyz", "/v1/cluster/identity", "/v1/bootstrap", "/metrics", "/v1/openapi.json"];
            let first = first.contains(&e.path) || e.path == "/" || e.path.starts_with("/ui");
            assert_eq!(e.before_bootstrap, first, "{name}");
        }
    }
}
