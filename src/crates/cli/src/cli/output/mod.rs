//! Renders tables, records, JSON, YAML and CSV for stdout (cli.md §2). This file does no I/O.
//!
//! `amounts` formats bytes and rates, `inline` the state of inline traffic, `fit` wraps lines, `screen` draws full-screen views,
//! and `log` and `prompt` write to stderr.

pub(crate) mod amounts;
pub(crate) mod fit;
pub(crate) mod inline;
pub(crate) mod log;
pub(crate) mod prompt;
pub(crate) mod screen;

use super::{args::Format, client::Printable, errors::CliError};
use arctic_core::model::{OrderBy, same_name};
use comfy_table::{Table, presets};
use fit::fits;
use serde::Serialize;
use serde_json::{Value, json};
use std::{cmp::Ordering, collections::BTreeSet};

/// The minimum length, in characters, to which an id is shortened so that a table fits the terminal.
const SHORT_ID: usize = 12;

/// A function that formats one table cell from the row's object, the column's key and the output options.
pub(crate) type Cell<T> = fn(&T, &'static str, &View) -> String;

/// Describes how one table column is derived from an API object.
pub(crate) struct Column<T = Value> {
    pub heading: &'static str,
    /// The field's JSON key, which `--columns`, `--sort-by` and `--filter` accept in addition to the heading.
    pub key: &'static str,
    /// Whether the column is shown only with `-o wide` or when `--columns` names it.
    pub wide: bool,
    pub cell: Cell<T>,
}

impl<T> Clone for Column<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Column<T> {}

impl<T> Column<T> {
    pub(crate) const fn new(heading: &'static str, key: &'static str, cell: Cell<T>) -> Self {
        Self { heading, key, wide: false, cell }
    }
    pub(crate) const fn wide(heading: &'static str, key: &'static str, cell: Cell<T>) -> Self {
        Self { heading, key, wide: true, cell }
    }
}

/// The JSON keys and table columns with which the CLI displays one kind of object, such as a peer. `T` is an API
/// response type, or plain JSON for objects that the CLI builds itself.
pub(crate) struct Noun<T: 'static = Value> {
    /// The JSON keys of an object that the CLI builds itself, in display order. A response has those of its type.
    pub keys: &'static [&'static str],
    pub columns: &'static [Column<T>],
}

impl<T: Printable> Noun<T> {
    /// Describes a response of the API, whose keys come from its type.
    pub(crate) const fn of_response(columns: &'static [Column<T>]) -> Self {
        Self { keys: &[], columns }
    }

    /// Returns the object's JSON keys in display order. A key that an object lacks is shown as null.
    fn all_keys(&self) -> Vec<&'static str> {
        [self.keys, &T::keys()].concat()
    }
}

/// A display layout for any JSON object, which shows whatever keys the object has.
pub(crate) const OBJECT: Noun = Noun { keys: &[], columns: &[] };

/// The output options that the operator chose.
#[derive(Clone)]
pub(crate) struct View {
    pub format: Format,
    pub columns: Vec<String>,
    pub headers: bool,
    pub sort_by: Option<String>,
    pub filter: Vec<(String, String)>,
    /// The current Unix time in milliseconds if times are shown as ages, or `None` if they are shown as dates.
    pub ages_from_ms: Option<u64>,
    /// The terminal width in columns, if the output may be shortened and wrapped to fit it.
    pub width: Option<usize>,
}

impl View {
    /// Returns whether the format is machine-readable, in which case no other text may go to stdout.
    pub(crate) fn is_structured(&self) -> bool {
        !matches!(self.format, Format::Table | Format::Wide)
    }
}

