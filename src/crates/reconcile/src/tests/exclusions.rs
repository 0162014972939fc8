//! Tests for the traffic that is never captured.

use super::*;

fn tunnel() -> Option<arctic_host::kernel::Tunnel> {
    Some(arctic_host::kernel::Tunnel { device: "arctic-tun0".into(), index: 7 })
}

#[test]
fn exclusions_win_over_every_route() {
    let service = service(
        10,
        peer_id(HERE),
        peer_id(THERE),
        vec![route(1, None, net("0.0.0.0/0"), 1), route(2, None, net("::/0"), 1)],
    );
    let mut desired = desired(vec![service]);
    desired.peers.get_mut(&peer_id(THERE)).unwrap().endpoints.push(Endpoint::new("tokyo", 9090).unwrap());
    desired.addresses = BTreeMap::from([("tokyo".into(), BTreeSet::from(["2001:db8::7".parse().unwrap()]))]);
    let tables = compiled(&desired).routes.on_bare_host().program();
    let mut host = view();
    host.not_forwarded.insert("10.0.0.1".parse().unwrap());
    let verdict = |p: &Packet| classify(&tables, p, &host);
    let entered = |p: Packet| Packet { arrival: Arrival::Entered { interface: "lan0".into() }, ..p };

    let captured = packet("10.0.0.9", "198.51.100.1");
    assert!(matches!(verdict(&captured), Verdict::Captured { .. }));
    assert!(matches!(verdict(&entered(captured.clone())), Verdict::Captured { .. }));
    let dest = |dest: &str, dest_port| Packet { dest_port, ..packet("10.0.0.9", dest) };
    let excluded = [
        dest("10.0.0.1", 22),
        dest("127.0.0.9", 22),
        dest("169.254.1.1", 22),
        dest("224.0.0.5", 22),
        dest("255.255.255.255", 22),
        dest("::1", 22),
        dest("fe80::1", 22),
        dest("ff02::1", 22),
        dest("192.0.2.2", 8080),
        dest("192.0.2.2", 61000),
        dest("2001:db8::7", 9090),
        Packet { reply: true, ..captured.clone() },
        Packet { opening: false, ..captured.clone() },
        Packet { opening: false, connection_mark: Some(!MarkMask::default().bits()), ..captured.clone() },
        Packet { opening: false, connection_mark: Some(MarkMask::default().service(2)), ..captured.clone() },
        Packet { opening: false, connection_mark: None, ..captured.clone() },
    ];
    let with_own_mark = Packet { mark: MarkMask::default().own() | 5, ..captured.clone() };
    assert!(matches!(verdict(&with_own_mark), Verdict::Excluded(_)), "a packet of the agent's own socket");
    assert!(matches!(verdict(&entered(with_own_mark)), Verdict::Captured { .. }), "the fwmark alone exempts nothing");
    for packet in excluded {
        assert!(matches!(verdict(&packet), Verdict::Excluded(_)), "{packet:?}");
        assert!(matches!(verdict(&entered(packet.clone())), Verdict::Excluded(_)), "{packet:?}");
    }
    for (dest_port, protocol) in [(51840, UDP), (67, UDP), (547, UDP), (53, UDP), (0, 1)] {
        let packet = Packet { protocol, dest_port, ..captured.clone() };
        assert!(!matches!(verdict(&packet), Verdict::Captured { .. }), "{packet:?}");
    }
    let with_tunnel = Ruleset { tunnel: tunnel(), ..compiled(&desired).routes.on_bare_host() }.program();
    for neighbour_discovery in 133..=137 {
        let verdict = |p: &Packet| classify(&with_tunnel, p, &host);
        let packet = Packet { protocol: 58, dest_port: neighbour_discovery, ..packet("2001:db8::1", "2001:db8::9") };
        assert!(matches!(verdict(&packet), Verdict::Excluded(_)), "{packet:?}");
        assert!(matches!(verdict(&entered(packet.clone())), Verdict::Excluded(_)), "{packet:?}");
    }
    let (opening, connection_mark) = (false, Some(MarkMask::default().service(1)));
    let later = Packet { opening, connection_mark, ..captured.clone() };
    assert_eq!(verdict(&later), Verdict::Diverted, "a later packet of a captured connection");
    let established = Packet { transparent_socket: true, ..entered(captured.clone()) };
    assert_eq!(verdict(&Packet { opening: false, reply: true, ..established.clone() }), Verdict::Diverted);
    assert!(matches!(verdict(&established), Verdict::Captured { .. }), "a new connection that matches an old socket");
    let (opening, reply) = (false, true);
    let from_elsewhere = entered(Packet { opening, reply, connection_mark, ..captured.clone() });
    assert_eq!(verdict(&from_elsewhere), Verdict::Dropped, "only the engine may reply on a captured connection");
    host.alive = false;
    assert!(matches!(classify(&tables, &captured, &host), Verdict::Excluded(_)), "without liveness");
}

