//! Checks every API endpoint, in every license state and for every caller, against an independently written table
//! (licensing.md §3).

use super::{
    agent::{Agent, RECOVERY, Reply},
    peer_requests::{Peer, post},
};
use crate::endpoints::endpoints;
use arctic_cluster::license::{Entitlement, RENEWAL_COMMAND, State};
use arctic_host::env::Clock;
use hyper::Method;
use std::collections::BTreeSet;

/// The license states in which an API request is allowed, according to the allow-lists of licensing.md §3.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Allowed {
    Always,
    /// The request is allowed until the license is suspended, and afterwards only with the recovery token.
    UntilSuspended,
    /// The request is allowed until the license enters the read-only state. From then on it needs the recovery token.
    UntilReadOnly,
    /// The request is allowed until the license enters the read-only state. From then on it is rejected, even with the
    /// recovery token. This covers creating and changing peers, services and routes.
    UntilReadOnlyForAll,
    /// A request between peers that is allowed until the license is suspended. From then on it is always rejected,
    /// because peers send no recovery token. `HandshakesUntilSuspended` is the same rule with a different error text.
    PeersUntilSuspended,
    HandshakesUntilSuspended,
    /// The handshake request is allowed until the license enters the read-only state. From then on it is always
    /// rejected.
    HandshakesUntilReadOnly,
}

use Allowed::{
    Always, HandshakesUntilReadOnly, HandshakesUntilSuspended, PeersUntilSuspended, UntilReadOnly, UntilReadOnlyForAll,
    UntilSuspended,
};

/// A harmless request to one API endpoint, and the statuses that it gets if the license allows it.
struct Row {
    method: &'static str,
    path: &'static str,
    allowed: Allowed,
    /// The query string to append to the path.
    query: &'static str,
    body: &'static str,
    /// The expected HTTP status without a token, with an admin token, and with the recovery token.
    answers: [u16; 3],
}

const fn row(method: &'static str, path: &'static str, allowed: Allowed, answers: [u16; 3]) -> Row {
    Row { method, path, allowed, query: "", body: "", answers }
}

const fn with_body(row: Row, body: &'static str) -> Row {
    Row { body, ..row }
}

const LOCK: &str = "/v1/cluster/lock";
const CONFIRM: &str = "/v1/cluster/pending-confirm";
const LICENSE: &str = "/v1/license";
const SERVICES: &str = "/v1/services";
const ROUTES: &str = "/v1/services/{sid}/routes";

