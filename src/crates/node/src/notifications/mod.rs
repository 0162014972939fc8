//! Posts the beginning and the end of each problem to the cluster's webhooks (operations.md §4).
//!
//! The administrators share the list of webhooks and a journal of what was posted to each. One of them posts the difference
//! between that journal and the current problems, so there is no queue, and another can take over at any time.

mod message;
mod post;

use super::{
    reachability::Reachability,
    reports::{
        CHECK_INTERVAL, Reports,
        courier::Courier,
        journal::{Journal, Notice},
        saved::Saved,
    },
    state::{Ids, LocalPeer, Shared, SharedMember, peers},
};
use arctic_core::model::{Code, CollectMap, Finding, Findings, Mono, PeerId, Refused, clip, hex, lock};
use arctic_host::env::Env;
use arctic_store::{Store, StoreError, Webhooks};
use post::Url;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;

const WEBHOOKS_MAX: usize = 4;
/// The pause after the first failed post. It doubles with each further failure, until `ATTEMPTS_MAX` posts have failed.
const RETRY_FIRST: Duration = Duration::from_secs(5);
/// After this many failures in a row, the same message is tried only once in `FAILURE_MEMORY`.
const ATTEMPTS_MAX: u32 = 8;
/// After this many failures in a row, the agent lets another administrator post to the webhook.
const ATTEMPTS_BEFORE_HANDOVER: u32 = 3;
/// How long failures are remembered if nothing is left to post.
const FAILURE_MEMORY: Duration = Duration::from_secs(60 * 60);

/// A webhook without its secret.
pub struct Webhook {
    pub id: String,
    pub origin: String,
    pub posted_by: Option<String>,
    /// Why the last post of that administrator failed.
    pub failure: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Message {
    webhooks: Webhooks,
    journals: BTreeMap<String, Journal>,
    /// Why the sender cannot post to some of the webhooks.
    failing: BTreeMap<String, String>,
}

struct Failures {
    count: u32,
    retry_at: Mono,
    reason: String,
    /// The keys of the notices that were due at the last attempt.
    due: BTreeSet<String>,
}

/// A message on its way to a webhook.
struct Attempt {
    id: String,
    notices: Vec<Notice>,
    due: BTreeSet<String>,
}

pub struct Notifier {
    env: Env,
    store: Store,
    findings: Findings,
    ids: Arc<Ids>,
    local: Arc<LocalPeer>,
    member: Arc<SharedMember>,
    reachability: Arc<Reachability>,
    reports: Arc<Reports>,
    journals: Saved<BTreeMap<String, Journal>>,
    failures: Mutex<BTreeMap<String, Failures>>,
    /// [`Message::failing`] of every administrator, including this one.
    failing: Mutex<BTreeMap<PeerId, BTreeMap<String, String>>>,
    /// Counts the changes that the other administrators must hear of.
    version: watch::Sender<u64>,
}

fn urls(webhooks: &Webhooks) -> BTreeMap<String, Url> {
    webhooks.iter().filter_map(|(id, url)| Some((id.clone(), Url::parse(url.as_ref()?).ok()?))).collect_map()
}

impl Notifier {
    pub const PATH: &str = "/v1/gossip/notifications";

    pub(super) fn new(shared: &Shared, reachability: &Arc<Reachability>, reports: &Arc<Reports>) -> Arc<Self> {
        Arc::new(Self {
            env: shared.env.clone(),
            store: shared.store.clone(),
            findings: shared.findings.clone(),
            ids: shared.ids.clone(),
            local: shared.local.clone(),
            member: shared.member.clone(),
            reachability: reachability.clone(),
            reports: reports.clone(),
            journals: Saved::open(shared.config.data_dir.join("notifications.json")),
            failures: Mutex::default(),
            failing: Mutex::default(),
            version: watch::Sender::default(),
        })
    }

    pub fn list(&self) -> Result<Vec<Webhook>, Refused> {
        Ok(urls(&self.store.read(|v| v.webhooks())?).iter().map(|(id, url)| self.describe(id, url)).collect())
    }

    /// Adds a webhook, unless the cluster has that URL already.
    pub async fn add(&self, text: &str, dry_run: bool) -> Result<Webhook, Refused> {
        let invalid = |text| Refused::new(Code::InvalidRequest, text);
        let url = Url::parse(text).map_err(|form| invalid(format!("a webhook must be {form}")))?;
        let (id, text, wanted) = (hex(&self.ids.fork_rng().bytes::<4>()), text.to_owned(), url.clone());
        let added = self.store.write_as_member(move |tx| {
            let known = urls(&tx.webhooks()?);
            if let Some((id, _)) = known.iter().find(|(_, known)| **known == wanted) {
                return Ok(id.clone());
            }
            if known.len() >= WEBHOOKS_MAX {
                return Err(invalid(format!("a cluster can have at most {WEBHOOKS_MAX} webhooks; delete one first")));
            }
            if !dry_run {
                tx.merge_webhooks([(id.clone(), Some(text))].into())?;
            }
            Ok(id)
        });
        let id = added.await?;
        self.tell_others();
        Ok(self.describe(&id, &url))
    }

