//! A transfer beside traffic that does not pass through Arctic.

use super::*;
use crate::{
    flows::Program,
    load::{Star, Stream},
    random::SplitMix,
    shared_line::site::{Shares, Site},
    world::ns,
};
use arctic_core::model::{GivingWay, TrafficClass, UplinkRole};

/// Returns a download on a slow line with a short queue, which is quick to simulate.
fn office() -> SharedLine {
    let [fibre, ..] = SharedLine::named();
    SharedLine { line: link((8, 10)).with(|both| both.queue_bytes = Some(20_000)), ..fibre }
}

fn transferring(office: &SharedLine, lines: usize, seed: u64) -> Site {
    let mut site = Site::new(office, lines, seed);
    site.start_transfer();
    site.run(4);
    site
}

/// Asserts the least shares of the line that the neighbours and Arctic get.
#[track_caller]
fn assert_shares(runs: &Runs<Shares>, neighbours: f64, arctic: f64) {
    runs.assert_percentile("the neighbours' share", at_least(neighbours), |shares| shares.neighbours);
    runs.assert_percentile("Arctic's share", at_least(arctic), |shares| shares.arctic);
}

fn giving_way(site: &mut Site) -> [Option<GivingWay>; 2] {
    let now = site.world.now;
    [SITE, HUB].map(|host| site.world.peer(host, 1 - host).report(now).giving_way)
}

#[test]
fn a_download_shares_its_line_while_a_neighbour_needs_it_and_both_ends_say_so() {
    let runs = Runs::of(office(), FEWER_SEEDS, |seed| {
        let mut site = transferring(&office(), 1, seed);
        site.start_neighbour(0);
        site.run(3);
        let shared = site.run(3);
        assert_eq!(giving_way(&mut site), [Some(GivingWay::Receiving), Some(GivingWay::Sending)], "seed {seed}");

        site.stop_neighbours();
        site.run(4);
        let afterwards = site.run(2);
        assert_eq!(giving_way(&mut site), [None; 2], "seed {seed}");
        [shared, afterwards]
    });
    runs.assert_percentile("the smaller share", at_least(0.4), |[shared, _]| shared.neighbours.min(shared.arctic));
    runs.assert_percentile("share afterwards", at_least(0.85), |[_, afterwards]| afterwards.arctic);
}

#[test]
fn the_class_background_gives_way_without_counters_but_holds_no_other_class_back() {
    let office = office().in_background();
    let runs = Runs::of(&office, SEEDS, |seed| {
        let mut site = Site::new(&office, 1, seed);
        site.start_transfer();
        site.run(4);
        site.start_neighbour(0);
        site.run(3);
        let in_background = site.run(3);

        site.world.open(HUB, Stream::endless(SITE, HUB));
        site.run(1);
        [in_background, site.run(2)]
    });
    runs.assert_percentile("the neighbour's share", at_least(0.6), |[in_background, _]| in_background.neighbours);
    runs.assert_percentile("the other class's share", at_least(0.5), |[_, with_other_class]| with_other_class.arctic);
}

mod slow {
    use super::*;

    // accepts: 118-5
    #[test]
    fn the_named_lines_meet_their_goals_except_for_some_of_the_class_background() {
        for office in SharedLine::named().into_iter().flat_map(SharedLine::variants) {
            let goals = office.goals();
            let page = at_most(goals.page);
            let recovery = at_most(goals.recovery_seconds as f64);
            let (page, recovery) = match office.name().as_str() {
                "fibre/up/background/beside" => (page, recovery.missed_with(8.0)),
                "fibre/up/background/router" | "fibre/down/background/beside" | "policed/up/background/beside" => {
                    (page, recovery.missed_with(7.0))
                }
                "policed/down/background/beside" => (page.missed_with(3.5), recovery.missed_with(7.0)),
                _ => (page, recovery),
            };

            let runs = Runs::of(&office, FEWER_SEEDS, |seed| office.run(seed));
            runs.assert_percentile("alone", at_least(goals.alone), |run| run.alone);
            runs.assert_percentile("page", page, |run| run.page);
            runs.assert_percentile("beside pages", at_least(goals.beside_pages), |run| run.beside_pages);
            runs.assert_percentile("beside a transfer", at_least(goals.beside_transfer), |run| run.beside_transfer);
            runs.assert_percentile("neighbour", at_least(goals.neighbour), |run| run.neighbour);
            runs.assert_percentile("recovery", recovery, |run| run.recovery_seconds as f64);
        }
    }

    #[test]
    fn local_traffic_on_the_interface_costs_a_transfer_next_to_nothing() {
        let share_beside = |local_traffic: fn(Duration) -> f64, seed| {
            let mut site = transferring(&office(), 1, seed);
            site.local_traffic = local_traffic;
            site.run(30).arctic
        };
        let assert_keeps = |case, least, local_traffic| {
            let runs =
                Runs::of(case, FEWER_SEEDS, |seed| share_beside(local_traffic, seed) / share_beside(|_| 0.0, seed));
            runs.assert_percentile("share of the rate alone", at_least(least), |share| *share);
        };
        assert_keeps("a trickle", 0.995, |_| 10e3);
        assert_keeps("a fast copy", 0.995, |_| 50e6);
        assert_keeps("a steady stream", 0.97, |_| 300e3);
        assert_keeps("pages", 0.97, |at| if at.subsec_millis() < 50 { 6e6 } else { 0.0 });
        assert_keeps("a busy server", 0.95, |at| SplitMix(at.as_millis() as u64).between(1e4, 1e6));
    }

