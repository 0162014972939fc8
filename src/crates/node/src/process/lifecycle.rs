//! The lifecycle of the agent's process. It is one [`Phase`] in a watch channel, and only an [`Event`] changes it.
//!
//! ```text
//!  Starting --ApiAnswers--> Serving
//!     |                        |
//!     +------------------------+--StopSignal--> Delivering(exit)
//!     |                                               |
//!  ExitRequested(exit)                                |
//!     v                                               |
//!  ShuttingDown(exit) <----------Delivered------------+
//!     |                    The process exits here, unless `exit` is `Handover`.
//!  Released
//!     v
//!  AwaitingSuccessor       The process starts again if no successor comes.
//!     |
//!  SuccessorServes
//!     v
//!  Draining                The process exits after its last connection.
//! ```

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Phase {
    /// The agent is starting, and its API has not responded yet.
    #[default]
    Starting,
    Serving,
    /// The agent is stopping, and the engines flush the remaining data of flows whose senders have already finished.
    /// All background tasks still run, because those flows need the kernel rules and the relayed connections.
    Delivering(Exit),
    /// The agent's background tasks are stopping and releasing its ports.
    ShuttingDown(Exit),
    /// This process has released the ports, the data directory and the kernel state for a reload, and waits for the new
    /// process. Its engines still carry the open connections.
    AwaitingSuccessor,
    /// The new process of a reload is serving, and the open connections of this old process run until they end.
    Draining,
}

/// Why the agent shuts down, which decides what happens to the kernel state. If several reasons apply, the variant that
/// is declared last wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exit {
    /// The agent was stopped, or one of its background tasks failed. The setting `ON_STOP` decides whether the kernel
    /// state is removed.
    Stop,
    /// The agent exits because this peer has left its cluster. All of Arctic's kernel state is removed.
    Leave,
    /// The agent exits because a reload replaces it. The kernel state is left unchanged for the new process.
    Handover,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    ApiAnswers,
    /// The agent has received the signal to stop. Its background tasks have not been cancelled yet.
    StopSignal,
    /// The engines have flushed their remaining data at shutdown, or the flush has timed out.
    Delivered,
    ExitRequested(Exit),
    /// The `Node` has been dropped, and the process has unlocked the data directory and the kernel state.
    Released,
    SuccessorServes,
}

impl Phase {
    /// Returns the lifecycle phase of the agent's process that follows `event`. An event that does not apply to a phase
    /// leaves it unchanged.
    fn after(self, event: Event) -> Self {
        match (self, event) {
            (Self::Starting, Event::ApiAnswers) => Self::Serving,
            (Self::Starting | Self::Serving, Event::StopSignal) => Self::Delivering(Exit::Stop),
            (Self::Starting | Self::Serving, Event::ExitRequested(exit)) => Self::ShuttingDown(exit),
            (Self::Delivering(exit), Event::ExitRequested(other)) => Self::Delivering(exit.max(other)),
            (Self::Delivering(exit), Event::Delivered) => Self::ShuttingDown(exit),
            (Self::ShuttingDown(exit), Event::ExitRequested(other)) => Self::ShuttingDown(exit.max(other)),
            // The stop signal and an exit request arrived together, and the request was handled first.
            (Self::ShuttingDown(exit), Event::StopSignal) => Self::Delivering(exit),
            (Self::ShuttingDown(Exit::Handover), Event::Released) => Self::AwaitingSuccessor,
            (Self::AwaitingSuccessor, Event::SuccessorServes) => Self::Draining,
            _ => self,
        }
    }

    /// Returns why the process is exiting, or `None` if it is not.
    pub fn exit(self) -> Option<Exit> {
        match self {
            Self::Starting | Self::Serving => None,
            Self::Delivering(exit) | Self::ShuttingDown(exit) => Some(exit),
            Self::AwaitingSuccessor | Self::Draining => Some(Exit::Handover),
        }
    }

    /// Returns whether this process has been asked to hand over to the new process of a reload.
    pub fn is_retiring(self) -> bool {
        self.exit() == Some(Exit::Handover)
    }

    /// Returns whether this process has released the ports, the data directory and the kernel state, so that the new
    /// process of a reload can take them.
    pub(crate) fn has_released(self) -> bool {
        matches!(self, Self::AwaitingSuccessor | Self::Draining)
    }
}

#[derive(Default)]
pub struct Lifecycle {
    phase: watch::Sender<Phase>,
    /// A token that is cancelled when this process begins to hand over for a reload. It tells the reconcilers, which
    /// cannot see the lifecycle phase, to leave the kernel state in place.
    retiring: CancellationToken,
}