/// The expected license rules, with one row for every API endpoint. Copy each row's `allowed` column from
/// licensing.md §3, not from `endpoints.rs`.
const ROWS: &[Row] = &[
    row("GET", "/livez", Always, [200; 3]),
    Row { query: "?exclude=license,network,firewall,tproxy,iptun", ..row("GET", "/readyz", Always, [200; 3]) },
    row("GET", "/v1/cluster/identity", Always, [200; 3]),
    row("GET", "/ui/", Always, [200; 3]),
    row("GET", "/ui/{file}", Always, [404; 3]),
    row("GET", "/", Always, [308; 3]),
    row("GET", "/ui", Always, [308; 3]),
    row("GET", "/metrics", UntilSuspended, [200; 3]),
    row("GET", "/metrics/targets", UntilSuspended, [200; 3]),
    row("GET", "/metrics/peers/{id}", UntilSuspended, [404; 3]),
    row("POST", "/v1/gossip/roster", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/report", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/notifications", PeersUntilSuspended, [401; 3]),
    row("GET", "/v1/cluster/hosts", UntilSuspended, [401, 200, 200]),
    row("GET", "/v1/history", UntilSuspended, [401, 200, 200]),
    row("GET", "/v1/notifications", UntilSuspended, [401, 200, 200]),
    with_body(row("POST", "/v1/notifications", UntilReadOnly, [401, 400, 400]), "{}"),
    row("DELETE", "/v1/notifications/{id}", UntilReadOnly, [401, 404, 404]),
    row("POST", "/v1/notifications/{id}/test", UntilSuspended, [401, 404, 404]),
    row("GET", "/v1/openapi.json", UntilSuspended, [200; 3]),
    with_body(row("POST", "/v1/bootstrap", UntilReadOnly, [400; 3]), "{}"),
    row("POST", "/v1/oauth/token", Always, [400; 3]),
    row("DELETE", "/v1/oauth/tokens/{id}", Always, [401, 404, 404]),
    row("GET", "/.well-known/openid-configuration", UntilSuspended, [200; 3]),
    row("GET", "/.well-known/oauth-authorization-server", UntilSuspended, [200; 3]),
    row("GET", "/.well-known/jwks.json", UntilSuspended, [200; 3]),
    with_body(row("POST", "/v1/handshake/init", HandshakesUntilSuspended, [422; 3]), "{}"),
    with_body(row("POST", "/v1/handshake/finish", HandshakesUntilSuspended, [422; 3]), "{}"),
    with_body(row("POST", "/v1/handshake/reverse", HandshakesUntilSuspended, [400; 3]), "{}"),
    with_body(row("POST", "/v1/handshake/invitation", HandshakesUntilReadOnly, [422; 3]), "{}"),
    row("POST", "/v1/gossip/heartbeat", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/reconcile", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/push", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/relay", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/perf", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/lock", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/applied", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/flows", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/route-check", PeersUntilSuspended, [401; 3]),
    row("POST", "/v1/gossip/watch", PeersUntilSuspended, [401; 3]),
    with_body(row("PUT", "/v1/peers/{id}", UntilReadOnlyForAll, [401, 404, 404]), "{}"),
    with_body(row("PUT", "/v1/services/{sid}", UntilReadOnlyForAll, [401, 404, 404]), "{}"),
    with_body(row("PUT", "/v1/services/{sid}/routes/{rid}", UntilReadOnlyForAll, [401, 404, 404]), "{}"),
    Row { query: "?harmless", ..row("DELETE", "/v1/peers/self", Always, [401, 400, 400]) },
    row("GET", "/v1/peers", UntilSuspended, [401, 200, 200]),
    with_body(row("POST", "/v1/peers", UntilReadOnlyForAll, [401, 400, 400]), "{}"),
    Row { query: "?dry_run=true", ..row("POST", "/v1/invitations", UntilReadOnlyForAll, [401, 201, 201]) },
    Row { query: "?dry_run=true", ..row("POST", "/v1/invitations/restricted", UntilReadOnlyForAll, [401, 201, 201]) },
    with_body(
        Row { query: "?dry_run=true", ..row("POST", "/v1/invitations/custom", UntilReadOnlyForAll, [401, 201, 201]) },
        r#"{"uses":2}"#,
    ),
    row("GET", "/v1/invitations", UntilSuspended, [401, 200, 200]),
    row("DELETE", "/v1/invitations/{id}", UntilSuspended, [401, 404, 404]),
    with_body(row("PUT", "/v1/peers/{id}/grant", UntilReadOnlyForAll, [401, 404, 404]), r#"{"networks":[]}"#),
    row("DELETE", "/v1/peers/{id}/grant", UntilReadOnlyForAll, [401, 404, 404]),
    row("GET", "/v1/sites", UntilSuspended, [401, 200, 200]),
    with_body(row("PUT", "/v1/site", UntilReadOnlyForAll, [401, 200, 200]), "{}"),
    row("GET", "/v1/cluster/policy", UntilSuspended, [401, 200, 200]),
    with_body(row("PUT", "/v1/cluster/policy", UntilReadOnly, [401, 400, 400]), "{}"),
    row("GET", "/v1/policy", UntilSuspended, [401, 200, 200]),
    with_body(row("PUT", "/v1/policy", Always, [401, 403, 400]), "{}"),
    row("GET", "/v1/peers/{id}", UntilSuspended, [401, 404, 404]),
    row("GET", "/v1/peers/{id}/history", UntilSuspended, [401, 404, 404]),
    row("GET", "/v1/peers/{id}/ping", UntilSuspended, [401, 404, 404]),
    with_body(row("POST", "/v1/peers/{id}/perf", UntilSuspended, [401, 404, 404]), "{}"),
    with_body(row("POST", "/v1/peers/{id}/perf/call", UntilSuspended, [401, 404, 404]), "{}"),
    row("DELETE", "/v1/peers/{id}", UntilReadOnly, [401, 404, 404]),
    with_body(row("PUT", "/v1/peers/self", UntilReadOnlyForAll, [401, 400, 400]), r#"{"name":""}"#),
    with_body(row("POST", "/v1/peers/self/invitation", UntilReadOnlyForAll, [401, 400, 400]), "{}"),
    row("GET", "/v1/pause", UntilSuspended, [401, 200, 200]),
    with_body(row("PUT", "/v1/pause", UntilReadOnly, [401, 400, 400]), "{}"),
    row("GET", "/v1/capture", UntilSuspended, [401, 200, 200]),
    with_body(row("PUT", "/v1/capture", UntilReadOnly, [401, 400, 400]), "{}"),
    row("GET", "/v1/uplinks", UntilSuspended, [401, 200, 200]),
    with_body(row("PUT", "/v1/uplinks/{name}", UntilReadOnlyForAll, [401, 404, 404]), "{}"),
    row("DELETE", "/v1/uplinks/{name}", UntilReadOnly, [401, 404, 404]),
    row("GET", "/v1/admission", UntilSuspended, [401, 200, 200]),
    with_body(row("PUT", "/v1/admission", UntilReadOnly, [401, 400, 400]), "{}"),
    row("GET", "/v1/admission/hosts", UntilSuspended, [401, 200, 200]),
    row("POST", "/v1/admission/hosts/{id}/approve", UntilReadOnlyForAll, [401, 404, 404]),
    row("POST", "/v1/admission/hosts/{id}/reject", UntilReadOnly, [401, 404, 404]),
    row("GET", SERVICES, UntilSuspended, [401, 200, 200]),
    with_body(row("POST", SERVICES, UntilReadOnlyForAll, [401, 400, 400]), "{}"),
    with_body(row("POST", "/v1/services/replace", UntilReadOnlyForAll, [401, 400, 400]), "{}"),
    row("GET", "/v1/services/{sid}", UntilSuspended, [401, 404, 404]),
    row("DELETE", "/v1/services/{sid}", UntilReadOnly, [401, 404, 404]),
    row("GET", ROUTES, UntilSuspended, [401, 404, 404]),
    with_body(row("POST", ROUTES, UntilReadOnlyForAll, [401, 400, 400]), "{}"),
    row("DELETE", "/v1/services/{sid}/routes/{rid}", UntilReadOnly, [401, 404, 404]),
    with_body(row("POST", "/v1/routes/explain", UntilSuspended, [401, 400, 400]), "{}"),
    with_body(row("POST", "/v1/test", UntilSuspended, [401, 400, 400]), "{}"),
    row("GET", "/v1/cluster/status", UntilSuspended, [401, 200, 200]),
    row("GET", "/v1/doctor", UntilSuspended, [401, 200, 200]),
    row("POST", "/v1/cluster/sync", UntilSuspended, [401, 200, 200]),
    with_body(row("POST", "/v1/cluster/init", UntilReadOnly, [401, 200, 200]), "{}"),
    row("GET", LOCK, UntilSuspended, [401, 200, 200]),
    with_body(row("POST", LOCK, UntilSuspended, [401, 400, 400]), "{}"),
    row("DELETE", LOCK, UntilSuspended, [401, 200, 200]),
    row("GET", CONFIRM, UntilSuspended, [401, 200, 200]),
    with_body(row("POST", CONFIRM, UntilReadOnly, [401, 400, 400]), "{}"),
    row("DELETE", CONFIRM, UntilSuspended, [401, 200, 200]),
    Row { query: "?limit=x", ..row("GET", "/v1/events", UntilSuspended, [401, 400, 400]) },
    Row { query: "?level=x", ..row("GET", "/v1/logs", UntilSuspended, [401, 400, 400]) },
    row("GET", "/v1/audit", UntilSuspended, [401, 200, 200]),
    row("GET", "/v1/flows", UntilSuspended, [401, 200, 200]),
    row("GET", "/v1/usage", UntilSuspended, [401, 200, 200]),
    row("GET", "/v1/traffic", UntilSuspended, [401, 200, 200]),
    row("GET", "/v1/credentials", UntilSuspended, [401, 200, 200]),
    Row { query: "?dry_run=true", ..with_body(row("POST", "/v1/credentials", UntilReadOnly, [401, 201, 201]), "{}") },
    row("DELETE", "/v1/credentials/{cid}", UntilReadOnly, [401, 404, 404]),
    row("GET", "/v1/cluster/credentials", UntilSuspended, [401, 200, 200]),
    Row { query: "?dry_run=true", ..row("POST", "/v1/cluster/credentials/rotate", UntilReadOnly, [401, 200, 200]) },
    row("GET", LICENSE, Always, [401, 200, 200]),
    with_body(row("PUT", LICENSE, Always, [401, 400, 400]), "{}"),
];

#[derive(Debug, Clone, Copy, PartialEq)]
enum Who {
    Anonymous,
    Admin,
    Recovery,
}

const EVERYONE: [Who; 3] = [Who::Anonymous, Who::Admin, Who::Recovery];

impl Allowed {
    pub(super) fn permits(self, state: State, recovery: bool) -> bool {
        match self {
            Always => true,
            UntilSuspended => state < State::Suspended || recovery,
            UntilReadOnly => state < State::ReadOnly || recovery,
            UntilReadOnlyForAll | HandshakesUntilReadOnly => state < State::ReadOnly,
            PeersUntilSuspended | HandshakesUntilSuspended => state < State::Suspended,
        }
    }
}

impl Row {
    async fn ask(&self, agent: &Agent, who: Who) -> Reply {
        let path = self.path.replace("{id}", "peer_x").replace("{sid}", "svc_x").replace("{rid}", "1");
        let path = path.replace("{name}", "wan_x");
        let bearer = format!("Bearer {}", agent.caller.token.as_deref().unwrap_or_default());
        let form = self.path == "/v1/oauth/token";
        let media = if form { "application/x-www-form-urlencoded" } else { "application/json" };
        let mut headers = vec![("content-type", media)];
        match who {
            Who::Anonymous => {}
            Who::Admin => headers.push(("authorization", &bearer)),
            Who::Recovery => headers.push(("x-arctic-recovery", RECOVERY)),
        }
        let method = Method::from_bytes(self.method.as_bytes()).unwrap();
        agent.caller.send(method, &format!("{path}{}", self.query), &headers, self.body).await
    }

    /// Asserts that the error names the license state, when that state began, and how to renew the license.
    fn assert_refused(&self, reply: &Reply, license: &Entitlement, what: &str) {
        let (code, spoken) = match license.state {
            State::ReadOnly => ("LICENSE_READ_ONLY", "read-only"),
            State::Suspended => ("LICENSE_SUSPENDED", "suspended"),
            state => panic!("{what} was refused in {state}: {}", reply.text),
        };
        assert_eq!(reply.refusal(), (403, code), "{what}: {}", reply.text);
        let since = license.state_since;
        let text = match self.allowed {
            HandshakesUntilSuspended | HandshakesUntilReadOnly => format!("handshake failed: license {spoken}"),
            _ => format!("license {spoken} since {since}; renew it with `{RENEWAL_COMMAND}`"),
        };
        assert_eq!(reply.error(), text, "{what}");
        let hint = format!("the license has been {spoken} since {since}; renew it: {RENEWAL_COMMAND}");
        assert_eq!(reply.body["hint"], hint, "{what}");
    }

    fn assert_permitted(&self, reply: &Reply, license: &Entitlement, who: Who, what: &str) {
        assert!(!reply.refusal().1.starts_with("LICENSE_"), "{what} was refused by the license: {}", reply.text);
        let expected = self.answers[EVERYONE.iter().position(|w| *w == who).unwrap()];
        assert_eq!(reply.status, expected, "{what}: {}", reply.text);
        let authenticated = self.answers[0] == 401 && reply.status != 401;
        let shown = reply.headers.get("x-arctic-license-state").map(|v| v.to_str().unwrap().to_owned());
        let is_reported = authenticated && license.state != State::Valid;
        assert_eq!(shown, is_reported.then(|| license.state.to_string()), "{what}");
    }
}

/// Returns the license states in which an API endpoint is allowed.
pub(super) fn allowed(method: &Method, path: &str) -> Allowed {
    let row = ROWS.iter().find(|r| r.method == method.as_str() && r.path == path);
    row.unwrap_or_else(|| panic!("{method} {path} has no row")).allowed
}

pub(super) fn moments() -> [(i32, State); 5] {
    [(-31, State::Valid), (-1, State::Warning), (1, State::GracePeriod), (15, State::ReadOnly), (45, State::Suspended)]
}

pub(super) async fn agent_in(days: i32, state: State) -> Agent {
    let agent = Agent::bootstrapped().await;
    let agent = agent.later(u32::try_from(365 + days).unwrap() * super::agent::DAY).await;
    assert_eq!(agent.node.entitlement().unwrap().state, state);
    agent
}

#[test]
fn every_endpoint_has_a_row_and_every_row_an_endpoint() {
    let served: BTreeSet<(String, String)> =
        endpoints().iter().map(|e| (e.method.to_string(), e.path.to_owned())).collect();
    let written: BTreeSet<(String, String)> = ROWS.iter().map(|r| (r.method.to_owned(), r.path.to_owned())).collect();
    assert_eq!(written.len(), ROWS.len(), "a row is listed twice");
    let missing: Vec<String> = served
        .difference(&written)
        .map(|(method, path)| {
            format!(
                "{method} {path} has no row in ROWS of {}: add `row(\"{method}\", \"{path}\", …)` with its \
                     allow-list from licensing.md §3 and its expected status without a token, with an admin token \
                     and with the recovery token",
                file!()
            )
        })
        .collect();
    assert!(missing.is_empty(), "{}", missing.join("\n"));
    let unserved: Vec<_> = written.difference(&served).collect();
    assert!(unserved.is_empty(), "{unserved:?} have rows in ROWS of {} but are not served; remove those rows", file!());
}

// accepts: 003-10, 003-11, 003-12, 003-13, 003-14, 003-16
#[tokio::test]
async fn the_allow_lists_hold_for_every_endpoint_in_every_state_and_for_every_caller() {
    for (days, state) in moments() {
        let agent = agent_in(days, state).await;
        let license = agent.node.entitlement().unwrap();
        for row in ROWS {
            for who in EVERYONE {
                let what = format!("{} {} in {state} for {who:?}", row.method, row.path);
                let reply = row.ask(&agent, who).await;
                if row.allowed.permits(state, who == Who::Recovery) {
                    row.assert_permitted(&reply, &license, who, &what);
                } else {
                    row.assert_refused(&reply, &license, &what);
                }
            }
        }
    }
}

#[tokio::test]
async fn accepts_gossip_from_a_trusted_peer_until_the_license_is_suspended() {
    for (days, state) in moments() {
        let agent = agent_in(days, state).await;
        let mut peer = Peer::trusted_by(&agent).await;
        let own_id = agent.node.identity().unwrap().peer_id;
        for path in ["/v1/gossip/heartbeat", "/v1/gossip/reconcile", "/v1/gossip/push", "/v1/gossip/lock"] {
            let headers = peer.headers((path, "{}"), own_id, agent.clock.unix(), None);
            let reply = post(&agent.caller, path, &headers, "{}").await;
            if state == State::Suspended {
                assert_eq!(reply.refusal(), (403, "LICENSE_SUSPENDED"));
            } else {
                // Authentication and the license check passed. The message itself is invalid, or gossip is not running
                // here.
                assert!([400, 409].contains(&reply.status), "{path} in {state}: {}", reply.text);
            }
        }
    }
}

#[tokio::test]
async fn readiness_fails_for_the_license_only_when_suspended() {
    for (days, state) in moments() {
        let agent = agent_in(days, state).await;
        let ready = agent.caller.get("/readyz?exclude=network,firewall,tproxy,iptun").await;
        let check = ready.body["checks"].as_array().unwrap().iter().find(|c| c["name"] == "license").unwrap().clone();
        let (status, word) = if state == State::Suspended { (503, "fail") } else { (200, "ok") };
        assert_eq!((ready.status, &check["status"]), (status, &word.into()), "{state}");
        assert!(check["message"].as_str().unwrap().contains(if status == 503 { "suspended" } else { state.text() }));
    }
}
