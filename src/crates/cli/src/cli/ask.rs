//! `arctic ping`, `arctic perf` and `arctic test` (cli.md §3).

use super::{
    args::{Globals, PerfArgs, PingArgs, TestArgs},
    client::ApiCall,
    errors::{CliError, Exit},
    output::{self, Column, Noun, View, cell_plain},
    session::{CliSession, list_of},
    values::agent_url,
};
use serde_json::{Value, json};
use std::time::Duration;

/// The agent asks for 20 s at most.
const PING_PATIENCE: Duration = Duration::from_secs(30);
/// The agent answers within a minute.
const PERF_PATIENCE: Duration = Duration::from_secs(65);
/// A server that is silent costs 10 s, a target 20.
const TEST_PATIENCE: Duration = Duration::from_secs(30);

const PLANE: Noun = Noun {
    keys: &[
        "plane",
        "status",
        "asked",
        "answered",
        "loss",
        "rtt_min_ms",
        "rtt_avg_ms",
        "rtt_p99_ms",
        "endpoint",
        "mtu",
        "reason",
    ],
    columns: &[
        Column::new("PLANE", "plane", cell_plain),
        Column::new("MIN", "rtt_min_ms", cell_ms),
        Column::new("AVG", "rtt_avg_ms", cell_ms),
        Column::new("P99", "rtt_p99_ms", cell_ms),
        Column::new("LOSS", "loss", cell_percent),
        Column::new("MTU", "mtu", cell_plain),
        Column::new("ENDPOINT", "endpoint", cell_endpoint),
        Column::wide("ASKED", "asked", cell_plain),
        Column::wide("ANSWERED", "answered", cell_plain),
    ],
};

fn cell_ms(plane: &Value, key: &'static str, _: &View) -> String {
    ms(&plane[key])
}

fn ms(time: &Value) -> String {
    time.as_f64().map_or_else(|| "none".to_owned(), |ms| format!("{ms:.1} ms"))
}

fn cell_percent(plane: &Value, key: &'static str, _: &View) -> String {
    plane[key].as_f64().map_or_else(|| "none".to_owned(), |percent| format!("{percent} %"))
}

/// Where it answers, or why it does not.
fn cell_endpoint(plane: &Value, key: &'static str, _: &View) -> String {
    let [endpoint, reason, status] = [key, "reason", "status"].map(|key| output::plain(&plane[key]));
    if reason.is_empty() { endpoint } else { format!("{status}: {reason}") }
}

