//! `arctic top`: shows the services and their busiest flows on one screen, refreshed every second.

use super::flows::{IPV4_WIDTH, address_of, shortened, verdict_or_protocol};
use crate::cli::{
    args::Globals,
    client::ApiRequest,
    errors::CliError,
    output::{
        amounts::{bytes_text, counted, flow_bytes, flow_rate, rate_text},
        or_empty,
        screen::{self, Input, Screen},
        visible,
    },
    session::CliSession,
};
use arctic_api_types::responses::{Flow, FlowList, ServiceTraffic, TrafficList};
use arctic_core::model::OrderBy;
use std::{cmp::Reverse, io, time::Duration};
use tokio::time::{Instant, sleep_until};

const REFRESH: Duration = Duration::from_secs(1);
/// How many of the busiest flows `arctic top` fetches when it sorts them by bytes or name.
const FLOWS_MAX: usize = 200;
/// The fewest characters to which the name of a service is shortened.
const NAME_WIDTH_MIN: usize = 20;
const NAME_WIDTH_MAX: usize = 63;
/// The combined width, in characters, of the columns after a service's name.
const SERVICE_FIXED_WIDTH: usize = 54;
/// The combined width, in characters, of a flow's rate and bytes and of the spaces between its columns.
const FLOW_FIXED_WIDTH: usize = 19;
/// The room that is kept for the usual verdicts, so that the other columns stay in place when a verdict changes.
const VERDICT_WIDTH_MIN: usize = "round trips 100%".len();
const FLOW_HEADINGS: [&str; 6] = ["CLIENT", "DESTINATION", "SERVICE", "RATE", "BYTES", "WAITS-FOR"];
const KEYS: &str = "q quit   s sort   p pause";
const REVERSE: &str = "\x1b[7m";
const PLAIN: &str = "\x1b[0m";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    Rate,
    Bytes,
    Name,
}

impl Order {
    fn next(self) -> Self {
        match self {
            Self::Rate => Self::Bytes,
            Self::Bytes => Self::Name,
            Self::Name => Self::Rate,
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::Rate => "rate",
            Self::Bytes => "bytes",
            Self::Name => "name",
        }
    }

    /// Returns the sort key that puts the highest rate or byte count first in `arctic top`. When sorting by name, the
    /// key is the same for every row.
    fn rank(self, rate: u64, bytes: u64) -> Reverse<u64> {
        Reverse(match self {
            Self::Rate => rate,
            Self::Bytes => bytes,
            Self::Name => 0,
        })
    }
}

/// The services and flows that `arctic top` last fetched from the agent.
#[derive(Default)]
struct Snapshot {
    agent: String,
    /// The services for which the agent is the source or target peer.
    services: Vec<ServiceTraffic>,
    flows: Vec<Flow>,
    open: usize,
    problem: Option<String>,
}

pub(crate) async fn run(globals: &Globals) -> Result<(), CliError> {
    if !screen::is_there() {
        let error = CliError::usage("arctic top needs a terminal");
        return Err(error.with_hint("use `arctic flows` to print the flows as a list"));
    }
    let mut session = CliSession::open(globals).await?;
    // Fetch once before switching screens, so that an initial error stays visible.
    let agent = session.own_peer().await?.name;
    let mut seen = Snapshot { agent, ..Snapshot::default() };
    fetch(&session, &mut seen, FLOWS_MAX).await?;
    // Disable failover, because the figures must all come from one agent.
    session.client.pin_agent();
    let failed = |e: io::Error| CliError::internal(format!("terminal error: {e}"));
    let status = {
        let mut screen = Screen::take().map_err(failed)?;
        watch(&session, &mut screen, &mut seen).await.map_err(failed)?
    };
    if status != 0 {
        std::process::exit(status);
    }
    Ok(())
}

