//! Hedged connection attempts: the state machine that opens one stream at one target peer. It does no I/O, and time is
//! an argument.
//!
//! The stream is first sent over the cheapest connection, which may have failed silently: a firewall may have forgotten
//! an idle connection, or may have started to drop UDP. If nothing is acknowledged in time, the same stream is also
//! sent over the next connection. That second attempt is the *hedge*, and each connection that holds the stream is a
//! [`Leg`].
//!
//! ```text
//! Kcp --silent--> Pooled --silent--> Fresh
//!  |                                   ^
//!  +----silent, and the pool is empty--+
//! ```
//!
//! The client's bytes must reach the server at most once, and neither silence nor a reset shows that they were lost. A
//! process of the target peer recognises the stream by its ticket, accepts the copy that arrives first, and refuses the
//! others as `Repeated`. No other process can do that, so a further connection is used as follows:
//!
//! | It leads to | No client data has left | Client data has left |
//! |---|---|---|
//! | The same [`Instance`] | It gets a copy. | It gets a copy. |
//! | Another or an unknown one | It replaces all legs. | It is closed. |
//!
//! The legs form a stack, and only the newest leg is read. If a hedge fails, the attempt returns to the leg below it.
//!
//! The driver takes actions from [`HedgedAttempt::poll_action`] and reports each result to the `handle_*` method that
//! the action names.

use crate::{stats::Refusal, timing::Timing};
use arctic_core::{
    model::PeerId,
    wire::stream::{StreamError, StreamRefusal},
};
use arctic_transport::{Instance, packet::OUTAGE_MAX};
use smallvec::SmallVec;
use std::{fmt, io, time::Duration};
use tokio::time::Instant;

/// How many times the source peer checks on a new stream during the timeout for the target peer's reply. The checks
/// come more often than the TCP user timeout, so that the source peer can remove that timeout before the kernel aborts
/// the connection.
const REPLY_CHECKS: u32 = 4;

const DECLINED: &str = "the target peer closed the connection without reading the stream";
const MAY_HAVE_ARRIVED: &str =
    "the target peer failed before it replied, and the client's data is not sent again because the server may have it";

/// The transports that an attempt to open a stream at a target peer may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    Tcp,
    Kcp,
    KcpThenTcp,
}

/// A kind of connection over which a stream is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Leg {
    /// A stream in the kcp session with the target.
    Kcp,
    /// A TCP connection that was idle in the pool.
    Pooled,
    /// A TCP connection that was dialled for this flow.
    Fresh,
}

/// How to get a connection to the target peer for a new stream: over kcp, from the TCP pool, or by dialling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Connect {
    /// Open a stream in the kcp session with the target peer, waiting at most the given time for that session to be established.
    Session(Duration),
    /// Take a TCP connection to the target peer from the pool. If the pool is empty, connect and use whichever
    /// connection is ready first.
    PoolOrDial,
    /// Take a TCP connection to the target peer from the pool, or report an empty pool to [`HedgedAttempt::handle_empty_pool`].
    Pool,
    Dial,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// The action that gets a connection to the target peer, and reports the result to
    /// [`HedgedAttempt::handle_connected`] or [`HedgedAttempt::handle_connect_failure`].
    Connect(Connect),
    /// The action that starts sending the stream, from its first byte, on another connection to the target peer.
    Send(Leg),
    /// The action that keeps sending the stream and waits for the target peer's reply. What it sends and learns
    /// meanwhile goes to [`HedgedAttempt::handle_progress`], and the reply goes to
    /// [`HedgedAttempt::handle_reply`]. If none has arrived by `until`, [`HedgedAttempt::handle_timeout`] is called.
    Wait { leg: Leg, until: Instant, reads_client: bool },
    /// The action that reads a connection's acknowledgement status and passes it to [`HedgedAttempt::handle_status`].
    Inspect(Leg),
    /// The action that removes a TCP connection's user timeout, so that the kernel retransmits for as long as an outage lasts.
    LiftUserTimeout(Leg),
    /// The action that drops one of the attempt's TCP connections or kcp streams, which resets it.
    Close(Leg),
    /// The action that aborts the stream and returns its connection, which is intact, to the pool.
    Release(Leg),
    /// The action that replaces all idle TCP connections in the pool after one of them did not respond. The others have
    /// been idle for as long, so a firewall may have forgotten them too.
    DiscardIdle,
    /// The action that ends the attempt to open a stream. All connections are dropped, except the one on which the
    /// stream was opened.
    Finish(Outcome),
}

