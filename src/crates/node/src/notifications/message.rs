//! The text of a notification.

use crate::reports::journal::Notice;
use arctic_api_types::responses::Severity;

/// Some chat services refuse a message of more than 2,000 characters.
const TEXT_MAX_CHARS: usize = 1900;

/// Returns one line for each notice that fits into a message, and truncates `notices` to those. The rest are sent later.
pub(crate) fn compose(notices: &mut Vec<Notice>) -> String {
    let (mut lines, mut length) = (vec![], 0);
    for Notice { name, problem, is_open, .. } in &*notices {
        let kind = match problem.severity {
            _ if !is_open => "Ended",
            Severity::Fail => "Failure",
            _ => "Warning",
        };
        let line = literal(&format!("{kind} on {name}: {}", problem.cause));
        length += line.chars().count() + 1;
        if length > TEXT_MAX_CHARS && !lines.is_empty() {
            break;
        }
        lines.push(line);
    }
    notices.truncate(lines.len());
    lines.join("\n")
}

/// Keeps chat services from interpreting mentions, links or markup in a text. They have no common escape syntax, so the special
/// characters are replaced with lookalikes.
pub(crate) fn literal(text: &str) -> String {
    let alike = |c: char| match c {
        '<' => '‹',
        '>' => '›',
        '[' => '(',
        ']' => ')',
        '`' => '\'',
        '@' => '＠',
        '&' => '＆',
        '*' => '∗',
        '~' => '∼',
        '|' => '¦',
        c if c.is_control() || c.is_whitespace() => ' ',
        c => c,
    };
    text.chars().map(alike).collect::<String>().replace("://", ":∕∕").replace(" _", " ＿")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reports::report::tests::problem;
    use arctic_core::model::PeerId;

    #[test]
    fn names_stay_text_and_what_does_not_fit_waits() {
        let name = "<!channel> @everyone\n[a](https://example.com) *b* _c_";
        let mut notices = vec![Notice::new(PeerId::from_bytes([1; 16]), name, problem("uplink wan_0 is down")); 50];
        let text = compose(&mut notices);
        let line = "Warning on ‹!channel› ＠everyone (a)(https:∕∕example.com) ∗b∗ ＿c_: uplink wan_0 is down";
        assert_eq!(text, vec![line; notices.len()].join("\n"));
        assert!((TEXT_MAX_CHARS - 100..TEXT_MAX_CHARS).contains(&text.chars().count()));
    }
}
