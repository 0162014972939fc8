//! Tests that a kernel without one of the nftables expressions sends nothing unencrypted, and that Arctic says what it lacks.

use netns_tests::agent::{Agent, AgentSettings, Cli};
use netns_tests::cluster::{Cluster, bootstrap_and_join};
use netns_tests::lab::Lab;
use netns_tests::preload::without_expression;
use netns_tests::service::{TcpService, seen_from, seen_from_within};
use netns_tests::topology::{CLIENT, Profile, SERVER, SERVER_NET, TOKYO_LAN, TwoSites, at};
use netns_tests::vendor::{Grant, Vendor};
use netns_tests::world::{ATTEMPT, DEADLINE, MIRROR_PORT, PRODUCT, eventually, wait_until_seen_from};

/// Two sites that also reach each other by plain routing. london's kernel lacks an expression.
struct Lacking {
    cluster: Cluster,
    _mirror: TcpService,
    sites: TwoSites,
}

impl Lacking {
    fn new(name: &str, expression: &str, grant: &Grant) -> Self {
        let sites = TwoSites::build(Lab::new(name).unwrap(), Profile::CLEAN, 1).unwrap();
        let mirror = TcpService::mirror(&sites.server, at(SERVER, MIRROR_PORT)).unwrap();
        assert_eq!(seen_from(&sites.client, at(SERVER, MIRROR_PORT)).unwrap(), CLIENT);

        let scratch = sites.lab.scratch();
        let mut london = AgentSettings::new(scratch, "london");
        let library = without_expression(scratch, expression).unwrap();
        london.environment.insert("LD_PRELOAD".into(), library.display().to_string());

        let (home, license) = (scratch.join("operator"), scratch.join("license.json"));
        Vendor::find().unwrap().issue(grant, &license).unwrap();
        let cluster = Cluster {
            london: Agent::start(&sites.london, london).unwrap(),
            tokyo: Agent::start(&sites.tokyo, AgentSettings::new(scratch, "tokyo")).unwrap(),
            operator: Cli::new(&sites.london, &home).unwrap(),
        };
        bootstrap_and_join(&cluster.operator, &Cli::new(&sites.tokyo, &home).unwrap(), &license).unwrap();
        Self { cluster, _mirror: mirror, sites }
    }

    /// Adds a route, and returns its warnings once `doctor` names the module too.
    fn add_route(&self, network: &str, module: &str) -> String {
        let operator = &self.cluster.operator;
        let added = operator.run(&["routes", "add", network, "--via", "tokyo"]).unwrap();
        assert!(added.stderr.contains(module), "{added:?}");

        eventually("doctor names the module", DEADLINE, || operator.run(&["doctor"]).unwrap().stdout.contains(module));
        added.stderr
    }

    fn wait_until_tcp_is_dropped(&self) {
        let connect = || seen_from_within(&self.sites.client, at(SERVER, MIRROR_PORT), ATTEMPT);
        eventually("TCP is dropped", DEADLINE, || connect().is_err());
    }
}

#[test]
fn without_the_proxy_tcp_travels_as_packets() {
    require!(PRODUCT);
    let lacking = Lacking::new("no-socket", "socket", &Grant::default());

    assert!(lacking.add_route(SERVER_NET, "nft_socket").contains("TCP as packets"));
    wait_until_seen_from(&lacking.sites.client, SERVER, TOKYO_LAN);
}

#[test]
fn without_the_proxy_and_a_licensed_tunnel_tcp_is_dropped() {
    require!(PRODUCT);
    let grant = Grant { features: "tproxy".into(), ..Grant::default() };
    let lacking = Lacking::new("no-tproxy", "tproxy", &grant);

    assert!(lacking.add_route(SERVER_NET, "nft_tproxy").contains("the license needs the feature ip_tunnel"));
    lacking.wait_until_tcp_is_dropped();
}

#[test]
fn a_kernel_that_refuses_the_rules_drops_the_traffic_of_a_route() {
    require!(PRODUCT);
    let lacking = Lacking::new("no-fib", "fib", &Grant::default());

    lacking.add_route(SERVER_NET, "nft_fib_inet");
    lacking.wait_until_tcp_is_dropped();
}
