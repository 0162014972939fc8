//! The CLI's errors: exit codes and the error format of cli.md §2.

use arctic_api_types::responses::{ErrorBody, key};
use arctic_core::model::nearest;
use serde_json::{Value, json};
use std::fmt::Write;

/// The most lines that an error takes on the terminal (cli.md §2).
const LINES_MAX: usize = 8;
const FACT_MAX_CHARS: usize = 300;

/// The CLI's exit codes (cli.md §2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Done = 0,
    General = 1,
    Usage = 2,
    Config = 3,
    Unreachable = 4,
    Denied = 5,
    Degraded = 6,
    NotApplied = 7,
    Licensed = 8,
    Pending = 10,
    Interrupted = 130,
    Terminated = 143,
}

impl Exit {
    /// Returns the exit code for an API error code (api.md §1).
    pub(crate) fn of_code(code: &str) -> Exit {
        match code {
            "UNAUTHORIZED" | "TOKEN_EXPIRED" | "FORBIDDEN" | "API_ACCESS_INTERNAL" => Exit::Denied,
            _ if code.starts_with("LICENSE_") || code.ends_with("_LIMIT_EXCEEDED") => Exit::Licensed,
            "MISSING_FIELD" | "INVALID_CIDR" | "INVALID_TRANSPORT" => Exit::Usage,
            "PEER_UNREACHABLE" => Exit::Unreachable,
            _ => Exit::General,
        }
    }
}

/// An error that the CLI shows to the operator. Its first line is `Error: ` followed by `text`. For some errors, the
/// specification prescribes the exact wording of `text`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CliError {
    pub exit: Exit,
    pub text: String,
    pub facts: Vec<(String, String)>,
    pub hint: Option<Box<str>>,
    pub code: String,
    pub request_id: Option<Box<str>>,
    /// The API's error object as it was received, which `-j` prints.
    pub response: Option<Box<Value>>,
}

impl CliError {
    pub(crate) fn new(exit: Exit, code: &str, text: impl Into<String>) -> Self {
        Self {
            exit,
            text: text.into(),
            facts: Vec::new(),
            hint: None,
            code: code.to_owned(),
            request_id: None,
            response: None,
        }
    }
    pub(crate) fn usage(text: impl Into<String>) -> Self {
        Self::new(Exit::Usage, "USAGE", text)
    }
    /// Returns the error for a missing flag, such as `--service is required`.
    pub(crate) fn missing(flag: &str) -> Self {
        Self::new(Exit::Usage, "MISSING_FIELD", format!("{flag} is required"))
    }
    pub(crate) fn not_found(text: impl Into<String>) -> Self {
        Self::new(Exit::General, "NOT_FOUND", text)
    }
    pub(crate) fn config(text: impl Into<String>) -> Self {
        Self::new(Exit::Config, "CONFIG_INVALID", text)
    }
    pub(crate) fn internal(text: impl Into<String>) -> Self {
        Self::new(Exit::General, "INTERNAL", text)
    }

    pub(crate) fn conflict(text: impl Into<String>) -> Self {
        Self::new(Exit::General, "CONFLICT", text)
    }

    pub(crate) fn invalid_file(text: impl Into<String>) -> Self {
        Self::new(Exit::General, "FILE_INVALID", text)
    }

    pub(crate) fn partial_failure(text: impl Into<String>) -> Self {
        Self::new(Exit::Degraded, "PARTIAL_FAILURE", text)
    }

    pub(crate) fn with_fact(mut self, name: &str, value: impl Into<String>) -> Self {
        self.facts.push((name.to_owned(), value.into()));
        self
    }
    pub(crate) fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into().into_boxed_str());
        self
    }
    /// Replaces the error's hint with "did you mean …?" if one of the `known` names is close to the mistyped name
    /// `typed`.
    pub(crate) fn with_near<'a>(self, typed: &str, known: impl IntoIterator<Item = &'a str>) -> Self {
        match nearest(typed, known) {
            Some(near) => self.with_hint(format!("did you mean {near}?")),
            None => self,
        }
    }
    /// Replaces the error message, including in the object that `-j` prints.
    pub(crate) fn with_text(mut self, text: &str) -> Self {
        text.clone_into(&mut self.text);
        if let Some(response) = self.response.as_mut().and_then(|a| a.as_object_mut()) {
            response.insert(key!(ErrorBody.error).to_owned(), Value::from(text));
        }
        self
    }

    /// Builds the error for an HTTP error response. If the body is not an error object, the message gives the HTTP
    /// status.
    pub(crate) fn from_response(status: u16, body: &[u8], request_id: Option<&str>) -> Self {
        let mut json: Value = serde_json::from_slice(body).unwrap_or_default();
        let mut body = match arctic_api_types::json::read::<ErrorBody>(&json) {
            Ok(body) if json[key!(ErrorBody.error)].is_string() => body,
            _ => return Self::from_bare_status(status, request_id),
        };
        // In an OAuth 2.0 error, `error` is a machine-readable code and `error_description` is the message.
        if let (Some(description), Some(object)) = (body.error_description.take(), json.as_object_mut()) {
            object.remove(key!(ErrorBody.error_description));
            object.insert(key!(ErrorBody.error).to_owned(), json!(description));
            body.error = description;
        }
        let code = if body.code.is_empty() { code_of_status(status).to_owned() } else { one_line(&body.code) };
        let mut error = Self::new(Exit::of_code(&code), &code, one_line(&body.error));
        error.hint = body.hint.map(|hint| one_line(&hint).into());
        error.request_id = body.request_id.as_deref().or(request_id).map(|id| one_line(id).into());
        error.facts = facts_of(body.details.as_ref());
        error.response = Some(Box::new(json));
        error
    }

    fn from_bare_status(status: u16, request_id: Option<&str>) -> Self {
        let code = code_of_status(status);
        let mut error = Self::new(Exit::of_code(code), code, format!("the agent responded with HTTP {status}"));
        error.request_id = request_id.map(|id| one_line(id).into_boxed_str());
        error
    }

    /// Formats the error for the terminal, without a trailing newline.
    pub(crate) fn render_text(&self, color: bool) -> String {
        let (red, dim, plain) = if color { ("\x1b[31m", "\x1b[2m", "\x1b[0m") } else { ("", "", "") };
        let mut out = format!("{red}Error:{plain} {}", one_line(&self.text));
        let space = LINES_MAX - 2 - usize::from(self.hint.is_some());
        let width = self.facts.iter().take(space).map(|(name, _)| name.chars().count()).max().unwrap_or(0);
        for (name, value) in self.facts.iter().take(space) {
            let _ = write!(out, "\n  {:width$}  {}", one_line(name), one_line(value));
        }
        if let Some(hint) = &self.hint {
            let _ = write!(out, "\n  {dim}hint:{plain} {}", one_line(hint));
        }
        let _ = write!(out, "\n  code: {}", self.code);
        if let Some(id) = &self.request_id {
            let _ = write!(out, "   request: {id}");
        }
        out
    }

    /// Returns the API's error object, or an object of the same shape for an error that arose in the CLI.
    pub(crate) fn render_object(&self) -> Value {
        if let Some(response) = &self.response {
            return Value::clone(response);
        }
        let mut object = json!({ key!(ErrorBody.error): self.text, key!(ErrorBody.code): self.code });
        if let Some(hint) = &self.hint {
            object[key!(ErrorBody.hint)] = json!(hint);
        }
        if !self.facts.is_empty() {
            object[key!(ErrorBody.details)] = self.facts.iter().cloned().collect();
        }
        if let Some(id) = &self.request_id {
            object[key!(ErrorBody.request_id)] = json!(id);
        }
        object
    }
}