/// The result of an attempt to open a stream at the target peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    Opened(Leg),
    Failed(NotOpened),
}

/// Why a flow was not opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum NotOpened {
    Refused {
        refusal: Refusal,
        detail: String,
    },
    /// The client has disconnected. `answers` tells whether the destination accepted the connection.
    ClientLeft {
        answers: bool,
    },
    /// The flow was cancelled because its service or target peer was removed while its stream was being opened.
    Cut,
}

impl NotOpened {
    /// Returns whether the flow failed because the target peer was unreachable or never replied, as opposed to being refused.
    pub(crate) fn blames_path(&self) -> bool {
        matches!(self, Self::Refused { refusal: Refusal::TargetUnreachable | Refusal::NoReply, .. })
    }

    /// Returns whether the connection to the target peer is still usable after this failure.
    fn leaves_connection(&self) -> bool {
        matches!(self, Self::ClientLeft { .. } | Self::Refused { refusal: Refusal::Exit(_), .. })
    }
}

pub(super) fn refused(refusal: Refusal, detail: impl fmt::Display) -> NotOpened {
    NotOpened::Refused { refusal, detail: detail.to_string() }
}

/// A connection to the target peer that has been obtained for opening a stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct Connected {
    pub leg: Leg,
    /// The process at the other end, if it has named itself.
    pub instance: Option<Instance>,
    pub round_trip: Duration,
}

/// The event that ended the wait for the target peer's reply on one connection.
#[derive(Debug)]
pub(super) enum Reply {
    Accepted,
    Refused(StreamRefusal),
    Malformed(StreamError),
    /// The connection or kcp stream ended without a reply.
    Broken(io::Error),
    /// The target peer closed the connection, and has certainly not read the stream from it.
    Declined,
    /// The client reset its connection before it had sent any data.
    ClientLeft,
}

/// The status of a connection on which the target peer has not replied yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Status {
    /// Whether the target peer has acknowledged the stream: all sent data for TCP, or any byte for kcp.
    pub is_acknowledged: bool,
    /// The time since the last acknowledgement on a TCP connection.
    pub last_ack: Option<Duration>,
    /// Whether path probes have found the target peer to be down.
    pub is_target_down: bool,
}

#[derive(Debug, Clone, Copy)]
enum State {
    Connecting(Connect),
    Waiting(Wait),
    /// The state in which the source peer chooses where to wait for the target peer's reply. The stream got no reply
    /// over kcp or over a pooled TCP connection, and a third try on a new TCP connection has failed. The source peer
    /// waits on the pooled connection if the data sent there was acknowledged, and otherwise on kcp.
    Inspecting,
    Finished,
}

#[derive(Debug, Clone, Copy)]
struct Wait {
    since: Instant,
    next_check: Instant,
    /// How long to wait for the target peer's reply before checking whether the connection has died silently, in which
    /// case the stream is also sent on another connection. It is `None` if the check is done or not needed.
    silence: Option<Duration>,
    /// Whether the client has disconnected, in which case the wait for the target peer's reply ends at `next_check`.
    has_client_left: bool,
}

#[derive(Debug, Clone, Copy)]
struct Sent {
    leg: Leg,
    has_data: bool,
}

