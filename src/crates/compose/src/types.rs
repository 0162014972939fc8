//! Reads typed values from YAML nodes, resolving merge keys, aliases and variables.

use super::{
    diagnostic::{Diagnostic, TextSpan},
    fields::Table,
    read::{Reader, Rules},
    yaml::{Collection, Content, Entry, Node, Scalar},
};
use arctic_core::model::{BANDWIDTH_MAX_MBPS, nearest, parse_bool, parse_rate_mbps, parse_whole, whole_number};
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

    /// Returns the strings of a list, which may be empty. A single string counts as a list of one.
    pub(super) fn listed_texts(&mut self, row: &Row<'_>, field: &'static str) -> Option<Vec<At<String>>> {
        let node = &row.fields.get(field)?.value;
        let nodes = match &node.resolved().content {
            Content::Scalar(scalar) if !is_nothing(scalar) => vec![node],
            _ => self.items(row, field),
        };
        Some(nodes.into_iter().filter_map(|node| self.scalar_text(node, field)).collect())
    }

    /// Reads a string and substitutes each `${NAME}` in it. The field decides the type, so a scalar that YAML would take for a
    /// number or a boolean is read as it is written.
    pub(super) fn scalar_text(&mut self, node: &Node, what: &str) -> Option<At<String>> {
        self.count(node)?;
        let Some(scalar) = given_scalar(node) else {
            self.error(node.place, format!("{what} must be a string"));
            return None;
        };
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
        self.parsed(row, field, "true or false", parse_bool)
    }

    pub(super) fn integer(&mut self, row: &Row<'_>, field: &'static str, max: u32) -> Option<u32> {
        self.parsed(row, field, &whole_number(max.into()), |text| parse_whole(text.trim(), max))
    }

    pub(super) fn bandwidth_limit(&mut self, row: &Row<'_>) -> Option<u32> {
        let expected = whole_number(BANDWIDTH_MAX_MBPS.into());
        self.parsed(row, "bandwidth_limit_mbps", &expected, |text| parse_rate_mbps(text).ok())
    }

    /// Reads a number or a boolean, which may be in quotes or come from a variable.
    fn parsed<T>(
        &mut self,
        row: &Row<'_>,
        field: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        let node = &row.fields.get(field)?.value;
        let value = match given_scalar(node) {
            Some(scalar) => parse(&self.substituted(&scalar.text, node.place)?),
            None => None,
        };
        if value.is_none() {
            self.error(node.place, format!("{field} must be {expected}"));
        }
        value
    }
}

/// Returns the scalar of a node, unless it is null.
fn given_scalar(node: &Node) -> Option<&Scalar> {
    match &node.resolved().content {
        Content::Scalar(scalar) if !is_nothing(scalar) => Some(scalar),
        _ => None,
    }
}

fn is_nothing(scalar: &Scalar) -> bool {
    scalar.plain && matches!(scalar.text.as_str(), "" | "~" | "null" | "Null" | "NULL")
}

fn is_variable_name(name: &str) -> bool {
    let first = name.bytes().next().is_some_and(|b| b.is_ascii_alphabetic() || b == b'_');
    first && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}
