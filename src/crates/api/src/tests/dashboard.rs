//! Tests how the agent serves the files of the dashboard, and how a user signs in and out.

use super::{
    agent::{Agent, Caller, LiveAgent, Reply, token_form},
    proxying::public_pair,
};
use crate::{handlers::tokens::REVOKED_PER_CREDENTIAL_MAX, token::ACCEPTED_FOR_MAX, ui::file};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::Method;
use serde_json::{Value, json};

async fn load(caller: &Caller, path: &str) -> Reply {
    caller.send(Method::GET, path, &[], "").await
}

#[tokio::test]
async fn serves_the_files_unchanged_with_strict_security_headers() {
    let agent = Agent::bootstrapped().await;
    let index = load(&agent.caller, "/ui/").await;
    assert_eq!((index.status, index.text.as_str()), (200, file("index.html").unwrap().text));
    for (name, media_type) in [
        ("index.html", "text/html; charset=utf-8"),
        ("style.css", "text/css; charset=utf-8"),
        ("app.js", "text/javascript; charset=utf-8"),
        ("icon.svg", "image/svg+xml"),
    ] {
        let reply = load(&agent.caller, &format!("/ui/{name}")).await;
        assert_eq!((reply.status, reply.text.as_str()), (200, file(name).unwrap().text));
        assert_eq!(reply.headers["content-type"], media_type);
        assert_eq!(reply.headers["x-content-type-options"], "nosniff");
        assert_eq!(reply.headers["x-frame-options"], "DENY");
        assert_eq!(reply.headers["referrer-policy"], "no-referrer");
        let policy = reply.headers["content-security-policy"].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'; script-src 'self'; "), "{policy}");
        assert!(!policy.contains("unsafe") && !policy.contains('*') && !policy.contains("http"), "{policy}");
    }
    for unknown in ["/ui/nothing.js", "/ui/..%2fmod.rs", "/ui/mod.rs"] {
        assert_eq!(load(&agent.caller, unknown).await.refusal(), (404, "NOT_FOUND"), "{unknown}");
    }
    assert_eq!(agent.caller.post_text("/ui/", "{}").await.refusal(), (405, "METHOD_NOT_ALLOWED"));
}

#[tokio::test]
async fn redirects_the_root_and_the_path_without_a_slash_to_the_dashboard() {
    let agent = Agent::new().await;
    for path in ["/", "/ui"] {
        let reply = load(&agent.caller, path).await;
        assert_eq!((reply.status, reply.headers["location"].to_str().unwrap()), (308, "ui/"), "{path}");
    }
}

#[tokio::test]
async fn responds_with_304_if_the_browser_has_the_current_file() {
    let agent = Agent::new().await;
    let first = load(&agent.caller, "/ui/app.js").await;
    assert_eq!(first.headers["cache-control"], "no-cache");
    let tag = first.headers["etag"].to_str().unwrap();
    let fetch = async |tags: &str| agent.caller.send(Method::GET, "/ui/app.js", &[("if-none-match", tags)], "").await;
    for tags in [tag.to_owned(), format!("W/{tag}"), format!("\"other\", {tag}")] {
        let again = fetch(&tags).await;
        assert_eq!((again.status, again.text.as_str()), (304, ""), "{tags}");
        assert_eq!(again.headers["etag"], tag);
    }
    assert_eq!(fetch("\"another version\"").await.status, 200);
    assert_ne!(load(&agent.caller, "/ui/dom.js").await.headers["etag"], tag);
}

/// The dashboard explains a missing bootstrap and a suspended license to the user, so it must load even when most of
/// the API is unavailable.
#[tokio::test]
async fn serves_the_dashboard_before_bootstrap_and_with_a_suspended_license() {
    assert_eq!(load(&Agent::new().await.caller, "/ui/").await.status, 200);
    let suspended = Agent::expired_for(45).await;
    assert_eq!(load(&suspended.caller, "/v1/openapi.json").await.refusal(), (403, "LICENSE_SUSPENDED"));
    assert_eq!(load(&suspended.caller, "/ui/").await.status, 200);
}

