//! `arctic status`: summarizes the agent and its cluster on one screen of 80 columns and 24 lines.

mod inline;
mod peers;

use super::{hosts, pause};
use crate::cli::{
    args::Globals,
    client::{ApiRequest, Received, ResponseBody, failover_warning},
    errors::{CliError, Exit},
    names::Named,
    output::{self, or_empty},
    session::CliSession,
};
use arctic_api_types::responses::{
    Check, CheckList, ClusterStatus, DATABASE_LOST, Finding, Host, Identity, JOIN_UNFINISHED, LicenseState,
    NO_PASS_YET, Peer, Readiness, ReadinessCheck, Service, key,
};
use arctic_core::model::{self, InlineState};
use arctic_node::is_advisory;
use arctic_reconcile::PEER_UNREACHABLE;
use serde_json::{Value, json};

/// The most lines of warnings that `arctic status` shows, so that its output fits in 24 lines.
const WARNING_LINES_MAX: usize = 12;
const SCREEN_LINES: usize = 24;
const LINE_MAX_CHARS: usize = 80;

/// The values of `state` in the JSON output of `arctic status`, which scripts rely on.
const NOT_INSTALLED: &str = "not_installed";
const UNREACHABLE: &str = "unreachable";
const UNBOOTSTRAPPED: &str = "unbootstrapped";
const SUSPENDED: &str = "suspended";
const STARTING: &str = "starting";
const READY: &str = "ready";
const PAUSED: &str = "paused";
const DEGRADED: &str = "degraded";

/// The information that `arctic status` has collected. A field is `None` if it could not be fetched from the agent.
#[derive(Default)]
struct Report {
    state: &'static str,
    url: Option<String>,
    identity: Option<Identity>,
    /// The name of the agent's own peer.
    name: Option<String>,
    readiness: Received<Readiness>,
    license: Option<Received<LicenseState>>,
    cluster: Option<Received<ClusterStatus>>,
    /// The most severe result among the checks of `arctic doctor`, or `None` if no check fails or warns.
    worst: Option<Check>,
    peers: Option<Count>,
    services: Option<Count>,
    findings: Vec<Finding>,
    warnings: Vec<String>,
    /// The causes of the checks that warn, without mere advice.
    check_warnings: Vec<String>,
    /// The warnings about services, which are mostly the consequences of the others.
    service_warnings: Vec<String>,
    hosts: Vec<Received<Host>>,
    members: Vec<Peer>,
    /// Whether all routes of the host are paused.
    is_paused: bool,
    has_failing_target: bool,
    paused_services: usize,
}

/// A count that `arctic status` shows, such as "2 of 3 healthy". `good` counts the healthy peers or the working
/// services, and `total` counts all of them.
#[derive(Clone, Copy)]
struct Count {
    good: usize,
    total: usize,
}

impl Report {
    fn warn(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            self.warnings.push(text);
        }
    }

    /// Builds the JSON output of `arctic status`.
    fn object(&self) -> Value {
        let identity = self.identity.as_ref();
        let count = |count: Option<Count>, good: &str| count.map(|c| json!({ good: c.good, "total": c.total }));
        let license = self.license.as_ref().map(|license| {
            let keys = [
                key!(LicenseState.state),
                key!(LicenseState.expires_at),
                key!(LicenseState.days_left),
                key!(LicenseState.nodes),
                key!(LicenseState.services),
            ];
            Value::from_iter(keys.map(|key| (key, license.json[key].clone())))
        });
        let mut object = json!({
            "state": self.state,
            "url": self.url,
            "peer": identity.map(|identity| json!({ "id": identity.peer_id, "name": self.name })),
            "cluster_id": identity.map(|identity| &identity.cluster_id),
            "version": identity.map(|identity| &identity.version),
            "worst": self.worst,
            "license": license,
            "peers": count(self.peers, "healthy"),
            "services": count(self.services, "active"),
            "checks": self.readiness.json[key!(Readiness.checks)],
            "findings": self.findings,
            "warnings": self.warnings.iter().chain(&self.service_warnings).collect::<Vec<_>>(),
            "hosts": self.hosts.iter().map(|host| &host.json).collect::<Vec<_>>(),
        });
        if let Some(cluster) = &self.cluster {
            object["converged"] = cluster.json[key!(ClusterStatus.converged)].clone();
            object["lock"] = cluster.json[key!(ClusterStatus.lock)].clone();
        }
        if let Some(inline) = inline::object(&self.members) {
            object["inline"] = inline;
        }
        object
    }
}

