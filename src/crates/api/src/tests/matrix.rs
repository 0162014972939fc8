//! Checks every API endpoint of the endpoint table for every kind of caller in every license state.

use super::{
    agent::{Agent, RECOVERY, client_of},
    license_table::{agent_in, allowed, moments},
    proxying::path_of,
};
use crate::{
    endpoint::Endpoint,
    endpoints::endpoints,
    token::{self, tests::Forge},
};
use arctic_core::model::{Rng, Scope, ScopeSet, Secret};
use arctic_host::env::Clock;
use arctic_store::StoreError;
use std::{collections::BTreeSet, time::Duration};

/// A test caller and the permissions that the agent should give it.
struct Caller {
    name: String,
    headers: Vec<(&'static str, String)>,
    /// The caller's scopes, or `None` if its authentication should fail.
    scopes: Option<ScopeSet>,
    recovery: bool,
}

async fn callers(agent: &Agent) -> Vec<Caller> {
    let author = agent.node.identity().unwrap();
    let cluster = agent.node.store().read(|v| v.cluster()).unwrap().unwrap().cluster_id;
    let client = client_of(agent.caller.token.as_deref().unwrap());
    let now = agent.clock.unix();
    let mut rng = Rng::from_seed([8; 32]);
    let bearer = |token: &str| vec![("authorization", format!("Bearer {token}"))];
    let bad = |name: &str, token: &str| Caller {
        name: name.to_owned(),
        headers: bearer(token),
        scopes: None,
        recovery: false,
    };
    let mut all = vec![Caller { name: "nobody".into(), headers: vec![], scopes: None, recovery: false }];
    for scope in Scope::ALL {
        let scopes = ScopeSet(BTreeSet::from([scope]));
        let token = token::issue(&author, cluster, client, &scopes, now, &mut rng).unwrap();
        let name = scope.label().to_owned();
        all.push(Caller { name, headers: bearer(&token), scopes: Some(scopes), recovery: false });
    }
    let long_ago = now.minus(Duration::from_secs(2 * 3600));
    let expired = token::issue(&author, cluster, client, &ScopeSet::admin(), long_ago, &mut rng).unwrap();
    all.push(bad("expired", &expired));
    let forge = Forge { author: (*author).clone(), cluster, client, now };
    let kinds = ["alg none", "HS256 with the public key", "iss other", "aud other", "other signer"];
    all.extend(forge.corpus().iter().filter(|(name, _)| kinds.contains(name)).map(|(name, token)| bad(name, token)));
    let revoked = arctic_core::model::ClientId::mint(now, &mut rng);
    let dead = token::issue(&author, cluster, revoked, &ScopeSet::admin(), now, &mut rng).unwrap();
    let new = arctic_cluster::membership::NewCredential {
        client_id: revoked,
        scopes: ScopeSet::admin(),
        description: String::new(),
        license_id: agent.node.entitlement().unwrap().document.license_id(),
    };
    let secret = Secret::mint(&mut rng);
    let write = agent.node.store().write(move |tx| {
        arctic_cluster::membership::issue_credential(tx, &author, new, &secret, now)?;
        arctic_cluster::membership::revoke_credential(tx, &author, author.peer_id, revoked, now)
    });
    write.await.map_err(|e: StoreError| e).unwrap();
    all.push(bad("revoked", &dead));
    let recovery = vec![("x-arctic-recovery", RECOVERY.to_owned())];
    all.push(Caller { name: "recovery".into(), headers: recovery, scopes: Some(ScopeSet::admin()), recovery: true });
    all
}

/// The result of the access checks: 401, 403 FORBIDDEN, or allowed.
#[derive(Debug, PartialEq)]
enum Verdict {
    Unauthenticated,
    Forbidden,
    Allowed,
}

/// The access rule of each API endpoint according to api.md. A rule is `anyone`, `peer`, `client`, or a list of scopes
/// of which one is enough.
const ACCESS_RULES: &[(&str, &[&str])] = &[
    ("anyone", &["GET /livez", "GET /readyz", "GET /v1/cluster/identity", "GET /metrics", "GET /v1/openapi.json"]),
    ("anyone", &["GET /", "GET /ui", "GET /ui/", "GET /ui/{file}"]),
    ("anyone", &["POST /v1/bootstrap", "POST /v1/oauth/token", "POST /v1/handshake/init", "POST /v1/handshake/finish"]),
    ("anyone", &["GET /.well-known/openid-configuration", "GET /.well-known/jwks.json"]),
    ("anyone", &["GET /.well-known/oauth-authorization-server"]),
    ("anyone", &["POST /v1/handshake/invitation", "POST /v1/handshake/reverse"]),
    ("peer", &["POST /v1/gossip/heartbeat", "POST /v1/gossip/reconcile", "POST /v1/gossip/push"]),
    ("peer", &["POST /v1/gossip/route-check"]),
    ("peer", &["POST /v1/gossip/lock", "POST /v1/gossip/applied", "POST /v1/gossip/flows", "POST /v1/gossip/watch"]),
    ("peer", &["POST /v1/gossip/relay", "POST /v1/gossip/perf"]),
    ("anyone", &["GET /metrics/targets", "GET /metrics/peers/{id}"]),
    ("peer", &["POST /v1/gossip/roster", "POST /v1/gossip/report", "POST /v1/gossip/notifications"]),
    ("peers.read", &["GET /v1/cluster/hosts", "GET /v1/history"]),
    ("admin", &["GET /v1/notifications", "POST /v1/notifications"]),
    ("admin", &["DELETE /v1/notifications/{id}", "POST /v1/notifications/{id}/test"]),
    ("client", &["GET /v1/license", "DELETE /v1/oauth/tokens/{id}"]),
    ("peers.read", &["GET /v1/peers", "GET /v1/peers/{id}", "GET /v1/cluster/status", "GET /v1/cluster/lock"]),
    ("peers.read", &["GET /v1/events", "GET /v1/doctor", "GET /v1/peers/{id}/history", "GET /v1/peers/{id}/ping"]),
    ("peers.write", &["POST /v1/peers", "PUT /v1/peers/{id}", "DELETE /v1/peers/{id}"]),
    ("peers.read", &["GET /v1/uplinks", "GET /v1/capture"]),
    ("admin", &["PUT /v1/capture", "PUT /v1/peers/self", "POST /v1/peers/self/invitation"]),
    ("services.read", &["GET /v1/pause"]),
    ("services.write", &["PUT /v1/pause"]),
    ("peers.write", &["PUT /v1/uplinks/{name}", "DELETE /v1/uplinks/{name}"]),
    ("services.read", &["GET /v1/services", "GET /v1/services/{sid}", "GET /v1/services/{sid}/routes"]),
    ("services.read", &["POST /v1/routes/explain", "GET /v1/flows", "GET /v1/usage", "GET /v1/traffic"]),
    ("services.write", &["POST /v1/services", "PUT /v1/services/{sid}", "DELETE /v1/services/{sid}"]),
    ("services.write", &["POST /v1/services/{sid}/routes", "PUT /v1/services/{sid}/routes/{rid}"]),
    ("services.write", &["DELETE /v1/services/{sid}/routes/{rid}", "POST /v1/services/replace"]),
    ("credentials.read", &["GET /v1/credentials"]),
    ("credentials.write", &["POST /v1/credentials", "DELETE /v1/credentials/{cid}"]),
    ("credentials.write", &["POST /v1/cluster/credentials/rotate"]),
    ("peers.write services.write credentials.write", &["POST /v1/cluster/lock", "DELETE /v1/cluster/lock"]),
    ("admin", &["DELETE /v1/peers/self", "POST /v1/cluster/sync", "POST /v1/cluster/init"]),
    ("admin", &["GET /v1/cluster/credentials", "GET /v1/audit", "GET /v1/logs", "PUT /v1/license"]),
    ("admin", &["GET /v1/cluster/pending-confirm", "POST /v1/cluster/pending-confirm"]),
    ("admin", &["DELETE /v1/cluster/pending-confirm", "POST /v1/invitations", "POST /v1/test"]),
    ("admin", &["POST /v1/peers/{id}/perf", "POST /v1/peers/{id}/perf/call", "PUT /v1/admission"]),
    ("admin", &["POST /v1/invitations/restricted", "POST /v1/invitations/custom"]),
    ("admin", &["GET /v1/invitations", "DELETE /v1/invitations/{id}"]),
    ("admin", &["PUT /v1/peers/{id}/grant", "DELETE /v1/peers/{id}/grant"]),
    ("services.read", &["GET /v1/sites", "GET /v1/policy"]),
    ("services.write", &["PUT /v1/site"]),
    ("root", &["PUT /v1/policy"]),
    ("services.read", &["GET /v1/cluster/policy"]),
    ("admin", &["PUT /v1/cluster/policy"]),
    ("peers.read", &["GET /v1/admission", "GET /v1/admission/hosts"]),
    ("peers.write", &["POST /v1/admission/hosts/{id}/approve", "POST /v1/admission/hosts/{id}/reject"]),
];

fn expected(endpoint: &Endpoint, caller: &Caller) -> Verdict {
    let name = format!("{} {}", endpoint.method, endpoint.path);
    let row = ACCESS_RULES.iter().find(|(_, endpoints)| endpoints.contains(&name.as_str()));
    let (rule, _) = row.unwrap_or_else(|| panic!("{name} has no row in ACCESS_RULES"));
    let wanted: Vec<Scope> = match *rule {
        "anyone" => return Verdict::Allowed,
        "peer" => return Verdict::Unauthenticated,
        "root" if caller.scopes.is_some() && !caller.recovery => return Verdict::Forbidden,
        "client" | "root" => vec![],
        scopes => scopes.split(' ').map(|scope| scope.parse().unwrap()).collect(),
    };
    match &caller.scopes {
        None => Verdict::Unauthenticated,
        Some(held) if wanted.is_empty() || wanted.iter().any(|scope| held.grants(*scope)) => Verdict::Allowed,
        Some(_) => Verdict::Forbidden,
    }
}

// accepts: 000-37
#[tokio::test]
async fn every_endpoint_authorizes_every_caller_correctly_in_every_license_state() {
    for (days, state) in moments() {
        let agent = agent_in(days, state).await;
        for caller in callers(&agent).await {
            for endpoint in endpoints() {
                let what = format!("{} {} for {} in {state}", endpoint.method, endpoint.path, caller.name);
                let media = endpoint.media_type().unwrap_or("application/json");
                let mut headers: Vec<(&str, &str)> = caller.headers.iter().map(|(k, v)| (*k, v.as_str())).collect();
                headers.push(("content-type", media));
                // Add a parameter that no write accepts, so that the request changes nothing.
                let path = format!("{}?harmless=1", path_of(&endpoint));
                let reply = agent.caller.send(endpoint.method.clone(), &path, &headers, "{}").await;
                let (status, code) = reply.refusal();
                let licensed = allowed(&endpoint.method, endpoint.path).permits(state, caller.recovery);
                assert_eq!(code.starts_with("LICENSE_"), !licensed, "{what}: {}", reply.text);
                if !licensed {
                    continue;
                }
                let verdict = match (status, code) {
                    (401, _) => Verdict::Unauthenticated,
                    (403, "FORBIDDEN") => Verdict::Forbidden,
                    (200..=499, _) => Verdict::Allowed,
                    _ => panic!("{what}: {}", reply.text),
                };
                assert_eq!(verdict, expected(&endpoint, &caller), "{what}: {}", reply.text);
            }
            // Advance the clock, because handshakes and bootstraps are rate-limited per address.
            agent.clock.advance(Duration::from_secs(1));
        }
    }
}
