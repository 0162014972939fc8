//! The sizes and intervals are those of packet captures of OpenSSH, rsync and nghttp.

use super::replay::{Line, Program, SMALL_BYTES, calling, replying, ticking};
use crate::{Cause, End, Evidence, Observation, Verdict};

const SSH_WINDOW: u64 = 2_000_000;
/// SSH acknowledges each time that it has passed on this many bytes.
const SSH_UNIT: u64 = 98_000;
const LINE: Line = Line { mbps: 20, rtt_ms: 160 };
const RTTS_MS: [u64; 5] = [30, 80, 160, 300, 600];

#[track_caller]
fn assert_among(verdict: &Verdict, causes: &[Cause], line: Line) {
    assert!(causes.contains(&verdict.shares[0].0), "{line:?}: {verdict:?}");
}

fn acknowledging(unit: u64) -> Program {
    replying(0, unit, SMALL_BYTES, 0)
}

/// Returns the verdicts on a download and on an upload.
fn windowed(line: Line, window: u64, unit: u64) -> [Verdict; 2] {
    let sender = || replying(window, SMALL_BYTES, unit, 1);
    [line.verdict(acknowledging(unit), sender()), line.verdict(sender(), acknowledging(unit))]
}

#[test]
fn the_window_of_ssh_is_reported_and_nobody_is_blamed() {
    for mbps in [35, 50] {
        for verdict in windowed(Line { mbps, rtt_ms: 600 }, SSH_WINDOW, SSH_UNIT) {
            assert!(matches!(verdict.observation, Some(Observation::InFlight(1_800_000..2_100_000))), "{verdict:?}");
        }
    }
}

#[test]
fn a_window_that_fills_the_path_waits_for_it_even_if_the_carrier_accepts_everything() {
    for (line, window, unit) in [(LINE, SSH_WINDOW, SSH_UNIT), (Line { mbps: 2, rtt_ms: 30 }, 64_000, 32_000)] {
        windowed(line, window, unit).iter().for_each(|verdict| assert_among(verdict, &[Cause::Path], line));
    }
}

#[test]
fn the_default_window_of_http2_waits_for_round_trips() {
    windowed(LINE, 64_000, 32_000).iter().for_each(|verdict| assert_among(verdict, &[Cause::RoundTrips], LINE));
}

#[test]
fn a_quick_server_is_not_blamed_for_several_callers() {
    for line in RTTS_MS.map(|rtt_ms| Line { rtt_ms, ..LINE }) {
        for (callers, stagger_ms) in [(2, 100), (4, 5), (8, 37), (8, 113), (16, 11)] {
            for work_ms in [1, line.rtt_ms / 10, line.rtt_ms / 4] {
                let verdict = line.verdict(calling(callers, stagger_ms, 2000), replying(0, SMALL_BYTES, 2000, work_ms));
                assert_among(&verdict, &[Cause::RoundTrips, Cause::Unsure], line);
            }
        }
    }
}

#[test]
fn a_slow_server_is_named_with_one_caller_and_with_several() {
    for callers in [1, 4, 8] {
        let verdict = LINE.verdict(calling(callers, 37, 2000), replying(0, SMALL_BYTES, 2000, 1000));
        assert_among(&verdict, &[Cause::Server], LINE);
    }
}

#[test]
fn strict_turns_wait_for_whatever_takes_longest() {
    let line = Line { mbps: 2, ..LINE };
    for (response, work_ms, cause) in
        [(100, 20, Cause::RoundTrips), (100, 500, Cause::Server), (120_000, 20, Cause::Path)]
    {
        let verdict = line.verdict(calling(1, 1, response), replying(0, SMALL_BYTES, response, work_ms));
        assert_among(&verdict, &[cause], line);
        assert_eq!(verdict.server_response.map(|time| time.as_millis() as u64), Some(work_ms));
    }
}

