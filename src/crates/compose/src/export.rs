//! Exports the cluster's current state as a compose file. Applying the exported file changes nothing.

use super::{
    fields::Table,
    layout::format,
    live::{Live, LivePeer, LiveRoute, LiveService},
    model::Uplink,
    options::YIELDS,
    plan::{fields_of, new_route, one_or_all},
    sites::rule_warnings,
    steps::new_route_body,
    yaml::parse,
};
use arctic_core::model::{
    ApiAccess, CollectMap, Endpoint, NAME_MAX_CHARS, PeerId, Transport, check_peer_name, name_key,
};
use serde_json::{Value, json};
use std::{collections::BTreeMap, fmt::Write};

/// The comment that makes an editor validate the file against the schema from `arctic compose schema`.
pub const SCHEMA_LINE: &str = "# yaml-language-server: $schema=cluster.schema.json";

/// The characters that a name may contain, but that YAML allows only as escapes.
const NOT_IN_YAML: [char; 3] = ['\u{feff}', '\u{fffe}', '\u{ffff}'];

/// An exported compose file, with warnings about what it could not represent.
pub struct Export {
    pub text: String,
    pub warnings: Vec<String>,
}

/// Returns the peer ids recorded in a backup, keyed by peer name. Backups from older versions have none.
pub fn peer_ids(text: &str) -> BTreeMap<String, PeerId> {
    let read = |line: &str| {
        let (id, rest) = line.strip_prefix("# ")?.split_once(' ')?;
        let name = rest.strip_prefix("is ").map(str::to_owned).or_else(|| serde_json::from_str(rest).ok())?;
        Some((name, id.parse().ok()?))
    };
    text.lines().take_while(|line| line.starts_with('#')).filter_map(read).collect_map()
}

/// Exports the cluster's current state as a compose file. With `whole`, as for backups, it also includes what an
/// ordinary file cannot have: services without routes or an interface, and the peer ids. The ids are written as
/// comments, which every version ignores.
pub fn export(live: &Live, comments: &[String], whole: bool) -> Export {
    let mut warnings = Vec::new();
    let names = unique_names(live, &mut warnings);
    let mut text = String::new();
    for comment in comments {
        let _ = writeln!(text, "{comment}");
    }
    for (id, name) in names.iter().filter(|_| whole) {
        let _ = match name.contains(NOT_IN_YAML) {
            true => writeln!(text, "# {id} {}", json!(name)),
            false => writeln!(text, "# {id} is {name}"),
        };
    }
    let peers: Vec<Value> = live.peers.iter().map(|peer| peer_of(peer, &names, whole, &mut warnings)).collect();
    let mut services: Vec<Value> = Vec::new();
    let mut taken: Vec<String> = Vec::new();
    for service in &live.services {
        let targets: Vec<&String> = service.targets().filter_map(|target| names.get(&target)).collect();
        let (Some(source), false) = (names.get(&service.source), targets.is_empty()) else {
            warnings.push(format!(
                "service {} was not exported, because its source peer or all of its target peers have left \
                     the cluster",
                service.name
            ));
            continue;
        };
        if service.routes.is_empty() && !service.requires_interface && !whole {
            warnings.push(format!(
                "service {} was not exported, because it has neither routes nor an interface",
                service.name
            ));
            continue;
        }
        for target in service.targets().filter(|target| !names.contains_key(target)) {
            warnings.push(format!(
                "service {} was exported without its target peer {target}, which has left the cluster",
                service.name
            ));
        }
        let name = free_name(&service.name, &taken);
        if name != service.name {
            warnings.push(format!("two services are named {}, so one was exported as {name}", service.name));
        }
        taken.push(name_key(&name));
        services.push(service_of(service, [&name, source], &targets));
    }
    let mut file = json!({ "version": "v1", "peers": peers });
    if let Some(rules) = &live.policy {
        let rules = if whole { &live.rules_with_ids } else { rules };
        file["policy"] = rules.iter().map(|rule| escaped(rule)).collect();
    }
    if !services.is_empty() {
        file["services"] = json!(services);
    }
    // JSON is valid YAML, so write JSON and let the formatter turn it into the canonical layout.
    let _ = write!(text, "\n{file:#}");
    let text = NOT_IN_YAML.iter().fold(text, |text, c| text.replace(*c, &format!("\\u{:04X}", u32::from(*c))));
    let text = parse(&text).map_or(text, |document| format(&document));
    Export { text, warnings }
}

/// Escapes `${`, so that no part of an exported compose file is read back as a variable.
fn escaped(text: &str) -> String {
    text.replace("${", "$${")
}

