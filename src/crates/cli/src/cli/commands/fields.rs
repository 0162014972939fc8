//! `arctic explain FIELD`: describes a field of the API, the compose file or the config file.

use crate::cli::{
    args::Globals,
    errors::CliError,
    output::{Column, Noun, cell_plain},
    session::{output_of, print_list},
};
use arctic_api_types::{
    responses::{Flow, Peer, Route, Service, Traffic},
    schema::descriptions,
};
use arctic_compose::Table;
use arctic_core::model::OrderBy;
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
    ("state", "The license state: active, warning, grace_period, read_only or suspended"),
    (
        "expires_at",
        "When the license expires. Warnings start before this time, and restrictions start only when the grace \
         period ends",
    ),
    ("grace_ends_at", "When the grace period ends and the agent starts to reject changes"),
    ("read_only_ends_at", "When the read-only period ends and services stop carrying traffic"),
    ("days_left", "The number of whole days until the license expires"),
    (
        "clock_suspect",
        "Whether the host's clock jumped ahead, so that the agent does not rely on it for the license state",
    ),
    ("nodes", "The number of peers in the cluster, and the most that the license allows"),
    ("services", "The number of services in the cluster, and the most that the license allows"),
    ("features", "The features that the license enables"),
];

/// The keys of the config file that `config set` accepts, with their descriptions.
pub(crate) const CONFIG: &[(&str, &str)] = &[
    ("current_cluster", "The cluster that commands act on by default"),
    ("default_peer", "The peer that the CLI contacts first. If empty, the first listed peer is used"),
    ("output_format", "The default output format: table, json or yaml"),
    ("timeout", "How long the CLI waits for a response, in seconds"),
    ("cache_ttl", "How many seconds the shell completion cache stays fresh"),
    ("backup_retention", "How many compose backups are kept"),
    ("color", "Whether errors are colored on a terminal"),
];

/// A field's name, the kind of object that it belongs to, and its description.
type Known = (&'static str, String, String);

/// Returns every field that `arctic explain` can describe.
fn all() -> Vec<Known> {
    // The options that a service shares with its routes come last.
    let mut service = descriptions::<Service>();
    service.order_by_key(|(name, _)| matches!(*name, "class" | "fail_open" | "direct"));
    let owned =
        |fields: &[(&'static str, &str)]| fields.iter().map(|(name, about)| (*name, (*about).to_owned())).collect();
    let api = [
        ("peer", descriptions::<Peer>()),
        ("service", service),
        ("route", descriptions::<Route>()),
        ("traffic", descriptions::<Traffic>()),
        ("flow", descriptions::<Flow>()),
        ("license", owned(LICENSE)),
        ("config", owned(CONFIG)),
    ];
    let mut all: Vec<Known> = Vec::new();
    for (of, fields) in api {
        all.extend(fields.into_iter().map(|(name, about)| (name, of.to_owned(), about)));
    }
    for table in Table::ALL {
        let of = format!("compose {}", table.key());
        all.extend(table.fields().iter().map(|f| (f.name, of.clone(), f.about.to_owned())));
    }
    all
}

/// Prints the fields that match `wanted`, which is `FIELD`, `OBJECT.FIELD`, or `OBJECT` for all fields of that object.
pub(crate) fn run(globals: &Globals, wanted: &str) -> Result<(), CliError> {
    let wanted = wanted.to_lowercase();
    let all = all();
    let fits = |(name, of, _): &&Known| match wanted.rsplit_once('.') {
        Some((object, field)) => *name == field && of.ends_with(object.trim_end_matches('s')),
        None => *name == wanted || *of == wanted || format!("{of}s") == wanted,
    };
    let found: Vec<Value> =
        all.iter().filter(fits).map(|(name, of, about)| json!({"field": name, "of": of, "meaning": about})).collect();
    if found.is_empty() {
        let error = CliError::not_found(format!("unknown field `{wanted}`"));
        let error =
            error.with_hint("to list fields, run `arctic explain` with peer, service, route, license or config");
        return Err(error.with_near(&wanted, all.iter().map(|(name, _, _)| *name)));
    }
    let (view, log) = output_of(globals)?;
    print_list(&view, log, &FIELD, found, "")
}
