//! Streams events or log lines to a client as server-sent events. Every position in a stream has an id, so a client
//! that reconnects can resume where it stopped.

use super::{
    Api, admission,
    answer::{ApiAnswer, ApiResult, RETRY_AFTER_S, clip, invalid},
    caller::Caller,
    request::{HEADER_LAST_EVENT_ID, Request},
};
use arctic_cluster::license::EndpointGroup;
use arctic_core::model::{Code, Refused, lock};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, watch},
    time::{Instant, sleep_until, timeout},
};

/// The maximum number of event and log streams that are open at the same time.
pub(super) const STREAMS_MAX: usize = 64;
/// The interval between keepalive messages on an event or log stream.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// How long an event or log stream may stay open before the agent closes it. This equals the lifetime of an access
/// token.
const LIFETIME: Duration = Duration::from_secs(3600);
/// An event or log stream is closed if its client reads nothing for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const CHUNKS_MAX: usize = 16;

/// A source of numbered entries for a server-sent event stream: either events or log lines.
pub(super) trait Feed: Send + Sync + 'static {
    /// Returns a watch on the sequence number of the newest event or log line.
    fn newest(&self) -> watch::Receiver<u64>;
    /// Returns the retained events or log lines that follow the sequence number `number`, each as its sequence number
    /// and its text. The text is `None` if the client's filter excludes the entry.
    fn after(&self, number: u64) -> Vec<(u64, Option<String>)>;
    /// Returns the sequence number after which an event or log stream resumes for a client that reconnects. The client
    /// last saw entry `number`, and `start` identifies the run of the agent that sent that entry. Returns `None` if
    /// entries that the client missed are no longer retained.
    fn place_of(&self, start: &str, number: u64) -> Option<u64>;
    /// Returns the message that tells a client that it has missed events or log lines.
    fn lost(&self) -> &'static str;
}

/// Responds with a server-sent event stream of the entries of `feed` that follow the id `since`.
pub(super) fn listen(r: &Request, since: Option<&str>, feed: impl Feed) -> ApiResult {
    let last = r.headers.get(&HEADER_LAST_EVENT_ID).map(|v| v.to_str().unwrap_or(""));
    let from = begin(&feed, last.or(since))?;
    let place = r.api.streams.clone().try_acquire_owned().map_err(|_| {
        Refused::new(
            Code::RateLimited,
            format!("this agent has reached its limit of {STREAMS_MAX} open event and log streams"),
        )
        .with_details(serde_json::json!({ RETRY_AFTER_S: 5 }))
    })?;
    let (chunks, received) = mpsc::channel(CHUNKS_MAX);
    let listener = Listener { api: r.api.clone(), caller: r.caller.clone(), feed, chunks, _place: place };
    tokio::spawn(listener.run(from));
    Ok(ApiAnswer::of_type("text/event-stream", "").streaming(received).uncached())
}

/// Returns the sequence number after which an event or log stream starts, given the id of the `last` entry that the
/// client has seen. Returns `None` if the client has missed entries that are no longer retained.
fn begin(feed: &impl Feed, last: Option<&str>) -> Result<Option<u64>, Refused> {
    let Some(last) = last.map(str::trim) else { return Ok(Some(*feed.newest().borrow())) };
    if last == "0" {
        return Ok(Some(0));
    }
    let parsed = last.split_once('-').and_then(|(start, number)| Some((start, number.parse().ok()?)));
    let (start, number) =
        parsed.ok_or_else(|| invalid(format!("`{}` is not a valid id of an event or a log line", clip(last))))?;
    Ok(feed.place_of(start, number))
}

struct Listener<T> {
    api: Arc<Api>,
    caller: Caller,
    feed: T,
    chunks: mpsc::Sender<Bytes>,
    _place: OwnedSemaphorePermit,
}

impl<T: Feed> Listener<T> {
    async fn run(self, from: Option<u64>) {
        let node = self.api.node.clone();
        let mut newest = self.feed.newest();
        let mut revision = node.store().revision();
        let mut entitlement = node.entitlement_watch();
        let ends = Instant::now() + LIFETIME;
        let mut last = from.unwrap_or(0);
        let lost = if from.is_none() { self.feed.lost() } else { "" };
        if !self.send(format!(": backlog\n\n{lost}")).await {
            return;
        }
        let mut beat = Instant::now();
        let mut is_permitted = false;
        loop {
            newest.borrow_and_update();
            // Read the shutdown flag before the entries, so that everything published before the shutdown is still
            // sent.
            let is_stopping = self.api.stopping.is_cancelled();
            for (number, text) in self.feed.after(last) {
                last = number;
                if let Some(text) = text
                    && !self.send(text).await
                {
                    return;
                }
            }
            is_permitted = is_permitted || self.is_allowed();
            if is_stopping || !is_permitted {
                return;
            }
            if Instant::now() >= beat {
                beat = Instant::now() + KEEPALIVE;
                if !self.send(live(node.start_id(), last)).await {
                    return;
                }
            }
            tokio::select! {
                biased;
                () = self.chunks.closed() => return,
                () = self.api.stopping.cancelled() => {}
                _ = revision.changed() => is_permitted = false,
                _ = entitlement.changed() => is_permitted = false,
                () = sleep_until(ends) => return,
                () = sleep_until(beat) => {}
                // This branch is last because it may be ready on every iteration and would starve the others.
                _ = newest.changed() => {}
            }
        }
    }

    /// Returns whether the client's token, its credential and the license still allow this event or log stream.
    fn is_allowed(&self) -> bool {
        let licensed =
            self.api.node.entitlement().is_some_and(|entitlement| {
                entitlement.check(EndpointGroup::Read, self.caller == Caller::Recovery).is_ok()
            });
        let proven = self
            .caller
            .client_id()
            .is_none_or(|client| admission::check_credential(&self.api, client, &self.caller.scopes()).is_ok());
        let is_revoked = matches!(&self.caller, Caller::Client { client_id, token_id, .. }
            if admission::check_token(&self.api, *client_id, token_id).is_err());
        licensed && proven && !is_revoked
    }

    async fn send(&self, text: String) -> bool {
        match timeout(SEND_TIMEOUT, self.chunks.send(text.into())).await {
            Ok(sent) => sent.is_ok(),
            Err(_) => {
                lock(&self.api.counts).event_dropped();
                false
            }
        }
    }
}

/// Formats a keepalive message for an event or log stream. It carries no event, only the current position from which a
/// client can resume.
fn live(start: &str, last: u64) -> String {
    format!("id: {start}-{last}\n: live\n\n")
}
