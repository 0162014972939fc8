//! Tests of a link whose peer has a session.

use super::*;

const SILENT: SessionState = SessionState::Silent(Duration::from_millis(400));

fn with_session(inbound: Inbound, is_bonded: bool) -> Network {
    let mut network = settled(ms(100), [inbound; 2], 1);
    network.set_session(SessionState::OverUdp, is_bonded);
    network.run(secs(15));
    network
}

fn requests_in_session(network: &Network) -> bool {
    let is_in_session = |host: usize| matches!(network.links[host].for_requests(), Some((_, ChannelPath::Session)));
    [SOURCE, TARGET].into_iter().all(|host| is_in_session(host) && network.works(host))
}

#[test]
fn requests_take_the_session_if_it_is_bonded_or_tcp_is_relayed_and_connections_never_do() {
    for (inbound, is_bonded) in [(Inbound::Accept, false), (Inbound::Accept, true), (Inbound::Drop, false)] {
        let mut network = with_session(inbound, is_bonded);
        network.run(secs(600));
        let (link, is_relayed) = (&network.links[SOURCE], inbound == Inbound::Drop);
        assert_eq!(requests_in_session(&network), is_bonded || is_relayed);
        assert_ne!(link.channel_for(Need::Tcp, network.now).unwrap().1, &ChannelPath::Session);
        assert_eq!(link.indirect_path(), is_relayed.then_some(&ChannelPath::Relay(relay(0))));
    }
}

#[test]
fn a_failover_between_uplinks_does_not_delay_a_request() {
    let mut network = with_session(Inbound::Accept, true);
    let since = network.now;
    network.blocks_tcp = true;
    network.links[SOURCE].handle_new_uplink(since);
    network.links.iter_mut().for_each(|link| link.handle_request(Need::Confirmed, since));
    network.run(network.round_trip);
    assert!(network.links.iter().all(|link| link.channel_for(Need::Confirmed, since).is_some()));
}

#[test]
fn a_target_without_tcp_is_asked_in_the_session_and_yields_until_tcp_is_back() {
    let mut network = with_session(Inbound::Accept, false);
    network.blocks_tcp = true;
    assert!(!network.run_until(secs(100), is_down));
    assert!(requests_in_session(&network) && network.links[SOURCE].has_only_session(network.now));
    assert_eq!(network.links[SOURCE].state(), PathState::Recovering);
    network.blocks_tcp = false;
    network.run(secs(35));
    assert_eq!(network.links[SOURCE].state(), PathState::Up);
    assert!(!network.links.iter().flat_map(|link| &link.channels).any(Channel::is_in_session));
}

#[test]
fn a_request_opens_a_session_only_if_it_needs_one() {
    for blocks_tcp in [false, true] {
        let mut network = Network::new(ms(100), [Inbound::Accept; 2], 0);
        network.blocks_tcp = blocks_tcp;
        network.set_session(SessionState::Closed, false);
        network.run(secs(2));
        assert!(network.works(SOURCE));
        assert_eq!(
            network.log.iter().any(|entry| matches!(entry.2, Action::Dial(_, ChannelPath::Session))),
            blocks_tcp
        );
    }
}

#[test]
fn traffic_causes_no_probes_while_the_session_responds() {
    let mut network = with_session(Inbound::Accept, false);
    network.has_traffic = true;
    network.log.clear();
    network.run(secs(60));
    assert_eq!(network.log, []);
}

#[test]
fn a_target_whose_session_is_silent_is_down_only_if_tcp_is_silent_too() {
    for blocks_tcp in [false, true] {
        let mut network = with_session(Inbound::Accept, true);
        network.blocks_tcp = blocks_tcp;
        network.set_session(SILENT, true);
        assert!(!network.run_until(secs(1), is_down), "a short stall is no outage");
        assert_eq!([network.run_until(ms(100), is_down), !network.works(SOURCE)], [blocks_tcp; 2]);
        network.run(secs(60));
        network.set_session(SessionState::OverUdp, true);
        assert!(!is_down(&network) && network.run_until(ms(200), requests_in_session));
    }
}

#[test]
fn requests_work_whenever_tcp_or_the_session_does() {
    for seed in 0..200 {
        let mut rng = Rng::from_seed([seed; 32]);
        let mut network = with_session([Inbound::Accept, Inbound::Refuse, Inbound::Drop][usize::from(seed % 3)], false);
        for _ in 0..FAULTS_PER_SEED {
            let session = [SessionState::OverUdp, SessionState::OverTcp, SILENT][rng.below(3) as usize];
            (network.blocks_tcp, network.has_traffic) = (rng.below(2) == 0, rng.below(2) == 0);
            if rng.below(3) == 0 {
                network.restart(rng.below(2) as usize, rng.below(2) == 0);
            }
            network.set_session(session, seed % 2 == 0);
            network.run(REPAIR + ms(rng.below(10_000)));
            let works = session != SILENT || !network.blocks_tcp;
            assert_eq!([network.works(SOURCE), network.works(TARGET), !is_down(&network)], [works; 3], "seed {seed}");
        }
    }
}

#[test]
fn a_heartbeat_takes_the_session_only_once_tcp_has_failed() {
    let mut network = with_session(Inbound::Accept, true);
    let path = |network: &Network| network.links[SOURCE].channel_for(Need::Heartbeat, network.now).map(|c| c.1.clone());
    assert_eq!(path(&network), Some(ChannelPath::Endpoint(endpoint(TARGET))));
    network.blocks_tcp = true;
    network.links[SOURCE].request_probe(network.now);
    assert!(network.run_until(secs(2), |network| path(network) == Some(ChannelPath::Session)));
}

#[test]
fn tcp_still_counts_as_relayed_after_the_only_relay_has_failed() {
    let mut network = with_session(Inbound::Drop, false);
    network.relays[0] = false;
    assert!(!network.run_until(secs(60), |network| network.links[SOURCE].datagram_relay().is_none()));
    assert!(network.links[SOURCE].has_only_session(network.now));
}
