//! A download over several uplinks.

use super::*;
use crate::line::Condition;

fn settled(mut bond: Transfer) -> Transfer {
    bond.run(seconds(4));
    bond
}

fn rate(links: &[Link]) -> f64 {
    settled(Transfer::bonded(links, 1)).run(seconds(5)).mbps
}

fn working_paths(bond: &mut Transfer, line: usize) -> u32 {
    let now = bond.world.now;
    bond.world.peer(SITE, HUB).report(now).uplinks[line].working
}

#[test]
fn a_satellite_link_adds_its_rate_and_does_not_slow_short_messages() {
    let links = [(10, 60), (20, 600)].map(link);
    let echo = |links: &[Link], size| {
        let mut bond = Transfer::bonded(links, 1);
        (bond.has_echo, bond.size) = (true, size);
        bond.run(seconds(8));
        bond.run(seconds(5))
    };
    let (both, near) = (echo(&links, usize::MAX), echo(&links[..1], usize::MAX));
    assert!(both.mbps >= 0.85 * (near.mbps + echo(&links[1..], usize::MAX).mbps), "{both:?}");
    assert!(both.echo <= near.echo.mul_f64(1.1), "{both:?} {near:?}");
    assert!(echo(&links, 0).echo <= echo(&links[..1], 0).echo.mul_f64(1.1));
}

#[test]
fn a_file_of_any_size_arrives_no_later_than_on_the_near_link_alone() {
    let links = [(10, 60), (20, 600)].map(link);
    for size in [20_000, 300_000, 1_000_000, 3_000_000] {
        let time = |links: &[Link]| {
            let mut bond = Transfer::bonded(links, 1);
            bond.size = size;
            (1..).find(|_| bond.run(ms(5)).mbps > 0.0 && bond.download().read[SITE] == size).unwrap() * 5
        };
        let (both, near) = (time(&links), time(&links[..1]));
        assert!(f64::from(both) * 0.95 <= f64::from(near), "{size} bytes: {both} ms, and {near} ms alone");
    }
}

#[test]
fn a_link_that_returns_carries_its_share_within_five_seconds() {
    for outage in [ms(100), seconds(1), seconds(10), seconds(200)] {
        let mut bond = settled(Transfer::bonded(&[(8, 80), (1, 40)].map(link), 1));
        let before = bond.run(seconds(2)).mbps;
        bond.set_cut(0, true);
        bond.run(outage);
        assert_eq!(working_paths(&mut bond, 0), u32::from(outage < seconds(1)), "{outage:?}");
        bond.set_cut(0, false);
        bond.run(seconds(4));
        let after = bond.run(seconds(1)).mbps;
        assert!(after >= 0.9 * before, "after {outage:?}: {after:.1} of {before:.1}");
    }
}

#[test]
fn a_flow_outlasts_five_minutes_without_any_link_and_goes_on_at_new_addresses() {
    let mut bond = settled(Transfer::bonded(&[(5, 40), (5, 80)].map(link), 1));
    (0..2).for_each(|line| bond.set_cut(line, true));
    bond.run(seconds(300));
    bond.world.change_addresses(SITE);
    bond.world.hosts[SITE].lines.iter_mut().for_each(|line| line.forget_flows(false));
    (0..2).for_each(|line| bond.set_cut(line, false));
    bond.run(seconds(6));
    assert!(bond.run(seconds(2)).mbps >= 8.5);
}

#[test]
fn both_ends_may_have_several_uplinks_and_lose_one_each() {
    let site = [(20, 20), (4, 40)].map(|line| (link(line), Primary));
    let mut bond = settled(Transfer::between(&site, &[(4, 10), (20, 10)].map(link), 1));
    let both = bond.run(seconds(5)).mbps;
    assert!(both >= 0.85 * 24.0 * 0.96, "{both:.1}");
    bond.set_cut(1, true);
    bond.world.hosts[HUB].lines[0].condition = Condition::Dead;
    bond.run(seconds(2));
    assert!(bond.run(seconds(2)).mbps >= 18.0);
}

#[test]
fn a_backup_link_carries_data_only_while_the_primary_is_silent() {
    let mut bond = with_second(Backup);
    assert!(bond.run(seconds(10)).bytes[1] < 500);
    bond.set_cut(0, true);
    let outcome = bond.run(seconds(5));
    assert!(outcome.pause <= ms(60 + 200) && outcome.mbps >= 8.0, "{outcome:?}");
    bond.set_cut(0, false);
    bond.run(seconds(2));
    let outcome = bond.run(seconds(5));
    assert!(outcome.bytes[1] < 500 && outcome.mbps >= 9.0, "{outcome:?}");
}

#[test]
fn an_idle_backup_link_costs_less_than_2_mb_a_day() {
    let mut bond = with_second(Backup);
    bond.size = 0;
    let bytes = bond.run(seconds(24 * 3600)).bytes[1];
    assert!(bytes < 600_000, "{bytes}");
    assert_eq!(working_paths(&mut bond, 1), 1);
}

