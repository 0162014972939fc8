//! Tests the state machine that opens a stream over parallel connections (hedging), in virtual time and with the
//! production timeouts. Each test lists every action, so times are exact.

use super::{
    Action::{Close, DiscardIdle, Finish, Inspect, LiftUserTimeout, Release, Send},
    Leg::{Fresh, Kcp, Pooled},
    *,
};
use io::ErrorKind;
use std::sync::LazyLock;

static TIMING: LazyLock<Timing> = LazyLock::new(Timing::default);
const ROUND_TRIP: Duration = Duration::from_millis(100);
const SILENT: Status = Status { is_acknowledged: false, last_ack: None, is_target_down: false };
const ACKNOWLEDGED: Status = Status { is_acknowledged: true, ..SILENT };

fn target() -> PeerId {
    PeerId::from_bytes([1; 16])
}

fn failed(refusal: Refusal, detail: impl fmt::Display) -> Action {
    Finish(Outcome::Failed(refused(refusal, detail)))
}

fn no_reply() -> Action {
    failed(Refusal::NoReply, "timed out waiting for the reply from the target peer")
}

fn opened(leg: Leg) -> Action {
    Finish(Outcome::Opened(leg))
}

/// A test harness for one connection attempt, with a virtual clock. Each method reports one result and returns the
/// actions that follow.
struct World {
    attempt: HedgedAttempt<'static>,
    start: Instant,
    now: Instant,
    /// The virtual time at which the current wait for the target peer's reply ends.
    until: Instant,
    has_client_data: bool,
    /// The process that new connections reach.
    instance: Option<Instance>,
}

impl World {
    fn new(plan: Plan) -> Self {
        let start = Instant::now();
        Self {
            attempt: HedgedAttempt::new(plan, target(), &TIMING),
            start,
            now: start,
            until: start,
            has_client_data: false,
            instance: Some(Instance([1; 8])),
        }
    }

    /// Creates a connection attempt whose stream was sent on its first connection at time zero.
    fn sent_on(plan: Plan, leg: Leg) -> Self {
        let mut world = Self::new(plan);
        world.actions();
        world.connect(leg);
        world
    }

    /// Returns a simulated attempt to open a stream, just before it dials a new TCP connection. It has tried kcp until
    /// 425 ms and then a pooled TCP connection until 1,025 ms, without a response.
    fn dialling_second_hedge() -> Self {
        let mut world = Self::sent_on(Plan::KcpThenTcp, Kcp);
        assert_eq!(world.time_out(SILENT), [Action::Connect(Connect::Pool)]);
        assert_eq!(world.connect(Pooled), [Send(Pooled), world.wait(Pooled, 1025)]);
        assert_eq!(world.time_out(SILENT), [Action::Connect(Connect::Dial)]);
        world
    }

    /// Creates an attempt whose client data has left on its first connection, after which the target got a new process.
    fn restarted_after(plan: Plan, leg: Leg) -> Self {
        let mut world = Self::sent_on(plan, leg);
        world.attempt.handle_progress(true, None);
        Self { has_client_data: true, instance: Some(Instance([2; 8])), ..world }
    }

    fn wait(&self, leg: Leg, until_ms: u64) -> Action {
        Action::Wait { leg, until: self.start + Duration::from_millis(until_ms), reads_client: true }
    }

    fn actions(&mut self) -> Vec<Action> {
        let actions: Vec<_> = std::iter::from_fn(|| self.attempt.poll_action()).collect();
        if let Some(Action::Wait { until, .. }) = actions.last() {
            self.until = *until;
        }
        actions
    }

    fn after(&mut self, ms: u64) -> &mut Self {
        self.now += Duration::from_millis(ms);
        self
    }

    fn connect(&mut self, leg: Leg) -> Vec<Action> {
        self.attempt.handle_connected(self.now, Connected { leg, instance: self.instance, round_trip: ROUND_TRIP });
        self.actions()
    }

    fn fail_to_connect(&mut self) -> Vec<Action> {
        self.attempt.handle_connect_failure(self.now, refused(Refusal::TargetUnreachable, "down"));
        self.actions()
    }

