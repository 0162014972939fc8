//! Parses `/etc/arctic/agent.env` by the rules of systemd's `EnvironmentFile=` (systemd.exec(5)).
//!
//! systemd passes the file to the agent as its environment, and silently skips lines that it cannot parse. This module
//! finds the lines that do not have their intended effect. Such a line never stops the agent from starting.

use super::first_start::{FirstStart, JOIN_SETTINGS};
use arctic_core::model::{Finding, nearest};
use arctic_node::{Config, SETTINGS};
use std::{io, ops::Range};

pub(crate) const PATH: &str = "/etc/arctic/agent.env";
/// The names of the agent settings whose value is a file system path.
pub(crate) const PATH_SETTINGS: [&str; 4] = ["DATA_DIR", "RECOVERY_TOKEN_PATH", "API_TLS_CERT", "API_TLS_KEY"];
/// The standard variable that names the certificate authorities of webhooks.
const TRUSTED_CERTIFICATES: &str = "SSL_CERT_FILE";
const BYTE_ORDER_MARK: char = '\u{feff}';

pub(crate) struct SettingsFile {
    bytes: Vec<u8>,
    entries: Vec<Entry>,
}

/// An assignment in the agent's settings file, or any other text in it that is neither blank nor a comment. A value may
/// continue over several lines.
struct Entry {
    line: usize,
    span: Range<usize>,
    /// The text before the equals sign in a line of the settings file, or the whole line if it has none.
    name: String,
    value: Option<Value>,
    follows_backslash_comment: bool,
}

#[derive(Default)]
struct Value {
    text: String,
    has_comment: bool,
    has_open_quote: bool,
}

/// A line of the agent's settings file that does not have its intended effect. The reason quotes only known settings,
/// because other lines may contain secrets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub line: usize,
    pub reason: String,
}

impl Problem {
    pub(crate) fn finding(&self) -> Finding {
        Finding::new("config.settings", self.to_string(), format!("$EDITOR {PATH}"))
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PATH}, line {}: {}", self.line, self.reason)
    }
}

/// Returns the variable name, the default and the description of every setting, including those for the first start.
pub(crate) fn all_settings() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    SETTINGS.iter().copied().chain(JOIN_SETTINGS)
}

pub(crate) fn is_setting(name: &str) -> bool {
    all_settings().any(|(known, ..)| known == name)
}