pub(super) struct HedgedAttempt<'a> {
    plan: Plan,
    target: PeerId,
    timing: &'a Timing,
    state: State,
    /// The connections on which the stream has been sent, with the newest one last.
    legs: SmallVec<Sent, 3>,
    /// The process to which all copies of the stream went, if it is known.
    instance: Option<Instance>,
    /// The number of connections, open or not, from which that process may have read the client's bytes.
    copies: u32,
    /// Whether a new connection reached another process of the target peer while the pooled one stayed silent. The path then
    /// works, so the pooled connection keeps its user timeout instead of waiting out an outage.
    is_stranded: bool,
    has_retried: bool,
    actions: SmallVec<Action, 3>,
}

impl<'a> HedgedAttempt<'a> {
    pub(crate) fn new(plan: Plan, target: PeerId, timing: &'a Timing) -> Self {
        let first = match plan {
            Plan::Tcp => Connect::PoolOrDial,
            Plan::Kcp => Connect::Session(timing.peer_connect),
            Plan::KcpThenTcp => Connect::Session(Duration::ZERO),
        };
        let (state, actions) = (State::Connecting(first), [Action::Connect(first)].into_iter().collect());
        Self {
            plan,
            target,
            timing,
            state,
            legs: SmallVec::new(),
            instance: None,
            copies: 0,
            is_stranded: false,
            has_retried: false,
            actions,
        }
    }

    /// Returns the next I/O action that is needed to open the stream. Returns `None` only while an action's result is
    /// outstanding, or after the attempt has finished.
    pub(crate) fn poll_action(&mut self) -> Option<Action> {
        (!self.actions.is_empty()).then(|| self.actions.remove(0))
    }

    /// Returns whether client data has left this host and may have reached the target peer. No other attempt may send it then,
    /// unless that peer has refused the stream.
    pub(crate) fn has_data_left(&self) -> bool {
        self.copies > 0
    }

    /// Returns whether the newest leg starts the stream afresh. It then needs a new ticket, because the target peer may
    /// have used up the old one on a connection that is gone.
    pub(crate) fn is_first_copy(&self) -> bool {
        !self.is_hedging() && !self.has_data_left()
    }

    /// Returns whether the driver must learn which process a new connection leads to before it reports that connection.
    pub(crate) fn needs_instance(&self) -> bool {
        self.instance.is_some() && (self.has_data_left() || !self.legs.is_empty())
    }

    pub(crate) fn is_connecting(&self) -> bool {
        matches!(self.state, State::Connecting(_))
    }

    pub(crate) fn handle_connected(&mut self, now: Instant, connected: Connected) {
        let Connected { leg, instance, round_trip } = connected;
        if instance.is_none() || instance != self.instance {
            let is_pool_silent = self.legs.iter().any(|sent| sent.leg == Leg::Pooled);
            self.actions.extend(is_pool_silent.then_some(Action::DiscardIdle));
            if self.has_data_left() {
                self.is_stranded = is_pool_silent;
                self.actions.push(Action::Close(leg));
                return if leg == Leg::Pooled { self.connect(Connect::Dial) } else { self.fall_back(now) };
            }
            self.actions.extend(self.legs.drain(..).map(|sent| Action::Close(sent.leg)));
            self.instance = instance;
        }
        self.legs.push(Sent { leg, has_data: false });
        self.actions.push(Action::Send(leg));
        let silence = match leg {
            Leg::Kcp => Some(self.timing.silence + round_trip * 5 / 4),
            Leg::Pooled => Some(self.timing.silence + round_trip * 3),
            // No check for silence is needed, because the connection's handshake has just shown that the path works.
            Leg::Fresh => None,
        };
        self.begin_wait(now, silence.filter(|_| self.plan != Plan::Kcp));
    }

    /// Records whether client data has been written to the newest leg, and the target peer's instance once its greeting is read.
    pub(crate) fn handle_progress(&mut self, has_data: bool, instance: Option<Instance>) {
        self.instance = self.instance.or(instance);
        if let Some(sent) = self.legs.last_mut().filter(|sent| has_data && !sent.has_data) {
            sent.has_data = true;
            self.copies += 1;
        }
    }