/// Runs `arctic status`. Exits with 0 if the agent is ready or paused, 4 if there is no agent, and 6 otherwise. The state is
/// printed in every case.
pub(crate) async fn run(globals: &Globals) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    session.client.without_warnings();
    let mut report = Report::default();
    let failure = fill_report(&session, &mut report).await;
    session.print_result(&screen(&report), report.object())?;
    failure.map_or(Ok(()), Err)
}

fn not_ready(state: &str, text: &str) -> Option<CliError> {
    Some(CliError::new(Exit::Degraded, "NOT_READY", text).with_fact("state", state))
}

/// Fills in the report of `arctic status` from the agent, and returns the error that the command exits with, if any.
async fn fill_report(session: &CliSession, report: &mut Report) -> Option<CliError> {
    let identity: Identity = match session.client.json(ApiRequest::identity()).await {
        Ok(identity) => identity,
        Err(e) if e.exit == Exit::Unreachable => {
            let explained = session.explain_guess(e);
            report.state = if explained.exit == Exit::Unreachable { UNREACHABLE } else { NOT_INSTALLED };
            return Some(CliError { exit: Exit::Unreachable, ..explained });
        }
        Err(e) => {
            report.state = STARTING;
            return Some(CliError { exit: Exit::Degraded, ..e });
        }
    };
    report.url = session.client.agent().map(crate::cli::values::agent_url);
    if let Some((intended, other)) = session.client.failover() {
        report.warn(failover_warning(intended, other));
    }
    if report.identity.insert(identity).cluster_id.is_empty() {
        report.state = UNBOOTSTRAPPED;
        let (cause, fix) = why_no_member(session).await;
        return not_ready(UNBOOTSTRAPPED, &cause).map(|e| e.with_hint(fix));
    }
    let ready = add_checks(session, report).await;
    let failure = add_cluster(session, report).await.err().filter(|e| e.code != "LICENSE_SUSPENDED");
    let state = state_of(report, ready);
    report.state = state;
    failure.or(match state {
        READY | PAUSED => None,
        SUSPENDED => not_ready(state, "the license is suspended, so services have stopped"),
        STARTING => not_ready(state, "the agent is still applying its configuration after starting"),
        _ => not_ready(state, "the agent or its cluster is degraded"),
    })
}

/// Returns why an agent is in no cluster, and what to do about that.
pub(super) async fn why_no_member(session: &CliSession) -> (String, &'static str) {
    let mut report = Report::default();
    add_checks(session, &mut report).await;
    let mut messages = report.readiness.checks.iter().map(|check| &check.message);

    if messages.clone().any(|message| message == DATABASE_LOST) {
        return (
            "this host has lost its database, and drops its fail-closed traffic until it is back in its cluster"
                .to_owned(),
            "Restore a backup, or run `arctic up --name NAME`. Add `--join INVITATION` unless this is the only administrator.",
        );
    }
    match messages.find_map(|message| message.strip_prefix(JOIN_UNFINISHED)) {
        Some(obstacle) => (
            format!("this host has not finished joining: {obstacle}"),
            "With the setting JOIN, the agent keeps trying by itself. Otherwise repeat `arctic up --join INVITATION`.",
        ),
        None => ("the agent is not a member of a cluster yet".to_owned(), "arctic up --name NAME"),
    }
}