/// An agent with `API_ACCESS=internal` still serves the dashboard's files, because they are public, but nobody can sign
/// in because the agent issues no access tokens.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_internal_agent_serves_the_dashboard_but_rejects_sign_in() {
    let agent = LiveAgent::internal(1, 1).await;
    assert_eq!(load(&agent.caller, "/ui/").await.status, 200);
    let form = token_form("cli_x", "sec_x");
    assert_eq!(agent.caller.form("/v1/oauth/token", &form).await.refusal(), (403, "API_ACCESS_INTERNAL"));
}

// accepts: 128-3
#[tokio::test]
async fn a_script_with_a_wrong_secret_gets_no_challenge_that_makes_the_browser_prompt() {
    let agent = Agent::bootstrapped().await;
    let headers = [("content-type", "application/x-www-form-urlencoded"), ("x-requested-with", "fetch")];
    let wrong = agent.caller.send(Method::POST, "/v1/oauth/token", &headers, token_form("cli_x", "sec_x")).await;
    assert_eq!(wrong.refusal(), (401, "UNAUTHORIZED"));
    assert_eq!(wrong.headers["www-authenticate"], "Bearer realm=\"arctic\"");
}

/// Returns the path at which the token of `caller` is revoked.
fn token_path(caller: &Caller) -> String {
    let claims = URL_SAFE_NO_PAD.decode(caller.token.as_ref().unwrap().split('.').nth(1).unwrap()).unwrap();
    format!("/v1/oauth/tokens/{}", serde_json::from_slice::<Value>(&claims).unwrap()["jti"].as_str().unwrap())
}

/// Returns two callers with different tokens of one new, read-only credential.
async fn two_sessions(admin: &Caller) -> [Caller; 2] {
    let made = admin.post("/v1/credentials", json!({"scopes": ["peers.read"]})).await.expect(201);
    let form = token_form(made["client_id"].as_str().unwrap(), made["client_secret"].as_str().unwrap());
    [admin.token_for(&form).await, admin.token_for(&form).await]
        .map(|token| Caller { token: Some(token), ..admin.clone() })
}

// accepts: 128-3
#[tokio::test]
async fn signing_out_ends_only_that_session_and_outlasts_a_restart() {
    let agent = Agent::bootstrapped().await;
    let [leaving, staying] = two_sessions(&agent.caller).await;
    let path = token_path(&leaving);

    leaving.delete(&format!("{path}?dry_run=true")).await.expect(200);
    agent.caller.delete(&path).await.expect(200);
    assert_eq!(leaving.get("/v1/peers").await.status, 200, "neither a dry run nor another credential revokes it");

    leaving.delete(&path).await.expect(200);
    assert_eq!(leaving.get("/v1/peers").await.refusal(), (401, "UNAUTHORIZED"));

    let agent = agent.restarted(|_| {}).await;
    for (caller, status) in [(leaving, 401), (staying, 200)] {
        assert_eq!(Caller { addr: agent.caller.addr, ..caller }.get("/v1/peers").await.status, status);
    }
}

// accepts: 128-3
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signing_out_ends_the_session_on_the_other_peers_too() {
    let (a, b) = public_pair().await;
    let at_b = Caller { addr: b.caller.addr, ..a.caller.clone() };
    at_b.get("/v1/peers").await.expect(200);

    a.caller.delete(&token_path(&a.caller)).await.expect(200);
    assert_eq!(at_b.get("/v1/peers").await.refusal(), (401, "UNAUTHORIZED"));
}

#[tokio::test]
async fn one_credential_can_revoke_only_so_many_tokens_until_they_have_expired() {
    let mut agent = Agent::bootstrapped().await;
    let [other, _] = two_sessions(&agent.caller).await;
    let path = |number: usize| format!("/v1/oauth/tokens/{}", URL_SAFE_NO_PAD.encode((number as u128).to_be_bytes()));
    for number in 0..REVOKED_PER_CREDENTIAL_MAX {
        agent.caller.delete(&path(number)).await.expect(200);
    }

    let one_more = path(REVOKED_PER_CREDENTIAL_MAX);
    assert_eq!(agent.caller.delete(&one_more).await.refusal(), (429, "RATE_LIMITED"));
    other.delete(&one_more).await.expect(200);

    agent.clock.advance(ACCEPTED_FOR_MAX);
    agent.caller.token = Some(agent.admin_token());
    agent.caller.delete(&one_more).await.expect(200);
    assert_eq!(agent.node.store().read(|v| v.revoked_tokens()).unwrap().len(), 1);
}
