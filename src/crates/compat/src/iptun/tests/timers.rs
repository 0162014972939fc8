//! Tests of WireGuard's rekey, retry and keepalive timers.

use super::{
    wire::{Wire, numbered},
    *,
};

const TICK: Duration = Duration::from_millis(250);
const INITIATION: u8 = 1;
const DATA: u8 = 4;

/// Returns two ends that send no probes, so that only WireGuard's own timers run.
fn plain() -> Wire {
    let wire = Wire::new();
    Wire { ends: wire.ends.map(Sessions::without_control_messages), ..wire }
}

fn connected() -> Wire {
    let mut wire = plain();
    wire.rekey(0);
    wire
}

/// Advances simulated time by `seconds`, and calls `each` at the start of every second. Returns the time in seconds,
/// the sender and the type of each WireGuard message that a timer triggered. The messages are delivered only if
/// `carries` is true.
fn pass(wire: &mut Wire, seconds: u64, carries: bool, mut each: impl FnMut(&mut Wire)) -> Vec<(u64, usize, u8)> {
    let mut timed = vec![];
    for _ in 0..seconds {
        each(wire);
        for _ in 0..4 {
            wire.now = wire.now + TICK;
            for end in 0..2 {
                let out = wire.tick(end);
                timed.extend(out.iter().map(|o| (wire.now.since_start().as_secs(), end, o.datagram[0])));
                if carries {
                    wire.settle(end, out);
                }
            }
        }
    }
    timed
}

fn talk(wire: &mut Wire) {
    assert_eq!([0, 1].map(|from| wire.send(from, &numbered(1)).len()), [1, 1]);
}

#[test]
fn the_initiator_renews_active_keys_after_120_s() {
    let timed = pass(&mut connected(), 300, true, talk);
    assert_eq!(timed, [(120, 0, INITIATION), (241, 0, INITIATION)]);
}

#[test]
fn an_initiator_that_only_receives_renews_keys_before_they_expire() {
    let mut wire = connected();
    let timed = pass(&mut wire, 400, true, |wire| assert_eq!(wire.send(1, &numbered(1)).len(), 1));
    assert!(timed.iter().any(|(at, _, kind)| *kind == INITIATION && *at < 180), "{timed:?}");
}

#[test]
fn keys_are_renewed_by_165_s_after_simultaneous_handshakes() {
    let mut wire = plain();
    let initiations = [0, 1].map(|from| wire.initiate(from));
    let responses = [0, 1].map(|to| wire.arrive(to, wire.ways[1 - to], &initiations[1 - to].datagram).answers);
    let first = responses.map(|mut out| out.remove(0).datagram);
    let keepalives = [0, 1].map(|to| wire.arrive(to, wire.ways[1 - to], &first[1 - to]).answers);
    (0..).zip(keepalives).for_each(|(from, out)| drop(wire.settle(from, out)));
    let renewed = pass(&mut wire, 179, true, talk);
    assert!(matches!(renewed[..], [(120..=165, _, INITIATION)]), "{renewed:?}");
}

#[test]
fn keys_expire_after_180_s() {
    for (age_ms, serve) in [(179_999, true), (180_000, false)] {
        let mut wire = connected();
        let late = wire.seal(0, &numbered(1)).remove(0).datagram;
        wire.now = wire.now + Duration::from_millis(age_ms);
        assert_eq!(wire.arrive(1, wire.ways[0], &late).packet.is_some(), serve);
        assert_eq!(wire.seal(0, &numbered(2))[0].datagram[0], if serve { DATA } else { INITIATION });
    }
}

#[test]
fn data_triggers_a_single_keepalive_after_10_s() {
    let mut wire = connected();
    wire.send(0, &numbered(1));
    assert_eq!(pass(&mut wire, 600, true, |_| {}), [(10, 1, DATA)]);
}

#[test]
fn unanswered_data_triggers_initiations_after_15_s_every_5_s_for_90_s() {
    let mut wire = connected();
    wire.seal(0, &numbered(1));
    let timed = pass(&mut wire, 600, false, |_| {});
    assert!(timed.iter().all(|(_, end, kind)| (*end, *kind) == (0, INITIATION)), "{timed:?}");
    assert!(matches!(timed[..], [(15, ..), (20, ..), .., (99..=105, ..)]), "{timed:?}");
    // The search for another path adds initiations during the 10 s after the first unanswered one.
    let later: Vec<_> = timed.iter().filter(|(at, ..)| *at > 32).collect();
    assert!(later.windows(2).all(|two| (5..=6).contains(&(two[1].0 - two[0].0))), "{timed:?}");
}

#[test]
fn at_most_256_packets_are_queued_and_only_while_the_handshake_is_retried() {
    for (waited_s, delivered) in [(60, 256), (100, 0)] {
        let mut wire = Wire::new();
        (0..300).for_each(|n| drop(wire.seal(0, &numbered(n))));
        pass(&mut wire, waited_s, false, |_| {});
        let initiation = wire.initiate(0);
        assert_eq!(wire.settle(0, vec![initiation]).len(), delivered);
    }
}

#[test]
fn accepts_a_response_that_arrives_after_the_next_initiation() {
    let mut wire = Wire::new();
    let first = wire.seal(0, &numbered(1));
    assert!(!pass(&mut wire, 4, false, |_| {}).is_empty());
    assert_eq!(wire.settle(0, first).len(), 1);
}

#[test]
fn proactive_handshakes_keep_keys_available() {
    let mut wire = connected();
    for _ in 0..30 {
        pass(&mut wire, 20, true, |_| {});
        assert_eq!(wire.seal(0, &[])[0].datagram[0], DATA);
        let out = wire.greet(1);
        wire.settle(1, out);
    }
    assert!(wire.seen.len() <= 30, "too many datagrams: {}", wire.seen.len());
}

#[test]
fn the_last_initiator_starts_the_next_proactive_handshake() {
    let mut wire = connected();
    wire.now = wire.now + Duration::from_secs(100);
    assert_eq!([0, 1].map(|from| wire.greet(from).len()), [1, 0]);
}

#[test]
fn a_host_whose_clock_is_behind_gets_keys_from_its_peers_handshake() {
    let mut wire = connected();
    wire.ends[0] = sessions(1, 2, wire.now, UnixTime::from_secs(5));
    assert!(wire.send(0, &numbered(1)).is_empty(), "the initiations must look like replays");
    wire.now = wire.now + Duration::from_secs(120);
    let out = wire.greet(1);
    assert_eq!(wire.settle(1, out).len(), 1);
}

#[test]
fn setting_the_clock_back_does_not_block_handshakes() {
    let mut wire = connected();
    sent(|out| wire.ends[0].tick(wire.now, UnixTime::from_secs(5), out));
    let initiation = wire.initiate(0);
    assert!(!wire.arrive(1, wire.ways[0], &initiation.datagram).is_refused);
}
