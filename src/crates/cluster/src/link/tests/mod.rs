//! Tests of the link in virtual time.

mod network;
mod session;

use super::*;
use arctic_core::model::Rng;
use network::{Inbound, Network, SOURCE, TARGET, endpoint, relay};

const SEEDS: u64 = 1000;
const FAULTS_PER_SEED: usize = 6;
/// The time within which both links work again once some path does. A host behind NAT may learn of a lost connection
/// only from its next heartbeat.
const REPAIR: Duration = Duration::from_secs(20);

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

fn settled(round_trip: Duration, inbound: [Inbound; 2], relays: usize) -> Network {
    let mut network = Network::new(round_trip, inbound, relays);
    network.run(secs(30));
    assert!(network.works(SOURCE) && network.works(TARGET));
    network
}

fn is_down(network: &Network) -> bool {
    network.links[SOURCE].state() == PathState::Down
}

/// Runs random faults, checks after each that the links agree with the network, and returns all their actions.
fn run_faults(seed: u64) -> Vec<(Mono, usize, Action)> {
    let mut rng = Rng::from_seed(std::array::from_fn(|n| seed.to_le_bytes()[n % 8]));
    let mut below = |bound: usize| rng.below(bound as u64) as usize;
    let kinds = [Inbound::Accept, Inbound::Refuse, Inbound::Drop];
    let mut network = Network::new(ms(2 + below(600) as u64), [kinds[below(3)], kinds[below(3)]], below(4));
    for _ in 0..FAULTS_PER_SEED {
        network.has_traffic = below(2) == 0;
        network.run(ms(below(15_000) as u64));
        let (fault, host) = (below(6), below(2));
        match fault {
            0 => {
                network.is_cut = true;
                network.run(secs([2, 20, 120][below(3)]));
                network.is_cut = false;
            }
            1 => network.restart(host, below(2) == 0),
            2 => network.forget(|_| true),
            3 => {
                network.inbound[host] = kinds[below(3)];
                network.forget(|path| *path == ChannelPath::Endpoint(endpoint(host)));
            }
            _ if !network.relays.is_empty() => {
                let number = below(network.relays.len());
                network.relays[number] ^= true;
                network.forget(|path| *path == ChannelPath::Relay(relay(number)));
            }
            _ => {}
        }
        network.run(REPAIR);
        let context = format!("seed {seed}, fault {fault} at host {host}, {:?}", network.now);
        // A channel that outlived its path's firewall rule may work although no new one would.
        let works = network.has_path() || network.works(SOURCE);
        assert_eq!([network.works(SOURCE), network.works(TARGET), !is_down(&network)], [works; 3], "{context}");
        for (host, link) in network.links.iter().enumerate().filter(|_| works) {
            let is_direct = matches!(link.chosen(), Some((_, ChannelPath::Endpoint(_))));
            assert_eq!(link.indirect_path().is_none(), is_direct, "{context}");
            assert_eq!(network.links[1 - host].is_closed_to_peer(), !is_direct, "{context}");
        }
    }
    network.run(secs(310));
    for host in [SOURCE, TARGET].into_iter().filter(|host| network.inbound[1 - host] == Inbound::Accept) {
        let path = network.links[host].chosen().map(|(_, path)| path.clone());
        assert_eq!(path, Some(ChannelPath::Endpoint(endpoint(1 - host))), "seed {seed}: the best path is found");
    }
    network.log
}

#[test]
fn links_work_whenever_a_path_does_and_report_the_truth() {
    (0..SEEDS).for_each(|seed| drop(run_faults(seed)));
}

#[test]
fn a_run_replays_exactly() {
    (0..20).for_each(|seed| assert_eq!(run_faults(seed), run_faults(seed)));
}

#[test]
fn a_dead_path_is_noticed_within_2_s_while_traffic_waits() {
    for (round_trip, phase) in [1, 50, 200].into_iter().flat_map(|rtt| (0..10).map(move |phase| (rtt, phase))) {
        let mut network = settled(ms(round_trip), [Inbound::Accept; 2], 0);
        network.has_traffic = true;
        network.run(ms(5000 + 29 * phase));
        network.is_cut = true;
        assert!(!network.run_until(secs(1), is_down), "a short stall is no outage");
        assert!(network.run_until(secs(1), is_down), "RTT {round_trip} ms, phase {phase}");
    }
}

#[test]
fn a_host_behind_nat_is_reachable_within_5_s_of_a_restart_or_an_outage() {
    for (host, outage) in [SOURCE, TARGET].into_iter().flat_map(|host| [0, 5, 35, 600].map(|s| (host, secs(s)))) {
        let mut network = settled(ms(200), [Inbound::Accept, Inbound::Drop], 0);
        network.restart(host, false);
        network.run(ms(100));
        network.is_cut = true;
        network.run(outage);
        network.is_cut = false;
        assert!(network.run_until(secs(5), |n| n.works(SOURCE) && !is_down(n)), "host {host}, {outage:?}");
    }
}

#[test]
fn another_relay_takes_over_within_3_s() {
    let mut network = settled(ms(100), [Inbound::Drop; 2], 2);
    let dead = usize::from(network.links[SOURCE].indirect_path() == Some(&ChannelPath::Relay(relay(1))));
    (network.has_traffic, network.relays[dead]) = (true, false);
    assert!(network.run_until(secs(3), |network| network.works(SOURCE)));
    assert_eq!(network.links[SOURCE].indirect_path(), Some(&ChannelPath::Relay(relay(1 - dead))));
}