fn unique_names(live: &Live, warnings: &mut Vec<String>) -> BTreeMap<PeerId, String> {
    let mut taken: Vec<String> = Vec::new();
    let mut names = BTreeMap::new();
    for peer in &live.peers {
        // A member chooses its own name, and a peer without one is shown by its id.
        let is_valid = check_peer_name(&peer.name).is_ok();
        let name = free_name(if is_valid { &peer.name } else { "unnamed" }, &taken);
        if !is_valid {
            warnings.push(format!("{} has no valid name, so it was exported as {name}", peer.id));
        } else if name != peer.name {
            let text = format!("two peers are named {}, so {} was exported as {name}", peer.name, peer.id);
            warnings.push(text);
        }
        taken.push(name_key(&name));
        names.insert(peer.id, name);
    }
    names
}

/// Returns `name`, with a number appended if the name is already taken.
fn free_name(name: &str, taken: &[String]) -> String {
    let numbered = (2..=taken.len() + 2).map(|n| {
        let room = NAME_MAX_CHARS - format!("-{n}").len();
        format!("{name:.room$}-{n}")
    });
    let mut all = std::iter::once(name.to_owned()).chain(numbered);
    all.find(|n| !taken.contains(&name_key(n))).unwrap_or_else(|| name.to_owned())
}

fn peer_of(peer: &LivePeer, names: &BTreeMap<PeerId, String>, whole: bool, warnings: &mut Vec<String>) -> Value {
    let name = names.get(&peer.id).unwrap_or(&peer.name);
    let mut endpoints = Vec::new();
    for endpoint in &peer.endpoints {
        match Endpoint::of_peer(&endpoint.to_string()) {
            Err(e) if !whole => warnings.push(format!("an endpoint of peer {name} was not exported: {e}")),
            _ => endpoints.push(endpoint),
        }
    }
    if endpoints.is_empty() {
        warnings.push(format!("peer {name} has no known endpoint; add one to the file"));
    }
    let mut value = json!({ "name": escaped(name), "endpoints": endpoints });
    if !peer.qos_enabled {
        value["qos_enabled"] = json!(false);
    }
    if peer.api_access == Some(ApiAccess::Internal) {
        value["api_access"] = json!(peer.api_access);
    }
    warnings.extend(rule_warnings(peer));
    let mut site = peer.site.clone();
    site.policy.iter_mut().flatten().for_each(|rule| *rule = escaped(rule));
    for (key, set) in json!(site).as_object().into_iter().flatten().filter(|(_, set)| !set.is_null()) {
        value[key] = set.clone();
    }
    peer.options.iter().for_each(|(key, set)| value[key] = set.clone());
    if !peer.uplinks.is_empty() {
        value["uplinks"] = peer.uplinks.iter().map(Uplink::exported).collect();
    }
    if peer.views.values().any(|v| v.name != peer.name) {
        warnings.push(format!(
            "some peers know {} under a different name; applying this file sets the same name on all of them",
            peer.name
        ));
    }
    let others = peer.views.iter().filter(|(viewer, _)| **viewer != peer.id);
    if others.into_iter().any(|(_, v)| v.qos_enabled != peer.qos_enabled) {
        warnings.push(format!(
            "the peers have different qos_enabled values for {}; applying this file sets the same value on all of them",
            peer.name
        ));
    }
    value
}

fn service_of(service: &LiveService, [name, source]: [&String; 2], targets: &[&String]) -> Value {
    let targets = one_or_all(targets.iter().map(|target| escaped(target)).collect());
    let mut value = json!({ "name": escaped(name), "source_peer": escaped(source), "target_peer": targets });
    if service.transport != Transport::default() {
        value["transport_type"] = json!(service.transport);
    }
    // A flag has the same key in the file as in the API.
    let flags = fields_of(&service.settings()).into_iter();
    let flags = flags.filter(|(key, is)| *is == true && Table::Service.field(key).is_some());
    flags.chain(service.options.clone()).for_each(|(key, is)| value[key] = is);
    if service.requires_interface {
        value["interface"] = json!({ "enabled": true });
        for (key, net) in [("ipv4", service.ipv4), ("ipv6", service.ipv6)] {
            if let Some(net) = net {
                value["interface"][key] = json!(net);
            }
        }
    }
    if service.bandwidth_limit_mbps > 0 {
        value["qos"] = json!({ "bandwidth_limit_mbps": service.bandwidth_limit_mbps });
    }
    if !service.routes.is_empty() {
        let listed = |route: &LiveRoute| {
            let mut body = new_route_body(&new_route(&route.as_listed()));
            // Write the default too, so that the file restores a route that has lost it in a downgrade.
            route.yields.into_iter().for_each(|yields| body[YIELDS] = json!(yields));
            body
        };
        value["routes"] = service.routes.iter().map(listed).collect();
    }
    value
}