impl Lifecycle {
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub fn handle(&self, event: Event) {
        self.phase.send_if_modified(|phase| {
            let next = phase.after(event);
            if next.is_retiring() {
                self.retiring.cancel();
            }
            std::mem::replace(phase, next) != next
        });
    }

    /// Waits until the agent's process is in a lifecycle phase that satisfies `condition`, and returns that phase. A
    /// phase that ends before the waiting task runs is not seen, so the condition must stay true until the caller has
    /// acted on it.
    pub async fn wait_for(&self, condition: impl Fn(Phase) -> bool) -> Phase {
        let mut phases = self.phase.subscribe();
        *phases.wait_for(|phase| condition(*phase)).await.expect("the sender is borrowed, so it is not dropped")
    }

    /// Returns a token that is cancelled as soon as this process is asked to hand over for a reload
    /// ([`Phase::is_retiring`]).
    pub(crate) fn retiring_token(&self) -> CancellationToken {
        self.retiring.child_token()
    }
}

#[cfg(test)]
mod tests {
    use super::{Event::*, Exit::*, Phase::*, *};
    use std::task::{Context, Poll, Waker};

    const EVENTS: [Event; 8] = [
        ApiAnswers,
        StopSignal,
        Delivered,
        ExitRequested(Stop),
        ExitRequested(Leave),
        ExitRequested(Handover),
        Released,
        SuccessorServes,
    ];

    /// Applies the lifecycle events in order, and returns the phase of the process after each one.
    fn phases<const N: usize>(events: [Event; N]) -> [Phase; N] {
        let lifecycle = Lifecycle::default();
        events.map(|event| {
            lifecycle.handle(event);
            lifecycle.phase()
        })
    }

    /// Returns every transition between lifecycle phases that some sequence of events can reach.
    fn transitions() -> Vec<(Phase, Event, Phase)> {
        let (mut reached, mut found) = (vec![Starting], vec![]);
        let mut next = 0;
        while let Some(&phase) = reached.get(next) {
            for event in EVENTS {
                let after = phase.after(event);
                found.push((phase, event, after));
                if !reached.contains(&after) {
                    reached.push(after);
                }
            }
            next += 1;
        }
        assert_eq!(reached.len(), 10, "every phase can be reached: {reached:?}");
        found
    }

    #[test]
    fn a_stop_delivers_before_it_shuts_down() {
        assert_eq!(phases([ApiAnswers, StopSignal, Delivered]), [Serving, Delivering(Stop), ShuttingDown(Stop)]);
    }

    #[test]
    fn a_reload_releases_the_host_and_then_drains() {
        assert_eq!(
            phases([ApiAnswers, ExitRequested(Handover), Released, SuccessorServes]),
            [Serving, ShuttingDown(Handover), AwaitingSuccessor, Draining]
        );
    }

    #[test]
    fn a_stop_and_another_reason_to_exit_have_the_same_effect_in_either_order() {
        for exit in [Leave, Handover] {
            let expected = [Delivering(exit), ShuttingDown(exit)];
            assert_eq!(phases([StopSignal, ExitRequested(exit), Delivered])[1..], expected);
            assert_eq!(phases([ExitRequested(exit), StopSignal, Delivered])[1..], expected);
        }
    }

    #[test]
    fn no_event_reverts_an_exit_or_a_release() {
        for (before, event, after) in transitions() {
            assert!(after.exit() >= before.exit(), "{before:?} and {event:?}");
            assert!(after.has_released() >= before.has_released(), "{before:?} and {event:?}");
        }
    }

    #[test]
    fn the_host_is_released_only_after_a_handover_request_and_a_shutdown() {
        let mut releasing = transitions();
        releasing.retain(|(before, _, after)| !before.has_released() && after.has_released());
        assert_eq!(releasing, [(ShuttingDown(Handover), Released, AwaitingSuccessor)]);
    }

    #[test]
    fn only_the_delivered_event_ends_the_delivering_phase() {
        for (before, event, after) in transitions() {
            if matches!(before, Delivering(_)) {
                assert_eq!(matches!(after, Delivering(_)), event != Delivered, "{before:?} and {event:?}");
            }
        }
    }

    #[test]
    fn waiters_and_the_token_follow_the_phase() {
        let lifecycle = Lifecycle::default();
        let token = lifecycle.retiring_token();
        let mut released = std::pin::pin!(lifecycle.wait_for(Phase::has_released));
        let mut after = |event| {
            lifecycle.handle(event);
            (token.is_cancelled(), released.as_mut().poll(&mut Context::from_waker(Waker::noop())))
        };
        assert_eq!(after(ExitRequested(Leave)), (false, Poll::Pending));
        assert_eq!(after(ExitRequested(Handover)), (true, Poll::Pending));
        assert_eq!(after(Released), (true, Poll::Ready(AwaitingSuccessor)));
    }
}
