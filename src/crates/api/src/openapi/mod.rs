//! Generates the document for `GET /v1/openapi.json` from the API endpoint table and the types that it names.

mod schemas;

pub(super) use schemas::{added_peer, replaced_services, scrape_targets};

use super::endpoint::{Access, Content, Endpoint, of};
use arctic_api_types::responses::ErrorBody;
use arctic_cluster::license::EndpointGroup;
use arctic_core::model::{Code, VERSION};
use schemas::Schemas;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn document(endpoints: &[Endpoint]) -> Value {
    let mut schemas = Schemas::new();
    let mut paths: BTreeMap<&str, Map<String, Value>> = BTreeMap::new();
    for endpoint in endpoints {
        let method = endpoint.method.as_str().to_ascii_lowercase();
        paths.entry(endpoint.path).or_default().insert(method, described(endpoint, &mut schemas));
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Arctic agent",
            "version": VERSION,
            "description": "Every agent in a cluster serves this API. Later releases only add to v1, so existing clients \
                 keep working.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "paths": paths,
        "components": {
            "schemas": schemas.into_components(),
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT",
                          "description": "An access token from POST /v1/oauth/token."},
                "recovery": {"type": "apiKey", "in": "header", "name": "X-Arctic-Recovery",
                             "description": "The recovery token from the agent's host. It grants the admin scope for the \
                                  request that carries it."},
                "peer": {"type": "apiKey", "in": "header", "name": "X-Arctic-Signature",
                         "description": "A trusted peer's signature of the request."},
            },
        },
    })
}

fn described(endpoint: &Endpoint, schemas: &mut Schemas) -> Value {
    let mut described = json!({
        "operationId": endpoint.id,
        "tags": [endpoint.tag],
        "summary": endpoint.summary,
        "parameters": parameters(endpoint, schemas),
        "responses": responses(endpoint, schemas),
        "security": security(endpoint.access),
    });
    if let Access::Scoped(scope) | Access::ScopedOrForwarded(scope) = endpoint.access {
        described["description"] = json!(format!("Requires the scope {scope}."));
    }
    if let (Some(schema), Some(media)) = (endpoint.request, endpoint.media_type()) {
        described["requestBody"] =
            json!({"required": true, "content": {media: {"schema": schemas.of_request(schema)}}});
    }
    described
}

fn parameters(endpoint: &Endpoint, schemas: &mut Schemas) -> Vec<Value> {
    let segments = endpoint.path.split('/').filter_map(|s| s.strip_prefix('{')?.strip_suffix('}'));
    let mut parameters: Vec<Value> = segments
        .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "minLength": 1}}))
        .collect();
    parameters.extend(schemas.of_query(endpoint.query));
    let header = |name: &str, schema: Value, description: &str| json!({"name": name, "in": "header", "schema": schema, "description": description});
    if endpoint.is_versioned {
        let text = "The version that you expect the service or route to have now. The request fails with CONFLICT \
                 if the current version differs.";
        parameters.push(header("If-Match", json!({"type": "string", "pattern": "^(\"?[0-9]{1,18}\"?|\\*)$"}), text));
    }
    if endpoint.is_blocked_by_lock() {
        let text = "The token of the cluster lock. A write request must carry it while the lock is held.";
        parameters.push(header("X-Arctic-Lock", json!({"type": "string"}), text));
    }
    if endpoint.is_proxied() {
        let text = "The id of the peer that should serve the request. This agent proxies the request to that peer.";
        parameters.push(header("X-Arctic-Target-Peer", json!({"type": "string"}), text));
    }
    if endpoint.id == "listServices" {
        let text = "Send `return=representation` to get the routes of each service instead of only their count.";
        parameters.push(header("Prefer", json!({"type": "string"}), text));
    }
    if matches!(endpoint.id, "getPeer" | "runDoctor") {
        let text = "Send `probe` to have the peer, or for `doctor` the targets of the services, probed first. With `probe-others`, `doctor` probes the remaining peers. That takes up to 5 s.";
        parameters.push(header("Prefer", json!({"type": "string"}), text));
    }
    if endpoint.streams {
        parameters.push(header(
            "Last-Event-ID",
            json!({"type": "string"}),
            "The id of the last event or log line that the client received. The stream resumes after it.",
        ));
    }
    parameters
}

fn security(access: Access) -> Value {
    match access {
        Access::Public | Access::Login => json!([]),
        Access::PublicUnlessInternal => json!([{}, {"token": []}, {"recovery": []}]),
        Access::Peer => json!([{"peer": []}]),
        Access::Client | Access::Scoped(_) => json!([{"token": []}, {"recovery": []}]),
        Access::ScopedOrForwarded(_) | Access::WriterOrForwarded => {
            json!([{"token": []}, {"recovery": []}, {"peer": []}])
        }
    }
}