impl SettingsFile {
    /// Reads this host's settings file. Returns `None` if it does not exist.
    pub(crate) fn read() -> io::Result<Option<Self>> {
        match std::fs::read(PATH) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(|bytes| Some(Self::parse(bytes))),
        }
    }

    /// Parses the agent's settings file from bytes, because its comments may be in any encoding.
    pub(crate) fn parse(bytes: Vec<u8>) -> Self {
        let (mut entries, mut start, mut line) = (Vec::new(), 0, 1);
        let mut backslash_comment_line = None;
        while start < bytes.len() {
            let rest = &bytes[start..];
            let text = rest.split(|byte| matches!(byte, b'\n' | b'\r')).next().unwrap_or_default();
            let length = match rest[0] {
                b' ' | b'\t' | b'\n' | b'\r' => 1,
                b'#' | b';' => {
                    backslash_comment_line = text.ends_with(b"\\").then_some(line);
                    text.len()
                }
                _ => {
                    let (name, value, length) = match text.iter().position(|byte| *byte == b'=') {
                        Some(equals) => {
                            let (value, length) = Value::parse(&rest[equals + 1..]);
                            (&text[..equals], Some(value), equals + 1 + length)
                        }
                        None => (text, None, text.len()),
                    };
                    entries.push(Entry {
                        line,
                        span: start..start + length,
                        name: String::from_utf8_lossy(name.trim_ascii_end()).into_owned(),
                        value,
                        follows_backslash_comment: backslash_comment_line == Some(line - 1),
                    });
                    length
                }
            };
            line += rest[..length].iter().filter(|byte| **byte == b'\n').count();
            start += length;
        }
        Self { bytes, entries }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the value that systemd assigns to the variable `name`.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.last(name)?.value.as_ref().map(|value| value.text.as_str())
    }

    /// Returns the assignments that systemd passes on, in their order.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        let is_name = |name: &str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        let assigned = self.entries.iter().filter_map(|e| Some((e.name.as_str(), e.value.as_ref()?.text.as_str())));
        assigned.filter(move |(name, value)| is_name(name) && !value.contains('\0'))
    }

    /// Returns the number of the line in the settings file that determines the value of the variable `name`.
    pub(crate) fn line_of(&self, name: &str) -> Option<usize> {
        self.last(name).map(|entry| entry.line)
    }

    fn last(&self, name: &str) -> Option<&Entry> {
        self.entries.iter().rfind(|entry| entry.name == name && entry.value.is_some())
    }

    /// Returns a copy of the settings file in which `NAME=value` replaces the effective assignment of `name`, or is
    /// appended. All other lines are unchanged.
    pub(crate) fn with(&self, name: &str, value: &str) -> Self {
        let (mut bytes, assignment) = (self.bytes.clone(), format!("{name}={value}"));
        if bytes.last().is_some_and(|last| *last != b'\n') {
            bytes.push(b'\n');
        }
        match self.last(name) {
            Some(entry) => drop(bytes.splice(entry.span.clone(), assignment.bytes())),
            None => bytes.extend(assignment.bytes().chain(*b"\n")),
        }
        Self::parse(bytes)
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let problem = |entry: &Entry| Some(Problem { line: entry.line, reason: self.problem_of(entry)? });
        self.entries.iter().filter_map(problem).collect()
    }

    /// Returns the first problem that would make the agent join with other settings than the file means.
    pub(super) fn problem_for_join(&self) -> Option<Problem> {
        let is_about_join = |entry: &&Entry| {
            let text = String::from_utf8_lossy(&self.bytes[entry.span.clone()]).to_ascii_uppercase();
            let is_overridden =
                is_setting(&entry.name) && self.last(&entry.name).is_some_and(|last| last.line > entry.line);
            let is_close = nearest(&entry.name, JOIN_SETTINGS.map(|(name, ..)| name)).is_some();
            !is_overridden
                && (is_close
                    || text.lines().any(|line| line.split('=').next().is_some_and(|name| name.contains("JOIN"))))
        };
        self.entries
            .iter()
            .filter(is_about_join)
            .find_map(|entry| Some(Problem { line: entry.line, reason: self.problem_of(entry)? }))
    }

    /// Returns a problem for each valid setting whose value in the settings file differs from the value that the
    /// running agent uses. This happens after the file is edited and before the agent is reloaded.
    pub(crate) fn not_in_effect(&self, environment: impl Fn(&str) -> Option<String>) -> Vec<Problem> {
        let differs =
            |name: &str| environment(name).as_deref().unwrap_or_default() != self.get(name).unwrap_or_default();
        let valid = SETTINGS.iter().filter_map(|(name, ..)| self.last(name)).filter(|e| self.problem_of(e).is_none());
        let problem = |entry: &Entry| Problem {
            line: entry.line,
            reason: format!(
                "{} is not in effect, because the running agent was started without the value on this line",
                entry.name
            ),
        };
        valid.filter(|entry| differs(&entry.name)).map(problem).collect()
    }

    fn problem_of(&self, entry: &Entry) -> Option<String> {
        let name = entry.name.as_str();
        let raw = &self.bytes[entry.span.clone()];
        if let Some(rest) = name.strip_prefix(BYTE_ORDER_MARK) {
            let rest = rest.trim_start();
            let is_harmless = rest.starts_with(['#', ';']) || rest.is_empty() && entry.value.is_none();
            let reason = "a byte-order mark makes systemd ignore this line; save the file as UTF-8 without one";
            return (!is_harmless).then(|| reason.to_owned());
        }
        if raw.contains(&0) || entry.value.is_some() && str::from_utf8(raw).is_err() {
            return Some("this line is not UTF-8 text, so systemd ignores the whole file; save it as UTF-8".to_owned());
        }
        let Some(value) = &entry.value else {
            return Some("the line has no equals sign and is ignored; write it as NAME=value".to_owned());
        };
        if value.has_open_quote {
            return Some("a quote is not closed on this line, so the following lines become part of the value".into());
        }
        if !is_setting(name) && name != TRUSTED_CERTIFICATES {
            return Some(not_a_setting(name));
        }
        let last = self.last(name)?;
        if self.get(name) != Some(&value.text) {
            return Some(format!("this line has no effect, because line {} sets {name} again", last.line));
        }
        if entry.follows_backslash_comment {
            return Some(format!("systemd before version 254 ignores {name}, because the comment above ends with \\"));
        }
        if value.has_comment {
            return Some(format!(
                "the comment becomes part of the value of {name}; put the comment on a line of its own"
            ));
        }
        let alone = |variable: &str| (variable == name).then(|| value.text.clone());
        if let Err(e) = Config::read(alone).and(FirstStart::read(alone)) {
            return Some(e.to_string());
        }
        let is_relative = PATH_SETTINGS.contains(&name) && !value.text.is_empty() && !value.text.starts_with('/');
        is_relative.then(|| format!("{name}={} must be an absolute path; ~ and $ are not expanded", value.text))
    }
}

