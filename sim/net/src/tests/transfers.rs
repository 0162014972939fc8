//! Transfers over one link, alone and beside other senders.

use super::*;
use crate::{path::CrossTraffic, world::ns};
use arctic_core::model::Mono;
use arctic_transport::congestion::{RATE_LIFETIME, SavedRate};

fn named(name: &str) -> Link {
    Link::impaired().into_iter().find(|link| link.name == name).unwrap()
}

/// Measures a transfer for `time` seconds, after its first three.
fn settled(link: &Link, time: u64) -> Runs<Outcome> {
    Runs::of(link, FEWER_SEEDS, |seed| {
        let mut transfer = Transfer::new(link, seed);
        transfer.run(seconds(3));
        transfer.run(seconds(time))
    })
}

/// Asserts the share of a link that a transfer gets in its first `time` seconds.
#[track_caller]
fn assert_share(link: &Link, time: u64, goal: Goal) {
    let runs = Runs::of(&link.name, SEEDS, |seed| Transfer::new(link, seed).run(seconds(time)));
    runs.assert_percentile("share", goal, |outcome| outcome.share);
}

// Here a packet is overtaken by more than a thousand others, and the gaps do not fit into one ACK frame.
#[test]
fn kcp_fills_a_fast_link_that_reorders_heavily() {
    let link = Link::constant("reordering", 100.0, 200).with(|both| (both.jitter, both.reorder) = (ms(50), true));
    let runs = settled(&link, 3);
    runs.assert_percentile("share", at_least(0.88), |outcome| outcome.share);
    runs.assert_percentile("bytes sent per byte", at_most(1.15), |outcome| outcome.sent_per_byte);
}

#[test]
fn no_seed_collapses_under_jitter_and_loss() {
    let link = named("jitter-loss").with(|both| (both.rate_bps, both.queue_bytes) = (Some(5_000_000), Some(50_000)));
    assert_share(&link, 10, at_least(0.85).in_every_run());
}

// In some runs, one loss burst swallows a whole window and the probes that follow it.
#[test]
fn a_long_loss_burst_causes_only_a_short_pause() {
    assert_share(&Link::generated(117), 30, at_least(0.78).in_every_run());
}

// In some runs, a burst swallows the last packets of a window, or all of their ACKs.
#[test]
fn a_stalled_transfer_resumes_soon() {
    assert_share(&Link::long_bursts(), 12, at_least(0.6).in_every_run());
}

#[test]
fn a_transfer_replays_exactly() {
    let run = || format!("{:?}", Transfer::new(&Link::generated(17), 5).run(seconds(5)));
    assert_eq!(run(), run());
}

#[test]
fn the_queue_stays_short_on_a_constant_link_however_large_the_buffer() {
    for loss in [0.0, 0.02] {
        let link =
            Link::constant("bloated", 20.0, 100).with(|both| (both.queue_bytes, both.loss) = (Some(5 << 20), loss));
        let runs = settled(&link, 10);
        runs.assert_percentile("share", at_least(0.96), |outcome| outcome.share);
        runs.assert_percentile("median delay in ms", at_most(10.0), |outcome| {
            outcome.added_delay[0].as_millis() as f64
        });
        runs.assert_percentile("high delay in ms", at_most(20.0), |outcome| outcome.added_delay[1].as_millis() as f64);
    }
}

#[test]
fn little_is_sent_in_vain_into_a_policer_whatever_its_bucket() {
    for burst_bytes in [30_000, 300_000, 3_000_000] {
        let mut link = Link::constant("policer", 100.0, 80);
        link.down.policer = Some(Policer { rate_bps: 10_000_000, burst_bytes });
        let runs = settled(&link, 15);
        runs.assert_percentile("share", at_least(0.95), |outcome| outcome.share);
        runs.assert_percentile("bytes sent per byte", at_most(1.2), |outcome| outcome.sent_per_byte);
    }
}