fn responses(endpoint: &Endpoint, schemas: &mut Schemas) -> Value {
    let mut responses = Map::new();
    for (status, content) in endpoint.answers {
        let mut response = json!({"description": description(*status)});
        match content {
            Content::Nothing => {}
            Content::Json(schema) => {
                response["content"] = json!({"application/json": {"schema": schemas.of_response(*schema)}});
            }
            Content::Text(media) => {
                let text = |media: &&str| ((*media).to_owned(), json!({"schema": {"type": "string"}}));
                response["content"] = media.iter().map(text).collect();
            }
        }
        responses.insert(status.to_string(), response);
    }
    let mut by_status: BTreeMap<u16, Vec<&str>> = BTreeMap::new();
    for code in codes(endpoint) {
        by_status.entry(code.http_status()).or_default().push(code.text());
    }
    for (status, codes) in by_status {
        let response = json!({
            "description": codes.join(", "),
            "content": {"application/json": {"schema": schemas.of_response(of::<ErrorBody>)}},
        });
        responses.entry(status.to_string()).or_insert(response);
    }
    Value::Object(responses)
}

fn description(status: u16) -> &'static str {
    match status {
        201 => "Created.",
        204 => "Success. The response has no body.",
        304 => "Not modified. The cached copy is still valid.",
        308 => "Permanent redirect to the URL in `Location`.",
        503 => "The agent is unhealthy or not ready.",
        _ => "Success.",
    }
}

/// Returns every error code that an API endpoint can respond with.
fn codes(endpoint: &Endpoint) -> BTreeSet<Code> {
    // Every endpoint rejects a wrong recovery token, one in plain HTTP where that is restricted, and an oversized body.
    let mut codes = BTreeSet::from([
        Code::Forbidden,
        Code::InvalidRequest,
        Code::PayloadTooLarge,
        Code::Unauthorized,
        Code::RateLimited,
        Code::Internal,
    ]);
    codes.extend(endpoint.codes);
    if endpoint.request.is_some() {
        codes.extend([Code::UnsupportedMediaType, Code::MissingField]);
    }
    if !matches!(endpoint.group, EndpointGroup::Probe | EndpointGroup::Dashboard) {
        codes.extend([Code::LicenseReadOnly, Code::LicenseSuspended]);
    }
    if !endpoint.before_bootstrap {
        codes.insert(Code::NotBootstrapped);
    }
    if endpoint.is_for_operators() {
        codes.extend([Code::TokenExpired, Code::ApiAccessInternal]);
    }
    if endpoint.is_proxied() {
        codes.extend([Code::NotFound, Code::Conflict, Code::PeerUnreachable, Code::TokenExpired]);
    }
    if endpoint.is_blocked_by_lock() {
        codes.extend([Code::ClusterLocked, Code::IdentityConflict]);
    }
    codes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::endpoints;

    #[test]
    fn every_endpoint_is_described() {
        let ids: BTreeSet<&str> = endpoints().iter().map(|e| e.id).collect();
        assert_eq!(ids.len(), endpoints().len(), "an operation id is used twice");
        for endpoint in endpoints() {
            let name = format!("{} {}", endpoint.method, endpoint.path);
            assert!(endpoint.summary.len() > 8 && endpoint.summary.ends_with('.'), "{name}");
            assert!(endpoint.answers.iter().any(|(status, _)| (100..400).contains(status)), "{name}");
            let takes = endpoint.query.names.contains(&"dry_run");
            assert_eq!(
                takes,
                (endpoint.is_write() && !endpoint.path.ends_with("/sync")) || endpoint.is_bootstrap(),
                "{name}"
            );
        }
    }

    /// Formats `value` as JSON after the prefix `start`, keeping each value on one line if it fits in 120 columns.
    fn laid_out(start: &str, value: &Value) -> String {
        let line = format!("{start}{value}");
        let indent = " ".repeat(start.len() - start.trim_start().len());
        let parts: Vec<String> = match value {
            _ if line.len() < 120 => return line,
            Value::Object(map) => map.iter().map(|(k, v)| laid_out(&format!("{indent}  {k:?}: "), v)).collect(),
            Value::Array(list) => list.iter().map(|v| laid_out(&format!("{indent}  "), v)).collect(),
            _ => return line,
        };
        let (open, close) = if value.is_object() { ('{', '}') } else { ('[', ']') };
        format!("{start}{open}\n{}\n{indent}{close}", parts.join(",\n"))
    }

    #[test]
    fn the_whole_document() {
        let document = laid_out("", &document(&endpoints()));
        insta::assert_snapshot!(document.replace(VERSION, "VERSION"));
    }

    #[test]
    fn every_reference_resolves_and_every_schema_is_used() {
        let document = document(&endpoints());
        let schemas = &document["components"]["schemas"];
        let document = document.to_string();
        let references: BTreeSet<&str> = document
            .split("#/components/schemas/")
            .skip(1)
            .map(|after| after.split('"').next().unwrap_or_default())
            .collect();
        let known: BTreeSet<&str> = schemas.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(references, known);
    }
}
