//! `arctic ping` and `arctic test` (cli.md §3), which check that a peer or a server can be reached.

use crate::cli::{
    args::{Globals, PingArgs, TestArgs},
    client::{ApiRequest, Received, list_of},
    errors::{CliError, Exit},
    output::{self, Column, Noun, View, amounts::ms, cell_plain, or_empty},
    session::CliSession,
};
use arctic_api_types::responses::{ConnectionTest, PROVIDER_FIREWALL, Ping, Plane, key};
use serde_json::json;
use std::time::Duration;

/// How long `arctic ping` waits for the agent's API response. It exceeds the 20 s for which the agent may send probes.
const PING_TIMEOUT: Duration = Duration::from_secs(30);
/// The request timeout for `test`. The agent waits 10 s for an unresponsive server, once more behind a hub, and 24 s for an
/// unresponsive target peer.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const PLANE: Noun<Received<Plane>> = Noun::of_response(&[
    Column::new("PLANE", key!(Plane.plane), cell_plain),
    Column::new("MIN", key!(Plane.rtt_min_ms), |plane, _, _| ms(plane.rtt_min_ms)),
    Column::new("AVG", key!(Plane.rtt_avg_ms), |plane, _, _| ms(plane.rtt_avg_ms)),
    Column::new("P99", key!(Plane.rtt_p99_ms), |plane, _, _| ms(plane.rtt_p99_ms)),
    Column::new("LOSS", key!(Plane.loss), cell_loss),
    Column::new("MTU", key!(Plane.mtu), cell_plain),
    Column::new("ENDPOINT", key!(Plane.endpoint), cell_endpoint),
    Column::wide("ASKED", key!(Plane.asked), cell_plain),
    Column::wide("ANSWERED", key!(Plane.answered), cell_plain),
]);

fn cell_loss(plane: &Received<Plane>, _: &'static str, _: &View) -> String {
    plane.loss.map_or_else(|| "none".to_owned(), |percent| format!("{percent} %"))
}

/// Returns the ENDPOINT cell of the `arctic ping` table: the peer's address that responded to the probes, or the reason
/// why no probe was answered.
fn cell_endpoint(plane: &Received<Plane>, _: &'static str, _: &View) -> String {
    match or_empty(&plane.reason) {
        "" => or_empty(&plane.endpoint).to_owned(),
        reason => format!("{}: {reason}", plane.status),
    }
}

/// Runs `arctic ping`. Exits with 0 if the peer responds to every available kind of probe, 6 if it responds to some,
/// and 4 if it responds to none.
pub(crate) async fn ping(globals: &Globals, args: &PingArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let peer = session.peer_id("peer", &args.peer).await?;
    let request = ApiRequest::get(format!("/v1/peers/{peer}/ping")).with_query(&[("count", args.count.to_string())]);
    let response: Received<Ping> = session.send(request.min_timeout(PING_TIMEOUT)).await?;
    let name = response.peer_name.clone();
    let planes = list_of!(response, Ping.planes);
    let count = |status: &str| planes.iter().filter(|plane| plane.status == status).count();
    let (ok, silent) = (count("ok"), count("silent"));
    session.print_list(&PLANE, planes, "")?;
    match (ok, silent) {
        (_, 0) => Ok(()),
        (0, _) => Err(CliError::new(Exit::Unreachable, "PEER_UNREACHABLE", format!("{name} does not respond"))),
        _ => {
            let text = format!("{name} does not respond to {silent} of the {} kinds of probe", ok + silent);
            Err(CliError::new(Exit::Degraded, "NOT_READY", text).with_hint("arctic doctor"))
        }
    }
}

