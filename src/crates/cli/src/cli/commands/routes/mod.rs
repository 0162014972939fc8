//! `arctic routes …` (api.md §6).

mod choice;
mod via;

use crate::cli::{
    args::{Format, Globals, RoutesAddArgs, RoutesCommand, RoutesDeleteArgs, RoutesExplainArgs, RoutesUpdateArgs},
    client::{ApiRequest, Received, given_options, list_of},
    errors::CliError,
    names::Named,
    output::{
        self, Column, Noun, cell_plain, or_else,
        prompt::{confirm, must_ask},
    },
    session::CliSession,
    values::{cleared_or, network, parsed},
};
use arctic_api_types::responses::{AddedRoutes, Candidate, Explanation, Route, RouteList, Service, key};
use arctic_core::{
    model::{CollectMap, Family, OrderBy, Ports, RouteSettings, parse_route_cidr, shell_word},
    routing::{CompiledRoute, sort_routes},
};
use choice::RouteChoice;
use serde_json::{Value, json};
use via::ViaService;

/// The JSON key under which the CLI adds the service's id to each route when it lists the routes of all services.
const SERVICE_ID: &str = "service_id";
/// The JSON key under which the CLI adds the service's name to each route when it lists the routes of all services.
const SERVICE_NAME: &str = "service_name";
/// The JSON key with which the CLI marks the routes of a paused service.
const PAUSED: &str = key!(Service.paused);

/// The columns of a route table. The fifth and the sixth describe the route's service.
const COLUMNS: [Column<Received<Route>>; 7] = [
    Column::new("ID", key!(Route.id), cell_plain),
    Column::new("PRIORITY", key!(Route.priority), cell_plain),
    Column::new("SOURCE-CIDR", key!(Route.source_cidr), |route, _, _| or_else(&route.source_cidr, "any")),
    Column::new("DEST-CIDR", key!(Route.dest_cidr), |route, _, _| {
        let class = route.class.as_ref().map(|class| format!(" class {class}"));
        let direct = if route.direct == Some(true) { " direct" } else { "" };
        let paused = if route.json[PAUSED] == true { " paused" } else { "" };
        with_ports(or_else(&route.dest_cidr, "any"), &route.ports) + &class.unwrap_or_default() + direct + paused
    }),
    Column::new("SERVICE", SERVICE_NAME, cell_plain),
    Column::wide("SERVICE-ID", SERVICE_ID, cell_plain),
    Column::wide("YIELDS", key!(Route.yields), |route, _, _| {
        route.yields.map_or("-", |yields| if yields { "yes" } else { "no" }).to_owned()
    }),
];
/// The table of routes from several services.
const ROUTE_OF_SERVICE: Noun<Received<Route>> = Noun::of_response(&COLUMNS);
const ROUTE: Noun<Received<Route>> = Noun::of_response(&[COLUMNS[0], COLUMNS[1], COLUMNS[2], COLUMNS[3], COLUMNS[6]]);

/// The request timeout that leaves the agent its 10 s for checking a new route.
const CHECK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(12);

const HINT: &str = "No routes. Add one with: arctic routes add --service SERVICE --dest-cidr CIDR";

fn with_ports(dest: String, ports: &Option<String>) -> String {
    ports.iter().fold(dest, |dest, ports| format!("{dest} ports {ports}"))
}

pub(crate) async fn run(globals: &Globals, command: &RoutesCommand) -> Result<(), CliError> {
    match command {
        RoutesCommand::List { service: Some(service) } => list(CliSession::open(globals).await?, service).await,
        RoutesCommand::List { service: None } => list_all(CliSession::open(globals).await?).await,
        RoutesCommand::Add(args) => add(globals, args).await,
        RoutesCommand::Update(args) => update(globals, args).await,
        RoutesCommand::Explain(args) => explain(&CliSession::open(globals).await?, args).await,
        RoutesCommand::Delete(args) => delete(globals, args).await,
    }
}

