//! `arctic status`: the agent and its cluster on one screen of 80 columns and 24 lines.

use super::{
    args::Globals,
    client::{ApiCall, stand_in_words},
    errors::{CliError, Exit},
    output,
    session::CliSession,
};
use arctic_agent::api::NO_PASS_YET;
use arctic_core::model::Finding;
use serde_json::{Value, json};

/// Of what is wrong, so that the screen has 24.
const WARNING_LINES_MAX: usize = 12;
const LINE_MAX_CHARS: usize = 80;

/// Life-cycle states of an agent, as scripts see them.
const NOT_INSTALLED: &str = "not_installed";
const UNREACHABLE: &str = "unreachable";
const UNBOOTSTRAPPED: &str = "unbootstrapped";
const SUSPENDED: &str = "suspended";
const STARTING: &str = "starting";
const READY: &str = "ready";
const DEGRADED: &str = "degraded";

/// Exit 0 when ready, 4 when there is no agent, 6 otherwise. The state is shown in each of them.
pub async fn run(globals: &Globals) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    session.client.without_warnings();
    let (object, failure) = look(&session).await;
    session.print_result(&screen(&object), object)?;
    failure.map_or(Ok(()), Err)
}

fn not_ready(state: &str, text: &str) -> Option<CliError> {
    Some(CliError::new(Exit::Degraded, "NOT_READY", text).with_fact("state", state))
}

async fn look(session: &CliSession) -> (Value, Option<CliError>) {
    let mut object = json!({"state": null, "url": null, "peer": null, "cluster_id": null, "version": null,
        "worst": null, "license": null, "peers": null, "services": null, "checks": null, "findings": [], "warnings": []});
    let identity = match session.client.json(ApiCall::get("/v1/cluster/identity").public()).await {
        Ok(identity) => identity,
        Err(e) if e.exit == Exit::Unreachable => {
            let explained = session.explain_guess(e);
            let installed = explained.exit == Exit::Unreachable;
            object["state"] = json!(if installed { UNREACHABLE } else { NOT_INSTALLED });
            return (object, Some(CliError { exit: Exit::Unreachable, ..explained }));
        }
        Err(e) => {
            object["state"] = json!(STARTING);
            return (object, Some(CliError { exit: Exit::Degraded, ..e }));
        }
    };
    object["url"] = json!(session.client.agent().map(super::values::agent_url));
    if let Some((meant, other)) = session.client.stand_in() {
        push_warning(&mut object, &stand_in_words(meant, other));
    }
    for key in ["cluster_id", "version"] {
        object[key] = identity[key].clone();
    }
    object["peer"] = json!({ "id": identity["peer_id"], "name": null });
    if identity["cluster_id"].as_str().is_none_or(str::is_empty) {
        object["state"] = json!(UNBOOTSTRAPPED);
        let hint = "arctic up --name NAME";
        return (object, not_ready(UNBOOTSTRAPPED, "the agent has no license yet").map(|e| e.with_hint(hint)));
    }
    let ready = add_checks(session, &mut object).await;
    let failure = match add_cluster(session, &mut object).await {
        Ok(()) => None,
        Err(e) if e.code == "LICENSE_SUSPENDED" => None,
        Err(e) => Some(e),
    };
    let state = state_of(&object, ready);
    object["state"] = json!(state);
    let degraded = match state {
        READY => None,
        SUSPENDED => not_ready(state, "the license is suspended: services have stopped"),
        STARTING => not_ready(state, "the agent has not applied everything since its start"),
        _ => not_ready(state, "the agent or its cluster is degraded"),
    };
    (object, failure.or(degraded))
}

fn state_of(object: &Value, ready: bool) -> &'static str {
    let count = |key: &str, inner: &str| object[key][inner].as_u64().unwrap_or(0);
    let all = |key: &str, good: &str| count(key, good) == count(key, "total");
    match object["license"]["state"].as_str() {
        Some("suspended") => SUSPENDED,
        _ if !ready && is_starting(&object["checks"]) => STARTING,
        _ if !ready || !all("peers", "healthy") || !all("services", "active") => DEGRADED,
        _ if object["worst"]["status"] == "fail" => DEGRADED,
        _ => READY,
    }
}

/// Nothing is wrong but that the first pass of a reconciler is not over.
fn is_starting(checks: &Value) -> bool {
    let mut failing = checks.as_array().into_iter().flatten().filter(|c| c["status"] == "fail").peekable();
    failing.peek().is_some() && failing.all(|check| check["message"] == NO_PASS_YET)
}

async fn add_checks(session: &CliSession, object: &mut Value) -> bool {
    let Ok(answer) = session.client.send(&ApiCall::get("/readyz").public()).await else { return false };
    let body: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    object["checks"] = body["checks"].clone();
    for check in body["checks"].as_array().into_iter().flatten().filter(|c| c["status"] == "fail") {
        let text = format!("{}: {}", output::plain(&check["name"]), output::plain(&check["message"]));
        push_warning(object, &text);
    }
    answer.is_success()
}