/// Renders a list in the chosen format, including the trailing newline.
pub(crate) fn render_list<T: Printable>(noun: &Noun<T>, mut items: Vec<T>, view: &View) -> Result<String, CliError> {
    let keys = noun.all_keys();
    items.iter_mut().for_each(|item| fill_absent(item.json_mut(), &keys));
    let columns = choose_columns(noun, view)?;
    for (key, wanted) in &view.filter {
        let column = find_column(noun, key)?;
        let shown = |item: &T| (column.cell)(item, column.key, view);
        items.retain(|item| same_name(&shown(item), wanted) || plain(&item.json()[column.key]) == *wanted);
    }
    if let Some(key) = &view.sort_by {
        let column = find_column(noun, key)?;
        items.order_by(|a, b| compare(&a.json()[column.key], &b.json()[column.key]));
    }
    let objects = |items: Vec<T>| Value::Array(items.into_iter().map(|mut item| item.json_mut().take()).collect());
    match view.format {
        Format::Table | Format::Wide | Format::Dot | Format::Mermaid => Ok(table(&columns, &items, view)),
        Format::Csv => Ok(csv(&columns, &items, view)),
        Format::Json => Ok(pretty(&objects(items))),
        Format::Jsonl => Ok(items.iter().map(|item| format!("{}\n", item.json())).collect()),
        Format::Yaml => yaml(&objects(items)),
        Format::Name => {
            Ok(items.iter().map(|item| format!("{}\n", visible(&named(item.json(), "name", "id")))).collect())
        }
    }
}

/// Renders one object in the chosen format. The table format has one line per key.
pub(crate) fn render_one<T: Printable>(noun: &Noun<T>, mut item: T, view: &View) -> Result<String, CliError> {
    let keys = noun.all_keys();
    fill_absent(item.json_mut(), &keys);
    match view.format {
        Format::Table | Format::Wide | Format::Dot | Format::Mermaid => {
            Ok(fit::fit(&record(&keys, item.json(), view.width), view.width))
        }
        Format::Json => Ok(pretty(item.json())),
        Format::Yaml => yaml(item.json()),
        Format::Csv if noun.columns.is_empty() => Ok(csv_of_record(&keys, item.json(), view)),
        Format::Jsonl | Format::Name | Format::Csv => render_list(noun, vec![item], view),
    }
}

/// Aligns arbitrary rows under `headings`, for tables that do not list one kind of object.
pub(crate) fn lines(headings: &[&str], rows: &[Vec<String>]) -> String {
    let mut out = Table::new();
    out.load_style(presets::NOTHING);
    if !headings.is_empty() {
        out.set_header(headings.to_vec());
    }
    for row in rows {
        out.add_row(row.iter().map(|cell| visible(cell)).collect::<Vec<_>>());
    }
    let last = out.column_count().saturating_sub(1);
    for (i, column) in out.column_iter_mut().enumerate() {
        column.set_padding((0, if i == last { 0 } else { 2 }));
    }
    if headings.is_empty() && rows.is_empty() { String::new() } else { format!("{}\n", out.trim_fmt()) }
}

/// Aligns one label and value per line.
pub(crate) fn labelled<L: Into<String>>(rows: impl IntoIterator<Item = (L, String)>) -> String {
    lines(&[], &rows.into_iter().map(|(label, value)| vec![label.into(), value]).collect::<Vec<_>>())
}

fn table<T>(columns: &[Column<T>], items: &[T], view: &View) -> String {
    let headings: Vec<&str> = if view.headers { columns.iter().map(|c| c.heading).collect() } else { Vec::new() };
    let row = |item: &T| columns.iter().map(|c| (c.cell)(item, c.key, view)).collect();
    let mut rows: Vec<Vec<String>> = items.iter().map(row).collect();
    let text = lines(&headings, &rows);
    if fits(&text, view.width) {
        return text;
    }
    let has_ids = rows.iter().all(|row| is_id(&row[0]));
    (0..columns.len()).for_each(|column| shorten_ids(&mut rows, column));
    let text = lines(&headings, &rows);
    // Every command accepts a name in place of an id, so the ids give way next, unless two rows have the same name.
    let has_names = || BTreeSet::from_iter(rows.iter().map(|row| &row[1])).len() == rows.len();
    let can_omit_ids = || has_ids && view.columns.is_empty() && headings.get(1) == Some(&"NAME") && has_names();
    if fits(&text, view.width) || !can_omit_ids() {
        return fit::fit(&text, view.width);
    }
    rows.iter_mut().for_each(|row| drop(row.remove(0)));
    fit::fit(&lines(&headings[1..], &rows), view.width)
}

/// Shortens the ids in a column to prefixes that are still unique within it. Every command accepts such prefixes.
fn shorten_ids(rows: &mut [Vec<String>], column: usize) {
    let ids: BTreeSet<&str> = rows.iter().map(|row| row[column].as_str()).filter(|cell| is_id(cell)).collect();
    let neighbours = ids.iter().zip(ids.iter().skip(1));
    let common = neighbours.map(|(a, b)| a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count()).max();
    let length = (common.unwrap_or_default() + 1).max(SHORT_ID);
    for cell in rows.iter_mut().map(|row| &mut row[column]).filter(|cell| is_id(cell)) {
        cell.truncate(length);
    }
}

