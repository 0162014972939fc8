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

fn transferring(office: &SharedLine, lines: usize) -> Site {
    let mut site = Site::new(office, lines, 1);
    site.start_transfer();
    site.run(4);
    site
}

fn giving_way(site: &mut Site) -> [Option<GivingWay>; 2] {
    let now = site.world.now;
    [SITE, HUB].map(|host| site.world.peer(host, 1 - host).report(now).giving_way)
}

#[test]
fn a_download_shares_its_line_while_a_neighbour_needs_it_and_both_ends_say_so() {
    let mut site = transferring(&office(), 1);
    site.start_neighbour(0);
    site.run(3);
    let shares = site.run(3);
    assert!(shares.neighbours > 0.4 && shares.arctic > 0.4, "{shares:?}");
    assert_eq!(giving_way(&mut site), [Some(GivingWay::Receiving), Some(GivingWay::Sending)]);

    site.stop_neighbours();
    site.run(4);
    assert!(site.run(2).arctic > 0.85);
    assert_eq!(giving_way(&mut site), [None; 2]);
}

#[test]
fn the_class_background_gives_way_without_counters_but_holds_no_other_class_back() {
    let share_of_other_class = |seed| {
        let mut site = Site::new(&office().in_background(), 1, seed);
        site.start_transfer();
        site.run(4);
        site.start_neighbour(0);
        site.run(3);
        let shares = site.run(3);
        assert!(shares.neighbours > 0.6, "{shares:?}");

        site.world.open(HUB, Stream::endless(SITE, HUB));
        site.run(1);
        site.run(2).arctic
    };

    let share = without_port_trials(|| share_of_other_class(1));
    assert!(share > 0.5, "{share}");

    // Now and then, BBR yields to the neighbour's losses at this short queue.
    let shares = [1, 2, 3].map(share_of_other_class);
    assert!(shares.iter().filter(|share| **share > 0.5).count() >= 2, "{shares:?}");
}

mod slow {
    use super::*;

    // accepts: 118-5
    #[test]
    fn the_named_lines_meet_their_goals_in_two_runs_of_three() {
        for office in SharedLine::named().into_iter().flat_map(SharedLine::variants) {
            let mut met = (1..=3).filter(|seed| office.missed_goals(&office.run(*seed)).is_empty());
            assert!(met.nth(1).is_some(), "{office}");
        }
    }

    #[test]
    fn local_traffic_on_the_interface_costs_a_transfer_next_to_nothing() {
        let share_beside = |local_traffic: fn(Duration) -> f64| {
            let mut site = transferring(&office(), 1);
            site.local_traffic = local_traffic;
            site.run(30).arctic
        };
        let alone = share_beside(|_| 0.0);
        assert!(share_beside(|_| 10e3) > 0.995 * alone, "a trickle");
        assert!(share_beside(|_| 50e6) > 0.995 * alone, "a fast copy");
        assert!(share_beside(|_| 300e3) > 0.97 * alone, "a steady stream");
        assert!(share_beside(|at| if at.subsec_millis() < 50 { 6e6 } else { 0.0 }) > 0.97 * alone, "pages");
        assert!(share_beside(|at| SplitMix(at.as_millis() as u64).between(1e4, 1e6)) > 0.95 * alone, "a busy server");
    }

    #[test]
    fn a_transfer_that_starts_late_shares_for_as_long_as_the_neighbour_stays() {
        for (office, least) in [(office(), 0.4), (office().in_background(), 0.6)] {
            let mut site = Site::new(&office, 1, 1);
            site.local_traffic = |_| 50e6;
            site.start_neighbour(0);
            site.run(3);
            site.start_transfer();
            for _ in 0..3 {
                let shares = site.run(30);
                assert!(shares.neighbours > least && shares.arctic > 0.1, "{office}: {shares:?}");
            }
        }
    }

