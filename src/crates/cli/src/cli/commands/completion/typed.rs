//! Splits a partly typed command line into words as a shell does, and escapes completions so that the shell reads them
//! back correctly.

use std::str::Chars;

/// One word of a command line, which may be unfinished.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Typed {
    /// A word of the command line being completed, without its quotes and backslashes.
    pub text: String,
    /// The quote character that is still open at the end of a partly typed shell word.
    quote: Option<char>,
    /// The number of leading characters of `text` that bash keeps when it inserts a completion. Bash replaces
    /// everything after the last word break or quote.
    kept: usize,
}

/// Splits a shell command line into words, of which the last is being typed. `breaks` is bash's `COMP_WORDBREAKS`.
pub(crate) fn words(line: &str, breaks: &str) -> Vec<Typed> {
    let mut words = Vec::new();
    let mut rest = line.trim_start().chars();
    loop {
        let (word, goes_on) = read(&mut rest, breaks, true);
        words.push(word);
        if !goes_on {
            return words;
        }
        rest = rest.as_str().trim_start().chars();
    }
}

/// Removes the quoting from a single word, without splitting it at whitespace.
pub(crate) fn unquoted(word: &str) -> String {
    read(&mut word.chars(), "", false).0.text
}

/// Reads one word of a shell command line, and returns whether whitespace ended it.
fn read(rest: &mut Chars<'_>, breaks: &str, ends_at_blank: bool) -> (Typed, bool) {
    let mut word = Typed::default();
    while let Some(c) = rest.next() {
        match (word.quote, c) {
            (None, c) if ends_at_blank && c.is_ascii_whitespace() => return (word, true),
            (None, '\'' | '"') => {
                word.quote = Some(c);
                word.keep();
            }
            (Some(quote), c) if quote == c => {
                word.quote = None;
                word.keep();
            }
            (None, '\\') => word.text.extend(rest.next()),
            (Some('"'), '\\') => match rest.next() {
                Some(c) if "$`\"\\".contains(c) => word.text.push(c),
                other => word.text.extend(Some('\\').into_iter().chain(other)),
            },
            (quote, c) => {
                word.text.push(c);
                if quote.is_none() && breaks.contains(c) {
                    word.keep();
                }
            }
        }
    }
    (word, false)
}

impl Typed {
    fn keep(&mut self) {
        self.kept = self.text.chars().count();
    }

    /// Returns the shell-escaped text that bash must insert to turn a partly typed word into the completion `whole`.
    /// The text omits the leading characters that bash keeps on the command line.
    pub(crate) fn completed(&self, whole: &str) -> String {
        whole.chars().skip(self.kept).map(|c| self.escaped(c)).collect()
    }

    fn escaped(&self, c: char) -> String {
        let is_plain = !c.is_ascii() || c.is_ascii_alphanumeric() || "._-/:@%+,=".contains(c);
        match self.quote {
            None if !is_plain => format!("\\{c}"),
            Some('\'') if c == '\'' => r"'\''".to_owned(),
            Some('"') if "$`\"\\".contains(c) => format!("\\{c}"),
            // Inside double quotes, `!` triggers history expansion, and a backslash cannot escape it cleanly.
            Some('"') if c == '!' => r#""'!'""#.to_owned(),
            _ => c.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BREAKS: &str = " \t\n\"'><=;|&(:";

    #[test]
    fn removes_shell_quoting_from_words() {
        let texts = |line: &str| words(line, BREAKS).into_iter().map(|w| w.text).collect::<Vec<_>>();
        assert_eq!(texts("arctic  peers get "), ["arctic", "peers", "get", ""]);
        assert_eq!(texts(r#"arctic 'a b' "c\"d" e\ f 'it'\''s"#), ["arctic", "a b", "c\"d", "e f", "it's"]);
        assert_eq!(unquoted(r"New\ Yo"), "New Yo");
    }

    #[test]
    fn completes_only_the_part_that_bash_replaces() {
        for (line, whole, rest) in [
            ("x No", "Nord; echo RAN", r"Nord\;\ echo\ RAN"),
            ("x 'No", "Nord's $x", r"Nord'\''s $x"),
            ("x \"No", "Nord $x!", r#"Nord \$x"'!'""#),
            ("x --output=js", "--output=json", "json"),
            ("x --cluster='pr", "--cluster=prod", "prod"),
        ] {
            assert_eq!(words(line, BREAKS).last().unwrap().completed(whole), rest, "{line}");
        }
    }

    proptest! {
        #[test]
        fn a_completed_word_parses_back_to_the_same_text(whole in "[ -~üß]{1,12}", quote in prop_oneof![Just(""), Just("'"), Just("\"")]) {
            let typed = words(&format!("x {quote}"), BREAKS).pop().unwrap();
            let line = format!("x {quote}{}{quote}", typed.completed(&whole));
            prop_assert_eq!(words(&line, BREAKS).into_iter().map(|w| w.text).collect::<Vec<_>>(), ["x", &whole]);
        }
    }
}
