//! The phases of an engine, and the tasks that end with them.
//!
//! The engine owns the only [`Control`] and changes the [`Phase`] through it. Every other part holds a [`Lifecycle`], through
//! which it watches the phase and spawns its tasks. A phase never goes back.
//!
//! ```text
//! reload:  Running(Serving) -> Running(Retired) -> Running(Draining) -> Running(DrainingTcp) -> Stopping -> Stopped
//! stop:    Running(Serving) -> Stopping { accepts_flows: true } -> Stopping { accepts_flows: false } -> Stopped
//! ```
//!
//! A stop can begin at any point of a reload, so `Stopping` keeps the [`Duty`] too.

use std::{future::poll_fn, pin::pin, task::Poll};
use tokio::{sync::watch, task::coop::unconstrained};
use tokio_util::{future::FutureExt, sync::CancellationToken, task::TaskTracker};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Running(Duty),
    /// The phase of a clean shutdown, in which the engine flushes the flows whose sender has finished.
    Stopping {
        duty: Duty,
        accepts_flows: bool,
    },
    /// The engine's final phase, in which all tasks are cancelled.
    Stopped,
}

/// The stage of a reload, which tells how much of its work an engine has handed over to the new process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Duty {
    Serving,
    /// The reload stage in which the engine has released its ports to the new process. Open flows and connections continue.
    Retired,
    /// The reload stage in which the new agent process is serving, so peers open their new streams with that process.
    Draining,
    /// The reload stage in which the kcp sessions are closed and only flows over TCP remain.
    DrainingTcp,
}

impl Phase {
    fn duty(self) -> Duty {
        match self {
            Self::Running(duty) | Self::Stopping { duty, .. } => duty,
            Self::Stopped => Duty::DrainingTcp,
        }
    }

    pub(crate) fn is_retired(self) -> bool {
        self.duty() >= Duty::Retired
    }

    pub(crate) fn is_draining(self) -> bool {
        self.duty() >= Duty::Draining
    }

    pub(crate) fn has_closed_sessions(self) -> bool {
        self.duty() >= Duty::DrainingTcp
    }

    pub(crate) fn is_stopping(self) -> bool {
        !matches!(self, Self::Running(_))
    }

    /// Returns whether the engine has stopped accepting captured connections.
    pub(crate) fn refuses_clients(self) -> bool {
        self.is_retired() || matches!(self, Self::Stopping { accepts_flows: false, .. })
    }

    /// Returns whether new streams from peers are refused. During a reload, the old engine still serves the streams
    /// that reach it.
    pub(crate) fn refuses_streams(self) -> bool {
        self.is_stopping() && self.refuses_clients()
    }
}

/// A handle through which a part of the engine watches the engine's phase and spawns tasks that the engine can wait for.
#[derive(Clone)]
pub(crate) struct Lifecycle {
    phase: watch::Receiver<Phase>,
    /// The token that cancels the tasks of flows when the engine's phase becomes `Stopped`.
    cancellation: CancellationToken,
    services: TaskTracker,
    acceptors: TaskTracker,
    flows: TaskTracker,
    sessions: TaskTracker,
}

impl Lifecycle {
    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Waits until the engine's lifecycle phase meets `condition`. Pass only a condition that stays true in all later
    /// phases, because a brief phase can be missed.
    pub(crate) async fn reached(&self, condition: fn(Phase) -> bool) {
        let mut phase = self.phase.clone();
        // A busy task must notice the change even if it uses up tokio's cooperative budget in every poll. An error
        // means that the `Control` was dropped, which first publishes `Stopped`.
        let _ = unconstrained(phase.wait_for(|phase| condition(*phase))).await;
    }

    /// Runs `work` until it finishes or the engine's lifecycle phase meets `condition`. Returns `None` if the condition
    /// is met first.
    pub(crate) async fn run_until<T>(&self, condition: fn(Phase) -> bool, work: impl Future<Output = T>) -> Option<T> {
        if condition(self.phase()) {
            return None;
        }
        let (mut work, mut reached) = (pin!(work), pin!(self.reached(condition)));
        poll_fn(|cx| match work.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending => reached.as_mut().poll(cx).map(|()| None),
        })
        .await
    }

    /// Spawns a listener or maintenance task of the engine. The task is not cancelled, so it must watch the engine's
    /// phase and end once that phase is `Retired` or later.
    pub(crate) fn spawn_service(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.services.spawn(task);
    }

    /// Spawns a task that accepts clients. The task must end by itself when the engine starts refusing clients.
    pub(crate) fn spawn_acceptor(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.services.spawn(self.acceptors.track_future(task));
    }

    /// Spawns a task that forwards or supports a flow. A reload waits for the task to end, and the engine cancels it in
    /// its final phase, `Stopped`.
    pub(crate) fn spawn_flow(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.flows.spawn(task.with_cancellation_token_owned(self.cancellation.clone()));
    }

    /// Spawns a task that supports flows for as long as there may be any. Nothing waits for it, and the engine cancels
    /// it in its final phase, `Stopped`.
    pub(crate) fn spawn_background(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task.with_cancellation_token_owned(self.cancellation.clone()));
    }

    /// Spawns a task that kcp sessions need, even while they drain during a reload. The task is not cancelled, so it
    /// must end by itself when the sessions are closed.
    pub(crate) fn spawn_session(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.sessions.spawn(task);
    }
}