    fn find_pool_empty(&mut self) -> Vec<Action> {
        self.attempt.handle_empty_pool();
        self.actions()
    }

    fn reply(&mut self, reply: Reply) -> Vec<Action> {
        self.attempt.handle_reply(self.now, reply);
        self.actions()
    }

    fn break_leg(&mut self, kind: ErrorKind) -> Vec<Action> {
        self.reply(Reply::Broken(kind.into()))
    }

    fn inspect(&mut self, status: Status) -> Vec<Action> {
        self.attempt.handle_status(self.now, status);
        self.actions()
    }

    fn time_out(&mut self, status: Status) -> Vec<Action> {
        self.now = self.until;
        self.attempt.handle_timeout(self.now, status, || self.has_client_data);
        self.actions()
    }

    /// Simulates a target peer that never replies. Returns the milliseconds until the source peer gave up on the
    /// stream, and whether the source peer disabled `TCP_USER_TIMEOUT` on its connection in order to wait out an
    /// outage.
    fn starve(&mut self, status: Status) -> (u128, bool) {
        let mut has_lifted = false;
        loop {
            let actions = self.time_out(status);
            has_lifted |= matches!(actions[0], LiftUserTimeout(_));
            if !matches!(actions.last(), Some(Action::Wait { .. })) {
                assert_eq!(actions.last(), Some(&no_reply()));
                return ((self.now - self.start).as_millis(), has_lifted);
            }
        }
    }
}

#[test]
fn a_pooled_connection_that_gets_a_reply_is_not_hedged() {
    let mut world = World::new(Plan::Tcp);
    assert_eq!(world.actions(), [Action::Connect(Connect::PoolOrDial)]);
    assert_eq!(world.connect(Pooled), [Send(Pooled), world.wait(Pooled, 600)]);
    assert_eq!(world.after(100).reply(Reply::Accepted), [opened(Pooled)]);
}

#[test]
fn a_silent_pooled_connection_is_hedged_after_300_ms_plus_three_rtts() {
    let mut world = World::sent_on(Plan::Tcp, Pooled);
    assert_eq!(world.time_out(SILENT), [Action::Connect(Connect::Dial)]);
    assert_eq!(world.now - world.start, Duration::from_millis(600));
    assert_eq!(world.after(200).connect(Fresh), [Send(Fresh), world.wait(Fresh, 5800)]);
    assert_eq!(world.reply(Reply::Accepted), [DiscardIdle, opened(Fresh)]);
}

#[test]
fn a_slow_destination_or_a_recent_ack_does_not_trigger_a_hedge() {
    let last_ack = |ms| Status { last_ack: Some(Duration::from_millis(ms)), ..SILENT };
    for status in [ACKNOWLEDGED, last_ack(299)] {
        let mut world = World::sent_on(Plan::Tcp, Pooled);
        assert_eq!(world.time_out(status), [world.wait(Pooled, 5000)]);
        assert_eq!(world.starve(SILENT), (20_000, false), "silence is tested only once");
    }
    assert_eq!(World::sent_on(Plan::Tcp, Pooled).time_out(last_ack(300)), [Action::Connect(Connect::Dial)]);
}

#[test]
fn data_that_has_left_over_kcp_is_not_sent_to_another_process_over_tcp() {
    let mut world = World::restarted_after(Plan::KcpThenTcp, Kcp);
    world.time_out(SILENT);
    assert_eq!(world.connect(Pooled), [Close(Pooled), Action::Connect(Connect::Dial)]);
    assert_eq!(world.connect(Fresh), [Close(Fresh), world.wait(Kcp, 5425)]);
}

#[test]
fn a_failed_hedge_falls_back_to_the_pooled_connection() {
    let hedged = || {
        let mut world = World::sent_on(Plan::Tcp, Pooled);
        world.time_out(SILENT);
        world
    };
    let mut world = hedged();
    assert_eq!(world.after(400).fail_to_connect(), [world.wait(Pooled, 6000)]);
    assert_eq!(world.starve(SILENT), (21_000, false), "the reply timeout restarts");
    for reply in [Reply::Refused(StreamRefusal::Repeated), Reply::Broken(ErrorKind::TimedOut.into())] {
        let mut world = hedged();
        world.connect(Fresh);
        assert_eq!(world.reply(reply), [Close(Fresh), world.wait(Pooled, 5600)]);
        assert_eq!(world.reply(Reply::Accepted), [opened(Pooled)]);
    }
}