fn state_of(report: &Report, ready: bool) -> &'static str {
    let all_good = |count: Option<Count>| count.is_none_or(|count| count.good == count.total);
    match &report.license {
        Some(license) if license.state == "suspended" => SUSPENDED,
        _ if !ready && is_starting(&report.readiness.checks) => STARTING,
        _ if !ready || !all_good(report.peers) || !all_good(report.services) => DEGRADED,
        _ if report.worst.as_ref().is_some_and(|check| check.status == "fail") => DEGRADED,
        _ if !report.service_warnings.is_empty() || report.has_failing_target => DEGRADED,
        _ if report.is_paused => PAUSED,
        _ => READY,
    }
}

/// Returns whether the only failing readiness checks are reconcilers that have not finished their first pass.
fn is_starting(checks: &[ReadinessCheck]) -> bool {
    let mut failing = checks.iter().filter(|check| check.status == "fail").peekable();
    failing.peek().is_some() && failing.all(|check| check.message == NO_PASS_YET)
}

/// Adds the readiness checks from `/readyz` to the status report, and returns whether the agent is ready.
async fn add_checks(session: &CliSession, report: &mut Report) -> bool {
    let Ok(response) = super::health::probe(session, || ApiRequest::get("/readyz")).await else { return false };
    match Received::<Readiness>::read(&serde_json::from_slice(&response.body).unwrap_or_default()) {
        Ok(readiness) => {
            for check in readiness.checks.iter().filter(|check| check.status == "fail") {
                report.warn(format!("{}: {}", check.name, check.message));
            }
            report.readiness = readiness;
        }
        Err(e) => report.warn(format!("the response to GET /readyz is malformed: {e}")),
    }
    response.is_success()
}

async fn add_cluster(session: &CliSession, report: &mut Report) -> Result<(), CliError> {
    report.license = Some(session.client.json(ApiRequest::get("/v1/license")).await?);
    let cluster: Received<ClusterStatus> = session.client.json(ApiRequest::get("/v1/cluster/status")).await?;
    cluster.warnings.iter().for_each(|warning| report.warn(warning.clone()));
    report.findings.clone_from(&cluster.findings);
    report.cluster = Some(cluster);
    // The status is useful without the `doctor` checks, so it is not an error if the agent cannot provide them. They
    // come before the services, whose state the probes bring up to date.
    if let Ok(CheckList { checks, .. }) = session.client.json(ApiRequest::get("/v1/doctor").probing()).await {
        report.worst = checks
            .iter()
            .find(|check| check.status == "fail" || (check.status == "warn" && !is_advisory(&check.id)))
            .cloned();
        let warning = checks.iter().filter(|check| check.status == "warn" && !is_advisory(&check.id));
        report.check_warnings = warning.filter_map(|check| check.cause.clone()).collect();
        add_failed_checks(report, checks);
    }
    let peers = session.peers().await?;
    report.name = peers.iter().find(|p| p.is_local).map(|p| p.name.clone());
    let healthy = peers.iter().filter(|p| p.is_local || p.status == "healthy").count();
    report.peers = Some(Count { good: healthy, total: peers.len() });
    let (paused, services): (Vec<_>, Vec<_>) = session.services().await?.into_iter().partition(is_paused);
    report.paused_services = paused.len();
    if session.client.failover().is_none() {
        report.is_paused = pause::get(session).await?.paused;
    }
    report.services = Some(Count {
        good: services.iter().filter(|service| carries_traffic(service) && has_live_ends(service, &peers)).count(),
        total: services.len(),
    });
    report.service_warnings = services.iter().filter_map(problem_of).collect();
    report.members = peers;
    report.hosts = hosts::list(session).await?;
    report.has_failing_target = services.iter().any(|service| has_failing_target(service, &report.hosts));
    Ok(())
}