    pub async fn delete(&self, id: &str, dry_run: bool) -> Result<(), Refused> {
        self.find(id)?;
        if dry_run { Ok(()) } else { self.merge([(id.to_owned(), None)].into()).await }
    }

    /// Posts a test message from this host.
    pub async fn test(&self, id: &str, dry_run: bool) -> Result<Webhook, Refused> {
        let (url, name) = (self.find(id)?, peers::name_of(&self.store, self.local.participant()?.identity.peer_id));
        let text = message::literal(&format!("Test from {name}: Arctic will post here when a problem begins or ends."));
        let failure = if dry_run { None } else { url.post(&*self.env.net, &text).await.err() };
        if failure.is_none() && !dry_run {
            lock(&self.failures).remove(id);
        }
        Ok(Webhook { id: id.to_owned(), origin: url.origin(), posted_by: Some(name), failure })
    }

    /// Merges the webhooks, journals and delivery failures that another administrator has sent.
    pub async fn receive(&self, from: PeerId, body: &[u8]) -> Result<(), Refused> {
        let malformed = |_| Refused::new(Code::InvalidRequest, "the list of webhooks is malformed");
        let Message { webhooks, journals, failing } = serde_json::from_slice(body).map_err(malformed)?;
        lock(&self.failing).insert(from, failing);
        for (id, journal) in journals {
            self.journals.edit().entry(id).or_default().merge(journal);
        }
        let ids: Vec<String> = webhooks.keys().cloned().collect();
        let merged = self.merge(webhooks).await;
        if let Err(e) = &merged {
            // Mark the webhooks that could not be saved as failing, so that another administrator posts to them.
            let known = self.store.read(|v| v.webhooks())?;
            for id in ids.into_iter().filter(|id| !known.contains_key(id)) {
                let failures = Failures {
                    count: ATTEMPTS_BEFORE_HANDOVER,
                    retry_at: self.env.clock.mono(),
                    reason: e.text.clone(),
                    due: BTreeSet::new(),
                };
                lock(&self.failures).insert(id, failures);
            }
        }
        merged
    }

    async fn merge(&self, webhooks: Webhooks) -> Result<(), Refused> {
        if self.store.write_as_member(move |tx| tx.merge_webhooks(webhooks)).await? {
            self.tell_others();
        }
        Ok(())
    }

    fn tell_others(&self) {
        self.version.send_modify(|version| *version += 1);
    }

    fn find(&self, id: &str) -> Result<Url, Refused> {
        let unknown = || {
            Refused::new(Code::NotFound, format!("webhook `{}` not found", clip(id)))
                .with_hint("arctic notifications list")
        };
        urls(&self.store.read(|v| v.webhooks())?).remove(id).ok_or_else(unknown)
    }

    fn describe(&self, id: &str, url: &Url) -> Webhook {
        let (poster, failure) = (self.poster(id), self.failure(id));
        Webhook {
            id: id.to_owned(),
            origin: url.origin(),
            posted_by: poster.map(|poster| peers::name_of(&self.store, poster)),
            failure,
        }
    }

    /// Returns a reason if no administrator can post to a webhook. Each of them then keeps trying.
    fn failure(&self, id: &str) -> Option<String> {
        let poster = self.poster(id)?;
        lock(&self.failing).get(&poster)?.get(id).cloned()
    }

    /// Chooses who posts to a webhook: the reachable administrator with the lowest ID, preferring those whose posts do not fail.
    fn poster(&self, id: &str) -> Option<PeerId> {
        let (members, failing) = (self.reports.reporting(), lock(&self.failing));
        let fails = |peer: &PeerId| failing.get(peer).is_some_and(|failing| failing.contains_key(id));
        members.into_iter().filter(|peer| !peer.is_restricted()).min_by_key(|peer| (fails(peer), *peer))
    }

