//! `arctic routes …` (api.md §6).

use super::{
    args::{Globals, RoutesAddArgs, RoutesCommand, RoutesDeleteArgs, RoutesExplainArgs, RoutesUpdateArgs},
    client::ApiCall,
    errors::CliError,
    output::{self, Column, Noun, View, cell_plain},
    prompt::{confirm, must_ask},
    route_choice::RouteChoice,
    session::{CliSession, list_of},
    values::{cleared_or, network},
    via::{self, Carrier},
};
use arctic_agent::api::RouteView;
use arctic_core::{
    model::{PeerId, RouteId, RouteSettings, ServiceId, parse_route_cidr, shell_word},
    routing::{CompiledRoute, sort_routes},
};
use ipnet::IpNet;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The first four are those of a route alone.
const COLUMNS: [Column; 6] = [
    Column::new("ID", "id", cell_plain),
    Column::new("PRIORITY", "priority", cell_plain),
    Column::new("SOURCE-CIDR", "source_cidr", cell_cidr),
    Column::new("DEST-CIDR", "dest_cidr", cell_cidr),
    Column::new("SERVICE", "service_name", cell_plain),
    Column::wide("SERVICE-ID", "service_id", cell_plain),
];
/// A route beside those of other services.
const ROUTE_OF_SERVICE: Noun = Noun { keys: RouteView::KEYS, columns: &COLUMNS };
const ROUTE: Noun = Noun { keys: RouteView::KEYS, columns: COLUMNS.split_at(4).0 };

fn cell_cidr(route: &Value, key: &'static str, _: &View) -> String {
    route[key].as_str().filter(|c| !c.is_empty()).unwrap_or("any").to_owned()
}

const HINT: &str = "No routes. Add one with: arctic routes add --service SERVICE --dest-cidr CIDR";

pub async fn run(globals: &Globals, command: &RoutesCommand) -> Result<(), CliError> {
    match command {
        RoutesCommand::List { service: Some(service) } => list(&CliSession::open(globals).await?, service).await,
        RoutesCommand::List { service: None } => list_all(&CliSession::open(globals).await?).await,
        RoutesCommand::Add(args) => add(globals, args).await,
        RoutesCommand::Update(args) => update(globals, args).await,
        RoutesCommand::Explain(args) => explain(&CliSession::open(globals).await?, args).await,
        RoutesCommand::Delete(args) => delete(globals, args).await,
    }
}

/// The agent gives the routes of a service in evaluation order.
async fn routes_of(session: &CliSession, service_id: &str) -> Result<Vec<Value>, CliError> {
    session
        .call(ApiCall::get(format!("/v1/services/{service_id}/routes")))
        .await
        .map(|answer| list_of(answer, "routes"))
}

async fn list(session: &CliSession, service: &str) -> Result<(), CliError> {
    let id = session.service_id(service).await?;
    session.print_list(&ROUTE, routes_of(session, &id).await?, HINT)
}

async fn list_all(session: &CliSession) -> Result<(), CliError> {
    let mut all = Vec::new();
    for service in session.services_with_routes().await? {
        for mut route in service["routes"].as_array().cloned().unwrap_or_default() {
            route["service_id"] = service["id"].clone();
            route["service_name"] = service["name"].clone();
            let rank = compile(&service, &route);
            all.push((rank, route));
        }
    }
    session.print_list(&ROUTE_OF_SERVICE, in_evaluation_order(all), HINT)
}

fn compile(service: &Value, route: &Value) -> Option<CompiledRoute> {
    let cidr = |key: &str| route[key].as_str().and_then(|c| c.parse::<IpNet>().ok());
    let interface = service["interface_name"].as_str().filter(|_| service["requires_interface"] == true);
    Some(CompiledRoute {
        service: service["id"].as_str()?.parse::<ServiceId>().ok()?,
        target: service["target_peer_id"].as_str()?.parse::<PeerId>().ok()?,
        route: Some(RouteId::try_from(route["id"].as_u64()?).ok()?),
        interface: interface.map(str::to_owned),
        source: cidr("source_cidr"),
        dest: cidr("dest_cidr"),
        priority: u16::try_from(route["priority"].as_u64()?).ok()?,
    })
}

/// Routes that this version cannot read come last, in the order they came.
fn in_evaluation_order(mut routes: Vec<(Option<CompiledRoute>, Value)>) -> Vec<Value> {
    let mut order: Vec<CompiledRoute> = routes.iter().filter_map(|(rank, _)| rank.clone()).collect();
    sort_routes(&mut order);
    let places: BTreeMap<_, usize> = order.iter().enumerate().map(|(place, r)| ((r.service, r.route), place)).collect();
    let place = |rank: &Option<CompiledRoute>| rank.as_ref().map_or(usize::MAX, |r| places[&(r.service, r.route)]);
    routes.sort_by_key(|(rank, _)| place(rank));
    routes.into_iter().map(|(_, route)| route).collect()
}

