//! Tells a client from the endpoint table whether it may send a request to another agent than the intended one.

use super::{endpoint::Failover, endpoints::endpoints};
use hyper::Method;
use serde_json::Value;

/// Whether this request means the same at every agent of a cluster. `target` is the path with its query. A request that
/// the table does not list may be sent elsewhere only if it is a GET.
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

/// Whether a path fits a pattern of the table, in which `{name}` stands for one segment.
fn matches(pattern: &str, path: &str) -> bool {
    let (expected, given) = (pattern.split('/'), path.split('/'));
    expected.clone().count() == given.clone().count()
        && expected.zip(given).all(|(expected, given)| expected.starts_with('{') || expected == given)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_name_all_they_change_may_go_on_to_another_agent() {
        let may_go_on = |line: &str| {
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
