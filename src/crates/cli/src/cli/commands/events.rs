//! `arctic events` and `arctic audit` (api.md §8).

use crate::cli::{
    args::{AuditCommand, EventsArgs, Globals},
    client::{ApiRequest, Received, list_of, subscription::Subscription},
    errors::CliError,
    output::{self, Column, Noun, View, cell_plain, cell_time, named, or_else},
    session::CliSession,
};
use arctic_api_types::json::names;
use arctic_api_types::responses::{AuditEntry, AuditList, Event, key};

const AUDIT: Noun<Received<AuditEntry>> = Noun::of_response(&[
    Column::new("TIME", key!(AuditEntry.time), cell_time),
    Column::wide("ACTOR", key!(AuditEntry.actor), |entry, _, _| or_else(&entry.actor_name, &entry.actor)),
    Column::new("SOURCE", key!(AuditEntry.source), cell_plain),
    Column::new("VERB", key!(AuditEntry.verb), cell_plain),
    Column::wide("OBJECT", key!(AuditEntry.object), |entry, _, _| or_else(&entry.object_name, &entry.object)),
    Column::new("RESULT", key!(AuditEntry.result), cell_plain),
    Column::new("SUMMARY", key!(AuditEntry.summary), cell_summary),
    Column::wide("REQUEST", key!(AuditEntry.request_id), cell_plain),
]);

const EVENT: Noun<Received<Event>> = Noun::of_response(&[
    Column::new("AT", key!(Event.at), cell_time),
    Column::new("TYPE", key!(Event.r#type), cell_plain),
    Column::new("ABOUT", "about", cell_about),
    Column::wide("ID", key!(Event.id), cell_plain),
]);

/// An agent of release 0.7.0 sends no summary, so its actor and its object stand in for one.
fn cell_summary(entry: &Received<AuditEntry>, _: &'static str, _: &View) -> String {
    if !entry.summary.is_empty() {
        return output::plain(&entry.json[key!(AuditEntry.summary)]);
    }
    format!("{}: {}", or_else(&entry.actor_name, &entry.actor), or_else(&entry.object_name, &entry.object))
}

/// Formats the event's fields that have no column of their own. An id is omitted if the event also has the matching
/// name.
fn cell_about(event: &Received<Event>, _: &'static str, _: &View) -> String {
    let has = |name: &str| !output::plain(&event.json[name]).is_empty();
    let mut words = Vec::new();
    for (key, value) in event.json.as_object().into_iter().flatten() {
        let is_named = match key.as_str() {
            key if names::<Event>().contains(&key) => true,
            "peer_id" | "service_id" => has("name"),
            "client_id" => has("description"),
            key => key.strip_suffix("_id").is_some_and(|of| has(&format!("{of}_name"))),
        };
        if is_named || !has(key) {
            continue;
        }
        words.push(match key.as_str() {
            "lock" => {
                format!("lock={} by {}", output::plain(&value["purpose"]), named(value, "holder_name", "holder_peer"))
            }
            key => format!("{}={}", key.strip_suffix("_name").unwrap_or(key), output::plain(value)),
        });
    }
    words.join(" ")
}

pub(crate) async fn audit(globals: &Globals, command: &AuditCommand) -> Result<(), CliError> {
    let AuditCommand::List { limit } = command;
    let session = CliSession::open(globals).await?;
    let request = ApiRequest::get("/v1/audit").with_query(&[("limit", limit.to_string())]);
    let entries = list_of!(session.send(request).await?, AuditList.entries);
    session.print_list(&AUDIT, entries, "The audit log is empty.")
}

pub(crate) async fn events(globals: &Globals, args: &EventsArgs) -> Result<(), CliError> {
    let session = CliSession::open(globals).await?;
    let kind = args.kind.iter().map(|kind| ("type", arctic_core::model::plain_word(kind))).collect();
    let events = Subscription {
        path: "/v1/events",
        query: kind,
        what: "events",
        noun: &EVENT,
        at: key!(Event.at),
        since: args.since,
    };
    match args.follow {
        true => events.follow(&session).await,
        false => session.print_list(&EVENT, events.kept(&session).await?, "No stored events."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::Format;
    use crate::cli::client::ResponseBody;
    use serde_json::{Value, json};

    #[test]
    fn shows_objects_and_actors_by_name_instead_of_id() {
        let view = View {
            format: Format::Table,
            columns: vec![],
            headers: false,
            sort_by: None,
            filter: vec![],
            ages_from_ms: None,
            width: None,
        };
        let about = |event: Value| cell_about(&Received::read(&event).unwrap(), "about", &view);
        let service = json!({"id": "ab-1", "at": "", "type": "service.created", "service_id": "svc_1", "name": "video",
            "source_peer_id": "peer_1", "source_peer_name": "london", "target_peer_id": "peer_2",
            "target_peer_name": null, "version": 3});
        assert_eq!(about(service), "name=video source_peer=london target_peer_id=peer_2 version=3");
        let credential = json!({"client_id": "cli_1", "description": "monitoring", "issuer_peer_id": "peer_1",
            "issuer_peer_name": "london"});
        assert_eq!(about(credential), "description=monitoring issuer_peer=london");
        // An event that an earlier release stored has only ids.
        assert_eq!(
            about(json!({"client_id": "cli_1", "issuer_peer_id": "peer_1"})),
            "client_id=cli_1 issuer_peer_id=peer_1"
        );
        assert_eq!(
            about(json!({"peer_id": "peer_1", "name": "tokyo", "status": "healthy"})),
            "name=tokyo status=healthy"
        );
        let lock = json!({"lock": {"purpose": "compose apply", "holder_peer": "peer_1", "holder_name": "london"}});
        assert_eq!(about(lock), "lock=compose apply by london");
        let entry = json!({"actor": "cli_1", "actor_name": null, "object": "/v1/peers/peer_2", "object_name": "tokyo"});
        let entry = Received::read(&entry).unwrap();
        let shown = [1, 4, 6].map(|n| (AUDIT.columns[n].cell)(&entry, AUDIT.columns[n].key, &view));
        assert_eq!(shown, ["cli_1", "tokyo", "cli_1: tokyo"]);
    }
}
