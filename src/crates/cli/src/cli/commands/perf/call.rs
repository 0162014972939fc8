//! `arctic perf --call` (cli.md §3).

use super::{PERF_TIMEOUT, explanation};
use crate::cli::{
    args::{Globals, PerfArgs},
    client::{ApiRequest, Received},
    errors::{CliError, Exit},
    output,
    session::CliSession,
};
use arctic_api_types::responses::{CallMeasurement, CallPerf};
use serde_json::json;

/// Exits with 0 if at least one measurement succeeded, and with 4 otherwise.
pub(crate) async fn run(globals: &Globals, args: &PerfArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let peer = session.peer_id("peer", &args.peer).await?;
    let body = json!({ "seconds": args.seconds, "max_mbps": args.max_mbps });
    let request = ApiRequest::post(format!("/v1/peers/{peer}/perf/call"), &body).min_timeout(PERF_TIMEOUT);
    let response: Received<CallPerf> = session.send(request).await?;
    let rows = Vec::from_iter(response.calls.iter().map(row));
    let mut text = output::lines(&["PATH", "LOAD", "RATE", "DELAY", "P99 DELAY", "LOSS", "SCORE"], &rows);
    let name = |call: &CallMeasurement| format!("{} {}", call.way, call.load);
    let failures = response.calls.iter().filter_map(|call| Some((name(call), call.reason.as_deref()?)));
    text += &explanation(failures, response.message.as_deref());
    session.print_result(&text, response.json.clone())?;
    if response.calls.iter().any(|call| call.status == "ok") {
        return Ok(());
    }
    let text = format!("cannot measure a call to {}: every attempt failed", response.peer_name);
    Err(CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", text).with_hint("arctic doctor"))
}

fn row(call: &CallMeasurement) -> Vec<String> {
    let figure = |value: Option<f64>, unit| value.map_or("none".to_owned(), |value| format!("{value:.1}{unit}"));
    vec![
        call.way.clone(),
        call.load.clone(),
        figure(call.load_mbps, " Mbit/s"),
        figure(call.delay_ms, " ms"),
        figure(call.delay_p99_ms, " ms"),
        figure(call.loss_percent, " %"),
        if call.reason.is_some() { "failed".to_owned() } else { figure(call.score, "") },
    ]
}
