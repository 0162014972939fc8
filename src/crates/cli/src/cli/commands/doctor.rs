//! `arctic doctor` (cli.md §3): shows the problems that the agent has found. If no agent responds, checks whether this
//! host can run one.

use super::{
    agent::{check, install::command_to_start},
    hosts,
};
use crate::cli::{
    args::Globals,
    client::{ApiRequest, FOREIGN_SERVER, Received, exchange::is_of_this_host},
    errors::{CliError, Exit},
    output::{self, Column, Noun, cell_plain, fit::fit, or_else, or_empty},
    session::{CliSession, print},
};
use arctic_api_types::responses::{Check, CheckList, Host, Identity, Problem, key};
use arctic_cluster::license::RENEWAL_COMMAND;
use arctic_core::model::{self, Finding, OrderBy};
use arctic_node::is_advisory;
use serde_json::json;

const CHECK: Noun<Received<Check>> = Noun::of_response(&[
    Column::new("STATUS", key!(Check.status), |check, _, _| check.status.to_uppercase()),
    Column::new("ID", key!(Check.id), cell_plain),
    // Shows the cause for a check that did not pass, and otherwise the check's summary.
    Column::new("TEXT", key!(Check.cause), |check, _, _| or_else(&check.cause, &check.summary)),
    Column::wide("FIX", key!(Check.fix), cell_plain),
]);

/// Runs `arctic doctor`. Exits with 0 if no check fails, 4 if no agent responds, and 6 otherwise.
pub(crate) async fn run(globals: &Globals) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    session.client.without_warnings();
    let (checks, has_agent) = collect_checks(&session, globals).await?;
    let failed = checks.iter().filter(|check| check.status == "fail").count();
    let total = checks.len();
    if session.view.is_structured()
        || !session.view.columns.is_empty()
        || session.view.format == crate::cli::args::Format::Wide
    {
        session.print_list(&CHECK, checks.into_iter().map(Received::from).collect(), "")?;
    } else {
        print(&fit(&screen(&checks), session.view.width));
        if has_agent {
            mention_failure_elsewhere(&session).await;
        }
    }
    match failed {
        0 => Ok(()),
        _ if !has_agent => Err(CliError::new(Exit::Unreachable, "AGENT_UNREACHABLE", "the agent does not respond")),
        _ => Err(CliError::new(Exit::Degraded, "NOT_READY", format!("{failed} of {total} checks failed"))),
    }
}

/// Another host's failure can stop this host's traffic, and makes `status` report `degraded`, although no check fails here.
async fn mention_failure_elsewhere(session: &CliSession) {
    // A credential that may run the checks need not be allowed to read the other hosts' reports.
    let Ok(hosts) = hosts::list(session).await else { return };
    let has_failure = |host: &&Received<Host>| host.problems.iter().any(|problem| problem.severity == "fail");
    let failing = hosts.iter().filter(|host| !host.is_local).filter(has_failure);

    let names = Vec::from_iter(failing.map(|host| hosts::title(host))).join(", ");
    if !names.is_empty() {
        session.log.hint(&format!("Checks fail on {names}. To see them, run: arctic doctor --all"));
    }
}

const HOST: Noun<Received<Host>> = Noun::of_response(&[
    Column::new("NAME", key!(Host.name), |host, _, _| hosts::title(host)),
    Column::new("UPLINKS", key!(Host.uplinks), |host, _, _| hosts::uplinks_text(host)),
    Column::new("PROBLEMS", key!(Host.problems), |host, _, _| {
        host.problems.iter().map(|problem| problem.id.as_str()).collect::<Vec<_>>().join(", ")
    }),
]);

