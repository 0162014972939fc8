//! A session tries other ports where a provider treats flows one by one.

use super::*;
use crate::{divided::provider, line::Nat, provider::Provider};

const NATS: [[Nat; 2]; 4] =
    [[Nat::None, Nat::None], [Nat::Firewalled, Nat::None], [Nat::Random, Nat::None], [Nat::None, Nat::Random]];

fn case(rule: FlowRule, cargo: Cargo) -> Divided {
    Divided { link: link((10, 100)), rule, cargo, nats: [Nat::None; 2] }
}

fn narrow_member() -> FlowRule {
    FlowRule::Hashed { members: 4, rate_bps: Some(1_000_000), delay: Duration::ZERO }
}

fn policed_after(after: Duration) -> FlowRule {
    FlowRule::Policed { after, policer: Policer { rate_bps: 1_000_000, burst_bytes: 125_000 } }
}

fn moves(outcome: &DividedOutcome) -> usize {
    outcome.history.iter().filter(|line| line.contains("another port")).count()
}

// accepts: 118-1
#[test]
fn a_download_leaves_a_narrow_link_whichever_end_is_behind_nat() {
    for (seed, nats) in (1..).zip(NATS) {
        let outcome = Divided { nats, ..case(narrow_member(), Cargo::Stream) }.run(seed, 30);
        assert!(outcome.mbps[0] < 1.5, "{nats:?}: the link must be narrow at first: {outcome:?}");
        assert!(outcome.mbps_from(25) > 9.0, "{nats:?}: {outcome:?}");
        assert!(outcome.history.iter().any(|line| line.contains("the peer has moved it")), "{nats:?}: {outcome:?}");
    }
}

// accepts: 118-1
#[test]
fn a_download_inside_the_ip_tunnel_leaves_a_narrow_link() {
    let case = case(narrow_member(), Cargo::Packets);
    let [outcome, control] = [case.run(1, 35), case.control().run(1, 35)];
    assert!(outcome.mbps_from(30) > 0.9 * control.mbps_from(30), "{outcome:?}\n{control:?}");
}

// accepts: 118-1
#[test]
fn a_download_keeps_leaving_flows_that_are_throttled_with_age() {
    let outcome = case(policed_after(seconds(30)), Cargo::Stream).run(1, 130);
    assert!(moves(&outcome) >= 3 && outcome.mbps_from(20) > 0.75 * 9.4, "{outcome:?}");
}

// accepts: 118-1
#[test]
fn a_session_that_begins_on_a_narrow_link_leaves_it() {
    let mut transfer = case(FlowRule::Alike, Cargo::Stream).start(1);
    provider(&mut transfer).set_rule(narrow_member());
    assert!(transfer.run(seconds(3)).mbps < 1.0);
    transfer.run(seconds(20));
    assert!(transfer.run(seconds(3)).mbps > 9.0, "{:#?}", transfer.world.history);
}

#[test]
fn no_trial_begins_while_a_measurement_holds_the_ports_and_both_ends_know_of_one() {
    let mut transfer = case(FlowRule::Alike, Cargo::Stream).start(1);
    let mut trials_within = |time: Duration, is_held: bool| {
        let mut are_seen = [false; 2];
        for _ in 0..time.as_millis() / 250 {
            let now = transfer.world.now;
            for host in [SITE, HUB] {
                let peer = transfer.world.peer(host, 1 - host);
                are_seen[host] |= peer.is_trying_ports(now);
                if is_held {
                    peer.hold_ports(now);
                }
            }
            transfer.run(ms(250));
        }
        are_seen
    };
    assert_eq!(trials_within(seconds(10), true), [false; 2]);
    assert_eq!(trials_within(seconds(10), false), [true; 2]);
}

