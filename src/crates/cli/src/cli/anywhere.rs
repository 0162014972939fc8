//! Which requests any agent of a cluster may answer, and which only the one that was meant.

use hyper::Method;
use serde_json::Value;

/// Whether a request asks for the same, whichever agent takes it. Reads do. Of the writes only those that are listed here:
/// any other one would change a host that nobody meant.
pub fn means_the_same_anywhere(method: &Method, path: &str, body: Option<&str>) -> bool {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    let words: Vec<&str> = path.trim_start_matches("/v1/").split('/').collect();
    match (method.as_str(), words.as_slice()) {
        ("GET", _) => true,
        ("POST", ["oauth", "token"] | ["routes", "explain"] | ["cluster", "sync"]) => true,
        ("POST", ["services"]) => names_its_source(body),
        ("PUT" | "DELETE", ["services", _]) | ("POST" | "PUT" | "DELETE", ["services", _, "routes", ..]) => true,
        ("DELETE", ["peers", peer]) => *peer != "self",
        ("DELETE", ["credentials", _]) | ("POST", ["cluster", "credentials", "rotate"]) => true,
        ("DELETE", ["cluster", "pending-confirm"]) => !query.contains("local"),
        _ => false,
    }
}

/// Without one a service begins at the called agent.
fn names_its_source(body: Option<&str>) -> bool {
    let body = body.and_then(|body| serde_json::from_str::<Value>(body).ok());
    body.is_some_and(|body| body["source_peer_id"].is_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_name_all_they_change_may_go_on_to_another_agent() {
        let may_go_on = |line: &str| {
            let (method, path) = line.split_once(' ').unwrap();
            let (path, body) = path.split_once(' ').map_or((path, None), |(path, body)| (path, Some(body)));
            means_the_same_anywhere(&method.parse().unwrap(), path, body)
        };
        for line in [
            "GET /v1/peers",
            "POST /v1/routes/explain {}",
            "POST /v1/services {\"source_peer_id\":\"peer_1\"}",
            "PUT /v1/services/svc_1?wait=applied {}",
            "DELETE /v1/services/svc_1/routes/2",
            "POST /v1/services/svc_1/routes {}",
            "DELETE /v1/peers/peer_1",
            "DELETE /v1/credentials/cli_1",
            "POST /v1/cluster/credentials/rotate",
            "POST /v1/cluster/sync",
            "DELETE /v1/cluster/pending-confirm",
        ] {
            assert!(may_go_on(line), "{line}");
        }
        for line in [
            "DELETE /v1/peers/self",
            "POST /v1/peers {}",
            "PUT /v1/peers/peer_1 {}",
            "POST /v1/services {\"target_peer_id\":\"peer_1\"}",
            "POST /v1/services {\"source_peer_id\":null}",
            "PUT /v1/license {}",
            "POST /v1/cluster/init {\"force\":true}",
            "POST /v1/cluster/lock {}",
            "DELETE /v1/cluster/lock?force=true",
            "POST /v1/cluster/pending-confirm {}",
            "DELETE /v1/cluster/pending-confirm?local=true",
            "POST /v1/credentials {}",
            "POST /v1/bootstrap {}",
            "PATCH /v1/of-the-future",
        ] {
            assert!(!may_go_on(line), "{line}");
        }
    }
}