/// Returns whether the connected agent is the source of a service whose every target peer reports a failure of its own.
fn has_failing_target(service: &Service, hosts: &[Received<Host>]) -> bool {
    let is_source = hosts.iter().any(|host| host.is_local && host.id == service.source_peer_id);
    let fails = |id: &String| {
        hosts.iter().any(|host| host.id == *id && host.problems.iter().any(|problem| problem.severity == "fail"))
    };
    is_source && service.fallback_peer_ids.iter().chain([&service.target_peer_id]).all(fails)
}

/// Adds the failed `doctor` checks to the findings, so that the output explains why the state is not `ready`.
fn add_failed_checks(report: &mut Report, checks: Vec<Check>) {
    for Check { id, cause, fix, .. } in checks.into_iter().filter(|check| check.status == "fail") {
        let (cause, fix) = (cause.unwrap_or_default(), fix.unwrap_or_default());
        // Unresponsive target peers and failed conditions are already reported with their services.
        let is_listed = report.warnings.contains(&cause) || matches!(id.as_str(), "path.api" | "path.tunnel");
        if !is_listed && !report.findings.iter().any(|finding| finding.cause == cause) {
            report.findings.push(Finding { id, cause, fix });
        }
    }
}

/// Returns why a service does not carry traffic, as far as the connected agent knows, or `None` if it is working.
fn problem_of(Service { name, state, conditions, .. }: &Service) -> Option<String> {
    match conditions.iter().find(|condition| condition.status == "failed") {
        Some(failed) => Some(format!("service {name}: {}", failed.message)),
        None => (state != "active").then(|| format!("service {name} is {state}")),
    }
}

/// The pause of either inline server stops the services of both.
fn is_paused(service: &Service) -> bool {
    service.paused == Some(true) || service.inline.as_ref().is_some_and(|traffic| traffic.is(InlineState::Paused))
}

/// A service whose peer is silent only over UDP may have fallen back to TCP, which only the message tells.
fn carries_traffic(Service { state, conditions, inline, .. }: &Service) -> bool {
    state == "active"
        && !inline.as_ref().is_some_and(|traffic| traffic.is(InlineState::Failed))
        && conditions
            .iter()
            .all(|c| c.status != "failed" || (c.reason == PEER_UNREACHABLE && c.message.contains("over TCP")))
}

fn has_live_ends(service: &Service, peers: &[Peer]) -> bool {
    let is_alive = |id: &String| peers.iter().all(|peer| peer.id != *id || peer.is_local || peer.status == "healthy");
    is_alive(&service.source_peer_id) && service.fallback_peer_ids.iter().chain([&service.target_peer_id]).any(is_alive)
}

/// Counts the uplinks of all hosts. Those of an unreachable host do not count as working.
fn uplinks(hosts: &[Received<Host>]) -> Option<Count> {
    let reachable = hosts.iter().filter(|host| host.reachable).flat_map(|host| &host.uplinks);
    let good = reachable.filter(|uplink| matches!(&*uplink.state, "active" | "standby")).count();
    Some(Count { good, total: hosts.iter().map(|host| host.uplinks.len()).sum() }).filter(|count| count.total > 0)
}