/// Returns whether `text` is a type prefix, such as `peer_`, followed by a ULID.
fn is_id(text: &str) -> bool {
    let ulid = |text: &str| text.len() == 26 && text.bytes().all(|b| b.is_ascii_digit() || b.is_ascii_uppercase());
    text.split_once('_').is_some_and(|(_, rest)| ulid(rest))
}

fn csv<T: Printable>(columns: &[Column<T>], items: &[T], view: &View) -> String {
    let mut out = String::new();
    if view.headers {
        out.push_str(&csv_line(columns.iter().map(|c| c.key.to_owned())));
    }
    for item in items {
        let field = |c: &Column<T>| item.json().get(c.key).map_or_else(|| (c.cell)(item, c.key, view), plain);
        out.push_str(&csv_line(columns.iter().map(|c| as_text(c.key, field(c)))));
    }
    out
}

fn csv_of_record(keys: &[&str], item: &Value, view: &View) -> String {
    let fields = ordered(keys, item);
    let mut out = String::new();
    if view.headers {
        out.push_str(&csv_line(fields.iter().map(|(k, _)| (*k).to_owned())));
    }
    out.push_str(&csv_line(fields.iter().map(|(key, value)| as_text(key, plain(value)))));
    out
}

/// Puts an apostrophe before a CSV field that a spreadsheet would take for a formula. Numbers stay as they are, and so do keys
/// and secrets, which nobody chooses and which scripts must get unchanged.
fn as_text(key: &str, field: String) -> String {
    let is_generated = ["key", "secret", "signature", "token"].iter().any(|word| key.ends_with(word));
    let is_number = serde_json::from_str::<serde_json::Number>(&field).is_ok();
    let is_formula = field.trim_start().starts_with(['=', '+', '-', '@']) && !is_number && !is_generated;
    if is_formula { format!("'{field}") } else { field }
}

/// Formats one CSV line according to RFC 4180, but with a Unix line ending.
fn csv_line(fields: impl Iterator<Item = String>) -> String {
    let quote = |f: String| {
        let f = without_terminal_codes(&f);
        if f.contains([',', '"', '\n', '\r']) { format!("\"{}\"", f.replace('"', "\"\"")) } else { f }
    };
    format!("{}\n", fields.map(quote).collect::<Vec<_>>().join(","))
}

/// Replaces control characters, except tabs and line endings. CSV is often printed to a terminal, which text from other
/// machines must not be able to control.
fn without_terminal_codes(field: &str) -> String {
    let steers = |c: char| c.is_control() && !matches!(c, '\t' | '\n');
    field.split("\r\n").map(|line| line.replace(steers, "\u{fffd}")).collect::<Vec<_>>().join("\r\n")
}

/// The order of the leading columns in a nested table, such as the routes or conditions in `services get`. Any other
/// columns follow these.
const NESTED_FIRST: [&str; 8] =
    ["id", "priority", "source_cidr", "dest_cidr", "reconciler", "status", "reason", "message"];
/// The columns that a nested table omits if it is too wide for the terminal.
const NESTED_OPTIONAL: [&str; 4] = ["at", "observed_version", "created_at", "version"];

fn record(keys: &[&str], item: &Value, width: Option<usize>) -> String {
    let (nested, flat): (Vec<_>, Vec<_>) = ordered(keys, item).into_iter().partition(|(_, v)| is_list_of_objects(v));
    let mut out = labelled(flat.into_iter().map(|(k, v)| (k, words(v))));
    for (key, value) in nested {
        let list = value.as_array().map(Vec::as_slice).unwrap_or_default();
        let mut columns: Vec<&str> = Vec::new();
        for name in list.iter().filter_map(Value::as_object).flat_map(|o| o.keys()) {
            if !columns.contains(&name.as_str()) {
                columns.push(name);
            }
        }
        columns.order_by_key(|c| NESTED_FIRST.iter().position(|first| first == c).unwrap_or(usize::MAX));
        let mut table = nested_table(&columns, list);
        if !fits(&table, width) {
            columns.retain(|column| !NESTED_OPTIONAL.contains(column));
            table = nested_table(&columns, list);
        }
        out.push_str(&format!("\n{key}\n{table}"));
    }
    out
}