/// Refreshes the screen of `arctic top` until the operator quits, and returns the exit code.
async fn watch(session: &CliSession, screen: &mut Screen, seen: &mut Snapshot) -> io::Result<i32> {
    let (mut order, mut is_paused, mut due) = (Order::Rate, false, Instant::now() + REFRESH);
    loop {
        let (width, height) = screen.size();
        screen.show(&lines(seen, order, is_paused, session.log.color, width, height))?;
        let fetched = async {
            sleep_until(due).await;
            // The agent sorts by rate, so one screenful of flows is enough for that order.
            fetch(session, seen, if order == Order::Rate { height.max(1) } else { FLOWS_MAX }).await
        };
        tokio::select! {
            biased;
            input = screen.next() => match input? {
                Input::Ended(status) => return Ok(status),
                Input::Resized => {}
                Input::Keys(keys) => for key in keys.chars() {
                    match key {
                        'q' | 'Q' => return Ok(0),
                        's' | 'S' => (order, due) = (order.next(), Instant::now()),
                        'p' | 'P' | ' ' => is_paused = !is_paused,
                        _ => {}
                    }
                },
            },
            fetched = fetched, if !is_paused => {
                seen.problem = fetched.err().map(|e| e.text);
                due = Instant::now() + REFRESH;
            }
        }
    }
}

/// Fetches the traffic of the services and at most `flows` of the busiest flows.
async fn fetch(session: &CliSession, seen: &mut Snapshot, flows: usize) -> Result<(), CliError> {
    let TrafficList { services } = session.send(ApiRequest::get("/v1/traffic")).await?;
    let query = [("busiest", "true".to_owned()), ("limit", flows.to_string())];
    let response: FlowList = session.send(ApiRequest::get("/v1/flows").with_query(&query)).await?;
    (seen.services, seen.flows, seen.open) = (services, response.flows, response.open);
    Ok(())
}

fn service_rate(ServiceTraffic { traffic, .. }: &ServiceTraffic) -> u64 {
    traffic.bps_to_target.saturating_add(traffic.bps_to_source)
}

fn service_bytes(ServiceTraffic { traffic, .. }: &ServiceTraffic) -> u64 {
    traffic.bytes_to_target.saturating_add(traffic.bytes_to_source)
}

fn lines(seen: &Snapshot, order: Order, is_paused: bool, color: bool, width: usize, height: usize) -> Vec<String> {
    let total = seen.services.iter().map(service_rate).fold(0, u64::saturating_add);
    let state = match &seen.problem {
        Some(problem) => problem.as_str(),
        None if is_paused => "paused",
        None => "",
    };
    let about = [
        format!("arctic top: {}", visible(&seen.agent)),
        format!("{} through {}", rate_text(total), counted(seen.services.len(), "service")),
        counted(seen.open, "flow"),
        state.to_owned(),
    ];
    let (mut services, mut flows) = (Vec::from_iter(&seen.services), Vec::from_iter(&seen.flows));
    services.order_by_key(|&s| (order.rank(service_rate(s), service_bytes(s)), &s.name, &s.id));
    flows.order_by_key(|&f| (order.rank(flow_rate(f), flow_bytes(f)), &f.client, &f.id));
    // Each list gets half of the screen, plus any rows that the other list does not need.
    let space = height.saturating_sub(6);
    let for_services = services.len().min(space - flows.len().min(space / 2));
    let longest = services.iter().map(|service| service.name.chars().count()).fold("SERVICE".len(), usize::max);
    let names = longest.min(width.saturating_sub(SERVICE_FIXED_WIDTH).max(NAME_WIDTH_MIN));
    let heading = |text: String| {
        let text = format!("{:width$}", clipped(&text, width));
        if color { format!("{REVERSE}{text}{PLAIN}") } else { text }
    };
    let mut out = vec![clipped(about.join("   ").trim_end(), width), String::new()];
    out.push(heading(format!(
        "{:names$} {:>10} {:>10} {:>9} {:>5} {:>6} {:>8}",
        "SERVICE", "TO-TARGET", "TO-SOURCE", "LIMIT", "USED", "OPEN", "REFUSED"
    )));
    out.extend(services.iter().take(for_services).map(|service| clipped(&service_line(service, names), width)));
    out.push(String::new());
    let rows: Vec<FlowRow> = flows.into_iter().take(height.saturating_sub(out.len() + 2)).map(flow_row).collect();
    let widths = FlowWidths::of(&rows, width);
    out.push(heading(widths.line(&FLOW_HEADINGS.map(str::to_owned))));
    out.extend(rows.iter().map(|row| clipped(&widths.line(row), width)));
    out.resize(height.saturating_sub(1), String::new());
    out.push(clipped(&format!("{KEYS}   sorted by {}", order.text()), width));
    out
}