/// Fetches the routes of a service, which the agent returns in evaluation order.
async fn routes_of(session: &CliSession, service_id: &str) -> Result<Vec<Received<Route>>, CliError> {
    Ok(list_of!(session.send(ApiRequest::get(format!("/v1/services/{service_id}/routes"))).await?, RouteList.routes))
}

async fn list(session: CliSession, service: &str) -> Result<(), CliError> {
    let id = session.service_id(service).await?;
    let mut routes = routes_of(&session, &id).await?;
    let service: Service = session.send(ApiRequest::get(format!("/v1/services/{id}"))).await?;
    routes.iter_mut().for_each(|route| note_pause(route, &service));
    print_routes(session, &ROUTE, routes)
}

/// Marks a route of a paused service, unless it is a direct route, which stays in force.
fn note_pause(route: &mut Received<Route>, service: &Service) {
    if service.paused == Some(true) && route.direct != Some(true) {
        route.json[PAUSED] = json!(true);
    }
}

/// Prints a list of routes. A table has the column `YIELDS` if it holds a route for everything.
fn print_routes(
    mut session: CliSession,
    noun: &Noun<Received<Route>>,
    routes: Vec<Received<Route>>,
) -> Result<(), CliError> {
    let view = &mut session.view;
    if view.format == Format::Table && view.columns.is_empty() && routes.iter().any(|route| route.yields.is_some()) {
        let shown = noun.columns.iter().filter(|column| !column.wide || column.key == key!(Route.yields));
        view.columns = shown.map(|column| column.key.to_owned()).collect();
    }
    session.print_list(noun, routes, HINT)
}

async fn list_all(session: CliSession) -> Result<(), CliError> {
    let mut all = Vec::new();
    for service in session.services_with_routes().await? {
        for mut route in service.clone().into_list(key!(Service.routes), |service| service.routes.unwrap_or_default()) {
            route.json[SERVICE_ID] = json!(service.id);
            route.json[SERVICE_NAME] = json!(service.name);
            note_pause(&mut route, &service);
            let rank = compile(&service, &route);
            all.push((rank, route));
        }
    }
    print_routes(session, &ROUTE_OF_SERVICE, in_evaluation_order(all))
}

fn compile(service: &Service, route: &Route) -> Option<CompiledRoute> {
    Some(CompiledRoute {
        service: service.id.parse().ok()?,
        target: service.target_peer_id.parse().ok()?,
        route: Some(route.id),
        interface: service.interface_name.clone().filter(|_| service.requires_interface),
        source: parsed(&route.source_cidr),
        dest: parsed(&route.dest_cidr),
        ports: parsed(&route.ports).unwrap_or_default(),
        priority: route.priority,
        automatic: service.automatic.unwrap_or(false),
    })
}

/// Sorts routes into evaluation order. Routes that this version cannot parse come last, in their original order.
fn in_evaluation_order(mut routes: Vec<(Option<CompiledRoute>, Received<Route>)>) -> Vec<Received<Route>> {
    let mut order: Vec<CompiledRoute> = routes.iter().filter_map(|(rank, _)| rank.clone()).collect();
    sort_routes(&mut order);
    let places = order.iter().enumerate().map(|(place, r)| ((r.service, r.route), place)).collect_map();
    let place = |rank: &Option<CompiledRoute>| rank.as_ref().map_or(usize::MAX, |r| places[&(r.service, r.route)]);
    routes.order_by_key(|(rank, _)| place(rank));
    routes.into_iter().map(|(_, route)| route).collect()
}

async fn add(globals: &Globals, args: &RoutesAddArgs) -> Result<(), CliError> {
    if let Some(peer) = &args.via {
        return add_via(globals, args, peer).await;
    }
    if args.service.is_none() && args.direct.given() == Some(true) {
        let (route, session) = (new_route(args)?, CliSession::open(globals).await?);
        return add_to(&session, &via::for_direct_route(&session).await?, &route, args).await;
    }
    let Some(service) = &args.service else {
        return Err(CliError::missing("--service")
            .with_hint("choose a service from `arctic services list`, or pass --via PEER instead"));
    };
    let route = new_route(args)?;
    let session = CliSession::open(globals).await?;
    let id = session.service_id(service).await?;
    add_to(&session, &id, &route, args).await
}

