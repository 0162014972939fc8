//! `arctic perf` (cli.md §3), which measures the throughput to a peer.

pub(super) mod call;

use crate::cli::{
    args::{Globals, PerfArgs},
    client::{ApiRequest, Received},
    errors::{CliError, Exit},
    output::{self, amounts::ms, or_else},
    session::CliSession,
};
use arctic_api_types::responses::{Measurement, Perf};
use serde_json::json;
use std::time::Duration;

/// How long `arctic perf` waits for the agent's API response. It exceeds the minute that the throughput measurement may
/// take.
const PERF_TIMEOUT: Duration = Duration::from_secs(65);

/// Runs `arctic perf`. Exits with 0 if at least one measurement succeeded, and with 4 otherwise.
pub(crate) async fn run(globals: &Globals, args: &PerfArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let peer = session.peer_id("peer", &args.peer).await?;
    let PerfArgs { compare, reverse, seconds, max_mbps, .. } = args;
    let body = json!({ "compare": compare, "reverse": reverse, "seconds": seconds, "max_mbps": max_mbps });
    let request = ApiRequest::post(format!("/v1/peers/{peer}/perf"), &body).min_timeout(PERF_TIMEOUT);
    let response: Received<Perf> = session.send(request).await?;
    session.print_result(&rates(&response), response.json.clone())?;
    if response.ways.iter().any(|way| way.status == "ok") {
        return Ok(());
    }
    let text = format!("cannot measure the throughput to {}: every attempt failed", response.peer_name);
    Err(CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", text).with_hint("arctic doctor"))
}

/// Formats one table row per throughput measurement of `arctic perf`, followed by the agent's conclusion.
fn rates(response: &Perf) -> String {
    let path = |way: &Measurement| match way.way.as_str() {
        "direct" if way.large_buffers => "direct, large buffers".to_owned(),
        "direct" => "direct".to_owned(),
        transport if response.transports_in_use.contains(&way.way) => format!("arctic {transport} (in use)"),
        transport => format!("arctic {transport}"),
    };
    let row = |way: &Measurement| {
        let rate = way.mbps.map_or_else(|| "failed".to_owned(), |mbps| format!("{mbps:.1} Mbit/s"));
        let again = way.retransmits.zip(way.segments.filter(|all| *all > 0));
        let again = again.map(|(again, all)| format!("{:.1} %", f64::from(again) * 100.0 / f64::from(all)));
        vec![path(way), or_else(&way.congestion, "none"), or_else(&again, "none"), ms(way.rtt_loaded_ms), rate]
    };
    let rows: Vec<_> = response.ways.iter().map(row).collect();
    let mut text = output::lines(&["PATH", "CONGESTION", "RETRANSMITS", "LOADED RTT", "RATE"], &rows);
    text.extend(response.rtt_idle_ms.map(|idle| format!("\nThe RTT of the idle path is {}.\n", ms(Some(idle)))));
    let failures = response.ways.iter().filter_map(|way| Some((path(way), way.reason.as_deref()?)));
    text + &explanation(failures, response.message.as_deref())
}

/// Formats the paragraphs below a table: why each named row has failed, and the agent's conclusion. A reason is given
/// only once.
fn explanation<'a>(failures: impl Iterator<Item = (String, &'a str)>, conclusion: Option<&str>) -> String {
    let mut paragraphs = Vec::<String>::new();
    for (row, reason) in failures {
        if !paragraphs.iter().map(String::as_str).chain(conclusion).any(|said| said.contains(reason)) {
            paragraphs.push(format!("The measurement \"{row}\" failed: {reason}."));
        }
    }
    paragraphs.extend(conclusion.map(str::to_owned));
    paragraphs.iter().map(|text| format!("\n{}\n", output::visible(text))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;

    #[test]
    fn marks_the_transport_in_use_and_fits_80_columns() {
        let message = "Through Arctic (transport tcp) this path is 13 times as fast as a direct connection with cubic.";
        let response = json!({"rtt_idle_ms":150.04,"message":message,"transports_in_use":["tcp"],"ways":[
            {"way":"direct","congestion":"bbr","large_buffers":true,"mbps":12.34,"segments":1000,"retransmits":5,"rtt_loaded_ms":151.0},
            {"way":"tcp","congestion":"bbr","mbps":10_000.0,"segments":1000,"retransmits":0,"rtt_loaded_ms":1510.0},
            {"way":"kcp","status":"failed","reason":"no answer"}]});
        assert_eq!(
            output::fit::fit(&rates(&Perf::read(&response).unwrap()), Some(80)).lines().collect::<Vec<_>>(),
            [
                "PATH                   CONGESTION  RETRANSMITS  LOADED RTT  RATE",
                "direct, large buffers  bbr         0.5 %        151.0 ms    12.3 Mbit/s",
                "arctic tcp (in use)    bbr         0.0 %        1510.0 ms   10000.0 Mbit/s",
                "arctic kcp             none        none         none        failed",
                "",
                "The RTT of the idle path is 150.0 ms.",
                "",
                "The measurement \"arctic kcp\" failed: no answer.",
                "",
                "Through Arctic (transport tcp) this path is 13 times as fast as a direct",
                "connection with cubic."
            ]
        );
    }

    #[test]
    fn a_reason_is_given_only_once() {
        let failures = [("a", "UDP is blocked"), ("b", "no answer"), ("c", "no answer")];
        let failures = failures.into_iter().map(|(row, reason)| (row.to_owned(), reason));
        assert_eq!(
            explanation(failures, Some("There is no score, because UDP is blocked.")),
            "\nThe measurement \"b\" failed: no answer.\n\nThere is no score, because UDP is blocked.\n"
        );
    }
}
