//! Datagrams in a session (dataplane.md §3 and §10).

use super::*;
use arctic_core::model::TrafficClass;

const VIDEO_BYTES: usize = 1228;
/// What the session and the outer headers add to a packet, and what WireGuard adds.
const OVERHEAD_BYTES: usize = 55;
const WIREGUARD_BYTES: usize = 60;
/// The share of a link's rate that is left for such packets.
const USABLE: f64 = VIDEO_BYTES as f64 / (VIDEO_BYTES + OVERHEAD_BYTES) as f64;

pub(super) fn call() -> DatagramFlow {
    DatagramFlow::constant(200, 50)
}

/// Returns a flow that takes `mbps` on the link.
pub(super) fn video(mbps: f64) -> DatagramFlow {
    DatagramFlow::constant(VIDEO_BYTES, (mbps * USABLE * 125_000.0) as u64 / VIDEO_BYTES as u64)
}

pub(super) fn carrying(links: &[Link], flows: impl Into<Vec<DatagramFlow>>) -> Transfer {
    let mut bond = Transfer::bonded(links, 1);
    (bond.size, bond.flows) = (0, flows.into());
    bond
}

pub(super) fn after(warm_up: u64, time: u64, mut bond: Transfer) -> Outcome {
    bond.run(seconds(warm_up));
    bond.run(seconds(time))
}

pub(super) fn loss(flow: &FlowOutcome) -> f64 {
    flow.lost as f64 / (flow.arrived as f64 + flow.lost as f64)
}

#[test]
fn a_flow_that_stops_for_good_counts_as_lost() {
    let mut bond = carrying(&[link((10, 40))], [call()]);
    assert_eq!(bond.run(seconds(1)).flows[0].lost, 0);
    bond.set_cut(0, true);
    // Of the 100 packets of the first run, the last few may still be on their way.
    let [first, second] = [(); 2].map(|()| bond.run(seconds(2)).flows[0].lost);
    assert!((90..100).contains(&first) && first + second == 195, "{first} and {second}");
}

#[test]
fn a_flow_that_fits_is_neither_dropped_nor_delayed_from_its_first_packet() {
    for (mbps, rtt) in [(1, 20), (10, 60), (100, 600)] {
        // The echo needs 50 kbit/s.
        let mut bond = carrying(&[link((mbps, rtt))], [video(0.95 * f64::from(mbps) - 0.05)]);
        bond.has_echo = true;
        let outcome = bond.run(seconds(3));
        let (flow, slack) = (&outcome.flows[0], ms(2 + 30 / u64::from(mbps)));
        assert!(
            flow.lost == 0 && flow.delay_max <= ms(rtt / 2) + slack && outcome.echo <= ms(rtt) + slack,
            "{outcome:?}"
        );
        assert_eq!(outcome.parity_bytes, 0);
    }
}

#[test]
fn a_flow_beside_another_hosts_download_loses_only_what_the_link_drops() {
    // How long the download's slow start overflows the queue depends on the moment at which it begins.
    for (queue_bytes, start_ms) in [(75_000, 2000), (400_000, 2000), (400_000, 2056), (400_000, 2077)] {
        let hub = link((10, 20)).with(|both| both.queue_bytes = Some(queue_bytes));
        let mut bond = Transfer::between(&[(link((100, 40)), Primary)], &[hub], 1);
        (bond.size, bond.flows) = (0, vec![video(2.0), call()]);
        bond.run(ms(start_ms));
        bond.start_cubic(HUB, ms(60));
        let outcome = bond.run(seconds(25));
        assert!(outcome.dropped == 0 && outcome.flows[1].lost <= 5, "{queue_bytes}: {outcome:?}");
    }
}