async fn add_via(globals: &Globals, args: &RoutesAddArgs, peer: &str) -> Result<(), CliError> {
    let route = new_route(args)?;
    via::check(&route)?;
    let session = CliSession::open(globals).await?;
    let ViaService { id, name, is_new } = via::find_or_create(&session, peer, args.tcp_as_packets).await?;
    if id.is_empty() {
        let text = format!("Service {name} would be created with this route");
        return session.print_result(
            &text,
            json!({ key!(AddedRoutes.route_ids): [], key!(AddedRoutes.count): 1, SERVICE_NAME: name }),
        );
    }
    if is_new {
        session.log.hint(&format!("Service {name} created."));
    }
    let added = match add_to(&session, &id, &route, args).await {
        Err(error) if is_new => Err(via::withdraw(&session, &id, error).await),
        added => added,
    };
    if added.is_ok()
        && !is_for_everything(args)
        && [args.direct.given(), args.fail_open.given(), args.answer_early.given(), args.yields.given()] == [None; 4]
    {
        let (peer, name) = (shell_word(peer), shell_word(&name));
        let networks = [("--source-cidr", &route.source_cidr), ("--dest-cidr", &route.dest_cidr)];
        let networks = networks.map(|(flag, cidr)| cidr.flatten().map(|c| format!(" {flag} {c}")).unwrap_or_default());
        session.log.hint("This is equivalent to:");
        if is_new {
            let packets = if args.tcp_as_packets { " --tcp-as-packets" } else { "" };
            session.log.hint(&format!(
                "  arctic services create --target-peer {peer} --name {name} --transport auto{packets}"
            ));
        }
        let ports = route.ports.as_ref().map(|ports| format!(" --ports {ports}")).unwrap_or_default();
        let class = args.class.class.as_ref().map(|class| format!(" --class {class}")).unwrap_or_default();
        let is_default = args.priority == arctic_core::model::default_priority();
        let priority = if is_default { String::new() } else { format!(" --priority {}", args.priority) };
        session.log.hint(&format!("  arctic routes add --service {name}{}{ports}{priority}{class}", networks.concat()));
    }
    added
}

async fn add_to(session: &CliSession, id: &str, route: &RouteSettings, args: &RoutesAddArgs) -> Result<(), CliError> {
    let (mut routes, priority) = (vec![route.clone()], args.priority);
    if is_for_everything(args) && route.source_cidr.is_none() {
        routes.push(RouteSettings { dest_cidr: Some(Some(Family::V6.everything())), ..route.clone() });
    }
    let has_time_to_check = session.client.timeout >= CHECK_TIMEOUT;
    if !has_time_to_check {
        session.log.hint("The timeout is too short to probe the firewalls. Try the route with `arctic test`.");
    }
    let request = |routes: &[RouteSettings]| {
        let request = ApiRequest::post(format!("/v1/services/{id}/routes"), &json!({ "routes": routes })).applied();
        if has_time_to_check { request.probing() } else { request }
    };
    let mut added = session.write::<Received<AddedRoutes>>(request(&routes)).await;
    if routes.len() > 1 && added.as_ref().is_err_and(|e| e.code == "ALREADY_EXISTS") {
        let existing = routes_of(session, id).await?;
        routes.retain(|new| !existing.iter().any(|old| is_same_route(old, new)));
        if routes.len() == 1 {
            session.log.hint("The route for one address family exists already, and stays unchanged.");
            added = session.write(request(&routes)).await;
        }
    }
    let failed = |e: CliError| if e.code == "NOT_FOUND" { e.with_text("service not found") } else { e };
    let response = added.map_err(failed)?;
    session.log.warn_all(response.warnings.iter().flatten());
    let options = given_options(json!({
        key!(Service.fail_open): args.fail_open.given(),
        key!(Service.answer_early): args.answer_early.given(),
    }));
    if args.fail_open.given().is_none() {
        response.notes.iter().flatten().for_each(|note| session.log.hint(note));
    }
    if options != json!({}) && !session.writing.dry_run {
        let request = ApiRequest::put(format!("/v1/services/{id}"), &options).applied();
        let failed = |e: CliError| e.with_fact("done", "the route was added");
        session.write::<Service>(request).await.map_err(failed)?;
    }
    let route_id = Vec::from_iter(response.route_ids.iter().map(u32::to_string)).join(",");
    let text = match session.writing.dry_run {
        true => format!("Route would be added: Priority={priority}"),
        false => format!("Route added successfully: ID={route_id}, Priority={priority}"),
    };
    session.print_result(&text, response.json.clone())?;
    session.writing.check(&response.json)
}

