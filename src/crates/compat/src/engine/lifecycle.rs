//! The phases of the released protocols during a reload or a shutdown, and the tasks that end with them.

use tokio::{sync::watch, task::coop::unconstrained};
use tokio_util::task::TaskTracker;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Serving,
    /// The ports belong to the new process, and only open streams continue.
    Retired,
    Closed,
}

#[derive(Clone)]
pub(super) struct Lifecycle {
    phase: watch::Sender<Phase>,
    services: TaskTracker,
    sessions: TaskTracker,
}

impl Lifecycle {
    pub fn new() -> Self {
        let (services, sessions) = (TaskTracker::new(), TaskTracker::new());
        // A closed tracker still accepts tasks, and its `wait` completes whenever it has none.
        services.close();
        sessions.close();
        Self { phase: watch::Sender::new(Phase::Serving), services, sessions }
    }

    pub fn has_reached(&self, phase: Phase) -> bool {
        *self.phase.borrow() >= phase
    }

    pub async fn reached(&self, phase: Phase) {
        // A busy task must notice the change even if it uses up tokio's cooperative budget in every poll.
        let _ = unconstrained(self.phase.subscribe().wait_for(|now| *now >= phase)).await;
    }

    /// Runs `work`, and returns `None` if the phase is reached first.
    pub async fn run_until<T>(&self, phase: Phase, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.reached(phase) => None,
            done = work => Some(done),
        }
    }

    /// Spawns a task that ends by itself in [`Phase::Retired`].
    pub fn spawn_service(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.services.spawn(task);
    }

    /// Spawns a task that ends by itself in [`Phase::Closed`].
    pub fn spawn_session(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.sessions.spawn(task);
    }

    pub fn advance(&self, next: Phase) {
        self.phase.send_modify(|phase| *phase = next.max(*phase));
    }

    pub async fn retire(&self) {
        self.advance(Phase::Retired);
        self.services.wait().await;
    }

    pub async fn close(&self) {
        self.advance(Phase::Closed);
        self.services.wait().await;
        self.sessions.wait().await;
    }
}