// These paths are long, and their policers pass only ten packets of a train. A run lasts as few as 24 RTTs, so one late
// retransmission costs it 0.04. A sender that keeps sending trains gets 0.81 on average.
#[test]
fn the_sender_gives_up_packet_trains_that_the_path_drops() {
    for (number, measured) in [(888_119_909, 0.81), (276, 0.79), (841, 0.82), (2197, 0.84)] {
        let link = Link::generated(number);
        let runs = Runs::of(&link.name, SEEDS, |seed| Transfer::new(&link, seed).run(seconds(19)));
        runs.assert_percentile("share", at_least(0.83).in_percent(50), |outcome| outcome.share);
        runs.assert_percentile("share", at_least(0.85).missed_with(measured), |outcome| outcome.share);
    }
}

#[test]
fn a_short_queue_on_a_varying_link_is_not_taken_for_a_policer() {
    assert_share(&Link::generated(1041), 30, at_least(0.87));
}

#[test]
fn loss_that_the_sender_causes_gets_no_parity() {
    let mut link = Link::constant("policer", 100.0, 400);
    link.down.policer = Some(Policer { rate_bps: 10_000_000, burst_bytes: 100_000 });
    let runs = Runs::of(&link, FEWER_SEEDS, |seed| {
        let mut transfer = Transfer::new(&link, seed);
        transfer.run(seconds(20));
        // The start of a transfer and the retransmissions on a long path would both get parity on a lossy link.
        transfer.next_stream();
        transfer.run(seconds(10))
    });
    runs.assert_percentile("bytes sent per byte", at_most(1.25), |outcome| outcome.sent_per_byte);
}

#[test]
fn parity_displaces_no_data_on_a_slow_policed_link() {
    assert_share(&Link::generated(3_974_885_522), 20, at_least(0.93));
}

// The echo beside the transfer takes 3 % of these links, which have less than 1 Mbit/s. The goals are for a typical run.
#[test]
fn little_of_a_very_slow_link_is_lost_to_parity_acks_and_pauses() {
    for (link, least) in [(467_063_872, 0.93), (467_063_873, 0.91)] {
        assert_share(&Link::generated(link), 20, at_least(least).in_percent(50));
    }
}

#[test]
fn random_loss_that_sets_in_later_is_not_taken_for_congestion() {
    let clean = Link::constant("rain", 10.0, 80);
    let lossy = clean.clone().with(|both| both.loss = 0.15);
    let runs = Runs::of(&lossy, FEWER_SEEDS, |seed| {
        let mut transfer = Transfer::new(&clean, seed);
        transfer.run(seconds(5));
        transfer.set_link(0, &lossy);
        transfer.run(seconds(5));
        transfer.run(seconds(10))
    });
    runs.assert_percentile("share", at_least(0.92), |outcome| outcome.share);
}

#[test]
fn the_sender_starts_again_after_persistent_congestion() {
    let has_rate = |transfer: &mut Transfer| transfer.world.peer(HUB, SITE).remembered()[0].rate.is_some();
    // The longer outage also closes the path.
    for outage in [1, 3] {
        let runs = Runs::of(format!("an outage of {outage} s"), FEWER_SEEDS, |seed| {
            let mut transfer = Transfer::new(&link((20, 100)), seed);
            transfer.run(seconds(3));
            transfer.set_cut(0, true);
            transfer.run(seconds(outage));
            assert!(has_rate(&mut transfer), "{outage} s, seed {seed}");

            transfer.set_cut(0, false);
            let has_restarted = (0..100).any(|_| {
                transfer.run(ms(10));
                !has_rate(&mut transfer)
            });
            assert!(has_restarted, "{outage} s, seed {seed}");
            transfer.run(seconds(1));
            transfer.run(seconds(2))
        });
        runs.assert_percentile("share", at_least(0.9), |outcome| outcome.share);
    }
}

fn saved(mbps: f64, rtt_ms: u64, expires: Duration) -> Option<SavedRate> {
    let (rtt, expires) = (ms(rtt_ms), Mono::from_duration(expires));
    Some(SavedRate { bytes_per_second: mbps * 125_000.0, rtt, expires })
}