async fn add(globals: &Globals, args: &RoutesAddArgs) -> Result<(), CliError> {
    if let Some(peer) = &args.via {
        return add_via(globals, args, peer).await;
    }
    let Some(service) = &args.service else {
        return Err(CliError::missing("--service").with_hint("arctic services list, or --via PEER instead"));
    };
    let route = new_route(args)?;
    let session = CliSession::open(globals).await?;
    let id = session.service_id(service).await?;
    add_to(&session, &id, &route, args.priority).await
}

async fn add_via(globals: &Globals, args: &RoutesAddArgs, peer: &str) -> Result<(), CliError> {
    let route = new_route(args)?;
    via::check(&route)?;
    let session = CliSession::open(globals).await?;
    let Carrier { service, is_new, transport } = via::carrier(&session, peer).await?;
    let [id, name] = ["id", "name"].map(|key| output::plain(&service[key]));
    if id.is_empty() {
        let text = format!("Service {name} would be created, with the route");
        return session.print_result(&text, json!({ "route_ids": [], "count": 1, "service_name": name }));
    }
    if is_new {
        session.log.hint(&format!("Service {name} created."));
    }
    let added = match add_to(&session, &id, &route, args.priority).await {
        Err(error) if is_new => Err(via::withdraw(&session, &id, error).await),
        added => added,
    };
    if added.is_ok() {
        let (peer, name) = (shell_word(peer), shell_word(&name));
        let networks = [("--source-cidr", &route.source_cidr), ("--dest-cidr", &route.dest_cidr)];
        let networks = networks.map(|(flag, cidr)| cidr.flatten().map(|c| format!(" {flag} {c}")).unwrap_or_default());
        session.log.hint("The long form:");
        if is_new {
            session
                .log
                .hint(&format!("  arctic services create --target-peer {peer} --name {name} --transport {transport}"));
        }
        session.log.hint(&format!("  arctic routes add --service {name}{}", networks.concat()));
    }
    added
}

async fn add_to(session: &CliSession, id: &str, route: &RouteSettings, priority: u16) -> Result<(), CliError> {
    let call = ApiCall::post(format!("/v1/services/{id}/routes"), &json!({ "routes": [route] })).applied();
    let failed = |e: CliError| if e.code == "NOT_FOUND" { e.with_text("service not found") } else { e };
    let answer = session.write(call).await.map_err(failed)?;
    session.log.warnings_of(&answer);
    let route_id = output::plain(&answer["route_ids"][0]);
    let text = match session.writing.dry_run {
        true => format!("Route would be added: Priority={priority}"),
        false => format!("Route added successfully: ID={route_id}, Priority={priority}"),
    };
    session.print_result(&text, answer.clone())?;
    session.writing.check(&answer)
}

pub(super) fn new_route(args: &RoutesAddArgs) -> Result<RouteSettings, CliError> {
    let cidr = |given: &Option<String>| given.as_deref().map(|text| network(text, parse_route_cidr)).transpose();
    let dest = args.network.clone().or_else(|| args.dest_cidr.clone());
    let (source, dest) = (cidr(&args.source_cidr)?, cidr(&dest)?);
    if source.or(dest).is_none() {
        return Err(CliError::missing("--source-cidr or --dest-cidr"));
    }
    Ok(RouteSettings { source_cidr: source.map(Some), dest_cidr: dest.map(Some), priority: Some(args.priority) })
}

async fn update(globals: &Globals, args: &RoutesUpdateArgs) -> Result<(), CliError> {
    let service = args.service.as_deref().ok_or_else(|| CliError::missing("--service"))?;
    let route = args
        .route
        .ok_or_else(|| CliError::missing("--route").with_hint(format!("arctic routes list --service {service}")))?;
    let settings = RouteSettings {
        source_cidr: cleared_or(args.source_cidr.as_deref(), parse_route_cidr)?,
        dest_cidr: cleared_or(args.dest_cidr.as_deref(), parse_route_cidr)?,
        priority: args.priority,
    };
    if settings == RouteSettings::default() {
        return Err(CliError::missing("--source-cidr, --dest-cidr or --priority"));
    }
    let session = CliSession::open(globals).await?;
    let id = session.service_id(service).await?;
    let call = ApiCall::put(format!("/v1/services/{id}/routes/{route}"), &json!(settings)).applied();
    let answer = session.write(call).await?;
    session.print_one(&ROUTE, answer.clone())?;
    session.writing.check(&answer)
}

