//! Calls beside transfers, and senders that share a host's link.

use super::*;
use crate::{
    path::Path,
    trace::{Step, Trace},
};
use arctic_transport::multiplexer::PathId;

fn shared(mbps: u64, queue_ms: u64) -> Link {
    Link::constant("shared", mbps as f64, 60).with(|both| both.queue_bytes = Some(mbps * 125 * queue_ms))
}

fn download(link: Link) -> Office {
    Office { transfers: [0, 1], has_pages: false, ..Office::on(link) }
}

/// An office's outcome, and how much worse its call is than on the idle link.
struct Loaded {
    call: CallQuality,
    shares: [f64; 2],
}

fn run(office: &Office, seconds: u64) -> Runs<Loaded> {
    Runs::of(office, FEWER_SEEDS, |seed| {
        let loaded = office.run(seed, seconds);
        let idle = office.with_only_the_call().run(seed, seconds);
        Loaded { call: CallQuality::compared(loaded.call, idle.call), shares: loaded.shares }
    })
}

fn assert_clear(office: &Office) {
    let runs = run(office, 30);
    runs.assert_percentile("median delay in ms", at_most(15.0), |run| run.call.median_ms);
    runs.assert_percentile("high delay in ms", at_most(50.0), |run| run.call.p99_ms);
    runs.assert_percentile("score", at_least(4.2), |run| run.call.score);
    runs.assert_percentile("the smaller share", at_least(0.75), |run| run.shares[0].min(run.shares[1]));
}

#[test]
fn a_call_stays_clear_beside_transfers_on_a_dsl_line() {
    assert_clear(&Office::named()[0]);
}

#[test]
fn a_video_call_stays_clear_beside_the_transfers_of_other_peers() {
    assert_clear(&Office { call: Call::video(2.0), transfers: [2, 2], peers: 3, ..download(shared(8, 300)) });
}

#[test]
fn twenty_calls_that_take_most_of_an_uplink_keep_its_queue_short() {
    let call = Call { interval: ms(1), ..Call::VOICE };
    let office = Office { call, ..Office::named().remove(0) };
    let runs = Runs::of(&office, SEEDS, |seed| office.run(seed, 12));
    runs.assert_percentile("delay in ms", at_most(30.0), |outcome| outcome.call[0].median_ms);
    runs.assert_percentile("share", at_least(0.45), |outcome| outcome.shares[0]);
}

#[test]
fn random_loss_and_a_longer_path_are_not_taken_for_a_queue() {
    let (length, rate_bps) = (Duration::from_secs(7), 8e6);
    let steps = [20, 70, 40].map(|ms| Step { length, rate_bps, delay: Duration::from_millis(ms), loss: 0.0 });
    let rerouted = Link::traced("rerouted", Trace::new(steps.into()).unwrap());
    for link in [rerouted, shared(8, 200).with(|both| both.loss = 0.1)] {
        let runs = run(&download(link), 20);
        runs.assert_percentile("share", at_least(0.75), |run| run.shares[1]);
        runs.assert_percentile("median delay in ms", at_most(15.0), |run| run.call.median_ms);
    }
}

#[test]
fn a_policer_costs_a_voice_call_few_packets() {
    let policer = Some(Policer { rate_bps: 8_000_000, burst_bytes: 50_000 });
    let runs = run(&download(shared(40, 60).with(|both| both.policer = policer)), 20);
    runs.assert_percentile("share", at_least(0.75), |run| run.shares[1]);
    runs.assert_percentile("the call's loss", at_most(0.01), |run| run.call.loss);
}

#[test]
fn a_transfer_beside_a_call_keeps_a_quarter_of_a_link_that_cubic_fills() {
    for queue_ms in [60, 240] {
        let office = Office { has_cubic: true, ..download(shared(12, queue_ms)) };
        let runs = Runs::of(&office, SEEDS, |seed| office.run(seed, 30));
        runs.assert_percentile("the smaller share", at_least(0.25), |outcome| {
            outcome.shares[1].min(outcome.cubic_share)
        });
    }
}

#[test]
fn many_senders_to_one_host_share_its_link_and_lose_little() {
    for (senders, queue_ms) in [(3, 30), (6, 240), (20, 60)] {
        let crowd = Crowd { link: shared(12, queue_ms), senders, stagger: Duration::ZERO, connects_late: false };
        let runs = Runs::of(&crowd, FEWER_SEEDS, |seed| crowd.run(&[Sender::Session], seed, seconds(20)));
        runs.assert_percentile("loss", at_most(0.03), |outcome| outcome.loss);
        runs.assert_percentile("share", at_least(0.9), CrowdOutcome::share);
        runs.assert_percentile("fairness", at_least(0.5), CrowdOutcome::fairness);
    }
}

