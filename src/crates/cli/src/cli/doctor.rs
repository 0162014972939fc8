//! `arctic doctor` (cli.md §3): what the agent knows to be wrong; where none answers, what keeps this host from having one.

use super::{
    args::Globals,
    check,
    client::ApiCall,
    errors::{CliError, Exit},
    exchange::is_of_this_host,
    install::command_to_start,
    output::{self, Column, Noun, cell_plain},
    session::{CliSession, list_of, print},
    values::agent_url,
};
use arctic_cluster::license::RENEWAL_COMMAND;
use arctic_core::model::{Check, Finding};
use serde_json::{Value, json};

const CHECK: Noun = Noun {
    keys: &["id", "status", "summary", "cause", "fix"],
    columns: &[
        Column::new("STATUS", "status", |check, key, _| output::plain(&check[key]).to_uppercase()),
        Column::new("ID", "id", cell_plain),
        // Why a check does not hold, or what holds.
        Column::new("TEXT", "cause", |check, key, _| output::named(check, key, "summary")),
        Column::wide("FIX", "fix", cell_plain),
    ],
};

/// Exit 0 unless a check fails: 4 without an agent, else 6.
pub async fn run(globals: &Globals) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    session.client.without_warnings();
    let (checks, has_agent) = look(&session, globals).await?;
    let failed = checks.iter().filter(|check| check["status"] == "fail").count();
    let total = checks.len();
    if session.view.is_structured()
        || !session.view.columns.is_empty()
        || session.view.format == super::args::Format::Wide
    {
        session.print_list(&CHECK, checks, "")?;
    } else {
        print(&screen(&checks));
    }
    match failed {
        0 => Ok(()),
        _ if !has_agent => Err(CliError::new(Exit::Unreachable, "AGENT_UNREACHABLE", "no agent answers")),
        _ => Err(CliError::new(Exit::Degraded, "NOT_READY", format!("{failed} of {total} checks fail"))),
    }
}

/// What there is to say, and whether an agent answers.
async fn look(session: &CliSession, globals: &Globals) -> Result<(Vec<Value>, bool), CliError> {
    let one = |id, cause: &str, fix: &str| vec![json!(Check::from(Finding::new(id, cause, fix)))];
    let identity = match session.client.json(ApiCall::get("/v1/cluster/identity").public().here()).await {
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
                    "Check that {host} is up, that its agent runs, and that the network from here passes the API port."
                );
                return Ok((one("agent.answers", &e.text, &advice), false));
            }
            let advice = format!(
                "Check whether the agent runs, and what its log says. If it is stopped and no other check fails, start \
                 it with `{}`.",
                command_to_start()
            );
            let mut checks = one("agent.answers", &e.text, &advice);
            checks.extend(check::host_checks(&globals.trust_roots).await.iter().map(|check| json!(check)));
            checks.sort_by_key(|check| check["status"] != "fail");
            return Ok((checks, false));
        }
        Err(e) => return Err(e),
    };
    if identity["cluster_id"].as_str().is_none_or(str::is_empty) {
        let mut checks = one("agent.member", "the agent belongs to no cluster yet", "arctic up --name NAME");
        if let Some(agent) = session.client.agent()
            && is_of_this_host(agent).await
        {
            checks.extend(check::settings_checks().iter().map(|check| json!(check)));
        }
        return Ok((checks, true));
    }
    match session.client.json(ApiCall::get("/v1/doctor").here()).await {
        Ok(answer) => Ok((list_of(answer, "checks"), true)),
        Err(e) if e.code == "LICENSE_SUSPENDED" => Ok((one("license.state", &e.text, RENEWAL_COMMAND), true)),
        Err(e) if e.code == "NOT_FOUND" => {
            let agent = session.client.agent().map(agent_url).unwrap_or_default();
            let cause =
                format!("the agent at {agent} is too old to examine itself ({})", output::plain(&identity["version"]));
            Ok((one("agent.version", &cause, "arctic agent upgrade --from ./arctic"), true))
        }
        Err(e) => Err(e),
    }
}

/// What does not hold, each with its fix or what to check, and how many checks pass.
fn screen(checks: &[Value]) -> String {
    let (well, wrong): (Vec<&Value>, Vec<&Value>) = checks.iter().partition(|check| check["status"] == "pass");
    let width = wrong.iter().map(|check| output::plain(&check["id"]).chars().count()).max().unwrap_or(0);
    let mut out = String::new();
    for check in &wrong {
        let [status, id, cause, fix] =
            ["status", "id", "cause", "fix"].map(|key| output::visible(&output::plain(&check[key])));
        out.push_str(&format!("{}  {id:width$}  {cause}\n", status.to_uppercase()));
        if !fix.is_empty() {
            out.push_str(&format!("      {}\n", Finding::labelled(&fix)));
        }
    }
    let noun = if well.len() == 1 { "check" } else { "checks" };
    out.push_str(&format!("PASS  {} {noun}: arctic doctor -o wide lists them\n", well.len()));
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::examined;

    #[test]
    fn a_command_is_labelled_as_the_fix_and_advice_is_not() {
        let found = [
            Finding::new("path.api", "peer tokyo is unhealthy", "Check that tokyo is up."),
            Finding::new("kernel.cc", "the kernel has no BBR", "modprobe tcp_bbr"),
        ];
        let checks: Vec<Value> = examined(found.map(Check::from).into()).iter().map(|check| json!(check)).collect();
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