/// Runs `arctic test`. Exits with 0 if the server accepts the connection or gets the datagram, 4 if the target peer is unreachable, and 1
/// otherwise.
pub(crate) async fn test(globals: &Globals, args: &TestArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let mut body = json!({ "dest": args.dest, "src": args.src });
    if args.udp {
        body["protocol"] = json!("udp");
    }
    let request = ApiRequest::post("/v1/test", &body).min_timeout(TEST_TIMEOUT);
    let response: Received<ConnectionTest> = session.send(request).await?;
    session.print_result(&hops_text(&response), response.json.clone())?;
    session.log.warn_all(&response.warnings);

    let ConnectionTest { source, dest, message, .. } = &response.body;
    let target = or_empty(&response.target_peer_name);
    let error = |exit, text: String| CliError::new(exit, "NOT_OPENED", text);
    if let Some(host) = &response.firewall_host {
        return Err(error(Exit::General, format!("the firewall of {host} drops traffic from {source} to {dest}")));
    }
    Err(match (response.result.as_str(), response.refused_by.as_deref()) {
        ("open" | "unanswered", _) => return Ok(()),
        ("not_carried", _) if response.inline.is_some() => {
            error(Exit::General, format!("Arctic does not carry this connection: {message}"))
        }
        ("not_carried", _) => {
            let hint = format!("arctic routes explain --src {source} --dst {}", host_of(dest));
            error(Exit::General, format!("no service carries this connection: {message}")).with_hint(hint)
        }
        _ if response.reason.as_deref() == Some(PROVIDER_FIREWALL) => {
            error(Exit::General, format!("a firewall between the servers blocks traffic from {source} to {dest}"))
        }
        (_, Some("firewall")) => {
            error(Exit::General, format!("the firewall on the agent's host drops connections from {source} to {dest}"))
                .with_hint("arctic doctor")
        }
        (_, Some("path")) => error(Exit::Unreachable, format!("the target peer {target} is unreachable")),
        (_, Some("server")) if response.reason.as_deref() == Some("exit_connection_timed_out") => {
            error(Exit::General, format!("the server at {dest} did not respond"))
        }
        (_, Some("server")) if args.udp => error(Exit::General, format!("no server at {dest} takes the datagram")),
        (_, Some("server")) => error(Exit::General, format!("the server at {dest} refused the connection")),
        (_, Some("target")) => error(
            Exit::General,
            format!("the target peer {target} rejected the connection or cannot reach the destination"),
        ),
        _ => error(Exit::General, "the agent you are connected to could not carry the test connection".to_owned()),
    })
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host.trim_start_matches('[').trim_end_matches(']'))
}

/// Formats each hop of the connection that `arctic test` opened, with its latency if that is known.
fn hops_text(response: &ConnectionTest) -> String {
    let row = |label: &str, what: &str, time: Option<f64>| {
        vec![label.to_owned(), what.to_owned(), time.map(|time| format!("{time:.1} ms")).unwrap_or_default()]
    };
    let mut rows = vec![row("Client", &response.source, None)];
    if response.service_id.is_some() {
        let way = if response.inline.is_some() { "inline" } else { or_empty(&response.transport) };
        let service = format!("{} ({way})", or_empty(&response.service_name));
        rows.push(row("Service", &service, None));
        rows.push(row("Target", or_empty(&response.target_peer_name), response.peer_rtt_ms));
        let beyond = response.took_ms.zip(response.peer_rtt_ms).map(|(took, peer)| (took - peer).max(0.0));
        rows.push(row("Server", &response.dest, beyond));
    }
    // The result is no row of the table, because a long message would push the times off the screen.
    let took = response.took_ms.map(|time| format!(" ({time:.1} ms)")).unwrap_or_default();
    let label = if response.service_id.is_some() { "Result " } else { "Result" };
    let inline = response.inline.as_ref().map(|traffic| ("Inline", output::inline::text(traffic)));
    let result = [(label, format!("{}{took}", response.message))];
    let fix = response.fix.clone().map(|fix| ("Fix", fix));
    output::lines(&[], &rows) + &output::labelled(inline.into_iter().chain(result).chain(fix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;

    #[test]
    fn aligns_the_hops_of_a_test_in_columns() {
        let response = json!({"source":"10.71.1.10","dest":"10.71.2.10:443","result":"refused","refused_by":"server",
            "message":"destination refused the connection (peer_1)","service_id":"svc_1","service_name":"lon-tyo","transport":"tcp",
            "target_peer_name":"tokyo","took_ms":163.5,"peer_rtt_ms":150.0});
        let lines: Vec<String> =
            hops_text(&ConnectionTest::read(&response).unwrap()).lines().map(str::to_owned).collect();
        assert_eq!(
            lines[1..],
            [
                "Service  lon-tyo (tcp)",
                "Target   tokyo           150.0 ms",
                "Server   10.71.2.10:443  13.5 ms",
                "Result   destination refused the connection (peer_1) (163.5 ms)",
            ]
        );
        assert_eq!(host_of("[fd71::9]:443"), "fd71::9");
    }
}
