//! `arctic flows` (api.md §5): lists the flows of each service, including refused ones.

use crate::cli::{
    args::{FlowsArgs, Format, Globals},
    client::ApiRequest,
    errors::CliError,
    output::{
        self, Column, Noun, View,
        amounts::{bytes_text, flow_bytes, flow_rate, rate_text},
        cell_plain, cell_time, or_else, or_empty,
    },
    session::{CliSession, print},
};
use arctic_agent::api::responses::{Flow, FlowList, FlowView, Service, key};
use serde_json::Value;
use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most flows that `arctic flows --follow` fetches in each poll of the agent. If more flows start or end between
/// two polls, some are not shown.
const FOLLOWED_MAX: u32 = 1000;
const OTHER_AGENTS_HINT: &str = "An agent only sees the flows of services for which it is the source or target peer. \
                                 Use --peer to query another agent.";

const FLOW: Noun<Flow> = Noun {
    keys: FlowView::KEYS,
    columns: &[
        Column::new("CLIENT", key!(Flow.client), |flow, _, _| address_of(flow, &flow.client)),
        Column::new("DESTINATION", key!(Flow.destination), |flow, _, _| address_of(flow, &flow.destination)),
        Column::new("SERVICE", key!(Flow.service_name), |flow, _, _| service_of(flow)),
        Column::new("BYTES", "bytes", |flow, _, _| bytes_text(flow_bytes(flow))),
        Column::new("RATE", "rate", |flow, _, _| rate_text(flow_rate(flow))),
        // For a flow that ended or was refused, shows the reason, which implies the state.
        Column::new("STATE", key!(Flow.state), |flow, _, _| or_else(&flow.reason, &flow.state)),
        Column::new("PROTOCOL", key!(Flow.protocol), cell_plain),
        Column::new("TREATMENT", key!(Flow.treatment), cell_plain),
        Column::wide("CARRIER", key!(Flow.carrier), cell_plain),
        Column::wide("TARGET", key!(Flow.target_peer_name), cell_plain),
        Column::wide("RTT", key!(Flow.rtt_ms), cell_rtt),
        Column::wide("STARTED", key!(Flow.started_at), cell_time),
    ],
};

/// Formats the client or destination address of a flow. The port is omitted for protocols that have none, such as ICMP,
/// because the API reports 0 or the ping id in its place.
pub fn address_of(flow: &Flow, text: &str) -> String {
    let is_icmp = flow.protocol.starts_with("icmp");
    match text.parse::<SocketAddr>() {
        Ok(address) if is_icmp || address.port() == 0 => address.ip().to_string(),
        _ => text.to_owned(),
    }
}

/// Returns the name of the flow's service, or its id if the service has been deleted.
fn service_of(flow: &Flow) -> String {
    or_else(&flow.service_name, &flow.service_id)
}

fn cell_rtt(flow: &Flow, _: &'static str, _: &View) -> String {
    flow.rtt_ms.map_or_else(|| "unknown".to_owned(), |ms| format!("{ms}ms"))
}

pub async fn run(globals: &Globals, args: &FlowsArgs) -> Result<(), CliError> {
    let mut session = CliSession::open(globals).await?;
    let service = match &args.service {
        Some(service) => Some(session.service_id(service).await?),
        None => None,
    };
    if let Some(id) = &service {
        suggest_source_peer(&session, id).await?;
    }
    let asked = |limit: u32| {
        let state = args.state.as_ref().map(|state| ("state", state.to_lowercase()));
        let service = service.clone().map(|id| ("service_id", id));
        let query: Vec<_> = [state, service, Some(("limit", limit.to_string()))].into_iter().flatten().collect();
        ApiRequest::get("/v1/flows").with_query(&query)
    };
    if args.follow {
        return follow(&mut session, || asked(FOLLOWED_MAX)).await;
    }
    let FlowList { flows, open, .. } = session.send(asked(args.limit)).await?;
    let shown = flows.iter().filter(|flow| flow.state == "open").count();
    session.print_list(&FLOW, flows, &format!("No flows. {OTHER_AGENTS_HINT}"))?;
    if shown > 0 && shown < open && !session.view.is_structured() {
        session.log.hint(&format!("Showing {shown} of {open} open flows. Use --limit to show more."));
    }
    Ok(())
}

