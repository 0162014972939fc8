//! Runs early ACKs between two model TCP ends.

mod world;

use super::{
    Connection, Loss, SILENCE_MAX, STALL_MAX, Verdict,
    feeding::Feeding,
    model::{Behaviour, State},
    sending::Held,
    stream::Record,
    view::View,
};
use crate::inline::segment::{ACK, Head, RST, SYN, Segment, Seq};
use arctic_core::{
    model::{Doubt, Mono, Rng},
    wire::inline::Pin,
};
use std::time::Duration;
use world::{STEP, Sink, World};

const SECOND: Duration = Duration::from_secs(1);
const DELAY: Duration = Duration::from_millis(75);
const CLIENT: usize = 0;
const SERVER: usize = 1;
const STOCK: Behaviour = Behaviour {
    initial_seq: Seq(u32::MAX - 100_000),
    buffer_bytes: 64_000,
    window_scale: 7,
    congestion_window: 10_000,
    segment_bytes: 5000,
};

fn rng(seed: u64) -> Rng {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    Rng::from_seed(bytes)
}

/// Returns a world in which the client is about to send this much.
fn upload(bytes: usize) -> World {
    let mut world = World::new(rng(0), [STOCK; 2], DELAY);
    world.hosts[CLIENT].end.written = bytes;
    world
}

/// Returns a world in which the client believes an upload delivered that the server has not begun to read.
fn stalled_upload() -> World {
    let mut world = upload(300_000);
    world.hosts[SERVER].reads = 0;
    world.run_for(SECOND);
    assert_eq!(world.hosts[CLIENT].end.acknowledged, 300_000);
    assert!(world.hosts[SERVER].end.received <= STOCK.buffer_bytes);
    world
}

fn is_free(world: &World) -> bool {
    (0..2).all(|at| world.pin(at) == Pin::Free && !world.hosts[at].is_recorded)
}

fn is_complete(world: &World) -> bool {
    world.hosts.iter().all(|host| host.end.has_read_all() && host.end.is_fin_acknowledged())
}

fn is_reset(world: &World) -> bool {
    world.hosts.iter().all(|host| host.end.state == State::Reset)
}

// accepts: 126-1
#[test]
fn a_transfer_takes_one_trip_after_the_handshake_whatever_the_senders_window() {
    let mut world = upload(200_000);
    assert!(
        world.run_until(3 * DELAY + Duration::from_millis(100), |world| world.hosts[SERVER].end.received == 200_000)
    );
}

// accepts: 126-1
#[test]
fn small_exchanges_and_doubted_connections_get_no_early_acks() {
    let mut world = upload(0);
    for _ in 0..10 {
        world.hosts.iter_mut().for_each(|host| host.end.written += 5000);
        assert!(!world.run_until(SECOND, |world| !is_free(world)));
    }
    assert_eq!(world.hosts.each_ref().map(|host| (host.end.received, host.early_acks)), [(50_000, 0); 2]);

    world.hosts[SERVER].agent = Some(Connection::default());
    world.hosts[CLIENT].end.written += 1;
    world.run_for(SECOND);
    assert_eq!(world.hosts[CLIENT].agent.as_ref().unwrap().peer_doubt(), Some(Doubt::Older));
    world.hosts[CLIENT].end.written += 100_000;
    assert!(!world.run_until(5 * SECOND, |world| !is_free(world)));
    assert_eq!(world.hosts[SERVER].end.received, 150_001);
}