fn nested_table(columns: &[&str], list: &[Value]) -> String {
    let headings: Vec<String> = columns.iter().map(|c| c.to_uppercase().replace('_', "-")).collect();
    let headings: Vec<&str> = headings.iter().map(String::as_str).collect();
    let rows: Vec<Vec<String>> = list.iter().map(|o| columns.iter().map(|c| words(&o[*c])).collect()).collect();
    lines(&headings, &rows).lines().map(|line| format!("  {line}\n")).collect()
}

fn is_list_of_objects(value: &Value) -> bool {
    value.as_array().is_some_and(|list| !list.is_empty() && list.iter().all(Value::is_object))
}

/// Returns an object's fields: the known `keys` in their display order, followed by the others by name.
fn ordered<'a>(keys: &[&'a str], item: &'a Value) -> Vec<(&'a str, &'a Value)> {
    let Some(object) = item.as_object() else { return Vec::new() };
    let known = keys.iter().filter_map(|k| object.get(*k).map(|v| (*k, v)));
    let others = object.iter().filter(|(k, _)| !keys.contains(&k.as_str())).map(|(k, v)| (k.as_str(), v));
    known.chain(others).collect()
}

fn fill_absent(item: &mut Value, keys: &[&str]) {
    if let Value::Object(object) = item {
        for key in keys {
            object.entry(*key).or_insert(Value::Null);
        }
    }
}

fn choose_columns<T: Printable>(noun: &Noun<T>, view: &View) -> Result<Vec<Column<T>>, CliError> {
    if view.columns.is_empty() {
        let wide = view.format == Format::Wide;
        return Ok(noun.columns.iter().filter(|c| wide || !c.wide).copied().collect());
    }
    view.columns.iter().map(|wanted| find_column(noun, wanted)).collect()
}

/// Finds a table column by its heading or JSON key. If `wanted` is a JSON key of the listed objects that has no
/// predefined column, returns a new column that shows the plain value.
fn find_column<T: Printable>(noun: &Noun<T>, wanted: &str) -> Result<Column<T>, CliError> {
    let wanted = wanted.trim();
    let heading = noun.columns.iter().find(|c| c.heading.eq_ignore_ascii_case(wanted) || c.key == wanted);
    let key = || noun.all_keys().into_iter().find(|k| *k == wanted).map(|key| Column::new(key, key, cell_plain));
    heading.copied().or_else(key).ok_or_else(|| {
        let known = noun.columns.iter().map(|c| c.heading).chain(noun.all_keys());
        let error = CliError::usage(format!("unknown column `{wanted}`")).with_near(wanted, known);
        if error.hint.is_some() {
            return error;
        }
        error.with_fact("columns", noun.columns.iter().map(|c| c.heading).collect::<Vec<_>>().join(", "))
    })
}

fn compare(a: &Value, b: &Value) -> Ordering {
    match (a.as_f64(), b.as_f64()) {
        (Some(a), Some(b)) => a.total_cmp(&b),
        _ => plain(a).cmp(&plain(b)),
    }
}

pub(crate) fn pretty(value: &Value) -> String {
    format!("{value:#}\n")
}

fn yaml(value: &Value) -> Result<String, CliError> {
    let failed = |e| CliError::internal(format!("cannot write YAML: {e}"));
    serde_saphyr::to_string(value).map_err(failed)
}

/// Formats a value for scripts, as in CSV: strings have no quotes, and null is an empty string.
pub(crate) fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(s) => s.clone(),
        Value::Array(list) if list.iter().all(|v| v.is_string() || v.is_number()) => {
            list.iter().map(plain).collect::<Vec<_>>().join(" ")
        }
        other => other.to_string(),
    }
}

/// Returns the object's value at the key given as `name`, or at the key given as `id` if the first is missing or empty.
pub(crate) fn named(of: &Value, name: &str, id: &str) -> String {
    Some(plain(&of[name])).filter(|name| !name.is_empty()).unwrap_or_else(|| plain(&of[id]))
}

/// Returns the text of an optional field, or an empty string.
pub(crate) fn or_empty(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or_default()
}