/// Returns whether two routes match the same packets and send them the same way.
fn is_same_route(old: &Route, new: &RouteSettings) -> bool {
    new.source_cidr.flatten() == parsed(&old.source_cidr)
        && new.dest_cidr.flatten() == parsed(&old.dest_cidr)
        && new.ports.clone().unwrap_or_default() == parsed::<Ports>(&old.ports).unwrap_or_default()
        && new.direct.unwrap_or(false) == old.direct.unwrap_or(false)
}

fn is_for_everything(args: &RoutesAddArgs) -> bool {
    args.network.as_deref().is_some_and(is_default)
}

fn is_default(word: &str) -> bool {
    word.eq_ignore_ascii_case("default")
}

pub(crate) fn new_route(args: &RoutesAddArgs) -> Result<RouteSettings, CliError> {
    let cidr = |given: &Option<String>| given.as_deref().map(|text| network(text, parse_route_cidr)).transpose();
    let dest = args.network.clone().or_else(|| args.dest_cidr.clone());
    let source = cidr(&args.source_cidr)?;
    let everything = source.map_or(Family::V4, |net| Family::of(net.addr())).everything();
    let dest = if is_for_everything(args) { Some(everything) } else { cidr(&dest)? };
    if source.or(dest).is_none() {
        return Err(CliError::missing("--source-cidr or --dest-cidr"));
    }
    Ok(RouteSettings {
        source_cidr: source.map(Some),
        dest_cidr: dest.map(Some),
        ports: args.ports.clone(),
        priority: Some(args.priority),
        class: args.class.given(),
        direct: args.direct.given(),
        yields: args.yields.given(),
    })
}

async fn update(globals: &Globals, args: &RoutesUpdateArgs) -> Result<(), CliError> {
    let service = args.service.as_deref().ok_or_else(|| CliError::missing("--service"))?;
    let route = args
        .route
        .ok_or_else(|| CliError::missing("--route").with_hint(format!("arctic routes list --service {service}")))?;
    let settings = RouteSettings {
        source_cidr: cleared_or(args.source_cidr.as_deref(), parse_route_cidr)?,
        dest_cidr: cleared_or(args.dest_cidr.as_deref(), parse_route_cidr)?,
        ports: args.ports.clone(),
        priority: args.priority,
        class: args.class.given(),
        direct: args.direct.given(),
        yields: args.yields.given(),
    };
    if settings == RouteSettings::default() {
        return Err(CliError::missing("--source-cidr, --dest-cidr or --priority"));
    }
    let session = CliSession::open(globals).await?;
    let id = session.service_id(service).await?;
    let request = ApiRequest::put(format!("/v1/services/{id}/routes/{route}"), &json!(settings)).applied();
    let response: Received<Route> = session.write(request).await?;
    session.print_one(&ROUTE, response.clone())?;
    session.writing.check(&response.json)
}