#[test]
fn an_overload_delivers_what_fits_with_a_short_queue_and_spares_a_call() {
    for (mbps, rtt, queue_ms, load) in
        [(2, 20, 60, 2.0), (10, 60, 30, 1.1), (10, 60, 1000, 1.1), (5, 40, 1000, 4.0), (5, 200, 200, 1.5)]
    {
        let line = link((mbps, rtt)).with(|both| both.queue_bytes = Some(u64::from(mbps) * 125 * queue_ms));
        let outcome = after(5, 5, carrying(&[line], [video(load * f64::from(mbps)), call()]));
        let [video, call] = &outcome.flows[..] else { unreachable!() };
        assert!(
            video.mbps + call.mbps >= 0.92 * USABLE * f64::from(mbps) && video.delay <= ms(2 * rtt + 40),
            "{mbps} {rtt} {queue_ms}: {outcome:?}"
        );
        assert!(loss(call) <= 0.01 && call.delay <= ms(rtt / 2 + 30), "{mbps} {rtt} {queue_ms}: {outcome:?}");
    }
}

#[test]
fn a_download_and_a_flood_share_the_link_and_modest_flows_lose_nothing() {
    let run = |mbps| {
        let mut bond = carrying(&[link((10, 60))], [video(mbps), call()]);
        (bond.size, bond.has_echo) = (usize::MAX, true);
        after(4, 6, bond)
    };
    let (flood, modest) = (run(20.0), run(3.0));
    assert!(flood.mbps >= 4.0 && flood.flows[0].mbps >= 4.0 && flood.echo <= ms(90), "{flood:?}");
    assert!(modest.mbps >= 6.0 && modest.flows[0].lost == 0, "{modest:?}");
    for call in [&flood.flows[1], &modest.flows[1]] {
        assert!(call.lost == 0 && call.delay <= ms(45), "{call:?}");
    }
}

#[test]
fn an_ecn_capable_sender_gets_marks_instead_of_losses() {
    let mut bond = carrying(&[link((10, 40))], [DatagramFlow::cubic(1420, ms(40))]);
    (bond.size, bond.flows[0].is_ecn_capable) = (usize::MAX, true);
    let flow = &after(4, 10, bond).flows[0];
    assert!(flow.marked > 0 && flow.lost == 0 && flow.mbps >= 4.0, "{flow:?}");
}

#[test]
fn a_call_takes_the_quickest_path_and_a_heavy_flow_one_with_room() {
    let mut bond = carrying(&[link((12, 80)), Link::constant("narrow", 1.5, 20)], [video(3.0), call()]);
    let (first, later) = (bond.run(seconds(2)), bond.run(seconds(10)));
    assert!(first.flows[0].lost <= 75, "{first:?}");
    assert!(
        later.flows.iter().all(|flow| flow.lost == 0 && flow.reordered == 0) && later.flows[1].delay <= ms(15),
        "{later:?}"
    );
}

#[test]
fn heavy_flows_spread_to_an_overflow_link_and_stay_there() {
    let mut bond = with_second(Overflow);
    (bond.size, bond.flows) = (0, vec![video(7.0)]);
    assert!(bond.run(seconds(3)).bytes[1] < 500);
    bond.flows.push(video(7.0));
    let outcome = after(4, 5, bond);
    assert!(outcome.flows.iter().all(|flow| flow.lost == 0 && flow.reordered == 0), "{outcome:?}");
}

#[test]
fn no_stale_packet_arrives_after_an_outage() {
    let mut bond = carrying(&[link((10, 40))], [video(2.0), call()]);
    bond.run(seconds(1));
    bond.set_cut(0, true);
    bond.run(seconds(8));
    bond.set_cut(0, false);
    let outcome = bond.run(seconds(5));
    assert!(outcome.flows.iter().all(|flow| flow.delay_max <= ms(20 + 30) && flow.delay <= ms(25)), "{outcome:?}");
}