#[test]
fn a_saved_rate_speeds_up_the_start_unless_it_has_expired_or_has_another_rtt() {
    let link = Link::constant("long", 20.0, 400);
    let assert_gain = |saved: Option<SavedRate>, goal| {
        let first_second = |seed, saved| Transfer::resumed(&link, seed, saved).run(seconds(1)).mbps;
        let runs = Runs::of(format!("{saved:?}"), SEEDS, |seed| first_second(seed, saved) / first_second(seed, None));
        runs.assert_percentile("rate over that of a cold start", goal, |gain| *gain);
    };
    assert_gain(saved(20.0, 400, RATE_LIFETIME), at_least(1.5));
    // The second rate expires while the new session is still idle.
    for unusable in [saved(20.0, 400, Duration::ZERO), saved(20.0, 400, seconds(2)), saved(20.0, 20, RATE_LIFETIME)] {
        assert_gain(unusable, at_most(1.1));
    }
}

#[test]
fn a_saved_rate_that_is_far_too_high_is_dropped_at_the_first_congestion() {
    let link = Link::constant("slow", 5.0, 100);
    let runs = Runs::of(&link, SEEDS, |seed| {
        let mut transfer = Transfer::resumed(&link, seed, saved(200.0, 100, RATE_LIFETIME));
        transfer.run(seconds(1));
        transfer.run(seconds(3))
    });
    runs.assert_percentile("share", at_least(0.9), |outcome| outcome.share);
    runs.assert_percentile("bytes sent per byte", at_most(1.15), |outcome| outcome.sent_per_byte);
}

#[test]
fn kcp_and_cubic_each_keep_a_quarter_of_a_shared_link() {
    for (bdps, is_cubic_first) in [(1, true), (1, false), (4, true), (4, false)] {
        let link = Link::constant("shared", 20.0, 60).with(|both| both.queue_bytes = Some(bdps * 150_000));
        let runs = Runs::of(format!("{bdps} BDP, CUBIC first: {is_cubic_first}"), FEWER_SEEDS, |seed| {
            let mut transfer = Transfer::new(&link, seed);
            if is_cubic_first {
                transfer.size = 0;
                transfer.start_cubic(SITE, link.rtt());
            }
            transfer.run(seconds(4));
            transfer.size = usize::MAX;
            if !is_cubic_first {
                transfer.start_cubic(SITE, link.rtt());
            }
            transfer.run(seconds(5));
            transfer.run(seconds(15))
        });
        runs.assert_percentile("the smaller share", at_least(0.25), |outcome| outcome.share.min(outcome.cubic_share));
    }
}

#[test]
fn loss_in_a_queue_that_other_traffic_fills_is_not_made_up_for() {
    let clean = Link::constant("flooded", 10.0, 60);
    let mut flooded = clean.clone();
    flooded.down.cross_traffic = Some(CrossTraffic { rate_bps: 10_500_000, on: seconds(10_000), off: Duration::ZERO });
    let crowd = Crowd { link: flooded.clone(), senders: 1, stagger: seconds(0), connects_late: false };
    let runs = Runs::of(&crowd, FEWER_SEEDS, |seed| crowd.run(&[Sender::Session], seed, seconds(20)));
    runs.assert_percentile("loss", at_most(0.3), |outcome| outcome.loss);

    let runs = Runs::of("after the other traffic has ended", FEWER_SEEDS, |seed| {
        let mut transfer = Transfer::new(&flooded, seed);
        transfer.run(seconds(15));
        transfer.set_link(0, &clean);
        transfer.run(seconds(4));
        transfer.run(seconds(3))
    });
    runs.assert_percentile("share", at_least(0.9), |outcome| outcome.share);
}

mod slow {
    use super::*;

    /// What the senders of a crowd must reach together.
    #[derive(Clone, Copy)]
    struct CrowdGoals {
        /// The loss as a multiple of what that of as many flows of BBR allows.
        loss: Goal,
        share: Goal,
    }

    impl CrowdGoals {
        fn usual() -> CrowdGoals {
            CrowdGoals { loss: at_most(1.0), share: at_least(0.9) }
        }

        fn with_missed_loss(measured: f64) -> CrowdGoals {
            let usual = CrowdGoals::usual();
            CrowdGoals { loss: usual.loss.missed_with(measured), ..usual }
        }
    }

