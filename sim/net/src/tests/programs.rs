//! Downloads inside UDP, live media and marked calls (dataplane.md §3 and §12).

use super::{datagrams::*, *};
use crate::path::Burst;
use arctic_core::model::TrafficClass;

fn download(bytes: usize, rtt_ms: u64) -> DatagramFlow {
    DatagramFlow::cubic(bytes, ms(rtt_ms)).answered()
}

#[test]
fn a_download_does_not_see_the_loss_of_the_link() {
    for (mbps, rtt, lost, burst, bytes, least) in [
        (20, 160, 0.0, 1.0, 1480, 0.87),
        (20, 160, 0.01, 1.0, 1228, 0.75),
        (20, 160, 0.01, 1.0, 1480, 0.75),
        (5, 40, 0.03, 1.0, 1280, 0.67),
        (10, 100, 0.03, 6.0, 1400, 0.67),
        (5, 600, 0.02, 4.0, 1400, 0.5),
    ] {
        let bursts = Burst { enter: lost / burst, leave: 1.0 / burst, loss: 1.0 };
        let mut bond = carrying(&[link((mbps, rtt)).with(|both| both.burst = Some(bursts))], [download(bytes, rtt)]);
        let outcome = bond.run(seconds(20));
        let (flow, case) = (&outcome.flows[0], format!("{mbps} {rtt} {lost} {burst} {bytes}: {outcome:?}"));
        assert!(flow.mbps >= least * f64::from(mbps) && flow.reordered == 0, "{case}");
        assert!(flow.lost <= flow.refused + outcome.dropped as usize, "only congestion loses packets: {case}");
        assert!(outcome.hub_bytes as f64 <= 1.3 * (flow.arrived * bytes) as f64, "{case}");
    }
}

#[test]
fn a_download_still_sees_congestion_at_a_policer_or_a_short_queue() {
    let policer = Some(Policer { rate_bps: 10_000_000, burst_bytes: 50_000 });
    for line in [
        link((100, 60)).with(|both| both.policer = policer),
        link((10, 60)).with(|both| both.queue_bytes = Some(10_000)),
    ] {
        let outcome = after(5, 10, carrying(&[line], [download(1400, 60)]));
        let flow = &outcome.flows[0];
        assert!(
            flow.mbps >= 8.0 && flow.delay <= ms(120) && outcome.hub_bytes as usize <= flow.arrived * 1400 * 6 / 5,
            "{outcome:?}"
        );
    }
}

#[test]
fn a_download_uses_two_uplinks_and_survives_the_loss_of_one() {
    let mut bond = carrying(&[link((6, 40)), link((4, 80))], [download(1400, 40)]);
    let outcome = bond.run(seconds(15));
    assert!(outcome.flows[0].mbps >= 8.0 && outcome.flows[0].reordered == 0, "{outcome:?}");
    bond.set_cut(0, true);
    let outcome = bond.run(seconds(10));
    assert!(outcome.flows[0].mbps >= 3.0, "{outcome:?}");
}

#[test]
fn a_paced_download_fills_lines_whose_queues_it_overflows_only_now_and_then() {
    for queue_ms in [10, 30, 100] {
        let lines = [(12, 30), (6, 70)]
            .map(|line| link(line).with(|both| both.queue_bytes = Some(u64::from(line.0) * 125 * queue_ms)));
        for (count, sum, least) in [(1, 12.0, 0.9), (2, 18.0, 0.8)] {
            let outcome = after(2, 10, carrying(&lines[..count], [DatagramFlow::paced_reno(1400, ms(30)).answered()]));
            assert!(outcome.flows[0].mbps >= least * sum, "{queue_ms} {count}: {outcome:?}");
        }
    }
}

#[test]
fn an_ordered_flow_goes_on_after_an_outage_and_a_falling_mtu() {
    for fault in [link((10, 40)).with(|both| both.cut = true), link((10, 40)).with(|both| both.mtu_bytes = Some(1300))]
    {
        let mut bond = carrying(&[link((10, 40))], [DatagramFlow::constant(1400, 200).answered()]);
        bond.run(seconds(2));
        bond.set_link(0, &fault);
        bond.run(seconds(if fault.down.cut { 30 } else { 1 }));
        bond.set_cut(0, false);
        let [first, later] = [5, 2].map(|time| bond.run(seconds(time)).flows.remove(0));
        assert!(
            first.delay_max <= ms(1100) && later.arrived == 400 && later.delay_max <= ms(30),
            "{first:?} {later:?}"
        );
    }
}

#[test]
fn a_steady_flow_that_looks_like_a_download_loses_nothing() {
    for stall_ms in [4, 16, 32] {
        let runs = Runs::of(format!("stalls of {stall_ms} ms"), FEWER_SEEDS, |seed| {
            let mut bond = Transfer::new(&link((20, 160)).with(|both| both.loss = 0.01), seed);
            (bond.size, bond.has_echo, bond.flows) = (0, false, vec![DatagramFlow::constant(1328, 1000).answered()]);
            bond.set_stalls(ms(stall_ms));
            bond.run(seconds(10))
        });
        runs.assert_percentile("dropped packets", at_most(0.0), |outcome| outcome.dropped as f64);
        runs.assert_percentile("loss in percent", at_most(0.1), |outcome| 100.0 * loss(&outcome.flows[0]));
        runs.assert_percentile("delay in ms", at_most(120.0), |outcome| 1e3 * outcome.flows[0].delay.as_secs_f64());
    }
}