#[test]
fn an_exclusion_has_a_rule_only_if_a_route_covers_it() {
    let peer = "do not capture packets to the API port or a data port of a peer";
    let discovery = "do not capture IPv6 neighbour discovery";
    let comments = ["loopback", "link-local", "multicast", "broadcast"]
        .map(|kind| format!("do not capture packets to {kind} addresses"));
    let [loopback, link_local, multicast, broadcast] = comments.each_ref().map(String::as_str);
    let of_v4 = [loopback, link_local, multicast, broadcast, peer];
    for (source, dest, expected) in [
        (None, net("10.0.0.0/8"), &[][..]),
        (None, net("169.0.0.0/8"), &[link_local]),
        (None, net("169.254.169.254/32"), &[link_local]),
        (None, net("192.0.2.2/32"), &[peer]),
        (None, net("192.0.2.0/31"), &[]),
        (None, net("192.0.2.3/32"), &[]),
        (None, net("192.0.0.0/2"), &[multicast, broadcast, peer]),
        (net("10.0.0.0/8"), None, &of_v4),
        (None, net("2001:db8::/32"), &[discovery]),
        (net("2001:db8::/32"), None, &[loopback, link_local, multicast, discovery]),
    ] {
        let service = service(10, peer_id(HERE), peer_id(THERE), vec![route(1, source, dest, 1)]);
        let [_, table] =
            Ruleset { tunnel: tunnel(), ..compiled(&desired(vec![service])).routes.on_bare_host() }.program();
        let capture = table.chains.iter().find(|chain| chain.name == "capture").unwrap();
        let comments = capture.rules.iter().map(|rule| rule.comment.as_str());
        let found: Vec<_> = comments.filter(|what| of_v4.contains(what) || *what == discovery).collect();
        assert_eq!(found, expected, "{source:?} to {dest:?}");
    }
}

#[test]
fn a_catch_all_route_skips_local_networks_unless_a_route_names_them() {
    let routes = vec![route(1, None, net("0.0.0.0/0"), 1), route(2, None, net("10.1.2.0/25"), 1)];
    let everything_of_one = vec![route(1, net("10.9.0.0/16"), None, 1)];
    let services = vec![
        service(10, peer_id(HERE), peer_id(THERE), routes),
        service(11, peer_id(HERE), peer_id(THERE), everything_of_one),
    ];
    let own_networks = ["10.1.0.0/16", "10.1.2.0/24"].map(|net| net.parse().unwrap()).into();
    let compiled = compiled(&Desired { own_networks, ..desired(services) });
    for (source, dest, by) in [
        ("10.8.0.1", "198.51.100.1", Some((10, 1))),
        ("10.9.0.1", "198.51.100.1", Some((11, 1))),
        ("10.8.0.1", "10.1.7.7", None),
        ("10.9.0.1", "10.1.7.7", None),
        ("10.8.0.1", "10.1.2.200", None),
        ("10.8.0.1", "10.1.2.7", Some((10, 2))),
        ("10.9.0.1", "10.1.2.7", Some((10, 2))),
    ] {
        let comment = by.map(|(seed, route)| format!("{}/{route}", service_id(seed)));
        for (protocol, arrival) in
            [(TCP, Arrival::Local), (TCP, Arrival::Entered { interface: "lan0".into() }), (UDP, Arrival::Local)]
        {
            let mut ruleset = compiled.routes.on_bare_host();
            ruleset.tunnel = Some(arctic_host::kernel::Tunnel { device: "arctic-tun0".into(), index: 7 });
            let packet = Packet { protocol, arrival, ..packet(source, dest) };
            let actual = match classify(&ruleset.program(), &packet, &view()) {
                Verdict::Captured { comment, .. } => Some(comment),
                Verdict::Excluded(_) => None,
                other => panic!("{other:?}"),
            };
            assert_eq!(actual, comment, "{source} to {dest}, {protocol}");
        }
    }
    let (opening, connection_mark) = (false, Some(MarkMask::default().service(1)));
    let later = Packet {
        arrival: Arrival::Entered { interface: "lan0".into() },
        opening,
        connection_mark,
        ..packet("10.8.0.1", "10.1.2.7")
    };
    let no_listener =
        classify(&compiled.routes.on_bare_host().program(), &later, &HostView { listener_v4: false, ..view() });
    assert_eq!(no_listener, Verdict::Dropped, "a captured connection must not continue unencrypted");
}