    pub(super) async fn drive_notifications(self: Arc<Self>, stop: CancellationToken) {
        let (mut courier, mut changes) =
            (Courier::new(Self::PATH, &self.member, &self.reachability), self.version.subscribe());
        let (mut posts, mut busy) = (JoinSet::new(), BTreeSet::new());
        let mut tick = std::pin::pin!(sleep(CHECK_INTERVAL));
        loop {
            let mut attempts = Ok(vec![]);
            tokio::select! {
                biased;
                Some(Ok((attempt, outcome))) = posts.join_next() => drop(busy.take(&self.conclude(attempt, outcome))),
                () = stop.cancelled() => return self.journals.flush(),
                () = &mut tick => {
                    tick.set(sleep(CHECK_INTERVAL));
                    attempts = self.due_attempts();
                }
                Ok(()) = changes.changed() => {}
            }
            let attempts = self.publish(&mut courier).and(attempts);
            let attempts = attempts.inspect_err(|e| tracing::warn!("cannot read the webhooks: {e}"));
            for (url, mut attempt) in
                attempts.into_iter().flatten().filter(|(_, attempt)| busy.insert(attempt.id.clone()))
            {
                let (net, text) = (self.env.net.clone(), message::compose(&mut attempt.notices));
                posts.spawn(async move { (attempt, url.post(&*net, &text).await) });
            }
            self.journals.flush();
        }
    }

    fn due_attempts(&self) -> Result<Vec<(Url, Attempt)>, StoreError> {
        let (own, now) = (self.local.participant()?.identity.peer_id, self.env.clock.mono());
        let mut attempts = vec![];
        for (id, url) in urls(&self.store.read(|v| v.webhooks())?) {
            let notices = self.reports.due(self.journals.lock().entry(id.clone()).or_default());
            let due: BTreeSet<String> = notices.iter().map(Notice::key).collect();
            if due.is_empty() {
                lock(&self.failures).retain(|of, failures| *of != id || now - failures.retry_at < FAILURE_MEMORY);
                continue;
            }
            let is_new = |last: &Failures| last.due != due || now - last.retry_at >= FAILURE_MEMORY;
            let may_try = |last: &Failures| last.retry_at <= now && (last.count < ATTEMPTS_MAX || is_new(last));
            let is_own_turn = self.poster(&id) == Some(own) || self.failure(&id).is_some();
            if is_own_turn && lock(&self.failures).get(&id).is_none_or(may_try) {
                attempts.push((url, Attempt { id, notices, due }));
            }
        }
        Ok(attempts)
    }

    /// Records the outcome of a post, and returns the ID of its webhook.
    fn conclude(&self, Attempt { id, notices, due }: Attempt, outcome: Result<(), String>) -> String {
        let earlier = lock(&self.failures).remove(&id).map_or(0, |failures| failures.count).min(ATTEMPTS_MAX - 1);
        match outcome {
            Ok(()) => {
                self.journals.edit().entry(id.clone()).or_default().record(notices);
                self.tell_others();
            }
            Err(reason) => {
                tracing::info!(webhook = id, "cannot post a notification: {reason}");
                let retry_at = self.env.clock.mono() + RETRY_FIRST * (1 << earlier);
                lock(&self.failures).insert(id.clone(), Failures { count: earlier + 1, retry_at, reason, due });
            }
        }
        id
    }

    /// Drops the state of deleted webhooks, updates the `doctor` findings, and sends the state to the other administrators.
    fn publish(&self, courier: &mut Courier) -> Result<(), StoreError> {
        let (own, webhooks) = (self.local.participant()?.identity.peer_id, self.store.read(|v| v.webhooks())?);
        self.journals.lock().retain(|id, _| webhooks.get(id) != Some(&None));
        lock(&self.failures).retain(|id, _| webhooks.get(id) != Some(&None));
        let lasting = |(id, last): (&String, &Failures)| {
            (last.count >= ATTEMPTS_BEFORE_HANDOVER).then(|| (id.clone(), last.reason.clone()))
        };
        let failing = lock(&self.failures).iter().filter_map(lasting).collect_map();
        if lock(&self.failing).insert(own, failing.clone()).unwrap_or_default() != failing {
            self.tell_others();
        }
        let finding = |(id, reason)| {
            let fix = "Check the webhook and this host's way to it. Then run `arctic notifications test` on this host.";
            Finding::new("notification.delivery", format!("the last posts to webhook {id} failed: {reason}"), fix)
        };
        let undelivered = failing.iter().filter(|(id, _)| self.failure(id).is_some());
        self.findings.set("notifications", undelivered.map(finding).collect());
        if !webhooks.is_empty() || !failing.is_empty() {
            let (version, message) = (*self.version.borrow(), || {
                json!(Message { webhooks, journals: self.journals.lock().clone(), failing })
            });
            let (reporting, mut peers) =
                (self.reports.reporting(), self.store.read(|v| v.trusted_peers()).unwrap_or_default());
            peers.retain(|peer| reporting.contains(&peer.peer_id));
            courier.deliver(self.env.clock.mono(), &peers, version, message);
        }
        Ok(())
    }
}
