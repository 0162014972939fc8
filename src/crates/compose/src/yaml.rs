//! Parses YAML 1.2 into a tree that records the position of every node and the comments that belong to it.

use super::{
    comments::{self, Comment},
    diagnostic::{Diagnostic, NO_BREAK_SPACES, TextSpan},
};
use granit_parser::{Event, Parser, ScalarStyle, Span, StructureStyle, Tag};
use std::{collections::BTreeMap, net::Ipv6Addr, rc::Rc};

/// The most comments that the YAML parser buffers for one file.
const COMMENTS_MAX: usize = 100_000;
const DEPTH_MAX: usize = 32;
/// How deeply YAML aliases may be nested in a compose file. An alias is nested if it refers to a value that contains
/// another alias.
const ALIAS_DEPTH_MAX: usize = 32;

/// A YAML value and its position in the file.
#[derive(Debug, Clone)]
pub struct Node {
    pub place: TextSpan,
    /// The byte offset in the file at which a YAML value starts.
    pub start: usize,
    /// The byte offset at which a YAML value ends. It is only approximate for a map or list in block style.
    pub end: usize,
    pub anchor: Option<String>,
    pub content: Content,
}

#[derive(Debug, Clone)]
pub enum Content {
    Scalar(Scalar),
    List(Collection),
    Map(Collection),
    /// A YAML alias, with the anchor's name and the value that it refers to.
    Alias(String, Rc<Node>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scalar {
    pub text: String,
    /// Whether the scalar is unquoted and may therefore be a number, a boolean or null. Quoted and block scalars are
    /// always strings.
    pub plain: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Collection {
    pub entries: Vec<Entry>,
    pub flow: bool,
    /// The indentation, in columns, of a YAML map's keys or a YAML list's dashes.
    pub indent: usize,
    /// The comments after the last entry of a YAML map or list.
    pub foot: Vec<String>,
}

/// A list item, or a map key with its value. Comments are stored with their leading `#`.
#[derive(Debug, Clone)]
pub struct Entry {
    pub key: Option<Key>,
    pub value: Node,
    pub above: Vec<String>,
    pub right: Option<String>,
}

#[derive(Debug, Clone)]
pub struct Key {
    pub scalar: Scalar,
    pub place: TextSpan,
    pub start: usize,
}

impl Entry {
    pub fn start(&self) -> usize {
        self.key.as_ref().map_or(self.value.start, |key| key.start)
    }
    pub(crate) fn key_text(&self) -> &str {
        self.key.as_ref().map_or("", |key| &key.scalar.text)
    }
}

impl Node {
    pub fn collection(&self) -> Option<&Collection> {
        match &self.content {
            Content::List(c) | Content::Map(c) => Some(c),
            Content::Scalar(_) | Content::Alias(..) => None,
        }
    }
    pub(crate) fn collection_mut(&mut self) -> Option<&mut Collection> {
        match &mut self.content {
            Content::List(c) | Content::Map(c) => Some(c),
            Content::Scalar(_) | Content::Alias(..) => None,
        }
    }
    /// Returns the value that an alias refers to, or the node itself if it is not an alias.
    pub(crate) fn resolved(&self) -> &Node {
        match &self.content {
            Content::Alias(_, target) => target.resolved(),
            _ => self,
        }
    }
    /// Returns whether this node or any node inside it defines an anchor or is an alias.
    pub(crate) fn has_anchors(&self) -> bool {
        let inside = || self.collection().is_some_and(|c| c.entries.iter().any(|e| e.value.has_anchors()));
        self.anchor.is_some() || matches!(self.content, Content::Alias(..)) || inside()
    }
    pub(crate) fn has_comments(&self) -> bool {
        let of = |e: &Entry| !e.above.is_empty() || e.right.is_some() || e.value.has_comments();
        self.collection().is_some_and(|c| !c.foot.is_empty() || c.entries.iter().any(of))
    }
}

/// A parsed file: its header comments, which a blank line separates from the rest, and its root value.
#[derive(Debug)]
pub struct Document {
    pub head: Vec<String>,
    pub root: Node,
}

/// Parses one YAML document. Duplicate keys, custom tags and non-scalar keys are rejected.
pub fn parse(text: &str) -> Result<Document, Diagnostic> {
    parse_tree(text).map_err(|found| {
        if let Some(cause) = no_break_space_behind(text, &found) {
            return cause;
        }
        let suggestion = found.suggestion.clone().or_else(|| advice(text, found.place.line));
        found.suggest(suggestion)
    })
}

/// Finds a no-break space that has caused the syntax error `found`. YAML reads it as part of a value, which can go on for many
/// lines before the parser fails.
fn no_break_space_behind(text: &str, found: &Diagnostic) -> Option<Diagnostic> {
    let with_spaces = parse_tree(&text.replace(NO_BREAK_SPACES, " "));
    if with_spaces.is_err_and(|other| other.place == found.place) {
        return None;
    }

    let mut lines = text.lines().zip(1..=found.place.line);
    let place =
        lines.find_map(|(source, line)| Some(TextSpan { line, column: separator_column(source)?, width: 1 }))?;
    let error = Diagnostic::error(place, "not valid YAML: this character is a no-break space");
    Some(error.suggest(Some("replace it with an ordinary space, here and in other text from the same source")))
}

/// Returns the column of a no-break space in a line's indentation, or after its dash or its key.
fn separator_column(line: &str) -> Option<usize> {
    let before = &line[..line.find(NO_BREAK_SPACES)?];
    let content = before.trim_start_matches([' ', '-']).trim_end();
    let is_key = content.strip_suffix(':').is_some_and(|key| !key.contains(": ") && !key.contains('#'));
    (content.is_empty() || is_key).then(|| before.chars().count() + 1)
}

/// Suggests a fix if the line of a syntax error, or the line before it, contains a common mistake.
fn advice(text: &str, line: usize) -> Option<String> {
    let lines = text.lines().skip(line.saturating_sub(2)).take(2);
    if lines.clone().any(|line| line.contains(NO_BREAK_SPACES)) {
        return Some(
            "this line or the previous one contains a no-break space; replace it with an ordinary space".to_owned(),
        );
    }
    unquoted_endpoint(lines).map(|endpoint| format!("write it in quotes: \"{endpoint}\""))
}

/// Finds an unquoted endpoint such as `[fd00::1]:8080`, whose brackets YAML reads as a list.
fn unquoted_endpoint<'t>(lines: impl Iterator<Item = &'t str>) -> Option<String> {
    lines.flat_map(|line| line.match_indices('[').map(move |(at, _)| line.split_at(at))).find_map(|(before, from)| {
        // Scan only over address characters, because a line full of brackets would otherwise take quadratic time.
        let length = from[1..].find(|c: char| !c.is_ascii_hexdigit() && c != ':' && c != '.')?;
        let (address, behind) = from.split_at(1 + length);
        let behind = behind.strip_prefix("]:")?;
        let port: String = behind.chars().take_while(char::is_ascii_digit).collect();
        let is_quoted = before.ends_with(['"', '\'']);
        (!is_quoted && address[1..].parse::<Ipv6Addr>().is_ok()).then(|| format!("{address}]:{port}"))
    })
}

fn parse_tree(text: &str) -> Result<Document, Diagnostic> {
    let mut builder = Builder { text, ..Builder::default() };
    let options = granit_parser::options! {
        emit_anchor_events: true,
        max_buffered_comment_events: COMMENTS_MAX,
        flow_nesting_limit: DEPTH_MAX,
        block_nesting_limit: DEPTH_MAX,
    };
    for next in Parser::new_from_str_with_options(text, options) {
        let (event, span) = next.map_err(|e| {
            let place = TextSpan { line: e.marker().line(), column: e.marker().col() + 1, width: 1 };
            Diagnostic::error(place, format!("not valid YAML: {}", e.info()))
        })?;
        builder.take(event, span)?;
    }
    let nothing = || Diagnostic::error(TextSpan { line: 1, column: 1, width: 1 }, "the file is empty");
    let mut root = builder.root.take().ok_or_else(nothing)?;
    let head = comments::attach(text, &mut root, builder.comments);
    Ok(Document { head, root })
}

/// A YAML map or list whose end has not been parsed yet.
struct Open {
    node: Node,
    anchor_id: usize,
    alias_depth: usize,
    is_map: bool,
    collection: Collection,
    key: Option<Key>,
}

#[derive(Default)]
struct Builder<'t> {
    text: &'t str,
    stack: Vec<Open>,
    root: Option<Node>,
    /// The YAML values that have an anchor, by anchor id, each with the depth of the aliases nested in it.
    anchors: BTreeMap<usize, (Rc<Node>, usize)>,
    comments: Vec<Comment>,
    documents: usize,
}

impl Builder<'_> {
    fn take(&mut self, event: Event<'_>, span: Span) -> Result<(), Diagnostic> {
        let place = place_of(&span);
        match event {
            Event::DocumentStart { .. } => {
                self.documents += 1;
                if self.documents > 1 {
                    return Err(Diagnostic::error(place, "a compose file must contain only one YAML document"));
                }
            }
            Event::Comment { .. } => self.comments.extend(self.comment(&span)),
            Event::Scalar { value: text, style, anchor_id, tag, .. } => {
                let plain = match tag {
                    None => matches!(style, ScalarStyle::Plain { .. }),
                    Some(tag) => standard_tag(&tag, &SCALAR_TAGS, place)? != "str",
                };
                let scalar = Scalar { text: text.into_owned(), plain };
                self.close(node(&span, Content::Scalar(scalar)), anchor_id, 0)?;
            }
            Event::SequenceStart { style, anchor_id, tag, .. } => {
                tag.map(|tag| standard_tag(&tag, &["seq"], place)).transpose()?;
                self.open(&span, style, anchor_id, false)?;
            }
            Event::MappingStart { style, anchor_id, tag, .. } => {
                tag.map(|tag| standard_tag(&tag, &["map"], place)).transpose()?;
                self.open(&span, style, anchor_id, true)?;
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                let Some(open) = self.stack.pop() else { return Ok(()) };
                let end = offset(self.text, span.end.byte_offset(), span.end.index());
                let content = if open.is_map { Content::Map(open.collection) } else { Content::List(open.collection) };
                self.close(Node { end, content, ..open.node }, open.anchor_id, open.alias_depth)?;
            }
            Event::Anchor { anchor_id, name, .. } => self.name_anchor(anchor_id, &name),
            Event::Alias { anchor_id: id, .. } => {
                let Some((target, depth)) = self.anchors.get(&id).cloned() else {
                    return Err(Diagnostic::error(place, "an alias cannot appear inside the value that it refers to"));
                };
                if depth == ALIAS_DEPTH_MAX {
                    let text = format!("aliases are nested more than {ALIAS_DEPTH_MAX} levels deep");
                    return Err(Diagnostic::error(place, text));
                }
                let name = target.anchor.clone().unwrap_or_default();
                self.close(node(&span, Content::Alias(name, target)), 0, depth + 1)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn comment(&self, span: &Span) -> Option<Comment> {
        let start = offset(self.text, span.start.byte_offset(), span.start.index());
        let text = self.text.get(start..)?.lines().next()?.trim_end().to_owned();
        Some(Comment { start, line: span.start.line(), column: span.start.col(), text })
    }

    fn open(&mut self, span: &Span, style: StructureStyle, anchor_id: usize, is_map: bool) -> Result<(), Diagnostic> {
        if self.stack.last().is_some_and(|open| open.is_map && open.key.is_none()) {
            return Err(Diagnostic::error(place_of(span), "a key must be a string"));
        }
        let flow = style == StructureStyle::Flow;
        let collection = Collection { flow, indent: span.start.col(), ..Collection::default() };
        let node = node(span, Content::List(Collection::default()));
        self.stack.push(Open { node, anchor_id, alias_depth: 0, is_map, collection, key: None });
        Ok(())
    }

    /// Records the name of a YAML anchor. The parser reports it right after a scalar, but before the entries of a
    /// collection.
    fn name_anchor(&mut self, id: usize, name: &str) {
        if let Some(open) = self.stack.iter_mut().find(|open| open.anchor_id == id) {
            open.node.anchor = Some(name.to_owned());
            return;
        }
        let last = match self.stack.last_mut() {
            Some(open) => open.collection.entries.last_mut().map(|e| &mut e.value),
            None => self.root.as_mut(),
        };
        if let Some(node) = last {
            node.anchor = Some(name.to_owned());
            self.anchors.insert(id, (Rc::new(node.clone()), 0));
        }
    }

    /// Adds a fully parsed YAML value to the enclosing map or list, or makes it the document's root.
    fn close(&mut self, node: Node, anchor_id: usize, alias_depth: usize) -> Result<(), Diagnostic> {
        if anchor_id > 0 {
            self.anchors.insert(anchor_id, (Rc::new(node.clone()), alias_depth));
        }
        let Some(open) = self.stack.last_mut() else {
            self.root = Some(node);
            return Ok(());
        };
        open.alias_depth = open.alias_depth.max(alias_depth);
        if open.is_map && open.key.is_none() {
            open.key = Some(new_key(node, &open.collection.entries)?);
        } else {
            open.collection.entries.push(Entry { key: open.key.take(), value: node, above: Vec::new(), right: None });
        }
        Ok(())
    }
}

fn new_key(node: Node, before: &[Entry]) -> Result<Key, Diagnostic> {
    let Content::Scalar(scalar) = node.content else {
        return Err(Diagnostic::error(node.place, "a key must be a string"));
    };
    if let Some(first) = before.iter().filter_map(|e| e.key.as_ref()).find(|k| k.scalar.text == scalar.text) {
        let text = format!("duplicate key `{}`", scalar.text);
        let first = format!("the key is first used in line {}", first.place.line);
        return Err(Diagnostic::error(node.place, text).suggest(Some(first)));
    }
    Ok(Key { scalar, place: node.place, start: node.start })
}

const SCALAR_TAGS: [&str; 6] = ["str", "int", "float", "bool", "null", "merge"];

/// Returns the name of a standard YAML tag, such as `!!str`, that is in `known`. Any other tag is rejected.
fn standard_tag(tag: &Tag, known: &[&'static str], place: TextSpan) -> Result<&'static str, Diagnostic> {
    let name = tag.suffix_in_namespace("tag:yaml.org,2002:");
    let known = known.iter().find(|known| name.as_deref() == Some(**known));
    known.copied().ok_or_else(|| Diagnostic::error(place, "custom tags are not allowed in a compose file"))
}

fn node(span: &Span, content: Content) -> Node {
    let start = span.start.byte_offset().unwrap_or(span.start.index());
    let end = span.end.byte_offset().unwrap_or(span.end.index());
    Node { place: place_of(span), start, end, anchor: None, content }
}

fn offset(text: &str, bytes: Option<usize>, chars: usize) -> usize {
    bytes.unwrap_or(chars).min(text.len())
}

fn place_of(span: &Span) -> TextSpan {
    let one_line = span.start.line() == span.end.line();
    let width = if one_line { span.end.col().saturating_sub(span.start.col()) } else { 1 };
    TextSpan { line: span.start.line(), column: span.start.col() + 1, width: width.max(1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_the_exact_positions_of_keys_values_and_lists() {
        let doc = parse("peers:\n  - name: syd\n    endpoints: [a, \"b\"]\n").unwrap();
        let root = doc.root.collection().unwrap();
        assert_eq!(root.entries[0].key.as_ref().unwrap().place, TextSpan { line: 1, column: 1, width: 5 });
        let peers = root.entries[0].value.collection().unwrap();
        assert_eq!((peers.indent, peers.flow), (2, false));
        let peer = peers.entries[0].value.collection().unwrap();
        assert_eq!((peer.indent, peer.flow), (4, false));
        assert_eq!(peer.entries[0].value.place, TextSpan { line: 2, column: 11, width: 3 });
        let endpoints = &peer.entries[1].value;
        assert_eq!((endpoints.place.line, endpoints.place.column), (3, 16));
        assert!(endpoints.collection().unwrap().flow);
    }

    #[test]
    fn rejects_duplicate_keys_custom_tags_and_multiple_documents() {
        let wrong = |text: &str| parse(text).err().map(|d| (d.place.line, d.place.column, d.message)).unwrap();
        assert_eq!(wrong("a: 1\nb: 2\na: 3\n"), (3, 1, "duplicate key `a`".to_owned()));
        assert_eq!(wrong("a: !x 1\n").2, "custom tags are not allowed in a compose file");
        assert_eq!(wrong("a: !x [1]\n").2, "custom tags are not allowed in a compose file");
        assert_eq!(wrong("a: 1\n---\nb: 1\n").2, "a compose file must contain only one YAML document");
        assert_eq!(wrong("? [a]\n: 1\n").2, "a key must be a string");
        assert_eq!(wrong("").2, "the file is empty");
        let (line, column, text) = wrong("a: [1\nb: 2\n");
        assert!(line >= 1 && column >= 1 && text.starts_with("not valid YAML: "), "{line}:{column} {text}");
        assert!(parse(&"[".repeat(100)).is_err());
    }

    #[test]
    fn aliases_resolve_to_earlier_anchors() {
        let doc = parse("a: &x {k: 1}\nb: *x\nc: &y 2\nd: *y\n").unwrap();
        let root = doc.root.collection().unwrap();
        assert_eq!(root.entries[1].value.resolved().collection().unwrap().entries[0].key_text(), "k");
        assert!(matches!(&root.entries[3].value.resolved().content, Content::Scalar(s) if s.text == "2"));
        assert_eq!(root.entries[0].value.anchor.as_deref(), Some("x"));
        assert!(parse("a: *nobody\n").is_err() && parse("a: &x [*x]\n").is_err());
        let chain: String = (1..100_000).map(|n| format!("a{n}: &a{n} [*a{}]\n", n - 1)).collect();
        assert_eq!(parse(&format!("a0: &a0 1\n{chain}")).unwrap_err().place.line, ALIAS_DEPTH_MAX + 2);
    }

    #[test]
    fn accepts_standard_tags_and_the_version_directive() {
        let text = "%YAML 1.2\n---\na: !!str 12\nb: !!int \"12\"\nc: !!seq [1]\nd: !!map {e: 1}\n!!merge <<: {f: 1}\n";
        let doc = parse(text).unwrap();
        let root = &doc.root.collection().unwrap().entries;
        let is_plain = |entry: &Entry| matches!(&entry.value.content, Content::Scalar(s) if s.plain);
        assert_eq!((is_plain(&root[0]), is_plain(&root[1]), root[4].key_text()), (false, true, "<<"));
    }

    #[test]
    fn suggests_fixes_for_common_syntax_errors() {
        for text in ["peers:\n  - name: a\n    endpoints:\n      - [fd90::1]:8080\n", "a: [[fd90::1]:8080]\n"] {
            let found = parse(text).err().unwrap();
            assert_eq!(found.suggestion.as_deref(), Some("write it in quotes: \"[fd90::1]:8080\""), "{found:?}");
        }
        assert_eq!(parse("a: \"[fd90::1]:8080\"\nb: [\n").unwrap_err().suggestion, None);
        let pasted = parse("a: 1\nb: [\"x\"\u{a0}]\nc: 3\n").unwrap_err().suggestion;
        assert_eq!(
            pasted.as_deref(),
            Some("this line or the previous one contains a no-break space; replace it with an ordinary space")
        );
    }

    #[test]
    fn a_syntax_error_points_at_the_no_break_space_that_has_caused_it() {
        for (text, line, column) in [
            ("a: 1\nb:~2\nc: 3\n", 2, 3),
            ("version:~v1\n\n# The hosts.\n\npeers: []\n", 1, 9),
            ("peers:~\n\n\n  - name: a\n", 1, 7),
            ("# Note:~a\nb: \"c:~d\"\ne:\n  - f:~g\n\n\n    h: i\n", 4, 7),
            ("a:\n  b: 1\n~~c\nd: 1\n", 3, 1),
        ] {
            for space in NO_BREAK_SPACES {
                let found = parse(&text.replace('~', &space.to_string())).unwrap_err();
                assert!(found.message.contains("no-break space"), "{text:?}: {found:?}");
                assert_eq!((found.place.line, found.place.column), (line, column), "{text:?}");
            }
        }

        let unrelated = parse("a: |\n  b:\u{a0}c\nd: 1\ne: 1\nd: 2\n").unwrap_err();
        assert_eq!(unrelated.message, "duplicate key `d`");
    }

    /// Guards against quadratic parsing time, which would make this input take hours.
    #[test]
    fn rejects_a_long_deeply_nested_line_in_linear_time() {
        let text = format!("a: {}{}\n", "[".repeat(1_000_000), "]".repeat(1_000_000));
        assert_eq!(parse(&text).unwrap_err().place.line, 1);
    }
}