// accepts: 126-1
#[test]
fn a_handshakes_last_ack_is_repeated_until_synproxy_responds() {
    let (mut connection, mut out, now) = (Connection::default(), Sink::default(), Mono::default());
    let segment = |flags, seq, ack| Segment::new(Head { flags, seq: Seq(seq), ack: Seq(ack), ..Head::default() }, &[]);
    connection.handle_leaving(now, &segment(SYN, 100, 0), true, &mut out);
    connection.handle_arriving(now, &segment(SYN | ACK, 500, 101), None, &mut out);
    connection.repeat_last_ack(&mut out);
    assert!(out.sent.is_empty(), "the client's firewall may have dropped the SYN-ACK");

    let last_ack = segment(ACK, 101, 501);
    connection.handle_leaving(now, &last_ack, true, &mut out);
    connection.repeat_last_ack(&mut out);
    connection.handle_leaving(now, &segment(ACK, 100, 501), true, &mut out);
    connection.repeat_last_ack(&mut out);
    assert_eq!(Vec::from_iter(out.sent.iter().map(|sent| sent.head)), [last_ack.head; 2]);

    connection.handle_arriving(now, &segment(ACK, 501, 101), None, &mut out);
    assert!(!connection.may_lack_last_ack());
}

// accepts: 126-1
#[test]
fn a_feeder_with_a_full_window_stops_when_its_receiver_aborts() {
    let mut world = stalled_upload();
    let reset = Segment::new(Head { flags: RST | ACK, ..Head::default() }, &[]);
    let verdict = world.with_agent(SERVER, |agent, now, out| agent.handle_leaving(now, &reset, true, out));

    assert_eq!(verdict, Some(Verdict::Pass));
    assert_eq!(world.pin(SERVER), Pin::Free);
}

// accepts: 126-1
#[test]
fn a_reset_of_the_receivers_host_counts_only_if_the_receiver_stays_silent() {
    let mut world = stalled_upload();
    let reset = |world: &mut World, after: Duration| {
        let segment = Segment::new(Head { flags: RST, hop_limit: 65, ..Head::default() }, &[]);
        world.with_agent(SERVER, |agent, now, out| agent.handle_leaving(now + after, &segment, true, out)).unwrap()
    };
    assert_eq!([Duration::ZERO, STEP].map(|after| reset(&mut world, after)), [Verdict::Taken; 2]);

    world.hosts[SERVER].end.send_keepalive(world.now);
    world.run_for(SECOND);
    assert_eq!([Duration::ZERO, SECOND / 4].map(|after| reset(&mut world, after)), [Verdict::Taken, Verdict::Pass]);
}

// accepts: 126-1
#[test]
fn a_trickle_after_a_burst_returns_to_packets() {
    let mut world = upload(200_000);
    for _ in 0..50 {
        world.hosts[CLIENT].end.written += 100;
        world.run_for(Duration::from_millis(20));
    }
    assert!(is_free(&world));
}

// accepts: 126-1
#[test]
fn only_the_receiver_answers_a_keepalive_and_a_silent_one_is_reset_after_15_minutes() {
    let mut world = stalled_upload();
    let is_answered = |world: &mut World| {
        let acks = world.hosts[CLIENT].end.acks;
        world.hosts[CLIENT].end.send_keepalive(world.now);
        assert!(!world.run_until(2 * DELAY, |world| world.hosts[CLIENT].end.acks > acks));
        world.run_until(SECOND, |world| world.hosts[CLIENT].end.acks > acks)
    };
    world.run_for(SILENCE_MAX + SECOND);
    assert!(is_answered(&mut world));

    world.is_cut = true;
    world.hosts[CLIENT].end.written += 50_000;
    assert!(!is_answered(&mut world));
    world.run_for(SILENCE_MAX - 10 * SECOND);
    assert_eq!((world.hosts[CLIENT].end.acknowledged, world.hosts[CLIENT].end.state), (300_000, State::Open));

    world.run_for(15 * SECOND);
    assert_eq!((&world.hosts[CLIENT].losses[..], world.hosts[CLIENT].end.state), (&[Loss::Silence][..], State::Reset));
    world.is_cut = false;
    assert!(world.run_until(2 * SECOND, is_reset));
}

// accepts: 126-1
#[test]
fn a_reset_waits_for_the_acknowledged_bytes_unless_their_receiver_is_stuck() {
    for reads in [500, 0] {
        let mut world = stalled_upload();
        world.hosts[CLIENT].end.abort(world.now);
        world.hosts[SERVER].reads = reads;
        assert!(world.run_until(STALL_MAX + SECOND, is_reset));
        assert_eq!(world.hosts[SERVER].end.received == 300_000, reads > 0);
    }
}

