use crate::{Check, End, Progress, Shortage, Stall, Wait, WaitRecorder};
use arctic_core::model::Mono;
use std::time::Duration;

const RTT_MS: u64 = 100;

/// A flow whose polls take no time, unless `work_ms` is set.
struct Flow {
    recorder: WaitRecorder,
    now: Mono,
    progress: Progress,
    work_ms: u64,
    shortage: Option<Shortage>,
}

fn check() -> Check {
    Check { round_trip: Duration::from_millis(RTT_MS), ..Check::default() }
}

impl Flow {
    fn at(local: End) -> Self {
        let (now, progress) = (Mono::default(), Progress::default());
        Self { recorder: WaitRecorder::new(local, false, progress, check()), now, progress, work_ms: 0, shortage: None }
    }

    fn poll(&mut self, after_ms: u64, sent: u64, received: u64, stall: Option<Stall>) {
        let began = self.now + Duration::from_millis(after_ms);
        self.now = began + Duration::from_millis(self.work_ms);
        self.progress.sent += sent;
        self.progress.received += received;
        self.progress.was_queued = self.progress.stall == Some(Stall::Carrier);
        self.progress.stall = stall;
        self.recorder.handle_poll(began, self.now, self.progress);
    }

    fn check(&mut self, after_ms: u64, check: Check) {
        self.now = self.now + Duration::from_millis(after_ms);
        self.progress.was_queued = self.progress.stall == Some(Stall::Carrier);
        self.recorder.handle_poll(self.now, self.now, self.progress);
        self.recorder.handle_check(self.now, check, || self.shortage);
    }

    fn total_ms<const N: usize>(&self, waits: [Wait; N]) -> [u128; N] {
        waits.map(|wait| self.recorder.read(self.now).total.times.of(wait).as_millis())
    }
}

#[test]
fn silence_belongs_to_the_side_that_ends_it() {
    let mut flow = Flow::at(End::Server);
    flow.poll(0, 0, 100, None);
    for _ in 0..3 {
        flow.poll(30, 100, 0, None);
        flow.poll(7, 100, 0, None);
        flow.poll(RTT_MS + 5, 0, 100, None);
    }
    assert_eq!(flow.total_ms([Wait::Responding, Wait::Pausing, Wait::RoundTrip, Wait::Late]), [90, 21, 300, 15]);
    assert_eq!(flow.recorder.read(flow.now).total.times.responses, 3);
}

#[test]
fn a_starved_agent_waits_for_the_processor_however_little_it_moves() {
    let mut flow = Flow { shortage: Some(Shortage::Starved), ..Flow::at(End::Server) };
    for _ in 0..10 {
        flow.poll(0, 5000, 0, Some(Stall::Carrier));
        flow.check(1000, check());
    }
    assert_eq!(flow.total_ms([Wait::Path, Wait::Processor]), [0, 10_000]);
}

// accepts: 128-1
#[test]
fn starvation_takes_back_the_seconds_that_its_measurement_covers_and_no_earlier_ones() {
    for (seconds_before, expected) in [(1, [0, 4000]), (4, [4000, 3000])] {
        let mut flow = Flow::at(End::Server);
        for second in 0..seconds_before + 3 {
            flow.shortage = (second >= seconds_before).then_some(Shortage::Starved);
            flow.poll(0, 5000, 0, Some(Stall::Carrier));
            flow.check(1000, check());
        }
        assert_eq!(flow.total_ms([Wait::Path, Wait::Processor]), expected);
    }
}

#[test]
fn data_that_a_paused_agent_has_not_sent_is_no_outage() {
    let mut flow = Flow::at(End::Server);
    flow.poll(0, 100, 0, None);
    flow.check(4000, Check { undelivered: Some(Stall::Carrier), ..check() });
    assert_eq!(flow.total_ms([Wait::Path]), [0]);
}

#[test]
fn a_stall_in_which_the_agent_has_not_run_is_not_the_path() {
    let mut flow = Flow::at(End::Server);
    flow.poll(0, 300_000, 0, Some(Stall::Carrier));
    flow.check(25_000, check());
    assert_eq!(flow.total_ms([Wait::Path, Wait::Unknown]), [0, 25_000]);
}

#[test]
fn a_full_window_of_the_peer_is_not_the_path() {
    let mut flow = Flow::at(End::Server);
    flow.poll(0, 10_000, 0, Some(Stall::Carrier));
    flow.check(1000, Check { is_peer_window_full: true, ..check() });
    flow.check(3000, check());
    assert_eq!(flow.total_ms([Wait::Path, Wait::PeerWindow]), [1000, 3000]);
}

#[test]
fn a_request_that_an_outage_holds_up_is_not_idle() {
    let mut flow = Flow::at(End::Client);
    flow.poll(0, 100, 0, None);
    (0..20).for_each(|_| flow.check(1000, Check { undelivered: Some(Stall::Carrier), ..check() }));
    assert_eq!(flow.total_ms([Wait::Path, Wait::Idle]), [20_000, 0]);
}

#[test]
fn only_a_flow_that_works_most_of_the_time_waits_for_the_processor() {
    for (work_ms, expected) in [(3, [2000, 0]), (9, [1000, 1000])] {
        let mut flow = Flow::at(End::Server);
        flow.poll(0, 1, 0, Some(Stall::Carrier));
        flow.work_ms = work_ms;
        for _ in 0..2 {
            (0..100).for_each(|_| flow.poll(10 - work_ms, 10_000, 0, Some(Stall::Carrier)));
            flow.check(0, check());
        }
        let [burst, path, processor] = flow.total_ms([Wait::Burst, Wait::Path, Wait::Processor]);
        assert_eq!([burst + path, processor], expected);
    }
}

#[test]
fn the_recent_times_forget_an_hour_of_silence() {
    let mut flow = Flow::at(End::Client);
    flow.poll(3_600_000, 10_000, 0, Some(Stall::Limit));
    (0..6).for_each(|_| flow.check(1000, check()));
    let record = flow.recorder.read(flow.now);
    let (recent, total) = (record.recent.times, record.total.times);
    assert_eq!((recent.of(Wait::Limit), total.of(Wait::Responding).as_secs()), (recent.total(), 3600));
}

// accepts: 125-8
#[test]
fn the_wait_for_the_first_request_is_a_round_trip_and_no_gap_in_its_arrival() {
    let mut target = Flow::at(End::Server);
    let round_trip = check().round_trip.as_millis();
    target.poll(round_trip as u64 + 3, 0, 80, None);
    assert_eq!(target.total_ms([Wait::RoundTrip, Wait::Late, Wait::Arriving]), [round_trip, 3, 0]);
}