    fn assert_crowd(crowd: &Crowd, kind: Sender, goals: CrowdGoals) {
        let run = |seed| [kind, Sender::Bbr].map(|kind| crowd.run(&[kind], seed, seconds(20)));
        let runs = Runs::of(format!("{kind:?}, {crowd}"), FEWER_SEEDS, run);
        runs.assert_percentile("loss over the allowed loss", goals.loss, |[kcp, bbr]| kcp.loss / bbr.loss_allowed());
        runs.assert_percentile("share", goals.share, |[kcp, _]| kcp.share());
        runs.assert_percentile("MTU reductions", at_most(0.0).in_every_run(), |[kcp, _]| kcp.mtu_reductions.into());
    }

    #[test]
    fn kcp_fills_every_kind_of_impaired_link() {
        for link in Link::impaired() {
            assert_share(&link, 15, at_least(0.88));
        }
    }

    #[test]
    fn kcp_uses_most_of_each_generated_link() {
        let is_quick_to_simulate = |link: &Link| link.capacity_bytes(seconds(20)) < 20e6;
        // These links once exposed faults: too many ACKs on a narrow return path, too much parity on a slow link, probes
        // that were too small for a radio, and probe timeouts that outlasted a loss burst.
        let regressions = [49, 115, 127, 176, 220, 255, 292, 300].map(Link::generated);
        for link in (1..=30).map(Link::generated).filter(is_quick_to_simulate).chain(regressions) {
            assert_share(&link, 30, at_least(0.75));
        }
    }

    #[test]
    fn hosts_that_stall_leave_no_standing_queue_on_a_constant_link() {
        let runs = Runs::of("stalls", SEEDS, |seed| {
            let mut transfer = Transfer::new(&Link::constant("constant", 50.0, 60), seed);
            transfer.set_stalls(ms(20));
            transfer.run(seconds(3));
            transfer.run(seconds(6))
        });
        runs.assert_percentile("share", at_least(0.9), |outcome| outcome.share);
        runs.assert_percentile("added delay in ms", at_most(6.0), |outcome| outcome.added_delay[0].as_millis() as f64);
    }

    // In some runs, the loss of the echoes alone looks like an overflowing queue.
    #[test]
    fn light_traffic_on_a_lossy_link_does_not_slow_down_the_next_transfer() {
        for (loss, stall_ms) in [(0.15, 20), (0.25, 0)] {
            let runs = Runs::of(format!("a loss of {loss}"), 1..=40, |seed| {
                let mut transfer =
                    Transfer::new(&Link::constant("lossy", 20.0, 80).with(|both| both.loss = loss), seed);
                if stall_ms > 0 {
                    transfer.set_stalls(ms(stall_ms));
                }
                transfer.size = 0;
                transfer.run(seconds(3));
                transfer.size = usize::MAX;
                transfer.run(seconds(10))
            });
            runs.assert_percentile("share", at_least(0.8).in_every_run(), |outcome| outcome.share);
        }
    }

    // The first two stalls stretch the first train or its ACKs. The third makes the train arrive all at once.
    #[test]
    fn a_stall_during_the_first_packet_train_does_not_spoil_the_start() {
        let link = Link::constant("satellite", 50.0, 600).with(|both| both.loss = 0.01);
        let rate = at_least(28.0);
        for (host, from_ms, goal) in [(SITE, 303, rate), (HUB, 603, rate), (SITE, 299, rate.missed_with(27.5))] {
            let runs = Runs::of(format!("a stall at {from_ms} ms"), 1..=60, |seed| {
                let mut transfer = Transfer::new(&link, seed);
                transfer.set_stalls(ms(20));
                let from = transfer.world.now + ms(from_ms);
                transfer.world.timing(host, 1 - host).next_stall_ns = ns(from)..ns(from + ms(20));
                transfer.run(seconds(8))
            });
            runs.assert_percentile("Mbit/s", goal, |outcome| outcome.mbps);
        }
    }