/// Returns `text`, or `fallback` if `text` is absent or empty.
pub(crate) fn or_else(text: &Option<String>, fallback: &str) -> String {
    text.as_deref().filter(|text| !text.is_empty()).unwrap_or(fallback).to_owned()
}

/// Formats a value for display. Null and empty values become "none", and booleans become "yes" or "no".
fn words(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(s) if s.is_empty() => "none".to_owned(),
        Value::Array(list) if list.is_empty() => "none".to_owned(),
        Value::Bool(b) => if *b { "yes" } else { "no" }.to_owned(),
        Value::Array(list) => list.iter().map(plain).collect::<Vec<_>>().join(", "),
        Value::Object(map) => map.iter().map(|(k, v)| format!("{k}={}", plain(v))).collect::<Vec<_>>().join(" "),
        other => plain(other),
    }
}

/// Replaces control characters, bidirectional overrides and zero-width characters with U+FFFD, so that text from other
/// machines cannot control the terminal or imitate another name. Zero-width joiners are kept, because some writing
/// systems and emoji need them.
pub(crate) fn visible(text: &str) -> String {
    text.chars()
        .map(|c| match c {
            '\u{200b}' | '\u{202a}'..='\u{202e}' | '\u{2060}' | '\u{2066}'..='\u{2069}' | '\u{feff}' => '\u{fffd}',
            c if c.is_control() => '\u{fffd}',
            c => c,
        })
        .collect()
}

pub(crate) fn cell_plain<T: Printable>(item: &T, key: &'static str, _: &View) -> String {
    words(&item.json()[key])
}

/// Formats a timestamp as an age on a terminal, and otherwise as the date that the API returned.
pub(crate) fn cell_time<T: Printable>(item: &T, key: &'static str, view: &View) -> String {
    let Some(text) = item.json()[key].as_str() else { return "never".to_owned() };
    let age = view
        .ages_from_ms
        .zip(arctic_core::model::UnixTime::parse_rfc3339(text).ok())
        .map(|(now, then)| age_text(now.saturating_sub(then.as_ms()) / 1000));
    age.unwrap_or_else(|| text.to_owned())
}

pub(crate) fn age_text(seconds: u64) -> String {
    match seconds {
        0 => "now".to_owned(),
        1..60 => format!("{seconds}s ago"),
        60..3600 => format!("{}m ago", seconds / 60),
        3600..86400 => format!("{}h ago", seconds / 3600),
        _ => format!("{}d ago", seconds / 86400),
    }
}

/// The table that reports deleted objects.
pub(crate) const DELETED: Noun = Noun {
    keys: &["id", "deleted"],
    columns: &[Column::new("ID", "id", cell_plain), Column::new("DELETED", "deleted", cell_plain)],
};