#[test]
fn a_dead_pooled_connection_is_replaced_once_unless_it_timed_out() {
    let mut world = World::sent_on(Plan::Tcp, Pooled);
    assert_eq!(world.break_leg(ErrorKind::ConnectionReset), [Close(Pooled), Action::Connect(Connect::Dial)]);
    assert_eq!(world.connect(Fresh), [Send(Fresh), world.wait(Fresh, 5000)]);
    let reset = ErrorKind::ConnectionReset;
    assert_eq!(world.break_leg(reset), [Close(Fresh), failed(Refusal::NoReply, reset)]);

    let mut world = World::sent_on(Plan::Tcp, Pooled);
    assert_eq!(world.break_leg(ErrorKind::TimedOut), [Close(Pooled), failed(Refusal::NoReply, ErrorKind::TimedOut)]);
}

#[test]
fn a_refusal_is_final_and_returns_the_connection_to_the_pool() {
    let refusal = StreamRefusal::ConnectionRefused;
    let end = failed(Refusal::Exit(refusal), target());
    assert_eq!(World::sent_on(Plan::Tcp, Pooled).reply(Reply::Refused(refusal)), [Release(Pooled), end.clone()]);
    let mut world = World::dialling_second_hedge();
    world.connect(Fresh);
    assert_eq!(world.reply(Reply::Refused(refusal)), [end]);
}

#[test]
fn the_reply_is_awaited_for_three_seconds_after_the_client_has_left() {
    let left = || {
        let mut world = World::sent_on(Plan::Tcp, Pooled);
        // The check for silence comes first.
        world.time_out(ACKNOWLEDGED);
        let until = world.now + Duration::from_millis(3050);
        assert_eq!(
            world.after(50).reply(Reply::ClientLeft),
            [Action::Wait { leg: Pooled, until, reads_client: false }]
        );
        world
    };
    let end = |answers| [Release(Pooled), Finish(Outcome::Failed(NotOpened::ClientLeft { answers }))];
    assert_eq!(left().reply(Reply::Accepted), end(true));
    assert_eq!(left().reply(Reply::Refused(StreamRefusal::ConnectionRefused)), end(false));
    assert_eq!(left().time_out(ACKNOWLEDGED), end(false));
}

#[test]
fn client_data_waits_15_minutes_for_a_reply() {
    let starved = |plan, leg, is_target_down| {
        let mut world = World { has_client_data: true, ..World::sent_on(plan, leg) };
        world.starve(Status { is_target_down, ..ACKNOWLEDGED })
    };
    assert_eq!(starved(Plan::Kcp, Kcp, false), (900_000, false));
    assert_eq!(starved(Plan::Tcp, Fresh, false), (900_000, true));
    assert_eq!(starved(Plan::Tcp, Pooled, true), (900_000, true));

    let mut world = World { has_client_data: true, ..World::sent_on(Plan::Tcp, Pooled) };
    assert_eq!(world.time_out(SILENT), [LiftUserTimeout(Pooled), Action::Connect(Connect::Dial)]);
}

#[test]
fn a_kcp_service_tries_a_second_session_and_never_tcp() {
    let session = Action::Connect(Connect::Session(Duration::from_secs(5)));
    let mut world = World::new(Plan::Kcp);
    assert_eq!(world.actions(), std::slice::from_ref(&session));
    assert_eq!(world.fail_to_connect(), [failed(Refusal::TargetUnreachable, "down")]);

    let (mut world, unseen) = (World::sent_on(Plan::Kcp, Kcp), ErrorKind::NotConnected);
    assert_eq!(world.break_leg(unseen), [Close(Kcp), session]);
    world.connect(Kcp);
    assert_eq!(world.break_leg(unseen), [Close(Kcp), failed(Refusal::NoReply, unseen)]);
}

