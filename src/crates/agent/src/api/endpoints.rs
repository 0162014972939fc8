//! The table of endpoints: what the router, every check and the OpenAPI document are made from.

use super::{
    answer::{ApiAnswer, ApiResult},
    applied, ask, audit, bootstrap, cluster, confirm, credentials,
    endpoint::{
        Access::{Client, Login, Peer, Public, PublicUnlessInternal, Scoped, ScopedOrForwarded, WriterOrForwarded},
        Content::{Json, Nothing, Text},
        Endpoint,
        Failover::{Always, UnlessLocal, WithSourcePeer},
        GOSSIP_BODY_MAX_BYTES, JOINING_BODY_MAX_BYTES, PATIENT_DEADLINE, WAITING_DEADLINE,
    },
    events, explain, flows, gossip, health, invitations, license, lock, logs, metrics, oauth, openapi,
    peers::{self, approval},
    perf,
    rate::RateClass,
    request::{Handler, Request},
    routes, services, ui,
};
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
        detour::{DATAGRAMS_PATH, HANDSHAKE_REVERSE_PATH, RELAY_PATH, REVERSE_PATH},
        invitation::REDEEM_PATH,
        perf::PERF_PATH,
    },
};
use hyper::Method;

const WAIT: &[&str] = &["dry_run", "wait", "timeout_s"];
const DRY: &[&str] = &["dry_run"];
const HANDSHAKE_CODES: &[Code] =
    &[HandshakeFailed, LicenseMismatch, LicenseInvalid, NodeLimitExceeded, AlreadyExists, Forbidden, IdentityConflict];
const GOSSIP_CODES: &[Code] = &[IdentityConflict, Conflict];

/// A row begins with what the router and the checks go by: method, path, allow-list of licensing.md §3, who may call,
/// handler. Then comes what the document says, operation, summary and answers, and last what is not usual.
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

/// Every endpoint.
pub(super) fn endpoints() -> Vec<Endpoint> {
    rows().into_iter().map(|(endpoint, _)| endpoint).collect()
}

/// `GET /v1/openapi.json`: the table describes itself.
async fn document(r: Request) -> ApiResult {
    r.query.only(&[])?;
    ApiAnswer::ok(&openapi::document(&endpoints()))
}

