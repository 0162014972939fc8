//! `arctic flows` (api.md §5): lists the flows of each service, including refused ones, and explains what they wait for.

use crate::cli::{
    args::{FlowsArgs, Format, Globals},
    client::{ApiRequest, Received, list_of},
    errors::CliError,
    output::{
        self, Column, Noun, View,
        amounts::{bytes_text, flow_bytes, flow_rate, ms, rate_text},
        cell_plain, cell_time,
        fit::fit,
        or_else, or_empty,
    },
    session::{CliSession, print},
};
use arctic_api_types::responses::{Flow, FlowList, Service, key};
use arctic_core::model::CollectMap;
use serde_json::Value;
use std::{cmp::Reverse, collections::BTreeSet, net::SocketAddr, time::Duration};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The most flows that `arctic flows --follow` fetches in each poll of the agent. If more flows start or end between
/// two polls, some are not shown.
const FOLLOWED_MAX: u32 = 1000;
/// The most open flows, and the most other flows, among which `arctic flows --explain` looks for a client.
const SEARCHED_MAX: u32 = 10_000;
const OTHER_AGENTS_HINT: &str = "An agent only sees the flows of services for which it is the source or target peer. \
                                 Use --peer to query another agent.";

/// The width of the longest IPv4 address with its port.
pub(crate) const IPV4_WIDTH: usize = 21;

const CLIENT: Column<Received<Flow>> =
    Column::new("CLIENT", key!(Flow.client), |flow, _, _| address_of(flow, &flow.client));
const DESTINATION: Column<Received<Flow>> =
    Column::new("DESTINATION", key!(Flow.destination), |flow, _, _| address_of(flow, &flow.destination));
const SERVICE: Column<Received<Flow>> = Column::new("SERVICE", key!(Flow.service_name), |flow, _, _| service_of(flow));
const BYTES: Column<Received<Flow>> = Column::new("BYTES", "bytes", |flow, _, _| bytes_text(flow_bytes(flow)));
const RATE: Column<Received<Flow>> = Column::new("RATE", "rate", |flow, _, _| rate_text(flow_rate(flow)));
const WAITS_FOR: Column<Received<Flow>> =
    Column::new("WAITS-FOR", key!(Flow.waits_for), |flow, _, _| verdict_of(flow).unwrap_or_else(|| "none".to_owned()));
const WAY: Column<Received<Flow>> = Column::wide("WAY", key!(Flow.way), cell_plain);

const FLOW: Noun<Received<Flow>> = Noun::of_response(&[
    CLIENT,
    DESTINATION,
    SERVICE,
    BYTES,
    RATE,
    // For a flow that ended or was refused, shows the reason, which implies the state.
    Column::new("STATE", key!(Flow.state), |flow, _, _| or_else(&flow.reason, &flow.state)),
    Column::new("PROTOCOL", key!(Flow.protocol), cell_plain),
    Column::new("TREATMENT", key!(Flow.treatment), cell_plain),
    WAITS_FOR,
    WAY,
    Column::wide("CARRIER", key!(Flow.carrier), cell_plain),
    Column::wide("TARGET", key!(Flow.target_peer_name), cell_plain),
    Column::wide("RTT", key!(Flow.rtt_ms), cell_rtt),
    Column::wide("STARTED", key!(Flow.started_at), cell_time),
]);

/// Formats the client or destination address of a flow. The port is omitted for protocols that have none, such as ICMP,
/// because the API reports 0 or the ping id in its place.
pub(crate) fn address_of(flow: &Flow, text: &str) -> String {
    let is_icmp = flow.protocol.starts_with("icmp");
    match text.parse::<SocketAddr>() {
        Ok(address) if is_icmp || address.port() == 0 => address.ip().to_string(),
        _ => text.to_owned(),
    }
}

/// Shortens an address or a name by removing its middle. Addresses differ mostly in their last group and port, and the
/// names of automatic services in their end.
pub(crate) fn shortened(text: &str, width: usize) -> String {
    let length = text.chars().count();
    if length <= width {
        return text.to_owned();
    }
    let head = width / 3;
    let tail = text.chars().skip(length - width.saturating_sub(head + 1));
    text.chars().take(head).chain(['…']).chain(tail).collect()
}

/// Returns what a flow mostly waits for, in a few words.
fn verdict_of(flow: &Flow) -> Option<String> {
    let main = flow.waits.first()?;
    Some(match main.cause.as_str() {
        "idle" | "unsure" => main.text.clone(),
        _ => format!("{} {}%", main.text.trim_start_matches("the "), main.percent),
    })
}

