//! Formats a compose file in the canonical order and layout, preserving its comments (`compose fmt`).
//!
//! Keys follow the order of [`Table::fields`], and unknown keys come last in their original order. A file with anchors
//! keeps its order, because an alias must follow its anchor. Small maps and lists of scalars are written on one line if
//! they fit and contain no comments.

use super::{
    fields::{Kind, Table},
    yaml::{Collection, Content, Document, Entry, Node, Scalar},
};
use arctic_core::model::OrderBy;
use std::{fmt::Write, mem::take};

const WIDTH_MAX_CHARS: usize = 100;
const STEP: usize = 2;

/// What the compose file format expects at a position in the YAML tree.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NodeShape {
    Map(Table),
    List(Table),
    Other,
}

/// Returns a compose file in canonical order and layout. Formatting the result again changes nothing.
pub fn format(document: &Document) -> String {
    let mut root = document.root.clone();
    arrange(&mut root, NodeShape::Map(Table::Root), 0, document.root.has_anchors());
    let mut page = Page { out: String::new() };
    page.lines(0, &document.head);
    if !document.head.is_empty() {
        page.out.push('\n');
    }
    match &root.content {
        Content::Map(map) if !map.entries.is_empty() => page.map(0, map, NodeShape::Map(Table::Root)),
        _ => {
            page.lines(0, &[one_line(&root, NodeShape::Other)]);
            page.lines(0, root.collection().map_or(&[], |c| &c.foot));
        }
    }
    page.out
}

/// Sorts the keys of a compose file into canonical order. A comment that would lose its place in the formatted output
/// is moved above the enclosing entry. That applies to comments in an empty map or list, and to comments between a list
/// dash and its item.
fn arrange(node: &mut Node, role: NodeShape, indent: usize, keep_order: bool) {
    let is_list = matches!(node.content, Content::List(_));
    let Some(collection) = node.collection_mut() else { return };
    if let (NodeShape::Map(table), false) = (role, keep_order) {
        let place = |e: &Entry| table.fields().iter().position(|f| f.name == e.key_text()).unwrap_or(usize::MAX);
        collection.entries.order_by_key(place);
    }
    for entry in &mut collection.entries {
        let inner = if is_list { role.of_item() } else { role.of_value(entry.key_text()) };
        arrange(&mut entry.value, inner, indent + STEP, keep_order);
        let begins_here = is_list && entry.value.anchor.is_none();
        let Some(below) = entry.value.collection_mut() else { continue };
        let moved = match below.entries.first_mut() {
            None => take(&mut below.foot),
            Some(first) if begins_here => take(&mut first.above),
            Some(_) => continue,
        };
        if begins_here && is_block(&entry.value, inner, indent + 1) {
            entry.above.extend(entry.right.take());
        }
        entry.above.extend(moved);
    }
}

impl NodeShape {
    fn of_value(self, key: &str) -> NodeShape {
        let NodeShape::Map(table) = self else { return NodeShape::Other };
        match table.field(key).map(|f| f.kind) {
            Some(Kind::One(inner)) => NodeShape::Map(inner),
            Some(Kind::Many(inner)) => NodeShape::List(inner),
            _ => NodeShape::Other,
        }
    }
    fn of_item(self) -> NodeShape {
        match self {
            NodeShape::List(table) => NodeShape::Map(table),
            _ => NodeShape::Other,
        }
    }
    fn fits_one_line(self, node: &Node) -> bool {
        let scalars = |c: &Collection| c.entries.iter().all(|e| matches!(e.value.content, Content::Scalar(_)));
        match (self, &node.content) {
            (
                NodeShape::Map(Table::Peer | Table::Uplink | Table::Interface | Table::Qos | Table::Route),
                Content::Map(_),
            ) => true,
            (NodeShape::Other, Content::List(c)) => scalars(c),
            (NodeShape::Other, Content::Map(c)) => c.flow && scalars(c),
            _ => false,
        }
    }
}

struct Page {
    out: String,
}

impl Page {
    fn lines(&mut self, indent: usize, lines: &[String]) {
        for line in lines {
            let _ = writeln!(self.out, "{:indent$}{line}", "");
        }
    }

    fn map(&mut self, indent: usize, map: &Collection, role: NodeShape) {
        for (i, entry) in map.entries.iter().enumerate() {
            let inner = role.of_value(entry.key_text());
            if role == NodeShape::Map(Table::Root) && i > 0 && is_block(&entry.value, inner, indent) {
                self.out.push('\n');
            }
            self.lines(indent, &entry.above);
            let key = entry.key.as_ref().map(|k| scalar_text(&k.scalar, false)).unwrap_or_default();
            let _ = write!(self.out, "{:indent$}{key}:", "");
            self.value(indent, entry, inner, key.chars().count() + 1);
        }
        self.lines(indent, &map.foot);
    }