#[test]
fn without_a_listener_a_new_forwarded_connection_is_routed_normally() {
    let tables = compiled(&desired(vec![outgoing(10, "10.0.0.0/8")])).routes.on_bare_host().program();
    let packet = Packet { arrival: Arrival::Entered { interface: "lan0".into() }, ..packet("192.168.0.1", "10.0.0.1") };
    let verdict = classify(&tables, &packet, &HostView { listener_v4: false, ..view() });
    assert_eq!(verdict, Verdict::Plain);
    let later = Packet { opening: false, connection_mark: Some(MarkMask::default().service(1)), ..packet };
    let verdict = classify(&tables, &later, &HostView { listener_v4: false, ..view() });
    assert_eq!(verdict, Verdict::Dropped, "a captured connection must not continue unencrypted");
}

fn fail_closed(mut service: Service) -> Service {
    service.body.fail_closed = true;
    service
}

#[test]
fn an_endpoint_exempts_nothing_if_its_peer_is_restricted_or_a_fail_closed_route_names_its_network() {
    for (claimant, service, is_exempt) in [
        (peer_id(3), outgoing(10, "10.2.0.0/24"), true),
        (peer_id(3), fail_closed(outgoing(10, "0.0.0.0/0")), true),
        (peer_id(3), fail_closed(outgoing(10, "10.2.0.0/24")), false),
        (peer_id(3).restricted(), outgoing(10, "10.2.0.0/24"), false),
        (peer_id(3).restricted(), fail_closed(outgoing(10, "0.0.0.0/0")), false),
    ] {
        let mut desired = desired(vec![service]);
        desired.peers.insert(claimant, path("10.2.0.10"));
        let request = Packet { dest_port: 8080, ..packet("10.1.0.2", "10.2.0.10") };
        let verdict = classify(&compiled(&desired).routes.on_bare_host().program(), &request, &view());
        assert_eq!(matches!(verdict, Verdict::Excluded(_)), is_exempt, "{claimant}: {:?}", desired.services);
    }
}

#[test]
fn an_inactive_fail_closed_route_yields_only_to_more_preferred_routes() {
    let guarded = fail_closed(service(10, peer_id(HERE), peer_id(3), vec![route(1, None, net("10.2.0.0/16"), 100)]));
    let inactive = desired(vec![guarded, outgoing(11, "10.0.0.0/8"), outgoing(12, "10.2.5.0/24")]);
    let mut active = inactive.clone();
    active.peers.insert(peer_id(3), path("192.0.2.3"));
    let tunnel = Some(arctic_host::kernel::Tunnel { device: "arctic-tun0".into(), index: 7 });
    let [active, inactive] =
        [active, inactive].map(|state| Ruleset { tunnel: tunnel.clone(), ..compiled(&state).routes.on_bare_host() });
    for ruleset in shrunk(&active, &inactive).into_iter().chain([inactive]) {
        for protocol in [TCP, UDP] {
            let verdict =
                |dest| classify(&ruleset.program(), &Packet { protocol, ..packet("192.168.0.2", dest) }, &view());
            assert_eq!(verdict("10.2.0.1"), Verdict::Dropped);
            assert!(["10.2.5.1", "10.3.0.1"].iter().all(|dest| matches!(verdict(dest), Verdict::Captured { .. })));
        }
    }
}

#[test]
fn a_kernel_without_a_safe_socket_expression_gets_no_rule_that_uses_it() {
    use arctic_host::kernel::{Expression, Match, sample_rulesets};
    for sample in sample_rulesets() {
        let tables =
            Ruleset { lacks: [Expression::Socket].into(), guards: sample.captures.clone(), ..sample }.program();
        for rule in tables.iter().flat_map(|table| &table.chains).flat_map(|chain| &chain.rules) {
            assert!(
                !rule.matches.iter().any(|m| matches!(m, Match::TransparentSocket | Match::SocketMark { .. })),
                "{rule:?}"
            );
        }
    }
}