    #[test]
    fn a_transfer_that_starts_late_shares_for_as_long_as_the_neighbour_stays() {
        let own = at_least(0.1);
        for (office, least, own) in [(office(), 0.4, own), (office().in_background(), 0.6, own.missed_with(0.095))] {
            let runs = Runs::of(&office, FEWER_SEEDS, |seed| {
                let mut site = Site::new(&office, 1, seed);
                site.local_traffic = |_| 50e6;
                site.start_neighbour(0);
                site.run(3);
                site.start_transfer();
                [30; 3].map(|time| site.run(time))
            });
            for period in 0..3 {
                runs.assert_percentile("the neighbours' share", at_least(least), |periods| periods[period].neighbours);
                runs.assert_percentile("Arctic's share", own, |periods| periods[period].arctic);
            }
        }
    }

    // BBR's start overloads a policer, and that loss must not pass for the path's random loss.
    #[test]
    fn a_neighbour_keeps_its_share_behind_a_policer_with_a_small_bucket() {
        assert_shares(&beside_a_lasting_neighbour(&SharedLine::generated(220)), 0.3, 0.25);
    }

    #[test]
    fn the_class_background_finds_a_neighbour_at_a_policer_and_at_a_queue_of_8_ms() {
        for office in [214, 206].map(|number| SharedLine::generated(number).in_background()) {
            assert_shares(&beside_a_lasting_neighbour(&office), 0.7, 0.1);
        }
    }

    fn beside_a_lasting_neighbour(office: &SharedLine) -> Runs<Shares> {
        Runs::of(office, FEWER_SEEDS, |seed| {
            let mut site = transferring(office, 1, seed);
            site.run(2);
            site.start_neighbour(0);
            site.run(40)
        })
    }

    #[test]
    fn the_class_background_fills_an_idle_lossy_line_with_a_queue_of_5_ms() {
        let office = SharedLine::generated(216).in_background();
        let runs = Runs::of(&office, FEWER_SEEDS, |seed| office.run(seed));
        runs.assert_percentile("share", at_least(0.8), |outcome| outcome.alone);
    }

    #[test]
    fn several_peers_fill_an_idle_line_with_the_class_background() {
        let [.., dsl] = SharedLine::named();
        let runs = Runs::of(&dsl, FEWER_SEEDS, |seed| {
            let mut world =
                Star::star(&[(dsl.line.clone(), UplinkRole::Primary)], std::slice::from_ref(&dsl.haul), 3, seed);
            world.connect();
            for hub in 1..=3 {
                let mut stream = Stream::endless(SITE, HUB);
                stream.class = TrafficClass::Background;
                world.open(hub, stream);
                world.run_for(ms(2000));
            }
            world.run_for(ms(34_000));

            let read: usize =
                world.application.iter().flat_map(|load| &load.streams).map(|stream| stream.read[SITE]).sum();
            read as f64 / 40.0 / dsl.payload_rate()
        });
        runs.assert_percentile("share", at_least(0.75), |share| *share);
    }

    #[test]
    fn the_class_background_follows_a_policer_that_becomes_slower() {
        let [_, policed, ..] = SharedLine::named();
        for share in [0.3, 0.6] {
            let runs = Runs::of(format!("{share} of the rate"), FEWER_SEEDS, |seed| {
                let mut site = transferring(&policed.in_background(), 1, seed);
                let policer = path::Policer { rate_bps: (share * 20e6) as u64, burst_bytes: 100_000 };
                let now = ns(site.world.now);
                site.world.down().set(now, path::Conditions { policer: Some(policer), ..policed.line.down });
                site.run(20);
                site.run(20)
            });
            runs.assert_percentile("share", at_least(0.8), |shares| shares.arctic / share);
        }
    }

    #[test]
    fn a_bond_gives_way_only_on_the_line_that_a_neighbour_uses() {
        for office in [office(), office().uploading()] {
            let runs = Runs::of(&office, FEWER_SEEDS, |seed| {
                let mut site = transferring(&office, 2, seed);
                site.start_neighbour(1);
                site.run(3);
                site.run(7)
            });
            assert_shares(&runs, 0.3, 1.25);
        }
    }

    #[test]
    fn a_download_inside_udp_gives_way() {
        for controller in [Controller::Cubic, Controller::Bbr] {
            let download = Download { controller, bytes: 1280, ..Download::TCP };
            let mix = Mix { download: Some(download), ..Mix::default() };
            let runs = Runs::of(format!("{controller:?}"), FEWER_SEEDS, |seed| {
                let mut site = Site::new(&office(), 1, seed);
                site.world.application[0].program = Some(Program::new(mix, ns(site.world.now), ms(150), seed));
                site.run(8);

                site.start_neighbour(0);
                site.run(3);
                site.run(10)
            });
            assert_shares(&runs, 0.3, 0.25);
        }
    }

    // These are the faults that users of LEDBAT report.
    #[test]
    fn the_class_background_fills_an_idle_line_despite_loss_jitter_or_a_longer_route() {
        let changes: [fn(&mut path::Conditions); 4] = [
            |line| line.loss = 0.007,
            |line| line.jitter = ms(10),
            |line| line.delay += ms(40),
            |line| line.rate_bps = Some(4_000_000),
        ];
        for change in changes {
            let changed = office().line.with(change);
            let run = |seed| {
                [office(), office().in_background()].map(|office| {
                    let mut site = transferring(&office, 1, seed);
                    let now = ns(site.world.now);
                    site.world.down().set(now, changed.down);
                    site.run(15);
                    site.run(20).arctic
                })
            };
            let runs = Runs::of(&changed, FEWER_SEEDS, run);
            runs.assert_percentile("share of the normal rate", at_least(0.8), |[normal, background]| {
                background / normal
            });
        }
    }
}