/// Exit 0 where every way answers that there is, 6 where some do, 4 where none does.
pub async fn ping(globals: &Globals, args: &PingArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let peer = session.peer_id("peer", &args.peer).await?;
    let call = ApiCall::get(format!("/v1/peers/{peer}/ping")).with_query(&[("count", args.count.to_string())]);
    let answer = session.call(call.patience(PING_PATIENCE)).await.map_err(|e| too_old(&session, e))?;
    let name = output::plain(&answer["peer_name"]);
    let planes = list_of(answer, "planes");
    let count = |status: &str| planes.iter().filter(|plane| plane["status"] == status).count();
    let (well, silent) = (count("ok"), count("silent"));
    session.print_list(&PLANE, planes, "")?;
    match (well, silent) {
        (_, 0) => Ok(()),
        (0, _) => Err(CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", format!("{name} does not answer"))),
        _ => {
            let text = format!("{name} does not answer by {silent} of {} ways", well + silent);
            Err(CliError::new(Exit::Degraded, "NOT_READY", text).with_hint("arctic doctor"))
        }
    }
}

/// Exit 0 where a way has a figure, else 4.
pub async fn perf(globals: &Globals, args: &PerfArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let peer = session.peer_id("peer", &args.peer).await?;
    let PerfArgs { compare, reverse, seconds, max_mbps, .. } = args;
    let body = json!({ "compare": compare, "reverse": reverse, "seconds": seconds, "max_mbps": max_mbps });
    let call = ApiCall::post(format!("/v1/peers/{peer}/perf"), &body).patience(PERF_PATIENCE);
    let answer = session.call(call).await.map_err(|e| too_old(&session, e))?;
    session.print_result(&rates(&answer), answer.clone())?;
    let ways = answer["ways"].as_array().map_or(&[][..], Vec::as_slice);
    if ways.iter().any(|way| way["status"] == "ok") {
        return Ok(());
    }
    let text = format!("{} is reached by no way", output::plain(&answer["peer_name"]));
    Err(CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", text).with_hint("arctic doctor"))
}

/// A way a line, and what follows from them.
fn rates(answer: &Value) -> String {
    let row = |way: &Value| {
        let text = |key: &str| output::plain(&way[key]);
        let rate = way["mbps"].as_f64().map_or_else(|| text("reason"), |mbps| format!("{mbps:.1} Mbit/s"));
        let again = way["retransmits"].as_u64().zip(way["segments"].as_u64().filter(|all| *all > 0));
        let again = again.map(|(again, all)| format!("{:.1} %", again as f64 * 100.0 / all as f64));
        let or_none = |text: String| if text.is_empty() { "none".to_owned() } else { text };
        let path = if way["way"] == "direct" { "direct".to_owned() } else { format!("arctic {}", text("way")) };
        let [idle, loaded] = [&answer["rtt_idle_ms"], &way["rtt_loaded_ms"]].map(ms);
        vec![path, or_none(text("congestion")), or_none(again.unwrap_or_default()), idle, loaded, rate]
    };
    let rows: Vec<_> = answer["ways"].as_array().into_iter().flatten().map(row).collect();
    let table = output::lines(&["PATH", "CONGESTION", "SENT AGAIN", "IDLE", "LOADED", "RATE"], &rows);
    match answer["message"].as_str() {
        Some(message) => format!("{table}\n{message}\n"),
        None => table,
    }
}

/// Exit 0 where the server answers, else 1; 4 where the path to the target does not.
pub async fn test(globals: &Globals, args: &TestArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let body = json!({ "dest": args.dest, "src": args.src });
    let call = ApiCall::post("/v1/test", &body).patience(TEST_PATIENCE);
    let answer = session.call(call).await.map_err(|e| too_old(&session, e))?;
    session.print_result(&story(&answer), answer.clone())?;
    let text = |key: &str| output::plain(&answer[key]);
    let error = |exit, text: String| CliError::new(exit, "NOT_OPENED", text);
    Err(match (answer["result"].as_str(), answer["refused_by"].as_str()) {
        (Some("open"), _) => return Ok(()),
        (Some("not_carried"), _) => {
            let hint = format!("arctic routes explain --src {} --dst {}", text("source"), host_of(&text("dest")));
            error(Exit::General, format!("no service carries it: {}", text("message"))).with_hint(hint)
        }
        (_, Some("firewall")) => {
            let text = format!(
                "the firewall of the agent's host drops connections from {} to {}",
                text("source"),
                text("dest")
            );
            error(Exit::General, text)
                .with_hint("allow them in the chain named above; `arctic doctor` checks the whole route")
        }
        (_, Some("path")) => error(Exit::Unreachable, format!("{} cannot be reached", text("target_peer_name"))),
        (_, Some("server")) => error(Exit::General, format!("the server at {} refused it", text("dest"))),
        (_, Some("target")) => error(Exit::General, format!("{} refused it", text("target_peer_name"))),
        _ => error(Exit::General, "the called agent refused it".to_owned()),
    })
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host.trim_start_matches('[').trim_end_matches(']'))
}

/// The stations of the connection, each with its time as far as that is known.
fn story(answer: &Value) -> String {
    let text = |key: &str| output::plain(&answer[key]);
    let ms = |time: f64| format!("{time:.1} ms");
    let row =
        |label: &str, what: String, time: Option<f64>| vec![label.to_owned(), what, time.map(ms).unwrap_or_default()];
    let mut rows = vec![row("Client", text("source"), None)];
    if !answer["service_id"].is_null() {
        let service = format!("{} ({})", text("service_name"), text("transport"));
        rows.push(row("Service", service, None));
        let peer_ms = answer["peer_rtt_ms"].as_f64();
        rows.push(row("Target", text("target_peer_name"), peer_ms));
        let beyond = answer["took_ms"].as_f64().zip(peer_ms).map(|(took, peer)| (took - peer).max(0.0));
        rows.push(row("Server", text("dest"), beyond));
    }
    rows.push(row("Result", text("message"), answer["took_ms"].as_f64()));
    output::lines(&[], &rows)
}

/// A released agent knows no such question.
pub fn too_old(session: &CliSession, error: CliError) -> CliError {
    if error.code != "NOT_FOUND" || !error.text.starts_with("no endpoint") {
        return error;
    }
    let agent = match session.client.target {
        Some(peer) => format!("of {peer}"),
        None => format!("at {}", session.client.agent().map(agent_url).unwrap_or_default()),
    };
    CliError::new(Exit::General, "NOT_FOUND", format!("the agent {agent} is too old to be asked this"))
        .with_hint("arctic agent upgrade --from ./arctic, on its host")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_measured_stands_below_each_other() {
        let answer = json!({"source":"10.71.1.10","dest":"10.71.2.10:443","result":"refused","refused_by":"server",
            "message":"destination refused the connection (peer_1)","service_id":"svc_1","service_name":"lon-tyo","transport":"tcp",
            "target_peer_name":"tokyo","took_ms":163.5,"peer_rtt_ms":150.0});
        let lines: Vec<String> = story(&answer).lines().map(str::to_owned).collect();
        assert_eq!(
            lines[1..4],
            [
                "Service  lon-tyo (tcp)",
                "Target   tokyo                                        150.0 ms",
                "Server   10.71.2.10:443                               13.5 ms",
            ]
        );
        let answer = json!({"rtt_idle_ms":150.04,"message":"So it is.","ways":[
            {"way":"direct","status":"ok","congestion":"cubic","mbps":12.34,"segments":1000,"retransmits":5,"rtt_loaded_ms":151.0,"reason":null},
            {"way":"kcp","status":"failed","congestion":null,"mbps":null,"segments":null,"retransmits":null,"rtt_loaded_ms":null,"reason":"no answer"}]});
        assert_eq!(
            rates(&answer).lines().collect::<Vec<_>>(),
            [
                "PATH        CONGESTION  SENT AGAIN  IDLE      LOADED    RATE",
                "direct      cubic       0.5 %       150.0 ms  151.0 ms  12.3 Mbit/s",
                "arctic kcp  none        none        150.0 ms  none      no answer",
                "",
                "So it is."
            ]
        );
        assert_eq!(host_of("[fd71::9]:443"), "fd71::9");
    }
}