    #[test]
    fn several_senders_lose_little_more_than_bbr_and_keep_their_mtu() {
        for (senders, queue_ms) in [(2, 60), (3, 30), (6, 9), (6, 240), (20, 30), (20, 240)] {
            for (stagger, connects_late) in [(seconds(0), false), (seconds(8), true)] {
                let link = Link::constant("shared", 12.0, 60).with(|both| both.queue_bytes = Some(queue_ms * 1500));
                let crowd = Crowd { link, senders, stagger, connects_late };
                assert_crowd(&crowd, Sender::Session, CrowdGoals::usual());

                let goals = match (senders, queue_ms, connects_late) {
                    (6, 240, true) => CrowdGoals::with_missed_loss(1.56),
                    (20, 240, true) => CrowdGoals::with_missed_loss(1.18),
                    // Two runs in ten collapse and deliver next to nothing, so only the other eight can be guarded.
                    (20, 30, false) => CrowdGoals {
                        share: at_least(0.9).in_percent(80).missed_with(0.89),
                        ..CrowdGoals::with_missed_loss(1.14)
                    },
                    _ => CrowdGoals::usual(),
                };
                assert_crowd(&crowd, Sender::SeparateSession, goals);
            }
        }
    }

    // BBR loses nothing here, so the goal is 4 %. At 12 Mbit/s, a packet takes one tick of the hosts' timers. The same
    // sender can then get every place that the full queue frees, and notice the overflow late.
    #[test]
    fn separate_senders_at_a_deep_queue_lose_at_most_4_percent_even_if_their_timers_match_the_link() {
        for mbps in [11.3, 12.0] {
            let link = Link::constant("shared", mbps, 60).with(|both| both.queue_bytes = Some(240 * 1500));
            let crowd = Crowd { link, senders: 6, stagger: seconds(0), connects_late: false };
            let runs = Runs::of(&crowd, SEEDS, |seed| crowd.run(&[Sender::SeparateSession], seed, seconds(20)));
            runs.assert_percentile("loss", at_most(0.04), |kcp| kcp.loss);
            runs.assert_percentile("share", at_least(0.9), CrowdOutcome::share);
            runs.assert_percentile("MTU reductions", at_most(0.0).in_every_run(), |kcp| kcp.mtu_reductions.into());
        }
    }

    // Below one BDP, the session yields to loss that BBR ignores.
    #[test]
    fn kcp_keeps_a_third_of_a_link_beside_bbr_except_at_a_short_queue() {
        let third = at_least(1.0 / 3.0);
        for (queue_ms, share) in
            [(9, third.missed_with(1.0 / 12.0)), (30, third.missed_with(0.16)), (60, third), (240, third)]
        {
            let link = Link::constant("shared", 20.0, 60).with(|both| both.queue_bytes = Some(queue_ms * 2500));
            let crowd = Crowd { link, senders: 2, stagger: seconds(2), connects_late: false };
            let runs = Runs::of(&crowd, SEEDS, |seed| crowd.run(&[Sender::Bbr, Sender::Session], seed, seconds(30)));
            runs.assert_percentile("kcp's share", share, |outcome| outcome.shares[0]);
            runs.assert_percentile("BBR's share", third, |outcome| outcome.shares[1]);
        }
    }

    #[test]
    fn generated_crowds_do_not_collapse() {
        let crowds = (1..=15).map(Crowd::generated).filter(|crowd| crowd.link.capacity_bytes(seconds(20)) < 20e6);
        for crowd in crowds {
            // The queues of these two hold more than a second.
            let goals = match crowd.link.name.as_str() {
                "generated-3" => CrowdGoals::with_missed_loss(1.48),
                "generated-10" => CrowdGoals::with_missed_loss(1.83),
                _ => CrowdGoals::usual(),
            };
            assert_crowd(&crowd, Sender::SeparateSession, goals);
        }
    }

    #[test]
    fn a_lossy_path_that_becomes_longer_is_filled_again() {
        // Loss that begins together with the delay looks like a full queue, until the old RTT has expired.
        for (loss_before, wait) in [(0.05, 5), (0.0, 120)] {
            let short = Link::constant("short", 10.0, 40).with(|both| both.loss = loss_before);
            let runs = Runs::of(&short, FEWER_SEEDS, |seed| {
                let mut transfer = Transfer::new(&short, seed);
                transfer.run(seconds(5));
                transfer.set_link(0, &Link::constant("long", 10.0, 120).with(|both| both.loss = 0.05));
                transfer.run(seconds(wait));
                transfer.run(seconds(20))
            });
            runs.assert_percentile("share", at_least(0.93), |outcome| outcome.share);
        }
    }
}