/// Runs the checks of the connected agent, and adds what the other hosts have reported to it.
pub(crate) async fn run_for_all(globals: &Globals) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    session.client.without_warnings();
    let CheckList { checks, .. } = session.send(ApiRequest::get("/v1/doctor").probing_all()).await?;
    let mut hosts = hosts::list(&session).await?;
    add_own_checks(&mut hosts, checks);
    let failed = hosts.iter().filter(|host| host.problems.iter().any(|problem| problem.severity == "fail")).count();
    let text = format!("checks failed on {failed} of {} hosts", hosts.len());
    if session.view.is_structured()
        || !session.view.columns.is_empty()
        || session.view.format == crate::cli::args::Format::Wide
    {
        session.print_list(&HOST, hosts, "")?;
    } else {
        print(&fit(&screen_of_all(&hosts), session.view.width));
    }
    if failed == 0 { Ok(()) } else { Err(CliError::new(Exit::Degraded, "NOT_READY", text)) }
}

/// Replaces the connected agent's report by its fresh checks, except for those that are listed under another host.
fn add_own_checks(hosts: &mut [Received<Host>], mut checks: Vec<Check>) {
    checks.order_by_key(|check| check.status != "fail" && is_advisory(&check.id));
    let others = || hosts.iter().filter(|host| !host.is_local).flat_map(|host| &host.problems);
    let is_listed = |check: &Check| {
        matches!(&*check.id, "path.api" | "clock.skew")
            && others().any(|problem| Some(&problem.fix) == check.fix.as_ref())
    };
    let problem = |Check { id, status, cause, fix, .. }| {
        let severity = if status == "warn" && is_advisory(&id) { "advice" } else { &status };
        Problem { id, severity: severity.to_owned(), cause: cause.unwrap_or_default(), fix: fix.unwrap_or_default() }
    };
    let wrong = checks.into_iter().filter(|check| matches!(&*check.status, "fail" | "warn") && !is_listed(check));
    let problems: Vec<Problem> = wrong.map(problem).collect();
    if let Some(own) = hosts.iter_mut().find(|host| host.is_local) {
        own.json[key!(Host.problems)] = json!(problems);
        own.problems = problems;
    }
}

fn screen_of_all(hosts: &[Received<Host>]) -> String {
    let mut out = String::new();
    for host in hosts {
        let state = match host.problems.iter().filter(|problem| problem.severity != "advice").count() {
            0 if host.as_of.is_none() && !host.is_local => "no report".to_owned(),
            0 => "ok".to_owned(),
            1 => "1 problem".to_owned(),
            count => format!("{count} problems"),
        };
        let uplinks =
            if host.uplinks.is_empty() { String::new() } else { format!("; uplinks: {}", hosts::uplinks_text(host)) };
        out.push_str(&format!("{}: {state}{uplinks}\n", hosts::title(host)));
        for (place, Problem { id, severity, cause, fix, .. }) in host.problems.iter().enumerate() {
            let [severity, id, cause] = [severity, id, cause].map(|text| output::visible(text));
            out.push_str(&format!("  {:6}  {id}  {cause}\n", severity.to_uppercase()));
            if host.problems.get(place + 1).is_none_or(|next| next.fix != *fix) {
                out.push_str(&format!("          {}\n", Finding::labelled(&output::visible(fix))));
            }
        }
    }
    if hosts.iter().any(|host| host.as_of.is_none() && !host.is_local) {
        out.push_str("\nHosts report only to administrators.\n");
    }
    out
}

