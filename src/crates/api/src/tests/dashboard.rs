//! Tests how the agent serves the files of the dashboard.

use super::agent::{Agent, Caller, LiveAgent, Reply};
use crate::ui::file;
use hyper::Method;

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
    let form = super::agent::token_form("cli_x", "sec_x");
    assert_eq!(agent.caller.form("/v1/oauth/token", &form).await.refusal(), (403, "API_ACCESS_INTERNAL"));
}
