//! `arctic perf` (cli.md §3), which measures the throughput to a peer.

pub(super) mod call;

use crate::cli::{
    args::{Globals, PerfArgs},
    client::{ApiRequest, compat::explain_missing_endpoint},
    errors::{CliError, Exit},
    output::{self, amounts::ms, or_else, or_empty},
    session::CliSession,
};
use arctic_agent::api::responses::{Measurement, Perf};
use serde_json::json;
use std::time::Duration;

/// How long `arctic perf` waits for the agent's API response. It exceeds the minute that the throughput measurement may
/// take.
const PERF_TIMEOUT: Duration = Duration::from_secs(65);

/// Runs `arctic perf`. Exits with 0 if at least one measurement succeeded, and with 4 otherwise.
pub async fn run(globals: &Globals, args: &PerfArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let peer = session.peer_id("peer", &args.peer).await?;
    let PerfArgs { compare, reverse, seconds, max_mbps, .. } = args;
    let body = json!({ "compare": compare, "reverse": reverse, "seconds": seconds, "max_mbps": max_mbps });
    let request = ApiRequest::post(format!("/v1/peers/{peer}/perf"), &body).min_timeout(PERF_TIMEOUT);
    let response: Perf = session.send(request).await.map_err(|e| explain_missing_endpoint(&session, e))?;
    session.print_result(&rates(&response), response.json.clone())?;
    if response.ways.iter().any(|way| way.status == "ok") {
        return Ok(());
    }
    let text = format!("cannot measure the throughput to {}: every attempt failed", response.peer_name);
    Err(CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", text).with_hint("arctic doctor"))
}

/// Formats one table row per throughput measurement of `arctic perf`, followed by the agent's conclusion.
fn rates(response: &Perf) -> String {
    let row = |way: &Measurement| {
        let rate = way.mbps.map_or_else(|| or_empty(&way.reason).to_owned(), |mbps| format!("{mbps:.1} Mbit/s"));
        let again = way.retransmits.zip(way.segments.filter(|all| *all > 0));
        let again = again.map(|(again, all)| format!("{:.1} %", f64::from(again) * 100.0 / f64::from(all)));
        let path = match way.way.as_str() {
            "direct" if way.large_buffers => "direct, large buffers".to_owned(),
            "direct" => "direct".to_owned(),
            transport => format!("arctic {transport}"),
        };
        let [idle, loaded] = [response.rtt_idle_ms, way.rtt_loaded_ms].map(ms);
        vec![path, or_else(&way.congestion, "none"), or_else(&again, "none"), idle, loaded, rate]
    };
    let rows: Vec<_> = response.ways.iter().map(row).collect();
    let table = output::lines(&["PATH", "CONGESTION", "RETRANSMITS", "IDLE RTT", "LOADED RTT", "RATE"], &rows);
    match &response.message {
        Some(message) => format!("{table}\n{message}\n"),
        None => table,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_agent::api::responses::FromJson;

    #[test]
    fn aligns_the_rates_in_columns() {
        let response = json!({"rtt_idle_ms":150.04,"message":"Arctic is faster.","ways":[
            {"way":"direct","status":"ok","congestion":"cubic","mbps":12.34,"segments":1000,"retransmits":5,"rtt_loaded_ms":151.0,"reason":null},
            {"way":"kcp","status":"failed","congestion":null,"mbps":null,"segments":null,"retransmits":null,"rtt_loaded_ms":null,"reason":"no answer"}]});
        assert_eq!(
            rates(&Perf::read(&response).unwrap()).lines().collect::<Vec<_>>(),
            [
                "PATH        CONGESTION  RETRANSMITS  IDLE RTT  LOADED RTT  RATE",
                "direct      cubic       0.5 %        150.0 ms  151.0 ms    12.3 Mbit/s",
                "arctic kcp  none        none         150.0 ms  none        no answer",
                "",
                "Arctic is faster."
            ]
        );
    }
}
