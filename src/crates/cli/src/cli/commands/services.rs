//! `arctic services …` (api.md §5).

use crate::cli::{
    args::{
        Globals, ServiceFields, ServicesCommand, ServicesCreateArgs, ServicesDeleteArgs, ServicesListArgs,
        ServicesUpdateArgs,
    },
    client::{ApiRequest, Received, list_of},
    errors::CliError,
    names::{check_name, service_line, sort_by_name},
    output::{
        self, Column, Noun, View,
        amounts::{counted, traffic_text},
        cell_plain, or_else,
        prompt::{confirm, must_ask},
    },
    session::{CliSession, print},
    values::cleared_or,
};
use arctic_api_types::responses::{Service, ServiceList, key};
use arctic_core::model::{InlineState, ServiceSettings, check_service_name, parse_host_cidr};
use serde_json::{Value, json};

pub(crate) const SERVICE: Noun<Received<Service>> = Noun::of_response(&[
    Column::new("ID", key!(Service.id), cell_plain),
    Column::new("NAME", key!(Service.name), cell_plain),
    Column::new("SOURCE", key!(Service.source_peer_name), |s, _, _| or_else(&s.source_peer_name, &s.source_peer_id)),
    Column::new("TARGET", key!(Service.target_peer_name), cell_target),
    Column::new("TRANSPORT", key!(Service.transport_type), cell_plain),
    Column::new("FLAGS", "flags", cell_flags),
    Column::new("STATE", key!(Service.state), cell_state),
    Column::wide("ROUTES", key!(Service.route_count), cell_plain),
    Column::wide("LIMIT", key!(Service.bandwidth_limit_mbps), cell_limit),
    Column::wide("INTERFACE", key!(Service.interface_name), cell_plain),
    Column::wide("SOURCE-ID", key!(Service.source_peer_id), cell_plain),
    Column::wide("TARGET-ID", key!(Service.target_peer_id), cell_plain),
]);

const LEGEND: &str = "Flags: I = own interface, T = fully transparent, Q = bandwidth limit, C = fail-closed, A = automatic, \
     R = realtime, B = background, O = fail-open, P = TCP as packets, E = answers early";

/// Lists all target peers of a service. If there are several, an asterisk marks the one in use.
fn cell_target(service: &Received<Service>, _: &'static str, _: &View) -> String {
    let star = |id: &String| if service.current_target_peer_id.as_ref() == Some(id) { "*" } else { "" };
    let mut text = or_else(&service.target_peer_name, &service.target_peer_id);
    if !service.fallback_peer_ids.is_empty() {
        text += star(&service.target_peer_id);
    }
    for (i, id) in service.fallback_peer_ids.iter().enumerate() {
        let name = service.fallback_peer_names.as_ref().and_then(|names| names.get(i)?.as_ref());
        text += &format!(", {}{}", name.unwrap_or(id), star(id));
    }
    text
}

/// A service between inline servers is active only while their traffic is carried.
fn cell_state(service: &Received<Service>, key: &'static str, view: &View) -> String {
    match &service.inline {
        _ if service.paused == Some(true) => "paused".to_owned(),
        Some(traffic) if !traffic.is(InlineState::Carried) => traffic.state.clone(),
        _ => cell_plain(service, key, view),
    }
}

fn flags(service: &Service) -> String {
    let all = [
        (service.requires_interface, 'I'),
        (service.fully_transparent, 'T'),
        (service.bandwidth_limit_mbps > 0, 'Q'),
        (service.fail_closed, 'C'),
        (service.fail_open == Some(true), 'O'),
        (service.tcp_as_packets == Some(true), 'P'),
        (service.answer_early == Some(true), 'E'),
        (service.automatic == Some(true), 'A'),
        (service.class.as_deref() == Some("realtime"), 'R'),
        (service.class.as_deref() == Some("background"), 'B'),
    ];
    all.into_iter().filter(|(set, _)| *set).map(|(_, letter)| letter).collect()
}

fn cell_flags(service: &Received<Service>, _: &'static str, _: &View) -> String {
    let flags = flags(service);
    if flags.is_empty() { "none".to_owned() } else { flags }
}

fn cell_limit(service: &Received<Service>, _: &'static str, _: &View) -> String {
    match service.bandwidth_limit_mbps {
        0 => "unlimited".to_owned(),
        mbps => format!("{mbps}Mbit"),
    }
}

pub(crate) async fn run(globals: &Globals, command: &ServicesCommand) -> Result<(), CliError> {
    match command {
        ServicesCommand::List(args) => list(&CliSession::open(globals).await?, args).await,
        ServicesCommand::Get { service } => get(&CliSession::open(globals).await?, service).await,
        ServicesCommand::Create(args) => create(globals, args).await,
        ServicesCommand::Update(args) => update(globals, args).await,
        ServicesCommand::Pause { service } => super::pause::service(globals, service, true).await,
        ServicesCommand::Resume { service } => super::pause::service(globals, service, false).await,
        ServicesCommand::Delete(args) => delete(globals, args).await,
    }
}