/// Returns the verdict on a flow. Only proxied TCP has one, so other flows show their protocol and treatment instead.
pub(crate) fn verdict_or_protocol(flow: &Flow) -> String {
    verdict_of(flow).unwrap_or_else(|| match &flow.treatment {
        Some(treatment) => format!("({}, {treatment})", flow.protocol),
        None => format!("({})", flow.protocol),
    })
}

/// Renders the flows. In a terminal that is too narrow for all columns, the state, the reason and the protocol move into
/// other cells, and then the service is left out.
fn list(flows: Vec<Received<Flow>>, view: &View) -> Result<String, CliError> {
    let full_view = with_way(&flows, view);
    let Some(width) = view.width.filter(|_| view.columns.is_empty()) else {
        return output::render_list(&FLOW, flows, &full_view);
    };
    let fits = |text: &str| text.lines().all(|line| line.chars().count() <= width);
    let whole = output::render_list(&FLOW, flows.clone(), &View { width: None, ..full_view })?;
    if fits(&whole) {
        return Ok(whole);
    }
    let flows = selected(&flows, view)?;
    let table = |has_service: bool| {
        let cells = |row: [String; 6]| {
            Vec::from_iter(row.into_iter().enumerate().filter(|(at, _)| has_service || *at != 2).map(|(_, cell)| cell))
        };
        let headings = [CLIENT, DESTINATION, SERVICE, BYTES, RATE, WAITS_FOR].map(|column| column.heading.to_owned());
        let rows = view.headers.then_some(headings).into_iter().chain(flows.iter().map(|flow| narrow_row(flow)));
        output::lines(&[], &Vec::from_iter(rows.map(cells)))
    };
    let table = Some(table(true)).filter(|text| fits(text)).unwrap_or_else(|| table(false));
    // A reason or a way is too long for a cell, so it gets a line of its own. A normal close needs none.
    let reasons =
        flows.iter().map(|flow| flow.reason.as_deref().filter(|reason| *reason != "closed").or(flow.way.as_deref()));
    let mut text = String::new();
    for (line, reason) in table.lines().zip(view.headers.then_some(None).into_iter().chain(reasons)) {
        text += &format!("{line}\n");
        text.extend(reason.map(|reason| format!("  {}\n", output::visible(reason))));
    }
    Ok(fit(&text, Some(width)))
}

/// Adds the column WAY to the default table if there are flows between inline servers.
fn with_way(flows: &[Received<Flow>], view: &View) -> View {
    let is_default = view.format == Format::Table && view.columns.is_empty();
    if !is_default || flows.iter().all(|flow| flow.way.is_none()) {
        return view.clone();
    }
    let shown = FLOW.columns.iter().filter(|column| !column.wide).chain([&WAY]);
    View { columns: shown.map(|column| column.heading.to_owned()).collect(), ..view.clone() }
}

/// Applies `--filter` and `--sort-by`, which may name any column.
fn selected(flows: &[Received<Flow>], view: &View) -> Result<Vec<Received<Flow>>, CliError> {
    let ids = output::render_list(&FLOW, flows.to_vec(), &View { format: Format::Name, ..view.clone() })?;
    let by_id = flows.iter().map(|flow| (flow.id.as_str(), flow)).collect_map();
    Ok(ids.lines().filter_map(|id| by_id.get(id).copied().cloned()).collect())
}

fn narrow_row(flow: &Flow) -> [String; 6] {
    let [client, destination] =
        [&flow.client, &flow.destination].map(|end| shortened(&address_of(flow, end), IPV4_WIDTH));
    let rate = if flow.state == "open" { rate_text(flow_rate(flow)) } else { flow.state.clone() };
    [client, destination, service_of(flow), bytes_text(flow_bytes(flow)), rate, verdict_or_protocol(flow)]
}

/// Returns whether `wanted` is the address, the port, or the address and port of a flow's client.
fn has_client(flow: &Flow, wanted: &str) -> bool {
    let Ok(client) = flow.client.parse::<SocketAddr>() else { return false };
    wanted.parse() == Ok(client) || wanted.parse() == Ok(client.ip()) || wanted.parse() == Ok(client.port())
}

