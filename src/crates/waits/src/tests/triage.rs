use crate::{
    Cause, End, Evidence, Period, Record, Verdict,
    Wait::{self, *},
    WaitTimes,
};
use std::time::Duration;

/// Returns the source peer's record of a download.
fn record(times: WaitTimes) -> Record {
    let period = Period { times, sent: 0, received: 1, peak: 1 };
    Record { local: End::Client, recent: period, total: period, round_trip: Duration::ZERO, silence: None }
}

fn triage(source: Option<&WaitTimes>, target: Option<&WaitTimes>, has_ended: bool) -> Option<Verdict> {
    crate::triage(&record(*source?), target.copied(), has_ended)
}

fn times(waits: &[(Wait, u64)]) -> WaitTimes {
    let mut times = WaitTimes::default();
    waits.iter().for_each(|(wait, ms)| times.spend(*wait, Duration::from_millis(*ms)));
    times
}

#[test]
fn a_busy_gateway_is_not_blamed_for_a_slow_server() {
    assert_eq!(judged(&[(Processor, 1000)], &[(Pausing, 1000)], false), (Cause::Server, 100));
}

/// Returns the main cause and its percentage. An agent without times has not contributed.
fn judged(source: &[(Wait, u64)], target: &[(Wait, u64)], has_ended: bool) -> (Cause, u64) {
    let verdict = triage(Some(&times(source)), Some(&times(target)), has_ended).unwrap();
    assert!((verdict.shares.iter().map(|(_, share)| share).sum::<f64>() - 1.0).abs() < 1e-6, "{verdict:?}");
    (verdict.shares[0].0, (verdict.shares[0].1 * 100.0).round() as u64)
}

fn open(source: &[(Wait, u64)], target: &[(Wait, u64)]) -> (Cause, u64) {
    judged(source, target, false)
}

#[test]
fn a_slow_reader_and_a_slow_sender_are_told_apart() {
    // RFC 9438 calls both of them application-limited.
    assert_eq!(open(&[(NotReading, 1000)], &[(Path, 200), (PeerWindow, 800)]), (Cause::Client, 100));
    assert_eq!(open(&[(Arriving, 1000)], &[(Pausing, 1000)]), (Cause::Server, 100));
    let is_slow_reader =
        |wait| triage(Some(&times(&[(wait, 1)])), None, false).unwrap().evidence == Evidence::FullSocket;
    assert_eq!([NotReading, Pausing].map(is_slow_reader), [true, false]);
}

#[test]
fn a_window_that_is_full_while_the_reader_keeps_up_is_the_path() {
    assert_eq!(open(&[(Arriving, 950), (NotReading, 50)], &[(PeerWindow, 700), (Path, 300)]), (Cause::Path, 95));
}

#[test]
fn a_sender_that_has_handed_over_all_data_is_not_to_blame_for_its_slow_arrival() {
    let (source, target) = ([(RoundTrip, 100), (Arriving, 900)], [(Responding, 100), (Idle, 900)]);
    assert_eq!(judged(&source, &target, true), (Cause::Path, 80));
}

#[test]
fn a_busy_gateway_or_a_limit_is_not_mistaken_for_the_path() {
    assert_eq!(open(&[(Processor, 900), (Arriving, 100)], &[(Path, 1000)]), (Cause::SourceProcessor, 90));
    assert_eq!(open(&[(Arriving, 1000)], &[(Processor, 1000)]), (Cause::TargetProcessor, 100));
    assert_eq!(open(&[(Arriving, 1000)], &[(Limit, 1000)]), (Cause::Limit, 100));
    assert_eq!(open(&[(Limit, 1000)], &[(PeerWindow, 1000)]), (Cause::Limit, 100));
}

#[test]
fn the_servers_response_time_is_not_part_of_the_round_trips() {
    let exchanges = |server_ms: u64| {
        let mut target = times(&[(Responding, 10 * server_ms), (RoundTrip, 800)]);
        target.responses = 10;
        let verdict = triage(Some(&times(&[(RoundTrip, 800), (Late, 10 * server_ms)])), Some(&target), false);
        verdict.map(|verdict| (verdict.shares[0].0, verdict.server_response.map(|time| time.as_millis())))
    };
    assert_eq!(exchanges(20), Some((Cause::RoundTrips, Some(20))));
    assert_eq!(exchanges(500), Some((Cause::Server, Some(500))));
}

#[test]
fn one_agent_alone_names_only_what_it_can_see() {
    assert_eq!(open(&[(Arriving, 1000)], &[]), (Cause::Unsure, 100));
    assert_eq!(open(&[(PeerWindow, 1000)], &[]), (Cause::Unsure, 100));
    assert_eq!(open(&[(RoundTrip, 100), (Late, 900)], &[]), (Cause::Unsure, 90));
    assert_eq!(open(&[(Path, 1000)], &[]), (Cause::Path, 100));
    assert_eq!(open(&[], &[(Pausing, 1000)]), (Cause::Server, 100));
    assert_eq!(triage(Some(&WaitTimes::default()), None, false), None);
}

#[test]
fn a_flow_is_idle_only_if_both_agents_say_so_and_an_ended_one_is_judged_by_its_work() {
    assert_eq!(open(&[(Idle, 1000)], &[(Path, 1000)]), (Cause::Path, 100));
    let (source, target) = ([(Arriving, 100), (Idle, 900)], [(Path, 100), (Idle, 900)]);
    assert_eq!([false, true].map(|ended| judged(&source, &target, ended)), [(Cause::Idle, 90), (Cause::Path, 100)]);
}

#[test]
fn a_report_from_before_the_end_of_a_silence_leaves_no_time_to_the_network() {
    for wait in [Late, Arriving] {
        assert_eq!(open(&[(wait, 1000)], &[(Silent, 1000)]), (Cause::Unsure, 100));
    }
}

#[test]
fn absurd_or_unknown_times_of_a_peer_still_give_shares() {
    let sent = serde_json::json!({"path": u64::MAX, "responding": u64::MAX, "colour": 5, "responses": 1});
    let target: WaitTimes = serde_json::from_value(sent).unwrap();
    assert_eq!(target.of(Unknown), Duration::from_micros(5));
    let verdict = triage(Some(&times(&[(Arriving, 1000)])), Some(&target), true).unwrap();
    assert_eq!(verdict.shares, [(Cause::Path, 1.0)]);
}
