//! Describes what the hosts have reported, for `arctic status` and `arctic doctor --all`.

use crate::cli::{
    client::{ApiRequest, Received, list_of},
    errors::CliError,
    output::{age_text, visible},
    session::CliSession,
};
use arctic_api_types::responses::{Host, HostList, HostUplink, Problem};
use arctic_core::model::OrderBy;

pub(crate) async fn list(session: &CliSession) -> Result<Vec<Received<Host>>, CliError> {
    Ok(list_of!(session.client.json(ApiRequest::get("/v1/cluster/hosts")).await?, HostList.hosts))
}

/// Returns the host's name, with the age of its report if that may be out of date.
pub(crate) fn title(host: &Host) -> String {
    let name = visible(&host.name);
    match host.age_s {
        Some(age) if !host.reachable => format!("{name} (last heard {})", age_text(age.max(1))),
        _ if host.on_reserve => format!("{name} (on its reserve)"),
        _ => name,
    }
}

pub(crate) fn uplinks_text(host: &Host) -> String {
    let text = |HostUplink { name, state, degradation, .. }: &HostUplink| match degradation {
        Some(cause) => format!("{name} {state} ({cause})"),
        None => format!("{name} {state}"),
    };
    visible(&host.uplinks.iter().map(text).collect::<Vec<_>>().join(", "))
}

/// Returns the failures and the warnings of the other hosts. Every host's worst comes before any host's second.
pub(crate) fn alerts(hosts: &[Received<Host>]) -> Vec<(&Host, &Problem)> {
    let others = hosts.iter().map(|host| &host.body).filter(|host| !host.is_local);
    let mut all: Vec<_> = others
        .flat_map(|host| host.problems.iter().enumerate().map(move |(place, problem)| (place, host, problem)))
        .collect();
    all.order_by_key(|(place, _, problem)| (*place, problem.severity != "fail"));
    all.into_iter()
        .map(|(_, host, problem)| (host, problem))
        .filter(|(_, problem)| problem.severity != "advice")
        .collect()
}