#[test]
fn a_sender_with_a_rate_limit_is_named_although_acknowledgements_arrive() {
    for line in RTTS_MS.map(|rtt_ms| Line { rtt_ms, ..LINE }) {
        for (interval_ms, bytes) in [(150, 61_000), (128, 131_000), (680, 262_000)] {
            assert_among(&line.verdict(acknowledging(SSH_UNIT), ticking(interval_ms, bytes)), &[Cause::Server], line);
            assert_among(&line.verdict(ticking(interval_ms, bytes), acknowledging(SSH_UNIT)), &[Cause::Client], line);
        }
    }
}

#[test]
fn a_slow_disk_behind_ssh_blames_nobody_else() {
    for line in RTTS_MS.map(|rtt_ms| Line { rtt_ms, ..LINE }) {
        for has_ended in [false, true] {
            let programs = [ticking(90, SMALL_BYTES), replying(SSH_WINDOW, SMALL_BYTES, 41_000, 1)];
            assert_among(&line.verdict_at(20_000, has_ended, programs), &[Cause::Client, Cause::Unsure], line);
        }
    }
}

#[test]
fn a_trickle_of_logs_has_its_own_pace() {
    for interval_ms in [50, 3000] {
        let verdict = LINE.verdict(ticking(interval_ms, 80), ticking(1, 0));
        assert_eq!((verdict.shares[0].0, verdict.evidence), (Cause::Client, Evidence::OwnPace));
    }
}

fn query_of_a_minute() -> [Program; 2] {
    [Box::new(|_, _| SMALL_BYTES), replying(0, SMALL_BYTES, 100, 60_000)]
}

#[test]
fn an_unanswered_query_says_who_sent_last_even_after_the_client_has_given_up() {
    for has_ended in [false, true] {
        let verdict = LINE.verdict_at(40_000, has_ended, query_of_a_minute());
        let Some(Observation::Silence(silence)) = verdict.observation else { panic!("{verdict:?}") };
        assert_eq!((silence.last_sender, silence.length.as_secs()), (End::Client, 40));
    }
}

#[test]
fn a_response_counts_however_late_it_is() {
    for has_ended in [false, true] {
        let verdict = LINE.verdict_at(61_000, has_ended, query_of_a_minute());
        assert_among(&verdict, &[Cause::Server], LINE);
        assert_eq!(verdict.server_response.map(|time| time.as_secs()), Some(60));
    }
}

#[test]
fn the_wait_for_a_closing_message_is_not_the_clients_turn() {
    let client: Program = Box::new(|now, _| if now < 30_000 { 500 } else { 524 });
    let verdict = LINE.verdict_at(30_200, true, [client, replying(0, 500, 5_000_000, 1)]);
    assert_among(&verdict, &[Cause::Path], LINE);
}

#[test]
fn a_server_that_closes_an_unused_connection_is_not_blamed() {
    let server: Program = Box::new(|now, received| 10 * received + if now < 30_000 { 0 } else { 24 });
    assert_among(&LINE.verdict_at(30_200, true, [Box::new(|_, _| 500), server]), &[Cause::RoundTrips], LINE);
}

#[test]
fn a_request_that_got_only_session_tickets_does_not_blame_the_round_trips() {
    let client: Program = Box::new(|now, _| if now < 30_000 { 500 } else { 524 });
    let verdict = LINE.verdict_at(30_200, true, [client, replying(0, 500, 550, 1)]);
    assert_among(&verdict, &[Cause::Unsure], LINE);
}

#[test]
fn a_short_result_after_a_confirmation_is_no_closing_message() {
    let server: Program = Box::new(|now, received| received + if now < 30_000 { 0 } else { 100 });
    assert_among(&LINE.verdict_at(30_200, true, [Box::new(|_, _| 500), server]), &[Cause::Server], LINE);
}

#[test]
fn an_export_that_mostly_computes_waits_for_the_server_even_while_it_sends() {
    assert_among(&LINE.verdict_at(21_900, false, [ticking(1, 0), ticking(10_000, 5_000_000)]), &[Cause::Server], LINE);
}

#[test]
fn a_flow_without_data_is_idle() {
    assert_among(&LINE.verdict(ticking(1, 0), ticking(1, 0)), &[Cause::Idle], LINE);
}
