//! Tests that the rules and `routes explain` agree on exceptions, and that those never uncover what they must not.

use super::*;
use arctic_core::model::Destination;
use arctic_host::kernel::{Arriving, Cause, Exceptions, Selector, TcpEntry};
use proptest::{collection::vec, option, sample::select};

fn network() -> impl Strategy<Value = IpNet> {
    (0..8u8, select(&[0, 0, 16, 24, 24][..]))
        .prop_map(|(n, length)| IpNet::new_assert([10, n / 4, n, 0].into(), length).trunc())
}

proptest! {
    #[test]
    fn an_exception_takes_traffic_only_from_wider_routes_that_are_not_fail_closed(
        routes in vec((option::weighted(0.2, network()), network(), 0..5u8), 1..5),
        list in vec((option::weighted(0.2, network()), network(), any::<bool>()), 0..16),
        entry in select(&[TcpEntry::Input, TcpEntry::Forward][..]),
    ) {
        check(&routes, &list, entry);
    }
}

fn check(routes: &[(Option<IpNet>, IpNet, u8)], list: &[(Option<IpNet>, IpNet, bool)], entry: TcpEntry) {
    let (mut exceptions, mut services) = (Exceptions::default(), vec![]);
    for (seed, &(source, dest, kind)) in (10..).zip(routes) {
        let mut made = service(seed, peer_id(HERE), peer_id(THERE), vec![route(1, source, Some(dest), 100)]);
        made.body.fail_closed = kind == 0;
        exceptions.fail_closed.extend((kind == 0).then_some(made.id));
        exceptions.failed.extend((kind == 2).then_some(made.id));
        exceptions.defaults.extend((kind != 1).then_some((made.id, 1)));
        services.push(made);
    }
    exceptions.list.push((Selector::default(), Cause::TargetDown));
    for &(source, dest, is_direct) in list {
        let cause = if is_direct { Cause::DirectRoute(service_id(10), 2) } else { Cause::HostRoute };
        exceptions.list.push((Selector { source, ..Selector::to(dest) }, cause));
    }
    let tunnel = Some(arctic_host::kernel::Tunnel { device: "arctic-tun0".into(), index: 9 });
    let ruleset = Ruleset { tunnel, ..compiled(&desired(services)).routes.on_bare_host() };
    let tables = Ruleset { exceptions: exceptions.clone(), entry, ..ruleset.clone() }.program();
    for n in 0..256u16 {
        let [source, dest] = [n % 8, n / 8 % 8].map(|n| IpAddr::from([10, n as u8 / 4, n as u8, 9]));
        let (protocol, is_own) = (if n & 64 == 0 { TCP } else { UDP }, n & 128 == 0);
        let covers =
            |from: Option<IpNet>, to: IpNet| from.is_none_or(|net| net.contains(&source)) && to.contains(&dest);
        let yields = |&(_, net, kind): &(_, IpNet, u8)| {
            let mut matching = list.iter().filter(|(from, to, _)| covers(*from, *to));
            let is_default = net.prefix_len() == 0;
            kind == 2 && is_default
                || kind != 0
                    && matching
                        .any(|(_, to, is_direct)| if *is_direct { net.contains(to) } else { is_default && kind != 1 })
        };
        let is_plain = routes.iter().filter(|(from, to, _)| covers(*from, *to)).all(yields);
        let arrival = if is_own { Arrival::Local } else { Arrival::Entered { interface: "lan0".into() } };
        let sent = Packet { source, dest, protocol, arrival, ..packet("::", "::") };
        assert_eq!(matches!(classify(&tables, &sent, &view()), Verdict::Captured { .. }), !is_plain, "{sent:?}");
        let asked =
            Arriving { source, to: Destination { ip: dest, protocol, port: Some(443) }, interface: None, is_own };
        assert_eq!(exceptions.cause_for(&ruleset.captures, &asked).is_some(), is_plain, "{sent:?}");
    }
}
