//! Uses the API endpoint table to decide whether a client may retry a request on a different agent.

use super::{endpoint::Failover, endpoints::endpoints};
use hyper::Method;
use serde_json::Value;

/// Returns whether a client may retry a request on another agent of the cluster, which is safe only if the request
/// means the same on every agent. `target` is the URL path with its query string. A request that is not in the API
/// endpoint table may be retried only if it is a GET.
pub fn may_fail_over(method: &Method, target: &str, body: Option<&str>) -> bool {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let rows = endpoints().into_iter().filter(|endpoint| endpoint.method == method && matches(endpoint.path, path));
    // As in the router, `/v1/peers/self` takes precedence over `/v1/peers/{id}`.
    let Some(endpoint) = rows.min_by_key(|endpoint| endpoint.path.matches('{').count()) else {
        return method == Method::GET;
    };
    match endpoint.failover {
        Failover::Never => false,
        Failover::Always => true,
        Failover::WithSourcePeer => {
            let body = body.and_then(|body| serde_json::from_str::<Value>(body).ok());
            body.is_some_and(|body| body["source_peer_id"].is_string())
        }
        Failover::UnlessLocal => !query.contains("local"),
    }
}

/// Returns whether a URL path matches a pattern of the API endpoint table, in which `{name}` matches one segment.
fn matches(pattern: &str, path: &str) -> bool {
    let (expected, given) = (pattern.split('/'), path.split('/'));
    expected.clone().count() == given.clone().count()
        && expected.zip(given).all(|(expected, given)| expected.starts_with('{') || expected == given)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_that_mean_the_same_on_every_agent_may_fail_over() {
        let is_allowed = |line: &str| {
            let (method, path) = line.split_once(' ').unwrap();
            let (path, body) = path.split_once(' ').map_or((path, None), |(path, body)| (path, Some(body)));
            may_fail_over(&method.parse().unwrap(), path, body)
        };
        for line in [
            "GET /v1/peers",
            "GET /v1/of-the-future",
            "POST /v1/oauth/token",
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
            assert!(is_allowed(line), "{line}");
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
            assert!(!is_allowed(line), "{line}");
        }
    }
}