#[test]
fn a_sender_behind_a_paused_reader_sees_a_closed_window_and_goes_on_afterwards() {
    let mut world = stalled_upload();
    world.hosts[CLIENT].end.written += 100;
    world.run_for(SECOND);
    assert_eq!((world.hosts[CLIENT].end.acknowledged, world.hosts[CLIENT].end.peer_window), (300_000, 0));

    world.hosts[SERVER].reads = usize::MAX;
    world.hosts[CLIENT].end.written += 100;
    assert!(world.run_until(2 * SECOND, |world| world.hosts[SERVER].end.received == 300_200));
}

#[test]
fn overlapping_segments_take_no_more_memory_than_their_new_bytes() {
    let mut held = Held::from(Mono::default(), Seq(0));
    for seq in 0..100 {
        held.take(Mono::default(), &Segment::new(Head { seq: Seq(seq), ..Head::default() }, &[0; 60_000])).unwrap();
    }
    assert!(held.bytes < 80_000);
}

// accepts: 126-2
#[test]
fn an_idle_connection_outlasts_both_agents() {
    let mut world = upload(200_000);
    world.run_for(SECOND);
    (0..2).for_each(|at| world.crash(at));
    world.hosts.iter_mut().for_each(|host| host.end.is_closed = true);
    assert!(world.run_until(SECOND, is_complete));
}

// accepts: 126-3
#[test]
fn a_stop_of_either_agent_waits_for_a_slow_reader_and_resets_a_stuck_one() {
    for at in [CLIENT, SERVER] {
        let mut slow = stalled_upload();
        slow.hosts[at].is_stopping = true;
        slow.hosts[SERVER].reads = 30;
        assert!(slow.run_until(60 * SECOND, |world| world.hosts[at].agent.is_none()));
        assert_eq!((slow.hosts[SERVER].end.received, slow.hosts[SERVER].end.state), (300_000, State::Open));

        let mut stuck = stalled_upload();
        stuck.hosts[at].is_stopping = true;
        assert!(!stuck.run_until(STALL_MAX, is_reset));
        assert!(stuck.run_until(SECOND, is_reset));
        assert_eq!(stuck.hosts[at].losses, [Loss::Stall]);
    }
}

// accepts: 126-4
#[test]
fn only_a_crash_of_the_senders_agent_loses_bytes_and_both_ends_then_get_a_reset() {
    for at in [CLIENT, SERVER] {
        let mut world = stalled_upload();
        world.crash(at);
        world.hosts[SERVER].reads = usize::MAX;
        world.hosts.iter_mut().for_each(|host| host.end.is_closed = true);
        world.run_for(60 * SECOND);
        assert!(at == SERVER || world.hosts.iter().all(|host| !host.end.has_fin));

        world.start(at);
        assert!(world.run_until(
            if at == CLIENT { 2 * SECOND } else { 30 * SECOND },
            if at == CLIENT { is_reset } else { is_complete }
        ));
        assert!(world.run_until(5 * SECOND, is_free));
    }
}

// accepts: 126-4
#[test]
fn a_stop_during_an_outage_leaves_the_reset_of_the_receiver_to_the_next_start() {
    let mut world = stalled_upload();
    world.is_cut = true;
    world.hosts[CLIENT].is_stopping = true;
    assert!(world.run_until(2 * STALL_MAX, |world| world.hosts[CLIENT].agent.is_none()));

    world.is_cut = false;
    world.start(CLIENT);
    assert!(world.run_until(2 * SECOND, is_reset));
    assert!(world.run_until(10 * SECOND, is_free));
}