fn push_warning(object: &mut Value, text: &str) {
    if let Some(warnings) = object["warnings"].as_array_mut()
        && !warnings.iter().any(|w| w == text)
    {
        warnings.push(json!(text));
    }
}

async fn add_cluster(session: &CliSession, object: &mut Value) -> Result<(), CliError> {
    let license = session.client.json(ApiCall::get("/v1/license")).await?;
    object["license"] = json!({"state": license["state"], "expires_at": license["expires_at"],
        "days_left": license["days_left"], "nodes": license["nodes"], "services": license["services"]});
    let cluster = session.client.json(ApiCall::get("/v1/cluster/status")).await?;
    for warning in cluster["warnings"].as_array().into_iter().flatten() {
        push_warning(object, &output::plain(warning));
    }
    object["converged"] = cluster["converged"].clone();
    if cluster["findings"].is_array() {
        object["findings"] = cluster["findings"].clone();
    }
    object["lock"] = cluster["lock"].clone();
    // A released agent knows no such question.
    if let Ok(doctor) = session.client.json(ApiCall::get("/v1/doctor")).await {
        let worst = doctor["checks"].as_array().and_then(|checks| checks.first());
        object["worst"] =
            worst.filter(|check| ["fail", "warn"].iter().any(|bad| check["status"] == *bad)).cloned().into();
        add_failed_checks(object, &doctor);
    }
    let peers = session.peers().await?;
    let local = peers.iter().find(|p| p["is_local"] == true);
    object["peer"]["name"] = local.map_or(Value::Null, |p| p["name"].clone());
    let healthy = peers.iter().filter(|p| p["is_local"] == true || p["status"] == "healthy").count();
    object["peers"] = json!({"healthy": healthy, "total": peers.len()});
    let services = session.services().await?;
    let troubles: Vec<String> = services.iter().filter_map(trouble_of).collect();
    object["services"] = json!({"active": services.len() - troubles.len(), "total": services.len()});
    troubles.iter().for_each(|trouble| push_warning(object, trouble));
    Ok(())
}

/// Lists what fails in `doctor` among the findings, so that the screen says why the state is not `ready`.
fn add_failed_checks(object: &mut Value, doctor: &Value) {
    for check in doctor["checks"].as_array().into_iter().flatten().filter(|check| check["status"] == "fail") {
        let is_warning = object["warnings"].as_array().is_some_and(|warnings| warnings.contains(&check["cause"]));
        // Silent targets and failed conditions are listed with their services.
        let is_listed = is_warning || ["path.api", "path.tunnel"].iter().any(|id| check["id"] == *id);
        if let Some(findings) = object["findings"].as_array_mut()
            && !is_listed
            && !findings.iter().any(|finding| finding["cause"] == check["cause"])
        {
            findings.push(json!({"id": check["id"], "cause": check["cause"], "fix": check["fix"]}));
        }
    }
}

/// Why a service does not carry, as far as the called agent knows.
fn trouble_of(service: &Value) -> Option<String> {
    let [name, state] = ["name", "state"].map(|key| output::plain(&service[key]));
    let mut conditions = service["conditions"].as_array().into_iter().flatten();
    match conditions.find(|condition| condition["status"] == "failed") {
        Some(failed) => Some(format!("service {name}: {}", output::plain(&failed["message"]))),
        None => (state != "active").then(|| format!("service {name} is {state}")),
    }
}

fn screen(object: &Value) -> String {
    let text = |value: &Value| output::plain(value);
    let mut rows = vec![("State", text(&object["state"])), ("Problem", text(&object["worst"]["cause"]))];
    let license = &object["license"];
    let days = license["days_left"].as_i64().map(|d| format!(", {d} days left")).unwrap_or_default();
    let of = |key: &str, good: &str| match &object[key] {
        Value::Null => String::new(),
        counts => format!("{} of {} {good}", counts[good], counts["total"]),
    };
    rows.extend([
        ("Agent", text(&object["url"])),
        ("Peer", output::title(&object["peer"])),
        ("Version", text(&object["version"])),
        ("Cluster", text(&object["cluster_id"])),
        ("License", if license.is_null() { String::new() } else { format!("{}{days}", text(&license["state"])) }),
        ("Peers", of("peers", "healthy")),
        ("Services", of("services", "active")),
        ("Planes", planes(&object["checks"])),
        ("Lock", text(&object["lock"]["holder_name"])),
    ]);
    let rows = rows.into_iter().filter(|(_, value)| !value.is_empty());
    let mut out = output::labelled(rows.map(|(label, value)| (label, clipped(&value))));
    let list = |key: &str| object[key].as_array().map(Vec::as_slice).unwrap_or_default();
    let findings = list("findings").iter().map(|finding| {
        let mut lines = wrapped(&text(&finding["cause"]));
        let fix = text(&finding["fix"]);
        if Finding::is_command(&fix) {
            // A command is copied from here: it stays whole.
            lines.push(format!("    {fix}"));
        } else {
            lines.extend(wrapped(&fix));
        }
        lines
    });
    let entries: Vec<_> = findings.chain(list("warnings").iter().map(|warning| wrapped(&text(warning)))).collect();
    if !entries.is_empty() {
        out.push_str("\nWarnings\n");
    }
    let (mut shown, mut room) = (0, WARNING_LINES_MAX);
    for lines in &entries {
        let Some(left) = room.checked_sub(lines.len()) else { break };
        (shown, room) = (shown + 1, left);
        lines.iter().for_each(|line| out.push_str(&format!("{line}\n")));
    }
    if shown < entries.len() {
        out.push_str(&format!("  and {} more: arctic doctor\n", entries.len() - shown));
    }
    out
}

