//! Flows that the session must judge by their behaviour (dataplane.md §3). `scripts/sweep --links --flows` runs many more.

use super::{datagrams::*, *};
use crate::{trace::Trace, world::PORT};
use arctic_core::model::{ExchangeId, TrafficClass, Treatment};

fn case(name: &str) -> FlowCase {
    FlowCase::named().into_iter().find(|case| case.name == name).expect("the case has a name")
}

fn assert_no_worse(names: &[&str]) {
    for name in names {
        let comparison = case(name).compare(1..=1, seconds(12));
        assert!(comparison.harm() <= 1.0, "{comparison}");
    }
}

#[test]
fn a_stream_never_waits_for_a_retransmission_and_is_not_stale_after_an_outage() {
    assert_no_worse(&["game-stream/bursts", "video/bursts", "game/bursts", "game-stream/outages"]);
}

#[test]
fn parity_leaves_a_slow_or_nearly_full_line_to_the_data() {
    assert_no_worse(&["cubic/slow", "quic/slow", "bbr/slow", "game-stream/nearly-full"]);
}

#[test]
fn a_stream_at_twice_the_lines_rate_loses_only_what_does_not_fit() {
    let comparison = case("echo/overload").compare(1..=1, seconds(12));
    assert!(comparison.arctic.worst_second_loss <= comparison.plain.worst_second_loss + 0.12, "{comparison}");
}

#[test]
fn a_flood_of_small_packets_gets_no_parity_on_a_lossy_line() {
    let mut bond = carrying(&[link((2, 10)).with(|both| both.loss = 0.05)], [DatagramFlow::constant(188, 250)]);
    bond.flows[0].header = [7; 4];
    assert!(bond.run(seconds(3)).parity_bytes > 0);
    bond.flows[0].set_rate(2000);
    bond.set_stalls(ms(80));
    bond.run(seconds(4));
    let parity = Vec::from_iter((0..12).map(|_| bond.run(seconds(1)).parity_bytes));
    assert_eq!(parity, [0; 12]);
}

#[test]
fn a_black_hole_is_found_by_one_packet_that_is_not_retransmitted() {
    let mut bond = carrying(&[link((10, 40))], [DatagramFlow::constant(1400, 1).answered()]);
    bond.run(ms(4500));
    bond.set_link(0, &link((10, 40)).with(|both| both.mtu_bytes = Some(1300)));
    let flow = &bond.run(seconds(6)).flows[0];
    assert!(flow.lost == 1 && flow.arrived == 5, "{flow:?}");
}

#[test]
fn a_link_that_pauses_does_not_move_the_session_between_two_addresses() {
    let pausing = Trace::parse("900 4 50 0\n400 0 50 0\n300 1 50 0\n700 0 50 0").unwrap();
    let mut bond = carrying(&[link((4, 100))], []);
    for (host, other) in [(SITE, HUB), (HUB, SITE)] {
        let (now, line) = (bond.world.now, &mut bond.world.hosts[host].lines[0]);
        let addresses = [*line.alias.insert([10, 71, host as u8, 1].into()), line.public];
        bond.world.peer(other, host).set_addresses(now, addresses.map(|ip| (ip, PORT).into()).into());
    }
    bond.flows = vec![DatagramFlow::cubic(1400, ms(100)).answered()];
    bond.run(seconds(4));
    bond.set_link(0, &Link::traced("pausing", pausing));
    bond.world.history.clear();
    bond.run(seconds(12));
    assert!(!bond.world.history.iter().any(|line| line.contains("challenge")), "{:#?}", bond.world.history);
}

#[test]
fn a_flow_changes_its_kind_and_a_class_wins() {
    let mut bond = carrying(&[link((10, 60))], []);
    let id = ExchangeId::new(17, [([0, 0, 0, 0], 0).into(); 2]);
    let mut treated = |flow: DatagramFlow, time| {
        // Nothing of the earlier flow is under way any more when the next one takes its addresses.
        bond.flows.iter_mut().for_each(|flow| flow.is_stopped = true);
        bond.run(seconds(1));
        bond.flows = vec![flow.answered()];
        bond.run(seconds(time));
        let now = bond.world.now;
        [(HUB, SITE), (SITE, HUB)].map(|(host, other)| bond.world.session(host, other).treatments(now).remove(&id))
    };
    assert_eq!(treated(video(6.0), 3), [Some(Treatment::Stream); 2]);
    assert_eq!(treated(DatagramFlow::cubic(1400, ms(60)), 3), [Some(Treatment::Download); 2]);
    assert_eq!(treated(video(6.0), 13), [Some(Treatment::Stream); 2]);
    assert_eq!(treated(call(), 5), [Some(Treatment::Call); 2]);
    let mut urgent = DatagramFlow::cubic(1400, ms(60));
    urgent.class = TrafficClass::Realtime;
    assert_eq!(treated(urgent, 3), [Some(Treatment::Stream); 2]);
}