// accepts: 126-3
#[test]
fn a_program_that_reads_only_after_writing_outlasts_a_slow_drain() {
    let mut world = upload(300_000);
    world.hosts[SERVER].end.written = 300_000;
    world.hosts.iter_mut().for_each(|host| host.reads = 0);
    world.run_for(SECOND);

    world.hosts[CLIENT].is_stopping = true;
    world.hosts[SERVER].reads = 30;
    assert!(world.run_until(60 * SECOND, |world| world.hosts[SERVER].end.received == 300_000));
    world.hosts[CLIENT].reads = usize::MAX;
    assert!(world.run_until(SECOND, |world| world.hosts[CLIENT].end.received == 300_000));
    assert_eq!(world.hosts[CLIENT].losses, []);
}

// accepts: 126-1
#[test]
fn a_sender_that_a_burst_has_left_with_four_segments_in_flight_gets_another() {
    let mut world = upload(200_000);
    world.run_for(SECOND);
    assert!(is_free(&world));

    world.hosts[CLIENT].end.behaviour.congestion_window = 4000;
    world.hosts[CLIENT].end.written += 100_000;
    assert!(world.run_until(3 * DELAY, |world| world.hosts[SERVER].end.received == 300_000));
}

// accepts: 126-7
#[test]
fn a_feeder_passes_acks_as_packets_only_while_it_has_a_doubt_to_tell() {
    for may_hold in [true, false] {
        let mut world = stalled_upload();
        let before = world.hosts[SERVER].packets;
        (world.hosts[SERVER].may_hold, world.hosts[SERVER].reads) = (may_hold, 500);
        world.run_for(SECOND);
        assert_eq!(world.hosts[SERVER].packets == before, may_hold);
    }
}

#[test]
fn a_segment_that_is_lost_before_the_senders_agent_does_not_end_the_burst() {
    let mut world = upload(100_000);
    world.run_until(SECOND, |world| world.hosts[CLIENT].end.acknowledged == 100_000);

    let end = &mut world.hosts[CLIENT].end;
    end.written += 200_000;
    end.poll(world.now).expect("this segment is lost");
    assert!(world.run_until(SECOND, |world| world.hosts[SERVER].end.received == 300_000));
    assert_eq!(world.hosts[CLIENT].agent.as_ref().unwrap().burst(), Some(1));
}