#[test]
fn parity_leaves_one_loss_in_a_thousand() {
    for (lost, per_second, late_ms, more_max) in
        [(0.05, 2000, 15, 0.25), (0.01, 2000, 15, 0.12), (0.1, 2000, 15, 0.45), (0.05, 50, 50, 1.1)]
    {
        let mut bond =
            carrying(&[link((100, 40)).with(|both| both.loss = lost)], [DatagramFlow::constant(180, per_second)]);
        let packets = |count: u64| ms(1000 * count / per_second);
        bond.run(packets(2000));
        let outcome = bond.run(packets(8000));
        let (flow, more) =
            (&outcome.flows[0], outcome.hub_bytes as f64 / (8000 * (180 + WIREGUARD_BYTES)) as f64 - 1.0);
        assert!(
            loss(flow) <= 0.001 && flow.delay_max <= flow.delay + ms(late_ms) && more <= more_max,
            "{lost}: {more:.3} {outcome:?}"
        );
    }
}

#[test]
fn parity_stops_with_the_loss() {
    let mut bond = carrying(&[link((100, 40)).with(|both| both.loss = 0.05)], [DatagramFlow::constant(40, 2000)]);
    assert!(bond.run(seconds(1)).parity_bytes > 0);
    bond.set_link(0, &link((100, 40)));
    assert_eq!(after(6, 1, bond).parity_bytes, 0);
}

#[test]
fn a_call_beside_a_download_is_repaired_despite_reordering() {
    let line = link((5, 60)).with(|both| (both.loss, both.jitter, both.reorder) = (0.05, ms(5), true));
    let mut bond = carrying(&[line], [call()]);
    bond.size = usize::MAX;
    let outcome = after(3, 20, bond);
    assert!(outcome.flows[0].lost <= 1, "{outcome:?}");
}

#[test]
fn a_falling_mtu_is_found_exactly_and_large_packets_go_on_in_parts() {
    for per_second in [1, 200] {
        let mut bond = carrying(&[link((10, 40))], [DatagramFlow::constant(1420, per_second)]);
        for (mtu, is_rechecked) in [(1500, false), (1431, false), (1280, true), (1500, true)] {
            bond.set_link(0, &link((10, 40)).with(|both| both.mtu_bytes = Some(mtu)));
            if is_rechecked {
                let now = bond.world.now;
                bond.world.session(HUB, SITE).recheck_mtu(now);
            }
            bond.run(seconds(if is_rechecked { 2 } else { 6 }));
            let (found, outcome) = (bond.world.session(HUB, SITE).datagram_mtu(), bond.run(seconds(2)));
            assert_eq!((usize::from(found.inner), found.is_settled), (1420.min(mtu - 60), true), "{per_second}");
            assert_eq!(outcome.flows[0].arrived as u64, 2 * per_second);
        }
    }
}

#[test]
fn an_idle_session_on_a_narrow_path_sends_no_mtu_probes() {
    let bytes =
        |mtu| carrying(&[link((10, 40)).with(|both| both.mtu_bytes = Some(mtu))], []).run(seconds(3600)).bytes[0];
    assert!(bytes(1300) <= bytes(1500) + 1000);
}

#[test]
fn a_call_loses_nothing_when_one_of_two_primary_uplinks_is_cut() {
    let mut bond = carrying(&[link((10, 40)), link((10, 80))], [call()]);
    assert!(bond.run(seconds(3)).bytes[1] < 1000, "a sound path needs no copies");
    bond.set_cut(0, true);
    let flow = &bond.run(seconds(3)).flows[0];
    assert!(flow.lost == 0 && flow.delay_max <= ms(150), "{flow:?}");
}

#[test]
fn copies_respect_the_role_and_the_price_of_an_uplink() {
    for (role, avoids_metered, is_copied) in [(Overflow, false, true), (Overflow, true, false), (Backup, false, false)]
    {
        let mut bond = with_second(role);
        (bond.size, bond.flows) = (0, vec![call()]);
        bond.flows[0].avoids_metered = avoids_metered;
        bond.run(seconds(2));
        bond.set_cut(0, true);
        bond.run(ms(50));
        bond.set_cut(0, false);
        let outcome = bond.run(seconds(2));
        assert_eq!(outcome.bytes[1] > 2000, is_copied, "{role:?} {avoids_metered}: {outcome:?}");
    }
}

