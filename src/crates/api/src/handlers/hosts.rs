//! `/v1/cluster/hosts` (api.md §8): the problems and the uplinks of every member.

use crate::{
    answer::{ApiAnswer, ApiResult, text},
    request::Request,
};
use arctic_api_types::responses::{self, HostList, HostUplink, Problem};
use arctic_core::model::OrderBy;
use arctic_node::Host;

pub(crate) async fn list(r: Request) -> ApiResult {
    let own = r.identity()?.peer_id;
    let view = |Host { id, name, is_reachable, as_of, report, missing_endpoints }| {
        let problems = report.problems.into_iter().map(|p| Problem {
            id: p.id,
            severity: p.severity.text().to_owned(),
            cause: p.cause,
            fix: p.fix,
        });
        let uplinks = report.uplinks.into_iter().map(|u| HostUplink {
            name: u.name,
            role: u.role,
            state: u.state,
            degradation: u.degradation,
            metered: u.metered,
        });
        responses::Host {
            id: id.to_string(),
            name,
            is_local: id == own,
            reachable: is_reachable,
            as_of: text(as_of),
            age_s: as_of.map(|at| r.now().saturating_since(at).as_secs()),
            on_reserve: report.on_reserve,
            problems: problems.collect(),
            uplinks: uplinks.collect(),
            missing_endpoints: Some(missing_endpoints.iter().map(ToString::to_string).collect()),
        }
    };
    let mut hosts: Vec<_> = r.node().reports().hosts()?.into_iter().map(view).collect();
    hosts.order_by(|a, b| a.name.cmp(&b.name));
    ApiAnswer::ok(&HostList { hosts })
}

pub(crate) async fn serve_peer(r: Request) -> ApiResult {
    r.node().reports().receive(r.peer()?, &r.body)?;
    Ok(ApiAnswer::no_content())
}