// accepts: 118-1
#[test]
fn a_call_finds_a_shorter_route_without_losing_a_packet() {
    let mut transfer = case(FlowRule::Alike, Cargo::Call).start(1);
    transfer.run(seconds(8));
    provider(&mut transfer).set_rule(FlowRule::Hashed { members: 4, rate_bps: None, delay: ms(40) });
    let [before, during, after] = [2, 30, 2].map(|time| transfer.run(seconds(time)).flows.remove(0));
    assert!(before.delay >= ms(90) && after.delay <= ms(53), "{before:?}, {after:?}");
    assert_eq!(during.lost, 0);
}

// accepts: 118-1
#[test]
fn trials_become_rare_and_move_nothing_where_they_never_help() {
    for rule in [FlowRule::Alike, policed_after(Duration::ZERO)] {
        let case = Divided { link: link((2, 100)), nats: NATS[1], ..case(rule, Cargo::Stream) };
        let outcome = case.run(1, 400);
        let late = outcome.flows.iter().filter(|began| **began > seconds(100)).count();
        assert!(outcome.flows.len() > 3 && late <= 4, "{rule}: {:?}", outcome.flows);
        assert_eq!(moves(&outcome), 0, "{rule}: {:#?}", outcome.history);
    }
}

// accepts: 118-1
#[test]
fn trials_cost_nothing_where_all_flows_are_alike() {
    // The control is a network that admits no further flow, so that the session finds no port to try.
    for link in [link((10, 100)), link((10, 100)).with(|both| both.loss = 0.02), link((20, 20))] {
        let [with, without] = [false, true].map(|admits_one_flow| {
            let mut transfer = Divided { link: link.clone(), ..case(FlowRule::Alike, Cargo::Stream) }.start(1);
            provider(&mut transfer).admits_new_flows = !admits_one_flow;
            let mbps = transfer.run(seconds(30)).mbps;
            let used = provider(&mut transfer).flows.values().filter(|seen| seen.bytes > 100_000).count();
            assert_eq!(used > 1, !admits_one_flow);
            mbps
        });
        assert!(with >= 0.99 * without, "{link}: {with} against {without} Mbit/s");
    }
}

// accepts: 118-1
#[test]
fn an_idle_session_and_a_metered_line_try_no_port() {
    let mut idle = case(FlowRule::Alike, Cargo::Stream).start(1);
    idle.size = 0;
    idle.run(seconds(120));
    assert_eq!(provider(&mut idle).flows.len(), 1);

    let mut metered = with_second(Overflow);
    for line in &mut metered.world.hosts[SITE].lines {
        line.provider = Some(Provider::new(1));
    }
    assert!(metered.run(seconds(20)).mbps > 15.0);
    let flows = |line: usize| metered.world.hosts[SITE].lines[line].provider.as_ref().unwrap().flows.len();
    assert!(flows(0) > 1 && flows(1) == 1, "{} and {} flows", flows(0), flows(1));
}

// accepts: 118-1
#[test]
fn an_outage_during_a_trial_leaves_both_ends_on_one_flow() {
    for (cut_ms, nats) in (3600..7600).step_by(1000).zip(NATS) {
        let mut transfer = Divided { link: link((2, 100)), nats, ..case(FlowRule::Alike, Cargo::Stream) }.start(1);
        transfer.world.hosts[HUB].lines[0].provider = Some(Provider::new(1));
        transfer.run(ms(cut_ms));
        transfer.set_cut(0, true);
        transfer.run(ms(700));
        transfer.set_cut(0, false);
        transfer.run(seconds(5));

        let [mut down, up] = [SITE, HUB].map(|host| {
            let seen = &transfer.world.hosts[host].lines[0].provider.as_ref().unwrap().flows;
            *seen.iter().max_by_key(|(_, seen)| seen.last_ns).unwrap().0
        });
        down.reverse();
        assert_eq!(down, up, "{nats:?}: {:#?}", transfer.world.history);
    }
}

#[test]
fn a_late_acknowledgement_during_a_trial_does_not_reopen_the_path() {
    // This link's rate varies, so acknowledgements are often overdue. Each reopened path would retransmit all its data.
    let shares = Office::generated(10).run(1, 30).shares;
    assert!(shares[0] >= 0.85, "{shares:?}");
}
