//! `arctic explain FIELD`: what a field of the API, the cluster file or the config file means.

use super::{
    args::Globals,
    errors::CliError,
    output::{Column, Noun, cell_plain},
    session::{output_of, print_list},
};
use crate::compose::Table;
use arctic_agent::api::{FlowView, PeerView, RouteView, ServiceView, TrafficView};
use serde_json::{Value, json};

const FIELD: Noun = Noun {
    keys: &["field", "of", "meaning"],
    columns: &[
        Column::new("FIELD", "field", cell_plain),
        Column::new("OF", "of", cell_plain),
        Column::new("MEANING", "meaning", cell_plain),
    ],
};

const LICENSE: &[(&str, &str)] = &[
    ("state", "active, warning, grace_period, read_only or suspended"),
    ("expires_at", "When the license ends; warnings begin before, restrictions after"),
    ("grace_ends_at", "From then on changes are refused"),
    ("read_only_ends_at", "From then on services stop"),
    ("days_left", "Whole days until it ends"),
    ("clock_suspect", "Whether the host's clock jumped ahead, so that time is counted otherwise"),
    ("nodes", "Peers in use and allowed"),
    ("services", "Services in use and allowed"),
    ("features", "What the license includes"),
];

/// The keys of `config set`, too.
pub const CONFIG: &[(&str, &str)] = &[
    ("current_cluster", "Cluster that commands go to"),
    ("default_peer", "Peer that is asked first; empty: the first one listed"),
    ("output_format", "table, json or yaml"),
    ("timeout", "Longest wait for an answer in seconds"),
    ("cache_ttl", "Seconds until completions are called stale"),
    ("backup_retention", "Backups of compose that are kept"),
    ("color", "Whether errors have colour on a terminal"),
];

/// Name, what it belongs to, meaning.
type Known = (&'static str, String, &'static str);

/// Every field that is known.
fn all() -> Vec<Known> {
    let api = [
        ("peer", PeerView::ABOUT),
        ("service", ServiceView::ABOUT),
        ("route", RouteView::ABOUT),
        ("traffic", TrafficView::ABOUT),
        ("flow", FlowView::ABOUT),
        ("license", LICENSE),
        ("config", CONFIG),
    ];
    let mut all: Vec<Known> = Vec::new();
    for (of, fields) in api {
        all.extend(fields.iter().map(|(name, about)| (*name, of.to_owned(), about.trim_start())));
    }
    for table in Table::ALL {
        let of = format!("compose {}", table.key());
        all.extend(table.fields().iter().map(|f| (f.name, of.clone(), f.about)));
    }
    all
}

/// `FIELD`, `OBJECT.FIELD`, or an object for all of its fields.
pub fn run(globals: &Globals, wanted: &str) -> Result<(), CliError> {
    let wanted = wanted.to_lowercase();
    let all = all();
    let fits = |(name, of, _): &&Known| match wanted.rsplit_once('.') {
        Some((object, field)) => *name == field && of.ends_with(object.trim_end_matches('s')),
        None => *name == wanted || *of == wanted || format!("{of}s") == wanted,
    };
    let found: Vec<Value> =
        all.iter().filter(fits).map(|(name, of, about)| json!({"field": name, "of": of, "meaning": about})).collect();
    if found.is_empty() {
        let error = CliError::not_found(format!("no field is called `{wanted}`"));
        let error = error.with_hint("arctic explain peer, service, route, license or config");
        return Err(error.with_near(&wanted, all.iter().map(|(name, _, _)| *name)));
    }
    let (view, log) = output_of(globals)?;
    print_list(&view, log, &FIELD, found, "")
}
