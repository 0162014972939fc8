//! Follows docs/guide/gateway-pair.md with the real keepalived, and lets the pair suffer.

/// Tests that are slow because they wait for the other gateway after each failure.
mod slow {
    use anyhow::ensure;
    use netns_tests::datagram::{DatagramService, ask_udp};
    use netns_tests::recipe::Way;
    use netns_tests::service::{TcpService, seen_from_within};
    use netns_tests::world::{DEADLINE, PRODUCT, SHORT, eventually, wait};
    use rustix::process::Signal;
    use std::net::SocketAddr;

    const PAGE: &str = "gateway-pair.md";
    const PAIR: [&str; 2] = ["london1", "london2"];

    fn ends() -> [(&'static str, SocketAddr); 2] {
        [("client", ([10, 71, 1, 10], 7000).into()), ("server", ([10, 71, 2, 10], 7000).into())]
    }

    fn start_mirrors(way: &Way) -> [(TcpService, DatagramService); 2] {
        ends().map(|(name, address)| {
            let host = way.shell(name).host();
            (TcpService::mirror(host, address).unwrap(), DatagramService::udp_mirror(host, address).unwrap())
        })
    }

    fn masters(way: &Way) -> Vec<&'static str> {
        PAIR.into_iter().filter(|name| way.shell(name).host().ip("address").unwrap().contains("10.71.1.1/")).collect()
    }

    /// Waits until `master` has the router's address, and TCP and UDP keep their addresses in both directions.
    fn wait_for_master(way: &Way, master: &str, after: &str) {
        let took = wait(&format!("{master} carries the traffic after {after}"), DEADLINE, || {
            ensure!(masters(way) == [master], "the masters are {:?}", masters(way));
            for ((name, own), (_, other)) in ends().into_iter().zip(ends().into_iter().rev()) {
                let host = way.shell(name).host();
                let seen = [seen_from_within(host, other, SHORT)?, ask_udp(host, other, b"who asks", SHORT)?];
                ensure!(seen == [own.ip(); 2], "{name} is seen as {seen:?}");
            }
            Ok(())
        });
        println!("{after}: {took:.0?}");
    }

    fn cut_off(way: &Way, host: &str) {
        let chain = format!("type filter hook forward priority 0; iifname to-{host} drop; oifname to-{host} drop");
        way.internet().sh(&format!("nft 'table inet outage {{ chain forward {{ {chain}; }}; }}'")).unwrap();
    }

    #[test]
    fn without_health_checks_a_single_address_makes_a_master_only_once_the_lan_uses_it() {
        require!(PRODUCT);
        let mut way = Way::gateway_pair().unwrap();
        let _mirrors = start_mirrors(&way);
        way.type_in("london1", "ip address add 10.71.1.1/24 dev lan0").unwrap();
        way.type_in("london2", "ip address add 10.71.1.53/32 dev lan0").unwrap();
        way.set_up_section(PAGE, "1.").unwrap();
        way.shell("london2").ok(&["cluster", "sync"]).unwrap();
        wait_for_master(&way, "london1", "the standby has got the address of a name server");

        way.type_in("london1", "ip address del 10.71.1.1/24 dev lan0").unwrap();
        way.type_in("london2", "ip address add 10.71.1.1/32 dev lan0").unwrap();
        way.shell("client").host().ip("neighbour flush all").unwrap();

        // Failed TCP connections would move the service too, so the other site sends only datagrams.
        let [(_, client), (name, server)] = ends();
        let host = way.shell(name).host();
        wait("the other site delivers through london2", DEADLINE, || {
            ensure!(ask_udp(host, client, b"who asks", SHORT)? == server.ip());
            ensure!(
                way.shell("tokyo")
                    .ok(&["routes", "explain", "--src", "10.71.2.10", "--dst", "10.71.1.10", "--proto", "udp"])?
                    .contains("london2")
            );
            Ok(())
        });
        wait_for_master(&way, "london2", "the router's address has moved");
    }

    #[test]
    fn the_guide_shows_the_real_output_and_the_pair_survives_each_failure() {
        require!(PRODUCT);
        let mut way = Way::gateway_pair().unwrap();
        let _mirrors = start_mirrors(&way);
        way.set_up(PAGE).unwrap();
        wait_for_master(&way, "london1", "the end of a pause");

        cut_off(&way, "london1");
        wait_for_master(&way, "london2", "the failure of a provider");
        way.internet().sh("nft delete table inet outage").unwrap();
        wait_for_master(&way, "london1", "the provider's return");

        way.agent("london1").process().signal(Signal::STOP).unwrap();
        wait_for_master(&way, "london2", "the agent has hung");
        way.agent("london1").process().signal(Signal::CONT).unwrap();
        wait_for_master(&way, "london1", "the agent has woken");

        let closed = "nft 'table inet closed { chain forward { type filter hook forward priority 0; policy drop; }; }'";
        for (failure, repair) in [
            (closed, "nft delete table inet closed"),
            ("arctic sites withdraw 10.71.1.0/24", "arctic sites advertise 10.71.1.0/24"),
            ("ip link set lan0 down", "ip link set lan0 up"),
        ] {
            way.type_in("london1", failure).unwrap();
            wait_for_master(&way, "london2", failure);
            way.type_in("london1", repair).unwrap();
            wait_for_master(&way, "london1", repair);
        }

        cut_off(&way, "tokyo");
        for name in PAIR {
            eventually("the check fails", DEADLINE, || {
                way.shell(name).run(&["health", "--gateway"]).unwrap().exit == 6
            });
            way.shell(name).ok(&["health"]).unwrap();
        }
        // Only a new election shows that a gateway whose check fails can be the master.
        way.type_in("london1", "systemctl stop keepalived").unwrap();
        way.type_in("london1", "systemctl start keepalived").unwrap();
        eventually("the site keeps its router", DEADLINE, || masters(&way) == ["london1"]);
        way.internet().sh("nft delete table inet outage").unwrap();
        wait_for_master(&way, "london1", "the far site's return");

        way.reinstall("london1").unwrap();
        wait_for_master(&way, "london2", "a new installation");
        way.follow(PAGE, "Replace").unwrap();
        wait_for_master(&way, "london1", "it has joined with the younger identity");
        way.follow(PAGE, "Undo").unwrap();
    }
}