#[test]
fn a_crowd_keeps_using_a_link_whose_delay_jumps() {
    let crowd = Crowd::generated(15);
    let runs = Runs::of(&crowd, FEWER_SEEDS, |seed| crowd.run(&[Sender::Session], seed, seconds(20)));
    runs.assert_percentile("share", at_least(0.5), CrowdOutcome::share);
}

#[test]
fn an_office_replays_exactly() {
    let office = Office { peers: 2, ..Office::on(shared(4, 100).with(|both| both.loss = 0.01)) };
    assert_eq!(office.run(7, 3), office.run(7, 3));
}

fn without_call(transfers: [usize; 2], peers: usize) -> Office {
    Office { call: Call { burst: 0, ..Call::VOICE }, transfers, peers, ..Office::on(link((6, 60))) }
}

#[test]
fn a_sender_whose_idle_path_was_noisy_gains_nothing() {
    let office = without_call([0, 2], 2);
    let runs = Runs::of(&office, FEWER_SEEDS, |seed| {
        let mut world = office.start_call(seed);
        *world.down() = Path::new(office.link.clone().with(|both| both.jitter = ms(25)).down, seed);
        for _ in 0..80 {
            (0..=PathId::MAX.0).for_each(|path| world.session(HUB, SITE).ping_path(PathId(path)));
            world.wake(HUB, SITE);
            world.run_for(ms(100));
        }
        *world.down() = Path::new(office.link.down, seed);
        office.start_transfers(&mut world);
        let [before, after] = [(); 2].map(|()| {
            world.run_for(seconds(15));
            [0, 1].map(|peer| world.application[peer].streams[0].read[SITE] as f64)
        });
        (after[0] - before[0]) / (after[1] - before[1])
    });
    for goal in [at_least(0.7), at_most(1.4)] {
        runs.assert_percentile("rate over that of the other sender", goal, |ratio| *ratio);
    }
}

// The test data of `auto` would take the other peers' shares, and so make UDP look throttled.
#[test]
fn both_ends_know_of_a_crowd_in_either_direction() {
    for (transfers, is_crowded) in [([4, 0], true), ([0, 4], true), ([1, 1], false)] {
        let office = without_call(transfers, 4);
        let mut world = office.start_call(1);
        office.start_transfers(&mut world);
        world.run_for(seconds(8));
        for (host, other) in (1..=4).flat_map(|hub| [(SITE, hub), (hub, SITE)]) {
            assert_eq!(world.session(host, other).keeps_queue_short(), is_crowded, "{transfers:?}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_call_stays_clear_on_a_cable_line_and_on_a_long_lossy_path() {
        Office::named()[1..].iter().for_each(assert_clear);
    }

    // A policer's full bucket makes the first estimate several times too high. The sender must not return to it.
    #[test]
    fn a_policer_beside_a_video_call_is_not_taken_for_random_loss() {
        // Most of the remaining loss comes from the first round trips, of up to 743 ms.
        for (number, loss) in [
            (19, at_most(0.05).missed_with(0.09)),
            (30, at_most(0.12).missed_with(0.16)),
            (83, at_most(0.08)),
            (166, at_most(0.12).missed_with(0.42)),
        ] {
            let office = Office::generated(number);
            let runs = Runs::of(&office, FEWER_SEEDS, |seed| office.run(seed, 30));
            runs.assert_percentile("share", at_least(0.75), |outcome| outcome.shares[1]);
            runs.assert_percentile("the call's loss", loss, |outcome| outcome.call[1].loss);
        }
    }

    #[test]
    fn senders_share_a_queue_that_jitter_hides() {
        let link = shared(12, 15).with(|both| (both.jitter, both.reorder) = (Duration::from_millis(25), true));
        let crowd = Crowd { link, senders: 20, stagger: Duration::ZERO, connects_late: false };
        let run = |seed| [Sender::Session, Sender::Bbr].map(|kind| crowd.run(&[kind], seed, seconds(30)));
        let runs = Runs::of(&crowd, FEWER_SEEDS, run);
        runs.assert_percentile("loss over that of BBR", at_most(0.6), |[own, bbr]| own.loss / bbr.loss);
        runs.assert_percentile("share", at_least(0.9), |[own, _]| own.share());
        runs.assert_percentile("fairness", at_least(0.5), |[own, _]| own.fairness());
    }

    #[test]
    fn senders_on_busy_hosts_get_equal_shares() {
        let crowd = Crowd { link: shared(12, 30), senders: 6, stagger: Duration::ZERO, connects_late: false };
        let senders = [Sender::Session, Sender::BusySession, Sender::Session];
        let runs = Runs::of(&crowd, SEEDS, |seed| crowd.run(&senders, seed, seconds(30)));
        runs.assert_percentile("share", at_least(0.9), CrowdOutcome::share);
        runs.assert_percentile("fairness", at_least(0.75), CrowdOutcome::fairness);
    }
}