fn screen(report: &Report) -> String {
    let alerts = hosts::alerts(&report.hosts);
    let of_others: Vec<String> = alerts
        .iter()
        .map(|(host, problem)| format!("{}: {}", hosts::title(host), output::visible(&problem.cause)))
        .collect();
    let fails_elsewhere = alerts.first().is_some_and(|(_, problem)| problem.severity == "fail");
    let own = report.worst.as_ref().filter(|check| check.status == "fail" || !fails_elsewhere);
    let problem = own.and_then(|check| check.cause.clone()).or(of_others.first().cloned());
    let Identity { peer_id, version, cluster_id, .. } = report.identity.clone().unwrap_or_default();
    let peer = Peer { id: peer_id, name: or_empty(&report.name).to_owned(), ..Peer::default() };
    let license = report.license.as_ref().map(|license| format!("{}, {} days left", license.state, license.days_left));
    let of = |count: Option<Count>, good: &str| count.map(|c| format!("{} of {} {good}", c.good, c.total));
    let rows = [
        (
            "State",
            Some(match (report.is_paused, report.state) {
                (true, PAUSED) => "paused until `arctic up`".to_owned(),
                (true, state) => format!("{state}, and paused until `arctic up`"),
                (false, state) => state.to_owned(),
            }),
        ),
        ("Agent", report.url.clone()),
        ("Peer", Some(peer.title())),
        ("Version", Some(version)),
        ("Cluster", Some(cluster_id)),
        ("License", license),
        ("Peers", of(report.peers, "healthy")),
        (
            "Services",
            of(report.services, "active").map(|text| match report.paused_services {
                0 => text,
                paused if report.services.is_some_and(|count| count.total == 0) => format!("{paused} paused"),
                paused => format!("{text}, and {paused} paused"),
            }),
        ),
        ("Fallback", report.cluster.as_ref().and_then(|cluster| Some(cluster.fallbacks.as_ref()?.join("; ")))),
        ("Uplinks", of(uplinks(&report.hosts), "working")),
        ("Lock", report.cluster.as_ref().and_then(|cluster| cluster.lock.as_ref()?.holder_name.clone())),
    ];
    let rows = rows.into_iter().filter_map(|(label, value)| Some((label, clipped(&value.filter(|v| !v.is_empty())?))));
    let mut rows: Vec<_> = rows.collect();
    let problem = problem.map(|text| wrapped_at(&text, LINE_MAX_CHARS - 10)).unwrap_or_default();
    let labels = std::iter::once("Problem").chain(std::iter::repeat(""));
    rows.splice(1..1, labels.zip(problem.iter().map(|line| line.trim_start().to_owned())));
    rows.extend(std::iter::once("Inline").chain(std::iter::repeat("")).zip(inline::lines(&report.members)));
    let lines_left = WARNING_LINES_MAX.min(SCREEN_LINES.saturating_sub(rows.len() + 3));
    let out = output::labelled(rows);
    let findings = report.findings.iter().map(|Finding { cause, fix, .. }| {
        let mut lines = wrapped(cause);
        if model::Finding::is_command(fix) {
            // Do not wrap a command, so that it can be copied.
            lines.push(format!("    {fix}"));
        } else {
            lines.extend(wrapped(fix));
        }
        lines
    });
    let is_told =
        |warning: &&String| alerts.iter().any(|(host, _)| **warning == format!("peer {} is unhealthy", host.name));
    let is_shown = |cause: &String| {
        let findings = report.findings.iter().map(|finding| &finding.cause);
        let mut shown =
            findings.chain(own.and_then(|check| check.cause.as_ref())).chain(&of_others).chain(&report.warnings);
        shown.any(|text| text.contains(cause))
    };
    let warnings = of_others
        .iter()
        .chain(report.warnings.iter().filter(|warning| !is_told(warning)))
        .chain(report.check_warnings.iter().filter(|cause| !is_shown(cause)))
        .chain(&report.service_warnings);
    let entries: Vec<_> = findings.chain(warnings.map(|warning| wrapped(warning))).collect();
    let mut listed = if entries.is_empty() { String::new() } else { "\nWarnings\n".to_owned() };
    let (mut shown, mut space) = (0, lines_left);
    for lines in &entries {
        let Some(left) = space.checked_sub(lines.len()) else { break };
        (shown, space) = (shown + 1, left);
        lines.iter().for_each(|line| listed.push_str(&format!("{line}\n")));
    }
    if shown < entries.len() {
        listed.push_str(&format!("  and {} more; see `arctic doctor --all`\n", entries.len() - shown));
    }
    let used = out.lines().count() + listed.lines().count();
    out + &peers::table(&report.members, SCREEN_LINES.saturating_sub(used)) + &listed
}

/// Wraps text to the screen width, and indents the continuation lines.
fn wrapped(text: &str) -> Vec<String> {
    wrapped_at(text, LINE_MAX_CHARS)
}