async fn list(session: &CliSession, args: &ServicesListArgs) -> Result<(), CliError> {
    let mut services = list_of!(session.send(ApiRequest::get("/v1/services")).await?, ServiceList.services);
    // Filter here instead of relying on a query parameter, because scripts delete the services that this list prints.
    if let Some(peer) = &args.source_peer {
        let id = session.peer_id("peer", peer).await?;
        services.retain(|s| s.source_peer_id == id);
    }
    if let Some(peer) = &args.target_peer {
        let id = session.peer_id("peer", peer).await?;
        services.retain(|s| s.target_peer_id == id);
    }
    if let Some(wanted) = args.requires_interface.given() {
        services.retain(|s| s.requires_interface == wanted);
    }
    sort_by_name(&mut services);
    let legend = services.iter().any(|s| !flags(s).is_empty()) && !session.view.is_structured();
    let has_star = services.iter().any(|s| s.current_target_peer_id.is_some()) && !session.view.is_structured();
    session.print_list(
        &SERVICE,
        services,
        "No services to list. Create one with: arctic services create --target-peer PEER",
    )?;
    if legend {
        session.log.hint(LEGEND);
    }
    if has_star {
        session.log.hint("* marks the target peer in use");
    }
    Ok(())
}

async fn get(session: &CliSession, service: &str) -> Result<(), CliError> {
    let id = session.service_id(service).await?;
    print_service(session, session.send(ApiRequest::get(format!("/v1/services/{id}"))).await?)
}

fn print_service(session: &CliSession, mut service: Received<Service>) -> Result<(), CliError> {
    if let Some(shown) = service.json.get_mut(key!(Service.traffic)).filter(|_| !session.view.is_structured()) {
        let unknown = || "known only to the source and target peers".to_owned();
        *shown = json!(service.body.traffic.as_ref().map_or_else(unknown, traffic_text));
    }
    if !session.view.is_structured() {
        output::inline::put_into_words(&mut service.json, service.body.inline.as_ref());
    }
    session.print_one(&SERVICE, service)
}

async fn create(globals: &Globals, args: &ServicesCreateArgs) -> Result<(), CliError> {
    let Some(target) = &args.target_peer else {
        return Err(CliError::missing("--target-peer").with_hint("arctic peers list"));
    };
    let mut body = json!(settings_of(&args.fields)?);
    let session = CliSession::open(globals).await?;
    let target = session.peer_id_for_write("target peer", target).await?;
    body["target_peer_id"] = json!(target);
    add_fallbacks(&session, &args.fields, &mut body).await?;
    if let Some(source) = &args.source_peer {
        let source = session.peer_id_for_write("source peer", source).await?;
        body["source_peer_id"] = json!(source);
    }
    let service: Received<Service> = session.write(ApiRequest::post("/v1/services", &body).applied()).await?;
    let Service { id, name, .. } = &service.body;
    if session.view.is_structured() {
        session.print_one(&SERVICE, service.clone())?;
        return session.writing.check(&service.json);
    }
    print(&format!("{id}\n"));
    if !session.writing.dry_run {
        session.log.hint(&format!(
            "Service {name} created. Unless it has an interface, it carries no traffic until you add a route:"
        ));
        session.log.hint(&format!("  arctic routes add --service {id} --dest-cidr CIDR"));
    }
    session.writing.check(&service.json)
}

async fn update(globals: &Globals, args: &ServicesUpdateArgs) -> Result<(), CliError> {
    let settings = settings_of(&args.fields)?;
    if settings == ServiceSettings::default() && args.fields.fallbacks.is_empty() {
        let error = CliError::usage("nothing to update: pass at least one option to change");
        return Err(error.with_hint("arctic services update --help"));
    }
    let session = CliSession::open(globals).await?;
    let id = session.service_id(&args.service).await?;
    let mut body = json!(settings);
    add_fallbacks(&session, &args.fields, &mut body).await?;
    let request = ApiRequest::put(format!("/v1/services/{id}"), &body).applied();
    let service: Received<Service> = session.write(request).await?;
    print_service(&session, service.clone())?;
    session.writing.check(&service.json)
}

/// Adds the fallback targets from `--or` to the request body. `--or ""` alone clears them.
async fn add_fallbacks(session: &CliSession, args: &ServiceFields, body: &mut Value) -> Result<(), CliError> {
    let mut ids = Vec::new();
    for peer in args.fallbacks.iter().filter(|peer| !peer.is_empty()) {
        ids.push(session.peer_id_for_write("target peer", peer).await?);
    }
    if !args.fallbacks.is_empty() {
        body["fallback_peer_ids"] = json!(ids);
    }
    Ok(())
}