#[test]
fn the_feeder_repeats_at_once_what_a_single_ack_shows_to_be_missing() {
    let start = STOCK.initial_seq + 1;
    for (window, sacked_until) in [(400, Some(start + 50_000)), (0, None)] {
        let mut view = View::default();
        (view.local.ack, view.local.window, view.local.scale) = (start, 500, 7);
        let mut feeding = Feeding::begin(Mono::default(), start, &view);
        let head = Head { seq: start, flags: ACK, packet_data_max: 1000, ..Head::default() };
        feeding
            .handle_stream(
                Mono::default(),
                Record::of(&Segment::new(head, &[0; 50_000])).encoded().flatten().collect(),
                &mut view,
            )
            .unwrap();
        feeding.poll(Mono::default(), &mut view, &mut Sink::default());

        let head = Head { ack: start + 1000, window, flags: ACK, ..Head::default() };
        feeding.handle_ack(Mono::default(), &Segment { sacked_until, ..Segment::new(head, &[]) }, &view);
        view.local.follow(&Head { window: 500, ..head });
        let mut sink = Sink::default();
        feeding.poll(Mono::default(), &mut view, &mut sink);
        assert_eq!(sink.delivered.first().map(|sent| sent.head.seq), Some(head.ack));
    }
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

fn any_behaviours(rng: &mut Rng) -> [Behaviour; 2] {
    let window_scale = pick(rng, &[0, 7, 10]);
    [(); 2].map(|()| Behaviour {
        window_scale,
        initial_seq: Seq(pick(rng, &[0, 1 << 31])) - rng.below(300_000) as usize,
        buffer_bytes: pick(rng, &[16_000, 64_000, 1_000_000]),
        congestion_window: pick(rng, &[10_000, 100_000]),
        segment_bytes: pick(rng, &[1000, 7000, 60_000]),
    })
}

/// Does random things to a connection, and returns whether one of them may have cost it its life.
fn disturb(world: &mut World, rng: &mut Rng) -> bool {
    let mut may_be_lost = false;
    for _ in 0..rng.below(12) {
        let at = rng.below(2) as usize;
        let host = &mut world.hosts[at];
        match rng.below(16) {
            0..=5 if !host.end.is_closed => host.end.written += pick(rng, &[1, 900, 9000, 150_000, 900_000]),
            6 => host.end.is_closed = true,
            7 => host.reads = pick(rng, &[0, 300, 5000, usize::MAX]),
            8 => host.may_hold ^= true,
            9 if host.agent.is_some() => host.is_stopping = true,
            10 => {
                may_be_lost |= host.is_recorded;
                world.crash(at);
            }
            11 | 12 => world.start(at),
            13 => world.is_cut ^= true,
            14 if host.end.state == State::Open => host.end.send_keepalive(world.now),
            _ => {}
        }
        world.run_for(Duration::from_millis(pick(rng, &[5, 50, 200, 1000])));
    }
    may_be_lost
}

/// Lets two connections with the same ports run their course, and returns the number of early ACKs.
fn run(seed: u64) -> usize {
    let mut rng = rng(seed);
    let delay = Duration::from_millis(pick(&mut rng, &[5, 75, 300]));
    let mut world = World::new(rng.fork(), any_behaviours(&mut rng), delay);
    world.path_loss = pick(&mut rng, &[0, 0, 20]);
    world.local_loss = pick(&mut rng, &[0, 0, 5]);

    for _ in 0..2 {
        let is_open = |world: &World| world.hosts.iter().all(|host| host.end.state == State::Open);
        assert!(
            world.run_until(60 * SECOND, is_open),
            "the connection does not open: {:?}",
            world.hosts.each_ref().map(|host| (host.end.state, host.is_recorded, host.agent.is_some()))
        );
        let may_be_lost = disturb(&mut world, &mut rng);

        world.is_cut = false;
        for host in &mut world.hosts {
            host.reads = host.reads.max(5000);
            host.end.is_closed = true;
        }
        let is_over = |world: &World| is_complete(world) || is_reset(world);
        for _ in 0..600 {
            (0..2).for_each(|at| world.start(at));
            if world.run_until(SECOND, |world| is_over(world) && is_free(world)) {
                break;
            }
        }

        let has_stalled = world.hosts.iter().any(|host| host.losses.contains(&Loss::Stall));
        assert!(
            is_complete(&world) || (is_reset(&world) && (may_be_lost || has_stalled)),
            "the connection is stuck or lost"
        );
        assert!(is_free(&world), "an agent still holds something");
        // An old segment with a new connection's sequence numbers would confuse any TCP.
        world.run_for(4 * delay);
        world.reconnect(any_behaviours(&mut rng));
    }
    world.hosts.iter().map(|host| host.early_acks).sum()
}

// accepts: 126-1
#[test]
fn a_connection_that_follows_another_on_its_ports_at_once_gets_early_acks_too() {
    let mut world = upload(100_000);
    for round in 1..4 {
        world.hosts.iter_mut().for_each(|host| host.end.is_closed = true);
        assert!(world.run_until(SECOND, is_complete), "round {round}");
        world.reconnect([Behaviour { initial_seq: STOCK.initial_seq + round * 1_000_000, ..STOCK }; 2]);
        world.hosts[SERVER].end.written = 100_000;
        assert!(
            world.run_until(4 * DELAY + 20 * STEP, |world| world.hosts[CLIENT].end.received == 100_000),
            "round {round}"
        );
    }
}

// accepts: 126-5
#[test]
fn every_byte_arrives_or_both_ends_get_a_reset() {
    // In this one, a late ACK of the first connection was still remembered during the second.
    run(1447);
    let seeds = std::env::var("EARLY_ACK_SEEDS").map_or(150, |count| count.parse().unwrap());
    let run_named = |seed| std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_| panic!("seed {seed} fails"));
    let with_bursts = (0..seeds).filter(|seed| run_named(*seed) > 0).count();
    assert!(with_bursts as u64 > seeds / 2, "only {with_bursts} seeds have a burst");
}