#[test]
fn an_idle_link_sends_no_probes_and_rarely_dials() {
    let mut network = settled(ms(100), [Inbound::Accept, Inbound::Drop], 1);
    network.run(secs(3600));
    network.log.clear();
    network.run(secs(3600));
    let is_retry =
        |action: &Action| matches!(action, Action::Dial(_, path) if *path == ChannelPath::Endpoint(endpoint(TARGET)));
    assert!(network.log.iter().all(|(.., action)| is_retry(action)), "{:?}", network.log);
    assert_eq!(network.log.len(), 12);
}

#[test]
fn a_target_is_preferred_again_30_s_after_its_last_trouble() {
    let mut network = settled(ms(10), [Inbound::Accept; 2], 0);
    network.links[SOURCE].handle_undelivered(network.now);
    network.run(ms(29_999));
    assert_eq!(network.links[SOURCE].state(), PathState::Recovering);
    network.run(ms(1));
    assert_eq!(network.links[SOURCE].state(), PathState::Up);
}

/// Returns a link with one accepted channel, whose first probe has been echoed.
fn accepted() -> (Link, ChannelId) {
    let (start, mut link) = (Mono::from_ms(0), Link::new(Mono::from_ms(0)));
    let id = link.handle_accepted(ChannelPath::Reverse, start);
    link.handle_echo(id, 0, start);
    link.set_target(true, start);
    (link, id)
}

#[test]
fn a_pause_of_this_agent_is_no_silence_of_the_peer() {
    let (mut link, id) = accepted();
    link.handle_sent(id, Mono::from_ms(1000));
    link.handle_timeout(Mono::from_ms(21_000));
    assert_eq!((link.state(), link.chosen()), (PathState::Up, Some((id, &ChannelPath::Reverse))));
}

#[test]
fn further_channels_of_the_peer_displace_neither_the_first_nor_fill_the_memory() {
    let (mut link, first) = accepted();
    (0..100).for_each(|_| _ = link.handle_accepted(ChannelPath::Reverse, Mono::from_ms(1)));
    assert_eq!((link.chosen(), link.channels.len()), (Some((first, &ChannelPath::Reverse)), ACCEPTED_MAX));
}

#[test]
fn an_echo_of_a_probe_that_was_never_sent_confirms_nothing() {
    let (mut link, id) = accepted();
    let now = Mono::from_ms(500);
    link.handle_echo(id, 500_000, now);
    assert!(link.channel_for(Need::Confirmed, now).is_none());
    link.request_probe(now);
    link.handle_echo(id, 500_000, now + ms(20));
    assert!(link.channel_for(Need::Confirmed, now).is_some() && link.round_trip() == Some(ms(20)));
}

#[test]
fn a_channel_that_nothing_needs_is_closed_after_a_minute() {
    let (start, mut link) = (Mono::from_ms(0), Link::new(Mono::from_ms(0)));
    link.set_candidates(vec![endpoint(TARGET)], vec![], start);
    assert_eq!(link.poll_action(), None, "a link dials only when it is needed");
    link.handle_request(Need::Any, start);
    let Some(Action::Dial(id, _)) = link.poll_action() else { panic!("a call makes the link dial") };
    link.handle_opened(id, start);
    link.handle_echo(id, 0, start);
    link.handle_timeout(start + IDLE_LIMIT);
    assert_eq!(std::iter::from_fn(|| link.poll_action()).last(), Some(Action::Retire(id)));
}

#[test]
fn a_request_that_an_open_channel_has_served_dials_nothing_after_that_channel_has_idled() {
    let (start, needed_at) = (Mono::from_ms(1000), Mono::from_ms(2000));
    let mut link = Link::new(start);
    link.set_candidates(vec!["192.0.2.1:8080".parse().unwrap()], vec![relay(0)], start);
    link.handle_request(Need::Heartbeat, start);
    let Some(Action::Dial(id, _)) = link.poll_action() else { panic!("a call makes the link dial") };
    link.handle_opened(id, start);
    link.handle_echo(id, 0, start);
    link.handle_request(Need::Heartbeat, needed_at);
    link.handle_timeout(needed_at + IDLE_LIMIT);
    assert_eq!(std::iter::from_fn(|| link.poll_action()).last(), Some(Action::Retire(id)));
}

#[test]
fn a_channel_through_a_restricted_member_serves_only_until_an_administrator_relays() {
    let (now, restricted, administrator) = (Mono::from_ms(1000), relay(0).restricted(), relay(1));
    let mut link = Link::new(now);
    link.handle_accepted(ChannelPath::Relay(restricted), now);
    assert_eq!(link.datagram_relay(), Some(restricted));
    link.set_candidates(vec![], vec![administrator], now);
    let dial = |action| if let Action::Dial(id, _) = action { Some(id) } else { None };
    let id = std::iter::from_fn(|| link.poll_action()).find_map(dial).expect("the link dials the administrator");
    link.handle_opened(id, now);
    assert_eq!(
        (link.chosen(), link.datagram_relay()),
        (Some((id, &ChannelPath::Relay(administrator))), Some(administrator))
    );
}

#[test]
fn a_target_that_sends_but_does_not_receive_stays_down() {
    let mut network = settled(ms(10), [Inbound::Accept; 2], 0);
    let (id, _) = network.links[SOURCE].chosen().unwrap();
    (network.has_traffic, network.is_cut) = (true, true);
    assert!(network.run_until(secs(3), is_down));
    assert!(network.links[SOURCE].is_open(id));
    network.links[SOURCE].handle_heard(id, network.now);
    assert!(is_down(&network));
    network.is_cut = false;
    assert!(network.run_until(secs(5), |network| !is_down(network)));
}