#[test]
fn an_overflow_link_joins_only_after_the_primary_has_been_full_for_a_second() {
    let mut bond = with_second(Overflow);
    bond.size = 0;
    for _ in 0..5 {
        bond.size += 500_000;
        assert!(bond.run(seconds(1)).bytes[1] < 500);
    }
    bond.size = usize::MAX;
    bond.run(seconds(3));
    assert!(bond.run(seconds(2)).mbps >= 18.0);
}

#[test]
fn a_stream_that_avoids_metered_links_waits_while_other_streams_use_them() {
    let mut bond = with_second(Overflow);
    let download = bond.download().id.unwrap();
    bond.world.session(HUB, SITE).streams.avoid_metered(download);
    assert!(bond.run(seconds(4)).bytes[1] < 10_000);
    bond.set_cut(0, true);
    bond.run(seconds(1));
    bond.has_echo = true;
    let outcome = bond.run(seconds(10));
    assert!(outcome.mbps == 0.0 && outcome.echo < ms(70), "{outcome:?}");
    bond.set_cut(0, false);
    bond.run(seconds(3));
    assert!(bond.run(seconds(2)).mbps >= 9.0);
}

/// Compares two uplinks with one beside a CUBIC flow. Each case has the length of the shared queue and the uplinks' RTTs.
fn assert_fair(cases: &[(u64, [u64; 2])]) {
    for &(bdps, rtts) in cases {
        let hub = link((10, 20)).with(|both| both.queue_bytes = Some(bdps * 75_000));
        let run = |rtts: &[u64]| {
            let site: Vec<_> = rtts.iter().map(|rtt| (link((100, *rtt)), Primary)).collect();
            let mut bond = Transfer::between(&site, std::slice::from_ref(&hub), 1);
            bond.start_cubic(HUB, ms(60));
            bond.run(seconds(10));
            bond.run(seconds(20)).mbps
        };
        let (both, one) = (run(&rtts), run(&rtts[..1]).max(run(&rtts[1..])));
        assert!(both <= 1.1 * one, "{bdps} BDP, {rtts:?}: {both:.1} against {one:.1}");
    }
}

#[test]
fn a_bonded_download_replays_exactly() {
    let run = || format!("{:?}", Transfer::bonded(&[17, 49].map(Link::generated), 5).run(seconds(3)));
    assert_eq!(run(), run());
}

mod slow {
    use super::*;

    #[test]
    fn one_flow_gets_the_sum_of_two_constant_links() {
        for pair in [
            [(20, 40), (20, 40)],
            [(30, 20), (8, 60)],
            [(8, 20), (30, 60)],
            [(10, 200), (10, 600)],
            [(3, 200), (3, 200)],
        ] {
            let links = pair.map(link);
            let share = rate(&links) / (rate(&links[..1]) + rate(&links[1..]));
            assert!(share >= 0.95, "{pair:?}: {share:.3}");
        }
    }

    #[test]
    fn generated_pairs_are_exact_bounded_and_no_slower_than_their_better_link() {
        let is_quick_to_simulate = |link: &Link| link.capacity_bytes(seconds(20)) < 20e6;
        let links: Vec<Link> = (1..=60).map(Link::generated).filter(is_quick_to_simulate).collect();
        for pair in links.as_chunks::<2>().0 {
            let run = |links: &[Link]| Transfer::bonded(links, 1).run(seconds(20));
            let (both, better) = (run(pair), run(&pair[..1]).mbps.max(run(&pair[1..]).mbps));
            assert!(
                both.mbps >= 0.95 * better,
                "{} and {}: {:.2} of {better:.2}",
                pair[0].name,
                pair[1].name,
                both.mbps
            );
            assert!(both.buffered_max <= 16 << 20, "{} and {}: {both:?}", pair[0].name, pair[1].name);
        }
    }

    #[test]
    fn a_silent_cut_pauses_a_flow_for_at_most_the_longer_rtt_and_200_ms() {
        for pair in [[(20, 40), (20, 40)], [(30, 20), (8, 60)], [(5, 60), (20, 600)], [(10, 150), (10, 300)]] {
            for line in 0..2 {
                let mut bond = settled(Transfer::bonded(&pair.map(link), 1));
                bond.run(seconds(2));
                bond.set_cut(line, true);
                let pause = bond.run(seconds(5)).pause;
                assert!(pause <= ms(pair[1].1 + 200), "{pair:?} without link {line}: {pause:?}");
            }
        }
    }

    #[test]
    fn two_uplinks_that_share_a_bottleneck_take_no_more_than_one() {
        assert_fair(&[(1, [40, 40]), (4, [40, 40]), (1, [20, 60]), (4, [20, 60])]);
    }
}