/// Every endpoint with its handler.
pub(super) fn rows() -> Vec<(Endpoint, Handler)> {
    table! {
        "health" {
            GET "/livez", Probe, Public, health::live;
                livez "Whether the process works." [200 Json("Live"), 503 Json("Live")] before_bootstrap: true;
            GET "/readyz", Probe, Public, health::ready;
                readyz "Whether the agent does its work, check by check." [200 Json("Ready"), 503 Json("Ready")]
                before_bootstrap: true, query: &["verbose", "exclude"];
            GET "/metrics", Published, PublicUnlessInternal, metrics::scrape;
                metrics "Figures for Prometheus." [200 Text(&["text/plain"])]
                before_bootstrap: true, codes: &[TokenExpired];
            GET "/v1/openapi.json", Published, Public, document;
                openapi "This document." [200 Json("Anything")] before_bootstrap: true;
        }
        "dashboard" {
            GET "/ui", Dashboard, Public, ui::find;
                findDashboard "The way to the dashboard." [308 Nothing] before_bootstrap: true;
            GET "/ui/", Dashboard, Public, ui::serve;
                getDashboard "The dashboard, for browsers." [200 Text(&["text/html"]), 304 Nothing]
                before_bootstrap: true;
            GET "/ui/{file}", Dashboard, Public, ui::serve;
                getDashboardFile "What the dashboard loads."
                [200 Text(&["text/html", "text/css", "text/javascript", "image/svg+xml"]), 304 Nothing]
                before_bootstrap: true, codes: &[NotFound];
        }
        "cluster" {
            GET "/v1/cluster/identity", Probe, Public, cluster::identity;
                getIdentity "Who this agent is; ids that do not exist yet are empty." [200 Json("Identity")]
                before_bootstrap: true;
            POST "/v1/bootstrap", Unlisted, Public, bootstrap::bootstrap;
                bootstrap "Makes the agent a cluster of one; shows the secret of its first credential this one time."
                [200 Json("Bootstrapped"), 201 Json("Bootstrapped")]
                before_bootstrap: true, rate: Some(RateClass::Bootstrap), query: DRY, request: Some("Bootstrap"),
                body_max_bytes: JOINING_BODY_MAX_BYTES,
                codes: &[AlreadyBootstrapped, LicenseInvalid, LicenseExpired, Forbidden, HandshakeFailed,
                    NodeLimitExceeded, PeerUnreachable];
            GET "/v1/cluster/status", Read, Scoped(PeersRead), cluster::status;
                getClusterStatus "The cluster as this agent sees it." [200 Json("ClusterStatus")];
            GET "/v1/doctor", Read, Scoped(PeersRead), cluster::doctor;
                runDoctor "What is wrong with this host, its peers and services, and what mends it."
                [200 Json("Checks")];
            POST "/v1/cluster/sync", Read, Scoped(Admin), cluster::sync;
                syncCluster "A round of gossip with every peer now; wakes the reconcilers." [200 Json("Synced")]
                body_max_bytes: JOINING_BODY_MAX_BYTES, deadline: PATIENT_DEADLINE, ends_with_caller: true,
                failover: Always;
            POST "/v1/cluster/init", Administer, Scoped(Admin), cluster::init;
                initCluster "Names the cluster; with force makes a new one of this agent alone."
                [200 Json("ClusterInit")] query: DRY, request: Some("InitCluster");
            GET "/v1/cluster/lock", Read, Scoped(PeersRead), lock::get;
                getLock "Who holds the cluster lock." [200 Json("LockState")];
            // Gives back by itself what nobody waits for.
            POST "/v1/cluster/lock", Read, WriterOrForwarded, lock::take;
                takeLock "Takes the cluster lock, or renews it with its token."
                [200 Json("LockState"), 201 Json("LockState")]
                ends_with_caller: true, query: DRY, request: Some("TakeLock"),
                codes: &[ClusterLocked, IdentityConflict];
            DELETE "/v1/cluster/lock", Read, WriterOrForwarded, lock::clear;
                clearLock "Releases the cluster lock; with force whoever holds it." [200 Json("ClearedLock")]
                query: &["dry_run", "force"], codes: &[ClusterLocked, IdentityConflict];
            GET "/v1/cluster/pending-confirm", Read, ScopedOrForwarded(Admin), confirm::get;
                getPendingConfirm "Changes that are undone unless they are confirmed." [200 Json("PendingList")]
                query: &["local"];
            POST "/v1/cluster/pending-confirm", Administer, ScopedOrForwarded(Admin), confirm::begin;
                beginPendingConfirm
                "Keeps the state of services of this agent, to be restored unless what follows is confirmed in time."
                [201 Json("Pending")] query: DRY, request: Some("BeginConfirm"), codes: &[IdentityConflict];
            DELETE "/v1/cluster/pending-confirm", Read, ScopedOrForwarded(Admin), confirm::confirm;
                confirm "Confirms: nothing is undone." [200 Json("Confirmed")] query: &["dry_run", "local", "id"],
                failover: UnlessLocal;
            GET "/v1/events", Read, Scoped(PeersRead), events::listen;
                listenToEvents "What happens, as server-sent events." [200 Text(&["text/event-stream"])]
                streams: true, query: &["type", "since"];
            GET "/v1/logs", Read, Scoped(Admin), logs::listen;
                listenToLogs "What the agent logs, as server-sent events." [200 Text(&["text/event-stream"])]
                streams: true, query: &["level", "since"];
            GET "/v1/audit", Read, Scoped(Admin), audit::list;
                listAudit "Who changed what, newest first." [200 Json("AuditList")] query: &["limit"];
        }
        "credentials" {
            POST "/v1/oauth/token", Token, Login, oauth::token;
                getToken "An access token for client credentials (RFC 6749 §4.4)." [200 Json("Token")]
                rate: Some(RateClass::Token), request: Some("TokenRequest"), body_max_bytes: JOINING_BODY_MAX_BYTES,
                codes: &[ApiAccessInternal], failover: Always;
            GET "/.well-known/openid-configuration", Published, Public, oauth::configuration;
                getOpenidConfiguration "Where tokens are made and how they are checked."
                [200 Json("OpenidConfiguration")];
            GET "/.well-known/oauth-authorization-server", Published, Public, oauth::server;
                getAuthorizationServer "The same for clients of OAuth 2.0 (RFC 8414)."
                [200 Json("AuthorizationServer")];
            GET "/.well-known/jwks.json", Published, Public, oauth::keys;
                getKeys "The keys that sign tokens, one of each trusted peer." [200 Json("Keys")];
            GET "/v1/credentials", Read, Scoped(CredentialsRead), credentials::list;
                listCredentials "Every credential, without its secret." [200 Json("CredentialList")];
            POST "/v1/credentials", Administer, Scoped(CredentialsWrite), credentials::create;
                createCredential "Makes a credential; shows its secret this one time." [201 Json("NewCredential")]
                query: DRY, request: Some("CreateCredential");
            DELETE "/v1/credentials/{cid}", Administer, ScopedOrForwarded(CredentialsWrite), credentials::revoke;
                revokeCredential "Revokes a credential; its tokens die at once." [200 Json("Deleted")]
                query: DRY, codes: &[CannotRevokeCurrent], failover: Always;
            GET "/v1/cluster/credentials", Read, Scoped(Admin), credentials::shared;
                getSharedCredential "The credential that the members share." [200 Json("SharedCredential")];
            POST "/v1/cluster/credentials/rotate", Administer, ScopedOrForwarded(CredentialsWrite), credentials::rotate;
                rotateSharedCredential
                "A new secret for the shared credential; the old one stays valid for 24 h."
                [200 Json("RotatedCredential")] query: DRY, body_max_bytes: JOINING_BODY_MAX_BYTES, failover: Always;
        }
        "between peers" {
            POST "/v1/handshake/init", HandshakeKnownPeer, Public, gossip::handshake_init;
                handshakeInit "First step of a handshake between peers." [200 Json("Anything")]
                rate: Some(RateClass::Handshake), codes: HANDSHAKE_CODES;
            POST "/v1/handshake/finish", HandshakeKnownPeer, Public, gossip::handshake_finish;
                handshakeFinish "Second step of a handshake between peers." [200 Json("Anything")]
                rate: Some(RateClass::Handshake), codes: HANDSHAKE_CODES;
            POST HANDSHAKE_REVERSE_PATH, HandshakeKnownPeer, Public, gossip::handshake_reverse;
                handshakeReverse "A connection for the call back of a handshake." [101 Nothing]
                rate: Some(RateClass::Handshake), codes: HANDSHAKE_CODES;
            POST REDEEM_PATH, HandshakeNewPeer, Public, invitations::redeem;
                redeemInvitation "The license of the cluster, sealed for an invited host." [200 Json("Anything")]
                rate: Some(RateClass::Handshake), codes: &[Forbidden, HandshakeFailed, NodeLimitExceeded];
            POST "/v1/gossip/heartbeat", Gossip, Peer, gossip::heartbeat;
                gossipHeartbeat "A sign of life with digests." [200 Json("Anything")]
                body_max_bytes: GOSSIP_BODY_MAX_BYTES, codes: GOSSIP_CODES;
            POST "/v1/gossip/reconcile", Gossip, Peer, gossip::reconcile;
                gossipReconcile "One step of a comparison of registries." [200 Json("Anything")]
                body_max_bytes: GOSSIP_BODY_MAX_BYTES, codes: GOSSIP_CODES;
            POST "/v1/gossip/push", Gossip, Peer, gossip::push;
                gossipPush "Records that are news." [200 Json("Anything")]
                body_max_bytes: GOSSIP_BODY_MAX_BYTES, codes: GOSSIP_CODES;
            POST REVERSE_PATH, Gossip, Peer, gossip::reverse;
                gossipReverse "Turns the connection around: the called agent makes its calls to the caller by it."
                [101 Nothing] request: None;
            POST RELAY_PATH, Gossip, Peer, gossip::relay;
                gossipRelay "Leads the connection on to another member." [101 Nothing] codes: &[PeerUnreachable];
            POST DATAGRAMS_PATH, Gossip, Peer, gossip::datagrams;
                gossipDatagrams "The connection carries datagrams of the data planes." [101 Nothing];
            POST PERF_PATH, Gossip, Peer, perf::take_part;
                gossipPerf "The connection is used to measure the path." [101 Nothing] codes: &[Conflict];
            POST "/v1/gossip/lock", Gossip, Peer, lock::question;
                gossipLock "The question for the cluster lock." [200 Json("Anything")] codes: GOSSIP_CODES;
            POST "/v1/gossip/applied", Gossip, Peer, applied::question;
                gossipApplied "Whether the reconcilers have applied a service." [200 Json("Anything")]
                deadline: WAITING_DEADLINE, ends_with_caller: true;
        }
        "peers" {
            GET "/v1/peers", Read, Scoped(PeersRead), peers::list;
                listPeers "Every known peer." [200 Json("PeerList")] query: &["is_local", "status"];
            POST "/v1/peers", CreateOrUpdate, Scoped(PeersWrite), peers::add;
                addPeer "Joins another agent to the cluster; answers when the handshake succeeded or finally failed."
                [201 Json("AddedPeer")]
                deadline: PATIENT_DEADLINE, query: DRY, request: Some("AddPeer"), codes: HANDSHAKE_CODES;
            POST "/v1/invitations", CreateOrUpdate, Scoped(Admin), invitations::create;
                createInvitation "One word by which one more host joins the cluster, within an hour."
                [201 Json("NewInvitation")] query: DRY, body_max_bytes: JOINING_BODY_MAX_BYTES, codes: &[Conflict];
            GET "/v1/peers/{id}", Read, Scoped(PeersRead), peers::get;
                getPeer "One peer." [200 Json("Peer")];
            GET "/v1/peers/{id}/ping", Read, Scoped(PeersRead), ask::ping;
                pingPeer "Asks a peer by every way that leads to it." [200 Json("Ping")]
                deadline: PATIENT_DEADLINE, query: &["count"];
            POST "/v1/peers/{id}/perf", Read, Scoped(Admin), perf::measure;
                measurePeer "How fast the path to a peer is, direct and through Arctic." [200 Json("Perf")]
                only_asks: true, ends_with_caller: true, deadline: PATIENT_DEADLINE, request: Some("MeasurePeer"),
                codes: &[Conflict];
            PUT "/v1/peers/{id}", CreateOrUpdate, Scoped(PeersWrite), peers::update;
                updatePeer
                "Changes how this agent names a peer and whether it shapes traffic to it; what is left out stays."
                [200 Json("Peer")] query: WAIT, request: Some("UpdatePeer");
            DELETE "/v1/peers/self", LeaveCluster, Scoped(Admin), peers::remove_self;
                removeSelf "The called agent leaves its cluster and stops." [200 Json("Departure")] query: DRY;
            DELETE "/v1/peers/{id}", Administer, Scoped(PeersWrite), peers::delete;
                deletePeer "Removes a peer with its services, and sets the admission mode to approval."
                [204 Nothing] query: DRY, failover: Always;
            GET "/v1/admission", Read, Scoped(PeersRead), approval::get_mode;
                getAdmission "The admission mode of the cluster, and the members that cannot enforce it."
                [200 Json("Admission")];
            PUT "/v1/admission", Administer, Scoped(Admin), approval::set_mode;
                setAdmission "Sets the admission mode of the cluster." [200 Json("Admission")]
                query: DRY, request: Some("SetAdmission");
            GET "/v1/admission/hosts", Read, Scoped(PeersRead), approval::list;
                listWaitingHosts "The hosts that called this agent and need approval." [200 Json("WaitingHostList")];
            POST "/v1/admission/hosts/{id}/approve", CreateOrUpdate, Scoped(PeersWrite), approval::approve;
                approveHost "Lets a waiting host in, and adds it at once if it can be reached."
                [200 Json("WaitingHost")] deadline: PATIENT_DEADLINE, query: DRY, body_max_bytes: JOINING_BODY_MAX_BYTES;
            POST "/v1/admission/hosts/{id}/reject", Administer, Scoped(PeersWrite), approval::reject;
                rejectHost "Refuses a waiting host." [200 Json("WaitingHost")]
                query: DRY, body_max_bytes: JOINING_BODY_MAX_BYTES;
        }
        "services" {
            GET "/v1/services", Read, Scoped(ServicesRead), services::list;
                listServices "Every service." [200 Json("ServiceList")]
                query: &["source_peer_id", "target_peer_id", "requires_interface"];
            POST "/v1/services", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), services::create;
                createService "Makes a service from one peer to another." [201 Json("Service")]
                query: WAIT, request: Some("CreateService"),
                codes: &[InvalidCidr, InvalidTransport, AlreadyExists, ServiceLimitExceeded, LicenseFeatureDisabled],
                failover: WithSourcePeer;
            GET "/v1/services/{sid}", Read, Scoped(ServicesRead), services::get;
                getService "One service with its routes." [200 Json("Service")];
            PUT "/v1/services/{sid}", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), services::update;
                updateService "Changes a service; what is left out stays." [200 Json("Service")]
                is_versioned: true, query: WAIT, request: Some("UpdateService"),
                codes: &[InvalidCidr, InvalidTransport, AlreadyExists, LicenseFeatureDisabled], failover: Always;
            DELETE "/v1/services/{sid}", Administer, ScopedOrForwarded(ServicesWrite), services::delete;
                deleteService "Deletes a service with its routes, rules and interface."
                [200 Json("Applied"), 204 Nothing] is_versioned: true, query: WAIT, failover: Always;
            GET "/v1/flows", Read, Scoped(ServicesRead), flows::list;
                listFlows
                "Who uses services by way of the called agent, and who was refused; the last change comes first."
                [200 Json("FlowList")] query: &["service_id", "state", "busiest", "limit"];
            GET "/v1/traffic", Read, Scoped(ServicesRead), flows::traffic;
                listTraffic "How much the called agent carries of each service." [200 Json("TrafficList")];
        }
        "routes" {
            GET "/v1/services/{sid}/routes", Read, Scoped(ServicesRead), routes::list;
                listRoutes "The routes of a service in evaluation order." [200 Json("RouteList")];
            POST "/v1/services/{sid}/routes", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), routes::add;
                addRoutes "Adds routes to a service, all or none." [201 Json("AddedRoutes")]
                query: WAIT, request: Some("AddRoutes"), codes: &[InvalidCidr, AlreadyExists], failover: Always;
            PUT "/v1/services/{sid}/routes/{rid}", CreateOrUpdate, ScopedOrForwarded(ServicesWrite), routes::update;
                updateRoute "Changes a route; what is left out stays, null clears a CIDR." [200 Json("Route")]
                is_versioned: true, query: WAIT, request: Some("UpdateRoute"), codes: &[InvalidCidr, AlreadyExists],
                failover: Always;
            DELETE "/v1/services/{sid}/routes/{rid}", Administer, ScopedOrForwarded(ServicesWrite), routes::delete;
                deleteRoute "Deletes a route." [200 Json("Applied"), 204 Nothing] is_versioned: true, query: WAIT,
                failover: Always;
            POST "/v1/routes/explain", Read, Scoped(ServicesRead), explain::explain_route;
                explainRoute "Which service of the called agent takes a packet, and why no other route does."
                [200 Json("Explanation")] only_asks: true, ends_with_caller: true, request: Some("Packet"),
                failover: Always;
            // It makes the target dial in the caller's name.
            POST "/v1/test", Read, Scoped(Admin), ask::test;
                testConnection "Opens a connection as a client would, and says who refused it." [200 Json("Tested")]
                only_asks: true, ends_with_caller: true, request: Some("Test");
        }
        "license" {
            GET "/v1/license", License, Client, license::get;
                getLicense "The license, its state and its use. Only the admin scope gets the signature." [200 Json("LicenseState")];
            PUT "/v1/license", License, Scoped(Admin), license::put;
                updateLicense "Another license of the same customer; counts at once." [200 Json("LicenseState")]
                query: DRY, request: Some("UpdateLicense"),
                codes: &[LicenseInvalid, LicenseExpired, LicenseMismatch, IdentityConflict];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_endpoint_has_a_row_a_limit_and_a_proof() {
        let all = endpoints();
        let names: BTreeSet<_> = all.iter().map(|e| (e.method.to_string(), e.path)).collect();
        assert_eq!(names.len(), all.len(), "no endpoint twice");
        for e in &all {
            let name = format!("{} {}", e.method, e.path);
            let unlisted = e.group == EndpointGroup::Unlisted;
            assert_eq!(unlisted, e.path == "/v1/bootstrap", "{name} has a row in licensing.md §3");
            assert!(
                e.body_max_bytes <= GOSSIP_BODY_MAX_BYTES && e.deadline <= PATIENT_DEADLINE || e.access == Peer,
                "{name}"
            );
            let writes = e.method != Method::GET;
            let open = matches!(e.access, Public | PublicUnlessInternal | Login);
            assert!(!(writes && open) || e.rate.is_some(), "{name} is open and unlimited");
            if let Scoped(scope) | ScopedOrForwarded(scope) = e.access {
                let read_scope = matches!(scope, PeersRead | ServicesRead | CredentialsRead);
                let fits = if e.is_write() { !read_scope } else { read_scope || scope == Admin };
                assert!(fits, "{name} asks for a scope that fits");
            }
            assert!(!(e.is_locked_out() && e.ends_with_caller), "{name} is carried through");
            assert_eq!(e.access == Peer, e.path.starts_with("/v1/gossip/"), "{name}");
            let first = ["/livez", "/readyz", "/v1/cluster/identity", "/v1/bootstrap", "/metrics", "/v1/openapi.json"];
            let first = first.contains(&e.path) || e.path.starts_with("/ui");
            assert_eq!(e.before_bootstrap, first, "{name}");
        }
    }
}
