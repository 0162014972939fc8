//! Group commit, which lets concurrent database writes share one sync to disk.
//!
//! Every write is submitted to a queue. One submitter at a time is the leader. It runs the queued writes, each in its
//! own savepoint, commits once, notifies their submitters, and passes the lead to the first submitter that is still
//! waiting. A leader therefore runs one commit, which includes its own write, and gets its result no matter how many
//! writes arrive later. Without contention, writes run in order on their callers' threads.

use super::{Revision, Store, StoreError, Tx, View, disk::Disk, read_cache::ParsedRecords};
use arctic_core::model::lock;
use rusqlite::{Connection, TransactionBehavior};
use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
};
use tokio::sync::{oneshot, watch};

/// The maximum number of database writes in one group commit. Further writes wait for the next commit, so that a long
/// queue cannot delay the earliest writes without limit.
const BATCH_MAX_WRITES: usize = 256;

/// A callback that reports the result of a group commit to the caller that submitted a write.
type Notify = Box<dyn FnOnce(Result<(), Arc<StoreError>>) + Send>;
/// A database write that is queued for the next group commit. The closure gets the transaction, or `None` if the batch
/// has already failed and the write must be skipped. It returns whether its changes should be kept, and the callback
/// that reports the result to the waiting caller.
type Job = Box<dyn FnOnce(Option<&Tx<'_>>) -> (bool, Notify) + Send>;

pub(super) struct GroupCommit {
    disk: Mutex<Disk>,
    pub parsed: ParsedRecords,
    queue: Mutex<Queue>,
    pub revision: watch::Sender<Revision>,
    /// Whether the revision has changed without waking its watchers.
    is_unannounced: AtomicBool,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Whether a writer is currently the group commit's leader, which commits the queued database writes. If there is
    /// no leader, the queue is empty.
    is_led: bool,
}

struct Waiting {
    job: Job,
    /// The channel to the caller that is waiting for this database write. A message on it makes that caller the group
    /// commit's leader, which must commit the next batch.
    lead: Option<oneshot::Sender<Lead>>,
}

/// The duty to commit the queued database writes, which one caller (the leader) holds at a time. When this value is
/// dropped, the duty passes to the first caller that is still waiting for its write. If all those callers have gone,
/// the drop itself commits their writes.
struct Lead(Option<Arc<GroupCommit>>);

impl Lead {
    fn commit(self) {
        if let Some(writer) = &self.0 {
            writer.commit_batch();
        }
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        if let Some(writer) = self.0.take() {
            while !writer.pass_on_lead() {
                writer.commit_batch();
            }
        }
    }
}

impl Tx<'_> {
    /// Keeps this write from waking the revision's watchers until [`Store::announce`] or another write. Reads see it at once.
    pub fn announce_later(&self) {
        self.can_wait.set(true);
    }
}

impl Store {
    /// Wakes the watchers of the revision if [`Tx::announce_later`] has left them asleep, and returns whether it had.
    pub fn announce(&self) -> bool {
        self.writer.revision.send_if_modified(|_| self.writer.is_unannounced.swap(false, SeqCst))
    }

    /// Runs `f` in a database transaction that is durable when this function returns. If `f` returns an error, its
    /// changes are rolled back. Writes that arrive during a commit share the next commit.
    pub async fn write<T, E, F>(&self, f: F) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<StoreError> + Send + 'static,
        F: FnOnce(&Tx<'_>) -> Result<T, E> + Send + 'static,
    {
        let (notify, mut notified) = oneshot::channel();
        let job = move |tx: Option<&Tx<'_>>| -> (bool, Notify) {
            let result = tx.map(f);
            let stays = matches!(result, Some(Ok(_)));
            let answer = move |commit: Result<(), Arc<StoreError>>| {
                let outcome = match (result, commit) {
                    (Some(Err(e)), _) => Err(e),
                    (Some(Ok(value)), Ok(())) => Ok(value),
                    (_, Err(error)) => Err(error.for_each_writer().into()),
                    (None, Ok(())) => {
                        Err(StoreError::Commit("internal error: the change was skipped and not saved".into()).into())
                    }
                };
                // The send fails if the caller has gone, and then nobody needs the result.
                drop(notify.send(outcome));
            };
            (stays, Box::new(answer))
        };
        let (give, mut lead) = oneshot::channel();
        if let Some(lead) = self.writer.submit(Box::new(job), give) {
            lead.commit();
        }
        let outcome = tokio::select! {
            biased;
            outcome = &mut notified => outcome,
            Ok(lead) = &mut lead => {
                lead.commit();
                notified.await
            }
        };
        outcome.expect("a write that panicked has no result")
    }
}