    pub(crate) fn handle_empty_pool(&mut self) {
        self.connect(Connect::Dial);
    }

    pub(crate) fn handle_connect_failure(&mut self, now: Instant, why: NotOpened) {
        match self.state {
            State::Connecting(Connect::Session(_)) if self.plan == Plan::KcpThenTcp => {
                self.connect(Connect::PoolOrDial)
            }
            _ if self.legs.is_empty() && !self.has_data_left() => self.finish(Outcome::Failed(why)),
            _ => self.fall_back(now),
        }
    }

    pub(crate) fn handle_reply(&mut self, now: Instant, reply: Reply) {
        let State::Waiting(wait) = self.state else { return };
        let leg = self.newest().leg;
        match reply {
            _ if wait.has_client_left => self.fail(NotOpened::ClientLeft { answers: matches!(reply, Reply::Accepted) }),
            Reply::Accepted => {
                if leg == Leg::Fresh && self.is_hedging() {
                    self.actions.push(Action::DiscardIdle);
                }
                self.finish(Outcome::Opened(leg));
            }
            Reply::Refused(StreamRefusal::Repeated) if self.is_hedging() => {
                self.close_newest();
                self.fall_back(now);
            }
            Reply::Refused(refusal) => self.fail(refused(Refusal::Exit(refusal), self.target)),
            Reply::Malformed(e) => self.fail(refused(Refusal::Protocol, e)),
            Reply::Broken(e) => self.replace_broken(now, &e),
            Reply::Declined => {
                self.copies -= u32::from(self.newest().has_data);
                self.replace_broken(now, &io::Error::new(io::ErrorKind::NotConnected, DECLINED));
            }
            // A health check connects and disconnects immediately. Still wait for the reply, so that the next health
            // check gets the correct result.
            Reply::ClientLeft => {
                self.wait(Wait { next_check: now + self.timing.after_client, has_client_left: true, ..wait })
            }
        }
    }

    /// Handles a timeout while waiting for the target peer's reply. `owes_delivery` tells whether giving up would lose
    /// data that the client considers delivered.
    pub(crate) fn handle_timeout(&mut self, now: Instant, status: Status, owes_delivery: impl Fn() -> bool) {
        let State::Waiting(mut wait) = self.state else { return };
        if now >= wait.next_check {
            if wait.has_client_left {
                return self.fail(NotOpened::ClientLeft { answers: false });
            }
            let limit = if owes_delivery() && self.outlast_outage(status) { OUTAGE_MAX } else { self.timing.reply };
            if now - wait.since >= limit {
                return self.fail(refused(Refusal::NoReply, "timed out waiting for the reply from the target peer"));
            }
            wait.next_check = now + self.timing.reply / REPLY_CHECKS;
        }
        let since = wait.since;
        let is_silent = wait
            .silence
            .take_if(|silence| now >= since + *silence)
            .is_some_and(|silence| !status.is_acknowledged && status.last_ack.is_none_or(|ago| ago >= silence / 2));
        if !is_silent {
            return self.wait(wait);
        }
        if self.newest().leg == Leg::Kcp {
            return if self.can_send_again() { self.connect(Connect::Pool) } else { self.wait(wait) };
        }
        if !self.is_hedging() && owes_delivery() {
            self.outlast_outage(status);
        }
        self.connect(Connect::Dial);
    }

    pub(crate) fn handle_status(&mut self, now: Instant, status: Status) {
        // If the whole stream arrived over the pooled connection, the reply will come there. Otherwise it will come over kcp.
        if !status.is_acknowledged {
            self.close_newest();
        }
        self.begin_wait(now, None);
    }