#[test]
fn auto_falls_back_to_tcp_only_if_the_target_has_not_acknowledged_the_stream() {
    let mut world = World::new(Plan::KcpThenTcp);
    assert_eq!(world.actions(), [Action::Connect(Connect::Session(Duration::ZERO))]);
    assert_eq!(world.fail_to_connect(), [Action::Connect(Connect::PoolOrDial)]);
    assert_eq!(world.fail_to_connect(), [failed(Refusal::TargetUnreachable, "down")]);

    let broken = |kind| World::sent_on(Plan::KcpThenTcp, Kcp).break_leg(kind);
    assert_eq!(broken(ErrorKind::NotConnected), [Close(Kcp), Action::Connect(Connect::PoolOrDial)]);
    assert_eq!(broken(ErrorKind::ConnectionReset), [Close(Kcp), failed(Refusal::NoReply, ErrorKind::ConnectionReset)]);
}

#[test]
fn silent_kcp_is_hedged_over_tcp_after_300_ms_plus_five_quarters_of_an_rtt() {
    let hedged = || {
        let mut world = World::sent_on(Plan::KcpThenTcp, Kcp);
        assert_eq!(world.time_out(SILENT), [Action::Connect(Connect::Pool)]);
        assert_eq!(world.now - world.start, Duration::from_millis(425));
        world
    };
    assert_eq!(hedged().find_pool_empty(), [Action::Connect(Connect::Dial)]);
    let reply_on_pooled = |reply| {
        let mut world = hedged();
        world.connect(Pooled);
        (world.reply(reply), world)
    };
    assert_eq!(reply_on_pooled(Reply::Accepted).0, [opened(Pooled)]);
    assert_eq!(
        reply_on_pooled(Reply::Broken(ErrorKind::TimedOut.into())).0,
        [Close(Pooled), Action::Connect(Connect::Dial)]
    );
    let (actions, world) = reply_on_pooled(Reply::Refused(StreamRefusal::Repeated));
    assert_eq!(actions, [Close(Pooled), world.wait(Kcp, 5425)]);
}

#[test]
fn a_duplicate_stream_is_awaited_on_the_leg_that_delivered_it_first() {
    let repeated = || {
        let mut world = World::dialling_second_hedge();
        world.connect(Fresh);
        assert_eq!(world.reply(Reply::Refused(StreamRefusal::Repeated)), [Close(Fresh), Inspect(Pooled)]);
        world
    };
    let mut world = repeated();
    assert_eq!(world.inspect(ACKNOWLEDGED), [world.wait(Pooled, 6025)]);
    let mut world = repeated();
    assert_eq!(world.inspect(SILENT), [Close(Pooled), world.wait(Kcp, 6025)]);
}

#[test]
fn data_that_has_left_goes_to_a_new_process_only_if_the_old_one_declined_it() {
    let mut world = World::restarted_after(Plan::Tcp, Pooled);
    world.break_leg(ErrorKind::ConnectionReset);
    assert_eq!(world.connect(Fresh), [Close(Fresh), failed(Refusal::NoReply, MAY_HAVE_ARRIVED)]);
    for leg in [Pooled, Fresh] {
        let mut world = World::restarted_after(Plan::Tcp, leg);
        assert_eq!(world.reply(Reply::Declined), [Close(leg), Action::Connect(Connect::Dial)]);
        assert_eq!(world.connect(Fresh), [Send(Fresh), world.wait(Fresh, 5000)]);
    }
}

#[test]
fn data_on_a_silent_connection_waits_20_seconds_if_another_process_is_reachable() {
    let mut world = World::restarted_after(Plan::Tcp, Pooled);
    world.time_out(SILENT);
    assert_eq!(world.connect(Fresh), [DiscardIdle, Close(Fresh), world.wait(Pooled, 5600)]);
    assert_eq!(world.starve(SILENT), (20_600, false));
}

#[test]
fn a_client_whose_data_has_left_waits_for_a_target_that_is_down() {
    for (plan, leg) in [(Plan::Kcp, Kcp), (Plan::Tcp, Fresh)] {
        let mut world = World::restarted_after(plan, leg);
        let (waited_ms, _) = world.starve(Status { is_target_down: true, ..SILENT });
        assert_eq!(waited_ms, OUTAGE_MAX.as_millis(), "{plan:?}");
    }
}
