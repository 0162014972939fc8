//! Reads an agent's stream of events or log lines (api.md §8): either the past entries that it has stored, or new
//! entries as they arrive.

use super::{ApiRequest, Printable, ResponseBody, read};
use crate::cli::{
    errors::{CliError, Exit},
    output::Noun,
    session::CliSession,
};
use arctic_core::model::UnixTime;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value;
use std::time::Duration;
use tokio::time::timeout;

/// The `Last-Event-ID` value that requests all past events or log lines that the agent has stored.
const ALL: &str = "0";
/// The idle timeout of an event stream. The agent sends a heartbeat every 15 s (api.md §8).
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// The longest line of an event stream that is buffered. Real events are far smaller.
const LINE_MAX_BYTES: usize = 1 << 20;

/// A request for an agent's events or log lines.
pub(crate) struct Subscription<T: 'static> {
    pub path: &'static str,
    pub query: Vec<(&'static str, String)>,
    /// What error messages call the entries of the subscribed stream, such as "events".
    pub what: &'static str,
    pub noun: &'static Noun<T>,
    /// The JSON key of the timestamp in each event or log line.
    pub at: &'static str,
    /// The cutoff time from `--since`. Older events or log lines are skipped.
    pub since: Option<UnixTime>,
}

impl<T: Printable + ResponseBody> Subscription<T> {
    /// Returns all events or log lines that the agent has stored, oldest first.
    pub(crate) async fn kept(&self, session: &CliSession) -> Result<Vec<T>, CliError> {
        let mut stream = self.open(session, Some(ALL)).await?;
        let mut all = Vec::new();
        loop {
            match timeout(SILENCE_MAX, stream.next()).await {
                Ok(Next::Object(object)) => all.extend(self.wanted(&object)?),
                Ok(Next::Live) => return Ok(all),
                _ => return Err(self.ended()),
            }
        }
    }

    /// Prints events or log lines as they arrive, until the operator interrupts the command. If the stream ends or
    /// times out, reconnects and resumes after the last entry.
    pub(crate) async fn follow(&self, session: &CliSession) -> Result<(), CliError> {
        let mut last = self.since.map(|_| ALL.to_owned());
        loop {
            let mut stream = self.open(session, last.as_deref()).await?;
            let mut any = false;
            loop {
                match timeout(SILENCE_MAX, stream.next()).await {
                    Ok(Next::Object(object)) => {
                        any = true;
                        if let Some(object) = self.wanted(&object)? {
                            session.print_next(self.noun, object)?;
                        }
                    }
                    Ok(Next::Live) => {}
                    Ok(Next::End) | Err(_) => break,
                }
            }
            // The agent sends the first heartbeat immediately. If a stream ends without a second heartbeat or any
            // entry, the agent is not keeping streams open, so do not reconnect.
            if !any && stream.heartbeats < 2 {
                return Err(self.ended());
            }
            last = stream.last_id.or(last);
        }
    }

    /// Parses an event or log line. Returns `None` if it is older than the time given with `--since`.
    fn wanted(&self, object: &Value) -> Result<Option<T>, CliError> {
        let at = object[self.at].as_str().and_then(|t| UnixTime::parse_rfc3339(t).ok());
        let is_wanted = self.since.is_none_or(|since| at.is_none_or(|at| at >= since));
        is_wanted.then(|| read(&format!("GET {}", self.path), object)).transpose()
    }

    fn ended(&self) -> CliError {
        let text = format!("the agent closed the stream of {}", self.what);
        CliError::new(Exit::Unreachable, "AGENT_UNREACHABLE", text)
    }

    async fn open(&self, session: &CliSession, last_id: Option<&str>) -> Result<Stream, CliError> {
        let request = ApiRequest::get(self.path).with_query(&self.query);
        let body = session.client.stream(request, last_id).await.map_err(|e| session.explain_guess(e))?;
        Ok(Stream { body, buffer: Vec::new(), last_id: None, heartbeats: 0 })
    }
}

enum Next {
    Object(Value),
    /// The marker that the backlog of past entries is complete, so that the event stream delivers only new entries from
    /// here on.
    Live,
    End,
}

/// A parser for the subset of server-sent events that the API uses.
struct Stream {
    body: Incoming,
    buffer: Vec<u8>,
    last_id: Option<String>,
    /// The number of comment lines received on the event stream. The agent sends them as heartbeats.
    heartbeats: usize,
}

impl Stream {
    async fn next(&mut self) -> Next {
        loop {
            while let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                if let Some(next) = self.take(String::from_utf8_lossy(&line).trim_end()) {
                    return next;
                }
            }
            match self.body.frame().await {
                Some(Ok(frame)) if self.buffer.len() <= LINE_MAX_BYTES => {
                    self.buffer.extend(frame.data_ref().into_iter().flatten());
                }
                _ => return Next::End,
            }
        }
    }

    fn take(&mut self, line: &str) -> Option<Next> {
        self.heartbeats += usize::from(line.starts_with(':') && line != ": backlog");
        if let Some(id) = line.strip_prefix("id:") {
            self.last_id = Some(id.trim_start().to_owned());
        }
        match line.strip_prefix("data:").map(|data| serde_json::from_str(data.trim_start())) {
            Some(Ok(object @ Value::Object(_))) => Some(Next::Object(object)),
            _ => (line == ": live").then_some(Next::Live),
        }
    }
}