    fn replace_broken(&mut self, now: Instant, e: &io::Error) {
        let (leg, is_hedge) = (self.newest().leg, self.is_hedging());
        // `NotConnected` means that the target peer declined the stream, or acknowledged no part of it over kcp.
        let may_be_unseen = e.kind() == io::ErrorKind::NotConnected;
        self.close_newest();
        match leg {
            _ if !self.can_send_again() => self.fall_back(now),
            Leg::Kcp if may_be_unseen && self.plan == Plan::KcpThenTcp => self.connect(Connect::PoolOrDial),
            Leg::Kcp if may_be_unseen && !self.has_retried => {
                self.has_retried = true;
                self.connect(Connect::Session(self.timing.peer_connect));
            }
            Leg::Pooled if is_hedge || is_dead_connection(e) => self.connect(Connect::Dial),
            Leg::Fresh if is_hedge => self.fall_back(now),
            Leg::Fresh if may_be_unseen && !self.has_retried => {
                self.has_retried = true;
                self.connect(Connect::Dial);
            }
            _ => self.finish(Outcome::Failed(refused(Refusal::NoReply, e))),
        }
    }

    /// Resumes waiting on an earlier connection after a parallel attempt on a later connection has failed. Without
    /// an earlier connection, the client is reset.
    fn fall_back(&mut self, now: Instant) {
        if self.legs.is_empty() {
            self.finish(Outcome::Failed(refused(Refusal::NoReply, MAY_HAVE_ARRIVED)));
        } else if self.is_hedging() {
            self.state = State::Inspecting;
            self.actions.push(Action::Inspect(self.newest().leg));
        } else {
            self.begin_wait(now, None);
        }
    }

    /// Returns whether to wait out an outage instead of losing data that the client considers delivered. If so, also removes the
    /// TCP user timeout from the newest connection to the target peer. Returns false and keeps the timeout if nothing else could
    /// detect a dead connection.
    fn outlast_outage(&mut self, status: Status) -> bool {
        let leg = self.newest().leg;
        if leg == Leg::Kcp {
            return true;
        }
        // If the path works, only the timeout can show that a firewall has forgotten the connection.
        let outlasts = !self.is_stranded || status.is_target_down;
        if outlasts {
            self.actions.push(Action::LiftUserTimeout(leg));
        }
        outlasts
    }

    fn connect(&mut self, how: Connect) {
        self.state = State::Connecting(how);
        self.actions.push(Action::Connect(how));
    }

    fn begin_wait(&mut self, now: Instant, silence: Option<Duration>) {
        let next_check = now + self.timing.reply / REPLY_CHECKS;
        self.wait(Wait { since: now, next_check, silence, has_client_left: false });
    }

    fn wait(&mut self, wait: Wait) {
        self.state = State::Waiting(wait);
        let until = wait.silence.map_or(wait.next_check, |silence| wait.next_check.min(wait.since + silence));
        self.actions.push(Action::Wait { leg: self.newest().leg, until, reads_client: !wait.has_client_left });
    }

    /// Ends the attempt to open the stream with a failure that happened on the newest connection.
    fn fail(&mut self, why: NotOpened) {
        if self.newest().leg == Leg::Pooled && !self.is_hedging() && why.leaves_connection() {
            self.actions.push(Action::Release(Leg::Pooled));
        }
        self.finish(Outcome::Failed(why));
    }

    fn finish(&mut self, outcome: Outcome) {
        self.state = State::Finished;
        self.actions.push(Action::Finish(outcome));
    }

    fn close_newest(&mut self) {
        self.actions.extend(self.legs.pop().map(|sent| Action::Close(sent.leg)));
    }

    fn can_send_again(&self) -> bool {
        !self.has_data_left() || self.instance.is_some()
    }

    fn newest(&self) -> Sent {
        *self.legs.last().expect("a leg holds the stream while the attempt waits")
    }

    /// Returns whether the stream has been sent on more than one connection.
    fn is_hedging(&self) -> bool {
        self.legs.len() > 1
    }
}

/// Returns whether an error shows that the peer no longer has the connection. After a timeout, the path is more
/// likely to be down.
fn is_dead_connection(e: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    matches!(e.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