#[test]
fn no_class_starves_another() {
    use TrafficClass::{Background, Realtime};
    for (class, mbps, download) in [(Realtime, 20.0, 1.7..3.0), (Realtime, 9.5, 1.7..3.0), (Background, 20.0, 7.5..9.0)]
    {
        let mut bond = carrying(&[link((10, 40))], [video(mbps)]);
        (bond.size, bond.flows[0].class) = (usize::MAX, class);
        let outcome = after(6, 6, bond);
        assert!(
            download.contains(&outcome.mbps) && outcome.mbps + outcome.flows[0].mbps >= 8.5,
            "{class:?}: {outcome:?}"
        );
    }
}

#[test]
fn a_download_by_datagrams_leaves_a_call_a_short_queue() {
    let line = link((10, 40)).with(|both| both.queue_bytes = Some(500_000));
    let outcome = after(4, 10, carrying(&[line], [DatagramFlow::cubic(1420, ms(40)), call()]));
    let [download, call] = &outcome.flows[..] else { unreachable!() };
    assert!(download.mbps >= 7.5 && call.lost == 0 && call.delay_max <= ms(20 + 50), "{outcome:?}");
}

mod slow {
    use super::*;

    #[test]
    fn parity_does_not_displace_data_on_a_full_link() {
        let policer = Some(Policer { rate_bps: 5_000_000, burst_bytes: 50_000 });
        let (lossy, policed) =
            (link((5, 60)).with(|both| both.loss = 0.02), link((100, 60)).with(|both| both.policer = policer));
        // The last value is what the WireGuard tunnel loses without parity.
        for (line, mbps, plain_loss) in [(lossy, 4.75, 0.02), (policed, 5.5, 0.0945)] {
            let outcome = after(20, 40, carrying(&[line], [video(mbps)]));
            assert!(
                loss(&outcome.flows[0]) <= plain_loss + 0.005 && outcome.parity_bytes <= outcome.hub_bytes / 40,
                "{outcome:?}"
            );
        }
    }

    #[test]
    fn a_sender_with_its_own_congestion_control_is_as_fast_as_without_the_session() {
        for (mbps, rtt, bdps) in [(20, 20, 1), (10, 60, 1), (10, 60, 8), (10, 200, 1), (5, 600, 1)] {
            let hub = [link((mbps, rtt)).with(|both| both.queue_bytes = Some(u64::from(mbps) * 125 * rtt * bdps))];
            let [mut inside, mut outside] = [(); 2]
                .map(|()| Transfer::between(&[(link((1, 0)).with(|both| both.rate_bps = None), Primary)], &hub, 1));
            (inside.size, outside.size, inside.flows) = (0, 0, vec![DatagramFlow::cubic(1420, ms(rtt))]);
            outside.start_cubic(HUB, ms(rtt));
            let (inside, outside) = (inside.run(seconds(15)), outside.run(seconds(15)).cubic_mbps);
            let share = inside.flows[0].mbps * (1420 + WIREGUARD_BYTES) as f64 / 1420.0 / outside;
            assert!(share >= 0.97, "{mbps} {rtt} {bdps}: {share:.3} {inside:?}");
        }
    }

    #[test]
    fn video_frames_lose_no_more_than_the_link_does() {
        for link in Link::impaired() {
            let mut bond = carrying(std::slice::from_ref(&link), [video(3.0).in_bursts(10)]);
            let outcome = bond.run(seconds(15));
            assert!(loss(&outcome.flows[0]) <= link.down.loss / 2.0, "{}: {outcome:?}", link.name);
        }
    }
}