/// The JSON keys shown in the table of candidate routes of `routes explain`.
const CANDIDATE: [&str; 8] = [
    key!(Candidate.outcome),
    key!(Candidate.service_name),
    key!(Candidate.route_id),
    key!(Candidate.source_cidr),
    key!(Candidate.dest_cidr),
    key!(Candidate.priority),
    key!(Candidate.interface),
    key!(Candidate.message),
];

async fn explain(session: &CliSession, args: &RoutesExplainArgs) -> Result<(), CliError> {
    let src = args.src.ok_or_else(|| CliError::missing("--src"))?;
    let dst = args.dst.ok_or_else(|| CliError::missing("--dst"))?;
    let proto = args.proto.parse::<u8>().map_or_else(|_| json!(args.proto.to_lowercase()), Value::from);
    let body =
        given_options(json!({ "src": src, "dst": dst, "proto": proto, "dport": args.dport, "iface": args.iface }));
    let response: Received<Explanation> = session.send(ApiRequest::post("/v1/routes/explain", &body)).await?;
    session.print_result(&explain_text(&response, session.view.width.is_some()), response.json)
}

fn explain_text(response: &Received<Explanation>, is_at_terminal: bool) -> String {
    let labels = [
        ("Result", key!(Explanation.result)),
        ("Reason", key!(Explanation.message)),
        ("Service", key!(Explanation.service_name)),
        ("Route", key!(Explanation.route_id)),
        ("Target", key!(Explanation.target_peer_name)),
        ("Engine", key!(Explanation.plane)),
        ("Transport", key!(Explanation.transport)),
        ("Mark", key!(Explanation.mark)),
        ("Limit (Mbit/s)", key!(Explanation.limit_mbps)),
        ("If not carried", key!(Explanation.fallback)),
    ];
    let given = labels.iter().filter(|(_, key)| !response.json[*key].is_null());
    let given = given.map(|(label, key)| (*label, output::plain(&response.json[*key])));
    let decisions = response.policy_decisions.iter().map(|decision| ("Policy", decision.clone()));
    let inline = response.inline.iter().flat_map(|traffic| {
        let fix = traffic.fix.clone().map(|fix| ("Fix", fix));
        [("Inline", output::inline::state_text(traffic))].into_iter().chain(fix)
    });
    let mut out = output::labelled(given.chain(inline).chain(decisions));
    let row = |c: &Candidate| {
        let json = json!(c);
        let cell = |key| Some(output::plain(&json[key])).filter(|t| !t.is_empty()).unwrap_or("any".to_owned());
        CANDIDATE
            .map(|key| if key == key!(Candidate.dest_cidr) { with_ports(cell(key), &c.ports) } else { cell(key) })
            .to_vec()
    };
    let candidates: Vec<Vec<String>> = response.candidates.iter().map(row).collect();
    if !candidates.is_empty() {
        let headings = ["OUTCOME", "SERVICE", "ROUTE", "SOURCE-CIDR", "DEST-CIDR", "PRIORITY", "INTERFACE", "REASON"];
        let table = if is_at_terminal {
            with_reasons_below(&headings, &candidates)
        } else {
            output::lines(&headings, &candidates)
        };
        out.push_str(&format!("\n{table}"));
    }
    out
}

/// Aligns the candidates with each reason on a line of its own, and without the interfaces unless a route has one.
fn with_reasons_below(headings: &[&str; 8], candidates: &[Vec<String>]) -> String {
    let shown = if candidates.iter().all(|row| row[6] == "any") { 6 } else { 7 };
    let table = output::lines(&headings[..shown], &Vec::from_iter(candidates.iter().map(|row| row[..shown].to_vec())));
    let reasons = candidates.iter().map(|row| format!("  {}\n", output::visible(&row[7])));
    table
        .lines()
        .zip([String::new()].into_iter().chain(reasons))
        .map(|(row, reason)| format!("{row}\n{reason}"))
        .collect()
}