/// Candidates of `routes explain`.
const CANDIDATE: [&str; 8] =
    ["outcome", "service_name", "route_id", "source_cidr", "dest_cidr", "priority", "interface", "message"];

async fn explain(session: &CliSession, args: &RoutesExplainArgs) -> Result<(), CliError> {
    let src = args.src.ok_or_else(|| CliError::missing("--src"))?;
    let dst = args.dst.ok_or_else(|| CliError::missing("--dst"))?;
    let proto = args.proto.parse::<u8>().map_or_else(|_| json!(args.proto.to_lowercase()), Value::from);
    let mut body = json!({ "src": src, "dst": dst, "proto": proto });
    if let Some(port) = args.dport {
        body["dport"] = json!(port);
    }
    if let Some(iface) = &args.iface {
        body["iface"] = json!(iface);
    }
    let answer = session.call(ApiCall::post("/v1/routes/explain", &body)).await?;
    session.print_result(&explain_text(&answer), answer)
}

fn explain_text(answer: &Value) -> String {
    let labels = [
        ("Result", "result"),
        ("Why", "message"),
        ("Service", "service_name"),
        ("Route", "route_id"),
        ("Target", "target_peer_name"),
        ("Plane", "plane"),
        ("Transport", "transport"),
        ("Mark", "mark"),
        ("Limit Mbit/s", "limit_mbps"),
    ];
    let given = labels.iter().filter(|(_, key)| !answer[*key].is_null());
    let mut out = output::labelled(given.map(|(label, key)| (*label, output::plain(&answer[*key]))));
    let row = |c: &Value| {
        CANDIDATE.map(|key| Some(output::plain(&c[key])).filter(|t| !t.is_empty()).unwrap_or("any".to_owned())).to_vec()
    };
    let candidates: Vec<Vec<String>> = answer["candidates"].as_array().into_iter().flatten().map(row).collect();
    if !candidates.is_empty() {
        let headings = ["OUTCOME", "SERVICE", "ROUTE", "SOURCE-CIDR", "DEST-CIDR", "PRIORITY", "INTERFACE", "WHY"];
        out.push_str(&format!("\n{}", output::lines(&headings, &candidates)));
    }
    out
}

async fn delete(globals: &Globals, args: &RoutesDeleteArgs) -> Result<(), CliError> {
    let choice = RouteChoice::of(args)?;
    let asks = must_ask(globals)?;
    let session = CliSession::open(globals).await?;
    let (id, route) = choice.find(&session).await?;
    let service = session.doomed("/v1/services", &id).await?;
    if asks {
        let routes = routes_of(&session, &id).await?;
        let what = routes.iter().find(|r| r["id"] == route).map_or_else(|| format!("route {route}"), description);
        confirm(&format!("Delete {what} of service {}?", output::title(&service)), &[])?;
    }
    let answer = session.write(ApiCall::delete(format!("/v1/services/{id}/routes/{route}")).applied()).await?;
    session.tell_name(&service);
    session.print_deleted("Route", route, &answer)
}

fn description(route: &Value) -> String {
    let cidr = |key: &str| route[key].as_str().unwrap_or("any");
    format!("route {} ({} to {})", route["id"], cidr("source_cidr"), cidr("dest_cidr"))
}

#[cfg(test)]
mod tests {
    use super::*;

    // accepts: 002-32, 002-33, 002-34
    #[test]
    fn all_routes_are_listed_in_evaluation_order() {
        let service = json!({"id":"svc_01AAAAAAAAAAAAAAAAAAAAAAAA","target_peer_id":"peer_01AAAAAAAAAAAAAAAAAAAAAAAA"});
        let route = |id: u32, priority: u16, source: &str, dest: &str| {
            let route = json!({"id":id,"priority":priority,"source_cidr":source,"dest_cidr":dest});
            (compile(&service, &route), route)
        };
        let all = vec![
            (None, json!({"id":"odd"})),
            route(3, 100, "10.0.0.0/8", "192.168.0.0/16"),
            route(2, 100, "10.0.0.0/8", "192.168.100.0/24"),
            route(1, 200, "10.1.0.0/16", "192.168.100.0/24"),
        ];
        let ids: Vec<Value> = in_evaluation_order(all).iter().map(|r| r["id"].clone()).collect();
        assert_eq!(ids, [json!(1), json!(2), json!(3), json!("odd")]);
    }
}