    fn list(&mut self, indent: usize, list: &Collection, role: NodeShape) {
        let inner = role.of_item();
        for (i, entry) in list.entries.iter().enumerate() {
            if i > 0 && role == NodeShape::List(Table::Service) {
                self.out.push('\n');
            }
            self.lines(indent, &entry.above);
            if entry.value.anchor.is_none() && is_block(&entry.value, inner, indent + 1) {
                let dash = self.out.len() + indent;
                self.block(indent + STEP, &entry.value, inner);
                self.out.replace_range(dash..=dash, "-");
            } else {
                let _ = write!(self.out, "{:indent$}-", "");
                self.value(indent, entry, inner, 1);
            }
        }
        self.lines(indent, &list.foot);
    }

    fn block(&mut self, indent: usize, node: &Node, role: NodeShape) {
        match &node.content {
            Content::Map(map) => self.map(indent, map, role),
            Content::List(list) => self.list(indent, list, role),
            Content::Scalar(_) | Content::Alias(..) => {}
        }
    }

    /// Writes the YAML value after a key or list dash: the rest of that line, including the newline, and any lines
    /// below it.
    fn value(&mut self, indent: usize, entry: &Entry, role: NodeShape, before: usize) {
        let node = &entry.value;
        let block = is_block(node, role, indent + before);
        let anchor = node.anchor.as_ref().map(|anchor| format!("&{anchor}"));
        let text = Some(one_line(node, role)).filter(|text| !block && !text.is_empty());
        for word in [anchor, text].into_iter().flatten() {
            let _ = write!(self.out, " {word}");
        }
        if let Some(right) = &entry.right {
            let _ = write!(self.out, "  {right}");
        }
        self.out.push('\n');
        if block {
            self.block(indent + STEP, node, role);
        }
    }
}

/// Returns whether a YAML value must be written in block style, on its own lines. `before` is the number of columns
/// already used.
fn is_block(node: &Node, role: NodeShape, before: usize) -> bool {
    let Some(collection) = node.collection().filter(|c| !c.entries.is_empty()) else { return false };
    let has_anchors = collection.entries.iter().any(|e| e.value.has_anchors());
    !role.fits_one_line(node)
        || node.has_comments()
        || has_anchors
        || before + 1 + one_line(node, role).chars().count() > WIDTH_MAX_CHARS
}

fn one_line(node: &Node, role: NodeShape) -> String {
    match &node.content {
        Content::Scalar(scalar) => scalar_text(scalar, false),
        Content::Alias(name, _) => format!("*{name}"),
        Content::List(list) => format!("[{}]", joined(list, role)),
        Content::Map(map) if map.entries.is_empty() => "{}".to_owned(),
        Content::Map(map) => format!("{{ {} }}", joined(map, role)),
    }
}

fn joined(collection: &Collection, role: NodeShape) -> String {
    let one = |e: &Entry| {
        let inner = if e.key.is_some() { role.of_value(e.key_text()) } else { role.of_item() };
        let value = match &e.value.content {
            Content::Scalar(scalar) => scalar_text(scalar, true),
            _ => one_line(&e.value, inner),
        };
        match &e.key {
            Some(key) => format!("{}: {value}", scalar_text(&key.scalar, true)),
            None => value,
        }
    };
    collection.entries.iter().map(one).collect::<Vec<_>>().join(", ")
}

/// Formats a YAML scalar without quotes if it would be parsed back unchanged, and otherwise in double quotes.
pub(crate) fn scalar_text(scalar: &Scalar, in_flow: bool) -> String {
    let text = &scalar.text;
    if !scalar.plain {
        return if is_plain_text(text) { text.clone() } else { quoted(text) };
    }
    let breaks = |c: char| c.is_control() || (in_flow && matches!(c, ',' | '[' | ']' | '{' | '}'));
    match text.as_str() {
        "" if in_flow => "null".to_owned(),
        text if text.chars().any(breaks) => quoted(text),
        text => text.to_owned(),
    }
}

/// Formats a string as a scalar that parsers of every YAML version read as that string.
pub fn text_scalar(text: &str) -> String {
    scalar_text(&Scalar { text: text.to_owned(), plain: false }, false)
}

fn is_plain_text(text: &str) -> bool {
    let first = text.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric() || matches!(b, b'/' | b'_'));
    let rest = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"_./:@+-".contains(&b));
    let numeric = |b: u8| b.is_ascii_hexdigit() || b"._:xXoOTZ+-".contains(&b);
    let like_number = text.starts_with(|c: char| c.is_ascii_digit()) && text.bytes().all(numeric);
    let words = ["null", "true", "false", "yes", "no", "on", "off", "y", "n"];
    first && rest && !text.ends_with(':') && !like_number && !words.contains(&text.to_ascii_lowercase().as_str())
}

fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}') => {
                let _ = write!(out, "\\u{:04X}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}