fn tcp_download(mbps: f64, rtt_ms: u64, loss: f64, megabytes: usize) -> TcpDownload {
    let link = Link::constant("lossy", mbps, rtt_ms).with(|both| both.loss = loss);
    TcpDownload { link, bytes: megabytes * 1_000_000 }
}

/// Checks the time of each download of a session, as a multiple of that by plain routing without loss. Some sessions take
/// longer, because a loss that parity cannot repair still ends slow start.
fn assert_slowdown(download: &TcpDownload, downloads: usize, goal: Goal) {
    let ideal = download.ideal_time();
    let runs = Runs::of(&download.link, FEWER_SEEDS, |seed| download.carry(seed, downloads));
    for number in 0..downloads {
        let name = format!("slowdown of download {}", number + 1);
        runs.assert_percentile(&name, goal, |outcomes| outcomes[number].time.div_duration_f64(ideal));
    }
}

// accepts: 118-3
#[test]
fn loss_does_not_end_the_slow_start_of_a_second_download() {
    assert_slowdown(&tcp_download(20.0, 160, 0.01, 5), 2, at_most(1.5));
}

mod slow {
    use super::*;

    // accepts: 118-3
    #[test]
    fn loss_adds_less_than_half_to_the_time_of_5_mb_by_tcp() {
        for (mbps, rtt_ms, loss) in [(20.0, 160, 0.01), (10.0, 600, 0.005), (200.0, 150, 0.005)] {
            assert_slowdown(&tcp_download(mbps, rtt_ms, loss, 5), 2, at_most(1.5));
        }
    }

    // accepts: 118-3
    #[test]
    fn loss_adds_little_to_the_time_of_a_large_download_by_tcp() {
        for (mbps, rtt_ms, loss, megabytes) in [(20.0, 160, 0.01, 30), (10.0, 600, 0.005, 15), (200.0, 150, 0.005, 175)]
        {
            assert_slowdown(&tcp_download(mbps, rtt_ms, loss, megabytes), 1, at_most(1.15));
        }
    }

    #[test]
    fn downloads_of_every_shape_stay_fast_on_lossy_links() {
        for name in ["quic/ocean", "small-packets/bursts", "paced/bursts", "segments/ocean"] {
            let comparison = case(name).compare(1..=1, seconds(15));
            assert!(comparison.arctic.mbps >= 0.75 * comparison.ideal.mbps, "{comparison}");
        }
    }

    /// The download must get the share `least` of its rate by plain routing without loss.
    fn assert_download_is_fast_and_call_no_worse(name: &str, least: f64) {
        let runs = Runs::of(name, FEWER_SEEDS, |seed| case(name).compare(seed..=seed, seconds(20)));
        runs.assert_percentile("harm", at_most(1.0), FlowComparison::harm);
        runs.assert_percentile("share of the ideal rate", at_least(least), |run| run.arctic.mbps / run.ideal.mbps);
    }

    #[test]
    fn a_download_beside_a_call_in_one_flow_is_faster_and_the_call_no_worse() {
        assert_download_is_fast_and_call_no_worse("call-and-download/far", 0.5);
    }

    #[test]
    fn a_download_beside_a_call_in_wireguard_stays_fast_and_the_call_no_worse() {
        for name in ["call-in-wireguard/bursts", "call-in-wireguard/ocean"] {
            assert_download_is_fast_and_call_no_worse(name, 0.6);
        }
    }

    #[test]
    fn a_download_keeps_its_window_while_a_mobile_link_is_slow() {
        let trace = Trace::parse("3000 8 50 0\n3000 1 50 0").unwrap();
        for case in FlowCase::recorded(&Link::traced("mobile", trace)).take(2) {
            let comparison = case.compare(1..=1, seconds(30));
            assert!(comparison.harm() <= 1.0, "{comparison}");
        }
    }

    #[test]
    fn paused_gateways_keep_three_quarters_of_a_downloads_rate() {
        for kind in ["cubic", "quic"] {
            let [paused, usual] = ["pauses", "ocean"].map(|link| case(&format!("{kind}/{link}")).carry(1, seconds(15)));
            assert!(paused.mbps >= 0.75 * usual.mbps, "{kind}: {paused:?} {usual:?}");
        }
    }
}