impl GroupCommit {
    pub(crate) fn new(disk: Disk) -> Self {
        let (queue, revision) = (Mutex::default(), watch::Sender::default());
        Self {
            disk: Mutex::new(disk),
            parsed: ParsedRecords::default(),
            queue,
            revision,
            is_unannounced: AtomicBool::default(),
        }
    }

    /// Queues a database write for the group commit. Returns the leader role if there is no leader, in which case the
    /// caller must commit the queue.
    fn submit(self: &Arc<Self>, job: Job, give: oneshot::Sender<Lead>) -> Option<Lead> {
        let mut queue = self.queue();
        queue.waiting.push_back(Waiting { job, lead: Some(give) });
        let is_led = std::mem::replace(&mut queue.is_led, true);
        (!is_led).then(|| Lead(Some(self.clone())))
    }

    /// Commits one batch of database writes from the front of the group commit queue.
    fn commit_batch(&self) {
        let (batch, unled): (Vec<Job>, Vec<_>) = {
            let waiting = &mut self.queue().waiting;
            let count = waiting.len().min(BATCH_MAX_WRITES);
            waiting.drain(..count).map(|waiting| (waiting.job, waiting.lead)).unzip()
        };
        allowed_to_block(|| self.run(&mut self.disk(), batch));
        // Drop the channels that pass on the leader role only after the submitters are notified. Dropping them earlier
        // would wake each submitter twice.
        drop(unled);
    }

    /// Passes the group commit's leader role to a caller whose write is queued, or gives it up if the queue is empty.
    /// Returns false if writes are queued but none of their callers is still waiting.
    fn pass_on_lead(self: &Arc<Self>) -> bool {
        let mut queue = self.queue();
        if queue.waiting.is_empty() {
            queue.is_led = false;
            return true;
        }
        for give in queue.waiting.iter_mut().filter_map(|waiting| waiting.lead.take()) {
            match give.send(Lead(Some(self.clone()))) {
                Ok(()) => return true,
                Err(mut refused) => drop(refused.0.take()),
            }
        }
        false
    }

    /// Runs one batch of database writes, commits it and notifies the callers that submitted them.
    fn run(&self, disk: &mut Disk, batch: Vec<Job>) {
        let mut notifiers = Vec::with_capacity(batch.len());
        let (mut jobs, mut is_urgent) = (batch.into_iter(), false);
        let committed =
            disk.write(|connection| commit(connection, &self.parsed, &mut jobs, &mut notifiers, &mut is_urgent));
        let outcome = committed.map_err(Arc::new);
        if let Ok(true) = outcome {
            self.revision.send_if_modified(|revision| {
                revision.0 += 1;
                self.is_unannounced.store(!is_urgent, SeqCst);
                is_urgent
            });
        }
        // After an error, the remaining writes of the batch are not run, but their submitters are still notified.
        notifiers.extend(jobs.map(|job| job(None).1));
        for notify in notifiers {
            notify(outcome.clone().map(drop));
        }
    }

    pub(crate) fn disk(&self) -> MutexGuard<'_, Disk> {
        lock(&self.disk)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }
}

/// Runs `f`, which may block on the disk, and lets a multi-threaded runtime move other tasks off this thread meanwhile.
/// A single-threaded runtime cannot do that.
pub fn allowed_to_block<T>(f: impl FnOnce() -> T) -> T {
    let flavor = tokio::runtime::Handle::try_current().map(|handle| handle.runtime_flavor());
    match flavor {
        Ok(tokio::runtime::RuntimeFlavor::MultiThread) => tokio::task::block_in_place(f),
        _ => f(),
    }
}