/// The engine's handle for changing its phase and waiting for its tasks. Dropping the handle stops the engine.
pub(crate) struct Control {
    phase: watch::Sender<Phase>,
    lifecycle: Lifecycle,
}

impl Control {
    pub(crate) fn new() -> Self {
        let (sender, phase) = watch::channel(Phase::Running(Duty::Serving));
        // A closed tracker still accepts tasks, and its `wait` completes whenever it has none.
        let [services, acceptors, flows, sessions] = [(); 4].map(|()| {
            let tracker = TaskTracker::new();
            tracker.close();
            tracker
        });
        let cancellation = CancellationToken::new();
        Self { phase: sender, lifecycle: Lifecycle { phase, cancellation, services, acceptors, flows, sessions } }
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.lifecycle
    }

    /// Advances to the given reload stage, unless the engine is already past it.
    pub(crate) fn hand_over(&self, next: Duty) {
        self.change(|phase| match phase {
            Phase::Running(duty) => Phase::Running(duty.max(next)),
            Phase::Stopping { duty, accepts_flows } => Phase::Stopping { duty: duty.max(next), accepts_flows },
            Phase::Stopped => Phase::Stopped,
        });
    }

    /// Begins a clean shutdown. Returns false if a shutdown has already begun.
    pub(crate) fn begin_stop(&self) -> bool {
        self.change(|phase| match phase {
            Phase::Running(duty) => Phase::Stopping { duty, accepts_flows: true },
            stopping => stopping,
        })
    }

    /// Refuses new flows for the rest of a clean shutdown, and waits until every accept loop has ended.
    pub(crate) async fn stop_accepting(&self) {
        self.change(|phase| match phase {
            Phase::Stopped => Phase::Stopped,
            _ => Phase::Stopping { duty: phase.duty(), accepts_flows: false },
        });
        self.lifecycle.acceptors.wait().await;
    }

    pub(crate) fn stop(&self) {
        self.change(|_| Phase::Stopped);
        self.lifecycle.cancellation.cancel();
    }

    pub(crate) async fn services_ended(&self) {
        self.lifecycle.services.wait().await;
    }

    pub(crate) async fn sessions_ended(&self) {
        self.lifecycle.sessions.wait().await;
    }

    pub(crate) async fn flows_ended(&self) {
        self.lifecycle.flows.wait().await;
    }

    pub(crate) fn has_flows(&self) -> bool {
        !self.lifecycle.flows.is_empty()
    }

    /// Applies a transition of the engine's lifecycle phase, and returns whether the phase has changed.
    fn change(&self, next: impl FnOnce(Phase) -> Phase) -> bool {
        self.phase.send_if_modified(|phase| {
            let next = next(*phase);
            std::mem::replace(phase, next) != next
        })
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::soon;
    use std::future::pending;
    use tokio::task::coop::consume_budget;

    fn refusals(control: &Control) -> (bool, bool) {
        let phase = control.lifecycle().phase();
        (phase.refuses_clients(), phase.refuses_streams())
    }

    #[tokio::test]
    async fn a_clean_shutdown_accepts_flows_until_its_second_step() {
        let control = Control::new();
        assert!(control.begin_stop());
        assert_eq!(refusals(&control), (false, false));
        control.stop_accepting().await;
        assert_eq!(refusals(&control), (true, true));
        assert!(!control.begin_stop(), "a second stop does not accept flows again");
        assert_eq!(control.lifecycle().phase(), Phase::Stopping { duty: Duty::Serving, accepts_flows: false });
    }

    #[test]
    fn a_draining_engine_serves_streams_until_shutdown_and_never_goes_back() {
        let control = Control::new();
        control.hand_over(Duty::Draining);
        control.hand_over(Duty::Retired);
        assert_eq!(control.lifecycle().phase(), Phase::Running(Duty::Draining));
        assert_eq!(refusals(&control), (true, false));
        control.begin_stop();
        assert_eq!(refusals(&control), (true, true));
        assert!(!control.lifecycle().phase().has_closed_sessions(), "the stop still delivers over kcp");
    }

    #[tokio::test]
    async fn dropping_the_control_cancels_flows_and_meets_every_condition() {
        let control = Control::new();
        let lifecycle = control.lifecycle().clone();
        lifecycle.spawn_flow(pending());
        drop(control);
        soon("the flow is cancelled", lifecycle.flows.wait()).await;
        for condition in [Phase::is_retired, Phase::is_draining, Phase::has_closed_sessions, Phase::refuses_streams] {
            assert!(condition(lifecycle.phase()));
        }
    }

    #[tokio::test]
    async fn busy_work_is_cancelled_when_the_phase_changes() {
        let control = Control::new();
        let busy = async {
            control.hand_over(Duty::Retired);
            for _ in 0..100_000 {
                consume_budget().await;
            }
        };
        assert_eq!(control.lifecycle().run_until(Phase::is_retired, busy).await, None);
    }
}