fn code_of_status(status: u16) -> &'static str {
    match status {
        400 => "INVALID_REQUEST",
        401 => "UNAUTHORIZED",
        403 => "FORBIDDEN",
        404 => "NOT_FOUND",
        409 => "CONFLICT",
        413 => "PAYLOAD_TOO_LARGE",
        415 => "UNSUPPORTED_MEDIA_TYPE",
        429 => "RATE_LIMITED",
        _ => "INTERNAL",
    }
}

fn facts_of(details: Option<&Value>) -> Vec<(String, String)> {
    match details {
        Some(Value::Object(map)) => {
            map.iter().filter(|(_, v)| !v.is_null()).map(|(k, v)| (k.clone(), detail_text(v))).collect()
        }
        Some(Value::Null) | None => Vec::new(),
        Some(other) => vec![("details".to_owned(), detail_text(other))],
    }
}

/// Formats a JSON value for display, with semicolons between array items and commas between the values of an object.
fn detail_text(value: &Value) -> String {
    match value {
        Value::String(s) => s.clone(),
        Value::Array(items) => items.iter().map(detail_text).collect::<Vec<_>>().join("; "),
        Value::Object(map) => map.values().map(detail_text).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

/// Makes untrusted text safe to print on one line: replaces control characters with spaces and limits the length.
pub(crate) fn one_line(text: &str) -> String {
    one_line_of(text, FACT_MAX_CHARS)
}

pub(crate) fn one_line_of(text: &str, max_chars: usize) -> String {
    text.chars().take(max_chars).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_nested_details_as_plain_text() {
        let tried = json!({"tried": [{"direction": "forward", "endpoint": "a:1", "error": "connection refused"},
            {"direction": "forward", "endpoint": "b:1", "error": "connection timeout"}], "attempts": 3, "none": null});
        let facts = facts_of(Some(&tried));
        let told = "forward, a:1, connection refused; forward, b:1, connection timeout";
        assert_eq!(facts, [("attempts".to_owned(), "3".to_owned()), ("tried".to_owned(), told.to_owned())]);
    }

    #[test]
    fn shows_the_text_details_hint_code_and_request_id_of_an_api_error() {
        let body =
            br#"{"error":"handshake failed: license mismatch","code":"LICENSE_MISMATCH","hint":"arctic license status",
            "details":{"peer":"10.0.0.12:8080","expected":"cust_A","none":null},"request_id":"req_1"}"#;
        let error = CliError::from_response(422, body, Some("req_2"));
        assert_eq!(error.exit, Exit::Licensed);
        assert_eq!(
            error.render_text(false),
            "Error: handshake failed: license mismatch\n  expected  cust_A\n  peer      10.0.0.12:8080\n  \
             hint: arctic license status\n  code: LICENSE_MISMATCH   request: req_1"
        );
        assert_eq!(error.render_object(), serde_json::from_slice::<Value>(body).unwrap());
    }

    #[test]
    fn an_error_has_at_most_eight_lines_and_no_control_characters() {
        let mut error = CliError::not_found("x\ny\x1b[2J").with_hint("h");
        for i in 0..20 {
            error = error.with_fact(&format!("f{i}"), "a\nb");
        }
        let text = error.render_text(false);
        assert_eq!(text.lines().count(), LINES_MAX);
        assert!(!text.contains('\x1b'));
    }

    #[test]
    fn reports_the_http_status_if_the_body_is_not_an_error_object() {
        let error = CliError::from_response(502, b"<html>", None);
        assert_eq!((error.exit, error.text.as_str()), (Exit::General, "the agent responded with HTTP 502"));
        assert_eq!(CliError::from_response(401, b"", None).exit, Exit::Denied);
    }
}