fn wrapped_at(text: &str, width: usize) -> Vec<String> {
    let words = Vec::from_iter(text.split_whitespace()).join(" ");
    output::fit::wrap_after("  ", &words, 4, width).lines().map(str::to_owned).collect()
}

/// Truncates a value so that it fits on one line after its label.
fn clipped(text: &str) -> String {
    let space = LINE_MAX_CHARS - 12;
    if text.chars().count() <= space {
        return text.to_owned();
    }
    text.chars().take(space - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read<T: ResponseBody>(json: Value) -> T {
        T::read(&json).unwrap()
    }

    #[test]
    fn a_service_with_a_failed_condition_is_reported_with_the_reason() {
        let with = |status: &str| {
            let conditions = [
                json!({"reconciler": "tproxy", "status": "applied", "message": "the engine carries it"}),
                json!({"reconciler": "network", "status": status, "message": "10.0.0.1 is an address of lan0 already"}),
            ];
            problem_of(&read(json!({"name": "mac", "state": "active", "conditions": conditions})))
        };
        assert_eq!(with("failed").as_deref(), Some("service mac: 10.0.0.1 is an address of lan0 already"));
        assert_eq!(with("applied"), None);
    }

    #[test]
    fn the_screen_fits_80_columns_and_24_lines() {
        let warnings: Vec<String> = (0..30).map(|i| format!("{i} {}", "word ".repeat(40))).collect();
        let findings =
            [json!({"id": "a.b", "cause": "The rule of somebody ".repeat(6), "fix": "ip rule del priority 9999"})];
        let screen = screen(&Report {
            state: DEGRADED,
            url: Some("http://a:8080".to_owned()),
            identity: read(json!({"peer_id": "peer_1", "version": "v1", "cluster_id": "clu_1"})),
            name: Some("n".repeat(90)),
            readiness: read(json!({"checks": [{"name": "tproxy", "status": "ok"}]})),
            license: Some(read(json!({"state": "warning", "days_left": 3}))),
            peers: Some(Count { good: 1, total: 2 }),
            services: Some(Count { good: 1, total: 1 }),
            findings: read(json!(findings)),
            warnings,
            ..Report::default()
        });
        assert!(screen.lines().count() <= 24, "{screen}");
        assert!(screen.lines().all(|l| l.chars().count() <= 80), "{screen}");
        assert!(screen.contains("Peers     1 of 2 healthy") && screen.contains("warning, 3 days left"), "{screen}");
        assert!(screen.contains("\n    ip rule del priority 9999\n") && screen.contains(" more; see "), "{screen}");
    }

    #[test]
    fn derives_the_state_from_the_license_checks_and_counts() {
        let object = |license: &str, healthy: usize| Report {
            license: Some(read(json!({ "state": license }))),
            peers: Some(Count { good: healthy, total: 2 }),
            services: Some(Count { good: 0, total: 0 }),
            ..Report::default()
        };
        assert_eq!(state_of(&object("active", 2), true), READY);
        assert_eq!(state_of(&object("active", 1), true), DEGRADED);
        assert_eq!(state_of(&object("active", 2), false), DEGRADED);
        assert_eq!(state_of(&object("suspended", 2), true), SUSPENDED);
        for (worst, state) in [("warn", READY), ("fail", DEGRADED)] {
            let mut examined = object("active", 2);
            examined.worst = read(json!({ "status": worst }));
            assert_eq!(state_of(&examined, true), state);
        }
        let checked = |messages: [&str; 2]| {
            let mut object = object("active", 2);
            object.readiness.checks = messages
                .map(|m| read(json!({"status": if m.is_empty() { "ok" } else { "fail" }, "message": m})))
                .into();
            state_of(&object, false)
        };
        assert_eq!(checked(["", NO_PASS_YET]), STARTING);
        assert_eq!(checked(["port in use", NO_PASS_YET]), DEGRADED);
    }
}