/// `tproxy ok, iptun fail`.
fn planes(checks: &Value) -> String {
    let of = checks.as_array().into_iter().flatten().filter(|c| c["name"] == "tproxy" || c["name"] == "iptun");
    of.map(|c| format!("{} {}", output::plain(&c["name"]), output::plain(&c["status"]))).collect::<Vec<_>>().join(", ")
}

/// Lines of one text, none longer than the screen; what follows the first is set in.
fn wrapped(text: &str) -> Vec<String> {
    let mut lines = vec!["  ".to_owned()];
    for word in text.split_whitespace() {
        let last = lines.last_mut().expect("there is a first line");
        let is_new = last.trim().is_empty();
        if is_new || last.chars().count() + 1 + word.chars().count() <= LINE_MAX_CHARS {
            *last += if is_new { "" } else { " " };
            *last += word;
        } else {
            lines.push(format!("    {word}"));
        }
    }
    lines
}

/// To fit behind a label.
fn clipped(text: &str) -> String {
    let room = LINE_MAX_CHARS - 12;
    if text.chars().count() <= room {
        return text.to_owned();
    }
    text.chars().take(room - 1).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_could_not_be_applied_here_is_no_active_one_and_says_why() {
        let with = |status: &str| {
            let conditions = [
                json!({"reconciler": "tproxy", "status": "applied", "message": "the engine carries it"}),
                json!({"reconciler": "network", "status": status, "message": "10.0.0.1 is an address of lan0 already"}),
            ];
            trouble_of(&json!({"name": "mac", "state": "active", "conditions": conditions}))
        };
        assert_eq!(with("failed").as_deref(), Some("service mac: 10.0.0.1 is an address of lan0 already"));
        assert_eq!(with("applied"), None);
    }

    #[test]
    fn the_screen_fits_80_columns_and_24_lines() {
        let warnings: Vec<String> = (0..30).map(|i| format!("{i} {}", "word ".repeat(40))).collect();
        let findings =
            [json!({"id": "a.b", "cause": "The rule of somebody ".repeat(6), "fix": "ip rule del priority 9999"})];
        let object = json!({"state":"degraded","url":"http://a:8080","peer":{"id":"peer_1","name":"n".repeat(90)},"version":"v1",
            "cluster_id":"clu_1","license":{"state":"warning","days_left":3},"peers":{"healthy":1,"total":2},
            "services":{"active":1,"total":1},"checks":[{"name":"tproxy","status":"ok"}],"findings":findings,"warnings":warnings});
        let screen = screen(&object);
        assert!(screen.lines().count() <= 24, "{screen}");
        assert!(screen.lines().all(|l| l.chars().count() <= 80), "{screen}");
        assert!(screen.contains("Peers     1 of 2 healthy") && screen.contains("warning, 3 days left"), "{screen}");
        assert!(screen.contains("\n    ip rule del priority 9999\n") && screen.contains(" more: "), "{screen}");
    }

    #[test]
    fn states_follow_license_checks_and_counts() {
        let object = |license: &str, healthy: u64| json!({"license":{"state":license},"peers":{"healthy":healthy,"total":2},"services":{"active":0,"total":0}});
        assert_eq!(state_of(&object("active", 2), true), READY);
        assert_eq!(state_of(&object("active", 1), true), DEGRADED);
        assert_eq!(state_of(&object("active", 2), false), DEGRADED);
        assert_eq!(state_of(&object("suspended", 2), true), SUSPENDED);
        for (worst, state) in [("warn", READY), ("fail", DEGRADED)] {
            let mut examined = object("active", 2);
            examined["worst"] = json!({ "status": worst });
            assert_eq!(state_of(&examined, true), state);
        }
        let checked = |messages: [&str; 2]| {
            let mut object = object("active", 2);
            object["checks"] =
                messages.map(|m| json!({"status": if m.is_empty() { "ok" } else { "fail" }, "message": m})).into();
            state_of(&object, false)
        };
        assert_eq!(checked(["", NO_PASS_YET]), STARTING);
        assert_eq!(checked(["port in use", NO_PASS_YET]), DEGRADED);
    }
}