fn not_a_setting(name: &str) -> String {
    if name.split_whitespace().next() == Some("export") {
        return "systemd ignores a line that begins with `export`; remove that word".to_owned();
    }
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return "the text before the equals sign is not a valid variable name, so the line is ignored".to_owned();
    }
    match nearest(name, all_settings().map(|(known, ..)| known)) {
        Some(meant) => format!("the agent has no setting {name}; did you mean {meant}?"),
        None => format!("the agent has no setting {name}; `arctic agent run --help` lists the settings"),
    }
}

impl Value {
    /// Parses the value after an equals sign in the settings file, and returns it with the number of bytes consumed.
    fn parse(bytes: &[u8]) -> (Self, usize) {
        let (mut value, mut text, mut at) = (Self::default(), Vec::new(), 0);
        let mut quote = None;
        // Once unquoted text has begun, quotes are ordinary characters.
        let mut is_unquoted = false;
        let mut trimmed_length = 0;
        while let Some(&byte) = bytes.get(at) {
            at += 1;
            match (quote, byte) {
                (None, b'\n' | b'\r') => {
                    at -= 1;
                    break;
                }
                (None, b' ' | b'\t') => {
                    text.extend(is_unquoted.then_some(byte));
                    continue;
                }
                (None, b'"' | b'\'') if !is_unquoted => quote = Some(byte),
                (Some(open), _) if byte == open => quote = None,
                (None | Some(b'"'), b'\\') => {
                    is_unquoted |= quote.is_none();
                    match (quote, bytes.get(at)) {
                        (_, None | Some(b'\n')) | (None, Some(b'\r')) => {}
                        (Some(_), Some(&next)) if !b"\"\\`$".contains(&next) => text.extend([byte, next]),
                        (_, Some(&next)) => text.push(next),
                    }
                    at = bytes.len().min(at + 1);
                }
                (Some(_), _) => {
                    value.has_open_quote |= byte == b'\n';
                    text.push(byte);
                }
                (None, _) => {
                    is_unquoted = true;
                    value.has_comment |= byte == b'#' && matches!(bytes[..at - 1].last(), Some(b' ' | b'\t'));
                    text.push(byte);
                }
            }
            trimmed_length = text.len();
        }
        value.text = String::from_utf8_lossy(&text[..trimmed_length]).into_owned();
        (value, at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use arctic_core::model::Rng;

    fn file(bytes: &[u8]) -> SettingsFile {
        SettingsFile::parse(bytes.to_vec())
    }

    #[test]
    fn only_a_faulty_line_about_the_join_holds_it_up() {
        for (text, cause) in [
            ("JOIN_FAILCLOSED=true", "did you mean JOIN_FAIL_CLOSED"),
            ("JION_FAIL_CLOSED=true", "did you mean JOIN_FAIL_CLOSED"),
            ("export JOIN_FAIL_CLOSED=true", "`export`"),
            ("\u{feff}JOIN_FAIL_CLOSED=true", "byte-order mark"),
            ("JOIN_FAIL_CLOSED: true", "no equals sign"),
            ("JOIN_NAME=lima # the shop", "comment"),
            ("LOG_LEVEL=\"info\nJOIN_FAIL_CLOSED=true\n", "quote"),
        ] {
            assert!(
                file(text.as_bytes()).problem_for_join().is_some_and(|problem| problem.reason.contains(cause)),
                "{text}"
            );
        }
        assert_eq!(file(b"LOG_LEVL=info\r\nJOIN_NAME=a\r\nJOIN_NAME='shop #4'\r\n").problem_for_join(), None);
        assert_eq!(file(b"SSL_CERT_FILE=/etc/ssl/cert.pem").problems(), []);
    }

    #[test]
    fn parses_values_as_systemd_does() {
        let cases: [(&[u8], &str); 9] = [
            (b"  DATA_DIR = /srv/a b  \r\n", "/srv/a b"),
            (b"# Z\xfcrich\nDATA_DIR=/srv", "/srv"),
            (b"\xef\xbb\xbf# NAME=value\nDATA_DIR=/srv\n", "/srv"),
            (b"DATA_DIR=/srv/\\\narctic\n", "/srv/arctic"),
            (b"DATA_DIR=\"/srv/#1 \\\"a\\\" \\n\"\n", "/srv/#1 \"a\" \\n"),
            (b"DATA_DIR='/srv/\\a' \"/b\"\n", "/srv/\\a/b"),
            (b"DATA_DIR=/srv/it's#1\n", "/srv/it's#1"),
            (b"DATA_DIR=/srv\n; DATA_DIR=/other\nDATA_DIR=/srv\n", "/srv"),
            (b"DATA_DIR=\n", ""),
        ];
        for (text, value) in cases {
            let file = file(text);
            assert_eq!((file.get("DATA_DIR"), file.problems()), (Some(value), vec![]), "{}", text.escape_ascii());
        }
    }

    #[test]
    fn reports_an_ineffective_line_with_its_number() {
        let cases: [(&[u8], &str); 14] = [
            (b"export API_ACCESS=internal", "`export`"),
            (b"\xef\xbb\xbfAPI_ACCESS=internal", "byte-order mark"),
            (b"API_ACESS=internal", "did you mean API_ACCESS?"),
            (b"api_access=internal", "did you mean API_ACCESS?"),
            (b"PASSWORD=hunter2", "no setting PASSWORD"),
            (b"PASSWORD: hunter2", "no equals sign"),
            (b"PASSWORD: hunter2=", "not a valid variable name"),
            (b"DATA_DIR=/opt/tillered # as before", "the comment becomes part"),
            (b"DATA_DIR=~/arctic", "absolute path"),
            (b"DATA_DIR=/srv/Z\xfcrich", "ignores the whole file"),
            (b"A\0P\0I\0", "ignores the whole file"),
            (b"DATA_DIR=\"/srv\nPASSWORD=hunter2", "not closed"),
            (b"API_PORT=1\nAPI_PORT=2", "line 4 sets API_PORT again"),
            (b"LOG_LEVEL=warning", "expected one of"),
        ];
        for (text, reason) in cases {
            let problems = file(&[b"ON_STOP=ke\\\nep\n", text, b"\n"].concat()).problems();
            let [Problem { line: 3, reason: found }] = &problems[..] else { panic!("{reason}: {problems:?}") };
            assert!(found.contains(reason) && !found.contains("hunter2"), "{found}");
        }
        assert!(file(b"# C:\\\nAPI_PORT=1\n").problems()[0].reason.contains("the comment above"));
    }

    #[test]
    fn reports_a_setting_that_differs_in_the_running_agent() {
        let file = file(b"API_PORT=9090\nON_STOP=keep\nLOG_LEVEL=\nLOG_FORMAT=bad\n");
        let found = file.not_in_effect(|name| (name == "ON_STOP").then(|| "keep".to_owned()));
        assert_eq!(found.iter().map(|problem| problem.line).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn a_change_replaces_the_effective_assignment_and_keeps_all_other_bytes() {
        let changed = file(b"# Z\xfcrich\nAPI_PORT=1\nAPI_PORT=8\\\n0").with("API_PORT", "2").with("ON_STOP", "keep");
        assert_eq!(changed.bytes(), b"# Z\xfcrich\nAPI_PORT=1\nAPI_PORT=2\nON_STOP=keep\n");
    }

    #[test]
    fn problems_in_arbitrary_files_point_at_existing_lines() {
        const PIECES: [&[u8]; 12] =
            [b"API_PORT", b"=", b"1", b"\\", b"\"", b"'", b" ", b"#", b"\n", b"\r", b"\xfc", b"\xef\xbb\xbf"];
        let mut rng = Rng::from_seed([1; 32]);
        for _ in 0..2000 {
            let bytes = rng.bytes::<12>().map(|n| PIECES[usize::from(n) % PIECES.len()]).concat();
            let lines = 1..=bytes.split(|byte| *byte == b'\n').count();
            assert!(file(&bytes).problems().iter().all(|p| lines.contains(&p.line)), "{}", bytes.escape_ascii());
        }
    }
}