/// Builds the JSON result of a deletion, because the API's response has no body.
pub(crate) fn deleted_if(id: impl Serialize, deleted: bool) -> Value {
    json!({ "id": id, "deleted": deleted })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::client::ResponseBody;
    use crate::cli::errors::Exit;

    const NOUN: Noun = Noun {
        keys: &["id", "name", "n", "seen"],
        columns: &[
            Column::new("ID", "id", cell_plain),
            Column::new("NAME", "name", cell_plain),
            Column::wide("N", "n", cell_plain),
        ],
    };

    fn view(format: Format) -> View {
        View { format, columns: vec![], headers: true, sort_by: None, filter: vec![], ages_from_ms: None, width: None }
    }

    fn items() -> Vec<Value> {
        vec![json!({"id":"a","name":"x, \"y\"","n":10}), json!({"id":"bbbb","name":null,"n":9,"extra":[1]})]
    }

    #[test]
    fn separates_columns_by_two_spaces_without_borders_or_trailing_spaces() {
        let text = render_list(&NOUN, items(), &view(Format::Table)).unwrap();
        assert_eq!(text, "ID    NAME\na     x, \"y\"\nbbbb  none\n");
        let wide = View { headers: false, ..view(Format::Wide) };
        assert_eq!(render_list(&NOUN, items(), &wide).unwrap(), "a     x, \"y\"  10\nbbbb  none    9\n");
        assert_eq!(render_list(&NOUN, vec![], &view(Format::Table)).unwrap(), "ID  NAME\n");
    }

    #[test]
    fn tables_of_peers_and_services() {
        use crate::cli::commands::{peers::PEER, services::SERVICE};
        let peers = json!([
            { "id": "peer_1", "name": "london", "address": "10.0.0.1:8080", "status": "healthy", "is_local": true },
            { "id": "peer_2", "name": "tokyo", "address": "10.0.0.2:8080", "status": "healthy", "rtt_ms": 150.04,
              "reached_by": "relay oslo", "version": "v0.1.0", "services_at": ["tcp 10.0.0.2:8080"] },
        ]);
        let services = json!([
            { "id": "svc_1", "name": "video", "source_peer_name": "london", "target_peer_name": "tokyo", "state": "active",
              "transport_type": "tcp", "route_count": 2, "bandwidth_limit_mbps": 100 },
        ]);
        fn tables<T: Printable + ResponseBody>(noun: &Noun<T>, items: &Value) -> String {
            let read = || items.as_array().unwrap().iter().map(|item| T::read(item).unwrap()).collect();
            let shown = |format| render_list(noun, read(), &view(format)).unwrap();
            format!("{}\n{}", shown(Format::Table), shown(Format::Wide))
        }
        let tables = [tables(&PEER, &peers), tables(&SERVICE, &services)];
        insta::assert_snapshot!(tables.join("\n"));
    }

    #[test]
    fn a_nested_table_that_is_too_wide_omits_its_times_and_versions() {
        let condition = json!({"reason": "APPLIED", "message": "the TCP proxy carries this service",
            "at": "2027-01-02T07:34:50.342Z", "observed_version": 9});
        let item = json!({ "conditions": [condition] });
        let shown = |width| render_one(&OBJECT, item.clone(), &View { width, ..view(Format::Table) }).unwrap();
        assert_eq!(
            shown(Some(80)),
            "\nconditions\n  REASON   MESSAGE\n  APPLIED  the TCP proxy carries this service\n"
        );
        assert!([None, Some(100)].map(shown).iter().all(|text| text.ends_with("50.342Z  9\n")));
    }

    #[test]
    fn json_lists_are_bare_arrays_with_null_for_missing_keys_and_unknown_keys_kept() {
        let text = render_list(&NOUN, items(), &view(Format::Json)).unwrap();
        let back: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(back[0], json!({"id":"a","name":"x, \"y\"","n":10,"seen":null}));
        assert_eq!(back[1]["extra"], json!([1]));
        assert_eq!(render_list(&NOUN, vec![], &view(Format::Json)).unwrap(), "[]\n");
        assert_eq!(render_list(&NOUN, items(), &view(Format::Jsonl)).unwrap().lines().count(), 2);
        assert_eq!(render_list(&NOUN, items(), &view(Format::Name)).unwrap(), "x, \"y\"\nbbbb\n");
    }

    #[test]
    fn replaces_invisible_characters_in_names() {
        assert_eq!(visible("a\u{202e}b\u{200b}c\x1b"), "a\u{fffd}b\u{fffd}c\u{fffd}");
        assert_eq!(visible("👨\u{200d}👩"), "👨\u{200d}👩");
    }

    #[test]
    fn csv_quotes_only_when_needed_and_yaml_preserves_types() {
        let text = render_list(&NOUN, items(), &view(Format::Csv)).unwrap();
        assert_eq!(text, "id,name\na,\"x, \"\"y\"\"\"\nbbbb,\n");
        let text = render_list(&NOUN, items(), &view(Format::Yaml)).unwrap();
        let back: Value = serde_saphyr::from_str(&text).unwrap();
        assert_eq!((&back[0]["n"], &back[1]["name"]), (&json!(10), &Value::Null));
    }

    #[test]
    fn no_name_becomes_a_formula_in_csv() {
        let csv = |item| render_one(&OBJECT, item, &View { headers: false, ..view(Format::Csv) }).unwrap();
        for name in ["=1+1", "+1", "-a", "@SUM(A1)", " =1", "\t=1"] {
            assert_eq!(csv(json!({ "name": name })), format!("'{name}\n"));
            assert!(render_list(&NOUN, vec![json!({ "name": name })], &view(Format::Csv)).unwrap().contains(",'"));
        }
        assert_eq!(csv(json!({ "days_left": -3, "public_key": "+AbC" })), "-3,+AbC\n");
    }

    #[test]
    fn ids_give_way_to_names_in_a_narrow_terminal() {
        let row = |name| json!({ "id": "peer_01MA4X92M7Q6YVJ250YE89S6RK", "name": name });
        let narrow = |rows| render_list(&NOUN, rows, &View { width: Some(16), ..view(Format::Table) }).unwrap();
        assert_eq!(narrow(vec![row("london"), row("tokyo")]), "NAME\nlondon\ntokyo\n");
        assert!(narrow(vec![row("tokyo"), row("tokyo")]).starts_with("ID"));
    }

    #[test]
    fn sorts_lists_numerically_and_filters_them_by_value() {
        let sorted = View { sort_by: Some("n".to_owned()), columns: vec!["id".to_owned()], ..view(Format::Table) };
        assert_eq!(render_list(&NOUN, items(), &sorted).unwrap(), "ID\nbbbb\na\n");
        let kept = View { filter: vec![("N".to_owned(), "9".to_owned())], ..view(Format::Name) };
        assert_eq!(render_list(&NOUN, items(), &kept).unwrap(), "bbbb\n");
        let wrong = View { sort_by: Some("nam".to_owned()), ..view(Format::Table) };
        let error = render_list(&NOUN, items(), &wrong).unwrap_err();
        assert_eq!((error.exit, error.hint.as_deref()), (Exit::Usage, Some("did you mean NAME?")));
    }

    #[test]
    fn a_record_has_one_line_per_key_with_nested_lists_below() {
        let item = json!({"id":"a","name":"","n":[1,2],"routes":[{"id":6,"dest_cidr":null}]});
        let text = render_one(&NOUN, item, &view(Format::Table)).unwrap();
        assert_eq!(text, "id    a\nname  none\nn     1, 2\nseen  none\n\nroutes\n  ID  DEST-CIDR\n  6   none\n");
    }

    #[test]
    fn shortens_ids_to_unique_prefixes_if_the_table_is_too_wide() {
        let [a, b] = ["peer_01MA4X92M7Q6YVJ250YE89S6RK", "peer_01MA4X92M8Q6YVJ250YE89S6RK"];
        let rows = || vec![json!({ "id": a, "name": "tokyo" }), json!({ "id": b, "name": "peer_of_others" })];
        let at = |width| render_list(&NOUN, rows(), &View { width, ..view(Format::Table) }).unwrap();
        assert!(at(None).contains(a) && at(Some(80)).contains(a), "{}", at(Some(80)));
        let narrow = at(Some(40));
        assert!(narrow.contains("peer_01MA4X92M7 ") && narrow.contains("peer_01MA4X92M8 "), "{narrow}");
        assert!(narrow.contains("peer_of_others"), "{narrow}");
    }

    #[test]
    fn names_from_other_machines_cannot_control_the_terminal() {
        let text = render_list(&NOUN, vec![json!({"id":"a\u{1b}[2J\nb","name":"n"})], &view(Format::Table)).unwrap();
        assert_eq!(text.lines().count(), 2);
        assert!(!text.contains('\u{1b}'));
    }

    #[test]
    fn shows_times_as_ages_on_a_terminal_and_as_dates_elsewhere() {
        let item = json!({"t":"1970-01-01T00:01:00Z"});
        let at = |ms| View { ages_from_ms: ms, ..view(Format::Table) };
        assert_eq!(cell_time(&item, "t", &at(None)), "1970-01-01T00:01:00Z");
        assert_eq!(cell_time(&item, "t", &at(Some(65_000))), "5s ago");
        assert_eq!(cell_time(&item, "t", &at(Some(3_660_000))), "1h ago");
        assert_eq!(cell_time(&item, "u", &at(None)), "never");
    }

    #[test]
    fn csv_keeps_line_endings_and_tabs_but_replaces_escape_codes() {
        let item = json!({"id":"a\u{1b}[2J\u{9b}\u{7}\r","name":"b\r\nc\n\td"});
        let text = render_list(&NOUN, vec![item.clone()], &view(Format::Csv)).unwrap();
        assert_eq!(text, "id,name\na\u{fffd}[2J\u{fffd}\u{fffd}\u{fffd},\"b\r\nc\n\td\"\n");
        assert_eq!(render_one(&OBJECT, item, &view(Format::Csv)).unwrap(), text);
    }
}