async fn delete(globals: &Globals, args: &RoutesDeleteArgs) -> Result<(), CliError> {
    if args.network.as_deref().is_some_and(is_default) {
        return delete_default(globals, args).await;
    }
    let (choice, asks) = (RouteChoice::of(args)?, must_ask(globals)?);
    let session = CliSession::open(globals).await?;
    let (route, response) = delete_one(&session, &choice, asks).await?;
    session.print_deleted("Route", route, &response)
}

/// Deletes the default route of each address family that has one. Structured output is a list only if it deletes two.
async fn delete_default(globals: &Globals, args: &RoutesDeleteArgs) -> Result<(), CliError> {
    let of = |family: Family| RoutesDeleteArgs { network: Some(family.everything().to_string()), ..args.clone() };
    let (v4, v6) = (of(Family::V4), of(Family::V6));
    let (choices, asks) = ([RouteChoice::of(&v4)?, RouteChoice::of(&v6)?], must_ask(globals)?);
    let session = CliSession::open(globals).await?;
    let (mut deleted, mut missing, mut outcome) = (vec![], None, Ok(()));
    for choice in &choices {
        match delete_one(&session, choice, asks).await {
            Ok((route, response)) => {
                deleted.push(output::deleted_if(route, !session.writing.dry_run));
                outcome = outcome.and(match session.view.is_structured() {
                    true => session.writing.check(&response),
                    false => session.print_deleted("Route", route, &response),
                });
            }
            Err(e) if e.code == "NOT_FOUND" => missing = missing.or(Some(e)),
            Err(e) => {
                outcome = Err(e);
                break;
            }
        }
    }
    if deleted.is_empty() {
        return outcome.and(missing.map_or(Ok(()), Err));
    }
    match &deleted[..] {
        _ if !session.view.is_structured() => {}
        [only] => session.print_result("", only.clone())?,
        _ => session.print_list(&output::DELETED, deleted, "")?,
    }
    outcome
}

/// Deletes one route, and returns its id and the agent's response.
async fn delete_one(session: &CliSession, choice: &RouteChoice<'_>, asks: bool) -> Result<(u32, Value), CliError> {
    let (id, route) = choice.find(session).await?;
    let service = session.service_to_delete(&id).await?;
    if asks {
        let routes = routes_of(session, &id).await?;
        let what =
            routes.iter().find(|r| r.id == route).map_or_else(|| format!("route {route}"), |route| description(route));
        confirm(&format!("Delete {what} of service {}?", service.title()), &[])?;
    }
    let response: Value =
        session.write(ApiRequest::delete(format!("/v1/services/{id}/routes/{route}")).applied()).await?;
    session.print_name(&service);
    Ok((route, response))
}

fn description(route: &Route) -> String {
    format!("route {} ({} to {})", route.id, or_else(&route.source_cidr, "any"), or_else(&route.dest_cidr, "any"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;

    // accepts: 002-32, 002-33, 002-34
    #[test]
    fn lists_all_routes_in_evaluation_order() {
        let service = json!({"id":"svc_01AAAAAAAAAAAAAAAAAAAAAAAA","target_peer_id":"peer_01AAAAAAAAAAAAAAAAAAAAAAAA"});
        let service = Service::read(&service).unwrap();
        let route = |id: u32, priority: u16, source: &str, dest: &str| {
            let route = json!({"id":id,"priority":priority,"source_cidr":source,"dest_cidr":dest});
            let route = Received::<Route>::read(&route).unwrap();
            (compile(&service, &route), route)
        };
        let all = vec![
            (None, Route { id: 9, ..Route::default() }.into()),
            route(3, 100, "10.0.0.0/8", "192.168.0.0/16"),
            route(2, 100, "10.0.0.0/8", "192.168.100.0/24"),
            route(1, 200, "10.1.0.0/16", "192.168.100.0/24"),
        ];
        let ids: Vec<u32> = in_evaluation_order(all).iter().map(|r| r.id).collect();
        assert_eq!(ids, [1, 2, 3, 9]);
    }
}