/// Describes one flow, with the shares of its time and what would help.
fn details(flow: &Flow) -> String {
    let is_open = flow.state == "open";
    let (to_target, to_source) = (bytes_text(flow.bytes_to_target), bytes_text(flow.bytes_to_source));
    let state = if is_open { format!("at {}", rate_text(flow_rate(flow))) } else { or_empty(&flow.reason).to_owned() };
    let mut rows = vec![
        (
            "Flow",
            format!(
                "{} -> {} ({})",
                address_of(flow, &flow.client),
                address_of(flow, &flow.destination),
                flow.protocol
            ),
        ),
        (
            "Service",
            format!(
                "{}, by {} to {}",
                service_of(flow),
                flow.carrier,
                or_else(&flow.target_peer_name, &flow.target_peer_id)
            ),
        ),
        ("State", format!("{}, {state}", flow.state)),
        ("Carried", format!("{to_target} from the client, {to_source} from the server")),
    ];
    rows.extend(flow.way.clone().map(|way| ("Way", way)));
    rows.extend(flow.rtt_ms.map(|rtt| ("RTT", format!("{} between the gateways", ms(Some(rtt))))));
    rows.extend(flow.server_response_ms.map(|time| ("Server", format!("responds in {}", ms(Some(time))))));
    let period = if is_open { " of the last few seconds" } else { " of its active time" };
    for (at, share) in flow.waits.iter().enumerate() {
        let (label, period) = if at == 0 { ("Waits for", period) } else { ("", "") };
        rows.push((label, format!("{}, {}%{period}", share.text, share.percent)));
    }
    let no_verdict = "This flow has no verdict. Only TCP that an agent proxies has one.";
    let advice = flow.advice.as_deref().or((flow.state != "refused").then_some(no_verdict));
    let paragraph = |text: &str| format!("\n{}\n", output::visible(text));

    let mut text = output::labelled(rows);
    text.extend(flow.observation.as_deref().into_iter().chain(advice).map(paragraph));
    if let Some(hub) = &flow.hub {
        text += &paragraph(&hub.text);
        text.extend(hub.commands.iter().map(|command| format!("  {}\n", output::visible(command))));
    }
    text.extend(flow.caveat.as_deref().map(paragraph));
    text
}

/// Prints the details of the busiest flow of a client, or else of its newest.
fn explain(session: &CliSession, mut flows: Vec<Received<Flow>>, client: &str) -> Result<(), CliError> {
    flows.retain(|flow| has_client(flow, client));
    let Some(flow) = flows.iter().min_by_key(|flow| Reverse(flow_rate(flow))) else {
        let error = CliError::not_found(format!("no flow has the client `{client}`"));
        return Err(error.with_hint("run `arctic flows` to list the flows with their clients"));
    };
    if session.view.is_structured() {
        return session.print_one(&FLOW, flow.clone());
    }
    print(&fit(&details(flow), session.view.width));
    if flows.len() > 1 {
        session.log.hint(&format!("\n{} flows match. To choose another, give its ADDRESS:PORT.", flows.len()));
    }
    Ok(())
}

/// Returns the name of the flow's service, or its id if the service has been deleted.
fn service_of(flow: &Flow) -> String {
    or_else(&flow.service_name, &flow.service_id)
}

fn cell_rtt(flow: &Received<Flow>, _: &'static str, _: &View) -> String {
    flow.rtt_ms.map_or_else(|| "unknown".to_owned(), |ms| format!("{ms}ms"))
}

pub(crate) async fn run(globals: &Globals, args: &FlowsArgs) -> Result<(), CliError> {
    let mut session = CliSession::open(globals).await?;
    let service = match &args.service {
        Some(service) => Some(session.service_id(service).await?),
        None => None,
    };
    if let Some(id) = &service {
        suggest_source_peer(&session, id).await?;
    }
    let state = args.state.as_deref();
    let asked = |state: Option<&str>, limit: u32| {
        let state = state.map(|state| ("state", state.to_lowercase()));
        let service = service.clone().map(|id| ("service_id", id));
        let query: Vec<_> = [state, service, Some(("limit", limit.to_string()))].into_iter().flatten().collect();
        ApiRequest::get("/v1/flows").with_query(&query)
    };
    if args.follow {
        return follow(&mut session, || asked(state, FOLLOWED_MAX)).await;
    }
    if let Some(client) = &args.explain {
        let mut found: Received<FlowList> = session.send(asked(state.or(Some("open")), SEARCHED_MAX)).await?;
        if state.is_none() && !found.flows.iter().any(|flow| has_client(flow, client)) {
            found = session.send(asked(None, SEARCHED_MAX)).await?;
        }
        return explain(&session, list_of!(found, FlowList.flows), client);
    }
    let response: Received<FlowList> = session.send(asked(state, args.limit)).await?;
    let open = response.open;
    let flows = list_of!(response, FlowList.flows);
    let shown = flows.iter().filter(|flow| flow.state == "open").count();
    let example = flows.iter().find(|flow| flow.waits_for.is_some()).map(|flow| flow.client.clone());
    if flows.is_empty() && !session.view.is_structured() {
        session.log.hint(&format!("No flows. {OTHER_AGENTS_HINT}"));
    }
    print(&list(flows, &session.view)?);
    if let Some(client) = example.filter(|_| session.view.width.is_some()) {
        session.log.hint(&format!("For details: arctic flows --explain {}", arctic_core::model::shell_word(&client)));
    }
    if shown > 0 && shown < open && !session.view.is_structured() {
        session.log.hint(&format!("Showing {shown} of {open} open flows. Use --limit to show more."));
    }
    Ok(())
}

