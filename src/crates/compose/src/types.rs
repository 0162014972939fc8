//! Reads typed values from YAML nodes, resolving merge keys, aliases and variables.

use super::{
    diagnostic::{Diagnostic, TextSpan},
    fields::Table,
    read::{Reader, Rules},
    yaml::{Collection, Content, Entry, Node, Scalar},
};
use arctic_core::model::{nearest, parse_whole, whole_number};
use std::collections::BTreeMap;

/// A value with its position in the compose file.
pub(super) struct At<T> {
    pub(super) value: T,
    pub(super) place: TextSpan,
}

/// The fields of one YAML map, keyed by name.
pub(super) struct Row<'n> {
    pub(super) place: TextSpan,
    pub(super) fields: BTreeMap<&'static str, &'n Entry>,
}

impl Row<'_> {
    pub(super) fn key_place(&self, name: &str) -> TextSpan {
        self.fields.get(name).and_then(|e| e.key.as_ref()).map_or(self.place, |key| key.place)
    }
}

impl Reader<'_> {
    /// Reads a node as a map with the fields of `table`. A key without a value, such as one whose content is commented
    /// out, counts as an empty map.
    pub(super) fn row<'n>(&mut self, node: &'n Node, table: Table) -> Option<Row<'n>> {
        self.count(node)?;
        let mut row = Row { place: node.place, fields: BTreeMap::new() };
        match &node.resolved().content {
            Content::Map(map) => {
                row.place = map.entries.first().and_then(|e| e.key.as_ref()).map_or(node.place, |key| key.place);
                self.take_fields(&mut row, map, table);
            }
            Content::Scalar(scalar) if is_nothing(scalar) => {}
            _ => {
                self.error(node.place, format!("{} must be a map of keys and values", table.words()));
                return None;
            }
        }
        for field in table.fields().iter().filter(|f| f.required && !row.fields.contains_key(f.name)) {
            self.error(row.place, format!("{} must have the key `{}`", table.words(), field.name));
        }
        Some(row)
    }

    /// Copies the fields of the YAML map `map` into `row`, followed by the fields that `map` inherits through the merge
    /// key `<<`. A field that `row` already has is not overwritten.
    fn take_fields<'n>(&mut self, row: &mut Row<'n>, map: &'n Collection, table: Table) {
        let (merges, own): (Vec<&Entry>, Vec<&Entry>) = map.entries.iter().partition(|e| e.key_text() == "<<");
        for entry in own {
            match table.field(entry.key_text()) {
                Some(field) => drop(row.fields.entry(field.name).or_insert(entry)),
                // Top-level `x-` keys are allowed, so that a file has a place to define anchors.
                None if table == Table::Root && entry.key_text().starts_with("x-") => {}
                None => self.unknown_key(entry, table),
            }
        }
        for entry in merges {
            self.merge(row, &entry.value, table);
        }
    }

    /// Applies a YAML merge key, `<<: *anchor` or `<<: [*one, *other]`. In a list, the first map that has a field wins.
    fn merge<'n>(&mut self, row: &mut Row<'n>, base: &'n Node, table: Table) {
        if self.count(base).is_none() {
            return;
        }
        match &base.resolved().content {
            Content::Map(map) => self.take_fields(row, map, table),
            Content::List(list) => list.entries.iter().for_each(|e| self.merge(row, &e.value, table)),
            _ => self.error(base.place, "the value of << must be an alias of a map, or a list of such aliases"),
        }
    }

    fn unknown_key(&mut self, entry: &Entry, table: Table) {
        let Some(key) = &entry.key else { return };
        let known: Vec<&str> = table.fields().iter().map(|f| f.name).collect();
        let near = nearest(&key.scalar.text, known.iter().copied()).map(|near| format!("did you mean {near}?"));
        let suggestion = near.unwrap_or_else(|| format!("valid keys: {}", known.join(", ")));
        let text = format!("unknown key `{}` in {}", key.scalar.text, table.words());
        self.found.push(Diagnostic::error(key.place, text).suggest(Some(suggestion)));
    }

    fn count(&mut self, node: &Node) -> Option<()> {
        if self.nodes_left == 1 {
            self.error(node.place, "the file has too many values after expanding its aliases");
        }
        self.nodes_left = self.nodes_left.saturating_sub(1);
        (self.nodes_left > 0).then_some(())
    }

    pub(super) fn items<'n>(&mut self, row: &Row<'n>, field: &'static str) -> Vec<&'n Node> {
        let Some(entry) = row.fields.get(field) else { return Vec::new() };
        match &entry.value.resolved().content {
            Content::List(list) => list.entries.iter().map(|e| &e.value).collect(),
            Content::Scalar(scalar) if is_nothing(scalar) => Vec::new(),
            _ => {
                self.error(entry.value.place, format!("{field} must be a list"));
                Vec::new()
            }
        }
    }

    pub(super) fn text(&mut self, row: &Row<'_>, field: &'static str) -> Option<At<String>> {
        let entry = row.fields.get(field)?;
        self.scalar_text(&entry.value, field)
    }

    /// Reads a field that is either one string or a list of strings.
    pub(super) fn texts(&mut self, row: &Row<'_>, field: &'static str) -> Vec<At<String>> {
        let Some(entry) = row.fields.get(field) else { return Vec::new() };
        let Content::List(list) = &entry.value.resolved().content else {
            return self.scalar_text(&entry.value, field).into_iter().collect();
        };
        if list.entries.is_empty() {
            self.error(entry.value.place, format!("{field} must not be empty"));
        }
        list.entries.iter().filter_map(|item| self.scalar_text(&item.value, field)).collect()
    }

    /// Reads a string and substitutes each `${NAME}` in it. A plain scalar that YAML would read as another type must be
    /// quoted.
    pub(super) fn scalar_text(&mut self, node: &Node, what: &str) -> Option<At<String>> {
        self.count(node)?;
        let Content::Scalar(scalar) = &node.resolved().content else {
            self.error(node.place, format!("{what} must be a string"));
            return None;
        };
        if scalar.plain && is_no_text(&scalar.text) {
            let fix = match (what, scalar.text.as_str()) {
                ("version", _) => Some("use `version: v1`".to_owned()),
                (_, "" | "~" | "null") => None,
                (_, text) => Some(format!("write it in quotes: \"{text}\"")),
            };
            self.found.push(Diagnostic::error(node.place, format!("{what} must be a string")).suggest(fix));
            return None;
        }
        let value = self.substituted(&scalar.text, node.place)?;
        Some(At { value, place: node.place })
    }

    /// Substitutes the variables in `text`, where `$${` is a literal `${`. In a backup, `${` is literal too, because
    /// earlier versions wrote names without escaping them.
    fn substituted(&mut self, text: &str, place: TextSpan) -> Option<String> {
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("${") {
            let escaped = before.strip_suffix('$');
            if escaped.is_some() || self.rules == Rules::Backup {
                out.extend([escaped.unwrap_or(before), "${"]);
                rest = after;
                continue;
            }
            out.push_str(before);
            let (value, behind) = self.variable(after, place)?;
            out.push_str(&value);
            rest = behind;
        }
        out.push_str(rest);
        Some(out)
    }

    /// Looks up the variable whose name starts `text`, and returns its value and the text after the closing `}`.
    fn variable<'t>(&mut self, text: &'t str, place: TextSpan) -> Option<(String, &'t str)> {
        let (message, fix) = match text.split_once('}') {
            None => ("`${` has no closing `}`".to_owned(), "for a literal `${`, write `$${`".to_owned()),
            Some((name, _)) if !is_variable_name(name) => (
                format!("`{name}` is not a valid variable name"),
                format!("if this is literal text, write $${{{name}}}"),
            ),
            Some((name, behind)) => match (self.variable)(name) {
                Some(value) => return Some((value, behind)),
                None => (
                    format!("the variable ${{{name}}} is not set"),
                    format!("set it in the environment, or add {name}=… to a file that you pass with --env-file"),
                ),
            },
        };
        self.found.push(Diagnostic::error(place, message).suggest(Some(fix)));
        None
    }

    pub(super) fn flag(&mut self, row: &Row<'_>, field: &'static str) -> Option<bool> {
        let flag = |text: &str| match text {
            "true" | "True" | "TRUE" => Some(true),
            "false" | "False" | "FALSE" => Some(false),
            _ => None,
        };
        self.plain(&row.fields.get(field)?.value, format!("{field} must be true or false"), flag)
    }

    pub(super) fn integer(&mut self, row: &Row<'_>, field: &'static str, max: u32) -> Option<u32> {
        let expected = format!("{field} must be {}", whole_number(max.into()));
        self.plain(&row.fields.get(field)?.value, expected, |text| parse_whole(text, max))
    }

    /// Reads a number or a boolean from a compose file, where it must be written without quotes.
    fn plain<T>(&mut self, node: &Node, expected: String, read: impl Fn(&str) -> Option<T>) -> Option<T> {
        let scalar = match &node.resolved().content {
            Content::Scalar(scalar) => Some(scalar),
            _ => None,
        };
        let value = scalar.and_then(|s| read(&s.text));
        if value.is_some() && scalar.is_some_and(|s| s.plain) {
            return value;
        }
        let fix = value.and(scalar).map(|s| format!("write it without quotes: {}", s.text));
        self.found.push(Diagnostic::error(node.place, expected).suggest(fix));
        None
    }
}

fn is_nothing(scalar: &Scalar) -> bool {
    scalar.plain && matches!(scalar.text.as_str(), "" | "~" | "null" | "Null" | "NULL")
}

/// Returns whether YAML reads this plain scalar as null, a boolean or a number.
fn is_no_text(text: &str) -> bool {
    let word =
        matches!(text, "" | "~" | "null" | "Null" | "NULL" | "true" | "True" | "TRUE" | "false" | "False" | "FALSE");
    let numeric = text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
    word || (numeric && (text.parse::<f64>().is_ok() || text.starts_with("0x") || text.starts_with("0o")))
}

fn is_variable_name(name: &str) -> bool {
    let first = name.bytes().next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_');
    first && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}