/// Builds the settings for a request that creates or updates a service from the command-line flags. Source and target
/// peers are not included. Settings without a flag are left out, so the agent uses the default or keeps the current
/// value.
pub(crate) fn settings_of(args: &ServiceFields) -> Result<ServiceSettings, CliError> {
    if let Some(name) = &args.name {
        check_name(name, check_service_name)?;
    }
    let address = |given: &Option<String>, v4| cleared_or(given.as_deref(), |text| parse_host_cidr(text, v4));
    Ok(ServiceSettings {
        name: args.name.clone(),
        fallback_peer_ids: None,
        transport_type: args.transport,
        requires_interface: args.requires_interface.given(),
        desired_ipv4_cidr: address(&args.desired_ipv4, true)?,
        desired_ipv6_cidr: address(&args.desired_ipv6, false)?,
        bandwidth_limit_mbps: args.bandwidth_limit,
        fully_transparent: args.fully_transparent.given(),
        fail_closed: args.fail_closed.given(),
        avoid_metered: args.avoid_metered.given(),
        class: args.class.given(),
        fail_open: args.fail_open.given(),
        tcp_as_packets: args.tcp_as_packets.given(),
        answer_early: args.answer_early.given(),
    })
}

async fn delete(globals: &Globals, args: &ServicesDeleteArgs) -> Result<(), CliError> {
    let asks = must_ask(globals)?;
    let session = CliSession::open(globals).await?;
    let to_delete = to_delete(&session, args).await?;
    if asks && !to_delete.is_empty() {
        let removals: Vec<String> = to_delete.iter().map(service_line).collect();
        confirm(&format!("Delete {}?", counted(to_delete.len(), "service")), &removals)?;
    }
    let (mut done, mut failures, mut waiting) = (Vec::new(), Vec::new(), Ok(()));
    for service in &to_delete {
        let id = &service.id;
        match session.write::<Value>(ApiRequest::delete(format!("/v1/services/{id}")).applied()).await {
            Ok(response) => {
                waiting = waiting.and(session.writing.check(&response));
                session.print_name(service);
                match (session.view.is_structured(), session.writing.dry_run) {
                    (true, dry_run) => done.push(output::deleted_if(id, !dry_run)),
                    (false, true) => print(&format!("Service {id} would be deleted\n")),
                    (false, false) => print(&format!("Service {id} deleted\n")),
                }
            }
            Err(e) => failures.push(e.with_fact("service", id)),
        }
    }
    if session.view.is_structured() && (failures.is_empty() || !done.is_empty()) {
        session.print_list(&output::DELETED, done, "")?;
    }
    partial_failure(to_delete.len(), failures)?;
    waiting
}

async fn to_delete(session: &CliSession, args: &ServicesDeleteArgs) -> Result<Vec<Service>, CliError> {
    if let (true, Some(peer)) = (args.all, &args.target_peer) {
        let peer = session.peer_id_for_write("target peer", peer).await?;
        let mut services = session.services().await?;
        // An automatic service follows the offers, and cannot be deleted.
        services.retain(|s| s.target_peer_id == peer && s.automatic != Some(true));
        if services.is_empty() {
            session.log.hint("No service that can be deleted has this peer as its primary target.");
        }
        return Ok(services);
    }
    let mut services: Vec<Service> = Vec::new();
    for service in &args.services {
        let id = session.service_id(service).await?;
        if !services.iter().any(|s| s.id == id) {
            services.push(session.service_to_delete(&id).await?);
        }
    }
    Ok(services)
}

/// Combines the results of deleting several services. Returns the first error if all failed, and a partial failure
/// (exit 6) if only some did.
fn partial_failure(wanted: usize, mut failures: Vec<CliError>) -> Result<(), CliError> {
    let failed = failures.len();
    match failed {
        0 => Ok(()),
        _ if failed == wanted => Err(failures.swap_remove(0)),
        _ => {
            let text = format!("{failed} of {wanted} services were not deleted");
            let mut error = CliError::partial_failure(text);
            for e in failures {
                let id = e.facts.last().map(|(_, id)| id.clone()).unwrap_or_default();
                error = error.with_fact(&id, e.text);
            }
            Err(error)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;
    use crate::cli::errors::Exit;

    #[test]
    fn flags_have_a_letter_for_each_setting() {
        let service = json!({"requires_interface":true,"fully_transparent":true,"bandwidth_limit_mbps":5});
        assert_eq!(flags(&Service::read(&service).unwrap()), "ITQ");
        assert_eq!(flags(&Service::read(&json!({"automatic":true})).unwrap()), "A");
        assert_eq!(flags(&Service::default()), "");
    }

    #[test]
    fn reports_a_partial_failure_unless_every_deletion_failed() {
        let failure = |id: &str| CliError::not_found("service not found").with_fact("service", id);
        assert!(partial_failure(2, vec![]).is_ok());
        assert_eq!(partial_failure(2, vec![failure("a")]).unwrap_err().exit, Exit::Degraded);
        assert_eq!(partial_failure(1, vec![failure("a")]).unwrap_err().exit, Exit::General);
    }
}