/// Prints a hint to query the source peer if the connected agent is neither a source nor a target peer of the service,
/// because only those peers see the service's flows.
async fn suggest_source_peer(session: &CliSession, id: &str) -> Result<(), CliError> {
    let service: Received<Service> = session.send(ApiRequest::get(format!("/v1/services/{id}"))).await?;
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
        let flows = list_of!(session.send(request()).await?, FlowList.flows);
        // Disable failover, because another agent would report different flows.
        session.client.pin_agent();
        let change = |flow: &Received<Flow>| format!("{} {}", flow.id, flow.state);
        let now: BTreeSet<String> = flows.iter().map(change).collect();
        if let Some(known) = known.replace(now) {
            let updates: Vec<&Received<Flow>> =
                flows.iter().rev().filter(|flow| !known.contains(&change(flow))).collect();
            if updates.len() == FOLLOWED_MAX as usize {
                session.log.warn(
                    "some flows may be missing, because too many opened, ended or were refused within one second",
                );
            }
            for flow in updates {
                match session.view.format {
                    Format::Table if session.view.columns.is_empty() => {
                        print(&fit(&update_line(flow), session.view.width))
                    }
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
    let waited =
        verdict_of(flow).map(|verdict| format!("; waited for: {}", output::visible(&verdict))).unwrap_or_default();
    let rest = if state == "ended" { format!("{reason}, {}{waited}", bytes_text(flow_bytes(flow))) } else { reason };
    format!("{state:7}  {ends:43}  {service}  {rest}").trim_end().to_owned() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;
    use serde_json::json;

    #[test]
    fn a_flow_on_one_line() {
        let flow = json!({"id": "1", "client": "10.71.1.2:40000", "destination": "10.71.2.2:81", "service_name": "lon-tyo",
            "service_id": "svc_1", "bytes_to_target": 0, "bytes_to_source": 0, "bps_to_target": 0, "bps_to_source": 0,
            "protocol": "tcp", "state": "refused", "reason": "destination refused the connection"});
        let mut ended = flow.clone();
        ended["state"] = json!("ended");
        ended["reason"] = json!("closed");
        ended["bytes_to_source"] = json!(1_234_567);
        ended["id"] = json!("2");
        let mut ping = ended.clone();
        ping["id"] = json!("3");
        ended["carrier"] = json!("kcp");
        ended["target_peer_name"] = json!("tokyo");
        ended["advice"] = json!("The server is slow to send.");
        ended["waits"] = json!([{"cause": "server", "text": "the server", "percent": 97}]);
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
        let [flow, ended, ping] = [flow, ended, ping].map(|json| Received::<Flow>::read(&json).unwrap());
        let at =
            |width| list(vec![flow.clone(), ended.clone(), ping.clone()], &View { width, ..view.clone() }).unwrap();
        let lines = [&flow, &ended, &ping].map(|flow| update_line(flow)).concat();
        insta::assert_snapshot!([at(None), at(Some(80)), at(Some(70)), lines, details(&ended)].join("\n"));
        assert!(at(Some(80)).lines().all(|line| line.chars().count() <= 80));
    }

    #[test]
    fn the_commands_for_a_hub_stay_whole_in_a_narrow_terminal() {
        let command = "arctic routes add 10.71.2.10/32 --service lon-tyo-via-hub --wait";
        let hub = json!({"text": "The way through oslo is shorter:", "commands": [command]});
        let flow = Flow::read(&json!({"state": "open", "advice": "The path is full.", "hub": hub})).unwrap();
        let text = fit(&details(&flow), Some(40));
        assert!(text.ends_with(&format!("is full.\n\nThe way through oslo is shorter:\n  {command}\n")), "{text}");
    }

    #[test]
    fn a_client_is_named_by_its_address_its_port_or_both() {
        let flow = Flow::read(&json!({"client": "[fd91::2]:4711"})).unwrap();
        let matches =
            ["[fd91::2]:4711", "fd91:0::2", "4711", "[fd91::2]:47", "471", "london"].map(|c| has_client(&flow, c));
        assert_eq!(matches, [true, true, true, false, false, false]);
    }
}
