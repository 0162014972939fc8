//! Errors and warnings about a compose file, with their positions.

use serde::Serialize;
use std::fmt::Write;

/// The most characters of a compose file's line that an error or warning quotes. Of a longer line, as in minified JSON,
/// only the part around the problem is shown.
const SHOWN_MAX_CHARS: usize = 160;

/// The characters that web pages use in place of a space, and that YAML does not count as one.
pub(super) const NO_BREAK_SPACES: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];

/// A position in a compose file. Lines and columns start at 1, and columns count characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize)]
pub struct TextSpan {
    pub line: usize,
    pub column: usize,
    #[serde(skip)]
    pub width: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Error,
    Warning,
}

/// One error or warning about a compose file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    pub severity: Severity,
    #[serde(flatten)]
    pub place: TextSpan,
    pub message: String,
    pub suggestion: Option<String>,
}

impl Diagnostic {
    pub fn error(place: TextSpan, message: impl Into<String>) -> Self {
        Self { severity: Severity::Error, place, message: message.into(), suggestion: None }
    }
    pub fn warning(place: TextSpan, message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::error(place, message) }
    }
    pub(crate) fn suggest(mut self, suggestion: Option<impl Into<String>>) -> Self {
        self.suggestion = suggestion.map(Into::into);
        self
    }
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }

    /// Formats the diagnostic as `cluster.yaml:7:5: error: …`, followed by the source line, carets under the problem,
    /// and the suggestion.
    pub fn render(&self, file: &str, text: &str) -> String {
        let TextSpan { line, column, width } = self.place;
        let kind = if self.is_error() { "error" } else { "warning" };
        let mut out = format!("{file}:{line}:{column}: {kind}: {}\n", self.message);
        if let Some(source) = text.lines().nth(line.saturating_sub(1)) {
            let skipped = if column > SHOWN_MAX_CHARS { column - SHOWN_MAX_CHARS / 2 } else { 0 };
            let mut rest = source.chars().skip(skipped).map(|c| if c.is_control() { ' ' } else { c });
            let shown: String = rest.by_ref().take(SHOWN_MAX_CHARS).collect();
            let before = column - 1 - skipped;
            let carets = "^".repeat(width.clamp(1, shown.chars().count().saturating_sub(before).max(1)));
            let more = if rest.next().is_some() { "\u{2026}" } else { "" };
            let _ = writeln!(out, "{line:>5} | {shown}{more}\n      | {}{carets}", " ".repeat(before));
            // The quoted line looks right, so nothing else would reveal the character.
            if source.contains(NO_BREAK_SPACES) && !self.names_no_break_space() {
                out.push_str("  this line contains a no-break space, which YAML does not count as a space\n");
            }
        }
        if let Some(suggestion) = &self.suggestion {
            let _ = writeln!(out, "  {suggestion}");
        }
        out
    }

    fn names_no_break_space(&self) -> bool {
        self.suggestion.iter().chain([&self.message]).any(|text| text.contains("no-break space"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_the_source_line_with_carets_and_the_suggestion() {
        let place = TextSpan { line: 2, column: 3, width: 4 };
        let found = Diagnostic::error(place, "unknown key `nmae`").suggest(Some("did you mean name?"));
        let text = "a:\n  nmae: x\n";
        assert_eq!(
            found.render("c.yaml", text),
            "c.yaml:2:3: error: unknown key `nmae`\n    2 |   nmae: x\n      |   ^^^^\n  did you mean name?\n"
        );
    }

    #[test]
    fn points_out_a_no_break_space_in_the_quoted_line() {
        let found = Diagnostic::error(TextSpan { line: 1, column: 1, width: 5 }, "unknown key");
        assert!(found.render("f", "name\u{a0}: x\n").contains("contains a no-break space"));
        assert!(!found.render("f", "name: x\n# a\u{a0}b\n").contains("no-break space"));
    }

    #[test]
    fn shows_only_the_relevant_part_of_a_long_line() {
        let text = format!("{}wrong{}", "a".repeat(1000), "b".repeat(1000));
        let found = Diagnostic::error(TextSpan { line: 1, column: 1001, width: 5 }, "x").render("f", &text);
        let lines: Vec<Vec<char>> = found.lines().map(|line| line.chars().collect()).collect();
        let at = lines[2].iter().position(|c| *c == '^').unwrap();
        assert_eq!(lines[1][at..at + 5].iter().collect::<String>(), "wrong", "{found}");
        assert!(lines[1].len() < 200 && found.contains("b\u{2026}\n"), "{found}");
    }

    #[test]
    fn renders_a_position_beyond_the_end_of_the_text() {
        let found = Diagnostic::error(TextSpan { line: 9, column: 40, width: 3 }, "x");
        assert_eq!(found.render("f", "a: b"), "f:9:40: error: x\n");
        let found = Diagnostic::warning(TextSpan { line: 1, column: 40, width: 3 }, "x");
        assert!(found.render("f", "a: b").ends_with("^\n"));
    }
}