/// Returns the results of all checks of `arctic doctor`, and whether an agent responded.
async fn collect_checks(session: &CliSession, globals: &Globals) -> Result<(Vec<Check>, bool), CliError> {
    let one = |id, cause: &str, fix: &str| vec![Check::from(model::Check::from(Finding::new(id, cause, fix)))];
    let identity: Identity = match session.client.json(ApiRequest::identity().no_failover()).await {
        Ok(identity) => identity,
        Err(e) if e.exit == Exit::Unreachable => {
            let agent = session.client.agent();
            let is_here = match agent {
                Some(agent) => is_of_this_host(agent).await,
                None => true,
            };
            if !is_here {
                let host = agent.map_or("HOST", |agent| agent.host());
                let advice = format!(
                    "Check that {host} is up, that its agent is running, and that no firewall blocks its API port."
                );
                return Ok((one("agent.answers", &e.text, &advice), false));
            }
            if e.code == FOREIGN_SERVER {
                return Ok((one("agent.answers", &e.text, "Set API_BIND to a free port, and start the agent."), false));
            }
            let advice = format!(
                "Check whether the agent is running, and read its log. If it is stopped and no other check \
                     fails, start it with `{}`.",
                command_to_start()
            );
            let mut checks = one("agent.answers", &e.text, &advice);
            checks.extend(check::host_checks(&globals.trust_roots).await.into_iter().map(Check::from));
            checks.order_by_key(|check| check.status != "fail");
            return Ok((checks, false));
        }
        Err(e) => return Err(e),
    };
    if identity.cluster_id.is_empty() {
        let (cause, fix) = super::status::why_no_member(session).await;
        let mut checks = one("agent.member", &cause, fix);
        if let Some(agent) = session.client.agent()
            && is_of_this_host(agent).await
        {
            checks.extend(check::settings_checks().into_iter().map(Check::from));
        }
        return Ok((checks, true));
    }
    match session.client.json(ApiRequest::get("/v1/doctor").probing_all().no_failover()).await {
        Ok(CheckList { checks, .. }) => Ok((checks, true)),
        Err(e) if e.code == "LICENSE_SUSPENDED" => Ok((one("license.state", &e.text, RENEWAL_COMMAND), true)),
        Err(e) => Err(e),
    }
}

/// Formats the problems, then the advice, and then the number of checks that passed.
fn screen(checks: &[Check]) -> String {
    let (passed, wrong): (Vec<&Check>, Vec<&Check>) = checks.iter().partition(|check| check.status == "pass");
    let (advice, problems): (Vec<&Check>, Vec<&Check>) =
        wrong.into_iter().partition(|check| check.status == "warn" && is_advisory(&check.id));

    let mut out = listed(&problems, None);
    if problems.iter().all(|check| check.status == "skip") {
        out.insert_str(0, "No problems found.\n");
    }
    if !advice.is_empty() {
        out.push_str(&format!("\n{}\n", listed(&advice, Some("advice"))));
    }
    let noun = if passed.len() == 1 { "check" } else { "checks" };
    out.push_str(&format!("PASS  {} {noun} (to list them: arctic doctor -o wide)\n", passed.len()));
    out
}

/// Formats each check with its fix, under `label` or else under its status.
fn listed(checks: &[&Check], label: Option<&str>) -> String {
    let width = checks.iter().map(|check| check.id.chars().count()).max().unwrap_or(0);
    let mut out = String::new();
    for check in checks {
        let [status, id, cause, fix] =
            [label.unwrap_or(&check.status), &check.id, or_empty(&check.cause), or_empty(&check.fix)]
                .map(output::visible);
        out.push_str(&format!("{}  {id:width$}  {cause}\n", status.to_uppercase()));
        if !fix.is_empty() {
            out.push_str(&format!("{}  {}\n", " ".repeat(status.len()), Finding::labelled(&fix)));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::examined;

    #[test]
    fn advice_is_no_problem() {
        let advice = model::Check::from(Finding::new("route.paused", "this host is paused", "Add one."));
        let screen = screen(&[advice.into()]);
        assert!(
            screen.starts_with("No problems found.\n\nADVICE  route.paused") && !screen.contains("WARN"),
            "{screen}"
        );
    }

    #[test]
    fn labels_a_command_as_a_fix_but_not_advice() {
        let found = [
            Finding::new("path.api", "peer tokyo is unhealthy", "Check that tokyo is up."),
            Finding::new("kernel.cc", "the kernel has no BBR", "modprobe tcp_bbr"),
        ];
        let checks: Vec<Check> = examined(found.map(model::Check::from).into()).into_iter().map(Check::from).collect();
        let screen = screen(&checks);
        let lines: Vec<&str> = screen.lines().collect();
        let expected = [
            "FAIL  path.api   peer tokyo is unhealthy",
            "      Check that tokyo is up.",
            "WARN  kernel.cc  the kernel has no BBR",
            "      Fix: modprobe tcp_bbr",
        ];
        assert_eq!(lines[..4], expected);
        assert!(lines.len() == 5 && lines[4].starts_with("PASS  "), "{screen}");
    }
}
