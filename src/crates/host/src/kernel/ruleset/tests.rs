use super::Ruleset;
use crate::kernel::{
    Arrival, Family, HostView, Label, MarkMask, Packet, Table, Verdict,
    testing::{
        classify::{Circumstances, Journey, follow},
        gateways::{also_target, failing_closed, holding, source, typical},
        text::nft_text,
    },
};
use arctic_core::wire::ip::{TCP, UDP};

const GATEWAY: [u8; 4] = [10, 71, 1, 1];
const SERVER: [u8; 4] = [10, 71, 2, 10];
const ELSEWHERE: [u8; 4] = [10, 71, 3, 10];

/// Returns the first packets of a client and of the gateway itself, by TCP and by UDP.
fn first_packets(dest: [u8; 4]) -> impl Iterator<Item = Packet> {
    let senders = [(Arrival::Entered { interface: "lan0".into() }, [10, 71, 1, 10]), (Arrival::Local, GATEWAY)];
    senders.into_iter().flat_map(move |(arrival, source)| {
        [TCP, UDP].map(|protocol| Packet {
            arrival: arrival.clone(),
            source: source.into(),
            dest: dest.into(),
            protocol,
            dest_port: 443,
            mark: 0,
            reply: false,
            opening: true,
            connection_mark: Some(0),
            transparent_socket: false,
        })
    })
}

fn later_carried_packets() -> impl Iterator<Item = Packet> {
    let mask = MarkMask::default();
    first_packets(SERVER).map(move |first| Packet {
        opening: false,
        connection_mark: Some(if first.protocol == TCP { mask.service(1) } else { mask.carried() }),
        transparent_socket: first.protocol == TCP && first.arrival != Arrival::Local,
        ..first
    })
}

fn host() -> HostView {
    HostView { not_forwarded: [GATEWAY.into()].into(), listener_v4: true, alive: true, ..HostView::default() }
}

fn undisturbed(tables: &[Table], packet: &Packet) -> Journey {
    follow(tables, packet, &host(), &Circumstances::default())
}

fn rules_for_a_bystander(ruleset: &Ruleset) -> usize {
    let tables = ruleset.program();
    let journeys = first_packets(ELSEWHERE).map(|first| undisturbed(&tables, &Packet { opening: false, ..first }));
    journeys.inspect(|journey| assert!(journey.is_in_clear)).map(|journey| journey.rules_passed).max().unwrap()
}

// accepts: 001-17, 001-18
#[test]
fn the_tables_of_typical_gateways() {
    for (name, ruleset) in typical() {
        insta::assert_snapshot!(name, nft_text(&ruleset.program()));
    }
}

#[test]
fn a_gateway_with_one_route_has_few_chains_and_rules() {
    for (name, ruleset) in &typical()[..2] {
        let ruleset = Ruleset { bridged: Family::BOTH.into(), has_tftp_helper: true, ..ruleset.clone() };
        let chains = Vec::from_iter(ruleset.program().into_iter().flat_map(|table| table.chains));
        let base_chains = chains.iter().filter(|chain| chain.base.is_some()).count();
        let rules: usize = chains.iter().map(|chain| chain.rules.len()).sum();
        assert!(base_chains <= 15 && rules <= 240, "a {name} has {base_chains} base chains and {rules} rules");
    }
}

#[test]
fn a_bystander_passes_few_rules_however_many_routes_there_are() {
    let with_routes = |count: u32| {
        let dest = |n: u32| format!("10.{}.{}.0/{}", 100 + n / 250, n % 250, 25 + n * 7 / count);
        source(&Vec::from_iter((0..count).rev().map(dest)))
    };

    let one = rules_for_a_bystander(&with_routes(1));
    let one_closed = rules_for_a_bystander(&failing_closed(with_routes(1)));
    assert!(one <= 16 && one_closed <= 30, "{one} rules, and {one_closed} if the route fails closed");
    for count in [40, 1000] {
        assert_eq!(rules_for_a_bystander(&holding(with_routes(count))), one);
        assert_eq!(rules_for_a_bystander(&with_routes(count)), one);
        assert_eq!(rules_for_a_bystander(&failing_closed(with_routes(count))), one_closed);
    }

    let forwarded = Packet { opening: false, ..first_packets(ELSEWHERE).next().unwrap() };
    let in_both_roles = undisturbed(&also_target(with_routes(1)).program(), &forwarded).rules_passed;
    assert!(in_both_roles <= 16, "{in_both_roles} rules on a host that is a target too");
}

#[test]
fn no_packet_of_a_route_leaves_in_clear_whatever_happens_to_marks_and_policy_rules() {
    let mask = MarkMask::default();
    let restored = [mask.own(), mask.established(), mask.tunnel(1)];

    for has_labels in [true, false] {
        let tables = Ruleset { has_labels, ..source(&["10.71.2.0/24"]) }.program();
        for packet in first_packets(SERVER).chain(later_carried_packets()) {
            // A firewall can restore only the fwmarks that the flow's earlier packets had.
            let restored = restored.into_iter().filter(|_| !packet.opening && packet.protocol == TCP);
            for overwritten_mark in [None, Some(0x10)].into_iter().chain(restored.map(Some)) {
                for lacks_policy_rules in [false, true] {
                    let labels = Vec::from_iter((has_labels && !packet.opening).then_some(Label::Carried));
                    let circumstances = Circumstances { labels, overwritten_mark, lacks_policy_rules };

                    let journey = follow(&tables, &packet, &host(), &circumstances);
                    let is_carried = matches!(journey.verdict, Verdict::Captured { .. } | Verdict::Diverted);
                    assert!(!journey.is_in_clear && (is_carried || lacks_policy_rules), "{packet:?} {circumstances:?}");
                }
            }
        }
    }
}

#[test]
fn each_table_alone_stops_a_fail_closed_route_without_an_agent() {
    let killed = failing_closed(source(&["10.71.2.0/24"]));
    let stopped = killed.guards_alone().unwrap();
    let host = HostView { alive: false, listener_v4: false, ..host() };

    for table in [killed, stopped].iter().flat_map(Ruleset::program) {
        let leaves = |packet: &Packet| {
            follow(std::slice::from_ref(&table), packet, &host, &Circumstances::default()).is_in_clear
        };
        for packet in first_packets(SERVER).chain(later_carried_packets()) {
            assert!(!leaves(&packet), "{packet:?} passes the table {}", table.name);
        }
        for packet in first_packets(SERVER) {
            assert!(leaves(&Packet { reply: true, opening: false, ..packet }), "replies to plain connections pass");
        }
    }
}

#[test]
fn a_connection_stays_with_the_proxy_after_the_last_route_has_gone() {
    let tables = Ruleset { captures: vec![], ..source(&["10.71.2.0/24"]) }.program();
    for segment in later_carried_packets().filter(|packet| packet.protocol == TCP) {
        assert_eq!(undisturbed(&tables, &segment).verdict, Verdict::Diverted);
    }
}

// accepts: 127-2
#[test]
fn arriving_packets_pass_no_chain_of_an_inline_server_without_a_gateways_service() {
    let inline = Ruleset { is_inline: true, intercept: source(&["10.71.2.0/24"]).intercept, ..Ruleset::default() };
    let has_prerouting = |ruleset: &Ruleset| nft_text(&ruleset.program()).contains("hook prerouting");

    assert!(!has_prerouting(&inline));
    assert!(has_prerouting(&Ruleset { may_have_proxied: true, ..inline.clone() }));
    assert!(has_prerouting(&Ruleset { highest_mark: 1, ..inline }));
}