    // BBR's start overloads a policer, and that loss must not pass for the path's random loss.
    #[test]
    fn a_neighbour_keeps_its_share_behind_a_policer_with_a_small_bucket() {
        let shares = shares_beside_a_lasting_neighbour(&SharedLine::generated(220));
        assert!(shares.neighbours > 0.3 && shares.arctic > 0.25, "{shares:?}");
    }

    #[test]
    fn the_class_background_finds_a_neighbour_at_a_policer_and_at_a_queue_of_8_ms() {
        for office in [214, 206].map(|seed| SharedLine::generated(seed).in_background()) {
            let shares = shares_beside_a_lasting_neighbour(&office);
            assert!(shares.neighbours > 0.7 && shares.arctic > 0.1, "{office}: {shares:?}");
        }
    }

    fn shares_beside_a_lasting_neighbour(office: &SharedLine) -> Shares {
        let mut site = transferring(office, 1);
        site.run(2);
        site.start_neighbour(0);
        site.run(40)
    }

    #[test]
    fn the_class_background_fills_an_idle_lossy_line_with_a_queue_of_5_ms() {
        let outcome = SharedLine::generated(216).in_background().run(1);
        assert!(outcome.alone > 0.8, "{outcome}");
    }

    #[test]
    fn several_peers_fill_an_idle_line_with_the_class_background() {
        let [.., dsl] = SharedLine::named();
        let mut world = Star::star(&[(dsl.line.clone(), UplinkRole::Primary)], std::slice::from_ref(&dsl.haul), 3, 1);
        world.connect();
        for hub in 1..=3 {
            let mut stream = Stream::endless(SITE, HUB);
            stream.class = TrafficClass::Background;
            world.open(hub, stream);
            world.run_for(ms(2000));
        }
        world.run_for(ms(34_000));

        let read: usize = world.application.iter().flat_map(|load| &load.streams).map(|stream| stream.read[SITE]).sum();
        let share = read as f64 / 40.0 / dsl.payload_rate();
        assert!(share > 0.75, "{share}");
    }

    #[test]
    fn the_class_background_follows_a_policer_that_becomes_slower() {
        let [_, policed, ..] = SharedLine::named();
        for share in [0.3, 0.6] {
            let mut site = transferring(&policed.in_background(), 1);
            let policer = path::Policer { rate_bps: (share * 20e6) as u64, burst_bytes: 100_000 };
            let now = ns(site.world.now);
            site.world.down().set(now, path::Conditions { policer: Some(policer), ..policed.line.down });
            site.run(20);

            let shares = site.run(20);
            assert!(shares.arctic > 0.8 * share, "{share}: {shares:?}");
        }
    }

    #[test]
    fn a_bond_gives_way_only_on_the_line_that_a_neighbour_uses() {
        for office in [office(), office().uploading()] {
            let mut site = transferring(&office, 2);
            site.start_neighbour(1);
            site.run(3);
            let shares = site.run(7);
            assert!(shares.neighbours > 0.3 && shares.arctic > 1.25, "{office}: {shares:?}");
        }
    }

    #[test]
    fn a_download_inside_udp_gives_way() {
        for controller in [Controller::Cubic, Controller::Bbr] {
            let download = Download { controller, bytes: 1280, ..Download::TCP };
            let mix = Mix { download: Some(download), ..Mix::default() };
            let mut site = Site::new(&office(), 1, 1);
            site.world.application[0].program = Some(Program::new(mix, ns(site.world.now), ms(150), 1));
            site.run(8);

            site.start_neighbour(0);
            site.run(3);
            let shares = site.run(10);
            assert!(shares.neighbours > 0.3 && shares.arctic > 0.25, "{controller:?}: {shares:?}");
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
        let shares = changes.map(|change| {
            [office(), office().in_background()].map(|office| {
                let mut site = transferring(&office, 1);
                let now = ns(site.world.now);
                site.world.down().set(now, office.line.with(change).down);
                site.run(15);
                site.run(20).arctic
            })
        });
        assert!(shares.iter().all(|[normal, background]| *background > 0.8 * normal), "{shares:?}");
    }
}
