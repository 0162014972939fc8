//! `GET /v1/events` (api.md §8), which streams the agent's events as server-sent events.

use crate::{
    answer::{ApiResult, clip, invalid},
    listener::{self, Feed},
    request::Request,
};
use arctic_api_types::{queries, requests::suggestion, responses};
use arctic_core::model::Refused;
use arctic_node::{EVENT_TYPES, Event, Node, Numbered};
use serde_json::Value;
use tokio::sync::watch;

/// Parses a comma-separated list of event types or patterns such as `peer.*`.
fn read_patterns(text: &str) -> Result<Vec<String>, Refused> {
    let patterns: Vec<String> = text.split(',').map(|pattern| pattern.trim().to_owned()).collect();
    match patterns.iter().find(|pattern| !EVENT_TYPES.iter().any(|kind| matches(pattern, kind))) {
        Some(unknown) => {
            let refused = invalid(format!("parameter `type`: no event type matches `{}`", clip(unknown)));
            Err(suggestion(refused, unknown, EVENT_TYPES))
        }
        None => Ok(patterns),
    }
}

fn matches(pattern: &str, kind: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => kind.starts_with(prefix) && (prefix.is_empty() || prefix.ends_with('.')),
        None => pattern == kind,
    }
}

struct Events {
    node: Node,
    /// The event type patterns that the client wants. An empty list means all events.
    wanted: Vec<String>,
}

impl Feed for Events {
    fn newest(&self) -> watch::Receiver<u64> {
        self.node.events().newest()
    }
    fn after(&self, number: u64) -> Vec<(u64, Option<String>)> {
        let is_wanted = |kind: &str| self.wanted.is_empty() || self.wanted.iter().any(|pattern| matches(pattern, kind));
        let events = self.node.events().after(number).into_iter();
        events.map(|event| (event.number, is_wanted(&event.entry.kind).then(|| frame(&event)))).collect()
    }
    fn place_of(&self, start: &str, number: u64) -> Option<u64> {
        self.node.events().place_of(start, number)
    }
    fn lost(&self) -> &'static str {
        "event: events.lost\ndata: {\"type\":\"events.lost\"}\n\n"
    }
}

pub(crate) async fn listen(r: Request) -> ApiResult {
    let queries::Events { r#type, since } = r.query.read()?;
    let wanted = r#type.as_deref().map(read_patterns).transpose()?.unwrap_or_default();
    listener::listen(&r, since.as_deref(), Events { node: r.node().clone(), wanted })
}

fn frame(event: &Numbered<Event>) -> String {
    let view = responses::Event { id: event.id(), at: event.entry.at.to_string(), r#type: event.entry.kind.clone() };
    let mut fields = event.data();
    if let Value::Object(common) = serde_json::json!(view) {
        fields.extend(common);
    }
    format!("id: {}\nevent: {}\ndata: {}\n\n", view.id, view.r#type, Value::Object(fields))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_events_by_exact_type_or_prefix() {
        for (text, kind, taken) in [
            ("peer.*", "peer.added", true),
            ("peer.*", "service.created", false),
            ("*", "service.created", true),
            ("service.created,peer.*", "peer.removed", true),
            ("peer.added", "peer.removed", false),
        ] {
            let wanted = read_patterns(text).unwrap();
            assert_eq!(wanted.iter().any(|p| matches(p, kind)), taken, "{text} {kind}");
        }
        for bad in ["", "peer", "peer.", "pee*", "peer.gone", "peer.*,x", "**"] {
            assert!(read_patterns(bad).is_err(), "{bad}");
        }
        let typo = read_patterns("peer.aded").unwrap_err();
        assert!(typo.text.contains("did you mean `peer.added`"), "{}", typo.text);
    }
}