fn commit(
    connection: &mut Connection,
    parsed: &ParsedRecords,
    jobs: &mut impl Iterator<Item = Job>,
    notifiers: &mut Vec<Notify>,
    is_urgent: &mut bool,
) -> rusqlite::Result<bool> {
    let mut transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let mut changed = false;
    loop {
        let savepoint = transaction.savepoint()?;
        let Some(job) = jobs.next() else { break };
        let before = savepoint.total_changes();
        let view = View { connection: &savepoint, parsed, kept: None };
        let tx = Tx { view, can_wait: Default::default() };
        let done = catch_unwind(AssertUnwindSafe(|| job(Some(&tx))));
        let stays = done.as_ref().is_ok_and(|(stays, _)| *stays);
        notifiers.extend(done.into_iter().map(|(_, notify)| notify));
        // A savepoint that is dropped without a commit is rolled back.
        if stays {
            changed |= savepoint.total_changes() != before;
            *is_urgent |= savepoint.total_changes() != before && !tx.can_wait.get();
            savepoint.commit()?;
        }
    }
    transaction.commit()?;
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use crate::{Store, StoreError};
    use std::{
        future::Future,
        pin::Pin,
        sync::{
            Arc, Mutex,
            atomic::{AtomicU64, Ordering},
        },
        task::{Context, Waker},
    };

    const LOAD: u64 = 300;

    /// Keeps the group commit queue busy with a chain of database writes, each of which queues the next before it
    /// finishes. Returns how many writes had run by the time the caller of the first write got its result.
    fn one_after_another(store: Store, ran: Arc<AtomicU64>) -> Pin<Box<dyn Future<Output = u64> + Send>> {
        Box::pin(async move {
            let (next, counted) = (store.clone(), ran.clone());
            let write = store.write(move |tx| -> Result<(), StoreError> {
                if ran.fetch_add(1, Ordering::SeqCst) < LOAD {
                    tokio::spawn(one_after_another(next.clone(), ran.clone()));
                    while next.writer.queue().waiting.is_empty() {
                        std::thread::yield_now();
                    }
                }
                tx.set_own_version(tx.own_version()? + 1)
            });
            write.await.unwrap();
            counted.load(Ordering::SeqCst)
        })
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn the_leader_returns_after_its_own_commit_even_if_more_writes_are_queued() {
        let (_dir, store) = open();
        let ran = Arc::<AtomicU64>::default();
        let ran_by_the_first_answer = one_after_another(store, ran.clone()).await;
        while ran.load(Ordering::SeqCst) <= LOAD {
            tokio::task::yield_now().await;
        }
        assert!(ran_by_the_first_answer < LOAD / 2, "{ran_by_the_first_answer}");
    }
    fn open() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("arctic.db")).unwrap();
        (dir, store)
    }

    type Write = Pin<Box<dyn Future<Output = Result<(), StoreError>> + Send>>;

    fn count_up(store: &Store) -> Write {
        let store = store.clone();
        Box::pin(async move { store.write(|tx| tx.set_own_version(tx.own_version()? + 1)).await })
    }

    /// Runs a group commit as the leader, queues another write during it, and returns that queued write.
    async fn queued_behind_a_write(store: &Store) -> Write {
        let (other, place) = (store.clone(), Arc::new(Mutex::new(None)));
        let kept = place.clone();
        let write = store.write(move |tx| -> Result<(), StoreError> {
            let mut write = count_up(&other);
            assert!(write.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            *kept.lock().unwrap() = Some(write);
            tx.set_own_version(1)
        });
        write.await.unwrap();
        place.lock().unwrap().take().unwrap()
    }

    fn counted(store: &Store) -> u64 {
        store.read::<_, StoreError>(|v| v.own_version()).unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn the_revision_changes_before_a_write_returns() {
        let (_dir, store) = open();
        let writers = (0..8).map(|_| {
            let store = store.clone();
            tokio::spawn(async move {
                for _ in 0..50 {
                    let revision = store.revision();
                    count_up(&store).await.unwrap();
                    assert!(revision.has_changed().unwrap());
                }
            })
        });
        for writer in writers.collect::<Vec<_>>() {
            writer.await.unwrap();
        }
    }

    #[tokio::test]
    async fn the_lead_passes_to_a_waiting_submitter() {
        let (_dir, store) = open();
        let waiting = queued_behind_a_write(&store).await;
        assert_eq!(counted(&store), 1);
        waiting.await.unwrap();
        assert_eq!(counted(&store), 2);
    }

    #[tokio::test]
    async fn an_abandoned_write_is_still_committed_and_blocks_no_other_write() {
        let (_dir, store) = open();
        let abandoned = queued_behind_a_write(&store).await;
        let mut waiting = count_up(&store);
        assert!(waiting.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(abandoned);
        waiting.await.unwrap();
        assert_eq!(counted(&store), 3);
        drop(queued_behind_a_write(&store).await);
        assert_eq!(counted(&store), 2);
        count_up(&store).await.unwrap();
        assert_eq!(counted(&store), 3);
    }
}