#[test]
fn a_call_and_a_video_never_wait_for_a_retransmission() {
    let line = link((20, 160)).with(|both| both.burst = Some(Burst { enter: 0.003, leave: 0.15, loss: 1.0 }));
    let mut bond = carrying(&[line], [call().answered(), video(5.0).answered(), video(5.0).answered()]);
    bond.flows[1].header = call().header;
    let outcome = after(3, 10, bond);
    for flow in &outcome.flows {
        assert!(flow.lost > 0 && flow.delay < ms(90) && flow.delay_max < ms(80 + 30), "{outcome:?}");
    }
}

#[test]
fn a_download_by_datagrams_shares_the_link_with_a_stream() {
    let mut bond = carrying(&[link((10, 60))], [download(1400, 60)]);
    bond.size = usize::MAX;
    let outcome = after(5, 15, bond);
    assert!(outcome.mbps >= 3.5 && outcome.flows[0].mbps >= 3.5, "{outcome:?}");
}

#[test]
fn live_video_keeps_three_quarters_of_the_link_beside_transfers() {
    for (mbps, rtt, bytes, is_answered, is_beside_stream) in [
        (5, 40, 1380, false, true),
        (10, 40, 1360, true, true),
        (20, 160, 700, false, true),
        (10, 40, 1380, false, false),
    ] {
        let video = DatagramFlow::constant(bytes, u64::from(mbps) * 93_750 / bytes as u64).in_bursts(12);
        let mut bond = carrying(
            &[link((mbps, rtt)).with(|both| both.queue_bytes = Some(u64::from(mbps) * 25_000))],
            [if is_answered { video.answered() } else { video }],
        );
        bond.run(seconds(3));
        if is_beside_stream {
            bond.size = usize::MAX;
        } else {
            bond.flows.push(download(1400, rtt));
        }
        let outcome = bond.run(seconds(15));
        let rest = outcome.flows.get(1).map_or(outcome.mbps, |flow| flow.mbps);
        assert!(loss(&outcome.flows[0]) <= 0.01 && rest >= 0.12 * f64::from(mbps), "{mbps} {bytes}: {outcome:?}");
    }
}

#[test]
fn a_transfer_makes_room_for_one_way_video_that_is_not_rtp() {
    for (bytes, class) in [(1100, TrafficClass::Normal), (1380, TrafficClass::Realtime)] {
        let video = DatagramFlow::constant(bytes, 375_000 / bytes as u64).in_bursts(12);
        let mut bond = carrying(&[link((5, 20)).with(|both| both.queue_bytes = Some(125_000))], [video]);
        (bond.flows[0].header, bond.flows[0].class) = ([0; 4], class);
        bond.run(seconds(3));
        bond.size = usize::MAX;
        let outcome = after(2, 15, bond);
        assert!(outcome.flows[0].lost == 0 && outcome.flows[0].delay < ms(45) && outcome.mbps > 1.4, "{outcome:?}");
    }
}

#[test]
fn a_one_way_trickle_is_no_call() {
    for (header, is_call) in [(*b"<13>", false), (call().header, true)] {
        let mut bond = carrying(&[link((10, 40))], [call()]);
        bond.flows[0].header = header;
        bond.run(seconds(3));
        assert_eq!(bond.world.session(HUB, SITE).keeps_queue_short(), is_call);
    }
}

#[test]
fn short_messages_have_parity_on_a_new_path() {
    let mut bond = carrying(&[link((10, 160)).with(|both| both.loss = 0.03)], [DatagramFlow::constant(80, 10)]);
    bond.flows[0].header = [0; 4];
    assert_eq!(bond.run(seconds(12)).flows[0].lost, 0);
}

#[test]
fn a_marked_call_passes_the_queue_of_a_router_and_the_stream_beside_it_sees_no_loss() {
    let [plain, marked] = [0, 46].map(|dscp| {
        let hub = link((5, 20)).with(|both| both.queue_bytes = Some(250_000));
        let mut bond = Transfer::between(&[(link((100, 20)), Primary)], &[hub], 1);
        bond.world.hosts[HUB].lines[0].expedited_delay = Some(ms(10));
        bond.flows = vec![call()];
        bond.flows[0].dscp = dscp;
        bond.start_cubic(HUB, ms(40));
        bond.run(seconds(5));
        (bond.run(seconds(30)), bond.world.session(HUB, SITE).round_trip())
    });
    let report = format!("{plain:?} {marked:?}");
    assert!(plain.0.flows[0].delay > ms(200) && marked.0.flows[0].delay_max <= ms(25), "{report}");
    assert!(marked.1 > ms(200), "the RTT is that of the stream: {report}");
    assert!(marked.0.mbps >= 0.8 * plain.0.mbps && marked.0.sent_per_byte <= 1.2 * plain.0.sent_per_byte, "{report}");
}