/// Prints a hint to query the source peer if the connected agent is neither a source nor a target peer of the service,
/// because only those peers see the service's flows.
async fn suggest_source_peer(session: &CliSession, id: &str) -> Result<(), CliError> {
    let service: Service = session.send(ApiRequest::get(format!("/v1/services/{id}"))).await?;
    // An explicit null means that the agent is not an end of the service. A missing field allows no conclusion.
    if service.json.get(key!(Service.traffic)).is_some_and(Value::is_null) {
        let (name, source, target) =
            (&service.name, or_empty(&service.source_peer_name), or_empty(&service.target_peer_name));
        session.log.hint(&format!(
            "This agent does not see the flows of {name}, which runs from {source} to {target}. To see them, run:"
        ));
        session.log.hint(&format!("  arctic flows {name} --peer {source}"));
    }
    Ok(())
}

/// Prints each flow that opens, ends or is refused, until the operator interrupts the command.
async fn follow(session: &mut CliSession, request: impl Fn() -> ApiRequest) -> Result<(), CliError> {
    let mut known: Option<BTreeSet<String>> = None;
    loop {
        let FlowList { flows, .. } = session.send(request()).await?;
        // Disable failover, because another agent would report different flows.
        session.client.pin_agent();
        let change = |flow: &Flow| format!("{} {}", flow.id, flow.state);
        let now: BTreeSet<String> = flows.iter().map(change).collect();
        if let Some(known) = known.replace(now) {
            let updates: Vec<&Flow> = flows.iter().rev().filter(|flow| !known.contains(&change(flow))).collect();
            if updates.len() == FOLLOWED_MAX as usize {
                session.log.warn(
                    "some flows may be missing, because too many opened, ended or were refused within one second",
                );
            }
            for flow in updates {
                match session.view.format {
                    Format::Table if session.view.columns.is_empty() => print(&update_line(flow)),
                    _ => session.print_next(&FLOW, flow.clone())?,
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn update_line(flow: &Flow) -> String {
    let [state, protocol, reason] =
        [flow.state.as_str(), flow.protocol.as_str(), or_empty(&flow.reason)].map(output::visible);
    let service = output::visible(&service_of(flow));
    let [client, destination] = [&flow.client, &flow.destination].map(|text| output::visible(&address_of(flow, text)));
    let ends = match protocol.as_str() {
        "" | "tcp" => format!("{client} -> {destination}"),
        protocol => format!("{client} -> {destination} ({protocol})"),
    };
    let rest = if state == "ended" { format!("{reason}, {}", bytes_text(flow_bytes(flow))) } else { reason };
    format!("{state:7}  {ends:43}  {service}  {rest}").trim_end().to_owned() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_agent::api::responses::FromJson;
    use serde_json::json;

    #[test]
    fn a_flow_on_one_line() {
        let flow = json!({"client": "10.71.1.2:40000", "destination": "10.71.2.2:81", "service_name": "lon-tyo",
            "service_id": "svc_1", "bytes_to_target": 0, "bytes_to_source": 0, "bps_to_target": 0, "bps_to_source": 0,
            "protocol": "tcp", "state": "refused", "reason": "destination refused the connection"});
        let mut ended = flow.clone();
        ended["state"] = json!("ended");
        ended["reason"] = json!("closed");
        ended["bytes_to_source"] = json!(1_234_567);
        let mut ping = ended.clone();
        ping["treatment"] = json!("messages");
        ping["protocol"] = json!("icmpv6");
        ping["client"] = json!("[fd91::2]:4711");
        ping["destination"] = json!("[fd92::10]:0");
        let view = View {
            format: Format::Table,
            columns: vec![],
            headers: true,
            sort_by: None,
            filter: vec![],
            ages_from_ms: None,
            width: None,
        };
        let [flow, ended, ping] = [flow, ended, ping].map(|json| Flow::read(&json).unwrap());
        let list = output::render_list(&FLOW, vec![flow.clone(), ended.clone(), ping.clone()], &view).unwrap();
        insta::assert_snapshot!([list, update_line(&flow), update_line(&ended), update_line(&ping)].concat());
    }
}