fn service_line(service: &ServiceTraffic, names: usize) -> String {
    let (there, back) = (service.traffic.bps_to_target, service.traffic.bps_to_source);
    // The limit applies to each direction separately.
    let (limit, used) = match u64::from(service.bandwidth_limit_mbps) * 1_000_000 {
        0 => ("none".to_owned(), String::new()),
        limit => (rate_text(limit), format!("{}%", there.max(back).saturating_mul(100) / limit)),
    };
    format!(
        "{:names$} {:>10} {:>10} {limit:>9} {used:>5} {:>6} {:>8}",
        shortened(&visible(&service.name), names),
        rate_text(there),
        rate_text(back),
        service.traffic.connections,
        service.traffic.refused_total,
    )
}

/// The cells of one flow: client, destination, service, rate, bytes, and what it waits for.
type FlowRow = [String; 6];

fn flow_row(flow: &Flow) -> FlowRow {
    [
        visible(&address_of(flow, &flow.client)),
        visible(&address_of(flow, &flow.destination)),
        visible(or_empty(&flow.service_name)),
        rate_text(flow_rate(flow)),
        bytes_text(flow_bytes(flow)),
        visible(&verdict_or_protocol(flow)),
    ]
}

/// The widths of the columns of `arctic top` that shrink so that every flow's rate, bytes and verdict stay on the screen.
struct FlowWidths {
    addresses: usize,
    /// The width of the service's name, or `None` if there is no room to tell the names apart.
    names: Option<usize>,
}

impl FlowWidths {
    fn of(rows: &[FlowRow], width: usize) -> Self {
        let longest =
            |at: usize| rows.iter().map(|row| row[at].chars().count()).fold(FLOW_HEADINGS[at].len(), usize::max);
        let space = width.saturating_sub(FLOW_FIXED_WIDTH + longest(5).max(VERDICT_WIDTH_MIN));
        let (addresses, name) = (longest(0).max(longest(1)), longest(2).min(NAME_WIDTH_MAX));
        let room = space.saturating_sub(2 * addresses.min(IPV4_WIDTH) + 1);
        let names = (room >= name.min(NAME_WIDTH_MIN)).then_some(name.min(room));
        let available = space.saturating_sub(names.map_or(0, |names| names + 1)) / 2;
        Self { addresses: addresses.min(available.max(FLOW_HEADINGS[1].len())), names }
    }

    fn line(&self, [client, destination, service, rate, bytes, verdict]: &FlowRow) -> String {
        let addresses = self.addresses;
        let [client, destination] = [client, destination].map(|address| shortened(address, addresses));
        let service = self.names.map(|names| format!(" {:names$}", shortened(service, names))).unwrap_or_default();
        format!("{client:addresses$} {destination:addresses$}{service} {rate:>8} {bytes:>6}  {verdict}")
    }
}

fn clipped(text: &str, width: usize) -> String {
    text.chars().take(width).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;
    use serde_json::json;

    fn seen(services: usize, flows: usize) -> Snapshot {
        let service = |n: usize| {
            ServiceTraffic::read(&json!({
                "id": format!("svc_{n}"), "name": format!("lon-tyo-{n}"), "bandwidth_limit_mbps": 100 * n,
                "traffic": { "bps_to_target": 8_100_000 * n, "bps_to_source": 95_000_000, "bytes_to_target": 1,
                    "bytes_to_source": 2, "connections": 12, "connections_total": 40, "refused_total": n },
            }))
            .unwrap()
        };
        let flow = |n: usize| {
            json!({"id": format!("1-{n}"), "client": format!("10.71.1.2:{}", 40_000 + n), "destination": "10.71.2.2:443",
                "protocol": "tcp", "service_name": "lon-tyo-1", "bytes_to_target": 1000, "bytes_to_source": 5_000_000 * n,
                "bps_to_target": 0, "bps_to_source": 8_000_000 / (n + 1),
                "waits": [{"cause": "path", "text": "the path", "percent": 99}]})
        };
        Snapshot {
            agent: "london".to_owned(),
            services: (0..services).map(service).collect(),
            flows: (0..flows).map(|n| Flow::read(&flow(n)).unwrap()).collect(),
            open: flows,
            problem: None,
        }
    }

    #[test]
    fn the_screen_of_80_by_24() {
        insta::assert_snapshot!(lines(&seen(3, 30), Order::Rate, false, false, 80, 24).join("\n"));
    }

    #[test]
    fn fills_the_screen_exactly_at_every_size() {
        for (services, flows) in [(0, 0), (1, 100), (100, 1), (50, 50)] {
            for (width, height) in [(80, 24), (200, 60), (40, 10), (20, 7), (1, 1)] {
                let lines = lines(&seen(services, flows), Order::Bytes, true, false, width, height);
                assert_eq!(lines.len(), height);
                assert!(lines.iter().all(|line| line.chars().count() <= width));
            }
        }
    }

    #[test]
    fn an_ipv6_flow_shows_its_counters_and_verdict_at_every_common_width() {
        let mut seen = seen(1, 1);
        let client = "[fd91:1234:5678:9abc:def0:1234:5678:1]:40000";
        seen.flows[0].client = client.to_owned();
        seen.flows[0].destination = "[fd92:1234:5678:9abc:def0:1234:5678:1]:5432".to_owned();
        for width in 60..=200 {
            let screen = lines(&seen, Order::Rate, false, false, width, 24);
            let line = screen.iter().find(|line| line.starts_with("[fd")).unwrap();
            let words: Vec<&str> = line.split_whitespace().collect();
            assert!(words[0].ends_with(":40000") && words[1].ends_with(":5432"), "{line}");
            assert!(words.ends_with(&["8.0Mbit", "1.0kB", "path", "99%"]), "{line}");
            assert_eq!((words[2] == "lon-tyo-1", words[0] == client), (width >= 87, width >= 133), "{width}: {line}");
        }
    }

    #[test]
    fn services_whose_names_differ_only_at_the_end_are_told_apart_in_80_columns() {
        let mut seen = seen(2, 2);
        for (at, site) in ["tokyo", "oslo"].into_iter().enumerate() {
            seen.services[at].name = format!("auto-london-head-office-to-{site}");
            seen.flows[at].service_name = Some(seen.services[at].name.clone());
        }
        let screen = lines(&seen, Order::Name, false, false, 80, 24).join("\n");
        assert!(screen.contains("-to-tokyo ") && screen.contains("-to-oslo "), "{screen}");
        assert_eq!(screen.matches("auto-").count(), 2, "a flow shows no service rather than a stump: {screen}");
    }

    #[test]
    fn a_ping_shows_its_protocol_and_no_port() {
        let ping = json!({"client": "10.71.1.2:0", "destination": "10.71.2.10:0", "protocol": "icmp"});
        let [client, destination, .., verdict] = flow_row(&Flow::read(&ping).unwrap());
        assert_eq!([client, destination, verdict], ["10.71.1.2", "10.71.2.10", "(icmp)"]);
    }
}
